//! Log readers: cursors, followers (which tail the log) and a read-only process. Each record is checked on arrival.
//!
//! **Invariant.** Records arrive in order without a gap, and each equals the one appended under its id. A record that
//! is not durable is returned only on request. A cursor ends only at its bound, or after the last record that was
//! durable when it was created. A record is reported as truncated only if a client or retention truncated it. After an
//! error a cursor returns no more records. A follower that ends without an error has returned the last record of the
//! closed log.

use super::client::position;
use super::op::{Bound, LogPosition};
use super::process::{self, DIR};
use super::shared::Shared;
use crate::check::aof_history::Got;
use crate::check::aof_record::StepId;
use aidb::aof::{Aof, AofReader, Cursor, CursorStart, Record, Until};
use aidb::env::Env;
use aidb::{Error, ErrorKind, Result};
use aidb_engine::log::{LogError, Visibility};
use std::time::Duration;

/// The most records that one scan reads.
const RECORDS_MAX: u64 = 400;

/// Copies a record into the checker's representation.
pub(super) fn got(record: &Record) -> Got {
    Got { id: record.id, lsn: record.lsn.0, ts: record.ts, tag: record.tag, bytes: record.bytes.to_vec() }
}

/// Records that a reader saw `got`, which proves that it is durable or, if `written` is set, at least written.
pub(super) fn seen(shared: &Shared, aof: &Aof, who: &str, got: &Got, written: bool) {
    if written {
        return shared.with(|state| state.history.written = state.history.written.max(got.id + 1));
    }
    if got.lsn >= aof.durable().0 {
        let durable = aof.durable();
        shared
            .fail("past-durable", format!("{who} got id {} at {}; the durable position is {durable}", got.id, got.lsn));
    }
    shared.promise(got.id + 1);
}

/// A reader of an open log.
pub(super) struct Reading<'a> {
    pub(super) env: &'a Env,
    pub(super) aof: &'a Aof,
    pub(super) shared: &'a Shared,
    pub(super) who: String,
    pub(super) written: bool,
    pub(super) pause_us: u32,
}

/// How a cursor scan ended.
pub(super) enum ScanOutcome {
    /// The scan finished. `next` is the ID after the last record returned, if any.
    End { next: Option<u64>, count: u64, bytes: u64 },
    /// The scan failed, and the error has already been handled.
    Error,
}

