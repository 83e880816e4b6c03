//! Estimates a keyspace's key count and a key range's size, on the caller's thread.
//!
//! Entry counts alone say little, because overwrites, range deletes and expiry leave obsolete entries behind. An entry
//! is *live* if a get of its key finds that very entry and returns a value, so each key has exactly one. Live entries
//! are counted in the memtables and sampled in the tables.

use super::db_iter::{Bounds, Cursor, ReadView};
use super::version::{SuperVersion, lookup_in_memory, overlapping};
use crate::base::Result;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::config::merge::Merger;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::{self, ReadPoint};
use crate::lsm::metrics::counters::Counters;

/// The sample size, which gives a standard error of about 3% of the table entries at most.
const SAMPLES: u64 = 256;

/// The totals of all tables and memtables that overlap a key range, including their parts outside it.
#[derive(Clone, Copy, Debug, Default)]
pub struct RangeTotals {
    /// The number of entries, including tombstones and old versions.
    pub entries: u64,
    /// The number of point tombstones. Memtables do not count theirs, so this includes all their entries.
    pub tombstones: u64,
    /// The uncompressed size of the tables' keys and values.
    pub table_bytes: u64,
}

impl SuperVersion {
    /// Sums up the sources of `from..to` without any I/O. Returns `None` if they include more than `tables_max` tables.
    pub(in crate::lsm) fn range_totals(&self, from: &[u8], to: &[u8], tables_max: usize) -> Option<RangeTotals> {
        let edge = Edge::Below(to);
        let runs = || self.version.sorted_tables().iter().map(|run| overlapping(run, from, edge));
        if runs().map(<[_]>::len).sum::<usize>() > tables_max {
            return None;
        }

        let mut totals = RangeTotals::default();
        for table in runs().flatten() {
            totals.entries += table.info().entries;
            totals.tombstones += table.info().tombstones;
            totals.table_bytes += table.info().raw_bytes;
        }
        for memtable in self.memtables().filter(|memtable| memtable.has_entry_between(from, edge)) {
            totals.entries += memtable.len() as u64;
            totals.tombstones += memtable.len() as u64;
        }
        Some(totals)
    }

    /// Estimates the number of keys visible at the given read point.
    pub(in crate::lsm) fn approximate_len(&self, at: ReadPoint, counters: &Counters) -> Result<u64> {
        let table_entries: u64 = self.version.tables().map(|(_, table)| table.info().entries).sum();
        if !knobs::COUNTED_ENTRIES_MAX.is_exceeded(table_entries) {
            return self.count_keys(at);
        }

        let in_tables = table_entries as f64 * self.live_fraction_in_tables(at, counters)?;
        Ok(self.count_live_in_memtables(at)? + in_tables.round() as u64)
    }

    fn count_keys(&self, at: ReadPoint) -> Result<u64> {
        let view = ReadView { keys_only: true, fill_cache: false, ..ReadView::at(at, Merger::default()) };
        let bounds = Bounds::default();
        let mut cursor = Cursor::new(self.merged(&view, Vec::new(), &bounds), view, bounds);

        let mut count = 0;
        cursor.seek_to_first()?;
        while cursor.valid() {
            count += 1;
            cursor.next()?;
        }
        Ok(count)
    }

    fn count_live_in_memtables(&self, at: ReadPoint) -> Result<u64> {
        let mut count = 0;
        let mut key = Vec::new();
        for (age, memtable) in self.memtables().enumerate() {
            let mut entries = memtable.iter();
            entries.seek_to_first()?;
            while entries.valid() {
                let tag = entries.tag();
                if tag.seq() > at.seq {
                    entries.next()?;
                    continue;
                }

                entries.key().clone_into(&mut key);
                let is_obsolete = memtable.cover(&key, at.seq) > tag.seq()
                    || self.memtables().take(age).any(|newer| lookup_in_memory(newer, &key, at.seq).is_some());
                count += u64::from(!is_obsolete && has_value(tag, entries.value(), at));

                while entries.valid() && entries.key() == key {
                    entries.next()?;
                }
            }
        }
        Ok(count)
    }

    /// Checks one entry in each of [`SAMPLES`] evenly spaced blocks, weighted by the number of entries in its block.
    fn live_fraction_in_tables(&self, at: ReadPoint, counters: &Counters) -> Result<f64> {
        let blocks: u64 = self.version.tables().map(|(_, table)| table.blocks() as u64).sum();
        let block_of = |sample: u64| (2 * sample + 1) * blocks / (2 * SAMPLES);
        let mut samples = (0..SAMPLES).peekable();
        let mut first_block = 0;
        let mut live_weight = 0;
        let mut total_weight = 0;

        for (_, table) in self.version.tables() {
            let end_block = first_block + table.blocks() as u64;
            while let Some(sample) = samples.next_if(|sample| block_of(*sample) < end_block) {
                let entry = table.sample((block_of(sample) - first_block) as usize, hash64(b"sample", sample))?;
                let newest = self.get(&entry.key, at.seq, counters)?;
                if newest.is_some_and(|(tag, value)| tag.seq() == entry.seq && has_value(tag, &value, at)) {
                    live_weight += entry.block_entries;
                }
                total_weight += entry.block_entries;
            }
            first_block = end_block;
        }
        Ok(live_weight as f64 / total_weight as f64)
    }

    /// Estimates the stored size of the entries within `bounds`, without I/O.
    pub(in crate::lsm) fn approximate_bytes(&self, bounds: &Bounds) -> Result<u64> {
        if !bounds.contains_below_high(bounds.low()) {
            return Ok(0);
        }

        let tables = self.version.tables().filter(|(_, table)| bounds.overlaps(table.info()));
        let mut bytes = tables.map(|(_, table)| bytes_within(table, bounds)).sum();
        for memtable in self.memtables() {
            let mut entries = memtable.iter();
            entries.seek(bounds.low(), Tag::seek(SeqNum::MAX))?;
            while entries.valid() && bounds.contains_below_high(entries.key()) {
                bytes += (entries.key().len() + entries.value().len()) as u64;
                entries.next()?;
            }
        }
        Ok(bytes)
    }
}

/// Returns true if this entry gives its key a value. Merge operands are assumed not to have expired.
fn has_value(tag: Tag, stored: &[u8], at: ReadPoint) -> bool {
    match tag.kind() {
        ValueKind::Put | ValueKind::PutRef | ValueKind::Merge | ValueKind::TimedMerge => true,
        ValueKind::PutTtl | ValueKind::PutTtlRef => !ttl::has_expired(stored, at.time),
        ValueKind::Delete | ValueKind::RangeDelete | ValueKind::Expired => false,
    }
}

/// Estimates how many bytes of `table` and its blobs fall within `bounds`, from the fraction of data blocks that do.
fn bytes_within(table: &Table, bounds: &Bounds) -> u64 {
    let within = table.bytes_across(bounds.low(), bounds.high.as_deref().unwrap_or_default());
    let fraction = within as f64 / table.bytes_across(&[], &[]) as f64;
    (table.info().bytes_with_values() as f64 * fraction) as u64
}
