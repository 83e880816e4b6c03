//! The process under test: opens the database, checks recovery, serves clients and closes.
//!
//! `serve_once` handles one open of the database, and `finish` handles the final, fault-free one. Both run on fibers.

use super::client::{Caller, Client};
use super::op::{Api, Change, EngineOp, Level, WriteWay};
use super::opened::{CHUNK_BYTES, Opened};
use super::recorder::{DIR, INTERNAL_STEP, state_hash};
use super::upgrades::Shop;
use super::workload::{End, EngineWorkload, Layout, Step};
use super::{Own, Shared, State, Subject, answers, backups, corrupt_blocks, counter, idle};
use super::{mistakes, moved, scratch, starvation, typed, watcher};
use crate::check::history::{History, Time};
use crate::check::value::{Keys, StepId};
use crate::check::{format_markers, secrets};
use crate::profile::shared;
use aidb::env::Env;
use aidb_engine::lsm::DiskLimit;
use aidb_sim::runtime::disk::deny_space_to_jobs;
use aidb_sim::{Harness, Simulated};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the listener to receive the close event.
const LISTENER_TIMEOUT_MS: u32 = 10_000;
/// The first step ID for writes issued just before a close. No workload's steps come near it.
const FIRST_CLOSING_ID: StepId = 3_900_000;

impl shared::Subject for Subject {
    type Workload = EngineWorkload;
    type Op = EngineOp;
    type End = End;
    type History = History;
    type Fixed = Arc<Keys>;
    type Own = Own;

    const NAME: &'static str = "database";
    const OPENINGS_MAX: u32 = 4;

    fn steps(workload: &EngineWorkload) -> &[Step] {
        &workload.steps
    }

