//! See `aidb_fuzz::data::json_path`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::json_path(input));
