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
use aidb::env::{EnvCondvar, EnvJoin};
use lock_api::GuardNoSend;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::Duration;

const FREE: u32 = 0;
/// The holder ID used when the caller is not a live fiber.
const BODY: u32 = u32::MAX;
/// A reader-writer lock's state while it is write-locked. Any other value is the number of readers.
const WRITER: u32 = 1 << 31;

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

/// How a [`Lock`] is held.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Mutex,
    Read,
    Write,
}

impl Mode {
    /// Returns the trace events for locking and unlocking in this mode.
    fn events(self) -> (Event, Event) {
        if self == Mode::Read { (Event::ReadLock, Event::ReadUnlock) } else { (Event::Lock, Event::Unlock) }
    }
}

/// The shared implementation behind mutexes and reader-writer locks.
#[derive(Debug)]
struct Lock {
    state: AtomicU32,
    id: AtomicU32,
}

impl Lock {
    const fn new() -> Lock {
        Lock { state: AtomicU32::new(FREE), id: AtomicU32::new(0) }
    }

    fn try_acquire(&self, mode: Mode, holder: u32) -> bool {
        let (from, to) = match (mode, self.state.load(Relaxed)) {
            (Mode::Mutex, _) => (FREE, holder),
            (Mode::Write, _) => (FREE, WRITER),
            (Mode::Read, readers) if readers < WRITER - 1 => (readers, readers + 1),
            (Mode::Read, _) => return false,
        };
        self.state.compare_exchange(from, to, Acquire, Relaxed).is_ok()
    }

    /// Gives the lock to a dying fiber, whether it is free or not.
    fn force_acquire(&self, mode: Mode) {
        match mode {
            Mode::Mutex => self.state.store(BODY, Relaxed),
            Mode::Write => self.state.store(WRITER, Relaxed),
            Mode::Read => {}
        }
    }

    #[track_caller]
    fn lock(&self, mode: Mode) {
        let (world, me) = match caller() {
            Caller::Fiber(world, me) => (world, me),
            Caller::Dying => return self.force_acquire(mode),
            Caller::Task(world) => return world.lock_in_task(&|| self.try_acquire(mode, BODY)),
            _ if self.try_acquire(mode, BODY) => return,
            Caller::Outside => panic!("{}", outside()),
            Caller::Body(_) => {
                panic!("the test body cannot wait for a lock that a simulated thread holds")
            }
        };
        world.survey_call_site(me);
        world.switch_point(me);
        let lock = get_or_assign_id(&self.id, &world);
        let must_yield_to_writer = || {
            let core = world.core.borrow();
            mode == Mode::Read && core.writers_first && core.writer_waits(lock)
        };
        let mut waited = 0;

        while (must_yield_to_writer() || !self.try_acquire(mode, me + 1)) && !world.killing() {
            waited = 1;
            let reason = match mode {
                Mode::Mutex => Reason::Lock { lock, owner: self.state.load(Relaxed).wrapping_sub(1) },
                Mode::Read => Reason::Read { lock },
                Mode::Write => Reason::Write { lock },
            };
            // This count lets `unlock` skip scanning for waiters when there are none.
            world.core.borrow_mut().waiting_on_locks += 1;
            world.block(me, reason);
        }
        world.core.borrow_mut().event(mode.events().0, u64::from(lock), waited);
    }

    #[track_caller]
    fn try_lock(&self, mode: Mode) -> bool {
        match caller() {
            Caller::Dying => {
                self.force_acquire(mode);
                true
            }
            Caller::Task(world) => {
                world.admit_task();
                self.try_acquire(mode, BODY)
            }
            Caller::Outside | Caller::Body(_) => self.try_acquire(mode, BODY),
            Caller::Fiber(world, me) => {
                world.survey_call_site(me);
                world.switch_point(me);
                let lock = get_or_assign_id(&self.id, &world);
                let acquired = self.try_acquire(mode, me + 1);
                world.core.borrow_mut().event(mode.events().0, u64::from(lock), 2 + u64::from(acquired));
                acquired
            }
        }
    }

    fn unlock(&self, mode: Mode) {
        let state = self.state.load(Relaxed);
        if mode != Mode::Read {
            self.state.store(FREE, Relaxed);
        } else if state & WRITER == 0 {
            // Saturate, because a dying fiber releases read locks that it never actually acquired.
            self.state.store(state.saturating_sub(1), Relaxed);
        }

        let Some((world, me)) = fiber_or_task() else { return };
        let lock = get_or_assign_id(&self.id, &world);
        let mut core = world.core.borrow_mut();
        core.event(mode.events().1, u64::from(lock), 0);
        if core.waiting_on_locks > 0 {
            core.wake_all(|reason| match reason {
                Reason::Lock { lock: awaited, .. }
                | Reason::Read { lock: awaited }
                | Reason::Write { lock: awaited } => awaited == lock,
                _ => false,
            });
        }
        drop(core);
        if let Some(me) = me {
            world.switch_point(me);
        }
    }
}

/// A simulated mutex.
#[derive(Debug)]
pub struct SimRawMutex(Lock);

#[expect(unsafe_code, reason = "lock_api's contract: at most one holder")]
// SAFETY: `lock` returns, and `try_lock` succeeds, only after a successful compare-and-exchange from `FREE`. The
// exception is a dying fiber, but then every other fiber in its process is dead or dying too, and runs again only to be
// dropped.
unsafe impl lock_api::RawMutex for SimRawMutex {
    const INIT: SimRawMutex = SimRawMutex(Lock::new());
    type Guard = GuardNoSend;

