//! [`Replicated`], a durable map across several processes. The module `aidb::replicated` documents its outcomes.

// Nodes use the server's links, identities and membership code, including in simulation, so there is only one transport
// and simulated tests cover the production code. A `get` runs on the leader, so it need not wait for a follower to
// learn of a commit.
//
// A write travels through `api/`, `client/`, `leader/` and `storage/` into the Raft log, and reaches `watch/` on every
// node once it is applied.
//
// | part | content |
// |---|---|
// | this file | `Replicated`, the blocking API |
// | `api/` | the async API, views, scans, transactions, status and statistics |
// | `client/` | queues calls and sends them to the leader, with retries and backpressure |
// | `leader/` | executes calls exactly once, runs user commands, and keeps cluster time |
// | `storage/` | per-key deadlines and revisions, and the write batches that maintain them |
// | `watch/` | delivers applied writes to watches and caches |
// | `typed/` | typed maps, commands, queries and mirrors |
// | `leases/` | leases, locks and elections |
// | `sync/` | futures and notifications for both threads and async tasks |
// | `config` | `Cluster`, the node's configuration |
// | `node`, `supervisor` | an open node, and the task that reopens it after a failure |
// | `backup` | backup and restore |
// | `format` | wire and storage formats |

mod api;
mod backup;
mod client;
mod config;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod format;
pub(crate) mod knobs;
mod leader;
mod leases;
mod node;
mod planted;
mod storage;
mod supervisor;
mod sync;
pub mod typed;
mod watch;

pub use api::async_map::AsyncReplicated;
pub use api::command_data::Data;
pub use api::revision::Revision;
pub use api::scan::Scan;
pub use api::statistics::Statistics;
pub use api::status::{NodeStatus, Status, StatusChanges};
pub use api::txn::{Condition, Txn, TxnOutcome};
pub use api::view::View;
pub use backup::load_stopped;
pub use backup::rescue;
pub use config::{Cluster, KnownNodes};
pub use leases::handle::{Lease, LeaseId};
pub use leases::lock::{Elected, Election, Lock};
pub use planted::PLANTED_BUGS;
pub use storage::versions::Versioned;
pub use sync::promise::Call;
pub use sync::wait::Wait;
pub use typed::async_map::AsyncMap;
pub use typed::blocking::{Blocking, Map};
pub use typed::command::{CommandDef, Reply};
pub use typed::iter::MapIter;
pub use typed::mirror::{Mirror, MirrorBuilder};
pub use typed::query::QueryDef;
pub use typed::view::{MapSource, MapView};
pub use typed::watch::{MapChange, MapEvent, MapWatch};
pub use watch::cache::{Cache, Cached};
pub use watch::stream::{Change, ChangeKind, Watch};

#[doc(inline)]
pub use aidb_engine::base::health::{HealthState, NodeHealth};

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::membership::node_dir::NodeFile;
use crate::runtime::Runtime;
use aidb_engine::base::panics::while_dropping;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Options, Value, WriteBatch};
use aidb_env::{Env, JoinHandle, threads};
use node::{check_presence, node_dir, node_options};
use supervisor::{Shared, supervise};

/// The local node of a [replicated map](self). Threads can share it by reference.
///
/// # Errors of all calls
/// - [`Unknown`](aidb_engine::ErrorKind::Unknown): a write got no reply within the [timeout](Cluster::timeout) and may still
///   take effect.
/// - [`TimedOut`](aidb_engine::ErrorKind::TimedOut): no leader was reached in time, and nothing changed. The message lists
///   the unreachable nodes.
/// - [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument): a key has more than 65,000 bytes, or a call more than 100
///   MiB.
/// - [`NoSpace`](aidb_engine::ErrorKind::NoSpace): the leader's disk is full and it is transferring leadership, or no
///   majority has space for the write.
/// - Any error that stopped the node, such as a stale data directory. The message gives the remedy.
/// - [`Io`](aidb_engine::ErrorKind::Io): every replica is corrupt.
/// - [`Corruption`](aidb_engine::ErrorKind::Corruption): a view read hit local corruption.
///
/// After a disk read, write or sync fails, the node tries to reopen its directory once a second. Calls wait for this
/// until they time out.
///
/// # Full disks
/// A full disk accepts at most 32 KiB of point deletes in total, so delete a range instead. Deletes reclaim space only
/// after the memtables have been flushed, which can need up to three times `Options::memtable_bytes` of free space. If
/// deleting old keys does not help, either free that much space or delete recently written keys too, which makes the
/// flush smaller. If the disk is smaller than two log segments, new writes can keep it full, so you may need to repeat
/// a delete.
pub struct Replicated {
    calls: AsyncReplicated,
    /// The network thread and its result.
    running: Option<(JoinHandle, Call<()>)>,
}

