//! [`run`] executes one simulation, and [`Harness`] lets the test body control it.

use crate::Simulated;
use crate::base::chooser::{Stream, roll};
use crate::base::trace::{Event, mix};
use crate::fault::{At, FaultEvent, Loss};
use crate::runtime::config::{Damage, Outcome, Violation, WorldConfig};
use crate::runtime::disk::{DiskState, FileContent};
use crate::runtime::fiber::install_panic_hook;
use crate::runtime::sanitizer::SanitizerGuard;
use crate::runtime::scheduler::{NODES_MAX, Process};
use crate::runtime::world::{self, World};
use aidb_env::Env;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// How an incarnation (one execution of the process) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The main thread returned and all other threads exited.
    Finished,
    /// A fault killed the process.
    Crashed {
        /// True for a power loss, false for a process crash.
        power: bool,
    },
    /// A violation ended the run, and the body should return.
    Violated,
}

/// Controls a run from the test body: starts the process, observes crashes and restarts it.
///
/// The body runs outside any fiber, so the values it owns, such as an `Rc<RefCell<Oracle>>`, survive process crashes.
/// Clones can be moved into the process's fibers, and are dropped when those fibers are killed.
pub struct Harness {
    world: Rc<World>,
    leak_check: bool,
    state: u64,
}

impl Harness {
    /// Starts the process with `main` as its main thread and runs it until it ends.
    ///
    /// Each subsequent call is a restart, and applies at-rest corruption first. Returns [`Exit::Violated`] immediately
    /// if the run already has a violation.
    pub fn run_process(&mut self, main: impl FnOnce(Env) + 'static) -> Exit {
        if self.violated() {
            return Exit::Violated;
        }
        if self.incarnations() > 0 {
            self.world.damage_at_rest();
        }

        let env = self.world.begin(0);
        let incarnation = env.incarnation();
        let main = self.world.spawn(0, "main".to_owned(), Box::new(move || main(env)));
        let exit = self.world.run_fibers(main, self.leak_check);
        self.world.kill_fibers(|_| true);
        let event = match exit {
            Exit::Finished => Event::Finish,
            Exit::Crashed { .. } | Exit::Violated => Event::Crash,
        };
        let power = matches!(exit, Exit::Crashed { power: true });
        self.world.core.borrow_mut().event(event, incarnation, u64::from(power));
        if let Some(loss) = self.world.take_crash().and_then(|crash| crash.loss) {
            self.world.lose_power(0, loss);
        }
        if self.violated() { Exit::Violated } else { exit }
    }

    /// Simulates a power loss while no process is running. `loss` determines which unsynced data survives.
    pub fn power_loss(&mut self, loss: Loss) {
        self.world.lose_power(0, loss);
    }

    /// Returns a power-loss outcome, as a pure function of the seed and `index`.
    pub fn loss(&self, index: u64) -> Loss {
        self.world.core.borrow().faults.loss(roll(self.world.seed(), "loss", index))
    }

    /// Returns how many times the process has been started.
    pub fn incarnations(&self) -> u64 {
        self.world.core.borrow().incarnations
    }

    /// Enables or disables crashes, for example before a final verification pass.
    pub fn set_crashes(&mut self, on: bool) {
        self.world.core.borrow_mut().faults.crashes_on = on;
    }

    /// Enables or disables all faults in the plan. Disk latency and capacity limits still apply.
    pub fn set_faults(&mut self, on: bool) {
        self.world.core.borrow_mut().faults.faults_on = on;
    }

    /// Returns an environment for the test body. Its disk operations are not counted and are never hit by faults.
    pub fn env(&self) -> Env {
        Process { node: 0, incarnation: self.incarnations() }.env()
    }

    /// Returns every file with its visible and durable contents.
    pub fn files(&self) -> Vec<FileContent> {
        self.world.disks[0].borrow().files()
    }

    /// Returns a number below `n` for the workload.
    pub fn below(&mut self, n: u64) -> u64 {
        self.world.core.borrow_mut().chooser.below(Stream::Workload, n)
    }

    /// Returns 64 random bits for the workload.
    pub fn bits(&mut self) -> u64 {
        self.world.core.borrow_mut().chooser.bits(Stream::Workload)
    }

    /// Reports a violation found by a checker. Only the first violation in a run is kept.
    pub fn violation(&mut self, kind: &str, message: impl Into<String>) {
        self.world.violate(kind, message.into());
    }

    /// Returns whether a violation has occurred.
    pub fn violated(&self) -> bool {
        self.world.violation.borrow().is_some()
    }

    /// Returns the faults that had an effect so far.
    pub fn fired(&self) -> Vec<FaultEvent> {
        self.world.core.borrow().faults.fired.clone()
    }

    /// Returns the byte ranges corrupted at rest so far.
    pub fn damage(&self) -> Vec<Damage> {
        self.world.disks[0].borrow().damage.clone()
    }

    /// Returns the number of mutating disk operations so far.
    pub fn mutating_ios(&self) -> u64 {
        self.world.core.borrow().faults.ios
    }

    /// Returns the number of disk operations of any kind so far.
    pub fn disk_ops(&self) -> u64 {
        self.world.core.borrow().faults.ops
    }

