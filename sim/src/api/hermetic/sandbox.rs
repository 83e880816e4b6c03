//! What libc answers on the thread of a hermetic run: simulated time, seeded entropy, and refusals.
//!
//! Reading a clock or entropy is not an event, so it cannot shift the faults of a run, except that the jumps of
//! `SystemTime` are attached to its readings.

use super::death::{self, Cause};
use crate::WorldConfig;
use crate::api::services::is_client;
use crate::base::chooser::roll;
use crate::runtime::call_sites;
use crate::runtime::scheduler::{Core, wall_start_us};
use crate::runtime::tasks::TaskMode;
use crate::runtime::world::{self, World};
use std::cell::Cell;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::time::{Duration, Instant};

const NODES: usize = u8::MAX as usize + 1;
/// Code that reads a clock this often while no time passes is waiting for it to advance.
const READINGS_BEFORE_POLLING: u64 = 1000;
/// A mark that makes a passing test print a warning.
const REAL_FILES: &str = "gap: changes real files, which no fault reaches: replace std::fs with aidb_sim::fs";

thread_local! {
    /// Empty while it is in use, so that our own calls reach the real libc. It has no destructor, because every thread
    /// of the process reads it, even while it exits.
    static SANDBOX: Cell<Option<ManuallyDrop<Box<Sandbox>>>> = const { Cell::new(None) };
}

struct Sandbox {
    seed: u64,
    /// The `Instant` of simulated time zero.
    origin: Option<Instant>,
    /// Each node's latest clock reading. Within a step its tasks run ahead of its threads, which must not see less.
    latest_ns: [u64; NODES],
    /// Each node has its own sequence, so that removing a fault on one does not reshuffle the others.
    random_words: [u64; NODES],
    polling: Polling,
    allows_escapes: bool,
    escape: Option<String>,
}

/// Advances libc's clocks for code that polls them, which would otherwise spin forever. Simulated time cannot pass in
/// the middle of a poll, so from then on those clocks are ahead of tokio's.
#[derive(Default)]
struct Polling {
    /// The simulated time of the latest reading, how often it was read, and how far the clocks have advanced during it.
    at: Duration,
    readings: u64,
    advanced: Duration,
    ahead: Duration,
}

impl Polling {
    /// Counts a reading at the simulated time `now`.
    fn count(&mut self, now: Duration) {
        if now != self.at {
            *self = Polling { at: now, ahead: self.ahead, ..Polling::default() };
        }
        self.readings += 1;
        if self.is_active() {
            // The steps grow slowly, so that timestamps in a loop stay close together but a long wait still ends.
            let step = (Duration::from_micros(1) + self.advanced / 65_536).min(Duration::from_secs(1));
            self.advanced += step;
            self.ahead += step;
        }
    }

    fn is_active(&self) -> bool {
        self.readings > READINGS_BEFORE_POLLING
    }
}

/// A way out of the simulation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Escape {
    File,
    Lookup,
    Entropy,
    Network,
    Signal,
    Thread,
    Sleep,
    Process,
}

impl Escape {
    fn remedy(self) -> &'static str {
        match self {
            Escape::File => "Use aidb_sim::fs in a task, and aidb_sim::fs::blocking inside aidb_sim::spawn_blocking",
            Escape::Lookup => "Use aidb_sim::fs, whose `try_exists` and `metadata` also replace the methods of Path",
            Escape::Entropy => "Use the rand or getrandom crate",
            Escape::Network => "Replace tokio::net and std::net with aidb_sim::net",
            Escape::Signal => "Replace tokio::signal with aidb_sim::signal",
            Escape::Thread => {
                "Replace tokio::fs with aidb_sim::fs, and threads with aidb_sim::spawn_blocking or env.spawn"
            }
            Escape::Sleep => "Use tokio::time::sleep in a task, and env.sleep in a thread",
            Escape::Process => "Replace the program with a simulated host",
        }
    }
}

/// Sandboxes the calling thread.
pub(super) fn enter(world: &WorldConfig, allows_escapes: bool) {
    let sandbox = Sandbox {
        seed: world.seed,
        origin: None,
        latest_ns: [0; NODES],
        random_words: [0; NODES],
        polling: Polling::default(),
        allows_escapes,
        escape: None,
    };
    SANDBOX.set(Some(ManuallyDrop::new(Box::new(sandbox))));
    let origin = Instant::now();
    with_sandbox(|sandbox| sandbox.origin = Some(origin));
}

/// Ends the sandbox, and returns the first escape that it allowed.
pub(super) fn leave() -> Option<String> {
    ManuallyDrop::into_inner(SANDBOX.take()?).escape
}

/// Ends the sandbox without calling the allocator, for a signal handler.
pub(super) fn abandon() {
    SANDBOX.set(None);
}

pub(super) fn is_active() -> bool {
    with_sandbox(|_| ()).is_some()
}

/// Returns whether the calling thread must not learn how many cores the machine has.
pub(super) fn hides_cores() -> bool {
    with_sandbox(|_| ()).is_some()
}

fn with_sandbox<R>(access: impl FnOnce(&mut Sandbox) -> R) -> Option<R> {
    let mut sandbox = SANDBOX.take()?;
    let result = access(&mut sandbox);
    SANDBOX.set(Some(sandbox));
    Some(result)
}

fn polled_node() -> Option<u8> {
    world::current()?.tasks.node()
}

fn fiber_node(core: &Core) -> u8 {
    core.current.map_or(0, |fiber| core.threads[fiber as usize].node)
}

fn current_node(core: &Core) -> u8 {
    polled_node().unwrap_or_else(|| fiber_node(core))
}

/// Names the host or client whose code is running.
pub(super) fn culprit(core: &Core) -> &str {
    let index = usize::from(current_node(core)).checked_sub(1);
    index.and_then(|index| core.names.get(index)).map_or("the program", String::as_str)
}