impl Replicated {
    /// Opens the node in `dir`, or creates it there. It returns without waiting for the other nodes, unless it has to
    /// join them.
    ///
    /// The node uses the Raft log instead of a WAL, so `options.wal` and `options.durability` have no effect.
    /// `options.encryption` covers both log and data. A `compaction_filter` is rejected.
    ///
    /// # Errors
    /// Fails if a setting is invalid, the port or directory is in use, the directory is corrupt or holds other data, or
    /// the cluster does not admit the node within 30 seconds.
    pub fn open(dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<Replicated> {
        Replicated::open_in(Env::current(), dir, cluster, options)
    }

    /// Bootstraps a single-node cluster in `dir`, at the local address in `cluster`. Call it once, when you set up the
    /// cluster.
    ///
    /// Afterwards, open every node, including this one, with [`Cluster::join`], so that a node that loses its disk can
    /// never bootstrap a second cluster.
    ///
    /// # Errors
    /// Fails if `dir` already contains a cluster node, or for the same reasons as [`open`](Self::open).
    pub fn bootstrap(dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<()> {
        let node = node_dir(dir.as_ref());
        if node.has(NodeFile::Addresses) || node.has(NodeFile::Member) {
            return Err(Error::invalid_argument(format_args!(
                "{node} belongs to a cluster already: use Replicated::open"
            )));
        }

        let db = Replicated::open(dir, cluster.alone(), options)?;
        db.snapshot()?;
        // The node stores its addresses in the step in which it starts serving, and closing waits for that step.
        db.close()?;

        if !node.has(NodeFile::Addresses) {
            let message = format!("cannot write to {node}: free some disk space and retry");
            return Err(Error::new(aidb_engine::ErrorKind::Io, message));
        }
        Ok(())
    }
}

impl Replicated {
    /// Like [`open`](Replicated::open), but runs in `env`, such as a simulated node.
    ///
    /// # Errors
    /// Same as [`open`](Replicated::open).
    pub fn open_in(env: Env, dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<Replicated> {
        let user_options = options.clone();
        let shared = Arc::new(Shared::new(dir.as_ref(), cluster, node_options(options)?));
        let (opened, opening) = Call::new();
        let (ended, ending) = Call::new();
        let thread_shared = shared.clone();
        let path = shared.dir.clone();

        let run = move || {
            // Check here because, in a simulation, only this thread is guaranteed to see the node's disk.
            if let Err(error) = check_presence(&path, &user_options) {
                return ended.keep(Err(error));
            }
            let outcome = Runtime::run(1, supervise(thread_shared, opened));
            ended.keep(outcome.unwrap_or_else(|error| Err(Error::io("start the threads for", &path, error))));
        };
        let thread =
            env.spawn("aidb-node", run).map_err(|error| Error::io("start a thread for", dir.as_ref(), error))?;

        let running = Some((thread, ending));
        let db = Replicated { calls: AsyncReplicated { shared, time: None, waiting_bytes_max: u64::MAX }, running };
        match opening.wait() {
            Ok(()) => Ok(db),
            Err(error) => Err(db.close().err().unwrap_or(error)),
        }
    }

    /// Like [`open`](Self::open), without blocking the calling task.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub async fn open_async(dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<Replicated> {
        Replicated::open_async_in(Env::current(), dir, cluster, options).await
    }

    /// Like [`open_in`](Self::open_in), but does not block the calling task.
    ///
    /// If the future is dropped, the node finishes opening in the background and then closes.
    ///
    /// # Errors
    /// Same as [`open`](Replicated::open).
    pub async fn open_async_in(
        env: Env,
        dir: impl AsRef<Path>,
        cluster: Cluster,
        options: Options,
    ) -> Result<Replicated> {
        let path = dir.as_ref().to_owned();
        let job_env = env.clone();
        offload(env, dir.as_ref(), move || Replicated::open_in(job_env, path, cluster, options)).await
    }

    /// Returns the value of a key. It sees every write that was acknowledged before the call, at any node.
    ///
    /// # Errors
    /// Any of the [common errors](Self#errors-of-all-calls).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.calls.get(key).wait()
    }

    /// Sets a key's value. The write is durable on a majority when this returns.
    ///
    /// # Errors
    /// Any of the [common errors](Self#errors-of-all-calls).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.calls.put(key, value).wait()
    }

