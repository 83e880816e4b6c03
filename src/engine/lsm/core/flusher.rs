//! [`Flusher`]: the thread that [flushes](super::flush) full memtables, oldest first.
//!
//! After each idle second it also frees memory and space. Once nothing is left to free, it sleeps until the next write.

use super::background::{IDLE, RetryBackoff};
use super::disk_full::SpaceSearch;
use super::disk_space::DiskSpace;
use super::flush::FlushJob;
use super::state::{Core, Purge};
use super::wal_trim::laggards;
use crate::base::Error;
use crate::lsm::config::knobs;
use crate::lsm::versions::tree::{ImmutableMemtable, Tree};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a dormant thread sleeps, unless a write wakes it.
const DORMANT_TIMEOUT: Duration = Duration::from_secs(3600);

/// A keyspace and the immutable memtables to flush into its next table.
type NextFlush = (Arc<Tree>, Vec<Arc<ImmutableMemtable>>);

/// The state of the flush thread.
pub(super) struct Flusher<'a> {
    core: &'a Core,
    backoff: RetryBackoff,
    space_search: SpaceSearch,
}

impl<'a> Flusher<'a> {
    pub(super) fn new(core: &'a Core) -> Flusher<'a> {
        Flusher { core, backoff: RetryBackoff::FIRST, space_search: SpaceSearch::default() }
    }

    /// Flushes until the engine stops.
    pub(super) fn run(mut self) {
        let core = self.core;
        while let Some((tree, full)) = self.next_flush() {
            match core.run_job("a flush", || FlushJob::run(core, &tree, full)) {
                Ok(()) => {
                    self.backoff = RetryBackoff::FIRST;
                    self.clean_up();
                }
                Err(error) => {
                    planted!("server_disk_stays_full" => while !core.stopping() {
                        self.handle_error(error.clone());
                    });
                    self.handle_error(error);
                }
            }
        }
    }

    /// Frees what was in use during a successful flush.
    fn clean_up(&self) {
        let core = self.core;

        let mut state = core.state.lock();
        state.flush_error = None;
        let has_backlog = state.index.flushes() > 0 && knobs::SLOW_DELETE_BYTES.is_exceeded(state.obsolete_bytes());
        drop(state);

        // Kept tables are deleted after the next compaction, or once this thread has caught up.
        let can_wait = |room: DiskSpace| !room.is_tight && room.limit.is_none();
        core.purge(if has_backlog && can_wait(core.room()) { Purge::KeepTables } else { Purge::All });
        core.write_deferred_marker();
    }

    /// Reports a flush error to any waiters, then sleeps until the backoff ends or one of them requests a retry.
    fn handle_error(&mut self, error: Error) {
        let core = self.core;
        hooks::reached("lsm.flush_failed");
        let mut state = core.background_failed(&error);
        state.flush_error = Some(error);
        core.progress.notify_all();
        drop(state);

        self.space_search.switch_memtables(core);
        self.backoff.sleep(core, core.state.lock(), |state| state.flush_error.is_none());
    }

    /// Waits until there is something to flush. Returns `None` if the thread should exit.
    fn next_flush(&mut self) -> Option<NextFlush> {
        let core = self.core;
        let mut state = core.state.lock();
        let mut last_seq = core.visible();
        let mut idle_rounds = 0;
        let idle_rounds_max = knobs::FLUSHER_IDLE_ROUNDS.get();

        loop {
            if core.stopping() {
                return None;
            }
            if let Some((_, id)) = state.index.next_flush() {
                let tree_state = &state.trees[&id];
                let batch = tree_state.immutables.iter().take(core.space.memtables_to_flush(tree_state));
                return Some((Arc::clone(&tree_state.tree), batch.cloned().collect()));
            }

            let was_woken = idle_rounds >= idle_rounds_max && !core.is_dormant.load(Ordering::Relaxed);
            let has_work = core.space.is_full()
                || core.watches.needs_release()
                || !core.pending_syncs.is_empty()
                || !state.obsolete.is_empty()
                || !state.obsolete_values.is_empty();
            let visible = core.visible();
            if was_woken || has_work || visible != last_seq {
                idle_rounds = 0;
            } else {
                idle_rounds += 1;
            }
            last_seq = visible;

            // Set the flag one round before the long sleep, so that either a commit sees the flag or this thread sees
            // the commit.
            core.is_dormant.store(idle_rounds >= idle_rounds_max, Ordering::Relaxed);
            let timeout = if knobs::FLUSHER_IDLE_ROUNDS.is_exceeded(idle_rounds) { DORMANT_TIMEOUT } else { IDLE };
            let has_timed_out = core.work.wait_for(&mut state, timeout);

            if has_timed_out {
                drop(state);
                self.run_idle_tasks();
                state = core.state.lock();
            } else {
                idle_rounds = 0;
            }
        }
    }

    fn run_idle_tasks(&mut self) {
        let core = self.core;
        core.check_files();
        core.chunks.trim();
        if !core.options.wal {
            // A flush may have consumed the reserve (ballast) file, and space only returns once the caller truncates
            // its own log.
            core.space.reserve.fill();
        }

        self.space_search.switch_memtables(core);
        // No need to wait for an active leader, which switches lagging memtables itself.
        core.try_run_as_leader(|leader| {
            let lagging = laggards(core, leader.memtables.iter());
            leader.switch_without_waiting(core, &lagging);
            leader.shrink_to_budget(core);
        });

        core.write_deferred_marker();
        // Repeat a sync that its writer gave up because the disk was full. A failure either poisons the engine or is
        // retried in the next round.
        let _ = core.await_readable(core.visible());
        // Ignore the result, because a failure poisons the WAL and the next write reports it.
        let _ = core.check_log_result(core.log.mark());

        // Ignore the result: a full disk is harmless here, and other failures poison the engine.
        let _ = core.trim_idle_log();
        core.purge_obsolete();
    }
}
