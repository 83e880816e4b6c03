//! A sweep's pending work and results, as plain data with no access to processes or clocks.
//!
//! **Invariants:** each seed is assigned once, in order. The profiles get equal shares of the time, however long their
//! runs take. Shrinking takes at most half of the time while there are seeds to run. Violations are grouped by
//! signature (their kind and message without run-specific details), and one case per group is shrunk.

use crate::case::Case;
use crate::profile::Profile;
use crate::profile::node::rules::required_rules;
use aidb_sim::Violation;
use aidb_sim::runtime::exemptions::RuleCounts;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Maximum number of seeds stored per finding. The rest are only counted.
const OTHER_SEEDS_MAX: usize = 8;

/// Tracks progress through one profile's seed range.
#[derive(Debug, Default)]
pub(super) struct ProfileProgress {
    pub(super) profile: Profile,
    /// The seeds that have not been assigned to a worker yet.
    pub(super) seeds: Range<u64>,
    running: BTreeSet<u64>,
    pub(super) done: u64,
    pub(super) violations: u64,
    spent: Duration,
}

/// Operations executed and checked, coverage points reached, rules applied and knobs crossed.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Coverage {
    pub(super) operations: u64,
    pub(super) unjudged: u64,
    pub(super) points: BTreeSet<String>,
    pub(super) rules: RuleCounts,
    /// Each knob that was read, with the number of runs that crossed it.
    pub(super) knobs: BTreeMap<String, u64>,
}

impl Coverage {
    fn applied(&self, rule: &str) -> u64 {
        self.rules.get(rule).map_or(0, |count| count.applied)
    }
}

/// Identifies a single run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trial {
    pub(super) profile: Profile,
    pub(super) seed: u64,
}

/// A group of violations that share a signature.
#[derive(Debug)]
pub(super) struct Finding {
    /// The first seed that failed with this signature, and its violation.
    pub(super) first: Trial,
    pub(super) violation: Violation,
    pub(super) count: u64,
    /// Other seeds with the same signature.
    pub(super) others: Vec<Trial>,
    pub(super) shrink_state: ShrinkState,
}

/// How far shrinking has progressed for a finding.
#[derive(Debug)]
pub(super) enum ShrinkState {
    Waiting,
    Running,
    Done { case: Box<Case>, runs: u64 },
    Impossible(String),
}

/// A unit of work for a worker process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Run(Trial),
    /// Shrinks the first failing case for the finding at this index.
    Shrink(usize, Trial),
}

/// Assigns seeds and shrink jobs to workers, and collects their results.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) profiles: Vec<ProfileProgress>,
    pub(super) findings: Vec<Finding>,
    pub(super) coverage: BTreeMap<Profile, Coverage>,
    signatures: BTreeMap<String, usize>,
    shrink_max: Duration,
    /// Time spent shrinking, plus the time reserved for running shrink jobs.
    shrink_time: Duration,
    /// Whether new seeds may still be assigned.
    pub(super) accepts_new_runs: bool,
}

impl Plan {
    /// Creates a plan that spends at most `shrink_max` shrinking each finding.
    pub(super) fn new(selections: impl IntoIterator<Item = (Profile, Range<u64>)>, shrink_max: Duration) -> Plan {
        let progress = |(profile, seeds)| ProfileProgress { profile, seeds, ..ProfileProgress::default() };
        Plan {
            profiles: selections.into_iter().map(progress).collect(),
            shrink_max,
            accepts_new_runs: true,
            ..Plan::default()
        }
    }

    /// Returns the next job, or `None` if there is nothing to do unless another worker finds a violation.
    pub(super) fn next(&mut self) -> Option<Job> {
        let run_time: Duration = self.profiles.iter().map(|progress| progress.spent).sum();
        let open = self.profiles.iter_mut().filter(|progress| self.accepts_new_runs && !progress.seeds.is_empty());
        let progress = open.min_by_key(|progress| (progress.spent, progress.running.len()));
        let waiting = self.findings.iter().position(|finding| matches!(finding.shrink_state, ShrinkState::Waiting));
        if let Some(index) = waiting
            && (progress.is_none() || self.shrink_time <= run_time)
        {
            let finding = &mut self.findings[index];
            finding.shrink_state = ShrinkState::Running;
            self.shrink_time += self.shrink_max;
            return Some(Job::Shrink(index, finding.first));
        }

        let progress = progress?;
        let seed = progress.seeds.next()?;
        progress.running.insert(seed);
        Some(Job::Run(Trial { profile: progress.profile, seed }))
    }

