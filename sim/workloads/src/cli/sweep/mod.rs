//! `sim sweep`: runs new seeds until the time limit, and reports their violations by cause.
//!
//! | file | holds |
//! |---|---|
//! | `plan.rs` | seed scheduling and deduplication of violations |
//! | `worker.rs` | worker processes |
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "drives worlds from the outside")]

mod plan;
mod worker;

use super::{Seeds, clear_progress, duration, min, planted};
use crate::campaign::replay_line;
use crate::case::Case;
use crate::check::checker;
use crate::profile::Profile;
use crate::shrink::Size;
use aidb_sim::Violation;
use aidb_sim::runtime::knobs::DECLARED;
use clap::Args;
use plan::{Coverage, Finding, Job, Plan, ShrinkState, Trial};
use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use worker::{Request, Response, Slot, Worker};

/// The timeout for a single run. Even the longest runs normally take only seconds.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// Cases longer than this many lines are left out of the report.
const LINES_MAX: usize = 40;
/// How often the sweep checks the clock and signals, and an idle worker checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Run seeds up to a time limit, and report each distinct violation once, with a shrunk case
///
/// Violations that differ only in numbers, names and operations count as one. The first case of each is shrunk. Ctrl-C
/// and SIGTERM stop a sweep early: it prints its findings and the command that resumes it. Fails if there was a
/// violation.
#[derive(Args)]
pub(crate) struct Command {
    /// Profiles to run, with equal time each; NAME:A..B sets a profile's seed range [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    profile: Vec<ProfileSeeds>,
    /// The seeds, as A..B or A.. [default: all]
    #[arg(long, value_parser = seeds, default_value = "0..", hide_default_value = true)]
    seeds: Range<u64>,
    /// Stop starting new runs after this time, such as 90s, 10m or 2h [default: when all seeds are done]
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    /// Number of parallel runs [default: one per core]
    #[arg(long, short)]
    jobs: Option<usize>,
    /// Time limit for shrinking each case
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "60s")]
    shrink: Duration,
    /// Print each shrunk case in full, as a .simcase on one line
    #[arg(long)]
    print_cases: bool,
    /// Print how many runs crossed each knob
    #[arg(long)]
    knobs: bool,
    /// Enable a planted bug by name; may be repeated
    #[arg(long = "planted", value_name = "BUG")]
    planted: Vec<String>,
    /// Run as a worker process of another sweep
    #[arg(long, hide = true)]
    worker: bool,
}

/// A `--profile` value, such as `engine` or `engine:200..900`.
#[derive(Clone, Debug)]
struct ProfileSeeds {
    profile: Profile,
    seeds: Option<Range<u64>>,
}

impl FromStr for ProfileSeeds {
    type Err = String;

    fn from_str(text: &str) -> Result<ProfileSeeds, String> {
        let (name, range) = text.split_once(':').map_or((text, None), |(name, range)| (name, Some(range)));
        Ok(ProfileSeeds { profile: name.parse()?, seeds: range.map(seeds).transpose()? })
    }
}

/// Returns the profiles that together cover everything.
fn default_profiles() -> Vec<ProfileSeeds> {
    let runnable = Profile::ALL.iter().filter(|profile| !profile.is_part());
    runnable.map(|&profile| ProfileSeeds { profile, seeds: None }).collect()
}

