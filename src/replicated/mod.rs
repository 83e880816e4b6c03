//! One durable map that several processes hold together. It loses no acknowledged write when a minority of them dies.
//!
//! Each process opens a [`Replicated`] on its own directory, and may call it from any thread. The nodes agree by Raft, and pass calls on
//! to their leader. It needs the feature `replicated`, and Linux. `docs/library/replicated.md` has the operations and the limits.
//!
//! ```no_run
//! use aidb::replicated::{Cluster, Replicated};
//!
//! let me = std::env::args().nth(1).expect("own address");
//! let cluster = Cluster::new(&me, ["a:7000", "b:7000", "c:7000"]).secret_file("secret");
//! let db = Replicated::open("data", cluster, aidb::Options::default())?;
//!
//! db.put("apple", "red")?; // on the disks of a majority when it returns
//! assert_eq!(db.get("apple")?.unwrap(), b"red"); // sees every acknowledged write
//! let is_owner = db.compare_and_set("owner", None, Some(me.as_bytes()))?;
//! db.close()?;
//! # Ok::<(), aidb::Error>(())
//! ```
//!
//! It also has [leases](Replicated::grant), [locks](Replicated::lock), [elections](Replicated::election),
//! [transactions](Replicated::transact), [watches](Replicated::watch) and [caches](Replicated::cache).
//!
//! # Outcomes
//!
//! A write takes effect once, however often the leader changes meanwhile. If it fails with [`ErrorKind::Unknown`](crate::ErrorKind), it may
//! have taken effect, or still may. After any other error it has had none, and never will.

// The nodes use the links, identities and membership of the server, also in a simulated test. So such a test covers the code that runs in
// production, and no second transport exists. The leader executes a `get`, which then waits for no follower to learn of a commit.

mod backlog;
mod backup;
mod cache;
mod call_queue;
mod calls;
mod clock;
mod cluster;
mod data;
mod dispatch;
mod driver;
mod executor;
mod expiry;
mod feed;
#[doc(hidden)]
pub mod format;
mod full_disk;
mod keeper;
mod leader;
mod lease;
mod lease_store;
mod lease_table;
mod lock;
mod node;
mod promise;
mod queries;
mod renewals;
mod revision;
mod runner;
mod scan;
mod staging;
mod statistics;
mod status;
mod supervisor;
mod term;
mod term_store;
mod txn;
mod versions;
mod view;
mod wait;
mod wakeup;
mod watcher;

#[doc(hidden)]
pub use backup::load_stopped;
pub use backup::rescue;
pub use cache::{Cache, Cached};
pub use calls::AsyncReplicated;
pub use cluster::{Cluster, KnownNodes};
pub use data::Data;
pub use lease::{Lease, LeaseId};
pub use lock::{Elected, Election, Lock};
pub use promise::Call;
pub use revision::Revision;
pub use scan::Scan;
pub use statistics::Statistics;
pub use status::{NodeStatus, Status, StatusChanges};
pub use txn::{Condition, Txn, TxnOutcome};
pub use versions::Versioned;
pub use view::View;
pub use wait::Wait;
pub use watcher::{Change, ChangeKind, Watch};

#[doc(inline)]
pub use crate::base::health::{HealthState, NodeHealth};
#[doc(inline)]
pub use crate::runtime::Platform;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, Result, while_dropping};
use crate::env::{EnvJoin, StdEnv};
use crate::lsm::{Options, Value, WriteBatch};
use crate::membership::node_dir::NodeFile;
use crate::runtime::Runtime;
use node::{check_presence, node_dir, node_options};
use supervisor::{Shared, supervise};

