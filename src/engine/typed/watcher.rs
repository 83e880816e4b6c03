//! [`Watcher`]: the changes to a map or keyspace as a blocking iterator.

use super::{Codec, EventDecoder, IndexedMap, Key, KeyPrefix, KeyRange, Map, WatchEvent, prefix_range};
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, DB, Keyspace, Snapshot, Subscription, Value};
use aidb_env::{Condvar, Env, Mutex};
use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

/// While commits arrive faster than a watcher wakes up, it collects them for this long. Waking it for each one would
/// cost the writer more than the commit does.
const BURST_DELAY: Duration = Duration::from_micros(500);

/// An iterator that waits for committed changes, and yields them in commit order. Dropping it ends the watch.
///
/// It never blocks a writer, and does not keep the database open. `docs/library/schemas.md` is the guide.
///
/// A value that expires is yielded as a [`Delete`](WatchEvent::Delete). For that, the watcher keeps the watched keys that
/// have a time to live in memory. Once the database has had any such value, starting a watch scans the keys in its range.
///
/// # Errors
/// It continues after an entry that does not [decode](crate::ErrorKind::Decode). Any other error is its last item, and
/// follows the changes that came before it:
///
/// - [`Closed`](crate::ErrorKind::Closed): the database was closed, or its last handle was dropped.
/// - [`Poisoned`](crate::ErrorKind::Poisoned): a write or sync failed, and the database has to be reopened.
/// - [`InvalidArgument`](crate::ErrorKind::InvalidArgument): the map or keyspace was dropped.
/// - [`NotFound`](crate::ErrorKind::NotFound): the previous item was [`WatchEvent::Lagged`].
///
/// # Durability
/// A change is yielded once it is readable, and as durable as its writer requested.
#[must_use = "dropping a watcher ends the watch"]
pub struct Watcher<K = Vec<u8>, V = Value> {
    subscription: Subscription,
    decoder: EventDecoder<K, V>,
    env: Env,
    signal: Arc<Signal>,
    waker: Waker,
}

type Started<K, V> = Result<(Snapshot, Watcher<K, V>)>;

impl<K, V> Watcher<K, V> {
    pub(super) fn start(keyspace: &Keyspace, range: impl ByteRange, decoder: EventDecoder<K, V>) -> Started<K, V> {
        let bounds = Bounds::from_range::<&[u8]>(&range.byte_bounds());
        let (snapshot, mut subscription) = keyspace.subscribe(bounds.clone())?.make_durable()?;
        snapshot.announce_expiries(bounds, &mut subscription)?;
        let signal = Arc::new(Signal { is_set: Mutex::new(false), changed: Condvar::default() });
        let waker = Waker::from(Arc::clone(&signal));
        Ok((snapshot, Watcher { subscription, decoder, env: keyspace.env().clone(), signal, waker }))
    }

    /// Like `next`, but returns `None` if nothing arrives within `timeout`, which can be zero.
    pub fn next_within(&mut self, timeout: Duration) -> Option<Result<WatchEvent<K, V>>> {
        self.receive(Some(timeout))
    }

    /// Returns true unless the last event's batch or transaction has more events, which can be read without waiting.
    /// Values that expire at the same time count as a batch.
    pub fn ends_batch(&self) -> bool {
        self.subscription.ends_batch()
    }

    /// Returns the [sequence number](crate::CommitInfo::seq) of the last commit yielded, or at first of the snapshot.
    pub fn seq(&self) -> SeqNum {
        self.subscription.seq()
    }

    /// Sets how many bytes of changes can be waiting before the watcher [lags](WatchEvent::Lagged).
    ///
    /// The default is 8 MiB, or an equal share of 256 MiB if there are more than 32 watchers, but at least 64 KiB.
    ///
    /// The buffer also has room for one value of any size, but a larger batch makes the watcher lag. A second buffer
    /// holds the changes that are being read, and neither counts toward the memory budget.
    pub fn set_buffer_bytes(&mut self, bytes: usize) {
        self.subscription.set_buffer_bytes(bytes);
    }

