//! The engine workload as plain data: options, keys and a flat list of steps.
//!
//! The public types here are also part of the released case format, so they cannot change. Extend [`EngineWorkload`]
//! and [`EngineOp`] instead.

use crate::base::chooser::Salted;
use crate::check::history::Promise;
use crate::check::value::{Filter, KeyId, KeyShape, Keys};
use crate::profile::steps::{self, Ending};
use aidb::lsm::merge::Append;
use aidb::lsm::{ColdStorage, CompactionFilter, CompactionStyle, Compression, Durability, MemtableKind, Options};
use aidb::{KeyRing, KeyspaceOptions};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct EngineWorkload {
    pub(crate) options: EngineOptions,
    pub(crate) key_shape: KeyShape,
    /// The number of keys.
    pub(crate) keys: KeyId,
    pub(crate) steps: Vec<Step>,
    /// Whether most opens set a disk limit, under which the engine compacts in slices.
    pub(crate) has_disk_limit: bool,
    /// Whether the run checks all accessors after each recovery, and ends with the trial in `api_trial.rs`.
    pub(crate) checks_accessors: bool,
    /// If set, all steps use a typed map instead of raw keys.
    pub(crate) map: Option<MapOptions>,
}

impl EngineWorkload {
    pub(super) fn keys(&self) -> Keys {
        Keys::new(self.key_shape, self.keys)
    }

    pub(super) fn clients(&self) -> u8 {
        steps::client_count(&self.steps)
    }

    /// Returns the operations of all clients, in order.
    pub(super) fn ops(&self) -> impl Iterator<Item = &EngineOp> {
        self.steps.iter().filter_map(|step| if let Step::Client { op, .. } = step { Some(op) } else { None })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MapOptions {
    pub(crate) codec: MapCodec,
    /// Whether the run also migrates and indexes a map in a second database.
    pub(crate) evolves: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapCodec {
    Plain,
    Json,
    Postcard,
}

pub(crate) type Step = steps::Step<EngineOp, End>;

/// A client operation, and how it is executed.
#[derive(Clone)]
pub(crate) struct EngineOp {
    pub(crate) call: Op,
    pub(crate) api: Api,
    /// The database is opened with prefix filters if any step needs them.
    pub(crate) needs_prefix_filters: bool,
}

impl From<Op> for EngineOp {
    fn from(call: Op) -> EngineOp {
        EngineOp { call, api: Api::Blocking, needs_prefix_filters: false }
    }
}

/// Omits the usual API, because a trace prints every step.
impl fmt::Debug for EngineOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.api {
            Api::Blocking => self.call.fmt(f),
            api => write!(f, "{:?} ({api:?})", self.call),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Blocking,
    /// Calls `AsyncDb`.
    Async,
    /// Calls `AsyncDb`, and may drop the future before it completes.
    Cancelled,
}

/// The case-file representation of [`Durability`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    /// [`Durability::Buffered`].
    Buffered,
    /// [`Durability::Os`].
    Os,
    /// [`Durability::Sync`].
    Sync,
}

impl Level {
    pub(in crate::profile) fn generate(random: &mut Salted, weights: &[u64; 3]) -> Level {
        [Level::Buffered, Level::Os, Level::Sync][random.weighted(weights)]
    }

    /// Returns the guarantee that a commit at this level provides.
    pub(in crate::profile) fn promise(self) -> Promise {
        match self {
            Level::Buffered => Promise::None,
            Level::Os => Promise::Process,
            Level::Sync => Promise::Power,
        }
    }

    /// Converts to the engine's [`Durability`].
    pub fn durability(self) -> Durability {
        match self {
            Level::Buffered => Durability::Buffered,
            Level::Os => Durability::Os,
            Level::Sync => Durability::Sync,
        }
    }
}

/// A put, merge, delete or range delete within a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    pub key: KeyId,
    /// The length of the value; `None` for a delete.
    pub bytes: Option<u32>,
    /// Whether the value is a merge operand.
    #[serde(default)]
    pub merge: bool,
    /// For a range delete, the exclusive end key. A value equal to the key count means unbounded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<KeyId>,
    /// The value expires after this many microseconds.
    #[serde(default)]
    pub ttl_us: Option<u32>,
}

impl Write {
    /// Returns a put of the given size, or a delete.
    pub(super) fn plain(key: KeyId, bytes: Option<u32>) -> Write {
        Write { key, bytes, merge: false, until: None, ttl_us: None }
    }

    /// Returns the affected keys, given `count` keys in total.
    pub fn keys(&self, count: KeyId) -> Range<KeyId> {
        self.key..self.until.unwrap_or(self.key + 1).min(count)
    }
}

/// How a range of keys is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Walk {
    /// Ascending.
    Forward,
    /// Descending.
    Backward,
    /// Alternating between both ends.
    Inward,
    /// Like a cursor: seek to a key, then move back and forth.
    Cursor {
        /// The key to seek.
        seek: KeyId,
        /// If bit i is set, the i-th move goes back.
        moves: u64,
    },
}

