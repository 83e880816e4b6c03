//! Layer 3: the LSM key-value engine, [`DB`].
//!
//! The source is organized into five layers. A directory may only use those in its own row and above, which
//! `tests/tidy.rs` enforces.
//!
//! | layer | content |
//! |---|---|
//! | `config`, `files`, `reads`, `metrics` | options, the directory, the block cache, counters |
//! | `data` | tables, blob files, manifest, memtables, batches, range deletes, TTLs |
//! | `versions` | point-in-time views of a keyspace, and iterators |
//! | `core` | shared state, commit, flush, compaction, recovery, scrub |
//! | `handles` | [`DB`], keyspaces, snapshots, transactions, operations on the directory |
//!
//! **Invariants:** seven rules protect the data.
//!
//! 1. A failed write or sync of the log or MANIFEST poisons the engine (`state`).
//! 2. An engine writes a new MANIFEST before it deletes any file or logs any commit (`recovery`).
//! 3. File numbers are never reused (`recovery`).
//! 4. WAL writes follow the ordering rules documented in `log`.
//! 5. The recovered state is a prefix in commit order (`flush`, `recovery`).
//! 6. A reader never sees half a batch (`commit`, `pipeline`).
//! 7. A reader never sees a commit before the sync that its writer asked for (`pending_syncs`).
//!
//! **Tripped by** `aof_ignore_sync_error`, `orphans_deleted_before_manifest_switch`, `file_number_reused`,
//! `wal_deleted_before_flush_installed`, `visible_before_batch_complete` and `read_before_sync`.

mod config;
mod core;
mod data;
mod files;
mod handles;
mod metrics;
mod probes;
mod reads;
mod versions;

#[cfg(test)]
mod tests;

pub use self::config::budget::MEMORY_BYTES_MIN;
pub use self::config::compaction_filter::{CompactionFilter, Verdict};
pub(crate) use self::config::declarations::check_keyspace_name;
pub use self::config::disk_limit::DiskLimit;
pub use self::config::events::{CompactionReason, Event, Listener};
pub(crate) use self::config::knobs;
pub use self::config::merge::MergeOperator;
pub use self::config::options::{CompactionStyle, Compression, Durability, KeyspaceOptions, Options, WriteOptions};
pub use self::config::prefix_filter::PrefixFilter;
pub use self::core::integrity::IntegrityReport;
pub use self::core::recovery_report::RecoveryReport;
pub use self::core::scrub::ScrubStatus;
pub use self::core::stats::{KeyStatistics, LevelStatistics, Statistics};
pub(crate) use self::core::watch::{CapturedOperation, Delivery, Subscription};
pub use self::data::batch::WriteBatch;
pub use self::files::cold::ColdStorage;
pub use self::handles::builder::Builder;
pub use self::handles::byte_range::ByteRange;
pub use self::handles::corrupt_values::CorruptValue;
pub use self::handles::db::{CommitInfo, DB};
pub use self::handles::disk_usage::DiskUsage;
pub use self::handles::keyspace::Keyspace;
pub(crate) use self::handles::map_support::{FormatFence, Lifetime, Moment};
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
pub use self::handles::table_losses;
pub use self::handles::txn::{Savepoint, Transaction, TransactionOptions};
pub use self::handles::txn::{TXN_MARKS, TXN_PLANTED_BUGS};
pub use self::metrics::timings::Latencies;
pub(crate) use self::reads::early_reads::ScanWindow;
pub use self::reads::value::Value;
pub use self::versions::db_iter::{Cursor, DbIterator, Entry, KeyIterator};
pub use self::versions::estimate;
pub(crate) use self::versions::internal_keyspaces::{
    CATALOG_KEYSPACE, REVERSE_INDEX, index_keyspace_name, is_internal_keyspace, replaced_name, scratch_name,
    version_keyspace_name,
};
pub(crate) use self::versions::tree::{IndexOrigin, MapHandles};
pub use self::{
    files::corruption::WAY_OUT, files::corruption::WAY_OUT_BY_FAILOVER, files::open_retry as second_look,
    handles::repair_by_copy::DamagedTable,
};

pub use self::config::merge;
pub use self::files::gate::{GateEvent, Mark};
pub use self::files::{corruption, file_names, gate};

/// Modules used by the server, the simulator and the fuzz targets, re-exported without their layer prefix.
pub use self::{
    config::options,
    core::{integrity, stats},
    data::{batch, internal_iterator, manifest, memtable, ranges, table, ttl, values},
    files::{cold, crypt, identity, quarantine as set_aside},
    handles::{db, keyspace, ops, snapshot, txn},
    reads::{cache, value},
    versions::db_iter,
};

pub use self::probes::{
    BEHIND_PLANTED_BUGS, BOUND_PLANTED_BUGS, FILTER_PLANTED_BUGS, FULL_PLANTED_BUGS, INGEST_PLANTED_BUGS, MARKS,
    PIPELINE_PLANTED_BUGS, PLANTED_BUGS, REPAIR_PLANTED_BUGS,
};
