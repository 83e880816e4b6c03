//! The parts of a spliced snapshot that its leader cannot read. `group::splice` says when the replicas hold their data at an anchor.
//!
//! ```text
//! follower  PULL -> the leader meets damage -> the same PULL to all holders -> the first CHUNK goes on to the follower
//! ```
//!
//! A holder whose data is damaged there too refuses. The follower repeats its request each second, so no lost message needs a timer here.

use super::{Snapshots, answer};
use crate::env::{Env, NodeId};
use crate::planted;
use crate::raft::machine::SnapshotReader;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::{Message, MessageKind};
use ::bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The data of a replica at an anchor.
pub(super) struct Anchored {
    index: u64,
    data: Arc<dyn SnapshotReader>,
    /// At the leader: the followers that hold the same data, and the open request of each receiver.
    holders: Vec<ReplicaId>,
    relayed: BTreeMap<ReplicaId, Relayed>,
}

/// A request that the leader has passed on.
struct Relayed {
    pull: Message,
    refused_by: BTreeSet<ReplicaId>,
}

impl<E: Env> Snapshots<E> {
    /// Holds the current data, which has exactly the entries up to `index`.
    pub(in crate::raft) fn hold_anchor(&self, index: u64) {
        let anchored = Anchored { index, data: self.machine.hold(), holders: Vec::new(), relayed: BTreeMap::new() };
        *self.anchored.lock() = Some(anchored);
    }

    pub(in crate::raft) fn drop_anchor(&self) {
        *self.anchored.lock() = None;
    }

    pub(in crate::raft) fn set_holders(&self, holders: Vec<ReplicaId>) {
        if let Some(anchored) = &mut *self.anchored.lock() {
            anchored.holders = holders;
        }
    }

    /// Returns whether all holders have refused a part that this leader cannot read either.
    pub(in crate::raft) fn lacks_a_part(&self) -> bool {
        let Some(Anchored { holders, relayed, .. }) = &*self.anchored.lock() else { return false };
        relayed.values().any(|relayed| holders.iter().all(|holder| relayed.refused_by.contains(holder)))
    }

    pub(super) fn data_at_anchor(&self, index: u64) -> Option<Arc<dyn SnapshotReader>> {
        self.anchored.lock().as_ref().filter(|anchored| anchored.index == index).map(|anchored| anchored.data.clone())
    }

    /// Passes on a request that has met damage here, if it is for the snapshot of the anchor.
    pub(super) fn ask_holders(&self, pull: &Message) {
        let mut anchored = self.anchored.lock();
        let Some(anchored) = anchored.as_mut().filter(|anchored| anchored.index == pull.index) else { return };
        planted!(self.env, "repair_skips_unreadable_range" => {
            return self.send(&answer(pull, MessageKind::SnapshotChunk, pull.context.clone(), Bytes::new()));
        });

        if anchored.relayed.get(&pull.sender()).is_none_or(|earlier| earlier.pull.context != pull.context) {
            anchored.relayed.insert(pull.sender(), Relayed { pull: pull.clone(), refused_by: BTreeSet::new() });
        }
        for holder in &anchored.holders {
            self.send(&Message { from: pull.to, to: NodeId(holder.0), ..pull.clone() });
        }
    }

    /// Answers the request of a leader, if this replica holds the data of its anchor.
    pub(super) fn give_to_leader(&self, pull: &Message) {
        let Some(data) = self.data_at_anchor(pull.index) else { return };
        let part = data.read(&pull.context);
        let refuses = part.is_err();
        let chunk =
            answer(pull, MessageKind::SnapshotChunk, pull.context.clone(), part.unwrap_or_else(|_| Bytes::new()));
        self.send(&Message { refuses, ..chunk });
    }

    /// Sends the part of a holder to the followers that wait for it. Returns false if `chunk` is from no holder.
    pub(super) fn pass_part_on(&self, chunk: &Message) -> bool {
        let mut anchored = self.anchored.lock();
        let is_asked = |of: &&mut Anchored| of.index == chunk.index && of.holders.contains(&chunk.sender());
        let Some(anchored) = anchored.as_mut().filter(is_asked) else { return false };

        anchored.relayed.retain(|_, relayed| {
            if relayed.pull.context != chunk.context {
                return true;
            }
            if chunk.refuses {
                relayed.refused_by.insert(chunk.sender());
                return true;
            }
            self.env.reached("raft.part_spliced");
            self.send(&answer(&relayed.pull, MessageKind::SnapshotChunk, chunk.context.clone(), chunk.data.clone()));
            false
        });
        true
    }
}
