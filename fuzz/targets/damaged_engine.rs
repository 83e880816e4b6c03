//! See `aidb_fuzz::files::damaged`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::files::damaged(input));
