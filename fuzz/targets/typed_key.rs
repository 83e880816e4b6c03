//! See `aidb_fuzz::typed::key`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::typed::key(input));
