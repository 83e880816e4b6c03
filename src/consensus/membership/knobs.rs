//! The thresholds of nodes and their links that the simulator lowers; see `aidb_env::knob::Knob`.

use std::time::Duration;

aidb_env::declare_knobs! {
    /// Larger messages are sent in fragments. One of this size takes 10 ms at 100 Mbit/s.
    FRAGMENT_BYTES: usize = "cluster.fragment_bytes", 128 << 10, min 1 << 10;
    /// Maximum bytes queued for a peer, not counting the message that crosses the limit. The minimum holds the traffic
    /// of a Raft round, because nothing bounds the progress of a link that always loses some.
    OUTBOX_BYTES_MAX: usize = "cluster.outbox_bytes", 16 << 20, min 2 << 10;
    /// Maximum number of queued heartbeat batches. On overflow the oldest is dropped.
    URGENT_MAX: usize = "cluster.urgent_batches", 256, min 1;
    /// Maximum bytes of pub/sub messages sent before Raft messages get another turn.
    PUBLISHED_BATCH_BYTES: usize = "cluster.published_batch_bytes", 64 << 10, min 1;
    /// The interval at which a node renews its incarnation ID; see `bus::incarnations`. The minimum is the interval of
    /// the keepalives that announce it.
    RENEWAL_INTERVAL: Duration = "cluster_renewal_ms", 30_000, min 500;
    /// Runtime threads per Raft worker.
    THREADS_PER_WORKER: usize = "cluster.threads_per_worker", 4, min 1;
    /// Write batch size for copying data during a recovery.
    RECOVERY_BATCH_BYTES: usize = "cluster.recovery_batch_bytes", 1 << 20, min 1;
}
