//! Tests of the simulated disk's semantics.

use crate::{
    At, Exit, Fault, FaultConfig, FaultEvent, FaultPlan, Harness, Loss, LossMode, Outcome, Simulated, WorldConfig, run,
};
use aidb::env::{Env, OpenMode, SyncKind, read_file, write_file_atomic};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

/// Runs `body` in a world that must end without a violation.
fn assert_passes(config: WorldConfig, body: impl FnOnce(&mut Harness)) -> Outcome {
    let outcome = run(&config, body);
    assert_eq!(outcome.violation, None);
    outcome
}

/// Like [`assert_passes`], for a single process.
fn run_single_process(config: WorldConfig, main: impl FnOnce(Env) + 'static) -> Outcome {
    assert_passes(config, |harness| {
        harness.run_process(main);
    })
}

fn fault_free() -> WorldConfig {
    WorldConfig::calm(1)
}

fn with_faults(events: Vec<FaultEvent>) -> WorldConfig {
    WorldConfig { plan: FaultPlan::Explicit(events), ..fault_free() }
}

fn create(env: &Env, path: &str) -> aidb_env::File {
    env.disk().open(Path::new(path), OpenMode::CreateNew).expect("a new file")
}

/// Creates a durable file with durable content.
fn create_durable(env: &Env, path: &str, bytes: &[u8]) -> aidb_env::File {
    let file = create(env, path);
    file.write_at(bytes, 0).unwrap();
    file.sync(SyncKind::All).expect("no faults are enabled");
    env.disk().sync_dir(Path::new(path).parent().expect("a parent")).expect("no faults are enabled");
    file
}

