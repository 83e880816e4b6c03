//! A sweep's pending work and results, as plain data with no access to processes or clocks.
//!
//! **Invariants:** each seed is assigned once, in order. The profiles get equal shares of the time, however long their
//! runs take. Shrinking takes at most half of the time while there are seeds to run. One case of each signature is
//! shrunk.

use crate::Violation;
use crate::case::Case;
use crate::profile::Profile;
use crate::runtime::exemptions::RuleCounts;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Maximum number of seeds stored per finding. The rest are only counted.
const SEEDS_KEPT: usize = 8;

/// The seeds of one profile.
#[derive(Debug, Default)]
pub(super) struct Share {
    pub(super) profile: Profile,
    /// The seeds that were not assigned yet.
    pub(super) seeds: Range<u64>,
    running: BTreeSet<u64>,
    pub(super) done: u64,
    pub(super) violations: u64,
    spent: Duration,
}

/// Operations executed and checked, coverage points reached, and rules applied.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Coverage {
    pub(super) operations: u64,
    pub(super) unjudged: u64,
    pub(super) marks: BTreeSet<String>,
    #[serde(default)]
    pub(super) rules: RuleCounts,
}

/// A seed of a profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trial {
    pub(super) profile: Profile,
    pub(super) seed: u64,
}

/// All violations of one signature.
#[derive(Debug)]
pub(super) struct Finding {
    /// The first seed that failed with this signature, and its violation.
    pub(super) first: Trial,
    pub(super) violation: Violation,
    pub(super) count: u64,
    /// Other seeds with the same signature.
    pub(super) others: Vec<Trial>,
    pub(super) small: Shrunk,
}

/// The shrunk case of a finding.
#[derive(Debug)]
pub(super) enum Shrunk {
    Waiting,
    Running,
    Done { case: Box<Case>, runs: u64 },
    Impossible(String),
}

/// The next work of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Run(Trial),
    /// Shrinks the first case of the finding with this number.
    Shrink(usize, Trial),
}

/// Assigns seeds and shrink jobs to workers, and collects their results.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) shares: Vec<Share>,
    pub(super) findings: Vec<Finding>,
    pub(super) coverage: BTreeMap<Profile, Coverage>,
    signatures: BTreeMap<String, usize>,
    shrink_max: Duration,
    /// Time spent shrinking, plus the time reserved for running shrink jobs.
    shrinking: Duration,
    /// Whether new seeds may still be assigned.
    pub(super) is_open: bool,
}

impl Plan {
    /// Starts a sweep that spends at most `shrink_max` on each finding.
    pub(super) fn new(selections: impl IntoIterator<Item = (Profile, Range<u64>)>, shrink_max: Duration) -> Plan {
        let share = |(profile, seeds)| Share { profile, seeds, ..Share::default() };
        Plan { shares: selections.into_iter().map(share).collect(), shrink_max, is_open: true, ..Plan::default() }
    }

    /// Returns the next work; `None` if there is none until another worker finds a violation.
    pub(super) fn next(&mut self) -> Option<Job> {
        let ran: Duration = self.shares.iter().map(|share| share.spent).sum();
        let open = self.shares.iter_mut().filter(|share| self.is_open && !share.seeds.is_empty());
        let share = open.min_by_key(|share| (share.spent, share.running.len()));
        let waiting = self.findings.iter().position(|finding| matches!(finding.small, Shrunk::Waiting));
        if let Some(number) = waiting
            && (share.is_none() || self.shrinking <= ran)
        {
            let finding = &mut self.findings[number];
            finding.small = Shrunk::Running;
            self.shrinking += self.shrink_max;
            return Some(Job::Shrink(number, finding.first));
        }

        let share = share?;
        let seed = share.seeds.next()?;
        share.running.insert(seed);
        Some(Job::Run(Trial { profile: share.profile, seed }))
    }

