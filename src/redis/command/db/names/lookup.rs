//! Uses the name index to narrow down the records that `KEYS` and `SCAN` read.
//!
//! The index is ordered by name, but a cursor is a position, so a page can be returned only once all names with the
//! prefix are known. There are three ways to answer a call, and a scan can change between them at any cursor:
//!
//! 1. **List** the names and sort them. `SCAN` does so in every call, if they would fill at most 16 pages.
//! 2. Otherwise each call adds 16 pages of names to a [**filter**](super::filter). Once that is complete, the scan skips
//!    the records that cannot match.
//! 3. **Read every record**, while the filter is incomplete, if many keys match, or if memory is short.
//!
//! A call's work is therefore proportional to its `COUNT`, and that of a whole scan to the names with the prefix.

use super::filter::{FilterProgress, FilteredWalk, PositionFilter};
use super::listing::ListedWalk;
use super::{NameIndex, NameIndexState, RecordKeys};
use crate::command::Failure;
use crate::command::db::format::{name_range, parse_name_key};
use crate::command::db::{Ctx, damaged};
use crate::command::model::format::{self as records, POSITION_END, USER_KEY_BYTES_MAX, Zone};
use crate::command::model::glob;
use crate::command::store::{Store, Walk};
use aidb_engine::base::Result;
use aidb_engine::base::memory_pool::{MemoryPool, Reservation};
use aidb_env::hooks;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

/// Names that a `SCAN` call may read per unit of `COUNT`, which is first clamped to the bounds below.
const NAMES_EACH: u64 = 16;
const COUNT_MIN: u64 = 10;
const COUNT_MAX: u64 = 1 << 16;
/// The costs of looking up a record and of only listing its name, as multiples of reading one record in sequence.
const LOOKUP_COST: u64 = 16;
const LISTING_COST: u64 = 4;
/// This many matches are cheap however small the database is.
const FEW_MATCHES: u64 = 64;
/// The number of records from which the size of a hash slot is estimated.
const SLOT_SAMPLES: u64 = 32;
/// Tombstones that the search for an expired key may skip.
const EXPIRY_TOMBSTONES_MAX: usize = 256;
/// Other sessions move to another thread before a call does this many lookups, or the equivalent in names.
const LONG_LOOKUPS: u64 = 256;

/// What a `KEYS` or `SCAN` call looks for.
pub(in crate::command) struct NameQuery<'q> {
    pub(in crate::command) pattern: &'q [u8],
    /// The positions at which the pattern can match, and the first one that the call wants.
    pub(in crate::command) positions: Range<u64>,
    pub(in crate::command) cursor: u64,
    /// The page size, or `None` for all matches at one point in time.
    pub(in crate::command) count: Option<u64>,
    pub(in crate::command) needs_types: bool,
}

/// Stored records that include every match from the cursor up to `end`. Their headers tell whether a key has expired,
/// and its type if the query needs that, but nothing else.
pub(in crate::command) struct NarrowedRecords<'c> {
    pub(in crate::command::db) walk: Box<dyn Walk + 'c>,
    /// Where the next call must continue, if there may be more matches.
    pub(in crate::command) end: Option<u64>,
    pub(in crate::command::db) memory: Option<Reservation>,
}

impl NameQuery<'_> {
    /// Returns the records to read, or `None` if the index cannot help.
    pub(in crate::command) fn narrow<'c>(&self, ctx: &mut Ctx<'c>) -> Result<Option<NarrowedRecords<'c>>, Failure> {
        let (Some(index), Some(pool)) = (ctx.shared.name_index(), ctx.shared.pool()) else { return Ok(None) };
        if index.state() != NameIndexState::Ready || self.cursor >= self.positions.end {
            return Ok(None);
        }
        let (prefix, is_exact) = glob::literal_prefix(self.pattern);
        if is_exact || !(1..=USER_KEY_BYTES_MAX).contains(&prefix.len()) {
            return Ok(None);
        }
        let Some(keys) = estimate_keys(ctx, &self.positions)? else { return Ok(None) };

        let (low, high) = name_range(ctx.epoch, &prefix);
        Ok(PrefixLookup { query: self, ctx, pool, keys, low, high }.run(index)?)
    }

    /// Frees what a finished scan has cached, so that the next one does not visit the positions of deleted keys.
    pub(in crate::command) fn finish(&self, ctx: &Ctx<'_>) {
        if let Some(index) = ctx.shared.name_index() {
            index.filters.remove(ctx.epoch, self.pattern);
        }
    }
}

