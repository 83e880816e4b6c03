//! Generates a run from a seed: a topology, settings, and a random subset of application steps, operator steps and
//! faults.
//!
//! A quarter of the runs are gentle: they have no faults, and a single operator stops nodes gracefully and waits
//! between steps.
//!
//! What a seed generates depends on the number and order of random choices, so some are made even if the result goes
//! unused.

use super::case::{
    ALL_NODES, Action, Blow, FOLLOWER, Flag, Form, MASTER, Metadata, Op, Step, Stop, Strike, TargetFault, Topology,
    Workload,
};
use super::commands::{ANYWHERE, IN_CLUSTER, OUTSIDE_CLUSTER};
use super::conversation::{self, Topic};
use super::data::COUNTERS;
use super::focus::{self, ANY_GROUPS, Focus, Groups};
use super::kinds::{self, APPLICATIONS, OperationKind, REQUESTS, RequestKind};
use super::request_generator::RequestGenerator;
use super::settings::{self, Need};
use super::{admin_requests, backups, failover, fencing, production, staging};
use crate::check::linear::Call;
use crate::check::server::DATABASES;
use crate::profile::Profile;
use crate::profile::engine::workload::End;
use crate::profile::table::{Combination, Table, rows};
use aidb_sim::base::chooser::Salted;
use aidb_sim::{Fault, FaultConfig, Rate, Schedule, WorldConfig, roll};
use std::collections::BTreeSet;

const SALT: u64 = 0x6e6f_6465;
/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 100_000_000;
/// Maximum disk stall, chosen to outlast an election.
const STALL_NS_MAX: u64 = 3_000_000_000;
/// Duration of a membership change, in multiples of the maximum latency.
const MEMBERSHIP_CHANGE_TRIPS: u64 = 8;
/// Seeds cycle through the topologies, so that a few seeds cover them all. These shares give each about a third of the
/// time.
const CLUSTER_ONE_IN: u64 = 16;
const REPLICAS_ONE_IN: u64 = 3;

/// One in this many clusters starts mid-upgrade. They are chosen in rotation and have no focus.
const UPGRADE_ONE_IN: u64 = 4;

/// Number of focused requests per conversation (a step that sends generated requests to one node) in a focused seed.
const FOCUSED_PER_TALK: u64 = 16;
/// The range of node numbers in steps, which divides evenly among up to six nodes.
const NODE_NUMBERS: u32 = 60;
/// The fault that deposes a leader.
const ISOLATE: Blow = Blow::Isolate(2500);

/// Storage configurations for standalone servers.
const IN_MEMORY_WITH_LOG: &[&str] = &["engine memory", "appendonly yes", "save "];
const IN_MEMORY_WITH_BOTH: &[&str] = &["engine memory", "appendonly yes", "save 1 5", "aof-use-rdb-preamble no"];
const IN_MEMORY_WITH_SNAPSHOTS: &[&str] = &["engine memory", "save 1 1"];
const ON_DISK: &[&str] = &[];

/// A topology without its node and group counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TopologyKind {
    Single,
    Replicas,
    Cluster,
}

/// Topologies for the production-scenario seeds.
const IN_PRODUCTION: &[TopologyKind] = &[
    TopologyKind::Single,
    TopologyKind::Replicas,
    #[cfg(target_os = "linux")]
    TopologyKind::Cluster,
];

impl TopologyKind {
    fn of(profile: Profile, seed: u64) -> TopologyKind {
        if profile == Profile::Node
            && let Some(turn) = production::turn_of(seed)
        {
            return IN_PRODUCTION[turn as usize % IN_PRODUCTION.len()];
        }

        match profile {
            Profile::Redis => TopologyKind::Single,
            Profile::Replica => TopologyKind::Replicas,
            _ if failover::turn_of(profile, seed).is_some() => TopologyKind::Cluster,
            _ if seed % CLUSTER_ONE_IN == 1 && cfg!(target_os = "linux") => TopologyKind::Cluster,
            _ if seed.is_multiple_of(REPLICAS_ONE_IN) => TopologyKind::Replicas,
            _ => TopologyKind::Single,
        }
    }
}

/// The coverage points at which a fault may be injected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PointSet {
    /// Coverage points in the server.
    Server,
    /// Coverage points on the request path.
    Frequent,
    /// Coverage points in the log and the engine.
    Storage,
}

/// A run's targeted faults cycle through these sets of coverage points.
const POINT_SETS_IN_TURN: [PointSet; 4] = [PointSet::Server, PointSet::Server, PointSet::Frequent, PointSet::Storage];

/// The target's condition during a backup.
#[derive(Clone, Copy)]
enum TargetState {
    Corrupt,
    Vanished,
    RefusingDeletes,
    /// The target works, but may be nearly full.
    Healthy,
}

const TARGET_STATES: [(TargetState, u64); 4] = [
    (TargetState::Corrupt, 2),
    (TargetState::Vanished, 1),
    (TargetState::RefusingDeletes, 1),
    (TargetState::Healthy, 4),
];

pub(crate) const TABLE: Table =
    Table { name: "node", rows: || [rows::FAULTS, rows::NODE, &settings::rows()].concat(), is_mixed };

/// Returns whether `seed` runs standalone servers under all its faults, without a focus or scenario.
fn is_mixed(seed: u64) -> bool {
    let kind = TopologyKind::of(Profile::Node, seed);
    kind != TopologyKind::Cluster
        && staging::of(Profile::Node, seed).is_none()
        && production::turn_of(seed).is_none()
        && focus_of(kind, seed, &mut Salted::new(seed ^ SALT)).is_none()
        && !has_gentle_turn(seed)
        && !has_calm_turn(seed, false)
}

