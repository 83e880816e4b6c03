//! The thresholds of the replicated stores that the simulator lowers; see `aidb_env::knob::Knob`.

aidb_env::declare_knobs! {
    /// Target entry size. A batch that would exceed it goes into a new entry.
    ENTRY_BYTES: usize = "cluster.entry_bytes", 16 << 20, min 1;
    /// Incoming entries of this size are charged to the engine's memory budget. Smaller ones fit into the Raft log's
    /// share.
    CHARGED_BYTES_MIN: usize = "cluster.charged_bytes", 1 << 20, min 1;
    /// Target size of the keys and values in a snapshot chunk. A larger value gets its own chunk.
    CHUNK_BYTES: usize = "cluster.part_bytes", 1 << 20, min 1;
    /// Number of chunks ingested as one table. Each ingest costs several syncs and waits for running compactions.
    CHUNKS_PER_INGEST: u64 = "cluster.parts_at_once", 8, min 1;
    /// Write batch size for copying a group.
    COPY_BYTES: usize = "cluster.copy_bytes", 1 << 20, min 1;
    /// Maximum number of groups that change concurrently.
    CONCURRENT_CHANGES_MAX: usize = "cluster.concurrent_changes", 8, min 1;
}
