//! Replicates an external master into a cluster. Each node ingests the slot groups that it leads.
//!
//! ```text
//! REPLICAOF at any node -> an order in the metadata -> each leader writes it into its groups -> links for those groups
//! ```
//!
//! An *order* is a numbered `REPLICAOF` request. Each group stores the order and its replication offset with its data,
//! so the next leader can resume. A node that gains groups opens another link, so that their full resync does not stall
//! the other groups. Links are merged once they have caught up.
//!
//! When the [guard](super::guard) refuses a replaced master for any group, the number of that group's order is recorded
//! in the metadata, and no group accepts a full resync until the next order. Each leader also writes a *fence* into its
//! groups: the same order with the next number. That ends the links of the refused order, and grants no consent.
//! The refusal has its own setting so that it cannot overwrite a concurrent order.
//!
//! **Invariants**
//! - One link at a time writes to a group: each link begins a new replication *term* in its databases, which then
//!   reject writes from earlier links.
//! - A group never returns to an earlier order, also under a leader whose metadata is behind.
//!
//! **Checked by** `the_latest_directive_wins`, `load_writes_nothing_for_a_later_leader`,
//! `one_refusal_protects_every_group` and `redis_migrates_into_a_sharded_cluster_while_a_leader_dies`.
//!
//! **Limits:** orders are numbered by the nodes' clocks. If two are issued at the same instant, groups may follow
//! different ones until the next order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::link::keep_link;
use super::state::log_master;
use super::status::{LinkMember, LinkState, LinkStatus};
use crate::clustering::Cluster;
use crate::config::value::{Master, SettingValue};
use crate::error::{ReplyError, ServerError, failure};
use crate::replication::Replication;
use aidb_consensus::runtime::tasks::{Task, sleep, unblock};
use aidb_engine::base::ErrorKind;
use aidb_env::Mono;

/// The metadata setting that stores the `REPLICAOF` order: its number, followed by the master's host and port, if any.
const SETTING: &str = "replicaof";
/// The metadata setting that stores the number of the last order under which a group has refused the master.
const REFUSED_SETTING: &str = "replicaof-refused";
/// The intervals for checking group leadership, with and without a master.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_IDLE: Duration = Duration::from_millis(50);
/// How long the set of unlinked groups must be stable before a link opens, since elections finish one by one.
const SETTLE_DELAY: Duration = Duration::from_millis(100);
/// Maximum unapplied bytes per link for links to merge. The master's backlog must cover this much.
const MERGE_BYTES_MAX: u64 = 64 << 10;

/// The number of an order under which a group has refused the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RefusedOrder(pub(super) u64);

impl RefusedOrder {
    fn parse(text: &str) -> Option<RefusedOrder> {
        text.parse().ok().map(RefusedOrder)
    }

    /// Returns the cluster's last refusal. Fails if this node's metadata may be stale.
    pub(super) fn read(cluster: &Cluster) -> Result<Option<RefusedOrder>, ServerError> {
        let Some(text) = cluster.shared_setting(REFUSED_SETTING)? else { return Ok(None) };
        RefusedOrder::parse(&text).map(Some).ok_or_else(|| failure!("the cluster's {REFUSED_SETTING} is malformed"))
    }

    /// Returns the order number of the refusal's fence.
    fn fence(self) -> u64 {
        self.0.saturating_add(1)
    }

    /// Returns whether the refusal binds a group whose last order is `number`.
    pub(super) fn covers(self, number: u64) -> bool {
        number <= self.fence()
    }
}

/// A replication link whose task is aborted on drop.
struct RunningLink {
    status: Arc<LinkStatus>,
    task: Task,
}

