//! Watches: how committed operations reach the watchers of a key range.
//!
//! The commit leader *captures* each operation in the buffers of the matching subscriptions. It is *released* to its
//! readers once the commit is visible and, if its writer asked for a sync, durable. Whichever thread brings that about
//! also wakes the readers, after it has given up leadership.
//!
//! **Invariants:**
//! - A subscription starts under the leader's lock together with its snapshot, so there is no gap between the two.
//! - It yields whole batches in commit order, until it reports why it ended.
//! - It yields no change before that change is readable, and as durable as its writer requested.
//!
//! **Tripped by** `watch_starts_late`, `watch_lag_unreported` and `watch_before_sync`.
//!
//! | File | Purpose |
//! |---|---|
//! | `registry` | all subscriptions of an engine |
//! | `range_index` | finding the subscriptions that match a key |
//! | `buffer` | captured operations |
//! | `subscription` | the reader's side |

mod buffer;
mod range_index;
mod registry;
mod subscription;

pub(crate) use buffer::CapturedOperation;
pub(in crate::lsm) use registry::{WatchEnd, Watches};
pub(crate) use subscription::{Delivery, Subscription};

use super::commit::PendingCommit;
use super::state::Core;
use crate::base::Error;
use crate::base::key::SeqNum;
use crate::env::Env;
use crate::log::Lsn;
use crate::lsm::config::options::Durability;
use crate::planted;
use registry::CommitProgress;

impl<E: Env> Core<E> {
    /// Captures a commit group that follows `before` and ends at `end` in the WAL. Only the leader calls this.
    #[inline(never)]
    pub(super) fn capture_changes<'a>(
        &self,
        mut before: SeqNum,
        end: Lsn,
        commits: impl Iterator<Item = &'a PendingCommit<E>>,
    ) {
        for commit in commits {
            let batch = &*commit.batch;
            let durable = if commit.durability == Durability::Sync { end } else { Lsn(0) };
            planted!(self.env, "watch_before_sync" => let durable = Lsn(0));
            before.0 += batch.len() as u64;
            let needed = CommitProgress { visible: before, durable };

            let clock_skew = if batch.expires() { self.clock.skew(&self.env).unwrap_or(0) } else { 0 };
            self.watches.capture(batch, needed, clock_skew, self.commit_progress());
            planted!(self.env, "watch_lag_unreported" => self.watches.forget_lag());
        }
    }

    /// Releases the changes that have become visible or durable, and wakes their readers.
    #[inline]
    pub(in crate::lsm) fn release_changes(&self) {
        if self.watches.needs_release() {
            self.watches.release(&|| self.commit_progress());
        }
    }

    /// Repeats a sync that watchers are waiting for. Its writer gave up if the disk was full.
    pub(super) fn sync_for_watchers(&self) {
        if let Some(lsn) = self.watches.awaited_sync() {
            // A failure either poisons the engine, which ends the watches, or is retried by the next call.
            let _ = self.sync_commits(lsn);
        }
    }

    /// Ends all watches with `error`, after the changes that can be released now.
    pub(in crate::lsm) fn stop_watches(&self, error: Error) {
        self.watches.stop(error, &|| self.commit_progress());
    }

    fn commit_progress(&self) -> CommitProgress {
        CommitProgress { visible: self.visible(), durable: self.log.durable() }
    }
}
