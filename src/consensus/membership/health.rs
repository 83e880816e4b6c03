//! Node health, computed by one task and read by all others. The task does no disk I/O, so it keeps running when the
//! disk hangs.
//!
//! | State | Detected from |
//! |---|---|
//! | stalled | the oldest unfinished Raft iteration, read or probe. **Tripped by** `health_stall_unnoticed` |
//! | damaged | corruption flags in the engine and the log (see `repair`) |
//! | full | the space available to the log |
//! | catching up | the members of its groups, and the applied indexes that their leaders report |
//! | slow | its sync latency compared with the fastest other voter's |
//!
//! **Invariant:** while all nodes are ready, the cluster can lose any one of them and keep serving. **Tripped by**
//! `health_ready_without_copies`.
//!
//! **Invariant:** a write stall on all nodes still leaves one ready for reads. **Tripped by** `health_all_lag_unready`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Membership;
use crate::cluster::frames::gossip::format::Vitals;
use crate::raft::GroupId;
use crate::runtime::tasks::sleep;
use aidb_engine::base::health::{HealthState, NodeHealth, stall};
use aidb_env::planted;
use aidb_env::{Env, Mono, NodeId};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Replication lag thresholds: a node is far behind above the first, and has caught up again below the second.
const FAR_BEHIND: Duration = Duration::from_secs(5);
const CLOSE_BEHIND: Duration = Duration::from_secs(2);
/// Sampling interval for sync latency.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A sample is slow if its mean reaches both this latency and this multiple of another node's.
const SLOW_SYNC: Duration = Duration::from_millis(20);
const SLOW_FACTOR: u32 = 8;
/// Consecutive samples needed to enter or leave the slow state. The state also ends after the idle time without
/// samples.
const SLOW_SAMPLES: u32 = 5;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node avoids leadership after being slow.
const LEADERSHIP_COOLDOWN: Duration = Duration::from_secs(300);

/// Tracks this node's recent sync latency.
#[derive(Default)]
struct SyncWatch {
    /// The total sync count and duration at the last sample, and when it was taken.
    totals: (u64, Duration),
    sampled_at: Mono,
    mean: Duration,
    is_slow: bool,
    /// The number of consecutive samples that contradict `is_slow`.
    streak: u32,
    may_lead_at: Mono,
}

impl SyncWatch {
    /// Takes a sample if one is due. `fastest` is the lowest mean latency among the peers.
    fn sample(&mut self, now: Mono, totals: (u64, Duration), fastest: Option<Duration>) {
        let count = totals.0 - self.totals.0;
        let age = now.since(self.sampled_at);
        if count > 0 && age >= SAMPLE_INTERVAL {
            self.mean = (totals.1 - self.totals.1) / count as u32;
            self.totals = totals;
            self.sampled_at = now;
            let is_slow = fastest.is_some_and(|fastest| self.mean >= SLOW_SYNC.max(fastest * SLOW_FACTOR));
            self.streak = if is_slow == self.is_slow { 0 } else { self.streak + 1 };
            if self.streak == SLOW_SAMPLES {
                self.is_slow = is_slow;
                self.streak = 0;
            }
        } else if age >= IDLE_TIMEOUT {
            self.is_slow = false;
            self.streak = 0;
        }

        if self.is_slow {
            self.may_lead_at = now.after(LEADERSHIP_COOLDOWN);
        }
    }
}

/// State that the health task keeps between checks.
#[derive(Default)]
pub(super) struct HealthWatch {
    syncs: SyncWatch,
    /// A sample of each leader's applied index, kept until this node has reached them all.
    target: Option<(Mono, Vec<u64>)>,
    is_close: bool,
    /// Once complete, the node stays ready while it copies more groups. Otherwise a rebalance would fail every
    /// readiness probe at once.
    was_complete: bool,
}

impl Membership {
    /// Returns the health of this node.
    pub fn own_health(&self) -> NodeHealth {
        self.links.vitals(self.number).unwrap_or_default().health
    }

    /// Returns a reachable node's health.
    pub(super) fn state_of(&self, node: NodeId) -> Option<HealthState> {
        let has_reported = self.answers(node) && (node == self.number || self.links.applied(node).is_some());
        has_reported.then(|| self.links.vitals(node).unwrap_or_default().health.state)
    }

