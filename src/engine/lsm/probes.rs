//! The names of the engine's coverage points and planted bugs, which the simulator reads.

/// This layer's coverage points. A simulation campaign fails unless it reaches all of them.
pub const MARKS: &[&str] = &[
    "lsm.backup",
    "lsm.backup_purged",
    "lsm.backup_shared",
    "lsm.behind_pending_sync",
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
    "lsm.flush_on_close",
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
    "lsm.wal_compact",
    "lsm.wal_replayed",
    "lsm.write_delay",
    "lsm.write_refused",
    "lsm.write_stop",
];

/// Planted bugs, as (name, effect), that need a scenario to delay a thread at a specific point.
pub const BEHIND_PLANTED_BUGS: &[(&str, &str)] = &[
    ("expiry_overtakes_merge", "an expired value is dropped while an earlier merge into it is still being committed"),
    ("ingest_between_reads", "a read that races with an ingest sees later commits but not the ingested data"),
    (
        "snapshot_moment_first",
        "a snapshot picks its sequence number before registering, so a compaction can drop its data",
    ),
];

/// Planted bugs, as (name, effect), that need a compaction filter and that the `engine` profile rarely catches.
pub const FILTER_PLANTED_BUGS: &[(&str, &str)] =
    &[("filter_under_snapshot", "a compaction filter removes data visible to a snapshot taken during the compaction")];

/// Planted bugs, as (name, effect), that need a scenario with several busy writers.
pub const PIPELINE_PLANTED_BUGS: &[(&str, &str)] = &[
    ("visible_before_earlier_group", "a writer publishes its commit while an earlier one is still being inserted"),
    ("commit_returns_before_visible", "a commit returns while it still waits for the inserts of an earlier one"),
    ("leader_beside_inserts", "the leader publishes commits and switches memtables while other writers still insert"),
];

/// Planted bugs, as (name, effect), that need a scenario to fill the disk at a specific point.
pub const FULL_PLANTED_BUGS: &[(&str, &str)] =
    &[("manifest_refused_edit_whole", "a fully written edit is reported as failed, but takes effect after a restart")];

/// Planted bugs, as (name, effect), that need a scenario with megabytes of data and no idle time.
pub const BOUND_PLANTED_BUGS: &[(&str, &str)] = &[
    ("memory_share_for_each_keyspace", "each keyspace uses the whole memtable budget"),
    ("memory_indexes_stay_whole", "indexes and filters stay in memory, however large they get"),
    ("space_garbage_unbounded", "garbage stays until a level is full or the engine is idle"),
    ("space_compaction_undivided", "a compaction that does not fit the disk is tried again and again"),
];

/// Planted repair bugs, as (name, effect), that need a scenario or saved case with a precisely placed crash or
/// corruption.
pub const REPAIR_PLANTED_BUGS: &[(&str, &str)] = &[
    ("repair_moves_log_first", "repair quarantines the log before CURRENT points to the new MANIFEST"),
    ("repair_counts_unfinished_manifest", "repair prefers the MANIFEST of an interrupted repair to the current one"),
    ("repair_names_table_early", "an interrupted repair leaves a torn table, which the next one salvages"),
    ("salvage_forgets_moved_tables", "with a corrupt MANIFEST, repair treats a moved table as removed"),
];

/// Planted ingest bugs, as (name, effect), that need a scenario where the disk stalls for many seconds.
pub const INGEST_PLANTED_BUGS: &[(&str, &str)] =
    &[("ingests_wake_each_other", "stalled ingests wake each other forever")];

