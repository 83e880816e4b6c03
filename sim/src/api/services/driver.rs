//! Runs one seed of a service test.
//!
//! The driver is a fiber outside the nodes. It alternates between a turmoil step, which polls the tasks of every host
//! and client, and a sleep of the same length, during which the hosts' storage threads run.
//!
//! **Invariant:** once a crash has killed a host's threads, its tasks are dropped without being polled again.
//! **Checked by** `a_host_can_crash_at_an_exact_line`.

use super::faults::Planner;
use super::idle::{self, Activity, StepProbes};
use super::network::{self, Network};
use super::programs::{run_client, start_host};
use super::state::{self, Node, Phase, Program, State, Status, now_ns, with_state};
use super::{freeze, probes, supervisor};
use crate::api::test::runner::Isolation;
use crate::fault::service::ServiceFault;
use crate::runtime::disk::DiskState;
use crate::runtime::harness;
use crate::runtime::nodes::{crash_nodes, end_faults};
use crate::runtime::scheduler::Reason;
use crate::runtime::tasks::TaskMode;
use crate::runtime::world::World;
use crate::{FaultConfig, Outcome, Simulated, WorldConfig, host};
use aidb_env::Env;
use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;

/// A workload may be stuck if it has been busy for this long plus the test's timeout, so the random faults stop.
const BUSY_TIME_MAX: Duration = Duration::from_secs(30);
/// The same limit for the total time, which includes idle time and long faults.
const TOTAL_TIME_MAX: Duration = Duration::from_secs(2 * 3600);
/// Long faults end early once this many messages are waiting, because each step has to visit them all.
const BACKLOG_MAX: usize = 1000;
/// How many steps `settle` waits for delayed messages to take effect.
const SETTLE_STEPS: u32 = 10;
/// The accept backlog, and the number of unread segments per socket. Turmoil panics if a backlog overflows.
const TCP_CAPACITY: usize = 4096;

// Marks that make a passing test print a warning.
const FAULTS_STOPPED: &str = "gap: ran for so long that the faults stopped before `settle`: raise `sim.set_timeout`";
const NO_SKIPPING: &str = "gap: cannot skip idle time with this version of tokio, so it may be slow";
const PLAIN_SOCKETS: &str = "gap: uses turmoil's own TCP streams, which never split, merge or reset: use aidb_sim::net";

pub(super) fn run(config: &WorldConfig, isolation: Isolation, setup: impl FnOnce()) -> Outcome {
    assert!(Handle::try_current().is_err(), "a service test starts its own runtimes: use #[test], not #[tokio::test]");
    let _state = State::install(config, isolation.is_requested);
    setup();
    let names = with_state(|state| {
        assert!(
            state.nodes.iter().any(|node| !node.is_host),
            "a service test needs a client: add one with `sim.client`"
        );
        state.phase = Phase::Booting;
        state.names()
    });

    harness::run_named(config, names, |harness| {
        // The runtimes outlive the driver's fiber, so that their tasks are not dropped while it unwinds.
        let driver = Rc::new(RefCell::new(Driver::new(harness.env(), isolation)));
        let running = Rc::clone(&driver);
        harness.run_process(move |_| running.borrow_mut().run());

        let world = host::world();
        world.tasks.enter(TaskMode::Dropping, state::describe_panic, || drop(driver));
        world.drop_orphaned_jobs();

        // Every write is already part of the run's hash, so spare the harness from hashing the files again.
        for disk in &world.disks {
            disk.replace(DiskState::new(false));
        }
    })
}

struct Driver {
    env: Env,
    world: Rc<World>,
    turmoil: turmoil::Sim<'static>,
    network: Network,
    hosts: Vec<(u8, IpAddr)>,
    planner: Planner,
    detects_idle_time: bool,
    no_skipping: Option<&'static str>,
    has_random_faults: bool,
    is_hermetic: bool,
    /// The total length of the busy steps outside long faults.
    busy_time: Duration,
    /// The deadline for the clients to finish, which is set when fault injection stops.
    deadline_ns: Option<u64>,
    settle_steps: u32,
}

