//! Backups: an operator outside the nodes asks for a moment of all groups, as a server does for `BGSAVE`.
//!
//! Meanwhile a client increments a counter in each group in turn. The operator asks one node after the other, so that the groups are marked
//! at different times. It then reads the counters from the snapshots of all replicas. Those of one group must be equal, and
//! [`cut`](crate::check::cut) judges them together.
//!
//! **Tripped by** `cluster_moment_in_batch`.

use super::case::Save;
use super::client::Client;
use super::process::{Asked, encode};
use super::shared::{Shared, State};
use crate::SimEnv;
use crate::check::cut::{self, Backup, Increment};
use crate::check::linear::{Call, Operation};
use crate::net::SimNet;
use crate::profile::steps::StepId;
use aidb::Result;
use aidb::cluster::Node;
use aidb::cluster::moment::{MARK_TIME, MomentId};
use aidb::command::db::DatabaseSnapshot;
use aidb::command::store::Store;
use aidb::env::{Env, EnvJoin, Mono};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The addresses of the operator and of its client.
const OPERATOR: u8 = 120;
const WRITER: u8 = 121;
/// The counters have keys from about here on, beyond those of other clients.
const COUNTERS: usize = 200;
/// How long the client writes before the first question, and its pause between two writes.
const HEAD_START: Duration = Duration::from_millis(30);
const WRITE_PAUSE: Duration = Duration::from_millis(2);
/// How long the client waits for a reply.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long the replicas get to apply the moment, and then to answer.
const CATCH_UP_TIME: Duration = Duration::from_millis(300);

/// A question of the operator to a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Mark the moment in the groups that the node leads.
    Mark,
    /// Let the replies behind it leave.
    Release,
    /// Read the snapshots, and drop them.
    Read,
}

/// An answer to [`Question::Mark`] or [`Question::Read`].
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Answer {
    Marked(Vec<usize>),
    /// The counter in the snapshot of each group.
    Counters(BTreeMap<usize, u64>),
}

/// Returns the key of the counter in a group.
fn counter_key(group: usize, groups: usize) -> u8 {
    (COUNTERS - COUNTERS % groups + group) as u8
}

/// Takes the backups of a workload, one after the other.
pub(super) fn run(env: &SimEnv, shared: &Shared) {
    let net = SimNet::new(OPERATOR, shared.workload().nodes_max());
    for (number, save) in (0..).zip(&shared.workload().saves) {
        env.sleep(Duration::from_millis(save.pause_ms.into()));
        let is_over = Rc::new(Cell::new(false));
        let (mine, state, ends) = (env.clone(), shared.clone(), is_over.clone());
        let writer = env.spawn_local("client of a backup", move || increment_until(&mine, &state, &ends));
        env.sleep(HEAD_START);
        let operator = Saver { env, shared, net, number };
        let (began, is_marked) = (shared.tick(), operator.mark(*save));
        operator.ask_all(Question::Release);
        is_over.set(true);
        env.sleep(CATCH_UP_TIME);
        let counters = operator.read();
        if is_marked {
            shared.with(|state| state.backups.push(Backup { began, counters }));
        }
        _ = writer.join();
    }
}

/// Increments the counters in turn, each after the reply for the one before.
fn increment_until(env: &SimEnv, shared: &Shared, is_over: &Cell<bool>) {
    let groups = usize::from(shared.workload().groups);
    // A client remembers one leader, so each group has its own. They take turns at one address.
    let mut clients: Vec<Client> = (0..groups).map(|_| Client::new(env, shared, WRITER)).collect();
    for group in (0..groups).cycle().take_while(|_| !is_over.get()) {
        clients[group].ask(StepId::MAX, counter_key(group, groups), &[Call::Incr], PATIENCE, PATIENCE);
        env.sleep(WRITE_PAUSE);
    }
}

/// The operator during one backup.
struct Saver<'s> {
    env: &'s SimEnv,
    shared: &'s Shared,
    net: SimNet,
    number: u8,
}