/// Planted bugs, as (name, effect), that the simulator can enable in this layer.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("manifest_not_synced", "the MANIFEST is written but never synced"),
    (
        "current_rename_without_dir_sync",
        "CURRENT is replaced without syncing the directory, then the old MANIFEST removed",
    ),
    ("wal_deleted_before_flush_installed", "a memtable's log is truncated before its table is in the MANIFEST"),
    ("table_dir_not_synced", "a table's directory entry is not synced before the MANIFEST names it"),
    ("immutable_dropped_before_install", "readers lose a full memtable before its table is installed"),
    ("seq_reused_after_recovery", "sequence numbers of replayed commits are reused"),
    ("directory_not_held", "files are reached by their paths, whichever directory is there now"),
    ("file_number_reused", "the next file number ignores the files in the directory"),
    ("compaction_drops_tombstone_early", "tombstones are dropped while lower levels hold older versions"),
    ("compaction_ignores_snapshots", "versions that a snapshot sees are dropped"),
    ("compaction_splits_user_key", "versions of one user key are split across two tables in a level"),
    ("compactions_share_inputs", "a compaction takes tables that another one is rewriting"),
    ("ingest_over_memtable", "ingested tables are placed below a memtable with older values for their keys"),
    ("ingest_checked_early", "writes made while an ingest is queued shadow the ingested data"),
    ("ingest_seen_early", "an ingest's sequence number is published before its tables"),
    ("ingest_sequence_reused", "the next commit reuses the ingest's sequence number"),
    ("ingest_log_not_synced", "tables are ingested before their sequence number is durable in the log"),
    ("repair_trusts_damaged_manifest", "the readable part of a corrupt MANIFEST is treated as complete"),
    (
        "salvage_takes_named_tables_only",
        "with a corrupt MANIFEST, repair keeps only the tables listed in its readable part",
    ),
    (
        "iterator_moment_first",
        "an iterator picks its sequence number before pinning its tables, and misses data dropped in between",
    ),
    ("visible_before_batch_complete", "readers see a partially inserted batch"),
    ("read_before_sync", "readers see a commit whose sync is still in progress"),
    ("commit_returns_before_readable", "a commit returns while the pending sync of an earlier one still hides it"),
    ("l0_newest_order_wrong", "level 0 is searched oldest table first"),
    ("orphans_deleted_before_manifest_switch", "the old MANIFEST is deleted before CURRENT points to the new one"),
    ("cold_dir_not_synced", "the cold directory is not synced before the MANIFEST names a table in it"),
    ("cold_tables_removed_early", "cold tables are deleted while the MANIFEST still lists them"),
    ("table_not_synced", "a table is installed before its bytes are durable"),
    ("wal_shared_frame_skipped", "replay skips a whole WAL frame if its first commit was flushed"),
    ("wal_compact_tail_rebased", "recovery copies compact WAL frames to a segment that gives them other IDs"),
    ("keyspace_log_given_back_early", "a flush truncates log records that another keyspace needs"),
    ("keyspace_replayed_from_another", "every keyspace is replayed from the default keyspace's flush position"),
    ("log_rested_too_early", "an idle engine truncates the log despite unflushed writes"),
    ("checkpoint_without_log", "a checkpoint omits unflushed writes"),
    ("checkpoint_current_first", "a checkpoint writes CURRENT before its tables, without being marked incomplete"),
    ("checkpoint_copy_not_synced", "a table that is copied to a checkpoint or a backup is not synced"),
    ("backup_manifest_first", "a backup manifest is written before the files that it lists"),
    ("backup_accepts_any_database", "a database can add backups to the directory of an unrelated one"),
    ("backup_purge_ignores_owners", "the backups of a restored copy displace those of the original"),
    ("backup_reuses_corrupt_file", "a backup shares a stored file without reading it"),
    ("backup_table_not_synced", "a backup's table directory is not synced before its manifest is written"),
    ("read_only_removes_orphans", "a read-only view deletes files that the writer has not installed yet"),
    ("read_only_looks_once", "a read-only view reports corruption when the log is ahead of the MANIFEST"),
    ("read_only_without_log", "a read-only view omits unflushed writes"),
    ("ttl_clock_goes_back", "expired values reappear when the wall clock steps back"),
    ("ttl_dropped_under_snapshot", "an expired value is dropped although an earlier snapshot still sees it"),
    ("expired_table_hides_nothing", "dropping an expired table exposes older values below it"),
    ("compaction_skips_level", "a compaction skips a level that holds older tables"),
    ("range_splits_level_0", "a range compaction moves L0 tables down but leaves older overlapping ones behind"),
    ("lost_range_keeps_older_values", "a compaction lets older values take the place of those in a corrupt block"),
    ("block_crc_unchecked", "block checksums are not verified"),
    ("encryption_tag_unchecked", "the authentication tags of encrypted blocks are not verified"),
    ("encryption_salt_reused", "two files share a salt, so reusing a file number reuses a nonce"),
    ("encryption_table_plain", "tables are written unencrypted although a key is set"),
    ("encryption_last_level_kept", "a forced compaction leaves last-level tables encrypted with an old key"),
    ("event_end_forgotten", "no end event is sent for a compaction that moved or dropped its tables"),
    ("merge_operand_lost", "a flush or compaction drops the newest merge operand"),
    ("merge_operand_twice", "a flush or compaction applies a merge operand twice"),
    ("merge_run_cut_taken_for_whole", "part of a long operand run is merged into a value that hides the rest"),
    ("merge_across_snapshot", "merge operands are combined across a snapshot boundary"),
    ("range_delete_ignores_snapshots", "range-deleted keys are dropped although an earlier snapshot sees them"),
    ("range_tombstone_dropped_early", "range tombstones are dropped while lower levels hold keys that they cover"),
    ("range_tombstone_cut_short", "a range tombstone that spans two output tables loses its second part"),
    ("range_covered_shown_backward", "reverse iteration returns range-deleted keys"),
    ("range_delete_not_replayed", "WAL replay skips range deletes"),
    ("multi_get_not_at_once", "`multi_get` reads each key at a different sequence number"),
    ("prefix_filter_omits_tombstones", "a prefix whose first key in a table is a tombstone is missing from its filter"),
    ("prefix_filter_skips_range_tombstones", "a scan ignores the range tombstones of tables that lack its prefix"),
    ("prefix_filter_uses_newest_rule", "old tables are probed with the prefix rule of the newest table"),
    ("value_chunk_truncated", "blob garbage collection loses a byte of each chunk that it relocates"),
    ("value_file_not_synced", "the MANIFEST names a blob file before its bytes are durable"),
    ("value_garbage_counted_twice", "a blob file is deleted while tables still reference it"),
    ("value_of_another_key", "a blob reference points to another key's value, and the key is not checked"),
    ("value_file_removed_early", "a blob file is deleted while the MANIFEST still lists it"),
    ("memtable_lookup_stops_at_leaf_end", "a wide memtable lookup misses an entry at the start of the next leaf"),
    ("memtable_prefix_too_long", "a wide memtable node skips one byte more than its keys share"),
    ("scrub_never_starts", "the scrub thread never starts a pass"),
    ("checkpoint_drops_format_marker", "a checkpoint has no format marker, so an older release opens it"),
    ("wal_trim_skips_recheck", "trimming an idle WAL drops a write that arrives while its segment is sealed"),
    ("watch_starts_late", "a watcher misses the commits right after its snapshot"),
    ("watch_lag_unreported", "a watcher whose buffer overflowed skips changes without being told"),
    ("watch_misses_expiry", "a watcher is not told when the values in its snapshot expire"),
    ("watch_before_sync", "a watcher receives a change before its sync"),
];
