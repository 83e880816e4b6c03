//! The state that the driver shares with the tasks of one run.
//!
//! It lives in a thread-local, like the rest of the simulation's state. This lets [`Sim`](super::Sim) be `Copy` and
//! `Send`.

use super::SimResult;
use crate::{Loss, SimEnv, host};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::runtime::{self, Handle};

/// Fault events identify a node by one byte.
const NODES_MAX: usize = 250;

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

pub(super) type Main = Pin<Box<dyn Future<Output = SimResult>>>;

pub(super) enum Program {
    Host(Rc<dyn Fn(SimEnv) -> Main>),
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
    Down {
        until_ns: u64,
        has_power: bool,
    },
    /// A client that has called `settle`.
    Settling,
    Finished,
}

impl Status {
    pub(super) fn is_ready(self) -> bool {
        !matches!(self, Status::Starting { .. } | Status::Down { .. })
    }
}

/// A host or a client. Nodes are numbered from 1, in the order in which they were added.
#[derive(Default)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) is_host: bool,
    pub(super) status: Status,
    pub(super) runtime: Option<runtime::Id>,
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
}

#[derive(Default)]
pub(super) struct State {
    pub(super) seed: u64,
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
}

/// Removes the run's thread-local state when dropped.
pub(super) struct StateGuard;

impl Drop for StateGuard {
    fn drop(&mut self) {
        STATE.take();
    }
}

impl State {
    pub(super) fn install(seed: u64) -> StateGuard {
        let state =
            State { seed, tick: Duration::from_millis(5), timeout: Duration::from_secs(60), ..State::default() };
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

    /// Returns the node whose task is being polled.
    pub(super) fn current_node(&self) -> Option<u8> {
        let runtime = Handle::try_current().ok()?.id();
        Some(self.nodes.iter().position(|node| node.runtime == Some(runtime))? as u8 + 1)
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

/// Suspends the calling task until `condition` holds, checking once per step.
pub(super) async fn wait_until(condition: impl Fn(&mut State) -> bool) {
    while !with_state(&condition) {
        tokio::time::sleep(with_state(|state| state.tick)).await;
    }
}

/// Returns the simulated time `duration` from now, in nanoseconds.
pub(super) fn after(duration: Duration) -> u64 {
    host::world().core.borrow().now_ns.saturating_add(duration.as_nanos().try_into().unwrap_or(u64::MAX))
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
    let name = STATE.with(|state| {
        // The panic may come from a method of `Sim`, which has borrowed the state.
        let mut state = state.try_borrow_mut().ok()?;
        let state = state.as_mut()?;
        state.current_node().map(|node| format!("{}: ", state.node(node).name))
    });
    let hint = if message.contains("IO is disabled") || message.contains("no signal driver") {
        "\n  Real sockets and signals are not simulated. Replace tokio::net with aidb_sim::turmoil::net in tests."
    } else {
        ""
    };
    format!("{}{message}{hint}", name.unwrap_or_default())
}

/// Like [`State::current_node`], but it works anywhere, even in a signal handler.
pub(crate) fn polled_node() -> Option<u8> {
    STATE.try_with(|state| state.try_borrow().ok()?.as_ref()?.current_node()).ok()?
}

pub(crate) fn is_client(node: u8) -> bool {
    node > 0
        && STATE.with_borrow(|state| state.as_ref().is_some_and(|state| !state.nodes[usize::from(node) - 1].is_host))
}
