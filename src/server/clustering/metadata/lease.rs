//! [`Lease`]: the period during which a node knows that its users, functions and shared settings are current.
//!
//! These are stored in the cluster metadata, and a node could serve its slots from a stale copy. Each node therefore
//! asks the meta group leader for the latest revision twice a second. Once it has that revision, it holds a lease for
//! [`LEASE_DURATION`], measured from the request. Without a lease, client requests wait and are eventually rejected.
//!
//! **Invariant:** once a change is acknowledged, each node has it or holds no lease. The leader delays its reply until
//! every node has reported the revision, or its lease has run out. A new leader assumes that all nodes got a lease when
//! its term began. **Tripped by** `cluster_serves_without_lease` and `cluster_acknowledged_before_leases`.
//!
//! If the direct link is down, a third node relays the requests. Metadata can be fetched from any node with a newer
//! revision.
//!
//! **Limits:** the monotonic clock rates of any two nodes must differ by less than a tenth. A leader running an earlier
//! release grants leases but does not wait for them.
//!
//! Source: Gray and Cheriton, "Leases: An Efficient Fault-Tolerant Mechanism for Distributed File Cache Consistency".

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clustering::node::Cluster;
use crate::clustering::view::LeaseState;
use aidb_consensus::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_consensus::cluster::metadata::{ClusterMetadata, LeaseEvent, stored};
use aidb_consensus::membership::changes::Unchanged;
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::tasks::{Changes, sleep, timeout};
use aidb_engine::base::coding::{get_u64, put_u64};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::planted;
use aidb_env::{Env, Mono, NodeId};
use aidb_env::{Mutex, hooks};

/// How long a lease lasts. This is long enough to ride out a meta group election.
const LEASE_DURATION: Duration = Duration::from_secs(4);
/// How long the leader assumes that a lease lasts, allowing for a faster clock.
const GRANT_DURATION: Duration = Duration::from_millis(4400);
/// How often the lease is renewed, and how soon a failed renewal is retried.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long clients wait for a lease while the node is connected to a majority, and how long otherwise.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_TIMEOUT_WITHOUT_QUORUM: Duration = Duration::from_secs(2);

/// This node's lease, and the leases it has granted as leader.
#[derive(Default)]
pub(crate) struct Lease {
    /// When the lease expires, in monotonic nanoseconds.
    until: AtomicU64,
    /// When clients started waiting for a renewal.
    waiting_since: Mutex<Option<Mono>>,
    /// Notified whenever the lease is renewed.
    changes: Changes,
    grants: Mutex<Grants>,
}

#[derive(Default)]
struct Grants {
    /// The latest term in which this node led the meta group, and when it first observed that term.
    term: (LeaderTerm, Mono),
    /// When each node's latest request arrived, and the revision that it reported.
    requests: SortedMap<NodeId, (Mono, u64)>,
}

impl Grants {
    /// Returns an upper bound on when any previous leader last granted a lease.
    fn since(&mut self, lead: LeaderTerm) -> Mono {
        if self.term.0 < lead {
            self.term = (lead, Env::current().now());
        }
        self.term.1
    }
}

impl Cluster {
    /// Returns whether this node can currently rely on its users, functions and shared settings.
    pub(crate) fn lease_state(&self) -> LeaseState {
        let now = Env::current().now();
        planted!("cluster_serves_without_lease" => return LeaseState::Held);
        if now.0 < self.lease.until.load(Ordering::Acquire) {
            return LeaseState::Held;
        }
        if self.links.cluster() == 0 && !self.node.has_begun(self.meta_group()) {
            // No metadata exists until all initial members have started the meta group.
            return LeaseState::Held;
        }
        let wait_limit = if self.has_majority() { WAIT_TIMEOUT } else { WAIT_TIMEOUT_WITHOUT_QUORUM };
        let waiting_since = *self.lease.waiting_since.lock().get_or_insert(now);
        if now.since(waiting_since) < wait_limit { LeaseState::Awaited } else { LeaseState::Missing }
    }

    /// Waits until this node holds a lease or the client timeout expires.
    pub(crate) async fn wait_for_lease(&self) {
        let is_over = || self.lease_state() != LeaseState::Awaited;
        while timeout(RENEW_INTERVAL / 5, self.lease.changes.until(is_over)).await.is_err() {}
    }

