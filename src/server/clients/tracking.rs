//! [`Tracking`]: notifies clients of changed keys, so that they can cache what they have read (`CLIENT TRACKING`).
//!
//! By default a client is notified once of each key that it has read, when that key changes. With prefixes it is
//! notified of all keys that begin with one of them. A session records the keys that it has read before it releases
//! their locks, so that it misses no change. Invalidations go through the outbox, after the replies that the session
//! has written. An invalidation therefore never arrives before the reply that it makes stale.
//!
//! One table serves all databases, as in Redis: a change in one database also notifies readers of the same key in
//! another.
//!
//! **Limits:** the table holds `tracking-table-max-keys` keys, within a quarter of the process's memory limit, and as
//! many readers as there is room for. Beyond that, keys are evicted and their readers notified as if they had changed.

use aidb_env::planted;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::state_charge::ServerCharge;
use super::{Client, Clients};
use aidb_env::Mutex;
use aidb_redis::command::Plan;
use aidb_redis::resp::{Encoder, Protocol};

/// The channel on which RESP2 clients receive invalidations.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";

/// The memory that a tracked key takes besides its bytes, including a list for its first readers.
const KEY_OVERHEAD_BYTES: usize = 136;
const FIRST_READERS: usize = 4;
/// How far the table shrinks when there is no room for it to grow, so that not every read has to find that out.
const EVICTED_BYTES: usize = 64 << 10;

fn list_bytes(readers: usize) -> usize {
    readers.saturating_sub(FIRST_READERS) * size_of::<u64>()
}

/// A client's tracking options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrackingOptions {
    /// ID of the client that invalidations are redirected to, or 0 if there is none.
    pub(crate) redirect: u64,
    /// Whether to track key prefixes instead of the keys that the client has read.
    pub(crate) broadcast: bool,
    /// The key prefixes to track. An empty prefix matches all keys.
    pub(crate) prefixes: Vec<Vec<u8>>,
    /// Whether to skip invalidations for the client's own writes.
    pub(crate) no_loop: bool,
}

#[derive(Debug)]
struct Tracker {
    client: Arc<Client>,
    options: TrackingOptions,
    /// Whether the client that receives the invalidations has disconnected.
    broken: bool,
}

#[derive(Debug, Default)]
struct Table {
    trackers: BTreeMap<u64, Tracker>,
    /// The clients that have read each key since its last change. Disconnected clients may remain in it.
    readers: BTreeMap<Vec<u8>, Vec<u64>>,
    /// The approximate memory of the keys in `readers`, and of its longer lists.
    key_bytes: usize,
    list_bytes: usize,
    /// The clients that track each prefix.
    prefixes: BTreeMap<Vec<u8>, Vec<u64>>,
    /// The most recently evicted key.
    evicted: Vec<u8>,
}

/// The invalidation table for client-side caching.
#[derive(Debug)]
pub(crate) struct Tracking {
    /// The number of tracking clients. While it is 0, changes skip the table.
    count: AtomicUsize,
    keys_max: AtomicUsize,
    bytes_max: AtomicUsize,
    table: Mutex<Table>,
    charge: ServerCharge,
    clients: Arc<Clients>,
}

/// Sizes of the table, for `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) clients: usize,
    pub(crate) keys: usize,
    /// Number of (key, reader) pairs.
    pub(crate) items: usize,
    pub(crate) prefixes: usize,
}

impl Tracking {
    pub(crate) fn new(clients: Arc<Clients>) -> Tracking {
        let table = Mutex::new(Table::default());
        let charge = ServerCharge::default();
        charge.attach(&clients);
        Tracking {
            count: AtomicUsize::new(0),
            keys_max: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(usize::MAX),
            table,
            charge,
            clients,
        }
    }

    /// Returns a client by its identifier.
    pub(crate) fn client(&self, id: u64) -> Option<Arc<Client>> {
        self.clients.get(id)
    }

