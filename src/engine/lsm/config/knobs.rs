//! The thresholds of the storage engine that the simulator lowers; see `aidb_env::knob::Knob`.

use super::disk_limit;
use std::time::Duration;

aidb_env::declare_knobs! {
    // Commits and transactions

    /// Maximum size to which the leader grows a commit group.
    GROUP_BYTES_MAX: usize = "lsm.group_bytes", 1 << 20, min 1;
    /// Number of groups that use the pipeline after contention is seen. A single writer is faster without it.
    CONTENDED_GROUPS: u32 = "lsm.contended_groups", 64, min 1;
    /// The WAL thread is woken after this many bytes.
    LOG_WAKE_BYTES: u64 = "lsm.log_wake_bytes", 1 << 20, min 1;
    /// Approximate memory limit for the recent commits that transactions are validated against.
    RECENT_BYTES_MAX: u64 = "lsm.recent", 256 << 10, min 1;
    /// Memory for immutable memtables. The production value comes from the memory budget.
    FULL_MEMTABLE_BYTES: u64 = "lsm.full_memtable_bytes", u64::MAX, min 1;
    /// Bytes written between memory and disk checks. A small budget shortens the interval.
    CHECK_BYTES: u64 = "lsm.check_bytes", 1 << 20, min 1;
    /// Minimum batch size for a follower to do its own inserts. The leader can insert a smaller batch in less time than
    /// it takes to wake the follower.
    FOLLOWER_INSERT_OPERATIONS: usize = "lsm.own_insert", 4, min 1;
    /// A follower also inserts a batch of this many bytes itself.
    FOLLOWER_INSERT_BYTES: usize = "lsm.follower_insert_bytes", 8 << 10, min 1;
    /// Number of attempts of a transaction before the first reservation. The second is the first that records its
    /// reads.
    UNRESERVED_ATTEMPTS: u32 = "lsm.unreserved_attempts", 4, min 2;
    /// Values of at least this size are copied once, and shared between all watch buffers.
    WATCH_SHARED_BYTES_MIN: usize = "lsm.watch_shared_bytes", 1024, min 1;
    /// An idle watch buffer that has grown beyond this size is freed.
    WATCH_IDLE_BYTES_MAX: usize = "lsm.watch_idle_bytes", 64 << 10, min 0;

    // The WAL and the MANIFEST

    /// The WAL thread syncs once this many bytes are unsynced, so that the next segment roll is quick.
    UNSYNCED_BYTES_MAX: u64 = "lsm.unsynced_bytes", 2 << 20, min 1;
    /// Maximum number of dropped log segments that are kept for reuse.
    SPARE_SEGMENTS_MAX: u64 = "lsm.spare_segments", 16, min 1;
    /// Replay checks its memory usage after this many bytes of the log.
    REPLAY_CHECK_BYTES: usize = "lsm.replay_check_bytes", 256 << 10, min 1;
    /// The WAL is not worth the syncs to trim unless it exceeds this size or an eighth of a segment, whichever is
    /// smaller.
    TRIM_BYTES_MIN: u64 = "lsm.trim_bytes", 256 << 10, min 1;
    /// A close flushes the memtables if the next open would replay this many bytes, which takes about 2 ms.
    CLOSE_FLUSH_BYTES: u64 = "lsm.close_flush_bytes", 128 << 10, min 1;
    /// Fixed cost of a flush, in bytes. It accounts for syncing the table and MANIFEST, and for one more table to
    /// compact.
    FLUSH_COST_BYTES: u64 = "lsm.flush_cost", 1 << 20, min 1;
    /// An early flush must free at least this many times its cost in WAL space.
    FLUSH_GAIN_MIN: u64 = "lsm.flush_gain", 16, min 1;
    /// While more flushes are queued, limits the average number of trees that each one scans to find the WAL replay
    /// position.
    TREES_PER_FLUSH: u64 = "lsm.trees_per_flush", 256, min 1;
    /// Below this size, the cost of rewriting the MANIFEST is dominated by its syncs.
    MANIFEST_BYTES_CHEAP: u64 = "lsm.manifest_cheap_bytes", 16 << 10, min 1;

    // Memtables and range deletes

    /// The number of deletes that justifies a delete run. Inserting fewer takes a few milliseconds at most. Below the
    /// minimum, even the smallest batches would not form commit groups.
    RUN_DELETES_MIN: usize = "lsm.delete_run", 4096, min 3;
    /// Half of a memtable's slots are reserved for runs of at least this many deletes.
    LONG_RUN_DELETES: usize = "lsm.long_run_deletes", 32 << 10, min 1;
    /// Maximum number of delete runs in a memtable. The minimum leaves one slot for a short run.
    DELETE_RUNS_MAX: usize = "lsm.delete_runs", 8, min 2;
    /// How many consecutive entries covered by their own source to step over before trying a seek.
    COVERED_STEPS_MAX: usize = "lsm.covered_steps", 8, min 0;
    /// Maximum range tombstones per chunk, which bounds the wait for an index build. A memtable holds only a few full
    /// chunks.
    RANGE_CHUNK_LEN_MAX: usize = "lsm.range_chunk_len", 1 << 13, min 1;
    /// Maximum number of rewritten key ranges per range tombstone.
    REWRITTEN_INTERVALS_MAX: usize = "lsm.rewritten_intervals", 16, min 1;

    // Reads

    /// Number of versions to step over before seeking past the key instead.
    SKIPS_MAX: usize = "lsm.version_skips", 8, min 1;
    /// A cursor looks for a confirmed skip range each time it has passed this many consecutive dead keys.
    SKIP_LOOKUP_AFTER: u64 = "lsm.skip_lookup_after", 4, min 1;
    /// Minimum number of consecutive dead keys worth recording as a skip range.
    SKIP_RECORD_AFTER: usize = "lsm.skip_record_after", 32, min 1;
    /// Number of consecutive skip ranges at which a cursor merges them into one.
    SKIP_JOIN_AFTER: usize = "lsm.skip_join_after", 4, min 1;
    /// Splits allowed per recorded skip range. Once they are used up, a write keeps only the part before its key.
    SKIP_SPLITS_PER_RANGE: usize = "lsm.skip_splits", 16, min 0;
    /// Number of ties between heads after which a merging iterator recomputes the common prefix.
    MERGE_TIES_MAX: u32 = "lsm.merge_ties", 64, min 1;
    /// An index search stops prefetching at this many heads, or block ends, which span at most three cache lines.
    NEAR_HEADS: usize = "lsm.near_heads", 16, min 1;
    /// Initial read-ahead size of a table iterator.
    READAHEAD_BYTES_MIN: u64 = "lsm.readahead_bytes_min", 16 * 1024, min 1;
    /// The size up to which read-ahead doubles.
    READAHEAD_BYTES_MAX: u64 = "lsm.readahead_bytes_max", 256 * 1024, min 1;
    /// Maximum size of a coalesced read.
    COALESCED_BYTES_MAX: u64 = "lsm.coalesced_bytes", 256 * 1024, min 1;
    /// Maximum gap between two blocks in a coalesced read.
    COALESCED_GAP_BYTES_MAX: u64 = "lsm.coalesced_gap_bytes", 8 * 1024, min 0;
    /// Larger blob records gain little from sharing a read.
    BLOB_READAHEAD_RECORD_BYTES_MAX: u64 = "lsm.blob_readahead_record_bytes", 8 << 10, min 1;
    /// Maximum read-ahead size in a blob file.
    BLOB_READAHEAD_BYTES_MAX: u64 = "lsm.blob_readahead_bytes", 64 << 10, min 1;
    /// Up to this many table entries, counting the keys costs no more than sampling them.
    COUNTED_ENTRIES_MAX: u64 = "lsm.counted_entries", 1024, min 1;
    /// Threads charge filter probes to the read debt in batches of this size, so that gets rarely write to the shared
    /// counter.
    PROBES_PER_CHARGE: u64 = "lsm.probes_per_charge", 64, min 1;
    /// Minimum read debt that pays for a compaction, which accounts for its syncs.
    READ_PRICE_MIN: u64 = "lsm.read_price", 1 << 20, min 1;
    /// The age at which a version counts as long-lived, which lowers its price.
    LONG_LIVED: Duration = "lsm.long_lived_ms", 60_000, min 1;
    /// An obsolete table of this size leaves the block cache while it is still in use. Evicting it takes a pass over
    /// the whole cache.
    RETIRED_TABLE_BYTES_MIN: u64 = "lsm.retired_table_bytes", 1 << 20, min 1;

    // Tables and blob files

    /// How many bytes to buffer before writing to a table or blob file.
    WRITE_BUFFER_BYTES: usize = "lsm.write_buffer_bytes", 256 << 10, min 1;
    /// After this many consecutive incompressible blocks, compression is only tried occasionally.
    INCOMPRESSIBLE_BLOCKS_MAX: u64 = "lsm.incompressible_blocks", 8, min 1;
    /// Hashes per chunk of a filter builder. A single growing buffer would be copied repeatedly and fragment the heap.
    FILTER_CHUNK_HASHES: usize = "lsm.filter_chunk_hashes", 8 << 10, min 1;
    /// Memory for unpartitioned indexes. The production value comes from the memory budget.
    WHOLE_INDEX_BYTES: u64 = "lsm.whole_indexes", u64::MAX, min 1;
    /// Target partition size, chosen so that most stay below 4 KiB.
    PARTITION_BYTES: usize = "lsm.partition", 3840, min 1;
    /// Minimum blocks per partition. Without it, very long keys would make the top index as large as a full index.
    PARTITION_BLOCKS_MIN: usize = "lsm.partition_blocks", 4, min 1;
    /// Maximum number of expiry times that a table builder samples. A full sample is halved.
    EXPIRY_SAMPLES_MAX: usize = "lsm.expiry_samples", 1024, min 2;
    /// Chunks stay in the table until this many, in key order, have consecutive sequence numbers.
    CHUNK_RUN_MIN: u64 = "lsm.chunk_run", 4, min 1;

    // Flushes and compactions

    /// How many entries a flush, compaction or ingest processes between checks for shutdown.
    ENTRIES_BETWEEN_CHECKS: u64 = "lsm.entries_between_checks", 256, min 1;
    /// How often an output's overlap with the next level is checked. Searching that level for every entry would cost
    /// more than it saves.
    ENTRIES_BETWEEN_OVERLAP_CHECKS: u64 = "lsm.entries_between_overlap_checks", 64, min 1;
    /// An output table may overlap this many times the target table size in the next level.
    GRANDPARENT_OVERLAP_MAX: u64 = "lsm.grandparent_overlap", 10, min 1;
    /// Number of consecutive idle rounds (loop iterations) after which the flush thread has nothing left to free, and
    /// goes dormant.
    FLUSHER_IDLE_ROUNDS: u32 = "lsm.flusher_idle_rounds", 8, min 1;
    /// Deleting more than this takes long enough to stall the writers that wait for the next flush.
    SLOW_DELETE_BYTES: u64 = "lsm.slow_delete", 64 << 20, min 1;
    /// After this much idle time, level 0 is compacted to speed up reads. The minimum is the time after which the
    /// engine counts as idle at all.
    LONG_IDLE: Duration = "lsm.long_idle_ms", 60_000, min 1000;
    /// Compactions wait while readers pin more than this many bytes of obsolete files. The production value comes from
    /// the disk limit.
    PINNED_BYTES_MAX: u64 = "lsm.pinned_bytes", u64::MAX, min 0;
    /// How often the next compaction polls for readers to release the inputs of the previous one.
    PINNED_POLLS_MAX: u32 = "lsm.pinned_polls", 1000, min 1;
    /// This many overlapping L0 tables count as a bulk load if they outweigh the data below them.
    LOADED_TABLES_MIN: usize = "lsm.loaded_tables", 4, min 1;
    /// Minimum number of merge operands that justifies looking up their base's expiry. Shorter runs are cheaper to
    /// leave unmerged.
    EXPIRY_LOOKUP_OPERANDS_MIN: usize = "lsm.expiry_lookup_operands", 8, min 1;
    /// Approximate limit on the merge operand bytes that a compaction buffers in memory.
    MERGE_RUN_BYTES_MAX: usize = "lsm.merge_run", 64 << 20, min 1;
    /// How many bytes a job writes between calls to the rate limiter.
    RATE_LIMIT_CHUNK_BYTES: u64 = "lsm.rate_limit_chunk_bytes", 64 << 10, min 1;
    /// Maximum number of range-deleted key ranges to check per table. If there are more, each one is small.
    COVERED_RANGES_MAX: usize = "lsm.covered_ranges", 64, min 1;
    /// Maximum size of a slice's table in the last level. The production value comes from the table size and the disk
    /// limit.
    SLICE_BYTES: u64 = "lsm.slice_bytes", u64::MAX, min 2 << 10;
    /// A slice is *ripe* once rewriting it reads at most this many bytes per byte freed.
    SLICE_RIPE_COST_MAX: u64 = "lsm.slice_ripe_cost", 6, min 1;
    /// A deep slice is rewritten, instead of merged within level 0, if its size is less than this many times that of
    /// its upper tables.
    SLICE_DEEP_COST_MAX: u64 = "lsm.slice_deep_cost", 3, min 1;
    /// The number of tables in a merge within level 0 of a slice.
    SLICE_MERGE_WIDTH: usize = "lsm.slice_merge_width", 5, min 2;

    // Garbage and disk space

    /// A keyspace may always hold this much garbage.
    GARBAGE_BYTES_MIN: u64 = "lsm.garbage_bytes", disk_limit::GARBAGE_BYTES_MIN, min 1;
    /// For tables below this size, the estimate of shadowed bytes uses the average entry size instead of a read.
    UNREAD_TABLE_BYTES: u64 = "lsm.unread_table_bytes", 1 << 20, min 1;
    /// The estimate samples every key up to this count. After that, the stride is the number of keys seen divided by
    /// this count.
    LOOKUP_SAMPLES: u64 = "lsm.lookup_samples", 1024, min 1;
    /// Maximum number of range tombstones to measure per table.
    MEASURED_RANGES_MAX: usize = "lsm.measured_ranges", 4096, min 1;
    /// A range delete that spans at most this many table bytes is measured by reading its entries.
    SHORT_RANGE_BYTES: u64 = "lsm.short_range_bytes", 16 << 10, min 1;
    /// Maximum number of entries that are read for such a range.
    SHORT_RANGE_ENTRIES: usize = "lsm.short_range_entries", 1024, min 1;
    /// Minimum space that an early flush must free, unless the disk is full.
    FREED_BYTES_MIN: u64 = "lsm.space_worth", 1 << 20, min 1;
    /// From this size on, a memtable with range deletes is compared with the free space.
    RANGE_MEMTABLE_BYTES_MIN: u64 = "lsm.range_memtable_bytes", 1 << 20, min 1;
    /// Average number of entries examined per space check under write load. Larger memtables are skipped in some
    /// checks.
    SPACE_CHECK_ENTRIES: usize = "lsm.space_check_entries", 1 << 15, min 1;
    /// For every this many table lookups in a space check, one later check is skipped.
    SPACE_CHECK_READS: u64 = "lsm.space_check_reads", 64, min 1;
    /// On a full disk, a range delete only forces a memtable switch below this many immutable memtables, since reads
    /// search them all.
    FORCED_MEMTABLES_MAX: usize = "lsm.forced_memtables", 16, min 1;
    /// Below this data size there is nothing to reclaim, so free space is not measured.
    MEASURED_DATA_BYTES_MIN: u64 = "lsm.measured_data_bytes", 1 << 20, min 1;
    /// Disk space for the running compactions. In production, only the free space limits it.
    COMPACTION_BYTES_MAX: u64 = "lsm.compaction_room", 1 << 44, min 1;

    // Maintenance

    /// Bytes that the scrub reads between pauses.
    SCRUB_STEP_BYTES: u64 = "lsm.scrub_step_bytes", 64 << 10, min 1;
    /// How long the scrub reads files before it saves its progress.
    SCRUB_SLICE: Duration = "lsm.scrub_slice_ms", 5000, min 0;
    /// Memory for the unsorted entries of a bulk load. The production value is half the memtable size.
    SORT_BUFFER_BYTES: usize = "lsm.sort_buffer_bytes", u64::MAX, min 1;
    /// Number of sorted runs of similar size that a bulk load merges into one.
    SORT_FAN_IN: usize = "lsm.sort_fan_in", 16, min 2;
    /// Maximum number of keys that one transaction of a discard handles.
    DISCARDED_KEYS_MAX: usize = "lsm.discarded_keys", 256, min 1;
    /// Size of the write buffer for a backup's log.
    BACKUP_LOG_BUFFER_BYTES: usize = "lsm.backup_log_buffer_bytes", 1 << 20, min 1;
    /// Size of the buffer for copying files. A smaller one would work, but use up the steps of a run.
    COPY_BYTES: u64 = "lsm.copy_bytes", 1 << 20, min 512;
}
