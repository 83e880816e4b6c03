//! Runs the guided search on several workers, and reports each distinct violation once, with a shrunk case.

use super::journal::{Journal, Record};
use super::scheduler::{Origin, Scheduler};
use crate::coverage::{Instrumented, hash};
use crate::simulator::{RUN_TIMEOUT, RunOutcome, STOPPED, Simulator};
use crate::store::Store;
use crate::trials::in_parallel;
use crate::{recipe, seconds};
use anyhow::{Result, ensure};
use clap::Args;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How many cases with the same signature later searches retry, since their causes may differ.
const RETRIED_MAX: u64 = 10;
/// After this many `node` runs, a rule that no case applies fails the search.
const RUNS_FOR_ALL_RULES: u64 = 1000;

#[derive(Args)]
pub struct SweepOptions {
    /// Stop after this time, such as 90s, 10m or 2h, not counting the build [default: at Ctrl-C]
    #[arg(long, value_parser = seconds)]
    time: Option<Duration>,
    /// Profiles to run, with equal CPU time each [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    profile: Vec<String>,
    /// Only replay the stored cases that this build has not passed yet
    #[arg(long)]
    replay: bool,
    /// Also start from the recipes in this file; may be repeated
    #[arg(long, value_name = "FILE")]
    corpus: Vec<PathBuf>,
    /// Time limit for shrinking each violation
    #[arg(long, value_name = "TIME", value_parser = seconds, default_value = "60s")]
    shrink: Duration,
    /// Number of parallel runs [default: one per core]
    #[arg(long, short)]
    jobs: Option<NonZeroUsize>,
}

/// The first of the violations that share a signature.
struct Finding {
    signature: String,
    recipe: String,
    why: String,
    count: u64,
    /// Where the shrunk case is, or why there is none.
    shrunk: String,
}

struct State {
    scheduler: Scheduler,
    journal: Journal,
    findings: Vec<Finding>,
    runs: u64,
    last_progress: Instant,
}

struct Sweep<'a> {
    built: Instrumented,
    options: &'a SweepOptions,
    start: Instant,
    state: Mutex<State>,
}

/// Builds the simulator and searches. Returns whether it found nothing wrong.
pub fn run(root: &Path, store: &Store, options: &SweepOptions) -> Result<bool> {
    let mut recipes = recipe::read(&root.join(recipe::COMMITTED))?;
    for path in &options.corpus {
        recipes.extend(recipe::read(path)?);
    }

    let built = Instrumented::build(root, store)?;
    let known = &built.description.profiles;
    for name in options.profile.iter().map(String::as_str).chain(recipes.iter().map(|line| recipe::profile(line))) {
        ensure!(known.iter().any(|known| known == name), "there is no profile '{name}'; use {}", known.join(", "));
    }
    let profiles = if options.profile.is_empty() { known } else { &options.profile };

    let (journal, stored) = Journal::open(store, &built)?;
    let mut scheduler = Scheduler::new(stored.corpus, profiles, fastrand::u64(..));
    let mut seen = stored.passed;
    for recipe in [stored.failed, recipes, stored.outdated].concat() {
        if profiles.iter().any(|name| name == recipe::profile(&recipe)) && seen.insert(recipe.clone()) {
            scheduler.stored.push_back(recipe);
        }
    }

    for signal in [libc::SIGINT, libc::SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&STOPPED))?;
    }
    println!("continuing from {} cases, with {} to replay", scheduler.corpus.entries.len(), scheduler.stored.len());

    let start = Instant::now();
    let state = Mutex::new(State { scheduler, journal, findings: Vec::new(), runs: 0, last_progress: start });
    let sweep = Sweep { built, options, start, state };
    let jobs = crate::jobs(options.jobs);
    let files: Vec<PathBuf> = (0..jobs).map(|job| store.dir().join(format!("{job}.edges"))).collect();
    let result = in_parallel(&files, jobs, |file| {
        // The first error stops the other workers, whose own errors then mean nothing.
        sweep.work(file).or_else(|error| if STOPPED.swap(true, Relaxed) { Ok(()) } else { Err(error) })
    });

    let is_clean = sweep.report();
    result.map(|()| is_clean)
}

