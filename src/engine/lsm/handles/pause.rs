//! [`CompactionPause`]: a guard that suspends background compactions.
//!
//! **Invariant:** nothing waits for a paused compaction, because a pause also lifts the write limits that only a
//! compaction can relieve. **Checked by** `writes_ingests_and_manual_compactions_proceed_during_a_pause`.

use super::db::DB;
use crate::base::{Result, while_dropping};
use std::fmt;

/// Keeps background compactions paused, and the database open, until it is dropped.
///
/// Returned by [`DB::pause_compactions`].
#[must_use = "compactions resume as soon as the guard is dropped"]
pub struct CompactionPause {
    engine: DB,
}

impl DB {
    /// Pauses background compactions in all keyspaces, and waits for the running ones to finish.
    ///
    /// Use it to keep compaction I/O away from a bulk load or a latency-sensitive phase. Pauses nest: compactions
    /// resume when the last guard is dropped. Flushes, manual compactions and [`close`](Self::close) work as usual.
    ///
    /// Level 0 grows without limit during a pause instead of stalling writes, so reads get slower and deleted data
    /// keeps its disk space. After a long pause, writes may stall until compaction has caught up.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// let pause = db.pause_compactions()?;
    /// db.put("apple", "red")?;
    /// drop(pause);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// The database is closed or poisoned, or the caller is a compaction filter or merge operator, which would wait
    /// for itself.
    pub fn pause_compactions(&self) -> Result<CompactionPause> {
        let engine = self.here();
        let core = engine.own();
        core.check_caller()?;
        core.check_running()?;

        core.begin_pause();
        let pause = CompactionPause { engine: engine.clone() };
        core.wait_for_running_compactions();
        core.check_running()?;
        Ok(pause)
    }
}

impl Drop for CompactionPause {
    fn drop(&mut self) {
        let core = self.engine.own();
        if core.check_open().is_ok() {
            while_dropping(|| core.end_pause());
        }
    }
}

impl fmt::Debug for CompactionPause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompactionPause").field("engine", &self.engine).finish()
    }
}
