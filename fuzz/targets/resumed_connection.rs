//! See `aidb_fuzz::resume::formats`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::resume::formats(input));
