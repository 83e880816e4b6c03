//! Crash scenarios for the record log and its archive.
//!
//! Most scenarios run repeatedly, injecting the fault at each operation in turn: every disk write, sync and rename, and
//! every archive put and delete. Afterwards, each acknowledged record must exist exactly once, under its original ID.
#![allow(clippy::disallowed_types, reason = "the oracle is shared between fibers of one OS thread")]

use super::support::{finished, run_fault_free, run_once, run_with_state, shuffled};
use aidb::aof::archive::ArchiveStorage;
use aidb::aof::{Aof, AofConfig, ArchiveConfig, CursorStart, FlushStrategy, Retention, SegmentStatus};
use aidb::env::{Env, OpenMode, read_file};
use aidb::{ErrorKind, Result};
use aidb_engine::log::{KeyRing, LogError, Visibility};
use aidb_sim::host::block_on;
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, process, told, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, Rate, SimArchive, Simulated};
use futures_core::Stream;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

type Log = Aof;
type Content = BTreeMap<u64, Vec<u8>>;

const DIR: &str = "/log";

/// Returns a config with two-page segments and a short background interval, which only syncs when a caller waits.
fn small_config() -> AofConfig {
    AofConfig {
        segment_bytes: 8192,
        flush_strategy: FlushStrategy::Batched(1 << 20),
        background_interval: Duration::from_millis(10),
        ..AofConfig::default()
    }
}

/// Like [`small_config`], but archives every sealed segment.
fn archive_config() -> AofConfig {
    let mut archive = ArchiveConfig::new(Arc::new(SimArchive));
    archive.local_segments = 0;
    AofConfig { archive: Some(archive), ..small_config() }
}

/// Tracks what the log is expected to contain.
#[derive(Default)]
struct Oracle(RefCell<OracleState>);

#[derive(Default)]
struct OracleState {
    acknowledged: Content,
    attempted: Vec<Vec<u8>>,
    truncated: u64,
}

impl Oracle {
    /// Appends a record and waits until it is durable.
    fn append(&self, log: &Log, text: &str) -> Result<u64> {
        self.0.borrow_mut().attempted.push(text.into());
        let ids = log.append_sync(text.as_bytes())?;
        self.0.borrow_mut().acknowledged.insert(ids.start, text.into());
        Ok(ids.start)
    }

    fn truncate(&self, log: &Log, id: u64) -> Result<()> {
        // Truncated records may be missing.
        self.0.borrow_mut().acknowledged.retain(|record_id, _| *record_id >= id);
        log.truncate_before(id)?;
        self.0.borrow_mut().truncated = id;
        Ok(())
    }

    /// Asserts that `content` includes every acknowledged record, and only records that were appended.
    fn assert_recovered(&self, content: &Content) {
        let state = self.0.borrow();
        for (id, text) in &state.acknowledged {
            let recovered = content.get(id).map(|bytes| String::from_utf8_lossy(bytes).into_owned());
            assert_eq!(recovered.as_deref(), Some(&*String::from_utf8_lossy(text)), "record {id} was acknowledged");
        }
        for (id, text) in content {
            assert!(state.attempted.contains(text), "record {id} was never appended");
            assert!(*id >= state.truncated, "record {id} reappeared after truncation");
        }
    }
}

fn open(env: &Env, config: AofConfig) -> Result<Log> {
    Aof::open(env.clone(), DIR, config).map(|(log, _)| log)
}

fn content(log: &Log) -> Result<Content> {
    log.cursor(CursorStart::First)?.map(|record| record.map(|record| (record.id, record.bytes.to_vec()))).collect()
}

/// Runs the scenario repeatedly, injecting `fault` at each archive operation in turn.
fn remote_at_each(fault: Fault, scenario: impl Fn(&mut Harness)) {
    for op in 0..14 {
        told(vec![FaultEvent { at: At::Remote(op), fault }], &scenario);
    }
}

