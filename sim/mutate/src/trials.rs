//! Surveys which seeds reach each mutant, then runs each mutant on those seeds.
//!
//! A seed reaches a mutant if enabling it would change the run's control flow. For example, a condition that the mutant
//! forces to false must have been true at least once. Because runs are deterministic, the mutant cannot affect any
//! other seed.
//!
//! **Limit:** code that runs once per process, such as lazy table initialization, counts as reached by only one seed
//! per profile.

use crate::simulator::{RunOutcome, Simulator};
use crate::store::{Draw, PROFILES, Store, Survey, SurveyedSeed, Verdict};
use anyhow::{Context, Result, ensure};
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The timeout for one survey run, which matches the sweep's.
const SURVEY_RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// The survey gives up on a profile if this many seeds fail before one passes.
const FIRST_FAILURES_MAX: usize = 20;
/// Profile `node` includes the `redis` and `replica` runs. To avoid duplicates, each profile gets a disjoint range of
/// seeds of this length.
const SEEDS_PER_PROFILE: u64 = 1_000_000;
/// A mutant hangs if a run takes this many times as long as in the survey, plus the mutant's whole time budget.
const SLOWDOWN_MAX: u32 = 10;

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

/// Returns every profile's survey, first running any missing ones for `budget` each.
pub fn survey_all(store: &Store, draw: &Draw, budget: Duration, jobs: usize) -> Result<Vec<Survey>> {
    in_parallel(&draw.profiles, jobs, |profile| {
        if store.survey(profile)?.is_none() {
            let survey = survey(store, draw, profile, budget)?;
            store.save_survey(&survey)?;
            println!("surveyed {} seeds of {profile}", survey.passed.len() + survey.failed.len());
        }
        Ok(())
    })?;
    draw.profiles.iter().map(|profile| store.survey(profile)?.context("a survey has vanished")).collect()
}

fn survey(store: &Store, draw: &Draw, profile: &str, budget: Duration) -> Result<Survey> {
    let hits_path = store.dir().join(format!("{profile}.hits"));
    let hits_file = File::options().read(true).write(true).create(true).truncate(true).open(&hits_path);
    let hits_file = hits_file.with_context(|| format!("cannot write {}", hits_path.display()))?;
    let number_max = draw.mutants.iter().map(|mutant| mutant.number).max().unwrap_or(0);
    let mut hits = vec![0; number_max + 1];
    hits_file.write_all_at(&hits, 0)?;

    let start = || Simulator::start(&store.program(draw), "AIDB_MUTANT_HITS", &hits_path);
    let mut simulator = start()?;
    let mut survey =
        Survey { profile: profile.to_owned(), passed: Vec::new(), failed: Vec::new(), cost: Duration::ZERO };
    let first_seed = PROFILES.iter().take_while(|name| **name != profile).count() as u64 * SEEDS_PER_PROFILE;

    for seed in first_seed..first_seed + SEEDS_PER_PROFILE {
        let (outcome, cost) = simulator.run(profile, seed, SURVEY_RUN_TIMEOUT)?;
        match outcome {
            RunOutcome::Passed { hash } => {
                hits_file.read_exact_at(&mut hits, 0)?;
                let reached = (0..hits.len()).filter(|number| hits[*number] != 0).collect();
                survey.passed.push(SurveyedSeed { seed, hash, cost, reached });
            }
            RunOutcome::Failed { why } => {
                let may_continue = !survey.passed.is_empty() || survey.failed.len() < FIRST_FAILURES_MAX;
                ensure!(
                    may_continue,
                    "all seeds of {profile} fail without a mutant; fix that first. Seed {seed}: {why}"
                );
                survey.failed.push((seed, why));
                simulator = start()?;
            }
        }
        hits.fill(0);
        hits_file.write_all_at(&hits, 0)?;

        survey.cost += cost;
        if survey.cost >= budget {
            break;
        }
    }

    std::fs::remove_file(&hits_path)?;
    Ok(survey)
}

/// One profile's seeds that have not been run against the mutant yet.
struct Queue<'a> {
    profile: &'a str,
    seeds: VecDeque<&'a SurveyedSeed>,
    cost: Duration,
}

/// Runs the seeds that reach a mutant until one fails or `budget` is spent. The budget is split evenly between
/// profiles.
pub fn try_mutant(store: &Store, draw: &Draw, surveys: &[Survey], number: usize, budget: Duration) -> Result<Verdict> {
    let mut queues = Vec::new();
    for survey in surveys {
        let seeds = survey.passed.iter().filter(|seed| seed.reached.binary_search(&number).is_ok()).collect();
        queues.push(Queue { profile: &survey.profile, seeds, cost: Duration::ZERO });
    }
    let seeds = queues.iter().map(|queue| queue.seeds.len()).sum();
    if seeds == 0 {
        return Ok(Verdict::NotReached);
    }

    let mut simulator = Simulator::start(&store.program(draw), "AIDB_MUTANT", number.to_string())?;
    let mut runs = 0;
    let mut changed_runs = 0;
    let mut cost = Duration::ZERO;
    while cost < budget {
        let non_empty = queues.iter_mut().filter(|queue| !queue.seeds.is_empty());
        let Some(queue) = non_empty.min_by_key(|queue| queue.cost) else { break };
        let surveyed = queue.seeds.pop_front().expect("the queue is not empty");

        let limit = budget + surveyed.cost * SLOWDOWN_MAX;
        let (outcome, run_cost) = simulator.run(queue.profile, surveyed.seed, limit)?;
        runs += 1;
        cost += run_cost;
        queue.cost += run_cost;

        match outcome {
            RunOutcome::Passed { hash } => changed_runs += usize::from(hash != surveyed.hash),
            RunOutcome::Failed { why } => {
                return Ok(Verdict::Killed { profile: queue.profile.to_owned(), seed: surveyed.seed, why, cost });
            }
        }
    }
    Ok(Verdict::Survived { seeds, runs, changed_runs, cost })
}
