//! [`Watch`]: a stream of changes to the keys under a prefix, as this node applies them.
//!
//! A watch that keeps up receives changes from [`dispatch`](super::dispatch). A lagging watch reads the log, and only
//! when it is polled, so a slow consumer buffers a bounded number of changes and never delays writes.
//!
//! **Invariant:** a watch yields every committed write after its revision exactly once and in log order, or ends with
//! an error. **Tripped by** `replicated_watch_skips_gap` and `replicated_watch_repeats_entry`.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::dispatch::{Delivery, WatchedKeys, logged_writes};
use crate::raft::{BASE, Entry};
use crate::replicated::api::scan::span;
use crate::replicated::node::MapNode;
use crate::replicated::supervisor::Shared;
use crate::replicated::sync::wait::block_on;
use crate::replicated::typed::format::MAP_KEYS;
use crate::replicated::typed::reserved::is_map_key;
use crate::replicated::{Call, Revision};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::notifier::WakerKey;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_env::{hooks, planted};

/// A committed write, yielded by a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key, or the beginning of a deleted range.
    pub key: Vec<u8>,
    /// The new value for a put, and `None` otherwise.
    pub value: Option<Value>,
    /// The type of change.
    pub kind: ChangeKind,
    /// The revision of this change. A new watch from this revision, on any node, resumes with the next change.
    pub revision: Revision,
    /// Whether this is the last watched change in its atomic batch. A mirror of the keys is consistent after such a
    /// change.
    pub ends_batch: bool,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was set, possibly to the same value.
    Put,
    /// The key was deleted, whether it existed or not.
    Delete,
    /// The key was deleted because its TTL or lease expired.
    Expire,
    /// A range starting at this key was deleted. The range is clamped to the watched prefix.
    DeleteRange {
        /// The exclusive end of the range, or `None` for the end of the map.
        end: Option<Vec<u8>>,
    },
}

/// A stream of changes to the keys under a prefix; see [`Replicated::watch`](crate::replicated::Replicated::watch).
///
/// It is both a blocking [`Iterator`] and a runtime-independent [`Stream`]. It waits through elections and partitions,
/// and ends only after an error:
///
/// - [`NotFound`](ErrorKind::NotFound): the revision has been compacted from this node's
///   [log](crate::replicated::Cluster::history_bytes) or belongs to another cluster. Take a new
///   [`snapshot`](crate::replicated::Replicated::snapshot) and watch from its revision.
/// - [`TimedOut`](ErrorKind::TimedOut): the node has no leader, and the watch [requires one](Self::require_leader).
/// - Any other error: the handle was closed, the node stopped, or its disk failed. A new watch can resume from
///   [`revision`](Self::revision).
///
/// Writes to other keys never end a watch that has caught up, unless its node needs a full resync.
#[must_use = "a watch reads nothing until it is iterated"]
pub struct Watch {
    shared: Arc<Shared>,
    keys: WatchedKeys,
    subscription: u64,
    /// Buffered changes with revisions after `yielded`, up to and including `read`.
    changes: VecDeque<Change>,
    yielded: Revision,
    read: Revision,
    /// The log read in progress, if any.
    log_read: Option<Call<Option<Vec<Entry>>>>,
    /// The waker registration used while the node is opening or the watch is catching up.
    waker: WakerKey,
    requires_leader: bool,
    /// True if the watch is untyped, and its keys include the prefix of typed maps.
    hides_maps: bool,
    has_ended: bool,
}

impl Watch {
    /// Watches the user keys under a prefix.
    pub(crate) fn new(shared: Arc<Shared>, prefix: &[u8], after: Revision) -> Watch {
        let (low, high) = span(Bounds::from_prefix(prefix));
        let hides_maps = *low < *MAP_KEYS.1 && *MAP_KEYS.0 < *high;
        let mut watch = Watch::with_keys(shared, WatchedKeys { low, high }, after);
        watch.hides_maps = hides_maps;
        watch
    }

    /// Watches a raw store key prefix, such as a lock queue.
    pub(crate) fn of_group_prefix(shared: Arc<Shared>, prefix: Vec<u8>, after: Revision) -> Watch {
        let high = Bounds::from_prefix(&prefix).high.expect("no store key starts with 0xff");
        Watch::with_keys(shared, WatchedKeys { low: prefix, high }, after)
    }

