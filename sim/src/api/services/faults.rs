//! The default fault mix of a service test, and the placement of its faults.
//!
//! The length of a workload is unknown, so it is divided into periods that grow geometrically, each with a small fault
//! budget. Faults then reach every part of it, but remain few enough to shrink. They follow steps in which a host is
//! busy, because that is when they can interrupt something.

use super::state::{self, Node, State};
use crate::base::chooser::Salted;
use crate::fault::service::{Counter, ServiceFault};
use crate::runtime::world::{Caller, World, caller};
use crate::{FaultConfig, Rate, host, roll};

/// The minimum length of the first period, in busy steps and in time.
const FIRST_PERIOD_STEPS: u64 = 80;
const FIRST_PERIOD_NS: u64 = 4_000_000_000;
const HOST_FAULTS_PER_PERIOD: u32 = 2;
/// One seed in this many has faults of the full length, however short its workload is.
const UNBOUNDED_ONE_IN: u64 = 6;

impl FaultConfig {
    /// The default faults of [`Test::services`](crate::Test::services): a random subset of crashes, power losses, disk
    /// errors and stalls, full disks, wall clock jumps, delayed or lost messages, partitions and pauses.
    ///
    /// In a service test, `frame_late` also enables split reads, `frame_lost` connection resets, `write_fail` short
    /// writes, and `crash` `SIGTERM`.
    /// `pause_ns_max` limits the long pauses, partitions and downtime of a hermetic test, and 0 disables them.
    /// `crashes_max` is renewed as the workload goes on, unless you change any field.
    ///
    /// The rates suit a test of a few dozen requests. Synced data is never corrupted.
    pub fn survivable_by_services(seed: u64) -> FaultConfig {
        let mut random = Salted::new(seed ^ 0x7365_7276_6963_6573);
        let mut pick = |choices: [u32; 4]| choices[random.below(4) as usize];
        FaultConfig {
            crash: Rate::one_in(pick([0, 30, 60, 200])),
            crashes_max: pick([1, 2, 4, 6]).into(),
            crash_power_percent: 70,
            outage_percent: 10,
            sync_fail: Rate::one_in(pick([0, 0, 0, 80])),
            write_fail: Rate::one_in(pick([0, 0, 0, 150])),
            no_space: Rate::one_in(pick([0, 0, 0, 150])),
            no_space_ios_max: 10,
            copy_on_write: pick([0, 0, 1, 1]) == 1,
            read_error: Rate::one_in(pick([0, 0, 0, 300])),
            stall: Rate::one_in(pick([0, 0, 60, 300])),
            stall_ns_max: pick([20_000_000, 300_000_000, 1_000_000_000, 2_000_000_000]).into(),
            latency_ns_max: pick([0, 0, 50_000, 2_000_000]).into(),
            wall_step: Rate::one_in(pick([0, 0, 0, 50])),
            wall_step_us_max: 10_000_000,
            frame_latency_ns_max: pick([0, 0, 8_000_000, 15_000_000]).into(),
            frame_lost: Rate::one_in(pick([0, 0, 0, 50])),
            frame_late: Rate::one_in(pick([0, 0, 20, 100])),
            frame_late_ns_max: pick([20_000_000, 100_000_000, 500_000_000, 2_000_000_000]).into(),
            cut: Rate::one_in(pick([0, 0, 3, 8])),
            cut_seconds_max: pick([1, 1, 2, 3]).into(),
            slow: Rate::one_in(pick([0, 0, 0, 6])),
            pause_ns_max: 120_000_000_000,
            ..FaultConfig::default()
        }
    }
}

/// Decides when a seeded run injects faults. An explicit plan overrides all of its decisions.
pub(super) struct Planner {
    seed: u64,
    config: FaultConfig,
    /// Whether `crashes_max` applies to each period, because the test has not chosen it.
    is_default_mix: bool,
    /// Only a hermetic run can freeze every task and wait cheaply.
    has_long_faults: bool,
    busy_steps: u64,
    /// The current period ends at this number of busy steps, or at this time.
    period_end: (u64, u64),
    host_faults_left: u32,
    /// When all long faults so far are over, and how much time they cover.
    pub(super) long_faults_end_ns: u64,
    long_faults_ns: u64,
}

impl Planner {
    pub(super) fn new(world: &World, has_long_faults: bool) -> Planner {
        let seed = world.seed();
        let config = world.core.borrow().faults.config.clone();
        // Each seed has different periods, so that together they cover the workload evenly.
        let stretch = |length: u64| length + roll(seed, "period", length) % length;
        Planner {
            seed,
            is_default_mix: config == FaultConfig::survivable_by_services(seed),
            config,
            has_long_faults,
            busy_steps: 0,
            period_end: (stretch(FIRST_PERIOD_STEPS), stretch(FIRST_PERIOD_NS)),
            host_faults_left: HOST_FAULTS_PER_PERIOD,
            long_faults_end_ns: 0,
            long_faults_ns: 0,
        }
    }

    fn random(&self, site: &str, node: u8, index: u64) -> Salted {
        Salted::new(roll(self.seed, site, index << 8 | u64::from(node)))
    }

    /// Returns whether to hold faults back while a host is starting. Opening a store takes more disk operations than a
    /// small workload does, and would otherwise attract most of the crashes.
    pub(super) fn spares_start(&self, starts: u64) -> bool {
        self.config.pause_ns_max > 0 && self.random("spared start", 0, starts).below(4) != 0
    }

