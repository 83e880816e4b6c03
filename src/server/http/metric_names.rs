//! The metric of each field of `INFO`. Those with the prefix `redis_` have the names that redis_exporter gives them.

/// Gauges with the name of their field.
#[rustfmt::skip]
pub(super) const GAUGES: &[&str] = &[
    "uptime_in_seconds", "process_id", "connected_clients", "blocked_clients", "tracking_clients", "pubsub_clients",
    "watching_clients", "clients_in_timeout_table", "total_watched_keys", "total_blocking_keys", "total_blocking_keys_on_nokey",
    "allocator_frag_ratio", "allocator_frag_bytes", "allocator_rss_ratio", "allocator_rss_bytes", "number_of_cached_scripts",
    "number_of_functions", "number_of_libraries", "mem_fragmentation_ratio", "mem_fragmentation_bytes", "mem_clients_slaves",
    "mem_clients_normal", "rdb_changes_since_last_save", "rdb_bgsave_in_progress", "rdb_last_bgsave_status", "aof_enabled",
    "aof_rewrite_in_progress", "aof_rewrite_scheduled", "aof_delayed_fsync", "aof_last_bgrewrite_status", "aof_last_write_status",
    "pubsub_channels", "pubsub_patterns", "pubsubshard_channels", "tracking_total_keys", "tracking_total_items",
    "tracking_total_prefixes", "connected_slaves", "repl_backlog_first_byte_offset", "master_repl_offset", "second_repl_offset",
    "slave_priority", "cluster_enabled", "cluster_state", "cluster_slots_assigned", "cluster_slots_ok", "cluster_slots_pfail",
    "cluster_slots_fail", "cluster_known_nodes", "cluster_size", "cluster_current_epoch", "cluster_my_epoch",
    "cluster_connections", "cluster_stats_bytes_sent", "cluster_stats_bytes_received",
];

/// Gauges with another name: the field, and the metric.
pub(super) const RENAMED_GAUGES: &[(&str, &str)] = &[
    ("maxclients", "max_clients"),
    ("maxclients", "config_maxclients"),
    ("maxmemory", "memory_max_bytes"),
    ("maxmemory", "config_maxmemory"),
    ("total_system_memory", "total_system_memory_bytes"),
    ("client_recent_max_output_buffer", "client_recent_max_output_buffer_bytes"),
    ("client_recent_max_input_buffer", "client_recent_max_input_buffer_bytes"),
    ("allocator_active", "allocator_active_bytes"),
    ("allocator_allocated", "allocator_allocated_bytes"),
    ("allocator_resident", "allocator_resident_bytes"),
    ("used_memory", "memory_used_bytes"),
    ("used_memory_rss", "memory_used_rss_bytes"),
    ("used_memory_peak", "memory_used_peak_bytes"),
    ("used_memory_lua", "memory_used_lua_bytes"),
    ("used_memory_overhead", "memory_used_overhead_bytes"),
    ("used_memory_startup", "memory_used_startup_bytes"),
    ("used_memory_dataset", "memory_used_dataset_bytes"),
    ("used_memory_scripts", "memory_used_scripts_bytes"),
    ("used_memory_functions", "memory_used_functions_bytes"),
    ("loading", "loading_dump_file"),
    ("latest_fork_usec", "latest_fork_seconds"),
    ("rdb_last_save_time", "rdb_last_save_timestamp_seconds"),
    ("rdb_last_bgsave_time_sec", "rdb_last_bgsave_duration_sec"),
    ("rdb_current_bgsave_time_sec", "rdb_current_bgsave_duration_sec"),
    ("rdb_last_load_keys_expired", "rdb_last_load_expired_keys"),
    ("rdb_last_load_keys_loaded", "rdb_last_load_loaded_keys"),
    ("aof_last_rewrite_time_sec", "aof_last_rewrite_duration_sec"),
    ("aof_current_rewrite_time_sec", "aof_current_rewrite_duration_sec"),
    ("aof_current_size", "aof_current_size_bytes"),
    ("aof_base_size", "aof_base_size_bytes"),
    ("repl_backlog_size", "replication_backlog_bytes"),
    ("repl_backlog_active", "repl_backlog_is_active"),
    ("repl_backlog_histlen", "repl_backlog_history_bytes"),
    ("sync_full", "replica_resyncs_full"),
    ("sync_partial_ok", "replica_partial_resync_accepted"),
    ("sync_partial_err", "replica_partial_resync_denied"),
];

/// Counters with the name of their field and `_total`.
#[rustfmt::skip]
pub(super) const COUNTERS: &[&str] = &[
    "rejected_connections", "expired_subkeys", "expired_keys", "evicted_keys", "evicted_clients", "keyspace_hits", "keyspace_misses",
    "rdb_saves", "client_query_buffer_limit_disconnections", "client_output_buffer_limit_disconnections", "acl_access_denied_auth",
    "acl_access_denied_cmd", "acl_access_denied_key", "acl_access_denied_channel",
];

/// Counters with another name.
pub(super) const RENAMED_COUNTERS: &[(&str, &str)] = &[
    ("total_connections_received", "connections_received_total"),
    ("total_commands_processed", "commands_processed_total"),
    ("total_net_input_bytes", "net_input_bytes_total"),
    ("total_net_output_bytes", "net_output_bytes_total"),
    ("expire_cycle_cpu_milliseconds", "expire_cycle_cpu_time_ms_total"),
    ("used_cpu_sys", "cpu_sys_seconds_total"),
    ("used_cpu_user", "cpu_user_seconds_total"),
    ("used_cpu_sys_children", "cpu_sys_children_seconds_total"),
    ("used_cpu_user_children", "cpu_user_children_seconds_total"),
    ("cluster_stats_messages_sent", "cluster_messages_sent_total"),
    ("cluster_stats_messages_received", "cluster_messages_received_total"),
    ("unexpected_error_replies", "unexpected_error_replies"),
    ("total_error_replies", "total_error_replies"),
    ("total_reads_processed", "total_reads_processed"),
    ("total_writes_processed", "total_writes_processed"),
];

/// The counters among the fields with the prefix `aidb_`. Other numbers there are gauges.
#[rustfmt::skip]
pub(super) const OWN_COUNTERS: &[&str] = &[
    "batches", "write_failures", "syncs", "sync_failures", "disk_syncs", "disk_sync_seconds", "disk_write_stalls",
    "disk_write_stall_seconds", "disk_background_errors", "backup_attempts", "backup_failures", "cluster_elections",
];

/// The fields with that prefix whose text might look like a number.
pub(super) const OWN_TEXTS: &[&str] = &["data_dir"];
