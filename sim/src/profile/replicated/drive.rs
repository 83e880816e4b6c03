//! Drives a replicated-map run: the node process and the state that survives its crashes.

use super::client::{MapClient, NodeHandles, PREFIXES, copy_key, remove_keys};
use super::waits::close_during_waits;
use super::workload::{MapStep, MapWorkload};
use super::{lock_liveness, wrong_clock};
use crate::api::test::run_until_done;
use crate::check::replicated::{Finding, MapHistory};
use crate::host::world;
use crate::profile::{Counts, Run};
use crate::{SimEnv, SimNode, WorldConfig, roll};
use aidb::env::{Env, EnvJoin};
use aidb::raft::Entry;
use aidb::replicated::{Cluster, Replicated, Revision};
use aidb::{Error, Options, Result};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Polling interval at the end of a run. With leader churn enabled, leadership is transferred after each poll.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retention periods for call deduplication records. A run waits for the short one to expire.
const SHORT_RETENTION: Duration = Duration::from_secs(2);
const LONG_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Run state that survives node crashes. It is never borrowed across an environment call.
pub(super) struct MapRun {
    pub(super) seed: u64,
    pub(super) workload: MapWorkload,
    /// How long the map retains sessions and `call_once` keys.
    pub(super) call_retention: Duration,
    pub(super) history: RefCell<MapHistory>,
    /// The first violation found in a log entry, stored here because the observer cannot end the run itself.
    finding: RefCell<Option<Finding>>,
    pending_steps: RefCell<BTreeMap<u8, VecDeque<MapStep>>>,
    steps_started: Cell<u64>,
    /// Whether further log entries belong to another cluster.
    is_over: Cell<bool>,
    /// The revision up to which the watch of each node has yielded all changes.
    pub(super) watched: RefCell<BTreeMap<u8, Revision>>,
}

impl MapRun {
    fn new(seed: u64, workload: &MapWorkload) -> MapRun {
        let mut pending_steps: BTreeMap<u8, VecDeque<MapStep>> = BTreeMap::new();
        for step in &workload.steps {
            pending_steps.entry(step.client).or_default().push_back(*step);
        }

        MapRun {
            seed,
            workload: workload.clone(),
            call_retention: if roll(seed, "memory", 0).is_multiple_of(4) { SHORT_RETENTION } else { LONG_RETENTION },
            history: RefCell::default(),
            finding: RefCell::default(),
            pending_steps: RefCell::new(pending_steps),
            steps_started: Cell::new(0),
            is_over: Cell::new(false),
            watched: RefCell::default(),
        }
    }

    /// Fails the run if `verdict` is an error or the log observer recorded a violation.
    pub(super) fn enforce<T>(&self, env: &SimEnv, verdict: std::result::Result<T, Finding>) -> T {
        match self.finding.take().map_or(verdict, Err) {
            Ok(value) => value,
            Err((kind, message)) => env.violation(kind, message),
        }
    }

    fn next_step(&self, client: u8) -> Option<MapStep> {
        let step = self.pending_steps.borrow_mut().get_mut(&client)?.pop_front()?;
        self.steps_started.set(self.steps_started.get() + 1);
        Some(step)
    }

    fn has_pending_steps(&self) -> bool {
        self.pending_steps.borrow().values().any(|steps| !steps.is_empty())
    }

    /// Returns whether the map has data that must expire before the run ends.
    fn has_transient_data(&self) -> bool {
        let history = self.history.borrow();
        history.has_transient_data() || (self.call_retention == SHORT_RETENTION && history.remembers_calls())
    }
}

/// Runs `workload` in `config`.
pub(crate) fn run(config: &WorldConfig, workload: &MapWorkload) -> Run {
    let run = Rc::new(MapRun::new(config.seed, workload));
    let observed = run.clone();
    let observer = move |event: &dyn Any| {
        if let Some(entry) = event.downcast_ref::<Entry>()
            && !observed.is_over.get()
            && let Err(finding) = observed.history.borrow_mut().apply(entry, world().core.borrow().now_ns)
        {
            observed.finding.borrow_mut().get_or_insert(finding);
        }
    };

    let driver_run = run.clone();
    let driver = move |env: SimEnv| {
        assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");
        let node_run = driver_run.clone();
        let program = move |node: &SimNode| process(node, &node_run).map_err(|error| error.to_string());
        run_until_done(&env, driver_run.seed, driver_run.workload.nodes, program);
        let ending = roll(driver_run.seed, "lock liveness", 0) % 8;
        if ending.is_multiple_of(4) {
            lock_liveness::check(&env, &driver_run);
        }
        driver_run.enforce(&env, Ok(()));
        if ending == 1 {
            driver_run.is_over.set(true);
            wrong_clock::check(&env);
        }
    };
    let outcome = crate::run(config, |harness| {
        harness.run_process(driver);
    });
    Run { outcome, counts: Counts { operations: run.steps_started.get(), ..Counts::default() }, unavailable: false }
}

