//! See `aidb_fuzz::texts::cluster`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::texts::cluster(input));
