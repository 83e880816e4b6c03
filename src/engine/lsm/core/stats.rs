//! [`Statistics`]: an engine's public gauges and counters.
//!
//! They are collected without pausing any thread, so the fields are not an atomic snapshot. `text` formats them.

mod text;

pub use crate::lsm::metrics::counters::LevelStatistics;

use super::compaction::{garbage, picker};
use super::state::Core;
use crate::base::concat_map::ConcatMap;
use crate::base::exposition::{Exposition, MetricKind};
use crate::base::key::SeqNum;
use crate::base::sorted_map::SortedMap;
use crate::log::LogStats;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::metrics::counters::ratio;
use crate::lsm::metrics::timings::Latencies;
use crate::lsm::versions::version::SuperVersion;
use std::sync::Arc;
use std::time::Duration;

/// The number of files that use one encryption key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyStatistics {
    /// The key ID, or 0 for unencrypted files.
    pub key: u32,
    /// Number of tables, across all keyspaces.
    pub tables: u64,
    /// Number of WAL segments.
    pub log_segments: u64,
}

impl KeyStatistics {
    /// Counts files per encryption key, given the key ID for each table and WAL segment.
    pub(in crate::lsm) fn count(
        tables: impl IntoIterator<Item = u32>,
        segments: impl IntoIterator<Item = u32>,
    ) -> Vec<KeyStatistics> {
        let mut keys: SortedMap<u32, KeyStatistics> = SortedMap::new();
        let mut update = |key, count: fn(&mut KeyStatistics)| {
            count(keys.entry(key).or_insert(KeyStatistics { key, ..KeyStatistics::default() }));
        };
        for key in tables {
            update(key, |usage| usage.tables += 1);
        }
        for key in segments {
            update(key, |usage| usage.log_segments += 1);
        }
        keys.into_values().collect()
    }
}