/// Bugs that a test can switch on in this layer, each with its effect.
#[doc(hidden)]
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("replicated_open_call_refused", "a call that may have taken effect is reported as refused"),
    ("replicated_repeated_after_expiry", "a call is executed again under a new session"),
    ("replicated_reply_unconfirmed", "a leader answers a read before a majority has confirmed it"),
    ("replicated_session_not_recorded", "a repeated call is executed again"),
    ("replicated_watch_repeats_entry", "a watch that goes on within an entry repeats the first writes of that"),
    ("replicated_watch_skips_gap", "a watch leaves out the entries that are not in memory"),
    ("replicated_expiry_early", "a key expires before its deadline"),
    ("replicated_equal_value_keeps_deadline", "a put without a time to live keeps the deadline of an equal value"),
    ("replicated_schedule_not_loaded", "a leader lets no key of an earlier one expire"),
    ("replicated_time_not_stored", "the time of a new leader may lie before that of the last write"),
    ("repair_counts_empty_peer", "a damaged node sends its clients to one that has no data"),
    ("repair_discards_last_copy", "damaged data is deleted although no healthy majority has it"),
    ("repair_trusts_lossy_tables", "a node serves tables from which a repair by hand has dropped entries"),
    ("repair_copies_at_once", "a node replaces data whose damage it has not read again after a pause"),
    ("recovery_spares_former_nodes", "the nodes from before a recovery go on beside the new cluster"),
    ("repair_forgets_set_aside", "a node never looks again at the tables that it has set aside"),
    ("repair_keeps_last_entries", "a node without tables never passes on the entries that only its log has"),
    ("repair_stops_logging", "a damaged node acknowledges no entry during its copy"),
    ("replicated_writes_under_later_lead", "a command writes what it has computed under an earlier leadership"),
    ("replicated_overdue_key_seen", "a call sees an expired key that waits for its removal"),
    ("replicated_revision_kept", "a put leaves the revision of its key as it was"),
    ("replicated_lease_not_restarted", "a new leader gives the leases no time"),
    ("replicated_silence_forgotten", "a lease that nobody renews outlasts repeated elections"),
    ("replicated_holder_trusts_too_long", "a holder relies on its lease after the leader may have ended it"),
    ("replicated_lock_jumps_queue", "a waiter takes the lock when the one before it gives up"),
    ("replicated_cache_never_reloads", "a cache stays as it is after its revision is gone"),
    ("replicated_dispatch_misses_range", "a watch misses a deleted range that begins before its prefix"),
];

/// This process's node of a replicated map; see the [module](self). Threads share it by reference.
///
/// # Errors of all calls
/// - [`Unknown`](crate::ErrorKind::Unknown): a write has got no answer in [time](Cluster::timeout), and may still take effect.
/// - [`TimedOut`](crate::ErrorKind::TimedOut): no leader was reached in time, and nothing has changed. The text names the missing nodes.
/// - [`InvalidArgument`](crate::ErrorKind::InvalidArgument): a key has more than 65,000 bytes, or a call more than 100 MiB.
/// - [`NoSpace`](crate::ErrorKind::NoSpace): the leader's disk is full, and it hands over; or no majority has space for a write.
/// - Any error that has ended the node, such as a directory that is out of date. The text names the way out.
/// - [`Corruption`](crate::ErrorKind::Corruption): all copies of the data are damaged, or the one that a view reads.
///
/// After a failed read, write or sync, the node opens its directory again, once a second. Calls wait for that until their time is over.
pub struct Replicated<P: Platform = StdEnv> {
    calls: AsyncReplicated<P>,
    /// The thread of the links, and the outcome of its work.
    running: Option<(P::Join, Call<(), P>)>,
}

