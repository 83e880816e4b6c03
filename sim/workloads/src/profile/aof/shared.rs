//! Run state specific to the log profile: appends, durability guarantees and retention.

use super::Subject;
use super::workload::AofOptions;
use crate::check::aof_history::{Got, History, Known, Open};
use crate::check::aof_record::{Stamp, StepId};
use crate::profile::shared;
use aidb::aof::{Aof, Ticket};
use aidb::env::Env;
use aidb::{Error, ErrorKind};
use aidb_engine::base::coding::varint_len;
use aidb_engine::log::format::FRAME_BYTES;
use aidb_sim::runtime::env::is_damaged;
use aidb_sim::{Fault, Simulated, Violation};
use std::ops::Range;

/// Where an acknowledged append was written.
pub(super) struct AppendPosition {
    pub(super) ids: Range<u64>,
    pub(super) lsn: u64,
    /// The earliest position of the next append.
    pub(super) end: u64,
    pub(super) ts: u64,
}

impl From<&Ticket> for AppendPosition {
    fn from(ticket: &Ticket) -> AppendPosition {
        AppendPosition { ids: ticket.ids(), lsn: ticket.lsn().0, end: ticket.end().0, ts: ticket.ts() }
    }
}

/// The plan and mutable state that a run's fibers share.
pub(super) type Shared = shared::Shared<Subject>;
/// Mutable run state.
pub(super) type State = shared::State<Subject>;

/// A retention policy, as `(maximum age in microseconds, maximum bytes)`.
pub(super) type Limits = (Option<u64>, Option<u64>);

/// Mutable run state specific to the log profile.
#[derive(Default)]
pub(super) struct Own {
    /// A deferred violation, which is dropped if at-rest corruption could explain it.
    pub(super) unless_damaged: Option<Violation>,
    /// Every retention policy set during the run.
    pub(super) limits: Vec<Limits>,
    /// How many times the log has been opened.
    pub(super) openings: u64,
    /// Whether the manifest is unchanged since the last open.
    pub(super) manifest_kept: bool,
    /// Whether the manifest has been left intact for the whole run. If not, the log may have lost track of abandoned
    /// uploads.
    pub(super) manifest_always_kept: bool,
    /// Whether archived objects may be lost or corrupted.
    pub(super) archive_lost: bool,
    /// Followers that have finished without error since the last open, each with the ID after its last record.
    pub(super) followed: Vec<(String, u64)>,
}

impl Own {
    pub(super) fn new(options: &AofOptions) -> Own {
        let limits = vec![(options.retention_age_us, options.retention_bytes)];
        Own { limits, manifest_kept: true, manifest_always_kept: true, ..Own::default() }
    }
}

impl Shared {
    /// Reports a violation, unless data was corrupted at rest since the last open.
    pub(super) fn fail_unless_damaged(&self, kind: &str, message: String) {
        self.with(|state| {
            state.own.unless_damaged.get_or_insert_with(|| Violation { kind: kind.into(), message });
        });
    }

    /// Like [`record_error`](Self::record_error), but for writes, whose failure usually stops the clients.
    pub(super) fn record_write_error(&self, what: impl FnOnce() -> String, error: &Error) {
        self.record_error(what, error);
        if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Remote) {
            self.note_write_failure();
        }
    }

    /// Records the start of an append and returns the lowest ID that it may be assigned.
    pub(super) fn append_called(&self, step: StepId, records: Vec<u32>, tag: u32) -> u64 {
        self.with(|state| {
            let called = state.history.tick();
            state.history.open.insert(step, Open { records, tag, called });
            state.history.next_known()
        })
    }

    /// Records that an append returned.
    pub(super) fn append_returned(&self, step: StepId, id_min: u64, position: AppendPosition) {
        let AppendPosition { ids, lsn, end, ts } = position;
        let fault = self.with(|state| {
            let history = &mut state.history;
            history.tick();
            let Some(Open { records, tag, .. }) = history.open.remove(&step) else {
                return Some(format!("step {step} was answered twice"));
            };
            if ids.end - ids.start != records.len() as u64 {
                return Some(format!("step {step} appended {} records and got the ids {ids:?}", records.len()));
            }

            if ids.start < id_min {
                return Some(format!(
                    "step {step} got the ids {ids:?}; {id_min} and later ones were free when it began"
                ));
            }

            let encoded_len = |bytes: u32| varint_len(bytes.into()) as u64 + u64::from(bytes);
            // An append that starts a new frame reports the frame header's position, and its records follow the header.
            let shares_frame = end - lsn == records.iter().copied().map(encoded_len).sum::<u64>();
            let mut next = if shares_frame { lsn } else { lsn + FRAME_BYTES as u64 };
            for (index, (id, bytes)) in ids.clone().zip(records).enumerate() {
                let stamp = Stamp { step, index: index as u32, bytes };
                let lsn = if index == 0 { lsn } else { next };
                next += encoded_len(bytes);
                if let Some(other) = history.known.insert(id, Known { stamp, lsn, ts, tag }) {
                    return Some(format!("steps {} and {step} both got id {id}", other.stamp.step));
                }
            }
            None
        });
        if let Some(message) = fault {
            self.fail("ids", message);
        }
    }

    /// Records that an append was rejected without any effect.
    pub(super) fn append_refused(&self, step: StepId) {
        self.with(|state| state.history.open.remove(&step));
    }

    /// Records that everything below `next` survives a power loss.
    pub(super) fn promise(&self, next: u64) {
        self.with(|state| state.history.promise(next));
    }

    /// Checks a record returned to a reader.
    pub(super) fn check_record(&self, who: &str, got: &Got) -> bool {
        let verdict = self.with(|state| state.history.judge(got));
        verdict.map_err(|message| self.fail("wrong-read", format!("{who}: {message}"))).is_ok()
    }

    /// Runs the log's own verification and records every error.
    pub(super) fn verify(&self, aof: &Aof, who: &str) {
        match aof.verify() {
            Ok(report) => {
                for fault in &report.faults {
                    let error = Error::corruption(&fault.file, fault.offset, &fault.what);
                    self.record_error(|| format!("verify {who}"), &error);
                }
            }
            Err(error) => self.record_error(|| format!("verify {who}"), &error),
        }
    }

    /// Returns the next known ID minus `back`, but at least 1.
    pub(super) fn id_back(&self, back: u64) -> u64 {
        self.with(|state| state.history.next_known().saturating_sub(back).max(1))
    }

    /// Returns the oldest id that must still exist.
    pub(super) fn oldest_required_id(&self, env: &Env) -> u64 {
        let peak = latest(env);
        self.with(|state| {
            let first = state.history.first_max.max(retained(&state.history, &state.own.limits, peak));
            // A corrupted manifest may have lost its pins.
            if is_damaged() { first } else { first.min(state.history.pinned()) }
        })
    }
}

