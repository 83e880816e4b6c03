//! See `aidb_fuzz::typed::shape`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::typed::shape(input));
