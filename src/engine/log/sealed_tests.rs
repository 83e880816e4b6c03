//! Tests that a sealed segment's FOOTER always matches a scan of the file, even after crashes.

use super::format::{FRAME_BYTES, FormatVersion, FrameHeader, HEADER_BYTES, SegmentHeader};
use super::index::format::{FOOTER_LEN_BYTES, Footer, footer_start};
use super::index::{Noted, SegmentIndex};
use super::test_env::TestEnv;
use super::tests::crash_everywhere;
use super::*;
use crate::base::checksum::Crc64;
use crate::base::{ErrorKind, Result};
use aidb_env::testing::plant;
use std::path::Path;

const DIR: &str = "log";

fn options(segment_bytes: u64) -> LogOptions {
    LogOptions { segment_bytes, index: true, ids_contiguous: true, ..LogOptions::default() }
}

fn open(env: &TestEnv, segment_bytes: u64) -> (Log, RecoveryReport) {
    Log::open(env.env(), Path::new(DIR), options(segment_bytes), &mut |_| Ok(())).unwrap()
}

fn append(log: &Log, kind: FrameKind, count: u16, len: usize) -> Result<Appended> {
    let first_id = (kind != FrameKind::Data).then_some(0);
    log.append(&Append { kind, count, first_id, tag: 0, parts: &[&vec![7; len]] })
}

/// Returns a closed segment's stored footer, if any, and the footer computed by scanning it.
fn stored_and_scanned_footer(env: &TestEnv, info: &SegmentInfo) -> (Option<Footer>, Footer) {
    let bytes = env.read(&info.path);
    let header = SegmentHeader::decode(&bytes).unwrap();
    assert_eq!(header.version, FormatVersion::V2);
    let mut index = SegmentIndex::new(info.base_id);
    let mut at = HEADER_BYTES;
    let end = HEADER_BYTES + (info.end_lsn.unwrap().0 - info.base_lsn.0) as usize;
    let mut last = at;

    while at < end {
        let lsn = info.base_lsn.0 + (at - HEADER_BYTES) as u64;
        let FrameHeader { kind, count, len, first_id, ts, .. } =
            FrameHeader::decode(&bytes[at..], &header.location(lsn)).unwrap();
        index.note(&Noted { lsn, kind, count, len, first_id, ts });
        last = at;
        at += FrameHeader::decode(&bytes[at..], &header.location(lsn)).unwrap().frame_bytes() as usize;
    }

    let mut crc = Crc64::new();
    crc.update(&bytes[..last]);
    let found = footer_start(*bytes[..end].last_chunk::<FOOTER_LEN_BYTES>().unwrap(), end as u64);
    let location = header.location(info.base_lsn.0 + (last - HEADER_BYTES) as u64);
    let frame = FrameHeader::decode(&bytes[last..], &location).unwrap();
    let footer = (frame.kind == FrameKind::Footer).then(|| {
        assert_eq!(found, Some(last as u64), "a footer is found from the segment's end");
        Footer::decode(&bytes[last + FRAME_BYTES..end], info.base_lsn.0).unwrap()
    });
    (footer, Footer { index, crc64: crc.value() })
}

/// Appends random frames with occasional syncs and crashes. Returns the number of footers checked.
fn run_workload(env: &TestEnv, segment_bytes: u64) -> usize {
    let mut footers = 0;
    let mut random = 1u64;
    let mut random_below = |n: u64| {
        random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (random >> 33) % n
    };

    for round in 0..12 {
        let (log, _) = open(env, segment_bytes);
        for step in 0..40 {
            env.set_wall(round * 1000 + step);
            let kind = if random_below(6) == 0 { FrameKind::Meta } else { FrameKind::Data };
            let len = if random_below(40) == 0 { 300 << 10 } else { 1 + random_below(1500) as usize };
            let appended = append(&log, kind, 1 + random_below(3) as u16, len).unwrap();
            match random_below(5) {
                0 => log.sync_to(appended.end).unwrap(),
                1 => log.write_out().unwrap(),
                2 if random_below(4) == 0 => {
                    log.seal().unwrap();
                }
                3 => log.mark().unwrap(),
                _ => {}
            }
        }

        for info in log.segments() {
            if info.end_lsn.is_some() {
                let (footer, scanned) = stored_and_scanned_footer(env, &info);
                footers += usize::from(footer.is_some());
                assert_eq!(footer.unwrap_or_else(|| scanned.clone()), scanned, "segment {}", info.number);
            }
        }

        if random_below(2) == 0 {
            env.lose_power();
        }
    }
    footers
}

