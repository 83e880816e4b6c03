//! Tracks what a test really exercised, so that a test which bypasses the simulator cannot pass silently.

use crate::api::history;
use crate::base::trace::mix;
use crate::runtime::probes::{SATISFIED, UNSATISFIED};
use crate::{At, Fault, Outcome, Test};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::io::Write;

const UNUSED: &str = "never used the simulated disk, so no fault could reach its data";
const REMEDY: &str = "Open stores on a simulated thread or task, and replace std::fs and tokio::fs with aidb_sim::fs.";

pub(crate) const WARNING: &str = "warning: ";

thread_local! {
    /// The first way in which the test on this thread left the simulation.
    static ESCAPE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The prefix of a mark that describes faults which a run could not inject. The rest continues "the test ...".
const GAP: &str = "gap: ";

/// Records that the running test did something outside the simulation. `what` continues "the test ...".
pub(crate) fn note_escape(what: impl FnOnce() -> String) {
    ESCAPE.with_borrow_mut(|escape| _ = escape.get_or_insert_with(what));
}

impl Test {
    /// Prints a one-line warning. The test harness hides `eprintln!` if the test passes, but not a direct write.
    pub(crate) fn warn(&self, text: &str) {
        if self.is_quiet {
            eprintln!("{WARNING}{text}");
        } else {
            let _ = std::io::stderr().write_all(format!("{WARNING}{text}\n").as_bytes());
        }
    }
}

/// Totals over the runs of one test.
#[derive(Default)]
pub(super) struct Coverage {
    pub(super) seeds: u64,
    runs: u64,
    /// The marks that start with [`GAP`], without it.
    gaps: Vec<String>,
    /// The marks that tell how the runs have used their histories.
    history_points: BTreeSet<String>,
    disk_ops: u64,
    crashes: u64,
    power_losses: u64,
    disk_faults: u64,
    network_faults: u64,
    other_faults: u64,
    hash: u64,
    /// The label of each `sometimes!` that was reached, and in how many runs it was true.
    conditions: Vec<(String, u64)>,
}

impl Coverage {
    /// Forgets how earlier tests on this thread left the simulation.
    pub(super) fn start() -> Coverage {
        ESCAPE.take();
        Coverage::default()
    }

    pub(super) fn add(&mut self, outcome: &Outcome) {
        for gap in outcome.marks.iter().filter_map(|point| point.strip_prefix(GAP)) {
            if outcome.violation.is_none() && !self.gaps.iter().any(|known| known == gap) {
                self.gaps.push(gap.to_owned());
            }
        }
        self.history_points
            .extend(outcome.marks.iter().filter(|point| point.starts_with(history::POINT_PREFIX)).cloned());
        self.runs += 1;
        self.disk_ops += outcome.disk_ops;
        self.hash = mix(mix(self.hash, outcome.hash), outcome.state_hash);
        for point in &outcome.marks {
            let Some(label) = point.strip_prefix(SATISFIED).or_else(|| point.strip_prefix(UNSATISFIED)) else {
                continue;
            };
            *self.runs_satisfying(label) += u64::from(point.starts_with(SATISFIED));
        }
        for event in &outcome.fired {
            match (event.at, event.fault) {
                (_, Fault::Crash { power: false, .. }) => self.crashes += 1,
                (_, Fault::Crash { .. } | Fault::Outage { .. }) => self.power_losses += 1,
                (At::Io(_) | At::Op(_) | At::Restart(_), _) | (_, Fault::WriteFail { .. }) => self.disk_faults += 1,
                (_, Fault::Pause { .. } | Fault::Behind { .. } | Fault::Left { .. } | Fault::WallStep { .. }) => {
                    self.other_faults += 1
                }
                (At::Frame { .. }, _) | (_, Fault::Cut { .. } | Fault::Slow { .. }) => self.network_faults += 1,
                _ => self.other_faults += 1,
            }
        }
    }

    fn runs_satisfying(&mut self, label: &str) -> &mut u64 {
        let index = self.conditions.iter().position(|(known, _)| known == label).unwrap_or(self.conditions.len());
        if index == self.conditions.len() {
            self.conditions.push((label.to_owned(), 0));
        }
        &mut self.conditions[index].1
    }

    /// Describes why the test's histories prove nothing, if that is so.
    pub(super) fn unproven_history(&self) -> Option<String> {
        history::unproven(|point| self.history_points.contains(point)).map(str::to_owned)
    }

    /// Describes the `sometimes!` conditions that were reached or `required`, but never true.
    pub(super) fn missed(&mut self, required: &BTreeSet<String>, optional: &BTreeSet<String>) -> Option<String> {
        for label in required {
            self.runs_satisfying(label);
        }
        let missed = self.conditions.iter().filter(|(label, runs)| *runs == 0 && !optional.contains(label));
        let labels: Vec<&String> = missed.map(|(label, _)| label).collect();
        (!labels.is_empty()).then(|| {
            format!(
                "sometimes! was never true in {} seeds: {labels:?}\n  Add seeds or extend the workload. If this test \
                 is not meant to get there, call `may_miss` with the label.",
                self.seeds
            )
        })
    }

    /// Fails if no fault could reach the test's data, and warns if only part of it was simulated.
    pub(super) fn check(&self, test: &Test, name: &str, has_passed: bool) -> Result<(), String> {
        for gap in &self.gaps {
            test.warn(&format!("{name} {gap}"));
        }
        match (ESCAPE.take(), self.disk_ops) {
            (Some(escape), 0) => return Err(only_outside(&escape)),
            (Some(escape), _) => test.warn(&format!("{name} {escape}, which simulated faults do not reach")),
            (None, 0) if has_passed && self.seeds > 0 && test.is_service_test => {
                return Err(format!("the test {UNUSED}.\n  {REMEDY}"));
            }
            // A blocking program need not store anything.
            (None, 0) if has_passed && self.seeds > 0 => {
                test.warn(&format!(
                    "{name} {UNUSED}. If it has files, replace std::fs with aidb_sim::fs or the Env's disk"
                ));
            }
            (None, _) => {}
        }
        Ok(())
    }

    /// Like [`check`](Self::check) for a fuzzer's run, which may have an empty workload and must not flood the output.
    pub(super) fn check_single_run(&self) -> Result<(), String> {
        match ESCAPE.take() {
            Some(escape) if self.disk_ops == 0 => Err(only_outside(&escape)),
            _ => Ok(()),
        }
    }
}

fn only_outside(escape: &str) -> String {
    format!("the test {escape} and {UNUSED}.\n  {REMEDY}")
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Coverage { seeds, runs, crashes, power_losses, disk_faults, network_faults, other_faults, hash, .. } = self;
        let runs = if runs == seeds { String::new() } else { format!(" in {runs} runs") };
        write!(
            f,
            "{seeds} seeds passed{runs} with {crashes} process crashes, {power_losses} power losses, \
             {disk_faults} disk faults, {network_faults} network faults and {other_faults} others (hash {hash:016x})"
        )?;
        for (label, runs) in &self.conditions {
            write!(f, "\n  {label}: in {runs} runs")?;
        }
        Ok(())
    }
}
