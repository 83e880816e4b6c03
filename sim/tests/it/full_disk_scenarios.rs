//! A full disk, followed by a crash or a power loss: refused writes stay absent, and acknowledged ones survive.

use super::support::{fail_everywhere, noting, planting, small};
use aidb::env::{Disk, DiskFile, Env, OpenMode};
use aidb::log::{Append, FrameKind, Log, LogOptions};
use aidb::lsm::Engine;
use aidb::{ErrorKind, Result};
use aidb_sim::story::{healed, process, world};
use aidb_sim::{At, Fault, FaultEvent, Loss, LossMode, Outcome, SimEnv, WorldConfig, run};
use std::cell::RefCell;
use std::path::Path;

/// One less than a multiple of every possible length of a small record: all of it fits except the last byte.
const ALL_BUT_ONE: u64 = 232_792_560 * 8 - 1;

/// The disk is full from `io` on, and stays full.
fn full_from(io: u64) -> Vec<FaultEvent> {
    vec![FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 1 << 20, salt: ALL_BUT_ONE.wrapping_sub(io) } }]
}

fn over_old_blocks(config: &WorldConfig) -> WorldConfig {
    let mut config = config.clone();
    config.faults.copy_on_write = true;
    config
}

/// Opens the log, and returns the first byte of each record in it.
fn open_log(env: &SimEnv, segment_bytes: u64) -> Result<(Log<SimEnv>, Vec<u8>)> {
    let mut found = Vec::new();
    let options = LogOptions { segment_bytes, ..LogOptions::default() };
    let (log, _) = Log::open(env.clone(), Path::new("/wal"), options, &mut |frame| {
        found.push(frame.payload[0]);
        Ok(())
    })?;
    Ok((log, found))
}

fn record<'a>(parts: &'a [&'a [u8]]) -> Append<'a> {
    Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 0, parts }
}

/// Appends records one by one until the process ends. Refused records must be absent afterwards.
fn refused_records(config: &WorldConfig) -> Outcome {
    run(&over_old_blocks(config), |harness| {
        let refused = noting(harness, |env, refused: &RefCell<Vec<u8>>| {
            let Ok((log, _)) = open_log(env, 8 << 10) else { return };
            for number in 1..20 {
                // The record ends with bytes that the file already contains.
                match log.append_through(&record(&[&[number; 50], &[0; 30]])) {
                    Err(error) if *error.kind() == ErrorKind::NoSpace => refused.borrow_mut().push(number),
                    _ => {}
                }
            }
        });
        let found = healed(harness, |env| Ok(open_log(env, 8 << 10)?.1));
        assert!(!found.iter().any(|number| refused.borrow().contains(number)), "{found:?} with some of {refused:?}");
    })
}

/// Flushes and compacts until the process ends. The MANIFEST must not list an abandoned table.
fn refused_edits(config: &WorldConfig) -> Outcome {
    run(&over_old_blocks(config), |harness| {
        let taken = noting(harness, |env, taken: &RefCell<Vec<u8>>| {
            let Ok(db) = Engine::open_in(env.clone(), "/db", small()) else { return };
            for number in 0..9u8 {
                if db.put([number], "value").is_ok() {
                    taken.borrow_mut().push(number);
                }
                let _ = if number % 3 == 2 { db.force_compaction() } else { db.flush() };
            }
            let _ = db.close();
        });
        let taken = taken.borrow().clone();
        healed(harness, move |env| {
            let db = Engine::open_in(env.clone(), "/db", small())?;
            assert!(db.validate_integrity()?.is_sound());
            for number in taken {
                assert!(db.get([number])?.is_some(), "key {number} was acknowledged");
            }
            Ok(())
        });
    })
}

