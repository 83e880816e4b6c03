//! [`Subscription`]: the reader's end of a watch. It never blocks, so an async task can own it.

use super::buffer::{CapturedOperation, ChangeBuffer};
use super::expiries::ExpirySchedule;
use super::registry::{WatchEnd, Watches};
use super::timer::Timer;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use crate::lsm::versions::db_iter::{Bounds, DbIterator};
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

pub(crate) enum Delivery<'a> {
    Operation(CapturedOperation<'a>),
    Expired(Arc<[u8]>),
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
    expiries: ExpirySchedule,
    /// The time of the last delivery, if that was an expiry.
    expired_at: Option<u64>,
    timer: Arc<dyn Timer>,
    has_alarm: bool,
}

impl Subscription {
    /// Subscribes to the commits after `seq`. The caller must be the commit leader.
    pub(in crate::lsm) fn new(core: &Core, keyspace: u32, bounds: Bounds, seq: SeqNum) -> Subscription {
        let id = core.watches.subscribe(keyspace, bounds);
        Subscription {
            watches: Arc::clone(&core.watches),
            id,
            taken: ChangeBuffer::default(),
            released: seq,
            seq,
            phase: Phase::Open,
            expiries: ExpirySchedule::default(),
            expired_at: None,
            timer: Arc::clone(&core.expiry_timer) as _,
            has_alarm: false,
        }
    }

    /// Learns when the `rows` expire that the watch starts from.
    pub(in crate::lsm) fn expect_expiries(&mut self, rows: DbIterator) -> Result<()> {
        let mut rows = rows.without_caching().into_cursor()?;
        rows.seek_to_first()?;
        while rows.valid() {
            if let Some(expiry) = rows.expires_at() {
                self.expiries.insert(rows.key(), expiry);
            }
            rows.next()?;
        }
        Ok(())
    }

    pub(crate) fn seq(&self) -> SeqNum {
        self.seq
    }

    pub(crate) fn ends_batch(&self) -> bool {
        // The rows of one batch expire together.
        let expires_too = self.expired_at.is_some() && self.expired_at == self.expiries.next_time();
        self.taken.next_commit() != Some(self.seq) && !expires_too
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
            let next_expiry = self.expiries.next_time();
            if let Some(commit) = self.taken.next_commit().filter(|commit| *commit <= self.released) {
                if commit != self.seq && next_expiry.is_some_and(|expiry| expiry <= self.taken.next_time()) {
                    return Poll::Ready(self.expire());
                }
                self.seq = commit;
                self.expired_at = None;
                let operation = self.taken.pop();
                self.expiries.follow(&operation);
                return Poll::Ready(Delivery::Operation(operation));
            }

            // The clock comes first, so that no readable commit from before that time can be missing below.
            let is_due =
                next_expiry.is_some_and(|expiry| self.expired_at == Some(expiry) || expiry <= self.timer.now());
            if is_due && self.expired_at == next_expiry {
                return Poll::Ready(self.expire());
            }
            match self.refill(waker) {
                Poll::Ready(None) => {}
                Poll::Ready(Some(end)) => return Poll::Ready(end),
                Poll::Pending if is_due => return Poll::Ready(self.expire()),
                Poll::Pending => return self.await_expiry(next_expiry.zip(waker)),
            }
        }
    }

    fn expire(&mut self) -> Delivery<'static> {
        let (time, key) = self.expiries.pop();
        self.expired_at = Some(time);
        Delivery::Expired(key)
    }

    fn await_expiry(&mut self, alarm: Option<(u64, &Waker)>) -> Poll<Delivery<'static>> {
        let had_alarm = std::mem::replace(&mut self.has_alarm, alarm.is_some());
        if (had_alarm || self.has_alarm)
            && let Err(error) = Arc::clone(&self.timer).set_alarm(self.id, alarm.map(|(time, it)| (time, it.clone())))
        {
            self.end(Phase::Finished);
            return Poll::Ready(Delivery::Failed(error));
        }
        Poll::Pending
    }

    fn end(&mut self, phase: Phase) {
        self.phase = phase;
        self.expiries = ExpirySchedule::default();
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
        self.end(if matches!(end, Delivery::Lagged) { Phase::Lagged } else { Phase::Finished });
        Poll::Ready(Some(end))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        crate::base::while_dropping(|| _ = self.await_expiry(None));
        self.watches.unsubscribe(self.id);
    }
}
