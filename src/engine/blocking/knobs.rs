//! The thresholds of the `async` APIs that the simulator lowers; see `aidb_env::knob::Knob`.

aidb_env::declare_knobs! {
    /// Maximum number of parallel calls per database, which is enough to fill the queue of an SSD.
    THREADS_MAX: usize = "async.threads", 32, min 1;
    /// Limit on the queued bytes of `OnCancel::RunIfRoom` jobs whose futures were dropped. All other queued bytes
    /// belong to a task that is waiting for them.
    CANCELLED_BYTES_MAX: usize = "async.cancelled_bytes", 16 << 20, min 0;
    /// A worker stops adding jobs to a group at this size.
    GROUP_BYTES_MAX: usize = "async.group_bytes", 8 << 20, min 1;
    /// Number of cached reads after which a task yields. A busy tokio thread looks at its timers and sockets after
    /// every 61 polls, so this delays them by about 4,000 cached reads, or a millisecond.
    READS_PER_YIELD: usize = "async.reads_per_yield", 64, min 1;
    /// Size of an async scan's first chunk.
    CHUNK_BYTES_MIN: usize = "async.first_chunk_bytes", 16 << 10, min 1;
    /// The size up to which the chunks grow.
    CHUNK_BYTES_MAX: u64 = "async.chunk_bytes", 1 << 20, min 1;
}
