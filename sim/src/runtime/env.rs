//! [`SimEnv`]: the simulator's implementation of [`Env`].
//!
//! [`crate::Harness::run_process`] passes one to the main thread each time the process starts. All state lives in the
//! world, so the environment is just an ID. It is `Send` and cheap to clone, as the trait requires, and becomes invalid
//! when the process restarts.

use crate::base::chooser::{Stream, roll};
use crate::base::trace::Event;
use crate::fault::{Fault, FaultEvent};
use crate::host;
use crate::runtime::disk::SimDisk;
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::sync::{SimCondvar, SimJoin, SimRawMutex, SimRawRwLock};
use crate::runtime::tasks::{JOB_THREAD, TaskMode, blocking_fiber};
use crate::runtime::world::{self, Caller, World, caller};
use aidb::env::{Env, Mono, Wall};
use aidb_engine::base::hash::hash64;
use aidb_engine::env::ThreadMarks;
use aidb_engine::env::knob::KnobCrossed;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The simulated environment of the process under test.
#[derive(Clone, Debug)]
pub struct SimEnv {
    /// The process's disk. If `None`, each call uses whichever process is currently running.
    disk: Option<SimDisk>,
}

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
fn live_world() -> Option<Rc<World>> {
    if let Caller::Fiber(world, _) | Caller::Body(world) | Caller::Task(world) = caller() { Some(world) } else { None }
}

/// See [`SimEnv::tell`].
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

impl SimEnv {
    /// An environment that refers to whichever process is calling it. Like `StdEnv` it is stateless, so the server can
    /// use it anywhere.
    #[doc(hidden)]
    pub const RUNNING: SimEnv = SimEnv { disk: None };

    #[doc(hidden)]
    pub fn new(process: Process) -> SimEnv {
        SimEnv { disk: Some(SimDisk::new(process)) }
    }

    #[doc(hidden)]
    pub fn process(&self) -> Process {
        match &self.disk {
            Some(disk) => disk.process,
            None => host::process(&host::world()),
        }
    }

    /// Returns the process's incarnation number, which starts at 1 and increases with each restart.
    pub fn incarnation(&self) -> u64 {
        self.process().incarnation
    }

    /// Spawns a workload thread. Unlike with [`Env::spawn`], `body` need not be `Send`, because all fibers share one OS
    /// thread.
    pub fn spawn_local(&self, name: impl Into<String>, body: impl FnOnce() + 'static) -> SimJoin {
        self.spawn_boxed(name.into(), Box::new(body))
    }

    fn spawn_boxed(&self, name: String, body: Box<dyn FnOnce()>) -> SimJoin {
        let process = self.process();
        match caller() {
            Caller::Fiber(world, me) => {
                let fiber = world.spawn(process.node, name, body);
                world.switch_point(me);
                SimJoin { fiber, process }
            }
            Caller::Task(world) => world.spawn_from_task(process, name, body),
            Caller::Dying => SimJoin { fiber: 0, process: Process { incarnation: 0, ..process } },
            Caller::Outside => panic!("{}", world::outside()),
            Caller::Body(_) => panic!("threads must be spawned inside Harness::run_process"),
        }
    }

    /// Runs `body` as the build `code_id` of an application. Other code, such as a user's own test, has no code ID.
    #[doc(hidden)]
    pub fn as_build<T>(&self, code_id: u64, body: impl FnOnce() -> T) -> T {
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
    pub fn below(&self, n: u64) -> u64 {
        live_world().map_or(0, |world| world.core.borrow_mut().chooser.below(Stream::Workload, n))
    }

    /// Returns 64 random bits for the workload.
    pub fn bits(&self) -> u64 {
        live_world().map_or(0, |world| world.core.borrow_mut().chooser.bits(Stream::Workload))
    }

    /// Records a workload event in the run's hash and trace.
    pub fn note(&self, value: u64, text: impl FnOnce() -> String) {
        if let Some(world) = live_world() {
            world.core.borrow_mut().event_named(Event::Note, value, 0, text);
        }
    }

    /// Adds an annotation to the trace, for example to describe a call or an acknowledgement.
    ///
    /// `text` is called only if a trace is being recorded. Annotations do not affect the run.
    pub fn tell(&self, text: impl FnOnce() -> String) {
        match self.process().node {
            0 => tell(text),
            node => tell(|| format!("node {node}: {}", text())),
        }
    }

    /// Returns the highest wall-clock reading so far in microseconds since 1970, or 0 if the clock was never read.
    pub fn wall_peak_us(&self) -> u64 {
        world::current().map_or(0, |world| world.core.borrow().wall_peak_us)
    }

    /// Returns the faults that had an effect so far.
    pub fn fired(&self) -> Vec<crate::FaultEvent> {
        world::current().map_or_else(Vec::new, |world| world.core.borrow().faults.fired.clone())
    }

    /// Reports a violation and ends the run by killing every fiber.
    pub fn violation(&self, kind: &str, message: impl Into<String>) -> ! {
        if let Some(world) = world::current() {
            world.violate(kind, message.into());
            if let Caller::Fiber(world, _) = caller() {
                world.halt();
            }
        }
        panic!("the test body was aborted by a violation: {kind}");
    }
}

impl Env for SimEnv {
    type RawMutex = SimRawMutex;
    type RawRwLock = SimRawRwLock;
    type Condvar = SimCondvar;
    type Join = SimJoin;
    type Disk = SimDisk;

