//! A client's reads, through the database or through a handle that it holds.
//!
//! Every read that returns a value enters the history, where the versioned model checks it. Calls that only report
//! whether a key exists or when it expires are compared with a scan, if the view cannot have changed in between.

use super::client::Caller;
use super::handles::{Handle, Held};
use super::op::{Bounds, Scan, Span, Walk};
use super::opened::Part;
use super::space::{Bytes, Reader, Source};
use super::walk::Walker;
use crate::check::history::{Ending, Sight, Time};
use crate::check::value::{KeyId, Stamp};
use aidb::Result;
use aidb::lsm::Cursor;
use aidb_sim::runtime::env::expiry_clock_bounds;
use std::cell::RefCell;
use std::ops::Range;

/// How many keys around its pivot [`Caller::read_all`] also reads one by one.
const POINT_READS_MAX: KeyId = 12;

impl Caller<'_> {
    pub(super) fn get(&self, held: Option<&Held>, key: KeyId) -> Result<()> {
        if let Some(Held { handle: Handle::Cursor(cursor, keys), view }) = held {
            let scan = Scan { limit: 1, ..Scan::of(Span::all(self.keys()), Walk::Cursor { seek: key, moves: 0 }) };
            return self.move_held_cursor(cursor, keys, *view, &scan);
        }

        let (called, value) =
            self.read(held, self.part_of(key), |reader| Ok((self.shared.tick(), reader.get(key)?)))?;
        self.saw(held, called, self.point_sights(&[key], vec![value]));
        Ok(())
    }

    /// Reads those of `keys` that are in the keyspace of the first one.
    pub(super) fn multi_get(&self, held: Option<&Held>, keys: &[KeyId]) -> Result<()> {
        if matches!(held, Some(Held { handle: Handle::Cursor(..), .. })) {
            for key in keys {
                self.get(held, *key)?;
            }
            return Ok(());
        }

        let part = self.part_of(keys.first().copied().unwrap_or(0));
        let keys = Vec::from_iter(keys.iter().copied().filter(|key| part.keys.contains(key)));
        let (called, values) = self.read(held, part, |reader| Ok((self.shared.tick(), reader.multi_get(&keys)?)))?;
        self.shared.expect("the number of values from multi_get", values.len(), keys.len());
        self.saw(held, called, self.point_sights(&keys, values));
        Ok(())
    }

    /// Scans the part of the span that is in the keyspace of its first key, and returns what it saw.
    pub(super) fn scan(&self, held: Option<&Held>, scan: &Scan) -> Result<Vec<Sight>> {
        if let Some(Held { handle: Handle::Cursor(cursor, keys), view }) = held {
            return self.move_held_cursor(cursor, keys, *view, scan).map(|()| Vec::new());
        }

        let span = scan.span.resolve(self.keys());
        let part = self.part_of(span.start);
        let scan = Scan { span: span.within(part.keys.clone()), ..*scan };
        self.read(held, part, |reader| {
            let called = self.shared.tick();
            let entries = reader.entries(&scan)?;
            let view = self.view(held, called);
            let sights = Walker { shared: self.shared, id: self.id, scan: &scan }.walk(entries);
            self.shared.saw(view, sights.clone());
            Ok(sights)
        })
    }

    /// Reads every keyspace through a new snapshot, and checks the total of the accounts.
    pub(super) fn audit(&self, back: bool) -> Result<()> {
        let held = self.snapshot()?;
        let mut entries = Vec::new();
        for part in self.opened.spaces.read_by(self.id) {
            let Some(found) = self.scan_whole(Some(&held), part, back)? else { return Ok(()) };
            entries.extend(found);
        }
        self.shared.check_balance(|| format!("the audit of step {}", self.id), entries);
        Ok(())
    }

    /// Reads one keyspace of a view in every way, with `pivot` as the bound and turning point.
    pub(super) fn read_all(&self, held: Option<&Held>, pivot: KeyId) -> Result<()> {
        let part = self.part_of(pivot);
        let Range { start, end } = part.keys;
        let commits = self.settled_commits();
        let content = self.scan_whole(held, part, false)?;

        let key_bytes = self.keys().bytes(pivot).len() as u8;
        let [low, high, prefix] = match self.id % 4 {
            0 => [Bounds::Closed, Bounds::Open, Bounds::Prefix(key_bytes)],
            1 => [Bounds::LeftOpen, Bounds::Sought, Bounds::Prefix(key_bytes - 1)],
            2 => [Bounds::SoughtAfter, Bounds::SoughtBefore, Bounds::Prefix(key_bytes)],
            _ => [Bounds::Chained, Bounds::HalfOpen, Bounds::Prefix(key_bytes / 2)],
        };
        let whole = Span::half_open(start, end);
        for (span, walk) in [
            (whole, Walk::Backward),
            (whole, Walk::Cursor { seek: pivot, moves: 0x3_3333_6db6 >> (self.id % 5) }),
            (Span { start, end: pivot + 1, bounds: low }, Walk::Inward),
            (Span { start: pivot, end, bounds: high }, Walk::straight(self.id % 8 < 4)),
            (Span { start: pivot, end, bounds: prefix }, Walk::straight(self.id % 8 >= 4)),
        ] {
            self.scan(held, &Scan::of(span, walk))?;
        }

        let first = pivot.saturating_sub(POINT_READS_MAX / 2).max(start);
        let keys = first..end.min(first + POINT_READS_MAX);
        self.multi_get(held, &Vec::from_iter(keys.clone().rev().chain([pivot])))?;
        for key in keys.clone() {
            self.get(held, key)?;
        }

        let Some(content) = content else { return Ok(()) };
        let mismatch = self.read(held, part, |reader| {
            for back in [false, true] {
                let called = self.shared.tick();
                let sight = self.edge_sight(reader, part, back)?;
                self.saw(held, called, sight);
            }
            self.compare_presence(reader, whole, keys, &content, held)
        })?;
        let is_idle = commits.is_some() && commits == self.settled_commits() && !self.workload().values_can_vanish();
        if let Some(mismatch) = mismatch
            && (held.is_some() || is_idle)
        {
            self.shared.fail("wrong-read", format!("step {}: {mismatch}, but a scan found {content:?}", self.id));
        }
        Ok(())
    }

    /// Describes the first call that disagrees with `content`, which is the result of scanning `span`.
    fn compare_presence(
        &self,
        reader: &dyn Reader,
        span: Span,
        keys: Range<KeyId>,
        content: &[(KeyId, Stamp)],
        held: Option<&Held>,
    ) -> Result<Option<String>> {
        let listed = reader.keys_reversed(span)?;
        if !listed.iter().eq(content.iter().rev().map(|(key, _)| self.keys().bytes(*key))) {
            return Ok(Some(format!("the keys are {listed:02x?}")));
        }
        if reader.is_empty()? != content.is_empty() {
            return Ok(Some("is_empty disagrees".into()));
        }
        if let Some(len) = reader.len()?.filter(|len| *len != content.len() as u64) {
            return Ok(Some(format!("len returns {len}")));
        }

        // A read-only instance has a clock of its own.
        let shares_clock = held.is_none_or(|held| !self.shared.with(|state| state.history.views[held.view].late));
        for key in keys {
            let stamp = content.iter().find(|(found, _)| *found == key).map(|(_, stamp)| *stamp);
            if reader.contains_key(key)? != stamp.is_some() {
                return Ok(Some(format!("contains_key disagrees on key {key}")));
            }

            let earliest = expiry_clock_bounds().since;
            let ttl_us = reader.ttl(key)?.map(|ttl| ttl.as_micros() as u64);
            let latest = expiry_clock_bounds().ever;
            let expiry = stamp.and_then(|stamp| self.shared.with(|state| state.history.fading.expiry(key, stamp)));
            let may = stamp.map(|stamp| self.shared.with(|state| state.history.fading.may_after_expiry(key, stamp)));
            let is_right = match (ttl_us, expiry.zip(may)) {
                (Some(ttl_us), Some(((from, to), may))) => {
                    let left_us = from.saturating_sub(latest)..=to.saturating_sub(earliest);
                    may.absent && (!shares_clock || left_us.contains(&ttl_us))
                }
                (None, Some((_, may))) => may.there,
                (_, None) => ttl_us.is_none(),
            };
            if !is_right {
                return Ok(Some(format!("key {key} has {ttl_us:?} us left at {earliest} and expires in {expiry:?}")));
            }
        }
        Ok(None)
    }

    /// Returns the number of commits, unless one may still take effect.
    fn settled_commits(&self) -> Option<usize> {
        self.shared.with(|state| {
            let commits = &state.history.commits;
            commits.iter().all(|commit| commit.ending != Ending::Unknown).then_some(commits.len())
        })
    }

    /// Returns the entries of a keyspace, unless the scan stopped early.
    fn scan_whole(&self, held: Option<&Held>, part: &Part, back: bool) -> Result<Option<Vec<(KeyId, Stamp)>>> {
        let span = Span::half_open(part.keys.start, part.keys.end);
        let sights = self.scan(held, &Scan::of(span, Walk::straight(back)))?;
        Ok(sights.into_iter().find(|sight| (sight.start..sight.end) == part.keys).map(|sight| sight.found))
    }

    /// Moves a held cursor the way that `scan` would. It has no bounds, so it may leave the span.
    fn move_held_cursor(&self, cursor: &RefCell<Cursor>, keys: &Range<KeyId>, view: usize, scan: &Scan) -> Result<()> {
        let (seek, moves) = match scan.walk {
            Walk::Cursor { seek, moves } => (seek, moves),
            Walk::Forward => (scan.span.start, 0),
            Walk::Backward => (scan.span.end, u64::MAX),
            Walk::Inward => (scan.span.start, 0x4924_9249_2492),
        };
        let scan = Scan { span: Span::half_open(keys.start, keys.end), ..*scan };
        let walker = Walker { shared: self.shared, id: self.id, scan: &scan };

        let mut sights = Vec::new();
        let moved = walker.move_cursor(&mut cursor.borrow_mut(), seek, moves, &mut sights);
        self.shared.saw(view, sights);
        moved
    }

    /// Reads the first or last entry, which shows that the keys beyond it are absent.
    pub(super) fn edge_sight(&self, reader: &dyn Reader, part: &Part, back: bool) -> Result<Option<Sight>> {
        let Range { start, end } = part.keys;
        let Some((key, value)) = reader.edge(back)? else { return Ok(Some(Sight { start, end, found: Vec::new() })) };
        Ok(self.shared.entry(self.id, &key, &value).map(|(key, stamp)| {
            let (start, end) = if back { (key, end) } else { (start, key + 1) };
            Sight { start, end, found: vec![(key, stamp)] }
        }))
    }

    /// Decodes the results of point reads, and omits any value that was never written.
    pub(super) fn point_sights(&self, keys: &[KeyId], values: Vec<Option<Bytes>>) -> Vec<Sight> {
        let sight = |(&key, value): (&KeyId, Option<Bytes>)| {
            let found = match value {
                Some(value) => vec![self.shared.entry(self.id, self.keys().bytes(key), &value)?],
                None => Vec::new(),
            };
            Some(Sight { start: key, end: key + 1, found })
        };
        keys.iter().zip(values).filter_map(sight).collect()
    }

    fn read<T>(&self, held: Option<&Held>, part: &Part, body: impl FnOnce(&dyn Reader) -> Result<T>) -> Result<T> {
        let mut borrowed;
        let source = match held.map(|held| &held.handle) {
            None if self.async_db().is_some() => Source::Async(&self.poller, None),
            None => Source::Latest,
            Some(Handle::Snapshot(snapshot)) => Source::Snapshot(snapshot),
            Some(Handle::AsyncSnapshot(snapshot)) => Source::Async(&self.poller, Some(snapshot)),
            Some(Handle::Transaction(txn)) => {
                borrowed = txn.borrow_mut();
                Source::Transaction(&mut borrowed)
            }
            Some(Handle::ReadOnly(instance) | Handle::ReadOnlySnapshot(instance)) => Source::ReadOnly(instance),
            Some(Handle::Cursor(..)) => unreachable!("a cursor is moved directly"),
        };
        let reader =
            if self.id.is_multiple_of(3) { part.space.reader(source) } else { part.space.index_reader(source) }?;
        body(&*reader)
    }

    /// Returns the view in the history that a read belongs to.
    fn view(&self, held: Option<&Held>, called: Time) -> usize {
        held.map_or_else(|| self.shared.view(self.id, called, None), |held| held.view)
    }

    pub(super) fn saw(&self, held: Option<&Held>, called: Time, sights: impl IntoIterator<Item = Sight>) {
        self.shared.saw(self.view(held, called), sights);
    }
}