    /// Returns whether this node has caught up in all its groups.
    pub fn has_all_copies(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    /// Returns whether this node has fallen behind but no peer has better data, as in a cluster-wide write stall.
    pub fn lags_with_others(&self) -> bool {
        planted!("health_all_lag_unready" => return false);
        self.has_fallen_behind.load(Ordering::Relaxed) && !self.has_healthy_peer()
    }

    /// Returns whether this node's clients can reach the leader of a single-group cluster, directly or through a relay.
    /// A peer accepts them only once it has connected to this node, which a stale DNS cache can delay.
    pub fn can_forward_clients(&self) -> bool {
        let can_relay = |node| self.links.connects_back(node) && self.links.view_of(node, GroupId::at(0)).is_some();
        match self.reached_leader(0) {
            Some(leader) => leader == self.number || self.links.connects_back(leader),
            None => self.links.members().others().any(can_relay),
        }
    }

    /// Returns whether each group keeps a majority without this node.
    pub fn may_stop(&self) -> bool {
        // When all disks are full, a node has to stop to get a larger one.
        let is_full = self.own_health().state == HealthState::Full;
        let counts = |state: HealthState| state.is_ready() || is_full && state == HealthState::Full;
        (0..self.node.groups()).all(|group| self.has_majority_elsewhere(group, counts))
    }

    /// Returns whether the peers whose state satisfies `counts` form a majority of the group's voters.
    pub(super) fn has_majority_elsewhere(&self, group: usize, counts: impl Fn(HealthState) -> bool) -> bool {
        let voters = match self.reached_leader(group) {
            Some(leader) if leader == self.number => Some(self.own_voters(group)),
            leader => leader
                .and_then(|leader| self.links.view_of(leader, GroupId::at(group)))
                .map(|view| [view.voters, view.former_voters]),
        };
        let is_counted = |node: &&NodeId| **node != self.number && self.state_of(**node).is_some_and(&counts);
        let is_majority = |voters: &[NodeId]| voters.iter().filter(is_counted).count() > voters.len() / 2;
        voters.is_some_and(|[voters, former]| is_majority(&voters) && (former.is_empty() || is_majority(&former)))
    }

    pub(super) async fn watch_health(self: Arc<Self>, mut watch: HealthWatch) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.node.stop_if_poisoned();
            self.check_health(&mut watch);
        }
    }

    pub(super) fn check_health(&self, watch: &mut HealthWatch) {
        let env = Env::current();
        let raft = self.node.raft();
        let members = self.links.members();
        let now = env.now();
        let now_ms = env.wall().0 / 1000;
        self.node.engine().set_has_copies(members.len() > 1);

        // Compare only with voters in the same groups, because other nodes sync far less data.
        let voters: BTreeSet<NodeId> = (0..self.groups()).flat_map(|group| self.own_voters(group)).flatten().collect();
        let others = members.others().filter(|node| voters.contains(node)).filter_map(|node| self.links.vitals(node));
        let fastest =
            others.filter(|other| other.health.state.is_ready() && other.sync_us > 0).map(|other| other.sync_us).min();
        watch.syncs.sample(now, self.node.syncs(), fastest.map(Duration::from_micros));
        let hanging = stall(self.node.engine().device_wait());
        let are_reads_hanging = hanging.is_some();
        planted!("health_hanging_leader_stays" => let are_reads_hanging = false);
        if are_reads_hanging {
            // A bad sector only hangs the reads that touch it, so avoid leading for a while after this read ends.
            watch.syncs.may_lead_at = now.after(LEADERSHIP_COOLDOWN);
        }

        raft.set_slow(now < watch.syncs.may_lead_at, are_reads_hanging);

        let applied: Vec<u64> = (0..self.node.groups()).map(|group| self.node.progress(group).0).collect();
        let leaders: Vec<Option<u64>> = (0..applied.len()).map(|group| self.applied_by_leader(group)).collect();
        let behind = leaders
            .iter()
            .zip(&applied)
            .map(|(leader, own)| leader.unwrap_or(0).saturating_sub(*own))
            .fold(0, u64::saturating_add);
        watch.follow(now, &applied, &leaders);

        let mut catch_up_reason = self.missing_replicas(watch.was_complete);
        let is_behind = catch_up_reason.is_none() && !watch.is_close;
        if is_behind {
            catch_up_reason = Some(match behind {
                _ if leaders.contains(&None) => "it cannot reach a leader".to_owned(),
                0 => "it has not kept up with the leader for long enough yet".to_owned(),
                _ => format!("it was {behind} entries behind at the last check"),
            });
        }
        watch.was_complete |= catch_up_reason.is_none();
        self.has_caught_up.store(catch_up_reason.is_none(), Ordering::Relaxed);
        self.has_fallen_behind.store(is_behind && watch.was_complete, Ordering::Relaxed);
        planted!("health_ready_without_copies" => let catch_up_reason = None);
        let stall = stall(raft.round_age()).or(hanging);
        planted!("health_stall_unnoticed" => let stall = None);

        let mean = watch.syncs.mean;
        let findings = [
            (HealthState::Stalled, stall),
            (HealthState::Damaged, self.damage()),
            (
                HealthState::Full,
                raft.is_full().then(|| "the disk has no space for more log entries: free some space".to_owned()),
            ),
            (HealthState::CatchingUp, catch_up_reason),
            (
                HealthState::Slow,
                watch
                    .syncs
                    .is_slow
                    .then(|| format!("a sync takes {} ms, so leadership moves to faster nodes", mean.as_millis())),
            ),
        ];

        let mut health = self.own_health();
        let is_failing = self.repairs.state.lock().history.is_failing(now_ms);
        health.update(findings, is_failing, now_ms);
        let sync_us = if watch.syncs.totals.0 == 0 { 0 } else { (mean.as_micros() as u64).max(1) };
        self.links.set_vitals(Vitals { health, sync_us, behind, applied });
        if self.needs_repair() {
            self.changes.notify();
        }
    }

    /// Returns the group leader's applied index, or `None` if it is unknown. Returns 0 if this node does not need to
    /// catch up with it.
    fn applied_by_leader(&self, group: usize) -> Option<u64> {
        if !self.node.has_begun(group)
            || !self.node.members(group).votes(self.node.replica(group))
            || !self.has_replica(group)
        {
            return Some(0);
        }

        match self.reached_leader(group)? {
            leader if leader == self.number => Some(0),
            leader => self.links.vitals(leader)?.applied.get(group).copied(),
        }
    }

    /// Describes the replicas that this node should have but lacks.
    fn missing_replicas(&self, was_complete: bool) -> Option<String> {
        let metadata = self.metadata();
        // A node without data replicas is only a learner in the meta group.
        let is_spare = metadata.as_ref().is_some_and(|metadata| {
            !metadata.groups[..self.groups()].iter().any(|placement| placement.is_on(self.number))
        });
        let lacks = |group: &usize| {
            let is_placed = metadata.as_ref().is_none_or(|metadata| metadata.groups[*group].is_on(self.number));
            let votes = || {
                let members = self.node.members(*group);
                let own = self.node.replica(*group);
                let has_role = members.votes(own) || is_spare && members.contains(own);
                has_role && !members.is_joint() && !self.node.is_recovering(*group)
            };
            is_placed
                && self.node.has_begun(*group)
                && (self.node.raft().lacks_data_of(GroupId::at(*group)) || !was_complete && !votes())
        };
        let lacking = (0..self.node.groups()).filter(lacks).count();
        if lacking > 0 {
            let received = self.node.raft().received_bytes() >> 20;
            let progress = if received > 0 { format!(", with {received} MiB received") } else { String::new() };
            return Some(format!("{lacking} of its Raft replicas are not ready yet{progress}"));
        }

        // The planner assigns groups to a new node a few at a time, and an unresponsive node may block it indefinitely.
        let awaits_plan = !was_complete
            && metadata.map_or(self.links.cluster() != 0, |metadata| {
                let has_joined = self.number.0 > self.links.members().founder_count() as u64;
                let may_get_more = metadata.copies_to_come() > 0 || metadata.staying().all(|node| self.answers(node));
                has_joined && self.is_changing(&metadata) && may_get_more
            });
        awaits_plan.then(|| "it is waiting for the replica placement".to_owned())
    }
}

