//! [`KeyScan`]: lists a database's keys for `SCAN` and `KEYS`, including the batch's uncommitted changes.

use super::changed_records::ChangedRecords;
use crate::command::Failure;
use crate::command::db::names::lookup::NarrowedRecords;
use crate::command::db::{Ctx, damaged};
use crate::command::model::format::{self, Header, POSITION_END, Zone};
use crate::command::store::Store;
use aidb_env::hooks;
use std::ops::{ControlFlow, Range};

/// Tombstones that one scan call may skip per unit of `COUNT`, which is first raised to at least [`SCAN_COUNT_MIN`].
const TOMBSTONES_EACH: usize = 32;
const SCAN_COUNT_MIN: usize = 10;

/// A callback that receives each key's position, name and header.
pub type VisitKey<'v> = dyn FnMut(u64, &[u8], &Header) -> ControlFlow<()> + 'v;

impl Ctx<'_> {
    #[inline]
    pub(in crate::command) fn scan(&mut self) -> KeyScan<'_> {
        KeyScan { store: self.store, changed: &mut self.work.records, epoch: self.epoch, now_ms: self.now_ms, count: 0 }
    }
}

/// A view of the selected database, in key position order.
pub(in crate::command) struct KeyScan<'a> {
    store: &'a dyn Store,
    changed: &'a mut ChangedRecords,
    epoch: u32,
    now_ms: u64,
    /// The number of keys that the caller expects to visit, or 0 if that is unknown.
    count: usize,
}

impl KeyScan<'_> {
    /// Announces that about `count` keys will be visited, so that a long scan can bypass the store's cache.
    pub(in crate::command) fn expecting(self, count: u64) -> Self {
        KeyScan { count: usize::try_from(count).unwrap_or(usize::MAX), ..self }
    }

    /// Visits the keys in a hash slot until `visit` breaks.
    pub(in crate::command::db) fn slot(
        &mut self,
        slot: u16,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        self.keys(format::first_position(slot), &mut |position, key, _| {
            if format::slot_of_position(position) == slot { visit(key) } else { ControlFlow::Break(()) }
        })
    }

    /// Visits keys in order of position and name, starting at position `from`, until `visit` breaks.
    ///
    /// # Errors
    /// Returns an error if a store read fails. Some keys may already have been visited.
    pub(in crate::command) fn keys(&mut self, from: u64, visit: &mut VisitKey<'_>) -> Result<(), Failure> {
        let now_ms = self.now_ms;
        self.records(from..POSITION_END, None, &mut |position, key, header| {
            if header.expired(now_ms) { ControlFlow::Continue(()) } else { visit(position, key, header) }
        })
    }

    /// Returns the position at which a scan for `count` keys must stop, if it would pass many tombstones.
    pub(in crate::command) fn end(&self, positions: Range<u64>, count: i64) -> Result<Option<u64>, Failure> {
        scan_end(self.store, self.epoch, positions, count)
    }

    /// Like [`keys`](Self::keys), but includes expired keys and covers only `positions`. If `narrowed` is given, it
    /// replaces the stored records.
    pub(in crate::command) fn records(
        &mut self,
        positions: Range<u64>,
        narrowed: Option<NarrowedRecords<'_>>,
        visit: &mut VisitKey<'_>,
    ) -> Result<(), Failure> {
        if positions.is_empty() {
            return Ok(());
        }

        let mut visit_record = |raw: &[u8], header: &Header| {
            let (position, key) = format::parse_record_key(raw).ok_or_else(|| damaged("malformed record key"))?;
            Ok::<_, Failure>(visit(position, key, header))
        };

        let (low, high) = record_range(self.epoch, &positions);
        let mut changed = self.changed.listed_from(low.clone()).take_while(|(raw, _)| *raw < high).peekable();
        let (mut stored, _memory) = match narrowed {
            Some(narrowed) => (narrowed.walk, narrowed.memory),
            None => (self.store.walk_once(&low, &high, self.count)?, None),
        };

        loop {
            let changed_first = match (stored.key(), changed.peek()) {
                (None, None) => return Ok(()),
                (Some(raw), Some((key, _))) => key[..] <= *raw,
                (None, Some(_)) => true,
                (Some(_), None) => false,
            };

            let flow = if changed_first {
                let (key, header) = changed.next().expect("peeked");
                // The batch's uncommitted change shadows the stored record.
                if stored.key() == Some(&key[..]) {
                    stored.next()?;
                }
                let Some(header) = header else { continue };
                visit_record(&key, &header)?
            } else {
                let raw = stored.key().expect("compared above");
                let header = Header::decode(stored.value()?).ok_or_else(|| damaged("unknown kind of record"))?;
                let flow = visit_record(raw, &header)?;
                stored.next()?;
                flow
            };
            if flow.is_break() {
                return Ok(());
            }
        }
    }
}

/// Implements [`KeyScan::end`].
pub(in crate::command::db) fn scan_end(
    store: &dyn Store,
    epoch: u32,
    positions: Range<u64>,
    count: i64,
) -> Result<Option<u64>, Failure> {
    if positions.is_empty() {
        return Ok(None);
    }

    let (low, high) = record_range(epoch, &positions);
    let Some(horizon) = horizon(store, &low, &high, count)? else { return Ok(None) };
    let Some((last, _)) = format::parse_record_key(&horizon) else { return Ok(None) };
    let end = last + 1;
    Ok((end < positions.end).then_some(end))
}

/// Returns the half-open key range for the records at `positions` in `epoch`.
pub(in crate::command::db) fn record_range(epoch: u32, positions: &Range<u64>) -> (Vec<u8>, Vec<u8>) {
    let bound = |position| {
        if position >= POSITION_END {
            return format::epoch_range(Zone::Record, epoch).1;
        }
        let mut raw = Vec::with_capacity(16);
        format::put_prefix(&mut raw, Zone::Record, epoch);
        format::put_position(&mut raw, position);
        raw
    };
    (bound(positions.start), bound(positions.end))
}

/// Returns the store key at which a scan for `count` entries reaches its tombstone limit; see
/// [`Store::horizon`].
pub(super) fn horizon(store: &dyn Store, from: &[u8], to: &[u8], count: i64) -> Result<Option<Vec<u8>>, Failure> {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let usual = count.max(SCAN_COUNT_MIN).saturating_mul(TOMBSTONES_EACH);
    let tombstones = hooks::limit("cmd.scan_tombstones", usual as u64);
    Ok(store.horizon(from, to, count.saturating_add(1), tombstones as usize)?)
}