    /// Counts a busy step of a host, and returns the fault that follows it.
    pub(super) fn after_busy_step(&mut self, node: u8, host: &mut Node) -> Option<ServiceFault> {
        self.busy_steps += 1;
        host.busy_steps += 1;
        self.renew_budgets();

        let mut random = self.random("host fault", node, host.busy_steps);
        let rate = Rate::one_in([12, 30, 100, 300][self.random("host fault rate", 0, 0).below(4) as usize]);
        let is_due = self.host_faults_left > 0 && rate.hits(random.bits());
        let generated = if is_due { self.host_fault(&mut random, host) } else { None };
        self.host_faults_left -= u32::from(generated.is_some());
        self.note_length(fire(node, (Counter::BusySteps, host.busy_steps), generated))
    }

    /// Picks a fault, provided that the configuration enables its closest relative.
    fn host_fault(&self, random: &mut Salted, host: &Node) -> Option<ServiceFault> {
        let FaultConfig { crash, cut, frame_late, frame_lost, stall, .. } = self.config;
        match random.below(5) {
            0 | 1 if [cut, frame_late, stall] != [Rate(0); 3] => Some(ServiceFault::Pause { ns: self.length(random)? }),
            2 if cut != Rate(0) => Some(ServiceFault::Isolate { ns: self.length(random)? }),
            3 if frame_lost != Rate(0) => Some(ServiceFault::ResetConnections),
            3 | 4 if crash != Rate(0) && host.stop_signal.is_some() => Some(ServiceFault::Terminate),
            _ => None,
        }
    }

    /// Returns how much longer than usual a host stays down after a random crash.
    pub(super) fn downtime_ns(&mut self, node: u8, starts: u64) -> u64 {
        let mut random = self.random("downtime", node, starts);
        let length = if random.below(4) == 0 { self.length(&mut random) } else { None };
        match self.note_length(fire(node, (Counter::Starts, starts), length.map(|ns| ServiceFault::Downtime { ns }))) {
            Some(ServiceFault::Downtime { ns }) => ns,
            _ => 0,
        }
    }

    /// Picks the length of a long fault, such that each doubling is equally likely.
    ///
    /// Waiting is expensive if a task polls, so most seeds keep faults in proportion to the workload so far.
    fn length(&self, random: &mut Salted) -> Option<u64> {
        let is_unbounded = self.random("long faults", 0, 0).below(UNBOUNDED_ONE_IN) == 0;
        let ns_max = if is_unbounded { u64::MAX } else { 8 * self.workload_ns() + 200_000_000 };
        let ns = ns_max.min(self.config.pause_ns_max) >> (1 + random.below(5));
        (self.has_long_faults && ns > 0).then(|| ns + random.below(ns))
    }

    /// Returns the time so far, excluding long faults.
    fn workload_ns(&self) -> u64 {
        state::now_ns().max(self.long_faults_end_ns) - self.long_faults_ns
    }

    fn note_length(&mut self, fault: Option<ServiceFault>) -> Option<ServiceFault> {
        if let ServiceFault::Pause { ns } | ServiceFault::Isolate { ns } | ServiceFault::Downtime { ns } = fault? {
            let start_ns = state::now_ns().max(self.long_faults_end_ns);
            self.long_faults_end_ns = start_ns.max(state::now_ns().saturating_add(ns));
            self.long_faults_ns += self.long_faults_end_ns - start_ns;
        }
        fault
    }

    fn renew_budgets(&mut self) {
        let (end_steps, end_ns) = self.period_end;
        let workload_ns = self.workload_ns();
        if self.busy_steps < end_steps && workload_ns < end_ns {
            return;
        }

        self.period_end = (end_steps.max(self.busy_steps * 3 / 2), end_ns.max(workload_ns / 2 * 3));
        self.host_faults_left = HOST_FAULTS_PER_PERIOD;
        if self.is_default_mix {
            let world = host::world();
            let faults = &mut world.core.borrow_mut().faults;
            faults.config.crashes_max = faults.crashes + self.config.crashes_max.div_ceil(2);
        }
    }
}

/// Counts a TCP read by the calling task, and returns a salt if it should be split.
pub(super) fn split_read(state: &mut State) -> Option<u64> {
    let node = state.current_node()?;
    state.node(node).reads += 1;
    let reads = state.node(node).reads;

    let mut random = Salted::new(roll(state.seed, "split read", reads << 8 | u64::from(node)));
    let rate = Rate(host::world().core.borrow().faults.config.frame_late.0.saturating_mul(3));
    let generated = rate.hits(random.bits()).then(|| ServiceFault::SplitRead { salt: random.bits() });
    let ServiceFault::SplitRead { salt } = fire(node, (Counter::Reads, reads), generated)? else { return None };
    Some(salt)
}

fn fire(node: u8, position: (Counter, u64), generated: Option<ServiceFault>) -> Option<ServiceFault> {
    let world = host::world();
    let mut core = world.core.borrow_mut();
    let fault = core.faults.service_fault(node, position, generated);
    core.trace_faults();
    fault
}

/// Counts a write by the calling task or thread, and returns how many of its `length` bytes are accepted.
pub(crate) fn accepted_bytes(counter: Counter, length: usize) -> usize {
    let (Caller::Fiber(world, _) | Caller::Task(world)) = caller() else { return length };
    let node = host::process(&world).node;
    let mut core = world.core.borrow_mut();
    let accepted = core.faults.accepted_bytes(node, counter, length);
    core.trace_faults();
    accepted
}