/// An engine's gauges and counters. [`Display`](std::fmt::Display) prints a full table, and [`Debug`](std::fmt::Debug)
/// a summary.
#[derive(Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Statistics {
    /// Per-level statistics, starting with level 0 and summed over all keyspaces.
    pub levels: Vec<LevelStatistics>,
    /// Number of tables in all levels.
    pub sstable_count: u64,
    /// Total size of all tables and blob files, in bytes.
    pub total_size: u64,
    /// Number of point lookups. Same as [`gets`](Self::gets).
    pub read_operations: u64,
    /// The encryption keys in use, by ascending number. Other keys can be removed from the ring, unless backups need
    /// them.
    pub keys: Vec<KeyStatistics>,
    /// Number of keyspaces, excluding the default one.
    pub keyspaces: u64,
    /// The newest sequence number that readers see.
    pub visible_seq: SeqNum,
    /// Total size of the active memtables.
    pub memtable_bytes: u64,
    /// Number of immutable memtables waiting to be flushed.
    pub immutable_memtables: u64,
    /// Total size of the immutable memtables.
    pub immutable_memtable_bytes: u64,
    /// Live snapshots.
    pub snapshots: u64,
    /// Number of commit groups, each of which is one WAL frame.
    pub write_groups: u64,
    /// Batches committed.
    pub write_batches: u64,
    /// Puts and deletes committed.
    pub write_operations: u64,
    /// Bytes of committed operations.
    pub write_bytes: u64,
    /// Transaction commits that failed with a conflict, including those that were retried.
    pub transaction_conflicts: u64,
    /// Transaction attempts that made other writers wait, after repeated conflicts.
    pub transaction_reservations: u64,
    /// Writes slowed down because of compaction debt.
    pub stall_delays: u64,
    /// Total time that writes were delayed.
    pub stall_delay_time: Duration,
    /// Writes that stalled waiting for a flush or compaction.
    pub stall_stops: u64,
    /// Total time that writes were stalled.
    pub stall_stop_time: Duration,
    /// Memtables flushed.
    pub flushes: u64,
    /// Bytes written to tables and blob files by flushes.
    pub flush_bytes: u64,
    /// Compactions that rewrote tables.
    pub compactions: u64,
    /// Compactions that only moved tables one level down.
    pub compaction_moves: u64,
    /// Tables dropped without being read, because range deletes covered all their entries or all had expired.
    pub compaction_drops: u64,
    /// Table bytes read by compactions.
    pub compaction_bytes_read: u64,
    /// Bytes written to tables and blob files by compactions.
    pub compaction_bytes_written: u64,
    /// Entries that compactions dropped because no reader can see them.
    pub compaction_entries_dropped: u64,
    /// Number of failed flushes and compactions, which are retried.
    pub background_errors: u64,
    /// The most recent background error. Cleared when a retry succeeds.
    pub background_error: Option<String>,
    /// Block cache hits.
    pub cache_hits: u64,
    /// Block cache misses.
    pub cache_misses: u64,
    /// Bytes in the cache.
    pub cache_bytes: u64,
    /// Number of disk reads for data blocks, including those by compactions. One read may cover several blocks.
    pub table_reads: u64,
    /// Total size of the data block reads, in bytes.
    pub table_read_bytes: u64,
    /// Capacity of the cache in bytes.
    pub cache_capacity_bytes: u64,
    /// Memory pinned by unpartitioned indexes and filters, and by the top-level indexes of partitioned tables.
    pub pinned_bytes: u64,
    /// The [memory budget](crate::Options::memory_bytes) in bytes, or 0 if there is none.
    pub memory_budget_bytes: u64,
    /// Memory from flushed memtables that is still pinned by iterators or pooled for reuse.
    pub held_memtable_bytes: u64,
    /// Memory budgeted for running flushes and compactions, in bytes.
    pub background_memory_bytes: u64,
    /// Size of the cached index and filter partitions. Included in [`cache_bytes`](Self::cache_bytes).
    pub partition_bytes: u64,
    /// Cache hits for index and filter partitions.
    pub partition_hits: u64,
    /// Cache misses for index and filter partitions.
    pub partition_misses: u64,
    /// Estimated size of the deleted, overwritten and expired values in tables and blob files.
    ///
    /// Compaction aims to keep each keyspace's garbage below 25% of its files or four memtables, whichever is larger.
    /// With tiered compaction, that applies only to blob files.
    pub garbage_bytes: u64,
    /// Free disk space that the engine needs for flushes and compactions.
    pub disk_reserve_bytes: u64,
    /// Bytes awaiting compaction because their level exceeds its target size.
    pub pending_compaction_bytes: u64,
    /// Number of point lookups.
    pub gets: u64,
    /// Table lookups avoided by a filter.
    pub filter_hits: u64,
    /// Filter false positives: table lookups that passed the filter but found nothing.
    pub filter_misses: u64,
    /// Number of blob files.
    pub value_files: u64,
    /// Live bytes in blob files.
    pub value_bytes: u64,
    /// Unreferenced bytes in blob files.
    pub value_garbage_bytes: u64,
    /// Obsolete files deleted.
    pub files_deleted: u64,
    /// Write-ahead log statistics.
    pub wal: LogStats,
    /// Operation latencies.
    pub latencies: Latencies,
}

impl Statistics {
    /// Computes the fields that are derived from others.
    pub(in crate::lsm) fn summed(self) -> Statistics {
        Statistics {
            sstable_count: self.levels.iter().map(|level| level.files).sum(),
            total_size: self.table_bytes() + self.value_bytes + self.value_garbage_bytes,
            read_operations: self.gets,
            ..self
        }
    }

    fn is_encrypted(&self) -> bool {
        self.keys.iter().any(|usage| usage.key != 0)
    }

    /// Returns the total size of all tables, in bytes.
    pub fn table_bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.bytes).sum()
    }

    /// Returns the total size of the tables in the [cold directory](crate::ColdStorage), in bytes.
    pub fn cold_bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.cold_bytes).sum()
    }

    /// Returns the number of bytes written to disk (log, flushes, compactions) for each byte written by the user.
    pub fn write_amplification(&self) -> f64 {
        ratio(self.wal.bytes + self.flush_bytes + self.compaction_bytes_written, self.write_bytes)
    }

    /// Returns the block cache hit rate, from 0 to 1.
    pub fn cache_hit_rate(&self) -> f64 {
        ratio(self.cache_hits, self.cache_hits + self.cache_misses)
    }

    /// Returns the observed filter false positive rate, from 0 to 1. Expect about 0.0007 with 15 bits per key.
    pub fn filter_false_positive_rate(&self) -> f64 {
        ratio(self.filter_misses, self.filter_hits + self.filter_misses)
    }

    /// Returns the memory used by memtables, the block cache, indexes and filters, in bytes. With a memory budget, this
    /// also includes running flushes and compactions.
    pub fn memory_bytes(&self) -> u64 {
        let memtable_bytes = self.memtable_bytes + self.immutable_memtable_bytes + self.held_memtable_bytes;
        memtable_bytes + self.cache_bytes + self.pinned_bytes + self.background_memory_bytes
    }

    /// Returns an upper estimate of space amplification: the size of all tables and blob files, divided by the size of
    /// the last level plus the live separated values.
    pub fn space_amplification(&self) -> f64 {
        let last = self.levels.iter().rev().map(|level| level.bytes).find(|bytes| *bytes > 0);
        let all = self.table_bytes() + self.value_bytes + self.value_garbage_bytes;
        last.map_or(0.0, |last| all as f64 / (last + self.value_bytes) as f64)
    }

    /// Returns how many places a point lookup may search: each memtable, each L0 table, and one table per lower level.
    pub fn read_amplification(&self) -> u64 {
        let below = self.levels.iter().skip(1).filter(|level| level.files > 0).count() as u64;
        1 + self.immutable_memtables + self.levels.first().map_or(0, |level| level.files) + below
    }
}

