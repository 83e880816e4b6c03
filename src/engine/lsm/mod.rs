//! Layer 3: the LSM key-value engine, [`Engine`].
//!
//! The main types are re-exported at the crate root. This module adds merge operators ([`merge`]), compaction filters,
//! events and detailed statistics.
//!
//! The source is organized into five layers, one per directory. Each may only use those listed above it, which
//! `tests/tidy.rs` enforces.
//!
//! | layer | content |
//! |---|---|
//! | `parts` | file names, encryption, block cache, options, corruption tracking |
//! | `data` | tables, blob files, manifest, memtables, batches, range deletes, TTLs |
//! | `versions` | point-in-time views of a keyspace, and iterators |
//! | `core` | shared state, commit, flush, compaction, recovery, scrub |
//! | `handles` | [`Engine`], keyspaces, snapshots, transactions, operations on the directory |
//!
//! **Invariants:** six rules protect the data.
//!
//! 1. A failed write or sync of the log or MANIFEST poisons the engine (`state`).
//! 2. An engine writes a new MANIFEST before it deletes any file or logs any commit (`recovery`).
//! 3. File numbers are never reused (`recovery`).
//! 4. WAL writes follow the ordering rules documented in `log`.
//! 5. The recovered state is a prefix in commit order (`flush`, `recovery`).
//! 6. A reader never sees half a batch (`commit`, `pipeline`).
//!
//! **Tripped by** `aof_ignore_sync_error`, `orphans_deleted_before_manifest_switch`, `file_number_reused`,
//! `wal_deleted_before_flush_installed` and `visible_before_batch_complete`.

mod core;
mod data;
mod handles;
mod parts;
mod probes;
mod versions;

#[cfg(test)]
mod tests;

pub use self::core::integrity::IntegrityReport;
pub use self::core::scrub::ScrubStatus;
pub use self::core::stats::{KeyStatistics, LevelStatistics, Statistics};
pub(crate) use self::core::watch::{CapturedOperation, Delivery, Subscription};
pub use self::data::batch::WriteBatch;
pub use self::handles::builder::Builder;
pub use self::handles::byte_range::ByteRange;
pub use self::handles::corrupt_values::CorruptValue;
pub use self::handles::db::{CommitInfo, DB, Engine};
#[doc(hidden)]
pub use self::handles::disk_usage::DiskUsage;
pub use self::handles::keyspace::Keyspace;
pub(crate) use self::handles::map_support::{FormatFence, Lifetime};
pub use self::handles::ops::checkpoint::CheckpointReport;
pub use self::handles::ops::ingest::IngestBatch;
pub(crate) use self::handles::ops::ingest::{BulkLoad, Duplicate, LoadTarget, OnDuplicate};
pub use self::handles::ops::read_only::ReadOnly;
pub use self::handles::ops::repair::{Lost, RepairOptions, RepairReport, repair_in};
pub use self::handles::pause::CompactionPause;
pub(crate) use self::handles::readable::Sealed;
pub use self::handles::readable::{Readable, Scoped};
pub(crate) use self::handles::reader::TreeReader;
pub use self::handles::sizes::KeyspaceStatistics;
pub use self::handles::snapshot::Snapshot;
pub use self::handles::txn::{Savepoint, Transaction, TransactionOptions};
#[doc(hidden)]
pub use self::handles::txn::{TXN_MARKS, TXN_PLANTED_BUGS};
#[doc(hidden)]
pub use self::parts::budget::MEMORY_BYTES_MIN;
pub use self::parts::cold::ColdStorage;
pub use self::parts::compaction_filter::{CompactionFilter, Verdict};
pub(crate) use self::parts::declarations::check_keyspace_name;
#[doc(hidden)]
pub use self::parts::disk_limit::DiskLimit;
pub(crate) use self::parts::early_reads::ScanWindow;
pub use self::parts::events::{CompactionReason, Event, Listener};
pub(crate) use self::parts::knobs;
pub use self::parts::merge::MergeOperator;
pub use self::parts::options::{
    CompactionStyle, Compression, Durability, KeyspaceOptions, MemtableKind, Options, WriteOptions,
};
pub use self::parts::prefix_filter::PrefixFilter;
pub use self::parts::timings::Latencies;
pub use self::parts::value::Value;
pub use self::versions::db_iter::{Cursor, DbIterator, Entry, KeyIterator};
pub(crate) use self::versions::estimate;
pub(crate) use self::versions::internal_keyspaces::{
    CATALOG_KEYSPACE, REVERSE_INDEX, index_keyspace_name, is_internal_keyspace, replaced_name, version_keyspace_name,
};
pub(crate) use self::versions::tree::MapHandles;
#[doc(hidden)]
pub use self::{
    handles::repair_by_copy::DamagedTable, parts::corruption::WAY_OUT, parts::corruption::WAY_OUT_BY_FAILOVER,
    parts::open_retry as second_look,
};

#[doc(hidden)]
pub use self::parts::gate::{GateEvent, Mark};
pub use self::parts::merge;
pub(crate) use self::parts::{corruption, file_names, gate};

/// Modules used by the server, the simulator and the fuzz targets, re-exported without their layer prefix.
#[doc(hidden)]
pub use self::{
    core::{integrity, stats},
    data::{batch, internal_iterator, manifest, memtable, ranges, table, ttl, values},
    handles::{db, keyspace, ops, snapshot, txn},
    parts::{cache, cold, crypt, options, quarantine as set_aside, value},
    versions::db_iter,
};

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
pub use self::{db_iter as iterator, internal_iterator as iter};

#[doc(hidden)]
pub use self::probes::{
    BEHIND_PLANTED_BUGS, BOUND_PLANTED_BUGS, FILTER_PLANTED_BUGS, FULL_PLANTED_BUGS, INGEST_PLANTED_BUGS, MARKS,
    PIPELINE_PLANTED_BUGS, PLANTED_BUGS, REPAIR_PLANTED_BUGS,
};