    /// Records the result of a run. Returns the finding if its signature is new.
    pub(super) fn record_run(
        &mut self,
        trial: Trial,
        elapsed: Duration,
        failure: Option<(Violation, ShrinkState)>,
    ) -> Option<&Finding> {
        let is_running = |progress: &&mut ProfileProgress| {
            progress.profile == trial.profile && progress.running.contains(&trial.seed)
        };
        let progress = self.profiles.iter_mut().find(is_running).expect("the trial is running");
        progress.running.remove(&trial.seed);
        progress.done += 1;
        progress.spent += elapsed;
        let (violation, shrink_state) = failure?;
        progress.violations += 1;
        let index = *self.signatures.entry(violation.signature()).or_insert(self.findings.len());
        if let Some(finding) = self.findings.get_mut(index) {
            finding.count += 1;
            if finding.others.len() < OTHER_SEEDS_MAX {
                finding.others.push(trial);
            }
            return None;
        }
        self.findings.push(Finding { first: trial, violation, count: 1, others: Vec::new(), shrink_state });
        self.findings.last()
    }

    /// Records the result of shrinking a finding.
    pub(super) fn record_shrink(&mut self, index: usize, elapsed: Duration, shrink_state: ShrinkState) {
        self.findings[index].shrink_state = shrink_state;
        self.shrink_time = (self.shrink_time + elapsed).saturating_sub(self.shrink_max);
    }

    /// Lists the `node` profile's rules that no run has applied.
    pub(super) fn unapplied_rules(&self) -> Vec<&'static str> {
        let Some(coverage) = self.coverage.get(&Profile::Node) else { return Vec::new() };
        required_rules().filter(|rule| coverage.applied(rule) == 0).collect()
    }

    /// Returns whether all work is done and every worker is idle.
    pub(super) fn is_finished(&self) -> bool {
        let needs_shrinking =
            |finding: &Finding| matches!(finding.shrink_state, ShrinkState::Waiting | ShrinkState::Running);
        let has_work = |progress: &ProfileProgress| {
            !progress.running.is_empty() || (self.accepts_new_runs && !progress.seeds.is_empty())
        };
        !self.findings.iter().any(needs_shrinking) && !self.profiles.iter().any(has_work)
    }

    /// Returns each profile's remaining seed range, starting at its first unfinished seed.
    pub(super) fn remaining_seeds(&self) -> Vec<(Profile, Range<u64>)> {
        let remaining = |progress: &ProfileProgress| {
            let from = progress.running.first().copied().unwrap_or(progress.seeds.start);
            (progress.profile, from..progress.seeds.end)
        };
        self.profiles.iter().map(remaining).filter(|(_, seeds)| !seeds.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn plan(ends: [u64; 2]) -> Plan {
        Plan::new([(Profile::Engine, 0..ends[0]), (Profile::Cluster, 5..ends[1])], 10 * SECOND)
    }

    fn violation(message: &str) -> Option<(Violation, ShrinkState)> {
        Some((Violation { kind: "lost-write".into(), message: message.into() }, ShrinkState::Waiting))
    }

    fn run(plan: &mut Plan) -> Trial {
        match plan.next() {
            Some(Job::Run(trial)) => trial,
            other => panic!("not a run: {other:?}"),
        }
    }

    #[test]
    fn profiles_get_equal_time() {
        let mut plan = plan([1000, 1000]);
        for _ in 0..220 {
            let trial = run(&mut plan);
            let elapsed = if trial.profile == Profile::Cluster { 10 * SECOND } else { SECOND };
            plan.record_run(trial, elapsed, None);
        }
        let done: Vec<u64> = plan.profiles.iter().map(|progress| progress.done).collect();
        assert_eq!(done, [200, 20]);
        assert_eq!(plan.remaining_seeds(), [(Profile::Engine, 200..1000), (Profile::Cluster, 25..1000)]);
    }

    #[test]
    fn shrinks_one_case_per_signature() {
        let mut plan = plan([1000, 5]);
        for step in 0..30 {
            let trial = run(&mut plan);
            let is_new = plan.record_run(trial, SECOND, violation(&format!("step {step} is lost"))).is_some();
            assert_eq!(is_new, step == 0);
            if step == 0 {
                assert_eq!(plan.next(), Some(Job::Shrink(0, trial)));
            }
        }

        let trial = run(&mut plan);
        plan.record_shrink(0, 4 * SECOND, ShrinkState::Impossible("a test".into()));
        plan.record_run(trial, SECOND, violation("something else is lost"));
        assert_eq!(plan.next(), Some(Job::Shrink(1, trial)));
        assert_eq!(plan.findings.iter().map(|finding| finding.count).collect::<Vec<_>>(), [30, 1]);
    }

    #[test]
    fn resumes_from_first_unfinished_seed() {
        let mut plan = plan([4, 5]);
        let trials = [run(&mut plan), run(&mut plan), run(&mut plan)];
        plan.record_run(trials[0], SECOND, None);
        plan.record_run(trials[2], SECOND, None);
        assert_eq!(plan.remaining_seeds(), [(Profile::Engine, 1..4)]);
        plan.accepts_new_runs = false;
        assert!(plan.next().is_none() && !plan.is_finished());
        plan.record_run(trials[1], SECOND, None);
        assert!(plan.is_finished());
    }
}