/// Runs a node's process. The node restarts if this returns an error.
fn process(node: &SimNode, run: &Rc<MapRun>) -> Result<()> {
    let env = node.env();
    let workload = &run.workload;
    let cluster = Cluster::over(node.net())
        .command("copy", copy_key)
        .command("remove", remove_keys)
        .remember(run.call_retention)
        .timeout(Duration::from_millis(workload.timeout_ms.into()))
        .log_bytes(workload.log_bytes);
    let options = Options { memtable_bytes: workload.memtable_bytes, ..Options::default() };
    run.history.borrow_mut().note_restart(node.number());
    let db = Replicated::open_in(env.clone(), "/db", cluster, options)?;

    let prefix = PREFIXES[roll(run.seed, "prefix", node.number().into()) as usize % PREFIXES.len()];
    let handles = Rc::new(NodeHandles::new(db, node.number(), prefix));
    if let Err(error) = run_clients(node, run, &handles).and_then(|()| finish(node, run, &handles)) {
        // The process ends without closing its node, so that its leases are left behind.
        env.spawn_local("holder", move || {
            SimEnv::default().sleep(Duration::from_secs(3600));
            drop(handles);
        });
        return Err(error);
    }
    node.done();

    if roll(run.seed, "close beside waits", 0).is_multiple_of(4)
        && let Some(handles) = Rc::into_inner(handles)
    {
        close_during_waits(&env, handles.db, roll(run.seed, "polls", node.number().into()) % 50);
    }
    Ok(())
}

/// Runs the node's clients until they finish or one returns an error.
fn run_clients(node: &SimNode, run: &Rc<MapRun>, handles: &Rc<NodeHandles>) -> Result<()> {
    let exit_error: Rc<RefCell<Option<Error>>> = Rc::default();
    let numbers: Vec<u8> = run.pending_steps.borrow().keys().copied().collect();
    let mut threads = Vec::new();

    for number in numbers.into_iter().filter(|number| number % node.count() + 1 == node.number()) {
        let client = MapClient { node: node.clone(), run: run.clone(), handles: handles.clone() };
        let exit_error = exit_error.clone();
        threads.push(node.env().spawn_local(format!("client {number}"), move || {
            while exit_error.borrow().is_none()
                && let Some(step) = client.run.next_step(number)
            {
                client.node.env().sleep(Duration::from_millis(step.pause_ms.into()));
                if let Err(error) = client.step(step.id, step.action) {
                    exit_error.replace(Some(error));
                }
            }
        }));
    }

    for thread in threads {
        thread.join();
    }
    exit_error.take().map_or(Ok(()), Err)
}

/// Waits until all leases, TTLs and short-lived deduplication records have expired, and the node's watch and cache have
/// caught up.
fn finish(node: &SimNode, run: &Rc<MapRun>, handles: &Rc<NodeHandles>) -> Result<()> {
    let env = node.env();
    let client = MapClient { node: node.clone(), run: run.clone(), handles: handles.clone() };
    let churns_leaders = roll(run.seed, "restless", 0).is_multiple_of(4);

    while run.has_pending_steps() || run.has_transient_data() {
        run.enforce(&env, Ok(()));
        handles.check_alive()?;
        env.sleep(POLL_INTERVAL);
        // Transfer leadership so often that no leader outlasts a lease.
        if churns_leaders && !run.has_pending_steps() && run.history.borrow().has_leases() {
            env.sleep(2 * POLL_INTERVAL);
            // Ignore the result: the next poll retries.
            let _ = handles.db.transfer_leadership();
        }
    }

    while !client.has_caught_up() {
        handles.check_alive()?;
        env.sleep(POLL_INTERVAL);
    }
    Ok(())
}
