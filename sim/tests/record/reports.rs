//! What a recorded test finds, and how it says so.

use super::*;
use aidb_sim::{FileSystem, REPLAY, record};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

fn without_sync_of(path: &'static str) -> aidb_sim::RecordedTest<'static, u32> {
    record(replace_file).ignore_syncs(move |synced| synced == Path::new(path))
}

#[test]
fn a_correct_program_passes_in_every_state() {
    assert!(record(replace_file).try_check(has_acked_version).unwrap() > 25);
}

#[test]
fn a_missing_file_sync_is_named() {
    let expected = "the rename of `a.tmp` to `a` survived, but not its contents; sync `a.tmp` first";
    assert_finds(without_sync_of("a.tmp").try_check(has_acked_version), expected);
    assert_finds(without_sync_of("a.tmp").file_system(FileSystem::Ext4).try_check(has_acked_version), expected);
}

#[test]
fn a_missing_directory_sync_is_named() {
    let expected = "1 was given, but the disk lost the rename of `a.tmp` to `a`; sync the directory `.` first";
    assert_finds(without_sync_of(".").try_check(has_acked_version), expected);
}

#[test]
fn a_failure_keeps_its_directory_and_replays_without_the_program() {
    let is_replay = std::env::var_os(REPLAY).is_some();
    let test = record(|dir, log| if is_replay { Err("the program ran".into()) } else { replace_file(dir, log) });
    let result = test.ignore_syncs(|path| path.ends_with("a.tmp")).try_check(has_acked_version);
    let error = assert_finds(result, "the file is corrupt");
    assert_eq!(fs::read(error.state_dir().unwrap().join("a")).unwrap(), b"");
    if is_replay {
        return println!("{error}");
    }

    let saved = error.state_dir().unwrap().with_extension("recording");
    let replay = || {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]).env(REPLAY, &saved);
        let output = test.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(replay().contains(&error.to_string()));

    File::options().append(true).open(&saved).unwrap().write_all(b"!").unwrap();
    assert!(replay().contains("it is corrupt or from another release"));
}

#[test]
fn a_failure_shrinks_to_the_one_change_that_matters() {
    let program = |dir: &Path, log: aidb_sim::AckLog<()>| {
        for name in 0..40 {
            fs::write(dir.join(name.to_string()), "data")?;
        }
        sync(dir)?;
        log.ack(());
        Ok(())
    };
    let result = record(program).try_check(|dir, acked| {
        assert!(acked.is_empty() || fs::read(dir.join("17"))? == b"data");
        Ok(())
    });
    assert_finds(result, "lost the write of bytes 0..4 of `17`; sync `17` first");
}

#[test]
fn an_overwrite_is_torn_only_between_sectors() {
    let overwrite = |bytes: usize| {
        let test = record(move |dir, log| {
            let file = File::options().write(true).open(dir.join("a"))?;
            file.write_all_at(&vec![2; bytes], 0)?;
            file.sync_data()?;
            log.ack(());
            Ok(())
        });
        test.setup(move |dir| Ok(fs::write(dir.join("a"), vec![1; bytes])?)).try_check(|dir, _| {
            assert!(fs::read(dir.join("a"))?.windows(2).all(|pair| pair[0] == pair[1]));
            Ok(())
        })
    };
    assert_eq!(overwrite(512).unwrap(), 3);
    assert_finds(overwrite(513), "which no sync can prevent");
}

#[test]
fn one_misplaced_sync_among_many_is_found() {
    let test = record(|dir, log| {
        let [data, marker] = ["data", "marker"].map(|name| File::options().write(true).open(dir.join(name)).unwrap());
        for round in 1..=100 {
            data.write_all_at(&[round], 0)?;
            if round != 77 {
                data.sync_data()?;
            }
            marker.write_all_at(&[round], 0)?;
            data.sync_data().and(marker.sync_data())?;
        }
        log.ack(());
        Ok(())
    });
    let setup = |dir: &Path| Ok(fs::write(dir.join("data"), [0]).and(fs::write(dir.join("marker"), [0]))?);
    let result = test.setup(setup).states(4).try_check(|dir, _| {
        assert!(fs::read(dir.join("marker"))? <= fs::read(dir.join("data"))?);
        Ok(())
    });
    assert_finds(result, "sync `data` first");
}

#[test]
fn a_move_needs_a_sync_of_its_destination_but_never_loses_both_names() {
    let move_and_sync = |synced: &'static str| {
        let test = record(move |dir, log| {
            fs::rename(dir.join("a"), dir.join("sub/a"))?;
            sync(&dir.join(synced))?;
            log.ack(());
            Ok(())
        });
        let setup = |dir: &Path| Ok(fs::create_dir(dir.join("sub")).and(fs::write(dir.join("a"), ""))?);
        test.setup(setup).states(u64::MAX).try_check(|dir, acked| {
            assert!(dir.join("sub/a").exists() || dir.join("a").exists(), "both names are lost");
            assert!(dir.join("sub/a").exists() || acked.is_empty(), "the move is lost");
            Ok(())
        })
    };
    move_and_sync("sub").unwrap();
    assert_finds(move_and_sync("."), "the move is lost");
}