/// Parses `A..B`, or the open-ended range `A..`.
fn seeds(text: &str) -> Result<Range<u64>, String> {
    let closed = if text.ends_with("..") { format!("{text}{}", u64::MAX) } else { text.to_owned() };
    closed.parse().map(|Seeds(range)| range)
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        if self.worker {
            return worker::serve().map(|()| true);
        }
        let profiles = match &self.profile[..] {
            [] => default_profiles(),
            profiles => profiles.to_vec(),
        };
        let resolve = |ProfileSeeds { profile, seeds }| (profile, seeds.unwrap_or_else(|| self.seeds.clone()));
        let selections: Vec<_> = profiles.into_iter().map(resolve).collect();
        let names = names(&selections);
        let known: Vec<_> = selections.iter().flat_map(|(profile, _)| profile.planted_bugs()).collect();
        let plan = Plan::new(selections, self.shrink);
        let sweep = Arc::new(Sweep {
            planted: planted(&self.planted, &known)?,
            shrink: self.shrink,
            plan: Mutex::new(plan),
            fatal_error: OnceLock::new(),
        });

        let stopped = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&stopped))
                .map_err(|error| format!("cannot install the signal handler: {error}"))?;
        }

        let start = Instant::now();
        let jobs = self.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)).max(1);
        println!("{names}, {jobs} in parallel");
        let slots: Vec<Slot> = (0..jobs).map(|_| Slot::default()).collect();
        for slot in &slots {
            let sweep = Arc::clone(&sweep);
            let slot = Arc::clone(slot);
            std::thread::spawn(move || sweep.work(&slot));
        }

        self.wait(&sweep, start, &stopped);
        clear_progress();
        // Hold the lock from here on, so that killing a worker is not reported as a failure of its run.
        let plan = sweep.plan.lock().expect("lock poisoned");
        for slot in slots {
            if let Some(child) = slot.lock().expect("lock poisoned").as_mut() {
                let _ = child.kill().and_then(|()| child.wait());
            }
        }

        if let Some(message) = sweep.fatal_error.get() {
            return Err(message.clone());
        }
        self.report(&plan, &sweep.planted, start.elapsed());
        let is_clean = plan.findings.is_empty();

        // Never unlock, or the threads would report the killed workers.
        std::mem::forget(plan);
        Ok(is_clean)
    }

    /// Blocks until the sweep finishes, runs out of time or is interrupted.
    fn wait(&self, sweep: &Sweep, start: Instant, stopped: &AtomicBool) {
        let is_terminal = std::io::stderr().is_terminal();
        let mut last_progress = start;
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let mut plan = sweep.plan.lock().expect("lock poisoned");
            let timed_out = |grace| self.time.is_some_and(|time| start.elapsed() > time + grace);
            plan.accepts_new_runs &= !timed_out(Duration::ZERO);
            let failed = sweep.fatal_error.get().is_some();

            // Allow a grace period after the time limit, to finish running jobs and shrink any late violation.
            if stopped.load(Ordering::Relaxed) || plan.is_finished() || failed || timed_out(self.shrink) {
                return;
            }

            if is_terminal && last_progress.elapsed() > Duration::from_millis(500) {
                last_progress = Instant::now();
                let done: u64 = plan.profiles.iter().map(|progress| progress.done).sum();
                let seconds = start.elapsed().as_secs_f64();
                let rate = done as f64 / seconds;
                let causes = plan.findings.len();
                eprint!("\r\x1b[K{done} seeds, {rate:.0}/s, {seconds:.0} s, {causes} distinct violations");
                let _ = std::io::stderr().flush();
            }
        }
    }

    fn report(&self, plan: &Plan, planted: &BTreeSet<String>, elapsed: Duration) {
        for (number, finding) in plan.findings.iter().enumerate() {
            println!("\n{} of {}: {}", number + 1, plan.findings.len(), headline(finding));
            self.print_details(finding, planted);
        }

        println!();
        for (at, progress) in plan.profiles.iter().enumerate() {
            println!("{:10} {:>8} seeds, {} violations", progress.profile.name(), progress.done, progress.violations);

            // Coverage is tracked per profile, so print it only once if a profile has several seed ranges.
            if plan.profiles[..at].iter().any(|earlier| earlier.profile == progress.profile) {
                continue;
            }
            let Some(Coverage { operations, unjudged, points, rules, .. }) = plan.coverage.get(&progress.profile)
            else {
                continue;
            };
            println!(
                "  {:.1}% of {operations} operations checked, {unjudged} unchecked",
                100.0 - 100.0 * *unjudged as f64 / (*operations).max(1) as f64
            );
            let missed: Vec<_> =
                progress.profile.marks().into_iter().filter(|point| !points.contains(*point)).collect();
            if !missed.is_empty() {
                println!("  never reached: {}", missed.join(", "));
            }

            if !rules.is_empty() {
                println!("  {:>9} {:>9}  rule", "applied", "skipped");
            }
            for (rule, count) in rules {
                println!("  {:>9} {:>9}  {rule}", count.applied, count.skipped);
            }
        }

        for rule in plan.unapplied_rules() {
            println!("never applied: {rule}");
        }
        self.report_knobs(plan);
        let seconds = elapsed.as_secs_f64();
        println!("{} distinct violations in {seconds:.0} s", plan.findings.len());
        let remaining_seeds = plan.remaining_seeds();
        if !remaining_seeds.is_empty() {
            println!("resume: {}", self.resume_command(&remaining_seeds, planted));
        }
    }

    /// Lists the knobs that no run of any profile crossed.
    fn report_knobs(&self, plan: &Plan) {
        let mut never_crossed = Vec::new();
        let mut never_read = Vec::new();
        for name in DECLARED.keys().copied() {
            let counts = plan.coverage.values().filter_map(|coverage| coverage.knobs.get(name).copied());
            let runs = counts.reduce(|sum, runs| sum + runs);
            match runs {
                None => never_read.push(name),
                Some(0) => never_crossed.push(name),
                Some(runs) if self.knobs => println!("{runs:>8} runs crossed {name}"),
                Some(_) => {}
            }
        }

        let crossed = DECLARED.len() - never_crossed.len() - never_read.len();
        println!("{crossed} of {} knobs crossed", DECLARED.len());
        for (label, names) in [("never crossed", never_crossed), ("never read", never_read)] {
            if !names.is_empty() {
                println!("  {label}: {}", names.join(", "));
            }
        }
    }

    fn print_details(&self, finding: &Finding, planted: &BTreeSet<String>) {
        let Finding { first, violation, count, others, shrink_state } = finding;
        if *count > 1 {
            let names: Vec<String> = others.iter().map(|trial| format!("{} {}", trial.profile, trial.seed)).collect();
            let more = if names.len() as u64 + 1 < *count { ", .." } else { "" };
            println!("  also:    {}{more}", names.join(", "));
        }

        let mut case = first.profile.case(first.seed, planted);
        println!("  replay:  {}", replay_line(&case));
        case.violation = Some(violation.clone());
        let (case, name) = match shrink_state {
            ShrinkState::Done { case: shrunk, runs } => {
                let before = Size::of(&case);
                let after = Size::of(shrunk);
                println!("  shrunk:  {} of {} steps after {runs} runs", after.steps, before.steps);
                min::print_details(shrunk, "    ", LINES_MAX);
                (&**shrunk, "min.simcase")
            }
            ShrinkState::Impossible(reason) => {
                println!("  not shrunk: {reason}");
                (&case, "simcase")
            }
            ShrinkState::Waiting | ShrinkState::Running => {
                println!("  not shrunk: out of time");
                (&case, "simcase")
            }
        };
        let path =
            PathBuf::from("failures").join(format!("{}-{}-{}.{name}", first.profile, first.seed, violation.kind));
        match case.write(&path) {
            Ok(()) => println!("  case:    {}", path.display()),
            Err(message) => println!("  no case was written: {message}"),
        }

        if self.print_cases {
            println!("{}", serde_json::to_string(case).expect("a case serializes to JSON"));
        }
    }

    /// Returns the command that resumes the sweep with `remaining_seeds`.
    fn resume_command(&self, remaining_seeds: &[(Profile, Range<u64>)], planted: &BTreeSet<String>) -> String {
        let mut line = format!("cargo sim sweep --profile {}", names(remaining_seeds));
        if let Some(time) = self.time {
            line.push_str(&format!(" --time {}s", time.as_secs()));
        }
        if let Some(jobs) = self.jobs {
            line.push_str(&format!(" --jobs {jobs}"));
        }
        for bug in planted {
            line.push_str(&format!(" --planted {bug}"));
        }
        line
    }
}