impl Reading<'_> {
    fn visibility(&self) -> Visibility {
        if self.written { Visibility::Written } else { Visibility::Durable }
    }

    /// Scans from `from` to `until`. If `seek` is set, seeks there and scans again.
    pub(super) fn scan(&self, from: LogPosition, until: Bound, seek: Option<LogPosition>) {
        let mut started = self.start(from);
        let mut cursor = match self.aof.cursor(started.from) {
            Ok(cursor) => cursor.visibility(self.visibility()),
            Err(error) => return self.handle_open_error(&error),
        };
        let end = if let Bound::Back(back) = until { self.shared.id_back(back) } else { u64::MAX };
        cursor = match until {
            Bound::None => cursor,
            Bound::Count(count) => cursor.until(Until::Count(count)),
            Bound::Bytes(bytes) => cursor.until(Until::Bytes(bytes)),
            Bound::Back(_) => cursor.until(Until::Id(end)),
        };

        for position in [None].into_iter().chain(seek.map(Some)) {
            if let Some(position) = position {
                started = self.start(position);
                cursor.seek(started.from);
            }
            let outcome = self.walk(&mut || next_record(&mut cursor), &started, RECORDS_MAX);
            let ScanOutcome::End { next, count, bytes } = outcome else { return };
            let reached_bound = match until {
                Bound::None => false,
                Bound::Count(limit) => {
                    self.check(count <= limit, || format!("returned {count} records with a limit of {limit}"));
                    count == limit
                }
                Bound::Bytes(limit) => {
                    self.check(bytes <= limit, || format!("returned {bytes} bytes with a limit of {limit}"));
                    let following = self.shared.with(|state| state.history.known.get(&next.or(started.id)?).copied());
                    following.is_none_or(|following| bytes + u64::from(following.stamp.bytes) > limit)
                }
                Bound::Back(_) => {
                    self.check(next.is_none_or(|next| next <= end), || format!("continued to {next:?}, past {end}"));
                    next.or(started.id).is_none_or(|next| next >= end)
                }
            };

            if !reached_bound && count < RECORDS_MAX {
                self.check_complete(next, &started, started.durable);
            }
        }
    }

    /// Scans from `from` to the first record that is as recent as the one `back` before the end.
    pub(super) fn scan_until_time(&self, from: LogPosition, back: u64) {
        let known = |id| self.shared.with(|state| state.history.known.get(&id).copied());
        let Some(ts) = known(self.shared.id_back(back)).map(|known| known.ts) else { return };
        let started = self.start(from);
        let mut cursor = match self.aof.cursor(started.from) {
            Ok(cursor) => cursor.until(Until::Time(ts)),
            Err(error) => return self.handle_open_error(&error),
        };

        let mut next_before_time = || {
            let record = next_record(&mut cursor)?;
            self.check(!record.as_ref().is_ok_and(|got| got.ts >= ts), || format!("continued past the time {ts}"));
            Some(record)
        };
        if let ScanOutcome::End { next, count: ..RECORDS_MAX, .. } =
            self.walk(&mut next_before_time, &started, RECORDS_MAX)
            && next.or(started.id).and_then(known).is_some_and(|following| following.ts < ts)
        {
            self.check_complete(next, &started, started.durable);
        }
    }

    /// Checks that a cursor which ended before `next` has returned every record before `durable`.
    pub(super) fn check_complete(&self, next: Option<u64>, start: &ExpectedStart, durable: u64) {
        let first_max = start.id_max.filter(|id| *id >= self.shared.oldest_required_id(self.env));
        self.check(next.or(first_max).is_none_or(|next| next >= durable), || {
            format!("ended before id {next:?}; all records before {durable} were durable when it began")
        });
    }

    /// Returns the constraints on the first record that a cursor at `log_position` returns.
    pub(super) fn start(&self, log_position: LogPosition) -> ExpectedStart {
        let (from, id_max) = position(self.shared, log_position);
        let (id_min, durable) = self.shared.with(|state| (state.history.first_min, state.history.durable));
        let id = if matches!(from, CursorStart::Time(_)) { None } else { id_max };
        ExpectedStart { from, id, id_min, id_max, durable }
    }

    fn check(&self, is_valid: bool, what: impl FnOnce() -> String) {
        if !is_valid {
            self.shared.fail("cursor", format!("{} {}", self.who, what()));
        }
    }

    /// Reads up to `limit` records from `read`.
    pub(super) fn walk(
        &self,
        read: &mut dyn FnMut() -> Option<Result<Got>>,
        start: &ExpectedStart,
        limit: u64,
    ) -> ScanOutcome {
        let mut next = None::<u64>;
        let mut count = 0;
        let mut bytes = 0;
        while count < limit {
            let record = match read() {
                None => return ScanOutcome::End { next, count, bytes },
                Some(Ok(record)) => record,
                Some(Err(error)) => {
                    self.error(&error, next.or(start.id));
                    let more = (0..2).any(|_| read().is_some());
                    self.check(!more, || format!("continued after an error: {error}"));
                    return ScanOutcome::Error;
                }
            };

            match next {
                Some(expected) => {
                    self.check(record.id == expected, || format!("returned id {}, expected {expected}", record.id))
                }
                None => self.check_first_record(&record, start),
            }

            if !self.shared.check_record(&self.who, &record) || self.shared.failed() {
                return ScanOutcome::Error;
            }
            seen(self.shared, self.aof, &self.who, &record, self.written);
            next = Some(record.id + 1);
            count += 1;
            bytes += record.bytes.len() as u64;
            if self.pause_us > 0 {
                self.env.sleep(Duration::from_micros(self.pause_us.into()));
            }
        }
        ScanOutcome::End { next, count, bytes }
    }

    /// Checks a cursor's first record.
    fn check_first_record(&self, record: &Got, start: &ExpectedStart) {
        self.check(record.id >= start.id_min, || format!("began with id {}, which was truncated", record.id));
        let oldest_required = self.shared.oldest_required_id(self.env);
        let previous = self.shared.with(|state| state.history.known.get(&(record.id - 1)).copied());
        match start.from {
            CursorStart::First => {
                self.check(record.id <= oldest_required, || {
                    format!("began with id {}; id {oldest_required} must be retained", record.id)
                });
            }
            CursorStart::Id(id) => {
                self.check(record.id == id, || format!("began with id {} instead of {id}", record.id))
            }
            CursorStart::Time(ts) => {
                let skipped = previous.is_some_and(|previous| previous.ts >= ts) && record.id > oldest_required;
                let is_valid = record.ts >= ts && !skipped;
                self.check(is_valid, || {
                    format!("began with id {} at {} when seeking to time {ts}", record.id, record.ts)
                });
            }
            CursorStart::Lsn(lsn) => {
                let skipped = previous.is_some_and(|previous| previous.lsn >= lsn.0) && record.id > oldest_required;
                let is_valid = record.lsn >= lsn.0 && !skipped;
                self.check(is_valid, || format!("began with id {} at {} when seeking to {lsn}", record.id, record.lsn));
            }
            CursorStart::TailMinus(back) => {
                let expected =
                    start.durable.saturating_sub(back)..=self.aof.next_id().saturating_sub(back).max(oldest_required);
                self.check(expected.contains(&record.id), || {
                    format!("began with id {} instead of {back} before the end, in {expected:?}", record.id)
                });
            }
        }
    }

    fn error(&self, error: &Error, next: Option<u64>) {
        let truncated = matches!(LogError::of(error), Some(LogError::Truncated { .. }));
        let is_missing = truncated || *error.kind() == ErrorKind::NotFound;
        if is_missing && next.is_none_or(|next| next < self.shared.oldest_required_id(self.env)) {
            return;
        }
        if !matches!(error.kind(), ErrorKind::Closed) {
            self.shared.record_error(|| format!("{} before id {next:?}", self.who), error);
        }
    }

    pub(super) fn handle_open_error(&self, error: &Error) {
        if !matches!(LogError::of(error), Some(LogError::ReaderLimitExceeded { .. })) {
            self.error(error, None);
        }
    }

    /// Tails the log until it is closed.
    pub(super) fn follow(&self, from: LogPosition) {
        for _ in 0..6 {
            let start = self.start(from);
            let mut cursor = match self.aof.cursor(start.from) {
                Ok(cursor) => cursor.visibility(self.visibility()).follow(true),
                Err(error) => return self.handle_open_error(&error),
            };
            let outcome = self.walk(&mut || next_record(&mut cursor), &start, u64::MAX);
            if let ScanOutcome::End { next: Some(next), .. } = outcome {
                self.shared.with(|state| state.own.followed.push((self.who.clone(), next)));
            }
            if matches!(outcome, ScanOutcome::End { .. }) || self.shared.failed() {
                return;
            }
            // Truncation overtook the cursor or the archive failed, so retry with a new cursor.
            self.env.sleep(Duration::from_millis(3));
        }
    }
}