fn has_gentle_turn(seed: u64) -> bool {
    roll(seed, "gentle", 0).is_multiple_of(4)
}

/// Returns whether only operators and targeted faults disturb the run.
fn has_calm_turn(seed: u64, is_focused: bool) -> bool {
    roll(seed, "calm", 0).is_multiple_of(if is_focused { 2 } else { 4 })
}

/// Makes the random choices for one seed.
struct Generator {
    combination: Combination,
    random: Salted,
    topology: Topology,
    is_gentle: bool,
    focus: Option<&'static Focus>,
    /// The nodes that begin with an earlier release.
    old_nodes: Vec<u8>,
    /// Maximum network latency.
    latency_ns_max: u64,
    request_generator: RequestGenerator,
    topics: Vec<Topic>,
    /// Whether conversations switch commands and topics during the run.
    rotates_topics: bool,
}

/// Builds the world and the workload of `seed`, with these planted bugs.
pub(super) fn case(profile: Profile, seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, Workload) {
    let mut generator = Generator::new(profile, seed);
    let mut workload = generator.workload();
    let faults = generator.faults(seed);
    let schedule = match generator.one_of(&[None, None, Some(2), Some(10), Some(100)]) {
        Some(one_in) => Schedule::Random { one_in },
        None => Schedule::BySeed,
    };

    let is_cluster = generator.topology.is_cluster();
    let needs_backups = generator.focus.is_some_and(|focus| focus.has_backups);
    if needs_backups || generator.combination.has("backups") || (is_cluster && generator.one_in(5)) {
        generator.add_backups(&mut workload);
    }
    if staging::of(profile, seed).is_some() {
        super::procedures::stage(&mut workload, &mut generator.random);
    } else if let Some(turn) = production::turn_of(seed) {
        production::stage(&mut workload, turn / IN_PRODUCTION.len() as u64, &mut generator.random);
    } else if let Some(turn) = failover::turn_of(profile, seed) {
        failover::stage(&mut workload, turn, &mut generator.random);
    } else {
        let is_mixed = generator.focus.is_none() && generator.old_nodes.is_empty();
        if is_mixed && generator.one_in(if is_cluster { 2 } else { 16 }) {
            super::disks::add_faults(&mut workload, &mut generator.random);
        }
        if generator.combination.has("background_writer") {
            production::add_pulse(&mut workload);
        }
        if matches!(generator.topology, Topology::Replicas(_)) && generator.one_in(4) {
            generator.add_blocked_reader(&mut workload);
        }
    }

    let planted = planted.clone();
    let world = WorldConfig { seed, schedule, faults, planted, steps_max: STEPS_MAX, ..WorldConfig::default() };
    (world, workload)
}

/// Returns a seed's focus. Every other cluster gets one in rotation, while other topologies pick at random.
fn focus_of(kind: TopologyKind, seed: u64, random: &mut Salted) -> Option<&'static Focus> {
    let turn = (seed / CLUSTER_ONE_IN) as usize;
    match kind {
        TopologyKind::Cluster if turn.is_multiple_of(2) => None,
        TopologyKind::Cluster => Some(focus::OF_CLUSTERS[turn / 2 % focus::OF_CLUSTERS.len()]),
        TopologyKind::Replicas => random.one_in(3).then(|| random.pick(&focus::OF_REPLICAS)),
        TopologyKind::Single => random.one_in(5).then(|| random.pick(&focus::OF_ONE_SERVER)),
    }
}

fn cluster(random: &mut Salted, focus: Option<&Focus>) -> Topology {
    let groups = random.choose(focus.map_or(ANY_GROUPS, |focus| focus.groups));
    let nodes = random.pick(focus.map_or(&[3, 3, 3, 3, 4, 5], |focus| focus.nodes));
    let groups = match groups {
        Groups::One => 1,
        Groups::Several => random.pick(&[2, 2, 3, 4]),
    };
    Topology::Cluster { nodes, groups }
}

/// Picks the cluster nodes that have not been upgraded yet, at least one.
fn old_nodes(random: &mut Salted, topology: Topology) -> Vec<u8> {
    let last = 1 + random.below(topology.nodes().into()) as u8;
    (1..=topology.nodes()).filter(|node| *node == last || random.one_in(2)).collect()
}

/// Picks a seed's conversation topics. Clusters get more topics because fewer seeds run them.
fn topics(random: &mut Salted, topology: Topology) -> Vec<Topic> {
    use Topic::{Block, Cache, Expired, Flood, Messages, Pipeline, Script, Transaction, Upkeep, User, Wait, Watch};

    let mut topics = vec![Pipeline; 2];
    topics.extend(vec![Flood; random.pick(&[0, 1, 2])]);

    let weights: &[usize] = if topology.is_cluster() { &[0, 1, 1] } else { &[0, 0, 0, 1, 2] };
    for topic in [Transaction, Script, Watch, Block, Expired, Wait, Cache, Messages, User, Upkeep] {
        topics.extend(vec![topic; random.pick(weights)]);
    }
    topics
}

fn concurrently(first: Action, delay_ms: u32, second: Action) -> Action {
    Action::Beside(Box::new(first), delay_ms, Box::new(second))
}

fn total_weight<T>(table: &[(T, u64)]) -> u64 {
    table.iter().map(|(_, weight)| weight).sum()
}

