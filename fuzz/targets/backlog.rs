//! See `aidb_fuzz::backlog::backlog`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::backlog::backlog(input));