impl Statistics {
    /// Renders the statistics in Prometheus text format 0.0.4. Metric names start with `aidb_engine_`.
    pub fn to_prometheus(&self) -> String {
        let mut text = Exposition::new("aidb_engine");
        self.export_data(&mut text);
        self.export_writes(&mut text);
        self.export_background(&mut text);
        self.latencies.show(&mut text);
        text.into_text()
    }

    fn export_data(&self, text: &mut Exposition) {
        let mut levels = |name, help, field: fn(&LevelStatistics) -> u64| {
            text.labelled((MetricKind::Gauge, name, help), "level", self.levels.iter().map(field).enumerate());
        };
        levels("level_files", "Number of tables per level.", |level| level.files);
        levels("level_bytes", "Table bytes per level.", |level| level.bytes);
        levels("level_cold_bytes", "Table bytes in the cold directory, per level.", |level| level.cold_bytes);
        levels("level_entries", "Number of entries per level.", |level| level.entries);
        levels("level_tombstones", "Number of tombstones per level.", |level| level.tombstones);
        levels("level_range_tombstones", "Number of range tombstones per level.", |level| level.range_tombstones);
        let keys = self.keys.iter().map(|usage| (usage.key, usage.tables + usage.log_segments));
        text.labelled(
            (MetricKind::Gauge, "key_files", "Files per encryption key ID (0 means unencrypted)."),
            "key",
            keys,
        );
        let mut rewrites = |name, help, field: fn(&LevelStatistics) -> u64| {
            text.labelled((MetricKind::Counter, name, help), "level", self.levels.iter().map(field).enumerate());
        };
        rewrites("level_rewrites_total", "Flushes and compactions into a level.", |level| level.rewrites);
        rewrites("level_in_bytes_total", "Bytes flushed or compacted into a level.", |level| level.bytes_in);
        rewrites("level_read_bytes_total", "Bytes read by jobs that write to a level.", |level| level.bytes_read);
        rewrites("level_written_bytes_total", "Bytes written to a level.", |level| level.bytes_written);
        text.gauge("value_files", "Number of blob files.", self.value_files as f64);
        text.gauge("value_bytes", "Live bytes in blob files.", self.value_bytes as f64);
        text.gauge("value_garbage_bytes", "Unreferenced bytes in blob files.", self.value_garbage_bytes as f64);
        text.gauge("keyspaces", "Number of keyspaces, excluding the default one.", self.keyspaces as f64);
        text.gauge("visible_seq", "Newest sequence number that readers see.", self.visible_seq.0 as f64);
        text.gauge("memtable_bytes", "Size of the active memtables.", self.memtable_bytes as f64);
        text.gauge("immutable_memtables", "Memtables waiting to be flushed.", self.immutable_memtables as f64);
        text.gauge("immutable_memtable_bytes", "Bytes of immutable memtables.", self.immutable_memtable_bytes as f64);
        text.gauge("snapshots", "Live snapshots.", self.snapshots as f64);
        text.gauge("read_amplification", "Memtables and tables a get may search.", self.read_amplification() as f64);
        text.gauge("space_amplification", "Estimated ratio of stored to live bytes.", self.space_amplification());
        text.counter("cache_hits_total", "Block cache hits.", self.cache_hits);
        text.counter("cache_misses_total", "Block cache misses.", self.cache_misses);
        text.gauge("cache_bytes", "Block cache usage.", self.cache_bytes as f64);
        text.gauge("cache_capacity_bytes", "Block cache capacity.", self.cache_capacity_bytes as f64);
        text.gauge("cache_hit_rate", "Block cache hit rate, from 0 to 1.", self.cache_hit_rate());
        text.gauge("pinned_bytes", "Bytes of indexes and filters in memory.", self.pinned_bytes as f64);
        text.gauge("memory_bytes", "Bytes of memtables, cache, indexes and filters.", self.memory_bytes() as f64);
        text.gauge("memory_budget_bytes", "Memory budget, or 0 if unlimited.", self.memory_budget_bytes as f64);
        text.gauge("held_memtable_bytes", "Bytes of flushed memtables in memory.", self.held_memtable_bytes as f64);
        text.gauge("background_memory_bytes", "Memory for background jobs.", self.background_memory_bytes as f64);
        text.gauge("partition_bytes", "Size of cached index and filter partitions.", self.partition_bytes as f64);
        text.counter("partition_hits_total", "Index partition cache hits.", self.partition_hits);
        text.counter("partition_misses_total", "Index partition cache misses.", self.partition_misses);
        text.gauge("garbage_bytes", "Estimated reclaimable bytes on disk.", self.garbage_bytes as f64);
        text.gauge("disk_reserve_bytes", "Free disk space needed for compactions.", self.disk_reserve_bytes as f64);
        text.counter("table_reads_total", "Reads of data blocks from tables.", self.table_reads);
        text.counter("table_read_bytes_total", "Bytes read from tables.", self.table_read_bytes);
        text.counter("gets_total", "Point lookups.", self.gets);
        text.gauge(
            "filter_false_positive_rate",
            "Observed Bloom filter false positive rate, from 0 to 1.",
            self.filter_false_positive_rate(),
        );
        text.counter("filter_hits_total", "Table lookups avoided by a Bloom filter.", self.filter_hits);
        text.counter("filter_misses_total", "Bloom filter false positives.", self.filter_misses);
    }

