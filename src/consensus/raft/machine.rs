//! The [`StateMachine`] trait that a Raft group replicates, and the outcomes of confirmation requests.

use super::members::Members;
use super::types::{Entry, EntryId, Generation};
use ::bytes::Bytes;
use aidb_engine::base::{Error, Result};
use std::sync::Arc;

/// A term in which this node is the leader. Each term has at most one leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm(pub u64);

/// The outcome of a leader's reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// The writes are committed and applied locally, and the reads were up to date.
    Reached,
    /// The node lost its leadership: reads may be stale, and writes may or may not take effect.
    Lost,
}

/// Callback that receives the outcome. It runs on the Raft worker thread and must not block.
pub type OnConfirmed = Box<dyn FnOnce(Confirmation) + Send>;

/// The state that a group replicates. The Raft worker calls one method at a time, unless a method says otherwise.
pub trait StateMachine: Send + Sync + 'static {
    /// Switches to the data of `generation`, and drops all other generations. A *generation* is one numbered copy of
    /// the data, and each installed snapshot starts a new one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn switch_to(&self, generation: Generation) -> Result<()>;

    /// Returns the last entry applied to `generation`, or the default for none. Entries lost in a crash are applied
    /// again. Any thread may call it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn applied(&self, generation: Generation) -> Result<EntryId>;

    /// Returns the index up to which the applied entries survive a crash.
    fn durable(&self) -> u64;

    /// Persists everything applied so far. Called on the background thread.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk. The caller retries.
    fn flush(&self) -> Result<()>;

    /// Takes a snapshot of the current data for another node.
    fn hold(&self) -> Arc<dyn SnapshotReader>;

    /// Allocates an unused generation. Called on the background thread.
    fn new_life(&self) -> Generation;

    /// Adds a chunk from [`SnapshotReader::read`] to `generation` and returns the next chunk's position. Returns `None`
    /// at the end, by which time all chunks must be durable. Called on the background thread.
    ///
    /// # Errors
    /// Fails on a malformed chunk, an I/O error or a full disk.
    fn restore(&self, generation: Generation, part: &[u8]) -> Result<Option<Bytes>>;

    /// Drops the data of `generation`, which was never [switched to](Self::switch_to). Any thread may call it.
    ///
    /// # Errors
    /// Fails on an I/O error. The next [`switch_to`](Self::switch_to) drops the rest.
    fn forget(&self, generation: Generation) -> Result<()>;

    /// Prepares for an entry received from another node, before it is appended to the log.
    ///
    /// # Errors
    /// If disk space or file descriptors run out, the entry is redelivered. Any other error stops the node.
    fn admit(&self, _: &Entry) -> Result<()> {
        Ok(())
    }

    /// Applies committed entries atomically and in order. Entries with empty data are internal to Raft.
    ///
    /// `members` is the membership as of the last entry. Store it in the same batch as the applied index, so that a crash
    /// cannot separate the two.
    ///
    /// # Errors
    /// If disk space or file descriptors run out, the caller retries. An I/O error stops the node.
    fn apply(&self, entries: &[Entry], members: &Members) -> Result<()>;

    /// Returns whether [`apply`](Self::apply) stores the membership, which is required for membership
    /// changes.
    fn keeps_members(&self) -> bool {
        false
    }

    /// Returns the members that were recorded with the [applied](Self::applied) entry of `generation`, or `None` if no
    /// entry was applied.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn members(&self, _: Generation) -> Result<Option<Members>> {
        Ok(None)
    }

    /// Returns the next entry to propose from the writes staged in term `lead`. Called repeatedly until it returns
    /// `None`.
    fn staged(&self, lead: LeaderTerm) -> Option<Vec<u8>>;

    /// Reports that this node has become leader and that its next entry will have `next_index`.
    fn lead_begins(&self, _next_index: u64) {}

    /// Claims the next index for a Raft-internal entry. Returns false while staged writes rely on getting that index.
    fn yield_index(&self) -> bool {
        true
    }

    /// Reports that writes cannot commit for lack of disk space, or, with `Ok`, that they can again. In between, stage
    /// only writes that free space. Any thread may call it.
    fn has_room(&self, _: Result<()>) {}

    /// Returns whether the disk is nearly full. The log then keeps no entries for lagging nodes.
    fn is_nearly_full(&self) -> bool {
        false
    }

    /// Reports the memory used by this group's log, and returns how many bytes of entries it may cache.
    fn share_memory(&self, _held_bytes: usize) -> usize {
        usize::MAX
    }

    /// Returns whether the state machine is in a write stall, where further entries only accumulate in memory. A
    /// stalled follower defers them and notifies its leader.
    fn is_stalled(&self) -> bool {
        false
    }

    /// Reports that this node is no longer the leader for term `lead`. Implementations must discard that term's staged
    /// writes, because entries from other leaders may follow.
    fn lost(&self, lead: LeaderTerm);
}

/// A snapshot of a state machine.
pub trait SnapshotReader: Send + Sync {
    /// Reads about 1 MiB from the position that [`StateMachine::restore`] returned, or from the beginning if `from` is
    /// empty.
    ///
    /// # Errors
    /// Fails on an I/O error or corruption at the start position. Corruption further on only ends the chunk early.
    fn read(&self, from: &[u8]) -> Result<Bytes>;
}

/// Returns the error for reads and writes through a node that lost its leadership.
pub fn not_leader() -> Error {
    Error::not_leader()
}
