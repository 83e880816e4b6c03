//! Code shared by the database profiles: history recording, checking and full scans.
//!
//! Called by their clients, and by their processes when they open and close the database.

use super::engine::value::{KeyId, Keys, Stamp, StepId, decode};
use super::engine::workload::COLD_DIR;
use super::shared::{Shared, State, Subject, is_permanent};
use crate::check::durability::{self, Content, Recovered};
use crate::check::history::{Commit, Ending, History, Promise, Sight, Stop, Time, View};
use crate::check::{Counts, model, scrub};
use crate::runtime::env::check_expiry_clock;
use crate::{Harness, SimEnv, Violation};
use aidb::env::{Disk, Env, read_file};
use aidb::lsm::{CommitInfo, DbIterator, Durability, Engine, Statistics, WriteBatch, WriteOptions};
use aidb::{Error, ErrorKind};
use std::path::Path;

/// The database directory.
pub(super) const DIR: &str = "/db";
/// The step ID reported for reads and writes that are not part of the workload.
const INTERNAL_STEP: StepId = StepId::MAX;

/// A system under test that is a database storing self-identifying values.
pub(super) trait Database: Subject<Fixed = Keys, History = History> {
    /// Returns the run state that all database profiles share.
    fn kept(own: &mut Self::Own) -> &mut DatabaseState;
}

/// Mutable run state common to the database profiles.
#[derive(Default)]
pub(super) struct DatabaseState {
    /// When the first `Poisoned` error since the last open was returned.
    pub(super) poisoned: Option<Time>,
    /// A violation, and the number of corrupted locations that would explain it.
    deferred_violation: Option<(usize, Violation)>,
    /// The number of tables and blob files that the engine last reported.
    tables: u64,
}

impl DatabaseState {
    /// Records the time of the first `Poisoned` error, after which failed writes count as rejected.
    pub(super) fn on_error(&mut self, history: &mut History, error: &Error) {
        if *error.kind() == ErrorKind::Poisoned && self.poisoned.is_none() {
            self.poisoned = Some(history.tick());
        }
    }

    /// Takes the deferred violation, unless enough locations were corrupted to explain it.
    pub(super) fn survived(&mut self, harness: &Harness) -> Option<Violation> {
        let damages = harness.damage().len();
        self.deferred_violation.take().filter(|(needed, _)| damages < *needed).map(|(_, violation)| violation)
    }
}

impl<S: Database> Shared<S> {
    pub(super) fn keys(&self) -> &Keys {
        &self.plan().fixed
    }

    /// Decodes an entry. A key or value that no client wrote is a violation.
    pub(super) fn entry(&self, step: StepId, key: &[u8], value: &[u8]) -> Option<(KeyId, Stamp)> {
        let Some(id) = self.keys().find(key) else {
            self.fail("wrong-bytes", format!("step {step} read a key that was never written: {key:02x?}"));
            return None;
        };
        let fail = |what| self.fail("wrong-bytes", format!("step {step} read a wrong value for key {id}: {what}"));
        Some((id, decode(id, value).map_err(fail).ok()?))
    }

    /// Records an error from another directory, such as a checkpoint. Write rejections there do not affect the main
    /// database.
    pub(super) fn record_side_error(&self, what: impl FnOnce() -> String, error: &Error) {
        let poisoned = self.with(|state| S::kept(&mut state.own).poisoned);
        self.record_error(what, error);
        self.with(|state| S::kept(&mut state.own).poisoned = poisoned);
    }

    /// Opens the database, retrying transient errors. A `Poisoned` error from one attempt does not carry over.
    pub(super) fn open<T>(&self, env: &SimEnv, open: impl FnMut() -> aidb::Result<T>) -> Option<T> {
        self.with(|state| {
            state.write_failed_at = None;
            S::kept(&mut state.own).poisoned = None;
            state.history.opens(state.stop == Some(Stop::Close));
        });
        let opened = self.retry(env, "open", is_permanent, open);
        self.with(|state| S::kept(&mut state.own).poisoned = None);
        opened
    }

    /// Records the start of a commit and returns its index in the history.
    pub(super) fn commit_called(
        &self,
        step: StepId,
        writes: Vec<(KeyId, Option<Stamp>)>,
        operations: u64,
        promise: Promise,
    ) -> usize {
        self.with(|state| {
            let called = state.history.tick();
            let ending = Ending::Unknown;
            state.history.commits.push(Commit { step, writes, operations, promise, called, ending });
            state.history.commits.len() - 1
        })
    }

    /// Records that a commit was acknowledged with `last` as its last sequence number.
    pub(super) fn commit_acknowledged(&self, index: usize, last: u64) {
        self.with(|state| {
            let at = state.history.tick();
            let commit = &mut state.history.commits[index];
            let first = (last + 1).saturating_sub(commit.operations);
            commit.ending = Ending::Acknowledged { at, first, last };
        });
    }

