//! Shard channels in a cluster with several groups.
//!
//! As in Redis Cluster, `SPUBLISH` reaches every replica of the channel's slot. A subscription therefore survives a
//! leader change, and ends only when its node no longer receives the slot's messages.

use super::Cluster;
use crate::clients::call;
use crate::clients::pubsub::ChannelKind;
use aidb_redis::command::slot::{part_of, slot};

impl Cluster {
    /// Sends a message to the other replicas of the channel's slot.
    pub(super) fn spread_to_shard(&self, channel: &[u8], text: &[u8]) {
        let members = self.node.members(part_of(slot(channel), self.groups()));
        self.links.spread_to_shard(|node| members.all().any(|replica| replica.node() == node), channel, text);
    }

    /// Returns whether the channel has a leader whose messages do not reach this node.
    pub(crate) fn misses_shard_messages(&self, channel: &[u8]) -> bool {
        let group = part_of(slot(channel), self.groups());
        let Some(leader) = self.leader(group).filter(|leader| *leader != self.number) else { return false };
        !self.has_replica(group) || !self.links.is_up(leader)
    }

    /// Makes the sessions with shard subscriptions check whether they can keep them.
    pub(super) fn review_shard_subscriptions(&self) {
        if self.has_one_group() || !self.parts.notifier.pubsub.has_subscribers(ChannelKind::Shard) {
            return;
        }
        for client in self.parts.clients.all() {
            if client.notes(|notes| notes.subscriptions[ChannelKind::Shard as usize] > 0) {
                client.call(call::SHARD);
            }
        }
    }

    /// Reviews the subscriptions while a link is broken, because no event signals that it has stayed down.
    pub(super) fn tick_shard_subscriptions(&self) {
        let is_cut_off = self.links.members().others().any(|node| self.links.is_behind_broken_link(node));
        if is_cut_off {
            self.review_shard_subscriptions();
        }
    }
}
