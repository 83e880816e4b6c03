//! Test campaigns: seed swarms, exhaustive crash injection, determinism checks and planted-bug searches.
//!
//! Runs share no state, so they execute in parallel with one world per OS thread. Unless a time limit cuts it short, a
//! campaign's result depends only on its seeds and not on the thread count.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "drives worlds from the outside")]

use crate::case::Case;
use crate::profile::{Profile, Run};
use crate::shrink::finished;
use crate::{At, Fault, FaultEvent, FaultPlan, Loss, LossMode, Outcome};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Campaign settings.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The number of simulations to run in parallel.
    pub jobs: usize,
    /// The time limit.
    pub time_max: Option<Duration>,
    /// The planted bugs to enable.
    pub planted: BTreeSet<String>,
    /// The campaign ends after this many failures.
    pub failures_max: usize,
    /// Limits [`enumerate`] to an evenly spread sample of this many runs. `None` executes every run.
    pub part: Option<u64>,
}

impl Default for Campaign {
    fn default() -> Campaign {
        let jobs = std::thread::available_parallelism().map_or(1, usize::from);
        Campaign { jobs, time_max: None, planted: BTreeSet::new(), failures_max: 1, part: None }
    }
}

/// The results of a campaign.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of completed runs.
    pub runs: u64,
    /// Runs in which the process crashed or lost power at least once.
    pub crash_runs: u64,
    /// Total number of crashes.
    pub crashes: u64,
    /// Process starts.
    pub incarnations: u64,
    /// Recoveries checked by the oracle.
    pub recoveries: u64,
    /// Client operations.
    pub operations: u64,
    /// Runs that ended early because corruption was detected.
    pub unavailable: u64,
    /// Simulated time, in nanoseconds.
    pub sim_ns: u64,
    /// Total number of trace events.
    pub events: u64,
    /// Number of runs that reached each coverage point.
    pub marks: BTreeMap<String, u64>,
    /// Number of runs that hit each kind of fault.
    pub faults: BTreeMap<String, u64>,
    /// The cases that failed, lowest seed first.
    pub failures: Vec<Case>,
    /// Elapsed wall-clock time.
    pub took: Duration,
}

impl Totals {
    fn add(&mut self, case: &Case, run: &Run) {
        let Outcome { crashes, incarnations, sim_ns, events, marks, fired, violation, .. } = &run.outcome;
        self.runs += 1;
        self.crash_runs += u64::from(*crashes > 0);
        self.crashes += crashes;
        self.incarnations += incarnations;
        self.recoveries += run.counts.recoveries;
        self.operations += run.counts.operations;
        self.unavailable += u64::from(run.unavailable);
        self.sim_ns += sim_ns;
        self.events += events;
        for mark in marks {
            *self.marks.entry(mark.clone()).or_default() += 1;
        }

        let kinds: BTreeSet<&'static str> = fired.iter().map(fault_kind).collect();
        for kind in kinds {
            *self.faults.entry(kind.into()).or_default() += 1;
        }

        if violation.is_some() {
            self.failures.push(finished(case, run));
        }
    }
}

/// Returns the name of an event's fault kind.
pub fn fault_kind(event: &FaultEvent) -> &'static str {
    match event.fault {
        Fault::Crash { power: false, .. } => "process crash",
        Fault::Crash { loss, .. } => match loss.mode {
            LossMode::All => "power loss, all",
            LossMode::Nothing => "power loss, nothing",
            LossMode::Prefix => "power loss, prefix",
            LossMode::Sectors => "power loss, sectors",
            LossMode::Garbage => "power loss, garbage",
        },
        Fault::Outage { .. } => "power loss, every node",
        Fault::SyncFail { .. } => "sync fails",
        Fault::WriteFail { .. } => "write fails",
        Fault::NoSpace { .. } => "no space",
        Fault::ReadError { sticky: true } => "read error, sticky",
        Fault::ReadError { .. } => "read error",
        Fault::ReadShort { .. } => "short read",
        Fault::Stall { .. } => "stall",
        Fault::BitRot { .. } => "bit rot",
        Fault::Misdirected { .. } => "misdirected write",
        Fault::LostWrite { .. } => "lost write",
        Fault::WallStep { .. } => "wall clock steps",
        Fault::Behind { .. } => "thread falls behind",
        Fault::FrameLost => "frame lost",
        Fault::FrameTwice { .. } => "frame doubled",
        Fault::FrameLate { .. } => "frame late",
        Fault::Cut { .. } => "nodes apart",
        Fault::Slow { .. } => "slow node",
        Fault::Pause { .. } => "node stands still",
        Fault::Clock { .. } => "clock of a node changes",
        Fault::Left { dead: true, .. } => "majority healed, others dead",
        Fault::Left { .. } => "majority healed, others cut off",
        Fault::RemoteFail => "archive fails",
        Fault::RemoteLost => "archive's answer lost",
        Fault::RemoteLate { .. } => "archive lands late",
        Fault::RemoteConflict { foreign: true, .. } => "archive conflict, another's object",
        Fault::RemoteConflict { .. } => "archive conflict, spurious",
        Fault::RemoteDamaged { .. } => "archive stores damaged",
        Fault::RemoteGone => "archive loses object",
        Fault::RemoteRot { .. } => "archive damages object",
        Fault::RemoteStall { .. } => "archive stalls",
    }
}