    fn begin(workload: &EngineWorkload) -> (Arc<Keys>, History, Own) {
        let mut history = History::default();
        history.fading.filtered = workload.has_filter();
        (Arc::new(workload.keys()), history, Own::default())
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    fn on_error(state: &mut State, error: &aidb::Error) {
        state.own.kept.on_error(&mut state.history, error);
    }

    /// Opens the database, serves the clients, and then closes or drops it. Returns whether the process should exit.
    fn serve_once(env: &Env, shared: &Shared) -> bool {
        let Some(opened) = recover(env, shared, false) else { return true };
        let env = &opened.engine.env().hold_dir(DIR.as_ref()).expect("the database is open");
        env.sim_disk().displace(true);
        let watchers = Rc::default();
        shared.run_clients(env, |number| Client::new(env, shared, &opened, number, &watchers), Client::step);
        deny_space_to_jobs(false);
        watcher::check_delivery(env, shared);

        let is_done = if shared.failed() {
            drop(opened);
            true
        } else {
            Caller::new(env, shared, &opened, INTERNAL_STEP, Api::Blocking).check_no_leaked_locks();
            shared.end_opening(|close| shut_down(env, shared, opened, close, Api::Cancelled))
        };
        for watcher in watchers.take() {
            watcher.join();
        }
        env.sim_disk().displace(false);
        is_done
    }

    fn same_process(state: &State) -> bool {
        state.history.commits.len().is_multiple_of(2)
    }

    /// Runs the process one last time, without faults. The recovered database must accept a write and give it the
    /// highest sequence number, and then be sound.
    fn finish(env: &Env, shared: &Shared) {
        let Some(opened) = recover(env, shared, true) else { return };
        let caller = Caller::new(env, shared, &opened, INTERNAL_STEP, Api::Blocking);
        caller.flush();
        caller.write(&[Change::Delete { key: 0 }], Level::Sync, WriteWay::Batch, None);
        caller.verify();
        shared.verify_reads();
        shared.with(|state| {
            state.finished = true;
            answers::note(state, || "the end".into());
        });

        if let Layout::Typed(codec) = caller.workload().layout()
            && let Err(error) = typed::check_repair(env, shared, &opened, codec)
        {
            shared.record_side_error(|| "the repair of a typed map".into(), &error);
        }
        idle::check(&caller);
        shut_down(env, shared, opened, true, Api::Cancelled);
        starvation::check(env, shared);
        mistakes::check(env, shared);
        corrupt_blocks::check(env, shared);
        moved::check(env, shared);
    }

    fn check_files(harness: &mut Harness, shared: &Shared) {
        shared.scrub(harness);
        let options = &shared.plan().workload.options;
        format_markers::check_disk(0, options.keys(harness.incarnations()).as_ref());
        if let Err(message) = secrets::check(&harness.files(), DIR, matches!(options.encryption, 1 | 2)) {
            harness.violation("secrets", message);
        }
    }

    fn state_hash(state: &State) -> u64 {
        state_hash(&state.history)
    }
}

/// Opens the database, checks it against the oracle, and makes it the baseline for a new history. If that fails after
/// the open, `closes_on_failure` decides whether the database is closed or dropped.
fn recover(env: &Env, shared: &Shared, closes_on_failure: bool) -> Option<Rc<Opened>> {
    deny_space_to_jobs(false);
    let opening = shared.with(|state| state.counts.recoveries);
    let mut opened = shared.open(env, || Opened::open(env, shared))?;
    // Separated chunks must also survive an open without the setting, as by the `aidb` CLI.
    if opening % 4 != 3 {
        opened.engine.separate_chunks(CHUNK_BYTES as usize);
    }
    // Leveled and sliced compaction must each continue from the other's tables.
    if shared.plan().workload.has_disk_limit && opening % 4 != 2 {
        opened.engine.set_disk_limit(DiskLimit::new(DiskLimit::BYTES_MIN));
    }

    if !check_recovery(env, shared, &opened) {
        // An async close issues a write, and there is no valid history to record it in.
        shut_down(env, shared, Rc::new(opened), closes_on_failure, Api::Blocking);
        return None;
    }
    opened.counter = counter::open(env, shared);
    opened.shop = Shop::open(env, shared, opening);

    let opened = Rc::new(opened);
    let caller = Caller::new(env, shared, &opened, opening as StepId, Api::Blocking);
    caller.verify_indexes();
    if caller.workload().settings.is_dense
        && let Err(error) = caller.read_all(None, (opening % u64::from(shared.keys().count())) as u16)
    {
        shared.record_error(|| "reading everything after a recovery".into(), &error);
    }
    Some(opened)
}

/// Returns false if reading fails or a checker does.
fn check_recovery(env: &Env, shared: &Shared, opened: &Opened) -> bool {
    let Some(content) = shared.read_all(env, |backward| opened.read_content(shared, backward)) else { return false };
    backups::check_all(env, shared);
    if let Err(error) = scratch::check_recovered(shared, &opened.engine) {
        shared.record_error(|| "reading a client's keyspace".into(), &error);
    }
    if shared.failed() {
        return false;
    }

    let visible = opened.engine.visible_seq().0;
    let report = opened.engine.recovery_report();
    if report.replayed_operations > visible.min(report.replayed_bytes) {
        shared.fail("sequence", format!("the database opened at sequence {visible}, but reports {report:?}"));
    }
    shared.with(|state| answers::note(state, || format!("opened at {visible} with {content:?}")));
    shared.verify_recovery(content, visible)
}

/// Closes or drops the database. After a close, waits for the listener's final event and then checks all events.
fn shut_down(env: &Env, shared: &Shared, opened: Rc<Opened>, close: bool, api: Api) {
    let id = FIRST_CLOSING_ID + shared.with(|state| state.counts.recoveries) as StepId;
    let caller = Caller::new(env, shared, &opened, id, api);
    let statistics = shared.leave(&opened.engine, || {
        if close {
            return Some(caller.close());
        }
        caller.cancel_close();
        None
    });
    let event_log = if close { opened.event_log.clone() } else { None };
    drop(opened);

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
