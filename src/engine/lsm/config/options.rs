//! Engine, keyspace and write options, with their units, ranges and defaults.
//!
//! [`DB::open_in`](crate::lsm::DB::open_in) reads the options once, and [`Options::validate`] rejects
//! out-of-range values by field name. Options are not persisted, so they can change between opens. Existing tables keep
//! their block size, compression and filter.

use super::budget::Budget;
use super::compaction_filter::CompactionFilter;
use super::events::Listener;
use super::merge::{MergeOperator, OPERATOR_NAME_BYTES_MAX};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::release::Release;
use crate::base::{Error, Result};
use crate::lsm::files::cold::ColdStorage;
use crate::lsm::files::crypt::KeyRing;
use std::sync::Arc;

/// Maximum number of levels in a tree.
pub(in crate::lsm) const LEVELS_MAX: usize = 16;
pub(in crate::lsm) const BLOCK_BYTES_MIN: usize = 64;
pub(in crate::lsm) const BLOCK_BYTES_MAX: usize = 64 * 1024;
pub(in crate::lsm) const FILTER_BITS_PER_KEY_MAX: u8 = 30;

/// A block compression algorithm. The discriminants are stored on disk and never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Compression {
    /// Stored as is.
    None = 0,
    /// LZ4 block format, which is fast to compress and decompress. This is the default.
    #[default]
    Lz4 = 1,
    /// Snappy raw format.
    Snappy = 2,
    /// zstd at level 3. Compresses better but is slower to write and read, so it suits levels that are rarely
    /// rewritten.
    ///
    /// Without the crate's feature `zstd`, which is on by default, new blocks are compressed with LZ4 instead. Stored
    /// zstd blocks remain readable.
    Zstd = 3,
}

impl Compression {
    /// Decodes an on-disk discriminant. Returns `None` if it is unknown.
    pub fn from_u8(number: u8) -> Option<Compression> {
        match number {
            0 => Some(Compression::None),
            1 => Some(Compression::Lz4),
            2 => Some(Compression::Snappy),
            3 => Some(Compression::Zstd),
            _ => None,
        }
    }
}

/// How durable a write is when the call returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// Buffered in the process, and lost if the process is killed. The next write with [`Durability::Os`] or
    /// [`Durability::Sync`] also writes out the buffer.
    Buffered,
    /// Written to the operating system. Survives a killed process, but not a power loss.
    Os,
    /// On the disk. Survives a power loss.
    #[default]
    Sync,
}

/// The compaction strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompactionStyle {
    /// Each level is a multiple of the size of the one above. Space and read amplification are low, but each entry is
    /// rewritten several times.
    #[default]
    Leveled,
    /// Merges sorted runs of similar size. Write amplification is lower, but reads search more tables and the data may
    /// temporarily take up to three times its size. Suits write-heavy workloads with few reads.
    Tiered,
}

/// Options for one write; see [`DB::write_opt`](crate::lsm::DB::write_opt).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Overrides [`Options::durability`] for this write.
    pub durability: Option<Durability>,
}