/// A progress update from a running campaign.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Number of runs completed so far.
    pub done: u64,
    /// Total number of runs.
    pub of: u64,
    /// Failures so far.
    pub failures: u64,
    /// Elapsed wall-clock time.
    pub elapsed: Duration,
}

/// Runs `make_case(i)` for each `i` in `0..total`, calling `progress` about twice a second.
fn run_all(
    campaign: &Campaign,
    total: u64,
    profile: Profile,
    make_case: &(dyn Fn(u64) -> Case + Sync),
    progress: &mut dyn FnMut(Progress),
) -> Totals {
    let start = Instant::now();
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let locked = || totals.lock().expect("lock poisoned");
    let stop = AtomicBool::new(false);
    let work = || {
        while !stop.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= total {
                break;
            }
            let case = make_case(number);
            let run = profile.run(&case);
            let mut totals = locked();
            totals.add(&case, &run);
            let timed_out = campaign.time_max.is_some_and(|max| start.elapsed() > max);
            stop.fetch_or(timed_out || totals.failures.len() >= campaign.failures_max.max(1), Ordering::Relaxed);
        }
    };

    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..campaign.jobs.max(1)).map(|_| scope.spawn(work)).collect();
        let mut last_progress = Instant::now();
        while !workers.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            std::thread::sleep(Duration::from_millis(if start.elapsed().as_millis() < 500 { 2 } else { 50 }));
            if last_progress.elapsed() > Duration::from_millis(500) {
                last_progress = Instant::now();
                let totals = locked();
                let done = totals.runs;
                let failures = totals.failures.len() as u64;
                drop(totals);
                progress(Progress { done, of: total, failures, elapsed: start.elapsed() });
            }
        }

        for worker in workers {
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });

    let mut totals = std::mem::take(&mut *locked());
    totals.failures.sort_by_key(|case| case.world.seed);
    totals.took = start.elapsed();
    totals
}

/// Runs each seed once.
pub fn swarm(campaign: &Campaign, profile: Profile, seeds: Range<u64>, progress: &mut dyn FnMut(Progress)) -> Totals {
    let make_case = |number| profile.case(seeds.start + number, &campaign.planted);
    run_all(campaign, seeds.end.saturating_sub(seeds.start), profile, &make_case, progress)
}

/// Test helper that runs each seed once and expects it to pass.
///
/// # Panics
/// Panics with the replay command for the first run that ends in a violation.
pub fn check(profile: Profile, seeds: Range<u64>) -> Totals {
    let totals = swarm(&Campaign::default(), profile, seeds, &mut |_| {});
    if let Some(case) = totals.failures.first() {
        let violation = case.violation.as_ref().map(ToString::to_string).unwrap_or_default();
        panic!("seed {}: {violation}\nreplay: {}", case.world.seed, replay_line(case));
    }
    totals
}

/// Returns the command that replays a case's seed.
pub fn replay_line(case: &Case) -> String {
    let mut line =
        format!("{} run --seed {} --profile {}", case.workload.profile().command(), case.world.seed, case.profile);
    for planted in &case.world.planted {
        line.push_str(" --planted ");
        line.push_str(planted);
    }
    line
}

/// The results of [`enumerate`]. The run counts include any that [`Campaign::part`] skipped.
#[derive(Clone, Debug, Default)]
pub struct Enumeration {
    /// Number of mutating disk operations in the fault-free run.
    pub ios: u64,
    /// Runs with one crash.
    pub single: u64,
    /// Runs with a second crash during the recovery from the first.
    pub double: u64,
    /// Runs in which one operation fails instead: a failed sync, a failed write, or a full disk.
    pub failing: u64,
    /// Totals across all runs.
    pub totals: Totals,
}

/// The crashes that are tried before and after each disk operation.
const CRASHES: [Option<LossMode>; 6] = [
    None,
    Some(LossMode::All),
    Some(LossMode::Prefix),
    Some(LossMode::Sectors),
    Some(LossMode::Garbage),
    Some(LossMode::Nothing),
];
/// The second crash is injected within this many disk operations of the first.
const RECOVERY_IOS: u64 = 48;