/// Estimates the number of keys in the database or in one hash slot. Returns `None` for a slot that is nearly empty.
fn estimate_keys(ctx: &mut Ctx<'_>, positions: &Range<u64>) -> Result<Option<u64>, Failure> {
    let span = positions.end - positions.start;
    if span == POSITION_END {
        return Ok(Some(ctx.size()));
    }

    let mut reached = ctx.scan().end(positions.clone(), SLOT_SAMPLES as i64)?;
    let mut seen = 0;
    ctx.scan().records(positions.start..reached.unwrap_or(positions.end), None, &mut |position, _, _| {
        seen += 1;
        if seen < SLOT_SAMPLES {
            return ControlFlow::Continue(());
        }
        reached = Some(position + 1);
        ControlFlow::Break(())
    })?;
    Ok(reached.map(|reached| (seen * span / (reached - positions.start)).min(ctx.size())))
}

/// One call's use of the index.
struct PrefixLookup<'a, 'c> {
    query: &'a NameQuery<'a>,
    ctx: &'a Ctx<'c>,
    pool: &'a Arc<MemoryPool>,
    /// The number of records that a scan without the index would read.
    keys: u64,
    /// The store keys of the entries with the prefix.
    low: Vec<u8>,
    high: Vec<u8>,
}

impl<'c> PrefixLookup<'_, 'c> {
    fn run(&self, index: &NameIndex) -> Result<Option<NarrowedRecords<'c>>> {
        let PrefixLookup { query, ctx, .. } = *self;
        let Some(count) = query.count else { return self.list() };

        // A new scan tries listing even if there is a filter, because the prefix may have shrunk since.
        let filter = index.filters.find(ctx.epoch, query.pattern, ctx.now_ms);
        if (filter.is_none() || query.cursor == query.positions.start)
            && let Some(listed) = self.list()?
        {
            query.finish(ctx);
            return Ok(Some(listed));
        }

        let create = || PositionFilter::new(ctx.epoch, query.pattern, &query.positions, self.keys, self.pool);
        let Some(filter) = filter.or_else(|| index.filters.add(ctx.now_ms, &create)) else { return Ok(None) };
        if !self.fill(&filter)? {
            return Ok(None);
        }

        // Limit the ranges, because those whose keys were deleted do not count toward the page.
        let mut ranges = std::iter::successors(filter.next_range(query.cursor), |range| filter.next_range(range.end));
        let end = ranges.nth(count.min(COUNT_MAX) as usize).map(|range| range.start);
        if count >= LONG_LOOKUPS {
            ctx.store.yield_thread();
        }
        let walk = FilteredWalk::begin(ctx.store, filter, query.cursor..end.unwrap_or(query.positions.end))?;
        Ok(Some(NarrowedRecords { walk: Box::new(walk), end, memory: None }))
    }

    /// Lists the matches, unless there are too many.
    fn list(&self) -> Result<Option<NarrowedRecords<'c>>> {
        let PrefixLookup { query, ctx, .. } = *self;
        let reads_records = query.needs_types || self.may_have_expired_keys()?;
        let snapshot = reads_records.then(|| ctx.store.freeze()).transpose()?;
        let matches_max =
            self.matches_max(if reads_records || query.count.is_some() { LOOKUP_COST } else { LISTING_COST });

        // A page may also be cut short by its size, which must not multiply the number of listings.
        let of_command = match query.count {
            Some(_) => ctx.memory().scan_bytes_max().saturating_mul(NAMES_EACH as usize),
            None => ctx.memory().bytes_left(),
        };
        let bytes_max = of_command.min(self.pool.shared_limit() / 4);

        let mut keys = RecordKeys::default();
        let mut memory = self.pool.reservation();
        let mut matches = 0;
        let rest = self.read_matches(snapshot.as_deref().unwrap_or(ctx.store), &self.low, &mut |position, name| {
            matches += 1;
            if position >= query.cursor {
                keys.push(ctx.epoch, position, name);
            }
            // Allow for spare capacity and for sorting.
            let bytes = (keys.bytes() * 5 / 2).next_multiple_of(4096);
            matches <= matches_max && bytes <= bytes_max && memory.try_resize(bytes)
        })?;
        if rest.is_some() {
            return Ok(None);
        }

        if reads_records && matches.min(query.count.unwrap_or(u64::MAX)) >= LONG_LOOKUPS {
            ctx.store.yield_thread();
        }
        let walk = ListedWalk::begin(keys, snapshot)?;
        Ok(Some(NarrowedRecords { walk: Box::new(walk), end: None, memory: Some(memory) }))
    }

    /// Adds this call's share of names to `filter`, and returns whether it is complete.
    fn fill(&self, filter: &PositionFilter) -> Result<bool> {
        let before = filter.progress.lock().clone();
        let FilterProgress::Partial(from, matches) = &before else { return Ok(before == FilterProgress::Complete) };

        let mut matches = *matches;
        let matches_max = self.matches_max(LOOKUP_COST);
        let rest = self.read_matches(self.ctx.store, from.max(&self.low), &mut |position, _| {
            filter.insert(position);
            matches += 1;
            matches <= matches_max
        })?;

        // Another scan with the same pattern may be further along.
        let mut progress = filter.progress.lock();
        if *progress == before {
            *progress = match rest {
                None => FilterProgress::Complete,
                Some(_) if matches > matches_max => FilterProgress::Abandoned,
                Some(next) => FilterProgress::Partial(next, matches),
            };
        }
        Ok(*progress == FilterProgress::Complete)
    }

    /// Returns the number of matches beyond which reading every record is cheaper.
    fn matches_max(&self, cost: u64) -> u64 {
        (self.keys / cost).max(FEW_MATCHES)
    }

    /// Visits the position and name of each match, starting at the entry `from`, while `visit` returns true and the
    /// call's limits allow. Returns the store key at which it stopped, unless that is the end of the prefix.
    fn read_matches(
        &self,
        source: &dyn Store,
        from: &[u8],
        visit: &mut dyn FnMut(u64, &[u8]) -> bool,
    ) -> Result<Option<Vec<u8>>> {
        let store = self.ctx.store;
        let mut names_max = u64::MAX;
        let mut end = None;
        if let Some(count) = self.query.count {
            names_max = hooks::limit("cmd.scan_names", count.clamp(COUNT_MIN, COUNT_MAX) * NAMES_EACH);
            let last_tombstone = store.horizon(from, &self.high, names_max as usize + 1, 2 * names_max as usize)?;
            end = last_tombstone.map(|raw| [&raw[..], &[0]].concat());
        }

        let mut walk = source.walk(from, end.as_ref().unwrap_or(&self.high), false)?;
        let mut names = 0;
        while let Some(raw) = walk.key() {
            let (_, name) = parse_name_key(raw).ok_or_else(|| damaged("malformed name index entry"))?;
            if names == names_max {
                return Ok(Some(raw.to_vec()));
            }
            if glob::matches(self.query.pattern, name) && !visit(records::position(name, records::key_hash(name)), name)
            {
                return Ok(Some(raw.to_vec()));
            }

            names += 1;
            if names == LONG_LOOKUPS * LOOKUP_COST {
                store.yield_thread();
            }
            walk.next()?;
        }
        Ok(end)
    }

    /// Returns false if the database has no expired key, so that a name alone proves that its key exists.
    fn may_have_expired_keys(&self) -> Result<bool> {
        let Ctx { store, state, epoch, now_ms, .. } = *self.ctx;
        if state.of_epoch(epoch).is_none_or(|db| db.counts().1 == 0) {
            return Ok(false);
        }

        let (low, _) = records::epoch_range(Zone::Expiry, epoch);
        let mut high = Vec::new();
        records::put_expiry_key(&mut high, epoch, now_ms.saturating_add(1), 0, b"");
        Ok(store.horizon(&low, &high, 1, EXPIRY_TOMBSTONES_MAX)?.is_some()
            || store.walk(&low, &high, false)?.key().is_some())
    }
}
