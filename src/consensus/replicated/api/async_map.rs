//! [`AsyncReplicated`]: the async API, on which the blocking API is built.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::command_data::{check_size, checked};
use crate::cluster::format::{Write, begin_entry, put_write};
use crate::cluster::frames::request::format::RequestKind;
use crate::membership::changes::Unanswered;
use crate::replicated::client::backlog::{Charge, Drain};
use crate::replicated::client::call_queue::CallQueue;
use crate::replicated::client::queries::run_query;
use crate::replicated::config::address;
use crate::replicated::format::{
    KeyVersion, Lookup, NEVER, Operation, Reply, Request, USER_KEYS, malformed, numbered, split_number, user_key,
};
use crate::replicated::leases::handle::begin_grant;
use crate::replicated::leases::lock::{acquire, try_acquire};
use crate::replicated::node::MapNode;
use crate::replicated::storage::expiry::Unexpired;
use crate::replicated::supervisor::Shared;
use crate::replicated::sync::promise::{Call, Promise};
use crate::replicated::typed::reserved::{check_untyped, has_map_key, is_map_key};
#[allow(unused_imports, reason = "for doc links, which `aidb` inlines from a build without `cfg(doc)`")]
use crate::replicated::{
    Cache, Election, Lease, LeaseId, Lock, Replicated, Revision, StatusChanges, Txn, TxnOutcome, Versioned, View, Wait,
    Watch,
};
use crate::runtime::tasks::{sleep, timeout};
use aidb_engine::base::key::ValueKind;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Value, WriteBatch, ttl};
use aidb_env::Env;

/// How often to check whether the local replica is ready.
const WRITE_IN_CALLBACK: &str = "cannot write through a handle inside an `update` closure or a command, which may run \
     again or fail: write through a command's `Data` instead";
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a snapshot waits for a new node to learn the cluster ID.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(5);
/// The keyspace used by writes that do not specify one.
const DEFAULT_KEYSPACE: u32 = 0;
/// Estimated memory usage of a task waiting for a view.
const TASK_BYTES: usize = 8 << 10;

/// The `async` version of [`Replicated`], usable on any runtime; see [`Replicated::to_async`]. Cheap to clone.
///
/// A call starts when its method returns, not when it is awaited. Writes take effect in that order, even across clones.
/// A read sees a write once the write's [`Call`] has completed. Calls fail with the same errors as the blocking API, or
/// with [`WouldBlock`](aidb_engine::ErrorKind::WouldBlock) while [too many
/// calls](crate::replicated::Cluster::waiting_bytes_max) are waiting.
///
/// ```no_run
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// # async fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
/// let db = db.to_async();
/// let first = db.put("state", "packed");
/// let second = db.put("state", "shipped");
/// second.await?;
/// first.await?;
/// assert_eq!(db.get("state").await?.unwrap(), b"shipped");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct AsyncReplicated {
    pub(crate) shared: Arc<Shared>,
    /// Per-call timeout, if set.
    pub(crate) time: Option<Duration>,
    pub(crate) waiting_bytes_max: u64,
}

/// Encodes a batch as a write request.
fn encode_request(batch: &WriteBatch) -> Result<Vec<u8>> {
    let has_ttls = batch.iter().any(|write| write.kind == ValueKind::PutTtl);
    let entry = entry_of(batch, has_ttls)?;
    let request = if has_ttls { Request::Expiring(&entry) } else { Request::Write(&entry) };
    Ok(request.encode())
}

/// Encodes a batch as a log entry. With `has_ttls`, each value is prefixed with its TTL.
pub(crate) fn entry_of(batch: &WriteBatch, has_ttls: bool) -> Result<Vec<u8>> {
    batch.accepted()?;
    check_size(batch.bytes())?;

    let mut entry = begin_entry();
    for write in batch.iter() {
        let key = user_key(checked(write.key)?);
        match (write.keyspace, write.kind) {
            (DEFAULT_KEYSPACE, ValueKind::PutTtl) => {
                // With a base time of 0, the computed expiry equals the TTL.
                let mut value = write.value.to_vec();
                ttl::format::set_expiry(&mut value, 0);
                let (ttl_us, value) = ttl::format::decode(&value).expect("the batch has encoded it");
                put_write(&mut entry, Write::Put(&key, &numbered(ttl_us.div_ceil(1000), value)));
            }
            (DEFAULT_KEYSPACE, ValueKind::Put) if has_ttls => {
                put_write(&mut entry, Write::Put(&key, &numbered(NEVER, write.value)))
            }
            (DEFAULT_KEYSPACE, ValueKind::Put) => put_write(&mut entry, Write::Put(&key, write.value)),
            (DEFAULT_KEYSPACE, ValueKind::Delete) => put_write(&mut entry, Write::Delete(&key)),
            (DEFAULT_KEYSPACE, ValueKind::RangeDelete) => {
                let end = if write.value.is_empty() { USER_KEYS.1.to_vec() } else { user_key(checked(write.value)?) };
                put_write(&mut entry, Write::DeleteRange(&key, Some(&end)));
            }
            _ => return Err(Error::invalid_argument("a replicated map has no keyspaces or merges")),
        }
    }
    Ok(entry)
}