    fn with_keys(shared: Arc<Shared>, keys: WatchedKeys, after: Revision) -> Watch {
        let subscription = shared.feed.subscribe(keys.clone());
        if let Ok(node) = shared.node() {
            node.ask_for_promptness();
        }

        let read = after.max(Revision::after(after.cluster, BASE.index));
        planted!("replicated_watch_repeats_entry" => let read = Revision { writes: 0, ..read });
        Watch {
            shared,
            keys,
            subscription,
            changes: VecDeque::new(),
            yielded: after,
            read,
            log_read: None,
            waker: WakerKey::default(),
            requires_leader: false,
            hides_maps: false,
            has_ended: false,
        }
    }

    /// Makes the watch fail with [`TimedOut`](ErrorKind::TimedOut) once this node has had no leader for three seconds.
    /// Without this, a partitioned node is indistinguishable from an idle prefix.
    pub fn require_leader(mut self) -> Watch {
        self.requires_leader = true;
        self
    }

    /// Returns the revision up to which all changes have been yielded. It also advances past writes to unwatched keys.
    pub fn revision(&self) -> Revision {
        if !self.changes.is_empty() {
            return self.yielded;
        }
        if self.has_ended {
            return self.read;
        }
        let index = self.shared.feed.quiet_until(self.subscription, self.read.index);
        self.read.max(Revision { index, writes: 0, ..self.read })
    }

    /// Blocks until the next change. Returns `None` if `time` elapses first.
    ///
    /// # Errors
    /// Returns the error that [terminates](Self) the watch once, and [`Closed`](ErrorKind::Closed) from then on.
    pub fn next_timeout(&mut self, time: Duration) -> Result<Option<Change>> {
        block_on(Some(time), self.recv()).transpose()
    }

    /// Awaits the next change. No change is lost if the future is dropped.
    ///
    /// # Errors
    /// Same as [`next_timeout`](Self::next_timeout).
    pub async fn recv(&mut self) -> Result<Change> {
        poll_fn(|context| self.poll_change(context)).await.unwrap_or_else(|| Err(Error::closed()))
    }

    pub(crate) fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Change>>> {
        while !self.has_ended {
            if let Some(change) = self.changes.pop_front() {
                debug_assert!(change.revision > self.yielded, "a watch must yield changes in log order");
                self.yielded = change.revision;
                return Poll::Ready(Some(Ok(change)));
            }

            // Free the buffer so that an idle watch does not hold on to memory.
            self.changes = VecDeque::new();
            self.yielded = self.read;
            if let Err(error) = ready!(self.poll_fill(context)).and_then(|()| self.hide_maps()) {
                self.has_ended = true;
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(None)
    }

    /// Removes the changes to typed maps from the buffer, which has just been filled.
    fn hide_maps(&mut self) -> Result<()> {
        if !self.hides_maps || !self.changes.iter().any(|change| is_map_key(&change.key)) {
            return Ok(());
        }
        let changes = std::mem::take(&mut self.changes);
        let has_maps = self.shared.maps.has_maps().inspect_err(|_| self.read = self.yielded)?;
        for change in changes {
            if !has_maps || !is_map_key(&change.key) {
                self.changes.push_back(change);
            } else if let Some(previous) = self.changes.back_mut() {
                previous.ends_batch |= change.ends_batch;
            }
        }
        Ok(())
    }

    /// Buffers more changes, or skips entries that have none for this watch.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        if let Poll::Ready(advanced) = self.advance(context) {
            return Poll::Ready(advanced);
        }

        // The waker is already registered, so a failure or leader loss after these checks still wakes the watch.
        if let Some(failure) = self.shared.failure() {
            return Poll::Ready(Err(failure));
        }
        if self.requires_leader && self.shared.is_leaderless() {
            let reason = match self.shared.node() {
                Ok(node) => node.timeout_reason(),
                Err(error) => error.to_string(),
            };
            return Poll::Ready(Err(Error::timed_out(format_args!("the watch has no leader: {reason}"))));
        }
        Poll::Pending
    }

