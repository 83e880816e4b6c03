//! The engine options of a run, as plain data.

use crate::check::value::Filter;
use aidb::lsm::merge::Append;
use aidb::lsm::{ColdStorage, CompactionFilter, CompactionStyle, Compression, Durability, Options};
use aidb::{KeyRing, KeyspaceOptions};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The case-file representation of the engine options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each field mirrors the option of the same name")]
pub struct EngineOptions {
    pub memtable_bytes: usize,
    pub immutable_memtables_max: usize,
    pub block_bytes: usize,
    pub block_cache_bytes: usize,
    pub compression: u8,
    pub filter_bits_per_key: u8,
    pub l0_compaction_files: usize,
    pub l0_stall_files: usize,
    pub level_bytes_base: u64,
    pub level_size_multiplier: u64,
    pub levels_max: usize,
    pub table_bytes: u64,
    pub wal_segment_bytes: u64,
    pub manifest_bytes_max: u64,
    pub background_threads: usize,
    pub wal_bytes_max: u64,
    /// The memtable size for a second keyspace that mirrors every write, or 0 to disable it.
    pub twin_memtable_bytes: usize,
    /// Whether to install a compaction filter that removes some values.
    pub filter: bool,
    /// 0 disables the cold directory. Otherwise, each open uses a different number of cold levels.
    pub cold: u8,
    pub background_bytes_per_second: u64,
    /// 0 for leveled compaction, 1 for tiered, 2 to switch at each open.
    pub tiered: u8,
    /// 0 for no encryption, 1 for a single key, 2 for a new key per process, and 3 to also run some processes without a
    /// key.
    pub encryption: u8,
    /// Minimum size of values stored in blob files, or 0 to disable them.
    pub separated: usize,
    /// Whether to record and check engine events.
    pub listener: bool,
    /// The memory budget, or 0 for none. Combined with lowered limits, a budget leads to partitioned tables.
    pub memory_bytes: usize,
}

/// The cold storage directory.
pub(super) const COLD_DIR: &str = "/cold";

impl EngineOptions {
    /// Returns the options that process `incarnation` uses for open number `opening`.
    pub fn opened(&self, opening: u64, incarnation: u64) -> Options {
        let levels = (u64::from(self.cold) + opening) % self.levels_max as u64;
        let cold = (self.cold > 0).then(|| ColdStorage { dir: COLD_DIR.into(), levels: levels as usize });
        let tiered = self.tiered == 1 || (self.tiered == 2 && opening % 2 == 1);
        let compaction_style = if tiered { CompactionStyle::Tiered } else { CompactionStyle::Leveled };
        Options { cold, compaction_style, ..self.options(incarnation) }
    }

    /// Returns the encryption key ID that process `incarnation` writes with, or 0 for none.
    pub fn key(&self, incarnation: u64) -> u32 {
        match self.encryption {
            0 => 0,
            1 => 1,
            2 => 1 + (incarnation % 3) as u32,
            _ => (incarnation % 3) as u32,
        }
    }

    /// Returns the key ring for process `incarnation`.
    pub fn keys(&self, incarnation: u64) -> Option<KeyRing> {
        let keys = (1..=3u8).map(|number| (number.into(), [number; 32]));
        let ring = KeyRing::new(self.key(incarnation), keys).expect("the encryption keys are valid");
        (self.encryption > 0).then_some(ring)
    }

    /// Returns the engine [`Options`] for process `incarnation`, without cold storage.
    pub fn options(&self, incarnation: u64) -> Options {
        Options {
            scrub_every: None,
            create_if_missing: true,
            error_if_exists: false,
            durability: Durability::Sync,
            memory_bytes: (self.memory_bytes > 0).then_some(self.memory_bytes),
            memtable_bytes: self.memtable_bytes,
            immutable_memtables_max: self.immutable_memtables_max,
            block_bytes: self.block_bytes,
            block_cache_bytes: self.block_cache_bytes,
            compression: match self.compression {
                1 => Compression::Lz4,
                2 => Compression::Snappy,
                3 => Compression::Zstd,
                _ => Compression::None,
            },
            // Mode 4 uses a different codec on each level.
            compression_per_level: match self.compression {
                4 => {
                    [Compression::None, Compression::Zstd, Compression::Lz4].into_iter().take(self.levels_max).collect()
                }
                _ => Vec::new(),
            },
            filter_bits_per_key: self.filter_bits_per_key,
            l0_compaction_files: self.l0_compaction_files,
            l0_stall_files: self.l0_stall_files,
            level_bytes_base: self.level_bytes_base,
            level_size_multiplier: self.level_size_multiplier,
            levels_max: self.levels_max,
            table_bytes: self.table_bytes,
            wal: true,
            wal_segment_bytes: self.wal_segment_bytes,
            manifest_bytes_max: self.manifest_bytes_max,
            background_threads: self.background_threads,
            background_bytes_per_second: self.background_bytes_per_second,
            compaction_style: if self.tiered == 1 { CompactionStyle::Tiered } else { CompactionStyle::Leveled },
            wal_bytes_max: self.wal_bytes_max,
            merge_operator: Some(Arc::new(Append::new(""))),
            separated_value_bytes_min: (self.separated > 0).then_some(self.separated),
            compaction_filter: self.filter.then(|| Arc::new(Filter) as Arc<dyn CompactionFilter>),
            cold: None,
            encryption: self.keys(incarnation),
            listener: None,
            compatible_with: None,
            keeps_wal_layout: false,
        }
    }

    /// Returns the options of the second keyspace, if there is one.
    pub(super) fn twin(&self) -> Option<KeyspaceOptions> {
        let options = KeyspaceOptions { memtable_bytes: Some(self.twin_memtable_bytes), ..KeyspaceOptions::default() };
        (self.twin_memtable_bytes > 0).then_some(options)
    }

    /// Returns shrinking candidates, each with one option simplified.
    pub fn plainer(&self) -> Vec<EngineOptions> {
        let option = |change: fn(&mut EngineOptions)| {
            let mut options = self.clone();
            change(&mut options);
            options
        };
        vec![
            option(|options| options.compression = 0),
            option(|options| options.filter_bits_per_key = 0),
            option(|options| options.background_threads = 1),
            option(|options| options.manifest_bytes_max = 1 << 20),
            option(|options| options.memtable_bytes = 64 << 10),
            option(|options| options.wal_segment_bytes = 64 << 10),
            option(|options| options.l0_stall_files = options.l0_compaction_files + 20),
            option(|options| options.filter = false),
            option(|options| options.cold = 0),
            option(|options| options.listener = false),
            option(|options| options.background_bytes_per_second = 0),
            option(|options| options.tiered = 0),
            option(|options| options.encryption = 0),
            option(|options| options.encryption = options.encryption.min(1)),
            option(|options| options.separated = 0),
            option(|options| options.twin_memtable_bytes = 0),
            option(|options| options.memory_bytes = 0),
        ]
    }
}