    /// Records that a commit failed. It counts as rejected only if the database was already known to be poisoned when
    /// it started. Otherwise its outcome stays unknown.
    pub(super) fn commit_failed(&self, index: usize, error: &Error) {
        self.with(|state| {
            let at = state.history.tick();
            let poisoned = S::kept(&mut state.own).poisoned;
            let commit = &mut state.history.commits[index];
            let refused = matches!(error.kind(), ErrorKind::Poisoned | ErrorKind::Closed | ErrorKind::ReadOnly);
            if refused && poisoned.is_some_and(|poisoned| poisoned < commit.called) {
                commit.ending = Ending::Refused;
            }
            state.write_failed_at.get_or_insert(at);
        });
    }

    /// Records the result of commit `index`. `what` describes it in error messages.
    pub(super) fn committed(&self, what: impl FnOnce() -> String, index: usize, result: aidb::Result<CommitInfo>) {
        match result {
            Ok(info) => self.commit_acknowledged(index, info.seq.0),
            Err(error) => {
                self.record_error(what, &error);
                self.commit_failed(index, &error);
            }
        }
    }

    /// Runs `call` and, if it succeeds, raises the durability of all earlier commits to `promise`.
    pub(super) fn durability_barrier(
        &self,
        id: StepId,
        name: &str,
        promise: Promise,
        call: impl FnOnce() -> aidb::Result<()>,
    ) {
        let called = self.tick();
        match call() {
            Ok(()) => self.with(|state| state.history.persists.push((called, promise))),
            Err(error) => {
                self.record_error(|| format!("{name} in step {id}"), &error);
                self.note_write_failure();
            }
        }
    }

    /// Records a new view and returns its index in the history.
    pub(super) fn view(&self, step: StepId, called: Time, seq: Option<u64>) -> usize {
        self.with(|state| {
            let opened = state.history.tick();
            state.history.views.push(View { step, called, opened, seq, late: false, sights: Vec::new() });
            state.history.views.len() - 1
        })
    }

    /// Records reads made through `view`.
    pub(super) fn saw(&self, view: usize, sights: impl IntoIterator<Item = Sight>) {
        self.with(|state| state.history.views[view].sights.extend(sights));
    }

    /// Runs the standard checkers and `extra_check` on a reopened database, and makes its contents the baseline for a
    /// new history. Returns false on a violation.
    pub(super) fn verify_recovery(
        &self,
        content: Content,
        visible: u64,
        extra_check: impl FnOnce(&mut State<S>, &Content) -> Result<(), Violation>,
    ) -> bool {
        let verdict: Result<(), Violation> = self.with(|state| {
            let stop = state.stop.unwrap_or(Stop::Close);
            state.counts.recoveries += 1;
            // The full scan evaluated expiry using a clock reading from before this point.
            state.history.tick();
            model::check(&state.history).map_err(model_violation)?;
            extra_check(state, &content)?;
            let needed =
                check_recovery(&state.history, Recovered { content: &content, seq: visible }, stop, &mut state.counts)?;
            let damages = |deferred: &Option<(usize, Violation)>| deferred.as_ref().map(|(damages, _)| *damages);
            let kept = S::kept(&mut state.own);
            if damages(&kept.deferred_violation) < damages(&needed) {
                kept.deferred_violation = needed;
            }

            state.history.restart(content, visible);
            state.stop = None;
            Ok(())
        });
        verdict.map_err(|violation| self.fail(&violation.kind, violation.message)).is_ok()
    }

    /// Completes the final open. The recovered database must accept `batch`, which deletes key 0, and give it the
    /// highest sequence number. Then verifies the database and checks all reads since the open.
    pub(super) fn finish(&self, engine: &Engine<SimEnv>, batch: WriteBatch) {
        if let Err(error) = engine.flush() {
            self.record_error(|| "flush in the final open".into(), &error);
        }
        let index = self.commit_called(INTERNAL_STEP, vec![(0, None)], batch.len() as u64, Promise::Power);
        let written = engine.write_opt(batch, WriteOptions { durability: Some(Durability::Sync) });
        self.committed(|| "the final write".into(), index, written);
        self.verify(engine, "in the final open");
        if let Some(violation) = self.with(|state| model::check(&state.history).err()).map(model_violation) {
            self.fail(&violation.kind, violation.message);
        }
        self.with(|state| state.finished = true);
    }

    /// Runs the engine's integrity check and records every error.
    pub(super) fn verify(&self, engine: &Engine<SimEnv>, who: &str) {
        for problem in engine.validate_integrity().map_or_else(|error| vec![error], |report| report.problems) {
            self.record_error(|| format!("validate_integrity {who}"), &problem);
        }
    }

    /// Reads every entry with `read`, whose argument says whether to go backwards, and retries after an error.
    pub(super) fn read_all(
        &self,
        env: &SimEnv,
        read: impl Fn(bool) -> aidb::Result<Option<Content>>,
    ) -> Option<Content> {
        let backward = self.with(|state| state.counts.recoveries % 3 == 1);
        self.retry(env, "reading everything", Error::is_corruption, || read(backward)).flatten()
    }