#[test]
fn the_footer_matches_a_scan() {
    for segment_bytes in [8192, 65536, 1 << 20] {
        let footers = run_workload(&TestEnv::default(), segment_bytes);
        assert!(footers > 5, "{segment_bytes}: {footers}");
    }
}

#[test]
fn an_index_that_points_past_its_frames_is_detected() {
    let env = TestEnv::default();
    plant("aof_index_points_past");
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run_workload(&env, 65536)));
    assert!(result.is_err());
}

#[test]
fn segments_end_where_they_should_and_hold_their_footer() {
    let env = TestEnv::default();
    let (log, _) = open(&env, 65536);
    for _ in 0..3000 {
        append(&log, FrameKind::Data, 1, 100).unwrap();
    }
    log.sync_to(log.end()).unwrap();
    let closed: Vec<_> = log.segments().into_iter().filter(|info| info.end_lsn.is_some()).collect();
    assert!(closed.len() > 4);
    for info in &closed {
        assert_eq!(env.read(&info.path).len(), 65536, "a footer lies within its segment");
        assert!(stored_and_scanned_footer(&env, info).0.is_some());
    }
}

#[test]
fn a_frame_that_goes_back_in_time_is_corruption() {
    let env = TestEnv::default();
    env.set_wall(7);
    let (log, _) = open(&env, 65536);
    let second = append(&log, FrameKind::Data, 1, 100).unwrap().end;
    append(&log, FrameKind::Data, 1, 100).unwrap();
    log.write_out().unwrap();
    let path = log.segments()[0].path.clone();
    drop(log);
    let at = HEADER_BYTES + second.0 as usize;
    env.damage(&path, |bytes| {
        let location = SegmentHeader::decode(bytes).unwrap().location(second.0);
        let frame = FrameHeader::decode(&bytes[at..], &location).unwrap();
        bytes[at..at + FRAME_BYTES].copy_from_slice(&FrameHeader { ts: frame.ts - 1, ..frame }.encode(&location));
    });
    let opened = Log::open(env.env(), Path::new(DIR), options(65536), &mut |_| Ok(()));
    let error = opened.map(drop).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::Corruption { file: path, offset: at as u64 });
    assert!(error.to_string().contains("goes back in time"), "{error}");
}

#[test]
fn records_of_the_active_segment_are_found() {
    let env = TestEnv::default();
    let (log, _) = open(&env, 1 << 20);
    let mut lsns = Vec::new();
    for number in 0..500 {
        env.set_wall(10 + number);
        let appended = append(&log, FrameKind::Data, 2, 200).unwrap();
        log.write_out().unwrap();
        assert_eq!((appended.first_id, appended.ts), (1 + 2 * number, 10 + number));
        lsns.push(appended.lsn);
    }

    for number in 0..500 {
        for found in [log.find(Find::Id(1 + 2 * number)), log.find(Find::Time(10 + number))] {
            let found = found.unwrap_or(Lsn(0));
            let before = lsns.partition_point(|lsn| *lsn <= found);
            assert!(lsns.contains(&found) && found <= lsns[number as usize], "{number}: {found}");
            assert!(number as usize - (before - 1) <= 18, "a step is 4 KiB");
        }
    }

    log.seal().unwrap();
    assert_eq!(log.find(Find::Id(7)), None);
    assert!(log.find(Find::Id(1001)).is_some());
}

#[test]
fn indexed_log_survives_a_crash_at_any_operation() {
    let options = LogOptions { segment_bytes: 8192, index: true, ..LogOptions::default() };
    assert_eq!(crash_everywhere(&options, None), None);
}
