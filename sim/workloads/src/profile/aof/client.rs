//! A client: runs its steps against the open log and records its calls and their results.
//!
//! Each client runs on its own fiber and checks reads, IDs, fencing tokens and rejections immediately. Recovery is left
//! to the checkers.

use super::accessors::{self, pin_name};
use super::deadlines;
use super::held::HeldCursor;
use super::op::{Bound, LogOp, LogPosition, SLOTS, Wait};
use super::process::{self, DIR};
use super::reader::{self, Reading};
use super::shared::{AppendPosition, Shared};
use super::workload::retention;
use crate::check::aof_record::{Stamp, StepId, encode};
use crate::check::secrets;
use aidb::aof::{Aof, CursorStart, Ticket};
use aidb::env::Env;
use aidb::{Error, ErrorKind, Result};
use aidb_engine::base::coding::varint_len;
use aidb_engine::log::{LogError, Lsn};
use aidb_sim::host::block_on;
use std::time::Duration;

/// The most records that a dense run reads from each held cursor after a step.
const DENSE_RECORDS_MAX: u8 = 4;

/// A client of one open log instance.
pub(super) struct Client {
    env: Env,
    aof: Aof,
    shared: Shared,
    cursors: [Option<HeldCursor>; SLOTS],
    /// The last ticket that the client has not waited for.
    ticket: Option<Ticket>,
}

impl Client {
    pub(super) fn new(env: &Env, aof: &Aof, shared: &Shared) -> Client {
        Client { env: env.clone(), aof: aof.clone(), shared: shared.clone(), cursors: Default::default(), ticket: None }
    }

    pub(super) fn step(&mut self, id: StepId, op: &LogOp) {
        self.call(id, op);
        if self.shared.plan().workload.settings.is_dense {
            self.read_all(id, u64::from(id % 7));
            for slot in 0..SLOTS as u8 {
                self.call(id, &LogOp::Advance { slot, records_max: DENSE_RECORDS_MAX });
            }
        }
    }

    fn call(&mut self, id: StepId, op: &LogOp) {
        let Client { env, aof, shared, cursors, .. } = self;
        let reading = |written, pause_us| Reading {
            env,
            aof,
            shared,
            who: format!("the cursor of step {id}"),
            written,
            pause_us,
        };
        match op {
            LogOp::Append { records, tag, wait } => self.append(id, records, *tag, *wait),
            LogOp::AppendIf { bytes, fence, behind } => self.append_if(id, *bytes, *fence, *behind),
            LogOp::WaitForTicket => {
                if let Some(ticket) = self.ticket.take() {
                    self.waited(id, &ticket, ticket.wait());
                }
            }

            LogOp::Read { back } => self.read(id, *back),
            LogOp::Scan { from, until, written, seek, pause_us } => {
                reading(*written, *pause_us).scan(*from, *until, *seek)
            }
            LogOp::ScanUntilTime { from, back } => reading(false, 0).scan_until_time(*from, *back),
            LogOp::ReadAll { back } => self.read_all(id, *back),
            LogOp::ReadOnly => reader::read_only(env, shared, id),
            LogOp::Hold { slot, kind, from } => {
                // The old cursor must not count against the limit.
                cursors[usize::from(*slot) % SLOTS] = None;
                cursors[usize::from(*slot) % SLOTS] = HeldCursor::open(&reading(false, 0), *kind, *from);
            }
            LogOp::Advance { slot, records_max } => {
                let held = &mut cursors[usize::from(*slot) % SLOTS];
                *held = held.take().and_then(|cursor| cursor.advance(reading(false, 0), (*records_max).into()));
            }
            LogOp::Seek { slot, to } => {
                if let Some(cursor) = &mut cursors[usize::from(*slot) % SLOTS] {
                    cursor.seek(&reading(false, 0), *to);
                }
            }

            LogOp::Truncate { keep } => self.truncate(id, *keep),
            LogOp::Retain { age_us, bytes } => {
                self.shared.with(|state| state.own.limits.push((*age_us, *bytes)));
                self.record_result(id, "retain", self.aof.retain(retention(*age_us, *bytes)));
            }
            LogOp::Pin { name, back } => self.pin(id, *name, *back),
            LogOp::Unpin { name } => {
                let call = self.shared.with(|state| state.history.pin_called(*name));
                self.record_result(id, "unpin", self.aof.unpin(&pin_name(*name)).map(drop));
                self.shared.with(|state| state.history.pin_returned(*name, call, None));
            }
            LogOp::Seal => {
                self.record_result(id, "seal", self.aof.seal().map(drop));
            }
            LogOp::Flush => self.flush(id),
            LogOp::Verify => self.shared.verify(&self.aof, &format!("in step {id}")),
            LogOp::SecondOpen => self.second_open(id),
            LogOp::WaitDurable { us } => self.wait_durable(*us),
            LogOp::Metrics => {
                let text = self.aof.prometheus();
                let flushes = self.aof.flush_metrics();
                let performance = self.aof.performance_metrics();
                drop((text, flushes, performance, self.aof.background_errors(), self.aof.segments()));
                accessors::check_running(&self.env, &self.shared, &self.aof);
                let printed =
                    secrets::prints_key(&[&process::config(&self.shared), &self.aof, &self.aof.watch_durable()]);
                self.shared.expect("a key is printed", printed, false);
            }
            LogOp::WaitForStrategy => deadlines::check_syncs(env, shared, aof),
            LogOp::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
        }
    }

