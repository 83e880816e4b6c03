//! Builds a run from a seed: a topology, settings, and a random subset of the steps of applications, of operators' steps, and of faults.
//!
//! A quarter of the runs are gentle. They have no faults, and one operator who stops nodes in an orderly way and waits in between.

use super::backups;
use super::case::{
    ALL_NODES, Action, Blow, FOLLOWER, Flag, Form, MASTER, Metadata, Op, Step, Stop, Strike, TargetFault, Topology,
    Workload,
};
use super::commands::{ANYWHERE, IN_CLUSTER, OUTSIDE_CLUSTER};
use super::data::COUNTERS;
use super::draw::Draw;
use super::focus::{self, Focus};
use super::talk::{self, Topic};
use crate::check::linear::Call;
use crate::check::server::DATABASES;
use crate::chooser::Salted;
use crate::profile::Profile;
use crate::profile::engine::case::End;
use crate::{Fault, FaultConfig, Rate, Schedule, WorldConfig};
use std::collections::BTreeSet;

/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 100_000_000;
/// The longest stall of a disk: longer than an election.
const STALL_NS_MAX: u64 = 3_000_000_000;

/// A change of the members is over after so many of the longest latencies.
const TRIPS_OF_A_CHANGE: u64 = 8;

/// The kinds of requests of single applications, as the arms of [`Generator::request`] number them: keys, backups, replicated text, a
/// full queue, an empty one, leases, metadata, settings.
const APPLICATIONS: [&[usize]; 8] =
    [&[0], &[1], &[2, 2, 3, 8, 9], &[4, 5], &[4, 5, 5, 5], &[6, 6, 6, 7], &[10, 11, 11], &[10, 12]];

/// The topologies take turns, so that few seeds meet them all. With these shares each gets about a third of the time.
const CLUSTER_ONE_IN: u64 = 16;
const REPLICAS_ONE_IN: u64 = 3;
/// The arm of [`Generator::request`] that draws a talk.
const TALK: usize = 13;

/// The choices of a seed.
struct Generator {
    random: Salted,
    topology: Topology,
    is_gentle: bool,
    focus: Option<&'static Focus>,
    /// The longest time of a segment on its way.
    latency_ns_max: u64,
    draw: Draw,
    topics: Vec<Topic>,
    /// Whether its talks move on to other commands and topics.
    is_touring: bool,
}

/// Builds the world and the workload of `seed`, with these planted bugs.
pub(super) fn case(profile: Profile, seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, Workload) {
    let mut random = Salted::new(seed ^ 0x6e6f_6465);
    let kind = match profile {
        Profile::Redis => 0,
        Profile::Replica => 1,
        _ if seed % CLUSTER_ONE_IN == 1 && cfg!(target_os = "linux") => 2,
        _ => usize::from(seed.is_multiple_of(REPLICAS_ONE_IN)),
    };

    let turn = (seed / CLUSTER_ONE_IN) as usize;
    let focus = (kind == 2 && turn % 2 == 1).then(|| focus::ALL[turn / 2 % focus::ALL.len()]);
    let is_divided = kind == 2 && random.weighted(&focus.map_or([1, 1], |focus| focus.groups)) == 1;
    let topology = match kind {
        0 => Topology::Single,
        1 => Topology::Replicas(random.pick(&[2, 2, 3])),
        _ => Topology::Cluster {
            nodes: random.pick(focus.map_or(&[3, 3, 3, 3, 4, 5], |focus| focus.nodes)),
            groups: if is_divided { random.pick(&[2, 2, 3, 4]) } else { 1 },
        },
    };

    let is_gentle = focus.map_or(random.one_in(4), |focus| focus.is_gentle);
    // The counters that judge the backups of several groups must stay.
    let draw =
        Draw::new(random.bits(), if is_divided { 1 } else { random.pick(&[1, 1, 2, DATABASES as u64]) }, !is_divided);
    let latency_ns_max = random.pick(&[1_000, 100_000, 2_000_000, 10_000_000]);
    let mut topics = topics(&mut random, topology);
    topics.extend(random.one_in(8).then_some(Topic::Ballast));
    let is_touring = random.one_in(2);
    let mut generator = Generator { random, topology, is_gentle, focus, latency_ns_max, draw, topics, is_touring };
    let mut workload = generator.workload();
    let faults = generator.faults(seed);
    let schedule = generator.one_of(&[0, 0, 2, 10, 100]);
    if generator.one_in(if kind == 2 { 3 } else { 6 }) {
        generator.add_backups(&mut workload);
    }

    if focus.is_none() && generator.one_in(if kind == 2 { 3 } else { 16 }) {
        super::disks::add_faults(&mut workload, &mut generator.random);
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };
    let schedule = if schedule == 0 { Schedule::BySeed } else { Schedule::Random { one_in: schedule } };
    (WorldConfig { schedule, ..world }, workload)
}

