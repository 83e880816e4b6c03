//! Drives a replicated-map run: feeds the log to the model, and runs each node's process.

use super::client::{MapClient, NodeHandles, POLL_INTERVAL, set_disk_full};
use super::command::{self, STALL};
use super::shared::{INITIAL_NODES, JOINER, MapRun, Stage};
use super::workload::MapWorkload;
use crate::check::replicated::MapHistory;
use crate::profile::{Counts, Run};
use aidb::env::Env;
use aidb::replicated::{Cluster, Replicated};
use aidb::{Error, ErrorKind, Options, Result};
use aidb_consensus::raft::Entry;
use aidb_sim::host::world;
use aidb_sim::runtime::net::address_of;
use aidb_sim::{Rate, SimNode, WorldConfig};
use aidb_sim::{Simulated, run_until_done};
use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// How long the late node of an outage stays down, in addition to its usual downtime.
const LATENESS: Duration = Duration::from_secs(7);

/// Runs `workload` in `config`.
pub(crate) fn run(config: &WorldConfig, workload: &MapWorkload) -> Run {
    let trusts_clocks = config.faults.clock == Rate(0) && config.faults.wall_step == Rate(0);
    let run = Rc::new(MapRun::new(workload, MapHistory::new(trusts_clocks && workload.nodes == INITIAL_NODES)));
    let observed = run.clone();
    let observer = move |event: &dyn Any| {
        let Some(entry) = event.downcast_ref::<Entry>() else { return };
        let typed = observed.typed_history.borrow_mut().apply(entry);
        if let Err(finding) = observed.history.borrow_mut().apply(entry, world().core.borrow().now_ns).and(typed) {
            observed.finding.borrow_mut().get_or_insert(finding);
        }
    };

    let driver_run = run.clone();
    let seed = config.seed;
    let driver = move |env: Env| {
        assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");
        let node_run = driver_run.clone();
        let program = move |node: &SimNode| match process(node, &node_run) {
            Err(error) if *error.kind() == ErrorKind::Closed && !node_run.members().contains(&node.number()) => Ok(()),
            outcome => outcome.map_err(|error| error.to_string()),
        };
        run_until_done(&env, seed, driver_run.workload.nodes, program);
        driver_run.enforce(Ok(()));
    };
    let outcome = aidb_sim::run(config, |harness| {
        harness.run_process(driver);
    });
    Run { outcome, counts: Counts { operations: run.steps_started.get(), ..Counts::default() }, unavailable: false }
}

/// Runs a node's process. The node restarts if this returns an error.
fn process(node: &SimNode, run: &Rc<MapRun>) -> Result<()> {
    let env = node.env();
    let number = node.number();
    run.with(|state| state.stages.remove(&number));
    set_disk_full(number, false);
    while number > INITIAL_NODES && !(number == JOINER && run.with(|state| state.grows)) {
        if run.have_all_reached(Stage::StepsDone) {
            return Ok(());
        }
        env.sleep(POLL_INTERVAL);
    }
    if run.with(|state| state.late.take_if(|late| *late == number)).is_some() {
        env.sleep(LATENESS);
    }

    run.history.borrow_mut().note_restart(number);
    let db = Rc::new(open(node, run)?);
    let client =
        MapClient { node: node.clone(), db, handles: Rc::new(NodeHandles::new(number, run)), run: run.clone() };
    let outcome = run_clients(&client).and_then(|()| client.finish());
    if outcome.is_ok() {
        node.done();
    }

    // Closing the node before its handles leaves their leases behind, just as a crash does.
    let MapClient { db, handles, .. } = client;
    handles.is_exiting.set(true);
    // Ignore the result: the waits must end even if closing fails.
    let _ = Rc::into_inner(db).expect("the clients have finished").close();
    handles.await_ended_waits(&env);
    outcome
}

fn open(node: &SimNode, run: &MapRun) -> Result<Replicated> {
    let workload = &run.workload;
    let own = address_of(node.number());
    let mut cluster = match node.number() {
        JOINER => Cluster::join(own, address_of(run.members()[0])),
        _ => Cluster::new(own, (1..=INITIAL_NODES).map(address_of)),
    };
    if let Some(bytes) = workload.settings.waiting_bytes_max {
        cluster = cluster.waiting_bytes_max(bytes);
    }
    let cluster = command::register(super::typed::define(cluster), run.stall.clone())
        .command_timeout(10 * STALL)
        .remember(run.call_retention())
        .timeout(Duration::from_millis(workload.timeout_ms.into()))
        .log_bytes(workload.log_bytes);

    let dir = if run.with(|state| state.lost_disk) == Some(node.number()) { "/db/second" } else { "/db/first" };
    let options = Options { memtable_bytes: workload.memtable_bytes, ..Options::default() };
    Replicated::open_in(node.env(), dir, cluster, options)
}

/// Runs the node's clients until they finish or the process has to exit.
fn run_clients(main: &MapClient) -> Result<()> {
    let env = main.node.env();
    let numbers: Vec<u8> = main.run.with(|state| state.pending_steps.keys().copied().collect());
    let running = Rc::new(Cell::new(0));
    let mut threads = Vec::new();

    for number in numbers.into_iter().filter(|number| number % main.node.count() + 1 == main.node.number()) {
        let client = main.clone();
        let running = running.clone();
        running.update(|count| count + 1);
        threads.push(env.spawn_local(format!("client {number}"), move || {
            while !client.handles.is_exiting.get()
                && let Some(step) = client.run.with(|state| state.pending_steps.get_mut(&number)?.pop_front())
            {
                client.run.steps_started.update(|count| count + 1);
                client.step(&step);
            }
            running.update(|count| count - 1);
        }));
    }

    let outcome = main.await_that("its clients finish", || running.get() == 0);
    if outcome.is_err() {
        main.handles.is_exiting.set(true);
    }
    for thread in threads {
        thread.join();
    }
    outcome?;
    if main.handles.is_exiting.get() { Err(Error::not_found("a step restarts the node")) } else { Ok(()) }
}
