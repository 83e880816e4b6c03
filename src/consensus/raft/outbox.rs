//! [`Outbox`]: the outgoing messages from one pass of the worker loop, batched by destination node.
//!
//! Heartbeats and their replies bypass a backlogged link's queue, so that large entries cannot cause an election.

use super::types::GroupId;
use super::wire::format::{Message, MessageKind, put_message};
use crate::raft::knobs;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Net, NodeId};

pub(super) struct Outbox<'n> {
    net: &'n dyn Net,
    joined: SortedMap<NodeId, Batch>,
}

#[derive(Default)]
struct Batch {
    ordinary: Vec<u8>,
    urgent: Vec<u8>,
    /// Whether the link is backlogged. Looked up lazily on the first heartbeat.
    is_backlogged: Option<bool>,
}

impl Outbox<'_> {
    pub(super) fn new(net: &dyn Net) -> Outbox<'_> {
        Outbox { net, joined: SortedMap::new() }
    }

    pub(super) fn send(&mut self, group: GroupId, message: &Message) {
        let to = message.receiver().node();
        let batch = self.joined.entry(to).or_default();
        if matches!(message.kind, MessageKind::Heartbeat | MessageKind::HeartbeatReply)
            && *batch.is_backlogged.get_or_insert_with(|| self.net.is_backlogged(to))
        {
            return put_message(&mut batch.urgent, group, message);
        }

        let joined = &mut batch.ordinary;
        if knobs::BATCH_BYTES.is_reached(joined.len()) {
            self.net.send(to, std::mem::take(joined).into());
        }
        put_message(joined, group, message);
    }

    pub(super) fn flush(&mut self) {
        for (to, batch) in std::mem::take(&mut self.joined) {
            if !batch.urgent.is_empty() {
                self.net.send_urgent(to, batch.urgent.into());
            }
            if !batch.ordinary.is_empty() {
                self.net.send(to, batch.ordinary.into());
            }
        }
    }
}
