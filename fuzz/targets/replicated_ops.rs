//! The operations and the model of the simulator's `replicated` profile, with the input in place of a seed.
#![no_main]

#[path = "../src/simulated.rs"]
mod simulated;

use aidb_workloads::profile::Profile;

libfuzzer_sys::fuzz_target!(|input: &[u8]| simulated::run(
    &Profile::Replicated.fuzzed_case(input, &Default::default())
));