    /// Bounds the table by the process's memory limit.
    pub(crate) fn fit_into(&self, process_limit: Option<u64>) {
        let bytes_max = process_limit.and_then(|limit| usize::try_from(limit / 4).ok());
        self.bytes_max.store(bytes_max.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Sets the maximum number of tracked keys. 0 means no limit.
    pub(crate) fn set_keys_max(&self, keys_max: usize) {
        self.keys_max.store(keys_max, Ordering::Relaxed);
        if self.is_on() {
            self.evict_excess(&mut self.table.lock());
        }
    }

    /// Returns true if any client has tracking enabled.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.count.load(Ordering::Acquire) != 0
    }

    /// Starts tracking for a client, or changes its options.
    pub(crate) fn begin(&self, client: &Arc<Client>, options: &TrackingOptions) {
        let mut table = self.table.lock();
        table.leave_prefixes(client.id);
        for prefix in &options.prefixes {
            table.prefixes.entry(prefix.clone()).or_default().push(client.id);
        }
        let tracker = Tracker { client: client.clone(), options: options.clone(), broken: false };
        table.trackers.insert(client.id, tracker);
        self.count.store(table.trackers.len(), Ordering::Release);
    }

    /// Ends tracking for a client.
    pub(crate) fn end(&self, id: u64) {
        if !self.is_on() {
            return;
        }
        let mut table = self.table.lock();
        table.leave_prefixes(id);
        table.trackers.remove(&id);
        if table.trackers.is_empty() {
            *table = Table::default();
            self.charge.set(0);
        }
        self.count.store(table.trackers.len(), Ordering::Release);
    }

    /// Returns true if the redirect target for client `id` has disconnected.
    pub(crate) fn is_broken(&self, id: u64) -> bool {
        self.table.lock().trackers.get(&id).is_some_and(|tracker| tracker.broken)
    }

    /// Records that client `id` has read `keys`. Must be called under their locks.
    pub(crate) fn read(&self, id: u64, keys: Vec<Vec<u8>>) {
        if keys.is_empty() {
            return;
        }
        let table = &mut *self.table.lock();
        for key in keys {
            let readers = table.readers.entry(key).or_insert_with_key(|key| {
                table.key_bytes += key.len() + KEY_OVERHEAD_BYTES;
                Vec::new()
            });
            if !readers.contains(&id) {
                let before = list_bytes(readers.capacity());
                readers.push(id);
                table.list_bytes += list_bytes(readers.capacity()) - before;
            }
        }
        self.evict_excess(table);
    }

    /// Invalidates `key` for client `id` only, provided that the client has read it.
    pub(crate) fn invalidate(&self, id: u64, key: &[u8]) {
        let mut table = self.table.lock();
        if table.readers.get_mut(key).is_some_and(|readers| readers.extract_if(.., |reader| *reader == id).count() > 0)
        {
            table.notify(&self.clients, id, Some(&[key]), None);
        }
    }

    /// Evicts keys beyond the limit, and notifies their readers.
    fn evict_excess(&self, table: &mut Table) {
        let keys_max = self.keys_max.load(Ordering::Relaxed);
        let key_bytes_max = self.bytes_max.load(Ordering::Relaxed);
        let has_room = self.charge.may_become(table.bytes());
        let bytes_max = if has_room { usize::MAX } else { self.charge.bytes().saturating_sub(EVICTED_BYTES) };
        while keys_max != 0 && table.readers.len() > keys_max
            || table.key_bytes > key_bytes_max
            || table.bytes() > bytes_max
        {
            // Evict round-robin in key order.
            let after_evicted = (Bound::Excluded(&table.evicted), Bound::Unbounded);
            let next = table.readers.range::<Vec<u8>, _>(after_evicted).next().or(table.readers.first_key_value());
            let Some(key) = next.map(|(key, _)| key.clone()) else { break };
            table.notify_readers(&self.clients, &key, None);
            table.evicted = key;
        }
        self.charge.set(table.bytes());
    }

    /// Sends invalidations for a batch written by client `author`. Must be called under the batch's locks: clients that
    /// the batch unblocks read their keys later, and are notified of the next change.
    #[inline]
    pub(crate) fn committed(&self, plan: &Plan, author: u64) {
        if self.is_on() {
            planted!("server_expiry_untracked" => if plan.changes().any(|change| change.event == "expired") { return });
            self.changed(Some(author), plan.changes().filter(|change| change.modifies).map(|change| change.key));
            if plan.exchanged() {
                self.flushed();
            }
        }
    }

    /// Notifies clients that `keys` have changed. `author` is the client that changed them, if there is one.
    pub(crate) fn changed<'k>(&self, author: Option<u64>, keys: impl Iterator<Item = &'k [u8]>) {
        let mut keys: Vec<&[u8]> = keys.collect();
        if keys.is_empty() {
            return;
        }

        keys.sort_unstable();
        keys.dedup();
        let mut table = self.table.lock();
        for key in &keys {
            table.notify_readers(&self.clients, key, author);
        }
        self.charge.set(table.bytes());

        if table.prefixes.is_empty() {
            return;
        }
        let prefixes = std::mem::take(&mut table.prefixes);
        for (prefix, ids) in &prefixes {
            let first = keys.partition_point(|key| *key < &prefix[..]);
            let matching = keys[first..].iter().take_while(|key| key.starts_with(prefix)).count();
            let matching = &keys[first..first + matching];
            if matching.is_empty() {
                continue;
            }
            for id in ids {
                table.notify(&self.clients, *id, Some(matching), author);
            }
        }
        table.prefixes = prefixes;
    }

