//! See `aidb_fuzz::data::master`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::master(input));
