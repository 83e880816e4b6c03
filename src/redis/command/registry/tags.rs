//! Tags: the properties of a command that clients never see.
//!
//! Code that treats some commands specially tests a tag instead of their names, so that a command's table row says
//! everything about it. `tests/tidy.rs` enforces this. A subcommand inherits its container's tags.

use super::{Command, Spec};

/// A command's tag bits.
pub type Tags = u32;

/// Holds every element that it iterates over, so that they count toward the per-command limit.
pub const COLLECTS: Tags = 1;
/// Is a read that stores its result in the value, and therefore needs an exclusive lock.
pub const CACHES_RESULT: Tags = 1 << 1;
/// Builds a temporary encoding of its value, whose memory the replication backlog can reuse.
pub const REENCODES: Tags = 1 << 2;
/// Empties every database, which may require a new snapshot.
pub const FLUSHES_ALL: Tags = 1 << 3;
/// Uses two databases, whereas a sharded cluster has only one.
pub const CROSS_DATABASE: Tags = 1 << 4;
/// Executes the queued transaction.
pub const RUNS_QUEUE: Tags = 1 << 5;
/// Runs immediately inside `MULTI`.
pub const UNQUEUED: Tags = 1 << 6;
/// Is a session command that may run twice when its transaction starts over.
pub const RESTARTABLE: Tags = 1 << 7;
/// Sends a message to a channel.
pub const PUBLISHES: Tags = 1 << 8;
/// Sends its message to a shard channel.
pub const TO_SHARD: Tags = 1 << 9;
/// Starts or ends subscriptions.
pub const SUBSCRIPTION: Tags = 1 << 10;
/// Is allowed on a subscribed RESP2 connection, like the [`SUBSCRIPTION`] commands.
pub const WHILE_SUBSCRIBED: Tags = 1 << 11;
/// Does not use up a preceding `CLIENT CACHING`.
pub const KEEPS_CACHING: Tags = 1 << 12;
/// Returns the time, which must not advance during a script.
pub const READS_CLOCK: Tags = 1 << 13;
/// Is refused while the data loads, although it reports the `loading` flag as in Redis.
pub const NEEDS_DATA: Tags = 1 << 14;
/// Runs on a cluster node whose users and functions may be stale.
pub const NO_LEASE: Tags = 1 << 15;
/// Overrides its container's [`NO_LEASE`].
pub const NEEDS_LEASE: Tags = 1 << 16;
/// Waits for a lease, but falls back to the last known users on timeout.
pub const LOGIN: Tags = 1 << 17;
/// Shuts the server down, which a local operator may do without a lease.
pub const STOPS_SERVER: Tags = 1 << 18;
/// Is accepted by a server that waits to join a cluster.
pub const WHILE_IDLE: Tags = 1 << 19;
/// Like [`WHILE_IDLE`], but only until the server becomes a node and adopts the cluster's libraries.
pub const BEFORE_JOIN: Tags = 1 << 20;
/// Is administrative, but harmless to repeat after a failover.
pub const REPEATABLE: Tags = 1 << 21;
/// Must not be repeated after a failover, although it is neither administrative nor a write.
pub const UNREPEATABLE: Tags = 1 << 22;
/// Replaces a failed append-only file, so a replica that is stale because of that failure must accept it.
pub const REPAIRS_LOG: Tags = 1 << 23;

/// Adds `tags` to a table row.
pub const fn tagged<F: Copy>(tags: Tags, mut command: Command<F>) -> Command<F> {
    command.spec.tags |= tags;
    command
}

impl Spec {
    /// Returns whether the command has any of the bits in `tag`.
    #[inline]
    pub fn has_tag(&self, tag: Tags) -> bool {
        self.tags & tag != 0
    }
}