impl Drop for RunningLink {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// This node's replication links.
#[derive(Default)]
struct GroupLinks {
    links: Vec<RunningLink>,
    /// The groups waiting for a link, and when that set last changed.
    waiting: (Vec<LinkMember>, Mono),
}

/// Maintains links for the groups that this node leads, until the server stops.
pub(super) async fn run(replication: Arc<Replication>, cluster: Arc<Cluster>) {
    let mut links = GroupLinks::default();
    loop {
        let (number, master) = replication.replica.current();
        let interval = if master.is_some() { CHECK_INTERVAL } else { CHECK_INTERVAL_IDLE };
        if number > 0 {
            let replication = replication.clone();
            let cluster = cluster.clone();
            let reconcile = move || {
                links.reconcile(&replication, &cluster, number, master);
                links
            };
            let Ok(reconciled) = unblock("follow", reconcile).await else { return };
            links = reconciled;
        }

        tokio::select! {
            biased;
            () = replication.stopping.wait() => return,
            () = replication.replica.term_over(number) => {}
            () = sleep(interval), if number > 0 => {}
        }
    }
}

impl GroupLinks {
    /// Opens, merges and closes links to match order `number` and the groups that this node leads.
    fn reconcile(&mut self, replication: &Arc<Replication>, cluster: &Cluster, number: u64, master: Option<Master>) {
        let (accepted, is_complete) = replication.obey(cluster, number, master.as_ref());
        let Some(master) = master else { return self.links.clear() };
        let now = replication.env.now();
        self.links.retain(|link| {
            let members = link.status.members.lock().clone();
            let is_stale = |member: &&LinkMember| replication.backend.groups()[member.group].term() != member.term;
            let stale: Vec<&LinkMember> = members.iter().filter(is_stale).collect();
            let mut members = link.status.members.lock();
            members.retain(|member| !stale.contains(&member));
            !members.is_empty()
        });

        let is_caught_up = |link: &RunningLink| {
            let [received, applied] =
                [&link.status.received, &link.status.applied].map(|at| at.load(Ordering::Relaxed));
            link.status.state() == LinkState::Up && received.saturating_sub(applied) <= MERGE_BYTES_MAX
        };
        let should_merge = self.links.len() > 1 && self.links.iter().all(is_caught_up);
        if should_merge {
            self.links.clear();
        }

        let has_link = |member: &LinkMember| self.links.iter().any(|link| link.status.members.lock().contains(member));
        let waiting: Vec<LinkMember> = accepted.into_iter().filter(|member| !has_link(member)).collect();
        if waiting != self.waiting.0 {
            self.waiting = (waiting, now);
        }
        if !self.waiting.0.is_empty() && (should_merge || now.since(self.waiting.1) >= SETTLE_DELAY) {
            let members = std::mem::take(&mut self.waiting.0);
            self.links.push(open(replication, members, master));
        }

        let is_complete = is_complete && self.waiting.0.is_empty() && cluster.leaderless().is_empty();
        if self.links.is_empty() {
            replication.guard.clear_refusal();
        }
        let links = self.links.iter().map(|link| link.status.clone()).collect::<Vec<_>>();
        replication.replica.set_links(number, links, is_complete && !self.links.is_empty(), now);
    }
}

/// Opens a link for `groups`, fencing off their previous links.
fn open(replication: &Arc<Replication>, groups: Vec<LinkMember>, master: Master) -> RunningLink {
    let begin = |LinkMember { group, term }| {
        Some(LinkMember { group, term: replication.backend.groups()[group].next_term(term)? })
    };
    let status = Arc::new(LinkStatus::new(groups.into_iter().filter_map(begin).collect()));
    let replication = replication.clone();
    let task_status = status.clone();
    let task = Task::spawn("link", async move { keep_link(&replication, &task_status, &master).await });
    RunningLink { status, task }
}

impl Replication {
    /// Sets or clears the cluster's master. Blocks until the order commits and all running nodes have applied it.
    ///
    /// # Errors
    /// Returns an error reply if the cluster cannot commit the change.
    pub(crate) fn order(&self, cluster: &Arc<Cluster>, master: Option<&Master>) -> Result<(), ReplyError> {
        let number = cluster.now_ms().max(self.replica.current().0 + 1);
        let order = master.map_or(number.to_string(), |(host, port)| format!("{number} {host} {port}"));
        cluster.share_setting(SETTING, Some(&order))
    }

    /// Records a refusal for all groups, unless its order has been superseded. Blocks until all running nodes know it.
    pub(super) fn share_refusal(&self, refused: RefusedOrder) -> Result<(), ReplyError> {
        match &self.cluster {
            Some(cluster) if self.replica.current().0 == refused.0 => {
                cluster.share_setting(REFUSED_SETTING, Some(&refused.0.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Applies the `REPLICAOF` order in new metadata to the groups that this node leads.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn apply_order(&self, settings: &BTreeMap<String, String>) {
        let (Some(cluster), Some(order)) = (&self.cluster, settings.get(SETTING)) else { return };
        let (number, master) = order.split_once(' ').unwrap_or((order, ""));
        let number = number.parse().unwrap_or(0);
        let master = SettingValue::parse(master).unwrap_or(None);
        let refused = settings.get(REFUSED_SETTING).and_then(|text| RefusedOrder::parse(text));
        let fence = refused.filter(|refused| refused.0 == number).map(RefusedOrder::fence);
        self.guard.fence.fetch_max(fence.unwrap_or(0), Ordering::Relaxed);
        let number = fence.unwrap_or(number);

        let before = self.replica.current().1;
        if self.replica.begin(number, master.clone(), self.env.now()) {
            if master != before {
                log_master(master.as_ref());
            }
            if fence.is_none() {
                self.guard.clear_refusal();
            }
            self.obey(cluster, number, master.as_ref());
        }
    }

    /// Stores an order in the groups that this node leads. Returns the groups that accepted it, and whether all did.
    fn obey(&self, cluster: &Cluster, number: u64, master: Option<&Master>) -> (Vec<LinkMember>, bool) {
        let mut accepted = Vec::new();
        let mut is_complete = true;
        let mut became_replica = false;
        let is_fence = number == self.guard.fence.load(Ordering::Relaxed);
        for (group, databases) in self.backend.groups().iter().enumerate() {
            let Some(lead) = cluster.lead(group) else { continue };
            let term = databases.term();
            let was_replica = databases.follows();
            let withholds_consent = || is_fence || self.replica.is_linked(LinkMember { group, term });
            // Recheck leadership to confirm that it did not change while `term` was being read.
            let result = match cluster.lead(group) == Some(lead) {
                true => databases.obey_order(term, number, master, &withholds_consent),
                false => Ok(None),
            };

            match result {
                Ok(Some(term)) => accepted.push(LinkMember { group, term }),
                Err(error) if *error.kind() != ErrorKind::Closed => {
                    self.backend.write_failed(&error);
                    is_complete = false;
                }
                _ => is_complete = false,
            }
            became_replica |= !was_replica && databases.follows();
        }

        if became_replica {
            self.unblock_writers();
        }
        (accepted, is_complete)
    }
}