/// Reads the calling node's wall clock or monotonic clock. Returns `None` outside a sandbox.
pub(super) fn time(is_wall: bool) -> Option<Duration> {
    with_sandbox(|sandbox| {
        let world = world::current();
        let pinned = world.as_deref().and_then(|world| Some(pinned_clock(world)? - sandbox.origin?));
        if !is_wall && let Some(pinned) = pinned {
            return pinned;
        }
        if !is_wall
            && let Some(world) = &world
            && is_tokio_itself(world)
        {
            return Duration::ZERO;
        }
        let core = world.as_ref().and_then(|world| world.core.try_borrow_mut().ok());
        let (Some(world), Some(mut core)) = (&world, core) else {
            let start = Duration::from_micros(if is_wall { wall_start_us(sandbox.seed) } else { 0 });
            let latest = Duration::from_nanos(sandbox.latest_ns.into_iter().max().unwrap_or(0));
            return start + latest + sandbox.count_reading(latest);
        };

        // A task must agree with its tokio timers, which also fire in the middle of a step.
        let (node, reading_ns) = match (polled_node(), sandbox.origin) {
            (Some(node), Some(origin)) => {
                (node, pinned.unwrap_or_else(|| tokio::time::Instant::now().into_std() - origin).as_nanos() as u64)
            }
            _ => (fiber_node(&core), core.now_ns),
        };
        let latest_ns = &mut sandbox.latest_ns[usize::from(node)];
        *latest_ns = reading_ns.max(*latest_ns);

        let latest = Duration::from_nanos(*latest_ns);
        let monotonic = latest + sandbox.count_reading(latest);
        if !is_wall {
            return monotonic;
        }

        if !sandbox.polling.is_active()
            && is_live_program(world, &core, node)
            && let Some(micros) = core.faults.system_time_jump(node)
        {
            core.jump_wall_clock(node, micros);
        }
        (monotonic + Duration::from_micros(core.wall_us(node)))
            .saturating_sub(Duration::from_micros(core.now_ns / 1000))
    })
}

impl Sandbox {
    /// Counts a clock reading at the simulated time `now`, and returns how far polling has put the clocks ahead.
    fn count_reading(&mut self, now: Duration) -> Duration {
        self.polling.count(now);
        self.polling.ahead
    }
}

/// Returns whether the caller is the program under test, as opposed to a client, the driver or a killed process.
fn is_live_program(world: &World, core: &Core, node: u8) -> bool {
    let is_dead = world.running().is_none() || world.killing() || world.tasks.mode.get() == TaskMode::Dropping;
    let is_driver = node == 0 && core.faults.is_service;
    !is_dead && !is_driver && !is_client(node)
}

fn pinned_clock(world: &World) -> Option<Instant> {
    let clocks = world.tasks.pinned_clocks.try_borrow().ok()?;
    clocks.iter().find(|(node, _)| Some(*node) == world.tasks.node()).map(|(_, reading)| *reading)
}

/// Returns whether a runtime is reading the clock outside its tasks. It does so constantly for its metrics, and once to
/// start its own clock, which the driver then advances from zero to the present.
fn is_tokio_itself(world: &World) -> bool {
    matches!(world.tasks.mode.get(), TaskMode::Polling)
        && tokio::task::try_id().is_none()
        && matches!(world.core.try_borrow(), Ok(core) if core.faults.is_service)
}

/// Returns the calling node's next random bytes, or `None` outside a sandbox.
pub(super) fn entropy(length: usize) -> Option<Vec<u8>> {
    with_sandbox(|sandbox| {
        let node = world::current().and_then(|world| Some(current_node(&*world.core.try_borrow().ok()?))).unwrap_or(0);
        let words = &mut sandbox.random_words[usize::from(node)];
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            *words += 1;
            bytes.extend(roll(sandbox.seed, "entropy", *words << 8 | u64::from(node)).to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    })
}

pub(super) fn is_on_simulated_disk(path: &Path) -> bool {
    let Some(world) = world::current() else { return false };
    let Ok(core) = world.core.try_borrow() else { return false };
    let disk = world.disks[usize::from(current_node(&core))].try_borrow();
    path.file_name().is_some() && disk.is_ok_and(|disk| disk.find(path).is_ok())
}

/// Makes a test that is not hermetic warn if its program is about to change a real file.
pub(super) fn note_real_file() {
    if let Some(world) = world::try_current()
        && let Ok(mut core) = world.core.try_borrow_mut()
        && core.faults.is_application_test
        && is_live_program(&world, &core, current_node(&core))
    {
        core.coverage_points.insert(REAL_FILES);
    }
}

/// Reports an escape if simulated code is running, and returns whether the call must fail. `what` is a past-tense verb
/// phrase.
pub(super) fn refuses(escape: Escape, what: &dyn Fn() -> String) -> bool {
    let refuses = with_sandbox(|sandbox| {
        let Some(world) = world::current().filter(|world| world.running().is_some()) else { return false };
        // A client never crashes, so no fault could affect its files.
        if escape == Escape::File && polled_node().is_some_and(is_client) {
            return false;
        }
        if sandbox.allows_escapes {
            sandbox.escape.get_or_insert_with(what);
            return false;
        }

        let Ok(core) = world.core.try_borrow() else { return false };
        let message = format!(
            "{} {}, outside the simulation{}\n  {}. To accept this, call `allow_escapes`.",
            culprit(&core),
            what(),
            call_sites::here(&core),
            escape.remedy()
        );
        drop(core);
        world.violate("escape", message);
        // The caller might retry forever. Only a replay under a debugger gets past this line.
        death::report(Cause::Violation);
        true
    });
    refuses == Some(true)
}
