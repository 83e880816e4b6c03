//! Runs an ingest beside the write queue, and keeps a cancelled one from overtaking later writes.
//!
//! An ingest supersedes every write made while it runs, so it cannot simply be left to finish. If it is still reading
//! its entries when its future is dropped, it fails at the next one. Otherwise, later writes wait for it.
//!
//! **Checked by** `a_cancelled_ingest_is_discarded` and `writes_wait_for_an_ingest_that_was_cancelled_too_late`.

use super::AsyncDb;
use crate::base::{Error, Result};
use crate::lsm::CommitInfo;
use aidb_env::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

// The phases of an ingest. It ends when it either finishes or is cancelled.
const READING: u8 = 0;
const INSTALLING: u8 = 1;
const ENDED: u8 = 2;

type IngestFn = Box<dyn FnOnce(&IngestProgress) -> Result<CommitInfo> + Send>;

/// The state that an ingest shares with its future.
pub(super) struct IngestProgress {
    phase: AtomicU8,
    /// Held by the worker thread throughout the ingest.
    running: Mutex<()>,
}

impl IngestProgress {
    /// Passes on the next entry or the end of the entries, unless the ingest has been cancelled.
    pub(super) fn admit<T>(&self, next: Option<Result<T>>) -> Option<Result<T>> {
        let phase = if next.is_some() { READING } else { INSTALLING };
        if self.phase.fetch_max(phase, Ordering::AcqRel) == ENDED { Some(Err(Error::closed())) } else { next }
    }
}

struct CancelOnDrop<'a> {
    db: &'a AsyncDb,
    progress: Arc<IngestProgress>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.progress.phase.swap(ENDED, Ordering::AcqRel) != INSTALLING {
            return;
        }

        let progress = Arc::clone(&self.progress);
        drop(self.db.engine.in_order(move |_| {
            drop(progress.running.lock());
            Ok(())
        }));
    }
}

impl AsyncDb {
    /// Runs `ingest` after all earlier writes. It must pass each step of its iterator through
    /// [`IngestProgress::admit`].
    pub(super) async fn run_ingest(&self, ingest: IngestFn) -> Result<CommitInfo> {
        let progress = Arc::new(IngestProgress { phase: AtomicU8::new(READING), running: Mutex::new(()) });
        let _cancel = CancelOnDrop { db: self, progress: Arc::clone(&progress) };
        self.after_writes(move |_| {
            let _running = progress.running.lock();
            let result = ingest(&progress);
            progress.phase.store(ENDED, Ordering::Release);
            result
        })
        .await
    }
}