    /// Sets a key's value to expire after `ttl`, measured in [cluster time](Data::now). Any later write to the key
    /// replaces the deadline.
    ///
    /// On expiry the leader deletes the key, and watches see [`ChangeKind::Expire`]. Keys never expire while a command
    /// is running. The TTL keeps running during an outage, and if most clocks jump forward, keys expire early by the
    /// same amount. A [lease](Self::grant) has neither drawback.
    ///
    /// An expired key is hidden from commands, [`get`](Self::get) and [`snapshot`](Self::snapshot), except while an
    /// earlier command is still running. After a failover, a waiting `put_with_ttl` gets up to a second to refresh its
    /// key, during which reads of overdue keys wait.
    ///
    /// # Errors
    /// Fails if a node runs a release without TTL support, or with any of the [common
    /// errors](Self#errors-of-all-calls).
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.calls.put_with_ttl(key, value, ttl).wait()
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Any of the [common errors](Self#errors-of-all-calls).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.calls.delete(key).wait()
    }

    /// Applies a batch of puts, deletes and range deletes atomically.
    ///
    /// # Errors
    /// Any of the [common errors](Self#errors-of-all-calls). A batch with keyspaces or merges is an invalid argument.
    pub fn write(&self, batch: WriteBatch) -> Result<()> {
        self.calls.write(batch).wait()
    }

    /// Sets a key to `new` if its current value is `old`, and returns whether it was. `None` means that the key is
    /// absent.
    ///
    /// # Errors
    /// Any of the [common errors](Self#errors-of-all-calls).
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<bool> {
        self.calls.compare_and_set(key, old, new).wait()
    }

