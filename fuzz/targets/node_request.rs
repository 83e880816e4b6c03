//! See `aidb_fuzz::cluster::request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::cluster::request(input));
