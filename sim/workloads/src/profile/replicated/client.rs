//! [`MapClient`]: dispatches a step's operation, and executes those that concern the nodes rather than the data.

use super::command::STALL;
use super::leases::Holder;
use super::reads::{OpenCache, OpenView};
use super::shared::{INITIAL_NODES, JOINER, MapRun};
use super::typed::RowMirror;
use super::workload::{Api, Blip, ClockError, CommandEnding, Edit, ExitKind, Key, MapOp, MapStep, NodeNumber, Prefix};
use super::writes::add_ballast;
use crate::check::replicated::{Finding, MapHistory, MapMoment};
use aidb::env::Env;
use aidb::replicated::{Replicated, Watch};
use aidb::{Error, ErrorKind, Result, WriteBatch};
use aidb_sim::host::world;
use aidb_sim::runtime::net::address_of;
use aidb_sim::runtime::nodes::{crash_nodes, loss};
use aidb_sim::{SimNode, Simulated};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a node checks its leases and the conditions that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Further restarts, outages, isolations and full disks do nothing, so that the run ends in time.
const RESTARTS_MAX: u32 = 4;
/// No call takes this long unless more goes wrong than one restart or outage.
const AVAILABILITY_TIME: Duration = Duration::from_millis(9900);
const OUTAGE: Duration = Duration::from_secs(120);
const ISOLATION_SECONDS: u64 = 6;
const FULL_DISK_TIME: Duration = Duration::from_secs(3);
/// More than a small memtable holds, but less than the space that a log reserves.
const FLUSH_TRIGGER_BYTES: u32 = 20_000;
/// How long a flapping node stays connected between two outages.
const FLAP_UPTIME_MS: u64 = 200;
/// The longest additional outage of each of its links.
const FLAP_STAGGER_MS: u64 = 300;
/// How many polls a node waits between two transfers while a command stalls.
const CHURN_POLLS: u32 = 22;
/// How often a step tries to remove a node, which is refused until the new one has joined.
const FORGET_ATTEMPTS: u32 = 50;

/// Calls a method that the blocking and the async handle both have, in the way that an [`Api`] names.
macro_rules! call {
    ($client:expr, $api:expr, $method:ident($($argument:expr),*)) => {
        match $api {
            Api::Blocking => $client.db.$method($($argument),*),
            Api::Async => $client.node.block_on($client.db.to_async().$method($($argument),*)),
            Api::Deadline(timeout) => {
                let time = std::time::Duration::from_millis(timeout.get());
                let call = $client.db.to_async().with_timeout(time).$method($($argument),*);
                super::waits::await_within(&$client.node.env(), time, "a call overran its deadline", call)
            }
        }
    };
}
pub(super) use call;

/// The handles that the clients of one process share. None is dropped while its cell is borrowed.
pub(super) struct NodeHandles {
    pub(super) number: u8,
    pub(super) run: Rc<MapRun>,
    pub(super) is_exiting: Cell<bool>,
    pub(super) holders: [RefCell<Option<Rc<Holder>>>; 2],
    /// Says which new holders to keep. The others are released at once.
    pub(super) keeps: Cell<fn(&Holder) -> bool>,
    /// The number of threads that wait for a lock.
    pub(super) waiters: Cell<u32>,
    /// The simulated time until which a step keeps the node's disk full.
    pub(super) full_until_ns: Cell<Option<u64>>,
    pub(super) views: [RefCell<Option<Rc<OpenView>>>; 2],
    pub(super) caches: RefCell<BTreeMap<Prefix, OpenCache>>,
    pub(super) mirror: RefCell<Option<RowMirror>>,
    pub(super) watches: RefCell<BTreeMap<Prefix, Watch>>,
    /// The prefixes whose watch a client is using.
    pub(super) busy_watches: RefCell<BTreeSet<Prefix>>,
}

impl NodeHandles {
    pub(super) fn new(number: u8, run: &Rc<MapRun>) -> NodeHandles {
        NodeHandles {
            number,
            run: run.clone(),
            is_exiting: Cell::new(false),
            holders: Default::default(),
            keeps: Cell::new(|_| true),
            waiters: Cell::new(0),
            full_until_ns: Cell::new(None),
            views: Default::default(),
            caches: RefCell::default(),
            mirror: RefCell::default(),
            watches: RefCell::default(),
            busy_watches: RefCell::default(),
        }
    }
}

