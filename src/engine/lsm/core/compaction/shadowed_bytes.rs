//! [`ShadowedBytes`]: estimates how many bytes in older tables are hidden by newer entries. Compacting the two together
//! frees these bytes.
//!
//! Counting deletes is not enough, because a few of them may hide more data than a thousand small values. The estimate
//! is accumulated key by key while a table is written and stored in it. For a memtable it is computed from its keys.
//!
//! A key hides only its newest older version, which in turn accounts for those below it. So the sums of all tables add
//! up to the garbage of their keyspace.
//!
//! Versions that a table retains only for a snapshot count towards that table's own sum. They become garbage once every
//! reader sees the whole table, and rewriting it then frees them, even in the last level.
//!
//! The estimate uses two-stage sampling, separately for deletes and puts:
//!
//! 1. Many keys are looked up in the filters and indexes that are in memory. A block over [`LARGE_BYTES`]
//!    counts as one value. In a small table a key counts as an average entry.
//! 2. Of the remaining keys that may have an older version, a few are read from disk, about 150 in 100,000. An average
//!    would be far off for a table that mixes small counters and large documents.
//!
//! Range tombstones are measured by the indexes in memory. Those do not show where the table's values in blob files
//! lie, so a sample of the short ranges is read.

use super::Read;
use super::delete_only::runs_by_age;
use super::plan::Compaction;
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::config::options::CompactionStyle;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::format::Fragment;
use crate::lsm::data::ranges::{Cover, Edge, Fragments, RangeTombstones};
use crate::lsm::data::table::{Table, TableBuilder};
use crate::lsm::data::values::reference_of;
use crate::lsm::versions::version::{Version, overlapping};
use std::mem::take;
use std::sync::Arc;

/// A block of at least this size is assumed to hold one large value.
const LARGE_BYTES: u64 = 64 << 10;
/// Like [`knobs::LOOKUP_SAMPLES`], for the keys whose entries are read.
const READ_SAMPLES: u64 = 16;

/// Samples keys at a rate that decreases as more are seen.
#[derive(Default)]
struct Sampler {
    seen: u64,
    /// Number of keys offered since the last sample.
    unsampled: u64,
}

impl Sampler {
    /// Offers a key with weight `keys`. If it is sampled, returns the weight accumulated since the previous sample.
    #[inline]
    fn offer(&mut self, keys: u64, samples: u64) -> Option<u64> {
        self.unsampled += keys;
        if self.unsampled <= self.seen / samples {
            return None;
        }
        self.seen += self.unsampled;
        Some(take(&mut self.unsampled))
    }
}

/// The samplers for both stages, for either puts or deletes.
#[derive(Default)]
struct Samples {
    lookups: Sampler,
    reads: Sampler,
}

/// The versions in the table being written that only snapshots can see. A precise estimate adds its tombstones.
#[derive(Default)]
struct RetainedVersions {
    /// Whether the previous entry was visible only to snapshots.
    is_in_run: bool,
    /// Uncompressed size of these versions, and of all entries.
    raw_bytes: u64,
    table_raw_bytes: u64,
    /// Size of their values in blob files.
    separated_bytes: u64,
}

/// A running estimate of the bytes shadowed by the entries seen so far.
pub(in crate::lsm) struct ShadowedBytes<'v> {
    /// The older sorted runs, newest first.
    older: Vec<&'v [Arc<Table>]>,
    /// Whether keys in small tables are read, instead of counting as average entries.
    is_precise: bool,
    deletes: Samples,
    puts: Samples,
    short_ranges: Sampler,
    retained: RetainedVersions,
    /// The range tombstones that are written along with the entries.
    own_ranges: Option<Cover>,
    bytes: u64,
    /// The number of keys that were read.
    pub(in crate::lsm) reads: u64,
}

impl<'v> ShadowedBytes<'v> {
    /// Starts an estimate against the tables of `version` in `level` and below.
    pub(in crate::lsm) fn under(version: &'v Version, level: usize) -> ShadowedBytes<'v> {
        let older = runs_by_age(version)
            .into_iter()
            .filter(|(run_level, _)| *run_level >= level)
            .map(|(_, tables)| tables)
            .collect();
        ShadowedBytes {
            older,
            is_precise: false,
            deletes: Samples::default(),
            puts: Samples::default(),
            short_ranges: Sampler::default(),
            retained: RetainedVersions::default(),
            own_ranges: None,
            bytes: 0,
            reads: 0,
        }
    }

    /// Starts an estimate against the tables that are older than the outputs of `compaction`.
    pub(super) fn under_outputs(compaction: &'v Compaction) -> ShadowedBytes<'v> {
        let mut shadowed = ShadowedBytes::under(&compaction.version, compaction.output_level + 1);
        if compaction.output_level == 0 && compaction.tree.options().compaction_style == CompactionStyle::Leveled {
            let is_older = |table: &&Arc<Table>| {
                compaction.inputs().all(|(_, input)| table.info().seq_max < input.info().seq_max)
                    && compaction.inputs().any(|(_, input)| table.info().meets(input.info()))
            };
            let in_l0 = compaction.version.levels()[0].iter().filter(is_older).map(std::slice::from_ref);
            shadowed.older = in_l0.chain(shadowed.older).collect();
        }
        shadowed
    }

    /// Trades more reads for an estimate without bias, which eviction under a disk limit depends on.
    pub(in crate::lsm) fn precise(self, is_precise: bool) -> ShadowedBytes<'v> {
        ShadowedBytes { is_precise, ..self }
    }

    /// Sets the range tombstones that are written along with the entries. Needed only if there are snapshots.
    pub(in crate::lsm) fn set_own_ranges<'s>(&mut self, sets: impl Iterator<Item = &'s Arc<RangeTombstones>>) {
        let joined = RangeTombstones::joined(sets.map(|set| &**set));
        self.own_ranges = joined.map(|set| Cover::of(&Arc::new(set), SeqNum::MAX));
    }

