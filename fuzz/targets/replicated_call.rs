//! See `aidb_fuzz::replicated::call`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::replicated::call(input));
