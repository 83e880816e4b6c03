//! [`Statistics`]: one node's disk, queue and command metrics.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::replicated::supervisor::Shared;

/// One node's metrics; see [`Replicated::statistics`](crate::replicated::Replicated::statistics).
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Statistics {
    /// The number of pending calls on this handle.
    pub waiting_calls: u64,
    /// The memory used by pending calls; see
    /// [`Cluster::waiting_bytes_max`](crate::replicated::Cluster::waiting_bytes_max).
    pub waiting_bytes: u64,
    /// The number of active watches on this handle.
    pub watches: u64,
    /// The number of leases that this handle renews, including those of lock holders and waiters.
    pub leases: u64,
    /// The command that this node is running as leader, and its elapsed time.
    pub running_command: Option<(String, Duration)>,
    /// Commands that exceeded the [timeout](crate::replicated::Cluster::command_timeout) on this node and still occupy
    /// a thread each.
    pub stuck_commands: Vec<String>,
    /// The total size of the entries in the node's log.
    pub log_bytes: u64,
    /// Free disk space in bytes, if the operating system reports it.
    pub free_bytes: Option<u64>,
    /// Statistics for the underlying engine, such as its size on disk.
    pub engine: aidb_engine::lsm::Statistics,
}

impl Shared {
    pub(crate) fn statistics(&self) -> Statistics {
        let backlogs = [&self.writes.backlog, &self.reads.backlog];
        let handle_stats = Statistics {
            waiting_calls: backlogs.iter().map(|backlog| backlog.calls.load(Ordering::Relaxed)).sum(),
            waiting_bytes: backlogs.iter().map(|backlog| backlog.bytes.load(Ordering::Relaxed)).sum(),
            watches: self.feed.watches.load(Ordering::Relaxed),
            leases: self.keeper.count() as u64,
            free_bytes: self.env().disk().free_space(&self.dir).ok(),
            ..Statistics::default()
        };

        let Ok(node) = self.node() else { return handle_stats };
        Statistics {
            running_command: node.commands.running(),
            stuck_commands: node.commands.stuck(),
            log_bytes: node.membership.node.raft().log_bytes(),
            engine: node.membership.node.engine().statistics(),
            ..handle_stats
        }
    }
}