impl Sweep<'_> {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock poisoned")
    }

    fn work(&self, edges: &Path) -> Result<()> {
        let mut simulator = Simulator::new(&self.built.program).arg("--edges").arg(edges);
        while self.options.time.is_none_or(|time| self.start.elapsed() < time) {
            let (recipe, origin) = self.state().scheduler.next();
            if self.options.replay && origin != Origin::Stored {
                break;
            }

            let (outcome, cost) = simulator.run(&recipe, RUN_TIMEOUT)?;
            let mut is_kept = false;
            match outcome {
                RunOutcome::Passed { details, .. } => {
                    let hits = self.built.read_hits(edges, &details.rules)?;
                    let build = self.built.id;
                    let State { scheduler, journal, .. } = &mut *self.state();
                    if let Some(entry) = scheduler.corpus.observe(&recipe, cost, details, &hits) {
                        journal.append(&Record::Kept { build, entry })?;
                        is_kept = true;
                    } else if origin == Origin::Stored {
                        journal.append(&Record::Redundant { build, recipe: recipe.clone() })?;
                    }
                }
                RunOutcome::Failed { why, signature } => {
                    let can_shrink = signature.is_some();
                    if let Some(index) = self.record_violation(&recipe, origin, why, signature)?
                        && can_shrink
                    {
                        let shrunk = self.shrink(&mut simulator, &recipe)?;
                        self.state().findings[index].shrunk = shrunk;
                    }
                }
            }

            let mut state = self.state();
            state.scheduler.charge(&recipe, origin, cost, is_kept);
            state.runs += 1;
            if state.last_progress.elapsed() > PROGRESS_INTERVAL {
                state.last_progress = Instant::now();
                self.print_progress(&state);
            }
        }
        Ok(())
    }

    /// Returns the index of the finding if it is new.
    fn record_violation(
        &self,
        recipe: &str,
        origin: Origin,
        why: String,
        signature: Option<String>,
    ) -> Result<Option<usize>> {
        let signature = signature.unwrap_or_else(|| format!("{} {why}", recipe::profile(recipe)));
        let State { findings, journal, .. } = &mut *self.state();
        let known = findings.iter_mut().find(|finding| finding.signature == signature);
        if known.as_ref().is_none_or(|finding| finding.count < RETRIED_MAX) || origin == Origin::Stored {
            journal.append(&Record::Failed { recipe: recipe.to_owned() })?;
        }
        if let Some(finding) = known {
            finding.count += 1;
            return Ok(None);
        }

        println!("new: '{recipe}': {why}");
        findings.push(Finding { signature, recipe: recipe.to_owned(), why, count: 1, shrunk: "not shrunk".into() });
        Ok(Some(findings.len() - 1))
    }

    /// Writes the shrunk case to `failures`, and returns a line for the report.
    fn shrink(&self, simulator: &mut Simulator, recipe: &str) -> Result<String> {
        let request = format!("shrink {} {recipe}", self.options.shrink.as_secs());
        match simulator.run(&request, self.options.shrink + RUN_TIMEOUT)?.0 {
            RunOutcome::Passed { result: case, .. } => {
                let path = format!("failures/{}-{:08x}.min.simcase", recipe::profile(recipe), hash(recipe) as u32);
                crate::copy::write_if_changed(path.as_ref(), case.as_bytes())?;
                Ok(format!("shrunk:  {path}"))
            }
            RunOutcome::Failed { why, .. } => Ok(format!("not shrunk: {why}")),
        }
    }

    fn print_progress(&self, state: &State) {
        let corpus = &state.scheduler.corpus;
        println!(
            "{:>5} s: {} runs, {} cases, {} edges, {} of {} core functions, {} distinct violations",
            self.start.elapsed().as_secs(),
            state.runs,
            corpus.entries.len(),
            corpus.edges(),
            self.built.probes.iter().filter(|probe| corpus.has_reached(probe.number)).count(),
            self.built.probes.len(),
            state.findings.len(),
        );
    }

    /// Prints the results, and returns whether they are clean.
    fn report(&self) -> bool {
        let state = self.state();
        let Scheduler { corpus, profiles, .. } = &state.scheduler;
        super::print_coverage(&self.built, corpus);

        println!("\nprofile    fresh runs   kept  mutated runs   kept  CPU seconds");
        for share in profiles {
            let (fresh, mutated) = (&share.fresh, &share.mutated);
            let seconds = (fresh.cost + mutated.cost).as_secs();
            println!(
                "{:10} {:>10} {:>6} {:>13} {:>6} {seconds:>12}",
                share.name, fresh.runs, fresh.kept, mutated.runs, mutated.kept
            );
        }

        let mut is_clean = state.findings.is_empty();
        if let Some(node) = profiles.iter().find(|share| share.name == "node") {
            let is_long = node.fresh.runs + node.mutated.runs >= RUNS_FOR_ALL_RULES;
            for (_, rule) in (0..).zip(&self.built.description.rules).filter(|(index, _)| !corpus.has_reached(*index)) {
                println!("{}never applied: {rule}", if is_long { "FAILED: " } else { "" });
                is_clean &= !is_long;
            }
        }

        for Finding { recipe, why, count, shrunk, .. } in &state.findings {
            println!("\nVIOLATION in {count} of the runs: {why}");
            println!("  trace:   {} trace '{recipe}'\n  {shrunk}", self.built.program.display());
        }
        let remaining = state.scheduler.stored.len();
        if remaining > 0 {
            println!("\nINCOMPLETE: {remaining} stored cases were not replayed; repeat the command to resume");
            is_clean &= !self.options.replay;
        }
        println!();
        self.print_progress(&state);
        is_clean
    }
}
