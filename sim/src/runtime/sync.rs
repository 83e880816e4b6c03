//! Simulated locks, condition variables and join handles.
//!
//! A lock stores only its holder, and the scheduler tracks the waiters. Unlocking wakes every waiter and lets the
//! scheduler decide which one gets the lock, so that every order can be explored. For half of the seeds a waiting
//! writer blocks new readers, as in `parking_lot`, where a recursive read lock can deadlock. A condition variable
//! enqueues the waiter before releasing the mutex.
//!
//! Outside a simulation and in the test body, only uncontended locks can be acquired. In a fiber that is unwinding
//! after a crash, locking always succeeds. Each lock is assigned an ID on first use, so that traces and hashes never
//! depend on memory addresses.

use crate::base::trace::Event;
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::tasks::{blocking_fiber, fiber_or_task, refuse_blocking};
use crate::runtime::world::{Caller, World, caller, outside};
use aidb_env::JoinHandle;
use aidb_env::simulation::{LockMode, LockState};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::Duration;

const FREE: u32 = 0;
/// The holder ID used when the caller is not a live fiber.
const BODY: u32 = u32::MAX;
/// A reader-writer lock's state while it is write-locked. Any other value is the number of readers.
const WRITER: u32 = LockState::WRITER;

fn get_or_assign_id(cell: &AtomicU32, world: &World) -> u32 {
    let id = cell.load(Relaxed);
    if id != 0 {
        return id;
    }
    let mut core = world.core.borrow_mut();
    core.lock_ids_assigned += 1;
    cell.store(core.lock_ids_assigned, Relaxed);
    core.lock_ids_assigned
}

/// Returns the trace events for locking and unlocking in `mode`.
fn events(mode: LockMode) -> (Event, Event) {
    if mode == LockMode::Read { (Event::ReadLock, Event::ReadUnlock) } else { (Event::Lock, Event::Unlock) }
}

fn try_acquire(cell: &LockState, mode: LockMode, holder: u32) -> bool {
    let (from, to) = match (mode, cell.state.load(Relaxed)) {
        (LockMode::Mutex, _) => (FREE, holder),
        (LockMode::Write, _) => (FREE, WRITER),
        (LockMode::Read, readers) if readers < WRITER - 1 => (readers, readers + 1),
        (LockMode::Read, _) => return false,
    };
    cell.state.compare_exchange(from, to, Acquire, Relaxed).is_ok()
}

/// Gives the lock to a dying fiber, whether it is free or not.
fn force_acquire(cell: &LockState, mode: LockMode) {
    match mode {
        LockMode::Mutex => cell.state.store(BODY, Relaxed),
        LockMode::Write => cell.state.store(WRITER, Relaxed),
        LockMode::Read => {}
    }
}

#[track_caller]
pub(super) fn lock(cell: &LockState, mode: LockMode) {
    let (world, me) = match caller() {
        Caller::Fiber(world, me) => (world, me),
        Caller::Dying => return force_acquire(cell, mode),
        Caller::Task(world) => return world.lock_in_task(&|| try_acquire(cell, mode, BODY)),
        _ if try_acquire(cell, mode, BODY) => return,
        Caller::Outside => panic!("{}", outside()),
        Caller::Body(_) => {
            panic!("the test body cannot wait for a lock that a simulated thread holds")
        }
    };
    world.survey_call_site(me);
    world.switch_point(me);
    let lock = get_or_assign_id(&cell.id, &world);
    let must_yield_to_writer = || {
        let core = world.core.borrow();
        mode == LockMode::Read && core.writers_first && core.writer_waits(lock)
    };
    let mut waited = 0;

    while (must_yield_to_writer() || !try_acquire(cell, mode, me + 1)) && !world.killing() {
        waited = 1;
        let reason = match mode {
            LockMode::Mutex => Reason::Lock { lock, owner: cell.state.load(Relaxed).wrapping_sub(1) },
            LockMode::Read => Reason::Read { lock },
            LockMode::Write => Reason::Write { lock },
        };
        // This count lets `unlock` skip scanning for waiters when there are none.
        world.core.borrow_mut().waiting_on_locks += 1;
        world.block(me, reason);
    }
    world.core.borrow_mut().event(events(mode).0, u64::from(lock), waited);
}

#[track_caller]
pub(super) fn try_lock(cell: &LockState, mode: LockMode) -> bool {
    match caller() {
        Caller::Dying => {
            force_acquire(cell, mode);
            true
        }
        Caller::Task(world) => {
            world.admit_task();
            try_acquire(cell, mode, BODY)
        }
        Caller::Outside | Caller::Body(_) => try_acquire(cell, mode, BODY),
        Caller::Fiber(world, me) => {
            world.survey_call_site(me);
            world.switch_point(me);
            let lock = get_or_assign_id(&cell.id, &world);
            let acquired = try_acquire(cell, mode, me + 1);
            world.core.borrow_mut().event(events(mode).0, u64::from(lock), 2 + u64::from(acquired));
            acquired
        }
    }
}

