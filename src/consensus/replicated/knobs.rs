//! The thresholds of `Replicated` that the simulator lowers; see `aidb_env::knob::Knob`.

use std::time::Duration;

aidb_env::declare_knobs! {
    // Calls

    /// Maximum size of an attempt, unless its first call is larger.
    ATTEMPT_BYTES_MAX: usize = "replicated.attempt_bytes", 1 << 20, min 1;
    /// Initial timeout after which an attempt is sent again. It doubles on the first retries.
    RETRY_TIMEOUT: Duration = "replicated.retry_ms", 1000, min 20;
    /// A frame of this size is not sent again while a copy is probably in transit.
    LARGE_FRAME_BYTES: usize = "replicated.large_frame_bytes", 64 << 10, min 1;
    /// Maximum size of a response batch.
    ANSWER_BYTES: usize = "replicated.answer_bytes", 8 << 20, min 1;
    /// Maximum time spent on a response batch before other nodes get a turn.
    TIME_SLICE: Duration = "replicated.time_slice_ms", 50, min 0;
    /// A node receives progress notices after waiting this long.
    PROGRESS_NOTICE_THRESHOLD: Duration = "replicated.progress_notice_ms", 20, min 0;
    /// While the log still has space, deletes are only rewritten as ranges if the resulting batch is at most this
    /// large.
    REWRITTEN_BYTES_MAX: usize = "replicated.rewritten_bytes", 1 << 20, min 1;
    /// Write batch size for copying data to or from a backup.
    BACKUP_BATCH_BYTES: usize = "replicated.backup_batch_bytes", 1 << 20, min 1;

    // Expiry

    /// Target size of an expiry batch.
    EXPIRY_BATCH_BYTES: usize = "replicated.portion_bytes", 64 << 10, min 1;
    /// Maximum schedule entries scanned per expiry batch.
    EXPIRY_BATCH_ENTRIES: usize = "replicated.expiry_entries", 1024, min 1;
    /// Maximum tombstones (left by TTL refreshes) skipped per expiry batch. The next batch starts at the last one,
    /// so a limit of 1 would make no progress.
    EXPIRY_BATCH_TOMBSTONES: usize = "replicated.expiry_tombstones", 4096, min 2;
    /// Maximum tombstones skipped when looking for the next deadline.
    SEARCH_TOMBSTONES: usize = "replicated.search_tombstones", 64, min 1;
    /// No background expiry batch starts while this many bytes are uncommitted, because every call would wait for them
    /// too.
    UNCOMMITTED_BYTES_MAX: usize = "replicated.uncommitted_bytes", 2 * EXPIRY_BATCH_BYTES.spec.production, min 1;
    /// Target size of a batch that removes expired sessions.
    SESSION_SWEEP_BYTES: usize = "replicated.session_sweep_bytes", 64 << 10, min 1;

    // Leases

    /// Maximum leases per renewal message.
    MESSAGE_LEASES_MAX: usize = "replicated.message_leases", 4096, min 1;
    /// Maximum renewal messages in flight. The answers to older ones are ignored, so the minimum leaves room for one
    /// message per lease.
    RENEWALS_IN_FLIGHT_MAX: usize = "replicated.renewals_in_flight", 1024, min 8;
    /// Maximum number of renewal messages queued at the leader. On overflow the oldest is dropped, and its holder
    /// retries.
    RENEWALS_QUEUED_MAX: usize = "replicated.renewals_queued", 1024, min 1;
    /// Maximum number of locks whose holders the leader caches.
    HOLDERS_MAX: usize = "replicated.cached_holders", 4096, min 1;
    /// Maximum number of leases that one probe expires or stores silence for.
    PROBE_LEASES_MAX: usize = "replicated.probe_leases", 4096, min 1;
    /// A longer gap between confirmed probes means that the leader lost its quorum. Only this much of a gap counts as
    /// silence, so the minimum keeps abandoned leases from lasting many times their TTL.
    PROBE_GAP_MAX: Duration = "replicated.probe_gap_ms", 750, min 100;

    // Watches and caches

    /// Maximum size of a subscription's buffer.
    WATCH_BUFFER_BYTES: usize = "replicated.buffer_bytes", 64 << 10, min 1;
    /// Maximum size of the recent entry cache.
    RECENT_BYTES_MAX: usize = "replicated.recent_bytes", 4 << 20, min 1;
    /// Log read size for a lagging watch. At least one entry is always read.
    WATCH_READ_BYTES: u64 = "replicated.read_bytes", 256 << 10, min 1;
    /// A node of a cache's persistent map splits when it exceeds this many slots. The minimum leaves two in each half.
    CACHE_SLOTS_MAX: usize = "replicated.cache_slots", if cfg!(test) { 8 } else { 32 }, min 4;
}
