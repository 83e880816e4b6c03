//! See `aidb_fuzz::raft::node`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::raft::node(input));