impl Generator {
    fn new(profile: Profile, seed: u64) -> Generator {
        let mut random = Salted::new(seed ^ SALT);
        let kind = TopologyKind::of(profile, seed);
        let combination = TABLE.combination(seed);
        let failover_turn = failover::turn_of(profile, seed);
        let staging = staging::of(profile, seed);
        let is_production = staging.is_some() || production::turn_of(seed).is_some() || failover_turn.is_some();
        let focus = if is_production { None } else { focus_of(kind, seed, &mut random) };
        let topology = match kind {
            _ if let Some(staging) = staging => staging.topology,
            TopologyKind::Single => Topology::Single,
            TopologyKind::Replicas => Topology::Replicas(random.pick(&[2, 2, 3])),
            TopologyKind::Cluster if failover_turn.is_some() => Topology::Cluster { nodes: 3, groups: 1 },
            TopologyKind::Cluster if is_production && production::has_spare_nodes(seed) => {
                Topology::Cluster { nodes: 5, groups: 1 }
            }
            TopologyKind::Cluster if is_production => Topology::Cluster { nodes: 3, groups: random.pick(&[1, 1, 2]) },
            TopologyKind::Cluster => cluster(&mut random, focus),
        };

        let is_gentle = match (production::turn_of(seed), focus) {
            _ if let Some(staging) = staging => staging.is_gentle,
            // Every fourth run of each scenario has additional faults.
            (Some(turn), _) => turn / IN_PRODUCTION.len() as u64 % 4 != 3,
            (None, Some(focus)) => focus.is_gentle,
            (None, None) => failover_turn.map_or_else(|| has_gentle_turn(seed), |turn| turn.is_multiple_of(2)),
        };

        let is_multi_group = topology.is_cluster() && !topology.has_one_group();
        let request_seed = random.bits();
        let databases = if is_multi_group { 1 } else { random.pick(&[1, 1, 2, DATABASES as u64]) };
        // Preserve the counters that check multi-group backups, and the tables that a scenario targets.
        let may_flush = !is_multi_group && !is_production;
        let request_generator = RequestGenerator::new(request_seed, databases, may_flush);

        let latency_ns_max = random.pick(&[1_000, 100_000, 2_000_000, 10_000_000]);
        let mut topics = topics(&mut random, topology);
        if combination.has("cache") {
            topics.push(Topic::Ballast);
        }
        let rotates_topics = random.one_in(2);

        let has_upgrade_turn = (seed / CLUSTER_ONE_IN).is_multiple_of(UPGRADE_ONE_IN);
        let is_upgraded = topology.is_cluster() && !is_production && (has_upgrade_turn || random.one_in(12));
        let old_nodes = if is_upgraded { old_nodes(&mut random, topology) } else { Vec::new() };

        Generator {
            combination,
            random,
            topology,
            is_gentle,
            focus,
            old_nodes,
            latency_ns_max,
            request_generator,
            topics,
            rotates_topics,
        }
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        self.random.pick(choices)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.one_in(count)
    }

    fn below(&mut self, count: u32) -> u32 {
        self.random.below(count.max(1).into()) as u32
    }

    fn allows_downgrade(&self) -> bool {
        self.focus.is_some_and(|focus| focus.allows_downgrade)
    }

    fn node(&mut self) -> u8 {
        1 + self.below(NODE_NUMBERS) as u8
    }

    /// Returns `role` if it is set, or a random node otherwise.
    fn node_with(&mut self, role: Option<u8>) -> u8 {
        let any = self.node();
        role.unwrap_or(any)
    }

    /// Zeroes about half of the weights, keeping at least one.
    fn thin_out<T: Copy + PartialEq>(&mut self, table: &mut [(T, u64)]) {
        let kept = self.random.choose(table);
        for (kind, weight) in table {
            if *kind != kept && !self.one_in(2) {
                *weight = 0;
            }
        }
    }

    fn workload(&mut self) -> Workload {
        // The shortest runs are dense: their clients hardly pause.
        let lengths_ms = if self.topology.is_cluster() { [50, 500, 2000, 5000] } else { [5, 50, 500, 2000] };
        let length_ms = self.one_of(&lengths_ms);
        let clients = self.one_of(&[2, 3, 4, 6]);
        let requests = self.requests(length_ms, clients);
        let operations = self.operations(length_ms, clients);
        let isolates_node = operations.iter().any(|(_, op)| op.action == Action::Mute);
        let steps = self.steps(requests, operations);

        Workload {
            topology: self.topology,
            has_names: self.combination.has("host_names"),
            old_nodes: self.old_nodes.clone(),
            flags: self.flags(isolates_node),
            segment_bytes_max: self.segment_bytes_max(),
            is_hasty: !self.is_gentle && self.one_in(5),
            patience_ms: self.one_of(&[300, 1500, 5000]),
            away_ms_max: self.one_of(&[20, 500, 4000]),
            last_blow: self.last_blow(),
            strikes: self.strikes(),
            steps,
        }
    }

    /// Spreads the operations evenly among the requests, and perhaps adds a restart of all nodes.
    fn steps(&mut self, requests: Vec<(u8, Op)>, operations: Vec<(u8, Op)>) -> Vec<Step> {
        let count = requests.len();
        let parts = operations.len() + 1;
        let places: Vec<usize> = (1..parts).map(|part| count * part / parts + part - 1).collect();
        let mut ops = requests;
        for (place, operation) in places.iter().zip(operations) {
            ops.insert(*place, operation);
        }

        let mut steps: Vec<Step> = (0..).zip(ops).map(|(id, (client, op))| Step::Client { id, client, op }).collect();
        if !self.is_gentle && self.one_in(4) {
            let end = End { close: self.one_in(3), power_loss: self.one_in(2) };
            let at = self.below(steps.len() as u32) as usize;
            // Half of the restarts follow an operation at once, when its effect may not be durable yet.
            let at = match places.iter().find(|place| **place >= at) {
                Some(operation) if at.is_multiple_of(2) => operation + 1,
                _ => at,
            };
            steps.insert(at, Step::Reopen(end));
        }
        steps
    }