impl AsyncReplicated {
    /// Returns a handle on which each call has a deadline `time` after it starts, instead of
    /// [`Cluster::timeout`](crate::replicated::Cluster::timeout).
    ///
    /// At the deadline, the call is cancelled and fails with [`TimedOut`](aidb_engine::ErrorKind::TimedOut), or with
    /// [`Unknown`](aidb_engine::ErrorKind::Unknown) if it is a write that may have reached the leader. Prefer this to your
    /// runtime's timeout, which would leave the call running.
    #[must_use = "only the returned calls have the deadline"]
    pub fn with_timeout(&self, time: Duration) -> AsyncReplicated {
        AsyncReplicated { time: Some(time), ..self.clone() }
    }

    /// Returns a handle without a deadline or memory limit, for the background work of leases, locks and caches.
    pub(crate) fn without_limits(&self) -> AsyncReplicated {
        AsyncReplicated { shared: self.shared.clone(), time: None, waiting_bytes_max: u64::MAX }
    }

    /// Wraps `work` in a wait that times out at this handle's deadline.
    pub(crate) fn within_deadline<T>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Wait<'static, Result<T>> {
        let Some(time) = self.time else { return Wait::new(work) };
        let until = Env::current().now().after(time);
        let shared = self.shared.clone();
        let timeout_error = move || Error::timed_out(format_args!("the wait exceeded its deadline of {time:?}"));

