//! A client: runs its steps against the open databases and records its calls and their results.

use super::case::{Op, words};
use super::opened::{Opened, read_replies, storage_error};
use super::waiting::{self, Waiting};
use super::{COMMANDS, Shared};
use crate::SimEnv;
use crate::check::redis::history::{Batch, Ending, Keeps, Waiter, Watched};
use crate::profile::steps::StepId;
use aidb::ErrorKind;
use aidb::command::db::{Batch as Running, EmptyReply, Executed, WatchFlag, WatchedKey as Handle};
use aidb::command::registry::{EXCLUSIVE, Registered, Spec};
use aidb::command::store::Position;
use aidb::command::{CommandFn, CommitFailure, Plan};
use aidb::env::Env;
use aidb::lsm::Engine;
use aidb::resp::{Encoder, Protocol};
use std::sync::Arc;
use std::time::Duration;

/// A client during one opening of the databases.
pub(super) struct Client {
    pub(super) env: SimEnv,
    pub(super) opened: Opened,
    pub(super) shared: Shared,
    pub(super) number: usize,
}

/// The commands of one step.
struct Asked<'a> {
    id: StepId,
    db: usize,
    commands: &'a [String],
    how: How,
}

/// How commands are executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum How {
    /// One after the other.
    Pipeline,
    /// As a transaction.
    Transaction,
    /// The client blocks if the command's keys are empty.
    Waiting,
}

/// The result of commands.
#[derive(Default)]
struct BatchResult {
    /// The position of the write.
    position: Option<Position>,
    /// The blocked client, if the command blocks.
    waiting: Option<Waiting>,
}

/// The watched keys of a batch.
#[derive(Default)]
struct Condition {
    watch: Arc<WatchFlag>,
    handles: Vec<Handle>,
    noted: Vec<Watched>,
}

impl Client {
    /// Runs the steps of this client in the current segment that were not started yet.
    pub(super) fn run(self) {
        let mut plan = Plan::new();
        self.shared.each_step(self.number, |id, op| self.step(&mut plan, id, op));
    }

    fn step(&self, plan: &mut Plan, id: StepId, op: &Op) {
        match op {
            Op::Batch { db, commands, sync } => {
                let asked = Asked { id, db: (*db).into(), commands, how: How::Pipeline };
                let position = self.execute(plan, &asked, &Condition::default()).position;
                if let Some(position) = position.filter(|_| *sync) {
                    self.sync_to(id, position);
                }
            }
            Op::Wait { db, command, patience_us } => {
                let commands = std::slice::from_ref(command);
                let asked = Asked { id, db: (*db).into(), commands, how: How::Waiting };
                if let Some(waiting) = self.execute(plan, &asked, &Condition::default()).waiting {
                    self.wait(&waiting, *patience_us);
                }
            }
            Op::Save => self.keep(id, "save", || self.opened.save(&self.env, &self.shared).map(drop)),
            Op::Reload => self.keep(id, "reload", || self.opened.reload(&self.env, &self.shared)),
            Op::Rewrite => self.keep(id, "rewrite", || self.opened.rewrite(&self.env)),
            Op::Exec { db, watch, pause_us, commands } => self.exec(plan, id, (*db).into(), watch, *pause_us, commands),
            Op::Maintain { limit } => {
                let (_clock, context) = self.opened.context(id.into());
                if let Err(error) = self.opened.databases.remove_expired(plan, context, (*limit).into(), &mut |_| {}) {
                    self.shared.complain(|| format!("maintain in step {id}"), &error);
                }
            }
            Op::Clock { ms } => self.advance(id, u64::from(*ms)),
            Op::Sync => self.safe_point(id, "sync", || self.opened.databases.sync()),
            Op::Flush => {
                if let Some(engine) = &self.opened.engine {
                    self.safe_point(id, "flush", || engine.flush());
                }
            }
            Op::Compact => {
                if let Some(Err(error)) = self.opened.engine.as_ref().map(Engine::force_compaction) {
                    self.shared.complain(|| format!("force_compaction in step {id}"), &error);
                    self.shared.in_trouble();
                }
            }
            Op::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
        }
    }