/// Chooses the topics of a seed's talks. A cluster has more of them, since it has few seeds.
fn topics(random: &mut Salted, topology: Topology) -> Vec<Topic> {
    use Topic::{Block, Cache, Expired, Flood, Messages, Pipeline, Script, Transaction, Upkeep, User, Wait, Watch};
    let mut topics = vec![Pipeline; 2];
    topics.extend(vec![Flood; random.pick(&[0, 1, 2])]);
    for topic in [Transaction, Script, Watch, Block, Expired, Wait, Cache, Messages, User, Upkeep] {
        topics.extend(vec![topic; random.pick(if topology.is_cluster() { &[0, 1, 1][..] } else { &[0, 0, 0, 1, 2] })]);
    }
    topics
}

impl Generator {
    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        self.random.pick(choices)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.one_in(count)
    }

    fn below(&mut self, count: u32) -> u32 {
        self.random.below(count.max(1).into()) as u32
    }

    fn node(&mut self) -> u8 {
        1 + self.below(60) as u8
    }

    /// Switches about half of the weights off, but not all.
    fn subset<const N: usize>(&mut self, weights: [u64; N]) -> [u64; N] {
        let kept = self.random.weighted(&weights);
        std::array::from_fn(|at| if at == kept || self.one_in(2) { weights[at] } else { 0 })
    }

    fn workload(&mut self) -> Workload {
        // The shortest runs are dense: their clients hardly pause.
        let lengths_ms = if self.topology.is_cluster() { [50, 500, 2000, 5000] } else { [5, 50, 500, 2000] };
        let length_ms = self.one_of(&lengths_ms);
        let clients = self.one_of(&[2, 3, 4, 6]);
        let mut ops = self.requests(length_ms, clients);
        let operations = self.operations(length_ms, clients);
        let has_silence = operations.iter().any(|(_, op)| op.action == Action::Mute);
        let count = ops.len();
        let parts = operations.len() + 1;
        for (at, operation) in operations.into_iter().enumerate().rev() {
            ops.insert(count * (at + 1) / parts, operation);
        }

        let mut steps: Vec<Step> = (0..).zip(ops).map(|(id, (client, op))| Step::Client { id, client, op }).collect();
        if !self.is_gentle && self.one_in(4) {
            let end = End { close: self.one_in(3), power_loss: self.one_in(2) };
            steps.insert(self.below(steps.len() as u32) as usize, Step::Reopen(end));
        }

        Workload {
            topology: self.topology,
            has_names: self.one_in(5),
            old_nodes: self.old_nodes(),
            flags: self.flags(has_silence),
            segment_bytes_max: self.one_in(4).then(|| {
                if self.topics.contains(&Topic::Ballast) || self.topology.is_cluster() {
                    300
                } else {
                    self.one_of(&[30, 200])
                }
            }),
            is_hasty: !self.is_gentle && self.one_in(5),
            patience_ms: self.one_of(&[300, 1500, 5000]),
            away_ms_max: self.one_of(&[20, 500, 4000]),
            last_blow: (self.one_in(3) == self.topology.is_cluster()).then(|| self.node()),
            strikes: self.strikes(),
            steps,
        }
    }

    /// Draws faults at marks. A run reaches only some of them.
    fn strikes(&mut self) -> Vec<Strike> {
        if self.focus.is_some_and(|focus| focus.requests == [TALK]) {
            return vec![Strike {
                mark: "raft.snapshot_part_stored".to_owned(),
                visit: 2 + self.below(4),
                node: Some(MASTER),
                blow: Blow::Kill,
            }];
        }

        let count = if self.is_gentle { 0 } else { self.one_of(&[0, 4, 12]) };
        let frequent =
            vec!["server.replying", if self.topology.is_cluster() { "server.confirming" } else { "server.syncing" }];
        let lists = [super::marks(), super::marks(), frequent, [aidb::aof::MARKS, aidb::lsm::MARKS].concat()];
        let strike = |at: usize| {
            let visits = if at % 4 == 2 { 100 } else { self.one_of(&[1, 3, 10]) };
            let blows = [
                Blow::Kill,
                Blow::PowerLoss,
                Blow::Outage,
                Blow::Isolate(2500),
                Blow::Isolate(2500),
                Blow::Delay(3),
                Blow::Delay(150),
                self.disk_error(),
            ];

            Strike {
                mark: self.one_of(&lists[at % 4]).to_owned(),
                visit: 1 + self.below(visits),
                node: None,
                blow: self.one_of(&blows),
            }
        };
        let mut strikes: Vec<_> = (0..count).map(strike).collect();

        // A leader is deposed while replies wait for their confirmation.
        for (mark, visits) in [("server.confirming", 20), ("server.confirming", 100), ("cmd.waiter_served", 3)] {
            let strike =
                Strike { mark: mark.to_owned(), visit: 1 + self.below(visits), node: None, blow: Blow::Isolate(2500) };
            strikes.extend((count > 0 && self.topology.is_cluster()).then_some(strike));
        }

        // A disk fails while clients write. Faults at a rate mostly meet the start of a server.
        for mark in ["server.replying", "server.replying", "server.syncing"] {
            let strike =
                Strike { mark: mark.to_owned(), visit: 1 + self.below(100), node: None, blow: self.disk_error() };
            strikes.extend((count == 4 && !self.topology.is_cluster()).then_some(strike));
        }
        strikes
    }

    fn disk_error(&mut self) -> Blow {
        let salt = self.random.bits();
        Blow::Disk(self.one_of(&[
            Fault::SyncFail { no_space: false, salt },
            Fault::WriteFail { salt },
            Fault::NoSpace { ios: 1, salt },
        ]))
    }

    /// Gives the servers a target and an HTTP port. Backups run beside the steps of operators, or in place of snapshots.
    fn add_backups(&mut self, workload: &mut Workload) {
        let drawn =
            [self.one_of(&["backup-keep 1", "backup-keep 2"]), self.one_of(&["backup-every 0", "backup-every 2s"])];
        workload
            .flags
            .extend(backups::FLAGS.iter().chain(&drawn).map(|text| Flag { node: None, text: (*text).to_owned() }));
        for step in &mut workload.steps {
            let Step::Client { op: Op { action, .. }, .. } = step else { continue };
            let delay_ms = self.one_of(&[0, 0, 2, 20]);
            let backup = match self.below(8) {
                0 | 1 => Action::HarmTarget(TargetFault::Rot(self.below(1000))),
                2 => Action::HarmTarget(TargetFault::Vanish),
                3 => Action::HarmTarget(TargetFault::RefuseDeletes(self.one_in(2))),
                _ => Action::Backup(self.one_in(4).then(|| self.below(2000))),
            };

            match action {
                Action::Save(_) if self.one_in(2) => *action = backup,
                Action::Beside(_, _, second) if **second == Action::Save(false) => **second = backup,
                Action::Save(_) | Action::Stop(..) | Action::Cut(..) | Action::Forget(..) | Action::Reload(_) => {
                    *action = Action::Beside(Box::new(backup), delay_ms, Box::new(action.clone()));
                }
                _ if !action.is_of_operator() && self.one_in(20) => *action = Action::AskReadiness,
                _ => {}
            }
        }
    }

    /// Returns the steps of the applications, each with its client.
    fn requests(&mut self, length_ms: u32, clients: u32) -> Vec<(u8, Op)> {
        let mut kinds = self.subset([10, 4, 6, 4, 5, 6, 4, 1, 3, 6, 4, 6, 2, 1, 2]);
        kinds[TALK] = kinds.iter().sum();
        if let Some(focus) = self.focus {
            kinds = focus::weights(focus.requests).map(|weight| 16 * weight);
            kinds[TALK] += focus.requests.len() as u64;
        } else if self.one_in(6) {
            // One application alone meets its rare states more often.
            kinds = focus::weights(self.one_of(&APPLICATIONS));
        }

        let keys = self.one_of(&[1, 2, 4]);
        let count = if 4 * kinds[TALK] > kinds.iter().sum() { 10 + self.below(30) } else { 20 + self.below(100) };
        let role = self.focus.and_then(|focus| focus.role).filter(|_| self.one_in(2));
        let request = |id| {
            // Half of the requests follow the one before at once.
            let pause_ms = if self.one_in(2) { 0 } else { self.below(3 * length_ms * clients / count) };
            let action = self.request(&kinds, keys, id);
            // With a focus the first client never waits, so that it writes while the others do.
            let client = match action {
                Action::Pop(..) | Action::Listen(_) if self.focus.is_some() => 1 + self.below(clients - 1),
                Action::Push(_) | Action::Lease(_) if self.focus.is_some() => 0,
                _ => self.below(clients),
            };
            (client as u8, Op { pause_ms, node: role.unwrap_or(self.node()), action })
        };
        (0..count).map(request).collect()
    }

    /// Returns the steps of the operators, whose numbers follow those of the `clients`.
    fn operations(&mut self, length_ms: u32, clients: u32) -> Vec<(u8, Op)> {
        let kinds = self.operator_kinds();
        let operators = if self.is_gentle { 1 } else { self.one_of(&[1, 1, 2]) };
        let count = u32::from(self.topology.is_cluster()) + self.below(6);
        let mut ops = Vec::new();
        for _ in 0..count {
            let operator = (clients + self.below(operators)) as u8;
            if self.is_gentle || self.one_in(5) {
                ops.push((operator, Op { pause_ms: 0, node: 1, action: Action::AwaitHealth }));
            }
            if self.topology.is_cluster() && self.one_in(10) {
                ops.push((operator, Op { pause_ms: 0, node: self.node(), action: Action::Intrude }));
            }

            let mut longest_ms = self.one_of(&[1, 100, 3 * length_ms / count, 3 * length_ms / count]);
            let role =
                self.focus.and_then(|focus| focus.role).or(self.one_of(&[None, None, Some(MASTER), Some(FOLLOWER)]));
            for action in self.procedure(&kinds) {
                let node = role.unwrap_or(self.node());
                ops.push((operator, Op { pause_ms: self.below(longest_ms), node, action }));
                longest_ms = self.one_of(&[1, 1, 200, 2000]);
            }
        }
        ops
    }

    /// Returns one operation, or several that belong together. To replace machines, new ones join, and old ones are stopped and forgotten.
    fn procedure(&mut self, kinds: &[u64]) -> Vec<Action> {
        let operation = self.operation(kinds);
        if let Action::Stop(how, Some(_)) = operation
            && self.topology.is_cluster()
            && !self.is_gentle
            && self.one_in(4)
        {
            return vec![Action::GoBack(how)];
        }

        if matches!(operation, Action::Stop(Stop::Terminate, Some(0))) {
            // An upgrade restarts one node after the other.
            return [0; 3]
                .iter()
                .flat_map(|_| [operation.clone(), Action::AwaitHealth])
                .take(self.one_of(&[1, 5]))
                .collect();
        }

        let hands_over = matches!(operation, Action::Failover | Action::Stop(Stop::Shutdown, _));
        if hands_over && self.topology.has_replicas() && !self.is_gentle && self.one_in(2) {
            // Replicas lag when it begins.
            return vec![Action::Cut(ALL_NODES.collect(), 500, true), operation];
        }

        if operation == Action::Reload(true) {
            // The server may die before its log has the loaded data.
            let kill = Action::Stop(Stop::Kill, Some(0));
            let delay_ms = self.one_of(&[2, 10, 50, 200]);
            let interrupted = Action::Beside(Box::new(operation.clone()), self.below(delay_ms), Box::new(kill));
            return vec![Action::Save(false), if self.is_gentle || self.one_in(2) { operation } else { interrupted }];
        }

        if self.topology.is_cluster()
            && !self.is_gentle
            && self.focus.is_none_or(|focus| focus.overlaps)
            && self.one_in(2)
        {
            let beside = |first, ms, second| vec![Action::Beside(Box::new(first), ms, Box::new(second))];
            match operation {
                Action::Save(_) => {
                    // A slow link delays the question of the backup to one leader.
                    let slow = Action::Cut(vec![self.node()], self.one_of(&[30, 100]), false);
                    return beside(slow, 0, Action::Save(false));
                }
                Action::Forget(..) => {
                    let failure = match self.one_in(3) {
                        true => Action::Stop(Stop::PowerLoss, Some(1000)),
                        false => Action::Cut(ALL_NODES.collect(), self.one_of(&[2000, 8000, 8000]), true),
                    };
                    // It strikes while the request is on its way, or is being committed.
                    let delay_ms = self.random.below(TRIPS_OF_A_CHANGE * self.latency_ns_max) / 1_000_000;
                    return beside(operation, delay_ms as u32, failure);
                }
                Action::Wipe(_) => return vec![Action::Join(false), Action::AwaitHealth, Action::Wipe(true)],
                _ => {}
            }
        }

        if !matches!(operation, Action::Forget(_, true)) || self.is_gentle {
            return vec![operation];
        }
        let joins = vec![Action::Join(false); self.one_of(&[0, 1, 2, 2])];
        let stop = Action::Stop(self.one_of(&[Stop::Terminate, Stop::Kill, Stop::PowerLoss]), None);
        let stops = vec![stop; self.one_of(&[1, 2, 2])];
        let forgets = vec![operation; self.one_of(&[1, 2])];
        let waits = vec![Action::AwaitHealth; self.one_of(&[0, 1, 1])];
        if self.one_in(2) { [joins, waits, stops, forgets].concat() } else { [stops, joins, forgets].concat() }
    }

    fn request(&mut self, kinds: &[u64], keys: u32, id: u32) -> Action {
        let metadata = [Metadata::Library, Metadata::Library, Metadata::User, Metadata::User, Metadata::Setting];
        match self.random.weighted(kinds) {
            0 => {
                let all = [Call::Get, Call::Get, Call::Incr, Call::Incr, Call::Set(id), Call::Append(id), Call::Del];
                let calls = (0..self.one_of(&[1, 1, 1, 2, 3])).map(|_| self.one_of(&all)).collect();
                let form = self.one_of(&[Form::Pipeline, Form::Pipeline, Form::Transaction, Form::Script]);
                Action::Calls(self.below(keys) as u8, calls, form)
            }
            1 => Action::Count((0..1 + self.below(8)).map(|_| self.below(COUNTERS.into()) as u8).collect()),
            2 => Action::Extend(self.one_in(3)),
            3 => Action::Trace,
            4 => Action::Push(self.one_of(&[1, 1, 4])),
            5 => Action::Pop(self.one_of(&[10, 300, 4000]), self.one_in(3)),
            6 => Action::Lease(self.one_in(3)),
            7 => Action::Listen(self.one_of(&[300, 2000])),
            8 => Action::Ballast(self.one_of(&[2_000, 40_000])),
            9 if self.one_in(3) => Action::Send(vec![self.draw.inquiry(), self.draw.inquiry()]),
            9 => {
                let own = if self.topology.is_cluster() { IN_CLUSTER } else { OUTSIDE_CLUSTER };
                let row = self.one_of(&[ANYWHERE, own].concat()).replace('#', &id.to_string());
                Action::Send(row.split(';').map(str::to_owned).collect())
            }
            10 => Action::Change(self.one_of(&metadata)),
            11 => Action::Probe(self.one_of(&metadata)),
            12 => Action::Tune(self.one_of(&[1, 8])),
            TALK => {
                if self.is_touring && self.one_in(2) {
                    self.draw.choose_commands();
                    self.topics.retain(|topic| *topic == Topic::Ballast);
                    self.topics.extend(topics(&mut self.random, self.topology));
                }
                if self.topology.is_cluster() && !self.topology.has_one_group() {
                    self.draw.tag = self.one_of(&["{a}", "{b}"]);
                }
                Action::Talk(talk::draw(&mut self.draw, &self.topics, id))
            }
            _ => Action::Inspect,
        }
    }

    /// Returns the weights of the arms of [`operation`](Self::operation).
    fn operator_kinds(&mut self) -> [u64; 12] {
        let mut weights = match self.topology {
            Topology::Single => [4, 2, 0, 0, 4, 0, 0, 0, 0, 0, 0, 1],
            Topology::Replicas(_) => [4, 2, 0, 0, 6, 4, 1, 0, 1, 4, 3, 1],
            Topology::Cluster { .. } => [4, 3, 4, 4, 6, 4, 2, 1, 2, 0, 0, 1],
        };
        if let Some(focus) = self.focus {
            return focus::weights(focus.operations);
        }
        if self.is_gentle {
            weights[4..9].fill(0);
            weights[10] = 0;
        }
        self.subset(weights)
    }

    fn operation(&mut self, kinds: &[u64]) -> Action {
        let away_ms = self.one_of(&[Some(0), Some(1000), Some(4000), None]);
        // No other node would serve the remaining steps.
        let away_ms = away_ms.or((self.topology == Topology::Single).then_some(0));
        match self.random.weighted(kinds) {
            0 => Action::Stop(
                self.one_of(&[Stop::Terminate, Stop::Terminate, Stop::Shutdown]),
                if self.is_gentle { Some(0) } else { away_ms },
            ),
            1 if !self.topology.is_cluster() && self.one_in(2) => Action::Reload(self.one_in(2)),
            1 => Action::Save(self.one_in(3)),
            2 => Action::Join(self.one_in(4)),
            3 => Action::Forget(self.node(), !self.one_in(3)),
            4 => Action::Stop(self.one_of(&[Stop::Kill, Stop::PowerLoss]), away_ms),
            5 if self.one_in(if self.topology.is_cluster() { 3 } else { 2 }) => Action::Mute,
            5 => {
                let some = (0..self.one_of(&[1, 2])).map(|_| self.node()).collect();
                let others = if self.one_in(2) { ALL_NODES.collect() } else { some };
                Action::Cut(others, self.one_of(&[300, 2000, 6000]), !self.one_in(3))
            }
            6 => Action::Wipe(self.one_in(2)),
            7 if self.topology.is_cluster() && self.one_in(2) => Action::RollBack,
            7 => Action::Restore,
            8 => Action::Move(self.one_of(&[0, 0, 2000])),
            9 => Action::Failover,
            10 => {
                let mut order: Vec<u8> = (1..=self.topology.nodes()).collect();
                order.rotate_left(self.below(self.topology.nodes().into()) as usize);
                Action::Arrange(order, self.one_in(2))
            }
            _ => Action::StepClock(self.one_of(&[7200, 7200, -7200])),
        }
    }

    fn old_nodes(&mut self) -> Vec<u8> {
        let is_upgraded = self.topology.is_cluster() && self.one_in(8);
        (1..=self.topology.nodes()).filter(|_| is_upgraded && !self.one_in(3)).collect()
    }

    fn flags(&mut self, has_silence: bool) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut add = |node, text: &str| {
            flags.extend(text.split(';').filter(|text| !text.is_empty()).map(|text| Flag { node, text: text.into() }))
        };
        add(None, self.one_of(&["memtable-bytes 65536", "memtable-bytes 1048576"]));
        add(None, if self.focus.is_none() && self.one_in(2) { "" } else { "notify-keyspace-events EA" });
        for _ in 0..self.one_of(&[0, 4, 12]) {
            add(None, &self.draw.setting(false));
        }

        add(None, self.one_of(&["", "", "", "tracking-table-max-keys 1"]));
        if let Topology::Cluster { nodes, .. } = self.topology {
            add(None, self.one_of(&["", "cluster-log-bytes 1048576"]));
            add(None, self.one_of(&["", "", "cluster-keyspace-events all"]));
            add(None, if nodes > 3 { self.one_of(&["", "cluster-copies 3", "cluster-copies 3"]) } else { "" });
            add(None, if nodes > 3 { self.one_of(&["", "cluster-replace-after 2"]) } else { "" });
            return flags;
        }

        add(None, self.one_of(&["", "", "appendfsync no", "appendfsync always", "appendfsync always"]));
        add(None, self.one_of(&["repl-timeout 5;repl-ping-replica-period 1", "repl-timeout 15"]));
        if self.topology.has_replicas() {
            let needs_replica = has_silence != self.one_in(6);
            add(None, if needs_replica { "min-replicas-to-write 1;min-replicas-max-lag 1" } else { "" });
            add(None, self.one_of(&["", "repl-backlog-ttl 1"]));
        }

        for node in (1..=self.topology.nodes()).map(Some) {
            let storages = [
                "engine memory;appendonly yes;save ",
                "engine memory;appendonly yes;save 1 5;aof-use-rdb-preamble no",
                "engine memory;save 1 1",
                "",
                "",
            ];

            let is_cache = self.topics.contains(&Topic::Ballast) && !self.one_in(4);
            add(node, self.one_of(&storages[..if is_cache { 2 } else { 5 }]));
            if is_cache {
                let policy = self.random.word(
                    "allkeys-lru allkeys-lfu allkeys-random volatile-lru volatile-random volatile-ttl noeviction",
                );
                add(node, &format!("maxmemory {}kb;maxmemory-policy {policy}", self.one_of(&[150, 300, 600])));
            }

            add(
                node,
                self.one_of(&["", "", "repl-backlog-size 200", "repl-backlog-size 200;repl-backlog-disk-size 0"]),
            );
            add(node, self.one_of(&["", "", "", "client-output-buffer-limit replica 300 0 0"]));
        }
        flags
    }

    fn faults(&mut self, seed: u64) -> FaultConfig {
        let frame_latency_ns_max = self.latency_ns_max;
        // An append-only file has no checksums, so its disk keeps a prefix of the appended bytes.
        let grows_in_order = !self.topology.is_cluster();
        if self.is_gentle || self.one_in(if self.focus.is_some() { 2 } else { 4 }) {
            let latency_ns_max = self.one_of(&[0, 50_000, 2_000_000]);
            // Threads of a busy machine are late at times, which excuses nothing.
            let behind = Rate::one_in(self.one_of(&[0, 300, 300, 1000]));
            let behind_ns_max = 2 * frame_latency_ns_max + 2_000_000;
            return FaultConfig {
                frame_latency_ns_max,
                latency_ns_max,
                behind,
                behind_ns_max,
                grows_in_order,
                low_limits: self.one_in(2),
                ..FaultConfig::default()
            };
        }

        let faults = FaultConfig::survivable(seed);
        let mut some = |rates: &[u32]| Rate::one_in(self.one_of(rates));
        FaultConfig {
            // A start alone has hundreds of operations.
            crash: some(&[0, 0, 200, 1000, 3000]),
            frame_lost: some(&[0, 0, 300, 3000]),
            frame_late: some(&[0, 0, 300]),
            cut: some(&[0, 0, 4, 10]),
            slow: some(&[0, 0, 10]),
            pause: some(&[0, 0, 4, 15]),
            clock: some(&[0, 0, 3]),
            behind: some(&[0, 0, 20_000, 1000]),
            // Larger steps are those of operators, whose effect on leases is known.
            wall_step: Rate(0),
            wall_step_us_max: faults.wall_step_us_max.min(10_000_000),
            wall_drift_ppm: faults.wall_drift_ppm.clamp(-200, 200),
            stall_ns_max: faults.stall_ns_max.min(STALL_NS_MAX),
            frame_late_ns_max: self.one_of(&[5_000_000, 300_000_000, 2_000_000_000]),
            pause_ns_max: self.one_of(&[100_000_000, 3_000_000_000]),
            cut_seconds_max: 1 + self.random.below(5),
            outage_percent: self.one_of(&[0, 10, 100]),
            frame_latency_ns_max,
            grows_in_order,
            ..faults
        }
    }
}