fn next_record(cursor: &mut Cursor) -> Option<Result<Got>> {
    cursor.next_ref().map(|record| record.map(|record| got(&record.to_record())))
}

/// Checks that every follower that finished had read up to the end of the closed log.
pub(super) fn check_followers_finished(shared: &Shared) {
    let durable = shared.with(|state| state.history.durable);
    for (who, next) in shared.with(|state| std::mem::take(&mut state.own.followed)) {
        if next < durable {
            let message = format!("{who} ended before id {next}; the closed log has all records before {durable}");
            shared.fail_unless_damaged("cursor", message);
        }
    }
}

/// Where a cursor is expected to start.
pub(super) struct ExpectedStart {
    pub(super) from: CursorStart,
    /// The ID that `from` refers to, if known.
    id: Option<u64>,
    /// The lowest ID that the cursor may return.
    id_min: u64,
    /// A record that is not before the start.
    id_max: Option<u64>,
    /// The records before this ID were durable when the cursor started.
    durable: u64,
}

impl ExpectedStart {
    /// Makes this the start of a cursor that has returned everything before `next`.
    pub(super) fn continue_at(&mut self, next: u64) {
        (self.from, self.id, self.id_max) = (CursorStart::Id(next), Some(next), Some(next));
    }
}

/// Opens the directory read-only while the writer is running, and reads every record.
pub(super) fn read_only(env: &Env, shared: &Shared, step: StepId) {
    let who = format!("the reader of step {step}");
    let Some((reader, mut cursor)) = open_read_only(env, shared, &who) else { return };
    let mut next = None;
    if !read_from_instance(env, shared, &who, &mut next, &mut || next_record(&mut cursor)) {
        return;
    }

    let Some(last) = next.map(|next| next - 1) else { return };
    let mut again = Some(reader.read(last).map(|record| got(&record)));
    read_from_instance(env, shared, &who, &mut Some(last), &mut || again.take());
}

pub(super) fn open_read_only(env: &Env, shared: &Shared, who: &str) -> Option<(AofReader, Cursor)> {
    let opened = Aof::open_read_only(env.clone(), DIR, process::config(shared))
        .and_then(|reader| reader.cursor(CursorStart::First).map(|cursor| (reader, cursor)));
    opened.map_err(|error| shared.record_error(|| format!("opening {who}"), &error)).ok()
}

/// Checks the records that a read-only instance returns from `next` on, and advances that. Returns false after an error.
///
/// Such a reader uses neither the manifest nor the archive: it starts at the first local segment. That may be before
/// the first id, because truncated records remain in the segment of that id. With an archive it may be at any later id.
pub(super) fn read_from_instance(
    env: &Env,
    shared: &Shared,
    who: &str,
    next: &mut Option<u64>,
    read: &mut dyn FnMut() -> Option<Result<Got>>,
) -> bool {
    let max_first_id =
        || if shared.plan().workload.options.archive { u64::MAX } else { shared.oldest_required_id(env) };
    while let Some(record) = read()
        && !shared.failed()
    {
        let got = match record {
            Ok(got) => got,
            Err(error) => {
                let truncated = matches!(LogError::of(&error), Some(LogError::Truncated { .. }));
                let is_missing = truncated || *error.kind() == ErrorKind::NotFound;
                if !(is_missing && next.is_none_or(|next| next < max_first_id())) {
                    shared.record_error(|| format!("{who} before id {next:?}"), &error);
                }
                return false;
            }
        };

        if next.is_some_and(|next| next != got.id) {
            shared.fail("cursor", format!("{who} returned id {}, expected {next:?}", got.id));
        }
        if next.is_none() && got.id > max_first_id() {
            shared.fail("cursor", format!("{who} began with id {}; id {} must be retained", got.id, max_first_id()));
        }
        if let Err(message) = shared.with(|state| state.history.judge_or_truncated(&got)) {
            shared.fail("wrong-read", format!("{who}: {message}"));
        }
        // A read-only reader returns only durable records.
        shared.promise(got.id + 1);
        *next = Some(got.id + 1);
    }
    true
}