    /// Advances the clock when no client is in a batch.
    fn advance(&self, id: StepId, ms: u64) {
        let mut clock = self.opened.clock.write();
        *clock += ms;
        let now_ms = *clock;
        self.shared.with(|state| {
            state.own.now_ms = now_ms;
            let begun = state.history.tick();
            state.history.batches.push(Batch { now_ms, ending: Ending::Done(None), ..Batch::new(id, begun) });
        });
    }

    fn sync_to(&self, id: StepId, position: Position) {
        if self.shared.with(|state| state.history.keeps != Keeps::Positions) {
            return self.safe_point(id, "sync_to", || self.opened.databases.sync_to(position));
        }
        match self.opened.databases.sync_to(position) {
            Ok(()) => self.shared.with(|state| state.history.synced = state.history.synced.max(position.0)),
            Err(error) => {
                self.shared.complain(|| format!("sync_to in step {id}"), &error);
                self.shared.in_trouble();
            }
        }
    }

    /// Runs an operation on the databases' files. It does nothing if another client runs one.
    fn keep(&self, id: StepId, name: &str, work: impl FnOnce() -> aidb::Result<()>) {
        if self.opened.busy.replace(true) {
            return;
        }
        if let Err(error) = work() {
            self.shared.complain(|| format!("{name} in step {id}"), &error);
            self.shared.in_trouble();
        }
        self.opened.busy.set(false);
    }

    /// Makes all earlier writes survive a power loss.
    fn safe_point(&self, id: StepId, name: &str, call: impl FnOnce() -> aidb::Result<()>) {
        let called = self.shared.tick();
        match call() {
            Ok(()) => self.shared.with(|state| state.history.persisted = state.history.persisted.max(called)),
            Err(error) => {
                self.shared.complain(|| format!("{name} in step {id}"), &error);
                self.shared.in_trouble();
            }
        }
    }

    fn exec(&self, plan: &mut Plan, id: StepId, db: usize, watch: &[String], pause_us: u32, commands: &[String]) {
        let mut condition = Condition::default();
        for key in watch {
            let (_clock, context) = self.opened.context(id.into());
            let called = self.shared.tick();
            match self.opened.databases.watch(plan, context, db, key.as_bytes(), &condition.watch) {
                Ok(handle) => condition.handles.push(handle),
                Err(error) => {
                    self.shared.complain(|| format!("watch in step {id}"), &error);
                    break;
                }
            }
            let returned = self.shared.tick();
            condition.noted.push(Watched { key: key.as_bytes().to_vec(), called, returned });
        }
        if condition.noted.len() == watch.len() {
            self.env.sleep(Duration::from_micros(pause_us.into()));
            self.execute(plan, &Asked { id, db, commands, how: How::Transaction }, &condition);
        }
        self.opened.databases.unwatch(&condition.handles, &condition.watch);
    }

    /// Executes commands as one batch.
    fn execute(&self, plan: &mut Plan, asked: &Asked<'_>, condition: &Condition) -> BatchResult {
        let calls: Vec<Vec<Vec<u8>>> = asked.commands.iter().map(|line| words(line)).collect();
        let views: Vec<Vec<&[u8]>> = calls.iter().map(|call| call.iter().map(Vec::as_slice).collect()).collect();
        let called = |args: &Vec<&[u8]>| COMMANDS.get(args[0])?.called(args).ok();
        let rows: Vec<_> = views.iter().map(|args| called(args).expect("a known command with its arguments")).collect();
        let (_clock, context) = self.opened.context(asked.id.into());
        plan.clear();
        plan.add_watched(&condition.handles);
        rows.iter().zip(&views).for_each(|(row, args)| plan.add(row, args));
        let mut batch = self.opened.databases.begin(plan, context);
        let raised = !batch.unchanged(&condition.handles, &condition.watch);
        let exclusive = rows.iter().any(|row| row.has(EXCLUSIVE));
        let at = self.shared.with(|state| {
            let begun = state.history.tick();
            state.history.batches.push(Batch {
                db: asked.db,
                now_ms: context.now_ms,
                calls: calls.clone(),
                exclusive,
                transaction: asked.how == How::Transaction,
                watched: condition.noted.clone(),
                raised,
                ..Batch::new(asked.id, begun)
            });
            state.history.batches.len() - 1
        });
        if raised {
            return BatchResult::default();
        }
        let mut out = Encoder::new(Protocol::Resp2);
        let mut waiting = None;
        for (row, args) in rows.iter().zip(&views) {
            let (changes, came) = (batch.changes(), batch.execute(asked.db, row.run, row, args, &mut out));
            assert_ne!(came, Executed::Unlocked, "no command here needs other keys");
            if asked.how != How::Transaction {
                batch.serve(changes);
            }
            if let (How::Waiting, Executed::Empty(empty)) = (asked.how, came) {
                waiting = Some(self.join(&mut batch, asked, row, args, empty));
            }
        }
        if asked.how == How::Transaction {
            batch.serve(0);
        }
        self.commit(batch, (asked.id, at), waiting, out)
    }

