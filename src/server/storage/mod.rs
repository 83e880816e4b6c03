//! Storage and persistence: the backend, snapshots, the append-only file and syncs.
//!
//! | module | job |
//! |---|---|
//! | `opening`, `backend`, `loading` | opens the engine; holds the databases; answers clients while data loads |
//! | `run`, `lock_wait`, `leadership` | executes request batches, waits for their locks and pins the leadership |
//! | `blocking`, `quick_scripts` | lets other sessions run during long work |
//! | `syncer`, `save`, `append_only` | syncs; snapshots; the append-only file |
//! | `budget`, `maxmemory`, `compact` | memory for data on disk; eviction from memory; `COMPACT` |
//! | `footprint`, `pressure` | estimates a request's memory; makes room for it |
//! | `resident`, `snapshots` | acts before the process is killed; ends snapshots that pin too much |
//! | `maxdisk`, `resync_room` | the size limit for data on disk, and its eviction; fits a full resync beside it |
//! | `name_index` | builds and removes the index of key names |
//! | `dataset` | what the data directory remembers, and the starts that contradict it |

use std::sync::Arc;

use crate::error::ReplyError;
use aidb_engine::base::Result;
use aidb_engine::base::memory_pool::MemoryPool;
use aidb_engine::lsm::DB;
use aidb_env::Mono;
use aidb_redis::command::db::Common;
use aidb_redis::command::store::Store;
use aidb_redis::persistence::rdb::SaveOptions;
use save::View;

mod append_only;
pub(crate) mod backend;
pub(crate) mod blocking;
pub(super) mod budget;
pub(crate) mod compact;
pub(crate) mod dataset;
pub(crate) mod encryption;
pub(crate) mod footprint;
pub(crate) mod leadership;
pub(crate) mod loading;
pub(crate) mod lock_wait;
pub(crate) mod maxdisk;
pub(crate) mod maxmemory;
pub(crate) mod name_index;
pub(crate) mod opening;
pub(crate) mod pressure;
pub(crate) mod quick_scripts;
pub(crate) mod resident;
pub(crate) mod resync_room;
pub(crate) mod run;
pub(crate) mod save;
pub(crate) mod snapshots;
pub(crate) mod syncer;

/// Takes a snapshot view and blocks until all its data is committed. The argument freezes the local data.
pub(crate) type TakeView = Box<dyn FnOnce(Box<dyn FnOnce() -> Result<View> + Send>) -> Result<View> + Send>;

/// Data replicated across a cluster.
pub(crate) trait Replicated: Send + Sync {
    /// Returns the underlying engine, for statistics.
    fn engine(&self) -> &DB;

    /// Returns the state that the databases of all groups share.
    fn common(&self) -> Arc<Common>;

    /// Returns each slot group's store.
    fn stores(&self) -> Vec<Arc<dyn Store>>;

    /// Returns the bytes of memory used by all Raft logs.
    fn log_memory_bytes(&self) -> u64;

    /// Returns the size of the uncommitted writes. Takes a lock in every group.
    fn uncommitted_bytes(&self) -> u64;

    /// Charges large entries from other leaders to the memory pool, and calls `on_charge` after each one.
    fn charge_entries_to(&self, pool: &Arc<MemoryPool>, on_charge: Arc<dyn Fn() + Send + Sync>);

    /// Returns when the oldest snapshot that this node is sending to a follower was taken.
    fn oldest_snapshot(&self) -> Option<Mono>;

    /// Makes the followers whose snapshots were taken by `time` start over with a new one.
    fn expire_snapshots(&self, time: Mono);

    /// Returns whether the peers that report more than `free_bytes` of free disk space form a majority without this
    /// node.
    fn peers_have_free(&self, free_bytes: u64) -> bool;

    /// Blocks until a majority has the writes of `group` and the disks accept more. The caller may hold key locks.
    ///
    /// # Errors
    /// This node no longer leads the group.
    fn await_replication(self: Arc<Self>, group: usize) -> Result<()>;

    /// Prepares a snapshot with these options. Call it before any data is frozen.
    ///
    /// # Errors
    /// This node cannot save the data.
    fn prepare_view(self: Arc<Self>, options: SaveOptions) -> Result<TakeView, ReplyError>;
}
