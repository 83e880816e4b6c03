//! See `aidb_fuzz::aof_manifest::manifest`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::aof_manifest::manifest(input));
