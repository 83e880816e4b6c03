//! Records the clients' calls in the history, and checks it whenever the database has been reopened.

use super::edits::Edits;
use super::exemptions::Exemptions;
use super::op::{Call, Maintenance};
use super::options::COLD_DIR;
use super::space::Entries;
use super::workload::IdleJob;
use super::{Shared, State};
use crate::check::durability::{self, ARRANGEMENTS_MAX, Content, Recovered};
use crate::check::history::{Commit, Ending, History, Promise, Sight, Stop, Time, View};
use crate::check::locks::Locks;
use crate::check::value::{KeyId, Keys, Stamp, StepId, decode};
use crate::check::watches::{Events, WatchHistory};
use crate::check::{bank, cycles, model, scrub, serial, survival};
use crate::profile::shared::is_permanent;
use aidb::env::{Env, read_file};
use aidb::lsm::{CommitInfo, DB, Statistics};
use aidb::{Error, ErrorKind};
use aidb_sim::runtime::env::check_expiry_clock;
use aidb_sim::{Harness, Violation};
use std::path::Path;

/// The database directory.
pub(super) const DIR: &str = "/db";
/// The step ID reported for reads and writes that are not part of the workload.
pub(super) const INTERNAL_STEP: StepId = StepId::MAX;

/// What the checkers need to know about the database's errors and files.
#[derive(Default)]
pub(super) struct DatabaseState {
    /// When the first `Poisoned` error since the last open was returned.
    pub(super) poisoned: Option<Time>,
    exemptions: Exemptions,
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
}

impl Shared {
    pub(super) fn keys(&self) -> &Keys {
        &self.plan().fixed
    }

    /// Decodes an entry. A key or value that no client wrote is a violation.
    pub(super) fn entry(&self, step: StepId, key: &[u8], value: &[u8]) -> Option<(KeyId, Stamp)> {
        let Some(id) = self.keys().find(key) else {
            self.fail("wrong-bytes", format!("step {step} read a key that was never written: {key:02x?}"));
            return None;
        };
        if value.is_empty() {
            return Some((id, Stamp::EMPTY));
        }
        let fail = |what| self.fail("wrong-bytes", format!("step {step} read a wrong value for key {id}: {what}"));
        let stamp = decode(id, value).map_err(fail).ok()?;
        self.with(|state| state.history.fading.note_read(id, stamp, value));
        Some((id, stamp))
    }

    /// Records an error from another directory, such as a checkpoint. Write rejections there do not affect the main
    /// database.
    pub(super) fn record_side_error(&self, what: impl FnOnce() -> String, error: &Error) {
        let poisoned = self.with(|state| state.own.kept.poisoned);
        self.record_error(what, error);
        self.with(|state| state.own.kept.poisoned = poisoned);
    }

    /// Opens the database, retrying transient errors. A `Poisoned` error from one attempt does not carry over.
    pub(super) fn open<T>(&self, env: &Env, open: impl FnMut() -> aidb::Result<T>) -> Option<T> {
        self.with(|state| {
            state.write_failed_at = None;
            state.own.kept.poisoned = None;
            state.own.kept.exemptions.examine(state.stop, self.plan().workload.has_wal());
            state.history.opens(state.stop == Some(Stop::Close));
        });
        let opened = self.retry(env, "open", is_permanent, open);
        self.with(|state| state.own.kept.poisoned = None);
        opened
    }

    /// Records the start of a commit and returns its index in the history. Its TTLs count from `started` or later.
    pub(super) fn edits_called(
        &self,
        step: StepId,
        edits: &Edits,
        events: Events,
        operations: u64,
        promise: Promise,
        started: Time,
    ) -> usize {
        let net = edits.net();
        self.with(|state| {
            let history = &mut state.history;
            for (key, effect) in &net {
                if let Some(stamp) = effect.stamp {
                    history.fading.writes(*key, stamp, effect.ttl_us(), started);
                }
            }

            let writes = net.iter().map(|(key, effect)| (*key, effect.stamp)).collect();
            let called = history.tick();
            history.commits.push(Commit { step, writes, operations, promise, called, ending: Ending::Unknown });
            let index = history.commits.len() - 1;
            if edits.cover_gaps() || events.is_ingest() {
                state.own.transactions.imprecise_commits.insert(index);
            }
            state.own.watches.events.insert(index, events);
            index
        })
    }

    /// Records that the call which committed `edits` has returned, which bounds their expiry times.
    pub(super) fn edits_returned(&self, edits: &Edits) {
        for (key, effect) in edits.net() {
            if let Some(stamp) = effect.stamp {
                self.with(|state| state.history.fading.wrote(key, stamp, effect.ttl_us()));
            }
        }
    }

