//! The boundary between tokio tasks and simulated threads.
//!
//! All fibers share one OS thread, and tokio keeps its runtime context in that thread's local storage. A task can
//! therefore start threads, but any operation that could switch to one is refused.
//!
//! The async API of `Replicated` takes locks and reads snapshots on the calling task, so a host that runs a node may do
//! both. Such reads are instant and never fail. If a lock is taken, all tasks wait until its holder has released it.
//!
//! **Invariant:** apart from that wait, no fiber is suspended inside a tokio runtime. **Checked by**
//! `a_blocking_call_in_a_task_is_explained`.
#![cfg_attr(not(feature = "turmoil"), allow(dead_code, reason = "only service tests have tasks"))]

use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::sync::join_handle;
use crate::runtime::world::{Caller, World, caller};
use aidb_env::JoinHandle;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

/// The thread name for `Env::spawn_blocking` jobs.
pub(crate) const JOB_THREAD: &str = "aidb-blocking";

/// Part of every panic message with which the simulator refuses to block a task.
pub(crate) const BLOCKING_CALL: &str = "which the simulator cannot suspend";

/// A task that waits for a lock retries at doubling intervals within this range.
const LOCK_RETRY_NS: Range<u64> = 1_000..60_000_000_000;

/// What the world is doing with tokio tasks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum TaskMode {
    #[default]
    Idle,
    Polling,
    /// The tasks of a dead process are being dropped. Their operations have no effect, as in a killed fiber.
    Dropping,
}

/// Adds context, such as the host name, to a task's panic message.
type DescribePanic = fn(&str) -> String;
/// Returns the node whose tokio runtime is current.
type PolledNode = fn() -> Option<u8>;
/// Returns whether the test tolerates a task's panic with this message.
type SurvivesPanic = fn(&str) -> bool;

/// The system calls of tokio's I/O drivers, which a hermetic run counts instead of making them.
#[derive(Default)]
pub(crate) struct IoDrivers {
    pub(crate) is_watched: Cell<bool>,
    /// The eventfds through which the runtimes are woken.
    #[allow(dead_code, reason = "only some systems and features have hermetic tests")]
    pub(crate) wakers: RefCell<Vec<i32>>,
    pub(crate) wakeups: Cell<u64>,
    pub(crate) polls: Cell<u64>,
}

#[derive(Default)]
pub(crate) struct Tasks {
    pub(crate) io: IoDrivers,
    /// Whether a local task was woken or polled, or a job may have run, since the last step ended.
    pub(crate) has_activity: Cell<bool>,
    pub(crate) survives_panic: Cell<Option<SurvivesPanic>>,
    pub(crate) mode: Cell<TaskMode>,
    /// Set unless the mode is [`TaskMode::Idle`].
    pub(crate) describe_panic: Cell<Option<DescribePanic>>,
    pub(crate) polled_node: Cell<Option<PolledNode>>,
    /// Fixed readings of libc's monotonic clock, for the nodes whose runtimes are being frozen.
    pub(crate) pinned_clocks: RefCell<Vec<(u8, std::time::Instant)>>,
    /// The processes that have crashed or exited.
    pub(crate) dead: RefCell<BTreeSet<u64>>,
    orphaned_jobs: RefCell<Vec<Box<dyn FnOnce()>>>,
}

impl Tasks {
    /// Returns the node of the calling task, if the caller is one.
    #[inline]
    pub(crate) fn node(&self) -> Option<u8> {
        if self.mode.get() == TaskMode::Idle { None } else { self.polled_node.get()?() }
    }

    /// Calls `work`, which enters tokio runtimes.
    pub(crate) fn enter(&self, mode: TaskMode, describe_panic: DescribePanic, work: impl FnOnce()) {
        self.mode.set(mode);
        self.describe_panic.set(Some(describe_panic));
        // The panic hook has already recorded any panic as a violation.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        self.mode.set(TaskMode::Idle);
        self.describe_panic.set(None);
    }

    #[inline]
    pub(crate) fn take_orphaned_job(&self) -> Option<Box<dyn FnOnce()>> {
        self.orphaned_jobs.borrow_mut().pop()
    }
}

