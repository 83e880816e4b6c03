//! The master-replica workload as plain, shrinkable data.

use crate::profile::steps::{self, Ending, Work};
use serde::{Deserialize, Serialize};

/// The number of nodes. Node IDs start at 1.
pub const NODES: u8 = 3;
/// The number of databases.
pub const DATABASES: usize = 2;
/// A backlog size large enough to hold a run's entire replication stream.
pub const LARGE_BYTES: u64 = 1 << 20;

/// A client operation: a delay followed by an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The delay before the action.
    pub pause_ms: u32,
    /// The target node, or `None` for the master.
    pub node: Option<u8>,
    /// The action.
    pub action: Action,
}

/// The actions of clients and operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Executes requests with space-separated arguments as one batch.
    Batch {
        /// The database.
        db: u8,
        /// The requests.
        requests: Vec<String>,
        /// Whether to wrap the requests in `MULTI` and `EXEC`.
        is_transaction: bool,
    },
    /// Loads a version of a function library.
    Library(u32),
    /// Publishes a message.
    Publish,
    /// Syncs the data.
    Sync,
    /// Rewrites the append-only file.
    Rewrite,
    /// Breaks the link to the node's master.
    Break,
    /// Kills the node.
    Crash(End),
    /// Gives all nodes new roles.
    Arrange(Roles),
}

/// The replication topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roles {
    /// Node IDs, with the master first.
    pub order: [u8; NODES as usize],
    /// Whether the last node replicates from the second instead of from the master.
    pub is_chain: bool,
}

/// How a process is killed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether its machine loses power.
    pub power_loss: bool,
}

impl Ending for End {
    fn close(self) -> bool {
        false
    }

    fn power_loss(self) -> bool {
        self.power_loss
    }
}

/// A node's storage backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// The disk engine.
    Engine,
    /// Memory, with an append-only file.
    Log {
        /// Whether the AOF base file uses the RDB format.
        snapshot: bool,
    },
}

/// A node's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The storage backend.
    pub storage: Storage,
    /// The in-memory backlog size.
    pub backlog_bytes: u64,
    /// The on-disk backlog size, or 0 to disable it.
    pub backlog_disk_bytes: u64,
    /// How far a replica may lag behind; 0 for no limit.
    pub lag_bytes_max: u64,
    /// Whether to sync every write (`appendfsync always`).
    pub syncs_always: bool,
}

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// The complete workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The settings of each node.
    pub nodes: [Settings; NODES as usize],
    /// The initial topology.
    pub roles: Roles,
    /// The size of a memtable in bytes.
    pub memtable_bytes: usize,
    /// Maximum bytes delivered at once on a connection.
    pub frame_bytes_max: u32,
    /// Has no effect: the scheduler decides when a master reads its backlog for a replica.
    pub feed_pause_ms_max: u32,
    /// The longest time that a crashed node stays down.
    pub away_ms_max: u32,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let change = |change: fn(&mut Op)| self.with_op(at, change);
        let shorter = |op: &mut Op| {
            if let Action::Batch { requests, is_transaction: false, .. } = &mut op.action {
                requests.truncate(1);
            }
        };
        vec![change(shorter), change(|op| op.pause_ms = 0), change(|op| op.pause_ms /= 2)]
    }

    fn plainer(&self) -> Vec<Workload> {
        let each = |change: fn(&mut Settings)| {
            self.with(|workload| {
                for node in &mut workload.nodes {
                    change(node);
                }
            })
        };

        vec![
            each(|node| node.storage = Storage::Engine),
            each(|node| node.backlog_disk_bytes = 0),
            each(|node| (node.backlog_bytes, node.lag_bytes_max) = (LARGE_BYTES, 0)),
            each(|node| node.syncs_always = false),
            self.with(|workload| workload.memtable_bytes = 1 << 20),
            self.with(|workload| workload.frame_bytes_max = u32::MAX),
            self.with(|workload| workload.feed_pause_ms_max = 0),
            self.with(|workload| workload.away_ms_max = 0),
        ]
    }

    fn subject(&self) -> String {
        format!("a master and {} replicas", NODES - 1)
    }
}