    fn export_writes(&self, text: &mut Exposition) {
        text.counter("write_groups_total", "Commit groups.", self.write_groups);
        text.counter("write_batches_total", "Batches committed.", self.write_batches);
        text.counter("write_operations_total", "Operations committed.", self.write_operations);
        text.counter("write_bytes_total", "Bytes of committed operations.", self.write_bytes);
        text.gauge("write_amplification", "Bytes written to the disk per committed byte.", self.write_amplification());
        text.counter("transaction_conflicts_total", "Transaction commits that conflicted.", self.transaction_conflicts);
        text.counter("transaction_reservations_total", "Retries that reserved keys.", self.transaction_reservations);
        text.counter("stall_delays_total", "Commit groups delayed by write throttling.", self.stall_delays);
        text.counter("stall_stops_total", "Commit groups blocked by a write stall.", self.stall_stops);

        for (name, help, time) in [
            ("stall_delay_seconds", "Seconds for which writes were slowed down.", self.stall_delay_time),
            ("stall_stop_seconds", "Seconds for which writes were stopped.", self.stall_stop_time),
        ] {
            let total = format!("{name}_total");
            text.head(&total, help, "counter");
            text.series(&total, &[], time.as_secs_f64());
            // Alerts depend on this name too.
            text.gauge(name, help, time.as_secs_f64());
        }

        text.counter("wal_frames_total", "Frames appended to the log.", self.wal.appends);
        text.counter("wal_bytes_total", "Bytes appended to the log.", self.wal.bytes);
        text.counter("wal_writes_total", "WAL writes to the operating system.", self.wal.writes);
        text.counter("wal_syncs_total", "WAL syncs.", self.wal.syncs);
    }

    fn export_background(&self, text: &mut Exposition) {
        let pending = self.pending_compaction_bytes as f64;
        text.gauge("pending_compaction_bytes", "Bytes awaiting compaction.", pending);
        text.counter("flushes_total", "Memtables flushed.", self.flushes);
        text.counter("flush_bytes_total", "Bytes that flushes wrote.", self.flush_bytes);
        text.counter("compactions_total", "Compactions that rewrote tables.", self.compactions);
        text.counter("compaction_moves_total", "Compactions that only moved tables.", self.compaction_moves);
        text.counter("compaction_drops_total", "Tables removed without being read.", self.compaction_drops);
        text.counter("compaction_read_bytes_total", "Bytes that compactions read.", self.compaction_bytes_read);
        text.counter("compaction_written_bytes_total", "Bytes that compactions wrote.", self.compaction_bytes_written);
        text.counter(
            "compaction_dropped_entries_total",
            "Entries that compactions dropped.",
            self.compaction_entries_dropped,
        );
        text.counter("background_errors_total", "Flushes and compactions that failed.", self.background_errors);
        text.counter("files_deleted_total", "Obsolete files deleted.", self.files_deleted);
    }
}