/// Options for opening an engine. Start from [`Options::default`] and override the fields you need.
///
/// ```
/// # use aidb_engine as aidb;
/// let options = aidb::Options { memtable_bytes: 16 << 20, ..aidb::Options::default() };
/// options.validate().unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Creates the directory and an empty engine if there is none. Default true.
    pub create_if_missing: bool,
    /// Refuses to open an existing engine. Default false.
    pub error_if_exists: bool,
    /// How durable a write is when it returns, unless the write overrides it. Default [`Durability::Sync`]:
    /// acknowledged means on disk.
    pub durability: Durability,
    /// Total memory budget for the engine, covering the memtables of all keyspaces, the block cache, indexes, filters
    /// and compactions. Must be at least 4 MiB, and at least 1 MiB per flush or compaction thread. By default there is
    /// no budget: each keyspace has its own memtables, and indexes and filters (about 2% of the data size) stay in
    /// memory.
    ///
    /// With a budget, the memtable, cache, table and level sizes below become upper limits. Once the database is large,
    /// new tables use partitioned indexes and filters, which are loaded through the block cache.
    ///
    /// An open iterator pins its memtables and the cache shrinks to compensate, so many long-lived iterators can exceed
    /// the budget, as can one very large batch.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options { memory_bytes: Some(32 << 20), ..aidb::Options::default() })?;
    /// assert!(db.statistics().memory_bytes() <= 32 << 20);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub memory_bytes: Option<usize>,
    /// Size at which a memtable is flushed. 4 KiB to 4 GiB, default 64 MiB. Larger memtables produce fewer, larger
    /// tables but lengthen WAL replay on open.
    pub memtable_bytes: usize,
    /// Number of immutable memtables that can await a flush before writes stall. 1 to 16, default 2.
    pub immutable_memtables_max: usize,
    /// Uncompressed size of a data block. 64 B to 64 KiB, default 4 KiB, so that a point read needs one page.
    pub block_bytes: usize,
    /// Block cache capacity in uncompressed bytes. Default 64 MiB; 0 disables the cache. [Index
    /// partitions](Options::memory_bytes) are cached on top of this, as far as the memory budget allows.
    pub block_cache_bytes: usize,
    /// Compression for tables and blob files. Default LZ4.
    pub compression: Compression,
    /// Per-level compression, starting at level 0, which overrides [`compression`](Options::compression). The last
    /// entry also applies to all deeper levels. At most [`levels_max`](Options::levels_max) entries, empty by default.
    /// Note that the tree fills its levels from the bottom up.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// use aidb::Compression::{Lz4, None, Zstd};
    /// // Leave L0 uncompressed for speed, and use zstd on the last level to save space.
    /// let options = aidb::Options { compression_per_level: vec![None, Lz4, Lz4, Lz4, Lz4, Lz4, Zstd], ..Default::default() };
    /// options.validate().unwrap();
    /// ```
    pub compression_per_level: Vec<Compression>,
    /// Bloom filter bits per key. 0 (no filter) to 30, default 15, which gives about one false positive in 1,100 reads.
    pub filter_bits_per_key: u8,
    /// Number of level 0 tables that triggers a compaction or, with [tiered](CompactionStyle::Tiered) compaction, the
    /// number of similarly sized sorted runs. 1 to 64, default 8. Lower values speed up scans under write load but
    /// increase write amplification.
    pub l0_compaction_files: usize,
    /// Number of level 0 tables at which writes stall, counting non-overlapping tables as one. Writes are gradually
    /// throttled from the halfway point. Must exceed [`l0_compaction_files`](Options::l0_compaction_files). At most
    /// 1,024, default 24.
    pub l0_stall_files: usize,
    /// Size of the last level at which another level is added between it and level 0. 4 KiB to 1 TiB, default 512 MiB,
    /// which is roughly the size of level 0 when it is compacted.
    pub level_bytes_base: u64,
    /// Size of each level as a multiple of the one above. 2 to 100, default 10.
    pub level_size_multiplier: u64,
    /// Number of levels. 2 to 16, default 7, which holds 50 TB with the default sizes.
    pub levels_max: usize,
    /// Target size of compaction output tables. 1 KiB to 4 GiB, default 64 MiB.
    pub table_bytes: u64,
    /// Enables the write-ahead log (WAL). Default true.
    ///
    /// Disable it if your application has its own log. Commits then do no I/O, and a crash loses unflushed data, so the
    /// next open recovers a prefix of the commits. [`flushed_seq`](crate::lsm::DB::flushed_seq) returns the last
    /// commit guaranteed to survive, and [`flush`](crate::lsm::DB::flush) or closing the engine advances it.
    /// [Ingested](crate::lsm::DB::ingest) data is durable immediately, possibly ahead of earlier commits. Without a
    /// WAL, [`durability`](Options::durability) must be [`Durability::Buffered`] and only the default keyspace is
    /// available. A MANIFEST that has lost its end then looks like one from before a crash, so always resume your own
    /// log from a position that is stored in the database.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let options = aidb::Options { wal: false, durability: aidb::Durability::Buffered, ..aidb::Options::default() };
    /// let db = aidb::DB::open(dir.path(), options)?;
    /// db.put("applied", "7")?;
    /// assert!(db.flushed_seq() < db.visible_seq(), "not durable yet");
    /// db.flush()?;
    /// assert_eq!(db.flushed_seq(), db.visible_seq());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub wal: bool,
    /// WAL segment size. A multiple of 4 KiB from 8 KiB to 4 GiB, default 16 MiB. The engine keeps an active segment
    /// and a recycled one until it is idle and fully flushed. Larger segments save a few syncs.
    ///
    /// On a disk smaller than 256 MiB, use a sixteenth of the disk's size.
    pub wal_segment_bytes: u64,
    /// How much WAL a rarely written keyspace may retain before its memtable is flushed early. 8 KiB to 1 TiB, default
    /// 1 GiB. Larger values lengthen WAL replay on open.
    pub wal_bytes_max: u64,
    /// Size at which the MANIFEST is rewritten. 1 KiB to 1 GiB, default 4 MiB.
    pub manifest_bytes_max: u64,
    /// Number of compaction threads, in addition to the flush thread. 1 to 64, default 2.
    pub background_threads: usize,
    /// The compaction strategy. Default [`CompactionStyle::Leveled`]. It can be changed for an existing database.
    pub compaction_style: CompactionStyle,
    /// Combined rate limit for flushes and compactions in bytes per second, which leaves disk bandwidth for other
    /// applications. 4 KiB to 1 TiB, or 0 (the default) for no limit. Flushes have priority, and the limit is suspended
    /// while a writer waits for a flush or compaction.
    pub background_bytes_per_second: u64,
    /// How often a background scrub reads every file to find latent [corruption](crate::DB::corruption_errors). At
    /// least one second, or `None` (the default) to disable scrubbing. The scrub reads 4 to 64 MiB per second and
    /// resumes after a reopen.
    pub scrub_every: Option<std::time::Duration>,
    /// The operator for [merges](crate::lsm::DB::merge). By default there is none and merges are rejected. The
    /// first merge persists the operator's name, after which a different operator is rejected.
    pub merge_operator: Option<Arc<dyn MergeOperator>>,
    /// Filters values during compactions. Default none. A named keyspace can override the filter, so it is not
    /// filtered until the application has declared or opened it.
    pub compaction_filter: Option<Arc<dyn CompactionFilter>>,
    /// A directory on a larger, slower disk for the bottom levels. By default all tables are in the main directory.
    /// Once the cold directory holds tables, the database can only be opened together with it.
    pub cold: Option<ColdStorage>,
    /// Keys for encryption at rest (AES-256-GCM), which covers every file that contains keys, values or names: tables,
    /// the WAL, the MANIFEST and backups. Disabled by default.
    ///
    /// New files use the ring's current key, and existing files stay as they are until rewritten. To finish a key
    /// rotation, call [`force_compaction`](crate::lsm::DB::force_compaction), after which the old keys are no
    /// longer needed. [`Statistics::keys`](crate::lsm::Statistics::keys) lists the keys in use. An encrypted file
    /// cannot be opened without its key.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let keys = aidb::KeyRing::new(1, [(1, [7; 32])])?; // 32 random bytes, kept elsewhere
    /// let options = aidb::Options { encryption: Some(keys), ..aidb::Options::default() };
    /// let db = aidb::DB::open(dir.path(), options.clone())?;
    /// db.put("key", "secret")?;
    /// db.close()?;
    /// let error = aidb::DB::open(dir.path(), aidb::Options::default()).unwrap_err();
    /// assert_eq!(error.kind(), &aidb::ErrorKind::Key);
    /// assert_eq!(aidb::DB::open(dir.path(), options)?.get("key")?.unwrap(), b"secret");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub encryption: Option<KeyRing>,
    /// Enables key-value separation: values of at least this size go to blob files, so that compactions do not rewrite
    /// them. 32 bytes to 1 GiB. By default all values are stored in tables.
    ///
    /// This pays off for frequently overwritten values of about 1 KiB or more. With 4 MiB of 1 KiB values randomly
    /// overwritten five times, write amplification fell from 3.09 to 1.47, while space amplification rose from 1.03 to
    /// 1.32. With 16 KiB values, write amplification fell from 2.92 to 1.32. Scans need an extra read per separated
    /// value.
    pub separated_value_bytes_min: Option<usize>,
    /// Receives flush, compaction, table, stall and error events. Default none.
    pub listener: Option<Arc<dyn Listener>>,
    /// The release that must remain able to open the database, which can be no older than [`Release::PREVIOUS`]. With
    /// the default, `None`, new formats are written as soon as they are useful, after which that release refuses it.
    ///
    /// Set this during an upgrade if you want to be able to downgrade. Operations that need a newer format then fail,
    /// as does opening a database that already uses one.
    pub compatible_with: Option<Release>,
    /// Keeps a WAL with full frames from switching to compact ones, for backups and tests.
    #[doc(hidden)]
    pub keeps_wal_layout: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            create_if_missing: true,
            error_if_exists: false,
            durability: Durability::Sync,
            memory_bytes: None,
            memtable_bytes: 64 << 20,
            immutable_memtables_max: 2,
            block_bytes: 4 << 10,
            block_cache_bytes: 64 << 20,
            compression: Compression::Lz4,
            compression_per_level: Vec::new(),
            filter_bits_per_key: 15,
            l0_compaction_files: 8,
            l0_stall_files: 24,
            level_bytes_base: 512 << 20,
            level_size_multiplier: 10,
            levels_max: 7,
            table_bytes: 64 << 20,
            wal: true,
            wal_segment_bytes: 16 << 20,
            wal_bytes_max: 1 << 30,
            manifest_bytes_max: 4 << 20,
            background_threads: 2,
            compaction_style: CompactionStyle::Leveled,
            background_bytes_per_second: 0,
            scrub_every: None,
            merge_operator: None,
            compaction_filter: None,
            cold: None,
            encryption: None,
            separated_value_bytes_min: None,
            listener: None,
            compatible_with: None,
            keeps_wal_layout: false,
        }
    }
}

