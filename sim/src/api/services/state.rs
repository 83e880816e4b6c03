//! The state that the driver shares with the tasks of one run.
//!
//! It lives in a thread-local, like the rest of the simulation's state. This lets [`Sim`](super::Sim) be `Copy` and
//! `Send`.

use super::SimResult;
use super::net::endpoints::Endpoints;
use super::probes::NextTimer;
use super::signal::unix::SignalKind;
use crate::runtime::tasks::BLOCKING_CALL;
use crate::{Loss, WorldConfig, host};
use aidb_env::Env;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Fault events identify a node by one byte.
const NODES_MAX: usize = 250;

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

pub(super) type Main = Pin<Box<dyn Future<Output = SimResult>>>;

pub(super) type HealthCheck = Rc<dyn Fn() -> Pin<Box<dyn Future<Output = bool>>>>;
type Condition = Box<dyn Fn(&mut State) -> bool>;

/// When the supervisor restarts a process that is still running.
#[derive(Clone, Default)]
pub(super) enum RestartPolicy {
    #[default]
    AfterIoError,
    Never,
    /// When this periodic check fails.
    HealthCheck(Duration, HealthCheck),
}

pub(super) enum Program {
    Host(Rc<dyn Fn(Env) -> Main>),
    Client(Main),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Setup,
    /// The clients are waiting for the hosts to come up.
    Booting,
    Running,
    /// The faults have stopped, and the hosts are recovering.
    Settling,
    Settled,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// A host that is probably still opening its store. It counts as up once it has no storage call in progress.
    Starting {
        deadline_ns: u64,
    },
    #[default]
    Up,
    /// A host whose main function has returned. Its tasks are gone, and it waits for its blocking jobs.
    Exiting {
        deadline_ns: u64,
    },
    Down {
        until_ns: u64,
        has_power: bool,
    },
    /// A client that has called `settle`.
    Settling,
    Finished,
}

impl Status {
    pub(super) fn is_running(self) -> bool {
        matches!(self, Status::Starting { .. } | Status::Up)
    }

    pub(super) fn is_ready(self) -> bool {
        !matches!(self, Status::Starting { .. } | Status::Exiting { .. } | Status::Down { .. })
    }
}

/// A host or a client. Nodes are numbered from 1, in the order in which they were added.
#[derive(Default)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) is_host: bool,
    pub(super) status: Status,
    pub(super) runtime: Option<Handle>,
    pub(super) next_timer: NextTimer,
    pub(super) address: Option<IpAddr>,
    pub(super) starts: u64,
    /// Set when the host's main future completes. The value is true if it returned `Ok`.
    pub(super) exit: Option<bool>,
    pub(super) last_error: Option<String>,
    /// How long the host had been running when it last returned an error.
    pub(super) failed_after: Duration,
    /// If the host is still running at this time, it has survived longer than before and is not in a crash loop.
    pub(super) stable_at_ns: u64,
    /// When the supervisor will restart this host because of a disk error.
    pub(super) restart_at_ns: Option<u64>,
    pub(super) policy: RestartPolicy,
    pub(super) allows_panics: bool,
    /// Whether `settle` is waiting for this host to pass a health check.
    pub(super) needs_health_check: bool,
    /// The signal on which the process shuts down gracefully.
    pub(super) stop_signal: Option<SignalKind>,
    /// The end of the grace period, once that signal has been sent.
    pub(super) kill_at_ns: Option<u64>,
    /// Whether a pause has used up part of the grace period.
    pub(super) is_shutdown_delayed: bool,
    /// Whether the test or the supervisor has ended the process, as opposed to a random fault.
    pub(super) is_stop_requested: bool,
    pub(super) is_restart_delayed: bool,
    pub(super) paused_until_ns: Option<u64>,
    /// The time at which the runtime's clock stands still during a pause.
    pub(super) frozen_at: Option<Duration>,
    pub(super) isolated_until_ns: u64,
    /// Whether the node has sent or received a message during this step.
    pub(super) has_traffic: bool,
    pub(super) busy_steps: u64,
    pub(super) reads: u64,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) seed: u64,
    /// The time on tokio's clocks between steps, and how much of it was skipped.
    pub(super) clock: Duration,
    pub(super) skipped: Duration,
    /// Whether the test has asked to be hermetic, even if this system cannot do that.
    pub(super) wants_hermetic: bool,
    /// Whether anything has happened during this step.
    pub(super) is_active: bool,
    pub(super) tick: Duration,
    pub(super) timeout: Duration,
    pub(super) phase: Phase,
    pub(super) nodes: Vec<Node>,
    /// Each node's program. The driver takes these when it registers the nodes.
    pub(super) programs: Vec<Program>,
    /// The crashes that the test has requested during this step.
    pub(super) crashes: Vec<(u8, Option<Loss>)>,
    /// The end time of each partition requested by the test, keyed by sender and receiver.
    pub(super) partitions: BTreeMap<(u8, u8), u64>,
    pub(super) random_calls: BTreeMap<u8, u64>,
    pub(super) endpoints: Endpoints,
    waiters: Vec<(Condition, oneshot::Sender<()>)>,
}

