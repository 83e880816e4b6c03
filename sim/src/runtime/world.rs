//! The world: one OS thread, its fibers, its clock, its disk, and the loop that runs them.
//!
//! Environment calls find the world through a thread-local pointer, because `lock_api` raw locks have no field to store
//! it in. Each call first uses [`caller`] to determine its context:
//! - in a fiber, the call may switch fibers, block or hit a fault;
//! - in the test body (the harness), it never switches or hits a fault, and must not block;
//! - in a tokio task, it may read clocks and spawn threads, but panics if it would block (see
//!   [`crate::runtime::tasks`]);
//! - in a fiber that is being killed or is panicking, it does nothing, fails if it can, and never blocks;
//! - outside a simulation, locks work as long as they are uncontended.
//!
//! **Invariant:** no borrow of `core`, `disk` or `archive` lives across a switch.

use crate::base::trace::Event;
use crate::fault::{At, Fault, Loss};
use crate::host::{Machines, Tcp};
use crate::runtime::archive::ArchiveState;
use crate::runtime::config::{Violation, WorldConfig};
use crate::runtime::disk::{DiskState, Interceptor, Slowdown};
use crate::runtime::fiber::{self, Fiber, FiberStatus};
use crate::runtime::harness::Exit;
use crate::runtime::knobs::Knobs;
use crate::runtime::net::Network;
use crate::runtime::scheduler::{Core, Process, Reason, State, Stop};
use crate::runtime::survey::Surveys;
use crate::runtime::tasks::{JOB_THREAD, TaskMode, Tasks};
use crate::runtime::watchdog::Heartbeat;
use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// A killed fiber is abandoned if its destructors perform more operations than this.
const DYING_OPS_MAX: u32 = 100_000;
/// How much simulated time the other threads have to exit after the main thread returns.
pub(crate) const LINGER_NS: u64 = 60_000_000_000;
/// Part of tokio's panic message outside a runtime.
pub(crate) const NO_RUNTIME: &str = "there is no reactor running";
/// Part of the panic message of `lock().unwrap()` on a poisoned lock.
pub(crate) const POISONED: &str = "PoisonError";
const NO_RUNTIME_HINT: &str = "\n  A simulated job has no tokio runtime. Pass it a Handle, and replace \
    `handle.block_on(future)` with `aidb_sim::block_on(handle.spawn(future))`.";

/// Called if a destructor panics during a crash. A process that can start the run again does not return from it.
pub(crate) static ON_PANIC_IN_CRASH: OnceLock<fn()> = OnceLock::new();

mod current {
    use super::{Cell, Rc, RefCell, World};
    thread_local! {
        pub(super) static WORLD: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
        pub(super) static IS_SIMULATING: Cell<bool> = const { Cell::new(false) };
        pub(super) static BODY_PANIC: Cell<Option<String>> = const { Cell::new(None) };
    }
}

#[derive(Default)]
pub struct World {
    pub core: RefCell<Core>,
    /// One disk per node. A single-node program uses index 0.
    pub disks: Vec<RefCell<DiskState>>,
    pub(crate) network: RefCell<Network>,
    pub machines: RefCell<Machines>,
    pub tcp: RefCell<Tcp>,
    pub(crate) archive: RefCell<ArchiveState>,
    pub(crate) violation: RefCell<Option<Violation>>,
    pub observer: OnceCell<Observer>,
    pub(crate) tasks: Tasks,
    pub(crate) interceptor: Cell<Option<Interceptor>>,
    pub(crate) slowdown: Cell<Slowdown>,
    pub(crate) surveys: Surveys,
    pub(crate) knobs: Knobs,
    killing: Cell<bool>,
    panicking: Cell<bool>,
    /// The fibers inside [`catch_panic`]. Those that have panicked are also in `unwinding`.
    catching: RefCell<Vec<u32>>,
    unwinding: RefCell<Vec<u32>>,
    running: Cell<Option<u32>>,
    dying_ops: Cell<u32>,
    crash: Cell<Option<Crash>>,
    planted: Vec<String>,
    abandons_threads: bool,
    seed: u64,
    heartbeat: Option<Arc<Heartbeat>>,
}

