//! The [`Env`] of a simulated process, and [`Simulated`], which has the calls that only such an environment offers.
//!
//! [`crate::Harness::run_process`] passes one to the main thread each time the process starts. All state lives in the
//! world, so the environment is just an ID, which becomes invalid when the process restarts.

use crate::base::chooser::Stream;
use crate::base::trace::Event;
use crate::fault::{Fault, FaultEvent};
use crate::runtime::disk::SimDisk;
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::sync::join_handle;
use crate::runtime::tasks::{JOB_THREAD, blocking_fiber};
use crate::runtime::world::{self, Caller, World, caller};
use aidb_env::{Clock, Env, Host, Job, JoinHandle, Mono, Wall, threads};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Rounding tolerance between two clock readings, in microseconds.
const ROUNDING_TOLERANCE_US: u64 = 2;

/// Bounds on the expiry clock, in microseconds since 1970: the latest time the database has certainly seen, and the
/// latest it may have reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shown {
    pub since: u64,
    pub ever: u64,
}

/// Returns the bounds on the expiry clock.
pub fn expiry_clock_bounds() -> Shown {
    world::current().map_or_else(Shown::default, |world| {
        let core = world.core.borrow();
        let Some((time, at)) = core.expiry_read else {
            return Shown { since: core.expiry_seen_us, ever: core.wall_max_us() };
        };
        let now = time + (core.uptime_us() - at);
        Shown { since: now.saturating_sub(ROUNDING_TOLERANCE_US), ever: now + ROUNDING_TOLERANCE_US }
    })
}

/// Checks an expiry clock reading. `time` is 0 if no value has ever had a TTL.
///
/// # Errors
/// Fails if the clock did not advance by the time that elapsed since the previous reading.
pub fn check_expiry_clock(time: u64) -> Result<(), String> {
    if time == 0 {
        return Ok(());
    }
    let Some(world) = world::current() else { return Ok(()) };

    let mut core = world.core.borrow_mut();
    core.expiry_seen_us = core.expiry_seen_us.max(time);
    let now = core.uptime_us();
    let (previous, at) = core.expiry_read.replace((time, now)).unwrap_or((time, now));
    let advanced = i128::from(time) - i128::from(previous);
    let elapsed = i128::from(now - at);
    if (advanced - elapsed).unsigned_abs() <= ROUNDING_TOLERANCE_US.into() {
        Ok(())
    } else {
        Err(format!("the expiry clock advanced by {advanced} us in {elapsed} us"))
    }
}

/// Records that the database is about to be opened. Unless it was `closed` cleanly, its expiry clock may resume from an
/// earlier time.
pub fn clock_restarts(closed: bool) {
    if let Some(world) = world::current() {
        let mut core = world.core.borrow_mut();
        core.expiry_read = None;
        if !closed {
            core.expiry_seen_us = 0;
        }
    }
}

/// Returns the current world, or `None` if called outside a simulation or from a dying fiber.
pub(super) fn live_world() -> Option<Rc<World>> {
    if let Caller::Fiber(world, _) | Caller::Body(world) | Caller::Task(world) = caller() { Some(world) } else { None }
}

/// See [`Simulated::tell`].
pub fn tell(text: impl FnOnce() -> String) {
    if let Some(world) = live_world() {
        world.core.borrow_mut().annotate(Event::Told, text);
    }
}

/// Returns whether a fault has corrupted data at rest.
pub fn is_damaged() -> bool {
    world::current().is_some_and(|world| !world.disks[0].borrow().damage.is_empty())
}

/// Returns whether a part of the disk is permanently unreadable.
pub fn has_bad_sectors() -> bool {
    let is_sticky = |event: &FaultEvent| matches!(event.fault, Fault::ReadError { sticky: true });
    world::current().is_some_and(|world| world.core.borrow().faults.fired.iter().any(is_sticky))
}

/// Reports a violation and ends the run by killing every fiber.
pub fn violation(kind: &str, message: impl Into<String>) -> ! {
    if let Some(world) = world::current() {
        world.violate(kind, message.into());
        if let Caller::Fiber(world, _) = caller() {
            world.halt();
        }
    }
    panic!("the test body was aborted by a violation: {kind}");
}

/// The calls that the [`Env`] of a simulated process offers to a test.
pub trait Simulated {
    /// Returns the process's disk.
    #[doc(hidden)]
    fn sim_disk(&self) -> &SimDisk;

    #[doc(hidden)]
    fn process(&self) -> Process {
        self.sim_disk().process
    }

    /// Returns the process's incarnation number, which starts at 1 and increases with each restart.
    fn incarnation(&self) -> u64 {
        self.process().incarnation
    }

    /// Spawns a workload thread. Unlike with [`Env::spawn`], `body` need not be `Send`, because all fibers share one OS
    /// thread.
    fn spawn_local(&self, name: impl Into<String>, body: impl FnOnce() + 'static) -> JoinHandle {
        self.process().spawn_fiber(name.into(), Box::new(body))
    }

    /// Runs `body` as the build `code_id` of an application. Other code, such as a user's own test, has no code ID.
    #[doc(hidden)]
    fn as_build<T>(&self, code_id: u64, body: impl FnOnce() -> T) -> T {
        let set = |code_id| {
            if let Caller::Fiber(world, me) = caller() {
                world.core.borrow_mut().threads[me as usize].code_id = code_id;
            }
        };
        set(Some(code_id));
        let result = body();
        set(None);
        result
    }

