//! [`NodesTest`]: tests for multi-node applications. See [`Test::nodes`] for the phases of a run.

use super::{Test, final_power_loss};
use crate::report::page;
use crate::runtime::net::{Message, SimNet};
use crate::runtime::nodes::{crash_nodes, end_faults, run_node};
use crate::runtime::scheduler::NODES_MAX;
use crate::{Exit, FaultConfig, Simulated, WorldConfig, host, roll};
use aidb::env::Env;
use aidb_env::JoinHandle;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

/// Fault injection stops after this much simulated time.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(30);
/// Default simulated time allowed for the nodes to finish after faults stop.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which nodes are polled for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Upper bounds on a node's restart delay, in milliseconds. A seed chooses one.
const DOWNTIME_MS_MAX: [u64; 3] = [20, 500, 4000];

impl Test {
    /// Runs the program on `count` nodes. Each node has its own disk and clock, crashes independently, and sends
    /// messages through [`SimNode::net`].
    ///
    /// # Phases of a run
    /// 1. Each node runs the program as a process. If a fault kills it or it returns an error, it is restarted within
    ///    four seconds.
    /// 2. A node is done while it waits in [`SimNode::done`] or [`SimNode::serve`], and once its program has returned
    ///    `Ok`.
    /// 3. Fault injection stops when all nodes are done, or after 30 simulated seconds. Every node must then be done
    ///    within a minute.
    /// 4. Half of the seeds inject one final power loss on all nodes. The check then runs on healthy disks.
    ///
    /// Faults come from [`FaultConfig::survivable_by_nodes`]. The program must follow the rules listed under
    /// [`test`](super::test()).
    ///
    /// # Panics
    /// Panics unless `count` is between 1 and 7.
    ///
    /// # Example
    /// ```
    /// use std::time::Duration;
    ///
    /// // Node 1 repeats its greeting until node 2 has answered.
    /// aidb_sim::test(0..20).nodes(2).run(
    ///     |node, _: &()| {
    ///         let net = node.net();
    ///         if node.number() == 2 {
    ///             return node.serve(|greeting| Ok::<_, String>(net.send(greeting.from, "welcome")));
    ///         }
    ///         while net.receive(Duration::from_millis(100)).is_none() {
    ///             net.send(2, "hello");
    ///         }
    ///         Ok(())
    ///     },
    ///     |_disks, _| Ok(()),
    /// );
    /// ```
    #[track_caller]
    pub fn nodes(mut self, count: u8) -> NodesTest {
        assert!((1..=NODES_MAX).contains(&count.into()), "a test has 1 to {NODES_MAX} nodes, not {count}");
        self.default_faults = FaultConfig::survivable_by_nodes;
        NodesTest { test: self, count, timeout: COMPLETION_TIMEOUT }
    }
}

/// A multi-node test, created by [`Test::nodes`].
#[must_use = "a test does nothing until it is run"]
pub struct NodesTest {
    pub(super) test: Test,
    count: u8,
    timeout: Duration,
}

impl NodesTest {
    /// Sets how much simulated time the nodes have to finish after the last fault. The default is one minute.
    pub fn completion_timeout(mut self, timeout: Duration) -> NodesTest {
        self.timeout = timeout;
        self
    }

    /// For each seed, runs `program` on every node until all are done, and then calls `check` with each node's
    /// environment, starting with node 1. Both closures receive the test state, which is shared by all nodes and
    /// survives crashes.
    ///
    /// # Panics
    /// Same as [`Test::run`].
    #[track_caller]
    pub fn run<K, E>(
        self,
        program: impl Fn(&SimNode, &K) -> Result<(), E> + 'static,
        check: impl Fn(&[Env], &K) -> Result<(), E> + 'static,
    ) where
        K: Default + 'static,
        E: Display + 'static,
    {
        let (program, check) = (Rc::new(program), Rc::new(check));
        self.run_phases(&|_| {
            let (program, check) = (Rc::clone(&program), Rc::clone(&check));
            phases(move |node, state| program(node, state), move |disks, state| check(disks, state))
        });
    }

