//! Tests compact frames: their encoding, their recovery, and that damage is judged as it is with full frames.

use super::Layout;
use super::format::{COMPACT_BYTES, StoredHeader, fits, prefix};
use crate::ErrorKind;
use crate::base::checksum::crc32c;
use crate::log::format::{FRAME_BYTES, Fault, FrameHeader, HEADER_BYTES, SegmentHeader};
use crate::log::names::segment_name;
use crate::log::salvage::salvage;
use crate::log::test_env::TestEnv;
use crate::log::verify::verify;
use crate::log::{Append, Appended, FrameKind, Log, LogOptions};
use aidb_env::testing::{plant, record_marks, was_reached};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

const DIR: &str = "wal";

fn path(number: u64) -> PathBuf {
    Path::new(DIR).join(segment_name(number))
}

/// Opens the log and returns the payloads.
fn open(env: &TestEnv, layout: Layout) -> crate::Result<(Log, Vec<Vec<u8>>)> {
    let options = LogOptions { segment_bytes: 8192, joined_bytes: 600, ..LogOptions::default() };
    let mut payloads = Vec::new();
    let (log, _) = Log::open_with_layout(env.env(), Path::new(DIR), options, layout, &mut |frame| {
        payloads.push(frame.payload.to_vec());
        Ok(())
    })?;
    Ok((log, payloads))
}

fn record(id: u64, count: u16, len: usize) -> Vec<u8> {
    [&prefix(id, count)[..], &vec![id as u8 | 1; len]].concat()
}

/// Writes a record to the OS.
fn write(log: &Log, id: u64, count: u16, len: usize) -> Appended {
    let parts: &[&[u8]] = &[&record(id, count, len)];
    log.append_through(&Append { kind: FrameKind::Data, count, first_id: Some(id), tag: 0, parts }).unwrap()
}

fn example() -> (SegmentHeader, FrameHeader) {
    let segment = SegmentHeader { log_id: [1; 16], salt: [2; 16], base_id: 5, ..SegmentHeader::default() };
    let fields = FrameHeader {
        payload_crc: crc32c(&[], &[b"\x01\x01k\x01v"]),
        len: 5,
        count: 1,
        kind: FrameKind::Data,
        tagged: false,
        first_id: 7,
        ts: 0,
        durable_back: 3,
        tag: 0,
    };
    (segment.with_compact_frames(), fields)
}

fn encode(segment: &SegmentHeader, fields: FrameHeader) -> [u8; COMPACT_BYTES] {
    let mut bytes = [0; COMPACT_BYTES];
    StoredHeader { fields, is_compact: true }.encode(segment, &segment.location(48), &mut bytes);
    bytes
}

#[test]
fn worked_example_is_in_the_documentation() {
    let (segment, fields) = example();
    let frame = [&encode(&segment, fields)[..], b"\x01\x01k\x01v\0\0\0"].concat();
    let documented = include_str!("format.rs").lines().find_map(|line| line.strip_prefix("//! `")).unwrap();
    let documented: String = documented.chars().filter(char::is_ascii_hexdigit).collect();
    assert_eq!(documented, hex::encode(frame));
}

#[test]
fn largest_values_round_trip_and_others_need_a_full_header() {
    let (segment, fields) = example();
    let largest = FrameHeader { len: 2047, count: 15, first_id: 4 + (1 << 21), durable_back: (1 << 22) - 1, ..fields };
    let decoded = StoredHeader::decode(&encode(&segment, largest), &segment, &segment.location(48));
    assert_eq!(decoded, Ok(StoredHeader { fields: largest, is_compact: true }));

    for other in [
        FrameHeader { len: 2048, ..fields },
        FrameHeader { len: 0, ..fields },
        FrameHeader { count: 16, ..fields },
        FrameHeader { count: 0, ..fields },
        FrameHeader { first_id: largest.first_id + 1, ..fields },
        FrameHeader { first_id: 4, ..fields },
        FrameHeader { durable_back: 1 << 22, ..fields },
        FrameHeader { kind: FrameKind::Meta, ..fields },
        FrameHeader { tag: 1, ..fields },
        FrameHeader { tagged: true, ..fields },
    ] {
        assert!(!fits(&other, &segment), "{other:?}");
    }
}

