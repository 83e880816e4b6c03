//! [`Watch`]: the changes of the keys with a prefix, as this node applies them.
//!
//! A watch is a position in the log, and reads only when its owner asks. So a slow one holds the changes of one read, and delays no write.
//!
//! **Invariant:** a watch yields each committed write after its revision once, in the order of the log, or ends with an error.
//! **Tripped by** `replicated_watch_skips_gap` and `replicated_watch_repeats_entry`.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::format::{USER_KEYS, malformed, scheduled};
use super::scan::span;
use super::supervisor::Shared;
use super::{Call, Revision};
use crate::base::{Error, ErrorKind, Result};
use crate::cluster::format::{Write, writes};
use crate::env::StdEnv;
use crate::log::notifier::WakerKey;
use crate::lsm::Value;
use crate::lsm::db_iter::Bounds;
use crate::planted;
use crate::raft::{BASE, Entry};
use crate::runtime::Platform;

/// A committed write, as a [`Watch`] yields it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key, or the beginning of a deleted range.
    pub key: Vec<u8>,
    /// The new value; none unless the change is a put.
    pub value: Option<Value>,
    /// The kind of the write.
    pub kind: ChangeKind,
    /// The place after this change. A new watch from there goes on with the next one, at any node.
    pub revision: Revision,
    /// Whether it is the last of the watched changes that took effect together. A copy of the keys is consistent after such a change.
    pub ends_batch: bool,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key has got a value, maybe the same again.
    Put,
    /// The key was deleted, whether it existed or not.
    Delete,
    /// The key was deleted because its time to live was over.
    Expire,
    /// All keys from this one on were deleted. The range is cut to the watched prefix.
    DeleteRange {
        /// The key before which the range ends; none for the end of the map.
        end: Option<Vec<u8>>,
    },
}

/// The changes of the keys with a prefix; see [`Replicated::watch`](super::Replicated::watch).
///
/// It is an [`Iterator`] that blocks, and a [`Stream`] for any runtime. It waits through elections and partitions, and ends only after an
/// error:
///
/// - [`NotFound`](ErrorKind::NotFound): the revision is gone, since this node's [log](super::Cluster::history_bytes) begins later, or since
///   it is of another cluster. Read a new [`snapshot`](super::Replicated::snapshot), and watch from its revision.
/// - Any other: the handle is closed, the node has ended, or its disk fails. A new watch can go on from [`revision`](Self::revision).
#[must_use = "a watch reads nothing until it is iterated"]
pub struct Watch<P: Platform = StdEnv> {
    shared: Arc<Shared<P>>,
    /// The watched keys of the group: from `low` to below `high`.
    low: Vec<u8>,
    high: Vec<u8>,
    /// The changes from the place `yielded` to the place `read`.
    changes: VecDeque<Change>,
    yielded: Revision,
    read: Revision,
    /// The read of the log that is under way.
    reading: Option<Call<Option<Vec<Entry>>, P>>,
    waker: WakerKey,
    has_ended: bool,
}

impl<P: Platform> Watch<P> {
    pub(super) fn new(shared: Arc<Shared<P>>, prefix: &[u8], after: Revision) -> Watch<P> {
        shared.feed.watches.fetch_add(1, Ordering::Relaxed);
        shared.node().iter().for_each(|node| node.ask_for_promptness());
        let ((low, high), read) =
            (span(Bounds::from_prefix(prefix)), after.max(Revision::after(after.cluster, BASE.index)));
        planted!(P::current(), "replicated_watch_repeats_entry" => let read = Revision { writes: 0, ..read });
        Watch {
            shared,
            low,
            high,
            changes: VecDeque::new(),
            yielded: after,
            read,
            reading: None,
            waker: WakerKey::default(),
            has_ended: false,
        }
    }

    /// Returns the place up to which it has yielded all changes. While the watch waits, this also passes the writes of other keys.
    pub fn revision(&self) -> Revision {
        if self.changes.is_empty() { self.read } else { self.yielded }
    }

    /// Blocks until the next change, for `time` at most. Returns `None` if none has come.
    ///
    /// # Errors
    /// The error that [ends](Self) the watch, and afterwards [`Closed`](ErrorKind::Closed).
    pub fn next_timeout(&mut self, time: Duration) -> Result<Option<Change>> {
        let next = self.shared.clone().feed.wakeup.wait(Some(time), || self.step());
        next.map(|next| next.unwrap_or_else(|| Err(Error::closed()))).transpose()
    }

