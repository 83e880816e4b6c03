//! A client: runs its steps against the open engine, on a fiber of its own.
//!
//! In a dense run, it then reads the database and each of its handles in every way.

use super::handles::Slots;
use super::op::{Api, Call, Change, EngineOp, Level, WriteWay};
use super::opened::{Opened, Part};
use super::poller::Poller;
use super::scratch::Scratch;
use super::workload::EngineWorkload;
use super::{Shared, backups, counter};
use crate::check::value::{KeyId, Keys, StepId};
use aidb::env::Env;
use aidb::{AsyncDb, ReadOnly, Result};
use aidb_env::JoinHandle;
use aidb_sim::runtime::disk::{deny_space_to_jobs, intercept_disk_write, slow_engine_threads};
use aidb_sim::runtime::nodes::{crash_nodes, loss};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Long enough for the jobs that wait until the engine is idle.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Long enough for a synced write.
const HOLD_TIME: Duration = Duration::from_millis(100);

/// A client of one open database instance.
pub(super) struct Client {
    env: Env,
    shared: Shared,
    opened: Rc<Opened>,
    number: u8,
    /// The fibers of all clients' watchers.
    watchers: Rc<RefCell<Vec<JoinHandle>>>,
    slots: Slots,
    scratch: Option<Scratch>,
    read_only: Option<ReadOnly>,
}

/// What the calls of one step have in common.
pub(super) struct Caller<'a> {
    pub(super) env: &'a Env,
    pub(super) shared: &'a Shared,
    pub(super) opened: &'a Rc<Opened>,
    pub(super) id: StepId,
    pub(super) poller: Poller,
    api: Api,
}

impl Client {
    pub(super) fn new(
        env: &Env,
        shared: &Shared,
        opened: &Rc<Opened>,
        number: u8,
        watchers: &Rc<RefCell<Vec<JoinHandle>>>,
    ) -> Client {
        let (opened, watchers) = (Rc::clone(opened), Rc::clone(watchers));
        Client {
            env: env.clone(),
            shared: shared.clone(),
            opened,
            number,
            watchers,
            slots: Slots::default(),
            scratch: None,
            read_only: None,
        }
    }

    pub(super) fn step(&mut self, id: StepId, op: &EngineOp) {
        let env = self.env.clone();
        let shared = self.shared.clone();
        let opened = Rc::clone(&self.opened);
        let caller = Caller::new(&env, &shared, &opened, id, op.api);
        shared.check_expiry_clock(&opened.engine);
        if let Err(error) = self.call(&caller, &op.call) {
            shared.record_error(|| format!("step {id}"), &error);
        }

        if caller.workload().settings.is_dense {
            let pivot = (id % StepId::from(caller.keys().count())) as KeyId;
            // The async API has a read path of its own for cached data.
            let caller = Caller::new(&env, &shared, &opened, id, if id % 3 == 1 { Api::Async } else { op.api });
            for held in self.slots.all().map(Some).chain([None]) {
                if let Err(error) = caller.read_all(held, pivot) {
                    shared.record_error(|| format!("reading everything after step {id}"), &error);
                }
            }
        }
    }