/// Returns an upper bound on the log's clock, which keeps advancing when the wall clock jumps back.
pub(super) fn latest(env: &Env) -> u64 {
    let has_stepped = env.fired().iter().any(|event| matches!(event.fault, Fault::WallStep { .. }));
    env.wall_peak_us() + if has_stepped { env.now().0 / 2_000 } else { 0 }
}

/// Returns the id before which retention may have truncated every record.
///
/// An unacknowledged append may lie between the known records or after them, and retention truncates it like the
/// others. Its timestamp and position are unknown, so the preceding record's serve as lower bounds.
pub(super) fn retained(history: &History, limits: &[Limits], wall_peak_us: u64) -> u64 {
    let unanswered = history.open.values().flat_map(|open| &open.records).copied();
    let size = |bytes: u32| u64::from(bytes) + SLACK_RECORD_BYTES;
    let (count, open_bytes) =
        unanswered.fold((0, SLACK_BYTES), |(count, bytes), record| (count + 1, bytes + size(record)));
    let end_id = history.next_known().max(history.first_max) + count;
    let last = history.known.last_key_value().map(|(_, last)| *last);
    let (last_lsn, last_ts) = last.map_or((0, 0), |last| (last.lsn, last.ts));
    let last_batch = history.known.values().rev().take_while(|known| known.lsn == last_lsn);
    let end = last_lsn + last_batch.map(|known| size(known.stamp.bytes)).sum::<u64>() + open_bytes;
    let peak = wall_peak_us.max(last_ts);
    let mut first = 1;

    for (age, bytes) in limits {
        let expired = |ts: u64| age.is_some_and(|age| ts.saturating_add(age) <= peak);
        if expired(last_ts) || bytes.is_some_and(|bytes| open_bytes >= bytes) {
            first = first.max(end_id);
        }

        // Unanswered appends may also precede the first known record. They may be as old as the log.
        let known = history.known.iter().map(|(id, known)| (*id, known.ts, known.lsn));
        let mut known = [(0, 0, 0)].into_iter().chain(known).peekable();
        while let Some((id, ts, lsn)) = known.next() {
            // Any records between this one and the next known one are unacknowledged, and may share its timestamp.
            let next = known.peek().map(|(next, ..)| *next);
            if expired(ts) {
                first = first.max(next.unwrap_or(end_id));
            }
            if bytes.is_some_and(|bytes| end - lsn >= bytes) {
                first = first.max(next.map_or(id, |next| next - 1));
            }
        }
    }
    first
}

/// Allowance for bytes that count towards retention but belong to no known record: MARK frames, footers and unknown
/// records.
const SLACK_BYTES: u64 = 4 << 10;
/// Allowance for per-record overhead.
const SLACK_RECORD_BYTES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history with `unanswered` unacknowledged records starting at `first_id`, followed by an acknowledged
    /// record at time 2,000.
    fn history(first_id: u64, unanswered: u32) -> History {
        let mut history = History::new();
        let open = Open { records: vec![8; unanswered as usize], tag: 0, called: 1 };
        history.open.insert(1, open);
        let stamp = Stamp { step: 2, index: 0, bytes: 8 };
        history.known.insert(first_id + u64::from(unanswered), Known { stamp, lsn: 500, ts: 2_000, tag: 0 });
        history
    }

    #[test]
    fn leading_unacked_append_may_have_expired() {
        let limits = [(Some(1_000), None)];
        assert_eq!(retained(&history(1, 4), &limits, 2_500), 5);
        assert_eq!(retained(&history(1, 0), &limits, 2_500), 1, "an acknowledged append has a known timestamp");
        assert_eq!(retained(&history(1, 4), &[(None, None)], 2_500), 1, "nothing expires");
    }
}
