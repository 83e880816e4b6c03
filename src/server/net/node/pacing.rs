//! [`Pacing`]: keeps a failover with thousands of connections from starving the tasks that carry Raft's heartbeats.
//!
//! Those tasks share the runtime's queue with all clients, so no event may wake every connection at once. Connections
//! wait at a *gate* instead, which one task watches and then opens for a small group at a time. While there is no leader,
//! only one connection (the *scout*) keeps looking for one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::clients::WAKE_GROUP;
use crate::clustering::Cluster;
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::sleep;
use aidb_env::Mutex;
use aidb_env::NodeId;

/// Maximum number of resuming sessions that wait for a confirmation together, since its arrival wakes them all.
const CONFIRMING_MAX: usize = 256;

/// A change in the cluster that many connections wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterChange {
    LeadEnds(LeaderTerm),
    CutOff(NodeId),
    LeaderOtherThan(Option<NodeId>),
}

impl ClusterChange {
    fn has_happened(self, cluster: &Cluster) -> bool {
        match self {
            ClusterChange::LeadEnds(lead) => !cluster.holds(0, lead),
            ClusterChange::CutOff(node) => !cluster.links.is_up(node),
            ClusterChange::LeaderOtherThan(known) => cluster.reached_leader(0).is_some_and(|now| Some(now) != known),
        }
    }
}

#[derive(Clone)]
struct WakeGate(Arc<Semaphore>);

impl WakeGate {
    fn new() -> WakeGate {
        WakeGate(Arc::new(Semaphore::new(0)))
    }

    async fn pass(&self) {
        if let Ok(permit) = self.0.acquire().await {
            permit.forget();
        }
    }

    async fn open(self) {
        while self.0.available_permits() == 0 {
            self.0.add_permits(WAKE_GROUP);
            Runtime::yield_now().await;
        }
        self.0.close();
    }
}

/// Coordinates the forwarded connections on this node, and their sessions.
pub(super) struct Pacing {
    gates: Arc<Mutex<Vec<(ClusterChange, WakeGate)>>>,
    scout: Semaphore,
    leader_found: Mutex<WakeGate>,
    pub(super) confirming: Semaphore,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing {
            gates: Arc::default(),
            scout: Semaphore::new(1),
            leader_found: Mutex::new(WakeGate::new()),
            confirming: Semaphore::new(CONFIRMING_MAX),
        }
    }
}

impl Pacing {
    /// Completes when `change` has happened and it is the caller's turn.
    pub(super) async fn wait_for(&self, cluster: &Arc<Cluster>, change: ClusterChange) {
        if !change.has_happened(cluster) {
            self.gate_for(cluster, change).pass().await;
        }
    }

    fn gate_for(&self, cluster: &Arc<Cluster>, change: ClusterChange) -> WakeGate {
        let mut gates = self.gates.lock();
        if let Some((_, gate)) = gates.iter().find(|(awaited, _)| *awaited == change) {
            return gate.clone();
        }
        let gate = WakeGate::new();
        gates.push((change, gate.clone()));

        let watched = cluster.clone();
        let listed = self.gates.clone();
        let opened = gate.clone();
        cluster.links.spawn("gate", async move {
            watched.changes.until(|| change.has_happened(&watched)).await;
            listed.lock().retain(|(awaited, _)| *awaited != change);
            opened.open().await;
        });
        gate
    }

    /// Waits until another attempt to reach the leader is worthwhile. If the caller becomes the `scout`, that is after
    /// each `pause`.
    pub(super) async fn before_retry<'p>(&'p self, scout: &mut Option<SemaphorePermit<'p>>, pause: Duration) {
        if scout.is_some() {
            return sleep(pause).await;
        }
        let leader_found = self.leader_found.lock().clone();
        tokio::select! {
            biased;
            () = leader_found.pass() => {}
            permit = self.scout.acquire() => *scout = permit.ok(),
        }
    }

    /// Lets the connections that are waiting for the scout try again.
    pub(super) fn report_leader(&self) {
        let gate = std::mem::replace(&mut *self.leader_found.lock(), WakeGate::new());
        if Arc::strong_count(&gate.0) > 1 {
            Runtime::spawn("gate", gate.open());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_groups() {
        for connections in [10, 300, 10_000] {
            let shared = Arc::new((WakeGate::new(), AtomicUsize::new(0)));
            for shared in std::iter::repeat_n(shared.clone(), connections) {
                Runtime::spawn("client", async move {
                    shared.0.pass().await;
                    shared.1.fetch_add(1, SeqCst);
                });
            }
            Runtime::spawn("gate", shared.0.clone().open());

            let heartbeats = async move {
                while shared.1.load(SeqCst) < connections {
                    let before = shared.1.load(SeqCst);
                    Runtime::yield_now().await;
                    assert!(shared.1.load(SeqCst) - before <= 4 * WAKE_GROUP);
                }
            };
            tokio::spawn(heartbeats).await.unwrap();
        }
    }
}