    fn disk(&self) -> &SimDisk {
        match &self.disk {
            Some(disk) => disk,
            None => host::disk(),
        }
    }

    fn hold_dir(&self, dir: &Path) -> io::Result<SimEnv> {
        Ok(SimEnv { disk: Some(self.disk().hold_dir(dir)?) })
    }

    fn share_held_dirs(&self) {
        self.disk().share_held_dirs();
    }

    fn now(&self) -> Mono {
        match caller() {
            Caller::Fiber(world, _) | Caller::Body(world) | Caller::Task(world) => {
                let node = self.process().node;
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
                let node = self.process().node;
                let mut core = world.core.borrow_mut();
                if let Some(micros) = core.faults.wall_step() {
                    core.jump_wall_clock(node, micros);
                }
                let wall = core.wall_us(node);
                core.wall_peak_us = core.wall_peak_us.max(wall);
                core.event(Event::Wall, wall, 0);
                Wall(wall)
            }
            Caller::Body(world) | Caller::Task(world) => Wall(world.core.borrow().wall_us(self.process().node)),
            Caller::Dying | Caller::Outside => Wall(0),
        }
    }

    fn sleep(&self, duration: Duration) {
        if let Some((world, me)) = blocking_fiber() {
            let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
            let node = self.process().node;
            let sleep_ns = {
                let mut core = world.core.borrow_mut();
                core.event(Event::Sleep, ns, 0);
                core.faults.clocks[usize::from(node)].sim_duration(ns)
            };
            world.block_for(me, sleep_ns, Reason::Sleep);
            world.wakeup_point(me, node);
        }
    }

    fn rand_u64(&self) -> u64 {
        let Some(world) = live_world() else { return 0 };
        let mut core = world.core.borrow_mut();
        let bits = core.chooser.bits(Stream::Program);
        core.event(Event::Random, bits, 0);
        bits
    }

    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<SimJoin> {
        match caller() {
            Caller::Dying => Err(io::Error::other("the process is being killed")),
            _ => Ok(self.spawn_local(name, body)),
        }
    }

    fn code_id(&self, _functions: &[usize]) -> Option<u64> {
        let Caller::Fiber(world, me) = caller() else { return None };
        world.core.borrow().threads[me as usize].code_id
    }

    fn spawn_blocking(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        if self.may_block() {
            return self.spawn(JOB_THREAD, job).map(drop);
        }
        host::world().spawn_from_task(self.process(), JOB_THREAD.to_owned(), job);
        Ok(())
    }

    fn may_block(&self) -> bool {
        world::current().is_none_or(|world| world.tasks.mode.get() == TaskMode::Idle)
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

    fn with_thread_marks<T>(&self, access: impl Fn(&mut ThreadMarks) -> T) -> T {
        // This ignores whether the fiber is dying, because a mark is also restored while a caught panic unwinds.
        let world = world::current();
        let core = world.as_ref().and_then(|world| Some((world.running(), world.core.try_borrow_mut().ok()?)));
        match core {
            Some((Some(fiber), mut core)) => access(&mut core.threads[fiber as usize].marks),
            Some((None, mut core)) => access(&mut core.body_marks),
            None => access(&mut ThreadMarks::default()),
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

    fn limit(&self, name: &'static str, default: u64) -> u64 {
        if let Some(world) = live_world()
            && let Some(limit) = world.machines.borrow_mut().get(self.process().node).limits.get(name)
        {
            return *limit;
        }
        // Destructors in a dying fiber must see the values that their data structures were built with.
        world::current().map_or(default, |world| world.knobs.value(name, default, |text| tell(|| text)))
    }

    fn reached(&self, point: &'static str) {
        if let Caller::Fiber(world, _) | Caller::Task(world) = caller() {
            let mut core = world.core.borrow_mut();
            core.coverage_points.insert(point);
            core.event_named(Event::Mark, hash64(point.as_bytes(), 0), 0, || point.to_owned());
        }
        self.observe(&point);
    }

    fn observe(&self, event: &dyn std::any::Any) {
        if let Some(KnobCrossed(name)) = event.downcast_ref() {
            if let Some(world) = world::current() {
                world.knobs.cross(name);
            }
            return;
        }
        if let Some(job) = event.downcast_ref()
            && let Some(world) = live_world()
        {
            return world.track_job(self.process().node, *job);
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
}
