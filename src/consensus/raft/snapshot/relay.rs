//! Relays the chunks of a snapshot that the leader cannot read from its own data. They come from *holders*, the
//! replicas that hold their data at the same log index, the *anchor* (see `group::splice`).
//!
//! ```text
//! follower  PULL -> leader hits corruption -> forwards the PULL to all holders -> relays the first CHUNK back
//! ```
//!
//! A holder refuses if the same range is corrupt in its data. The follower's probes take the same path, so lost
//! messages need no timer here.

use super::{Snapshots, chunk_for, probe_reply};
use crate::raft::machine::SnapshotReader;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::Message;
use ::bytes::Bytes;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::planted;
use aidb_env::{NodeId, hooks};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A replica's snapshot at an anchor.
pub(super) struct AnchorSnapshot {
    index: u64,
    data: Arc<dyn SnapshotReader>,
    /// The followers that hold the same snapshot. Only used on the leader.
    holders: Vec<ReplicaId>,
    /// Each receiver's outstanding request. Only used on the leader.
    relayed: SortedMap<ReplicaId, RelayedRequest>,
}

/// A request that the leader has forwarded.
struct RelayedRequest {
    request: Message,
    refused_by: BTreeSet<ReplicaId>,
}

impl Snapshots {
    /// Snapshots the current data, which must have been applied exactly up to `index`.
    pub(in crate::raft) fn hold_anchor(&self, index: u64) {
        let anchored =
            AnchorSnapshot { index, data: self.machine.hold(), holders: Vec::new(), relayed: SortedMap::new() };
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

    /// Returns whether all holders have refused a chunk that this leader cannot read either.
    pub(in crate::raft) fn is_missing_chunk(&self) -> bool {
        let Some(AnchorSnapshot { holders, relayed, .. }) = &*self.anchored.lock() else { return false };
        relayed.values().any(|relayed| holders.iter().all(|holder| relayed.refused_by.contains(holder)))
    }

    pub(super) fn data_at_anchor(&self, index: u64) -> Option<Arc<dyn SnapshotReader>> {
        let anchored = self.anchored.lock();
        let anchored = anchored.as_ref()?;
        (anchored.index == index).then(|| anchored.data.clone())
    }

    /// Forwards a request that ran into local corruption, if it is for the anchor's snapshot.
    pub(super) fn ask_holders(&self, request: &Message) {
        let mut anchored = self.anchored.lock();
        let Some(anchored) = anchored.as_mut().filter(|anchored| anchored.index == request.index) else { return };
        planted!("repair_skips_unreadable_range" => return self.send(&chunk_for(request, Bytes::new())));

        // On a retry, remember which holders have already refused.
        let earlier = anchored.relayed.get(&request.sender());
        let is_repeated = earlier.is_some_and(|earlier| earlier.request.context == request.context);
        if !is_repeated {
            anchored
                .relayed
                .insert(request.sender(), RelayedRequest { request: request.clone(), refused_by: BTreeSet::new() });
        }

        for holder in &anchored.holders {
            self.send(&Message { from: request.to, to: NodeId(holder.0), ..request.clone() });
        }
    }

    /// Forwards a probe to the holders that may still be sending its chunk. Returns whether there are any.
    pub(super) fn probe_holders(&self, probe: &Message) -> bool {
        let Some(AnchorSnapshot { holders, relayed, .. }) = &*self.anchored.lock() else { return false };
        let is_probed = |request: &Message| request.index == probe.index && request.context == probe.context;
        let Some(relayed) = relayed.get(&probe.sender()).filter(|relayed| is_probed(&relayed.request)) else {
            return false;
        };

        let mut is_forwarded = false;
        for holder in holders.iter().filter(|holder| !relayed.refused_by.contains(holder)) {
            // The commit term tells the holder that this probe is relayed.
            self.send(&Message { from: probe.to, to: NodeId(holder.0), commit_term: probe.commit, ..probe.clone() });
            is_forwarded = true;
        }
        is_forwarded
    }

    /// Serves a leader's chunk request, if this replica holds a snapshot at the same anchor.
    pub(super) fn send_chunk_to_leader(&self, request: &Message) {
        let Some(data) = self.data_at_anchor(request.index) else { return };
        if request.commit_term != 0 {
            return self.send(&probe_reply(request, request.commit_term));
        }
        let chunk = match data.read(&request.context) {
            Ok(part) => Message { refuses: false, ..chunk_for(request, part) },
            Err(_) => Message { refuses: true, ..chunk_for(request, Bytes::new()) },
        };
        self.send(&chunk);
    }

    /// Forwards a holder's chunk to the followers waiting for it. Returns false if `chunk` is not from a holder.
    pub(super) fn relay_chunk(&self, chunk: &Message) -> bool {
        let mut anchored = self.anchored.lock();
        let Some(anchored) = anchored.as_mut() else { return false };
        if anchored.index != chunk.index || !anchored.holders.contains(&chunk.sender()) {
            return false;
        }

        // A request stays open until some holder has sent its chunk.
        anchored.relayed.retain(|_, relayed| {
            if relayed.request.context != chunk.context {
                return true;
            }
            if chunk.refusal_hint != 0 {
                self.send(&probe_reply(&relayed.request, chunk.refusal_hint));
                return true;
            }
            if chunk.refuses {
                relayed.refused_by.insert(chunk.sender());
                return true;
            }

            hooks::reached("raft.part_spliced");
            self.send(&chunk_for(&relayed.request, chunk.data.clone()));
            false
        });
        true
    }
}
