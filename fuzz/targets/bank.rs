//! The crash test of the simulator's `bank` example. The variable `BANK_BUG` names a bug to plant.
#![no_main]
#![allow(clippy::disallowed_macros, reason = "the derived `Arbitrary` counts its recursion in a thread-local")]

#[path = "../../sim/examples/bank/bank.rs"]
mod bank;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    bank::crash_test(aidb_sim::fuzz(data).plant(std::env::var("BANK_BUG").unwrap_or_default()));
});
