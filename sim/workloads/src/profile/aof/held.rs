//! Cursors that a client holds from one step to the next, while the log rolls, truncates and archives under them.
//!
//! **Invariant.** Such a cursor continues where it stopped, and has no more to return only if it has returned every
//! durable record. A read-only instance may learn of durable records later.

use super::op::{CursorKind, LogPosition};
use super::reader::{self, ExpectedStart, Reading, ScanOutcome, got};
use crate::check::aof_history::Got;
use aidb::Result;
use aidb::aof::{Cursor, CursorStart, CursorStream};
use aidb_engine::log::Visibility;
use aidb_sim::host::block_on;
use futures_core::Stream;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const WAIT: Duration = Duration::from_millis(1);

pub(super) enum HeldCursor {
    Blocking { cursor: Cursor, start: ExpectedStart, written: bool },
    Stream { stream: CursorStream, start: ExpectedStart },
    ReadOnly { cursor: Cursor, next: Option<u64> },
}

impl HeldCursor {
    pub(super) fn open(reading: &Reading<'_>, kind: CursorKind, from: LogPosition) -> Option<HeldCursor> {
        if kind == CursorKind::ReadOnly {
            let (_, cursor) = reader::open_read_only(reading.env, reading.shared, &reading.who)?;
            return Some(HeldCursor::ReadOnly { cursor: cursor.follow(true), next: None });
        }

        let start = reading.start(from);
        let cursor =
            reading.aof.cursor(start.from).map_err(|error| reading.handle_open_error(&error)).ok()?.follow(true);
        Some(match kind {
            CursorKind::Stream => HeldCursor::Stream { stream: cursor.into_stream(), start },
            CursorKind::Written => {
                HeldCursor::Blocking { cursor: cursor.visibility(Visibility::Written), start, written: true }
            }
            _ => HeldCursor::Blocking { cursor, start, written: false },
        })
    }

    pub(super) fn seek(&mut self, reading: &Reading<'_>, to: LogPosition) {
        if let HeldCursor::Blocking { cursor, start, .. } = self {
            *start = reading.start(to);
            cursor.seek(start.from);
        }
    }

    /// Reads up to `limit` records. Returns the cursor, unless an error has ended it.
    pub(super) fn advance(mut self, reading: Reading<'_>, limit: u64) -> Option<HeldCursor> {
        let is_usable = match &mut self {
            HeldCursor::Blocking { cursor, start, written } => {
                let reading = Reading { written: *written, ..reading };
                let durable = reading.shared.with(|state| state.history.durable);
                let count = walk(&reading, &mut || next_within(cursor), start, limit);
                if count.is_some_and(|count| count < limit) {
                    reading.check_complete(None, start, durable);
                }
                if let (Some(1..), CursorStart::Id(next)) = (count, start.from) {
                    reading.shared.expect("Cursor::next_id", cursor.next_id(), Some(next));
                }
                count.is_some()
            }
            HeldCursor::Stream { stream, start } => {
                let mut next = if let CursorStart::Id(id) = start.from { id } else { u64::MAX };
                let durable = reading.shared.with(|state| state.history.durable);
                let mut read = || {
                    let record = poll_stream(stream, next < durable)?;
                    next = record.as_ref().map_or(u64::MAX, |got| got.id + 1);
                    Some(record)
                };
                walk(&reading, &mut read, start, limit).is_some()
            }
            HeldCursor::ReadOnly { cursor, next } => {
                let mut records = (0..limit).map_while(|_| next_within(cursor));
                reader::read_from_instance(reading.env, reading.shared, &reading.who, next, &mut || records.next())
            }
        };
        is_usable.then_some(self)
    }
}

/// Returns the number of records read, or `None` after an error.
fn walk(
    reading: &Reading<'_>,
    read: &mut dyn FnMut() -> Option<Result<Got>>,
    start: &mut ExpectedStart,
    limit: u64,
) -> Option<u64> {
    let ScanOutcome::End { next, count, .. } = reading.walk(read, start, limit) else { return None };
    if let Some(next) = next {
        start.continue_at(next);
    }
    Some(count)
}

fn next_within(cursor: &mut Cursor) -> Option<Result<Got>> {
    cursor.next_within(WAIT).map(|record| record.map(|record| got(&record.to_record())))
}

/// Polls once, and then waits if a record `is_due`. If that never comes, the run ends as a deadlock or livelock.
fn poll_stream(stream: &mut CursorStream, is_due: bool) -> Option<Result<Got>> {
    let record = match Pin::new(&mut *stream).poll_next(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(record) => record,
        Poll::Pending if is_due => block_on(poll_fn(|context| Pin::new(&mut *stream).poll_next(context))),
        Poll::Pending => None,
    };
    record.map(|record| record.map(|record| got(&record)))
}
