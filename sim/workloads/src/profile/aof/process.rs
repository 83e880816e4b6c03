//! The process under test: opens the log, checks recovery, serves the clients, and exits cleanly or uncleanly.

use super::client::Client;
use super::op::LogOp;
use super::reader::{self, Reading};
use super::shared::{Own, Shared, State, latest, retained};
use super::workload::{AofWorkload, End, Follower, Step};
use super::{Subject, accessors, corruption, deadlines, leftover_files, moved};
use crate::check::aof_history::{History, Stop, Time};
use crate::check::aof_record::Stamp;
use crate::check::aof_recovery::{self, Fault, Recovered, Rules};
use crate::profile::shared::{self as common, ATTEMPTS, is_permanent};
use aidb::ErrorKind;
use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::Env;
use aidb_engine::log::LogError;
use aidb_sim::{Harness, SimArchive, Simulated, Violation};
use std::time::Duration;

/// The log's directory.
pub(super) const DIR: &str = "/log";
/// The step ID of the record appended during the final open.
const FINAL_APPEND_STEP: u32 = 0;

/// Returns the configuration of the currently open log.
pub(super) fn config(shared: &Shared) -> AofConfig {
    let opening = shared.with(|state| state.own.openings);
    shared.plan().workload.config(opening)
}

impl common::Subject for Subject {
    type Workload = AofWorkload;
    type Op = LogOp;
    type End = End;
    type History = History;
    type Fixed = ();
    type Own = Own;

    const NAME: &'static str = "log";
    const OPENINGS_MAX: u32 = 3;

    fn steps(workload: &AofWorkload) -> &[Step] {
        &workload.steps
    }

