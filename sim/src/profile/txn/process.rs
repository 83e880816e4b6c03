//! The process under test: opens the database, checks recovery, serves clients and closes.

use super::client::Client;
use super::opened::Opened;
use super::workload::{Op, Step, TxnWorkload};
use super::{Own, Shared, State, Subject, common, counter};
use crate::check::durability::Content;
use crate::check::history::{History, Time};
use crate::check::locks::Locks;
use crate::check::value::Keys;
use crate::check::{bank, cycles, serial};
use crate::profile::database::{Database, DatabaseState, state_hash};
use crate::profile::engine::workload::End;
use crate::{Harness, SimEnv, Violation};
use aidb::lsm::{TransactionOptions, WriteBatch};
use std::time::Duration;

impl common::Subject for Subject {
    type Workload = TxnWorkload;
    type Op = Op;
    type End = End;
    type History = History;
    type Fixed = Keys;
    type Own = Own;

    const NAME: &'static str = "database";
    const OPENINGS_MAX: u32 = 4;

    fn steps(workload: &TxnWorkload) -> &[Step] {
        &workload.steps
    }

    fn begin(workload: &TxnWorkload) -> (Keys, History, Own) {
        (workload.keys(), History::default(), Own::default())
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    fn on_error(state: &mut State, error: &aidb::Error) {
        state.own.kept.on_error(&mut state.history, error);
    }

    /// Opens the database, serves the clients, and then closes or drops it. Returns whether the process should exit.
    fn serve_once(env: &SimEnv, shared: &Shared) -> bool {
        let Some(mut opened) = open(env, shared) else { return true };
        if !check_recovery(env, shared, &opened) {
            shared.leave(opened.engine, false);
            return true;
        }

        opened.counter = counter::open(env, shared);
        let client = || Client { env: env.clone(), opened: opened.clone(), shared: shared.clone() };
        shared.run_clients(env, client, |client, id, op| client.step(id, op));
        if shared.failed() {
            return true;
        }
        check_no_leaked_locks(shared, &opened);
        shared.end_opening(|close| {
            shared.leave(opened.engine, close);
        })
    }

    fn same_process(state: &State) -> bool {
        state.history.commits.len().is_multiple_of(2)
    }

    /// Runs the process one last time, without faults: the whole database is read and verified, and receives one more
    /// write.
    fn finish(env: &SimEnv, shared: &Shared) {
        let Some(opened) = open(env, shared) else { return };
        if !check_recovery(env, shared, &opened) {
            shared.leave(opened.engine, true);
            return;
        }
        drop(counter::open(env, shared));
        let engine = opened.engine.clone();
        let mut batch = WriteBatch::new();
        opened.push(&mut batch, shared.keys(), 0, None);
        shared.finish(&engine, batch);
        shared.leave(engine, true);
        super::starvation::check(env, shared);
    }

    fn survived(state: &mut State, harness: &Harness) -> Option<Violation> {
        state.own.kept.survived(harness)
    }

    fn check_files(harness: &mut Harness, shared: &Shared) {
        shared.scrub(harness);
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

/// Opens the database. Errors are recorded, and transient ones retried.
fn open(env: &SimEnv, shared: &Shared) -> Option<Opened> {
    shared.open(env, || Opened::open(env, &shared.plan().workload))
}

/// Reads and checks every entry, and makes them the baseline for a new history. Returns false on a violation.
fn check_recovery(env: &SimEnv, shared: &Shared, opened: &Opened) -> bool {
    let Some(content) = shared.read_all(env, |backward| read_all(shared, opened, backward)) else {
        return false;
    };
    let visible = opened.engine.visible_seq().0;
    shared.verify_recovery(content, visible, |state, content| {
        let violation = |kind: &'static str| move |message| Violation { kind: kind.into(), message };
        let history = &state.history;
        let txns = &state.own.txns;
        let mut replay = || {
            let checked = serial::check_within(history, txns, serial::ARRANGEMENTS_MAX);
            checked.map(|thoroughness| state.counts.note(thoroughness, txns.len())).map_err(violation("not-serial"))
        };
        let no_cycle = || cycles::check(history, txns).map_err(violation("cycle"));

        // Both checkers may find the same violation. Alternate which one runs first, so that either can report it.
        if history.commits.len().is_multiple_of(2) {
            replay()?;
            no_cycle()?;
        } else {
            no_cycle()?;
            replay()?;
        }

        let found = content.iter().map(|(key, stamp)| (*key, *stamp));
        bank::check(found, &state.own.amounts).map_err(|message| violation("bank")(format!("recovered: {message}")))?;
        state.own.txns.clear();
        state.own.locked.clear();
        state.own.locks = Locks::default();
        Ok(())
    })
}

/// Reads every keyspace. Returns `None` if an entry is invalid.
fn read_all(shared: &Shared, opened: &Opened, backward: bool) -> aidb::Result<Option<Content>> {
    let snapshot = opened.engine.snapshot();
    let mut all = Content::new();
    for part in opened.parts((0, shared.keys().count())) {
        match shared.read_once(opened.seen(shared, &snapshot, part)?, backward)? {
            Some(content) => all.extend(content),
            None => return Ok(None),
        }
    }
    Ok(Some(all))
}

/// Checks that every key can be locked after all transactions have ended.
fn check_no_leaked_locks(shared: &Shared, opened: &Opened) {
    let options =
        TransactionOptions { pessimistic: true, lock_timeout: Duration::ZERO, ..TransactionOptions::default() };
    let mut txn = opened.engine.transaction(options);
    for key in 0..shared.keys().count() {
        let bytes = shared.keys().bytes(key);
        let locked = match opened.keyspace_of(key) {
            None => txn.get_for_update(bytes),
            Some(keyspace) => txn.get_for_update_in(keyspace, bytes),
        };
        match locked {
            Err(error) if error.is_retryable() => {
                return shared.fail("lock-left", format!("a lock is still held after all transactions ended: {error}"));
            }
            Err(error) => shared.record_error(|| "get_for_update at the end".into(), &error),
            Ok(_) => {}
        }
    }
}
