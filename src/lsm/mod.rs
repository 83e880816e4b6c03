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
//! 4. The log keeps its own ordering rules (`log`).
//! 5. The recovered state is a prefix in commit order (`flush`, `recovery`).
//! 6. A reader never sees half a batch (`commit`, `pipeline`).
//!
//! **Tripped by** `aof_ignore_sync_error`, `orphans_deleted_before_manifest_switch`, `file_number_reused`,
//! `wal_deleted_before_flush_installed` and `visible_before_batch_complete`.

mod core;
mod data;
mod handles;
mod parts;
mod versions;

#[cfg(test)]
mod tests;

pub use self::core::integrity::IntegrityReport;
pub use self::core::scrub::ScrubStatus;
pub use self::core::stats::{KeyStatistics, LevelStatistics, Statistics};
pub use self::data::batch::WriteBatch;
pub use self::handles::builder::Builder;
pub use self::handles::byte_range::ByteRange;
pub use self::handles::db::{CommitInfo, DB, Engine};
pub use self::handles::keyspace::Keyspace;
pub use self::handles::ops::checkpoint::CheckpointReport;
pub use self::handles::ops::read_only::ReadOnly;
pub use self::handles::ops::repair::{Lost, RepairOptions, RepairReport, repair_in};
pub use self::handles::pause::CompactionPause;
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
pub use self::parts::events::{CompactionReason, Event, Listener};
pub use self::parts::merge::MergeOperator;
pub use self::parts::options::{
    CompactionStyle, Compression, Durability, KeyspaceOptions, MemtableKind, Options, WriteOptions,
};
pub use self::parts::prefix_filter::PrefixFilter;
pub use self::parts::timings::Latencies;
pub use self::parts::value::Value;
pub use self::versions::db_iter::{Cursor, DbIterator, Entry, KeyIterator};
pub(crate) use self::versions::tree::CATALOG_KEYSPACE;
#[doc(hidden)]
pub use self::{
    handles::repair_by_copy::DamagedTable, parts::damage::WAY_OUT, parts::damage::WAY_OUT_BY_FAILOVER,
    parts::second_look,
};

#[cfg(feature = "command")]
pub(crate) use self::parts::file_names;
#[doc(hidden)]
pub use self::parts::gate::{GateEvent, Mark};
#[cfg(feature = "command")]
pub(crate) use self::parts::gate::{unless_full, writes_marks};
pub use self::parts::merge;

/// The modules that the server, the simulator and the fuzz targets use. Their layer is no part of their path.
#[doc(hidden)]
pub use self::{
    core::{integrity, stats},
    data::{batch, internal_iterator, manifest, memtable, ranges, table, ttl, values},
    handles::{db, keyspace, ops, snapshot, txn},
    parts::{cache, cold, crypt, options, set_aside, value},
    versions::db_iter,
};

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
pub use self::{db_iter as iterator, internal_iterator as iter};

/// This layer's coverage points. A simulation campaign fails unless it reaches all of them.
#[doc(hidden)]
pub const MARKS: &[&str] = &[
    "lsm.backup",
    "lsm.backup_purged",
    "lsm.backup_shared",
    "lsm.checkpoint",
    "lsm.checkpoint_copied",
    "lsm.cold_left",
    "lsm.cold_written",
    "lsm.commit_group",
    "lsm.commit_sync",
    "lsm.compaction",
    "lsm.compaction_drop",
    "lsm.compaction_failed",
    "lsm.compaction_idle",
    "lsm.compaction_move",
    "lsm.compaction_range",
    "lsm.compaction_reads",
    "lsm.flush",
    "lsm.flush_failed",
    "lsm.flush_for_log",
    "lsm.ingest",
    "lsm.insert_overtakes",
    "lsm.keyspace_created",
    "lsm.large_batch",
    "lsm.key_rotated",
    "lsm.log_rested",
    "lsm.manifest_roll",
    "lsm.manifest_torn_tail",
    "lsm.merge_combined",
    "lsm.merge_partial",
    "lsm.multi_get_joined",
    "lsm.orphan_removed",
    "lsm.poisoned",
    "lsm.filter_beside_snapshot",
    "lsm.filter_removed",
    "lsm.range_tombstone_alone",
    "lsm.range_tombstone_cut",
    "lsm.range_tombstone_gone",
    "lsm.rate_lifted",
    "lsm.rate_limited",
    "lsm.read_only",
    "lsm.read_only_retry",
    "lsm.repair",
    "lsm.restore",
    "lsm.ttl_dropped",
    "lsm.value_collected",
    "lsm.value_separated",
    "lsm.wal_replayed",
    "lsm.write_delay",
    "lsm.write_refused",
    "lsm.write_stop",
];

