//! The rows of the combination table. A row that sets a case field or a server setting has the same name.

use super::Row;

/// Returns the values of a switch that is on in one of `seeds` seeds.
pub(in crate::profile) const fn one_in(seeds: usize) -> &'static [u64] {
    const RAREST: &[u64] = &{
        let mut values = [0; 32];
        values[31] = 1;
        values
    };
    RAREST.split_at(RAREST.len() - seeds).1
}

/// Faults of every profile.
pub(in crate::profile) const FAULTS: &[Row] = &[
    ("crash", &[0, 1, 1, 1]),
    ("crash_power_percent", &[0, 50, 70, 100]),
    ("sync_fail", one_in(7)),
    ("write_fail", one_in(9)),
    ("no_space", one_in(9)),
    ("read_error", one_in(9)),
    ("read_short", one_in(4)),
    ("stall", one_in(4)),
    ("wall_drift_ppm", &[0, 1, 1]),
    ("spurious_wakeup", one_in(3)),
    ("behind", one_in(2)),
    ("latency_ns_max", &[0, 0, 50_000, 5_000_000]),
    ("buggify", one_in(2)),
    ("copy_on_write", one_in(3)),
    // Lowers the thresholds that the product reads through `hooks::limit`.
    ("low_limits", one_in(2)),
];

/// Faults that the `node` profile injects through operator steps instead.
pub(in crate::profile) const LIBRARY_FAULTS: &[Row] = &[
    ("bit_rot", one_in(14)),
    ("misdirected", one_in(18)),
    ("lost_write", one_in(18)),
    ("lost_file", one_in(18)),
    ("read_error_sticky_percent", &[0, 50, 100]),
    ("wall_step", one_in(4)),
];

/// Options of the `engine` and `txn` profiles.
pub(in crate::profile) const ENGINE_OPTIONS: &[Row] = &[
    ("memtable_bytes", &[4 << 10, 4 << 10, 6 << 10, 16 << 10]),
    ("immutable_memtables_max", &[1, 2, 2, 4]),
    ("block_bytes", &[64, 128, 256, 1024, 4096]),
    ("block_cache_bytes", &[0, 4 << 10, 1 << 20]),
    ("compression", &[0, 1, 2, 3, 4]),
    ("filter_bits_per_key", &[0, 4, 15]),
    ("l0_compaction_files", &[1, 2, 4]),
    ("level_bytes_base", &[4 << 10, 8 << 10, 64 << 10]),
    ("level_size_multiplier", &[2, 4, 10]),
    ("levels_max", &[2, 3, 3, 7]),
    ("table_bytes", &[4 << 10, 8 << 10, 32 << 10]),
    ("wal_segment_bytes", &[8 << 10, 8 << 10, 12 << 10, 64 << 10]),
    ("manifest_bytes_max", &[1 << 10, 4 << 10, 1 << 20]),
    ("background_threads", &[1, 1, 2]),
    ("wal_bytes_max", &[16 << 10, 1 << 30]),
    ("cold", &[0, 0, 1, 2]),
    ("background_bytes_per_second", &[0, 0, 0, 64 << 10, 1 << 20]),
    ("tiered", &[0, 0, 0, 1, 2]),
    ("encryption", &[0, 0, 1, 2, 3]),
    ("separated", &[0, 0, 32, 100, 300]),
    ("listener", &[0, 1]),
    ("memory_bytes", &[0, 4 << 20]),
    ("l0_stall_margin", &[1, 3, 20]),
    ("compact_wal", &[0, 1, 1, 1]),
    // Which durability levels the commits use.
    ("durability", &[0, 1, 2, 3, 4, 5]),
];

/// Features of the `engine` profile.
pub(in crate::profile) const ENGINE: &[Row] = &[
    // Neither, a second keyspace with small or large memtables, or a compaction filter.
    ("mirror_or_filter", &[0, 0, 0, 1, 1, 2, 2, 3]),
    ("keys", &[4, 12, 40, 40, 120, 300]),
    ("clients", &[1, 1, 2, 3, 4]),
    ("reopen_one_in", &[10, 40, 200, u64::MAX]),
    ("value_size", &[0, 1, 1, 2, 3]),
    ("huge_values", one_in(25)),
    ("chunks", one_in(4)),
    // How many writes repeat one change for adjacent keys, which fills tables and levels quickly.
    ("run_percent", &[0, 0, 10, 40]),
    ("async_clients", one_in(4)),
    ("dense", one_in(5)),
    ("prefix_filters", one_in(3)),
    ("splits_keys", one_in(3)),
    ("changes_options", one_in(4)),
    ("wal", &[0, 1, 1, 1, 1, 1, 1, 1]),
    ("partial_merge", &[0, 1, 1, 1]),
    ("idle_job", one_in(6)),
    // Raw keys, or a map with `Plain`, `Json` or `Postcard` values.
    ("typed_map", &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3]),
];