/// Reads all records with a healthy disk and archive.
fn reopened(harness: &mut Harness, config: AofConfig) -> Content {
    SimArchive.land_all();
    healed(harness, |env| {
        let log = open(env, config)?;
        let read = content(&log)?;
        let report = log.verify()?;
        assert!(report.faults.is_empty(), "{:?}", report.faults);
        log.close()?;
        Ok(read)
    })
}

/// Appends records, rolls segments and truncates the log. With an archive, this also uploads segments.
fn run_workload(env: &Env, oracle: &Oracle, config: AofConfig) -> Result<()> {
    let log = open(env, config)?;
    for round in 0..3 {
        for number in 0..4 {
            oracle.append(&log, &format!("record {number} of round {round} {}", "x".repeat(600)))?;
        }
        log.seal()?;
        env.sleep(Duration::from_millis(100));
    }
    oracle.truncate(&log, 6)?;
    oracle.append(&log, "after the truncation")?;
    env.sleep(Duration::from_secs(1));
    log.close()
}

/// Runs [`run_workload`], appends again after a restart, and checks that no acknowledged record was lost.
fn run_and_verify(harness: &mut Harness, config: fn() -> AofConfig) {
    let oracle = run_with_state(harness, move |env, oracle| drop(run_workload(env, oracle, config())));
    let shared = oracle.clone();
    process(harness, move |env| {
        let log = open(env, config())?;
        shared.append(&log, "in the second opening")?;
        env.sleep(Duration::from_secs(1));
        log.close()
    });
    oracle.assert_recovered(&reopened(harness, config()));
}

fn segments(harness: &Harness) -> Vec<PathBuf> {
    files(harness, DIR, ".log")
}

/// Writes three segments, closes the log, and returns the expected contents.
fn write_three_segments(harness: &mut Harness, config: AofConfig) -> Rc<Oracle> {
    let oracle = Rc::new(Oracle::default());
    let shared = oracle.clone();
    finished(harness, move |env| {
        let log = open(env, config)?;
        for number in 0..9 {
            shared.append(&log, &format!("record {number} {}", "y".repeat(300)))?;
            if number % 3 == 2 && number < 8 {
                log.seal()?;
            }
        }
        env.sleep(Duration::from_secs(1));
        log.close()
    })
    .expect("the workload should succeed");
    oracle
}

#[test]
fn unarchived_log_survives_any_crash() {
    crash_at_each(|harness| run_and_verify(harness, small_config));
}

#[test]
fn archived_log_survives_any_crash() {
    // This crashes at every archival stage: after the intent, during the upload, after the put, verification, commit
    // and unlink, and during garbage collection.
    crash_at_each(|harness| run_and_verify(harness, archive_config));
}

#[test]
fn encrypted_compressed_log_survives_any_crash() {
    fn config() -> AofConfig {
        let encryption = Some(KeyRing::new(7, [(7, [7; 32])]).unwrap());
        AofConfig { encryption, compression_level: Some(1), ..archive_config() }
    }
    crash_at_each(|harness| run_and_verify(harness, config));
}

#[test]
fn survives_crash_during_recovery() {
    let scenario = |harness: &mut Harness| run_and_verify(harness, archive_config);
    let ios = told(Vec::new(), scenario).mutating_ios;
    for first in sampled(0..ios, ios / 50) {
        for gap in 1..12 {
            let crash = |io, salt| FaultEvent::power_loss(io, salt % 2 == 0, Loss { mode: LossMode::Sectors, salt });
            told(vec![crash(first, gap), crash(first + gap, first)], scenario);
        }
    }
}

#[test]
fn survives_failed_sync_then_restart_then_power_loss() {
    let scenario = |harness: &mut Harness| {
        let oracle = run_with_state(harness, |env, oracle| drop(run_workload(env, oracle, small_config())));
        process(harness, |env| drop(open(env, small_config())));
        harness.power_loss(Loss::ALL);
        oracle.assert_recovered(&reopened(harness, small_config()));
    };
    for salt in 0..2 {
        at_each(|io| FaultEvent { at: At::Io(io), fault: Fault::SyncFail { no_space: false, salt } }, scenario);
    }
}