    fn segment_bytes_max(&mut self) -> Option<u32> {
        if !self.combination.has("short_writes") {
            return None;
        }
        let sends_much = self.topics.contains(&Topic::Ballast) || self.topology.is_cluster();
        Some(if sends_much { 300 } else { self.one_of(&[30, 200]) })
    }

    /// Adds a final fault to a third of cluster runs and two thirds of other runs.
    fn last_blow(&mut self) -> Option<u8> {
        let is_in_third = self.one_in(3);
        let has_blow = if self.topology.is_cluster() { is_in_third } else { !is_in_third };
        if has_blow { Some(self.node()) } else { None }
    }

    /// Generates faults at coverage points. A run reaches only some of them.
    fn strikes(&mut self) -> Vec<Strike> {
        if self.focus.is_some_and(|focus| focus.interrupts_copy) {
            let point = "raft.snapshot_part_stored".to_owned();
            return vec![Strike { mark: point, visit: 2 + self.below(4), node: Some(MASTER), blow: Blow::Kill }];
        }

        let is_cluster = self.topology.is_cluster();
        let count = if self.is_gentle { 0 } else { self.combination.get("targeted_faults") as usize };
        let mut strikes = Vec::new();
        for points in POINT_SETS_IN_TURN.into_iter().cycle().take(count) {
            strikes.push(self.strike(points));
        }

        // A leader is deposed while replies wait for their confirmation.
        for (point, visits) in [("server.confirming", 20), ("server.confirming", 100), ("cmd.waiter_served", 3)] {
            let visit = 1 + self.below(visits);
            if is_cluster && count > 0 {
                strikes.push(Strike { mark: point.to_owned(), visit, node: None, blow: ISOLATE });
            }
        }

        // A disk fails while a copy of the data is written.
        if self.focus.is_some() && !is_cluster && count > 0 {
            for point in ["server.saving", "cmdlog.prepared", "server.copy_begun"] {
                let visit = 1 + self.below(3);
                strikes.push(Strike { mark: point.to_owned(), visit, node: None, blow: self.disk_error() });
            }
        }

        // Fail a disk while clients are writing, because random faults mostly hit server startup.
        for point in ["server.replying", "server.replying", "server.syncing"] {
            let visit = 1 + self.below(100);
            let blow = self.disk_error();
            if !is_cluster && count == 4 {
                strikes.push(Strike { mark: point.to_owned(), visit, node: None, blow });
            }
        }
        strikes
    }

    fn strike(&mut self, points: PointSet) -> Strike {
        let names = match points {
            PointSet::Server => super::coverage_points(),
            PointSet::Frequent if self.topology.is_cluster() => vec!["server.replying", "server.confirming"],
            PointSet::Frequent => vec!["server.replying", "server.syncing"],
            PointSet::Storage => [aidb_engine::aof::MARKS, aidb_engine::lsm::MARKS].concat(),
        };
        let visits = if points == PointSet::Frequent { 100 } else { self.one_of(&[1, 3, 10]) };
        let disk_error = self.disk_error();
        let blows =
            [Blow::Kill, Blow::PowerLoss, Blow::Outage, ISOLATE, ISOLATE, Blow::Delay(3), Blow::Delay(150), disk_error];

        let point = self.one_of(&names).to_owned();
        let visit = 1 + self.below(visits);
        Strike { mark: point, visit, node: None, blow: self.one_of(&blows) }
    }

    fn disk_error(&mut self) -> Blow {
        let salt = self.random.bits();
        let faults =
            [Fault::SyncFail { no_space: false, salt }, Fault::WriteFail { salt }, Fault::NoSpace { ios: 1, salt }];
        Blow::Disk(self.one_of(&faults))
    }

    /// Configures a backup target and an HTTP port. Backups run concurrently with operator steps or replace snapshots.
    fn add_backups(&mut self, workload: &mut Workload) {
        workload.flags.extend([backups::TARGET_FLAG, backups::HTTP_FLAG].map(Flag::for_all));
        for setting in settings::generate_all_with(&mut self.random, Need::BackupTarget) {
            workload.flags.push(Flag::for_all(&setting));
        }

        for step in &mut workload.steps {
            let Step::Client { op: Op { action, .. }, .. } = step else { continue };
            let delay_ms = self.one_of(&[0, 0, 2, 20]);
            let backup = self.backup();

            match action {
                Action::Save(_) if self.one_in(2) => *action = backup,
                Action::Beside(_, _, second) if **second == Action::Save(false) => **second = backup,
                Action::Save(_)
                | Action::Stop(..)
                | Action::Cut(..)
                | Action::Forget(..)
                | Action::Reload(_)
                | Action::Order(_) => {
                    *action = concurrently(backup, delay_ms, action.clone());
                }
                _ if !action.is_operator_action() && self.one_in(20) => *action = Action::AskReadiness,
                _ => {}
            }
        }
    }

    /// Adds a client that blocks on a node that starts as a replica, and one that wakes it through the master.
    fn add_blocked_reader(&mut self, workload: &mut Workload) {
        let pause_ms = self.below(2000);
        for (node, talk) in [2, MASTER].into_iter().zip(conversation::stream_reader_and_writer()) {
            production::insert(workload, 0, Op { pause_ms, node, action: Action::Talk(talk) });
        }
    }

