//! Surveys which cases reach each mutant, then runs each mutant on those cases and on mutations of them.
//!
//! A case reaches a mutant if enabling it would change the run's control flow. For example, a condition that the mutant
//! forces to false must have been true at least once. Because runs are deterministic, the mutant cannot affect any
//! other case.
//!
//! **Limit:** code that runs once per process, such as lazy table initialization, counts as reached by only one case
//! per profile.

use crate::hits::HitsFile;
use crate::recipe;
use crate::simulator::{RUN_TIMEOUT, RunOutcome, Simulator};
use crate::store::{Draw, Store, Survey, SurveyedCase, Verdict};
use anyhow::{Context, Result, ensure};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The survey gives up on a profile if this many cases fail before one passes.
const FIRST_FAILURES_MAX: usize = 20;
/// A mutant hangs if a run takes this many times as long as without it, plus a grace period.
pub const SLOWDOWN_MAX: u32 = 10;
const GRACE_MAX: Duration = Duration::from_secs(4);
/// Maximum length of the violation text in a verdict.
const REASON_CHARS_MAX: usize = 160;
/// One run in this many is a mutation for as long as surveyed cases remain.
const MUTATION_ONE_IN: usize = 3;

/// Calls `work` on each item, using `jobs` threads. No new items are started after an error.
pub fn in_parallel<T: Sync>(items: &[T], jobs: usize, work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let worker = || -> Result<()> {
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(item).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.min(items.len())).map(|_| scope.spawn(worker)).collect();
        for thread in threads {
            thread.join().expect("no job panics")?;
        }
        Ok(())
    })
}

/// Returns every profile's survey. A missing one runs the `corpus`, and then fresh seeds until it has used `budget`.
pub fn survey_all(store: &Store, draw: &Draw, corpus: &[String], budget: Duration, jobs: usize) -> Result<Vec<Survey>> {
    in_parallel(&draw.profiles, jobs, |profile| {
        if store.survey(profile)?.is_none() {
            let survey = survey(store, draw, profile, corpus, budget)?;
            store.save_survey(&survey)?;
            println!("surveyed {} cases of {profile}", survey.passed.len() + survey.failed.len());
        }
        Ok(())
    })?;
    draw.profiles.iter().map(|profile| store.survey(profile)?.context("a survey has vanished")).collect()
}

fn survey(store: &Store, draw: &Draw, profile: &str, corpus: &[String], budget: Duration) -> Result<Survey> {
    let hits = HitsFile::create(store, draw)?;
    let mut simulator = Simulator::new(&store.program(draw)).env("AIDB_MUTANT_HITS", &hits.path);
    let mut survey = Survey::new(profile);
    let mut stored = corpus.iter().filter(|recipe| recipe::profile(recipe) == profile).cloned();
    let mut fresh = (0..).map(|seed: u64| format!("{profile} {seed}"));

    while let Some(name) = stored.next().or_else(|| if survey.cost < budget { fresh.next() } else { None }) {
        let (outcome, cost) = simulator.run(&name, RUN_TIMEOUT)?;
        let reached = hits.take()?;
        survey.cost += cost;

        match outcome {
            RunOutcome::Passed { result: hash, details } => {
                survey.passed.push(SurveyedCase { name, hash, cost, details, reached });
            }
            RunOutcome::Failed { why, .. } => {
                let may_continue = !survey.passed.is_empty() || survey.failed.len() < FIRST_FAILURES_MAX;
                ensure!(may_continue, "all cases of {profile} fail without a mutant; fix that first. {name}: {why}");
                survey.failed.push((name, why));
            }
        }
    }
    Ok(survey)
}

/// Returns the cases that reach a mutant, cheapest first, interleaved so that the profiles get equal time.
fn reaching_cases(surveys: &[Survey], number: usize) -> Vec<SurveyedCase> {
    let mut timeline = Vec::new();
    for survey in surveys {
        let mut cases: Vec<_> = survey.reaching(number).collect();
        cases.sort_by_key(|case| case.cost);
        let mut end = Duration::ZERO;
        for case in cases {
            end += case.cost;
            timeline.push((end, case));
        }
    }
    timeline.sort_by_key(|(end, _)| *end);
    timeline.into_iter().map(|(_, case)| case.clone()).collect()
}

/// Runs the cases that reach a mutant, and mutations of them, until one fails or `budget` is spent. Continues after an
/// `earlier` verdict.
pub fn try_mutant(
    store: &Store,
    draw: &Draw,
    surveys: &[Survey],
    number: usize,
    budget: Duration,
    earlier: Option<Verdict>,
) -> Result<Verdict> {
    // Mutations that still reach the mutant join the pool, behind the surveyed cases.
    let mut pool = reaching_cases(surveys, number);
    let cases = pool.len();
    if cases == 0 {
        return Ok(Verdict::NotReached);
    }

    let program = store.program(draw);
    let hits = HitsFile::create(store, draw)?;
    let mut simulator =
        Simulator::new(&program).env("AIDB_MUTANT", number.to_string()).env("AIDB_MUTANT_HITS", &hits.path);
    let (mut runs, mut changed_runs, mut cost) = Verdict::progress(earlier);
    let mut random = fastrand::Rng::with_seed(crate::coverage::hash((draw.seed, number, runs)));

    while cost < budget {
        let replayed = runs - runs / MUTATION_ONE_IN;
        runs += 1;
        let is_mutation = replayed >= cases || runs.is_multiple_of(MUTATION_ONE_IN);
        let (parent, name) = if is_mutation {
            let candidates = if replayed < cases { replayed } else { pool.len() };
            let [first, second] = [(); 2].map(|()| &pool[random.usize(..candidates)]);
            let parent = std::cmp::min_by_key(first, second, |case| case.cost);
            (parent, recipe::mutate(&parent.name, &parent.details, &mut random))
        } else {
            (&pool[replayed], pool[replayed].name.clone())
        };

        let limit = budget.min(GRACE_MAX) + parent.cost * SLOWDOWN_MAX;
        let (outcome, run_cost) = simulator.run(&name, limit)?;
        let reached = hits.take()?;
        cost += run_cost;

        match outcome {
            RunOutcome::Passed { result: hash, .. } if !is_mutation => changed_runs += usize::from(hash != parent.hash),
            RunOutcome::Passed { result: hash, details } if reached.contains(&number) => {
                pool.push(SurveyedCase { name, hash, cost: run_cost, details, reached });
            }
            RunOutcome::Passed { .. } => {}
            RunOutcome::Failed { why, .. } => {
                // A mutation was not surveyed, so it may be slow or fail even without the mutant.
                let baseline_limit = if run_cost > limit { limit / SLOWDOWN_MAX } else { limit };
                if is_mutation
                    && let RunOutcome::Failed { why, signature } =
                        Simulator::new(&program).run(&name, baseline_limit)?.0
                {
                    if signature.is_some() {
                        println!("'{name}' also fails without a mutant: {why}");
                    }
                    continue;
                }
                return Ok(Verdict::Killed { by: name, why: why.chars().take(REASON_CHARS_MAX).collect(), cost });
            }
        }
    }
    Ok(Verdict::Survived { cases, runs, changed_runs: Some(changed_runs), cost })
}
