//! [`Publisher`]: passes messages and keyspace events to subscribers, replicas and other nodes, once their writes are committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::{Change, Plan};
use crate::env::Env;
use crate::planted;
use crate::server::clients::notify::Notifier;
use crate::server::clients::pubsub::{ChannelKind, Message, Withheld};
use crate::server::cluster::Cluster;
use crate::server::host::HostEnv;
use crate::server::storage::backend::Backend;
use crate::server::storage::syncer::Syncer;

/// Publishes for a server; see the module.
pub(crate) struct Publisher {
    pub(crate) notifier: Notifier,
    pub(crate) backend: Arc<Backend>,
    pub(crate) syncer: Arc<Syncer>,
    pub(crate) cluster: Option<Arc<Cluster>>,
}

impl Publisher {
    /// Publishes a message, at replicas and other nodes too; returns the number of subscribers on this node.
    pub(crate) fn publish(&self, kind: ChannelKind, channel: &[u8], text: &[u8]) -> usize {
        if let Some(cluster) = self.cluster.as_ref().filter(|_| kind == ChannelKind::Channel) {
            cluster.spread(channel, text);
        }
        let command: &[u8] = if kind == ChannelKind::Shard { b"SPUBLISH" } else { b"PUBLISH" };
        if let Err(error) = self.backend.databases().tell(&[command, channel, text]) {
            self.backend.write_failed(&error);
        }
        self.sync_for_replicas();
        self.notifier.pubsub.publish(kind, channel, text)
    }

    /// Requests a sync if replicas wait for one. Under `appendfsync always` only the writes of clients sync by themselves, and `PING`,
    /// messages and expiries would stay behind.
    pub(crate) fn sync_for_replicas(&self) {
        planted!(HostEnv, "server_stream_unsynced" => return);
        if self.notifier.settings.syncs_always() && self.backend.databases().stream().awaits_sync() {
            self.syncer.tick();
        }
    }

    /// Announces the changes of a batch of client `author`: to clients that track its keys, and as keyspace events. Must be called under
    /// the batch's locks, so that the events of two writers of a key come in the order of their writes.
    pub(crate) fn announce(&self, plan: &Plan, author: u64) {
        let Notifier { pubsub, tracking, .. } = &self.notifier;
        tracking.committed(plan, author);
        if self.cluster.is_none() {
            for message in plan.messages() {
                self.publish(ChannelKind::of(message), &message.channel, &message.text);
            }
            self.notifier.events_of(plan, &mut |channel, text| _ = pubsub.publish(ChannelKind::Channel, channel, text));
        }
    }

    /// In a cluster, keeps the messages of a batch of `group` in `withheld`: the batch is not committed yet.
    pub(crate) fn withhold(&self, plan: &Plan, group: usize, withheld: &mut Withheld) {
        if self.cluster.is_some() {
            withheld.messages(group, plan.messages().iter().cloned().map(Message::from));
            self.notifier.events_of(plan, &mut |channel, text| withheld.event(group, channel, text));
        }
    }

    /// Publishes withheld messages, except for those of the `lost` groups. Events go to all nodes if `cluster-keyspace-events` says so.
    pub(crate) fn release(&self, withheld: &mut Withheld, lost: &[usize]) {
        for (is_event, Message { kind, channel, text }) in withheld.take(lost) {
            if !is_event {
                self.publish(kind, &channel, &text);
                continue;
            }
            if let Some(cluster) = self.cluster.as_ref().filter(|_| self.notifier.settings.spreads_events()) {
                cluster.spread(&channel, &text);
            }
            self.notifier.pubsub.publish(kind, &channel, &text);
        }
    }

    /// Runs `work`, and announces the changes that it reports, such as expiries. In a cluster it blocks until those are committed.
    pub(crate) fn announcing<R>(&self, work: impl FnOnce(&mut dyn FnMut(&Change<'_>)) -> R) -> R {
        let Some(cluster) = &self.cluster else { return work(&mut |change| self.notifier.changed(change)) };
        let (mut leads, mut withheld) = (cluster.leads(), Withheld::default());
        let done = work(&mut |change| {
            let group = self.backend.group_of(change.key);
            self.notifier.changed_later(change, &mut |channel, text| withheld.event(group, channel, text));
        });
        let concerned: BTreeSet<usize> = withheld.groups().collect();
        if !concerned.is_empty() {
            leads.retain(|(group, _)| concerned.contains(group));
            let mut lost = cluster.confirm_blocking(leads.clone());
            lost.extend(concerned.into_iter().filter(|group| leads.iter().all(|(led, _)| led != group)));
            self.release(&mut withheld, &lost);
        }
        done
    }
}
