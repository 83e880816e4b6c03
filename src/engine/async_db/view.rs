//! [`AsyncView`]: untyped reads of one keyspace, now or at a snapshot.

use super::{AsyncDb, Scan};
use crate::base::Result;
use crate::blocking::{Deferred, JobFuture, yield_now};
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, Cursor, Entry, Keyspace, Snapshot, TreeReader, Value};
use aidb_env::threads;
use std::sync::Arc;
use std::time::Duration;

/// The reads of a keyspace. An [`AsyncKeyspace`](super::AsyncKeyspace) dereferences to the view of its current state,
/// and [`AsyncSnapshot::keyspace`](super::AsyncSnapshot::keyspace) returns that of an earlier one.
///
/// Each call fails like the blocking one on [`Keyspace`]. Cancelling any of them has no effect.
#[derive(Clone, Debug)]
pub struct AsyncView {
    pub(super) source: ReadSource,
    pub(super) db: AsyncDb,
}

/// A keyspace, and the snapshot at which it is read.
#[derive(Clone, Debug)]
pub(super) struct ReadSource {
    pub(super) keyspace: Arc<Deferred<Keyspace>>,
    pub(super) snapshot: Option<Arc<Deferred<Snapshot>>>,
}

impl ReadSource {
    #[inline]
    pub(super) fn reader(&self) -> Result<TreeReader<'_>> {
        self.keyspace.reader_at(self.snapshot())
    }

    #[inline]
    pub(super) fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_deref().map(|snapshot| &**snapshot)
    }
}

impl AsyncView {
    /// Returns the name of the keyspace, which is empty for the default one.
    pub fn name(&self) -> &str {
        self.source.keyspace.name()
    }

    /// Returns the value of `key`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        if let Some(value) = self.get_cached(key.as_ref()).await {
            return Ok(value);
        }
        let key = key.as_ref().to_vec();
        self.read(move |reader| reader.get(&key)).await
    }

    /// Returns true if `key` has a value.
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        if let Some(value) = self.get_cached(key.as_ref()).await {
            return Ok(value.is_some());
        }
        let key = key.as_ref().to_vec();
        self.read(move |reader| reader.contains(&key)).await
    }

    /// Returns the values of `keys` in their order, all as of one point in time.
    pub async fn multi_get(&self, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Vec<Option<Value>>> {
        let keys: Vec<Vec<u8>> = keys.into_iter().map(|key| key.as_ref().to_vec()).collect();
        self.read(move |reader| reader.get_many(&keys)).await
    }

    /// Returns the time until `key` expires, or `None` if it has no value or no time to live.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        let key = key.as_ref().to_vec();
        self.read(move |reader| reader.ttl(&key)).await
    }

    /// Returns true if there are no entries.
    pub async fn is_empty(&self) -> Result<bool> {
        self.read(|reader| Ok(reader.iter(Bounds::default()).keys().next().transpose()?.is_none())).await
    }

    /// Scans all entries in key order.
    pub fn iter(&self) -> Scan<Entry> {
        self.range(..)
    }

    /// Scans the entries whose keys are in `range`.
    pub fn range(&self, range: impl ByteRange) -> Scan<Entry> {
        Scan::new(self.clone(), Bounds::from_range::<&[u8]>(&range.byte_bounds()))
    }

    /// Scans the entries whose keys start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan<Entry> {
        Scan::new(self.clone(), Bounds::from_prefix(prefix.as_ref()))
    }

    /// Scans the entries whose keys are greater than `key`. Use it to continue after a page.
    pub fn after(&self, key: impl AsRef<[u8]>) -> Scan<Entry> {
        self.iter().after(key)
    }

    /// Looks `key` up on the calling task. Returns `None` if a worker thread has to do it.
    #[inline]
    async fn get_cached(&self, key: &[u8]) -> Option<Option<Value>> {
        if !threads::may_block() {
            return None;
        }
        let budget = self.db.engine.budget();
        if budget.should_yield() {
            yield_now().await;
        }
        let value = self.source.reader().ok()?.get_cached(key)?;
        budget.spend(value.as_deref().map_or(0, <[u8]>::len));
        Some(value)
    }

    /// Returns the first or last key and its value.
    pub(super) async fn end(&self, at_front: bool) -> Result<Option<(Value, Value)>> {
        if let Some(entry) = self.read_in_place(|| self.source.reader().ok()?.end_cached(at_front)).await {
            return Ok(entry);
        }
        let entry = |cursor: &Cursor| Ok((Value::copy_from_slice(cursor.key()), cursor.value_owned()?));
        self.read(move |reader| reader.iter(Bounds::default()).step(at_front, entry).transpose()).await
    }

    /// Like `get_cached`, for a read that also finds the key.
    pub(super) async fn read_in_place(
        &self,
        read: impl FnOnce() -> Option<Option<(Value, Value)>>,
    ) -> Option<Option<(Value, Value)>> {
        if !threads::may_block() {
            return None;
        }
        let budget = self.db.engine.budget();
        if budget.should_yield() {
            yield_now().await;
        }
        read().inspect(|entry| budget.spend(entry.as_ref().map_or(0, |(_, value)| value.len())))
    }

    /// Runs `read` on a worker thread.
    pub(super) fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(TreeReader<'_>) -> Result<R> + Send + 'static,
    ) -> JobFuture<R> {
        let source = self.source.clone();
        self.db.engine.calls.call(move || read(source.reader()?))
    }
}