fn content(harness: &Harness, path: &str) -> Option<Vec<u8>> {
    match read_file(harness.env().disk(), Path::new(path)) {
        Ok(bytes) => Some(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => panic!("{error}"),
    }
}

/// Runs `main` followed by a power loss in `mode`, with many salts. Returns every distinct state that `/f` was left in.
fn survivors(mode: LossMode, main: impl Fn(&Env) + Copy + 'static) -> BTreeSet<Option<Vec<u8>>> {
    let mut seen = BTreeSet::new();
    for salt in 0..300 {
        assert_passes(fault_free(), |harness| {
            assert_eq!(harness.run_process(move |env| main(&env)), Exit::Finished);
            harness.power_loss(Loss { mode, salt });
            seen.insert(content(harness, "/f"));
        });
    }
    seen
}

#[test]
fn a_ranged_sync_leaves_later_bytes_unsynced() {
    let main = |env: &Env| {
        let file = create_durable(env, "/f", b"......");
        file.write_at(b"abcdefgh", 0).unwrap();
        file.truncate(5).unwrap();
        file.sync_before(3).unwrap();
    };
    assert_eq!(survivors(LossMode::All, main), BTreeSet::from([Some(b"abc..".to_vec())]));
    assert_eq!(survivors(LossMode::Nothing, main), BTreeSet::from([Some(b"abcde".to_vec())]));
}

#[test]
fn unsynced_bytes_are_lost_on_power_loss_and_kept_on_process_crash() {
    for power in [true, false] {
        let crash = Fault::Crash { power, after: false, loss: Loss::ALL };
        let events = vec![FaultEvent { at: At::Io(5), fault: crash }];
        assert_passes(with_faults(events), |harness| {
            let exit = harness.run_process(|env| {
                let file = create_durable(&env, "/f", b"synced"); // I/O 0 to 3.
                file.write_at(b" and not", 6).unwrap(); // 4
                let _ = file.sync(SyncKind::Data); // 5: the crash comes before it.
                unreachable!("killed in the sync");
            });
            assert_eq!(exit, Exit::Crashed { power });
            let expected: &[u8] = if power { b"synced" } else { b"synced and not" };
            assert_eq!(content(harness, "/f").expect("the directory entry was synced"), expected);
        });
    }
}

#[test]
fn power_loss_keeps_synced_entry_but_not_unsynced_data() {
    assert_passes(with_faults(vec![FaultEvent::power_loss(2, true, Loss::ALL)]), |harness| {
        harness.run_process(|env| {
            let file = create(&env, "/f");
            env.disk().sync_dir(Path::new("/")).unwrap();
            drop(file.write_at(b"lost", 0)); // 2: the crash comes after it, and it was never synced.
            unreachable!("killed in the write");
        });
        assert_eq!(content(harness, "/f").expect("the directory entry was synced"), b"");
    });
}

#[test]
fn new_file_is_lost_without_directory_sync() {
    assert_passes(fault_free(), |harness| {
        harness.run_process(|env| {
            let file = create(&env, "/f");
            file.write_at(b"bytes", 0).unwrap();
            file.sync(SyncKind::All).unwrap();
        });
        assert_eq!(content(harness, "/f").expect("cached"), b"bytes");
        harness.power_loss(Loss::ALL);
        assert_eq!(content(harness, "/f"), None);
    });
}

#[test]
fn removed_file_comes_back_unless_its_directory_was_synced() {
    for synced in [false, true] {
        assert_passes(fault_free(), |harness| {
            harness.run_process(move |env| {
                create_durable(&env, "/f", b"x");
                env.disk().remove(Path::new("/f")).unwrap();
                if synced {
                    env.disk().sync_dir(Path::new("/")).unwrap();
                }
            });
            harness.power_loss(Loss::ALL);
            assert_eq!(content(harness, "/f").is_some(), !synced);
        });
    }
}

#[test]
fn sync_covers_what_was_written_before_it_began() {
    let mut lost = 0;
    for seed in 0..100 {
        run(&WorldConfig::calm(seed), |harness| {
            harness.run_process(|env| {
                let file = std::sync::Arc::new(create_durable(&env, "/f", b""));
                let writer_file = std::sync::Arc::clone(&file);
                let writer = env.spawn_local("writer", move || writer_file.write_at(b"late", 0).unwrap());
                file.sync(SyncKind::Data).unwrap();
                writer.join();
            });
            harness.power_loss(Loss::ALL);
            lost += usize::from(content(harness, "/f").expect("the directory entry was synced").is_empty());
        });
    }
    assert!((10..100).contains(&lost), "{lost}");
}

#[test]
fn renamed_file_is_old_or_new_and_never_neither() {
    for mode in [LossMode::All, LossMode::Nothing, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage] {
        let mut seen = BTreeSet::new();
        for (salt, cross_directory) in (0..100).flat_map(|salt| [(salt, false), (salt, true)]) {
            assert_passes(fault_free(), |harness| {
                harness.run_process(move |env| {
                    env.disk().create_dir_all(Path::new("/d")).unwrap();
                    create_durable(&env, "/f", b"old");
                    create_durable(&env, "/tmp", b"new");
                    let to = if cross_directory { "/d/f" } else { "/f" };
                    env.disk().rename(Path::new("/tmp"), Path::new(to)).unwrap();
                });

                harness.power_loss(Loss { mode, salt });
                let f = content(harness, "/f");
                let tmp = content(harness, "/tmp");
                let moved = content(harness, "/d/f");
                let state = (f.as_deref() == Some(&b"new"[..]), tmp.is_some(), moved.is_some());
                assert!(f.is_some() && (state.0 || state.1 || state.2), "{mode:?} {salt}: {state:?}");
                assert!(!(state.0 && state.1), "within a directory a rename is atomic");
                seen.insert(state);
            });
        }
        let is_random = matches!(mode, LossMode::Prefix | LossMode::Sectors | LossMode::Garbage);
        assert_eq!(seen.len() > 2, is_random, "{mode:?} {seen:?}");
    }
}

#[test]
fn moved_file_survives_a_sync_of_the_old_directory_alone() {
    assert_passes(fault_free(), |harness| {
        harness.run_process(|env| {
            env.disk().create_dir_all(Path::new("/d")).unwrap();
            create_durable(&env, "/f", b"x");
            env.disk().rename(Path::new("/f"), Path::new("/d/f")).unwrap();
            env.disk().sync_dir(Path::new("/")).unwrap();
        });
        harness.power_loss(Loss::ALL);
        assert_eq!((content(harness, "/f"), content(harness, "/d/f")), (None, Some(b"x".to_vec())));
    });
}

#[test]
fn atomic_replacement_is_old_or_new_at_every_crash() {
    for io in 0..30 {
        for (salt, after) in (0..20).flat_map(|salt| [(salt, false), (salt, true)]) {
            let loss = Loss { mode: LossMode::Sectors, salt };
            assert_passes(with_faults(vec![FaultEvent::power_loss(io, after, loss)]), |harness| {
                let exit = harness.run_process(|env| {
                    let path = Path::new("/f");
                    write_file_atomic(env.disk(), path, &[1; 3000]).unwrap();
                    write_file_atomic(env.disk(), path, &[2; 2000]).unwrap();
                });
                match content(harness, "/f") {
                    None => assert!(io < 6, "the first version should be durable by now"),
                    Some(bytes) => assert!(bytes == [1; 3000] || bytes == [2; 2000], "torn: {} bytes", bytes.len()),
                }
                let crashed = exit != Exit::Finished;
                assert!(!crashed || io < 12);
            });
        }
    }
}

#[test]
fn prefix_loses_a_tail_and_tears_at_any_byte() {
    let lengths: BTreeSet<usize> = survivors(LossMode::Prefix, |env| {
        let file = create_durable(env, "/f", b"");
        for chunk in 0..4u8 {
            file.write_at(&[chunk + 1; 100], u64::from(chunk) * 100).unwrap();
            create(env, &format!("/other-{chunk}")); // Prevents the writes from being merged.
        }
    })
    .into_iter()
    .map(|bytes| {
        let bytes = bytes.expect("the directory entry was synced");
        assert!(bytes.iter().enumerate().all(|(at, byte)| usize::from(*byte) == at / 100 + 1), "not a prefix");
        bytes.len()
    })
    .collect();
    assert!(lengths.contains(&0) && lengths.contains(&400));
    assert!(lengths.iter().any(|length| length % 100 != 0), "never torn: {lengths:?}");
}

#[test]
fn sectors_survive_in_any_subset_and_order() {
    let seen = survivors(LossMode::Sectors, |env| {
        let file = create_durable(env, "/f", &[0xff; 2048]);
        file.write_at(&[1; 2048], 0).unwrap();
        create(env, "/other");
        file.write_at(&[2; 2048], 0).unwrap();
    });
    let sectors: BTreeSet<Vec<u8>> =
        seen.into_iter().flatten().map(|bytes| bytes.chunks(512).map(|s| s[0]).collect()).collect();
    assert!(sectors.contains(&vec![0xff; 4]) && sectors.contains(&vec![2; 4]));
    assert!(sectors.contains(&vec![1; 4]), "the later write was never lost alone");
    assert!(sectors.iter().any(|s| s[0] == 0xff && s[3] == 2), "never reordered: {sectors:?}");
}

#[test]
fn lost_data_may_leave_zeros_or_garbage_behind() {
    let grow = |env: &Env| create_durable(env, "/f", b"head").write_at(&[7; 4096], 4).unwrap();
    let zeros =
        survivors(LossMode::Sectors, grow).into_iter().flatten().any(|b| b.len() == 4100 && b[4..] == [0; 4096]);
    assert!(zeros, "never grown with zeros");
    let garbage = survivors(LossMode::Garbage, grow);
    assert!(garbage.iter().flatten().all(|bytes| bytes.starts_with(b"head")), "durable bytes are never damaged");
    assert!(garbage.into_iter().flatten().any(|bytes| bytes[4..].iter().any(|byte| *byte != 7 && *byte != 0)));
}

#[test]
fn a_file_that_grows_in_order_keeps_a_prefix_and_maybe_zeros() {
    let mut tails = BTreeSet::new();
    for salt in 0..100 {
        let faults = FaultConfig { grows_in_order: true, ..FaultConfig::default() };
        assert_passes(WorldConfig { faults, ..fault_free() }, |harness| {
            harness.run_process(|env| create_durable(&env, "/f", b"head").write_at(&[7; 6000], 4).unwrap());
            harness.power_loss(Loss { mode: LossMode::Sectors, salt });

            let bytes = content(harness, "/f").unwrap();
            let kept = 4 + bytes[4..].iter().take_while(|byte| **byte == 7).count();
            assert!(bytes.starts_with(b"head") && bytes[kept..].iter().all(|byte| *byte == 0));
            tails.insert((kept < bytes.len()).then_some(bytes.len()));
        });
    }
    assert!([None, Some(4096), Some(6004)].iter().all(|tail| tails.contains(tail)), "{tails:?}");
}

#[test]
fn truncation_is_lost_or_kept_like_a_write() {
    let seen = survivors(LossMode::Sectors, |env| create_durable(env, "/f", b"long content").truncate(4).unwrap());
    assert_eq!(seen, [Some(b"long".to_vec()), Some(b"long content".to_vec())].into());
}

#[test]
fn failed_sync_loses_pages_that_still_look_fine() {
    let mut after_restart = BTreeSet::new();
    let mut on_disk = BTreeSet::new();
    for salt in 0..50 {
        let events = vec![FaultEvent { at: At::Io(5), fault: Fault::SyncFail { no_space: false, salt } }];
        assert_passes(with_faults(events), |harness| {
            harness.run_process(|env| {
                let file = create_durable(&env, "/f", b"first"); // 0 to 3.
                file.write_at(b"second", 5).unwrap(); // 4
                assert!(file.sync(SyncKind::Data).is_err()); // 5
                assert_eq!(read_file(env.disk(), Path::new("/f")).expect("readable"), b"firstsecond");
                file.sync(SyncKind::Data).expect("the second sync falsely reports success");
            });
            on_disk.insert(harness.files()[0].durable.clone());
            harness.run_process(|env| drop(env.disk().list(Path::new("/"))));
            after_restart.insert(content(harness, "/f").expect("the directory entry was synced"));
            harness.power_loss(Loss { mode: LossMode::Nothing, salt: 0 });
        });
    }
    assert!(on_disk.contains(&b"first"[..]), "a later sync must not recover the lost pages");
    assert!(after_restart.contains(&b"first"[..]) && after_restart.contains(&b"firstsecond"[..]));
}

#[test]
fn failed_directory_sync_writes_a_prefix_and_the_next_one_the_rest() {
    let mut names = BTreeSet::new();
    for (salt, retry) in (0..40).flat_map(|salt| [(salt, false), (salt, true)]) {
        let events = vec![FaultEvent { at: At::Io(3), fault: Fault::SyncFail { no_space: false, salt } }];
        assert_passes(with_faults(events), |harness| {
            harness.run_process(move |env| {
                for path in ["/a", "/b", "/c"] {
                    create(&env, path);
                }
                assert!(env.disk().sync_dir(Path::new("/")).is_err());
                if retry {
                    env.disk().sync_dir(Path::new("/")).expect("the retry succeeds");
                }
            });

            harness.power_loss(Loss::ALL);
            let surviving: Vec<String> = harness.files().into_iter().map(|file| file.path).collect();
            assert!(["/a", "/b", "/c"].iter().zip(&surviving).all(|(wanted, found)| wanted == found), "{surviving:?}");
            assert!(!retry || surviving.len() == 3);
            names.insert(surviving.len());
        });
    }
    assert_eq!(names.len(), 4);
}

#[test]
fn full_disk_causes_short_writes_until_space_is_freed() {
    let faults = FaultConfig { capacity_bytes: Some(1000), ..FaultConfig::default() };
    run_single_process(WorldConfig { faults, ..fault_free() }, |env| {
        let file = create(&env, "/f");
        file.write_at(&[1; 700], 0).unwrap();
        let error = create(&env, "/g").write_at(&[2; 700], 0).expect_err("no space");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(read_file(env.disk(), Path::new("/g")).expect("readable").len(), 300);
        assert_eq!(env.disk().free_space(Path::new("/")).unwrap(), 0);
        file.write_at(&[3; 700], 0).expect("overwriting needs no space");
        env.disk().remove(Path::new("/g")).unwrap();
        create(&env, "/h").write_at(&[4; 300], 0).expect("the disk is no longer full");
    });
}

#[test]
fn removed_files_take_no_space_after_a_restart() {
    let faults = FaultConfig { capacity_bytes: Some(1000), ..FaultConfig::default() };
    for salt in 0..20 {
        let events = vec![FaultEvent { at: At::Io(5), fault: Fault::SyncFail { no_space: false, salt } }];
        assert_passes(WorldConfig { faults: faults.clone(), ..with_faults(events) }, |harness| {
            harness.run_process(|env| {
                let failed = create_durable(&env, "/f", b"first"); // I/O 0 to 3.
                failed.write_at(b"second", 5).unwrap(); // 4
                assert!(failed.sync(SyncKind::Data).is_err()); // 5
                std::mem::forget(create_durable(&env, "/g", b"still open"));
                env.disk().remove(Path::new("/f")).unwrap();
                env.disk().remove(Path::new("/g")).unwrap();
            });
            harness.run_process(|env| assert_eq!(env.disk().free_space(Path::new("/")).unwrap(), 1000));

            harness.power_loss(Loss::ALL);
            assert_eq!(content(harness, "/g").expect("the removal was not synced"), b"still open");
        });
    }
}

#[test]
fn copy_on_write_overwrite_fails_on_full_disk() {
    let also = vec![FaultEvent { at: At::Io(2), fault: Fault::NoSpace { ios: 1, salt: 4 } }];
    let faults = FaultConfig { copy_on_write: true, ..FaultConfig::default() };
    run_single_process(WorldConfig { faults, also, ..fault_free() }, |env| {
        let file = create(&env, "/f"); // 0
        file.write_at(&[1; 10], 0).unwrap(); // 1
        assert_eq!(file.write_at(&[2; 10], 0).expect_err("full").kind(), io::ErrorKind::StorageFull);
        let found = read_file(env.disk(), Path::new("/f")).expect("readable");
        assert!(found.len() == 10 && found[9] == 1, "expected a partial overwrite: {found:?}");
        file.write_at(&[2; 10], 0).expect("the disk is no longer full");
    });
}

#[test]
fn appends_fail_until_full_disk_fault_ends() {
    let events = vec![FaultEvent { at: At::Io(2), fault: Fault::NoSpace { ios: 3, salt: 1 } }];
    run_single_process(with_faults(events), |env| {
        let file = create(&env, "/f"); // 0
        file.write_at(&[1; 10], 0).unwrap(); // 1
        for _ in 2..5 {
            assert_eq!(file.write_at(&[1; 10], 10).expect_err("full").kind(), io::ErrorKind::StorageFull);
        }
        file.write_at(&[2; 10], 10).expect("the disk is no longer full");
    });
}

#[test]
fn failed_write_may_be_partial() {
    let mut lengths = BTreeSet::new();
    for salt in 0..40 {
        assert_passes(with_faults(vec![FaultEvent { at: At::Io(1), fault: Fault::WriteFail { salt } }]), |harness| {
            harness.run_process(|env| assert!(create(&env, "/f").write_at(&[1; 20], 0).is_err()));
            lengths.insert(content(harness, "/f").expect("cached").len());
        });
    }
    assert!(lengths.len() > 10);
}

#[test]
fn read_errors_are_transient_or_stay_until_overwritten() {
    for sticky in [false, true] {
        let events = vec![FaultEvent { at: At::Op(2), fault: Fault::ReadError { sticky } }];
        run_single_process(with_faults(events), move |env| {
            let file = create(&env, "/f"); // 0
            file.write_at(&[9; 2000], 0).unwrap(); // 1
            let mut bytes = [0; 10];
            assert!(file.read_at(&mut bytes, 600).is_err()); // 2
            assert_eq!(file.read_at(&mut bytes, 700).is_err(), sticky);
            assert!(file.read_at(&mut bytes, 0).is_ok());
            file.write_at(&[8; 2000], 0).unwrap();
            assert!(file.read_at(&mut bytes, 600).is_ok());
        });
    }
}

#[test]
fn short_read_returns_at_least_one_byte() {
    let events = (2..12).map(|op| FaultEvent { at: At::Op(op), fault: Fault::ReadShort { salt: op * 7 } }).collect();
    run_single_process(with_faults(events), |env| {
        let file = create(&env, "/f");
        file.write_at(b"0123456789", 0).unwrap();
        let mut bytes = [0; 10];
        let count = file.read_at(&mut bytes, 0).expect("a short read is not an error");
        assert!((1..10).contains(&count));
        file.read_exact_at(&mut bytes, 0).expect("short reads are retried");
        assert_eq!(&bytes, b"0123456789");
    });
}

#[test]
fn handles_follow_inodes_across_rename_and_remove() {
    run_single_process(fault_free(), |env| {
        let disk = env.disk();
        let file = create(&env, "/a");
        disk.rename(Path::new("/a"), Path::new("/b")).unwrap();
        file.write_at(b"through the handle", 0).unwrap();
        assert_eq!(read_file(disk, Path::new("/b")).unwrap(), b"through the handle");
        disk.link(Path::new("/b"), Path::new("/c")).unwrap();
        disk.remove(Path::new("/b")).unwrap();
        file.write_at(b"THROUGH", 0).unwrap();
        assert_eq!(read_file(disk, Path::new("/c")).unwrap(), b"THROUGH the handle");
        disk.remove(Path::new("/c")).unwrap();
        assert_eq!(file.len().expect("open"), 18);
        assert_eq!(disk.list(Path::new("/")).unwrap(), []);
    });
}

#[test]
fn directory_errors_have_posix_kinds() {
    run_single_process(fault_free(), |env| {
        let disk = env.disk();
        disk.create_dir_all(Path::new("/d/e")).unwrap();
        create(&env, "/d/f");
        let kind = |result: io::Result<()>| result.expect_err("must fail").kind();
        assert_eq!(kind(disk.remove(Path::new("/none"))), io::ErrorKind::NotFound);
        assert_eq!(kind(disk.open(Path::new("/d/f"), OpenMode::CreateNew).map(drop)), io::ErrorKind::AlreadyExists);
        assert_eq!(kind(disk.open(Path::new("/d"), OpenMode::Read).map(drop)), io::ErrorKind::IsADirectory);
        assert_eq!(kind(disk.list(Path::new("/d/f")).map(drop)), io::ErrorKind::NotADirectory);
        assert_eq!(kind(disk.link(Path::new("/d/f"), Path::new("/d/e"))), io::ErrorKind::AlreadyExists);
        assert_eq!(kind(disk.sync_dir(Path::new("/none"))), io::ErrorKind::NotFound);
        let read_only = disk.open(Path::new("/d/f"), OpenMode::Read).unwrap();
        assert!(read_only.write_at(b"x", 0).is_err());
        let names: Vec<_> = disk.list(Path::new("/d")).unwrap().into_iter().map(|e| (e.name, e.is_dir)).collect();
        assert_eq!(names, [("e".into(), true), ("f".into(), false)]);
    });
}

#[test]
fn directory_lock_is_exclusive_and_released_on_crash() {
    assert_passes(with_faults(vec![FaultEvent::process_crash(1, true)]), |harness| {
        let exit = harness.run_process(|env| {
            let _lock = env.disk().lock_dir(Path::new("/")).expect("free"); // 0
            create(&env, "/f"); // 1
        });
        assert_eq!(exit, Exit::Crashed { power: false });
        let exit = harness.run_process(|env| {
            let lock = env.disk().lock_dir(Path::new("/")).expect("released by the crash");
            let retry = env.disk().lock_dir(Path::new("/")).expect_err("held");
            assert_eq!(retry.kind(), io::ErrorKind::WouldBlock);
            drop(lock);
            drop(env.disk().lock_dir(Path::new("/")).expect("released on drop"));
        });
        assert_eq!(exit, Exit::Finished);
    });
}

#[test]
fn slow_disk_takes_simulated_time() {
    let faults = FaultConfig { latency_ns_max: 10_000_000, ..FaultConfig::default() };
    let stall = FaultEvent { at: At::Op(3), fault: Fault::Stall { ns: 60_000_000_000 } };
    let outcome = run_single_process(WorldConfig { faults, also: vec![stall], ..fault_free() }, |env| {
        let file = create(&env, "/f");
        for at in 0..100 {
            file.write_at(&[1], at).unwrap();
        }
    });
    assert!((60_200_000_000..61_000_000_000).contains(&outcome.sim_ns), "{}", outcome.sim_ns);
}

#[test]
fn writeback_bounds_pending_writes() {
    assert_passes(fault_free(), |harness| {
        harness.run_process(|env| {
            let file = create_durable(&env, "/f", b"");
            let other = create(&env, "/g");
            for at in 0..5000u64 {
                file.write_at(&[at as u8], at).unwrap();
                other.write_at(&[1], 0).unwrap();
            }
        });
        harness.power_loss(Loss::ALL);
        let bytes = content(harness, "/f").expect("the directory entry was synced");
        assert!(bytes.len() >= 3900, "the oldest writes should have been written back: {}", bytes.len());
        assert!(bytes.iter().enumerate().all(|(at, byte)| *byte == at as u8));
    });
}