/// Sums per-level statistics across keyspaces.
pub(in crate::lsm) fn sum_levels(trees: impl Iterator<Item = Vec<LevelStatistics>>) -> Vec<LevelStatistics> {
    let mut sums: Vec<LevelStatistics> = Vec::new();
    for tree in trees {
        sums.resize(sums.len().max(tree.len()), LevelStatistics::default());
        for (sum, level) in sums.iter_mut().zip(tree) {
            sum.files += level.files;
            sum.bytes += level.bytes;
            sum.cold_bytes += level.cold_bytes;
            sum.entries += level.entries;
            sum.tombstones += level.tombstones;
            sum.range_tombstones += level.range_tombstones;
        }
    }
    sums
}

/// Returns the memory pinned by table indexes and filters.
pub(in crate::lsm) fn pinned_bytes(trees: &[Arc<SuperVersion>]) -> u64 {
    trees.iter().concat_map(|tree| tree.version.tables()).map(|(_, table)| table.pinned_bytes()).sum()
}

/// Returns the blob file count, live bytes and garbage bytes across `trees`.
pub(in crate::lsm) fn sum_values(trees: &[Arc<SuperVersion>]) -> (u64, u64, u64) {
    let sizes = trees.iter().map(|tree| tree.version.values().sizes());
    sizes.fold((0, 0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1, sum.2 + size.2))
}

impl Core {
    /// Returns each level's size and compaction counters, summed across `trees`.
    fn level_statistics(&self, trees: &[Arc<SuperVersion>]) -> Vec<LevelStatistics> {
        let mut levels = sum_levels(trees.iter().map(|tree| tree.version.level_statistics()));
        for (level, counters) in levels.iter_mut().zip(&self.counters.levels) {
            level.rewrites = counters.rewrites.get();
            level.bytes_in = counters.bytes_in.get();
            level.bytes_read = counters.bytes_read.get();
            level.bytes_written = counters.bytes_written.get();
        }
        levels
    }