    /// Reads with each kind of start and bound, all of which refer to the record `back` before the end.
    fn read_all(&self, id: StepId, back: u64) {
        let Client { env, aof, shared, .. } = self;
        let reading =
            |written| Reading { env, aof, shared, who: format!("a cursor after step {id}"), written, pause_us: 0 };
        accessors::check_running(env, shared, aof);
        self.read(id, back);
        reading(false).scan(LogPosition::First, Bound::Back(back), Some(LogPosition::Back(back + 2)));
        reading(true).scan(LogPosition::Back(back), Bound::None, Some(LogPosition::TailMinus(back)));
        reading(false).scan(LogPosition::TimeOf(back), Bound::Count(2), Some(LogPosition::TailMinus(back)));
        reading(id.is_multiple_of(2)).scan(LogPosition::LsnOf(back), Bound::Bytes(300), None);
        reading(false).scan_until_time(LogPosition::Back(back + 3), back);
    }

    /// Records the result of a non-append operation and returns whether it succeeded.
    fn record_result(&self, id: StepId, name: &str, result: Result<()>) -> bool {
        result.map_err(|error| self.shared.record_write_error(|| format!("{name} in step {id}"), &error)).is_ok()
    }

    fn append(&mut self, id: StepId, lengths: &[u32], tag: u32, wait: Wait) {
        let stamp = |(index, bytes): (usize, &u32)| encode(Stamp { step: id, index: index as u32, bytes: *bytes });
        let records: Vec<Vec<u8>> = lengths.iter().enumerate().map(stamp).collect();
        let tag = if records.len() == 1 && wait != Wait::Sync && wait != Wait::Try { tag } else { 0 };
        let id_min = self.shared.append_called(id, lengths.to_vec(), tag);
        let ticket = match (&records[..], wait) {
            (_, Wait::Sync) => return self.append_sync(id, id_min, &records),
            ([record], Wait::Try) => self.aof.try_append(record),
            ([record], _) if tag == 0 => self.aof.append(record),
            ([record], _) => self.aof.append_tagged(tag, record),
            _ => self.aof.append_batch(&records),
        };
        let Ok(mut ticket) = ticket.map_err(|error| self.record_append_error(id, &error)) else { return };
        self.shared.append_returned(id, id_min, (&ticket).into());
        let waited = match wait {
            Wait::Block | Wait::Sync => ticket.wait(),
            Wait::Await => block_on(&mut ticket),
            Wait::Drop | Wait::Try => {
                self.ticket = Some(ticket);
                return;
            }
        };
        self.waited(id, &ticket, waited);
    }