#[test]
fn full_disk_fails_cleanly_and_handle_stays_usable() {
    let scenario = |harness: &mut Harness| {
        let oracle = run_with_state(harness, |env, oracle: &Oracle| {
            let Ok(log) = open(env, small_config()) else { return };
            let mut poisoned = false;
            for number in 0..30 {
                match oracle.append(&log, &format!("record {number} {}", "x".repeat(400))) {
                    Ok(_) => assert!(!poisoned, "a poisoned log accepted record {number}"),
                    Err(error) => poisoned |= *error.kind() == ErrorKind::Poisoned,
                }
            }
            oracle.assert_recovered(&content(&log).expect("reads should still work"));
        });
        harness.power_loss(Loss::ALL);
        oracle.assert_recovered(&reopened(harness, small_config()));
    };
    at_each(|io| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 6, salt: io * 2 + 1 } }, scenario);
}

#[test]
fn reports_path_of_corrupt_sealed_segment() {
    // Corrupt the segment header, a frame header, a payload and the footer. Footer offsets count from the end.
    for (from_start, from_end) in [(8, 0), (40, 0), (4096 + 4, 0), (4096 + 20, 0), (4096 + 60, 0), (0, 12), (0, 70)] {
        told(Vec::new(), |harness| {
            write_three_segments(harness, small_config());
            let path = segments(harness).remove(0);
            flip(harness, &path, if from_end > 0 { footer_end(harness, &path) - from_end } else { from_start });
            let message = finished(harness, |env| {
                let log = match open(env, small_config()) {
                    Ok(log) => log,
                    Err(error) => return Some(error.to_string()),
                };
                let report = log.verify().expect("verification itself does not fail");
                report.faults.first().map(|fault| fault.file.display().to_string())
            });
            let message = message.expect("the corruption should be detected");
            assert!(message.contains(&*path.to_string_lossy()), "{from_start} {from_end}: {message}");
        });
    }
}

/// Returns the offset of the last nonzero byte.
fn footer_end(harness: &Harness, path: &Path) -> u64 {
    let bytes = read_file(harness.env().disk(), path).unwrap();
    bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64
}

#[test]
fn bit_rot_in_synced_records_is_reported_instead_of_truncating_the_log() {
    told(Vec::new(), |harness| {
        write_three_segments(harness, small_config());
        let path = segments(harness).pop().unwrap();
        flip(harness, &path, 4096 + 60);
        let error = finished(harness, |env| open(env, small_config()).map(drop))
            .expect_err("a MARK says that the record was durable");
        assert!(error.is_corruption() && error.to_string().contains(&*path.to_string_lossy()), "{error}");
    });
}

#[test]
fn garbage_after_the_last_durable_record_is_ignored() {
    for salt in 0..scaled(10, 20) {
        told(Vec::new(), |harness| {
            let oracle = run_with_state(harness, |env, oracle: &Oracle| {
                let log = open(env, small_config())?;
                oracle.append(&log, "durable")?;
                for number in 0..10 {
                    oracle.0.borrow_mut().attempted.extend([b"left".to_vec(), format!("right {number}").into()]);
                    drop(log.append_batch(&[b"left".to_vec(), format!("right {number}").into_bytes()])?);
                }
                std::mem::forget(log);
                Ok::<_, aidb::Error>(())
            });

            harness.power_loss(Loss { mode: LossMode::Garbage, salt });
            let read = reopened(harness, small_config());
            oracle.assert_recovered(&read);
            assert_eq!(read.len() % 2, 1, "recovered a partial batch");
        });
    }
}

#[test]
fn reports_path_of_missing_segment() {
    told(Vec::new(), |harness| {
        write_three_segments(harness, small_config());
        let path = segments(harness).remove(1);
        harness.env().disk().remove(&path).unwrap();
        let error = finished(harness, |env| open(env, small_config()).map(drop)).expect_err("it must not open");
        assert!(error.to_string().contains(&*path.to_string_lossy()), "{error}");
    });
}

