//! [`CommitGate`]: holds back the part of a cluster's snapshot or replication stream that has not committed.
//!
//! A leader appends to the stream when it stages a write. Each replica's sender then requests a confirmation, as a
//! client session does before it replies, so the Raft worker never waits for a replica.
//!
//! Once leadership has moved, the applied data says how much of the stream committed. The sender delivers that much and
//! closes the connection, which leaves the replica at the offset where the next leader's backlog starts.
//!
//! **Invariant:** a replica receives only committed writes. **Tripped by** `server_uncommitted_streamed`.

use std::sync::Arc;
use std::time::Duration;

use crate::clustering::Cluster;
use crate::error::ServerError;
use crate::storage::leadership::LeaderTerm;
use aidb_consensus::runtime::tasks::{sleep, unblock};
use aidb_env::planted;
use aidb_redis::psync::{ReplicationId, Stream};

pub(super) const LEADER_CHANGED: &str = "this node no longer leads the cluster";
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Tracks how much of the stream has committed in one leader term.
#[derive(Clone)]
pub(super) struct CommitGate<'c> {
    cluster: &'c Arc<Cluster>,
    lead: LeaderTerm,
    committed: u64,
}

impl<'c> CommitGate<'c> {
    /// Returns `None` unless this node leads. Call it before reading any data.
    pub(super) fn new(cluster: &'c Arc<Cluster>) -> Option<CommitGate<'c>> {
        Some(CommitGate { cluster, lead: cluster.lead(0)?, committed: 0 })
    }

    pub(super) fn is_leading(&self) -> bool {
        self.cluster.held_lead() == Some(self.lead)
    }

    pub(super) async fn lead_ends(&self) {
        self.cluster.lead_ends(self.lead).await;
    }

    /// Waits for everything written so far to commit. Returns false if the leadership ends first.
    pub(super) async fn confirm(&self) -> bool {
        planted!("server_uncommitted_streamed" => return true);
        while !self.cluster.confirm_writes(&[(0, self.lead)]).await.is_empty() {
            if !self.is_leading() {
                return false;
            }
            // The confirmation has timed out, or the node is about to stop.
            sleep(RETRY_DELAY).await;
        }
        true
    }

    /// Waits for stream `id` to commit up to `offset`. Returns a lower offset if no more of it is known to commit.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub(super) async fn admit(&mut self, stream: &Stream, id: ReplicationId, offset: u64) -> Result<u64, ServerError> {
        if offset > self.committed {
            let written = stream.written().max(offset);
            if self.confirm().await {
                self.committed = written;
            } else {
                let cluster = self.cluster.clone();
                let read = move || aidb_redis::command::db::stored_offset(&*cluster.applied_data(), id);
                self.committed = self.committed.max(unblock("feed", read).await??);
            }
        }
        Ok(offset.min(self.committed))
    }
}
