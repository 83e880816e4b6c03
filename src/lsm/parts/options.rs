//! Every option of an engine, with its unit, range, default and reason.
//!
//! Read once by [`Engine::open_in`](crate::lsm::Engine::open_in), on the caller's thread. [`Options::validate`] refuses values out of range and
//! names the field. Options are not stored, so each open may use others. Existing tables keep their block size, compression and filter.

use super::budget::Budget;
use super::cold::ColdStorage;
use super::compaction_filter::CompactionFilter;
use super::crypt::KeyRing;
use super::events::Listener;
use super::merge::{MergeOperator, OPERATOR_NAME_BYTES_MAX};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::release::Release;
use crate::base::{Error, Result};
use std::sync::Arc;

/// Most levels of a tree.
pub(in crate::lsm) const LEVELS_MAX: usize = 16;
pub(in crate::lsm) const BLOCK_BYTES_MIN: usize = 64;
pub(in crate::lsm) const BLOCK_BYTES_MAX: usize = 64 * 1024;
pub(in crate::lsm) const FILTER_BITS_PER_KEY_MAX: u8 = 30;

/// The data structure of a memtable.
///
/// [`Options::default`](crate::Options::default) chooses [`Wide`](Self::Wide). `MemtableKind::default()` differs: it returns
/// [`SkipList`](Self::SkipList), so name the variant that you want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemtableKind {
    /// A B+tree of wide nodes that contain the first bytes of their keys. A lookup causes few cache misses.
    Wide,
    /// A skip list: simpler, and about an eighth smaller with values of 100 bytes.
    #[default]
    SkipList,
}

/// The compression of a block. The numbers are stored and never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Compression {
    /// Stored as is.
    None = 0,
    /// LZ4 block format: the default, fast both ways.
    #[default]
    Lz4 = 1,
    /// Snappy raw format.
    Snappy = 2,
    /// zstd at its usual level, 3: smaller, but slower to write and to read. For levels that are seldom written.
    ///
    /// Without the crate's feature `zstd`, which is on by default, new blocks are compressed with LZ4 instead. Stored zstd blocks remain
    /// readable.
    Zstd = 3,
}

impl Compression {
    /// Decodes the stored number; `None` for an unknown one.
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
    /// In the process's log buffer. Lost when the process is killed. The next write at [`Durability::Os`] or [`Durability::Sync`] includes
    /// it.
    Buffered,
    /// Written to the operating system. Survives a killed process, but not a power loss.
    Os,
    /// On the disk. Survives a power loss.
    #[default]
    Sync,
}

/// How tables are organised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompactionStyle {
    /// Each level holds a multiple of the one above. Little space is wasted and reads search few tables, but each entry is rewritten
    /// several times.
    #[default]
    Leveled,
    /// Sorted runs of similar size are merged. Less is rewritten, but reads search more tables, and the data may temporarily take up to
    /// three times its size. For loads with many writes and few reads.
    Tiered,
}

/// Options for one write; see [`Engine::write_opt`](crate::lsm::Engine::write_opt).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Overrides [`Options::durability`] for this write.
    pub durability: Option<Durability>,
}

