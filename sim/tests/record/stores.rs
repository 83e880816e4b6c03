//! The engine and the record log on a real disk, with mapped writes and preallocation.
//!
//! Each test also ignores some of the syncs, which shows that it would notice their removal.

use super::*;
use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::Env;
use aidb::{DB, Durability, Options};
use aidb_engine::log::KeyRing;
use aidb_sim::{AckLog, RecordedTest, record, test_scale};

const ROUNDS: u32 = 3;
/// Enough small writes in a row to open a memory mapping.
const BURST: u32 = 20;

fn options(is_encrypted: bool) -> Options {
    Options {
        durability: Durability::Os,
        memtable_bytes: 64 << 10,
        wal_segment_bytes: 64 << 10,
        l0_compaction_files: 2,
        separated_value_bytes_min: Some(1000),
        encryption: is_encrypted.then(|| KeyRing::new(1, [(1, [7; 32])]).unwrap()),
        ..Options::default()
    }
}

fn value(number: u32) -> Vec<u8> {
    vec![number as u8; if number.is_multiple_of(BURST) { 3000 } else { 50 }]
}

/// Each acknowledgement names a database, and how many of the numbers it has.
fn database(is_encrypted: bool) -> RecordedTest<'static, (String, u32)> {
    record(move |dir, log: AckLog<(String, u32)>| {
        let db = DB::open(dir.join("parent/db"), options(is_encrypted))?;
        for round in 0..ROUNDS {
            for number in round * BURST..(round + 1) * BURST {
                db.put(number.to_string(), value(number))?;
            }
            db.persist(Durability::Sync)?;
            log.ack(("parent/db".into(), (round + 1) * BURST));
            db.flush()?;
        }
        db.checkpoint(dir.join("checkpoint"))?;
        log.ack(("checkpoint".into(), ROUNDS * BURST));
        Ok(db.close()?)
    })
    .states(test_scale::scaled(40, 2000))
}

fn check_database(is_encrypted: bool) -> impl Fn(&Path, &[(String, u32)]) -> Fallible {
    move |dir, acked| {
        let last = acked.last().cloned().unwrap_or_default();
        for name in if last.0 == "checkpoint" { &["parent/db", "checkpoint"][..] } else { &["parent/db"] } {
            let db = DB::open(dir.join(name), options(is_encrypted))?;
            let count = db.iter().count() as u32;
            assert!(count >= last.1, "{name} has {count} of {} acknowledged writes", last.1);
            for number in 0..count {
                assert_eq!(db.get(number.to_string())?.as_deref(), Some(&value(number)[..]));
            }
            db.close()?;
        }
        Ok(())
    }
}

#[test]
fn a_database_and_its_checkpoint_survive_power_losses() {
    database(false).interrupt_recoveries(test_scale::scaled(2, 40)).check(check_database(false));
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_encrypted_database_survives_power_losses() {
    database(true).check(check_database(true));
}

/// Accepts the paths that `pattern` names. A `*` stands for any text.
fn matching(pattern: &str) -> impl Fn(&Path) -> bool {
    move |path| match (path.to_str().unwrap(), pattern.split_once('*')) {
        (path, Some((start, end))) => path.starts_with(start) && path.ends_with(end),
        (path, None) => path == pattern,
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_database_needs_each_of_its_syncs() {
    let files = ["parent/db/wal/*", "parent/db/MANIFEST*", "parent/db/CURRENT*", "*.sst", "*.val", "checkpoint*"];
    for pattern in [".", "parent", "parent/db", "parent/db/wal"].into_iter().chain(files) {
        let result = database(false).ignore_syncs(matching(pattern)).try_check(check_database(false));
        assert!(result.as_ref().is_err_and(|error| error.state_dir().is_some()), "{pattern}: {result:?}");
    }
}

#[test]
fn create_dir_all_makes_an_existing_directory_durable() {
    let test = record(|dir, log| {
        // An earlier process may have crashed before it could sync the parent.
        fs::create_dir(dir.join("db"))?;
        Env::current().disk().create_dir_all(&dir.join("db"))?;
        log.ack(());
        Ok(())
    });
    test.check(|dir, acked| {
        assert!(acked.is_empty() || dir.join("db").exists());
        Ok(())
    });
}

#[test]
fn a_record_log_survives_power_losses() {
    record(|dir, log| append_records(dir, log, false)).states(40).check(check_log(false));
}

fn open_log(dir: &Path, is_encrypted: bool) -> aidb::Result<Aof> {
    let config =
        AofConfig { segment_bytes: 8 << 10, encryption: options(is_encrypted).encryption, ..AofConfig::default() };
    Ok(Aof::open(Env::current(), dir.join("log"), config)?.0)
}

fn append_records(dir: &Path, acks: AckLog<u32>, is_encrypted: bool) -> Fallible {
    let log = open_log(dir, is_encrypted)?;
    for number in 0..ROUNDS * BURST {
        let ticket = log.append(&value(number))?;
        if number % 10 == 9 {
            ticket.wait()?;
            acks.ack(number + 1);
        }
    }
    Ok(log.close()?)
}

fn check_log(is_encrypted: bool) -> impl Fn(&Path, &[u32]) -> Fallible {
    move |dir, acked| {
        let log = open_log(dir, is_encrypted)?;
        let mut count = 0;
        for record in log.cursor(CursorStart::First)? {
            assert_eq!(record?.bytes, value(count));
            count += 1;
        }
        assert!(acked.iter().all(|acked| *acked <= count), "it has {count} records after {acked:?}");
        Ok(log.close()?)
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_record_log_survives_interrupted_recoveries_and_needs_its_syncs() {
    let test = |is_encrypted| {
        record(move |dir, log| append_records(dir, log, is_encrypted)).states(test_scale::scaled(100, 2000))
    };
    for is_encrypted in [false, true] {
        test(is_encrypted).interrupt_recoveries(test_scale::scaled(5, 100)).check(check_log(is_encrypted));
    }
    for pattern in [".", "log", "log/*"] {
        assert_finds(test(false).ignore_syncs(matching(pattern)).try_check(check_log(false)), "sync ");
    }
}