    /// Collects the engine's statistics.
    pub(in crate::lsm) fn statistics(&self) -> Statistics {
        let counters = &self.counters;
        let jobs;
        let (trees, pending_compaction_bytes, background_error): (Vec<_>, _, _) = {
            let state = self.state.lock();
            jobs = state.compactions.running().count() + state.index.flushes().min(1);
            let pending = state
                .trees
                .values()
                .map(|keyspace| picker::debt_bytes(&keyspace.version, &keyspace.tree.options()))
                .sum();
            let trees = state.trees.values().map(|keyspace| keyspace.tree.current()).collect();
            let error = state.poisoned.as_ref().or(state.flush_error.as_ref()).or(state.compaction_error.as_ref());
            let error = error.or_else(|| state.trees.values().find_map(|keyspace| keyspace.damage.as_ref()));
            (trees, pending, error.map(ToString::to_string))
        };
        let full = || trees.iter().concat_map(|tree| &tree.immutables);
        let table_keys = trees.iter().concat_map(|tree| tree.version.key_ids());
        let (value_files, value_bytes, value_garbage_bytes) = sum_values(&trees);
        let (partition_hits, partition_misses) = self.cache.partition_lookups();
        let newest = ReadPoint { seq: SeqNum::MAX, time: self.clock.now(&self.env) };
        Statistics {
            keys: KeyStatistics::count(table_keys, self.log.segments().iter().map(|segment| segment.key_id)),
            levels: self.level_statistics(&trees),
            keyspaces: trees.len() as u64 - 1,
            visible_seq: self.readable(),
            memtable_bytes: trees.iter().map(|tree| tree.memtable.bytes() as u64).sum(),
            immutable_memtables: full().count() as u64,
            immutable_memtable_bytes: full().map(|full| full.memtable.bytes() as u64).sum(),
            snapshots: self.snapshots.len(),
            write_groups: counters.write_groups.get(),
            write_batches: counters.write_batches.get(),
            write_operations: counters.write_operations.get(),
            write_bytes: counters.write_bytes.get(),
            transaction_conflicts: counters.transaction_conflicts.get(),
            transaction_reservations: counters.transaction_reservations.get(),
            stall_delays: counters.stall_delays.get(),
            stall_delay_time: Duration::from_nanos(counters.stall_delay_nanos.get()),
            stall_stops: counters.stall_stops.get(),
            stall_stop_time: Duration::from_nanos(counters.stall_stop_nanos.get()),
            flushes: counters.flushes.get(),
            flush_bytes: counters.flush_bytes.get(),
            compactions: counters.compactions.get(),
            compaction_moves: counters.compaction_moves.get(),
            compaction_drops: counters.compaction_drops.get(),
            compaction_bytes_read: counters.compaction_bytes_read.get(),
            compaction_bytes_written: counters.compaction_bytes_written.get(),
            compaction_entries_dropped: counters.compaction_entries_dropped.get(),
            background_errors: counters.background_errors.get(),
            background_error,
            cache_hits: self.cache.hits(),
            cache_misses: self.cache.misses(),
            cache_bytes: self.cache.bytes(),
            cache_capacity_bytes: self.cache.capacity_bytes(),
            pinned_bytes: pinned_bytes(&trees),
            memory_budget_bytes: self.budget().map_or(0, |budget| budget.bytes),
            held_memtable_bytes: self.memory.held_memtable_bytes() + self.chunks.bytes(),
            background_memory_bytes: self.budget().map_or(0, |budget| jobs as u64 * budget.job_bytes()),
            partition_bytes: self.cache.partition_bytes(),
            partition_hits,
            partition_misses,
            garbage_bytes: trees.iter().map(|tree| garbage::bytes(&tree.version, newest)).sum(),
            disk_reserve_bytes: self.room().reserve_bytes,
            pending_compaction_bytes,
            gets: self.timings.gets(),
            table_reads: self.cache.reads(),
            table_read_bytes: self.cache.read_bytes(),
            filter_hits: counters.filter_hits(),
            filter_misses: counters.filter_misses.get(),
            value_files,
            value_bytes,
            value_garbage_bytes,
            files_deleted: counters.files_deleted.get(),
            wal: self.log.stats(),
            latencies: self.timings.latencies(self.log.flushes().snapshot().flush_nanos),
            ..Statistics::default()
        }
        .summed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::exposition::parsed;

    #[test]
    fn amplification_is_defined_for_an_empty_database() {
        let empty = Statistics::default();
        assert_eq!(
            (empty.write_amplification(), empty.space_amplification(), empty.read_amplification()),
            (0.0, 0.0, 1)
        );
        assert!(empty.to_string().contains("amplification"));
    }

    #[test]
    fn prometheus_text_is_valid_and_matches_the_statistics() {
        let level = |files| LevelStatistics { files, ..LevelStatistics::default() };
        let statistics = Statistics { levels: vec![level(2), level(9)], flushes: 5, ..Statistics::default() };
        let values = parsed(&statistics.to_prometheus());
        assert_eq!(values["aidb_engine_level_files{level=\"1\"}"], 9.0);
        assert_eq!((values["aidb_engine_flushes_total"], values["aidb_engine_compactions_total"]), (5.0, 0.0));
    }

    #[test]
    fn key_counts_are_shown_only_when_encrypted() {
        let show = |keys| Statistics { keys, ..Statistics::default() };
        assert!(!show(KeyStatistics::count([0, 0], [0])).to_string().contains("encrypted"));
        let both = show(KeyStatistics::count([0, 7, 7], [7]));
        assert_eq!(both.keys[1], KeyStatistics { key: 7, tables: 2, log_segments: 1 });
        assert!(both.to_string().contains("encrypted with key 7: 2 tables, 1 log segments"));
        assert_eq!(parsed(&both.to_prometheus())["aidb_engine_key_files{key=\"7\"}"], 3.0);
    }

    #[test]
    fn amplification_counts_every_source() {
        let level = |files, bytes| LevelStatistics { files, bytes, ..LevelStatistics::default() };
        let statistics = Statistics {
            levels: vec![level(2, 50), level(0, 0), level(3, 100)],
            immutable_memtables: 1,
            write_bytes: 100,
            flush_bytes: 150,
            ..Statistics::default()
        };
        assert_eq!(statistics.read_amplification(), 5);
        assert_eq!(statistics.space_amplification(), 1.5);
        assert_eq!(statistics.write_amplification(), 1.5);
    }
}