        Wait::new(async move {
            tokio::select! {
                biased;
                outcome = work => outcome,
                () = shared.alarms.sleep(until.since(Env::current().now())) => Err(shared.failure().unwrap_or_else(timeout_error)),
            }
        })
    }

    /// Returns whether the cluster is draining `queue`.
    fn drain_state(&self, queue: &CallQueue) -> Drain {
        let shared = &self.shared;
        if shared.is_leaderless() || queue.stalled_for() >= shared.cluster.stall_time() {
            return Drain::Stalled;
        }

        // A follower only needs its link to the leader.
        let follows = shared.leader().is_some_and(|(node, leader)| leader != node.membership.number);
        if follows || shared.node().is_ok_and(|node| node.membership.has_majority()) {
            Drain::Progressing
        } else {
            Drain::NoQuorum
        }
    }

    /// Queues a request and passes its reply to `finish`. `extra_bytes` is the memory that `finish` holds meanwhile.
    pub(crate) fn enqueue<T: Send + 'static>(
        &self,
        queue: &Arc<CallQueue>,
        request: Vec<u8>,
        extra_bytes: usize,
        finish: impl FnOnce(Reply, Arc<Charge>, Promise<T>) + Send + 'static,
    ) -> Call<T> {
        let drain = || self.drain_state(queue);
        let bytes = request.capacity() + extra_bytes;
        let charge =
            check_size(request.len()).and_then(|()| queue.backlog.charge(bytes, self.waiting_bytes_max, drain));

        // A read has no effect, so its outcome is never unknown.
        let stopped = || Error::timed_out("the node stopped before it caught up with the leader");
        let (promise, mut call) = if queue.writes { Call::new() } else { Call::or_else(stopped) };

        match charge {
            Ok((charge, interest)) => {
                call.interest = interest;
                let ticket = queue.push(request, self.time, Box::new(move |reply| finish(reply, charge, promise)));
                call.place = ticket.map(|ticket| (Arc::downgrade(queue), ticket));
            }
            Err(error) => promise.keep(Err(error)),
        }
        call
    }

    /// Starts a write from an encoded request. `convert` maps the reply to the call's result.
    pub(crate) fn begin_write<T: Send + 'static>(
        &self,
        request: Result<Vec<u8>>,
        convert: impl FnOnce(Option<Vec<u8>>) -> Result<T> + Send + 'static,
    ) -> Call<T> {
        if self.shared.maps.is_in_callback() {
            return Call::failed(Error::invalid_argument(WRITE_IN_CALLBACK));
        }
        self.begin(&self.shared.writes, request, convert)
    }

    /// Like [`begin_write`](Self::begin_write), but uses the given queue.
    pub(crate) fn begin<T: Send + 'static>(
        &self,
        queue: &Arc<CallQueue>,
        request: Result<Vec<u8>>,
        convert: impl FnOnce(Option<Vec<u8>>) -> Result<T> + Send + 'static,
    ) -> Call<T> {
        let finish = move |reply: Reply, charge, promise: Promise<T>| {
            drop(charge);
            promise.keep(reply.and_then(convert));
        };
        match request {
            Ok(request) => self.enqueue(queue, request, 0, finish),
            Err(error) => Call::failed(error),
        }
    }

    /// Starts a [`get`](Replicated::get).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<Option<Value>> {
        self.untyped_key(key.as_ref()).map_or_else(Call::failed, |key| self.get_stored(&key))
    }

    fn untyped_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        self.check_untyped(is_map_key(key))?;
        Ok(user_key(checked(key)?))
    }

    fn check_untyped(&self, uses_prefix: bool) -> Result<()> {
        check_untyped(uses_prefix, || self.shared.maps.has_maps())
    }

    pub(crate) fn get_stored(&self, key: &[u8]) -> Call<Option<Value>> {
        self.begin(&self.shared.reads, Ok(Request::Get(key).encode()), |value| Ok(value.map(Value::from)))
    }

    /// Starts a [`get_versioned`](Replicated::get_versioned).
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Call<Option<Versioned>> {
        self.untyped_key(key.as_ref()).map_or_else(Call::failed, |key| self.get_stored_versioned(key))
    }

    pub(crate) fn get_stored_versioned(&self, key: Vec<u8>) -> Call<Option<Versioned>> {
        self.begin(&self.shared.reads, Ok(Lookup::Versioned(key).request()), |reply| {
            let Some(reply) = reply else { return Ok(None) };
            let (version, value) = KeyVersion::split(&reply).ok_or_else(|| malformed("the version of a key"))?;
            Ok(Some(Versioned::new(version, value.into())))
        })
    }

    /// Starts a [`put`](Replicated::put).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<()> {
        let mut batch = WriteBatch::new();
        batch.put(key, value);
        self.write(batch)
    }

    /// Starts a [`put_with_ttl`](Replicated::put_with_ttl).
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Call<()> {
        let mut batch = WriteBatch::new();
        batch.put_with_ttl(key, value, ttl);
        self.write(batch)
    }

    /// Starts a [`delete`](Replicated::delete).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<()> {
        let mut batch = WriteBatch::new();
        batch.delete(key);
        self.write(batch)
    }

    /// Starts a [`write`](Replicated::write).
    pub fn write(&self, batch: WriteBatch) -> Call<()> {
        self.begin_write(self.check_untyped(has_map_key(&batch)).and_then(|()| encode_request(&batch)), |_| Ok(()))
    }

    /// Starts a [`put_versioned`](Replicated::put_versioned).
    pub fn put_versioned(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<Revision> {
        self.write_for_revision(Txn::new().put(key, value))
    }

    /// Starts a [`put_with_lease`](Replicated::put_with_lease).
    pub fn put_with_lease(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: LeaseId) -> Call<Revision> {
        self.write_for_revision(Txn::new().put(key, value).with_lease(lease))
    }

    pub(crate) fn write_for_revision(&self, txn: Txn) -> Call<Revision> {
        self.begin_write(self.request_of(txn), |reply| Ok(TxnOutcome::of_reply(reply)?.revision))
    }

    fn request_of(&self, txn: Txn) -> Result<Vec<u8>> {
        self.check_untyped(txn.has_map_key).and_then(|()| txn.into_request())
    }

    /// Starts a [`transact`](Replicated::transact).
    pub fn transact(&self, txn: Txn) -> Call<TxnOutcome> {
        self.begin_write(self.request_of(txn.of_node(self.shared.maps.owner)), TxnOutcome::of_reply)
    }

    /// Starts a [`grant`](Replicated::grant).
    pub fn grant(&self, ttl: Duration) -> Wait<'static, Result<Lease>> {
        let granting = begin_grant(self, ttl, None);
        self.within_deadline(async move {
            let new = granting.await?.ok_or_else(|| malformed("the reply to a grant"))?;
            new.lease.when_valid().await
        })
    }

    /// Starts a [`revoke`](Replicated::revoke).
    pub fn revoke(&self, lease: LeaseId) -> Call<()> {
        let shared = self.shared.clone();
        let request = lease.checked().map(|lease| Operation::<&[u8]>::Revoke(lease).request());
        self.begin_write(request, move |_| {
            shared.keeper.release(lease.0);
            Ok(())
        })
    }

    /// Starts a [`lock`](Replicated::lock). The waiter leaves the queue when the result is dropped, or at the
    /// [deadline](Self::with_timeout).
    pub fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Wait<'static, Result<Lock>> {
        acquire(self, name.as_ref(), &[], ttl)
    }

    /// Starts a [`try_lock`](Replicated::try_lock).
    pub fn try_lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Wait<'static, Result<Option<Lock>>> {
        try_acquire(self, name.as_ref(), ttl)
    }

    /// Same as [`election`](Replicated::election). The election inherits this handle's [deadline](Self::with_timeout).
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election::new(self.clone(), name.as_ref())
    }

    /// Starts a [`cache`](Replicated::cache).
    pub fn cache(&self, prefix: impl AsRef<[u8]>) -> Call<Cache> {
        let calls = self.without_limits();
        let prefix = prefix.as_ref().to_vec();
        self.read_view(prefix.len(), |view| async move { Cache::start(calls, prefix, &view) })
    }

    /// Starts a [`compare_and_set`](Replicated::compare_and_set).
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Call<bool> {
        let request = self.untyped_key(key.as_ref()).map(|key| Request::Swap { key: &key, old, new }.encode());
        // The reply is empty if the key had the old value.
        self.begin_write(request, |reply| Ok(reply.is_none()))
    }

    /// Starts a [`call`](Replicated::call).
    pub fn call(&self, name: &str, argument: impl AsRef<[u8]>) -> Call<Vec<u8>> {
        let request = Request::Command { name: name.as_bytes(), once: None, argument: argument.as_ref() };
        self.begin_write(Ok(request.encode()), |reply| Ok(reply.unwrap_or_default()))
    }

    /// Starts a [`call_once`](Replicated::call_once).
    pub fn call_once(&self, key: impl AsRef<[u8]>, name: &str, argument: impl AsRef<[u8]>) -> Call<Vec<u8>> {
        let command = |once| Request::Command { name: name.as_bytes(), once: Some(once), argument: argument.as_ref() };
        let request = checked(key.as_ref()).map(|key| command(key).encode());
        self.begin_write(request, |reply| Ok(reply.unwrap_or_default()))
    }

    /// Starts a [`snapshot`](Replicated::snapshot).
    pub fn snapshot(&self) -> Call<View> {
        self.read_view(0, |view| async { Ok(view) })
    }

    /// Starts a [`query`](Replicated::query).
    pub fn query(&self, name: &str, argument: impl AsRef<[u8]>) -> Call<Vec<u8>> {
        let Some(query) = self.shared.cluster.queries.get(name).cloned() else {
            return Call::failed(Error::invalid_argument(format_args!(
                "this node has no query {name:?}: register it with Cluster::query"
            )));
        };

        let shared = self.shared.clone();
        let name = name.to_owned();
        let argument = argument.as_ref().to_vec();
        self.read_view(
            argument.len(),
            |view| async move { run_query(&shared, name, move || query(&view, &argument)).await },
        )
    }

    /// Starts a call that passes an up-to-date view to `read`. `bytes` is the memory that `read` captures.
    pub(crate) fn read_view<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        bytes: usize,
        read: impl FnOnce(View) -> F + Send + 'static,
    ) -> Call<T> {
        let shared = self.shared.clone();
        let time = self.time;
        let since = Env::current().now();
        if let Ok(node) = shared.node() {
            node.ask_for_promptness();
        }

        self.enqueue(&self.shared.reads, Request::Index.encode(), bytes + TASK_BYTES, move |reply, charge, promise| {
            let (reply, node) = match reply.and_then(|reply| Ok((reply, shared.node()?))) {
                Ok(found) => found,
                Err(error) => return promise.keep(Err(error)),
            };

            // A malformed reply maps to an index that is never reached, so the call times out.
            let (index, rest) = reply.as_deref().and_then(split_number).unwrap_or((u64::MAX, &[]));
            let hidden_ms = split_number(rest).map(|(time_ms, _)| time_ms);

            node.clone().spawn("view", async move {
                let remaining = time.map(|time| time.saturating_sub(Env::current().now().since(since)));
                let work = async {
                    let view = node.view_at(index, remaining.unwrap_or(node.cluster.timeout)).await?;
                    read(View { store: view.store.map(|store| Unexpired::over(store, hidden_ms)), ..view }).await
                };
                let outcome = within(remaining, work).await;

                drop(charge);
                promise.keep(outcome.unwrap_or_else(|| Err(Error::timed_out("the read exceeded its deadline"))));
            });
        })
    }

    /// Same as [`watch`](Replicated::watch).
    pub fn watch(&self, prefix: impl AsRef<[u8]>, after: Revision) -> Watch {
        Watch::new(self.shared.clone(), prefix.as_ref(), after)
    }

    /// Same as [`changes`](Replicated::changes).
    pub fn changes(&self) -> StatusChanges {
        StatusChanges::new(self.shared.clone())
    }

    /// Starts a [`transfer_leadership`](Replicated::transfer_leadership).
    pub fn transfer_leadership(&self) -> Call<()> {
        let time = self.time.unwrap_or(self.shared.cluster.timeout);
        self.spawn_on_node("hand-over", |node| async move { node.hand_over(time).await })
    }

    /// Starts a [`forget`](Replicated::forget).
    pub fn forget(&self, node: impl AsRef<str>) -> Call<()> {
        let address = node.as_ref().to_owned();
        let time = self.time;
        self.spawn_on_node("forget", |node| async move {
            let name = node.member_name(&address)?;
            let mut is_open = false;
            let changing = node.membership.request_change(RequestKind::Forget, name.as_bytes(), &mut is_open);

            match within(time, changing).await {
                Some(Ok(())) => Ok(()),
                Some(Err(Unanswered::Refused(why))) => Err(Error::invalid_argument(why)),
                Some(Err(Unanswered::NoLeader)) => Err(Error::timed_out(node.timeout_reason())),
                Some(Err(Unanswered::Unknown)) | None => Err(Error::unknown(node.timeout_reason())),
            }
        })
    }

    /// Starts a call that runs as a task on the open node.
    fn spawn_on_node<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        name: &'static str,
        task: impl FnOnce(Arc<MapNode>) -> F,
    ) -> Call<()> {
        let node = match self.shared.node() {
            Ok(node) => node,
            Err(error) => return Call::failed(error),
        };

        let (promise, call) = Call::new();
        let task = task(node.clone());
        node.spawn(name, async move { promise.keep(task.await) });
        call
    }
}