    fn advance(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let node = match self.open_node()? {
            Some(node) => node,
            None => {
                self.shared.feed.wakeup.enter(&mut self.waker, context);
                // The node may have opened before the watch was registered.
                let Some(node) = self.open_node()? else { return Poll::Pending };
                node
            }
        };

        if self.log_read.is_none()
            && let Some(delivery) = node.feed.take(self.subscription, self.read.index, context.waker())
        {
            return self.accept(delivery);
        }

        self.shared.feed.wakeup.enter(&mut self.waker, context);
        self.catch_up(&node, context)
    }

    /// Returns the node, or `None` until it is open and knows its cluster ID.
    fn open_node(&mut self) -> Result<Option<Arc<MapNode>>> {
        let Ok(node) = self.shared.node() else { return Ok(None) };
        let cluster = node.membership.links.cluster();
        if cluster == 0 {
            return Ok(None);
        }

        if self.read.cluster == 0 {
            self.read.cluster = cluster;
        } else if self.read.cluster != cluster {
            return Err(self.revision_unavailable("it belongs to another cluster"));
        }
        Ok(Some(node))
    }

    /// Buffers the changes delivered by the subscription.
    fn accept(&mut self, Delivery { mut changes, end_index, is_current }: Delivery) -> Poll<Result<()>> {
        // Skip changes that the watch is already past, because it started ahead of this node or read them from the log.
        changes.retain(|change| change.revision > self.read);
        if !changes.is_empty() && hooks::buggify("replicated.revision_gone") {
            return Poll::Ready(Err(self.revision_unavailable("the simulation has dropped the log")));
        }

        for change in &mut changes {
            change.revision.cluster = self.read.cluster;
        }
        self.changes = changes;
        self.read = self.read.max(Revision { index: end_index, writes: 0, ..self.read });
        if self.changes.is_empty() && is_current { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Reads the next entries from the recent entry cache, or else starts or polls a log read.
    fn catch_up(&mut self, node: &Arc<MapNode>, context: &mut Context<'_>) -> Poll<Result<()>> {
        if let Some(log_read) = &mut self.log_read {
            let read = ready!(Pin::new(log_read).poll(context));
            self.log_read = None;
            return Poll::Ready(match read {
                Ok(Some(entries)) => self.buffer_entries(&entries),
                Ok(None) => Err(self.revision_unavailable("this node's log has been truncated past it")),
                // The node was reopened during the read, so retry.
                Err(error) if *error.kind() == ErrorKind::Closed => Ok(()),
                Err(error) => Err(error),
            });
        }

        if self.read.index > node.feed.applied() {
            return Poll::Pending;
        }
        if let Some(entry) = node.feed.recent(self.read.index) {
            return Poll::Ready(self.buffer_entry(&entry));
        }

        planted!("replicated_watch_skips_gap" => self.read.index = node.feed.applied());
        self.log_read = Some(node.read_log(self.read.index));
        Poll::Ready(Ok(()))
    }

    fn revision_unavailable(&self, reason: &str) -> Error {
        Error::not_found(format_args!(
            "the revision {} is gone because {reason}: take a snapshot and watch from its revision",
            self.read
        ))
    }

    fn buffer_entries(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            self.buffer_entry(entry)?;
        }
        Ok(())
    }

    /// Buffers the watched changes in `entry`, which must be the next log entry.
    fn buffer_entry(&mut self, entry: &Entry) -> Result<()> {
        assert_eq!(entry.mark.index, self.read.index, "a watch must not skip entries");
        for logged in logged_writes(entry) {
            let mut logged = logged?;
            logged.revision.cluster = self.read.cluster;
            if logged.revision > self.read {
                self.changes.extend(self.keys.change_of(&mut logged));
            }
        }

        if let Some(last) = self.changes.back_mut() {
            last.ends_batch = true;
        }
        self.read = Revision::after(self.read.cluster, entry.mark.index);
        Ok(())
    }
}

impl Iterator for Watch {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Result<Change>> {
        block_on(None, poll_fn(|context| self.poll_change(context)))?
    }
}

impl Stream for Watch {
    type Item = Result<Change>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Change>>> {
        self.get_mut().poll_change(context)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.shared.feed.wakeup.leave(&mut self.waker);
        self.shared.feed.unsubscribe(self.subscription);
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("revision", &self.revision()).finish_non_exhaustive()
    }
}
