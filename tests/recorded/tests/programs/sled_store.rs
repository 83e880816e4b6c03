//! sled 0.34, which writes from background threads. On Linux its `flush` calls `sync_file_range` instead of syncing.

use crate::{Fallible, assert_finds, value};
use aidb_sim::{RecordedTest, record};
use std::fs::File;
use std::path::Path;

fn inserts(adds_sync: bool) -> RecordedTest<'static, u32> {
    let test = record(move |dir, log| {
        let db = sled::open(dir)?;
        for key in 0..20 {
            db.insert(key.to_string(), &*value(key, 1000))?;
            db.flush()?;
            if adds_sync {
                File::open(dir.join("db"))?.sync_data()?;
            }
            log.ack(key);
        }
        Ok(())
    });
    test.setup(|dir| Ok(sled::open(dir)?.flush().map(drop)?)).states(200)
}

/// Removes an unfinished snapshot first, which sled would take for a corrupt one.
fn has_all_inserts(dir: &Path, acked: &[u32]) -> Fallible {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            std::fs::remove_file(path)?;
        }
    }

    let db = sled::open(dir)?;
    for &key in acked {
        assert!(db.get(key.to_string())?.is_some_and(|found| found == value(key, 1000)), "a flushed insert is lost");
    }
    Ok(())
}

#[test]
fn a_flush_alone_loses_inserts() {
    assert_finds(inserts(false).try_check(has_all_inserts), "`sync_file_range` on `db`, which is not a sync");
}

#[test]
fn with_a_sync_it_keeps_them() {
    inserts(true).check(has_all_inserts);
    assert_finds(inserts(true).ignore_syncs(|path| path.ends_with("db")).try_check(has_all_inserts), "sync `db` first");
}

#[test]
fn an_unfinished_snapshot_keeps_it_from_opening() {
    assert_finds(inserts(true).try_check(|dir, _| Ok(sled::open(dir).map(drop)?)), ".generating");
}