/// Formats profiles and seeds for `--profile`.
fn names(selections: &[(Profile, Range<u64>)]) -> String {
    let name = |(profile, seeds): &(Profile, Range<u64>)| match seeds.end {
        u64::MAX => format!("{profile}:{}..", seeds.start),
        end => format!("{profile}:{}..{end}", seeds.start),
    };
    selections.iter().map(name).collect::<Vec<_>>().join(",")
}

/// Returns a one-line summary with the violation and the number of seeds that hit it.
fn headline(finding: &Finding) -> String {
    let Finding { first: Trial { profile, seed }, violation, count, .. } = finding;
    let seeds = if *count == 1 { "1 seed".into() } else { format!("{count} seeds") };
    format!("{seeds}, first {profile} {seed} ({}): {violation}", checker(&violation.kind))
}

/// State shared between the sweep's threads.
struct Sweep {
    planted: BTreeSet<String>,
    shrink: Duration,
    plan: Mutex<Plan>,
    /// Set when a worker cannot be started, which aborts the sweep.
    fatal_error: OnceLock<String>,
}

impl Sweep {
    /// Feeds jobs to a worker process, replacing it if it dies. Returns only if a worker cannot be started.
    fn work(&self, slot: &Slot) {
        let mut worker = None;
        loop {
            let Some(job) = self.plan.lock().expect("lock poisoned").next() else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut active = match worker.take().map_or_else(|| start(slot), Ok) {
                Ok(started) => started,
                Err(message) => return drop(self.fatal_error.set(message)),
            };
            let started_at = Instant::now();
            let response = match active.call(&Request::new(job, &self.planted, self.shrink, RUN_TIMEOUT)) {
                Ok(response) => {
                    worker = Some(active);
                    Ok(response)
                }
                Err(()) => Err(active.into_violation()),
            };
            self.record_result(job, started_at.elapsed(), response);
        }
    }