    #[track_caller]
    fn lock(&self) -> GuardNoSend {
        self.0.lock(Mode::Mutex);
        GuardNoSend::default()
    }

    #[track_caller]
    fn try_lock(&self) -> Option<GuardNoSend> {
        self.0.try_lock(Mode::Mutex).then(GuardNoSend::default)
    }

    unsafe fn unlock(&self, _: GuardNoSend) {
        self.0.unlock(Mode::Mutex);
    }

    fn is_locked(&self) -> bool {
        self.0.state.load(Relaxed) != FREE
    }
}

/// A simulated reader-writer lock.
#[derive(Debug)]
pub struct SimRawRwLock(Lock);

#[expect(unsafe_code, reason = "lock_api's contract: one writer or many readers")]
// SAFETY: as with `SimRawMutex`, the lock is acquired by a compare-and-exchange from a compatible state.
unsafe impl lock_api::RawRwLock for SimRawRwLock {
    const INIT: SimRawRwLock = SimRawRwLock(Lock::new());
    type SharedGuard = GuardNoSend;
    type ExclusiveGuard = GuardNoSend;

    #[track_caller]
    fn lock_shared(&self) -> GuardNoSend {
        self.0.lock(Mode::Read);
        GuardNoSend::default()
    }

    #[track_caller]
    fn try_lock_shared(&self) -> Option<GuardNoSend> {
        self.0.try_lock(Mode::Read).then(GuardNoSend::default)
    }

    unsafe fn unlock_shared(&self, _: GuardNoSend) {
        self.0.unlock(Mode::Read);
    }

    #[track_caller]
    fn lock_exclusive(&self) -> GuardNoSend {
        self.0.lock(Mode::Write);
        GuardNoSend::default()
    }

    #[track_caller]
    fn try_lock_exclusive(&self) -> Option<GuardNoSend> {
        self.0.try_lock(Mode::Write).then(GuardNoSend::default)
    }

    unsafe fn unlock_exclusive(&self, _: GuardNoSend) {
        self.0.unlock(Mode::Write);
    }

    fn is_locked(&self) -> bool {
        self.0.state.load(Relaxed) != FREE
    }

    fn is_locked_exclusive(&self) -> bool {
        self.0.state.load(Relaxed) == WRITER
    }
}

/// Like `MutexGuard::unlocked`, which aborts the real process if a crash kills the fiber while it takes the lock back.
fn unlocked<T>(guard: &mut lock_api::MutexGuard<'_, SimRawMutex, T>, wait: impl FnOnce()) {
    struct Relock<'a>(&'a Lock);

    impl Drop for Relock<'_> {
        fn drop(&mut self) {
            self.0.lock(Mode::Mutex);
        }
    }

    #[expect(unsafe_code, reason = "unlocks the mutex behind a guard")]
    // SAFETY: the guard is borrowed until the lock is held again, or until the whole simulated process is dying.
    let SimRawMutex(lock) = unsafe { lock_api::MutexGuard::mutex(guard).raw() };
    lock.unlock(Mode::Mutex);
    let _relock = Relock(lock);
    wait();
}

/// A simulated condition variable. Some seeds inject spurious wakeups.
#[derive(Debug, Default)]
pub struct SimCondvar {
    id: AtomicU32,
}

impl SimCondvar {
    #[track_caller]
    fn wait_until<T>(&self, guard: &mut lock_api::MutexGuard<'_, SimRawMutex, T>, timeout: Option<Duration>) -> bool {
        let (world, me) = match caller() {
            Caller::Dying => return true,
            Caller::Task(_) => refuse_blocking(),
            Caller::Outside => panic!("{}", outside()),
            Caller::Body(_) => panic!("only a simulated thread can wait for a condition variable"),
            Caller::Fiber(world, me) => (world, me),
        };
        world.survey_call_site(me);
        let condvar = get_or_assign_id(&self.id, &world);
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

        unlocked(guard, || {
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
    fn wake(&self, all: bool) {
        let Some((world, me)) = fiber_or_task() else { return };
        if let Some(me) = me {
            world.survey_call_site(me);
        }
        let condvar = get_or_assign_id(&self.id, &world);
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
}

impl EnvCondvar<SimRawMutex> for SimCondvar {
    #[track_caller]
    fn wait<T>(&self, guard: &mut lock_api::MutexGuard<'_, SimRawMutex, T>) {
        self.wait_until(guard, None);
    }

    #[track_caller]
    fn wait_for<T>(&self, guard: &mut lock_api::MutexGuard<'_, SimRawMutex, T>, timeout: Duration) -> bool {
        self.wait_until(guard, Some(timeout))
    }

    #[track_caller]
    fn notify_one(&self) {
        self.wake(false);
    }

    #[track_caller]
    fn notify_all(&self) {
        self.wake(true);
    }
}

/// A join handle for a simulated thread.
#[derive(Debug)]
pub struct SimJoin {
    pub(crate) fiber: u32,
    pub(crate) process: Process,
}

impl EnvJoin for SimJoin {
    /// Blocks until the thread exits. If the caller is being killed, reports success immediately instead.
    fn join(self) -> bool {
        let Some((world, me)) = blocking_fiber() else { return true };
        world.switch_point(me);
        loop {
            {
                let mut core = world.core.borrow_mut();
                let thread = &core.threads[self.fiber as usize];
                if !core.runs(self.process) || thread.state == crate::runtime::scheduler::State::Ended {
                    let panicked = thread.panicked;
                    core.event(Event::Join, u64::from(self.fiber), u64::from(panicked));
                    return !panicked;
                }
            }
            world.block(me, Reason::Join { fiber: self.fiber });
        }
    }
}