    /// Reads every entry. Reports a violation and returns `None` if one is invalid or out of order.
    pub(super) fn read_once(&self, mut iterator: DbIterator, backward: bool) -> aidb::Result<Option<Content>> {
        let mut content = Content::new();
        let mut previous = None;
        loop {
            let Some(entry) = (if backward { iterator.next_back() } else { iterator.next() }) else { break };
            let entry = entry?;
            let Some((key, stamp)) = self.entry(INTERNAL_STEP, &entry.key, &entry.value) else { return Ok(None) };
            if previous.is_some_and(|previous| (previous < key) == backward || previous == key) {
                self.fail("wrong-read", format!("a full scan returned key {key} after {previous:?}"));
                return Ok(None);
            }
            previous = Some(key);
            content.insert(key, stamp);
        }
        Ok(Some(content))
    }

    /// Checks the engine's expiry clock.
    pub(super) fn check_expiry_clock(&self, engine: &Engine<SimEnv>) {
        if let Err(message) = check_expiry_clock(engine.clock()) {
            self.fail("clock", message);
        }
    }

    /// Closes or drops the database, and returns its last statistics.
    pub(super) fn leave(&self, engine: Engine<SimEnv>, close: bool) -> Statistics {
        self.leave_with(engine, |engine| close.then(|| engine.close()))
    }

    /// Like [`leave`](Self::leave). `close` returns the result of closing the database, or `None` to drop it.
    pub(super) fn leave_with(
        &self,
        engine: Engine<SimEnv>,
        close: impl FnOnce(&Engine<SimEnv>) -> Option<aidb::Result<()>>,
    ) -> Statistics {
        // Read the clock before closing, because the next open resumes from the time saved during the close.
        self.check_expiry_clock(&engine);
        let closed = close(&engine);
        self.record_shutdown(closed, |state| {
            let now = state.history.tick();
            state.history.persists.push((now, Promise::Power));
        });
        let statistics = engine.statistics();
        let tables: u64 = statistics.levels.iter().map(|level| level.files).sum();
        self.with(|state| S::kept(&mut state.own).tables = tables + statistics.value_files);
        statistics
    }

    /// Checks the files of a closed database.
    pub(super) fn scrub(&self, harness: &mut Harness) {
        let env = harness.env();
        let (closed, tables) = self.with(|state| (state.stop == Some(Stop::Close), S::kept(&mut state.own).tables));
        if !closed || !harness.damage().is_empty() {
            return;
        }

        let current = read_file(env.disk(), &Path::new(DIR).join("CURRENT"));
        let cold = env.disk().list(Path::new(COLD_DIR)).unwrap_or_default();
        let scrubbed = match (env.disk().list(Path::new(DIR)), current) {
            (Ok(entries), Ok(current)) => scrub::check(&entries, &cold, &current, tables),
            (Err(error), _) | (_, Err(error)) => Err(format!("the directory cannot be read: {error}")),
        };
        if let Err(message) = scrubbed {
            harness.violation("scrub", message);
        }
    }
}

/// Returns a hash of a database's content.
pub(super) fn state_hash(history: &History) -> u64 {
    history
        .base
        .iter()
        .fold(0, |hash, (key, stamp)| aidb::base::hash::hash64(&stamp.step.to_le_bytes(), hash ^ u64::from(*key)))
}

/// Checks the contents, first assuming no corruption and then progressively more. Returns how many corrupted locations
/// are needed to explain them, and the violation that applies otherwise.
fn check_recovery(
    history: &History,
    recovered: Recovered<'_>,
    stop: Stop,
    counts: &mut Counts,
) -> Result<Option<(usize, Violation)>, Violation> {
    let mut first_violation = None;
    for damages in [0, 1, 2, 4, 8] {
        match durability::check_within(history, recovered, stop, damages, durability::ARRANGEMENTS_MAX) {
            Ok(thoroughness) => {
                counts.note(thoroughness, history.commits.len());
                return Ok(first_violation.map(|first_violation| (damages, first_violation)));
            }
            Err(fault) => first_violation.get_or_insert(durability_violation(fault)),
        };
    }
    Err(first_violation.expect("every candidate failed the check"))
}

fn durability_violation(fault: durability::Fault) -> Violation {
    match fault {
        durability::Fault::Lost(message) => Violation { kind: "lost-write".into(), message },
        durability::Fault::NotAPrefix(message) => Violation { kind: "not-a-prefix".into(), message },
        durability::Fault::Behind(message) => Violation { kind: "sequence".into(), message },
    }
}

fn model_violation(fault: model::Fault) -> Violation {
    match fault {
        model::Fault::Read(message) => Violation { kind: "wrong-read".into(), message },
        model::Fault::Sequence(message) => Violation { kind: "sequence".into(), message },
    }
}