    fn backup(&mut self) -> Action {
        match self.random.choose(&TARGET_STATES) {
            TargetState::Corrupt => Action::HarmTarget(TargetFault::Rot(self.below(1000))),
            TargetState::Vanished => Action::HarmTarget(TargetFault::Vanish),
            TargetState::RefusingDeletes => Action::HarmTarget(TargetFault::RefuseDeletes(self.one_in(2))),
            TargetState::Healthy => {
                let free_bytes = if self.one_in(4) { Some(self.below(2000)) } else { None };
                Action::Backup(free_bytes)
            }
        }
    }

    /// Returns the weights of this seed's requests.
    fn request_kinds(&mut self) -> Vec<(RequestKind, u64)> {
        let mut mixed = REQUESTS.to_vec();
        self.thin_out(&mut mixed);

        if let Some(focus) = self.focus {
            let mut kinds: Vec<_> =
                focus.requests.iter().map(|(kind, weight)| (*kind, FOCUSED_PER_TALK * weight)).collect();
            kinds.push((RequestKind::Talk, total_weight(focus.requests)));
            return kinds;
        }
        if self.one_in(6) {
            // Running a single application reaches its rare states more often.
            return self.one_of(&APPLICATIONS).to_vec();
        }

        // Conversations make up about half of a mixed workload.
        let total = total_weight(&mixed);
        for (kind, weight) in &mut mixed {
            if *kind == RequestKind::Talk {
                *weight = total;
            }
        }
        mixed
    }

    /// Returns the steps of the applications, each with its client.
    fn requests(&mut self, length_ms: u32, clients: u32) -> Vec<(u8, Op)> {
        let kinds = self.request_kinds();
        let keys = self.one_of(&[1, 2, 4]);

        // A conversation has many requests.
        let talks: u64 = kinds.iter().filter(|(kind, _)| *kind == RequestKind::Talk).map(|(_, weight)| weight).sum();
        let has_many_talks = 4 * talks > total_weight(&kinds);
        let count = if has_many_talks { 10 + self.below(30) } else { 20 + self.below(100) };

        let role = match self.focus.and_then(|focus| focus.role) {
            Some(role) if self.one_in(2) => Some(role),
            _ => None,
        };

        let mut ops = Vec::new();
        for id in 0..count {
            // Half of the requests are sent without a pause.
            let pause_ms = if self.one_in(2) { 0 } else { self.below(3 * length_ms * clients / count) };
            let action = self.request(&kinds, keys, id);
            // In a focused run, the first client never blocks, so that it can write while the others are blocked.
            let client = match action {
                Action::Pop(..) | Action::Listen(_) if self.focus.is_some() => 1 + self.below(clients - 1),
                Action::Push(_) | Action::Lease(_) if self.focus.is_some() => 0,
                _ => self.below(clients),
            };
            let node = self.node_with(role);
            ops.push((client as u8, Op { pause_ms, node, action }));
        }
        ops
    }

    fn request(&mut self, kinds: &[(RequestKind, u64)], keys: u32, id: u32) -> Action {
        let metadata = [Metadata::Library, Metadata::Library, Metadata::User, Metadata::User, Metadata::Setting];
        match self.random.choose(kinds) {
            RequestKind::Calls => self.calls(keys, id),
            RequestKind::Count => {
                let count = 1 + self.below(8);
                Action::Count((0..count).map(|_| self.below(COUNTERS.into()) as u8).collect())
            }
            RequestKind::Extend => Action::Extend(self.one_in(3)),
            RequestKind::Trace => Action::Trace,
            RequestKind::Push => Action::Push(self.one_of(&[1, 1, 4])),
            RequestKind::Pop => Action::Pop(self.one_of(&[10, 300, 4000]), self.one_in(3)),
            RequestKind::Lease => Action::Lease(self.one_in(3)),
            RequestKind::Listen => Action::Listen(self.one_of(&[300, 2000])),
            RequestKind::Ballast => Action::Ballast(self.one_of(&[2_000, 40_000])),
            RequestKind::Send => Action::Send(self.unchecked_requests(id)),
            RequestKind::Change => Action::Change(self.one_of(&metadata)),
            RequestKind::Probe => Action::Probe(self.one_of(&metadata)),
            RequestKind::Tune => Action::Tune(self.one_of(&[1, 8])),
            RequestKind::Talk => self.talk(id),
            RequestKind::Inspect => Action::Inspect,
            RequestKind::Fence => fencing::generate(&mut self.random, self.topology.is_cluster()),
        }
    }

    fn calls(&mut self, keys: u32, id: u32) -> Action {
        let all = [Call::Get, Call::Get, Call::Incr, Call::Incr, Call::Set(id), Call::Append(id), Call::Del];
        let count = self.one_of(&[1, 1, 1, 2, 3]);
        let calls = (0..count).map(|_| self.one_of(&all)).collect();
        let form = self.one_of(&[Form::Pipeline, Form::Pipeline, Form::Transaction, Form::Script]);
        let key = self.below(keys) as u8;
        Action::Calls(key, calls, form)
    }

    fn unchecked_requests(&mut self, id: u32) -> Vec<String> {
        if self.one_in(3) {
            return vec![self.request_generator.inquiry(), self.request_generator.inquiry()];
        }

        let topology_specific = if self.topology.is_cluster() { IN_CLUSTER } else { OUTSIDE_CLUSTER };
        let row = self.one_of(&[ANYWHERE, topology_specific].concat()).replace('#', &id.to_string());
        row.split(';').map(str::to_owned).collect()
    }