    /// Tests the program and the check that `phases` returns for each run.
    #[track_caller]
    pub(super) fn run_phases(self, phases: &dyn Fn(&WorldConfig) -> (Program, Check)) {
        let NodesTest { test, count, timeout } = self;
        let run = |world: &WorldConfig| {
            let (program, check) = phases(world);
            let progress = Rc::new(Progress::new(world.seed, count));
            let driver = move |env: Env| {
                run_nodes(&env, &progress, &program, timeout);
                if let Err(error) = check(&healthy_disks(&env, &progress)) {
                    env.violation("check", error);
                }
            };
            crate::run(world, |harness| {
                harness.run_process(driver);
            })
        };
        test.search(&run, page::nodes::VIEW);
    }
}

/// Gives a program and its check a new test state to share.
pub(super) fn phases<K: Default + 'static, E: Display>(
    program: impl Fn(&SimNode, &K) -> Result<(), E> + 'static,
    check: impl Fn(&[Env], &K) -> Result<(), E> + 'static,
) -> (Program, Check) {
    let state = Rc::new(K::default());
    let shared = Rc::clone(&state);
    (
        Rc::new(move |node| program(node, &shared).map_err(|error| error.to_string())),
        Box::new(move |disks| check(disks, &state).map_err(|error| error.to_string())),
    )
}

/// A program's handle to the node it runs on, valid for one process lifetime.
#[derive(Clone)]
pub struct SimNode {
    env: Env,
    progress: Rc<Progress>,
}

impl SimNode {
    /// Returns the node number, starting at 1.
    pub fn number(&self) -> u8 {
        self.env.process().node
    }

    /// Returns the number of nodes.
    pub fn count(&self) -> u8 {
        self.progress.count()
    }

    /// Returns this node's environment: its disk, clock, threads and random numbers.
    pub fn env(&self) -> Env {
        self.env.clone()
    }

    /// Returns this node's network endpoint.
    pub fn net(&self) -> SimNet {
        SimNet::new(self.number(), self.count())
    }

    /// Runs a future to completion on the calling thread. The future may await `Replicated` calls and watches,
    /// channels, and [`sleep`](Self::sleep). Tokio's timers, sockets and tasks are not available.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        host::block_on(future)
    }

    /// Waits until `duration` has elapsed on this node's clock. Use this inside [`block_on`](Self::block_on).
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + use<> {
        host::sleep_until(self.env.now().after(duration).0)
    }

    /// Marks this node as done, and blocks until all nodes are done. The node's other threads keep running.
    pub fn done(&self) {
        while self.mark_done_and_keep_waiting() {
            self.env.sleep(POLL_INTERVAL);
        }
    }

    /// Like [`done`](Self::done), but passes each incoming message to `handler` while waiting.
    ///
    /// # Errors
    /// Returns the first error from `handler`.
    pub fn serve<E>(&self, mut handler: impl FnMut(Message) -> Result<(), E>) -> Result<(), E> {
        while self.mark_done_and_keep_waiting() {
            self.net().receive(POLL_INTERVAL).map_or(Ok(()), &mut handler)?;
        }
        Ok(())
    }

    /// Marks this node as done. Returns false once the run is over.
    fn mark_done_and_keep_waiting(&self) -> bool {
        if !self.progress.node(self.number()).is_done.replace(true) {
            self.env.tell(|| "is done".to_owned());
        }
        !self.progress.is_over.get()
    }
}

/// The program under test. Errors are returned as text, because their values may belong to killed fibers.
type Program = Rc<dyn Fn(&SimNode) -> Result<(), String>>;
type Check = Box<dyn Fn(&[Env]) -> Result<(), String>>;

/// Per-run state that survives node crashes.
struct Progress {
    seed: u64,
    nodes: Vec<NodeProgress>,
    /// Set once all nodes are done at the same time.
    is_over: Cell<bool>,
}

#[derive(Default)]
struct NodeProgress {
    is_done: Cell<bool>,
    last_error: RefCell<Option<String>>,
}

impl Progress {
    fn new(seed: u64, count: u8) -> Progress {
        Progress { seed, nodes: (0..count).map(|_| NodeProgress::default()).collect(), is_over: Cell::new(false) }
    }

    fn count(&self) -> u8 {
        self.nodes.len() as u8
    }

    fn node(&self, node: u8) -> &NodeProgress {
        &self.nodes[usize::from(node) - 1]
    }

