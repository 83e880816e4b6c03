//! The operations and checkers of the simulator's `engine` profile, with the input in place of a seed.
#![no_main]

#[path = "../src/simulated.rs"]
mod simulated;

use aidb_sim::profile::engine::fuzzed_case;

libfuzzer_sys::fuzz_target!(|input: &[u8]| simulated::run(&fuzzed_case(input, &Default::default())));