    /// Like [`get`](Self::get), but also returns the key's revisions and lease.
    ///
    /// # Errors
    /// Fails with any of the [common errors](Self#errors-of-all-calls).
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        self.calls.get_versioned(key).wait()
    }

    /// Like [`put`](Self::put), but returns the write's revision.
    ///
    /// # Errors
    /// Same as [`transact`](Self::transact).
    pub fn put_versioned(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Revision> {
        self.calls.put_versioned(key, value).wait()
    }

    /// Atomically checks a transaction's conditions and writes one of its two batches.
    ///
    /// # Errors
    /// Fails with [`NotFound`](aidb_engine::ErrorKind::NotFound) if a put uses a lease that has ended.
    /// The errors from [`write`](Self::write) also apply.
    pub fn transact(&self, txn: Txn) -> Result<TxnOutcome> {
        self.calls.transact(txn).wait()
    }

    /// Grants a lease, which this node renews until the handle is closed or dropped. It expires `ttl` after the last
    /// renewal.
    ///
    /// The leader measures the TTL on its monotonic clock. After an election or an outage, every lease's TTL restarts.
    ///
    /// ```no_run
    /// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
    /// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
    /// let lease = db.grant(std::time::Duration::from_secs(5))?;
    /// db.put_with_lease("service/web/1", "10.0.0.1:80", lease.id())?;
    /// lease.ended().wait(); // only if this node was cut off from a working cluster for five seconds
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if `ttl` is not between 100 ms and one year. The [common
    /// errors](Self#errors-of-all-calls) also apply, with `TimedOut` instead of `Unknown`, because a lease that nobody
    /// received expires on its own.
    pub fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.calls.grant(ttl).wait()
    }

    /// Revokes any node's lease, and blocks until its keys are deleted. Succeeds if the lease has already ended.
    ///
    /// A [fencing token](Lock::token) is the ID of the lock's lease, so this can also break a lock or depose an elected
    /// leader. **A holder on another node finds out only at its next renewal.** Until then, [`Lease::is_valid`] and
    /// [`Lock::is_held`] still return true there, so revoke only if the holder is dead or its writes are fenced.
    ///
    /// ```no_run
    /// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
    /// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
    /// if let Some(holder) = db.election("scheduler").leader().wait()? {
    ///     db.revoke(aidb::replicated::LeaseId(holder.token))?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the ID is 0, or with any of the [common errors](Self#errors-of-all-calls).
    pub fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.calls.revoke(lease).wait()
    }

    /// Sets the value of a key, which is deleted when the lease ends. Returns the revision of the write. Any later
    /// write of the key replaces its lease.
    ///
    /// # Errors
    /// Same as [`transact`](Self::transact).
    pub fn put_with_lease(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: LeaseId) -> Result<Revision> {
        self.calls.put_with_lease(key, value, lease).wait()
    }

    /// Blocks until the caller acquires the lock, in first-come, first-served order. If the holder's process dies, the
    /// lock is released after `ttl`, or as soon as its node restarts. A waiter loses its position if its node lags
    /// behind the leader for several seconds.
    ///
    /// Lock names are a separate namespace from keys. Locks are not reentrant: a second call waits for the first
    /// handle, even on the same thread. For a deadline, use [`with_timeout`](AsyncReplicated::with_timeout).
    ///
    /// # Errors
    /// Same as [`grant`](Self::grant). Also fails while the node cannot create or open `node.lock` in its directory,
    /// which a restart needs to release the lock. Once the caller is in the queue, it waits through outages, and fails
    /// only when the node stops.
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock> {
        self.calls.lock(name, ttl).wait()
    }

    /// Like [`lock`](Self::lock), but returns `None` at once if another caller holds the lock.
    ///
    /// # Errors
    /// Same as [`lock`](Self::lock).
    pub fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>> {
        self.calls.try_lock(name, ttl).wait()
    }

    /// Returns the election with this name, to campaign in it or to follow its leader.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        self.calls.election(name)
    }

    /// Loads the keys that begin with `prefix` into memory, and keeps them up to date until the cache is dropped.
    ///
    /// # Errors
    /// Same as [`snapshot`](Self::snapshot).
    pub fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache> {
        self.calls.cache(prefix).wait()
    }

    /// Runs a [command](Cluster::command) at the leader, and returns its reply of up to 8 MiB.
    ///
    /// # Errors
    /// Returns the command's own error, and fails if the command panics or is not registered on the leader. The [common
    /// errors](Self#errors-of-all-calls) also apply.
    pub fn call(&self, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.call(name, argument).wait()
    }

    /// Like [`call`](Self::call), but if a call with this idempotency `key` succeeded within the last
    /// [day](Cluster::remember), returns that call's reply instead. It is therefore safe to retry after any error,
    /// after a restart, or on another node.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub fn call_once(&self, key: impl AsRef<[u8]>, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.call_once(key, name, argument).wait()
    }

    /// Runs a [query](Cluster::query) on a [current view](Self::snapshot), and returns its reply. No node writes
    /// anything for it.
    ///
    /// # Errors
    /// Returns the query's own error, and fails if the query panics or is not registered on this node. The errors from
    /// [`snapshot`](Self::snapshot) also apply.
    pub fn query(&self, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.query(name, argument).wait()
    }

    /// Streams the changes to keys under `prefix` that follow a revision. The [`Watch`] yields each change exactly
    /// once, or reports that the revision is no longer available.
    ///
    /// ```no_run
    /// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
    /// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
    /// let view = db.snapshot()?;
    /// println!("{} settings", view.prefix("setting/").count());
    /// let changes = db.watch("setting/", view.revision());
    /// drop(view);
    /// for change in changes {
    ///     println!("{:?}", change?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, prefix: impl AsRef<[u8]>, after: Revision) -> Watch {
        self.calls.watch(prefix, after)
    }

    /// Returns a consistent snapshot for scans and multi-key reads. It includes every write acknowledged before the
    /// call.
    ///
    /// # Errors
    /// Fails if this node does not catch up with the leader in time, or with any of the [common
    /// errors](Self#errors-of-all-calls).
    pub fn snapshot(&self) -> Result<View> {
        self.calls.snapshot().wait()
    }

    /// Returns a possibly stale view of the local replica without contacting other nodes. It contains only committed
    /// writes, but may lack any number of recent ones, including this node's own. After a crash, it has everything that
    /// the node had applied except in its last moments.
    ///
    /// On a node that started with an empty directory, reads fail with [`TimedOut`](aidb_engine::ErrorKind::TimedOut) until
    /// it has received the map.
    pub fn local(&self) -> View {
        let view = self.calls.shared.node().and_then(|node| node.view());
        let maps = &self.calls.shared.maps;
        view.unwrap_or_else(|error| View { store: Err(error), revision: Revision::default(), maps: maps.clone() })
    }

    /// Returns an `async` handle to the same node. Its calls fail once this handle is closed.
    pub fn to_async(&self) -> AsyncReplicated {
        AsyncReplicated { waiting_bytes_max: self.calls.shared.cluster.waiting_bytes_max, ..self.calls.clone() }
    }

    /// Returns the leader, the nodes and their lag, as this node knows them.
    ///
    /// # Errors
    /// Fails if the node has stopped or is reopening its directory.
    pub fn status(&self) -> Result<Status> {
        Ok(self.calls.shared.node()?.status())
    }

    /// Returns the [status](Self::status) now, and again whenever the leader, the term, the nodes or their connections
    /// change.
    pub fn changes(&self) -> StatusChanges {
        self.calls.changes()
    }

    /// Returns statistics on this node's disk, calls and commands. Storage statistics are zero while the directory is
    /// not open.
    pub fn statistics(&self) -> Statistics {
        self.calls.shared.statistics()
    }

    /// Transfers leadership to another node, if this one is the leader. No calls fail as a result.
    ///
    /// # Errors
    /// Fails if the cluster has no other node, or if none takes over within the [timeout](Cluster::timeout).
    pub fn transfer_leadership(&self) -> Result<()> {
        self.calls.transfer_leadership().wait()
    }

    /// Removes the node with this address from the cluster. If it is running, it is drained first, and its calls fail
    /// afterwards.
    ///
    /// # Errors
    /// Fails if the node is unknown, fewer than three nodes would remain, or the others have no quorum without it.
    pub fn forget(&self, node: impl AsRef<str>) -> Result<()> {
        self.calls.forget(node).wait()
    }

    /// Takes an online backup by writing a [snapshot](Self::snapshot) to the new directory `dir` as an ordinary
    /// database.
    ///
    /// Open the backup with [`DB::open`](aidb_engine::DB), where it has the same typed maps, or restore it into a new cluster with [`Cluster::bootstrap_from`].
    /// It is encrypted if the node's data is, and omits locks, revisions and [`call_once`](Self::call_once) keys. Keys
    /// keep their deadlines, and keys attached to a lease get the lease's TTL. The directory has a `.partial`
    /// suffix until it is complete and durable.
    ///
    /// # Errors
    /// Fails if `dir` or its `.partial` sibling is not empty, on a disk error, or for the same reasons as
    /// [`snapshot`](Self::snapshot).
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<()> {
        let view = self.snapshot()?;
        let node = self.calls.shared.node()?;
        let median_ms = if node.is_alone() { None } else { Some(node.membership.now_ms()) };
        drop(node);

        backup::write(&view, median_ms, dir.as_ref(), &self.calls.shared.options)
    }

    /// Waits for in-flight calls, transfers leadership and closes the storage. Dropping the handle does the same but
    /// ignores errors. The node remains a member, so the others need a majority without it.
    ///
    /// Leases and locks that still have live handles stop being renewed and expire. Drop them first to release them
    /// immediately.
    ///
    /// # Errors
    /// Fails if the node had already stopped with an error, or on a disk error.
    pub fn close(mut self) -> Result<()> {
        match self.stop() {
            Some(ending) => ending.wait(),
            None => Ok(()),
        }
    }

    /// Like [`close`](Self::close), but does not block the calling task.
    ///
    /// # Errors
    /// Same as [`close`](Self::close).
    pub async fn close_async(self) -> Result<()> {
        let dir = self.calls.shared.dir.clone();
        offload(Env::current(), &dir, move || self.close()).await
    }

    /// Stops the node and returns its exit result, or `None` if it was already stopped.
    fn stop(&mut self) -> Option<Call<()>> {
        let (thread, ending) = self.running.take()?;
        self.calls.shared.close();
        // A simulated task cannot wait for a thread, so there the node stops in the background.
        if threads::may_block() {
            thread.join();
        }
        Some(ending)
    }
}

/// Opens or closes the node in `dir` on a worker thread.
async fn offload<T: Send + 'static>(
    env: Env,
    dir: &Path,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let job = Box::new(move || drop(sender.send(work())));
    env.spawn_blocking(job).map_err(|error| Error::io("start a thread for", dir, error))?;
    receiver.await.unwrap_or_else(|_| Err(Error::unknown("the thread that opens or closes the node has panicked")))
}

impl Drop for Replicated {
    fn drop(&mut self) {
        while_dropping(|| {
            // Only `close` reports the outcome.
            self.stop();
        });
    }
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("dir", &self.calls.shared.dir).finish_non_exhaustive()
    }
}
