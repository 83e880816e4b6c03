//! Tests read-only views while a writer rolls, drops and recycles segments, or crashes.

use super::cursor::{Cursor, CursorStart};
use super::reader_pool::ReaderPool;
use super::record::format::Length;
use crate::base::ErrorKind;
use crate::log::chain::SegmentChain;
use crate::log::format::HEADER_BYTES;
use crate::log::names::segment_name;
use crate::log::test_env::TestEnv;
use crate::log::view::*;
use crate::log::{Append, FrameKind, Log, LogError, LogOptions, Lsn, Visibility};
use aidb_env::testing::{record_marks, was_reached};
use std::path::Path;
use std::sync::Arc;

const DIR: &str = "log";

fn open(env: &TestEnv) -> Log {
    open_with(env, 8192)
}

fn open_with(env: &TestEnv, segment_bytes: u64) -> Log {
    let options = LogOptions { segment_bytes, ids_contiguous: true, ..LogOptions::default() };
    Log::open(env.env(), Path::new(DIR), options, &mut |_| Ok(())).unwrap().0
}

/// Appends one record of `len` bytes, all equal to `byte`.
fn append(log: &Log, byte: u8, len: usize) {
    let length = Length::encode(len);
    let record = vec![byte; len];
    let parts = [length.as_slice(), &record];
    let append = Append { kind: FrameKind::Data, count: 1, first_id: None, tag: 0, parts: &parts };
    log.append(&append).unwrap();
}

fn view(env: &TestEnv) -> Arc<ReadOnlyChain> {
    Arc::new(ReadOnlyChain::open(env.env(), Path::new(DIR), None).unwrap())
}

fn first_bytes(cursor: Cursor) -> Vec<u8> {
    cursor.map(|record| record.unwrap().bytes[0]).collect()
}

#[test]
fn view_is_read_only_and_stops_at_the_recorded_durable_lsn() {
    let env = TestEnv::default();
    let log = open(&env);
    for byte in 0..20 {
        append(&log, byte, 900);
        log.sync_to(log.end()).unwrap();
    }

    append(&log, 20, 900);
    log.write_out().unwrap();
    let operations = env.operations();
    let files = env.files();
    let chain = view(&env);

    // The last frame records the earlier ones as durable, but no frame does so for the last one.
    assert_eq!(first_bytes(Cursor::new(chain.clone(), CursorStart::First)), (0..20).collect::<Vec<_>>());
    let written = Cursor::new(chain.clone(), CursorStart::First).visibility(Visibility::Written);
    assert_eq!(first_bytes(written), (0..21).collect::<Vec<_>>());
    assert_eq!((env.operations(), env.files()), (operations, files));
    let mut tail = Cursor::new(chain.clone(), CursorStart::TailMinus(1));
    assert_eq!(tail.next_ref().unwrap().unwrap().bytes[0], 19);
    assert!(tail.next_ref().is_none());
    for byte in 21..60 {
        append(&log, byte, 900);
    }

    log.close().unwrap();
    assert_eq!(first_bytes(tail), (20..60).collect::<Vec<_>>());
    let mut all = Cursor::new(chain, CursorStart::First);
    assert_eq!(all.by_ref().count(), 60);

    // The writer reopens the log, which continues.
    let log = open(&env);
    append(&log, 60, 10);
    log.close().unwrap();
    assert_eq!(first_bytes(all), [60]);
}

/// Returns a log in the middle of a roll, and a view opened earlier. The new segment has not been renamed into place,
/// so its frames are still carried past the end of the old one.
fn log_mid_roll(segment_bytes: u64) -> (TestEnv, Arc<ReadOnlyChain>, Lsn, Log) {
    record_marks();
    let env = TestEnv::default();
    let log = open_with(&env, segment_bytes);
    let chain = view(&env);
    let len = segment_bytes as usize / 9;
    for byte in 0..12 {
        append(&log, byte, len);
        log.sync_to(log.end()).unwrap();
    }

    for byte in 12..20 {
        append(&log, byte, len);
        log.write_out().unwrap();
    }
    assert!(was_reached("aof.carried"));
    (env, chain, log.end(), log)
}

