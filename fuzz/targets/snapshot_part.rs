//! See `aidb_fuzz::raft::snapshot_part`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::raft::snapshot_part(input));