/// A scan over the keys in `start..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// The first key.
    pub start: KeyId,
    /// The exclusive end key. A value equal to the key count means unbounded.
    pub end: KeyId,
    /// If set, runs a prefix scan on this many leading bytes of the `start` key instead.
    pub prefix: Option<u8>,
    /// The direction.
    pub walk: Walk,
    /// The maximum number of entries.
    pub limit: u16,
    /// How long to sleep partway through the scan, in microseconds.
    pub pause_us: u32,
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a batch, or a single put or delete.
    Write {
        /// The writes.
        writes: Vec<Write>,
        /// The durability.
        level: Level,
    },
    /// Reads one key.
    Get {
        /// The key.
        key: KeyId,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Reads several keys in one call.
    GetMany {
        /// The keys, unsorted and possibly with duplicates.
        keys: Vec<KeyId>,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Scans a range.
    Scan {
        /// The range.
        scan: Scan,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Takes a snapshot and keeps it, replacing an earlier one.
    Snapshot,
    /// Releases the snapshot.
    Release,
    /// Flushes the memtable.
    Flush,
    /// Compacts the whole database.
    Compact,
    /// Compacts a range of keys.
    CompactRange {
        /// The first key.
        key: KeyId,
        /// The exclusive end key. A value equal to the key count means unbounded.
        until: KeyId,
    },
    /// Ingests keys as tables, bypassing the WAL. Falls back to a normal write if there is a second keyspace.
    Ingest {
        /// The first key.
        key: KeyId,
        /// The exclusive end key.
        until: KeyId,
        /// The stride between ingested keys.
        every: KeyId,
        /// The length of the values.
        bytes: u32,
    },
    /// Makes all earlier writes durable.
    Persist {
        /// The durability.
        level: Level,
    },
    /// Runs the engine's integrity check.
    Verify,
    /// Creates a checkpoint, which is checked at the next open.
    Checkpoint,
    /// Creates a backup, which is checked at the next open.
    Backup,
    /// Reads every entry through a read-only view of the directory.
    Look,
    /// Sleeps.
    Sleep {
        /// The duration, in microseconds.
        us: u32,
    },
}

/// How a process ends if no fault kills it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether the database is closed cleanly or only dropped.
    pub close: bool,
    /// Whether the machine loses power before the next start.
    pub power_loss: bool,
}

impl End {
    pub(in crate::profile) fn generate(random: &mut Salted) -> End {
        End { close: random.below(3) != 0, power_loss: random.below(2) == 0 }
    }
}

impl Ending for End {
    fn close(self) -> bool {
        self.close
    }

    fn power_loss(self) -> bool {
        self.power_loss
    }
}

impl Default for End {
    fn default() -> End {
        End { close: true, power_loss: false }
    }
}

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
    #[serde(default = "wal_bytes_max")]
    pub wal_bytes_max: u64,
    /// The memtable size for a second keyspace that mirrors every write, or 0 to disable it.
    #[serde(default)]
    pub twin_memtable_bytes: usize,
    /// 0 for a skip list, 1 for wide nodes.
    #[serde(default)]
    pub memtable: u8,
    /// Whether to install a compaction filter that removes some values.
    #[serde(default)]
    pub filter: bool,
    /// 0 disables the cold directory. Otherwise, each open uses a different number of cold levels.
    #[serde(default)]
    pub cold: u8,
    #[serde(default)]
    pub background_bytes_per_second: u64,
    /// 0 for leveled compaction, 1 for tiered, 2 to switch at each open.
    #[serde(default)]
    pub tiered: u8,
    /// 0 for no encryption, 1 for a single key, 2 for a new key per process, and 3 to also run some processes without a
    /// key.
    #[serde(default)]
    pub encryption: u8,
    /// Minimum size of values stored in blob files, or 0 to disable them.
    #[serde(default)]
    pub separated: usize,
    /// Whether to record and check engine events.
    #[serde(default)]
    pub listener: bool,
    /// The memory budget, or 0 for none. Combined with lowered limits, a budget leads to partitioned tables.
    #[serde(default)]
    pub memory_bytes: usize,
}

/// The cold storage directory.
pub(in crate::profile) const COLD_DIR: &str = "/cold";

fn wal_bytes_max() -> u64 {
    Options::default().wal_bytes_max
}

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
            memtable: if self.memtable == 0 { MemtableKind::SkipList } else { MemtableKind::Wide },
            merge_operator: Some(Arc::new(Append::new(""))),
            separated_value_bytes_min: (self.separated > 0).then_some(self.separated),
            compaction_filter: self.filter.then(|| Arc::new(Filter) as Arc<dyn CompactionFilter>),
            cold: None,
            encryption: self.keys(incarnation),
            listener: None,
            compatible_with: None,
        }
    }

    /// Returns the options of the second keyspace, if there is one.
    pub(in crate::profile) fn twin(&self) -> Option<KeyspaceOptions> {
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
            option(|options| options.memtable = 0),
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
