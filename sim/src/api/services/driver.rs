//! Runs one seed of a service test, and acts as the supervisor of its hosts.
//!
//! The driver is a fiber outside the nodes. It alternates between a turmoil step, which polls the tasks of every host
//! and client, and a sleep of the same length, during which the hosts' storage threads run.
//!
//! **Invariant:** once a crash has killed a host's threads, its tasks are dropped without being polled again.
//! **Checked by** `a_host_can_crash_at_an_exact_line`.

use super::network::{self, Network};
use super::state::{self, Main, Node, Phase, Program, State, Status, with_state};
use crate::runtime::disk::DiskState;
use crate::runtime::harness;
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::tasks::{JOB_THREAD, TaskMode};
use crate::runtime::world::World;
use crate::{Fault, Outcome, SimEnv, WorldConfig, host, roll};
use std::cell::RefCell;
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;

/// Random faults stop at this simulated time, even if no client asks for it.
const FAULT_PHASE_END_NS: u64 = 30_000_000_000;
/// A host whose storage never goes idle counts as up after this long, not counting disk stalls.
const STARTUP_MAX: Duration = Duration::from_secs(3);
/// A host that keeps failing within this time of its start is in a crash loop, which keeps `settle` from returning.
const CRASH_LOOP_MAX: Duration = Duration::from_secs(5);
/// How many steps `settle` waits for delayed messages to take effect.
const SETTLE_STEPS: u32 = 10;
/// Upper bounds on the supervisor's reaction time, in milliseconds. Each seed picks one.
const REACTION_MS_MAX: [u64; 4] = [10, 50, 200, 1000];
/// The accept backlog, and the number of unread segments per socket. Turmoil panics if a backlog overflows.
const TCP_CAPACITY: usize = 4096;

pub(super) fn run(config: &WorldConfig, setup: impl FnOnce()) -> Outcome {
    assert!(Handle::try_current().is_err(), "a service test starts its own runtimes: use #[test], not #[tokio::test]");
    let _state = State::install(config.seed);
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
        let driver = Rc::new(RefCell::new(Driver::new(harness.env())));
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
    env: SimEnv,
    world: Rc<World>,
    turmoil: turmoil::Sim<'static>,
    network: Network,
    hosts: Vec<(u8, IpAddr)>,
    /// The deadline for the clients to finish, which is set when fault injection stops.
    deadline_ns: Option<u64>,
    settle_steps: u32,
}

impl Driver {
    fn new(env: SimEnv) -> Driver {
        let world = host::world();
        let turmoil = turmoil::Builder::new()
            .rng_seed(world.seed())
            .epoch(UNIX_EPOCH + Duration::from_micros(world.core.borrow().wall_start_us))
            .tick_duration(with_state(|state| state.tick))
            .simulation_duration(Duration::MAX)
            .min_message_latency(network::NEVER)
            .max_message_latency(network::NEVER)
            .tcp_capacity(TCP_CAPACITY)
            .build();
        Driver {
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
        let fiber = self.world.running().expect("the driver runs on a fiber");
        loop {
            self.step();
            if all_nodes(|node| node.is_host || node.status == Status::Finished) {
                return self.env.crash_nodes(None, None);
            }
            self.advance_phase();

            let next_step_ns = self.turmoil.elapsed().as_nanos() as u64;
            self.world.block_for(fiber, next_step_ns.saturating_sub(self.now_ns()).max(1), Reason::Sleep);
        }
    }

    fn now_ns(&self) -> u64 {
        self.world.core.borrow().now_ns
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
            match program {
                Program::Host(main) => {
                    self.hosts.push((node, address));
                    self.start_process(node);
                    self.enter(TaskMode::Polling, |turmoil| {
                        turmoil.host(address, move || run_host(node, main.clone()))
                    });
                }
                Program::Client(main) => {
                    self.world.begin(node);
                    self.enter(TaskMode::Polling, |turmoil| turmoil.client(address, run_client(node, main)));
                }
            }
        }
    }

    fn step(&mut self) {
        // No other fiber runs from here to the end of turmoil's step, so no crash can go unnoticed.
        for (node, address) in self.hosts.clone() {
            self.reap_or_restart(node, address);
        }
        let now_ns = self.now_ns();
        with_state(|state| self.network.release(&self.turmoil, state, now_ns));
        self.enter(TaskMode::Polling, |turmoil| _ = turmoil.step().expect("only a panic fails a step"));

        let planned_crash = with_state(|state| self.network.collect(&self.turmoil, &self.world, state));
        for (node, _) in &self.hosts {
            with_state(|state| self.supervise(state, *node));
        }
        if let Some(crash) = planned_crash {
            self.env.crash_nodes(crash.node, crash.loss);
        }
        for (node, loss) in with_state(|state| std::mem::take(&mut state.crashes)) {
            self.env.crash_nodes(Some(node), loss);
        }
    }