    /// Notifies all tracking clients that every key may have changed.
    pub(crate) fn flushed(&self) {
        if !self.is_on() {
            return;
        }
        let mut table = self.table.lock();
        table.readers.clear();
        table.key_bytes = 0;
        table.list_bytes = 0;
        self.charge.set(0);
        let ids: Vec<u64> = table.trackers.keys().copied().collect();
        for id in &ids {
            table.notify(&self.clients, *id, None, None);
        }
    }

    /// Invalidates all keys for client `id` and for those that redirect to it, because it may have missed
    /// invalidations before its connection was resumed.
    pub(crate) fn resumed(&self, id: u64) {
        if !self.is_on() {
            return;
        }
        let mut table = self.table.lock();
        let mut affected = Vec::new();
        for (tracker_id, tracker) in &mut table.trackers {
            if *tracker_id == id || tracker.options.redirect == id {
                tracker.broken = false;
                tracker.client.notes(|notes| notes.tracking_broken = false);
                affected.push(*tracker_id);
            }
        }
        for id in affected {
            table.notify(&self.clients, id, None, None);
        }
    }

    pub(crate) fn sizes(&self) -> Sizes {
        let table = self.table.lock();
        Sizes {
            clients: table.trackers.len(),
            keys: table.readers.len(),
            items: table.readers.values().map(Vec::len).sum(),
            prefixes: table.prefixes.len(),
        }
    }
}

impl Table {
    fn bytes(&self) -> usize {
        self.key_bytes + self.list_bytes
    }

    fn leave_prefixes(&mut self, id: u64) {
        self.prefixes.retain(|_, ids| {
            ids.retain(|other| *other != id);
            !ids.is_empty()
        });
    }

    /// Notifies the readers of `key` of its change, and removes them from the table.
    fn notify_readers(&mut self, clients: &Clients, key: &[u8], author: Option<u64>) {
        let Some(readers) = self.readers.remove(key) else { return };
        self.key_bytes -= key.len() + KEY_OVERHEAD_BYTES;
        self.list_bytes -= list_bytes(readers.capacity());
        for id in readers {
            // A client that has switched to broadcast mode since its read is notified only by prefix.
            if self.trackers.get(&id).is_some_and(|tracker| !tracker.options.broadcast) {
                self.notify(clients, id, Some(&[key]), author);
            }
        }
    }

    /// Sends a client an invalidation for `keys`, or for all keys if `None`.
    fn notify(&mut self, clients: &Clients, id: u64, keys: Option<&[&[u8]]>, author: Option<u64>) {
        let Some(tracker) = self.trackers.get_mut(&id) else { return };
        if tracker.options.no_loop && author == Some(id) {
            return;
        }

        let redirect = tracker.options.redirect;
        if redirect == 0 {
            return post(&tracker.client, keys, false);
        }
        if let Some(target) = clients.get(redirect) {
            return post(&target, keys, true);
        }
        if std::mem::replace(&mut tracker.broken, true) {
            return;
        }

        tracker.client.post_as(|notes| {
            notes.tracking_broken = true;
            let mut out = Encoder::new(notes.protocol);
            out.push(2);
            out.bulk(b"tracking-redir-broken");
            out.integer(redirect as i64);
            (notes.protocol == Protocol::Resp3).then(|| Bytes::copy_from_slice(out.bytes()))
        });
    }
}