/// Issues calls and checks their outcomes against the model.
#[derive(Clone)]
pub(super) struct MapClient {
    pub(super) node: SimNode,
    pub(super) db: Rc<Replicated>,
    pub(super) handles: Rc<NodeHandles>,
    pub(super) run: Rc<MapRun>,
}

impl MapClient {
    pub(super) fn step(&self, MapStep { id, pause_ms, op, .. }: &MapStep) {
        let env = self.node.env();
        self.sleep_ms((*pause_ms).into());
        env.tell(|| format!("step {id} begins: {op:?}"));
        let began_ns = self.history(|history| history.has_writes()).then(now_ns);
        if let Err(error) = self.execute(op.clone()) {
            env.tell(|| format!("step {id} failed: {error}"));
            self.check_cause(op, &error, began_ns);
        }
        if self.run.workload.settings.is_dense {
            self.check_every_view();
        }
    }

    /// Checks that a valid call is not rejected, and that it does not wait in vain for a cluster that has a quorum.
    /// `began_ns` is `None` if the cluster may still have been bootstrapping.
    fn check_cause(&self, op: &MapOp, error: &Error, began_ns: Option<u64>) {
        let may_be_rejected = matches!(op, MapOp::Join { .. } | MapOp::TransferLeadership { .. });
        let is_rejection =
            matches!(error.kind(), ErrorKind::InvalidArgument | ErrorKind::NotLeader | ErrorKind::Panicked);
        self.require(may_be_rejected || !is_rejection, "error-without-cause", || {
            format!("a valid call failed: {error}")
        });

        let has_waited = began_ns.is_some_and(|began_ns| now_ns() - began_ns >= AVAILABILITY_TIME.as_nanos() as u64);
        let is_disrupted = self.run.with(|state| {
            state.restarts > 1
                || state.was_impaired
                || state.churns_until_ns.is_some()
                || state.lost_disk.is_some()
                || state.grows
        });
        let has_cause = !has_waited || is_disrupted || !self.node.env().fired().is_empty();
        self.require(has_cause, "no-progress", || format!("a call failed on a healthy cluster: {error}"));
    }

    fn execute(&self, op: MapOp) -> Result<()> {
        match op {
            MapOp::Put { key, expiry, is_versioned, api } => self.put(key, expiry, is_versioned, api),
            MapOp::Rewrite { key, expiry } => self.rewrite(key, expiry),
            MapOp::Delete { key, api } => self.delete(key, api),
            MapOp::Write { edits, then_read, api } => self.write(&edits.0, then_read, api),
            MapOp::CompareAndSet { key, delay, deletes, api } => self.compare_and_set(key, delay, deletes, api),
            MapOp::Transact { key, delay, test, is_negated, then, otherwise, lease, api } => {
                let guard = self.guard(key, test, is_negated)?;
                self.sleep_ms(delay.get());
                self.transact(&guard, [&then.0, &[otherwise]], lease, api)
            }
            MapOp::Command { read, edits, once, ending, api } => self.command(read, &edits.0, once, ending, api),
            MapOp::StallCommand { key } => self.stall_command(key),
            MapOp::Pipeline { key, calls } => self.pipeline(key, &calls.0),
            MapOp::Get { key, method, api } => self.get(key, method, api).map(drop),
            MapOp::OpenView { slot, is_local, api } => self.open_view(slot, is_local, api),
            MapOp::ReadView { slot } => self.read_view(slot),
            MapOp::Watch { prefix, start, requires_leader, is_async } => {
                self.watch(prefix, start, requires_leader, is_async)
            }
            MapOp::Cache { prefix, reopens, api } => self.inspect_cache(prefix, reopens, api).map(drop),
            MapOp::Backup => self.backup(),
            MapOp::Grant { slot, ttl, key, api } => self.grant(slot, ttl, key, api),
            MapOp::Lock { slot, ttl, method, hold } => self.lock(slot, ttl, method, hold),
            MapOp::Queue { slot, ttl } => self.queue(slot, ttl),
            MapOp::Release { slot, method } => self.release(slot, method),
            MapOp::Leader { ttl, revokes, api } => self.look_up_leader(ttl, revokes, api).map(drop),
            MapOp::TransferLeadership { api } => call!(self, api, transfer_leadership()),
            MapOp::Restart { exit } => self.restart(exit),
            MapOp::Outage { loses_power, late, clock_error } => self.outage(loses_power, late, clock_error),
            MapOp::Isolate => self.isolate(),
            MapOp::Flap { hits_leader, outages } => self.flap(hits_leader, &outages.0),
            MapOp::FillDisk => self.fill_disk(),
            MapOp::LoseDisk => self.lose_disk(),
            MapOp::Join { forgets, api } => self.join(forgets, api),
            MapOp::Typed(op) => self.typed(op),
        }
    }