    fn start_process(&self, node: u8) {
        self.world.begin(node);
        self.world.machines.borrow_mut().get(node).has_disk_error = false;
        with_state(|state| {
            let host = state.node(node);
            host.status = Status::Starting { deadline_ns: state::after(STARTUP_MAX) };
            host.starts += 1;
            host.stable_at_ns = state::after((2 * host.failed_after).min(CRASH_LOOP_MAX));
            state::log(node, || if host.starts == 1 { "starts" } else { "restarts" }.to_owned());
        });
    }

    /// Drops the tasks of a host whose threads were killed, or restarts a host that has been down long enough.
    fn reap_or_restart(&mut self, node: u8, address: IpAddr) {
        let crash = self.world.core.borrow_mut().crashed[usize::from(node)].take();
        match (with_state(|state| state.node(node).status), crash) {
            (Status::Starting { .. } | Status::Up, Some(lost_power)) => {
                with_state(|state| self.mark_down(node, state.node(node), lost_power));
                self.world.tasks.dead.borrow_mut().insert(process(node).incarnation);
                self.enter(TaskMode::Dropping, |turmoil| turmoil.crash(address));
                with_state(|state| self.network.collect(&self.turmoil, &self.world, state));
            }
            (Status::Down { until_ns, .. }, _) if until_ns <= self.now_ns() => {
                self.start_process(node);
                self.enter(TaskMode::Polling, |turmoil| turmoil.bounce(address));
            }
            _ => {}
        }
    }

    fn mark_down(&self, node: u8, host: &mut Node, lost_power: bool) {
        host.status = Status::Down { until_ns: self.reaction_time(node, host), has_power: !lost_power };
        host.restart_at_ns = None;
        match host.exit.take() {
            Some(true) => host.status = Status::Finished,
            Some(false) => {}
            None => state::log(node, || if lost_power { "loses power" } else { "is killed" }.to_owned()),
        }
    }

    /// Returns the time at which the supervisor will react to an event that happens now.
    fn reaction_time(&self, node: u8, host: &Node) -> u64 {
        let seed = self.world.seed();
        let ms_max = REACTION_MS_MAX[roll(seed, "supervisor", 0) as usize % REACTION_MS_MAX.len()];
        // Backing off keeps a host that can never start from using up the CPU.
        let backoff_ms = (host.starts.saturating_sub(10) * 50).min(2000);
        let ms = backoff_ms + roll(seed, "reaction", host.starts << 8 | u64::from(node)) % ms_max;
        state::after(Duration::from_millis(ms))
    }

    /// Notices that a running host has come up, has exited, or needs a restart.
    fn supervise(&self, state: &mut State, node: u8) {
        let host = state.node(node);
        match host.status {
            Status::Down { .. } | Status::Finished => return,
            _ if host.exit.is_some() => return state.crashes.push((node, None)),
            Status::Starting { deadline_ns }
                if !self.has_jobs(node) || deadline_ns + self.stalled_ns() <= self.now_ns() =>
            {
                host.status = Status::Up;
            }
            _ => {}
        }

        if host.restart_at_ns.is_none() && self.world.machines.borrow_mut().get(node).has_disk_error {
            host.restart_at_ns = Some(self.reaction_time(node, host));
        }
        if host.restart_at_ns.is_some_and(|at_ns| at_ns <= self.now_ns()) {
            state::log(node, || "needs a restart after a disk error".to_owned());
            state.crashes.push((node, None));
        }
    }

    fn has_jobs(&self, node: u8) -> bool {
        let core = self.world.core.borrow();
        core.live_threads().any(|(_, thread)| thread.node == node && thread.name == JOB_THREAD)
    }

    /// Returns the total length of the disk stalls so far, which bounds how long they can have delayed a host.
    fn stalled_ns(&self) -> u64 {
        let core = self.world.core.borrow();
        core.faults.fired.iter().map(|event| if let Fault::Stall { ns } = event.fault { ns } else { 0 }).sum()
    }

