//! Builds a run from a seed: a topology, settings, and a random subset of the steps of applications, of operators' steps, and of faults.
//!
//! A quarter of the runs are gentle. They have no faults, and one operator who stops nodes in an orderly way and waits in between.

use super::backups;
use super::case::{Action, FOLLOWER, Flag, Form, MASTER, Metadata, Op, Step, Stop, TargetFault, Topology, Workload};
use super::commands::{ANYWHERE, IN_CLUSTER, OUTSIDE_CLUSTER};
use super::data::COUNTERS;
use super::focus::{self, Focus};
use crate::check::linear::Call;
use crate::chooser::Salted;
use crate::profile::engine::case::End;
use crate::{FaultConfig, Rate, Schedule, WorldConfig};
use std::collections::BTreeSet;

/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 100_000_000;
/// The longest stall of a disk: longer than an election.
const STALL_NS_MAX: u64 = 3_000_000_000;

/// A change of the members is over after so many of the longest latencies.
const TRIPS_OF_A_CHANGE: u64 = 8;
/// Numbers that name every node.
const ALL_NODES: std::ops::RangeInclusive<u8> = 1..=crate::scheduler::NODES_MAX as u8;

/// The kinds of requests of single applications, as the arms of [`Generator::request`] number them: keys, backups, replicated text, a
/// full queue, an empty one, leases, metadata, settings.
const APPLICATIONS: [&[usize]; 8] =
    [&[0], &[1], &[2, 2, 3, 8, 9], &[4, 5], &[4, 5, 5, 5], &[6, 6, 6, 7], &[10, 11, 11], &[10, 12]];

/// The choices of a seed.
struct Generator {
    random: Salted,
    topology: Topology,
    is_gentle: bool,
    focus: Option<&'static Focus>,
    /// The longest time of a segment on its way.
    latency_ns_max: u64,
}

/// Builds the world and the workload of `seed`, with these planted bugs.
pub(super) fn case(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, Workload) {
    let mut random = Salted::new(seed ^ 0x6e6f_6465);
    let focus = focus::ALL.get(random.below(2 * focus::ALL.len() as u64) as usize).copied();
    let focus = focus.filter(|_| cfg!(target_os = "linux"));
    let kind = random.weighted(&focus.map_or([3, 4, 4, 4], |focus| [0, 0, focus.groups[0], focus.groups[1]]));
    let is_gentle = focus.map_or(random.below(4) == 0, |focus| focus.is_gentle);
    let mut generator = Generator { random, topology: Topology::Single, is_gentle, focus, latency_ns_max: 0 };
    generator.latency_ns_max = generator.one_of(&[100_000, 2_000_000, 10_000_000]);
    generator.topology = match kind {
        1 => Topology::Replicas(generator.one_of(&[2, 3])),
        2 | 3 if cfg!(target_os = "linux") => {
            let groups = if kind == 2 { 1 } else { generator.one_of(&[2, 3, 3, 4]) };
            Topology::Cluster { nodes: generator.one_of(focus.map_or(&[3, 3, 3, 4, 5], |focus| focus.nodes)), groups }
        }
        _ => Topology::Single,
    };
    let mut workload = generator.workload();
    let (faults, schedule) = (generator.faults(seed), generator.one_of(&[0, 0, 2, 10, 100]));
    if generator.one_in(3) {
        generator.add_backups(&mut workload);
    }
    if generator.one_in(3) {
        generator.add_races(&mut workload);
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };
    let schedule = if schedule == 0 { Schedule::BySeed } else { Schedule::Random { one_in: schedule } };
    (WorldConfig { schedule, ..world }, workload)
}