#[test]
fn compact_frame_fails_in_another_position_or_version() {
    let (segment, fields) = example();
    let bytes = [&encode(&segment, fields)[..], &[0; FRAME_BYTES]].concat();
    for (other, lsn) in [
        (segment, 56),
        (SegmentHeader { log_id: [9; 16], ..segment }, 48),
        (SegmentHeader { salt: [9; 16], ..segment }, 48),
        (SegmentHeader { version: Default::default(), ..segment }, 48),
    ] {
        assert_eq!(StoredHeader::decode(&bytes, &other, &other.location(lsn)), Err(Fault::HeaderChecksum));
    }
}

#[test]
fn compact_segment_is_stored_as_version_three() {
    let plain = SegmentHeader { segment_no: 1, first_no: 1, ..SegmentHeader::default() };
    let bytes = plain.with_compact_frames().encode();
    assert_eq!((bytes[11], &bytes[12..]), (3, &plain.encode()[12..]));
    assert_eq!(SegmentHeader::decode(&bytes), Ok(plain.with_compact_frames()));
}

proptest! {
    #[test]
    fn any_header_that_decodes_round_trips(mut bytes: [u8; COMPACT_BYTES], base_id: u64) {
        let segment = SegmentHeader { base_id, ..example().0 };
        bytes[15] = 0xf8 | bytes[15] & 3;
        if let Ok(header) = StoredHeader::decode_unchecked(&bytes, &segment) {
            prop_assert!(StoredHeader::may_be_at(&bytes, &segment));
            prop_assert_eq!(&encode(&segment, header.fields)[4..], &bytes[4..]);
        }
    }
}

/// The condition of a frame after its file was damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Intact,
    BadPayload,
    BadHeader,
}

/// What recovery makes of a segment, with the index of the first frame that it does not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    EndsAt(usize),
    CorruptAt(usize),
}

/// A segment file that ends with its last frame, and the offset and header of each frame.
struct Sample {
    bytes: Vec<u8>,
    frames: Vec<(usize, StoredHeader)>,
}

impl Sample {
    /// Writes the same appends and syncs in either layout. Those with 16 records need a full header.
    fn new(layout: Layout) -> Sample {
        let env = TestEnv::default();
        let (log, _) = open(&env, layout).unwrap();
        let mut id = 1;
        for (at, len) in [5, 119, 8, 300, 1, 40, 200, 16, 119, 3, 64, 7].into_iter().enumerate() {
            let count = if at % 4 == 2 { 16 } else { 1 + at as u16 };
            let end = write(&log, id, count, len).end;
            id += u64::from(count);
            if [0, 3, 4, 7, 10].contains(&at) {
                log.sync_to(end).unwrap();
            }
            if at == 4 {
                log.mark().unwrap();
            }
        }

        let bytes = env.read(&path(1))[..HEADER_BYTES + log.end().0 as usize].to_vec();
        let segment = SegmentHeader::decode(&bytes).unwrap();
        let mut frames = Vec::new();
        let mut offset = HEADER_BYTES;
        while offset < bytes.len() {
            let header = StoredHeader::decode_unchecked(&bytes[offset..], &segment).unwrap();
            frames.push((offset, header));
            offset += header.frame_bytes() as usize;
        }
        Sample { bytes, frames }
    }