/// Options for opening an engine. Start from [`Options::default`] and change single fields.
///
/// ```
/// let options = aidb::Options { memtable_bytes: 16 << 20, ..aidb::Options::default() };
/// options.validate().unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Creates the directory and an empty engine if there is none. Default true.
    pub create_if_missing: bool,
    /// Refuses to open an existing engine. Default false.
    pub error_if_exists: bool,
    /// How durable a write is when it returns, unless the write overrides it. Default [`Durability::Sync`]: acknowledged means on disk.
    pub durability: Durability,
    /// The budget for all memory of the engine: memtables of all keyspaces, cache, indexes, filters and compactions. 4 MiB at least, and
    /// 1 MiB for each thread that flushes or compacts. Default none: each keyspace has its own memtables, and indexes and filters stay in
    /// memory, which is about a fiftieth of the data.
    ///
    /// The sizes of memtables, cache, tables and levels below are then upper limits. Once the data is large, new tables have their index and
    /// filter in partitions, which are loaded through the cache. Releases before 0.2.0 then refuse the directory, unless
    /// [`compatible_with`](Options::compatible_with) rules partitions out.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options { memory_bytes: Some(32 << 20), ..aidb::Options::default() })?;
    /// assert!(db.statistics().memory_bytes() <= 32 << 20);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub memory_bytes: Option<usize>,
    /// Bytes in a memtable before it is flushed. 4 KiB to 4 GiB, default 64 MiB. Larger ones mean fewer, larger tables
    /// and a longer replay at open.
    pub memtable_bytes: usize,
    /// The implementation of memtables. Default [`MemtableKind::Wide`], which is faster than `MemtableKind::default()`.
    pub memtable: MemtableKind,
    /// Full memtables that may wait for their flush before writes stop. 1 to 16, default 2.
    pub immutable_memtables_max: usize,
    /// Bytes in a table's data block before compression. 64 B to 64 KiB, default 4 KiB, so that a point read needs one page.
    pub block_bytes: usize,
    /// Bytes of decoded blocks in the memory cache. Default 64 MiB; 0 disables the cache. [Partitions](Options::memory_bytes) of indexes add
    /// to it, as far as the budget allows.
    pub block_cache_bytes: usize,
    /// Compression of tables and of value files. Default LZ4.
    pub compression: Compression,
    /// Compression by level, from level 0 on, instead of [`compression`](Options::compression). Levels after the last entry use the last
    /// entry. At most [`levels_max`](Options::levels_max) entries, default none. Levels are filled from the last one up.
    ///
    /// ```
    /// use aidb::Compression::{Lz4, None, Zstd};
    /// // Leave L0 uncompressed for speed, and use zstd on the last level to save space.
    /// let options = aidb::Options { compression_per_level: vec![None, Lz4, Lz4, Lz4, Lz4, Lz4, Zstd], ..Default::default() };
    /// options.validate().unwrap();
    /// ```
    pub compression_per_level: Vec<Compression>,
    /// Bloom filter bits for each key of a table. 0 (no filter) to 30, default 15: one false positive in about 1,400 reads.
    pub filter_bits_per_key: u8,
    /// Number of tables in level 0 that starts a compaction; in the [tiered](CompactionStyle::Tiered) style, number of sorted runs of
    /// similar size. 1 to 64, default 8. With fewer, scans read fewer runs under write load, but more is rewritten.
    pub l0_compaction_files: usize,
    /// Number of tables in level 0 at which writes stop; tables without common keys count as one. Writes slow down gradually from halfway.
    /// More than [`l0_compaction_files`](Options::l0_compaction_files), at most 1,024, default 24.
    pub l0_stall_files: usize,
    /// Bytes in the last level at which a level is added between it and level 0. 4 KiB to 1 TiB, default 512 MiB: about the size of level 0
    /// when it is compacted.
    pub level_bytes_base: u64,
    /// Size of each level as a multiple of the one above. 2 to 100, default 10.
    pub level_size_multiplier: u64,
    /// Number of levels. 2 to 16, default 7: with the default sizes, 50 TB.
    pub levels_max: usize,
    /// Bytes in a table written by compaction. 1 KiB to 4 GiB and a multiple of 4 KiB, default 64 MiB.
    pub table_bytes: u64,
    /// Keeps a write-ahead log. Default true.
    ///
    /// For programs that have a log of their own. Without the write-ahead log a commit writes no file, and a crash loses the data in
    /// memory. The next open restores everything up to some commit. [`flushed_seq`](crate::lsm::Engine::flushed_seq) returns the commit up to which
    /// that is certain, [`flush`](crate::lsm::Engine::flush) advances it, and closing flushes. [Ingested](crate::lsm::Engine::ingest) data is durable
    /// at once, maybe before earlier commits. [`durability`](Options::durability) must be [`Durability::Buffered`], and only the default
    /// keyspace is available.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let options = aidb::Options { wal: false, durability: aidb::Durability::Buffered, ..aidb::Options::default() };
    /// let db = aidb::DB::open(dir.path(), options)?;
    /// db.put("applied", "7")?;
    /// assert!(db.flushed_seq() < db.visible_seq(), "a crash may take it");
    /// db.flush()?;
    /// assert_eq!(db.flushed_seq(), db.visible_seq());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub wal: bool,
    /// Bytes in a segment of the write-ahead log. 8 KiB to 4 GiB and a multiple of 4 KiB, default 16 MiB. One segment is being written and
    /// one is kept for reuse, until the engine is idle and all data is in tables. Larger segments save a few syncs.
    pub wal_segment_bytes: u64,
    /// Bytes of log that a keyspace with few writes may hold back before its memtable is flushed early. 8 KiB to 1 TiB, default 1 GiB; more
    /// means a longer replay at open.
    pub wal_bytes_max: u64,
    /// Bytes in the MANIFEST before it is rewritten. 1 KiB to 1 GiB, default 4 MiB.
    pub manifest_bytes_max: u64,
    /// Number of compaction threads, in addition to the flush thread. 1 to 64, default 2.
    pub background_threads: usize,
    /// How tables are organised. Default [`CompactionStyle::Leveled`]; a directory written in one style opens in the other.
    pub compaction_style: CompactionStyle,
    /// Rate limit for flushes and compactions together, in bytes per second; flushes have priority. Default 0: no limit; else 4 KiB to 1
    /// TiB. Leaves the device to other programs. The limit is off while a writer waits for a flush or compaction.
    pub background_bytes_per_second: u64,
    /// The time in which a background thread reads all files once, to find [damage](crate::Engine::damage) that no reader meets. Default
    /// `None`: never; else a second or more. It reads 4 to 64 MiB a second, and continues after the next open.
    pub scrub_every: Option<std::time::Duration>,
    /// The operator for [merges](crate::lsm::Engine::merge). Default none: merges are refused. Its name is stored with the first merge, and
    /// another operator is refused from then on.
    pub merge_operator: Option<Arc<dyn MergeOperator>>,
    /// Filters values during compactions. Default none. A named keyspace can override the filter, so it is not
    /// filtered until the application has declared or opened it.
    pub compaction_filter: Option<Arc<dyn CompactionFilter>>,
    /// A directory on a larger, slower disk for the tables of the last levels. Default none: all tables are in the engine's own directory.
    /// If an engine has tables there, it cannot be opened without this directory, or with another one.
    pub cold: Option<ColdStorage>,
    /// Keys that encrypt all files with keys, values or names in them (AES-256-GCM): tables, log, MANIFEST, backups. Default none: not
    /// encrypted.
    ///
    /// New files use the ring's current key. Others keep their key, or none, until they are rewritten.
    /// [`force_compaction`](crate::lsm::Engine::force_compaction) rewrites all of them, after which old keys are not needed;
    /// [`Statistics::keys`](crate::lsm::Statistics::keys) lists the keys in use. Encrypted files cannot be opened without their key.
    ///
    /// ```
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
    /// Minimum size of values that are stored in value files instead of tables, so that compactions do not rewrite them. 32 to 1 GiB,
    /// default none: all values are in tables.
    ///
    /// Useful from about 1 KiB on, for data that is often overwritten. With 4 MiB of 1 KiB values, overwritten five times at random, each
    /// user byte cost 1.47 written bytes instead of 3.09, and each live byte took 1.32 bytes on disk instead of 1.03. With 16 KiB values
    /// 1.32 bytes were written instead of 2.92. Scans read each such value separately.
    pub separated_value_bytes_min: Option<usize>,
    /// Receives events of flushes, compactions, tables, stalls and errors. Default none.
    pub listener: Option<Arc<dyn Listener>>,
    /// The earlier release that must still open the directory. Default `None`: new forms of data are written as soon as they are useful,
    /// and earlier releases then refuse the directory.
    ///
    /// Set it during an upgrade, to keep the way back. Calls that need a later form fail, and so does opening data that has one already.
    pub compatible_with: Option<Release>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            create_if_missing: true,
            error_if_exists: false,
            durability: Durability::Sync,
            memory_bytes: None,
            memtable_bytes: 64 << 20,
            memtable: MemtableKind::Wide,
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
        }
    }
}

