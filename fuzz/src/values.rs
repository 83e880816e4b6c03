//! Blob files: arbitrary bytes as a file, arbitrary records in a valid file, and round trips of arbitrary entries.

use aidb_engine::base::coding::Decoder;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::table::Compression;
use aidb_engine::lsm::values::format::{Footer, HEADER_BYTES, Reference, put_header};
use aidb_engine::lsm::values::{ValueFile, ValueFileWriter};
use std::path::Path;

const FILE_NO: u64 = 9;

/// Decodes `input` as a blob reference and as a blob file, both as is and wrapped in a valid header and footer. Then
/// round-trips its keys and values through a new file.
pub fn file(input: &[u8]) {
    if let Ok(reference) = Reference::decode(input) {
        let mut again = Vec::new();
        reference.encode(&mut again);
        assert_eq!(again, input);
    }
    walk(input.to_vec(), 12);
    for records in [1, 2] {
        let mut framed = Vec::new();
        put_header(&mut framed, FILE_NO, None);
        framed.extend_from_slice(input);
        let footer = Footer { records, end: framed.len() as u64 };
        footer.encode(&mut framed, FILE_NO);
        walk(framed, FILE_NO);
    }
    written(input);
}

/// Reads a file through every access path. Each record that it lists must be found by its reference.
fn walk(bytes: Vec<u8>, file_no: u64) {
    let env = TestEnv::in_memory();
    let path = Path::new("/values");
    let file_bytes = bytes.len() as u64;
    env.put(path, bytes);
    let Ok(file) = ValueFile::open(&env, path, file_no, None, BlockCache::new(1 << 16)) else { return };
    let mut found = Vec::new();
    let read = file.records(&mut |reference, key, value| {
        found.push((reference, key.to_vec(), value.to_vec()));
        Ok(())
    });
    assert!(read.is_err() || found.len() as u64 == file.info().records);
    for (reference, key, value) in found {
        assert_eq!(file.get(reference, &key, true).expect("just read"), value);
        assert!(file.get(reference, &[&key[..], b"!"].concat(), true).is_err(), "returned another key's value");
    }
    for offset in [HEADER_BYTES as u64, file_bytes / 2, file_bytes, u64::MAX / 2] {
        assert!(file.get(Reference { file_no, offset, bytes: u64::MAX / 2 }, b"", false).is_err());
        let _ = file.get(Reference { file_no, offset, bytes: 20 }, b"", false);
    }
}

fn written(input: &[u8]) {
    let mut decoder = Decoder::new(input);
    let mut entries = Vec::new();
    while let Some((key, value)) = decoder.slice().zip(decoder.slice()) {
        entries.push((key, value));
    }
    if entries.is_empty() || entries.iter().any(|(key, _)| key.len() > 1000) {
        return;
    }
    let env = TestEnv::in_memory();
    let path = Path::new("/values");
    let compression = [Compression::None, Compression::Lz4, Compression::Snappy][input.len() % 3];
    let mut writer = ValueFileWriter::create(&env, path, FILE_NO, compression, None).expect("a new file");
    let references: Vec<_> =
        entries.iter().map(|(key, value)| writer.add(key, value).expect("memory takes all")).collect();
    let info = writer.finish().expect("memory takes all");
    let file = ValueFile::open(&env, path, FILE_NO, None, BlockCache::new(0)).expect("just written");
    assert_eq!(*file.info(), info);
    assert_eq!(references.iter().map(|reference| reference.bytes).sum::<u64>(), info.record_bytes());
    for ((key, value), reference) in entries.iter().zip(references) {
        assert_eq!(file.get(reference, key, false).expect("just written"), value.to_vec());
    }
}