    /// Returns a number below `n` for the workload, decided by the chooser.
    fn below(&self, n: u64) -> u64 {
        live_world().map_or(0, |world| world.core.borrow_mut().chooser.below(Stream::Workload, n))
    }

    /// Returns 64 random bits for the workload.
    fn bits(&self) -> u64 {
        live_world().map_or(0, |world| world.core.borrow_mut().chooser.bits(Stream::Workload))
    }

    /// Records a workload event in the run's hash and trace.
    fn note(&self, value: u64, text: impl FnOnce() -> String) {
        if let Some(world) = live_world() {
            world.core.borrow_mut().event_named(Event::Note, value, 0, text);
        }
    }

    /// Adds an annotation to the trace, for example to describe a call or an acknowledgement.
    ///
    /// `text` is called only if a trace is being recorded. Annotations do not affect the run.
    fn tell(&self, text: impl FnOnce() -> String) {
        match self.process().node {
            0 => tell(text),
            node => tell(|| format!("node {node}: {}", text())),
        }
    }

    /// Returns the highest wall-clock reading so far in microseconds since 1970, or 0 if the clock was never read.
    fn wall_peak_us(&self) -> u64 {
        world::current().map_or(0, |world| world.core.borrow().wall_peak_us)
    }

    /// Returns the faults that had an effect so far.
    fn fired(&self) -> Vec<FaultEvent> {
        world::current().map_or_else(Vec::new, |world| world.core.borrow().faults.fired.clone())
    }

    /// Reports a violation and ends the run by killing every fiber.
    fn violation(&self, kind: &str, message: impl Into<String>) -> ! {
        violation(kind, message)
    }
}

impl Simulated for Env {
    fn sim_disk(&self) -> &SimDisk {
        self.disk_as().unwrap_or_else(|| panic!("{}", world::outside()))
    }
}

impl Process {
    /// Returns a new environment for this process.
    pub fn env(self) -> Env {
        let process = Arc::new(self);
        Env::new(process.clone(), Arc::new(SimDisk::new(self)), process)
    }

    fn spawn_fiber(self, name: String, body: Box<dyn FnOnce()>) -> JoinHandle {
        match caller() {
            Caller::Fiber(world, me) => {
                let fiber = world.spawn(self.node, name, body);
                world.switch_point(me);
                join_handle(self, fiber)
            }
            Caller::Task(world) => world.spawn_from_task(self, name, body),
            Caller::Dying => join_handle(Process { incarnation: 0, ..self }, 0),
            Caller::Outside => panic!("{}", world::outside()),
            Caller::Body(_) => panic!("threads must be spawned inside Harness::run_process"),
        }
    }
}

impl Clock for Process {
    fn now(&self) -> Mono {
        match caller() {
            Caller::Fiber(world, _) | Caller::Body(world) | Caller::Task(world) => {
                let node = self.node;
                let mut core = world.core.borrow_mut();
                core.now_ns += 1;
                let now = core.faults.clocks[usize::from(node)].shows(core.now_ns);
                core.event(Event::Now, now, 0);
                Mono(now)
            }
            // Time does not advance for a dying fiber. `DYING_OPS_MAX` keeps it from polling the clock forever.
            Caller::Dying | Caller::Outside => Mono(world::current().map_or(0, |world| world.core.borrow().now_ns)),
        }
    }

    fn wall(&self) -> Wall {
        match caller() {
            Caller::Fiber(world, _) => {
                let node = self.node;
                let mut core = world.core.borrow_mut();
                if let Some(micros) = core.faults.wall_step() {
                    core.jump_wall_clock(node, micros);
                }
                let wall = core.wall_us(node);
                core.wall_peak_us = core.wall_peak_us.max(wall);
                core.event(Event::Wall, wall, 0);
                Wall(wall)
            }
            Caller::Body(world) | Caller::Task(world) => Wall(world.core.borrow().wall_us(self.node)),
            Caller::Dying | Caller::Outside => Wall(0),
        }
    }

    fn sleep(&self, duration: Duration) {
        if let Some((world, me)) = blocking_fiber() {
            let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
            let node = self.node;
            let sleep_ns = {
                let mut core = world.core.borrow_mut();
                core.event(Event::Sleep, ns, 0);
                core.faults.clocks[usize::from(node)].sim_duration(ns)
            };
            world.block_for(me, sleep_ns, Reason::Sleep);
            world.wakeup_point(me, node);
        }
    }
}

impl Host for Process {
    fn rand_u64(&self) -> u64 {
        let Some(world) = live_world() else { return 0 };
        let mut core = world.core.borrow_mut();
        let bits = core.chooser.bits(Stream::Program);
        core.event(Event::Random, bits, 0);
        bits
    }

    fn spawn(&self, name: &'static str, body: Job) -> io::Result<JoinHandle> {
        match caller() {
            Caller::Dying => Err(io::Error::other("the process is being killed")),
            _ => Ok(self.spawn_fiber(name.into(), body)),
        }
    }

    fn spawn_blocking(&self, job: Job) -> io::Result<()> {
        if threads::may_block() {
            return self.spawn(JOB_THREAD, job).map(drop);
        }
        crate::host::world().spawn_from_task(*self, JOB_THREAD.to_owned(), job);
        Ok(())
    }

    fn code_id(&self, _functions: &[usize]) -> Option<u64> {
        let Caller::Fiber(world, me) = caller() else { return None };
        world.core.borrow().threads[me as usize].code_id
    }
}