/// Planted bugs, as (name, effect), that need a scenario to delay a thread at a specific point.
#[doc(hidden)]
pub const BEHIND_PLANTED_BUGS: &[(&str, &str)] = &[
    (
        "ingest_between_reads",
        "a reader that begins during an ingest sees later commits, and not what was ingested before them",
    ),
    (
        "snapshot_moment_first",
        "a snapshot chooses its moment before it is registered: a compaction between the two drops what it sees",
    ),
];

/// Planted bugs, as (name, effect), that need a compaction filter and that the `engine` profile rarely catches.
#[doc(hidden)]
pub const FILTER_PLANTED_BUGS: &[(&str, &str)] =
    &[("filter_under_snapshot", "a filter takes what a snapshot sees that was made while the compaction ran")];

/// Planted bugs, as (name, effect), that need a scenario with several busy writers.
#[doc(hidden)]
pub const PIPELINE_PLANTED_BUGS: &[(&str, &str)] = &[
    ("visible_before_earlier_group", "a writer publishes its commit while an earlier one is still being inserted"),
    ("commit_returns_before_visible", "a commit returns while it still waits for the inserts of an earlier one"),
    ("leader_beside_inserts", "the leader publishes commits and switches memtables while other writers still insert"),
];

/// Planted bugs, as (name, effect), that need a scenario to fill the disk at a specific point.
#[doc(hidden)]
pub const FULL_PLANTED_BUGS: &[(&str, &str)] = &[(
    "manifest_refused_edit_whole",
    "an edit is refused although all of it was written, and a restart finds it in force",
)];

/// Planted bugs, as (name, effect), that need a scenario with megabytes of data and no idle time.
#[doc(hidden)]
pub const BOUND_PLANTED_BUGS: &[(&str, &str)] = &[
    ("memory_share_for_each_keyspace", "each keyspace takes the share of the memtables for itself"),
    ("memory_indexes_stay_whole", "indexes and filters stay in memory, however large they get"),
    ("space_garbage_unbounded", "garbage stays until a level is full or the engine is idle"),
    ("space_compaction_undivided", "a compaction that does not fit the disk is tried again and again"),
];

/// Planted repair bugs, as (name, effect), that need a scenario or saved case with a precisely placed crash or
/// corruption.
#[doc(hidden)]
pub const REPAIR_PLANTED_BUGS: &[(&str, &str)] = &[
    ("repair_moves_log_first", "the log is set aside before CURRENT names the MANIFEST that can do without it"),
    (
        "repair_counts_unfinished_manifest",
        "a repair takes the MANIFEST that an interrupted one left for newer than the one in force",
    ),
    (
        "salvage_forgets_moved_tables",
        "without a whole MANIFEST a table that has moved to another level passes for removed",
    ),
];

/// Planted ingest bugs, as (name, effect), that need a scenario where the disk stalls for many seconds.
#[doc(hidden)]
pub const INGEST_PLANTED_BUGS: &[(&str, &str)] =
    &[("ingests_wake_each_other", "ingests that wait for room look again whenever another one does, without end")];

