//! Tests a temporarily full disk, including failing overwrites, and file descriptor exhaustion. Appends may be
//! rejected, but the handle stays usable.

use super::*;
use aidb_env::testing::{record_marks, was_reached};

/// Which append path to use.
#[derive(Clone, Copy, Debug)]
enum AppendMode {
    Staged,
    Through,
    Synced,
}

/// Appends records of various sizes, and returns them split into accepted and rejected.
fn workload(log: &Log, has_index: bool) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let mut accepted = Vec::new();
    let mut rejected = Vec::new();
    for number in 1..=40u8 {
        let len = if number == 20 { 300_000 } else { 300 * (1 + usize::from(number % 5)) };
        let mode = match number % 3 {
            0 => AppendMode::Staged,
            1 if !has_index => AppendMode::Through,
            _ => AppendMode::Synced,
        };

        // No zeros, so that a truncated payload cannot look complete.
        let payload = vec![number; len];
        let append = Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 0, parts: &[&payload] };
        let appended = if let AppendMode::Through = mode { log.append_through(&append) } else { log.append(&append) };
        match (appended, mode) {
            (Ok(appended), AppendMode::Synced) => {
                // The log has accepted the record, even if it waits for space.
                accepted.push(payload);
                if let Err(error) = log.sync_to(appended.end) {
                    assert_eq!(*error.kind(), ErrorKind::NoSpace, "{error}");
                }
            }
            (Ok(_), _) => accepted.push(payload),
            (Err(error), _) => {
                assert_eq!(*error.kind(), ErrorKind::NoSpace, "{error}");
                rejected.push(payload);
            }
        }
    }
    (accepted, rejected)
}

#[test]
fn enospc_on_overwrite_neither_poisons_nor_loses_writes() {
    record_marks();
    let mut stalled = false;
    let mut rolled_back = false;
    for (index, buffer_bytes) in [(false, 0), (false, 4000), (true, 4000)] {
        let options = LogOptions { index, buffer_bytes, ..options() };
        'all: for first in (0..).step_by(crate::base::test_scale::scaled(5, 1) as usize) {
            for count in [1, 12] {
                let env = TestEnv::default();
                let (log, ..) = open_with(&env, options.clone()).unwrap();
                let before = env.writes();
                env.fill_at(before + first..before + first + count);
                let (mut accepted, rejected) = workload(&log, index);
                let past_last_write = env.writes() < before + first;
                env.fill_at(0..0);
                let context = format!("writes {first} and {count} from there, {} refused", rejected.len());
                assert!(log.poisoned().is_none(), "{context}");
                let end = append(&log, b"room").unwrap();
                log.sync_to(end).unwrap();
                accepted.push(b"room".to_vec());
                env.lose_power();
                let (_, found, _) = open_with(&env, options.clone()).unwrap();
                assert!(found == accepted, "{context}: {} found, {} taken", found.len(), accepted.len());
                stalled |= was_reached("aof.held_up");
                rolled_back |= was_reached("aof.taken_back");
                if past_last_write {
                    break 'all;
                }
            }
        }
    }
    assert!(stalled && rolled_back);
}

#[test]
fn recovery_never_continues_a_segment_that_its_copy_has_replaced() {
    let mut failures = 0;
    for operation in 1..20 {
        record_marks();
        let env = TestEnv::default();
        append_synced(&open(&env).unwrap().0, &payloads(1, 100));

        // The first copy of the tail does not fit, and the second one may fail after its rename.
        env.fill_at(env.writes()..env.writes() + 1);
        env.fill_dir_sync_at(env.operations() + operation);
        match open(&env) {
            Ok((log, ..)) => {
                for segment in log.segments() {
                    let stored = format::SegmentHeader::decode(&env.read(&segment.path)).unwrap();
                    assert_eq!(segment.salt, stored.salt, "operation {operation}");
                }
            }
            Err(error) => {
                assert_eq!(*error.kind(), ErrorKind::NoSpace, "{error}");
                failures += u32::from(was_reached("aof.full_disk_open"));
            }
        }
        env.fill_dir_sync_at(0);
        assert!(survives(&env, &payloads(1, 100)), "operation {operation}");
    }
    assert!(failures > 0);
}