    fn talk(&mut self, id: u32) -> Action {
        if self.rotates_topics && self.one_in(2) {
            self.request_generator.choose_commands();
            // Keep the ballast topic, because the run's flags depend on it.
            self.topics.retain(|topic| *topic == Topic::Ballast);
            self.topics.extend(topics(&mut self.random, self.topology));
        }
        if self.topology.is_cluster() && !self.topology.has_one_group() {
            self.request_generator.tag = self.one_of(&["{a}", "{b}"]);
        }
        Action::Talk(conversation::generate(&mut self.request_generator, &self.topics, id))
    }

    /// Returns the weights of this seed's operations.
    fn operation_kinds(&mut self) -> Vec<(OperationKind, u64)> {
        if let Some(focus) = self.focus {
            return focus.operations.to_vec();
        }
        let mut table = kinds::operations(self.topology, self.is_gentle);
        self.thin_out(&mut table);
        table
    }

    /// Generates the operator steps. Operators are numbered after the clients.
    fn operations(&mut self, length_ms: u32, clients: u32) -> Vec<(u8, Op)> {
        let kinds = self.operation_kinds();
        let operators = if self.is_gentle { 1 } else { self.one_of(&[1, 1, 2]) };
        let count_min = u32::from(self.topology.is_cluster() || self.focus.is_some());
        let count = count_min + self.below(6);

        let mut ops = self.further_upgrades(clients as u8);
        for _ in 0..count {
            let operator = (clients + self.below(operators)) as u8;
            if self.is_gentle || self.one_in(5) {
                ops.push((operator, Op { pause_ms: 0, node: 1, action: Action::AwaitHealth }));
            }
            if self.topology.is_cluster() && self.one_in(10) {
                ops.push((operator, Op { pause_ms: 0, node: self.node(), action: Action::Intrude }));
            }

            let spread_ms = 3 * length_ms / count;
            let mut pause_ms_max = self.one_of(&[1, 100, spread_ms, spread_ms]);
            let any_role = self.one_of(&[None, None, Some(MASTER), Some(FOLLOWER)]);
            let role = self.focus.and_then(|focus| focus.role).or(any_role);

            for action in self.procedure(&kinds) {
                let node = self.node_with(role);
                ops.push((operator, Op { pause_ms: self.below(pause_ms_max), node, action }));
                pause_ms_max = self.one_of(&[1, 1, 200, 2000]);
            }
        }
        ops
    }

    /// Returns the restarts with which an `operator` upgrades some or all old nodes. New formats are enabled after the
    /// last one.
    fn further_upgrades(&mut self, operator: u8) -> Vec<(u8, Op)> {
        let mut nodes = self.old_nodes.clone();
        if self.one_in(2) {
            nodes.pop();
        }

        let mut ops = Vec::new();
        for node in nodes {
            for action in [Action::AwaitHealth, Action::Stop(Stop::Terminate, Some(0))] {
                ops.push((operator, Op { pause_ms: 0, node, action }));
            }
        }
        ops
    }

    /// Returns one operation, or several that belong together.
    fn procedure(&mut self, kinds: &[(OperationKind, u64)]) -> Vec<Action> {
        let kind = self.random.choose(kinds);
        let operation = self.operation(kind);
        if kind == OperationKind::Orders {
            return vec![operation, self.operation(kind), self.operation(kind)];
        }
        let is_faulty_cluster = self.topology.is_cluster() && !self.is_gentle;

        if is_faulty_cluster
            && let Action::Stop(how, Some(_)) = operation
            && self.one_in(4)
        {
            return vec![Action::GoBack(how)];
        }
        if operation == Action::Stop(Stop::Terminate, Some(0)) {
            return self.upgrade(operation);
        }

        if kind == OperationKind::Failover || matches!(operation, Action::Stop(Stop::Shutdown, _)) {
            return self.failover_or_shutdown(kind, operation);
        }
        if operation == Action::Reload(true) {
            return self.reload_saved_file(operation);
        }

        let may_overlap = is_faulty_cluster && self.focus.is_none_or(|focus| focus.overlaps);
        if may_overlap
            && self.one_in(2)
            && let Some(actions) = self.with_fault(&operation)
        {
            return actions;
        }

        if matches!(operation, Action::Forget(_, true)) && !self.is_gentle {
            return self.replace_machines(operation);
        }
        vec![operation]
    }

    /// Returns a failover or shutdown, usually with random options.
    fn failover_or_shutdown(&mut self, kind: OperationKind, plain: Action) -> Vec<Action> {
        let operation = if kind == OperationKind::Failover && !self.one_in(8) {
            admin_requests::generate_for("failover", &mut self.random)
        } else if kind == OperationKind::Stop && self.focus.is_none() && self.one_in(2) {
            admin_requests::generate_for("shutdown", &mut self.random)
        } else {
            plain
        };

        if self.topology.has_replicas() && !self.is_gentle && !self.one_in(4) {
            // Make the replicas lag when the operation starts.
            return vec![concurrently(Action::Cut(ALL_NODES.collect(), 500, true), 0, operation)];
        }
        vec![operation]
    }

    /// Generates the restarts for a rolling upgrade.
    fn upgrade(&mut self, restart: Action) -> Vec<Action> {
        let restarts = self.one_of(&[1, 3]);
        let mut actions = vec![restart.clone()];
        for _ in 1..restarts {
            actions.extend([Action::AwaitHealth, restart.clone()]);
        }
        actions
    }

    /// Generates a save and a reload. The server may be killed before the reloaded data reaches its log.
    fn reload_saved_file(&mut self, reload: Action) -> Vec<Action> {
        let delay_ms_max = self.one_of(&[2, 10, 50, 200]);
        let delay_ms = self.below(delay_ms_max);
        if self.is_gentle || self.one_in(2) {
            return vec![Action::Save(false), reload];
        }
        vec![Action::Save(false), concurrently(reload, delay_ms, Action::Stop(Stop::Kill, Some(0)))]
    }

