//! See `aidb_fuzz::script::library`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::script::library(input));