    pub(super) fn sleep_ms(&self, ms: u64) {
        self.node.env().sleep(Duration::from_millis(ms));
    }

    pub(super) fn history<R>(&self, body: impl FnOnce(&mut MapHistory) -> R) -> R {
        body(&mut self.run.history.borrow_mut())
    }

    pub(super) fn now(&self) -> MapMoment {
        self.history(|history| history.now())
    }

    /// Ends the run unless the model agrees.
    pub(super) fn check<T>(&self, body: impl FnOnce(&mut MapHistory) -> std::result::Result<T, Finding>) -> T {
        self.run.enforce(self.history(body))
    }

    pub(super) fn require(&self, holds: bool, kind: &'static str, message: impl FnOnce() -> String) {
        self.run.enforce(if holds { Ok(()) } else { Err((kind, message())) });
    }

    /// Does the node's background work until `is_done`. Fails if the node has stopped permanently.
    pub(super) fn await_that(&self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
        self.node.env().tell(|| format!("waits until {what}"));
        let mut polls = 0;
        while !is_done() {
            self.run.enforce(Ok(()));
            if let Err(error) = self.db.status()
                && !error.is_retryable()
            {
                return Err(error);
            }
            self.handles.audit_holders();
            if self.handles.full_until_ns.get().is_some_and(|until_ns| until_ns <= now_ns()) {
                self.handles.full_until_ns.set(None);
                set_disk_full(self.node.number(), false);
            }

            polls += 1;
            if polls % CHURN_POLLS == 0 && Some(now_ns()) < self.run.with(|state| state.churns_until_ns) {
                drop(self.db.to_async().transfer_leadership());
            }
            self.node.env().sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn stall_command(&self, key: Key) -> Result<()> {
        if self.run.with(|state| state.churns_until_ns.is_none()) {
            self.run.with(|state| state.churns_until_ns = Some(now_ns() + STALL.as_nanos() as u64));
            self.run.stall.store(true, Ordering::Relaxed);
        }
        self.command(key, &[Edit::Put(key)], None, CommandEnding::Succeeds, Api::Blocking)
    }

    fn may_restart(&self) -> bool {
        self.run.with(|state| {
            state.restarts += 1;
            state.restarts <= RESTARTS_MAX
        })
    }

    fn crash(&self, node: Option<u8>, loses_power: bool) {
        crash_nodes(node, loses_power.then(|| loss(self.run.steps_started.get())));
    }

    fn restart(&self, exit: ExitKind) -> Result<()> {
        match exit {
            _ if !self.may_restart() => {}
            ExitKind::Close => self.handles.is_exiting.set(true),
            ExitKind::Crash => self.crash(Some(self.node.number()), false),
            ExitKind::PowerLoss => self.crash(Some(self.node.number()), true),
        }
        Ok(())
    }

    /// Only the wall clocks can tell how long all nodes were down, so the outage advances them instead of waiting.
    fn outage(&self, loses_power: bool, late: NodeNumber, error: ClockError) -> Result<()> {
        if !self.may_restart() {
            return Ok(());
        }
        let advance = |node: u8, seconds: i64| {
            world().core.borrow_mut().faults.clocks[usize::from(node)].ahead_us += seconds * 1_000_000;
        };
        for node in 1..=self.node.count() {
            advance(node, OUTAGE.as_secs() as i64);
        }
        self.history(|history| history.note_outage(OUTAGE));

        self.run.with(|state| {
            let (node, seconds) = state.wrong_clock.get_or_insert((self.node.number(), 0));
            advance(*node, error.get() - std::mem::replace(seconds, error.get()));
            state.late = Some(late.get());
        });
        self.crash(None, loses_power);
        Ok(())
    }

    fn isolate(&self) -> Result<()> {
        if self.may_restart() {
            self.run.with(|state| state.was_impaired = true);
            isolate_own_node(ISOLATION_SECONDS);
        }
        Ok(())
    }

    fn flap(&self, hits_leader: bool, outages: &[Blip]) -> Result<()> {
        let leader = self.db.changes().next().and_then(|status| status.leader);
        let leader = (1..=self.node.count()).find(|node| hits_leader && leader == Some(address_of(*node)));
        let node = leader.unwrap_or(self.node.number());
        if !self.may_restart() {
            return Ok(());
        }

        self.run.with(|state| state.was_impaired = true);
        for outage in outages {
            // An isolation lasts whole seconds, so hold back the node's segments instead.
            for peer in (1..=self.node.count()).filter(|peer| *peer != node) {
                // The links return one by one, so a quorum can be back while a node is still cut off.
                let until_ns = now_ns() + (outage.get() + self.node.env().below(FLAP_STAGGER_MS)) * 1_000_000;
                world().tcp.borrow_mut().cuts.extend([((node, peer), until_ns), ((peer, node), until_ns)]);
            }
            self.sleep_ms(outage.get() + FLAP_STAGGER_MS + FLAP_UPTIME_MS);
        }
        Ok(())
    }

    fn fill_disk(&self) -> Result<()> {
        if !self.may_restart() {
            return Ok(());
        }
        self.run.with(|state| state.was_impaired = true);
        self.handles.full_until_ns.set(Some(now_ns() + FULL_DISK_TIME.as_nanos() as u64));
        set_disk_full(self.node.number(), true);

        let mut filler = WriteBatch::new();
        add_ballast(&mut filler, FLUSH_TRIGGER_BYTES);
        self.db.write(filler).map(drop)
    }

    /// A run loses one disk at most, and none if its membership changes, because two such faults could lose a quorum.
    fn lose_disk(&self) -> Result<()> {
        // Only a cluster that has served a call can tell that a node is a replacement.
        self.db.snapshot()?;
        if self.run.with(|state| state.lost_disk.is_none() && !state.grows) {
            self.run.with(|state| {
                state.lost_disk = Some(self.node.number());
                state.may_block_lasting_lock |= state.uses_lasting_lock;
            });
            self.crash(Some(self.node.number()), false);
        }
        Ok(())
    }

    fn join(&self, forgets: Option<NodeNumber>, api: Api) -> Result<()> {
        if self.node.count() == INITIAL_NODES || self.run.with(|state| state.lost_disk.is_some()) {
            return Ok(());
        }
        self.run.with(|state| state.grows = true);
        let Some(node) = forgets else { return Ok(()) };
        if self.run.members().len() != usize::from(JOINER) {
            return Ok(());
        }

        // The final checks complete the removal if this step cannot.
        self.run.with(|state| {
            state.leaving = Some(node.get());
            state.may_block_lasting_lock = true;
        });
        for _ in 0..FORGET_ATTEMPTS {
            match call!(self, api, forget(address_of(node.get()))) {
                Err(error) if matches!(error.kind(), ErrorKind::InvalidArgument | ErrorKind::NotFound) => {}
                outcome => return outcome,
            }
            self.node.env().sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns the simulated time, which no node's clock affects.
pub(super) fn now_ns() -> u64 {
    world().core.borrow().now_ns
}

/// Cuts the calling thread's node off from the others for up to `seconds`, unless the faults have ended.
pub(super) fn isolate_own_node(seconds: u64) {
    let node = Env::current().process().node;
    let until_second = now_ns() / 1_000_000_000 + seconds;
    world().core.borrow_mut().faults.isolate(node, until_second);
}

/// Makes every write fail that would grow one of the node's files, or lifts that limit.
pub(super) fn set_disk_full(node: u8, is_full: bool) {
    world().disks[usize::from(node)].borrow_mut().quota = is_full.then_some(("/db/", 0));
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