impl Generator {
    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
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
        let (length_ms, clients) = (self.one_of(&[500, 2000, 5000]), self.one_of(&[2, 3, 4, 6]));
        let (mut ops, operations) = (self.requests(length_ms, clients), self.operations(length_ms, clients));
        let (count, parts) = (ops.len(), operations.len() + 1);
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
            flags: self.flags(),
            segment_bytes_max: (!self.topology.is_cluster() && self.one_in(4)).then_some(200),
            is_hasty: !self.is_gentle && self.one_in(5),
            patience_ms: self.one_of(&[300, 1500, 5000]),
            away_ms_max: self.one_of(&[20, 500, 4000]),
            last_blow: self.one_in(3).then(|| self.node()),
            steps,
        }
    }

    /// Puts a race after some steps of the applications.
    fn add_races(&mut self, workload: &mut Workload) {
        for at in (0..workload.steps.len()).rev() {
            if let Step::Client { client, op, .. } = &workload.steps[at]
                && !op.action.is_of_operator()
                && self.one_in(15)
            {
                let (id, op) = (workload.steps.len() as u32, Op { pause_ms: 0, node: op.node, action: Action::Race });
                workload.steps.insert(at + 1, Step::Client { id, client: *client, op });
            }
        }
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
        let mut kinds = self.subset([10, 4, 6, 4, 5, 6, 4, 1, 3, 6, 4, 6, 2]);
        if let Some(focus) = self.focus {
            kinds = focus::weights(focus.requests);
        } else if self.one_in(2) {
            // One application alone meets its rare states more often.
            kinds = focus::weights(self.one_of(&APPLICATIONS));
        }
        let (keys, count) = (self.one_of(&[1, 2, 4]), 20 + self.below(100));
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
        let (kinds, operators) = (self.operator_kinds(), if self.is_gentle { 1 } else { self.one_of(&[1, 1, 2]) });
        let (count, mut ops) = (u32::from(self.topology.is_cluster()) + self.below(6), Vec::new());
        for _ in 0..count {
            let operator = (clients + self.below(operators)) as u8;
            if self.is_gentle || self.one_in(5) {
                ops.push((operator, Op { pause_ms: 0, node: 1, action: Action::AwaitHealth }));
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
        if matches!(operation, Action::Stop(Stop::Terminate, Some(0))) {
            // An upgrade restarts one node after the other.
            return [0; 3]
                .iter()
                .flat_map(|_| [operation.clone(), Action::AwaitHealth])
                .take(self.one_of(&[1, 5]))
                .collect();
        }
        if operation == Action::Reload(true) {
            // The server may die before its log has the loaded data.
            let (kill, delay_ms) = (Action::Stop(Stop::Kill, Some(0)), self.one_of(&[2, 10, 50, 200]));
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
        let (stops, forgets) = (vec![stop; self.one_of(&[1, 2, 2])], vec![operation; self.one_of(&[1, 2])]);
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
            5 => Action::Pop(self.one_of(&[10, 300, 3000]), self.one_in(3)),
            6 => Action::Lease(self.one_in(3)),
            7 => Action::Listen(self.one_of(&[300, 2000])),
            8 => Action::Ballast(self.one_of(&[2_000, 40_000])),
            9 => {
                let own = if self.topology.is_cluster() { IN_CLUSTER } else { OUTSIDE_CLUSTER };
                let row = self.one_of(&[ANYWHERE, own].concat()).replace('#', &id.to_string());
                Action::Send(row.split(';').map(str::to_owned).collect())
            }
            10 => Action::Change(self.one_of(&metadata)),
            11 => Action::Probe(self.one_of(&metadata)),
            _ => Action::Tune(self.one_of(&[1, 8])),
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

    fn flags(&mut self) -> Vec<Flag> {
        let mut flags = Vec::new();
        let mut add = |node, text: &str| {
            flags.extend(text.split(';').filter(|text| !text.is_empty()).map(|text| Flag { node, text: text.into() }))
        };
        add(None, self.one_of(&["memtable-bytes 65536", "memtable-bytes 1048576"]));
        add(None, if self.focus.is_none() && self.one_in(2) { "" } else { "notify-keyspace-events EA" });
        if let Topology::Cluster { nodes, .. } = self.topology {
            add(None, self.one_of(&["", "cluster-log-bytes 1048576"]));
            add(None, self.one_of(&["", "", "cluster-keyspace-events all"]));
            add(None, if nodes > 3 { self.one_of(&["", "cluster-copies 3", "cluster-copies 3"]) } else { "" });
            add(None, if nodes > 3 { self.one_of(&["", "cluster-replace-after 2"]) } else { "" });
            return flags;
        }
        add(None, self.one_of(&["", "appendfsync always", "appendfsync always"]));
        add(None, self.one_of(&["repl-timeout 5;repl-ping-replica-period 1", "repl-timeout 15"]));
        for node in (1..=self.topology.nodes()).map(Some) {
            let in_memory = "engine memory;appendonly yes;save ";
            add(
                node,
                self.one_of(&["", "", in_memory, "engine memory;appendonly yes;save 1 5;aof-use-rdb-preamble no"]),
            );
            add(node, self.one_of(&["", "", "repl-backlog-size 16384;repl-backlog-disk-size 0"]));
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
            let (behind, behind_ns_max) =
                (Rate::one_in(self.one_of(&[0, 300, 300, 1000])), 2 * frame_latency_ns_max + 2_000_000);
            return FaultConfig {
                frame_latency_ns_max,
                latency_ns_max,
                behind,
                behind_ns_max,
                grows_in_order,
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
