//! Test campaigns: seed swarms, fault enumeration, determinism checks and planted-bug searches.
//!
//! Runs share no state, so they execute in parallel with one world per OS thread. Unless a time limit cuts it short, a
//! campaign's result depends only on its seeds and not on the thread count.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "drives worlds from the outside")]

pub(crate) mod enumerator;
mod raft_protocol;

use crate::case::Case;
use crate::profile::{Profile, Run};
use crate::shrink::finished;
use aidb_sim::{Fault, FaultConfig, FaultEvent, LossMode, Outcome};
use enumerator::{EnumReport, EnumStage, Enumerator};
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

impl Campaign {
    fn is_over(&self, totals: &Totals) -> bool {
        self.time_max.is_some_and(|max| totals.took > max) || totals.failures.len() >= self.failures_max.max(1)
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
        for point in marks {
            *self.marks.entry(point.clone()).or_default() += 1;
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
        Fault::LostFile { .. } => "lost file",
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

/// Adds `run_one(i)` to `totals` for each `i` in `0..total`, calling `progress` about twice a second.
fn run_all(
    campaign: &Campaign,
    total: u64,
    run_one: &(dyn Fn(u64) -> (Case, Run) + Sync),
    totals: &mut Totals,
    progress: &mut dyn FnMut(Progress),
) {
    let start = Instant::now();
    let took_before = totals.took;
    let elapsed = || took_before + start.elapsed();
    let runs_end = totals.runs.saturating_add(total);
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(campaign.is_over(totals));
    let totals = Mutex::new(totals);
    let locked = || totals.lock().expect("lock poisoned");
    let work = || {
        while !stop.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= total {
                break;
            }
            let (case, run) = run_one(number);
            let mut totals = locked();
            totals.add(&case, &run);
            totals.took = elapsed();
            stop.fetch_or(campaign.is_over(&totals), Ordering::Relaxed);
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
                progress(Progress { done, of: runs_end, failures, elapsed: elapsed() });
            }
        }

        for worker in workers {
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });

    let mut totals = locked();
    totals.failures.sort_by_key(|case| case.world.seed);
    totals.took = elapsed();
}

/// Runs each seed once.
pub fn swarm(campaign: &Campaign, profile: Profile, seeds: Range<u64>, progress: &mut dyn FnMut(Progress)) -> Totals {
    let run_one = |number| {
        let case = profile.case(seeds.start + number, &campaign.planted);
        let run = case.run();
        (case, run)
    };
    let mut totals = Totals::default();
    run_all(campaign, seeds.end.saturating_sub(seeds.start), &run_one, &mut totals, progress);
    totals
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
    let mut line = format!("cargo sim run --seed {} --profile {}", case.world.seed, case.profile);
    for planted in &case.world.planted {
        line.push_str(" --planted ");
        line.push_str(planted);
    }
    line
}

/// The results of [`enumerate`]. The run counts include any that [`Campaign::part`] skipped, and `single` and
/// `failing` also include those that were skipped as redundant. [`Totals::runs`] counts the executed ones.
#[derive(Clone, Debug, Default)]
pub struct Enumeration {
    /// Number of mutating disk operations in the fault-free run.
    pub ios: u64,
    /// Runs with one crash.
    pub single: u64,
    /// Runs with a second fault during or after the recovery from the first.
    pub double: u64,
    /// Runs in which one operation fails instead: a failed sync, a failed write, or a full disk.
    pub failing: u64,
    /// Totals across all runs.
    pub totals: Totals,
}

/// Injects every kind of crash before and after each mutating disk operation in the workload of `seed`, and fails each
/// operation in turn. Then follows up to `double` faults that meet unsynced changes with a second fault, at each distinct
/// state during and after their recovery.
pub fn enumerate(
    campaign: &Campaign,
    profile: Profile,
    seed: u64,
    double: u64,
    progress: &mut dyn FnMut(Progress),
) -> Enumeration {
    /// A process crash and five kinds of power loss, before and after the operation.
    const CRASHES_PER_IO: u64 = 12;
    const ERRORS_PER_IO: u64 = 3;

    let mut case = profile.case(seed, &campaign.planted);
    case.world.faults = FaultConfig { grows_in_order: case.world.faults.grows_in_order, ..FaultConfig::default() };
    let stages: &[EnumStage] =
        if double == 0 { &[EnumStage::Singles] } else { &[EnumStage::Singles, EnumStage::Pairs] };
    let mut enumerator = Enumerator {
        campaign,
        stages,
        first_faults_max: double,
        per_class: 1,
        progress,
        report: EnumReport::default(),
    };
    enumerator.enumerate(&case);

    let EnumReport { ios, singles, pairs, totals, .. } = enumerator.report;
    let covered = if singles.planned == 0 { 0 } else { ios };
    Enumeration {
        ios,
        single: covered * CRASHES_PER_IO,
        double: pairs.planned,
        failing: covered * ERRORS_PER_IO,
        totals,
    }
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
    let outcome = profile.case(seed, &BTreeSet::new()).run().outcome;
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
        let run = case.run();
        if run.outcome.violation.is_some() {
            return Mutant { name, what, seeds: seed + 1, found: Some(finished(&case, &run)) };
        }
    }
    Mutant { name, what, seeds: seeds_max, found: None }
}