    fn receive(&mut self, mut timeout: Option<Duration>) -> Option<Result<WatchEvent<K, V>>> {
        if self.subscription.ends_burst() && timeout.is_none_or(|timeout| timeout > BURST_DELAY) {
            self.env.sleep(BURST_DELAY);
            timeout = timeout.map(|timeout| timeout - BURST_DELAY);
        }

        loop {
            let may_wait = timeout != Some(Duration::ZERO);
            match self.subscription.poll(may_wait.then_some(&self.waker)) {
                Poll::Ready(delivery) => return self.decoder.decode(delivery),
                Poll::Pending if may_wait => self.signal.wait(&self.env, &mut timeout),
                Poll::Pending => return None,
            }
        }
    }
}

impl<K, V> Iterator for Watcher<K, V> {
    type Item = Result<WatchEvent<K, V>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.receive(None)
    }
}

impl<K, V> FusedIterator for Watcher<K, V> {}

impl<K, V> fmt::Debug for Watcher<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("seq", &self.seq()).finish_non_exhaustive()
    }
}

/// # Watches
impl<K: Key, V, C: Codec<V>> Map<K, V, C> {
    /// Returns a snapshot, and a [`Watcher`] that yields every later change to the keys in `range`.
    pub fn watch(&self, range: impl KeyRange<K>) -> Started<K, V> {
        Watcher::start(&self.raw, range.encode_bounds(), EventDecoder::typed::<C>(&self.context))
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Started<K, V> {
        Watcher::start(&self.raw, prefix_range(prefix), EventDecoder::typed::<C>(&self.context))
    }
}

/// # Watches on an indexed map
impl<K: Key, V, C: Codec<V>> IndexedMap<K, V, C> {
    /// Returns a snapshot, and a [`Watcher`] that yields every later change to the rows whose keys are in `range`.
    pub fn watch(&self, range: impl KeyRange<K>) -> Started<K, V> {
        Watcher::start(&self.raw.rows, range.encode_bounds(), EventDecoder::typed::<C>(&self.context))
    }

    /// Like `watch`, for the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Started<K, V> {
        Watcher::start(&self.raw.rows, prefix_range(prefix), EventDecoder::typed::<C>(&self.context))
    }
}

impl Keyspace {
    /// Returns a snapshot of this keyspace, and a [`Watcher`] that yields every later change to the keys in `range`.
    ///
    /// # Errors
    /// The database is closed or poisoned, the keyspace was dropped, or earlier commits could not be synced.
    ///
    /// # Durability
    /// With [`Durability::Sync`](crate::Durability::Sync), the default, everything in the snapshot is on disk.
    pub fn watch(&self, range: impl ByteRange) -> Started<Vec<u8>, Value> {
        Watcher::start(self, range, EventDecoder::untyped())
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Started<Vec<u8>, Value> {
        self.watch(Bounds::from_prefix(prefix.as_ref()).into_range())
    }
}

impl DB {
    /// Watches `range` of the default keyspace; see [`Keyspace::watch`].
    pub fn watch(&self, range: impl ByteRange) -> Started<Vec<u8>, Value> {
        self.default_keyspace().watch(range)
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Started<Vec<u8>, Value> {
        self.default_keyspace().watch_prefix(prefix)
    }
}

/// Wakes a blocked watcher.
struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    /// Waits for a wakeup, which may be spurious, and subtracts the elapsed time from `timeout`.
    fn wait(&self, env: &Env, timeout: &mut Option<Duration>) {
        let mut is_set = self.is_set.lock();
        match timeout {
            _ if *is_set => {}
            None => self.changed.wait(&mut is_set),
            Some(timeout) => {
                let deadline = env.now().after(*timeout);
                self.changed.wait_for(&mut is_set, deadline.since(env.now()));
                *timeout = deadline.since(env.now());
            }
        }
        *is_set = false;
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        *self.is_set.lock() = true;
        self.changed.notify_one();
    }
}