impl Options {
    /// Checks every field against its range.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument) with the first field out of range.
    pub fn validate(&self) -> Result<()> {
        range("memtable_bytes", self.memtable_bytes as u64, 4 << 10, 4 << 30)?;
        range("immutable_memtables_max", self.immutable_memtables_max as u64, 1, 16)?;
        range("block_bytes", self.block_bytes as u64, BLOCK_BYTES_MIN as u64, BLOCK_BYTES_MAX as u64)?;
        range("filter_bits_per_key", self.filter_bits_per_key.into(), 0, FILTER_BITS_PER_KEY_MAX.into())?;
        range("l0_compaction_files", self.l0_compaction_files as u64, 1, 64)?;
        range("l0_stall_files", self.l0_stall_files as u64, self.l0_compaction_files as u64 + 1, 1024)?;
        range("level_bytes_base", self.level_bytes_base, 4 << 10, 1 << 40)?;
        range("level_size_multiplier", self.level_size_multiplier, 2, 100)?;
        range("levels_max", self.levels_max as u64, 2, LEVELS_MAX as u64)?;
        range("compression_per_level.len()", self.compression_per_level.len() as u64, 0, self.levels_max as u64)?;
        range("table_bytes", self.table_bytes, 1 << 10, 4 << 30)?;
        self.check_durability(self.durability)?;
        range("wal_segment_bytes", self.wal_segment_bytes, 8 << 10, 4 << 30)?;
        if !self.wal_segment_bytes.is_multiple_of(4096) {
            let bytes = self.wal_segment_bytes;
            return Err(Error::invalid_argument(format_args!(
                "Options::wal_segment_bytes is {bytes}, must be a multiple of 4096"
            )));
        }

        range("wal_bytes_max", self.wal_bytes_max, 8 << 10, 1 << 40)?;
        range("manifest_bytes_max", self.manifest_bytes_max, 1 << 10, 1 << 30)?;
        range("background_threads", self.background_threads as u64, 1, 64)?;
        if let Some(bytes) = self.memory_bytes
            && (bytes as u64) < Budget::bytes_min(self)
        {
            let least = Budget::bytes_min(self);
            return Err(Error::invalid_argument(format_args!(
                "Options::memory_bytes is {bytes}, must be at least {least}"
            )));
        }

        if let Some(every) = self.scrub_every {
            range("scrub_every in seconds", every.as_secs(), 1, u32::MAX.into())?;
        }
        if self.background_bytes_per_second > 0 {
            range("background_bytes_per_second", self.background_bytes_per_second, 4 << 10, 1 << 40)?;
        }

        self.cold.as_ref().map_or(Ok(()), |cold| cold.validate(self.levels_max))?;
        let separated = self.separated_value_bytes_min.unwrap_or(VALUE_BYTES_MAX);
        range("separated_value_bytes_min", separated as u64, 32, VALUE_BYTES_MAX as u64)?;
        let name_bytes = self.merge_operator.as_ref().map_or(1, |operator| operator.name().len());
        range("merge_operator.name().len()", name_bytes as u64, 1, OPERATOR_NAME_BYTES_MAX as u64)
    }
}

impl Options {
    /// Fails if the engine cannot make commits as durable as `durability`.
    pub(in crate::lsm) fn check_durability(&self, durability: Durability) -> Result<()> {
        if self.wal || durability == Durability::Buffered {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!(
            "Durability::{durability:?} needs the log, and Options::wal is off: take Durability::Buffered, and flush for what has to stay"
        )))
    }

    /// Returns the compression of tables of `level`.
    pub(in crate::lsm) fn compression_of(&self, level: usize) -> Compression {
        let levels = &self.compression_per_level;
        levels.get(level).or(levels.last()).copied().unwrap_or(self.compression)
    }

    /// Returns true if tables of `level` are written to the cold directory, in a tree with `levels` levels.
    pub(in crate::lsm) fn is_cold(&self, level: usize, levels: usize) -> bool {
        self.cold.as_ref().is_some_and(|cold| cold.has_level(level, levels))
    }
}

/// Options of one keyspace; `None` uses the engine's [`Options`].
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
    /// Overrides [`Options::separated_value_bytes_min`]; with 1 GiB only the longest possible values are separated.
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

    /// Returns `base` with these overrides.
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

fn range(field: &str, value: u64, min: u64, max: u64) -> Result<()> {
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
