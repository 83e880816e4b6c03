//! SQLite, whose manual states what each journal mode and sync level guarantees.

use crate::{Fallible, assert_finds};
use aidb_sim::{RecordedTest, record};
use rusqlite::Connection;
use std::path::Path;

fn commits(pragmas: &'static str) -> RecordedTest<'static, u32> {
    record(move |dir, log| {
        let db = Connection::open(dir.join("app.db"))?;
        db.execute_batch(pragmas)?;
        db.execute_batch("CREATE TABLE t(v)")?;
        for count in 1..=20 {
            db.execute("INSERT INTO t VALUES (randomblob(3000))", [])?;
            log.ack(count);
        }
        Ok(())
    })
    .states(1000)
}

fn is_intact(dir: &Path, _: &[u32]) -> Fallible {
    open_intact(dir).map(drop)
}

fn open_intact(dir: &Path) -> Fallible<Connection> {
    let db = Connection::open(dir.join("app.db"))?;
    match db.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)) {
        Ok(verdict) if verdict == "ok" => Ok(db),
        verdict => Err(format!("it is corrupt: {verdict:?}").into()),
    }
}

fn has_all_commits(dir: &Path, acked: &[u32]) -> Fallible {
    let db = open_intact(dir)?;
    let count = db.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap_or(0);
    assert!(acked.iter().all(|acked| *acked <= count), "a commit is lost");
    Ok(())
}

#[test]
fn extra_and_wal_with_full_keep_every_commit() {
    commits("PRAGMA synchronous=EXTRA").interrupt_recoveries(50).check(has_all_commits);
    commits("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL").interrupt_recoveries(50).check(has_all_commits);
}

#[test]
fn full_and_wal_with_normal_stay_intact_but_lose_commits() {
    for pragmas in ["PRAGMA synchronous=FULL", "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL"] {
        commits(pragmas).check(is_intact);
        assert_finds(commits(pragmas).try_check(has_all_commits), "a commit is lost");
    }
}

#[test]
fn a_memory_journal_becomes_corrupt() {
    assert_finds(commits("PRAGMA journal_mode=MEMORY").try_check(is_intact), "it is corrupt");
}

/// Divide the printed number by the CPU time that `time` reports for the test binary.
#[test]
#[ignore = "a measurement: run it alone, with TMPDIR on tmpfs"]
fn count_states() {
    let modes = ["PRAGMA synchronous=EXTRA", "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL"];
    let states = modes.map(|pragmas| commits(pragmas).try_check(has_all_commits).unwrap());
    println!("{} states", states.iter().sum::<u64>());
}