    /// A write records its own errors, together with its outcome.
    fn call(&mut self, caller: &Caller<'_>, call: &Call) -> Result<()> {
        let Caller { env, shared, opened, id, .. } = *caller;
        match *call {
            Call::Write { ref changes, level, way } => self.write(caller, changes, level, way),
            Call::Ingest { start, end, every, bytes, is_unsorted } => {
                let keys = (start..end.min(caller.keys().count())).step_by(every.max(1).into());
                caller.ingest(&Vec::from_iter(keys), bytes, is_unsorted);
            }
            Call::Transaction { manner, ref acts, close, tries } => caller.transaction(manner, acts, close, tries),
            Call::Count(way) => {
                if let Some(counter) = &opened.counter {
                    counter::increment(shared, counter, id, way);
                }
            }
            Call::Shop(call) => {
                if let Some(shop) = &opened.shop {
                    shop.call(shared, id, call);
                }
            }
            Call::Misuse(misuse, key) => caller.misuse(misuse, key)?,

            Call::Get { key, from } => caller.get(self.slots.get(from), key)?,
            Call::GetMany { ref keys, from } => caller.multi_get(self.slots.get(from), keys)?,
            Call::Scan { ref scan, from } => _ = caller.scan(self.slots.get(from), scan)?,
            Call::ReadAll { key, from } => caller.read_all(self.slots.get(from), key)?,
            Call::Audit { back } => caller.audit(back)?,
            Call::Look => self.read_only = Some(caller.look(self.read_only.take())?),

            Call::Hold(kind, slot) => caller.hold(&mut self.slots, kind, slot)?,
            Call::Release(slot) => _ = self.slots.release(slot),
            Call::Watch { slot, .. } if caller.workload().is_indexed() => self.slots.set(slot, caller.snapshot()?),
            Call::Watch { span, has_small_buffer, reaction, slot } => {
                let (snapshot, watcher) = caller.watch(span, has_small_buffer, reaction)?;
                self.watchers.borrow_mut().push(watcher);
                if let Some(snapshot) = snapshot {
                    self.slots.set(slot, snapshot);
                }
            }
            Call::ToggleKeyspace { flushes } => match self.scratch.take() {
                Some(scratch) => caller.drop_keyspace(scratch, flushes)?,
                None if caller.workload().has_wal() => self.scratch = Some(caller.create_keyspace(self.number)?),
                None => {}
            },

            Call::Flush => caller.flush(),
            Call::Compact => caller.compact(),
            Call::CompactRange { start, end } => caller.compact_range(start, end),
            Call::Persist(level) => caller.persist(level),
            Call::Maintain(maintenance) => caller.maintain(maintenance),
            Call::Verify => caller.verify(),
            Call::Checkpoint => backups::checkpoint(caller),
            Call::Backup => backups::backup(caller),

            Call::Sleep { us } => env.sleep(Duration::from_micros(us.into())),
            Call::StallJobs { ios } => slow_engine_threads(ios.into(), HOLD_TIME),
            Call::Overtake { skipped_ios } => stop_job(skipped_ios),
            Call::FailJobs => deny_space_to_jobs(true),
            Call::Race { change, flushes_first, waits_first, skipped_ios, later_skipped_ios } => {
                if flushes_first {
                    caller.flush();
                }
                if waits_first {
                    // Let the compactions finish, so that an idle job comes next.
                    env.sleep(Duration::from_millis(500));
                }
                self.race(caller, change, skipped_ios, later_skipped_ios);
            }
        }
        Ok(())
    }

    fn write(&mut self, caller: &Caller<'_>, changes: &[Change], level: Level, way: WriteWay) {
        let Some(scratch) = &mut self.scratch else {
            caller.write(changes, level, way, None);
            return;
        };
        scratch.note_write(caller.shared, caller.id);
        // A cancelled write could reach the keyspace after its drop.
        if caller.poller.cancels() {
            caller.write(changes, level, way, None);
        } else if caller.write(changes, level, way, Some(&scratch.keyspace)) {
            scratch.acknowledged.insert(caller.id);
        }
    }

    /// Aims a write and a power loss at the gaps between a background job's disk operations.
    ///
    /// A job typically checks a condition, performs I/O, and then acts on the result. Random writes rarely fall into
    /// that I/O, especially if the job runs only in an idle engine, and a later flush hides the loss.
    ///
    /// **Tripped by** `wal_trim_skips_recheck`.
    fn race(&mut self, caller: &Caller<'_>, change: Change, skipped_ios: u8, later_skipped_ios: Option<u8>) {
        let env = caller.env;
        stop_job(skipped_ios);
        self.write(caller, &[change], Level::Sync, WriteWay::Batch);
        match later_skipped_ios {
            Some(skipped_ios) => stop_job(skipped_ios),
            None => env.sleep(IDLE_TIME),
        }
        crash_nodes(Some(0), Some(loss(caller.id.into())));
    }
}

/// Returns while another thread's disk operation is held back, or when the engine has nothing left to do.
fn stop_job(skipped_ios: u8) {
    for _ in 0..=skipped_ios {
        if !intercept_disk_write(0, IDLE_TIME, HOLD_TIME) {
            break;
        }
    }
}

impl<'a> Caller<'a> {
    pub(super) fn new(env: &'a Env, shared: &'a Shared, opened: &'a Rc<Opened>, id: StepId, api: Api) -> Caller<'a> {
        let poller = Poller::new(api == Api::Cancelled, u64::from(id) << 16 | u64::from(shared.keys().count()));
        Caller { env, shared, opened, id, poller, api }
    }

    pub(super) fn workload(&self) -> &'a EngineWorkload {
        &self.shared.plan().workload
    }

    pub(super) fn keys(&self) -> &'a Keys {
        self.shared.keys()
    }

    /// Returns the async database if this step uses it.
    pub(super) fn async_db(&self) -> Option<&'a AsyncDb> {
        if self.api == Api::Blocking { None } else { self.opened.db.as_ref() }
    }

    /// Returns the keyspace in which this step reads `key`.
    pub(super) fn part_of(&self, key: KeyId) -> &'a Part {
        self.opened.spaces.part_of(self.id, key)
    }
}