/// Injects every kind of crash before and after each mutating disk operation in the workload of `seed`. For `double` of
/// these crash points, also injects a second crash at each operation during recovery. Finally, fails each operation in
/// turn.
pub fn enumerate(
    campaign: &Campaign,
    profile: Profile,
    seed: u64,
    double: u64,
    progress: &mut dyn FnMut(Progress),
) -> Enumeration {
    let mut fault_free = profile.case(seed, &campaign.planted);
    fault_free.world.plan = FaultPlan::Explicit(Vec::new());
    let grows_in_order = fault_free.world.faults.grows_in_order;
    fault_free.world.faults = crate::FaultConfig { grows_in_order, ..crate::FaultConfig::default() };
    let baseline = profile.run(&fault_free);
    let ios = baseline.outcome.mutating_ios;
    if baseline.outcome.violation.is_some() {
        let totals = Totals { runs: 1, failures: vec![finished(&fault_free, &baseline)], ..Totals::default() };
        return Enumeration { ios, totals, ..Enumeration::default() };
    }

    let variants = CRASHES.len() as u64 * 2;
    let crash = |io: u64, variant: u64, salt: u64| {
        let after = variant % 2 == 1;
        match CRASHES[(variant / 2) as usize] {
            None => FaultEvent::process_crash(io, after),
            Some(mode) => FaultEvent::power_loss(io, after, Loss { mode, salt: crate::roll(seed, "enum", salt) }),
        }
    };

    let with_faults = |events: Vec<FaultEvent>| {
        let mut case = fault_free.clone();
        case.world.plan = FaultPlan::Explicit(events);
        case
    };
    let single = ios * variants;
    let points = double.min(ios);
    let doubles = points * RECOVERY_IOS * 2;
    let failing = ios * 3;
    let make_case = |number: u64| {
        if number < single {
            return with_faults(vec![crash(number / variants, number % variants, number)]);
        }
        if number >= single + doubles {
            let io = (number - single - doubles) / 3;
            let salt = crate::roll(seed, "enum fail", number);
            let faults = [
                Fault::SyncFail { no_space: salt.is_multiple_of(4), salt },
                Fault::WriteFail { salt },
                Fault::NoSpace { ios: 1 + salt % 8, salt },
            ];
            let fault = faults[(number % 3) as usize];
            return with_faults(vec![FaultEvent { at: At::Io(io), fault }]);
        }

        let number = number - single;
        let point = number / (RECOVERY_IOS * 2);
        let offset = number % (RECOVERY_IOS * 2) / 2;
        let first = point * ios / points.max(1);
        let variants = (
            crate::roll(seed, "enum first", number) % variants,
            crate::roll(seed, "enum second", number / 2) % variants,
        );
        let second = (variants.1 & !1) | (number % 2);
        with_faults(vec![crash(first, variants.0, number), crash(first + 1 + offset, second, number ^ 1 << 40)])
    };

    let all = 0..single + doubles + failing;
    let selected: Vec<u64> = match campaign.part {
        None => all.collect(),
        Some(part) => crate::test_scale::sampled(all, part).collect(),
    };
    let make_case = |at: u64| make_case(selected[at as usize]);
    let totals = run_all(campaign, selected.len() as u64, profile, &make_case, progress);
    Enumeration { ios, single, double: doubles, failing, totals }
}

/// Identifies a run. Two runs with equal fingerprints are considered identical.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The rolling hash over all events.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The hash of the final state.
    pub state: u64,
}

/// Runs `seed` and returns its fingerprint.
pub fn fingerprint(profile: Profile, seed: u64) -> Fingerprint {
    let outcome = profile.run(&profile.case(seed, &BTreeSet::new())).outcome;
    Fingerprint { hash: outcome.hash, events: outcome.events, state: outcome.state_hash }
}

/// The result of searching for one planted bug.
#[derive(Clone, Debug)]
pub struct Mutant {
    /// The name of the bug.
    pub name: &'static str,
    /// A description of what the bug does.
    pub what: &'static str,
    /// How many seeds were run.
    pub seeds: u64,
    /// The first case that failed; `None` if none did.
    pub found: Option<Case>,
}

/// For each planted bug, runs seeds `0..seeds_max` until one fails. Calls `on_result` as each search finishes.
pub fn mutants(
    campaign: &Campaign,
    profile: Profile,
    names: &[String],
    seeds_max: u64,
    on_result: &(dyn Fn(&Mutant) + Sync),
) -> Vec<Mutant> {
    let bugs: Vec<_> = profile
        .planted_bugs()
        .into_iter()
        .filter(|(name, _)| names.is_empty() || names.iter().any(|wanted| wanted == name))
        .collect();
    let results: Mutex<Vec<Mutant>> = Mutex::new(Vec::new());
    let next = AtomicU64::new(0);
    let work = || {
        while let Some((name, what)) = bugs.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            let mutant = find_planted_bug(profile, name, what, seeds_max);
            on_result(&mutant);
            results.lock().expect("lock poisoned").push(mutant);
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..campaign.jobs.max(1) {
            scope.spawn(work);
        }
    });
    let mut results = results.into_inner().expect("no thread panicked");
    results.sort_by_key(|mutant| bugs.iter().position(|(name, _)| *name == mutant.name));
    results
}

fn find_planted_bug(profile: Profile, name: &'static str, what: &'static str, seeds_max: u64) -> Mutant {
    let planted = BTreeSet::from([name.to_owned()]);
    for seed in 0..seeds_max {
        let case = profile.case(seed, &planted);
        let run = profile.run(&case);
        if run.outcome.violation.is_some() {
            return Mutant { name, what, seeds: seed + 1, found: Some(finished(&case, &run)) };
        }
    }
    Mutant { name, what, seeds: seeds_max, found: None }
}