    /// Commits a step's executed batch to the store, at its position in the history.
    fn commit(
        &self,
        batch: Running<'_, SimEnv>,
        (id, at): (StepId, usize),
        waiting: Option<Waiting>,
        mut out: Encoder,
    ) -> BatchResult {
        let replies = read_replies(&out);
        for error in replies.iter().filter_map(storage_error) {
            self.shared.complain(|| format!("a command of step {id}"), &error);
        }
        self.shared.with(|state| {
            let batch = &mut state.history.batches[at];
            (batch.replies, batch.ending) = (replies, Ending::Unknown);
            batch.waits = waiting.as_ref().map(|waiting| waiting.number);
        });
        match batch.commit() {
            Ok(commit) => {
                let position = commit.position;
                self.shared.with(|state| {
                    let ended = state.history.tick();
                    let batch = &mut state.history.batches[at];
                    (batch.ended, batch.ending) = (ended, Ending::Done(position.map(|position| position.0)));
                });
                BatchResult { position, waiting }
            }
            Err(failure) => {
                self.refused(id, at, &failure, &mut out);
                waiting.iter().for_each(|waiting| self.leave(waiting));
                BatchResult::default()
            }
        }
    }

    /// Joins the queues of the keys that a command waits for.
    fn join(
        &self,
        batch: &mut Running<'_, SimEnv>,
        asked: &Asked<'_>,
        row: &'static Registered<CommandFn>,
        args: &[&[u8]],
        empty: EmptyReply,
    ) -> Waiting {
        let mut keys = Vec::new();
        row.key_positions(args, &mut |at| keys.push(args[at].to_vec()));
        keys.truncate(if empty.first_key { 1 } else { keys.len() });
        let call = args.iter().map(|arg| arg.to_vec()).collect();
        let number = self.shared.with(|state| {
            let (mailbox, leaves, left) = Default::default();
            state.history.waiters.push(Waiter { step: asked.id, db: asked.db, call, keys, mailbox, leaves, left });
            state.history.waiters.len() - 1
        });
        let spec: &'static Spec = row;
        waiting::begin(self, batch, (asked.db, row.run, spec, args), empty, number)
    }

    /// Records that a batch was refused. It is surely absent if the store was known to refuse every write before the batch began.
    fn refused(&self, id: StepId, at: usize, failure: &CommitFailure, out: &mut Encoder) {
        let error = failure.error();
        failure.rewrite(out);
        let told = read_replies(out);
        let closed = matches!(error.kind(), ErrorKind::Poisoned | ErrorKind::Closed | ErrorKind::ReadOnly);
        self.shared.with(|state| {
            let ended = state.history.tick();
            let batch = &mut state.history.batches[at];
            (batch.ended, batch.told) = (ended, told);
            if closed && state.own.poisoned.is_some_and(|poisoned| poisoned < batch.begun) {
                batch.ending = Ending::Refused;
            }
        });
        self.shared.complain(|| format!("the commit of step {id}"), error);
        self.shared.in_trouble();
    }
}