    /// Pairs a cluster operation with the fault most likely to break it, if there is one.
    fn with_fault(&mut self, operation: &Action) -> Option<Vec<Action>> {
        match operation {
            Action::Save(_) => {
                // A slow link delays the backup's request to one leader.
                let slow = Action::Cut(vec![self.node()], self.one_of(&[30, 100]), false);
                Some(vec![concurrently(slow, 0, Action::Save(false))])
            }
            Action::Forget(..) => {
                let failure = if self.one_in(3) {
                    Action::Stop(Stop::PowerLoss, Some(1000))
                } else {
                    Action::Cut(ALL_NODES.collect(), self.one_of(&[2000, 8000, 8000]), true)
                };
                // Inject the fault while the request is in flight or being committed.
                let delay_ms = self.random.below(MEMBERSHIP_CHANGE_TRIPS * self.latency_ns_max) / 1_000_000;
                Some(vec![concurrently(operation.clone(), delay_ms as u32, failure)])
            }
            Action::Wipe(_) => Some(vec![Action::Join(false), Action::AwaitHealth, Action::Wipe(true)]),
            _ => None,
        }
    }

    /// Generates a machine replacement, in which new nodes join and old ones are stopped and forgotten.
    fn replace_machines(&mut self, forget: Action) -> Vec<Action> {
        let joins = vec![Action::Join(false); self.one_of(&[0, 1, 2, 2])];
        let stop = Action::Stop(self.one_of(&[Stop::Terminate, Stop::Kill, Stop::PowerLoss]), None);
        let stops = vec![stop; self.one_of(&[1, 2, 2])];
        let forgets = vec![forget; self.one_of(&[1, 2])];
        let waits = vec![Action::AwaitHealth; self.one_of(&[0, 1, 1])];

        let joins_first = self.one_in(2);
        if joins_first { [joins, waits, stops, forgets].concat() } else { [stops, joins, forgets].concat() }
    }

    fn operation(&mut self, kind: OperationKind) -> Action {
        let is_cluster = self.topology.is_cluster();
        let mut away_ms = self.one_of(&[Some(0), Some(1000), Some(4000), None]);
        if away_ms.is_none() && self.topology == Topology::Single {
            // No other node would serve the remaining steps.
            away_ms = Some(0);
        }

        match kind {
            OperationKind::Stop => {
                let how = self.one_of(&[Stop::Terminate, Stop::Terminate, Stop::Shutdown]);
                Action::Stop(how, if self.is_gentle { Some(0) } else { away_ms })
            }
            OperationKind::Save if !is_cluster && self.one_in(2) => Action::Reload(self.one_in(2)),
            OperationKind::Save => Action::Save(self.one_in(3)),
            OperationKind::Join => Action::Join(self.one_in(4)),
            OperationKind::Forget => Action::Forget(self.node(), !self.one_in(3)),
            OperationKind::Crash => Action::Stop(self.one_of(&[Stop::Kill, Stop::PowerLoss]), away_ms),
            OperationKind::Cut if self.one_in(if is_cluster { 3 } else { 2 }) => Action::Mute,
            OperationKind::Cut => {
                let count = self.one_of(&[1, 2]);
                let some = (0..count).map(|_| self.node()).collect();
                let others = if self.one_in(2) { ALL_NODES.collect() } else { some };
                Action::Cut(others, self.one_of(&[300, 2000, 6000]), !self.one_in(3))
            }
            OperationKind::Wipe => Action::Wipe(self.one_in(2)),
            OperationKind::Restore if is_cluster && self.one_in(2) => Action::RollBack,
            OperationKind::Restore => Action::Restore,
            OperationKind::Move => Action::Move(self.one_of(&[0, 0, 2000])),
            OperationKind::Failover => Action::Failover,
            OperationKind::Arrange => {
                let mut order: Vec<u8> = (1..=self.topology.nodes()).collect();
                order.rotate_left(self.below(self.topology.nodes().into()) as usize);
                Action::Arrange(order, self.one_in(2))
            }
            OperationKind::StepClock => Action::StepClock(self.one_of(&[7200, 7200, -7200])),
            OperationKind::SavingOrder => {
                admin_requests::generate_for(self.one_of(&admin_requests::SAVING), &mut self.random)
            }
            OperationKind::Orders => admin_requests::generate(&mut self.random),
        }
    }

    /// Generates the settings. `isolates_node` is true if an operator isolates a node during the run.
    fn flags(&mut self, isolates_node: bool) -> Vec<Flag> {
        let mut flags = vec![Flag::for_all(
            self.combination.select("large_memtables", &["memtable-bytes 65536", "memtable-bytes 1048576"]),
        )];
        if self.focus.is_some() || self.combination.has("notify-keyspace-events") {
            flags.push(Flag::for_all("notify-keyspace-events EA"));
        }
        for setting in settings::generate_enabled(&mut self.random, &self.combination) {
            flags.push(Flag::for_all(&setting));
        }
        flags.extend(self.one_of(&[None, None, None, Some("tracking-table-max-keys 1")]).map(Flag::for_all));
        if self.combination.has("compatible-with") || self.allows_downgrade() {
            flags.push(Flag::for_all(&format!("compatible-with {}", aidb::Release::PREVIOUS)));
        }

        if self.topology.is_cluster() {
            flags.extend(self.cluster_flags().into_iter().map(Flag::for_all));
            return flags;
        }

        if self.one_in(4) {
            for setting in settings::generate_all_with(&mut self.random, Need::NoCluster) {
                flags.push(Flag::for_all(&setting));
            }
        }
        flags.extend(self.server_flags(isolates_node).into_iter().map(Flag::for_all));
        for node in 1..=self.topology.nodes() {
            flags.extend(self.per_node_flags(node).into_iter().map(|text| Flag { node: Some(node), text }));
        }
        flags
    }