impl Saver<'_> {
    fn ask(&self, node: u8, question: Question) {
        self.net.post(node, encode(&Asked::Backup { number: self.number, question }));
    }

    fn ask_all(&self, question: Question) {
        (1..=self.shared.workload().nodes_max()).for_each(|node| self.ask(node, question));
    }

    /// Returns the next answer about this backup, with its node; `None` at `until`.
    fn answer(&self, until: Mono) -> Option<(u8, Answer)> {
        loop {
            let left = Some(until.since(self.env.now())).filter(|left| !left.is_zero())?;
            let frame = self.net.receive(Some(left))?;
            let (number, answer): (u8, Answer) = serde_json::from_slice(&frame.bytes).expect("an answer");
            if number == self.number {
                return Some((frame.from, answer));
            }
        }
    }

    /// Asks for the moment. Returns whether all groups were marked in time.
    fn mark(&self, save: Save) -> bool {
        let (until, mut marked) = (self.env.now().after(MARK_TIME), BTreeSet::new());
        for node in 1..=self.shared.workload().nodes_max() {
            self.ask(node, Question::Mark);
            self.env.sleep(Duration::from_millis(save.skew_ms.into()));
        }
        while marked.len() < self.shared.workload().groups.into() {
            match self.answer(until) {
                Some((_, Answer::Marked(groups))) => marked.extend(groups),
                Some(_) => {}
                None => return false,
            }
        }
        self.env.now() < until
    }

    /// Reads the counters of all snapshots, and checks that the replicas of each group agree.
    fn read(&self) -> BTreeMap<usize, u64> {
        self.ask_all(Question::Read);
        let (until, mut all) = (self.env.now().after(CATCH_UP_TIME), BTreeMap::new());
        while let Some((node, answer)) = self.answer(until) {
            let Answer::Counters(counters) = answer else { continue };
            for (group, counter) in counters {
                if let Some(other) = all.insert(group, counter).filter(|other| *other != counter) {
                    let what =
                        format!("at one moment group {group} counts {counter} on node {node}, and {other} on another");
                    self.env.violation("snapshots-apart", what);
                }
            }
        }
        all
    }
}

/// Answers a question of the operator at a node. It may wait for the disk.
pub(super) fn answer(node: &Node<SimEnv>, shared: &Shared, net: SimNet, number: u8, question: Question) {
    let (id, groups): (MomentId, _) = ([number; 16], node.groups());
    let tell = move |answer: Answer| net.post(OPERATOR, encode(&(number, answer)));
    match question {
        Question::Mark => {
            node.want_moment(id);
            node.mark_moment(id, move |groups| tell(Answer::Marked(groups)));
        }
        Question::Release => node.release_replies(id),
        Question::Read => {
            let read = |group| {
                let counter = read_counter(node.take_moment(id, group)?, counter_key(group, groups));
                Some((group, counter.inspect_err(|error| shared.complain("reading a snapshot".into(), error)).ok()?))
            };
            tell(Answer::Counters((0..groups).filter_map(read).collect()));
            node.forget_moment(id);
        }
    }
}

/// Returns a counter in a snapshot; 0 if it is missing.
fn read_counter(snapshot: Arc<dyn Store>, key: u8) -> Result<u64> {
    let (wanted, mut counter) = (format!("key{key}"), 0);
    let visited = DatabaseSnapshot::of(snapshot, 0)?.visit(0, &mut |ctx, key| {
        if key == wanted.as_bytes() {
            let value = ctx.get(key)?.expect("a visited key");
            counter = String::from_utf8_lossy(value.payload()).parse().expect("a counter");
        }
        Ok(())
    });
    visited.map(|()| counter).map_err(|failure| failure.into_error())
}

/// Judges the backups of a run that is over.
///
/// # Errors
/// One has a gap.
pub(super) fn check(state: &State, groups: usize) -> std::result::Result<(), String> {
    let increment = |group: usize, operation: &Operation| {
        let (answered, reply) = operation.answer.as_ref().filter(|_| operation.calls == [Call::Incr])?;
        let value = reply.strip_prefix(':')?.trim_end().parse().ok()?;
        Some(Increment { group, value, called: operation.called, answered: *answered })
    };
    let of_group = |group| {
        let history = state.histories.get(&counter_key(group, groups)).into_iter().flatten();
        history.filter_map(move |operation| increment(group, operation))
    };
    let increments: Vec<Increment> = (0..groups).flat_map(of_group).collect();
    state.backups.iter().try_for_each(|backup| cut::check(backup, &increments))
}
