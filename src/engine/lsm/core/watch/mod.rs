//! Watches: how committed operations reach the watchers of a key range.
//!
//! The commit leader *captures* each operation in the buffers of the matching subscriptions. It is *released* to its
//! readers once the commit is [readable](super::pending_syncs). Whichever thread brings that about
//! also wakes the readers, after it has given up leadership.
//!
//! **Invariants:**
//! - A subscription starts under the leader's lock together with its snapshot, so there is no gap between the two.
//! - It yields whole batches in commit order, until it reports why it ended.
//! - It yields no change before that change is readable.
//! - It yields a deletion for each value that expires, after the commits before that time and before those after it.
//!
//! **Tripped by** `watch_starts_late`, `watch_lag_unreported`, `watch_before_sync` and `watch_misses_expiry`.
//!
//! | File | Purpose |
//! |---|---|
//! | `registry` | all subscriptions of an engine |
//! | `range_index` | finding the subscriptions that match a key |
//! | `buffer` | captured operations |
//! | `subscription` | the reader's side |
//! | `expiries`, `timer` | when the reader's keys expire, and waking it then |

mod buffer;
mod expiries;
mod range_index;
mod registry;
mod subscription;
mod timer;

pub(crate) use buffer::CapturedOperation;
pub(in crate::lsm) use registry::{WatchEnd, Watches};
pub(crate) use subscription::{Delivery, Subscription};
pub(in crate::lsm) use timer::ExpiryTimer;

use super::state::Core;
use crate::base::Error;
use crate::base::key::SeqNum;
use crate::lsm::data::batch::WriteBatch;
use aidb_env::planted;

impl Core {
    /// Captures a commit group that follows `seq`. Only the leader calls this.
    #[inline(never)]
    pub(super) fn capture_changes<'a>(&self, mut seq: SeqNum, batches: impl Iterator<Item = &'a WriteBatch>) {
        let time = self.clock.now(&self.env);
        for batch in batches {
            seq.0 += batch.len() as u64;
            let clock_skew = if batch.expires() { self.clock.skew(&self.env).unwrap_or(0) } else { 0 };
            self.watches.capture(batch, seq, (time, clock_skew), self.releasable());
            planted!("watch_lag_unreported" => self.watches.forget_lag());
        }
    }

    /// Makes the commits readable that have been synced, and wakes the watchers of all readable changes.
    #[inline]
    pub(in crate::lsm) fn release_changes(&self) {
        if !self.pending_syncs.is_empty() {
            self.pending_syncs.release(self.log.durable());
        }
        if self.watches.needs_release() {
            self.watches.release(&|| self.releasable());
        }
    }

    /// Ends all watches with `error`, after the changes that can be released now.
    pub(in crate::lsm) fn stop_watches(&self, error: Error) {
        self.pending_syncs.release(self.log.durable());
        self.watches.stop(error, &|| self.releasable());
    }

    fn releasable(&self) -> SeqNum {
        planted!("watch_before_sync" => return self.visible());
        self.pending_syncs.limit(self.visible())
    }
}
