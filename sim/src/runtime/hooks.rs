//! [`Hooks`]: the simulator's answers to the locks, knobs and other hooks of `aidb-env`, which find the world through
//! the calling thread.

use crate::base::chooser::roll;
use crate::base::trace::Event;
use crate::host;
use crate::runtime::env::{live_world, tell};
use crate::runtime::fiber::Killed;
use crate::runtime::tasks::TaskMode;
use crate::runtime::world::{self, Caller, caller};
use crate::runtime::{probes, sync};
use aidb_engine::base::hash::hash64;
use aidb_env::simulation::{self, LockMode, LockState, Simulator};
use aidb_env::{Env, ThreadMarks};
use std::any::Any;
use std::panic::Location;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

struct Hooks;

/// Connects the simulator to the code under test, for the rest of the process.
pub(crate) fn install() {
    simulation::install(&Hooks);
    #[cfg(all(feature = "replicated-map", target_os = "linux"))]
    aidb_consensus::runtime::simulated::install(&host::Fibers);
}

#[expect(unsafe_code, reason = "the contract of locks: one holder, or only readers")]
// SAFETY: a lock is acquired only by a compare-and-exchange from a compatible state. The exception is a dying fiber,
// but then every other fiber in its process is dead or dying too, and runs again only to be dropped.
unsafe impl Simulator for Hooks {
    fn is_running(&self) -> bool {
        world::is_simulating()
    }

    fn env(&self) -> Env {
        host::env()
    }

    fn yield_point(&self) {
        if let Caller::Fiber(world, me) = caller() {
            world.core.borrow_mut().event(Event::Yield, 0, 0);
            world.yield_point(me);
        }
    }

    fn race_point(&self) {
        if let Caller::Fiber(world, me) = caller() {
            world.race_point(me);
        }
    }

    fn buggify(&self, site: &'static str) -> bool {
        let Caller::Fiber(world, _) = caller() else { return false };
        let mut core = world.core.borrow_mut();
        if !core.faults.config.buggify {
            return false;
        }

        let seed = world.seed();
        if !roll(seed, site, 0).is_multiple_of(4) {
            return false;
        }

        let call = core.buggify_call(site);
        let fires = roll(seed, site, call).is_multiple_of(4);
        core.event(Event::Buggify, hash64(site.as_bytes(), 0), u64::from(fires));
        fires
    }

    fn limit(&self, name: &'static str, usual: u64) -> u64 {
        if let Some(world) = live_world()
            && let Some(limit) = world.machines.borrow_mut().get(host::process(&world).node).limits.get(name)
        {
            return *limit;
        }
        // Destructors in a dying fiber must see the values that their data structures were built with.
        host::world().knobs.value(name, usual, |text| tell(|| text))
    }

    fn knob_crossed(&self, name: &'static str) {
        host::world().knobs.cross(name);
    }

    fn reached(&self, mark: &'static str) {
        if let Caller::Fiber(world, _) | Caller::Task(world) = caller() {
            let mut core = world.core.borrow_mut();
            core.coverage_points.insert(mark);
            core.event_named(Event::Mark, hash64(mark.as_bytes(), 0), 0, || mark.to_owned());
        }
        self.observe(&mark);
    }

    fn observe(&self, event: &dyn Any) {
        if let Some(job) = event.downcast_ref()
            && let Some(world) = live_world()
        {
            return world.track_job(host::process(&world).node, *job);
        }
        let Caller::Fiber(world, me) = caller() else { return };
        world.survey_event(me, event);
        if let Some(observer) = world.observer.get() {
            observer(event);
        }
    }

    fn planted(&self, name: &'static str) -> bool {
        live_world().is_some_and(|world| world.planted(name))
    }

    fn sometimes(&self, condition: bool, label: &'static str) {
        probes::sometimes(condition, label);
    }

    fn buggify_at(&self, site: &'static Location<'static>) -> bool {
        probes::buggify(site)
    }

    fn may_block(&self) -> bool {
        host::world().tasks.mode.get() == TaskMode::Idle
    }

    fn catch_panic(&self, work: &mut dyn FnMut()) -> std::thread::Result<()> {
        world::catch_panic(work)
    }

    fn is_crash(&self, payload: &(dyn Any + Send)) -> bool {
        payload.is::<Killed>()
    }

    fn with_thread_marks(&self, access: &dyn Fn(&mut ThreadMarks) -> bool) -> bool {
        // This ignores whether the fiber is dying, because a mark is also restored while a caught panic unwinds.
        let world = host::world();
        let Ok(mut core) = world.core.try_borrow_mut() else { return false };
        match world.running() {
            Some(fiber) => access(&mut core.threads[fiber as usize].marks),
            None => access(&mut core.body_marks),
        }
    }

    fn lock(&self, lock: &LockState, mode: LockMode) {
        sync::lock(lock, mode);
    }

    fn try_lock(&self, lock: &LockState, mode: LockMode) -> bool {
        sync::try_lock(lock, mode)
    }

    fn unlock(&self, lock: &LockState, mode: LockMode) {
        sync::unlock(lock, mode);
    }

    fn wait(&self, condvar: &AtomicU32, mutex: &LockState, timeout: Option<Duration>) -> bool {
        sync::wait(condvar, mutex, timeout)
    }

    fn notify(&self, condvar: &AtomicU32, all: bool) {
        sync::notify(condvar, all);
    }
}