/// Bugs that the simulator can switch on in this layer: name and effect.
#[doc(hidden)]
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("manifest_not_synced", "the MANIFEST is written but never synced"),
    (
        "current_rename_without_dir_sync",
        "CURRENT is replaced without syncing the directory, then the old MANIFEST removed",
    ),
    ("wal_deleted_before_flush_installed", "the log of a memtable is given back before its table is in the MANIFEST"),
    ("table_dir_not_synced", "a table's directory entry is not synced before the MANIFEST names it"),
    ("immutable_dropped_before_install", "readers lose a full memtable before its table is installed"),
    ("seq_reused_after_recovery", "sequence numbers of replayed commits are given out again"),
    ("file_number_reused", "the directory is not looked at for the next file number"),
    ("compaction_drops_tombstone_early", "tombstones go although older versions lie further down"),
    ("compaction_ignores_snapshots", "versions that a snapshot sees are dropped"),
    ("compaction_splits_user_key", "versions of one user key go to two tables of a level"),
    ("compactions_share_inputs", "a compaction takes tables that another one is rewriting"),
    ("ingest_over_memtable", "what is ingested goes below a memtable that holds older values of its keys"),
    ("ingest_checked_early", "what is written while an ingest waits for its turn hides what it brings"),
    ("ingest_seen_early", "the sequence number of an ingest is given to readers before its tables are"),
    ("ingest_sequence_reused", "the next commit has the sequence number of what was ingested"),
    ("ingest_log_not_synced", "tables are ingested before the log is sure to tell of their sequence number"),
    ("repair_trusts_damaged_manifest", "what a damaged MANIFEST says up to its damage is taken for all"),
    (
        "salvage_takes_named_tables_only",
        "without a whole MANIFEST only the tables are saved that its readable part names",
    ),
    (
        "iterator_moment_first",
        "an iterator chooses its moment before its tables: what is dropped between the two is missing",
    ),
    ("visible_before_batch_complete", "readers see the first operations of a batch before the last is in"),
    ("l0_newest_order_wrong", "level 0 is searched oldest table first"),
    ("orphans_deleted_before_manifest_switch", "the old MANIFEST goes before CURRENT names the new one"),
    ("cold_dir_not_synced", "the cold directory is not synced before the MANIFEST names a table in it"),
    ("cold_tables_removed_early", "tables of the cold directory go before the MANIFEST can do without them"),
    ("table_not_synced", "a table is installed before its bytes are durable"),
    ("wal_shared_frame_skipped", "a frame of the log is not replayed if tables hold the first of its commits"),
    ("keyspace_log_given_back_early", "a flush gives the log back although another keyspace needs it"),
    ("keyspace_replayed_from_another", "what the default keyspace has flushed is not replayed for any keyspace"),
    ("log_rested_too_early", "the log is given back at rest although memtables hold what no table does"),
    ("checkpoint_without_log", "a checkpoint leaves out what no table holds"),
    ("checkpoint_current_first", "CURRENT of a checkpoint names its tables before they are there, and nothing says so"),
    ("checkpoint_copy_not_synced", "a table that is copied to a checkpoint or a backup is not synced"),
    ("backup_manifest_first", "a backup's manifest is there before what it names"),
    ("backup_table_not_synced", "the names of a backup's tables are not synced before its manifest names them"),
    ("read_only_removes_orphans", "a read-only view removes files that the writer has not named yet"),
    ("read_only_looks_once", "a read-only view takes for damage what the log tells before its MANIFEST does"),
    ("read_only_without_log", "a read-only view leaves out what is in the log alone"),
    ("ttl_clock_goes_back", "what has expired is there again when the wall clock steps back"),
    ("ttl_dropped_under_snapshot", "a value goes that expired after a snapshot was taken"),
    ("expired_table_hides_nothing", "a table goes whose values have expired, and shows older ones below it again"),
    ("compaction_skips_level", "a compaction goes past a level that holds older tables"),
    (
        "range_splits_level_0",
        "a compaction of a range takes tables of level 0 and leaves older ones of their keys in it",
    ),
    ("block_crc_unchecked", "a damaged block is taken for a good one"),
    ("encryption_tag_unchecked", "a damaged block of an encrypted table is taken for a good one"),
    ("encryption_salt_reused", "two files have one salt, so that a number given out twice means a nonce used twice"),
    ("encryption_table_plain", "tables are written as they are although there is a key"),
    ("encryption_last_level_kept", "a forced compaction leaves tables of an old key in the last level"),
    ("event_end_forgotten", "the listener is not told that a compaction has ended which moved or dropped its tables"),
    ("merge_operand_lost", "a rewrite leaves out the newest of several operands"),
    ("merge_operand_twice", "a rewrite merges an operand twice"),
    (
        "merge_run_cut_taken_for_whole",
        "operands of a key that are too many for one merge become a value that hides the older ones",
    ),
    ("merge_across_snapshot", "a rewrite merges operands that a snapshot sees with those that it does not see"),
    ("range_delete_ignores_snapshots", "what a range delete covers is dropped although a snapshot from before sees it"),
    ("range_tombstone_dropped_early", "range tombstones go although what they cover lies further down"),
    ("range_tombstone_cut_short", "a range tombstone that reaches over the end of a compaction's output ends there"),
    ("range_covered_shown_backward", "who walks backward is shown keys that a range delete covers"),
    ("range_delete_not_replayed", "range deletes in the log are left out when it is replayed"),
    ("multi_get_not_at_once", "each key of a `multi_get` is read as of its own moment"),
    ("prefix_filter_omits_tombstones", "a prefix whose first key in a table is a tombstone is missing from its filter"),
    ("prefix_filter_skips_range_tombstones", "a scan ignores the range tombstones of tables that lack its prefix"),
    ("prefix_filter_uses_newest_rule", "old tables are probed with the prefix rule of the newest table"),
    ("value_file_not_synced", "the MANIFEST names a file of values before its bytes are durable"),
    ("value_garbage_counted_twice", "a file of values goes although tables refer to some of it"),
    ("value_of_another_key", "a reference leads to the value of another key, and nobody looks"),
    ("value_file_removed_early", "a file of values is removed before the MANIFEST does without it"),
    ("memtable_lookup_stops_at_leaf_end", "a lookup ends at a leaf of the wide memtable whose next one has the answer"),
    ("memtable_prefix_too_long", "a node of the wide memtable ignores a byte in which its keys differ"),
];