    fn waited(&self, id: StepId, ticket: &Ticket, waited: Result<()>) {
        match waited {
            Ok(()) => {
                self.shared.promise(ticket.ids().end);
                if !ticket.is_durable() || self.aof.durable() < ticket.end() {
                    let end = ticket.end();
                    let durable = self.aof.durable();
                    self.shared.fail(
                        "ack",
                        format!(
                            "the wait in step {id} returned before {end} was durable; the durable position is {durable}"
                        ),
                    );
                }
            }
            Err(error) => self.shared.record_write_error(|| format!("wait in step {id}"), &error),
        }
    }

    fn record_append_error(&self, id: StepId, error: &Error) {
        if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Conflict) {
            self.shared.append_refused(id);
        }
        self.shared.record_write_error(|| format!("append in step {id}"), error);
    }

    fn append_sync(&self, id: StepId, id_min: u64, records: &[Vec<u8>]) {
        let appended =
            if let [record] = records { self.aof.append_sync(record) } else { self.aof.append_batch_sync(records) };
        let Ok(ids) = appended.map_err(|error| self.record_append_error(id, &error)) else { return };
        self.shared.promise(ids.end);

        // These calls return only IDs, so read the batch back to get its position and timestamp.
        let read_back = || -> Result<AppendPosition> {
            let first = self.aof.read(ids.start)?;
            let last_lsn = if records.len() > 1 { self.aof.read(ids.end - 1)?.lsn } else { first.lsn };
            let last_bytes = records[records.len() - 1].len() as u64;
            let end = last_lsn.0 + varint_len(last_bytes) as u64 + last_bytes;
            Ok(AppendPosition { ids: ids.clone(), lsn: first.lsn.0, end, ts: first.ts })
        };
        match read_back() {
            Ok(position) => self.shared.append_returned(id, id_min, position),
            // The log was truncated past the record before it could be read back.
            Err(error) if self.is_expected_truncation(&error, ids.start) => {
                self.shared.with(|state| state.history.first_max = state.history.first_max.max(ids.end));
            }
            Err(error) => self.shared.record_error(|| format!("reading back step {id}"), &error),
        }
    }

    fn append_if(&self, id: StepId, bytes: u32, fence: u64, behind: u64) {
        let next = self.aof.next_id().saturating_sub(behind).max(1);
        let record = encode(Stamp { step: id, index: 0, bytes });
        let id_min = self.shared.append_called(id, vec![bytes], 0);
        let highest_fence = self.shared.with(|state| state.history.fence);
        match self.aof.append_if(next, fence, &record) {
            Ok(ticket) => {
                let ids = ticket.ids();
                if ids.start != next {
                    let message = format!("step {id} asked for id {next} and got {ids:?}");
                    return self.shared.fail("fence", message);
                }
                if fence < highest_fence {
                    // Corruption can roll the fence back, because a lost manifest tail looks like a torn write.
                    let message =
                        format!("step {id} appended at fence {fence}; fence {highest_fence} had already been observed");
                    self.shared.fail_unless_damaged("fence", message);
                }
                self.shared.append_returned(id, id_min, (&ticket).into());
                self.shared.with(|state| state.history.fence = state.history.fence.max(fence));
            }
            Err(error) => match LogError::of(&error) {
                Some(LogError::NextId { expected, next: actual }) if *expected == next && *actual != next => {
                    self.shared.with(|state| state.history.fence = state.history.fence.max(fence));
                    self.shared.append_refused(id);
                }
                Some(LogError::Fenced { fence: rejected, highest }) if *rejected == fence && *highest > fence => {
                    self.shared.append_refused(id);
                }
                Some(LogError::NextId { .. } | LogError::Fenced { .. }) => {
                    self.shared.fail("fence", format!("step {id} was wrongly rejected: {error}"));
                }
                _ => self.record_append_error(id, &error),
            },
        }
    }

    fn read(&self, step: StepId, back: u64) {
        self.shared.tick();
        let id = self.shared.id_back(back);
        let durable = self.shared.with(|state| state.history.durable);
        match self.aof.read(id) {
            Ok(record) => {
                let got = reader::got(&record);
                if got.id != id {
                    return self.shared.fail("wrong-read", format!("step {step} asked for id {id} and got {}", got.id));
                }
                let label = format!("read in step {step}");
                if self.shared.check_record(&label, &got) {
                    reader::seen(&self.shared, &self.aof, &label, &got, false);
                }
            }
            Err(error) => {
                let not_yet = matches!(LogError::of(&error), Some(LogError::NotYet { .. }));
                if self.is_expected_truncation(&error, id) || not_yet && id >= durable {
                    return;
                }
                self.shared.record_error(|| format!("read of id {id} in step {step}, where {durable} is next"), &error);
            }
        }
    }

    /// Returns whether `error` is a truncation error and the log was allowed to truncate `id`.
    fn is_expected_truncation(&self, error: &Error, id: u64) -> bool {
        matches!(LogError::of(error), Some(LogError::Truncated { .. }))
            && id < self.shared.oldest_required_id(&self.env)
    }

    fn truncate(&self, step: StepId, keep: u64) {
        let id = self.shared.id_back(keep);
        self.shared.with(|state| state.history.first_max = state.history.first_max.max(id));
        match self.aof.truncate_before(id) {
            // A pin may have limited the truncation, but whatever was truncated must never reappear.
            Ok(first) => self.shared.with(|state| state.history.first_min = state.history.first_min.max(first.min(id))),
            Err(error) => self.shared.record_write_error(|| format!("truncate_before in step {step}"), &error),
        }
    }

    fn pin(&self, step: StepId, name: u8, back: u64) {
        let id = self.shared.id_back(back);
        let call = self.shared.with(|state| state.history.pin_called(name));
        let pinned = self.aof.pin(&pin_name(name), id);
        self.shared.with(|state| state.history.pin_returned(name, call, pinned.is_ok().then_some(id)));
        match pinned {
            Err(error) if !self.is_expected_truncation(&error, id) => {
                self.shared.record_write_error(|| format!("pin in step {step}"), &error)
            }
            _ => {}
        }
    }

    fn flush(&self, step: StepId) {
        self.shared.tick();
        let next = self.shared.with(|state| state.history.next_known());
        if self.record_result(step, "flush", self.aof.flush()) {
            self.shared.promise(next);
        }
    }

    fn second_open(&self, step: StepId) {
        let config = process::config(&self.shared);
        match Aof::open(self.env.clone(), DIR, config) {
            Ok(_) => self.shared.fail("two-opens", format!("step {step} opened the log a second time")),
            Err(error) if *error.kind() == ErrorKind::Locked => {}
            Err(error) => self.shared.record_error(|| format!("second open in step {step}"), &error),
        }
    }

    fn wait_durable(&self, us: u32) {
        let mut watch = self.aof.watch_durable();
        let durable = self.aof.durable();
        match watch.wait_past(durable, Some(Duration::from_micros(us.into()))) {
            Ok(Some(reported)) if reported <= durable || reported > self.aof.durable() => {
                let now = self.aof.durable();
                self.shared.fail(
                    "watch",
                    format!("a watch from {durable} returned {reported}; the durable position is {now}"),
                );
            }
            Ok(_) => {}
            Err(error) => self.shared.record_error(|| "watch".into(), &error),
        }
    }
}

/// Resolves `position` to a [`CursorStart`] and, if known, the ID of the record that it was taken from.
pub(super) fn position(shared: &Shared, position: LogPosition) -> (CursorStart, Option<u64>) {
    let known = |id| shared.with(|state| state.history.known.get(&id).copied());
    let start = match position {
        LogPosition::First => None,
        LogPosition::Back(back) => Some((CursorStart::Id(shared.id_back(back)), Some(shared.id_back(back)))),
        LogPosition::TailMinus(back) => Some((CursorStart::TailMinus(back), None)),
        LogPosition::TimeOf(back) => {
            let id = shared.id_back(back);
            known(id).map(|known| (CursorStart::Time(known.ts), Some(id)))
        }
        LogPosition::LsnOf(back) => {
            let id = shared.id_back(back);
            known(id).map(|known| (CursorStart::Lsn(Lsn(known.lsn)), Some(id)))
        }
    };
    start.unwrap_or((CursorStart::First, None))
}