/// A checker callback that receives the events passed to [`hooks::observe`](aidb_env::hooks::observe).
type Observer = Box<dyn Fn(&dyn std::any::Any)>;

/// How a process dies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash {
    /// The node that crashes, or `None` if all nodes do.
    pub(crate) node: Option<u8>,
    /// Which unsynced data survives a power loss, or `None` for a process crash.
    pub(crate) loss: Option<Loss>,
}

impl Crash {
    /// Returns the effect of a crash fault that hits `node`.
    pub(crate) fn of(fault: Fault, node: u8) -> Crash {
        match fault {
            Fault::Crash { power, loss, .. } => Crash { node: Some(node), loss: power.then_some(loss) },
            Fault::Outage { loss, .. } => Crash { node: None, loss: Some(loss) },
            _ => unreachable!("not a crash fault"),
        }
    }
}

/// The context from which an environment call is made.
pub enum Caller {
    Outside,
    Body(Rc<World>),
    Dying,
    Task(Rc<World>),
    Fiber(Rc<World>, u32),
}

/// Set when a thread outside any simulation calls into a simulated environment.
static CALLED_FROM_OUTSIDE: AtomicBool = AtomicBool::new(false);

/// Records a call from outside any simulation, and returns the error message for it.
#[cold]
pub(crate) fn outside() -> &'static str {
    CALLED_FROM_OUTSIDE.store(true, Ordering::Relaxed);
    "called from a thread outside the simulation; start threads with env.spawn or env.spawn_local, not with std::thread or tokio's spawn_blocking"
}

/// Like [`outside`], for an operation that can fail.
pub(crate) fn outside_error() -> io::Error {
    io::Error::other(outside())
}

/// Returns whether [`outside`] was called, and clears the flag.
pub(crate) fn was_called_from_outside() -> bool {
    CALLED_FROM_OUTSIDE.swap(false, Ordering::Relaxed)
}

/// Determines which context the caller is running in.
#[inline]
pub fn caller() -> Caller {
    let mut must_abandon = false;
    let caller = current::WORLD.with(|world| match world.borrow().as_ref() {
        None => Caller::Outside,
        Some(world) => {
            match world.tasks.mode.get() {
                TaskMode::Idle => {}
                // Destructors work as usual after a panic that the host survives.
                TaskMode::Polling if !std::thread::panicking() || world.violation.borrow().is_none() => {
                    return Caller::Task(Rc::clone(world));
                }
                TaskMode::Polling | TaskMode::Dropping => return Caller::Dying,
            }
            if world.killing.get() || world.panicking.get() {
                must_abandon = world.count_dying_op();
                return Caller::Dying;
            }
            match world.running.get() {
                None => Caller::Body(Rc::clone(world)),
                Some(fiber) => Caller::Fiber(Rc::clone(world), fiber),
            }
        }
    });

    if must_abandon {
        fiber::suspend_forever();
    }
    caller
}

/// Returns the world running on this OS thread, if any.
pub(crate) fn current() -> Option<Rc<World>> {
    current::WORLD.with(|world| world.borrow().clone())
}

/// Like [`current`], but it works anywhere, even while the thread exits.
#[allow(dead_code, reason = "only some systems and features wrap libc")]
pub(crate) fn try_current() -> Option<Rc<World>> {
    current::WORLD.try_with(|world| world.try_borrow().ok()?.clone()).ok()?
}

/// Returns whether a world runs on this OS thread, and the caller has not [stepped out](unsimulated) of it.
#[inline]
pub(crate) fn is_simulating() -> bool {
    current::IS_SIMULATING.get()
}

/// Runs `work` as if there were no simulation, for a checker that uses the code under test. Its locks, knobs and planted
/// bugs then leave no trace in the run.
pub fn unsimulated<T>(work: impl FnOnce() -> T) -> T {
    struct Resume(bool);

    impl Drop for Resume {
        fn drop(&mut self) {
            current::IS_SIMULATING.set(self.0);
        }
    }

    let _resume = Resume(current::IS_SIMULATING.replace(false));
    work()
}