impl Options {
    /// Checks every field against its range.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument) with the first field out of range.
    pub fn validate(&self) -> Result<()> {
        self.compatible_with.map_or(Ok(()), Release::check_supported)?;
        check_range("memtable_bytes", self.memtable_bytes as u64, 4 << 10, 4 << 30)?;
        check_range("immutable_memtables_max", self.immutable_memtables_max as u64, 1, 16)?;
        check_range("block_bytes", self.block_bytes as u64, BLOCK_BYTES_MIN as u64, BLOCK_BYTES_MAX as u64)?;
        check_range("filter_bits_per_key", self.filter_bits_per_key.into(), 0, FILTER_BITS_PER_KEY_MAX.into())?;
        check_range("l0_compaction_files", self.l0_compaction_files as u64, 1, 64)?;
        check_range("l0_stall_files", self.l0_stall_files as u64, self.l0_compaction_files as u64 + 1, 1024)?;
        check_range("level_bytes_base", self.level_bytes_base, 4 << 10, 1 << 40)?;
        check_range("level_size_multiplier", self.level_size_multiplier, 2, 100)?;
        check_range("levels_max", self.levels_max as u64, 2, LEVELS_MAX as u64)?;
        check_range("compression_per_level.len()", self.compression_per_level.len() as u64, 0, self.levels_max as u64)?;
        check_range("table_bytes", self.table_bytes, 1 << 10, 4 << 30)?;
        self.check_durability(self.durability)?;
        check_range("wal_segment_bytes", self.wal_segment_bytes, 8 << 10, 4 << 30)?;
        if !self.wal_segment_bytes.is_multiple_of(4096) {
            let bytes = self.wal_segment_bytes;
            return Err(Error::invalid_argument(format_args!(
                "Options::wal_segment_bytes is {bytes}, must be a multiple of 4096"
            )));
        }

        check_range("wal_bytes_max", self.wal_bytes_max, 8 << 10, 1 << 40)?;
        check_range("manifest_bytes_max", self.manifest_bytes_max, 1 << 10, 1 << 30)?;
        check_range("background_threads", self.background_threads as u64, 1, 64)?;
        if let Some(bytes) = self.memory_bytes
            && (bytes as u64) < Budget::bytes_min(self)
        {
            let bytes_required = Budget::bytes_min(self);
            return Err(Error::invalid_argument(format_args!(
                "Options::memory_bytes is {bytes}, must be at least {bytes_required}"
            )));
        }

        if let Some(every) = self.scrub_every {
            check_range("scrub_every in seconds", every.as_secs(), 1, u32::MAX.into())?;
        }
        if self.background_bytes_per_second > 0 {
            check_range("background_bytes_per_second", self.background_bytes_per_second, 4 << 10, 1 << 40)?;
        }

        self.cold.as_ref().map_or(Ok(()), |cold| cold.validate(self.levels_max))?;
        let separated = self.separated_value_bytes_min.unwrap_or(VALUE_BYTES_MAX);
        check_range("separated_value_bytes_min", separated as u64, 32, VALUE_BYTES_MAX as u64)?;
        let name_bytes = self.merge_operator.as_ref().map_or(1, |operator| operator.name().len());
        check_range("merge_operator.name().len()", name_bytes as u64, 1, OPERATOR_NAME_BYTES_MAX as u64)
    }
}

