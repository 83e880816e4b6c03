//! See `aidb_fuzz::acl::file`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| aidb_fuzz::acl::file(input));
