//! [`AsyncDb`]: opening, closing, and the calls that span keyspaces.

use super::{AsyncKeyspace, AsyncMap, AsyncSnapshot};
use crate::base::{Error, Result};
use crate::blocking::{Deferred, Offloaded, OnCancel, yield_now};
use crate::lsm::txn::TxnAttempt;
use crate::lsm::{Builder, CheckpointReport, CommitInfo, DB, Durability, KeyspaceOptions};
use crate::lsm::{Transaction, TransactionOptions, WriteBatch, WriteOptions};
use crate::typed::{Codec, Key, MapDef, MapRequest, MapTypes};
use aidb_env::planted;
use aidb_env::{Env, RwLock, threads};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// A database for async code, on any executor. It is cheap to clone, and all clones are the same database.
///
/// The [module documentation](super) describes ordering, durability and cancellation.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::{DB, MapDef};
///
/// const NAMES: MapDef<u64, String> = MapDef::new("names");
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> aidb::Result<()> {
/// let db = DB::builder_in_memory().open_async().await?;
/// let names = db.map(NAMES).await?;
/// names.put(&7, "Ada").await?;
/// assert_eq!(names.get(&7).await?.as_deref(), Some("Ada"));
/// db.close().await
/// # }
/// ```
///
/// # Errors
/// Each call fails like the blocking call with the same name on [`DB`].
#[derive(Clone)]
pub struct AsyncDb {
    pub(crate) engine: Arc<Offloaded<DB>>,
    /// Each running checkpoint holds a read lock, so that `close` can wait for it.
    checkpoints: Arc<RwLock<()>>,
}

impl fmt::Debug for AsyncDb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AsyncDb").field(&self.engine).finish()
    }
}

impl Builder {
    /// Opens the database for async use.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    ///
    /// # Cancellation
    /// If the database has been opened it is closed again, and the next `open_async` of the path waits for that.
    pub async fn open_async(self) -> Result<AsyncDb> {
        self.open_async_in(Env::current()).await
    }

    /// Opens the database for async use in another environment, such as the simulator.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    ///
    /// # Cancellation
    /// If the database has been opened it is closed again. Until then, the directory is locked.
    pub async fn open_async_in(self, env: Env) -> Result<AsyncDb> {
        let path = self.path.clone();
        let engine = Offloaded::open(env.clone(), &path, move || self.open_in(env)).await?;
        engine.writes.reject_jobs_from(engine.target_now().closure_mark());
        Ok(AsyncDb { engine: Arc::new(engine), checkpoints: Arc::default() })
    }
}

impl AsyncDb {
    /// Opens a typed map, creating it if it does not exist; see [`DB::map`].
    ///
    /// It is ordered and [cancelled](super#cancellation) like a write.
    pub async fn map<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> Result<AsyncMap<K, V, C>> {
        let request = MapRequest::new(MapTypes::of(definition));
        let map = self.like_write(move |db| request.open(db)).await?;
        Ok(AsyncMap::new(self, map.typed()))
    }

    /// Opens an untyped keyspace, creating it if it does not exist; see [`DB::keyspace`].
    ///
    /// It is ordered and [cancelled](super#cancellation) like a write.
    pub async fn keyspace(&self, name: &str, options: KeyspaceOptions) -> Result<AsyncKeyspace> {
        let name = name.to_owned();
        let keyspace = self.like_write(move |db| db.keyspace(&name, options)).await?;
        Ok(AsyncKeyspace::new(self, keyspace))
    }

    /// Returns the keyspace `name` if it exists. It changes nothing, so cancelling it has no effect.
    pub async fn find_keyspace(&self, name: &str) -> Result<Option<AsyncKeyspace>> {
        let name = name.to_owned();
        let found = self.engine.call(move |db| Ok(db.find_keyspace(&name))).await?;
        Ok(found.map(|keyspace| AsyncKeyspace::new(self, keyspace)))
    }

    /// Returns the names of all maps and keyspaces except the default one. Cancelling it has no effect.
    pub async fn keyspaces(&self) -> Result<Vec<String>> {
        self.run(|db| Ok(db.keyspaces())).await
    }

    /// Returns the unnamed keyspace that [`DB::get`] and [`DB::put`] use.
    pub fn default_keyspace(&self) -> AsyncKeyspace {
        AsyncKeyspace::new(self, self.engine.target_now().default_keyspace())
    }

    /// Removes the map or keyspace `name` with all of its data. Returns false if there is none.
    ///
    /// It is ordered and [cancelled](super#cancellation) like a write.
    pub async fn drop_keyspace(&self, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.like_write(move |db| db.drop_keyspace(&name)).await
    }

    /// Commits all operations of `batch` atomically. If [cancelled](super#cancellation), it may still be applied.
    pub async fn write(&self, batch: WriteBatch) -> Result<CommitInfo> {
        self.write_opt(batch, WriteOptions::default()).await
    }

    /// Like [`write`](Self::write), with its own durability.
    pub async fn write_opt(&self, batch: WriteBatch, options: WriteOptions) -> Result<CommitInfo> {
        self.commit(batch, options, OnCancel::RunIfRoom).await
    }

    /// Makes all earlier writes as durable as requested. If cancelled, it may still do so.
    pub async fn persist(&self, durability: Durability) -> Result<()> {
        self.write_opt(WriteBatch::new(), WriteOptions { durability: Some(durability) }).await.map(drop)
    }

