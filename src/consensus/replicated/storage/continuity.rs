//! Keeps revisions and fencing tokens increasing across a recovery or a restore.
//!
//! Both start a new Raft log, and a revision is a log position. The new log has to start beyond the old one, including
//! the entries that were lost with the other nodes or written after the backup. Their number is unknown, so the first
//! index comes from the wall clock, scaled to advance faster than any log. If the clock is behind, the log starts a
//! wide margin after the last known index instead.
//!
//! **Invariant:** revisions and tokens exceed all those that the seed data has seen, whatever the clock says.
//! **Checked by** `revisions_and_tokens_increase_across_recoveries_and_restores` and
//! `the_first_index_increases_with_any_clock`.

use std::io;
use std::path::Path;

use super::expiry::stored_number;
use crate::replicated::format::{HighWaterMarks, LAST_LEASE, LEASES, NO_LEASE, RECORDING, numbered, put_revision};
use crate::replicated::{Revision, View};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;
use aidb_env::{Env, read_file, write_file_atomic};

/// The file in a backup that holds its [`HighWaterMarks`].
const MARKS_FILE: &str = "REVISION";
const INDEXES_PER_MS: u64 = 1 << 20;
/// Later clock readings (from the year 2109 on) are ignored, so that a wrong clock cannot exhaust the indexes.
const CLOCK_MS_MAX: u64 = 1 << 42;
/// The number of lost entries to allow for when the clock is of no use.
const MARGIN: u64 = 1 << 32;

/// Returns the first index for a log that succeeds one ending at `last`. The random part lets nodes detect that they
/// were seeded independently.
fn first_index(last: u64, wall_ms: u64, random: u64) -> u64 {
    if wall_ms < CLOCK_MS_MAX && wall_ms * INDEXES_PER_MS > last {
        wall_ms * INDEXES_PER_MS + random % INDEXES_PER_MS
    } else {
        last + MARGIN + random % MARGIN
    }
}

fn first_index_after(last: u64) -> u64 {
    let env = Env::current();
    first_index(last, env.wall().millis(), env.rand_u64())
}

/// Prepares the recovered data in `store`, whose log ended at `last`, and returns the new log's first index.
pub(crate) fn continue_after_recovery(store: &dyn Store, last: u64) -> Result<u64> {
    let first = first_index_after(last);
    if store.get(RECORDING)?.is_some() {
        // Any key may have lost a write, so all of them report the recovery as their last change.
        let mut record = Vec::new();
        put_revision(&mut record, Revision::after(0, first));
        let mut batch = WriteBatch::new();
        batch.put(RECORDING, record);
        store.write(&mut batch)?;
    }
    Ok(first)
}

/// Records the revision and the last lease ID of `view` in its backup.
pub(crate) fn save_marks(view: &View, backup: &Path) -> Result<()> {
    let lease = stored_number(&*view.store.clone()?, LAST_LEASE)?.unwrap_or(NO_LEASE);
    let marks = HighWaterMarks { index: view.revision.index, lease };
    let path = backup.join(MARKS_FILE);
    write_file_atomic(Env::current().disk(), &path, &marks.encode()).map_err(|error| Error::io("write", &path, error))
}

/// Prepares `store`, which is being restored from `backup`, and returns the new log's first index.
pub(crate) fn continue_after_restore(store: &dyn Store, backup: &Path) -> Result<u64> {
    let path = backup.join(MARKS_FILE);
    let corrupt = || Error::corruption(&path, 0, "checksum mismatch: delete this file to restore without it");
    let marks = match read_file(Env::current().disk(), &path) {
        Ok(bytes) => HighWaterMarks::decode(&bytes).ok_or_else(corrupt)?,
        // Plain databases and older backups have no such file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => HighWaterMarks::default(),
        Err(error) => return Err(Error::io("read", &path, error)),
    };

    if marks.lease != NO_LEASE {
        store.require(LEASES)?;
        let mut batch = WriteBatch::new();
        batch.put(LAST_LEASE, numbered(marks.lease, &[]));
        store.write(&mut batch)?;
    }
    Ok(first_index_after(marks.index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_index_increases_with_any_clock() {
        let now_ms = 1_800_000_000_000;
        let first = first_index(500, now_ms, u64::MAX);
        assert!(first_index(500, now_ms + 1000, 0) > first + 1_000_000, "the same backup is restored again");
        for wall_ms in [0, now_ms - 1, now_ms, u64::MAX] {
            assert!((first + MARGIN..first + 2 * MARGIN).contains(&first_index(first, wall_ms, u64::MAX)));
        }
    }
}
