//! Golden file of the log's third format version: a WAL segment with a compact, a full and another compact frame.

use super::corpus;
use aidb_engine::log::compact::format::StoredHeader;
use aidb_engine::log::format::{HEADER_BYTES, SegmentHeader};
use aidb_engine::log::names::segment_name;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::log::{Log, LogOptions};
use std::fs;
use std::path::Path;

fn golden() -> Vec<u8> {
    fs::read(corpus("formats/v11/wal_compact.log")).unwrap()
}

#[test]
fn compact_segment_is_read() {
    let env = TestEnv::in_memory();
    let dir = Path::new("/wal");
    env.put(&dir.join(segment_name(1)), golden());
    let mut frames = Vec::new();
    Log::open(env.env(), dir, LogOptions::default(), &mut |frame| {
        frames.push((frame.lsn.0, frame.first_id, frame.count, frame.ts, frame.payload.to_vec()));
        Ok(())
    })
    .unwrap();

    let expected = [
        (0, 7, 1, 1_000_000, b"\x07\0\0\0\0\0\0\0\x01\0\0\0\x01\x01k\x01v".to_vec()),
        (24, 8, 1, 2_000_000, b"\x08\0\0\0\0\0\0\0\x01\0\0\0\0\x01k".to_vec()),
        (80, 9, 2, 2_000_000, b"\x09\0\0\0\0\0\0\0\x02\0\0\0\x01\x01a\x011\x01\x01b\x012".to_vec()),
    ];
    assert_eq!(frames, expected);
}

#[test]
fn compact_segment_is_reproduced() {
    let golden = golden();
    let segment = SegmentHeader::decode(&golden).unwrap();
    assert_eq!(segment.encode(), golden[..HEADER_BYTES]);

    for (lsn, is_compact, durable) in [(0, true, 0), (24, false, 24), (80, true, 24)] {
        let bytes = &golden[HEADER_BYTES + lsn as usize..];
        let header = StoredHeader::decode(bytes, &segment, &segment.location(lsn)).unwrap();
        assert_eq!((header.is_compact, header.fields.durable(lsn)), (is_compact, Some(durable)));

        let mut again = vec![0; header.header_bytes()];
        header.encode(&segment, &segment.location(lsn), &mut again);
        assert!(bytes.starts_with(&again));
    }
}
