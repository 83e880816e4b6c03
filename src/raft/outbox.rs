//! [`Outbox`]: a round's outgoing messages, batched by destination node.

use super::types::GroupId;
use super::wire::format::{Message, put_message};
use crate::env::{Net, NodeId};
use std::collections::BTreeMap;

/// Approximate maximum size of a message batch.
const BATCH_BYTES: usize = 1 << 20;

pub(super) struct Outbox<'n> {
    net: &'n dyn Net,
    joined: BTreeMap<NodeId, Vec<u8>>,
}

impl Outbox<'_> {
    pub(super) fn new(net: &dyn Net) -> Outbox<'_> {
        Outbox { net, joined: BTreeMap::new() }
    }

    pub(super) fn send(&mut self, group: GroupId, message: &Message) {
        let to = message.receiver().node();
        let joined = self.joined.entry(to).or_default();
        if joined.len() >= BATCH_BYTES {
            self.net.send(to, std::mem::take(joined).into());
        }
        put_message(joined, group, message);
    }

    pub(super) fn flush(&mut self) {
        for (to, joined) in std::mem::take(&mut self.joined) {
            self.net.send(to, joined.into());
        }
    }
}