/// Removes the run's thread-local state when dropped.
pub(super) struct StateGuard;

impl Drop for StateGuard {
    fn drop(&mut self) {
        STATE.take();
    }
}

impl State {
    pub(super) fn install(config: &WorldConfig, wants_hermetic: bool) -> StateGuard {
        let state = State {
            seed: config.seed,
            wants_hermetic,
            tick: Duration::from_millis(5),
            timeout: Duration::from_secs(60),
            ..State::default()
        };
        STATE.set(Some(state));
        StateGuard
    }

    pub(super) fn in_setup(&mut self) -> &mut State {
        assert!(self.phase == Phase::Setup, "hosts, clients and settings belong in the setup closure, not in a task");
        self
    }

    pub(super) fn add(&mut self, name: &str, program: Program) {
        assert!(self.in_setup().nodes.len() < NODES_MAX, "a test can have at most {NODES_MAX} hosts and clients");
        assert!(self.nodes.iter().all(|node| node.name != name), "there already is a host or client named {name:?}");
        self.nodes.push(Node {
            name: name.to_owned(),
            is_host: matches!(program, Program::Host(_)),
            ..Node::default()
        });
        self.programs.push(program);
    }

    pub(super) fn node(&mut self, node: u8) -> &mut Node {
        &mut self.nodes[usize::from(node) - 1]
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// Looks up the target of a fault or request.
    pub(super) fn find(&self, name: &str) -> u8 {
        assert!(self.phase != Phase::Setup, "inject faults from a client or host, not from the setup closure");
        let index = self.nodes.iter().position(|node| node.name == name);
        index.unwrap_or_else(|| panic!("no host or client is named {name:?}; there are {:?}", self.names())) as u8 + 1
    }

    pub(super) fn find_host(&mut self, name: &str) -> u8 {
        let node = self.find(name);
        assert!(self.node(node).is_host, "{name:?} is a client, and only hosts can crash or have a disk");
        node
    }

    pub(super) fn host_in_setup(&mut self, name: &str) -> &mut Node {
        let host = self.in_setup().nodes.iter_mut().find(|node| node.is_host && node.name == name);
        host.unwrap_or_else(|| panic!("no host is named {name:?}: add it with `sim.host` first"))
    }

    /// Returns how many steps start before `time_ns`.
    pub(super) fn steps_until(&self, time_ns: u64) -> u32 {
        let steps = u128::from(time_ns).saturating_sub(self.clock.as_nanos()).div_ceil(self.tick.as_nanos());
        steps.try_into().unwrap_or(u32::MAX)
    }

    pub(super) fn is_paused(&self, node: u8) -> bool {
        host::world().core.borrow().is_paused(node)
    }

    /// Wakes the tasks whose conditions hold.
    pub(super) fn wake_waiters(&mut self) {
        self.is_active |= self.endpoints.wake_writers();
        for (condition, sender) in std::mem::take(&mut self.waiters) {
            if condition(self) {
                self.is_active |= sender.send(()).is_ok();
            } else if !sender.is_closed() {
                self.waiters.push((condition, sender));
            }
        }
    }

    /// Returns the node whose task is being polled.
    pub(super) fn current_node(&self) -> Option<u8> {
        let runtime = Handle::try_current().ok()?.id();
        Some(self.nodes.iter().position(|node| node.runtime.as_ref().map(Handle::id) == Some(runtime))? as u8 + 1)
    }

    pub(super) fn current_client(&mut self) -> &mut Node {
        let node = self.current_node().map(|node| self.node(node));
        node.filter(|node| !node.is_host).expect("only a client can call `settle`")
    }
}

/// Calls `access`, which must neither switch fibers nor run application code.
pub(super) fn with_state<R>(access: impl FnOnce(&mut State) -> R) -> R {
    STATE.with_borrow_mut(|state| {
        access(state.as_mut().expect("a `Sim` works only inside its test, on the same thread"))
    })
}

/// Like [`with_state`], but returns `None` if there is no state or it is in use.
pub(super) fn try_with_state<R>(access: impl FnOnce(&mut State) -> R) -> Option<R> {
    STATE.with(|state| Some(access(state.try_borrow_mut().ok()?.as_mut()?)))
}

/// Suspends the calling task until `condition` holds, checking once per step.
pub(super) async fn wait_until(condition: impl Fn(&mut State) -> bool + 'static) {
    if !with_state(&condition) {
        // The driver does the checking, because a task that polls is never idle.
        let (sender, receiver) = oneshot::channel();
        with_state(|state| state.waiters.push((Box::new(condition), sender)));
        let _ = receiver.await;
    }
}

pub(super) fn now_ns() -> u64 {
    host::world().core.borrow().now_ns
}

/// Returns the simulated time `duration` from now, in nanoseconds.
pub(super) fn after(duration: Duration) -> u64 {
    now_ns().saturating_add(duration.as_nanos().try_into().unwrap_or(u64::MAX))
}

/// Adds a line to the column of `node` in the timeline.
pub(super) fn log(node: u8, text: impl FnOnce() -> String) {
    crate::runtime::env::tell(|| format!("node {node}: {}", text()));
}

/// Panics if no node has this name. Clients tolerate failed requests, so an error would hide the typo.
#[cfg(feature = "axum")]
pub(crate) fn check_name(name: &str) {
    with_state(|state| state.find(name));
}

/// Prefixes a task's panic message with the node name, and appends a hint if the task used a real socket.
pub(crate) fn describe_panic(message: &str) -> String {
    // The panic may come from a method of `Sim`, which has borrowed the state.
    let name =
        try_with_state(|state| state.current_node().map(|node| format!("{}: ", state.node(node).name))).flatten();
    let hint = if is_about_real_io(message) {
        "\n  Replace tokio::net with aidb_sim::net in tests, and tokio::signal with aidb_sim::signal."
    } else {
        ""
    };
    format!("{}{message}{hint}", name.unwrap_or_default())
}

fn is_about_real_io(panic: &str) -> bool {
    panic.contains("IO is disabled") || panic.contains("no signal driver")
}

/// Returns whether the test goes on after this panic in a task. It never does if the simulator is the cause.
pub(super) fn survives_panic(message: &str) -> bool {
    let is_own = tokio::task::try_id().is_some() && !is_about_real_io(message) && !message.contains(BLOCKING_CALL);
    let Some(node) = polled_node().filter(|node| is_own && allows_panics(*node)) else { return false };
    log(node, || format!("panics: {message}"));
    true
}

pub(crate) fn allows_panics(node: u8) -> bool {
    node > 0 && try_with_state(|state| state.node(node).allows_panics) == Some(true)
}

/// Like [`State::current_node`], but it works anywhere, even in a signal handler.
pub(super) fn polled_node() -> Option<u8> {
    STATE.try_with(|state| state.try_borrow().ok()?.as_ref()?.current_node()).ok()?
}

/// Returns whether a signal has interrupted a change, during which [`polled_node`] knows nothing.
#[allow(dead_code, reason = "only some systems and features have hermetic tests")]
pub(crate) fn is_changing() -> bool {
    STATE.try_with(|state| state.try_borrow().is_err()).unwrap_or(false)
}

pub(crate) fn is_client(node: u8) -> bool {
    node > 0
        && STATE.with_borrow(|state| state.as_ref().is_some_and(|state| !state.nodes[usize::from(node) - 1].is_host))
}
