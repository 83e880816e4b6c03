//! The boundary between tokio tasks and simulated threads.
//!
//! All fibers share one OS thread, and tokio keeps its runtime context in that thread's local storage. A task can
//! therefore start threads, but any operation that could switch to one is refused.
//!
//! **Invariant:** no fiber is suspended inside a tokio runtime. **Checked by**
//! `a_blocking_call_in_a_task_is_explained`.
#![cfg_attr(not(feature = "turmoil"), allow(dead_code, reason = "only service tests have tasks"))]

use crate::SimJoin;
use crate::runtime::scheduler::Process;
use crate::runtime::world::{Caller, World, caller};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The thread name for `Env::spawn_blocking` jobs.
pub(crate) const JOB_THREAD: &str = "aidb-blocking";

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

#[derive(Default)]
pub(crate) struct Tasks {
    pub(crate) mode: Cell<TaskMode>,
    /// Set unless the mode is [`TaskMode::Idle`].
    pub(crate) describe_panic: Cell<Option<DescribePanic>>,
    /// The processes that have crashed or exited.
    pub(crate) dead: RefCell<BTreeSet<u64>>,
    orphaned_jobs: RefCell<Vec<Box<dyn FnOnce()>>>,
}

impl Tasks {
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
    pub(crate) fn spawn_from_task(&self, process: Process, name: String, body: Box<dyn FnOnce()>) -> SimJoin {
        if self.tasks.mode.get() == TaskMode::Dropping || self.tasks.dead.borrow().contains(&process.incarnation) {
            self.tasks.orphaned_jobs.borrow_mut().push(body);
            return SimJoin { fiber: 0, process: Process { incarnation: 0, ..process } };
        }
        SimJoin { fiber: self.spawn(process.node, name, body), process }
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
        "a tokio task made a blocking call to a store or its Env, which the simulator cannot suspend. Use the async \
         API (`open_async_in`, `append_durable`), or move the call into `AsyncDb::run` or `Aof::run`. Detected"
    )
}
