//! [`ManualCompaction`]: runs `COMPACT` and reports its progress to `INFO`.
//!
//! It runs on a blocking thread, one at a time, until it is done, cancelled or the server stops. The next `COMPACT`
//! resumes an unfinished one.

use std::sync::Arc;

use aidb_consensus::runtime::Runtime;
use aidb_engine::base::ErrorKind;
use aidb_engine::lsm::DB;
use aidb_env::Mutex;

/// The progress of the current or most recent compaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionProgress {
    pub(crate) is_running: bool,
    is_cancelled: bool,
    /// The total and remaining bytes to rewrite.
    all_bytes: u64,
    pub(crate) left_bytes: u64,
    pub(crate) error: Option<String>,
    /// The number of successful compactions.
    pub(crate) completed: u64,
}

impl CompactionProgress {
    /// Returns the percentage completed.
    pub(crate) fn percent(&self) -> u64 {
        match self.all_bytes {
            0 if self.is_running => 0,
            0 => 100,
            all => (all - self.left_bytes) * 100 / all,
        }
    }
}

/// Runs at most one manual compaction and tracks its progress.
#[derive(Default)]
pub(crate) struct ManualCompaction(Arc<Mutex<CompactionProgress>>);

impl ManualCompaction {
    /// Starts compacting `engine`, stopping early if `is_stopping` returns true, and calls `finish` if that completes.
    /// Returns false if a compaction is already running.
    pub(crate) fn start(
        &self,
        engine: &DB,
        is_stopping: impl Fn() -> bool + Send + 'static,
        finish: impl FnOnce() + Send + 'static,
    ) -> bool {
        let mut progress = self.0.lock();
        if progress.is_running {
            return false;
        }

        *progress = CompactionProgress { is_running: true, completed: progress.completed, ..Default::default() };
        drop(progress);

        let shared = self.0.clone();
        let engine = engine.clone();
        Runtime::spawn_blocking("compact", move || {
            tracing::info!("COMPACT started");
            let compacted = engine.compact_in_steps(&mut |left_bytes| {
                let mut progress = shared.lock();
                progress.all_bytes = progress.all_bytes.max(left_bytes);
                progress.left_bytes = left_bytes;
                !is_stopping() && !progress.is_cancelled
            });
            let is_stopped = is_stopping() || shared.lock().is_cancelled;
            let compacted =
                compacted.and_then(|()| if is_stopped { Ok(()) } else { engine.compact_corrupt_blob_files() });
            if compacted.is_ok() && !is_stopped {
                finish();
            }

            let mut progress = shared.lock();
            progress.is_running = false;
            match compacted {
                Ok(()) if is_stopping() => {}
                Ok(()) if progress.is_cancelled => tracing::info!("COMPACT cancelled"),
                Err(error) if *error.kind() == ErrorKind::Closed => {}
                Ok(()) => {
                    tracing::info!("COMPACT finished");
                    progress.left_bytes = 0;
                    progress.completed += 1;
                }
                Err(error) => {
                    tracing::warn!(%error, "COMPACT failed; no data was lost");
                    progress.error = Some(error.to_string());
                }
            }
        });
        true
    }

    /// Stops the compaction after its current step. Returns false if none is running.
    pub(crate) fn cancel(&self) -> bool {
        let mut progress = self.0.lock();
        progress.is_cancelled = progress.is_running;
        progress.is_running
    }

    pub(crate) fn progress(&self) -> CompactionProgress {
        self.0.lock().clone()
    }
}