    fn record_result(&self, job: Job, elapsed: Duration, response: Result<Response, Violation>) {
        let mut plan = self.plan.lock().expect("lock poisoned");
        match job {
            Job::Run(trial) => {
                let failure = match response {
                    Ok(Response::Ran(violation, run_coverage)) => {
                        let sum = plan.coverage.entry(trial.profile).or_default();
                        sum.operations += run_coverage.operations;
                        sum.unjudged += run_coverage.unjudged;
                        sum.points.extend(run_coverage.points);
                        for (knob, runs) in run_coverage.knobs {
                            *sum.knobs.entry(knob).or_default() += runs;
                        }
                        for (rule, count) in run_coverage.rules {
                            let total = sum.rules.entry(rule).or_default();
                            total.applied += count.applied;
                            total.skipped += count.skipped;
                        }
                        violation.map(|violation| (violation, ShrinkState::Waiting))
                    }
                    Ok(_) => unreachable!("unexpected response to a run request"),
                    Err(worker_failure) => {
                        Some((worker_failure, ShrinkState::Impossible("every attempt would kill the worker".into())))
                    }
                };

                if let Some(finding) = plan.record_run(trial, elapsed, failure) {
                    clear_progress();
                    println!("new: {}", headline(finding));
                }
            }
            Job::Shrink(number, _) => {
                let shrink_state = match response {
                    Ok(Response::Shrunk { case, runs }) => ShrinkState::Done { case: with_required_bugs(case), runs },
                    Ok(Response::Impossible(reason)) => ShrinkState::Impossible(reason),
                    Ok(Response::Ran(..)) => unreachable!("unexpected response to a shrink request"),
                    Err(worker_failure) => ShrinkState::Impossible(format!("the worker failed: {worker_failure}")),
                };
                plan.record_shrink(number, elapsed, shrink_state);
            }
        }
    }
}

/// Records in a case which planted bugs it needs.
fn with_required_bugs(mut case: Box<Case>) -> Box<Case> {
    case.bites = case.world.planted.iter().cloned().collect();
    case
}

/// Spawns a worker from the running executable, even if a rebuild has since replaced it on disk.
fn start(slot: &Slot) -> Result<Worker, String> {
    let proc_exe = PathBuf::from("/proc/self/exe");
    let program = if proc_exe.exists() { Ok(proc_exe) } else { std::env::current_exe() };
    let mut command =
        std::process::Command::new(program.map_err(|error| format!("cannot locate the current executable: {error}"))?);
    command.args(["sweep", "--worker"]);
    Worker::start(command, slot)
}