    fn hosts_are_up(&self) -> bool {
        let has_crashed = |node: u8| self.world.core.borrow().crashed[usize::from(node)].is_some();
        all_nodes(|node| node.status.is_ready() && node.restart_at_ns.is_none())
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
                let is_stable = self.hosts_are_up() && all_nodes(|node| node.stable_at_ns <= self.now_ns());
                self.settle_steps = if is_stable { self.settle_steps + 1 } else { 0 };
                if self.settle_steps < SETTLE_STEPS { Phase::Settling } else { Phase::Settled }
            }
            phase => phase,
        };
        with_state(|state| state.phase = phase);

        match self.deadline_ns {
            None if self.now_ns() >= FAULT_PHASE_END_NS => self.stop_faults(),
            Some(deadline_ns) if self.now_ns() >= deadline_ns => {
                self.env.violation("no-progress", with_state(|state| describe_stall(state)))
            }
            _ => {}
        }
    }

    fn stop_faults(&mut self) {
        self.env.tell(|| "the faults stop".to_owned());
        self.env.end_faults(1);
        self.network.flush();
        self.deadline_ns = Some(state::after(with_state(|state| state.timeout)));
    }

    fn start_settling(&mut self) {
        self.stop_faults();
        with_state(|state| {
            state.partitions.clear();
            for (node, _) in &self.hosts {
                let mut machines = self.world.machines.borrow_mut();
                machines.get(*node).disk_full_until_ns = 0;
                machines.get(*node).fails_next_sync = false;
                // Wait for any storage calls that are still blocked on a stalled disk.
                if state.node(*node).status == Status::Up {
                    state.node(*node).status = Status::Starting { deadline_ns: state::after(STARTUP_MAX) };
                }
            }
        });

        let loss = self.world.core.borrow_mut().faults.final_outage();
        if loss.is_some() {
            self.world.core.borrow_mut().trace_faults();
            self.env.crash_nodes(None, loss);
        }
    }
}

fn all_nodes(condition: impl Fn(&Node) -> bool) -> bool {
    with_state(|state| state.nodes.iter().all(condition))
}

fn process(node: u8) -> Process {
    Process { node, incarnation: host::world().core.borrow().started[usize::from(node)] }
}

async fn run_host(node: u8, main: Rc<dyn Fn(SimEnv) -> Main>) -> turmoil::Result {
    with_state(|state| state.node(node).runtime = Some(Handle::current().id()));
    #[cfg(tokio_unstable)]
    tokio::spawn(detect_blocking_pool());

    let started = tokio::time::Instant::now();
    let error = main(SimEnv::new(process(node))).await.err().map(|error| describe_error(&*error));
    state::log(node, || error.as_ref().map_or("exits".to_owned(), |error| format!("exits with an error: {error}")));
    with_state(|state| {
        state.node(node).exit = Some(error.is_none());
        state.node(node).failed_after = started.elapsed();
        state.node(node).last_error = error;
    });
    // Never return, because turmoil drops a host's other tasks only if its main task is still running.
    std::future::pending().await
}

/// Reports the use of tokio's blocking pool, which tokio reveals only in its unstable metrics.
#[cfg(tokio_unstable)]
async fn detect_blocking_pool() {
    state::wait_until(|_| Handle::current().metrics().num_blocking_threads() > 0).await;
    crate::api::test::note_escape(|| "used tokio's blocking pool (spawn_blocking or tokio::fs)".to_owned());
}

async fn run_client(node: u8, main: Main) -> turmoil::Result {
    with_state(|state| state.node(node).runtime = Some(Handle::current().id()));
    state::wait_until(|state| state.phase >= Phase::Running).await;
    if let Err(error) = main.await {
        let error = describe_error(&*error);
        let (name, phase) = with_state(|state| (state.node(node).name.clone(), state.phase));
        let hint = "\n  Any request can fail until `sim.settle()` returns, so retry it or tolerate the error.";
        let hint = if phase == Phase::Settled { "" } else { hint };
        host::world().violate("client", format!("{name} returned an error: {error}{hint}"));
    }
    with_state(|state| state.node(node).status = Status::Finished);
    Ok(())
}

/// Adds the cause to turmoil's socket errors, whose message is only an address.
fn describe_error(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(kind @ (io::ErrorKind::ConnectionRefused | io::ErrorKind::AddrInUse)) => format!("{kind}: {error}"),
        _ => error.to_string(),
    }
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
    lines.join("\n  ")
}