impl Driver {
    fn new(env: Env, isolation: Isolation) -> Driver {
        let world = host::world();
        let is_hermetic = isolation.search.is_some();
        // A real thread could wake a task unnoticed.
        let is_watched = is_hermetic && !isolation.allows_escapes;
        world.tasks.io.is_watched.set(is_watched);
        let detects_idle_time = is_watched && check_probes(&world);

        let mut builder = turmoil::Builder::new();
        if is_watched {
            builder.enable_tokio_io();
        }
        let turmoil = builder
            .rng_seed(world.seed())
            .epoch(UNIX_EPOCH + Duration::from_micros(world.core.borrow().wall_start_us))
            .tick_duration(with_state(|state| state.tick))
            .simulation_duration(Duration::MAX)
            .min_message_latency(network::NEVER)
            .max_message_latency(network::NEVER)
            .tcp_capacity(TCP_CAPACITY)
            .build();
        let has_random_faults = world.core.borrow().faults.config != FaultConfig::default();
        world.core.borrow_mut().faults.is_service = true;
        world.machines.borrow_mut().prepare(with_state(|state| state.nodes.len() as u8));
        world.tasks.survives_panic.set(Some(state::survives_panic));
        world.tasks.polled_node.set(Some(state::polled_node));
        Driver {
            planner: Planner::new(&world, is_hermetic),
            detects_idle_time,
            no_skipping: isolation.no_skipping,
            has_random_faults,
            is_hermetic,
            busy_time: Duration::ZERO,
            env,
            world,
            turmoil,
            network: Network::default(),
            hosts: Vec::new(),
            deadline_ns: None,
            settle_steps: 0,
        }
    }

    fn run(&mut self) {
        self.register_nodes();
        let mut is_quiet = false;
        loop {
            let activity = self.step(is_quiet);
            if activity == Activity::Busy && now_ns() >= self.planner.long_faults_end_ns {
                self.busy_time += with_state(|state| state.tick);
            }
            if all_nodes(|node| node.is_host || node.status == Status::Finished) {
                if self.network.connects > with_state(|state| state.endpoints.connects) {
                    self.warn(PLAIN_SOCKETS);
                }
                return crash_nodes(None, None);
            }
            self.advance_phase();

            let is_active = with_state(|state| std::mem::take(&mut state.is_active));
            is_quiet = activity == Activity::Quiet && !is_active;
            self.run_threads();
            if is_quiet {
                match self.no_skipping {
                    Some(warning) => _ = self.world.core.borrow_mut().coverage_points.insert(warning),
                    None => self.skip_idle_steps(),
                }
            }
        }
    }

    /// Lets the threads run until the start of the next step.
    fn run_threads(&self) {
        let fiber = self.world.running().expect("the driver runs on a fiber");
        let next_step_ns = with_state(|state| state.clock.as_nanos() as u64);
        // A job may share a timer with a task, and reset it.
        if self.detects_idle_time
            && self.world.core.borrow().next_run_ns() <= next_step_ns
            && (1..=with_state(|state| state.nodes.len() as u8)).any(supervisor::has_jobs)
        {
            self.world.tasks.has_activity.set(true);
        }
        self.world.block_for(fiber, next_step_ns.saturating_sub(now_ns()).max(1), Reason::Sleep);
    }

    /// Runs only the threads, for as long as neither the tasks nor the driver have anything to do.
    fn skip_idle_steps(&self) {
        let mut steps_left = with_state(|state| self.steps_without_events(state).min(idle::steps_to_skip(state)));
        while steps_left > 0 {
            // A thread can wake a task or crash its host, so look again whenever one has run.
            let thread_ns = self.world.core.borrow().next_run_ns();
            let steps = with_state(|state| state.steps_until(thread_ns)).clamp(1, steps_left);
            with_state(|state| idle::skip(state, steps));
            self.run_threads();
            steps_left = (steps_left - steps).min(with_state(|state| self.steps_without_events(state)));
        }
    }

