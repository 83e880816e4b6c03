//! Metamorphic test: one operation log gives the same answers under every set of options.
//!
//! The engine is its own model. The test runs the log of one client: writes, batches, reads both ways, cursors,
//! snapshots, flushes, compactions, reopenings, in order. The first run uses plain options, where next to nothing
//! happens in the background. Further runs use random options: tiny blocks and memtables, few levels, compression,
//! filters, limits of level 0. Every answer is compared: values, the results of iterators, sequence numbers, the
//! content at each opening. Half of the logs are also written to a second keyspace.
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

use super::case::{EngineOptions, Op, Step, Workload};
use super::{Shared, State, generate};
use crate::base::chooser::Salted;
use crate::check::history::Ending;
use crate::check::value::VALUE_BYTES_MIN;
use crate::profile::drive;
use crate::profile::steps::Work;
use crate::shrinker::parts;
use crate::{Violation, WorldConfig};
use std::collections::BTreeSet;
use std::fmt;

/// The size of a memtable with plain options: it holds all data.
const PLAIN_BYTES: usize = 1 << 20;
/// The minimum memtable size of a second keyspace with other options.
const TWIN_BYTES_MIN: usize = 4 << 10;

/// The values that are compared: the answers of a run, in order, and the violation of a checker.
type Answers = (Vec<String>, Option<Violation>);

/// A log with different answers under two sets of options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The seed of the log, the options and the world.
    pub seed: u64,
    /// The planted bugs.
    pub planted: BTreeSet<String>,
    /// The log, with the plain options.
    pub log: Workload,
    /// The other options.
    pub options: EngineOptions,
    /// The first answer that differs, with the plain options and with the others; empty if one run has no such answer.
    pub answers: (String, String),
}

/// Returns the options with the least background work: all data fits, and nothing is compressed or filtered.
///
/// A second keyspace changes sequence numbers, so `twin` decides whether there is one.
fn plain(twin: bool) -> EngineOptions {
    EngineOptions {
        memtable_bytes: PLAIN_BYTES,
        immutable_memtables_max: 2,
        block_bytes: 4 << 10,
        block_cache_bytes: 1 << 20,
        l0_compaction_files: 64,
        l0_stall_files: 1024,
        level_bytes_base: 256 << 20,
        level_size_multiplier: 10,
        levels_max: 7,
        table_bytes: 64 << 20,
        wal_segment_bytes: 1 << 20,
        manifest_bytes_max: 4 << 20,
        background_threads: 1,
        wal_bytes_max: 1 << 30,
        twin_memtable_bytes: if twin { PLAIN_BYTES } else { 0 },
        ..EngineOptions::default()
    }
}

/// Runs the log of `seed` with plain options and with `sets` random sets; returns the first difference.
pub fn check(seed: u64, sets: u64, planted: &BTreeSet<String>) -> Option<Difference> {
    let log = log(seed);
    let plain = answers(seed, planted, &log);
    let mut random = Salted::new(seed ^ 0x6d65_7461);
    (0..sets).find_map(|set| {
        let generated = generate::options(&mut random, seed ^ set);
        let twin_memtable_bytes = match log.options.twin_memtable_bytes {
            0 => 0,
            _ => generated.twin_memtable_bytes.max(TWIN_BYTES_MIN),
        };
        let options = EngineOptions { twin_memtable_bytes, ..generated };
        let other = answers(seed, planted, &log.with(|of| of.options = options.clone()));
        let answers = first_difference(&plain, &other)?;
        Some(Difference { seed, planted: planted.clone(), log: log.clone(), options, answers })
    })
}

/// Builds the log of `seed`: that of the profile, with one client that loses no write.
fn log(seed: u64) -> Workload {
    let mut log = generate::workload(seed, 120);
    generate::make_ingests(&mut log, seed, false);
    log.options = plain(seed % 2 == 1);
    for step in &mut log.steps {
        match step {
            Step::Client { client, op, .. } => {
                *client = 0;
                // Use one table under all options, because each table takes a sequence number.
                if let Op::Ingest { key, until, bytes, .. } = op {
                    *until = (*until).min(*key + 20);
                    *bytes = VALUE_BYTES_MIN;
                }
            }
            Step::Reopen(end) => {
                end.close = true;
                end.power_loss = false;
            }
        }
    }
    log
}

fn answers(seed: u64, planted: &BTreeSet<String>, workload: &Workload) -> Answers {
    let world = WorldConfig { planted: planted.clone(), ..WorldConfig::calm(seed) };
    let shared = Shared::new(workload);
    shared.with(|state| state.own.answers = Some(Vec::new()));
    let run = drive::run_with(&world, &shared);
    (shared.with(|state| state.own.answers.take()).unwrap_or_default(), run.outcome.violation)
}

