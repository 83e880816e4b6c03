//! Tests a full disk followed by a crash or power loss. Rejected writes must not appear, and acknowledged ones must
//! survive.

use super::support::{fail_everywhere, run_with_state, small, with_planted_bug};
use aidb::env::{Env, OpenMode};
use aidb::lsm::DB;
use aidb::{ErrorKind, Result};
use aidb_engine::log::{Append, FrameKind, Log, LogOptions};
use aidb_sim::story::{healed, process, world};
use aidb_sim::{At, Fault, FaultEvent, Loss, LossMode, Outcome, WorldConfig, run};
use std::cell::RefCell;
use std::path::Path;

/// A salt that makes any small write stop one byte short, because it is one less than a multiple of every such length.
const ONE_BYTE_SHORT: u64 = 232_792_560 * 8 - 1;

/// Returns a fault that keeps the disk full from operation `io` onwards.
fn full_from(io: u64) -> Vec<FaultEvent> {
    vec![FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 1 << 20, salt: ONE_BYTE_SHORT.wrapping_sub(io) } }]
}

fn with_copy_on_write(config: &WorldConfig) -> WorldConfig {
    let mut config = config.clone();
    config.faults.copy_on_write = true;
    config
}

/// Opens the log, and returns the first byte of each record in it.
fn open_log(env: &Env, segment_bytes: u64) -> Result<(Log, Vec<u8>)> {
    let mut recovered = Vec::new();
    let options = LogOptions { segment_bytes, ..LogOptions::default() };
    let (log, _) = Log::open(env.clone(), Path::new("/wal"), options, &mut |frame| {
        recovered.push(frame.payload[0]);
        Ok(())
    })?;
    Ok((log, recovered))
}

fn record<'a>(parts: &'a [&'a [u8]]) -> Append<'a> {
    Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 0, parts }
}

/// Appends records one at a time, and checks that none of the rejected ones is recovered.
fn rejected_records(config: &WorldConfig) -> Outcome {
    run(&with_copy_on_write(config), |harness| {
        let rejected = run_with_state(harness, |env, rejected: &RefCell<Vec<u8>>| {
            let Ok((log, _)) = open_log(env, 8 << 10) else { return };
            for number in 1..20 {
                // Trailing zeros match the file's existing contents, so a short write can look complete.
                match log.append_through(&record(&[&[number; 50], &[0; 30]])) {
                    Err(error) if *error.kind() == ErrorKind::NoSpace => rejected.borrow_mut().push(number),
                    _ => {}
                }
            }
        });
        let recovered = healed(harness, |env| Ok(open_log(env, 8 << 10)?.1));
        assert!(
            !recovered.iter().any(|number| rejected.borrow().contains(number)),
            "{recovered:?} includes some of the rejected records {rejected:?}"
        );
    })
}

/// Flushes and compacts until the process ends. The MANIFEST must not list an abandoned table.
fn rejected_edits(config: &WorldConfig) -> Outcome {
    run(&with_copy_on_write(config), |harness| {
        let acknowledged = run_with_state(harness, |env, acknowledged: &RefCell<Vec<u8>>| {
            let Ok(db) = DB::open_in(env.clone(), "/db", small()) else { return };
            for number in 0..9u8 {
                if db.put([number], "value").is_ok() {
                    acknowledged.borrow_mut().push(number);
                }
                let _ = if number % 3 == 2 { db.force_compaction() } else { db.flush() };
            }
            let _ = db.close();
        });
        let acknowledged = acknowledged.borrow().clone();
        healed(harness, move |env| {
            let db = DB::open_in(env.clone(), "/db", small())?;
            assert!(db.validate_integrity()?.is_sound());
            for number in acknowledged {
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
        let synced = run_with_state(harness, |env, synced: &RefCell<Vec<u8>>| {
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

        let env = harness.env();
        let disk = env.disk();
        let free = disk.free_space(Path::new("/")).expect("no I/O errors are injected");
        let filler = disk.open(Path::new("/filler"), OpenMode::CreateNew).expect("no I/O errors are injected");
        filler.write_at(&vec![1; free as usize], 0).expect("the filler should fit");
        for _ in 0..2 {
            let (_, recovered) = process(harness, |env| open_log(env, SEGMENT_BYTES).map(|(_, recovered)| recovered));
            if let Some(recovered) = recovered {
                assert_eq!(recovered.expect("the log should open on a full disk"), *synced.borrow());
            }
        }
    })
}

/// Syncs three records, reopens the log `opens` times, and checks that the records survive.
fn reopen_repeatedly(config: &WorldConfig, opens: u32) -> Outcome {
    run(config, |harness| {
        process(harness, |env| {
            let (log, _) = open_log(env, 8 << 10).expect("no I/O errors are injected");
            for number in 1..4 {
                let _ = log.append(&record(&[&[number; 1_000]]));
            }
            log.sync_to(log.end()).expect("no I/O errors are injected");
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
    let full = reopen_repeatedly(&world(Vec::new()), 0).mutating_ios;
    let run_with = |faults: &[FaultEvent]| {
        reopen_repeatedly(&with_planted_bug(planted, world([&full_from(full), faults].concat())), OPENS)
    };
    (full..run_with(&[]).mutating_ios).find_map(|crash| {
        (crash + 1..crash + 9).flat_map(power_losses_at).find_map(|loss| {
            let violation = run_with(&[FaultEvent::process_crash(crash, false), loss]).violation?;
            Some(format!("a crash at {crash}, then {loss:?}: {violation}"))
        })
    })
}

fn power_losses_at(io: u64) -> Vec<FaultEvent> {
    (0..8).map(|salt| FaultEvent::power_loss(io, true, Loss { mode: LossMode::Garbage, salt })).collect()
}

#[test]
fn rejected_record_is_not_recovered() {
    assert_eq!(fail_everywhere(None, rejected_records, full_from), None);
    assert!(fail_everywhere(Some("aof_refused_frame_whole"), rejected_records, full_from).is_some());
}

#[test]
fn rejected_manifest_edit_is_not_recovered() {
    assert_eq!(fail_everywhere(None, rejected_edits, full_from), None);
    assert!(fail_everywhere(Some("manifest_refused_edit_whole"), rejected_edits, full_from).is_some());
}

#[test]
#[ignore = "long: run with --ignored"]
fn in_place_tail_rewrite_survives_power_loss() {
    assert!(long_tail(&world(Vec::new())).marks.contains("aof.tail_rewritten"));
    assert_eq!(fail_everywhere(None, long_tail, power_losses_at), None);
    assert!(fail_everywhere(Some("aof_rewrite_unsaved"), long_tail, power_losses_at).is_some());
}

#[test]
#[ignore = "long: run with --ignored"]
fn segment_replaced_during_crashed_open_survives_power_loss() {
    assert_eq!(crash_then_power_loss(None), None);
    assert!(crash_then_power_loss(Some("aof_replaced_before_dir_sync")).is_some());
}
