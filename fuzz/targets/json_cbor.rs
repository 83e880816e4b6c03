//! See `aidb_fuzz::data::json_cbor`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::data::json_cbor(input));
