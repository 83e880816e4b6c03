//! See `aidb_fuzz::data::bloom`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::bloom(input));