    /// Generates the settings shared by all cluster nodes.
    fn cluster_flags(&mut self) -> Vec<&'static str> {
        let mut flags = Vec::new();
        flags.extend(self.one_of(&[None, Some("cluster-log-bytes 1048576")]));
        flags.extend(self.one_of(&[None, None, Some("cluster-keyspace-events all")]));
        if self.topology.nodes() > 3 {
            flags.extend(self.one_of(&[None, Some("cluster-copies 3"), Some("cluster-copies 3")]));
            flags.extend(self.one_of(&[None, Some("cluster-replace-after 2")]));
        }
        flags
    }

    /// Generates the settings shared by all standalone servers.
    fn server_flags(&mut self, isolates_node: bool) -> Vec<&'static str> {
        let mut flags = Vec::new();
        flags.extend(
            self.combination.select("appendfsync", &[Some("appendfsync everysec"), Some("appendfsync no"), None]),
        );
        if self.one_in(2) {
            flags.extend(["repl-timeout 5", "repl-ping-replica-period 1"]);
        } else {
            flags.push("repl-timeout 15");
        }

        if self.topology.has_replicas() {
            // An isolated master can be checked only if it requires a replica.
            let is_exception = self.one_in(6);
            let needs_replica = isolates_node != is_exception;
            if needs_replica {
                flags.extend(["min-replicas-to-write 1", "min-replicas-max-lag 1"]);
            }
            flags.extend(self.one_of(&[None, Some("repl-backlog-ttl 1")]));
        }
        flags
    }

    /// Generates the settings for one standalone server.
    fn per_node_flags(&mut self, node: u8) -> Vec<String> {
        let is_cache = self.combination.get("cache") == 2 && (node == 1 || !self.one_in(4)) && !self.allows_downgrade();
        let storages = [
            IN_MEMORY_WITH_LOG,
            IN_MEMORY_WITH_BOTH,
            if is_cache { IN_MEMORY_WITH_BOTH } else { IN_MEMORY_WITH_SNAPSHOTS },
            ON_DISK,
            ON_DISK,
        ];
        let storage = match node {
            _ if self.allows_downgrade() => ON_DISK,
            1 => self.combination.select("persistence", &storages),
            _ => self.one_of(&storages),
        };

        let mut flags: Vec<String> = storage.iter().copied().map(str::to_owned).collect();
        if is_cache {
            flags.extend(settings::generate_cache(&mut self.random, storage == ON_DISK));
        }

        let backlogs: [&[&str]; 4] =
            [&[], &[], &["repl-backlog-size 200"], &["repl-backlog-size 200", "repl-backlog-disk-size 0"]];
        flags.extend(self.one_of(&backlogs).iter().copied().map(str::to_owned));

        let limit = self.one_of(&[None, None, None, Some("client-output-buffer-limit replica 300 0 0")]);
        flags.extend(limit.map(str::to_owned));
        flags
    }

    fn faults(&mut self, seed: u64) -> FaultConfig {
        let is_calm = self.is_gentle || has_calm_turn(seed, self.focus.is_some());
        let faults = if is_calm { self.delays() } else { self.all_faults() };

        // An append-only file has no checksums, so its disk keeps a prefix of the appended bytes, and maybe zeros.
        let grows_in_order = !self.topology.is_cluster();
        let low_limits = faults.low_limits || self.allows_downgrade();
        FaultConfig { frame_latency_ns_max: self.latency_ns_max, grows_in_order, low_limits, ..faults }
    }

    /// Generates a fault configuration that only delays disks and threads.
    fn delays(&mut self) -> FaultConfig {
        FaultConfig {
            latency_ns_max: self.one_of(&[0, 50_000, 2_000_000]),
            // Threads on a busy machine are sometimes delayed, which grants no exemption.
            behind: self.rate(&[0, 300, 300, 1000]),
            behind_ns_max: 2 * self.latency_ns_max + 2_000_000,
            low_limits: self.combination.has("low_limits"),
            ..FaultConfig::default()
        }
    }

    fn all_faults(&mut self) -> FaultConfig {
        let faults = self.combination.faults();
        FaultConfig {
            // Startup alone takes hundreds of operations.
            crash: self.combination.rate("crash", &[200, 1000, 3000, 3000]),
            behind: self.combination.rate("behind", &[1000, 20_000]),
            // Only operators make larger clock steps, so that their effect on leases is known.
            wall_step_us_max: faults.wall_step_us_max.min(10_000_000),
            wall_drift_ppm: faults.wall_drift_ppm.clamp(-200, 200),
            stall_ns_max: faults.stall_ns_max.min(STALL_NS_MAX),
            frame_late_ns_max: self.one_of(&[5_000_000, 300_000_000, 2_000_000_000]),
            pause_ns_max: self.one_of(&[100_000_000, 3_000_000_000]),
            cut_seconds_max: 1 + self.random.below(5),
            outage_percent: self.one_of(&[0, 10, 100]),
            ..faults
        }
    }

    /// Picks a rate from a list of inverse probabilities, where 0 means never.
    fn rate(&mut self, one_in: &[u32]) -> Rate {
        Rate::one_in(self.one_of(one_in))
    }
}
