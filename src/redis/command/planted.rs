//! The planted bugs of the data commands, which the simulator uses to test its own checkers.

/// Planted bugs in this layer that the simulator must detect, with their effects. Others are covered by
/// `tests/planted.rs` and saved cases.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_count_outside_stripe", "a batch writes key counts to a stripe that it has not locked"),
    ("cmd_due_fields_forgotten", "maintenance that leaves some expired fields of a hash does not come back for them"),
    ("cmd_elements_outlive_batch", "in-place element updates are not rolled back when their batch fails"),
    ("cmd_elements_written_first", "elements are in the store before the rest of their batch"),
    ("cmd_eviction_unlogged", "evictions are neither logged nor replicated"),
    ("cmd_flush_keeps_range", "a flushed database's data is not deleted"),
    ("cmd_id_before_mark", "ids are allocated before their upper bound is stored"),
    ("cmd_leaver_served", "an unblocked client can still be served until it is dequeued"),
    ("cmd_listing_unlocked", "a script or transaction lists keys without their locks"),
    ("cmd_lock_jumps_queue", "a session requeues after its locks are granted"),
    ("cmd_refusal_untold", "success replies are sent although the commit failed"),
    ("cmd_refused_record_cached", "the cache keeps the records of a write that the engine has refused"),
    ("cmd_removed_record_cached", "the cache keeps a record that was deleted"),
    ("cmd_reply_before_sync", "a write is reported durable before it is synced"),
    ("cmd_served_wake_nobody", "a served client's writes do not wake other blocked clients"),
    ("cmd_snapshot_beside_batch", "a snapshot in memory has elements of a batch that has not committed"),
    ("cmd_snapshot_half_batch", "a snapshot in memory takes its shards one by one"),
    ("cmd_waiter_jumps_queue", "a newly blocked client jumps the queue"),
    ("cmd_waiter_lost", "a blocked client joins only the queue of its first key"),
    ("cmd_watch_after_unlock", "watches are triggered after the key locks are released"),
    ("cmd_watch_ignores_expiry", "EXEC runs although a watched key has expired"),
];

/// Like [`PLANTED_BUGS`], for command handlers. Handlers are compiled once for all environments, so these bugs exist
/// only in builds with debug assertions.
pub const HANDLER_PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_due_field_shown", "an expired field stays visible until it is lazily removed"),
    ("cmd_epoch_reused", "a flushed database reuses another database's epoch"),
    ("cmd_expired_written_to", "a write treats an expired key as live"),
    ("cmd_expiry_unlogged", "key expiry is not written to the command log"),
    ("cmd_fence_count_lost", "a sorted set page split undercounts by one entry"),
    ("cmd_first_expiry_logged", "SET with two expiry times is logged with the first one"),
    ("cmd_getex_relative", "GETEX is logged with its relative time"),
    ("cmd_json_edit_drops_expiry", "an edit of a JSON document drops the expiry of its key"),
    ("cmd_list_end_stale", "a cached list end keeps a replaced element"),
    ("cmd_open_page_stale", "a sorted set's cached end page misses new entries"),
    ("cmd_page_copied_short", "a fragmented sorted set page is copied without its first entry"),
    ("cmd_patches_skip_gate", "collection patches are written without a format marker"),
    ("cmd_result_before_expiry", "a stored result is logged before the expiry of the key that it replaces"),
    ("cmd_sample_stale", "random sampling returns a cached member that was removed from the set"),
    ("cmd_stretch_miscounted", "an element pushed into an unevenly spaced list segment is not counted"),
    ("cmd_zadd_lacks_replicas", "ZADD fails with NOREPLICAS although no replica is required"),
    ("cmd_zadd_rejected", "every ZADD fails with a syntax error"),
    ("cmd_json_split_page_misplaced", "the second half of a split JSON page moves to the end of the document"),
    ("cmd_bloom_never_grows", "a full Bloom filter keeps adding to its last layer"),
    ("cmd_json_trim_excludes_stop", "JSON.ARRTRIM also removes the element at its stop index"),
    ("cmd_xdelex_ignores_unread", "XDELEX ACKED deletes an entry that a group has not read"),
];

/// Like [`HANDLER_PLANTED_BUGS`], for commands that write in steps. Simulator scenarios detect them.
pub const STEP_PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_step_in_live_set", "a large removal writes its steps to the sorted set that readers see"),
    ("cmd_step_marker_kept", "the commit keeps the marker of its steps, so maintenance deletes the result"),
    ("cmd_step_unmarked", "steps are written without a marker, so a crash leaks them"),
];

/// Planted bugs in replica databases, with their effects. Simulator scenarios detect them.
pub const FOLLOW_PLANTED_BUGS: &[(&str, &str)] = &[
    ("repl_maintains", "maintenance removes expired keys before the master does"),
    ("repl_place_apart", "the replication position is not written atomically with the data"),
    ("repl_place_in_multi", "a batch ends within a transaction of the master"),
    ("repl_read_expires", "a read removes an expired key before the master does"),
];