    /// Renews this node's lease in a loop.
    pub(crate) async fn keep_lease(self: Arc<Self>) {
        let mut connection = None;
        let mut had_majority = false;
        loop {
            if !std::mem::replace(&mut had_majority, self.has_majority()) && had_majority {
                *self.lease.waiting_since.lock() = None;
            }

            // The client timeout starts when the lease expires, not when the first client arrives.
            self.lease_state();
            let requested_at = Env::current().now();
            let next_hop = self.way_to_meta_leader();
            let mut request = Vec::new();
            for number in &[self.number.0, self.known_revision()] {
                put_u64(&mut request, *number);
            }

            let asked =
                async { self.ask_once(next_hop?, RequestKind::Lease, &request, &mut connection, &mut false).await };
            let outcome = tokio::select! {
                biased;
                () = self.changes.until(|| self.way_to_meta_leader() != next_hop) => None,
                outcome = timeout(LEASE_DURATION, asked) => outcome.ok().flatten(),
            };
            let revision = if let Some(Outcome::Done(reply)) = outcome { get_u64(&reply, 0) } else { None };
            let has_latest = async |revision| {
                timeout(LEASE_DURATION, self.adoptions.until(|| self.known_revision() >= revision)).await
            };

            match revision {
                Some(revision) if has_latest(revision).await.is_ok() => {
                    self.lease.until.store(requested_at.after(LEASE_DURATION).0, Ordering::Release);
                    hooks::observe(&LeaseEvent::Renewed(requested_at.after(LEASE_DURATION)));
                    *self.lease.waiting_since.lock() = None;
                    self.lease.changes.notify();
                    sleep(RENEW_INTERVAL.saturating_sub(Env::current().now().since(requested_at))).await;
                }
                _ => sleep(if next_hop.is_some() { RETRY_DELAY } else { 2 * RETRY_DELAY }).await,
            }
        }
    }

    /// Grants a lease, if this node leads the meta group. Returns the revision that the other node must have.
    pub(crate) async fn grant_lease(&self, request: &[u8]) -> Result<u64, Unchanged> {
        let (node, revision) = get_u64(request, 0).zip(get_u64(request, 8)).ok_or_else(Unchanged::not_understood)?;
        let group = self.meta_group();
        let (lead, _pin) = self.node.pin_lead(group).ok_or(Unchanged::NotLeader)?;
        {
            // Record the grant before reading the revision, so that a concurrent change waits for this lease.
            let mut grants = self.lease.grants.lock();
            grants.since(lead);
            grants.requests.insert(NodeId(node), (Env::current().now(), revision));
        }
        let metadata = stored::read(&**self.node.store(group)).ok().flatten().ok_or(Unchanged::NotLeader)?;
        let is_confirmed = self.is_confirmed(group, lead).await;
        is_confirmed.then_some(metadata.revision).ok_or(Unchanged::NotLeader)
    }

    /// Waits until no node holds a lease on a revision older than `metadata`, which was committed in term `lead`.
    pub(crate) async fn wait_for_stale_leases(&self, metadata: &ClusterMetadata, lead: LeaderTerm) {
        planted!("cluster_acknowledged_before_leases" => return);
        let committed_at = Env::current().now();
        let since = self.lease.grants.lock().since(lead);
        loop {
            let requests = self.lease.grants.lock().requests.clone();
            let may_hold = |node: &NodeId| {
                let (asked_at, revision) = requests.get(node).copied().unwrap_or_default();
                let reported = match *node == self.number {
                    true => self.known_revision(),
                    false => self.links.status(*node).map_or(0, |status| status.roster),
                };
                let granted_at = asked_at.max(since).min(committed_at);
                revision.max(reported) < metadata.revision && Env::current().now().since(granted_at) < GRANT_DURATION
            };

            // A removed node may not know about its removal yet.
            let is_recent_member = |node: &&NodeId| {
                metadata.has(**node) || requests.contains_key(node) || self.was_recently_removed(metadata, **node)
            };
            if !metadata.nodes.keys().filter(is_recent_member).any(may_hold) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn was_recently_removed(&self, metadata: &ClusterMetadata, node: NodeId) -> bool {
        u128::from(self.now_ms().saturating_sub(metadata.nodes[&node].since_ms)) < 4 * GRANT_DURATION.as_millis()
    }
}