/// Records a panic that occurred inside a simulation. Returns false if the previous panic hook should handle it.
pub(crate) fn note_panic(message: String) -> bool {
    let Some(world) = current() else { return false };
    if world.killing.get() {
        // A destructor panicked during unwinding. The process is about to abort, so this is the last chance to report
        // the cause.
        if let Some(start_again) = ON_PANIC_IN_CRASH.get() {
            start_again();
        }
        eprintln!(
            "seed {}: a destructor panics while its process is killed. A simulated crash unwinds, which poisons std's \
             locks. A `hermetic()` test avoids that.",
            world.seed
        );
        return false;
    }

    if let Some(describe_panic) = world.tasks.describe_panic.get() {
        // Tokio catches the panic, so the fiber that polls the task does not unwind.
        // A real crash runs no destructor, and so none finds a lock that the killed threads have poisoned.
        let is_artifact = world.tasks.mode.get() == TaskMode::Dropping && message.contains(POISONED);
        if !is_artifact && !world.tasks.survives_panic.get().is_some_and(|survives| survives(&message)) {
            world.violate(Violation::PANIC, describe_panic(&message));
        }
        return true;
    }

    match world.running.get() {
        None => current::BODY_PANIC.set(Some(message)),
        Some(fiber) if world.catching.borrow().contains(&fiber) && world.core.try_borrow_mut().is_ok() => {
            world.unwinding.borrow_mut().push(fiber);
        }
        Some(fiber) => {
            world.panicking.set(true);
            // The panic may come from within the simulator, while the core is borrowed.
            let names = world.core.try_borrow().map(|core| {
                let thread = &core.threads[fiber as usize];
                let host = core.names.get(usize::from(thread.node).wrapping_sub(1));
                (host.map(|host| format!("{host}: ")).unwrap_or_default(), thread.name.clone())
            });
            let (host, name) = names.unwrap_or_default();
            let hint = if name == JOB_THREAD && message.contains(NO_RUNTIME) { NO_RUNTIME_HINT } else { "" };
            world.violate(Violation::PANIC, format!("{host}thread {fiber} '{name}': {message}{hint}"));
        }
    }
    true
}

/// Runs `work` without treating a panic as a violation. Because the process survives, destructors work as usual. The
/// fiber is not preempted while they run, since killing it would require a second, nested unwind.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
    let run = || std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    let Caller::Fiber(world, me) = caller() else { return run() };
    world.catching.borrow_mut().push(me);
    let outcome = run();
    for fibers in &[&world.catching, &world.unwinding] {
        fibers.borrow_mut().retain(|fiber| *fiber != me);
    }
    if world.killing() { Err(Box::new(fiber::Killed)) } else { outcome }
}

/// Takes the panic message recorded for the test body, if any.
pub(crate) fn take_body_panic() -> Option<String> {
    current::BODY_PANIC.take()
}

/// Makes `world` current on this OS thread until the guard is dropped.
pub(crate) fn enter(world: &Rc<World>) -> EnterGuard {
    current::WORLD.with(|current| {
        let previous = current.borrow_mut().replace(Rc::clone(world));
        assert!(previous.is_none(), "simulations cannot be nested");
    });
    current::IS_SIMULATING.set(true);
    EnterGuard
}

/// See [`enter`].
pub(crate) struct EnterGuard;

impl Drop for EnterGuard {
    fn drop(&mut self) {
        current::IS_SIMULATING.set(false);
        current::WORLD.with(|current| current.borrow_mut().take());
    }
}

impl World {
    pub(crate) fn new(config: &WorldConfig, nodes: usize) -> World {
        World {
            core: RefCell::new(Core::new(config, nodes)),
            machines: RefCell::new(Machines::new(nodes)),
            disks: (0..=nodes).map(|_| RefCell::new(DiskState::new(config.faults.grows_in_order))).collect(),
            planted: config.planted.iter().cloned().collect(),
            abandons_threads: config.abandons_threads,
            seed: config.seed,
            heartbeat: Heartbeat::for_new_world(config.seed),
            surveys: Surveys::for_new_world(),
            knobs: Knobs::for_new_world(config),
            ..World::default()
        }
    }

