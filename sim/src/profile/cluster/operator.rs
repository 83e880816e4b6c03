//! The operator of a cluster: adds nodes, removes them, replaces those that have died for ever, and changes the number of copies.
//!
//! It also stands for the roster's group: it keeps the [`Roster`], and takes the steps of the production [`plan`]. Clients and faults go on
//! meanwhile. Nodes read the roster from the shared state when the operator tells them to, and leave a [`Report`] there. A node that starts may follow an older one first.
//!
//! **Check `settled`.** [`SETTLED`] after the last fault the plan has ended, the members of each group are as wished, and no other node has
//! data of it.
//!
//! **Check `copies`.** No node drops a replica before its group has removed that voter.
//!
//! **Tripped by** `raft_learner_promoted_early`, `cluster_copy_dropped_early`.

use super::case::{Change, ChangeKind};
use super::drive::{LOOK, keep_up};
use super::process::{Asked, encode};
use super::shared::{Shared, State};
use crate::net::SimNet;
use crate::{SimEnv, SimJoin};
use aidb::cluster::Node;
use aidb::cluster::roster::{self, COPIES, Candidate, Member, NODES_MIN, NodeReport, Roster, Seen, Standing, plan};
use aidb::env::{Env, EnvJoin, NodeId};
use aidb::raft::{GroupId, ReplicaId};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long the last change may take once the faults have ended.
const SETTLED: Duration = Duration::from_secs(30);
/// The interval at which the operator looks at the groups: shorter than that of heartbeats.
const WATCH: Duration = Duration::from_millis(40);

/// The state of a node when it last read the roster.
#[derive(Clone, Debug)]
pub(super) struct Report {
    /// The revision that it follows.
    pub(super) revision: u64,
    /// For each group: its replica, whether that has data, and whether it leads members that are as wished.
    pub(super) groups: Vec<(ReplicaId, bool, bool)>,
}

/// The operator, on a thread outside the nodes.
pub(super) struct Operator {
    env: SimEnv,
    shared: Shared,
    net: SimNet,
    roster: Roster,
    /// The revision with which the wish of each group changed last.
    wished_at: BTreeMap<GroupId, u64>,
    /// All groups have had three voters without a dead one since the last death, so they survive another one.
    is_whole: bool,
    /// The threads that start the new nodes.
    keepers: Vec<SimJoin>,
}

fn address(node: u8) -> String {
    format!("node{node}:6379")
}

impl Operator {
    pub(super) fn new(env: &SimEnv, shared: &Shared, net: SimNet) -> Operator {
        let member = |node| Member {
            token: 0,
            standing: Standing::In,
            since_ms: 0,
            name: String::new(),
            address: address(node),
        };
        let nodes = (1..=shared.workload().nodes).map(member).collect();
        let roster = Roster::found(0, 1, nodes, shared.workload().groups.into());
        let (env, shared) = (env.clone(), shared.clone());
        Operator { env, shared, net, roster, wished_at: BTreeMap::new(), is_whole: false, keepers: Vec::new() }
    }

    /// Makes all changes, until the faults end, and follows the plan until the run is over.
    pub(super) fn run(mut self) {
        let founders = usize::from(self.shared.workload().nodes);
        while self.shared.with(|state| state.sound.len() < founders && !state.is_healing) {
            self.env.sleep(LOOK);
        }
        for change in self.shared.workload().changes.clone() {
            let until = self.env.now().after(Duration::from_millis(change.pause_ms.into()));
            let is_death = matches!(change.kind, ChangeKind::Die(_));
            while self.goes_on() && (self.env.now() < until || is_death && !self.is_whole) {
                self.watch();
            }
            if self.goes_on() {
                self.change(change);
            }
        }
        while !self.shared.with(|state| state.is_over) {
            self.watch();
        }
        self.keepers.into_iter().for_each(|keeper| _ = keeper.join());
    }

    fn goes_on(&self) -> bool {
        !self.shared.with(|state| state.is_healing)
    }

    /// Takes the steps that the plan has, and tells the nodes while any of them lags. Frames may be lost, so it tells them again.
    fn watch(&mut self) {
        let reports: BTreeMap<u8, Report> = self.shared.with(|state| {
            let runs = |node: &u8| !state.gone.contains(node) && state.running[node].strong_count() > 0;
            state.reports.clone().into_iter().filter(|(node, _)| runs(node)).collect()
        });
        let mut seen = self.seen(&reports);
        let is_living = |placement: &roster::Placement| {
            placement.replicas.len() >= NODES_MIN && placement.nodes().all(|node| self.roster.has(node))
        };
        self.is_whole |= seen.unsettled.is_empty() && self.roster.groups.iter().all(is_living);
        while let Some(change) = plan(&self.roster, &seen) {
            self.env.tell(|| format!("the plan says {change:?}"));
            self.roster.change(&change);
            match change {
                // The roster's own group is the operator.
                roster::Change::Wish { group, .. } if group.place() != self.roster.own_group() => {
                    self.wished_at.insert(group, self.roster.revision);
                    seen.unsettled.insert(group);
                }
                roster::Change::LetGo { node, .. } => self.end(node),
                _ => {}
            }
        }
        let is_complete = seen.unsettled.is_empty() && reports.iter().all(|(node, report)| self.follows(*node, report));
        self.shared.with(|state| {
            state.is_settled = is_complete && self.roster.staying().all(|node| seen.answering.contains_key(&node));
            if state.rosters.last().is_none_or(|last| last.revision != self.roster.revision) {
                state.rosters.push(Rc::new(self.roster.clone()));
            }
        });
        if !is_complete {
            reports.into_keys().for_each(|node| self.net.post(node, encode(&Asked::Wish)));
        }
        self.env.sleep(if is_complete { LOOK } else { WATCH });
    }

