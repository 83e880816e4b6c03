//! A client: runs its steps against the open log and records its calls and their results.
//!
//! Each client runs on its own fiber and checks reads, IDs, fencing tokens and rejections immediately. Recovery is left
//! to the checkers.

use super::process::{self, DIR};
use super::reader::{self, Reading};
use super::shared::{AppendPosition, Shared};
use super::workload::{LogPosition, Op, Wait, retention};
use crate::SimEnv;
use crate::check::aof_record::{Stamp, StepId, encode};
use aidb::aof::{Aof, CursorStart};
use aidb::env::{Condvar, Env, EnvCondvar, Mutex};
use aidb::log::{LogError, Lsn};
use aidb::{Error, ErrorKind, Result};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// A client of one open log instance.
pub(super) struct Client {
    pub(super) env: SimEnv,
    pub(super) aof: Aof<SimEnv>,
    pub(super) shared: Shared,
}

/// Wakes a fiber that awaits a future.
struct Parker(Mutex<SimEnv, bool>, Condvar<SimEnv>);

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        *self.0.lock() = true;
        self.1.notify_all();
    }
}

/// A minimal single-task executor that blocks the fiber until `future` completes.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let parker = Arc::new(Parker(Mutex::<SimEnv, _>::new(false), Condvar::<SimEnv>::default()));
    let waker = Waker::from(Arc::clone(&parker));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return value;
        }
        let mut woken = parker.0.lock();
        while !std::mem::take(&mut *woken) {
            parker.1.wait(&mut woken);
        }
    }
}

impl Client {
    pub(super) fn step(&self, id: StepId, op: &Op) {
        match op {
            Op::Append { records, tag, wait } => self.append(id, records, *tag, *wait),
            Op::AppendIf { bytes, fence, behind } => self.append_if(id, *bytes, *fence, *behind),
            Op::Read { back } => self.read(id, *back),
            Op::Scan { from, until, written, seek, pause_us } => {
                let Client { env, aof, shared } = self;
                let who = format!("the cursor of step {id}");
                Reading { env, aof, shared, who, written: *written, pause_us: *pause_us }.scan(*from, *until, *seek);
            }
            Op::Truncate { keep } => self.truncate(id, *keep),
            Op::Retain { age_us, bytes } => {
                self.shared.with(|state| state.own.limits.push((*age_us, *bytes)));
                self.record_result(id, "retain", self.aof.retain(retention(*age_us, *bytes)));
            }
            Op::Pin { name, back } => self.pin(id, *name, *back),
            Op::Unpin { name } => {
                let call = self.shared.with(|state| state.history.pin_called(*name));
                self.record_result(id, "unpin", self.aof.unpin(&pin_name(*name)).map(drop));
                self.shared.with(|state| state.history.pin_returned(*name, call, None));
            }
            Op::Seal => {
                self.record_result(id, "seal", self.aof.seal().map(drop));
            }
            Op::Flush => self.flush(id),
            Op::Verify => self.shared.verify(&self.aof, &format!("in step {id}")),
            Op::SecondOpen => self.second_open(id),
            Op::ReadOnly => reader::read_only(&self.env, &self.shared, id),
            Op::WaitDurable { us } => self.wait_durable(*us),
            Op::Metrics => {
                let text = self.aof.prometheus();
                let flushes = self.aof.flush_metrics();
                let performance = self.aof.performance_metrics();
                drop((text, flushes, performance, self.aof.background_errors(), self.aof.segments()));
            }
            Op::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
        }
    }

    /// Records the result of a non-append operation and returns whether it succeeded.
    fn record_result(&self, id: StepId, name: &str, result: Result<()>) -> bool {
        result.map_err(|error| self.shared.record_write_error(|| format!("{name} in step {id}"), &error)).is_ok()
    }

    fn append(&self, id: StepId, lengths: &[u32], tag: u32, wait: Wait) {
        let stamp = |(index, bytes): (usize, &u32)| encode(Stamp { step: id, index: index as u32, bytes: *bytes });
        let records: Vec<Vec<u8>> = lengths.iter().enumerate().map(stamp).collect();
        let tag = if records.len() == 1 && wait != Wait::Sync && wait != Wait::Try { tag } else { 0 };
        let id_min = self.shared.append_called(id, lengths.to_vec(), tag);
        let ticket = match (&records[..], wait) {
            ([record], Wait::Sync) => return self.append_sync(id, id_min, record),
            ([record], Wait::Try) => self.aof.try_append(record),
            ([record], _) => self.aof.append_tagged(tag, record),
            _ => self.aof.append_batch(&records),
        };
        let Ok(mut ticket) = ticket.map_err(|error| self.record_append_error(id, &error)) else { return };
        self.shared.append_returned(id, id_min, (&ticket).into());
        let waited = match wait {
            Wait::Wait | Wait::Sync => ticket.wait(),
            Wait::Await => block_on(&mut ticket),
            Wait::Drop | Wait::Try => return,
        };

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

    fn append_sync(&self, id: StepId, id_min: u64, record: &[u8]) {
        let Ok(ids) = self.aof.append_sync(record).map_err(|error| self.record_append_error(id, &error)) else {
            return;
        };
        self.shared.promise(ids.end);
        // `append_sync` returns only IDs, so read the record back to get its position and timestamp.
        match self.aof.read(ids.start).map(|record| (record.lsn.0, record.ts)) {
            Ok((lsn, ts)) => self.shared.append_returned(id, id_min, AppendPosition { ids, lsn, end: lsn, ts }),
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

fn pin_name(name: u8) -> String {
    format!("pin-{name}")
}

/// Resolves `position` to a [`CursorStart`] and, if known, the ID that it refers to.
pub(super) fn position(shared: &Shared, position: LogPosition) -> (CursorStart, Option<u64>) {
    let known = |id| shared.with(|state| state.history.known.get(&id).copied());
    let start = match position {
        LogPosition::First => None,
        LogPosition::Back(back) => Some((CursorStart::Id(shared.id_back(back)), Some(shared.id_back(back)))),
        LogPosition::TailMinus(back) => Some((CursorStart::TailMinus(back), None)),
        LogPosition::TimeOf(back) => known(shared.id_back(back)).map(|known| (CursorStart::Time(known.ts), None)),
        LogPosition::LsnOf(back) => {
            let id = shared.id_back(back);
            known(id).map(|known| (CursorStart::Lsn(Lsn(known.lsn)), Some(id)))
        }
    };
    start.unwrap_or((CursorStart::First, None))
}
