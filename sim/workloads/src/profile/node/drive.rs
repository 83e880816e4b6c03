//! Drives a run: starts the nodes, runs clients and operators, stops the faults and checks the history.

use super::backups::{self, TargetCopy};
use super::case::{Action, Op, Step, Workload};
use super::client::Client;
use super::observe::write_concurrently;
use super::operator::saved_file;
use super::shared::{Origin, Shared, State, ns_after, world};
use super::supervisor::{add_node, prepare_disk};
use crate::profile::Run;
use crate::profile::steps::{StepId, split};
use aidb::env::{Condvar, Env, Mutex};
use aidb_sim::host::OUTSIDE;
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, RuleCounts, add_exemption};
use aidb_sim::runtime::nodes::crash_nodes;
use aidb_sim::{Simulated, WorldConfig, roll};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Maximum head start of clients over the operator that woke them, in network latencies.
const HEAD_START_LATENCIES_MAX: u64 = 4;
/// Attempt limit and interval for finding an available node before each step.
const SERVICE_POLLS_MAX: u32 = 40;
const SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// One in this many steps does not wait for the servers to be ready.
const SKIP_WAIT_ONE_IN: u32 = 4;

/// Synchronizes clients with operators, so that requests are in flight during and after each operator action.
#[derive(Default)]
struct Pacer {
    /// The operator steps that have started.
    started: Mutex<BTreeSet<StepId>>,
    changed: Condvar,
    /// Maps each client step to the closest preceding operator step.
    gates: BTreeMap<StepId, StepId>,
}

impl Pacer {
    fn of(workload: &Workload) -> Pacer {
        let mut pacer = Pacer::default();
        let mut gate = None;
        for step in &workload.steps {
            let Step::Client { id, op, .. } = step else { continue };
            if op.action == Action::AwaitHealth {
                continue;
            }

            if op.action.is_operator_action() {
                gate = Some(*id);
            } else if let Some(gate) = gate {
                pacer.gates.insert(*id, gate);
            }
        }
        pacer
    }

    /// Waits until an operator step is due, and wakes the clients.
    fn await_operation(&self, env: &Env, id: StepId, pause: Duration) {
        env.sleep(pause);
        self.started.lock().insert(id);
        self.changed.notify_all();

        // Give the clients a head start, so that their requests are in flight.
        let latency_ns = world().core.borrow().faults.config.frame_latency_ns_max + 100_000;
        let head_start_ns = roll(world().seed(), "lead", id.into()) % (HEAD_START_LATENCIES_MAX * latency_ns);
        env.sleep(Duration::from_nanos(head_start_ns));
    }

    /// Waits until a client step is due. Its pause ends early when an operator acts.
    fn await_request(&self, id: StepId, pause: Duration) {
        let mut started = self.started.lock();
        let is_gated = |started: &BTreeSet<StepId>| self.gates.get(&id).is_some_and(|gate| !started.contains(gate));
        if !pause.is_zero() && !is_gated(&started) {
            self.changed.wait_for(&mut started, pause);
        }

        while is_gated(&started) {
            self.changed.wait(&mut started);
        }
    }
}

/// Runs `workload` in `world`. Also returns how often each rule was applied.
pub(in crate::profile) fn run(config: &WorldConfig, workload: &Workload) -> (Run, RuleCounts) {
    let shared = Shared::new(workload);
    let mut rules = RuleCounts::new();
    let outcome = aidb_sim::run(config, |harness| {
        prepare_disk(&shared);
        let driver_shared = shared.clone();
        harness.run_process(move |env| run_driver(&env, &driver_shared));
        if !harness.violated() {
            backups::check_all(harness, &shared);
        }
        rules = world().core.borrow().exemptions.counts();
    });
    (Run { outcome, counts: shared.with(|state| state.model.counts()), unavailable: false }, rules)
}

/// The driver process, which runs outside the nodes for the whole run.
fn run_driver(env: &Env, shared: &Shared) {
    let workload = shared.workload();
    world().machines.borrow_mut().are_apart = workload.has_names;
    world().machines.borrow_mut().checks_logged_errors = true;
    world().tcp.borrow_mut().segment_bytes_max = workload.segment_bytes_max;
    super::observe::install(shared.clone(), env.clone());
    world().machines.borrow_mut().get(OUTSIDE).is_on = true;
    for _ in 0..workload.topology.nodes() {
        add_node(env, shared, Origin::Initial);
    }

    let mut operator = Client::new(env, shared, u8::MAX);
    let pacer = Rc::new(Pacer::of(workload));
    if !workload.is_hasty {
        operator.await_health();
    }
    let mut subscribers = operator.subscribe_everywhere();
    operator.cache_everywhere();

    let segments = split(&workload.steps);
    for (index, segment) in segments.iter().enumerate() {
        run_clients(env, shared, &pacer, &segment.clients);

        if index + 1 == segments.len() {
            operator.heal(std::mem::take(&mut subscribers));
        } else if segment.end.close {
            operator.terminate_all();
        } else {
            operator.kill(None, segment.end.power_loss);
        }
    }

    shared.with(|state| {
        for node in 1..=state.nodes.len() as u8 {
            if let Some(file) = saved_file(node) {
                state.backups.push((0, file));
            }
            state.targets.push(TargetCopy::of(node, None));
        }
        state.has_stopped_clients = true;
    });
    while shared.with(|state| state.background_writers) > 0 {
        env.sleep(SERVICE_POLL_INTERVAL);
    }
    operator.audit();
    operator.check_client_memory();
    let has_source = operator.has_source();
    add_exemption(Cause::Crash, Nodes::All, Lasts::ToTheEnd);
    operator.check_heaps();
    if has_source {
        shared.with(|state| state.has_foreign_data = true);
        Client::new(env, shared, u8::MAX).follow_source();
    } else {
        operator.audit_password_change();
    }
    shared.with(|state| state.is_over = true);
    crash_nodes(None, None);
}

