//! [`Subscription`]: the reader's end of a watch. It uses no `Env` operation, so an async task can own it.

use super::buffer::{CapturedOperation, ChangeBuffer};
use super::registry::{WatchEnd, Watches};
use crate::base::Error;
use crate::base::key::SeqNum;
use crate::lsm::versions::db_iter::Bounds;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

pub(crate) enum Delivery<'a> {
    Operation(CapturedOperation<'a>),
    Lagged,
    Failed(Error),
    /// Follows `Failed` forever.
    Finished,
}

enum Phase {
    Open,
    Lagged,
    Finished,
}

pub(crate) struct Subscription {
    watches: Arc<Watches>,
    id: usize,
    /// Whole batches from the registry, which can be read without its lock up to `released`.
    taken: ChangeBuffer,
    released: SeqNum,
    /// The commit of the last operation delivered.
    seq: SeqNum,
    phase: Phase,
}

impl Subscription {
    /// Subscribes to the commits after `seq`. The caller must be the commit leader.
    pub(in crate::lsm) fn new(watches: &Arc<Watches>, keyspace: u32, bounds: Bounds, seq: SeqNum) -> Subscription {
        let id = watches.subscribe(keyspace, bounds);
        Subscription {
            watches: Arc::clone(watches),
            id,
            taken: ChangeBuffer::default(),
            released: seq,
            seq,
            phase: Phase::Open,
        }
    }

    pub(crate) fn seq(&self) -> SeqNum {
        self.seq
    }

    pub(crate) fn ends_batch(&self) -> bool {
        self.taken.next_commit() != Some(self.seq)
    }

    /// Returns true if the reader has just used up several commits that arrived together, and is not far behind.
    #[inline]
    pub(crate) fn ends_burst(&self) -> bool {
        self.taken.next_commit().is_none() && self.taken.is_short_burst()
    }

    pub(crate) fn set_buffer_bytes(&self, bytes: usize) {
        self.watches.set_buffer_bytes(self.id, bytes);
    }

    #[inline]
    pub(crate) fn poll(&mut self, waker: Option<&Waker>) -> Poll<Delivery<'_>> {
        loop {
            if let Some(commit) = self.taken.next_commit().filter(|commit| *commit <= self.released) {
                self.seq = commit;
                return Poll::Ready(Delivery::Operation(self.taken.pop()));
            }
            if let Some(end) = ready!(self.refill(waker)) {
                return Poll::Ready(end);
            }
        }
    }

    /// Returns `None` once there is an operation to deliver.
    fn refill(&mut self, waker: Option<&Waker>) -> Poll<Option<Delivery<'static>>> {
        let end = match self.phase {
            Phase::Open => match ready!(self.watches.poll(self.id, &mut self.taken, waker)) {
                Ok(released) => {
                    self.released = released;
                    return Poll::Ready(None);
                }
                Err(WatchEnd::Lagged) => Delivery::Lagged,
                Err(WatchEnd::Failed(error)) => Delivery::Failed(error),
            },
            Phase::Lagged => Delivery::Failed(Error::not_found(
                "the watcher has missed changes; after WatchEvent::Lagged, call watch again and read its snapshot",
            )),
            Phase::Finished => Delivery::Finished,
        };
        self.phase = if matches!(end, Delivery::Lagged) { Phase::Lagged } else { Phase::Finished };
        Poll::Ready(Some(end))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watches.unsubscribe(self.id);
    }
}