    /// Returns the disk of the node that `process` runs on.
    #[inline]
    pub(crate) fn disk(&self, process: Process) -> &RefCell<DiskState> {
        &self.disks[usize::from(process.node)]
    }

    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the running fiber, even while it is being killed.
    pub fn running(&self) -> Option<u32> {
        self.running.get()
    }

    /// Returns whether the running fiber is unwinding inside [`catch_panic`].
    #[inline]
    pub(crate) fn is_unwinding(&self) -> bool {
        std::thread::panicking() && self.running().is_some_and(|fiber| self.unwinding.borrow().contains(&fiber))
    }

    pub(crate) fn killing(&self) -> bool {
        self.killing.get()
    }

    #[inline]
    pub fn planted(&self, name: &str) -> bool {
        !self.planted.is_empty() && self.planted.iter().any(|planted| planted == name)
    }

    /// Records a violation, unless there already is one. Fibers stop at their next operation.
    pub fn violate(&self, kind: &str, message: String) {
        let mut violation = self.violation.borrow_mut();
        let is_first = violation.is_none();
        let violation = violation.get_or_insert_with(|| Violation { kind: kind.to_owned(), message });
        if let Ok(mut core) = self.core.try_borrow_mut() {
            core.stop = Some(Stop::Violation);
            if is_first {
                core.annotate(Event::Violation, || violation.to_string());
            }
        }
    }

    /// Gives the scheduler a chance to preempt fiber `me`.
    #[inline]
    pub(crate) fn switch_point(&self, me: u32) {
        self.maybe_switch(me, false);
    }

    /// Yields from fiber `me` so that other fibers can run first.
    pub(crate) fn yield_point(&self, me: u32) {
        self.maybe_switch(me, true);
    }

    /// May delay fiber `me` long enough for other fibers to replace the state that it is reading. This does not count
    /// as a switch point.
    pub(crate) fn race_point(&self, me: u32) {
        let delay = {
            let mut core = self.core.borrow_mut();
            let point = core.points;
            core.faults.race_at(point);
            core.injected_delay(me)
        };
        if let Some((ns, reason)) = delay {
            self.delay_fiber(me, ns, reason);
        }
    }

    /// May pause the `node` of fiber `me` as it wakes up, so that even an effect on the test's own state can be late.
    /// Only applications' tests have these points.
    pub(crate) fn wakeup_point(&self, me: u32, node: u8) {
        let mut core = self.core.borrow_mut();
        if core.faults.is_application_test
            && let Some(ns) = core.begin_due_pause(node)
        {
            drop(core);
            self.delay_fiber(me, ns, Reason::Pause);
        }
    }

    #[inline]
    fn maybe_switch(&self, me: u32, yields: bool) {
        if self.is_unwinding() {
            return;
        }
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.step();
        }