/// Posts an invalidation for `keys` (all keys if `None`) to `target`. A RESP2 client only receives redirected
/// invalidations, as pub/sub messages, and only while it has a subscription.
fn post(target: &Client, keys: Option<&[&[u8]]>, is_redirected: bool) {
    target.post_as(|notes| {
        let mut out = Encoder::new(notes.protocol);
        match notes.protocol {
            Protocol::Resp3 => {
                out.push(2);
                out.bulk(b"invalidate");
            }
            Protocol::Resp2 if is_redirected && notes.listens() => {
                out.array(3);
                out.bulk(b"message");
                out.bulk(INVALIDATION_CHANNEL);
            }
            Protocol::Resp2 => return None,
        }

        match keys {
            None => out.null(),
            Some(keys) => {
                out.array(keys.len());
                for key in keys {
                    out.bulk(key);
                }
            }
        }
        Some(Bytes::copy_from_slice(out.bytes()))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Drains a client's outbox and returns it as text.
    fn received(client: &Client) -> String {
        let frames: Vec<u8> = client.collect().concat();
        String::from_utf8(frames).unwrap().replace("\r\n", " ")
    }

    #[test]
    fn the_table_fits_into_the_memory_limit() {
        let tracking = Tracking::new(Arc::default());
        tracking.fit_into(Some(20_000));
        tracking.clients.fit_state_into(Some(20_000));
        for _ in 0..2 {
            tracking.read(1, (0..10).map(|byte| vec![byte; 1000]).collect());
            assert_eq!(tracking.sizes().keys, 4);
        }
        for reader in 0..1000 {
            tracking.read(reader, vec![b"popular".to_vec()]);
        }
        assert_eq!(tracking.sizes().items, 1004, "readers may exceed the share of the keys");
        for reader in 1000..3000 {
            tracking.read(reader, vec![b"popular".to_vec()]);
            assert!((tracking.sizes().items * size_of::<u64>()..=17_000).contains(&tracking.clients.state_bytes()));
        }
    }

    #[test]
    fn the_table_is_bounded_and_evicted_keys_are_invalidated() {
        let clients = Arc::new(Clients::default());
        let tracking = Tracking::new(clients.clone());
        let reader = clients.register("p".into(), "l".into(), aidb_env::Mono(0), 9).unwrap().client.clone();
        reader.notes(|notes| notes.protocol = Protocol::Resp3);
        tracking.set_keys_max(2);
        tracking.begin(&reader, &TrackingOptions::default());
        let key = |name: &str| name.as_bytes().to_vec();
        tracking.read(reader.id, vec![key("a"), key("b"), key("a")]);
        assert_eq!((tracking.sizes().keys, received(&reader)), (2, String::new()));
        tracking.read(reader.id, vec![key("c"), key("d")]);
        assert_eq!(received(&reader), ">2 $10 invalidate *1 $1 a >2 $10 invalidate *1 $1 b ");
        tracking.read(reader.id, vec![key("a")]);
        assert_eq!(received(&reader), ">2 $10 invalidate *1 $1 c ", "the others have their turn first");
        tracking.set_keys_max(1);
        assert_eq!((tracking.sizes().keys, received(&reader)), (1, ">2 $10 invalidate *1 $1 d ".into()), "at once");
        tracking.set_keys_max(2);
        tracking.read(reader.id, vec![key("d")]);
        tracking.changed(None, [&b"d"[..], b"d", b"x"].into_iter());
        tracking.changed(None, std::iter::once(&b"d"[..]));
        assert_eq!(received(&reader), ">2 $10 invalidate *1 $1 d ", "once, until it is read again");
        tracking.read(reader.id, vec![key("d")]);
        tracking.begin(
            &reader,
            &TrackingOptions { broadcast: true, prefixes: vec![key("")], ..TrackingOptions::default() },
        );
        tracking.changed(None, std::iter::once(&b"d"[..]));
        assert_eq!(received(&reader), ">2 $10 invalidate *1 $1 d ", "by its prefix alone");
        tracking.flushed();
        assert_eq!((received(&reader), tracking.sizes().items), (">2 $10 invalidate _ ".into(), 0));
        tracking.end(reader.id);
        assert_eq!((tracking.sizes(), tracking.is_on()), (Sizes::default(), false));
    }
}
