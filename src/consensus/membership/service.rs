//! [`Service`]: the callbacks through which a [`Membership`](super::Membership) calls the node's application.

use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::NodeSettings;
use super::bus::ServeClient;
use super::bus::passwords::Passwords;
use super::changes::Unchanged;
use crate::cluster::frames::format::{FrameKind, PassedClient, Status};
use crate::cluster::frames::request::format::{Outcome, RequestKind};
use crate::cluster::metadata::ClusterMetadata;
use crate::runtime::tasks::Instant;
use aidb_engine::store::Store;
use aidb_env::NodeId;

/// A future that resolves to a request's result.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The application running on a node. The defaults suit one that has no clients and stores nothing in the metadata.
pub trait Service: Send + Sync {
    /// Returns the current settings.
    fn settings(&self) -> Arc<dyn NodeSettings>;

    /// Adds the application's settings to a cluster's initial metadata.
    ///
    /// # Errors
    /// The `store` of the meta group cannot be read.
    fn first_settings(&self, metadata: &mut ClusterMetadata, store: &dyn Store) -> Result<(), super::Failure>;

    /// Handles an ASK or TOLD frame from another node. Returns false if it is not understood.
    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool;

    /// Handles a change of leaders or connections.
    fn changed(&self) {}

    /// Called once per second for periodic work.
    fn tick(&self) {}

    /// Returns the application's part of the status report: addresses and settings.
    fn status(&self) -> Status {
        Status::default()
    }

    /// Applies the application's part of `metadata`, which is stored in `data`. Blocks on disk I/O.
    fn adopt(
        &self,
        _before: Option<&ClusterMetadata>,
        _metadata: &ClusterMetadata,
        _data: &dyn Store,
    ) -> aidb_engine::Result<()> {
        Ok(())
    }

    /// Called after new metadata has taken effect.
    fn adopted(&self) {}

    /// Returns the passwords that admit a node.
    fn passwords(&self) -> Passwords {
        Passwords::default()
    }

    /// Returns whether those passwords are known to be the latest.
    fn may_admit(&self) -> bool {
        true
    }

    /// Executes a request other than a membership change, if this node leads the meta group. Returns the resulting
    /// metadata revision.
    fn carry_out<'a>(&'a self, _: RequestKind, _data: &'a [u8], _asked: Instant) -> Reply<'a, Result<u64, Unchanged>> {
        Box::pin(async { Err(Unchanged::not_understood()) })
    }

    /// Answers a request for a backup. Returns false if this node has no answer.
    fn serve_backup<'a>(&'a self, _: RequestKind, _data: &'a [u8], _to: mpsc::Sender<Outcome>) -> Reply<'a, bool> {
        Box::pin(async { false })
    }

    /// Delivers a published message to local subscribers.
    fn receive_published(&self, _channel: &[u8], _message: &[u8]) {}

    /// Passes a shard channel's message to the subscribers on this node.
    fn receive_shard_published(&self, _channel: &[u8], _message: &[u8]) {}

    /// Returns a handler for a client forwarded by a peer, or `None` if this node cannot serve it.
    fn admit_client(&self, _from: NodeId, _client: PassedClient) -> Option<ServeClient> {
        None
    }
}