    /// Returns a copy of the file in which the `ranges` of frame bytes hold `old`, as if they had not been written.
    fn torn(&self, ranges: impl IntoIterator<Item = Range<usize>>, old: u8) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for range in ranges {
            bytes[range.start..range.end.min(self.bytes.len())].fill(old);
        }
        bytes
    }

    fn conditions(&self, damaged: &[u8]) -> Vec<Condition> {
        let condition = |(offset, header): &(usize, StoredHeader)| {
            let is_same = |len: usize| damaged.get(*offset..offset + len) == Some(&self.bytes[*offset..offset + len]);
            let is_cut = damaged.len() < offset + header.frame_bytes() as usize;
            if !is_same(header.header_bytes()) {
                Condition::BadHeader
            } else if is_cut || !is_same(header.header_bytes() + header.fields.len as usize) {
                Condition::BadPayload
            } else {
                Condition::Intact
            }
        };
        self.frames.iter().map(condition).collect()
    }

    /// Returns a copy of the file whose frames are in the given `conditions`.
    fn damaged(&self, conditions: &[Condition]) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for ((offset, header), condition) in self.frames.iter().zip(conditions) {
            match condition {
                Condition::Intact => {}
                Condition::BadPayload => bytes[offset + header.header_bytes()] ^= 1,
                Condition::BadHeader => bytes[*offset] ^= 1,
            }
        }
        bytes
    }

    fn verdict(&self, damaged: Vec<u8>) -> Verdict {
        let env = TestEnv::default();
        env.put(&path(1), damaged);
        let options = LogOptions { segment_bytes: 8192, ..LogOptions::default() };
        let index = |offset: u64| self.frames.partition_point(|(start, _)| (*start as u64) < offset);
        let mut end = 0;
        let opened = Log::open(env.env(), Path::new(DIR), options, &mut |frame| {
            end = frame.end.0;
            Ok(())
        });
        match opened.as_ref().map_err(crate::Error::kind) {
            Ok(_) => Verdict::EndsAt(index(HEADER_BYTES as u64 + end)),
            Err(ErrorKind::Corruption { offset, .. }) => Verdict::CorruptAt(index(*offset)),
            Err(kind) => panic!("not a corruption: {kind:?}"),
        }
    }
}

/// Damages a log of mixed frames, puts each frame of its twin with full frames in the same condition, and compares.
#[test]
fn damage_gets_the_same_verdict_in_both_layouts() {
    let mixed = Sample::new(Layout::Compact);
    let full = Sample::new(Layout::Full);
    let compact_frames = |sample: &Sample| sample.frames.iter().filter(|(_, header)| header.is_compact).count();
    assert_eq!((mixed.frames.len(), compact_frames(&mixed)), (13, 9));
    assert_eq!((full.frames.len(), compact_frames(&full)), (13, 0));

    let mut expected = BTreeMap::new();
    let mut check = |damaged: Vec<u8>| {
        let conditions = mixed.conditions(&damaged);
        let verdict = *expected.entry(conditions.clone()).or_insert_with(|| full.verdict(full.damaged(&conditions)));
        assert_eq!(mixed.verdict(damaged), verdict, "{conditions:?}");
    };
    let flipped = |bit: usize| {
        let mut bytes = mixed.bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    };

    let len = mixed.bytes.len();
    for bit in HEADER_BYTES * 8..len * 8 {
        check(flipped(bit));
    }
    for cut in HEADER_BYTES..=len {
        check(mixed.bytes[..cut].to_vec());
    }

    // The only proof that a bad frame was durable may be a header at the very end of the file.
    for (offset, _) in &mixed.frames {
        for cut in (*offset..=len).step_by(8) {
            check(flipped(offset * 8)[..cut].to_vec());
        }
    }

    // The last value looks like the signature of a compact header.
    for old in [0, 0xa5, 0xf9] {
        for cut in HEADER_BYTES..len {
            check(mixed.torn(Some(cut..len), old));
        }

        // Sectors are 512 bytes or more, so these smaller ones include every combination of real ones.
        let sectors: Vec<_> = (HEADER_BYTES..len).step_by(128).map(|start| start..start + 128).collect();
        for lost in 0..1 << sectors.len() {
            let lost = sectors.iter().enumerate().filter(|(at, _)| lost >> at & 1 == 1);
            check(mixed.torn(lost.map(|(_, sector)| sector.clone()), old));
        }
    }

    assert!(expected.values().any(|verdict| matches!(verdict, Verdict::CorruptAt(_))));
    assert!(expected.values().any(|verdict| matches!(verdict, Verdict::EndsAt(..13))));
}