    /// Accounts for an entry that is about to be added to `builder`.
    #[inline]
    pub(in crate::lsm) fn note_entry(&mut self, builder: &TableBuilder, (key, tag, stored): Read<'_>) {
        let retained = &mut self.retained;
        let raw_bytes = (key.len() + size_of::<Tag>() + stored.len()) as u64;
        retained.table_raw_bytes += raw_bytes;

        // Every reader needs the versions under a merge operand.
        let newer = builder.last_key().filter(|(last, _)| *last == key);
        retained.is_in_run = newer.is_some_and(|(_, newer)| retained.is_in_run || !newer.kind().is_merge())
            || self.own_ranges.as_mut().is_some_and(|ranges| ranges.over(key) > tag.seq());
        if !retained.is_in_run {
            // Otherwise eviction would take its own tombstones for live data, and evict more.
            if self.is_precise && tag.kind() == ValueKind::Delete {
                retained.raw_bytes += raw_bytes;
            }
            return self.sample_key(key, tag.kind());
        }

        retained.raw_bytes += raw_bytes;
        if tag.kind().is_ref() {
            retained.separated_bytes += reference_of(tag, stored).map_or(0, |reference| reference.bytes);
        }
    }

    /// Stores the estimate in `builder`, after its last entry, and resets it for the next table.
    pub(in crate::lsm) fn store_in(&mut self, builder: &mut TableBuilder) {
        self.store_part_in(builder);
        self.take();
    }

    /// Like [`store_in`](Self::store_in), but keeps the sampling rate, so that many small tables cost no more reads than
    /// one large one.
    pub(in crate::lsm) fn store_part_in(&mut self, builder: &mut TableBuilder) {
        let RetainedVersions { raw_bytes, table_raw_bytes, separated_bytes, .. } = take(&mut self.retained);
        let fraction = raw_bytes as f64 / table_raw_bytes.max(1) as f64;
        let compressed_bytes = (fraction * builder.estimated_bytes() as f64).ceil() as u64;
        builder.set_hidden_bytes(take(&mut self.bytes) + compressed_bytes + separated_bytes);
    }

    /// Adds the bytes that a new entry for `key` shadows in older tables.
    #[inline]
    pub(in crate::lsm) fn sample_key(&mut self, key: &[u8], kind: ValueKind) {
        if self.older.is_empty() || kind.is_merge() {
            return;
        }
        let Some(keys) = self.samples(kind).lookups.offer(1, knobs::LOOKUP_SAMPLES.get()) else { return };
        knobs::LOOKUP_SAMPLES.record(keys > 1);

        let hash = hash64(key, 0);
        let read_samples = self.read_samples();
        if let Some(bytes) = self.look_up(key, hash) {
            self.bytes += keys * bytes;
        } else if let Some(keys) = self.samples(kind).reads.offer(keys, read_samples) {
            self.reads += 1;
            self.bytes += keys * self.read(key, hash);
        }
    }

    fn read_samples(&self) -> u64 {
        if self.is_precise { 4 * READ_SAMPLES } else { READ_SAMPLES }
    }

    fn samples(&mut self, kind: ValueKind) -> &mut Samples {
        if kind == ValueKind::Delete { &mut self.deletes } else { &mut self.puts }
    }