impl Options {
    /// Fails if the engine cannot make commits as durable as `durability`.
    pub(in crate::lsm) fn check_durability(&self, durability: Durability) -> Result<()> {
        if self.wal || durability == Durability::Buffered {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!(
            "Durability::{durability:?} requires the write-ahead log, but Options::wal is off: use \
             Durability::Buffered, and flush to make writes durable"
        )))
    }

    /// Returns the compression to use for tables in `level`.
    pub(in crate::lsm) fn compression_of(&self, level: usize) -> Compression {
        let levels = &self.compression_per_level;
        levels.get(level).or(levels.last()).copied().unwrap_or(self.compression)
    }

    /// Returns true if tables of `level` are written to the cold directory, in a tree with `levels` levels.
    pub(in crate::lsm) fn is_cold(&self, level: usize, levels: usize) -> bool {
        self.cold.as_ref().is_some_and(|cold| cold.has_level(level, levels))
    }
}

/// Per-keyspace options. Fields left as `None` are inherited from the engine's [`Options`].
///
/// These options are not stored. Declare them with [`Builder::keyspace`](crate::Builder::keyspace), so that they are in
/// force from the moment the database opens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// Overrides [`Options::memtable_bytes`]; each keyspace has its own memtables.
    pub memtable_bytes: Option<usize>,
    /// Overrides [`Options::block_bytes`].
    pub block_bytes: Option<usize>,
    /// Overrides [`Options::compression`], in all levels.
    pub compression: Option<Compression>,
    /// Overrides [`Options::filter_bits_per_key`].
    pub filter_bits_per_key: Option<u8>,
    /// Overrides [`Options::merge_operator`].
    pub merge_operator: Option<Arc<dyn MergeOperator>>,
    /// Overrides [`Options::compaction_filter`].
    pub compaction_filter: Option<Arc<dyn CompactionFilter>>,
    /// Overrides [`Options::separated_value_bytes_min`]. Set it to 1 GiB to separate only values of the maximum size.
    pub separated_value_bytes_min: Option<usize>,
}

