//! [`StateMachine`]: the data that a group replicates, as the rounds of a node see it, and the outcome of requests for confirmation.

use super::members::Members;
use super::types::{Entry, EntryId, Generation};
use crate::base::{Error, Result};
use ::bytes::Bytes;
use std::sync::Arc;

/// Names of the first release.
#[doc(hidden)]
pub use self::{
    Confirmation as Fate, LeaderTerm as Lead, OnConfirmed as Answer, SnapshotReader as Held, not_leader as lost,
};

/// The term that a node leads. No other node leads the same term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm(pub u64);

/// The outcome of a leader's reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// The writes are committed and applied here, and the reads were current.
    Reached,
    /// The node lost its leadership: reads may be stale, and writes may or may not take effect.
    Lost,
}

/// Receives the outcome. It runs on the thread of the rounds and must not block.
pub type OnConfirmed = Box<dyn FnOnce(Confirmation) + Send>;

/// The data that a group replicates. Rounds call it, one call at a time, unless a method says otherwise.
pub trait StateMachine: Send + Sync + 'static {
    /// Switches to the data of `generation`, and drops all other generations.
    ///
    /// # Errors
    /// The device fails.
    fn switch_to(&self, generation: Generation) -> Result<()>;

    /// Returns the last entry applied to `generation`, or the default for none. Entries lost in a crash are applied again. Any thread may
    /// call it.
    ///
    /// # Errors
    /// The device fails.
    fn applied(&self, generation: Generation) -> Result<EntryId>;

    /// Returns the index up to which the applied entries survive a crash.
    fn durable(&self) -> u64;

    /// Makes durable everything applied before the call. The background thread calls it.
    ///
    /// # Errors
    /// The device fails or is full; the caller tries again.
    fn flush(&self) -> Result<()>;

    /// Takes a snapshot of the current data for another node.
    fn hold(&self) -> Arc<dyn SnapshotReader>;

    /// Returns a generation that was never used. The background thread calls it.
    fn new_life(&self) -> Generation;

    /// Adds a part returned by [`SnapshotReader::read`] to `generation`. Returns where the next part begins, or none at the end. By then
    /// all parts must be durable. The background thread calls it.
    ///
    /// # Errors
    /// The part is malformed, or the device fails or is full.
    fn restore(&self, generation: Generation, part: &[u8]) -> Result<Option<Bytes>>;

    /// Drops the data of `generation`, which was never [switched to](Self::switch_to). Any thread may call it.
    ///
    /// # Errors
    /// The device fails. The next [`switch_to`](Self::switch_to) drops the rest.
    fn forget(&self, generation: Generation) -> Result<()>;

    /// Prepares for an entry of another node, before the log has it.
    ///
    /// # Errors
    /// There is no space or no file descriptor: the entry arrives again. After any other error the node stops.
    fn admit(&self, _: &Entry) -> Result<()> {
        Ok(())
    }

    /// Applies committed entries in order, all or none. Entries without data belong to Raft itself.
    ///
    /// # Errors
    /// There is no space or no file descriptor: the caller tries again. The device fails: the node stops.
    fn apply(&self, entries: &[Entry]) -> Result<()>;

    /// Returns whether [`apply_with`](Self::apply_with) records the members, so that they may change.
    fn keeps_members(&self) -> bool {
        false
    }

    /// Returns the members that were recorded with the [applied](Self::applied) entry of `generation`; none if no entry was applied.
    ///
    /// # Errors
    /// The device fails.
    fn members(&self, _: Generation) -> Result<Option<Members>> {
        Ok(None)
    }

    /// As [`apply`](Self::apply), which it replaces. The group has these `members` as of the last entry. Record them in the batch that also
    /// records its index: no crash may separate them (D8).
    ///
    /// # Errors
    /// As [`apply`](Self::apply).
    fn apply_with(&self, entries: &[Entry], _: &Members) -> Result<()> {
        self.apply(entries)
    }

    /// Returns the next entry to propose, if writes were staged in this leader's term. The caller repeats the call until it returns none.
    fn staged(&self, lead: LeaderTerm) -> Option<Vec<u8>>;

    /// Reports that this node begins to lead, and that its next entry gets `next_index`.
    #[doc(hidden)]
    fn lead_begins(&self, _next_index: u64) {}

    /// Takes the next index for an entry of Raft itself. Returns false while staged writes rely on getting that index.
    #[doc(hidden)]
    fn yield_index(&self) -> bool {
        true
    }

    /// Reports that writes cannot commit for lack of disk space, or, with `Ok`, that they can again. In between, stage only writes that
    /// free space. Any thread may call it.
    fn has_room(&self, _: Result<()>) {}

    /// Returns whether the disk is nearly full. The log then keeps no entries for lagging nodes.
    #[doc(hidden)]
    fn is_nearly_full(&self) -> bool {
        false
    }

    /// Reports the memory that the log of this group takes, and returns how many bytes of entries it may keep there.
    #[doc(hidden)]
    fn share_memory(&self, _held_bytes: usize) -> usize {
        usize::MAX
    }

    /// Returns whether the data takes further entries only at the cost of memory. A follower then puts them off, and tells its leader.
    #[doc(hidden)]
    fn is_stalled(&self) -> bool {
        false
    }

    /// Reports that the leadership `lead` is lost. Discard the writes staged since; entries of other leaders may follow.
    fn lost(&self, lead: LeaderTerm);
}

/// A snapshot of a state machine.
pub trait SnapshotReader: Send + Sync {
    /// Reads about 1 MiB from the position that [`StateMachine::restore`] returned, or from the beginning if `from` is empty.
    ///
    /// # Errors
    /// The device fails, or the data at that position is damaged. Damage further on only ends the part early.
    fn read(&self, from: &[u8]) -> Result<Bytes>;
}

/// Returns the error for reads and writes through a node that lost its leadership.
pub fn not_leader() -> Error {
    Error::not_leader()
}