    /// Returns how many steps pass before a task is woken, a message arrives or the supervisor acts.
    fn steps_without_events(&self, state: &mut State) -> u32 {
        state.wake_waiters();
        if state.is_active || idle::has_woken_tasks(state) || !state.crashes.is_empty() {
            return 0;
        }

        let overdue_ns = TOTAL_TIME_MAX.saturating_add(state.timeout).as_nanos().try_into().unwrap_or(u64::MAX);
        let mut next_ns = self.deadline_ns.unwrap_or(overdue_ns.max(self.planner.long_faults_end_ns));
        for (node, _) in &self.hosts {
            next_ns = next_ns.min(supervisor::next_action_ns(state, *node));
        }
        state.steps_until(next_ns.min(self.network.next_arrival_ns(state)))
    }

    fn warn(&self, point: &'static str) {
        if self.has_random_faults {
            self.world.core.borrow_mut().coverage_points.insert(point);
        }
    }

    /// Calls into turmoil, and ends the run if a task has failed.
    fn enter(&mut self, mode: TaskMode, work: impl FnOnce(&mut turmoil::Sim<'static>)) {
        self.world.tasks.enter(mode, state::describe_panic, || work(&mut self.turmoil));
        if self.world.violation.borrow().is_some() {
            self.world.halt();
        }
    }

    fn register_nodes(&mut self) {
        for (node, program) in (1..).zip(with_state(|state| std::mem::take(&mut state.programs))) {
            let address = self.turmoil.lookup(with_state(|state| state.node(node).name.clone()));
            self.network.nodes.insert(address, node);
            with_state(|state| state.node(node).address = Some(address));
            match program {
                Program::Host(main) => {
                    self.hosts.push((node, address));
                    with_state(|state| supervisor::start(node, state.node(node)));
                    self.enter(TaskMode::Polling, |turmoil| {
                        turmoil.host(address, move || start_host(node, main.clone()))
                    });
                }
                Program::Client(main) => {
                    self.world.begin(node);
                    let client = probes::watch_local_tasks(run_client(node, main));
                    self.enter(TaskMode::Polling, |turmoil| turmoil.client(address, client));
                }
            }
        }
    }

    /// Runs one step. `was_quiet` says whether the previous one was [quiet](idle).
    fn step(&mut self, was_quiet: bool) -> Activity {
        // No host can crash from here to the end of turmoil's step, so no crash can go unnoticed.
        for index in 0..self.hosts.len() {
            let (node, address) = self.hosts[index];
            self.reap_or_restart(node, address);
        }
        with_state(|state| {
            self.network.release(&self.turmoil, state, now_ns());
            state.wake_waiters();
        });
        let probes = self.detects_idle_time.then(|| with_state(|state| StepProbes::start(state, was_quiet)));
        let is_hermetic = self.is_hermetic;
        self.enter(TaskMode::Polling, |turmoil| {
            let mut step = || _ = turmoil.step().expect("only a panic fails a step");
            if is_hermetic { freeze::around_step(step) } else { step() }
        });
        let activity = probes.map_or(Activity::Busy, |probes| with_state(|state| probes.finish(state)));

        let planned_crash = with_state(|state| {
            state.clock += state.tick;
            self.network.collect(&self.turmoil, &self.world, state)
        });
        self.begin_exits();
        with_state(|state| {
            for (node, _) in &self.hosts {
                supervisor::supervise(state, *node);
            }
            self.inject_host_faults(state);
        });
        if let Some(crash) = planned_crash {
            crash_nodes(crash.node, crash.loss);
        }
        for (node, loss) in with_state(|state| std::mem::take(&mut state.crashes)) {
            with_state(|state| state.node(node).is_stop_requested = true);
            crash_nodes(Some(node), loss);
        }
        activity
    }

    /// Drops the tasks of each host that must wait for its jobs. Unlike after a crash, their destructors have effects.
    fn begin_exits(&mut self) {
        for index in 0..self.hosts.len() {
            let (node, address) = self.hosts[index];
            if with_state(|state| supervisor::begin_exit(state, node)) {
                self.enter(TaskMode::Polling, |turmoil| turmoil.crash(address));
                with_state(|state| self.network.collect(&self.turmoil, &self.world, state));
            }
        }
    }

    /// Applies the plan to each host that was busy during this step.
    fn inject_host_faults(&mut self, state: &mut State) {
        let mut is_spared = false;
        for &(node, _) in &self.hosts {
            let has_called = std::mem::take(&mut self.world.machines.borrow_mut().get(node).has_task_call);
            let host = state.node(node);
            let is_busy = std::mem::take(&mut host.has_traffic) || has_called;
            is_spared |= matches!(host.status, Status::Starting { .. }) && self.planner.spares_start(host.starts);
            state.is_active |= is_busy;
            if !is_busy || state.node(node).status != Status::Up || state.is_paused(node) {
                continue;
            }

            match self.planner.after_busy_step(node, state.node(node)) {
                Some(ServiceFault::Pause { ns }) => supervisor::pause(node, state.node(node), Duration::from_nanos(ns)),
                Some(ServiceFault::Isolate { ns }) => network::isolate(state, node, Duration::from_nanos(ns)),
                Some(ServiceFault::ResetConnections) => network::reset_connections(state, node),
                Some(ServiceFault::Terminate) => supervisor::terminate(state, node),
                _ => {}
            }
        }
        self.world.core.borrow_mut().faults.spares_disk = is_spared;

        if now_ns() < self.planner.long_faults_end_ns && self.network.backlog() > BACKLOG_MAX {
            end_long_faults(state);
        }
    }

    /// Drops the tasks of a host whose threads were killed, or restarts a host that has been down long enough.
    fn reap_or_restart(&mut self, node: u8, address: IpAddr) {
        let crash = self.world.core.borrow_mut().crashed[usize::from(node)].take();
        match (with_state(|state| state.node(node).status), crash) {
            (Status::Starting { .. } | Status::Up | Status::Exiting { .. }, Some(lost_power)) => {
                with_state(|state| {
                    let is_random = state.phase == Phase::Running && !state.node(node).is_stop_requested;
                    let host = state.node(node);
                    let downtime_ns = if is_random { self.planner.downtime_ns(node, host.starts) } else { 0 };
                    supervisor::mark_down(node, host, lost_power, downtime_ns);
                    state.is_active = true;
                });
                self.world.tasks.dead.borrow_mut().insert(self.world.core.borrow().started[usize::from(node)]);
                self.enter(TaskMode::Dropping, |turmoil| turmoil.crash(address));
                with_state(|state| self.network.collect(&self.turmoil, &self.world, state));
            }
            (Status::Down { until_ns, .. }, _) if until_ns <= now_ns() => {
                with_state(|state| supervisor::start(node, state.node(node)));
                with_state(|state| state.is_active = true);
                self.enter(TaskMode::Polling, |turmoil| turmoil.bounce(address));
            }
            _ => {}
        }
    }

    fn hosts_are_up(&self) -> bool {
        let has_crashed = |node: u8| self.world.core.borrow().crashed[usize::from(node)].is_some();
        all_nodes(|node| node.status.is_ready() && node.restart_at_ns.is_none() && node.kill_at_ns.is_none())
            && all_nodes(|node| !node.needs_health_check || node.status == Status::Finished)
            && !self.hosts.iter().any(|(node, _)| has_crashed(*node))
    }

    fn advance_phase(&mut self) {
        let phase = match with_state(|state| state.phase) {
            Phase::Booting if self.hosts_are_up() => Phase::Running,
            Phase::Running if all_nodes(|node| node.is_host || node.status != Status::Up) => {
                self.start_settling();
                Phase::Settling
            }
            Phase::Settling => {
                let is_stable = self.hosts_are_up() && all_nodes(|node| node.stable_at_ns <= now_ns());
                with_state(|state| state.is_active |= is_stable);
                self.settle_steps = if is_stable { self.settle_steps + 1 } else { 0 };
                if self.settle_steps < SETTLE_STEPS { Phase::Settling } else { Phase::Settled }
            }
            phase => phase,
        };
        with_state(|state| state.is_active |= std::mem::replace(&mut state.phase, phase) != phase);

        match self.deadline_ns {
            None if with_state(|state| self.may_be_stuck(state)) => {
                self.warn(FAULTS_STOPPED);
                self.stop_faults(Duration::ZERO);
            }
            Some(deadline_ns) if now_ns() >= deadline_ns => {
                let message = with_state(|state| describe_stall(state) + &self.network.describe_half_open(state));
                self.env.violation("no-progress", message)
            }
            _ => {}
        }
    }

    fn may_be_stuck(&self, state: &State) -> bool {
        let now = Duration::from_nanos(now_ns());
        let is_overdue = self.busy_time >= BUSY_TIME_MAX.saturating_add(state.timeout)
            || now >= TOTAL_TIME_MAX.saturating_add(state.timeout);
        is_overdue && now_ns() >= self.planner.long_faults_end_ns
    }

    /// Stops the random faults, and starts the test's timeout, extended by `recovery`.
    fn stop_faults(&mut self, recovery: Duration) {
        self.env.tell(|| "the faults stop".to_owned());
        end_faults(1);
        self.network.flush();
        self.deadline_ns = Some(state::after(with_state(|state| state.timeout.saturating_add(recovery))));
    }

    fn start_settling(&mut self) {
        let mut recovery = Duration::ZERO;
        with_state(|state| {
            state.partitions.clear();
            end_long_faults(state);
            for &(node, _) in &self.hosts {
                recovery = recovery.max(supervisor::repair(node, state.node(node)));
            }
        });
        self.stop_faults(recovery);

        let generated = self.world.core.borrow().faults.final_loss_of_service();
        let loss = self.world.core.borrow_mut().faults.final_outage(generated);
        if loss.is_some() {
            self.world.core.borrow_mut().trace_faults();
            crash_nodes(None, loss);
        }
    }
}

/// Returns whether idle time can be detected, and warns if not.
fn check_probes(world: &World) -> bool {
    let mut are_supported = false;
    world.tasks.enter(TaskMode::Polling, state::describe_panic, || are_supported = probes::are_supported());
    if !are_supported {
        world.core.borrow_mut().coverage_points.insert(NO_SKIPPING);
    }
    are_supported
}

fn all_nodes(condition: impl Fn(&Node) -> bool) -> bool {
    with_state(|state| state.nodes.iter().all(condition))
}

fn end_long_faults(state: &mut State) {
    for node in &mut state.nodes {
        node.isolated_until_ns = 0;
        supervisor::end_long_fault(node);
    }
    host::world().tcp.borrow_mut().heal(&state.partitions, now_ns());
}

/// Describes what a timed-out run is still waiting for.
fn describe_stall(state: &State) -> String {
    let mut lines = vec![format!("the test has not finished {:?} after the faults stopped", state.timeout)];
    for Node { name, is_host, status, last_error, .. } in &state.nodes {
        let is_running =
            matches!((state.phase, status), (Phase::Running, Status::Up) | (Phase::Settled, Status::Settling));
        match last_error {
            Some(error) => lines.push(format!("host {name} last failed with: {error}")),
            None if *is_host && *status == Status::Finished => lines.push(format!("host {name} has exited")),
            None if !is_host && is_running => lines.push(format!("client {name} is still running")),
            None => {}
        }
    }
    if state.phase == Phase::Running {
        lines.push("If the workload is merely long, raise `sim.set_timeout`.".to_owned());
    }
    lines.join("\n  ")
}