#[test]
fn open_fails_if_manifest_has_no_segment_files() {
    told(Vec::new(), |harness| {
        write_three_segments(harness, small_config());
        for path in segments(harness) {
            harness.env().disk().remove(&path).unwrap();
        }
        finished(harness, |env| open(env, small_config()).map(drop)).expect_err("its segments are lost");
    });
}

fn delete_manifest(harness: &Harness) {
    let env = harness.env();
    let dir = Path::new(DIR).join("manifest");
    for entry in env.disk().list(&dir).unwrap() {
        env.disk().remove(&dir.join(entry.name)).unwrap();
    }
}

#[test]
fn a_lost_manifest_is_rebuilt_from_segments_and_archive() {
    for config in [small_config, archive_config] {
        told(Vec::new(), |harness| {
            let oracle = write_three_segments(harness, config());
            delete_manifest(harness);
            oracle.assert_recovered(&reopened(harness, config()));
        });
    }
}

#[test]
fn manifest_rebuild_survives_any_crash() {
    crash_at_each(|harness| {
        harness.set_crashes(false);
        let oracle = write_three_segments(harness, archive_config());
        delete_manifest(harness);
        harness.set_crashes(true);
        process(harness, |env| drop(open(env, archive_config())));
        oracle.assert_recovered(&reopened(harness, archive_config()));
    });
}

#[test]
fn torn_manifest_recovers_or_reports_corruption() {
    told(Vec::new(), |harness| {
        let oracle = write_three_segments(harness, archive_config());
        let path = files(harness, "/log/manifest", ".log").pop().expect("the manifest has a segment");
        let file = harness.env().disk().open(&path, OpenMode::ReadWrite).unwrap();
        file.truncate(file.len().unwrap() - 100).unwrap();
        flip(harness, &path, 4096 + 70);
        if let Err(error) = finished(harness, |env| open(env, archive_config()).map(drop)) {
            assert!(error.is_corruption() && error.to_string().contains("manifest"), "{error}");
            delete_manifest(harness);
        }
        oracle.assert_recovered(&reopened(harness, archive_config()));
    });
}

#[test]
fn survives_lost_upload_response() {
    remote_at_each(Fault::RemoteLost, |harness| run_and_verify(harness, archive_config));
}