    /// Returns a copy of the disk.
    pub(crate) fn copy_disk(&self) -> DiskState {
        self.world.disks[0].borrow().clone()
    }

    /// Replaces the disk. No process may be running.
    pub(crate) fn replace_disk(&mut self, disk: DiskState) {
        *self.world.disks[0].borrow_mut() = disk;
    }

    /// Adds an annotation to the trace.
    pub(crate) fn annotate(&self, text: impl FnOnce() -> String) {
        self.world.core.borrow_mut().annotate(Event::Told, text);
    }

    /// Tightens the step limit, in case the program loops forever on a disk state that it does not expect.
    pub(crate) fn bound_steps(&mut self) {
        self.world.core.borrow_mut().bound_steps();
    }

    /// Returns the number of recorded events.
    pub(crate) fn traced(&self) -> usize {
        self.world.core.borrow().trace.events.len()
    }

    /// Discards the events recorded since `traced`, and any violation, after a speculative check.
    pub(crate) fn forget(&mut self, traced: usize) {
        self.cut_trace(traced..usize::MAX);
        self.world.violation.borrow_mut().take();
    }

    /// Removes the events in `range` from the trace.
    pub(crate) fn cut_trace(&mut self, range: Range<usize>) {
        let events = &mut self.world.core.borrow_mut().trace.events;
        events.drain(range.start..range.end.min(events.len()));
    }

    /// Adds an explanation to the violation.
    pub(crate) fn explain(&mut self, text: &str) {
        if let Some(violation) = self.world.violation.borrow_mut().as_mut() {
            violation.message.push_str(text);
        }
    }

    /// Mixes a hash of the workload's final state into [`Outcome::state_hash`].
    pub fn mix_state(&mut self, hash: u64) {
        self.state = mix(self.state, hash);
    }

    /// Records an event from the test body in the run's hash and trace.
    pub fn note(&mut self, value: u64, text: impl FnOnce() -> String) {
        self.world.core.borrow_mut().event_named(Event::Note, value, 0, text);
    }
}

/// Runs `body` in a new world on this OS thread, and returns the outcome.
///
/// # Panics
/// Panics if this OS thread is already running a simulation. A panic in `body` is caught and reported as
/// [`Violation::BODY`].
pub fn run(config: &WorldConfig, body: impl FnOnce(&mut Harness)) -> Outcome {
    run_named(config, Vec::new(), body)
}

/// Like [`run`], in a world that has a node for each of `names`.
pub(crate) fn run_named(config: &WorldConfig, names: Vec<String>, body: impl FnOnce(&mut Harness)) -> Outcome {
    let _sanitizer = SanitizerGuard::begin();
    install_panic_hook();
    crate::runtime::hooks::install();
    let world = Rc::new(World::new(config, names.len().max(NODES_MAX)));
    world.core.borrow_mut().names = names;
    let guard = world::enter(&world);
    if world.core.borrow().faults.keeps_history() {
        world.disks[0].borrow_mut().keep_history();
    }

    let mut harness = Harness { world: Rc::clone(&world), leak_check: config.leak_check, state: 0 };
    if catch_unwind(AssertUnwindSafe(|| body(&mut harness))).is_err() {
        let message = world::take_body_panic().unwrap_or_else(|| "a panic without a message".to_owned());
        world.violate(Violation::BODY, message);
    }

    let (main_disk, node_disks) = world.disks.split_first().expect("a world has a disk");
    let mut state_hash = mix(mix(harness.state, main_disk.borrow().state_hash()), world.archive.borrow().state_hash());
    for disk in node_disks.iter().filter(|disk| disk.borrow().is_used()) {
        state_hash = mix(state_hash, disk.borrow().state_hash());
    }

    let violation = world.violation.borrow_mut().take();
    let mut core = world.core.borrow_mut();
    let outcome = Outcome {
        hash: core.trace.hash,
        state_hash,
        events: core.trace.count,
        steps: core.points,
        sim_ns: core.now_ns,
        mutating_ios: core.faults.ios,
        disk_ops: core.faults.ops,
        incarnations: core.incarnations,
        crashes: core.faults.crashes,
        violation,
        marks: core
            .coverage_points
            .iter()
            .map(|point| (*point).to_owned())
            .chain(core.probes.coverage_points())
            .collect(),
        fired: std::mem::take(&mut core.faults.fired),
        damage: std::mem::take(&mut main_disk.borrow_mut().damage),
        switches: std::mem::take(&mut core.switches),
        draws: core.chooser.take_recorded(),
        trace: std::mem::take(&mut core.trace.events),
    };

    drop(core);
    drop(guard);
    outcome
}

impl World {
    fn damage_at_rest(&self) {
        let mut core = self.core.borrow_mut();
        let restart = core.faults.restarts;
        core.faults.restarts += 1;
        core.event(Event::Restart, restart, 0);
        for fault in core.faults.at_rest(restart) {
            if self.disks[0].borrow_mut().damage_at_rest(fault) {
                core.faults.fire(At::Restart(restart), fault);
                core.trace_faults();
            }
        }
    }

    pub(crate) fn lose_power(&self, node: u8, loss: Loss) {
        let survived = self.disks[usize::from(node)].borrow_mut().lose_power(loss);
        self.core.borrow_mut().event(Event::Crash, survived, 2);
    }
}
