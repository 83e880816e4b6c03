//! Implements the node's [`Service`] trait for the server.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::Cluster;
use super::lifecycle::settings::passwords_of;
use super::metadata::shared::{LEADER_ZONE, SETTINGS};
use super::view::LeaseState;
use crate::clients::pubsub::ChannelKind;
use crate::error::ServerError;
use crate::resume::format::{LIBRARY_POSITION, NodeNotice, SHARED_LINK};
use aidb_consensus::cluster::frames::format::{FrameKind, PassedClient, Status, decode_ask};
use aidb_consensus::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_consensus::cluster::metadata::ClusterMetadata;
use aidb_consensus::membership::bus::ServeClient;
use aidb_consensus::membership::bus::passwords::Passwords;
use aidb_consensus::membership::changes::Unchanged;
use aidb_consensus::membership::{NodeSettings, Program, Reply, Service};
use aidb_consensus::runtime::tasks::Instant;
use aidb_env::NodeId;
use aidb_redis::command::store::Store;

impl Service for Cluster {
    fn settings(&self) -> Arc<dyn NodeSettings> {
        self.parts.settings.get()
    }

    fn first_settings(&self, metadata: &mut ClusterMetadata, store: &dyn Store) -> Result<(), ServerError> {
        let config = self.parts.settings.get();
        for common in SETTINGS.into_iter().chain(config.has(LEADER_ZONE).then_some(LEADER_ZONE)) {
            if config.has(common) || !metadata.settings.contains_key(common.name) {
                metadata.set(common.name, Some(&config.get(common)));
            }
        }
        Cluster::restore_origin(metadata, store)?;
        self.restore_users(metadata, store)
    }

    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool {
        let asked = if kind == FrameKind::Ask { decode_ask(body) } else { None };
        let Some(notice) = asked.and_then(|(_, what, data)| NodeNotice::decode(what, data)) else {
            return false;
        };
        if let Some(events) = self.events() {
            events.receive_notice(from, notice);
        }
        true
    }

    fn changed(&self) {
        self.notify_clients();
    }

    fn adopted(&self) {
        self.review_shard_subscriptions();
    }

    fn tick(&self) {
        *self.checksums.lock() = self.setting_checksums();
        self.tick_shard_subscriptions();
    }

    fn status(&self) -> Status {
        let mut settings = self.checksums.lock().clone();
        // The previous release uses these mechanisms only with nodes that list them.
        let offers = [SHARED_LINK, LIBRARY_POSITION, Program::Server.newest_offer()];
        settings.extend(offers.map(|offer| (offer.to_owned(), 0)));
        Status { settings, ..self.announced(&self.parts.settings.get()) }
    }

    fn adopt(
        &self,
        before: Option<&ClusterMetadata>,
        metadata: &ClusterMetadata,
        data: &dyn Store,
    ) -> aidb_engine::Result<()> {
        self.apply_shared(before, metadata, data)
    }

    fn passwords(&self) -> Passwords {
        passwords_of(self.parts.users.commands, &self.parts.users.all())
    }

    fn may_admit(&self) -> bool {
        self.lease_state() == LeaseState::Held
    }

    fn carry_out<'a>(&'a self, kind: RequestKind, data: &'a [u8], asked: Instant) -> Reply<'a, Result<u64, Unchanged>> {
        match kind {
            RequestKind::Lease => Box::pin(self.grant_lease(data)),
            _ => Box::pin(self.change_shared(kind, data, asked)),
        }
    }

    fn serve_backup<'a>(&'a self, kind: RequestKind, data: &'a [u8], to: mpsc::Sender<Outcome>) -> Reply<'a, bool> {
        Box::pin(async move {
            if kind == RequestKind::Keys {
                self.send_keys(data, to).await;
                return true;
            }
            let Some(outcome) = self.answer_step(data).await else { return false };
            to.send(outcome).await.is_ok()
        })
    }

    fn receive_published(&self, channel: &[u8], message: &[u8]) {
        self.parts.notifier.pubsub.publish(ChannelKind::Channel, channel, message);
    }

    fn receive_shard_published(&self, channel: &[u8], message: &[u8]) {
        self.parts.notifier.pubsub.publish(ChannelKind::Shard, channel, message);
    }

    fn admit_client(&self, from: NodeId, client: PassedClient) -> Option<ServeClient> {
        self.events()?.admit_client(from, client)
    }
}
