//! The thresholds of Raft that the simulator lowers; see `aidb_env::knob::Knob`.

use std::time::Duration;

aidb_env::declare_knobs! {
    // Replication

    /// Maximum entry bytes per message, unless a single entry is larger.
    MESSAGE_BYTES_MAX: u64 = "raft.message_bytes", 1 << 20, min 1;
    /// Maximum number of unacknowledged append messages per follower.
    MESSAGES_IN_FLIGHT_MAX: usize = "raft.messages_in_flight", 64, min 1;
    /// Maximum bytes of committed entries that raft-rs returns at once, unless a single entry is larger.
    COMMITTED_BYTES_MAX: u64 = "raft.committed_bytes", 4 << 20, min 1;
    /// A follower that lacks more than this is far behind, even if everything has been sent.
    UNACKNOWLEDGED_BYTES_MAX: u64 = "raft.unacknowledged_bytes", 8 << 20, min 1;
    /// A probe keeps entries up to this size, which saves a round trip.
    PROBE_BYTES_MAX: usize = "raft.probe_bytes", 256, min 0;
    /// Approximate maximum size of a message batch.
    BATCH_BYTES: usize = "raft.batch_bytes", 1 << 20, min 1;
    /// Maximum size of the messages queued for a round. Further ones are dropped. The minimum holds the traffic of a
    /// round, because nothing bounds the progress of a node that always loses some.
    INBOX_BYTES_MAX: usize = "raft.inbox_bytes", 64 << 20, min 2 << 10;
    /// A worker is idle after this many ticks with nothing but heartbeats.
    IDLE_TICKS: u32 = "raft.idle_ticks", 10, min 1;
    /// Entries of this size may take longer to write than an election timeout.
    LARGE_BYTES: usize = "raft.large_bytes", 4 << 20, min 1;

    // Applying and truncating

    /// A worker stops accepting entries once this many committed bytes are held up by a write stall. The minimum
    /// exceeds what a healthy follower buffers until the next tick, or it would reject most appends.
    UNAPPLIED_BYTES_MAX: usize = "raft.unapplied_bytes", 64 << 20, min 2 << 10;
    /// Maximum number of committed entries that a follower buffers until the next tick. Applying a batch is as fast as
    /// applying one entry.
    BUFFERED_ENTRIES_MAX: usize = "raft.buffered_entries", 16, min 1;
    /// Maximum size of those entries.
    BUFFERED_BYTES_MAX: usize = "raft.buffered_bytes", 1 << 20, min 1;
    /// Maximum size of the entry cache. The last entry is cached until it is applied, whatever its size.
    RECENT_BYTES_MAX: usize = "raft.recent_bytes", if cfg!(test) { 256 } else { 64 << 20 }, min 1;
    /// A follower retains entries for its peers only while the log is below this size, so that a long outage does not
    /// use up disk space and memory on all surviving nodes at once.
    FOLLOWER_LOG_BYTES_MAX: u64 = "raft.follower_log_bytes", 128 << 20, min 1;
    /// While a follower installs a snapshot, the log may grow to this many times its limit, since the follower needs
    /// the entries after the snapshot.
    SNAPSHOT_RETENTION_FACTOR: u64 = "raft.snapshot_retention_factor", 8, min 1;

    // Snapshots

    /// Maximum number of snapshot messages queued for the background thread. Further ones are dropped. The minimum
    /// holds a chunk and the probes that queued up with it on a slow link.
    SNAPSHOT_MESSAGES_MAX: usize = "raft.snapshot_messages", 256, min 16;
    /// How long to wait before resending an unanswered offer, or probing for a chunk. More frequent probes would crowd
    /// a chunk out of the smallest queue.
    SNAPSHOT_RETRY_INTERVAL: Duration = "raft.snapshot_retry_ms", 1000, min 500;
    /// Inactivity timeout for a snapshot transfer. The minimum leaves time for two retries.
    SNAPSHOT_IDLE_TIMEOUT: Duration = "raft.snapshot_idle_ms", 30_000, min 3000;

    // Leadership transfers

    /// Maximum number of entries by which a transfer target may lag.
    LAG_ENTRIES_MAX: u64 = "raft.lag_entries", 1000, min 1;
    /// Initial number of ticks for which the preferred leader must be reachable before a transfer.
    TRANSFER_DELAY_TICKS_MIN: u32 = "raft.transfer_delay_ticks", 20, min 1;
    /// How many ticks a transfer waits for in-flight work to commit.
    DRAIN_TICKS_MAX: u32 = "raft.drain_ticks", 10, min 1;
    /// How many ticks a transfer waits for pins, if that wait is limited.
    PIN_WAIT_TICKS_MAX: u32 = "raft.pin_wait_ticks", 8, min 1;
}
