//! The key encodings and shape records of typed maps.

use aidb_engine::typed::format::decode_exact;
use aidb_engine::typed::shape::format as shape_format;
use aidb_engine::typed::transfer::MapFormats;
use aidb_engine::typed::{Key, KeyWriter};
use shape_format::StoredShapes;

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

/// Combines the shapes in both halves of `input`, as an import does. The result must be a valid record again.
pub fn shape(input: &[u8]) {
    let formats = |shapes| MapFormats { keys: "u32".into(), values: "postcard".into(), is_terminated: None, shapes };
    let forms = |bytes: &[u8]| {
        let current = StoredShapes { graph: Some(bytes.to_vec()), legacy: Vec::new() };
        [current, StoredShapes { graph: None, legacy: vec![bytes.to_vec()] }].map(formats)
    };

    let (own, imported) = input.split_at(input.len() / 2);
    for own in forms(own) {
        for imported in forms(imported) {
            let mut combined = own.clone();
            if combined.accept("map", &imported).is_ok() {
                combined.accept("map", &formats(StoredShapes::default())).expect("the record decodes");
            }
        }
    }
}
