//! See `aidb_fuzz::elements::element`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::elements::element(input));