    /// Runs `body` in a serializable transaction, which commits if `body` returns `Ok` and rolls back otherwise.
    ///
    /// This is [`DB::try_transact`] on a worker thread, so `body` must own the handles that it uses. Transactions
    /// run in parallel. After a conflict, `body` runs again while other async writes wait, so that it cannot starve.
    /// It should therefore be short, and any other write to this database from inside it is an error.
    ///
    /// # Cancellation
    /// The transaction rolls back, unless its commit is already queued. Then it is a cancelled
    /// [write](super#cancellation).
    pub async fn try_transact<T: Send + 'static, X: From<Error> + Send + 'static>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, X> + Send + 'static,
    ) -> Result<T, X> {
        self.try_transact_with(TransactionOptions::default(), body).await
    }

    /// Like [`try_transact`](Self::try_transact), with `options`.
    ///
    /// A pessimistic transaction occupies a worker thread while it waits for a lock. It locks keys only in its first
    /// attempt, because other async writes wait during a retry anyway.
    pub async fn try_transact_with<T: Send + 'static, X: From<Error> + Send + 'static>(
        &self,
        options: TransactionOptions,
        mut body: impl FnMut(&mut Transaction) -> Result<T, X> + Send + 'static,
    ) -> Result<T, X> {
        let (attempt, mut body) =
            self.engine.call(move |db| Ok((TxnAttempt::run(db, options, &mut body)?, body))).await?;

        // A retry must not wait for a lock, whose holder may be behind it in the write queue.
        let options = TransactionOptions { pessimistic: false, ..options };

        // `body` may own the last other handle, whose destructor waits for the write queue. So that this cannot happen
        // inside the queue, the job keeps a handle and passes it on with its result.
        let handle = self.clone();
        let committed = self.engine.write(
            attempt.bytes(),
            OnCancel::RunIfRoom,
            move |db| Ok(attempt.commit(db, options, &mut body)),
            move |db, outcome| Ok((outcome.and_then(|outcome| outcome.make_durable(db)), handle)),
        );
        let (outcome, _handle) = committed.await?;
        outcome?
    }

    /// Takes a consistent view of all maps and keyspaces. Cancelling it has no effect.
    pub async fn snapshot(&self) -> Result<AsyncSnapshot> {
        if !threads::may_block() {
            let snapshot = self.engine.call(|db| Ok(db.snapshot())).await?;
            return Ok(AsyncSnapshot(self.share(snapshot)));
        }

        let snapshot = AsyncSnapshot(self.share(self.engine.target_now().snapshot()));
        let budget = self.engine.budget();
        budget.spend(0);
        if budget.should_yield() {
            yield_now().await;
        }
        Ok(snapshot)
    }

    /// Writes a copy of the database, including all earlier writes, to the directory `dir`; see [`DB::checkpoint`].
    ///
    /// # Cancellation
    /// The checkpoint is completed if it has started, and skipped otherwise.
    pub async fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<CheckpointReport> {
        let dir = dir.as_ref().to_path_buf();
        let checkpoints = Arc::clone(&self.checkpoints);
        self.after_writes(move |db| {
            let _running = checkpoints.read();
            db.checkpoint(dir)
        })
        .await
    }

    /// Runs `call` with the blocking API on a worker thread, for statistics, backups, compaction and the like.
    ///
    /// It does not wait for writes that are still queued; call [`persist`](Self::persist) first if that matters. It
    /// occupies one of the 32 threads that also serve uncached reads. A panic in `call` becomes an error.
    ///
    /// # Cancellation
    /// `call` runs to its end if it has started, and is skipped otherwise. [`close`](Self::close) does not wait for it,
    /// but interrupts a compaction or backup with an error.
    pub async fn run<T: Send + 'static>(&self, call: impl FnOnce(&DB) -> Result<T> + Send + 'static) -> Result<T> {
        self.engine.call(call).await
    }

    /// Finishes earlier writes and running checkpoints, syncs, and releases the directory. Later calls on any handle
    /// fail with [`Closed`](crate::ErrorKind::Closed), and closing again does nothing.
    ///
    /// Dropping the last handle also closes the database, but blocks its thread and cannot report an error. A cancelled
    /// call that is still running counts as a handle, so use `close` if you want to reopen the directory.
    ///
    /// # Cancellation
    /// The database is still closed.
    pub async fn close(&self) -> Result<()> {
        planted!("async_close_overtakes_writes" => return self.run(DB::close).await);
        let checkpoints = Arc::clone(&self.checkpoints);
        let close = move |db: &DB| {
            let _finished = checkpoints.write();
            db.close()
        };
        self.engine.in_order(close).await
    }

    pub(crate) async fn commit(
        &self,
        batch: WriteBatch,
        options: WriteOptions,
        on_cancel: OnCancel,
    ) -> Result<CommitInfo> {
        planted!("async_ack_before_sync" => let options = WriteOptions { durability: Some(Durability::Os) });
        self.engine.write(batch.bytes(), on_cancel, move |db| db.begin_write(batch, options), DB::finish_write).await
    }

    /// Runs a long call after all earlier writes, without holding up later ones.
    pub(crate) async fn after_writes<T: Send + 'static>(
        &self,
        call: impl FnOnce(&DB) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.like_write(|_| Ok(())).await?;
        self.run(call).await
    }

    pub(super) async fn like_write<T: Send + 'static>(
        &self,
        call: impl FnOnce(&DB) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.engine.write(0, OnCancel::RunIfRoom, call, |_, result| Ok(result)).await
    }

    pub(super) fn env(&self) -> &Env {
        &self.engine.calls.env
    }

    /// Wraps a blocking handle so that tasks can clone and drop it.
    pub(super) fn share<T: Send>(&self, handle: T) -> Arc<Deferred<T>> {
        Arc::new(Deferred::new(self.env(), handle))
    }
}