    /// Returns whether a node knows the roster, and has the replicas that it names and no others.
    fn follows(&self, node: u8, report: &Report) -> bool {
        let is_as_named = |((replica, has_data, _), placement): (&(ReplicaId, bool, bool), &roster::Placement)| {
            placement.kept_by(NodeId(node.into())).map_or(!has_data, |kept| kept == *replica)
        };
        report.revision == self.roster.revision && report.groups.iter().zip(&self.roster.groups).all(is_as_named)
    }

    fn seen(&self, reports: &BTreeMap<u8, Report>) -> Seen {
        // A leader that was not told yet judges by an older wish.
        let is_settled = |group: &GroupId| {
            let wished_at = self.wished_at.get(group).copied().unwrap_or(1);
            reports.values().any(|report| report.revision >= wished_at && report.groups[group.place()].2)
        };
        let unsettled = (0..self.roster.own_group()).map(GroupId::at).filter(|group| !is_settled(group)).collect();
        let answering = reports.keys().map(|node| (NodeId((*node).into()), NodeReport::default())).collect();
        // The plan waits for no node that starts late.
        Seen { now_ms: u64::MAX, answering, unsettled, ..Seen::default() }
    }

    fn change(&mut self, change: Change) {
        let staying: Vec<NodeId> = self.roster.staying().collect();
        let chosen = |which: u8| staying[usize::from(which) % staying.len()];
        match change.kind {
            ChangeKind::Join => self.join(),
            // The roster refuses if too few nodes would stay.
            ChangeKind::Forget(which) => _ = self.roster.forget(chosen(which), 0, false),
            ChangeKind::Die(which) => {
                self.join();
                if self.roster.forget(chosen(which), 0, true).is_ok() {
                    self.is_whole = false;
                    self.end(chosen(which));
                }
            }
            ChangeKind::Copies(copies) => self.roster.set(COPIES, Some(&copies.to_string())),
        }
        self.env.tell(|| format!("{:?}: the nodes are {:?}", change.kind, self.roster.staying().collect::<Vec<_>>()));
        self.shared.with(|state| {
            state.counts.operations += 1;
            state.is_settled = false;
        });
    }

    /// Starts a new node, if the world has room for one. It may take its time.
    fn join(&mut self) {
        let node = self.roster.nodes.len() as u8 + 1;
        if node > self.shared.workload().nodes_max() {
            return;
        }
        let candidate = Candidate { token: node.into(), name: String::new(), address: address(node) };
        assert_eq!(self.roster.join(candidate, 0, |_| false), Ok(NodeId(node.into())));
        let (env, shared) = (self.env.clone(), self.shared.clone());
        let keep = move || {
            env.sleep(shared.away(u64::from(node)));
            keep_up(&env, &shared, node);
        };
        self.keepers.push(self.env.spawn_local(format!("keeper of node {node}"), keep));
    }

    /// Ends a node for ever.
    fn end(&self, node: NodeId) {
        self.shared.with(|state| state.gone.insert(node.0 as u8));
        self.env.crash_nodes(Some(node.0 as u8), Some(self.env.loss(node.0)));
    }
}

/// Lists the nodes that run, and are not gone. Call it only once the faults have ended: the last owner of a crashed node waits for ever.
pub(super) fn running(shared: &Shared) -> Vec<(u8, Arc<Node<SimEnv>>)> {
    let running = |state: &mut State| {
        let present = state.running.iter().filter(|(number, _)| !state.gone.contains(number));
        present.filter_map(|(number, node)| Some((*number, node.upgrade()?))).collect()
    };
    shared.with(running)
}

/// Describes the replicas of all running nodes, each on a line of its own.
pub(super) fn described(shared: &Shared) -> String {
    let line = |group: usize, node: &Node<SimEnv>| {
        let (replica, term, (applied, last)) = (node.replica(group), node.term(group), node.progress(group));
        let roles: Vec<String> = node.members(group).roles().map(|(member, role)| format!("{member}:{role}")).collect();
        let (leader, wished) = (node.leader(group).map(|leader| leader.0), shared.wished(group));
        let state = format!("term {term}, leader {leader:?}, entry {applied} of {last}, roles {}", roles.join(" "));
        format!("\n  group {} wished on {wished:?}, replica {replica}: {state}", group + 1)
    };
    let (running, groups) = (running(shared), 0..usize::from(shared.workload().groups));
    groups.flat_map(|group| running.iter().map(move |(_, node)| line(group, node))).collect()
}

/// Checks that the members are soon as wished.
pub(super) fn insist_on_members(env: &SimEnv, shared: &Shared) {
    let until = env.now().after(SETTLED);
    shared.with(|state| state.is_settled = shared.workload().changes.is_empty());
    while !shared.with(|state| state.is_settled) {
        if until.since(env.now()).is_zero() {
            let what = format!("{SETTLED:?} after the last fault the members are not as wished{}", described(shared));
            env.violation("not-settled", what);
        }
        env.sleep(LOOK);
    }
}
