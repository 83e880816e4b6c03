//! See `aidb_fuzz::data::arguments`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::arguments(input));