    fn begin(workload: &AofWorkload) -> ((), History, Own) {
        ((), History::new(), Own::new(&workload.options))
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    /// Opens the log, serves the clients, and then closes or drops the log. Returns whether the process should exit.
    fn serve_once(env: &Env, shared: &Shared) -> bool {
        let Some(aof) = open(env, shared) else { return true };
        if !check_recovery(env, shared, &aof) {
            shut_down(shared, &aof, false);
            return true;
        }

        let env = &env.hold_dir(DIR.as_ref()).expect("the log is open");
        env.sim_disk().displace(true);
        shared.with(|state| state.own.followed.clear());
        let spawn = |(number, &Follower { from, written, pause_us }): (usize, &Follower)| {
            let follower_env = env.clone();
            let aof = aof.clone();
            let shared = shared.clone();
            let who = format!("follower {number}");
            env.spawn_local(who.clone(), move || {
                Reading { env: &follower_env, aof: &aof, shared: &shared, who, written, pause_us }.follow(from);
            })
        };
        let followers: Vec<_> = shared.plan().workload.followers.iter().enumerate().map(spawn).collect();
        shared.run_clients(env, |_| Client::new(env, &aof, shared), Client::step);
        if shared.failed() {
            shut_down(shared, &aof, true);
            return true;
        }

        shared.end_opening(|close| {
            // A follower ends only when the log is closed.
            let is_closed = shut_down(shared, &aof, close || !followers.is_empty());
            for follower in followers {
                follower.join();
            }
            if is_closed {
                reader::check_followers_finished(shared);
            }
            drop(aof);
            env.sim_disk().displace(false);
        })
    }

    fn same_process(state: &State) -> bool {
        state.own.openings.is_multiple_of(2)
    }

    /// Runs the last incarnation without faults: every record is read and verified, and one more is appended.
    fn finish(env: &Env, shared: &Shared) {
        let Some(aof) = open(env, shared) else { return };
        if !check_recovery(env, shared, &aof) {
            shut_down(shared, &aof, true);
            return;
        }

        check_final_append(shared, &aof);
        accessors::check_appends(shared, &aof);
        shared.verify(&aof, "in the final open");
        deadlines::check_maintenance(env, shared, &aof);
        shared.with(|state| state.finished = true);
        if shut_down(shared, &aof, true) {
            leftover_files::check_no_strays(env, shared);
            corruption::check_detected(env, shared, &aof);
        }
        moved::check(env, shared);
    }

    fn between(harness: &mut Harness, shared: &Shared, end: End) {
        super::tamper(harness, shared, end.manifest);
    }

    fn before_last() {
        SimArchive.land_all();
    }

    fn survived(state: &mut State, harness: &Harness) -> Option<Violation> {
        let damaged = !harness.damage().is_empty();
        // Corruption may look like a torn manifest tail, which rolls the manifest back.
        state.own.manifest_kept &= !damaged;
        state.own.archive_lost = harness.fired().iter().any(super::loses_objects);
        let violation = state.own.unless_damaged.take();
        if damaged { None } else { violation }
    }

    fn tampered(state: &State) -> bool {
        !state.own.manifest_always_kept
    }

    fn is_exempt(state: &State) -> bool {
        !state.own.manifest_always_kept || state.own.archive_lost
    }

    fn state_hash(state: &State) -> u64 {
        let known = state.history.known.iter();
        known.fold(0, |hash, (id, known)| aidb_engine::base::hash::hash64(&known.stamp.step.to_le_bytes(), hash ^ id))
    }
}

/// Opens the log. Errors are recorded, and transient ones retried.
fn open(env: &Env, shared: &Shared) -> Option<Aof> {
    shared.with(|state| state.write_failed_at = None);
    shared.retry(env, "open", is_permanent, || {
        shared.with(|state| state.own.openings += 1);
        let (aof, report) = Aof::open(env.clone(), DIR, config(shared))?;
        accessors::check_recovered(shared, &aof, &report);
        Ok(aof)
    })
}

/// Reads everything, checks it against the oracle, and makes it the baseline for a new history. Returns false if
/// reading fails.
fn check_recovery(env: &Env, shared: &Shared, aof: &Aof) -> bool {
    let Some(recovered) = read_all(env, shared, aof) else { return false };
    let peak = latest(env);
    let fired = env.fired();
    let archive_lost = fired.iter().any(super::loses_objects);
    let was_full = fired.iter().any(|event| matches!(event.fault, aidb_sim::Fault::NoSpace { .. }));
    let verdict = shared.with(|state| {
        let first_retained = retained(&state.history, &state.own.limits, peak);
        let manifest_kept = state.own.manifest_kept;
        let stop = state.stop.unwrap_or(Stop::Close);
        let rules = Rules { stop, damaged: false, was_full, manifest_kept, archive_lost, first_retained };
        state.counts.recoveries += 1;
        let verdict = aof_recovery::check(&state.history, &recovered, rules).or_else(|fault| {
            // Whether a fault corrupted data is known only once the incarnation ends.
            let lenient = aof_recovery::check(&state.history, &recovered, Rules { damaged: true, ..rules });
            if lenient.is_ok() {
                state.own.unless_damaged.get_or_insert_with(|| violation(fault.clone()));
            }
            lenient.map_err(|_| fault)
        });

        verdict.map(|known| {
            let history = &mut state.history;
            let previous = std::mem::replace(&mut history.known, known);
            history.truncated.extend(previous.range(..recovered.first_id));
            history.pins_settled();
            history.open.clear();
            history.durable = recovered.next_id;
            history.written = recovered.next_id;
            history.first_min = recovered.first_id;
            history.first_max = history.first_max.max(recovered.first_id);
            if !manifest_kept {
                history.fence = 0;
                history.pins.clear();
            }
            state.own.manifest_kept = true;
            state.stop = None;
        })
    });
    verdict.map_err(violation).map_err(|failure| shared.fail(&failure.kind, failure.message)).is_ok()
}

fn violation(fault: Fault) -> Violation {
    let (kind, message) = match fault {
        Fault::Lost(message) => ("lost-record", message),
        Fault::Wrong(message) => ("wrong-record", message),
        Fault::Front(message) => ("front", message),
    };
    Violation { kind: kind.into(), message }
}

/// Reads every record, retrying on errors and skipping records that the archive has lost.
fn read_all(env: &Env, shared: &Shared, aof: &Aof) -> Option<Recovered> {
    let mut recovered = Recovered { first_id: aof.first_id(), ..Recovered::default() };
    let mut from = CursorStart::First;
    let mut attempts = 0;
    while let Err(error) = read_from(aof, &mut recovered, from) {
        let truncated = matches!(LogError::of(&error), Some(LogError::Truncated { .. }));
        if !truncated {
            shared.record_error(|| "reading everything".into(), &error);
        }

        let next = recovered.records.last().map_or(recovered.first_id, |last| last.id + 1);
        let next = recovered.unreadable.last().map_or(next, |(_, to)| next.max(*to));
        attempts += 1;
        from = CursorStart::Id(next);
        if truncated {
            // Retention truncated the log during the scan, so start over.
            recovered = Recovered { first_id: aof.first_id(), ..Recovered::default() };
            from = CursorStart::First;
        } else if error.is_corruption() || *error.kind() == ErrorKind::NotFound {
            let lost = env.fired().iter().any(super::loses_objects);
            let segment = aof.segments().into_iter().find(|entry| entry.base_id <= next && next < entry.next_id);
            let segment = match segment {
                Some(segment) if lost => segment,
                _ => {
                    shared.with(|state| state.unavailable = true);
                    return None;
                }
            };
            recovered.unreadable.push((next, segment.next_id));
            from = CursorStart::Id(segment.next_id);
            attempts = 0;
        }

        if attempts > ATTEMPTS {
            return None;
        }
        env.sleep(Duration::from_millis(10));
    }

    // Retention may have advanced the first ID since the scan, so prefer the first ID that the scan saw.
    let read = recovered
        .records
        .first()
        .map(|first| first.id)
        .into_iter()
        .chain(recovered.unreadable.first().map(|range| range.0));
    recovered.first_id = read.min().unwrap_or_else(|| aof.first_id());
    recovered.next_id = aof.next_id();
    Some(recovered)
}

fn read_from(aof: &Aof, recovered: &mut Recovered, from: CursorStart) -> aidb::Result<()> {
    for record in aof.cursor(from)? {
        recovered.records.push(reader::got(&record?));
    }
    Ok(())
}

/// Checks that the recovered log accepts a record and gives it the highest id.
fn check_final_append(shared: &Shared, aof: &Aof) {
    let stamp = Stamp { step: FINAL_APPEND_STEP, index: 0, bytes: 40 };
    let id_min = shared.append_called(FINAL_APPEND_STEP, vec![stamp.bytes], 0);
    let appended =
        aof.append(&crate::check::aof_record::encode(stamp)).and_then(|ticket| ticket.wait().map(|()| ticket));
    match appended {
        Ok(ticket) => shared.append_returned(FINAL_APPEND_STEP, id_min, (&ticket).into()),
        Err(error) => shared.record_error(|| "the final append".into(), &error),
    }
}

/// Closes the log if `close` is set, and returns whether it was closed cleanly.
fn shut_down(shared: &Shared, aof: &Aof, close: bool) -> bool {
    let closed = if close { Some(aof.close()) } else { None };
    shared.record_shutdown(closed, |state| {
        let next = state.history.next_known();
        state.history.promise(next);
    })
}