#[test]
#[expect(clippy::disallowed_types, reason = "its order differs between processes")]
fn cases_in_a_random_order_all_run() {
    let fails = |case: u32| {
        record(replace_file).states(0).try_check(|_, _| Err(format!("case {case} ran").into())).unwrap_err().to_string()
    };
    let reports = String::from_iter(std::collections::HashSet::<u32>::from_iter(0..8).into_iter().map(fails));
    assert!((0..8).all(|case| reports.contains(&format!("case {case} ran"))), "{reports}");
}

#[test]
fn a_test_that_chooses_its_case_from_standard_input_fails() {
    // The first process does not read, because its input may be a terminal.
    if std::env::var_os("AIDB_SIM_SUPERVISOR").is_some() {
        io::stdin().read_line(&mut String::new()).unwrap();
    }
    assert_refused(record(replace_file).try_check(has_acked_version), "ended without a result");
}

#[test]
fn an_acknowledgement_arrives_unchanged_or_not_at_all() {
    let send = |value: Option<Option<f64>>| {
        let test = record(move |dir, log| {
            File::create(dir.join("a"))?.sync_all()?;
            log.ack(value);
            Ok(())
        });
        test.try_check(
            |_, acked| if acked.iter().all(|acked| *acked == value) { Ok(()) } else { Err("changed".into()) },
        )
    };
    send(Some(Some(1.4142135623730952e-7))).unwrap();
    for value in [Some(None), Some(Some(f64::NAN))] {
        assert_refused(send(value), "cannot acknowledge this value");
    }
}

#[test]
fn only_ext4_syncs_the_name_of_a_new_file() {
    let create = |file_system| {
        let test = record(|dir, log| {
            fs::create_dir(dir.join("sub"))?;
            File::create(dir.join("sub/a"))?.sync_data()?;
            log.ack(());
            Ok(())
        });
        test.file_system(file_system).try_check(|dir, acked| {
            assert!(acked.is_empty() || dir.join("sub/a").exists());
            Ok(())
        })
    };
    create(FileSystem::Ext4).unwrap();
    assert_finds(create(FileSystem::Posix), "sync the directory");
}

#[test]
fn ext4_keeps_a_prefix_of_appended_bytes_which_zeros_may_follow() {
    let append = |file_system, allows_zeros: bool| {
        let test = record(|dir, log| {
            let mut file = File::create(dir.join("log"))?;
            for _ in 0..3 {
                file.write_all(&[7; 1500])?;
            }
            file.sync_all()?;
            log.ack(());
            Ok(())
        });
        test.file_system(file_system).states(100).try_check(|dir, _| {
            let bytes = fs::read(dir.join("log")).unwrap_or_default();
            assert!(bytes.iter().skip_while(|byte| **byte == 7).all(|byte| allows_zeros && *byte == 0));
            Ok(())
        })
    };
    append(FileSystem::Ext4, true).unwrap();
    assert_finds(append(FileSystem::Ext4, false), "read as zeros");
    assert_finds(append(FileSystem::Posix, true), "of `log`");
}

#[test]
fn a_second_power_loss_finds_an_unsafe_recovery() {
    let rewrite_in_place = |dir: &Path, acked: &[u32]| {
        has_acked_version(dir, acked)?;
        if let Ok(bytes) = fs::read(dir.join("a")) {
            fs::write(dir.join("a"), bytes)?;
        }
        Ok(())
    };
    record(replace_file).states(20).check(rewrite_in_place);
    record(replace_file).states(20).interrupt_recoveries(10).check(has_acked_version);
    let result = record(replace_file).states(20).interrupt_recoveries(10).try_check(rewrite_in_place);
    assert_finds(result, "during the recovery");
}

#[test]
fn a_check_that_aborts_exits_or_hangs_fails() {
    let fail = |fail: fn()| {
        record(replace_file).try_check(move |_, acked| {
            if !acked.is_empty() {
                fail();
            }
            Ok(())
        })
    };
    assert_finds(fail(|| std::process::abort()), "SIGABRT");
    assert_finds(fail(|| std::process::exit(0)), "ended without returning");

    let hangs = record(replace_file).timeout(Duration::from_secs(3)).try_check(|_, _| {
        loop {
            std::thread::park();
        }
    });
    assert_finds(hangs, "did not finish within 3s");
}

#[test]
fn a_test_that_cannot_find_anything_fails() {
    let passes = |_: &Path, _: &[u32]| Ok(());
    assert_refused(record(|dir, _| Ok(sync(dir)?)).try_check(passes), "changed nothing");
    assert_refused(without_sync_of("b").try_check(passes), "accepts none of the program's 6 syncs");
    assert_refused(record(|_, _| Err("no license".into())).try_check(passes), "the program failed:\n    no license");
    assert_refused(record(|_, _| panic!("a bug")).try_check(passes), "a bug");
    assert_refused(record(replace_file).setup(|_| Err("no data".into())).try_check(passes), "the setup failed");

    let hangs = record(|_, _| Ok(Command::new("sleep").arg("1000").status().map(drop)?));
    assert_refused(hangs.timeout(Duration::from_millis(100)).try_check(passes), "did not finish");
}