/// Runs each client's steps on a dedicated thread and waits for all of them to finish.
fn run_clients(env: &Env, shared: &Shared, pacer: &Rc<Pacer>, clients: &[Vec<(StepId, Op)>]) {
    let mut threads = Vec::new();
    for (number, steps) in (0..).zip(clients) {
        let mut client = Client::new(env, shared, number);
        let steps = steps.clone();
        let pacer = pacer.clone();
        threads.push(env.spawn_local(format!("client {number}"), move || {
            for (id, op) in &steps {
                step(&mut client, &pacer, *id, op);
            }
        }));
    }

    for thread in threads {
        thread.join();
    }
}

fn step(client: &mut Client, pacer: &Pacer, id: StepId, op: &Op) {
    let pause = Duration::from_millis(op.pause_ms.into());
    if op.action.is_operator_action() {
        pacer.await_operation(&client.env, id, pause);
        write_concurrently(&client.shared, &client.env);
    } else {
        pacer.await_request(id, pause);
        if !id.is_multiple_of(SKIP_WAIT_ONE_IN) {
            await_service(client);
        }
    }

    let node = client.shared.pick(op.node);
    perform(client, (id, node), &op.action);
}

/// Waits briefly for some node to accept writes, so that the client does not waste all its steps on refused
/// connections.
fn await_service(client: &Client) {
    let is_served = |state: &mut State| {
        let masters = state.nodes_where(|node_state| node_state.master.is_none());
        masters.iter().any(|node| state.model.serves(*node, 0))
    };
    for _ in 0..SERVICE_POLLS_MAX {
        if client.shared.with(is_served) {
            return;
        }
        client.env.sleep(SERVICE_POLL_INTERVAL);
    }
}

/// Performs an action. Results are ignored because any action may fail while faults are active.
fn perform(client: &mut Client, at @ (_, node): (StepId, u8), action: &Action) {
    match action {
        Action::Calls(key, calls, form) => client.calls(node, *key, calls, *form),
        Action::Count(counters) => {
            for counter in counters {
                client.count(node, *counter);
            }
        }
        Action::Extend(waits) => client.extend(at, *waits),
        Action::Trace => client.trace(node),
        Action::Push(count) => client.push(at, *count),
        Action::Pop(wait_ms, moves) => client.pop(node, *wait_ms, *moves),
        Action::Lease(is_short) => client.lease(at, *is_short),
        Action::Listen(ms) => client.listen(node, *ms),
        Action::Ballast(bytes) => client.ballast(at, *bytes),
        Action::Send(requests) => client.send_unchecked(node, requests),
        Action::Talk(talk) => client.talk(node, talk),
        Action::Inspect => {
            let _ = client.inspect(node);
        }
        Action::Change(what) => {
            client.change(at, *what);
        }
        Action::Probe(what) => client.probe(at, *what),
        Action::Tune(count) => client.tune(at, *count),
        Action::Pulse => client.pulse(),
        Action::Fence(obstacle, filter) => {
            client.fence(at, *obstacle, filter);
        }
        Action::AwaitHealth => {
            client.await_health();
        }
        Action::Stop(how, downtime_ms) => client.stop(node, *how, downtime_ms.map_or(u64::MAX, ns_after)),
        Action::Cut(others, ms, is_mutual) => client.cut(node, others, *ms, *is_mutual),
        Action::GoBack(how) => client.downgrade_node(node, *how),
        Action::Mute => client.mute(node),
        Action::Follow(procedure, interruption) => {
            client.shared.with(|state| state.procedures.push((at, *procedure, *interruption)))
        }
        #[cfg(target_os = "linux")]
        Action::Intrude => client.intrude(node),
        #[cfg(not(target_os = "linux"))]
        Action::Intrude => unreachable!("clusters require Linux"),
        Action::Join(uses_meet) => client.join(*uses_meet),
        Action::Forget(target, prefers_down) => client.forget(node, *target, *prefers_down),
        Action::Wipe(with_outage) => client.wipe(node, *with_outage),
        Action::Restore => client.restore(node),
        Action::RollBack => client.roll_back(at),
        Action::Move(name_delay_ms) => client.relocate(node, *name_delay_ms),
        Action::StepClock(seconds) => client.step_clock(node, *seconds),
        Action::Save(in_background) => {
            let _ = client.save(node, *in_background);
        }
        Action::Backup(free_bytes) => {
            let _ = client.back_up(node, *free_bytes);
        }
        Action::HarmTarget(fault) => client.inject_target_fault(node, *fault),
        Action::Ail(fault) => client.inject_disk_fault(at, fault),
        Action::Trouble(trouble) => client.trouble(at, *trouble),
        Action::AskReadiness => {
            let _ = client.ask_readiness(node);
        }
        Action::Reload(goes_back) => client.reload(node, *goes_back),
        Action::Failover => client.fail_over("FAILOVER TIMEOUT 2000", None, false),
        Action::Order(request) => client.order(node, request),
        Action::Arrange(order, is_chain) => client.arrange(order, *is_chain),
        Action::Beside(first, ms, second) => {
            let mut other = Client::new(&client.env, &client.shared, client.number);
            let delay = Duration::from_millis((*ms).into());
            let second = second.clone();
            let second_thread = client.env.spawn_local("second operator", move || {
                other.env.sleep(delay);
                perform(&mut other, at, &second);
            });
            perform(client, at, first);
            second_thread.join();
        }
    }
}
