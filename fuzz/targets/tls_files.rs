//! See `aidb_fuzz::tls::files`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::tls::files(input));