/// Awaits `work`, returning `None` if `time` elapses first.
async fn within<F: Future>(time: Option<Duration>, work: F) -> Option<F::Output> {
    match time {
        Some(time) => timeout(time, work).await.ok(),
        None => Some(work.await),
    }
}

impl MapNode {
    /// Returns a view once this node has applied the entry at `index`. Waits for at most `time`.
    async fn view_at(&self, index: u64, time: Duration) -> Result<View> {
        let wait = async {
            self.feed.reach(index).await;

            // A new node can receive the data before the cluster ID, which it needs to interpret key revisions. The
            // wait is bounded because a cluster has no ID until all of its initial members have been connected.
            let is_identified = async {
                while self.membership.links.cluster() == 0 {
                    sleep(REPLICA_POLL_INTERVAL).await;
                }
            };
            within(Some(CLUSTER_ID_TIMEOUT.min(time / 2)), is_identified).await;

            loop {
                match self.view() {
                    Ok(view) if view.revision.index > index => return Ok(view),
                    Err(error) if !error.is_retryable() => return Err(error),
                    _ => sleep(REPLICA_POLL_INTERVAL).await,
                }
            }
        };

        let timeout_error =
            |_| Error::timed_out(format_args!("this node has not caught up with the leader in {time:?}"));
        timeout(time, wait).await.map_err(timeout_error)?
    }

    /// Looks up a node's name in the cluster metadata by its address.
    fn member_name(&self, node: &str) -> Result<String> {
        let wanted = address(node).map_err(Error::invalid_argument)?;
        let members = self.membership.links.members();
        if let Some(node) = members.all().find(|node| *members.node(*node) == wanted) {
            return Ok(members.name(node));
        }

        let known: Vec<String> = members.all().map(|node| members.node(node).to_string()).collect();
        Err(Error::not_found(format_args!(
            "{wanted} is not a member of this cluster, whose nodes are {}",
            known.join(", ")
        )))
    }
}

impl fmt::Debug for AsyncReplicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncReplicated").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}
