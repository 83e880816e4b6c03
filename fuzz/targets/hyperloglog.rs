//! See `aidb_fuzz::data::hyperloglog`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::hyperloglog(input));