    /// Iterates over the older tables whose range contains `key`, newest first.
    fn tables(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Table>> {
        self.older.iter().concat_map(move |tables| overlapping(tables, key, Edge::Through(key)))
    }

    /// Estimates the size of the key's previous version without I/O. Returns `None` if that requires a read.
    fn look_up(&self, key: &[u8], hash: u64) -> Option<u64> {
        for table in self.tables(key) {
            if table.is_partitioned() {
                return None;
            }
            let Ok(Some(place)) = table.locate_uncached(key, hash) else { continue };
            if place.block.bytes >= LARGE_BYTES {
                return Some(place.block.bytes);
            }
            let info = table.info();
            let is_small = !self.is_precise && !knobs::UNREAD_TABLE_BYTES.is_reached(info.bytes_with_values());
            // Avoid reading cold tables, which are on a slow device.
            return (is_small || info.is_cold).then(|| average_bytes(table));
        }
        Some(0)
    }

    /// Reads the size of the key's previous version. Errors are ignored, because this is only an estimate.
    fn read(&self, key: &[u8], hash: u64) -> u64 {
        let bytes_in = |table: &Arc<Table>| {
            let place = table.locate_uncached(key, hash).ok()??;
            match place.block.bytes {
                bytes @ LARGE_BYTES.. => Some(bytes),
                _ if table.info().is_cold => Some(average_bytes(table)),
                _ => table.entry_bytes(place, key, hash).ok()?,
            }
        };
        self.tables(key).find_map(bytes_in).unwrap_or(0)
    }

    /// Adds the bytes shadowed by range tombstones.
    pub(in crate::lsm) fn note_ranges(&mut self, ranges: &[Fragment]) {
        self.measure_ranges(ranges, true);
    }

    /// Adds the bytes that the range tombstones of `memtable` hide. If `may_read` is false, separated values are
    /// assumed to be evenly distributed.
    pub(in crate::lsm) fn note_ranges_of(&mut self, memtable: &AnyMemtable, may_read: bool) {
        let sets = memtable.ranges();
        let (ranges, _) = Fragments::of_all(sets.iter().map(|set| &**set)).take_before(None);
        self.measure_ranges(&ranges, may_read);
    }

    fn measure_ranges(&mut self, ranges: &[Fragment], may_read: bool) {
        let stride = ranges.len() / knobs::MEASURED_RANGES_MAX.get() + 1;
        knobs::MEASURED_RANGES_MAX.record(stride > 1);
        for Fragment { begin, end, .. } in ranges.iter().step_by(stride) {
            self.measure_range(begin, end, stride as u64, may_read);
        }
    }

    /// Adds `weight` times the bytes that one range tombstone hides.
    pub(in crate::lsm) fn measure_range(&mut self, begin: &[u8], end: &[u8], weight: u64, may_read: bool) {
        let mut with_separated = Vec::new();
        for table in self.older.iter().concat_map(|tables| overlapping(tables, begin, Edge::of_end(end))) {
            let info = table.info();
            let in_table = table.bytes_across(begin, end);
            let has_values = !info.values.is_empty() && !info.is_cold;
            if may_read && has_values && !knobs::SHORT_RANGE_BYTES.is_exceeded(in_table) {
                self.bytes += weight * in_table;
                with_separated.push(table);
            } else {
                self.bytes += weight * with_values(table, in_table);
            }
        }

        if !with_separated.is_empty()
            && let Some(ranges) = self.short_ranges.offer(weight, self.read_samples())
        {
            self.reads += with_separated.len() as u64;
            // Read errors are ignored, because this is only an estimate.
            let separated = with_separated.iter().map(|table| separated_bytes(table, begin, end).unwrap_or(0));
            self.bytes += ranges * separated.sum::<u64>();
        }
    }

    /// Adds the bytes shadowed by the entries in `memtable`.
    pub(in crate::lsm) fn note_entries_of(&mut self, memtable: &AnyMemtable) {
        let mut iter = memtable.iter();
        let mut previous: Option<Vec<u8>> = None;
        let mut result = iter.seek_to_first();
        while result.is_ok() && iter.valid() {
            if previous.as_deref() != Some(iter.key()) {
                iter.key().clone_into(previous.get_or_insert_default());
                self.sample_key(iter.key(), iter.tag().kind());
            }
            result = iter.next();
        }
    }

    /// Returns the estimate and resets it.
    pub(in crate::lsm) fn take(&mut self) -> u64 {
        self.deletes = Samples::default();
        self.puts = Samples::default();
        self.short_ranges = Sampler::default();
        take(&mut self.bytes)
    }
}

fn average_bytes(table: &Table) -> u64 {
    table.info().bytes_with_values() / table.info().entries.max(1)
}

/// Returns the size of the blobs that `table` references in `begin..end`. An empty `end` means unbounded.
fn separated_bytes(table: &Arc<Table>, begin: &[u8], end: &[u8]) -> Result<u64> {
    let mut bytes = 0;
    let mut iter = table.iter(false);
    iter.seek(begin, Tag::seek(SeqNum::MAX))?;

    for entries in 0.. {
        let is_past_end = !iter.valid() || (!end.is_empty() && iter.key() >= end);
        if is_past_end || knobs::SHORT_RANGE_ENTRIES.is_reached(entries) {
            break;
        }
        if iter.tag().kind().is_ref() {
            bytes += reference_of(iter.tag(), iter.value()).map_or(0, |reference| reference.bytes);
        }
        iter.next()?;
    }
    Ok(bytes)
}

/// Scales `bytes` of `table` up to include a proportional share of its separated values.
fn with_values(table: &Table, bytes: u64) -> u64 {
    let info = table.info();
    (u128::from(bytes) * u128::from(info.bytes_with_values()) / u128::from(info.file_bytes)) as u64
}

/// Estimates the net space freed by `table`, through deletes and overwrites with much smaller values.
pub(super) fn deleted_by_table(table: &Table) -> u64 {
    let info = table.info();
    let by_tombstones = (table.hidden_bytes() / info.entries.max(1)).saturating_mul(info.tombstones);
    by_tombstones.max(table.hidden_bytes().saturating_sub(2 * info.bytes_with_values()))
}