impl World {
    /// Starts a thread without switching to it. If `process` is dead, `body` is dropped later, outside the runtime.
    pub(crate) fn spawn_from_task(&self, process: Process, name: String, body: Box<dyn FnOnce()>) -> JoinHandle {
        if self.tasks.mode.get() == TaskMode::Dropping || self.tasks.dead.borrow().contains(&process.incarnation) {
            self.tasks.orphaned_jobs.borrow_mut().push(body);
            return join_handle(Process { incarnation: 0, ..process }, 0);
        }
        self.machines.borrow_mut().get(process.node).has_task_call = true;
        let fiber = self.spawn(process.node, name, body);
        let mut core = self.core.borrow_mut();
        if core.faults.is_service && core.is_paused(process.node) {
            core.pause_node(process.node);
        }
        join_handle(process, fiber)
    }

    /// Returns the calling task's node. Panics unless the task may take locks and read files.
    pub(crate) fn admit_task(&self) -> u8 {
        let node = self.tasks.node().filter(|node| self.machines.borrow_mut().get(*node).has_runtime);
        let Some(node) = node else { refuse_blocking() };
        self.machines.borrow_mut().get(node).has_task_call = true;
        node
    }

    /// Takes a lock for the calling task, letting the threads run until `try_lock` succeeds.
    pub(crate) fn lock_in_task(&self, try_lock: &dyn Fn() -> bool) {
        let node = self.admit_task();
        let was_paused = self.core.borrow().is_paused(node);
        let mut retry_ns = LOCK_RETRY_NS.start;
        while !try_lock() {
            assert!(retry_ns < LOCK_RETRY_NS.end, "a tokio task is blocked on a lock that is never released");
            self.core.borrow_mut().resume_node(node);
            self.suspend_task(retry_ns);
            retry_ns *= 2;
        }
        if was_paused && retry_ns > LOCK_RETRY_NS.start {
            self.core.borrow_mut().pause_node(node);
        }
    }

    /// Runs the threads for `ns` in the middle of a poll. Nothing may crash, because the task could not be dropped.
    fn suspend_task(&self, ns: u64) {
        let driver = self.running().expect("tasks are polled on a fiber");
        let crashes_on = std::mem::take(&mut self.core.borrow_mut().faults.crashes_on);
        let describe_panic = self.tasks.describe_panic.take();
        self.tasks.mode.set(TaskMode::Idle);

        let sleep = async { self.block_for(driver, ns, Reason::Sleep) };
        // The threads use tokio's channels, which would otherwise draw on this task's cooperative budget.
        #[cfg(feature = "turmoil")]
        let sleep = tokio::task::unconstrained(sleep);
        crate::host::block_on(sleep);

        self.tasks.mode.set(TaskMode::Polling);
        self.tasks.describe_panic.set(describe_panic);
        self.core.borrow_mut().faults.crashes_on = crashes_on;
    }
}

/// Returns the world of a live fiber or task, and the fiber, for an operation that wakes threads but never blocks.
#[inline]
pub(crate) fn fiber_or_task() -> Option<(Rc<World>, Option<u32>)> {
    match caller() {
        Caller::Fiber(world, me) => Some((world, Some(me))),
        Caller::Task(world) => Some((world, None)),
        Caller::Outside | Caller::Body(_) | Caller::Dying => None,
    }
}

/// Returns the calling fiber if it is live, for an operation that may block. Panics if called from a tokio task.
#[inline]
pub(crate) fn blocking_fiber() -> Option<(Rc<World>, u32)> {
    match caller() {
        Caller::Fiber(world, me) => Some((world, me)),
        Caller::Task(_) => refuse_blocking(),
        Caller::Outside | Caller::Body(_) | Caller::Dying => None,
    }
}

#[cold]
pub(crate) fn refuse_blocking() -> ! {
    panic!(
        "a tokio task made a blocking call to a store or its Env, {BLOCKING_CALL}. Use the async \
         API (`open_async_in`, `close_async`, `append_durable`), or move the call into `AsyncDb::run` or \
         `Aof::run`. Detected"
    )
}
