//! The process under test: opens the database, checks recovery, serves clients and closes.
//!
//! `serve_once` handles one open of the database, and `finish` handles the final, fault-free one. Both run on fibers.

use super::client::Client;
use super::mirrored_db::{CHUNK_BYTES, Change, Opened};
use super::workload::{End, EngineOp, EngineWorkload, Step};
use super::{
    Own, Shared, State, Subject, accessors, answers, api_trial, async_client, background_jobs, backups, common,
    operator_trial, race_windows, trials, watches,
};
use crate::check::durability::Content;
use crate::check::history::{History, Time};
use crate::check::value::Keys;
use crate::check::{format_markers, secrets};
use crate::profile::database::{DIR, Database, DatabaseState, state_hash};
use crate::{Harness, SimEnv, Violation};
use aidb::env::Env;
use std::time::Duration;

/// How long to wait for the listener to receive the close event.
const LISTENER_TIMEOUT_MS: u32 = 10_000;

impl common::Subject for Subject {
    type Workload = EngineWorkload;
    type Op = EngineOp;
    type End = End;
    type History = History;
    type Fixed = Keys;
    type Own = Own;

    const NAME: &'static str = "database";
    const OPENINGS_MAX: u32 = 4;

    fn steps(workload: &EngineWorkload) -> &[Step] {
        &workload.steps
    }

    fn begin(workload: &EngineWorkload) -> (Keys, History, Own) {
        let mut history = History::default();
        history.fading.filtered = workload.options.filter;
        (workload.keys(), history, Own::default())
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    fn on_error(state: &mut State, error: &aidb::Error) {
        state.own.kept.on_error(&mut state.history, error);
    }

    /// Opens the database, serves the clients, and then closes or drops it. Returns whether the process should exit.
    fn serve_once(env: &SimEnv, shared: &Shared) -> bool {
        let Some(opened) = open(env, shared) else { return true };
        if !check_recovery(env, shared, &opened) {
            shut_down(env, shared, opened, false);
            return true;
        }
        let client = || Client::new(env.clone(), opened.clone(), shared.clone());
        shared.run_clients(env, client, Client::step);
        if shared.failed() {
            return true;
        }
        shared.end_opening(|close| shut_down(env, shared, opened, close))
    }

    fn same_process(state: &State) -> bool {
        state.history.commits.len().is_multiple_of(2)
    }

    /// Runs the process one last time, without faults: the whole database is read and verified, and receives one more
    /// write.
    fn finish(env: &SimEnv, shared: &Shared) {
        let Some(opened) = open(env, shared) else { return };
        if !check_recovery(env, shared, &opened) {
            // Use the blocking close, because an async close issues a write and there is no valid history to record it
            // in.
            return shut_down(env, shared, Opened { async_handles: None, ..opened }, true);
        }
        let engine = opened.engine.clone();
        shared.finish(&engine, opened.batch([Change::Delete(shared.keys().bytes(0))]));
        shared.with(|state| answers::note(state, || "the end".into()));
        drop(engine);
        shut_down(env, shared, opened, true);
        // Metamorphic runs skip the tests in `trials.rs`, because shrinking the operation log cannot minimize their
        // failures.
        if shared.with(|state| state.own.answers.is_none()) {
            trials::run(env, shared);
            background_jobs::check(env, shared);
            api_trial::run(env, shared);
        }
    }

    fn survived(state: &mut State, harness: &Harness) -> Option<Violation> {
        state.own.kept.survived(harness)
    }

    fn check_files(harness: &mut Harness, shared: &Shared) {
        shared.scrub(harness);
        let options = &shared.plan().workload.options;
        format_markers::check_disk(0, options.keys(harness.incarnations()).as_ref());
        if let Err(message) = secrets::check(&harness.files(), DIR, matches!(options.encryption, 1 | 2)) {
            harness.violation("secrets", message);
        }
        if shared.with(|state| state.own.answers.is_none()) {
            race_windows::check(harness, shared);
            operator_trial::check(harness, shared);
            watches::check(harness, shared);
        }
    }

    fn state_hash(state: &State) -> u64 {
        state_hash(&state.history)
    }
}

impl Database for Subject {
    fn kept(own: &mut Own) -> &mut DatabaseState {
        &mut own.kept
    }
}

/// Closes or drops the database. After a close, waits for the listener's final event and then checks all events.
fn shut_down(env: &SimEnv, shared: &Shared, opened: Opened, close: bool) {
    let statistics = shared.leave_with(opened.engine.clone(), |_| {
        if close {
            return Some(async_client::close(shared, &opened));
        }
        async_client::cancel_close(shared, &opened);
        None
    });
    let event_log = opened.event_log.clone();
    drop(opened);
    if !close {
        return;
    }

    let Some(event_log) = event_log else { return };
    for _ in 0..LISTENER_TIMEOUT_MS {
        if event_log.is_closed() {
            if let Err(message) = event_log.check(&statistics) {
                shared.fail("events", message);
            }
            return;
        }
        env.sleep(Duration::from_millis(1));
    }
    shared.fail("events", "the listener was not notified that the engine closed".into());
}

/// Opens the database. Errors are recorded, and transient ones retried.
fn open(env: &SimEnv, shared: &Shared) -> Option<Opened> {
    let opening = shared.with(|state| state.counts.recoveries);
    let opened = shared.open(env, || Opened::open(env, &shared.plan().workload, opening))?;
    // Separated chunks must also survive an open without the setting, as by the `aidb` CLI.
    if opening % 4 != 3 {
        opened.engine.separate_chunks(CHUNK_BYTES as usize);
    }
    // Leveled and sliced compaction must each continue from the other's tables.
    if shared.plan().workload.has_disk_limit && opening % 4 != 2 {
        opened.engine.set_disk_limit(aidb::lsm::DiskLimit::new(aidb::lsm::DiskLimit::BYTES_MIN));
    }
    Some(opened)
}

/// Reads everything, checks it against the oracle, and makes it the baseline for a new history. Returns false if
/// reading fails.
fn check_recovery(env: &SimEnv, shared: &Shared, opened: &Opened) -> bool {
    let Some(content) = shared.read_all(env, |backward| read_keyspaces(shared, opened, backward)) else { return false };
    backups::check_all(env, shared);
    accessors::check_recovered(shared, opened);
    if shared.failed() {
        return false;
    }
    let visible = opened.engine.visible_seq().0;
    shared.with(|state| answers::note(state, || format!("opened at {visible} with {content:?}")));
    shared.verify_recovery(content, visible, |_, _| Ok(()))
}

/// Reads the default keyspace and checks that the mirror keyspace, if any, matches it.
pub(super) fn read_keyspaces(shared: &Shared, opened: &Opened, backward: bool) -> aidb::Result<Option<Content>> {
    // Use one snapshot so that both keyspaces evaluate expiry at the same time.
    let snapshot = opened.engine.snapshot();
    let content = shared.read_once(snapshot.iter(), backward)?;
    if let Some(content) = &content
        && let Some(twin) = &opened.twin
    {
        let Some(other) = shared.read_once(snapshot.of(twin)?.iter(), !backward)? else { return Ok(None) };
        if *content != other {
            let message = format!("a keyspace contains {other:?}, but the default keyspace contains {content:?}");
            shared.fail("keyspaces-apart", message);
            return Ok(None);
        }
    }
    Ok(content)
}