/// Repeatedly opens a log with a tail longer than the reserve, on a completely full disk.
fn long_tail(config: &WorldConfig) -> Outcome {
    const SEGMENT_BYTES: u64 = 128 << 10;
    let mut config = config.clone();
    config.faults.capacity_bytes = Some(512 << 10);
    run(&config, |harness| {
        let synced = noting(harness, |env, synced: &RefCell<Vec<u8>>| {
            let Ok((log, _)) = open_log(env, SEGMENT_BYTES) else { return };
            for number in 1..8 {
                drop(log.append(&record(&[&[number; 10_000]])));
            }
            if log.sync_to(log.end()).is_ok() {
                synced.borrow_mut().extend(1..8);
            }
        });
        if synced.borrow().is_empty() {
            return;
        }

        let disk = harness.env().disk().clone();
        let free = disk.free_space(Path::new("/")).expect("the disk is well");
        let filler = disk.open(Path::new("/filler"), OpenMode::CreateNew).expect("the disk is well");
        filler.write_at(&vec![1; free as usize], 0).expect("there is as much");
        for _ in 0..2 {
            let (_, found) = process(harness, |env| open_log(env, SEGMENT_BYTES).map(|(_, found)| found));
            if let Some(found) = found {
                assert_eq!(found.expect("a full disk opens"), *synced.borrow());
            }
        }
    })
}

/// Syncs three records, opens the log so many times, and expects the records afterwards.
fn reopened(config: &WorldConfig, opens: u32) -> Outcome {
    run(config, |harness| {
        process(harness, |env| {
            let (log, _) = open_log(env, 8 << 10).expect("the disk is well");
            for number in 1..4 {
                let _ = log.append(&record(&[&[number; 1_000]]));
            }
            log.sync_to(log.end()).expect("the disk is well");
        });

        if opens > 0 {
            for _ in 0..opens {
                process(harness, |env| drop(open_log(env, 8 << 10)));
            }
            assert_eq!(healed(harness, |env| Ok(open_log(env, 8 << 10)?.1)), [1, 2, 3]);
        }
    })
}

/// Crashes an open on a full disk at each operation, and cuts the power during the next open. Returns the first loss.
fn crash_then_power_loss(planted: Option<&str>) -> Option<String> {
    const OPENS: u32 = 4;
    let full = reopened(&world(Vec::new()), 0).mutating_ios;
    let with = |faults: &[FaultEvent]| reopened(&planting(planted, world([&full_from(full), faults].concat())), OPENS);
    (full..with(&[]).mutating_ios).find_map(|crash| {
        (crash + 1..crash + 9).flat_map(power_goes).find_map(|loss| {
            let violation = with(&[FaultEvent::process_crash(crash, false), loss]).violation?;
            Some(format!("a crash at {crash}, then {loss:?}: {violation}"))
        })
    })
}

fn power_goes(io: u64) -> Vec<FaultEvent> {
    (0..8).map(|salt| FaultEvent::power_loss(io, true, Loss { mode: LossMode::Garbage, salt })).collect()
}

#[test]
fn a_record_that_was_refused_is_not_there_after_a_restart() {
    assert_eq!(fail_everywhere(None, refused_records, full_from), None);
    assert!(fail_everywhere(Some("aof_refused_frame_whole"), refused_records, full_from).is_some());
}

#[test]
fn an_edit_that_was_refused_is_not_in_force_after_a_restart() {
    assert_eq!(fail_everywhere(None, refused_edits, full_from), None);
    assert!(fail_everywhere(Some("manifest_refused_edit_whole"), refused_edits, full_from).is_some());
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_tail_that_is_written_over_itself_survives_a_power_loss() {
    assert!(long_tail(&world(Vec::new())).marks.contains("aof.tail_rewritten"));
    assert_eq!(fail_everywhere(None, long_tail, power_goes), None);
    assert!(fail_everywhere(Some("aof_rewrite_unsaved"), long_tail, power_goes).is_some());
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_segment_that_a_crashed_open_has_replaced_survives_a_power_loss() {
    assert_eq!(crash_then_power_loss(None), None);
    assert!(crash_then_power_loss(Some("aof_replaced_before_dir_sync")).is_some());
}