#[test]
fn a_roll_during_a_refresh_hides_no_records() {
    let (env, chain, end, log) = log_mid_roll(8192);
    env.after_list(move || log.sync_to(end).unwrap());
    assert_eq!(chain.visible(Visibility::Written).unwrap(), end);

    let (_, chain, end, log) = log_mid_roll(8192);
    let replayed = chain.replay(Lsn(0), &mut |_| log.sync_to(end));
    assert_eq!(replayed.unwrap_err().kind(), &ErrorKind::NotFound);
    assert_eq!(chain.replay(Lsn(0), &mut |_| Ok(())).unwrap(), end);
}

#[test]
fn a_cursor_continues_where_a_roll_has_put_the_next_record() {
    for read_before in 0..20 {
        let (_, chain, end, log) = log_mid_roll(1 << 20);
        let mut cursor = Cursor::new(chain, CursorStart::First).visibility(Visibility::Written);
        let before: Vec<u8> = cursor.by_ref().take(read_before).map(|record| record.unwrap().bytes[0]).collect();
        log.sync_to(end).unwrap();
        assert_eq!([before, first_bytes(cursor)].concat(), (0..20).collect::<Vec<_>>(), "{read_before}");
    }
}

#[test]
fn recycled_segment_is_reported_as_truncated() {
    for keep in 1..12 {
        let env = TestEnv::default();
        let log = open(&env);
        for byte in 0..30 {
            append(&log, byte, 900);
            log.sync_to(log.end()).unwrap();
        }

        let readers = ReaderPool::new(view(&env), 8, 8);
        let mut cursor = readers.cursor(CursorStart::First).unwrap();
        for byte in 0..keep {
            assert_eq!(cursor.next_ref().unwrap().unwrap().bytes, vec![byte; 900]);
        }

        log.truncate_before(log.durable()).unwrap();
        for byte in 30..90 {
            append(&log, byte, 900);
            log.sync_to(log.end()).unwrap();
        }

        log.mark().unwrap();
        let mut next = keep;
        let error = loop {
            match cursor.next_ref() {
                Some(Ok(record)) => {
                    assert_eq!(record.bytes, vec![next; 900]);
                    next += 1;
                }
                Some(Err(error)) => break error,
                None => panic!("expected a truncation error"),
            }
        };
        assert!(matches!(LogError::of(&error), Some(LogError::Truncated { .. })), "{error}");
        cursor.seek(CursorStart::First);
        let first = cursor.next_ref().unwrap().unwrap().bytes[0];
        assert_eq!(first_bytes(cursor), (first + 1..90).collect::<Vec<_>>());
    }
}

#[test]
fn a_view_follows_a_writer_that_dies_and_comes_back() {
    let env = TestEnv::default();
    let log = open(&env);
    let readers = ReaderPool::new(view(&env), 2, 8);
    let mut cursor = readers.cursor(CursorStart::First).unwrap();
    assert!(cursor.next_ref().is_none());
    let mut log = Some(log);
    let mut next = 0;

    for round in 0..60u8 {
        let writer = log.get_or_insert_with(|| open(&env));
        append(writer, round, 500);
        writer.sync_to(writer.end()).unwrap();
        writer.mark().unwrap();
        while let Some(record) = cursor.next_ref() {
            assert_eq!(record.unwrap().bytes[0], next);
            next += 1;
        }

        assert_eq!(next, round + 1);
        match round % 5 {
            0 => log = None,
            3 => {
                env.lose_power();
                log = None;
            }
            _ => {}
        }
    }
}

#[test]
fn corruption_in_a_sealed_segment_is_reported() {
    let env = TestEnv::default();
    let log = open(&env);
    for byte in 0..20 {
        append(&log, byte, 900);
        log.sync_to(log.end()).unwrap();
    }
    let path = Path::new(DIR).join(segment_name(1));
    env.damage(&path, |bytes| bytes[HEADER_BYTES + 100] ^= 1);
    let error = Cursor::new(view(&env), CursorStart::First).next_ref().unwrap().unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Corruption { file: path, offset: HEADER_BYTES as u64 });
}