#[test]
fn verify_locates_and_salvage_skips_a_changed_byte() {
    let sample = Sample::new(Layout::Compact);
    let (last_offset, _) = sample.frames[12];
    for offset in HEADER_BYTES..last_offset {
        let mut bytes = sample.bytes.clone();
        bytes[offset] ^= (offset as u8).wrapping_mul(37) | 1;
        let conditions = sample.conditions(&bytes);
        let env = TestEnv::default();
        env.put(&path(1), bytes);

        let faults = verify(&env, Path::new(DIR), false).unwrap().faults;
        assert_eq!(faults.iter().map(|fault| fault.offset).collect::<Vec<_>>(), [offset as u64]);

        let mut salvaged = Vec::new();
        let mut note = |frame: crate::log::Frame<'_>| {
            salvaged.push(frame.payload.to_vec());
            Ok(())
        };
        salvage(&env, Path::new(DIR), None, &mut note).unwrap();
        let intact = sample.frames.iter().zip(conditions).filter(|(_, condition)| *condition == Condition::Intact);
        let records = intact.map(|((_, header), _)| header).filter(|header| header.fields.kind == FrameKind::Data);
        let ids: Vec<_> = records.map(|header| prefix(header.fields.first_id, header.fields.count)).collect();
        assert_eq!(salvaged.iter().map(|payload| &payload[..12]).collect::<Vec<_>>(), ids);
    }
}

/// Writes across several rolls, crashes after each number of records, and reopens in each layout in turn.
fn check_process_crashes(bug: Option<&'static str>) -> bool {
    (1..40).all(|count| {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());

        let mut written = Vec::new();
        for layout in [Layout::Compact, Layout::Full, Layout::Compact, Layout::Compact, Layout::Full] {
            let (log, found) = open(&env, layout).unwrap();
            if found != written {
                return false;
            }
            assert_eq!(log.layout(), layout);

            for at in 0..count {
                let id = 1 + written.len() as u64;
                let appended = write(&log, id, 1, 300);
                assert_eq!(appended.end.0 - appended.lsn.0, if layout == Layout::Compact { 320 } else { 352 });
                written.push(record(id, 1, 300));
                if at == 2 {
                    log.sync_to(appended.end).unwrap();
                }
            }
        }
        true
    })
}

#[test]
fn records_survive_rolls_crashes_and_changes_of_layout() {
    assert!(check_process_crashes(None));
    assert!(!check_process_crashes(Some("wal_compact_tail_rebased")));
}

#[test]
fn frames_that_may_be_carried_in_an_older_segment_are_full() {
    record_marks();
    let env = TestEnv::default();
    let (log, _) = open(&env, Layout::Full).unwrap();
    log.enable_compact_frames();
    for id in 1..=14 {
        write(&log, id, 1, 300);
    }
    assert!(was_reached("aof.carried") && !log.has_compact_segments());

    drop(log);
    assert_eq!(open(&env, Layout::Full).unwrap().1, (1..=14).map(|id| record(id, 1, 300)).collect::<Vec<_>>());
}

#[test]
fn a_full_frame_records_the_time_once_a_second() {
    let env = TestEnv::default();
    env.set_wall(10_000_000);
    let (log, _) = open(&env, Layout::Compact).unwrap();
    let written = [10_999_999, 11_000_000, 11_500_000].map(|wall| {
        env.set_wall(wall);
        let Appended { lsn, end, ts, .. } = write(&log, 1, 1, 8);
        (end.0 - lsn.0, ts)
    });
    assert_eq!(written, [(24, 10_000_000), (64, 11_000_000), (24, 11_000_000)]);

    let mut read = Vec::new();
    let mut note = |frame: crate::log::Frame<'_>| {
        read.push((frame.end.0 - frame.lsn.0, frame.ts));
        Ok(())
    };
    log.tail(crate::log::Lsn(0)).unwrap().replay(&mut note).unwrap();
    assert_eq!(read, written);
}

#[test]
fn compact_frames_after_a_later_full_frame_pass_verification() {
    let env = TestEnv::default();
    let (log, _) = open(&env, Layout::Compact).unwrap();
    for (id, wall) in [(1, 11_000_000), (2, 11_000_001), (3, 13_000_000), (4, 13_000_001)] {
        env.set_wall(wall);
        write(&log, id, 1, 8);
    }
    log.close().unwrap();

    let report = verify(&env, Path::new(DIR), false).unwrap();
    assert!(report.faults.is_empty(), "{report:?}");
}
