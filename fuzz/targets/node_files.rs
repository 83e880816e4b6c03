//! See `aidb_fuzz::texts::node_files`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::texts::node_files(input));