impl KeyspaceOptions {
    /// Returns these overrides, with the unset ones taken from `earlier`.
    pub(in crate::lsm) fn or(self, earlier: Option<&KeyspaceOptions>) -> KeyspaceOptions {
        let Some(earlier) = earlier.cloned() else { return self };
        KeyspaceOptions {
            memtable_bytes: self.memtable_bytes.or(earlier.memtable_bytes),
            block_bytes: self.block_bytes.or(earlier.block_bytes),
            compression: self.compression.or(earlier.compression),
            filter_bits_per_key: self.filter_bits_per_key.or(earlier.filter_bits_per_key),
            merge_operator: self.merge_operator.or(earlier.merge_operator),
            compaction_filter: self.compaction_filter.or(earlier.compaction_filter),
            separated_value_bytes_min: self.separated_value_bytes_min.or(earlier.separated_value_bytes_min),
        }
    }

    /// Returns `base` with these overrides applied.
    pub(in crate::lsm) fn over(&self, base: &Options) -> Options {
        Options {
            memtable_bytes: self.memtable_bytes.unwrap_or(base.memtable_bytes),
            block_bytes: self.block_bytes.unwrap_or(base.block_bytes),
            compression: self.compression.unwrap_or(base.compression),
            compression_per_level: match self.compression {
                Some(_) => Vec::new(),
                None => base.compression_per_level.clone(),
            },
            filter_bits_per_key: self.filter_bits_per_key.unwrap_or(base.filter_bits_per_key),
            merge_operator: self.merge_operator.clone().or_else(|| base.merge_operator.clone()),
            compaction_filter: self.compaction_filter.clone().or_else(|| base.compaction_filter.clone()),
            separated_value_bytes_min: self.separated_value_bytes_min.or(base.separated_value_bytes_min),
            ..base.clone()
        }
    }
}

fn check_range(field: &str, value: u64, min: u64, max: u64) -> Result<()> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(Error::invalid_argument(format_args!("Options::{field} is {value}, must be {min} to {max}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        Options::default().validate().unwrap();
    }

    #[test]
    fn out_of_range_names_the_field() {
        let error = Options { levels_max: 1, ..Options::default() }.validate().unwrap_err();
        assert!(error.to_string().contains("levels_max is 1"), "{error}");
        let error = Options { l0_stall_files: 4, ..Options::default() }.validate().unwrap_err();
        assert!(error.to_string().contains("l0_stall_files is 4, must be 9"), "{error}");
    }
}
