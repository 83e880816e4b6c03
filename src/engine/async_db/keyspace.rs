//! [`AsyncKeyspace`]: untyped writes to one keyspace.

use super::view::ReadSource;
use super::{AsyncDb, AsyncView};
use crate::base::Result;
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, Keyspace, WriteBatch};
use std::ops::Deref;
use std::time::Duration;

/// An ordered map of byte strings, for async code. It is cheap to clone, and keeps the database open.
///
/// Its reads come from [`AsyncView`]. Batches and transactions take the blocking handle that `as_ref` returns, as in
/// `batch.put_in(keyspace.as_ref(), key, value)`. Each call fails like the one with the same name on [`Keyspace`].
#[derive(Clone, Debug)]
pub struct AsyncKeyspace(AsyncView);

impl AsyncKeyspace {
    pub(super) fn new(db: &AsyncDb, keyspace: Keyspace) -> AsyncKeyspace {
        AsyncKeyspace(AsyncView { source: ReadSource { keyspace: db.share(keyspace), snapshot: None }, db: db.clone() })
    }

    /// Sets `key` to `value`. If [cancelled](super#cancellation), it may still be applied.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.write(|batch| batch.put_in(self.as_ref(), key, value)).await
    }

    /// Sets `key` to `value` until `ttl` has passed. If [cancelled](super#cancellation), it may still be applied.
    pub async fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.write(|batch| batch.put_with_ttl_in(self.as_ref(), key, value, ttl)).await
    }

    /// Merges `operand` into the value of `key`. If [cancelled](super#cancellation), it may still be applied.
    pub async fn merge(&self, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) -> Result<()> {
        self.write(|batch| batch.merge_in(self.as_ref(), key, operand)).await
    }

    /// Removes `key`, if it exists. If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.write(|batch| batch.delete_in(self.as_ref(), key)).await
    }

    /// Removes every key in `range`. If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete_range(&self, range: impl ByteRange) -> Result<()> {
        self.write(move |batch| batch.delete_range_in::<&[u8]>(self.as_ref(), range.byte_bounds())).await
    }

    /// Removes every key that starts with `prefix`. If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_range(Bounds::from_prefix(prefix.as_ref()).into_range()).await
    }

    /// Removes every key. If [cancelled](super#cancellation), it may still be applied.
    pub async fn clear(&self) -> Result<()> {
        self.delete_range(..).await
    }

    /// Estimates the number of keys without a scan. Cancelling it has no effect.
    pub async fn approximate_len(&self) -> Result<u64> {
        self.read(|reader| reader.approximate_len()).await
    }

    /// Estimates the stored size of the entries in `range`. Cancelling it has no effect.
    pub async fn approximate_bytes(&self, range: impl ByteRange) -> Result<u64> {
        let bounds = Bounds::from_range::<&[u8]>(&range.byte_bounds());
        self.read(move |reader| reader.approximate_bytes(&bounds)).await
    }

    async fn write(&self, fill: impl FnOnce(&mut WriteBatch)) -> Result<()> {
        let mut batch = WriteBatch::new();
        fill(&mut batch);
        self.db.write(batch).await.map(drop)
    }
}

impl Deref for AsyncKeyspace {
    type Target = AsyncView;

    fn deref(&self) -> &AsyncView {
        &self.0
    }
}

impl AsRef<Keyspace> for AsyncKeyspace {
    fn as_ref(&self) -> &Keyspace {
        &self.source.keyspace
    }
}