    /// Awaits the next change. No change is lost if the future is dropped.
    ///
    /// # Errors
    /// As [`next_timeout`](Self::next_timeout).
    pub async fn recv(&mut self) -> Result<Change> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context))
            .await
            .unwrap_or_else(|| Err(Error::closed()))
    }

    fn step(&mut self) -> Poll<Option<Result<Change>>> {
        while !self.has_ended {
            if let Some(change) = self.changes.pop_front() {
                self.yielded = change.revision;
                return Poll::Ready(Some(Ok(change)));
            }
            self.changes = VecDeque::new();
            self.yielded = self.read;
            if let Err(error) = ready!(self.read_on()) {
                self.has_ended = true;
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(None)
    }

    /// Reads the next entries, or begins to.
    fn read_on(&mut self) -> Poll<Result<()>> {
        let Ok(node) = self.shared.node() else {
            return self.shared.failure().map_or(Poll::Pending, |failure| Poll::Ready(Err(failure)));
        };
        match (self.read.cluster, node.membership.links.cluster()) {
            (_, 0) => return Poll::Pending,
            (0, cluster) => self.read.cluster = cluster,
            (own, cluster) if own != cluster => return Poll::Ready(Err(self.gone("it is of another cluster"))),
            _ => {}
        }
        if let Some(reading) = &self.reading {
            let Some(read) = reading.take() else { return Poll::Pending };
            self.reading = None;
            return Poll::Ready(match read {
                Ok(Some(entries)) => entries.iter().try_for_each(|entry| self.add(entry)),
                Ok(None) => Err(self.gone("the log of this node begins later")),
                // The node has opened its directory again.
                Err(error) if *error.kind() == ErrorKind::Closed => Ok(()),
                Err(error) => Err(error),
            });
        }
        if self.read.index > node.feed.applied() {
            return Poll::Pending;
        }
        if let Some(entry) = node.feed.recent(self.read.index) {
            return Poll::Ready(self.add(&entry));
        }
        planted!(P::current(), "replicated_watch_skips_gap" => self.read.index = node.feed.applied());
        self.reading = Some(node.read_log(self.read.index));
        Poll::Ready(Ok(()))
    }

    fn gone(&self, why: &str) -> Error {
        Error::not_found(format_args!(
            "the revision {} is gone, since {why}: read a snapshot, and watch from its revision",
            self.read
        ))
    }

    /// Adds the watched changes of the next entry.
    fn add(&mut self, entry: &Entry) -> Result<()> {
        assert_eq!(entry.mark.index, self.read.index, "a watch reads each entry");
        let mut unscheduled = None;
        for (count, write) in (1..).zip(writes(&entry.data)) {
            let write = match write.ok_or_else(|| malformed("an entry"))? {
                Write::DeleteRange(key, Some(end)) if end.strip_suffix(&[0]) == Some(key) => Write::Delete(key),
                write => write,
            };
            if count > self.read.writes {
                self.changes.extend(self.change_of(write, unscheduled, Revision { writes: count, ..self.read }));
            }
            unscheduled = if let Write::Delete(key) = write { scheduled(key).map(|(_, key)| key) } else { None };
        }
        self.changes.back_mut().into_iter().for_each(|last| last.ends_batch = true);
        self.read = Revision::after(self.read.cluster, entry.mark.index);
        Ok(())
    }

    /// Returns a write as a change, if it is watched. The write before it has removed the key `unscheduled` from the schedule.
    fn change_of(&self, write: Write<'_>, unscheduled: Option<&[u8]>, revision: Revision) -> Option<Change> {
        let (low, high) = (&self.low[..], &self.high[..]);
        let of_user = |key: &[u8]| key.strip_prefix(USER_KEYS.0).map(<[u8]>::to_vec);
        let (key, value, kind) = match write {
            Write::Put(key, _) | Write::Delete(key) if !(low..high).contains(&key) => return None,
            Write::Put(key, value) => (key, Some(value.into()), ChangeKind::Put),
            Write::Delete(key) if key.strip_prefix(USER_KEYS.0) == unscheduled => (key, None, ChangeKind::Expire),
            Write::Delete(key) => (key, None, ChangeKind::Delete),
            Write::DeleteRange(from, to) => {
                let (from, to) = (from.max(low), to.unwrap_or(high).min(high));
                (from < to).then(|| (from, None, ChangeKind::DeleteRange { end: of_user(to) }))?
            }
        };
        Some(Change { key: of_user(key)?, value, kind, revision, ends_batch: false })
    }
}

impl<P: Platform> Iterator for Watch<P> {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Result<Change>> {
        self.shared.clone().feed.wakeup.wait(None, || self.step())?
    }
}

impl<P: Platform> Stream for Watch<P> {
    type Item = Result<Change>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Change>>> {
        let watch = self.get_mut();
        watch.shared.feed.wakeup.enter(&mut watch.waker, context);
        watch.step()
    }
}

impl<P: Platform> Drop for Watch<P> {
    fn drop(&mut self) {
        self.shared.feed.wakeup.leave(&mut self.waker);
        self.shared.feed.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<P: Platform> fmt::Debug for Watch<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("revision", &self.revision()).finish_non_exhaustive()
    }
}
