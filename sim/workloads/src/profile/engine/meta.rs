//! Metamorphic test: one operation log gives the same answers under every set of options.
//!
//! The engine is its own model. The test runs the log of one client: writes, batches, reads both ways, cursors,
//! snapshots, flushes, compactions, reopens, in order. The first run uses baseline options, which cause almost no
//! background work. Further runs use random options: tiny blocks and memtables, few levels, compression, filters, level
//! 0 limits. Every answer is compared: values, the results of iterators, sequence numbers, the contents after each
//! open. Half of the logs are also written to a second keyspace.
//!
//! **Invariant.** Options change speed and space, never an answer. Without faults no call fails.
//!
//! **Tripped by** `l0_newest_order_wrong`, `compaction_drops_tombstone_early`, `compaction_ignores_snapshots`,
//! `merge_operand_lost`, `merge_operand_twice`, `merge_across_snapshot`.
//!
//! A mismatch is shrunk by removing parts of the log, simplifying its steps, and then moving each option towards its
//! baseline value. Every step and option that remains is needed to reproduce it.
//!
//! Source: Chen, Cheung, Yiu: Metamorphic Testing (1998); Pebble's `metamorphic` package (options, operation logs).

use super::answers::{Answers, generate_log, random_options, run_log};
use super::options::EngineOptions;
use super::workload::EngineWorkload;
use crate::profile::steps::{Step, Work};
use aidb_sim::base::chooser::Salted;
use aidb_sim::shrinker::parts;
use std::collections::BTreeSet;
use std::fmt;

/// An operation log whose results differ between two sets of options.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// The seed that generated the log, the options and the world.
    pub seed: u64,
    /// The planted bugs.
    pub planted: BTreeSet<String>,
    /// The operation log, with the baseline options.
    pub log: EngineWorkload,
    /// The options that produce different results.
    pub options: EngineOptions,
    /// The first differing result, as `(baseline, other)`. A string is empty if that run produced fewer results.
    pub answers: (String, String),
}

/// Runs the log for `seed` with the baseline options and with `sets` random option sets, and returns the first
/// difference.
pub fn check(seed: u64, sets: u64, planted: &BTreeSet<String>) -> Option<Difference> {
    let log = generate_log(seed);
    let baseline = run_log(seed, planted, &log);
    let mut random = Salted::new(seed ^ 0x6d65_7461);
    (0..sets).find_map(|_| {
        let options = random_options(&mut random, &log.options);
        let other = run_log(seed, planted, &log.with(|variant| variant.options = options.clone()));
        let answers = first_difference(&baseline, &other)?;
        Some(Difference { seed, planted: planted.clone(), log: log.clone(), options, answers })
    })
}

fn first_difference(baseline: &Answers, other: &Answers) -> Option<(String, String)> {
    let count = baseline.0.len().max(other.0.len());
    let answer = |run: &Answers, at: usize| run.0.get(at).cloned().unwrap_or_default();
    let differing = (0..count).find(|at| baseline.0.get(*at) != other.0.get(*at));
    let violation = |run: &Answers| run.1.as_ref().map(ToString::to_string).unwrap_or_default();
    match differing {
        Some(at) => Some((answer(baseline, at), answer(other, at))),
        None if baseline.1.is_some() || other.1.is_some() => Some((violation(baseline), violation(other))),
        None => None,
    }
}

impl Difference {
    /// Reruns the log under both option sets, and returns the updated difference if there still is one.
    fn rerun(&self) -> Option<Difference> {
        let baseline = run_log(self.seed, &self.planted, &self.log);
        let other = run_log(self.seed, &self.planted, &self.log.with(|variant| variant.options = self.options.clone()));
        first_difference(&baseline, &other).map(|answers| Difference { answers, ..self.clone() })
    }

    /// Shrinks the difference in at most `runs_max` runs and returns the smallest one found.
    pub fn reduced(&self, runs_max: u64) -> Difference {
        let mut reducer = Reducer { best: self.clone(), runs_left: runs_max };
        loop {
            let before = reducer.best.clone();
            parts(before.log.steps.len(), |range| {
                reducer.change(|candidate| {
                    candidate.log.steps.drain(range);
                })
            });
            for at in 0..reducer.best.log.steps.len() {
                reducer.try_variants(|candidate| candidate.smaller(at));
            }
            reducer.try_variants(|candidate| {
                vec![candidate.with(|candidate| candidate.key_shape = crate::check::value::KeyShape::Short)]
            });
            reducer.options();
            if reducer.best == before || reducer.runs_left == 0 {
                return reducer.best;
            }
        }
    }

    /// Returns the length of the operation log.
    pub fn steps(&self) -> usize {
        self.log.steps.len()
    }

    /// Returns the names of the options that differ from the baseline.
    pub fn changed(&self) -> Vec<String> {
        let baseline = fields(&self.log.options);
        let other = fields(&self.options);
        other.into_iter().filter(|(name, value)| baseline.get(name) != Some(value)).map(|(name, _)| name).collect()
    }
}

struct Reducer {
    best: Difference,
    runs_left: u64,
}

impl Reducer {
    /// Keeps a change if the answers still differ after it.
    fn change(&mut self, change: impl FnOnce(&mut Difference)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        if self.runs_left == 0 || candidate == self.best {
            return false;
        }
        self.runs_left -= 1;
        candidate.rerun().map(|kept| self.best = kept).is_some()
    }

    /// Tries each of the log's `variants`, keeping those that preserve the difference.
    fn try_variants(&mut self, variants: impl Fn(&EngineWorkload) -> Vec<EngineWorkload>) {
        let mut at = 0;
        while let Some(log) = variants(&self.best.log).into_iter().nth(at) {
            if !self.change(|candidate| candidate.log = log) {
                at += 1;
            }
        }
    }

    /// Tries resetting each option to its baseline value.
    fn options(&mut self) {
        for (name, value) in fields(&self.best.log.options) {
            let mut changed = fields(&self.best.options);
            changed.insert(name, value);
            if let Ok(options) = serde_json::from_value(changed.into()) {
                self.change(|candidate| candidate.options = options);
            }
        }
    }
}

/// Returns the options by name.
fn fields(options: &EngineOptions) -> serde_json::Map<String, serde_json::Value> {
    match serde_json::to_value(options) {
        Ok(serde_json::Value::Object(fields)) => fields,
        other => panic!("options must serialize to an object: {other:?}"),
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}, {} {:?} keys:", self.seed, self.log.keys, self.log.key_shape)?;
        for step in &self.log.steps {
            match step {
                Step::Client { id, op, .. } => writeln!(f, "  step {id}: {op:?}")?,
                Step::Reopen(_) => writeln!(f, "  reopens")?,
            }
        }

        let options = fields(&self.options);
        for name in self.changed() {
            let value = options.get(&name).map(ToString::to_string).unwrap_or_default();
            writeln!(f, "  option {name} = {value}")?;
        }

        let shown = |answer: &str| if answer.is_empty() { "nothing".to_owned() } else { answer.to_owned() };
        writeln!(f, "  plain options answer:  {}", shown(&self.answers.0))?;
        write!(f, "  these options answer:  {}", shown(&self.answers.1))
    }
}