#[test]
#[ignore = "long: run with --ignored"]
fn survives_upload_completing_after_restart() {
    for after in [0, 3, 9] {
        remote_at_each(Fault::RemoteLate { after }, |harness| run_and_verify(harness, archive_config));
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn survives_interrupted_upload_that_still_completes() {
    let ios = told(Vec::new(), |harness| run_and_verify(harness, archive_config)).mutating_ios;
    for op in 0..6 {
        for io in sampled(0..ios, ios / 8) {
            let late = FaultEvent { at: At::Remote(op), fault: Fault::RemoteLate { after: 2 } };
            told(vec![late, FaultEvent::process_crash(io, false)], |harness| run_and_verify(harness, archive_config));
        }
    }
}

#[test]
fn survives_archive_key_conflict() {
    for foreign in [false, true] {
        remote_at_each(Fault::RemoteConflict { foreign, salt: 3 }, |harness| run_and_verify(harness, archive_config));
    }
}

#[test]
fn corrupt_upload_never_replaces_segment() {
    for salt in 0..scaled(2, 6) {
        remote_at_each(Fault::RemoteDamaged { salt }, |harness| run_and_verify(harness, archive_config));
    }
}

#[test]
fn an_archive_that_fails_at_any_operation_loses_nothing() {
    remote_at_each(Fault::RemoteFail, |harness| run_and_verify(harness, archive_config));
}

#[test]
fn garbage_collection_leaks_no_objects() {
    crash_at_each(|harness| {
        let oracle = run_with_state(harness, |env, oracle| drop(run_workload(env, oracle, archive_config())));
        for _ in 0..2 {
            process(harness, |env| {
                let log = open(env, archive_config())?;
                env.sleep(Duration::from_secs(5));
                log.close()
            });
        }
        oracle.assert_recovered(&reopened(harness, archive_config()));
        assert_nothing_leaked(harness);
    });
}

/// Asserts that the log references every object in the archive.
fn assert_nothing_leaked(harness: &mut Harness) {
    let entries = finished(harness, |env| {
        let log = open(env, archive_config())?;
        env.sleep(Duration::from_secs(5));
        let entries = log.segments();
        log.close().map(|()| entries)
    });
    let referenced: Vec<_> =
        entries.expect("the log should open").into_iter().map(|entry| entry.archived_key).collect();
    for key in SimArchive.objects().into_keys() {
        assert!(referenced.contains(&key), "{key} was leaked; referenced keys: {referenced:?}");
    }
}

#[test]
fn reports_key_of_missing_or_corrupt_object() {
    for damage in [false, true] {
        told(Vec::new(), |harness| {
            write_three_segments(harness, archive_config());
            let key = SimArchive.objects().into_keys().next().expect("a segment is archived");
            if damage {
                SimArchive.damage(&key, 1)
            } else {
                SimArchive.lose(&key)
            }
            let error = finished(harness, |env| content(&open(env, archive_config())?))
                .expect_err("its records cannot be read");
            assert!(error.to_string().contains(&key), "{error}");
        });
    }
}

#[test]
fn truncation_respects_pins_during_uploads() {
    crash_at_each(|harness| {
        let oracle = run_with_state(harness, |env, oracle: &Oracle| {
            let log = open(env, archive_config())?;
            for number in 0..9 {
                oracle.append(&log, &format!("record {number} {}", "z".repeat(900)))?;
            }

            log.pin("reader", 4)?;
            // This truncation races with uploads of the segments that it drops.
            let first = log.truncate_before(8)?;
            assert_eq!(first, 4, "truncation should stop at the pin");
            oracle.0.borrow_mut().acknowledged.retain(|id, _| *id >= 4);
            assert_eq!(log.read(4)?.id, 4);
            log.unpin("reader")?;
            oracle.truncate(&log, 8)?;
            env.sleep(Duration::from_secs(1));
            log.close()
        });

        let read = reopened(harness, archive_config());
        let state = oracle.0.borrow();
        assert!(state.acknowledged.iter().filter(|(id, _)| **id >= 8).all(|(id, text)| read.get(id) == Some(text)));
        assert!(read.keys().all(|id| *id >= state.truncated));
    });
}

#[test]
fn a_cursor_keeps_reading_a_segment_that_is_truncated_and_written_over() {
    run_fault_free(|env| {
        let log = open(env, small_config())?;
        for number in 0..40u8 {
            log.append_sync(&[number; 700])?;
        }

        let mut cursor = log.cursor(CursorStart::First)?;
        assert_eq!(cursor.next().expect("the log is not empty")?.id, 1);
        log.truncate_before(30)?;
        for number in 40..80u8 {
            log.append_sync(&[number; 700])?;
        }

        let mut next = 2;
        for record in cursor {
            match record {
                Ok(record) => {
                    assert_eq!((record.id, record.bytes[0]), (next, next as u8 - 1));
                    next += 1;
                }
                Err(error) => {
                    assert!(matches!(LogError::of(&error), Some(LogError::Truncated { .. })), "{error}");
                    return Ok(());
                }
            }
        }
        panic!("the cursor did not report that its next segment was truncated");
    });
}

#[test]
fn retention_tolerates_wall_clock_jumps() {
    let day = 86_400_000_000;
    for steps in [[day, -day], [-day, day]] {
        // The clock jumps on every read, alternating between forwards and backwards.
        let step = |(at, micros): (u64, i64)| FaultEvent { at: At::WallRead(at), fault: Fault::WallStep { micros } };
        let events = (20..120).map(|at| (at, steps[at as usize % 2])).map(step).collect();
        let outcome = run_once(&world(events), |env| {
            let mut config = small_config();
            config.retention = Retention { age: Some(Duration::from_secs(3600)), bytes: None };
            let log = open(env, config)?;
            let mut first = 1;
            for number in 0..60u8 {
                log.append_sync(&[number; 700])?;
                env.sleep(Duration::from_millis(50));
                assert!(log.first_id() >= first, "expired records reappeared");
                first = log.first_id();
            }
            assert!(log.next_id() == 61 && content(&log)?.last_key_value().is_some_and(|(id, _)| *id == 60));
            log.close()
        });
        assert_eq!(outcome.violation, None, "{steps:?}");
    }
}

#[test]
fn a_tailing_reader_crosses_roll_truncation_and_archive() {
    told(Vec::new(), |harness| {
        finished(harness, |env| {
            let log = open(env, archive_config())?;
            let reader_log = log.clone();
            let shared = env.clone();
            let reader = env.spawn_local("reader", move || {
                let mut next = 1;
                for record in reader_log.cursor(CursorStart::First).expect("a cursor").follow(true) {
                    let record = record.expect("no unread record was truncated");
                    assert_eq!((record.id, record.bytes[0]), (next, next as u8));
                    next += 1;
                    shared.sleep(Duration::from_millis(2));
                }
                assert_eq!(next, 41, "the cursor should read every record before it ends");
            });

            for number in 1..=40u8 {
                log.append_sync(&[number; 900])?;
                env.sleep(Duration::from_millis(5));
                if number == 20 {
                    log.truncate_before(10)?;
                }
            }

            env.sleep(Duration::from_secs(1));
            log.close()?;
            reader.join();
            Ok::<_, aidb::Error>(())
        })
        .expect("the workload should succeed");
        assert!(!SimArchive.objects().is_empty(), "nothing was archived");
    });
}

#[test]
fn rejects_second_writer_but_allows_readers() {
    run_fault_free(|env| {
        let log = open(env, small_config())?;
        log.append_sync(b"first")?;
        let error = open(env, small_config()).map(drop).expect_err("the first is still open");
        assert_eq!(error.kind(), &ErrorKind::Locked);
        assert!(error.to_string().contains(DIR), "{error}");
        let reader = Aof::open_read_only(env.clone(), DIR, small_config())?;
        // Use `Written` visibility, because no later frame has marked this one as durable yet.
        assert_eq!(reader.cursor(CursorStart::First)?.visibility(Visibility::Written).count(), 1);
        log.append_sync(b"second")?;
        log.close()?;
        open(env, small_config())?.close()
    });
}

#[test]
fn segments_pass_through_their_whole_lifecycle() {
    run_fault_free(|env| {
        let log = open(env, archive_config())?;
        log.append_sync(b"one")?;
        let status = |log: &Log| log.segments().first().map(|entry| entry.status);
        assert_eq!(status(&log), Some(SegmentStatus::Active));
        log.seal()?;
        log.append_sync(b"two")?;
        env.sleep(Duration::from_secs(2));
        assert_eq!(status(&log), Some(SegmentStatus::LocalDeleted));
        assert_eq!(SimArchive.list("").map(|objects| objects.len()).ok(), Some(1));
        assert_eq!(log.read(1)?.bytes[..], b"one"[..]);
        log.truncate_before(2)?;
        env.sleep(Duration::from_secs(2));
        assert!(SimArchive.objects().is_empty(), "truncated segments should be deleted");
        log.close()
    });
}

#[test]
fn stream_yields_records_flushed_by_close() {
    for seed in 0..scaled(60, 2000) {
        let mut config = shuffled(seed, 2);
        config.faults.behind = Rate::one_in(4);
        config.faults.behind_ns_max = 5_000_000;

        let outcome = run_once(&config, |env| {
            let (log, _) = Aof::open(env.clone(), DIR, small_config())?;
            let _ticket = log.append(b"last")?;
            let mut stream = log.cursor(CursorStart::First)?.follow(true).into_stream();
            let closer = env.spawn_local("closer", move || log.close().expect("no I/O errors are injected"));

            let mut records = 0;
            while let Some(record) = block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context))) {
                assert_eq!(record?.bytes, &b"last"[..]);
                records += 1;
            }
            assert_eq!(records, 1);
            closer.join();
            Ok(())
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}