    /// Records the result of a run. Returns the finding if its signature is new.
    pub(super) fn ran(&mut self, trial: Trial, took: Duration, met: Option<(Violation, Shrunk)>) -> Option<&Finding> {
        let ran = |share: &&mut Share| share.profile == trial.profile && share.running.contains(&trial.seed);
        let share = self.shares.iter_mut().find(ran).expect("a run ends once");
        share.running.remove(&trial.seed);
        share.done += 1;
        share.spent += took;
        let (violation, small) = met?;
        share.violations += 1;
        let number = *self.signatures.entry(violation.signature()).or_insert(self.findings.len());
        if let Some(known) = self.findings.get_mut(number) {
            known.count += 1;
            if known.others.len() < SEEDS_KEPT {
                known.others.push(trial);
            }
            return None;
        }
        self.findings.push(Finding { first: trial, violation, count: 1, others: Vec::new(), small });
        self.findings.last()
    }

    /// Records the result of shrinking a finding.
    pub(super) fn shrunk(&mut self, number: usize, took: Duration, small: Shrunk) {
        self.findings[number].small = small;
        self.shrinking = (self.shrinking + took).saturating_sub(self.shrink_max);
    }

    /// Returns whether all work is done and every worker is idle.
    pub(super) fn is_over(&self) -> bool {
        let shrinks = |finding: &Finding| matches!(finding.small, Shrunk::Waiting | Shrunk::Running);
        let runs = |share: &Share| !share.running.is_empty() || (self.is_open && !share.seeds.is_empty());
        !self.findings.iter().any(shrinks) && !self.shares.iter().any(runs)
    }

    /// Returns the seeds without a finished run, from the first one on.
    pub(super) fn rest(&self) -> Vec<(Profile, Range<u64>)> {
        let rest = |share: &Share| {
            let from = share.running.first().copied().unwrap_or(share.seeds.start);
            (share.profile, from..share.seeds.end)
        };
        self.shares.iter().map(rest).filter(|(_, seeds)| !seeds.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn plan(ends: [u64; 2]) -> Plan {
        Plan::new([(Profile::Engine, 0..ends[0]), (Profile::Cluster, 5..ends[1])], 10 * SECOND)
    }

    fn violation(message: &str) -> Option<(Violation, Shrunk)> {
        Some((Violation { kind: "lost-write".into(), message: message.into() }, Shrunk::Waiting))
    }

    fn run(plan: &mut Plan) -> Trial {
        match plan.next() {
            Some(Job::Run(trial)) => trial,
            other => panic!("not a run: {other:?}"),
        }
    }

    #[test]
    fn profiles_share_the_time_and_not_the_seeds() {
        let mut plan = plan([1000, 1000]);
        for _ in 0..220 {
            let trial = run(&mut plan);
            let took = if trial.profile == Profile::Cluster { 10 * SECOND } else { SECOND };
            plan.ran(trial, took, None);
        }
        let done: Vec<u64> = plan.shares.iter().map(|share| share.done).collect();
        assert_eq!(done, [200, 20]);
        assert_eq!(plan.rest(), [(Profile::Engine, 200..1000), (Profile::Cluster, 25..1000)]);
    }

    #[test]
    fn one_case_of_each_signature_is_shrunk_in_half_of_the_time() {
        let mut plan = plan([1000, 5]);
        for step in 0..30 {
            let trial = run(&mut plan);
            let is_new = plan.ran(trial, SECOND, violation(&format!("step {step} is lost"))).is_some();
            assert_eq!(is_new, step == 0);
            if step == 0 {
                assert_eq!(plan.next(), Some(Job::Shrink(0, trial)));
            }
        }

        let trial = run(&mut plan);
        plan.shrunk(0, 4 * SECOND, Shrunk::Impossible("a test".into()));
        plan.ran(trial, SECOND, violation("something else is lost"));
        assert_eq!(plan.next(), Some(Job::Shrink(1, trial)));
        assert_eq!(plan.findings.iter().map(|finding| finding.count).collect::<Vec<_>>(), [30, 1]);
    }

    #[test]
    fn a_seed_that_did_not_end_is_run_again() {
        let mut plan = plan([4, 5]);
        let trials = [run(&mut plan), run(&mut plan), run(&mut plan)];
        plan.ran(trials[0], SECOND, None);
        plan.ran(trials[2], SECOND, None);
        assert_eq!(plan.rest(), [(Profile::Engine, 1..4)]);
        plan.is_open = false;
        assert!(plan.next().is_none() && !plan.is_over());
        plan.ran(trials[1], SECOND, None);
        assert!(plan.is_over());
    }
}