/// How the `engine` and `txn` profiles run transactions.
pub(in crate::profile) const TRANSACTIONS: &[Row] = &[
    ("acts_max", &[2, 3, 5, 9, 16]),
    ("tries_max", &[1, 3, 6]),
    ("commit_percent", &[70, 90, 100]),
    ("pessimistic_percent", &[0, 30, 50, 100, 100]),
    ("timeout_us", &[0, 200, 20_000, 1_000_000, 1_000_000]),
];

/// Features of the `txn` profile, which has few keys and many clients so that transactions conflict.
pub(in crate::profile) const TXN: &[Row] = &[
    ("mirror_or_filter", &[0, 0, 1, 2]),
    ("keys", &[6, 9, 16, 16, 30, 60]),
    ("clients", &[1, 2, 2, 3, 3, 4, 6]),
    ("reopen_one_in", &[15, 60, u64::MAX, u64::MAX]),
    ("value_size", &[0, 1, 2, 3]),
    ("dense", one_in(6)),
];

/// Options, features and archive faults of the `aof` profile.
pub(in crate::profile) const AOF: &[Row] = &[
    ("buffer_bytes", &[0, 500, 1 << 20]),
    ("unarchived_segments_max", &[0, 0, 1, 4]),
    ("spare_segments", &[0, 1, 2]),
    ("open_segments_max", &[1, 2, 64]),
    ("readers_max", &[2, 64, 64]),
    ("local_segments", &[0, 1, 3]),
    ("cache_bytes", &[0, 64 << 10, 1 << 20]),
    ("key", &[0, 0, 1]),
    ("segment_bytes", &[8 << 10, 8 << 10, 12 << 10, 32 << 10]),
    ("pending_bytes_max", &[4096, 16 << 10, 64 << 20]),
    ("background_us", &[5_000, 20_000, 1_000_000]),
    ("clients", &[1, 1, 2, 3, 4]),
    ("reopen_one_in", &[8, 25, 100, u64::MAX]),
    ("tamper_one_in", &[4, 12, u64::MAX, u64::MAX]),
    ("written_percent", &[0, 20, 100]),
    ("lookback_max", &[3, 20, 200]),
    ("flush_strategy", &[0, 1, 2, 3, 4]),
    ("archive", &[0, 1, 1]),
    ("preallocate", one_in(2)),
    ("retention", &[0, 0, 1, 2, 3]),
    ("compression_level", &[0, 1, 3]),
    ("followers", &[0, 0, 1, 2]),
    ("huge_records", one_in(12)),
    ("dense", one_in(5)),
    ("changes_options", one_in(3)),
    ("record_size", &[0, 1, 2, 3]),
    ("remote_latency_ns_max", &[0, 0, 100_000, 50_000_000]),
    ("remote_fail", one_in(4)),
    ("remote_lost", one_in(4)),
    ("remote_late", one_in(4)),
    ("remote_conflict", one_in(6)),
    ("remote_damaged", one_in(6)),
    ("remote_gone", one_in(24)),
    ("remote_rot", one_in(24)),
    ("remote_stall", one_in(9)),
];

/// Features and network faults of the `node` profile. `node/settings.rs` adds the other server settings.
pub(in crate::profile) const NODE: &[Row] = &[
    ("frame_lost", one_in(2)),
    ("frame_late", one_in(3)),
    ("cut", one_in(2)),
    ("slow", one_in(3)),
    ("pause", one_in(2)),
    ("clock", one_in(3)),
    ("targeted_faults", &[0, 4, 12]),
    ("short_writes", one_in(4)),
    ("host_names", one_in(5)),
    ("backups", one_in(6)),
    ("background_writer", one_in(24)),
    ("large_memtables", one_in(2)),
    // `everysec`, `no` or `always`.
    ("appendfsync", &[0, 0, 1, 2, 2]),
    // The first node's storage: in memory with an AOF, with both files or with snapshots, or on disk.
    ("persistence", &[0, 1, 2, 3, 3]),
    // 1 writes large values, and 2 also sets `maxmemory` or `maxdisk`.
    ("cache", &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 2, 2, 2]),
    ("compatible-with", one_in(10)),
    ("notify-keyspace-events", one_in(2)),
];