impl Replicated {
    /// Opens the node in `dir`, or creates it there. It returns without waiting for the other nodes, unless it has to join them.
    ///
    /// The node keeps a log of its own, so `options.wal` and `options.durability` have no effect. `options.encryption` covers both log and
    /// data. A `compaction_filter` is refused.
    ///
    /// # Errors
    /// A setting is wrong, the port or the directory is in use, the directory is damaged or has other data, or the cluster does not admit
    /// the node within 30 seconds.
    pub fn open(dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<Replicated> {
        Replicated::open_path(dir.as_ref(), cluster, options)
    }

    /// Is compiled with this crate, so that a program does not compile the node again.
    #[inline(never)]
    fn open_path(dir: &Path, cluster: Cluster, options: Options) -> Result<Replicated> {
        Replicated::open_in(StdEnv, dir, cluster, options)
    }

    /// Creates a cluster of one node in `dir`, at the own address of `cluster`. Call it once, when you set the cluster up.
    ///
    /// From then on every node opens with [`Cluster::join`], this one too. So a node that loses its disk never founds a second cluster.
    ///
    /// # Errors
    /// `dir` has a node of a cluster already, or as [`open`](Self::open).
    pub fn found(dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<()> {
        let node = node_dir::<StdEnv>(dir.as_ref());
        if node.has(NodeFile::Addresses) || node.has(NodeFile::Member) {
            return Err(Error::invalid_argument(format_args!(
                "{node} belongs to a cluster already: use Replicated::open"
            )));
        }

        let db = Replicated::open(dir, cluster.alone(), options)?;
        db.snapshot()?;
        // The node records its place in the step in which it begins to serve, and closing waits for that step.
        db.close()?;

        if !node.has(NodeFile::Addresses) {
            let what = format!("cannot write to {node}: free space, and repeat the call");
            return Err(Error::new(crate::ErrorKind::Io, what));
        }
        Ok(())
    }
}

impl<P: Platform> Replicated<P> {
    /// As [`open`](Replicated::open), in an environment such as a node of the simulator.
    ///
    /// # Errors
    /// As [`open`](Replicated::open).
    pub fn open_in(env: P, dir: impl AsRef<Path>, cluster: Cluster, options: Options) -> Result<Replicated<P>> {
        let presence = options.clone();
        let shared = Arc::new(Shared::new(dir.as_ref(), cluster, node_options(options)?));
        let (opened, opening) = Call::new();
        let (ended, ending) = Call::new();
        let own = shared.clone();
        let path = shared.dir.clone();

        let run = move || {
            // In a simulation, only this thread is sure to be on the node's disk.
            if let Err(error) = check_presence::<P>(&path, &presence) {
                return ended.keep(Err(error));
            }
            let outcome = P::Runtime::run(1, supervise(own, opened));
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

    /// Returns the value of a key. It sees every write that was acknowledged before the call, at any node.
    ///
    /// # Errors
    /// Those [of all calls](Self#errors-of-all-calls).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.calls.get(key).wait()
    }

    /// Sets the value of a key. It is on the disks of a majority when this returns.
    ///
    /// # Errors
    /// Those [of all calls](Self#errors-of-all-calls).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.calls.put(key, value).wait()
    }

    /// Sets the value of a key, which expires after `ttl` by the [time of the cluster](Data::now). Any later write of the key replaces that
    /// deadline.
    ///
    /// The leader then deletes the key, and watches see [`ChangeKind::Expire`]. No key expires while a command runs. The time runs on
    /// during an outage, and if most clocks jump forward, keys expire early by as much. A [lease](Self::grant) has neither fault.
    ///
    /// # Errors
    /// A node runs a release without keys that expire. Those [of all calls](Self#errors-of-all-calls).
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.calls.put_with_ttl(key, value, ttl).wait()
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Those [of all calls](Self#errors-of-all-calls).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.calls.delete(key).wait()
    }

    /// Applies all puts, deletes and range deletes of a batch, or none.
    ///
    /// # Errors
    /// Those [of all calls](Self#errors-of-all-calls). A batch with keyspaces or merges is an invalid argument.
    pub fn write(&self, batch: WriteBatch) -> Result<()> {
        self.calls.write(batch).wait()
    }

    /// Gives a key the value `new` if it has the value `old`, and returns whether it had. `None` stands for no key.
    ///
    /// # Errors
    /// Those [of all calls](Self#errors-of-all-calls).
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<bool> {
        self.calls.compare_and_set(key, old, new).wait()
    }

    /// As [`get`](Self::get), with the revisions and the lease of the key.
    ///
    /// # Errors
    /// A node runs a release before 0.2.0. Those [of all calls](Self#errors-of-all-calls).
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        self.calls.get_versioned(key).wait()
    }

    /// As [`put`](Self::put), and returns the revision of the write.
    ///
    /// # Errors
    /// As [`transact`](Self::transact).
    pub fn put_versioned(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Revision> {
        self.calls.put_versioned(key, value).wait()
    }

    /// Checks the conditions of a transaction, and writes one of its two batches. No other write comes in between.
    ///
    /// # Errors
    /// A node runs a release before 0.2.0. [`NotFound`](crate::ErrorKind::NotFound): a put is for a lease that has ended. Those of
    /// [`write`](Self::write).
    pub fn transact(&self, txn: Txn) -> Result<TxnOutcome> {
        self.calls.transact(txn).wait()
    }

    /// Grants a lease, which this node renews until the handle is closed or dropped. It expires `ttl` after the last renewal.
    ///
    /// The leader measures that time by its monotonic clock. After an election or an outage, every lease gets its full time again.
    ///
    /// ```no_run
    /// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
    /// let lease = db.grant(std::time::Duration::from_secs(5))?;
    /// db.put_with_lease("service/web/1", "10.0.0.1:80", lease.id())?;
    /// lease.ended().wait(); // only if this node was cut off from a working cluster for five seconds
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `ttl` is not from 100 ms to a year, or a node runs a release before 0.2.0. Those [of all calls](Self#errors-of-all-calls), with
    /// `TimedOut` in place of `Unknown`: a lease that nobody has got expires by itself.
    pub fn grant(&self, ttl: Duration) -> Result<Lease<P>> {
        self.calls.grant(ttl).wait()
    }

    /// Sets the value of a key, which is deleted when the lease ends. Returns the revision of the write. Any later write of the key
    /// replaces its lease.
    ///
    /// # Errors
    /// As [`transact`](Self::transact).
    pub fn put_with_lease(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: LeaseId) -> Result<Revision> {
        self.calls.put_with_lease(key, value, lease).wait()
    }

    /// Blocks until this caller holds a lock, after all that have asked earlier. If its process dies, the lock is free after `ttl`.
    ///
    /// The names of locks are apart from the keys. A lock is not reentrant: a second call waits for the first handle, also in one thread.
    /// For a deadline, use [`with_timeout`](AsyncReplicated::with_timeout).
    ///
    /// # Errors
    /// As [`grant`](Self::grant). Once the caller is in the queue, it waits through outages, and fails only when the node ends.
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock<P>> {
        self.calls.lock(name, ttl).wait()
    }

    /// As [`lock`](Self::lock), but returns `None` at once if another caller holds the lock.
    ///
    /// # Errors
    /// As [`grant`](Self::grant).
    pub fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock<P>>> {
        self.calls.try_lock(name, ttl).wait()
    }

    /// Returns the election with this name, to campaign in it or to follow its leader.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election<P> {
        self.calls.election(name)
    }

    /// Loads the keys that begin with `prefix` into memory, and keeps them up to date until the cache is dropped.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot).
    pub fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache<P>> {
        self.calls.cache(prefix).wait()
    }

    /// Runs a [command](Cluster::command) at the leader, and returns its reply of up to 8 MiB.
    ///
    /// # Errors
    /// The error of the command, with its text. The leader lacks the command, or that has panicked. Those
    /// [of all calls](Self#errors-of-all-calls).
    pub fn call(&self, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.call(name, argument).wait()
    }

    /// As [`call`](Self::call), unless a call with this `key` has succeeded within [a day](Cluster::remember). Then it returns that one's
    /// reply. So it is safe to repeat after any error, after a restart, and at another node.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub fn call_once(&self, key: impl AsRef<[u8]>, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.call_once(key, name, argument).wait()
    }

    /// Runs a [query](Cluster::query) on a [current view](Self::snapshot), and returns its reply. No node writes anything for it.
    ///
    /// # Errors
    /// The error of the query. This node lacks the query, or that has panicked. As [`snapshot`](Self::snapshot).
    pub fn query(&self, name: &str, argument: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.calls.query(name, argument).wait()
    }

    /// Returns the changes of the keys that begin with `prefix`, after a revision. It misses and repeats none, or says that the revision is
    /// gone; see [`Watch`].
    ///
    /// ```no_run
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
    pub fn watch(&self, prefix: impl AsRef<[u8]>, after: Revision) -> Watch<P> {
        self.calls.watch(prefix, after)
    }

    /// Returns a current view, for scans and for several reads of one moment. It has every write that was acknowledged before the call.
    ///
    /// # Errors
    /// This node does not catch up with the leader in time. Those [of all calls](Self#errors-of-all-calls).
    pub fn snapshot(&self) -> Result<View> {
        self.calls.snapshot().wait()
    }

    /// Returns the data that this node has now, without asking another one. It has only committed writes, and may lack any number of the
    /// latest, also this node's own. After a crash it has all that the node had applied, except in its last moments.
    ///
    /// The reads of the view fail with [`TimedOut`](crate::ErrorKind::TimedOut) until a node with an empty directory has got the map.
    pub fn local(&self) -> View {
        let view = self.calls.shared.node().and_then(|node| node.view());
        view.unwrap_or_else(|error| View { store: Err(error), revision: Revision::default() })
    }

    /// Returns the same calls for `async` code. They fail once this handle is closed.
    pub fn to_async(&self) -> AsyncReplicated<P> {
        AsyncReplicated { waiting_bytes_max: self.calls.shared.cluster.waiting_bytes_max, ..self.calls.clone() }
    }

    /// Returns the leader, the nodes and their lag, as this node knows them.
    ///
    /// # Errors
    /// The node has ended, or opens its directory again.
    pub fn status(&self) -> Result<Status> {
        Ok(self.calls.shared.node()?.status())
    }

    /// Returns the [status](Self::status) now, and again whenever the leader, the term, the nodes or their connections change.
    pub fn changes(&self) -> StatusChanges<P> {
        self.calls.changes()
    }

    /// Returns the figures of this node's disk, calls and commands. Those of the directory are zero while it is not open.
    pub fn statistics(&self) -> Statistics {
        self.calls.shared.statistics()
    }

    /// Lets another node lead, if this one does. No call fails by that.
    ///
    /// # Errors
    /// The cluster has no other node, or none takes over in [time](Cluster::timeout).
    pub fn hand_over(&self) -> Result<()> {
        self.calls.hand_over().wait()
    }

    /// Removes the node with this address from the cluster. If it runs, it hands its work over, and its calls fail from then on.
    ///
    /// # Errors
    /// There is no such node, fewer than three would stay, or the others have no majority without it.
    pub fn forget(&self, node: impl AsRef<str>) -> Result<()> {
        self.calls.forget(node).wait()
    }

    /// Writes a [current view](Self::snapshot) as a plain database into the new directory `dir`, while the cluster serves.
    ///
    /// [`DB::open`](crate::DB) reads it, and [`Cluster::founded_on`] begins a cluster with it. It is encrypted if the node's data is. It
    /// lacks locks, revisions and the keys of [`call_once`](Self::call_once). Keys keep their remaining time to live, and those of a lease
    /// get the time of that. Until it is complete and durable, its name ends with `.partial`.
    ///
    /// # Errors
    /// `dir` or its `.partial` is not empty, the disk fails, or as [`snapshot`](Self::snapshot).
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<()> {
        let view = self.snapshot()?;
        let node = self.calls.shared.node()?;
        let median_ms = if node.is_alone() { None } else { Some(node.membership.now_ms()) };
        drop(node);

        backup::write::<P>(&view, median_ms, dir.as_ref(), &self.calls.shared.options)
    }

    /// Lets the calls that have begun end, hands the leadership over, and closes the data. Dropping the handle does the same, without the
    /// error. The node stays a member, and the others need a majority without it.
    ///
    /// Leases and locks whose handles still live are renewed no more, and expire. Drop them first to end them at once.
    ///
    /// # Errors
    /// The node had ended by a failure, or the disk fails.
    pub fn close(mut self) -> Result<()> {
        match self.stop() {
            Some(ending) => ending.wait(),
            None => Ok(()),
        }
    }

    /// Ends the node, unless it has ended. Returns the outcome of its work.
    fn stop(&mut self) -> Option<Call<(), P>> {
        let (thread, ending) = self.running.take()?;
        self.calls.shared.close();
        thread.join();
        Some(ending)
    }
}

impl<P: Platform> Drop for Replicated<P> {
    fn drop(&mut self) {
        while_dropping(|| {
            // Only `close` reports the outcome.
            self.stop();
        });
    }
}

impl<P: Platform> fmt::Debug for Replicated<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("dir", &self.calls.shared.dir).finish_non_exhaustive()
    }
}