pub(super) fn unlock(cell: &LockState, mode: LockMode) {
    let state = cell.state.load(Relaxed);
    if mode != LockMode::Read {
        cell.state.store(FREE, Relaxed);
    } else if state & WRITER == 0 {
        // Saturate, because a dying fiber releases read locks that it never actually acquired.
        cell.state.store(state.saturating_sub(1), Relaxed);
    }

    let Some((world, me)) = fiber_or_task() else { return };
    let lock = get_or_assign_id(&cell.id, &world);
    let mut core = world.core.borrow_mut();
    core.event(events(mode).1, u64::from(lock), 0);
    if core.waiting_on_locks > 0 {
        core.wake_all(|reason| match reason {
            Reason::Lock { lock: awaited, .. } | Reason::Read { lock: awaited } | Reason::Write { lock: awaited } => {
                awaited == lock
            }
            _ => false,
        });
    }
    drop(core);
    if let Some(me) = me {
        world.switch_point(me);
    }
}

/// Runs `wait` without holding `mutex`, and takes it back even if a crash kills the fiber.
fn unlocked(mutex: &LockState, wait: impl FnOnce()) {
    struct Relock<'a>(&'a LockState);

    impl Drop for Relock<'_> {
        fn drop(&mut self) {
            lock(self.0, LockMode::Mutex);
        }
    }

    unlock(mutex, LockMode::Mutex);
    let _relock = Relock(mutex);
    wait();
}

/// Waits for a condition variable, and returns true if that timed out. Some seeds inject spurious wakeups.
#[track_caller]
pub(super) fn wait(id: &AtomicU32, mutex: &LockState, timeout: Option<Duration>) -> bool {
    let (world, me) = match caller() {
        Caller::Dying => return true,
        Caller::Task(_) => refuse_blocking(),
        Caller::Outside => panic!("{}", outside()),
        Caller::Body(_) => panic!("only a simulated thread can wait for a condition variable"),
        Caller::Fiber(world, me) => (world, me),
    };
    world.survey_call_site(me);
    let condvar = get_or_assign_id(id, &world);
    let timeout_ns = timeout.map(|timeout| u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX));
    let spurious = {
        let mut core = world.core.borrow_mut();
        core.enqueue(me, condvar);
        let spurious = core.faults.spurious_wakeup();
        let clock = core.faults.clocks[usize::from(core.threads[me as usize].node)];
        let after_ns = spurious.into_iter().chain(timeout_ns.map(|ns| clock.sim_duration(ns))).min();
        core.event(Event::Wait, u64::from(condvar), after_ns.unwrap_or(u64::MAX));
        if let Some(after_ns) = after_ns {
            core.set_timer(me, after_ns);
        }
        spurious.is_some_and(|spurious| timeout_ns.is_none_or(|timeout| spurious < timeout))
    };

    unlocked(mutex, || {
        while world.core.borrow().threads[me as usize].queued.is_some() {
            world.block(me, Reason::Condvar { condvar });
        }
    });
    let mut core = world.core.borrow_mut();
    let timed_out = core.threads[me as usize].timed_out && !spurious;
    core.event(Event::Woken, u64::from(condvar), u64::from(timed_out));
    timed_out
}

#[track_caller]
pub(super) fn notify(id: &AtomicU32, all: bool) {
    let Some((world, me)) = fiber_or_task() else { return };
    if let Some(me) = me {
        world.survey_call_site(me);
    }
    let condvar = get_or_assign_id(id, &world);
    {
        let mut core = world.core.borrow_mut();
        let woken = core.notify(condvar, all);
        let event = if all { Event::NotifyAll } else { Event::Notify };
        core.event(event, u64::from(condvar), woken.map_or(0, |fiber| u64::from(fiber) + 1));
    }
    if let Some(me) = me {
        world.switch_point(me);
    }
}

/// Returns a handle for the thread `fiber` of `process`.
pub(crate) fn join_handle(process: Process, fiber: u32) -> JoinHandle {
    JoinHandle::new(move || join(process, fiber))
}

/// Blocks until the thread exits. If the caller is being killed, reports success immediately instead.
fn join(process: Process, fiber: u32) -> bool {
    let Some((world, me)) = blocking_fiber() else { return true };
    world.switch_point(me);
    loop {
        {
            let mut core = world.core.borrow_mut();
            let thread = &core.threads[fiber as usize];
            if !core.runs(process) || thread.state == crate::runtime::scheduler::State::Ended {
                let panicked = thread.panicked;
                core.event(Event::Join, u64::from(fiber), u64::from(panicked));
                return !panicked;
            }
        }
        world.block(me, Reason::Join { fiber });
    }
}
