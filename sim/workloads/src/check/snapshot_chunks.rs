//! [`ChunkRequests`]: checks the order in which a process requests snapshot chunks.
//!
//! A replica must store only the chunk it requested last. Accepting a delayed chunk from another snapshot would mix two
//! states, but few runs produce one. Duplicate chunks are common, however, and a replica that accepts one goes on to
//! request a chunk it has already stored, which is what this checker detects.

use aidb_consensus::raft::GroupId;
use aidb_consensus::raft::wire::format::{Message, MessageKind};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Checks that a process never requests a snapshot chunk it has already stored.
#[derive(Default)]
pub(crate) struct ChunkRequests {
    /// For each group, the start positions of the chunks requested from its latest snapshot, in request order.
    requested: BTreeMap<GroupId, Vec<Bytes>>,
    /// Indexes of the snapshots that the process has offered. It may forward requests for them in any order.
    offered: BTreeSet<(GroupId, u64)>,
}

impl ChunkRequests {
    /// Checks an outgoing message.
    pub(crate) fn sends(&mut self, group: GroupId, message: &Message) -> Result<(), String> {
        if message.kind == MessageKind::InstallSnapshot {
            self.offered.insert((group, message.index));
        }
        if message.kind != MessageKind::FetchSnapshot || self.offered.contains(&(group, message.index)) {
            return Ok(());
        }

        // Every transfer starts from an empty position, including a retry after an error.
        let requested = self.requested.entry(group).or_default();
        if message.context.is_empty() {
            requested.clear();
        }

        // Retrying the latest request is allowed, because its reply may have been lost.
        if requested.last() == Some(&message.context) {
            return Ok(());
        }
        if requested.contains(&message.context) {
            let index = message.index;
            return Err(format!(
                "a replica requested a snapshot chunk that it already stored; group {}, snapshot {index}",
                group.0
            ));
        }

        requested.push(message.context.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb::env::NodeId;

    fn request(position: &'static str) -> Message {
        Message { context: position.into(), ..Message::new(MessageKind::FetchSnapshot, NodeId(2), NodeId(1), 1) }
    }

    #[test]
    fn a_transfer_may_repeat_its_last_request_or_restart() {
        let mut requests = ChunkRequests::default();
        for position in ["", "a", "a", "b", "", "a", "b"] {
            requests.sends(GroupId(1), &request(position)).unwrap();
        }
        assert!(requests.sends(GroupId(1), &request("a")).is_err());
    }
}
