//! [`Scan`]: the entries of a map or keyspace as a stream.

use super::AsyncView;
use super::chunk::{ChunkedScan, ScanPlan, ScanRow};
use crate::base::Result;
use crate::blocking::{YieldBudget, poll_again};
use crate::lsm::Entry;
use crate::lsm::db_iter::Bounds;
use crate::typed::{Codec, EncodeKey, Key, KeyWriter, MapContext, decode_entry, decode_key};
use aidb_env::planted;
use futures_core::Stream;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Turns a row into an item.
pub(super) type DecodeRow<T> = fn(&MapContext, ScanRow<'_>) -> Result<T>;

/// A [`Stream`] of entries or keys, in key order. It is `Send + 'static`.
///
/// All items come from one point in time: that of the [snapshot](super::AsyncSnapshot), or else the moment when the
/// scan starts reading, after its first poll. It holds no thread while it is idle, and buffers two chunks of about 1 MiB,
/// or 1/512 of the memory budget if that is less.
///
/// Those chunks are outside the budget, and an idle scan also keeps obsolete files from being deleted.
///
/// Call `rev`, `after`, `before`, `keys` and `without_caching` before the first poll; later they fail the scan. After an
/// entry that does not [decode](crate::ErrorKind::Decode) the scan continues, and any other error ends it.
///
/// ```
/// # use aidb_engine as aidb;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> aidb::Result<()> {
/// # let db = aidb::DB::builder_in_memory().open_async().await?;
/// let posts = db.map(aidb::MapDef::<u64, String>::new("posts")).await?;
/// for id in 1..=5 {
///     posts.put(&id, "hello").await?;
/// }
/// let older = posts.iter().before(&4).rev().keys().next_page(2).await?;
/// assert_eq!(older, [3, 2]);
/// # db.close().await
/// # }
/// ```
#[must_use = "streams do nothing unless polled"]
pub struct Scan<T> {
    rows: ChunkedScan,
    map: Arc<MapContext>,
    decode: DecodeRow<T>,
    /// Items that `next_page` has collected but not returned.
    page: VecDeque<T>,
    budget: YieldBudget,
}

impl<T> Scan<T> {
    /// Returns the next item, or `None` at the end. Cancelling it loses nothing.
    pub async fn next(&mut self) -> Option<Result<T>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next `limit` items, or fewer if the scan ends. Cancelling it loses nothing.
    ///
    /// # Errors
    /// The first error that the scan runs into. The items before it are kept for the next call.
    pub async fn next_page(&mut self, limit: usize) -> Result<Vec<T>> {
        planted!("async_cancelled_page_lost" => self.page.clear());
        while self.page.len() < limit {
            let Some(item) = poll_fn(|context| self.poll_row(context)).await else { break };
            self.page.push_back(item?);
        }
        Ok(self.page.drain(..limit.min(self.page.len())).collect())
    }

    /// Reverses the direction of the scan.
    pub fn rev(self) -> Self {
        self.configure(|plan| plan.is_reversed = !plan.is_reversed)
    }

    /// Keeps a large scan from evicting hot data from the block cache.
    pub fn without_caching(self) -> Self {
        self.configure(|plan| plan.skips_cache = true)
    }

    pub(super) fn expect_rows(&mut self, rows: usize) {
        self.rows.expect_rows(rows);
    }

    pub(super) fn of_map(self, map: Arc<MapContext>) -> Self {
        Scan { map, ..self }
    }

    pub(super) fn configure(mut self, change: impl FnOnce(&mut ScanPlan)) -> Self {
        self.rows.configure(change);
        self
    }

    pub(super) fn decode_with<U>(self, decode: DecodeRow<U>) -> Scan<U> {
        Scan { rows: self.rows, map: self.map, decode, page: VecDeque::new(), budget: self.budget }
    }

    #[inline]
    fn poll_row(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        if self.budget.should_yield() {
            return poll_again(context);
        }
        loop {
            if let Some(row) = self.rows.pop() {
                self.budget.spend(row.key.len() + row.value().len());
                return Poll::Ready(Some((self.decode)(&self.map, row)));
            }
            if !ready!(self.rows.poll_refill(context))? {
                return Poll::Ready(None);
            }
        }
    }
}

/// # Scans of a typed map
impl<K: Key, V> Scan<(K, V)> {
    /// Keeps only the keys greater than `key`, without reading the others. Use it to continue after a page.
    pub fn after(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.configure(|plan| plan.bounds.start_at(KeyWriter::of(key).as_ref(), false))
    }

    /// Keeps only the keys less than `key`, without reading the others. Use it to continue a reverse scan.
    pub fn before(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.configure(|plan| plan.bounds.end_at(KeyWriter::of(key).as_ref(), false))
    }

    /// Returns only the keys. Values are neither loaded nor decoded.
    pub fn keys(self) -> Scan<K> {
        self.configure(|plan| plan.keys_only = true).decode_with(|map, row| decode_key(map, row.key))
    }
}

/// # Scans of an untyped keyspace
impl Scan<Entry> {
    pub(super) fn new(view: AsyncView, bounds: Bounds) -> Self {
        Scan {
            rows: ChunkedScan::new(view, bounds),
            map: Arc::default(),
            decode: |_, row| Ok(Entry { key: row.key.to_vec(), value: row.into_value() }),
            page: VecDeque::new(),
            budget: YieldBudget::default(),
        }
    }

    pub(super) fn typed<K: Key, V, C: Codec<V>>(self, map: Arc<MapContext>) -> Scan<(K, V)> {
        self.of_map(map).decode_with(|map, row| decode_entry::<K, V, C>(map, row.key, row.value()))
    }

    /// Keeps only the keys greater than `key`, without reading the others. Use it to continue after a page.
    pub fn after(self, key: impl AsRef<[u8]>) -> Self {
        self.configure(|plan| plan.bounds.start_at(key.as_ref(), false))
    }

    /// Keeps only the keys less than `key`, without reading the others. Use it to continue a reverse scan.
    pub fn before(self, key: impl AsRef<[u8]>) -> Self {
        self.configure(|plan| plan.bounds.end_at(key.as_ref(), false))
    }

    /// Returns only the keys, without loading the values.
    pub fn keys(self) -> Scan<Vec<u8>> {
        self.configure(|plan| plan.keys_only = true).decode_with(|_, row| Ok(row.key.to_vec()))
    }
}

impl<T> Unpin for Scan<T> {}

impl<T> Stream for Scan<T> {
    type Item = Result<T>;

    #[inline]
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        match self.page.pop_front() {
            Some(item) => Poll::Ready(Some(Ok(item))),
            None => self.poll_row(context),
        }
    }
}

impl<T> fmt::Debug for Scan<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
