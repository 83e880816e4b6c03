//! Formats [`Statistics`] as a full table for `Display` and as a summary for `Debug`.

use super::{KeyStatistics, Statistics};
use std::fmt;

/// The unit for printed sizes.
const MIB: f64 = 1048576.0;

impl Statistics {
    /// Prints cold storage, encryption key and blob file usage, for whichever of these are in use.
    fn print_files(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.cold_bytes() > 0 {
            let cold = self.cold_bytes() as f64 / MIB;
            let total = self.table_bytes() as f64 / MIB;
            writeln!(f, "directories: {:.2} MiB in the main one, {cold:.2} MiB in the cold one", total - cold)?;
        }

        if self.is_encrypted() {
            for KeyStatistics { key, tables, log_segments } in &self.keys {
                let key = if *key == 0 { "not encrypted".to_owned() } else { format!("encrypted with key {key}") };
                writeln!(f, "{key}: {tables} tables, {log_segments} log segments")?;
            }
        }

        if self.value_files > 0 {
            let live = self.value_bytes as f64 / MIB;
            let garbage = self.value_garbage_bytes as f64 / MIB;
            writeln!(f, "values: {} files with {live:.2} MiB live, {garbage:.2} MiB garbage", self.value_files)?;
        }
        Ok(())
    }

    /// Prints level, file and memtable sizes.
    fn print_data(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "level  files        MiB      entries   tombstones  rewrites     in MiB  written MiB  times")?;
        for (number, level) in self.levels.iter().enumerate() {
            let mib = |bytes: u64| bytes as f64 / MIB;
            writeln!(
                f,
                "{number:>5}  {:>5}  {:>9.2}  {:>11}  {:>11}  {:>8}  {:>9.2}  {:>11.2}  {:>5.2}",
                level.files,
                mib(level.bytes),
                level.entries,
                level.tombstones,
                level.rewrites,
                mib(level.bytes_in),
                mib(level.bytes_written),
                level.write_amplification()
            )?;
        }

        self.print_files(f)?;
        let memtables = (self.memtable_bytes + self.immutable_memtable_bytes) as f64 / MIB;
        writeln!(f, "memtables: {} with {memtables:.2} MiB", 1 + self.immutable_memtables)
    }

    /// Prints writes, flushes and compactions.
    fn print_writes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "writes: {} operations in {} batches in {} groups, {:.2} MiB",
            self.write_operations,
            self.write_batches,
            self.write_groups,
            self.write_bytes as f64 / MIB
        )?;

        writeln!(
            f,
            "stalls: {} slowed by {:?}, {} stopped for {:?}",
            self.stall_delays, self.stall_delay_time, self.stall_stops, self.stall_stop_time
        )?;
        if self.transaction_conflicts > 0 {
            let Statistics { transaction_conflicts: conflicts, transaction_reservations: reservations, .. } = self;
            writeln!(f, "transactions: {conflicts} conflicts, {reservations} retries with reserved keys")?;
        }
        writeln!(f, "flushes: {}, {:.2} MiB", self.flushes, self.flush_bytes as f64 / MIB)?;
        writeln!(
            f,
            "compactions: {}, {} moves, {} tables dropped unread, read {:.2} MiB, wrote {:.2} MiB, dropped {} \
             entries, {:.2} MiB pending",
            self.compactions,
            self.compaction_moves,
            self.compaction_drops,
            self.compaction_bytes_read as f64 / MIB,
            self.compaction_bytes_written as f64 / MIB,
            self.compaction_entries_dropped,
            self.pending_compaction_bytes as f64 / MIB
        )
    }

    /// Prints read statistics and memory usage.
    fn print_reads(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "reads: {} gets; {:.1}% of {} blocks from the cache, misses read {:.2} MiB in {} reads",
            self.gets,
            100.0 * self.cache_hit_rate(),
            self.cache_hits + self.cache_misses,
            self.table_read_bytes as f64 / MIB,
            self.table_reads
        )?;

        writeln!(
            f,
            "filters: {} lookups saved, {} false positives ({:.2}%)",
            self.filter_hits,
            self.filter_misses,
            100.0 * self.filter_false_positive_rate()
        )?;

        writeln!(
            f,
            "memory: {:.2} MiB; cache {:.2} of {:.2}, indexes and filters {:.2}",
            self.memory_bytes() as f64 / MIB,
            self.cache_bytes as f64 / MIB,
            self.cache_capacity_bytes as f64 / MIB,
            self.pinned_bytes as f64 / MIB
        )
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.print_data(f)?;
        self.print_writes(f)?;
        self.print_reads(f)?;
        writeln!(
            f,
            "log: {} frames, {:.2} MiB, {} syncs",
            self.wal.appends,
            self.wal.bytes as f64 / MIB,
            self.wal.syncs
        )?;

        self.latencies.fmt(f)?;
        write!(
            f,
            "amplification: write {:.2}, space {:.2}, read {}",
            self.write_amplification(),
            self.space_amplification(),
            self.read_amplification()
        )?;

        match &self.background_error {
            Some(error) => write!(f, "\nbackground error: {error}"),
            None => Ok(()),
        }
    }
}

/// Prints a summary that fits on one screen even with `{:#?}`. Use the fields for the full details.
impl fmt::Debug for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Statistics")
            .field("keyspaces", &self.keyspaces)
            .field("snapshots", &self.snapshots)
            .field("visible_seq", &self.visible_seq.0)
            .field("sstable_count", &self.sstable_count)
            .field("total_size", &self.total_size)
            .field("memory_bytes", &self.memory_bytes())
            .field("gets", &self.gets)
            .field("write_operations", &self.write_operations)
            .field("write_bytes", &self.write_bytes)
            .field("stall_time", &(self.stall_delay_time + self.stall_stop_time))
            .field("flushes", &self.flushes)
            .field("compactions", &self.compactions)
            .field("pending_compaction_bytes", &self.pending_compaction_bytes)
            .field("cache_hit_rate", &self.cache_hit_rate())
            .field("write_amplification", &self.write_amplification())
            .field("space_amplification", &self.space_amplification())
            .field("read_amplification", &self.read_amplification())
            .field("background_error", &self.background_error)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::LevelStatistics;

    #[test]
    fn debug_output_fits_a_screen_and_reports_errors() {
        let levels = vec![LevelStatistics { files: 3, ..LevelStatistics::default() }; 7];
        let error = Some("no space".to_owned());
        let statistics = Statistics { levels, gets: 71, background_error: error, ..Statistics::default() }.summed();
        let line = format!("{statistics:?}");
        let lines = format!("{statistics:#?}");
        assert!(lines.lines().count() <= 24 && line.len() < 600, "{lines}");
        for part in ["gets: 71", "sstable_count: 21", "no space"] {
            assert!(line.contains(part), "{line}");
        }
    }
}
