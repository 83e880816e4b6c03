//! Lets a snapshot transfer outlast the leadership of the node that sends it.
//!
//! ```text
//! old leader   keeps its snapshot as an *orphan*, and answers requests as before
//! new leader   offers its own snapshot, and names the first entry of its log
//! follower     if that log continues the snapshot that is arriving: tells the new leader, and keeps fetching
//! new leader   retains the entries after that snapshot, and repeats its offer in case the old leader goes away
//! ```
//!
//! A snapshot holds only committed entries, so every later leader could have sent the same one. The follower therefore
//! installs it in the new leader's name.
//!
//! **Invariant:** a follower accepts the new leader's own snapshot once the old leader falls silent, or the new leader
//! has dropped an entry that it will need. **Checked by** `a_transfer_outlasts_its_leader_while_that_answers`.

use super::{IncomingSnapshot, Snapshots, reply};
use crate::raft::knobs;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::{Message, MessageKind};
use ::bytes::Bytes;
use aidb_env::{Mono, hooks};

/// After this many retry intervals of silence, either end gives up an orphan.
const SILENT_RETRIES_MAX: u32 = 3;

impl IncomingSnapshot {
    /// Returns the offer, as if it came from the latest leader that accepts it.
    pub(super) fn current_offer(&self) -> Message {
        let leader = self.adopted_by.as_ref().unwrap_or(&self.offer);
        Message { from: leader.from, term: leader.term, ..self.offer.clone() }
    }
}

impl Snapshots {
    /// Turns all offers into orphans when the node loses its leadership.
    pub(in crate::raft) fn orphan(&self) {
        for outgoing in self.outgoing.lock().values_mut() {
            outgoing.is_orphan = true;
            outgoing.resumed = None;
        }
    }

    /// Drops the orphans, which leaves their followers to a leader that is better able to serve them.
    pub(in crate::raft) fn withdraw_orphans(&self) {
        self.outgoing.lock().retain(|_, outgoing| !outgoing.is_orphan);
    }

    /// Returns whether the other end of a transfer that was last heard from at `contact` is still there.
    pub(super) fn is_recent(&self, contact: Mono) -> bool {
        self.env.now().since(contact) < SILENT_RETRIES_MAX * knobs::SNAPSHOT_RETRY_INTERVAL.get()
    }

    /// Declines a later leader's `offer` if the `current` transfer will do. Returns whether the offer can be ignored.
    pub(super) fn resume_under(&self, current: &mut IncomingSnapshot, offer: &Message) -> bool {
        if current.adopted_by.as_ref().is_some_and(|leader| leader.term > offer.term) {
            return true;
        }

        let is_continued = (1..=current.offer.index + 1).contains(&offer.snapshot_min);
        let is_arriving = current.is_complete || current.bytes > 0 && self.is_recent(current.last_contact);
        if offer.term == current.offer.term || offer.to != current.offer.to || !is_continued || !is_arriving {
            return false;
        }

        hooks::reached("raft.snapshot_resumed");
        current.adopted_by = Some(offer.clone());
        let declined = reply(offer, MessageKind::FetchSnapshot, Bytes::new(), Bytes::new());
        self.send_urgent(&Message { refuses: true, refusal_hint: current.offer.index, ..declined });
        true
    }

    /// Records that a follower has declined an offer in favor of an earlier leader's.
    pub(super) fn note_resumed(&self, declined: &Message) {
        let mut offers = self.outgoing.lock();
        let Some(outgoing) = offers.get_mut(&(declined.sender(), declined.index)) else { return };
        if !outgoing.is_orphan && outgoing.offer.term == declined.term {
            outgoing.last_contact = self.env.now();
            outgoing.resumed = Some(declined.refusal_hint);
        }
    }

    /// Returns the followers that have declined an offer since the last call, each with the index that it is fetching.
    pub(in crate::raft) fn take_resumed(&self) -> Vec<(ReplicaId, u64)> {
        let mut offers = self.outgoing.lock();
        offers.values_mut().filter_map(|outgoing| Some((outgoing.offer.receiver(), outgoing.resumed.take()?))).collect()
    }
}
