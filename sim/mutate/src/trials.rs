//! Surveys which cases reach each mutant, then runs each mutant on those cases and on fresh seeds.
//!
//! A case reaches a mutant if enabling it would change the run's control flow. For example, a condition that the mutant
//! forces to false must have been true at least once. Because runs are deterministic, the mutant cannot affect any
//! other case.
//!
//! **Limit:** code that runs once per process, such as lazy table initialization, counts as reached by only one case
//! per profile.

use crate::hits::HitsFile;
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

/// Returns every profile's survey. A missing one runs seeds until it has used `budget`.
pub fn survey_all(store: &Store, draw: &Draw, budget: Duration, jobs: usize) -> Result<Vec<Survey>> {
    in_parallel(&draw.profiles, jobs, |profile| {
        if store.survey(profile)?.is_none() {
            let survey = survey(store, draw, profile, budget)?;
            store.save_survey(&survey)?;
            println!("surveyed {} cases of {profile}", survey.runs());
        }
        Ok(())
    })?;
    draw.profiles.iter().map(|profile| store.survey(profile)?.context("a survey has vanished")).collect()
}

fn survey(store: &Store, draw: &Draw, profile: &str, budget: Duration) -> Result<Survey> {
    let hits = HitsFile::create(store, draw)?;
    let mut simulator = Simulator::new(&store.program()).env("AIDB_MUTANT_HITS", &hits.path);
    let mut survey = Survey::new(profile);

    while survey.cost < budget || survey.passed.is_empty() {
        let name = format!("{profile} {}", survey.runs());
        let (outcome, cost) = simulator.run(&name, RUN_TIMEOUT)?;
        let reached = hits.take()?;
        survey.cost += cost;

        match outcome {
            RunOutcome::Passed { hash } => survey.passed.push(SurveyedCase { name, hash, cost, reached }),
            RunOutcome::Failed { why } => {
                let may_continue = !survey.passed.is_empty() || survey.failed.len() < FIRST_FAILURES_MAX;
                ensure!(may_continue, "all cases of {profile} fail without a mutant; fix that first. {name}: {why}");
                survey.failed.push((name, why));
            }
        }
    }
    Ok(survey)
}

/// Returns the cases that reach a mutant, cheapest first, interleaved so that the profiles get equal time.
fn reaching_cases(surveys: &[Survey], number: usize) -> Vec<&SurveyedCase> {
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
    timeline.into_iter().map(|(_, case)| case).collect()
}

/// Runs the cases that reach a mutant, and then fresh seeds of their profiles, until one fails or `budget` is spent.
/// Continues after an `earlier` verdict.
pub fn try_mutant(
    store: &Store,
    surveys: &[Survey],
    number: usize,
    budget: Duration,
    earlier: Option<Verdict>,
) -> Result<Verdict> {
    let cases = reaching_cases(surveys, number);
    let profiles = Vec::from_iter(surveys.iter().filter(|survey| survey.reaching(number).next().is_some()));
    if cases.is_empty() {
        return Ok(Verdict::NotReached);
    }

    let program = store.program();
    let mut simulator = Simulator::new(&program).env("AIDB_MUTANT", number.to_string());
    let (mut runs, mut changed_runs, mut cost) = Verdict::progress(earlier);

    while cost < budget {
        let surveyed = cases.get(runs);
        let (name, usual_cost) = match surveyed {
            Some(case) => (case.name.clone(), case.cost),
            None => fresh_seed(&profiles, runs - cases.len()),
        };
        let limit = budget.min(GRACE_MAX) + usual_cost * SLOWDOWN_MAX;
        let (outcome, run_cost) = simulator.run(&name, limit)?;
        runs += 1;
        cost += run_cost;

        match outcome {
            RunOutcome::Passed { hash } => changed_runs += usize::from(surveyed.is_some_and(|case| case.hash != hash)),
            RunOutcome::Failed { why } => {
                // A fresh seed may be slow or fail even without the mutant.
                let baseline_limit = if run_cost > limit { limit / SLOWDOWN_MAX } else { limit };
                if surveyed.is_none()
                    && let RunOutcome::Failed { why } = Simulator::new(&program).run(&name, baseline_limit)?.0
                {
                    println!("'{name}' also fails without a mutant: {why}");
                    continue;
                }
                return Ok(Verdict::Killed { by: name, why: why.chars().take(REASON_CHARS_MAX).collect(), cost });
            }
        }
    }
    Ok(Verdict::Survived { cases: cases.len(), runs, changed_runs: Some(changed_runs), cost })
}

/// Returns case number `index` among those that follow the `surveys`, which take turns, and its profile's mean cost.
fn fresh_seed(surveys: &[&Survey], index: usize) -> (String, Duration) {
    let survey = surveys[index % surveys.len()];
    let seed = survey.runs() + index / surveys.len();
    (format!("{} {seed}", survey.name), survey.cost.div_f64(survey.runs() as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fresh_seeds_follow_the_surveyed_ones() {
        let survey = |name, runs| Survey { failed: vec![Default::default(); runs], ..Survey::new(name) };
        let names = [0, 1, 2].map(|index| fresh_seed(&[&survey("engine", 7), &survey("node", 2)], index).0);
        assert_eq!(names, ["engine 7", "node 2", "engine 8"]);
    }
}
