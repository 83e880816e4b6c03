//! Runs steps through [`AsyncDb`], alongside clients that use the blocking API on the same database.
//!
//! Each client fiber polls its own futures. A [cancelled](Api::Cancelled) step drops its future at a
//! random await point. Reads and writes enter the same history as blocking ones, so the versioned model and the
//! durability checker apply unchanged.
//!
//! **Tripped by** `async_ack_before_sync`, `async_transaction_not_synced` and `async_cancelled_page_lost`.

mod read;
mod write;

pub(super) use write::{cancel_close, close};

use super::Shared;
use super::mirrored_db::Opened;
use super::workload::{Api, EngineWorkload, Op, Step};
use crate::SimEnv;
use crate::base::chooser::Salted;
use crate::check::history::Promise;
use crate::check::value::StepId;
use crate::host::block_on;
use crate::profile::table::Combination;
use aidb::async_db::AsyncSnapshot;
use aidb::env::Env;
use aidb::{AsyncDb, AsyncKeyspace};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

/// Moves some or all clients to the async API in a quarter of the workloads, and cancels some of their steps.
pub(super) fn convert_clients(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x0061_7379_6e63);
    if !combination.has("async_clients") {
        return;
    }

    let blocking_client = random.pick(&[1, u8::MAX]);
    let cancelled_percent = random.pick(&[0, 10, 50]);
    for step in &mut workload.steps {
        let Step::Client { client, op, .. } = step else { continue };
        let keeps_filters_on = op.needs_prefix_filters && random.one_in(2);
        if *client != blocking_client && !keeps_filters_on {
            op.api = if random.below(100) < cancelled_percent { Api::Cancelled } else { Api::Async };
            op.needs_prefix_filters = false;
        }
    }
}

/// Async handles to the open database.
#[derive(Clone)]
pub(super) struct AsyncHandles {
    pub(super) db: AsyncDb<SimEnv>,
    pub(super) twin: Option<AsyncKeyspace<SimEnv>>,
}

/// A client's snapshot, and the index of its view in the history.
pub(super) type HeldSnapshot = (AsyncSnapshot<SimEnv>, usize);

/// One step of an async client.
pub(super) struct AsyncStep<'a> {
    shared: &'a Shared,
    opened: &'a Opened,
    handles: &'a AsyncHandles,
    id: StepId,
    api: Api,
    /// Seeded from the step ID, so that shrinking a case does not change the step's choices.
    random: Salted,
}

impl<'a> AsyncStep<'a> {
    /// Returns `None` if the step uses the blocking API.
    pub(super) fn new(shared: &'a Shared, opened: &'a Opened, id: StepId, api: Api) -> Option<AsyncStep<'a>> {
        let handles = opened.async_handles.as_ref()?;
        let random = Salted::new(u64::from(id) << 16 | u64::from(shared.keys().count()));
        (api != Api::Blocking).then_some(AsyncStep { shared, opened, handles, id, api, random })
    }

    /// Runs `op`, or returns `false` if the caller should run it through the blocking API.
    pub(super) fn run(mut self, op: &Op, held: &mut Option<HeldSnapshot>) -> bool {
        let AsyncStep { shared, handles, id, .. } = self;
        let snapshot_if = |snapshot: bool| if snapshot { held.as_ref() } else { None };
        match op {
            Op::Write { writes, level } => self.write(writes, *level),
            Op::Get { key, snapshot } => self.get(&[*key], snapshot_if(*snapshot)),
            Op::GetMany { keys, snapshot } => self.get(keys, snapshot_if(*snapshot)),
            Op::Scan { scan, snapshot } => self.scan(scan, snapshot_if(*snapshot)),
            Op::Snapshot => *held = self.snapshot(),
            Op::Release => *held = None,
            Op::Persist { level } => self.persist(*level),
            Op::Flush => {
                shared.durability_barrier(id, "flush", Promise::Power, || block_on(handles.db.run(|db| db.flush())))
            }
            _ => return false,
        }
        true
    }

    fn env(&self) -> &'a SimEnv {
        self.opened.engine.env()
    }

    /// Chooses how many times to poll the next future before dropping it. `None` lets it complete.
    fn polls_max(&mut self) -> Option<u32> {
        (self.api == Api::Cancelled).then(|| self.random.pick(&[0, 1, 1, 1, 1, 2, 2, 3]))
    }

    /// Drives `future` until it completes, or drops it and returns `None` after `polls_max` polls.
    fn drive<F: Future>(&mut self, future: F, polls_max: Option<u32>) -> Option<F::Output> {
        let mut future = pin!(future);
        if polls_max == Some(0) {
            return None;
        }

        let mut polls = 0;
        let output = block_on(poll_fn(|context| {
            polls += 1;
            match future.as_mut().poll(context) {
                Poll::Pending if Some(polls) == polls_max => Poll::Ready(None),
                poll => poll.map(Some),
            }
        }));

        if output.is_none() {
            self.env().reached("async.cancelled");
            // The job may be queued, running or finished by the time its future is dropped.
            if self.random.one_in(2) {
                self.env().sleep(Duration::from_micros(1 << self.random.below(12)));
            }
        }
        output
    }

    /// Runs a cancel-safe call, and retries it if it was cancelled.
    fn repeat_if_cancelled<T>(&mut self, what: &str, mut call: impl AsyncFnMut() -> aidb::Result<T>) -> Option<T> {
        let polls_max = self.polls_max();
        let first = self.drive(call(), polls_max);
        let result = first.unwrap_or_else(|| block_on(call()));
        result.map_err(|error| self.shared.record_error(|| format!("async {what} in step {}", self.id), &error)).ok()
    }
}