impl HealthWatch {
    /// Compares the `applied` indexes with the leaders' earlier ones. Reports are delayed, so comparing current values
    /// would hide lag.
    fn follow(&mut self, now: Mono, applied: &[u64], leaders: &[Option<u64>]) {
        if let Some((since, target)) = &self.target {
            let is_reached =
                (0..applied.len()).all(|group| applied[group] >= target[group] || leaders[group] == Some(0));
            let age = now.since(*since);
            self.is_close =
                if is_reached { self.is_close || age <= CLOSE_BEHIND } else { self.is_close && age < FAR_BEHIND };
            if !is_reached {
                return;
            }
        }
        self.target = leaders.iter().copied().collect::<Option<_>>().map(|target| (now, target));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn second(number: u64) -> Mono {
        Mono::default().after(Duration::from_secs(number))
    }

    /// Returns whether a node counts as slow after syncing once per second with these latencies.
    fn is_slow(own_ms: &[u32], fastest_ms: u32) -> bool {
        let mut watch = SyncWatch::default();
        let mut time = Duration::ZERO;
        for (count, ms) in (1..).zip(own_ms) {
            time += MS * *ms;
            watch.sample(second(count), (count, time), Some(MS * fastest_ms));
        }
        watch.is_slow
    }

    #[test]
    fn only_sustained_latency_gap_counts_as_slow() {
        assert!(is_slow(&[700, 700, 700, 700, 700, 1], 1));
        assert!(!is_slow(&[700, 700, 700, 700, 1, 700], 1), "it was fast in between");
        assert!(!is_slow(&[700; 9], 300), "all disks are slow");
        assert!(!is_slow(&[15; 9], 1), "an election costs more");
        assert!(!is_slow(&[[700; 5], [1; 5]].concat(), 1));
    }

    #[test]
    fn lag_is_measured_by_age_of_missing_entries() {
        let mut watch = HealthWatch::default();
        let steps = [(0, 0, 900), (9, 900, 1000), (10, 1000, 9000), (11, 1000, 9000), (15, 1000, 9000)];
        let close = steps.map(|(now, own, leader)| {
            watch.follow(second(now), &[own], &[Some(leader)]);
            watch.is_close
        });
        assert_eq!(close, [false, false, true, true, false]);
    }
}
