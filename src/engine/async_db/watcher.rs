//! [`AsyncWatcher`]: the changes to a map or keyspace as a stream.

use super::{AsyncIndexedMap, AsyncKeyspace, AsyncMap, AsyncSnapshot};
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::blocking::{OnCancel, YieldBudget, poll_again};
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, Delivery, Subscription, Value};
use crate::typed::{Codec, EventDecoder, Key, KeyPrefix, KeyRange, WatchEvent, prefix_range};
use futures_core::Stream;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A [`Stream`] of committed changes, in commit order. It is `Send + 'static`, and holds no thread.
///
/// It has the same guarantees and errors as the blocking [`Watcher`](crate::typed::Watcher).
#[must_use = "dropping a watcher ends the watch"]
pub struct AsyncWatcher<K = Vec<u8>, V = Value> {
    subscription: Subscription,
    decoder: EventDecoder<K, V>,
    budget: YieldBudget,
}

impl<K, V> AsyncWatcher<K, V> {
    /// Waits for the next event. Cancelling it loses nothing.
    pub async fn next(&mut self) -> Option<Result<WatchEvent<K, V>>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns true unless the last event's batch or transaction has more events.
    pub fn ends_batch(&self) -> bool {
        self.subscription.ends_batch()
    }

    /// Returns the [sequence number](crate::CommitInfo::seq) of the last commit yielded, or at first of the snapshot.
    pub fn seq(&self) -> SeqNum {
        self.subscription.seq()
    }

    /// Sets the size of the buffer; see [`Watcher::set_buffer_bytes`](crate::typed::Watcher::set_buffer_bytes).
    pub fn set_buffer_bytes(&mut self, bytes: usize) {
        self.subscription.set_buffer_bytes(bytes);
    }
}

impl<K, V> Stream for AsyncWatcher<K, V> {
    type Item = Result<WatchEvent<K, V>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let AsyncWatcher { subscription, decoder, budget } = self.get_mut();
        if budget.should_yield() {
            return poll_again(context);
        }
        let delivery = ready!(subscription.poll(Some(context.waker())));
        match &delivery {
            Delivery::Operation(operation) => budget.spend(operation.key.len() + operation.value.len()),
            Delivery::Expired(key) => budget.spend(key.len()),
            _ => {}
        }
        Poll::Ready(decoder.decode(delivery))
    }
}

impl<K, V> fmt::Debug for AsyncWatcher<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncWatcher").field("seq", &self.seq()).finish_non_exhaustive()
    }
}

impl AsyncKeyspace {
    /// Returns a snapshot with all earlier writes, and a stream of every later change to the keys in `range`.
    ///
    /// Cancelling it has no effect.
    pub async fn watch(&self, range: impl ByteRange) -> Result<(AsyncSnapshot, AsyncWatcher)> {
        self.start_watch(range, EventDecoder::untyped()).await
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<(AsyncSnapshot, AsyncWatcher)> {
        self.watch(Bounds::from_prefix(prefix.as_ref()).into_range()).await
    }

    pub(super) async fn start_watch<K, V>(
        &self,
        range: impl ByteRange,
        decoder: EventDecoder<K, V>,
    ) -> Result<(AsyncSnapshot, AsyncWatcher<K, V>)> {
        let bounds = Bounds::from_range::<&[u8]>(&range.byte_bounds());
        let (snapshot, subscription) = self.subscribe(bounds).await?;
        Ok((snapshot, AsyncWatcher { subscription, decoder, budget: YieldBudget::default() }))
    }

    async fn subscribe(&self, bounds: Bounds) -> Result<(AsyncSnapshot, Subscription)> {
        let keyspace = self.as_ref().clone();
        let watched = bounds.clone();
        let job =
            self.db.engine.write(0, OnCancel::Skip, move |_| keyspace.subscribe(watched), |_, new| new.make_durable());
        let (snapshot, mut subscription) = job.await?;
        let snapshot = self.db.share(snapshot);

        // The scan can be long, so it stays out of the write queue.
        if snapshot.may_expire() {
            let snapshot = Arc::clone(&snapshot);
            let scan = move |_: &_| snapshot.announce_expiries(bounds, &mut subscription).map(|()| subscription);
            subscription = self.db.run(scan).await?;
        }
        Ok((AsyncSnapshot(snapshot), subscription))
    }
}

impl<K: Key, V, C: Codec<V>> AsyncMap<K, V, C> {
    /// Returns a snapshot with all earlier writes, and a stream of every later change to the keys in `range`.
    ///
    /// Cancelling it has no effect.
    pub async fn watch(&self, range: impl KeyRange<K>) -> Result<(AsyncSnapshot, AsyncWatcher<K, V>)> {
        self.raw().start_watch(range.encode_bounds(), EventDecoder::typed::<C>(&self.as_ref().context)).await
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub async fn watch_prefix(
        &self,
        prefix: &(impl KeyPrefix<K> + ?Sized),
    ) -> Result<(AsyncSnapshot, AsyncWatcher<K, V>)> {
        self.raw().start_watch(prefix_range(prefix), EventDecoder::typed::<C>(&self.as_ref().context)).await
    }
}

impl<K: Key, V, C: Codec<V>> AsyncIndexedMap<K, V, C> {
    /// Returns a snapshot with all earlier writes, and a stream of every later change to the keys in `range`.
    ///
    /// Cancelling it has no effect.
    pub async fn watch(&self, range: impl KeyRange<K>) -> Result<(AsyncSnapshot, AsyncWatcher<K, V>)> {
        self.keyspace().start_watch(range.encode_bounds(), EventDecoder::typed::<C>(&self.as_ref().context)).await
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub async fn watch_prefix(
        &self,
        prefix: &(impl KeyPrefix<K> + ?Sized),
    ) -> Result<(AsyncSnapshot, AsyncWatcher<K, V>)> {
        self.keyspace().start_watch(prefix_range(prefix), EventDecoder::typed::<C>(&self.as_ref().context)).await
    }
}