/// Records the clients' answers since the last opening, followed by `trailer`, if a comparison needs them.
pub(super) fn note(state: &mut State, trailer: impl FnOnce() -> String) {
    let Some(answers) = &mut state.own.answers else { return };
    let history = &state.history;
    for commit in &history.commits {
        let reported = match commit.ending {
            Ending::Acknowledged { first, last, .. } => format!("got sequence numbers {first} to {last}"),
            Ending::Refused | Ending::Unknown => "failed".into(),
        };
        answers.push(format!("step {} {reported}", commit.step));
    }

    for view in &history.views {
        let at = view.seq.map_or(String::new(), |seq| format!(" at sequence number {seq}"));
        answers.push(format!("step {} read{at}: {}", view.step, sights(view)));
    }
    answers.push(trailer());
}

fn sights(view: &crate::check::history::View) -> String {
    let sight = |sight: &crate::check::history::Sight| {
        let found = sight
            .found
            .iter()
            .map(|(key, stamp)| format!(" {key} = {} of step {} on {:x}", stamp.bytes, stamp.step, stamp.under));
        format!("keys {}..{}:{}", sight.start, sight.end, found.collect::<Vec<_>>().join(","))
    };
    view.sights.iter().map(sight).collect::<Vec<_>>().join("; ")
}

fn first_difference(plain: &Answers, other: &Answers) -> Option<(String, String)> {
    let count = plain.0.len().max(other.0.len());
    let answer = |of: &Answers, at: usize| of.0.get(at).cloned().unwrap_or_default();
    let differing = (0..count).find(|at| plain.0.get(*at) != other.0.get(*at));
    let violation = |of: &Answers| of.1.as_ref().map(ToString::to_string).unwrap_or_default();
    match differing {
        Some(at) => Some((answer(plain, at), answer(other, at))),
        None if plain.1.is_some() || other.1.is_some() => Some((violation(plain), violation(other))),
        None => None,
    }
}

impl Difference {
    /// Runs both again; returns this difference with its new answers, if they still differ.
    fn again(&self) -> Option<Difference> {
        let plain = answers(self.seed, &self.planted, &self.log);
        let other = answers(self.seed, &self.planted, &self.log.with(|of| of.options = self.options.clone()));
        first_difference(&plain, &other).map(|answers| Difference { answers, ..self.clone() })
    }

    /// Shrinks the difference in at most `runs_max` runs and returns the smallest one found.
    pub fn reduced(&self, runs_max: u64) -> Difference {
        let mut reducer = Reducer { best: self.clone(), tries: runs_max };
        loop {
            let before = reducer.best.clone();
            parts(before.log.steps.len(), |range| {
                reducer.change(|of| {
                    of.log.steps.drain(range);
                })
            });
            for at in 0..reducer.best.log.steps.len() {
                reducer.each(|of| of.smaller(at));
            }
            reducer.each(|of| vec![of.with(|of| of.key_shape = crate::check::value::KeyShape::Short)]);
            reducer.options();
            if reducer.best == before || reducer.tries == 0 {
                return reducer.best;
            }
        }
    }

    /// Returns the names of the options that differ from the plain ones.
    pub fn changed(&self) -> Vec<String> {
        let plain = fields(&self.log.options);
        let other = fields(&self.options);
        other.into_iter().filter(|(name, value)| plain.get(name) != Some(value)).map(|(name, _)| name).collect()
    }
}

struct Reducer {
    best: Difference,
    tries: u64,
}

impl Reducer {
    /// Keeps a change if the answers still differ after it.
    fn change(&mut self, change: impl FnOnce(&mut Difference)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        if self.tries == 0 || candidate == self.best {
            return false;
        }
        self.tries -= 1;
        candidate.again().map(|kept| self.best = kept).is_some()
    }

    /// Tries each change that `of` makes to the log. After a success it continues from the new one.
    fn each(&mut self, of: impl Fn(&Workload) -> Vec<Workload>) {
        let mut at = 0;
        while let Some(log) = of(&self.best.log).into_iter().nth(at) {
            if !self.change(|of| of.log = log) {
                at += 1;
            }
        }
    }

    /// Tries the plain value of each option.
    fn options(&mut self) {
        for (name, value) in fields(&self.best.log.options) {
            let mut changed = fields(&self.best.options);
            changed.insert(name, value);
            if let Ok(options) = serde_json::from_value(changed.into()) {
                self.change(|of| of.options = options);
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
                Step::Client { id, op: Op::Sleep { us }, .. } => writeln!(f, "  step {id}: sleeps {us} us")?,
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
