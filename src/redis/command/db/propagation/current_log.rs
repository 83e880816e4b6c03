//! [`CurrentLog`]: the command log that the databases append to, if there is one.
//!
//! **Invariant:** the log is replaced only while no batch runs, so that the store and the log match. **Asserted in**
//! `change`.

use super::logged::Logged;
use crate::command::db::locks::locking::{Access, KeyLocks};
use crate::persistence::append_only::CommandLog;
use crate::psync::{Annotation, StreamPosition};
use aidb_engine::base::Result;
use aidb_env::RwLock;
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Holds the active command log, if any.
pub(in crate::command::db) struct CurrentLog {
    log: RwLock<Option<Arc<CommandLog>>>,
    /// Mirrors `log.is_some()`, so that batches can skip the lock when logging is off.
    is_on: AtomicBool,
}

impl CurrentLog {
    pub(super) fn none() -> CurrentLog {
        CurrentLog { log: RwLock::new(None), is_on: AtomicBool::new(false) }
    }

    #[inline]
    pub(in crate::command::db) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Returns the log, if there is one.
    pub(in crate::command::db) fn get(&self) -> Option<Arc<CommandLog>> {
        if self.is_on() { self.log.read().clone() } else { None }
    }

    /// Replaces the log. The databases must be locked exclusively.
    pub(in crate::command::db) fn change<R>(
        &self,
        exclusive_lock: &KeyLocks<'_>,
        change: impl FnOnce(&mut Option<Arc<CommandLog>>) -> R,
    ) -> R {
        assert!(matches!(exclusive_lock.access, Access::Exclusive(_)), "the log is replaced only while no batch runs");
        let mut log = self.log.write();
        let result = change(&mut log);
        self.is_on.store(log.is_some(), Ordering::Relaxed);
        result
    }

    /// Appends a batch's commands, if there is a log. `position` is the replication position after the batch.
    ///
    /// The caller must hold the batch's key locks and have exclusive access to the replication stream, so that the log,
    /// store and stream all see the same order. It must append before writing to the store, because the append can fail
    /// while an in-memory write cannot.
    pub(in crate::command::db) fn append(&self, logged: &Logged, position: Option<StreamPosition>) -> Result<()> {
        if !self.is_on() {
            return Ok(());
        }

        let Some(log) = &*self.log.read() else { return Ok(()) };
        planted!("repl_place_unlogged" => if position.is_some() && logged.is_empty() { return Ok(()) });
        match position {
            None => log.append(logged.entries()),
            Some(position) if logged.is_empty() => log.append_annotations(|out| Annotation::Reached(position).put(out)),
            Some(position) => log.append_behind(|out| Annotation::Place(position).put(out), logged.entries()),
        }
    }

    /// Appends annotations if logging is on. If the write fails, they are prepended to the next append.
    pub(super) fn annotate(&self, annotations: impl IntoIterator<Item = Annotation>) {
        let Some(log) = self.get() else { return };
        defer_annotations(&log, annotations);
        // A failure is harmless: the log then records an earlier replication state that still matches its commands.
        let _ = log.append_annotations(|_| ());
    }

    /// Syncs the log, if there is one.
    pub(in crate::command::db) fn sync(&self) -> Result<()> {
        // Sync without holding the lock, because batches need it.
        let Some(log) = self.get() else { return Ok(()) };
        log.sync()
    }
}

/// Queues annotations to be prepended to the next append to `log`.
pub(super) fn defer_annotations(log: &CommandLog, annotations: impl IntoIterator<Item = Annotation>) {
    log.defer_annotations(|out| {
        for annotation in annotations {
            annotation.put(out);
        }
    });
}