    /// Waits until all nodes are done. If `timeout` expires first, returns the first unfinished node.
    fn wait_for_nodes(&self, env: &Env, timeout: Duration) -> Option<u8> {
        let deadline = env.now().after(timeout);
        loop {
            let timed_out = env.now() >= deadline;
            match (1..=self.count()).find(|node| !self.node(*node).is_done.get()) {
                Some(_) if !timed_out => env.sleep(POLL_INTERVAL),
                waiting => return waiting,
            }
        }
    }
}

/// Runs `program` on `count` nodes until all are done, as [`NodesTest`] does. `seed` is the world's seed. Must be
/// called outside the nodes.
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub fn run_until_done(env: &Env, seed: u64, count: u8, program: impl Fn(&SimNode) -> Result<(), String> + 'static) {
    let program: Program = Rc::new(program);
    run_nodes(env, &Rc::new(Progress::new(seed, count)), &program, COMPLETION_TIMEOUT);
}

/// Starts and supervises all nodes until they finish. Must be called outside the nodes.
fn run_nodes(env: &Env, progress: &Rc<Progress>, program: &Program, timeout: Duration) {
    host::world().machines.borrow_mut().prepare(progress.count());
    let supervisor = |node| {
        let supervisor_env = env.clone();
        let progress = progress.clone();
        let program = program.clone();
        env.spawn_local(format!("supervisor of node {node}"), move || {
            supervise(&supervisor_env, &progress, &program, node)
        })
    };
    let supervisors: Vec<JoinHandle> = (1..=progress.count()).map(supervisor).collect();
    progress.wait_for_nodes(env, FAULT_PHASE_DURATION);
    env.tell(|| "the faults end".to_owned());
    end_faults(1);
    if let Some(node) = progress.wait_for_nodes(env, timeout) {
        let error = progress.node(node).last_error.take().map(|error| format!("; its last error: {error}"));
        let error = error.unwrap_or_default();
        env.violation("no-progress", format!("node {node} is not done {timeout:?} after the last fault{error}"));
    }

    progress.is_over.set(true);
    for supervisor in supervisors {
        supervisor.join();
    }
}

/// Starts the program on a node, and restarts it after each crash or error.
fn supervise(env: &Env, progress: &Rc<Progress>, program: &Program, node: u8) {
    let node_progress = progress.node(node);
    let downtime_ms_max = DOWNTIME_MS_MAX[roll(progress.seed, "longest absence", 0) as usize % 3];
    for start in 0.. {
        let result = Rc::new(RefCell::new(None));
        let result_slot = result.clone();
        let shared_progress = progress.clone();
        let program = program.clone();
        let exit = run_node(node, move |env| {
            env.tell(|| "starts".to_owned());
            let program_result = program(&SimNode { env: env.clone(), progress: shared_progress });
            if result_slot.borrow_mut().insert(program_result).is_err() {
                // Kill the node's remaining threads, as a process exit would.
                crash_nodes(Some(node), None);
            }
        });

        let tell = |text: &str| env.tell(|| format!("node {node}: {text}"));
        match result.take() {
            Some(Ok(())) => {
                tell("ends");
                return node_progress.is_done.set(true);
            }
            Some(Err(error)) if progress.is_over.get() && env.fired().is_empty() => {
                env.violation("gives-up", format!("node {node} ends with an error, without any fault: {error}"))
            }
            Some(Err(error)) => {
                tell(&format!("ends with an error: {error}"));
                node_progress.last_error.replace(Some(error));
            }
            None => tell(if exit == (Exit::Crashed { power: true }) { "loses power" } else { "is killed" }),
        }

        if progress.is_over.get() {
            return;
        }
        node_progress.is_done.set(false);
        env.sleep(Duration::from_millis(
            1 + roll(progress.seed, "away", start << 8 | u64::from(node)) % downtime_ms_max,
        ));
    }
}

/// Returns each node's environment for the check phase. Half of the seeds inject a final power loss first.
fn healthy_disks(env: &Env, progress: &Progress) -> Vec<Env> {
    if let Some(loss) = final_power_loss() {
        env.tell(|| "all nodes lose power".to_owned());
        crash_nodes(None, Some(loss));
    }
    env.tell(|| "the check starts".to_owned());
    (1..=progress.count()).map(|node| host::world().begin(node)).collect()
}
