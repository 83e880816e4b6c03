//! A client, which executes steps on one group from outside the nodes. It keeps writing whenever it has to wait.

use super::command_client::{CommandClient, LEADER_SEARCH_TIMEOUT};
use super::observe::{ArmedCrash, Stage};
use super::process::Request;
use super::shared::{DRIVER_ADDRESS, Shared};
use super::workload::{Membership, RaftAction, RaftOp};
use crate::profile::steps::StepId;
use aidb::env::Env;
use aidb_sim::Simulated;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::net::SimNet;
use aidb_sim::runtime::nodes::{crash_nodes, loss};
use std::rc::Rc;
use std::time::Duration;

/// The time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many checks a step waits for, which is enough for an election.
const POLLS_MAX: u32 = 40;
/// How many checks an interruption lasts, which is enough for a leadership transfer.
const INTERRUPT_POLLS: u32 = 6;
/// A lagging node misses this many writes, which take long enough for the leader to flush and truncate its log.
const LAG_WRITES: u32 = 5;
const LAG_WRITE_INTERVAL: Duration = Duration::from_millis(180);
const LAG_WRITE_BYTES: u32 = 6000;
/// Each phase of a partition has fewer writes than this, far enough apart to become separate entries.
const BURST_WRITES_MAX: u64 = 6;
const BURST_WRITE_INTERVAL: Duration = Duration::from_millis(60);
/// How long to wait for the reply to a batch if the membership changes.
const REPLY_TIMEOUT_MS: u32 = 500;

pub(super) struct Client {
    env: Env,
    shared: Rc<Shared>,
    net: SimNet,
    group: usize,
    random: Salted,
    commands: CommandClient,
}

impl Client {
    pub(super) fn new(env: &Env, shared: &Rc<Shared>, number: usize) -> Client {
        let net = shared.net(DRIVER_ADDRESS);
        let group = number % shared.groups().len();
        let commands = CommandClient::new(env, shared, DRIVER_ADDRESS + 1 + number as u8);
        Client { env: env.clone(), shared: shared.clone(), net, group, random: Salted::new(shared.seed), commands }
    }

    pub(super) fn step(&mut self, id: StepId, RaftOp { pause_ms, action }: RaftOp) {
        let shared = self.shared.clone();
        let group = self.group;
        self.random = Salted::new(aidb_sim::roll(shared.seed, "step", id.into()));
        self.env.sleep(Duration::from_millis(pause_ms.into()));
        if !matches!(action, RaftAction::Batch { .. }) {
            self.wait(POLLS_MAX, &|| !shared.leaders(group).is_empty());
        }
        self.env.tell(|| format!("step {id}, group {group}: {action:?}"));

        let members = shared.group(group, |group| group.placement.nodes());
        let member = self.random.pick(&members);
        match action {
            RaftAction::Batch { key, calls } => {
                let timeout_ms = match shared.membership {
                    Membership::Fixed { timeout_ms, .. } => timeout_ms,
                    Membership::Changing { .. } => REPLY_TIMEOUT_MS,
                };
                self.commands.ask(id, key, &calls, LEADER_SEARCH_TIMEOUT, Duration::from_millis(timeout_ms.into()));
            }
            RaftAction::Write => self.write(group, shared.shape.ballast_bytes),
            RaftAction::Read => self.read(group),
            RaftAction::Inspect => Request::Inspect { group }.send(self.net, member),
            RaftAction::Reconfigure => {
                self.retarget();
                self.wait(POLLS_MAX, &|| shared.group(group, |group| group.placement.is_settled));
            }
            RaftAction::Retarget => {
                self.retarget();
                let polls = self.random.below(10) as u32;
                self.wait(polls, &|| false);
            }
            RaftAction::TransferLeader if self.random.one_in(3) => Request::TakeLead { group }.send(self.net, member),
            RaftAction::TransferLeader => self.send_to_leaders(group, Request::TransferLeader { group }),
            RaftAction::Lag => self.lag(member),
            RaftAction::Partition => self.partition(&members),
            RaftAction::Interrupt => self.interrupt(),
            RaftAction::Resync => {
                let request = Request::Resync { group, is_unreadable: self.random.one_in(4) };
                for node in if self.random.one_in(3) { members } else { vec![member] } {
                    request.send(self.net, node);
                }
            }
            RaftAction::Crash => self.arm_crash(member),
            RaftAction::Restart => Request::Close.send(self.net, member),
            RaftAction::Wipe => match shared.discarding(group) {
                Some(node) => Request::Discard { group }.send(self.net, node),
                None => self.replace(member),
            },
        }
    }

    /// Waits for a condition, and returns whether it became true.
    pub(super) fn wait(&mut self, polls_max: u32, is_done: &dyn Fn() -> bool) -> bool {
        for _ in 0..polls_max {
            if is_done() {
                return true;
            }
            if self.random.one_in(4) {
                self.write(self.group, self.shared.shape.ballast_bytes);
            }

            // A deposed leader may also consider itself settled, so only a confirmed request settles a placement.
            for group in self.shared.groups() {
                let has_settled = |node| self.shared.process(node).is_some_and(|process| process.node.settled(group));
                let is_awaited = !self.shared.group(group, |group| group.placement.is_settled);
                let is_responsible = group == self.group || self.shared.with(|state| state.is_replacing);
                if is_awaited && is_responsible && self.shared.nodes().into_iter().any(has_settled) {
                    self.read(group);
                }
            }
            self.env.sleep(POLL_INTERVAL);
        }
        is_done()
    }

    fn send_to_leaders(&self, group: usize, request: Request) {
        for leader in self.shared.leaders(group) {
            request.send(self.net, leader);
        }
    }