#[test]
fn without_file_descriptors_a_segment_becomes_longer_and_nothing_fails() {
    let env = TestEnv::default();
    let (log, ..) = open(&env).unwrap();
    append_synced(&log, &payloads(3, 1000));
    env.refuse_descriptors(true);
    append_synced(&log, &payloads(40, 1000));
    assert_eq!(log.stats().rolls, 0);
    assert!(log.seal().unwrap_err().is_out_of_descriptors() && log.prepare_spare().is_err());
    log.truncate_before(log.end()).unwrap();
    env.refuse_descriptors(false);
    append_synced(&log, &payloads(20, 1000));
    assert!(log.stats().rolls > 1);
    env.lose_power();
    assert_eq!(recover(&env), [payloads(3, 1000), payloads(40, 1000), payloads(20, 1000)].concat());
}

#[test]
fn a_deferred_directory_sync_is_retried() {
    let env = TestEnv::default();
    let (log, ..) = open(&env).unwrap();
    let end = append(&log, &[1; 5000]).unwrap();
    // Run out of descriptors while the old segment is syncing, after the next file has been opened.
    let other = env.clone();
    env.during_sync(move || other.refuse_descriptors(true));
    assert!(log.seal().unwrap_err().is_out_of_descriptors());
    assert!(
        log.sync_to(append(&log, &[2; 10]).unwrap()).unwrap_err().is_out_of_descriptors(),
        "the segment's rename is not durable yet"
    );
    assert!(log.truncate_before(end).unwrap_err().is_out_of_descriptors(), "truncation needs a directory sync");
    env.refuse_descriptors(false);
    log.sync_to(log.end()).unwrap();
    log.truncate_before(end).unwrap();
    env.lose_power();
    assert_eq!(recover(&env), [vec![2; 10]]);
}

#[test]
fn a_forked_child_must_reopen_and_the_parent_continues() {
    let env = TestEnv::default();
    let (log, ..) = open(&env).unwrap();
    let end = append(&log, b"before").unwrap();
    aidb_env::testing::set_limits(&[("env.forks", u64::MAX)]);
    for rejected in
        [append(&log, b"child").map(drop), log.sync_to(end), log.write_out(), log.seal().map(drop), log.mark()]
    {
        let error = rejected.unwrap_err();
        assert!(*error.kind() == ErrorKind::Closed && error.to_string().contains("open wal"), "{error}");
    }

    assert!(log.has_stopped());
    aidb_env::testing::set_limits(&[]);
    append_synced(&log, &[b"after".to_vec()]);
    env.lose_power();
    assert_eq!(recover(&env), [b"before".to_vec(), b"after".to_vec()]);
}

/// Simulates another process that consumes all freed space. Each run appends until the disk is full.
#[test]
fn a_disk_that_stays_full_opens_any_number_of_times() {
    for (free_bytes, closes) in [(0, true), (0, false), (9000, true), (20_000, false)] {
        let env = TestEnv::default();
        let options = LogOptions { segment_bytes: 1 << 20, ..options() };
        let (log, ..) = open_with(&env, options.clone()).unwrap();
        let mut accepted = payloads(3, 40_000);
        append_synced(&log, &accepted);
        log.close().unwrap();

        for run in 0..12 {
            env.set_room(Some(0));
            let (log, found, _) = open_with(&env, options.clone()).unwrap_or_else(|error| panic!("run {run}: {error}"));
            assert!(found == accepted, "run {run} finds {} of {} records", found.len(), accepted.len());
            env.set_room(Some(free_bytes));
            while let Ok(end) = append(&log, &[run; 8]) {
                log.sync_to(end).unwrap();
                accepted.push(vec![run; 8]);
            }
            if closes {
                log.close().unwrap();
            }
        }
        env.set_room(None);
        append_synced(&open_with(&env, options).unwrap().0, &payloads(3, 400_000));
    }
}

#[test]
fn short_runs_share_their_segments() {
    let env = TestEnv::default();
    let options = LogOptions { segment_bytes: 1 << 20, ..options() };
    let all = payloads(100, 100);
    for payload in &all {
        let (log, ..) = open_with(&env, options.clone()).unwrap();
        append(&log, payload).unwrap();
        log.close().unwrap();
    }
    let (log, found, _) = open_with(&env, options).unwrap();
    assert_eq!((found, log.segments().len()), (all, 8));
}