        let (switch, stop) = {
            let mut core = self.core.borrow_mut();
            if let Some((ns, reason)) = core.injected_delay(me) {
                drop(core);
                return self.delay_fiber(me, ns, reason);
            }
            self.survey_switch_point(&core, me);
            let switch = core.step(me, yields).is_some();
            (switch, core.stop.is_some() || core.out_of_steps())
        };
        if switch || stop {
            self.suspend(me, stop);
        }
    }

    #[cold]
    fn delay_fiber(&self, me: u32, ns: u64, reason: Reason) {
        // Preserve `timed_out`, because a condition variable reads it only after relocking the mutex, and this delay
        // may occur during that relock.
        let timed_out = self.core.borrow().threads[me as usize].timed_out;
        self.block_for(me, ns, reason);
        self.core.borrow_mut().threads[me as usize].timed_out = timed_out;
    }

    fn suspend(&self, me: u32, stop: bool) {
        if stop && self.core.borrow().out_of_steps() {
            let alive = self.core.borrow().describe_alive();
            self.violate(Violation::LIVELOCK, format!("step limit exceeded; threads: {alive}"));
        }
        fiber::suspend(self);
        debug_assert_eq!(self.running.get(), Some(me), "resumed the wrong fiber");
    }

    /// Blocks fiber `me` until it is woken.
    pub(crate) fn block(&self, me: u32, reason: Reason) {
        let mut core = self.core.borrow_mut();
        core.threads[me as usize].state = State::Blocked(reason);
        let is_tracked = core.trace.recording && core.track_wait(me, reason);
        drop(core);

        self.suspend(me, false);
        if is_tracked {
            self.core.borrow_mut().call_sites.end_wait(me);
        }
    }

    /// Blocks fiber `me` for `ns`.
    pub(crate) fn block_for(&self, me: u32, ns: u64, reason: Reason) {
        {
            let mut core = self.core.borrow_mut();
            core.begin_wait(me);
            core.set_timer(me, ns);
        }
        self.block(me, reason);
    }

    /// Kills the running fiber's process at the current operation. Does not return.
    pub(crate) fn crash_now(&self, at: At, fault: Fault) -> ! {
        let node = {
            let mut core = self.core.borrow_mut();
            core.faults.fire(at, fault);
            core.trace_faults();
            core.faults.crashes += 1;
            let me = core.current.expect("only a running fiber can crash");
            core.threads[me as usize].node
        };
        self.begin_crash(Crash::of(fault, node));
        fiber::suspend(self);
        unreachable!("a crashed fiber is only resumed to be killed");
    }

    /// Marks processes as crashed. They are killed as soon as the running fiber is switched out.
    pub(crate) fn begin_crash(&self, crash: Crash) {
        self.core.borrow_mut().stop = Some(Stop::Crash);
        self.crash.set(Some(crash));
    }

    /// Suspends the current fiber after a violation, so that the run can end. Does not return.
    pub(crate) fn halt(&self) -> ! {
        fiber::suspend(self);
        unreachable!("a halted fiber is only resumed to be killed");
    }

    /// Counts an operation by a dying fiber. Returns true if it has exceeded the limit and must be abandoned.
    fn count_dying_op(&self) -> bool {
        self.dying_ops.set(self.dying_ops.get() + 1);
        self.dying_ops.get() > DYING_OPS_MAX && self.running.get().is_some()
    }

    /// Starts a fiber on a node.
    pub(crate) fn spawn(&self, node: u8, name: String, body: Box<dyn FnOnce()>) -> u32 {
        let hash = aidb_engine::base::hash::hash64(name.as_bytes(), 0);
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.spawned(&name);
        }
        let mut core = self.core.borrow_mut();
        let fiber = core.add_thread(node, name, Fiber::new(body));
        let note = core.trace.recording.then(|| core.threads[fiber as usize].name.clone());
        core.event_named(Event::Spawn, u64::from(fiber), hash, || note.unwrap_or_default());
        fiber
    }

    /// Runs fibers until they have all exited, the process crashes, or a violation occurs.
    pub(crate) fn run_fibers(&self, main: u32, leak_check: bool) -> Exit {
        let mut deadline = None;
        loop {
            let stop = self.core.borrow().stop;
            match stop {
                Some(Stop::Violation) => return Exit::Violated,
                Some(Stop::Crash) => {
                    let crash = self.crash.get().expect("the crash was recorded");
                    if !self.survives(crash) {
                        return Exit::Crashed { power: crash.loss.is_some() };
                    }
                    self.crash.set(None);
                    self.crash_nodes(crash);
                    continue;
                }
                None => {}
            }

            let mut core = self.core.borrow_mut();
            let main_ended = core.threads[main as usize].state == State::Ended;
            if main_ended && deadline.is_none() {
                deadline = Some(core.now_ns + LINGER_NS);
            }

            let timed_out = deadline.is_some_and(|deadline| core.now_ns > deadline) || core.out_of_steps();
            let next = if timed_out { None } else { core.next() };
            if let Some(next) = next {
                drop(core);
                self.resume(next);
                self.drop_orphaned_jobs();
                continue;
            }

            let alive = core.live.len();
            let text = core.describe_alive();
            let livelock = core.out_of_steps();
            drop(core);
            if alive == 0 || (main_ended && !leak_check) {
                return Exit::Finished;
            }

            let kind = match (livelock, main_ended) {
                (true, _) => Violation::LIVELOCK,
                (false, true) => Violation::LEAK,
                (false, false) => Violation::DEADLOCK,
            };
            self.violate(kind, text);
        }
    }

    fn resume(&self, id: u32) {
        let mut fiber = {
            let mut core = self.core.borrow_mut();
            core.current = Some(id);
            core.event(Event::Switch, u64::from(id), 0);
            let thread = &mut core.threads[id as usize];
            thread.state = State::Running;
            thread.fiber.take().expect("a thread that can run has a fiber")
        };

        self.running.set(Some(id));
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.set_running(id);
        }

        let status = fiber.resume();
        self.running.set(None);
        if status == FiberStatus::Suspended && !self.panicking.get() {
            self.core.borrow_mut().threads[id as usize].fiber = Some(fiber);
            return;
        }

        if status == FiberStatus::Suspended {
            self.violate(Violation::DROP_BLOCKS, format!("a destructor of thread {id} waits while its thread unwinds"));
            fiber.leak();
        } else {
            fiber.recycle();
        }

        self.panicking.set(false);
        self.dying_ops.set(0);
        let mut core = self.core.borrow_mut();
        let panicked = status != FiberStatus::Returned;
        core.event(Event::Exit, u64::from(panicked), 0);
        core.end(id);
        core.threads[id as usize].panicked = panicked;
        if panicked {
            core.stop = Some(Stop::Violation);
        }

        core.wake_all(|reason| reason == Reason::Join { fiber: id });
        let node = core.threads[id as usize].node;
        if node > 0 && !core.is_alive(node) {
            core.wake_all(|reason| reason == Reason::Node { node });
        }
    }

    /// Kills all fibers on the nodes selected by `is_victim`. Their destructors run, but any environment calls they
    /// make have no effect.
    pub(crate) fn kill_fibers(&self, is_victim: impl Fn(u8) -> bool) {
        self.killing.set(true);
        let live = self.core.borrow().live.clone();
        for id in live.into_iter().map(|id| id as usize) {
            let mut core = self.core.borrow_mut();
            let thread = &mut core.threads[id];
            let fiber = thread.fiber.take_if(|_| is_victim(thread.node));
            let name = thread.name.clone();
            drop(core);
            if let Some(fiber) = fiber {
                self.unwind(fiber, id as u32, &name);
            }
        }

        self.panicking.set(false);
        self.killing.set(false);
        self.core.borrow_mut().forget(is_victim);
    }

    /// Drops the jobs that tasks have submitted for a dead process, each on a fiber that is killed before it starts.
    #[inline]
    pub(crate) fn drop_orphaned_jobs(&self) {
        while let Some(job) = self.tasks.take_orphaned_job() {
            self.killing.set(true);
            self.unwind(Fiber::new(job), 0, JOB_THREAD);
            self.killing.set(false);
        }
    }

    /// Resumes a killed fiber so that its destructors run.
    fn unwind(&self, mut fiber: Fiber, id: u32, name: &str) {
        if self.abandons_threads {
            return fiber.leak();
        }
        self.dying_ops.set(0);
        self.running.set(Some(id));
        let status = fiber.resume();
        self.running.set(None);
        if status == FiberStatus::Suspended {
            let message = format!("a destructor of thread {id} '{name}' waits while the process is killed");
            self.violate(Violation::DROP_BLOCKS, message);
            fiber.leak();
        } else {
            fiber.recycle();
        }
    }

    /// Returns and clears the recorded crash.
    pub(crate) fn take_crash(&self) -> Option<Crash> {
        self.crash.take()
    }
}