    fn write(&mut self, group: usize, ballast_bytes: u32) {
        let salt = self.random.bits();
        self.send_to_leaders(group, Request::Write { group, salt, ballast_bytes });
    }

    fn read(&mut self, group: usize) {
        let salt = self.random.bits();
        self.send_to_leaders(group, Request::Read { group, salt });
    }

    /// Returns whether targets may change. An initial node can only finish joining before the first change.
    fn may_retarget(&self) -> bool {
        let shared = &self.shared;
        let has_joined = |node| shared.process(node).is_some_and(|process| !process.node.is_new());
        let has_changed = shared.with(|state| state.groups.iter().any(|group| group.placement.revision > 1));
        let have_joined = has_changed || (1..=shared.initial_nodes).all(has_joined);
        have_joined && !shared.is_fixed() && !shared.with(|state| state.is_replacing)
    }

    fn retarget(&mut self) {
        if self.may_retarget() {
            let nodes = self.shared.nodes();
            let discarding = self.shared.discarding(self.group);
            self.shared.group(self.group, |group| group.placement.shuffle(&mut self.random, &nodes, discarding));
        }
    }

    pub(super) fn lag(&mut self, node: u8) {
        self.shared.with(|state| state.lagging = Some(node));
        for _ in 0..LAG_WRITES {
            self.write(self.group, LAG_WRITE_BYTES);
            self.env.sleep(LAG_WRITE_INTERVAL);
        }
        self.shared.with(|state| state.lagging = None);
    }

    /// Leaves the leader with entries that it does not know to be committed, followed by entries that never will be.
    fn partition(&mut self, members: &[u8]) {
        let shared = self.shared.clone();
        let group = self.group;
        let Some(leader) = shared.leaders(group).pop() else { return };

        // The link fails in one direction first, so the followers store entries whose acknowledgements are lost.
        shared.with(|state| state.lagging = Some(leader));
        self.write_burst();

        // In a large group, a follower may share the leader's fate.
        let mut minority = vec![leader];
        if members.len() > 3 && self.random.one_in(2) {
            minority.push(self.random.pick(members));
        }
        shared.with(|state| {
            state.lagging = None;
            state.minority.clone_from(&minority);
        });
        self.write_burst();

        self.wait(POLLS_MAX, &|| shared.leaders(group).iter().any(|node| !minority.contains(node)));
        shared.with(|state| state.minority.clear());
        self.write_burst();

        // What the overwritten entries left behind shows only when the node replays its log, or serves it to others.
        match self.random.below(4) {
            0 => {}
            1 => Request::TakeLead { group }.send(self.net, leader),
            _ => {
                self.write_burst();
                Request::Close.send(self.net, leader);
            }
        }
    }

    fn write_burst(&mut self) {
        let ballast_bytes_max = self.random.pick(&[1, LAG_WRITE_BYTES / 2, LAG_WRITE_BYTES]);
        for _ in 0..self.random.below(BURST_WRITES_MAX) {
            let ballast_bytes = self.random.below(ballast_bytes_max.into()) as u32;
            self.write(self.group, self.shared.shape.ballast_bytes.max(ballast_bytes));
            self.env.sleep(BURST_WRITE_INTERVAL);
        }
    }

    fn interrupt(&mut self) {
        let shared = self.shared.clone();
        let group = self.group;
        self.retarget();

        let voter = shared.group(group, |group| self.random.pick(&group.placement.voters));
        let mut trigger = (Stage::ChunkStored, None);
        if self.random.one_in(3) {
            trigger = (Stage::JointStateLeft, Some(voter));
        }
        shared.with(|state| state.lags_at = Some(trigger));

        if self.wait(2 * INTERRUPT_POLLS, &|| shared.with(|state| state.lags_at.is_none())) {
            for _ in 0..3 {
                self.write(group, 0);
            }
            self.wait(2, &|| false);
            self.send_to_leaders(group, Request::TransferLeader { group });
            self.wait(INTERRUPT_POLLS, &|| false);
        }
        shared.with(|state| (state.lags_at, state.lagging) = (None, None));
    }

    fn arm_crash(&mut self, member: u8) {
        let stage = self.random.pick(&Stage::ALL);
        let delay_us_max = self.random.pick(&[1, 100, 10_000, 200_000]);
        let crash = ArmedCrash {
            delay: Duration::from_micros(self.random.below(delay_us_max)),
            victim: self.random.one_in(3).then_some(member),
            loss: self.random.one_in(2).then(|| loss(self.random.bits())),
        };
        self.shared.with(|state| state.crashes.push((stage, crash)));
    }

    /// Destroys `node` as soon as every group can survive that, and puts the spare node in its place.
    fn replace(&mut self, node: u8) {
        let shared = self.shared.clone();
        let Some(spare) = shared.with(|state| state.spare) else { return };
        if !self.may_retarget() {
            return;
        }

        shared.with(|state| {
            state.is_replacing = true;
            for group in &mut state.groups {
                if group.placement.voters.contains(&node) && group.placement.voters.len() < 3 {
                    group.placement.set(&state.nodes, &[]);
                }
            }
        });

        let are_settled = || shared.with(|state| state.groups.iter().all(|group| group.placement.is_settled));
        if self.wait(POLLS_MAX, &are_settled) {
            self.env.tell(|| format!("node {spare} replaces node {node}"));
            shared.with(|state| {
                state.spare = None;
                state.nodes.retain(|other| *other != node);
                state.nodes.push(spare);
                for group in &mut state.groups {
                    group.placement.shuffle(&mut self.random, &state.nodes, None);
                }
            });
            crash_nodes(Some(node), None);
        }
        shared.with(|state| state.is_replacing = false);
    }
}
