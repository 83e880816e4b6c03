//! The key encodings of typed maps.

use aidb::typed::format::decode_exact;
use aidb::typed::{Key, KeyWriter};

/// Decodes consecutive keys of several types. Each must encode to the bytes it came from, and sort as they do.
pub fn key(input: &[u8]) {
    check::<String>(input);
    check::<(Vec<u8>, i16)>(input);
    check::<(i128, bool)>(input);
    check::<(u8, Option<String>, [Vec<u8>; 2])>(input);
}

fn check<K: Key + Ord>(mut input: &[u8]) {
    let mut previous: Option<(K, &[u8])> = None;
    loop {
        let start = input;
        let Some(key) = K::decode_key(&mut input) else { return };
        let bytes = &start[..start.len() - input.len()];
        assert_eq!(KeyWriter::of(&key).as_ref(), bytes);
        assert_eq!(decode_exact::<K>(&bytes[..bytes.len() - 1]), None);

        if let Some((other, other_bytes)) = &previous {
            assert_eq!(key.cmp(other), bytes.cmp(other_bytes));
        }
        previous = Some((key, bytes));
    }
}