    /// Records that a commit is known to have had no effect.
    pub(super) fn commit_refused(&self, index: usize) {
        self.with(|state| state.history.commits[index].ending = Ending::Refused);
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

    /// Like [`commit_acknowledged`](Self::commit_acknowledged), for a commit whose position in the WAL is known.
    pub(super) fn commit_logged(&self, index: usize, info: CommitInfo) {
        self.commit_acknowledged(index, info.seq.0);
        self.with(|state| {
            if !state.own.watches.events.get(&index).is_some_and(Events::is_ingest) {
                state.own.kept.exemptions.note_logged(info);
            }
        });
    }

    /// Records that a commit failed. It counts as rejected only if the database was already known to be poisoned when
    /// it started. Otherwise its outcome stays unknown.
    pub(super) fn commit_failed(&self, index: usize, error: &Error) {
        self.with(|state| {
            let at = state.history.tick();
            let poisoned = state.own.kept.poisoned;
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
            Ok(info) => self.commit_logged(index, info),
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
            state.history.views.push(View {
                step,
                called,
                opened,
                seq,
                late: false,
                is_tentative: false,
                sights: Vec::new(),
            });
            state.history.views.len() - 1
        })
    }

    /// Like [`view`](Self::view), for reads in a transaction.
    pub(super) fn tentative_view(&self, step: StepId, called: Time, seq: Option<u64>) -> usize {
        let view = self.view(step, called, seq);
        self.with(|state| state.history.views[view].is_tentative = true);
        view
    }

    /// Records that the transaction of `view` has committed, so that its reads bind like any others from now on.
    pub(super) fn confirm_view(&self, view: usize) {
        self.with(|state| {
            let history = &mut state.history;
            let confirmed = View { opened: history.tick(), is_tentative: false, ..history.views[view].clone() };
            history.views.push(confirmed);
        });
    }

    /// Records reads made through `view`.
    pub(super) fn saw(&self, view: usize, sights: impl IntoIterator<Item = Sight>) {
        self.with(|state| state.history.views[view].sights.extend(sights));
    }

    /// Runs the checkers on a reopened database, and makes its contents the baseline for a new history. Returns false
    /// on a violation.
    pub(super) fn verify_recovery(&self, content: Content, visible: u64) -> bool {
        let verdict: Result<(), Violation> = self.with(|state| {
            let stop = state.stop.unwrap_or(Stop::Close);
            state.counts.recoveries += 1;
            // The full scan evaluated expiry using a clock reading from before this point.
            state.history.tick();
            model::check(&state.history).map_err(model_violation)?;
            self.check_transactions(state, &content)?;
            let exempt_after = state.own.kept.exemptions.take(visible);
            check_watches(state, visible, exempt_after)?;
            for index in std::mem::take(&mut state.own.synced_later) {
                state.history.commits[index].promise = Promise::Power;
            }

            let recovered = Recovered { content: &content, seq: visible };
            let history = &state.history;
            let checked = durability::check_within(history, recovered, stop, exempt_after, ARRANGEMENTS_MAX);
            state.counts.note(checked.map_err(durability_violation)?, history.commits.len());
            if exempt_after.is_none_or(|seq| seq == u64::MAX) {
                // A separate instance cannot know that the writer's sync has failed.
                let views = history.views.iter().filter(|view| !view.late || state.sync_failures == 0);
                let violation = |message| Violation { kind: "lost-write".into(), message };
                survival::check(history, views, &content).map_err(violation)?;
            }

            state.history.restart(content, visible);
            state.stop = None;
            Ok(())
        });
        verdict.map_err(|violation| self.fail(&violation.kind, violation.message)).is_ok()
    }

    /// Checks that the transactions since the last open were serializable, and have preserved the accounts.
    fn check_transactions(&self, state: &mut State, content: &Content) -> Result<(), Violation> {
        let violation = |kind: &'static str| move |message| Violation { kind: kind.into(), message };
        let history = &state.history;
        let transactions = &mut state.own.transactions;
        let txns = std::mem::take(&mut transactions.finished);
        transactions.locking_commits.clear();
        transactions.imprecise_commits.clear();
        transactions.locks = Locks::default();

        let mut replay = || {
            let checked = serial::check_within(history, &txns, serial::ARRANGEMENTS_MAX);
            checked.map(|thoroughness| state.counts.note(thoroughness, txns.len())).map_err(violation("not-serial"))
        };
        let no_cycle = || cycles::check(history, &txns).map_err(violation("cycle"));
        // Both checkers may find the same violation. Alternate which one runs first, so that either can report it.
        match history.commits.len() % 2 {
            _ if txns.is_empty() => {}
            0 => replay().and_then(|()| no_cycle())?,
            _ => no_cycle().and_then(|()| replay())?,
        }

        if !self.plan().workload.has_accounts {
            return Ok(());
        }
        let found = content.iter().map(|(key, stamp)| (*key, *stamp));
        bank::check(found, &transactions.amounts).map_err(|message| violation("bank")(format!("recovered: {message}")))
    }

    /// Checks the reads since the last open, when no other will follow.
    pub(super) fn verify_reads(&self) {
        if let Some(violation) = self.with(|state| model::check(&state.history).err()).map(model_violation) {
            self.fail(&violation.kind, violation.message);
        }
    }

    /// Reads every entry with `read`, whose argument says whether to go backwards, and retries after an error.
    pub(super) fn read_all(&self, env: &Env, read: impl Fn(bool) -> aidb::Result<Option<Content>>) -> Option<Content> {
        let backward = self.with(|state| state.counts.recoveries % 3 == 1);
        self.retry(env, "reading everything", Error::is_corruption, || read(backward)).flatten()
    }

    /// Reads every entry. Reports a violation and returns `None` if one is invalid or out of order.
    pub(super) fn read_once(&self, mut entries: Entries<'_>, backward: bool) -> aidb::Result<Option<Content>> {
        let mut content = Content::new();
        let mut previous = None;
        while let Some((key, value)) = entries.advance(!backward).transpose()? {
            let Some((key, stamp)) = self.entry(INTERNAL_STEP, &key, &value) else { return Ok(None) };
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
    pub(super) fn check_expiry_clock(&self, engine: &DB) {
        if let Err(message) = check_expiry_clock(engine.clock()) {
            self.fail("clock", message);
        }
    }

    /// Returns the database's last statistics. `close` returns the result of closing it, or `None` to drop it.
    pub(super) fn leave(&self, engine: &DB, close: impl FnOnce() -> Option<aidb::Result<()>>) -> Statistics {
        // Read the clock before closing, because the next open resumes from the time saved during the close.
        self.check_expiry_clock(engine);
        let closed = close();
        self.record_shutdown(closed, |state| {
            let now = state.history.tick();
            state.history.persists.push((now, Promise::Power));
        });
        let statistics = engine.statistics();
        let tables: u64 = statistics.levels.iter().map(|level| level.files).sum();
        self.with(|state| state.own.kept.tables = tables + statistics.value_files);
        statistics
    }

    /// Returns the files in which the jobs that this run starts record their state.
    fn progress_files(&self) -> Vec<&'static str> {
        let workload = &self.plan().workload;
        let scrubs = workload.settings.idle_job == Some(IdleJob::Scrub);
        let compacts = workload.ops().any(|op| matches!(op.call, Call::Maintain(Maintenance::CompactInSteps { .. })));
        let mut files = Vec::from_iter(scrubs.then_some("SCRUB").into_iter().chain(compacts.then_some("COMPACTING")));
        if self.with(|state| state.own.backups) {
            // The temporary file of an interrupted first backup stays until the next one.
            files.extend(["IDENTITY", "IDENTITY.tmp"]);
        }
        files
    }

    /// Checks the files of a closed database.
    pub(super) fn scrub(&self, harness: &mut Harness) {
        let env = harness.env();
        let (closed, tables) = self.with(|state| (state.stop == Some(Stop::Close), state.own.kept.tables));
        if !closed || !harness.damage().is_empty() {
            return;
        }

        let current = read_file(env.disk(), &Path::new(DIR).join("CURRENT"));
        let cold = env.disk().list(Path::new(COLD_DIR)).unwrap_or_default();
        let scrubbed = match (env.disk().list(Path::new(DIR)), current) {
            (Ok(mut entries), Ok(current)) => {
                entries.retain(|entry| !self.progress_files().contains(&entry.name.to_string_lossy().as_ref()));
                scrub::check(&entries, &cold, &current, tables)
            }
            (Err(error), _) | (_, Err(error)) => Err(format!("the directory cannot be read: {error}")),
        };
        if let Err(message) = scrubbed {
            harness.violation("scrub", message);
        }
    }
}

/// Returns a hash of a database's content.
pub(super) fn state_hash(history: &History) -> u64 {
    history.base.iter().fold(0, |hash, (key, stamp)| {
        aidb_engine::base::hash::hash64(&stamp.step.to_le_bytes(), hash ^ u64::from(*key))
    })
}

/// Checks what the watchers received, and that the database still has the synced commits among that.
fn check_watches(state: &mut State, visible: u64, exempt_after: Option<u64>) -> Result<(), Violation> {
    let watches: WatchHistory = std::mem::take(&mut state.own.watches);
    let violation = |message| Violation { kind: "wrong-event".into(), message };
    let durable = watches.check(&state.history).map_err(violation)?;
    if visible < durable.min(exempt_after.unwrap_or(u64::MAX)) {
        return Err(violation(format!("commit {durable} reached a watcher, and was then lost")));
    }
    Ok(())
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
