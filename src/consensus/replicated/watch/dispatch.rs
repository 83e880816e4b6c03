//! [`Dispatch`]: routes each applied write to the watches on matching prefixes. It is a plain data structure.
//!
//! A write costs one lookup per distinct watched prefix length and does not touch unrelated watches. Each watch has
//! a *subscription* with a small buffer. If the buffer overflows or entries are missing, the subscription is *cut*, and
//! the watch reads from the log until it has caught up.
//!
//! **Invariant:** a subscription receives every matching change from its first index up to its cut, or else up to the
//! last entry. **Tripped by** `replicated_dispatch_misses_range`.

use crate::replicated::knobs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::task::Waker;

use crate::cluster::format::{Write, writes};
use crate::raft::Entry;
use crate::replicated::format::{USER_KEYS, attached, malformed, scheduled, without_prefix};
use crate::replicated::{Change, ChangeKind, Revision};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_env::planted;

/// A write decoded from a log entry.
pub(crate) struct LoggedWrite<'e> {
    write: Write<'e>,
    is_expiry: bool,
    /// The revision after this write, without the cluster ID.
    pub(crate) revision: Revision,
    /// A put's value, copied when the first watch needs it and then shared between watches.
    value: Option<Value>,
}

/// Decodes the writes in a log entry.
pub(crate) fn logged_writes(entry: &Entry) -> impl Iterator<Item = Result<LoggedWrite<'_>>> {
    let mut previous_delete: &[u8] = &[];
    (1..).zip(writes(&entry.data)).map(move |(count, write)| {
        let write = match write.ok_or_else(|| malformed("an entry"))? {
            // When the disk is full, a point delete is logged as a single-key range.
            Write::DeleteRange(key, Some(end)) if end.strip_suffix(&[0]) == Some(key) => Write::Delete(key),
            write => write,
        };
        let deleted = if let Write::Delete(key) = write { key } else { &[] };
        let is_expiry = marks_expiry(previous_delete, deleted);
        previous_delete = deleted;

        let revision = Revision { cluster: 0, index: entry.mark.index, writes: count };
        Ok(LoggedWrite { write, is_expiry, revision, value: None })
    })
}

/// Returns whether deleting `record` immediately before `key` marks that key as expired.
fn marks_expiry(record: &[u8], key: &[u8]) -> bool {
    match scheduled(record) {
        Some((_, scheduled_key)) => key.strip_prefix(USER_KEYS.0) == Some(scheduled_key),
        None => attached(record) == Some(key),
    }
}

/// The watched store keys: `low` is the prefix, and `high` is its exclusive upper bound.
#[derive(Clone)]
pub(crate) struct WatchedKeys {
    pub(crate) low: Vec<u8>,
    pub(crate) high: Vec<u8>,
}

impl WatchedKeys {
    /// Converts a write to a [`Change`], or returns `None` if it touches no watched key.
    pub(crate) fn change_of(&self, logged: &mut LoggedWrite<'_>) -> Option<Change> {
        let low = &self.low[..];
        let high = &self.high[..];
        let (key, kind) = match logged.write {
            Write::Put(key, _) | Write::Delete(key) if !(low..high).contains(&key) => return None,
            Write::Put(key, value) => {
                logged.value.get_or_insert_with(|| value.into());
                (key, ChangeKind::Put)
            }
            Write::Delete(key) if logged.is_expiry => (key, ChangeKind::Expire),
            Write::Delete(key) => (key, ChangeKind::Delete),
            Write::DeleteRange(from, to) => {
                let from = from.max(low);
                let to = to.unwrap_or(high).min(high);
                if from >= to {
                    return None;
                }
                (from, ChangeKind::DeleteRange { end: to.strip_prefix(USER_KEYS.0).map(<[u8]>::to_vec) })
            }
        };

        let key = without_prefix(key).to_vec();
        Some(Change { key, value: logged.value.clone(), kind, revision: logged.revision, ends_batch: false })
    }
}

struct Subscription {
    keys: WatchedKeys,
    /// The first log index that this subscription covers, and the index at which it was cut, if any.
    first_index: u64,
    cut_index: Option<u64>,
    changes: VecDeque<Change>,
    bytes: usize,
    waker: Option<Waker>,
}

impl Subscription {
    /// Buffers a change, or on overflow cuts the subscription before the change's entry.
    fn push(&mut self, change: Change, bytes_max: usize) {
        debug_assert!(self.cut_index.is_none(), "a subscription gets no changes after it is cut off");
        let value_bytes = change.value.as_ref().map_or(0, |value| value.len());
        self.bytes += size_of::<Change>() + change.key.len() + value_bytes;

        if self.changes.is_empty() || !knobs::WATCH_BUFFER_BYTES.record(self.bytes > bytes_max) {
            self.changes.push_back(change);
        } else {
            self.cut(change.revision.index);
        }
    }

    /// Stops buffering and discards any changes from entry `index`, which the watch will read in full from the log.
    fn cut(&mut self, index: u64) {
        while self.changes.back().is_some_and(|change| change.revision.index == index) {
            self.changes.pop_back();
        }
        self.cut_index.get_or_insert(index);
    }
}

/// Changes taken from a subscription's buffer.
pub(crate) struct Delivery {
    pub(crate) changes: VecDeque<Change>,
    /// The changes cover all entries before this index.
    pub(crate) end_index: u64,
    /// Whether the watch has caught up with the applied entries. If so, the next change wakes it.
    pub(crate) is_current: bool,
}

/// The watch subscriptions, indexed by prefix.
#[derive(Default)]
pub(crate) struct Dispatch {
    /// The next log index to dispatch. Earlier entries, which a restarted node applies again, are ignored.
    next_index: u64,
    subscriptions: BTreeMap<u64, Subscription>,
    last_id: u64,
    /// Subscription IDs by prefix, and a count of the prefixes with each length.
    by_prefix: BTreeMap<Vec<u8>, BTreeSet<u64>>,
    prefix_lengths: BTreeMap<usize, usize>,
}

impl Dispatch {
    pub(crate) fn len(&self) -> usize {
        self.subscriptions.len()
    }

    /// Creates a subscription that starts at the next entry, and returns its ID.
    pub(crate) fn subscribe(&mut self, keys: WatchedKeys) -> u64 {
        self.last_id += 1;
        let ids = self.by_prefix.entry(keys.low.clone()).or_default();
        if ids.is_empty() {
            *self.prefix_lengths.entry(keys.low.len()).or_default() += 1;
        }
        ids.insert(self.last_id);

        let subscription = Subscription {
            keys,
            first_index: self.next_index,
            cut_index: None,
            changes: VecDeque::new(),
            bytes: 0,
            waker: None,
        };
        self.subscriptions.insert(self.last_id, subscription);
        self.last_id
    }

    /// Removes a subscription. Returns its waker so that the caller can drop it outside the lock.
    pub(crate) fn unsubscribe(&mut self, id: u64) -> Option<Waker> {
        let subscription = self.subscriptions.remove(&id)?;
        let prefix = &subscription.keys.low;
        let ids = self.by_prefix.get_mut(prefix)?;
        ids.remove(&id);

        if ids.is_empty() {
            self.by_prefix.remove(prefix);
            let count = self.prefix_lengths.get_mut(&prefix.len())?;
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&prefix.len());
            }
        }

        debug_assert!(
            self.by_prefix.len() <= self.subscriptions.len(),
            "a prefix is removed with its last subscription"
        );
        subscription.waker
    }

    /// Takes the buffered changes for a watch that resumes at entry `index`. Returns `None` if the watch must read that
    /// entry from the log.
    pub(crate) fn take(&mut self, id: u64, index: u64, waker: &Waker) -> Option<Delivery> {
        let subscription = self.subscriptions.get_mut(&id).expect("a subscription lives as long as its watch");
        if index < subscription.first_index {
            return None;
        }

        let cut_index = subscription.cut_index.take();
        if cut_index.is_some() {
            subscription.first_index = self.next_index;
        }

        subscription.bytes = 0;
        subscription.waker = Some(waker.clone());
        Some(Delivery {
            changes: std::mem::take(&mut subscription.changes),
            end_index: cut_index.unwrap_or(self.next_index),
            is_current: cut_index.is_none(),
        })
    }

    /// Returns the first log index at or after `index` that may contain a change for the subscription.
    pub(crate) fn quiet_until(&self, id: u64, index: u64) -> u64 {
        let subscription = &self.subscriptions[&id];
        if index < subscription.first_index {
            return index;
        }

        let first_change = subscription.changes.front().map(|change| change.revision.index);
        let end_index = subscription.cut_index.unwrap_or(self.next_index);
        first_change.unwrap_or(end_index).max(index)
    }

    /// Takes the wakers of all watches.
    pub(crate) fn take_wakers(&mut self) -> Vec<Waker> {
        self.subscriptions.values_mut().filter_map(|subscription| subscription.waker.take()).collect()
    }

    /// Dispatches the newly applied `entries`, up to index `applied`. Returns the wakers for the affected watches.
    pub(crate) fn publish(&mut self, applied: u64, entries: &[Entry]) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for entry in entries {
            if entry.mark.index < self.next_index {
                continue;
            }
            self.skip_to(entry.mark.index, &mut wakers);
            debug_assert_eq!(entry.mark.index, self.next_index, "a gap before an entry cuts all subscriptions");

            let dispatched = if self.subscriptions.is_empty() { Ok(()) } else { self.dispatch(entry, &mut wakers) };
            if dispatched.is_ok() {
                self.next_index += 1;
            } else {
                // The entry is malformed. Each watch will read it from the log and report the error.
                self.skip_to(entry.mark.index + 1, &mut wakers);
            }
        }

        self.skip_to(applied + 1, &mut wakers);
        wakers
    }

    /// Cuts all subscriptions if entries before `index` are missing, as after a snapshot.
    fn skip_to(&mut self, index: u64, wakers: &mut Vec<Waker>) {
        if index <= self.next_index {
            return;
        }
        for subscription in self.subscriptions.values_mut() {
            subscription.cut(self.next_index);
            wakers.extend(subscription.waker.take());
        }
        self.next_index = index;
    }

    fn dispatch(&mut self, entry: &Entry, wakers: &mut Vec<Waker>) -> Result<()> {
        let bytes_max = knobs::WATCH_BUFFER_BYTES.get();
        let mut touched = BTreeSet::new();
        let mut ids = Vec::new();

        for logged in logged_writes(entry) {
            let mut logged = logged?;
            self.find_watchers(logged.write, &mut ids);
            for id in ids.drain(..) {
                let subscription = self.subscriptions.get_mut(&id).expect("every indexed subscription exists");
                if subscription.cut_index.is_none()
                    && let Some(change) = subscription.keys.change_of(&mut logged)
                {
                    subscription.push(change, bytes_max);
                    touched.insert(id);
                }
            }
        }

        for id in touched {
            let subscription = self.subscriptions.get_mut(&id).expect("the subscription was just updated");
            if let Some(last) = subscription.changes.back_mut() {
                last.ends_batch = true;
            }
            wakers.extend(subscription.waker.take());
        }
        Ok(())
    }

    /// Appends the IDs of the subscriptions that `write` may affect to `ids`.
    fn find_watchers(&self, write: Write<'_>, ids: &mut Vec<u64>) {
        let (Write::Put(key, _) | Write::Delete(key) | Write::DeleteRange(key, _)) = write;
        for (length, _) in self.prefix_lengths.range(..=key.len()) {
            if let Some(watchers) = self.by_prefix.get(&key[..*length]) {
                ids.extend(watchers);
            }
        }

        // A range delete also affects every prefix that starts inside the range.
        let Write::DeleteRange(from, to) = write else { return };
        planted!("replicated_dispatch_misses_range" => return);
        for (prefix, watchers) in self.by_prefix.range::<[u8], _>((Excluded(from), Unbounded)) {
            if to.is_some_and(|to| **prefix >= *to) {
                break;
            }
            ids.extend(watchers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::format::{begin_entry, put_write};
    use crate::raft::EntryId;

    fn entry(index: u64, writes: &[Write<'_>]) -> Entry {
        let mut data = begin_entry();
        for write in writes {
            put_write(&mut data, *write);
        }
        Entry { mark: EntryId { index, term: 1 }, data: data.into() }
    }

    /// Creates a `Dispatch` that expects entry 1 next, with one waiting subscription per prefix.
    fn watching(prefixes: &[&str]) -> Dispatch {
        let mut dispatch = Dispatch::default();
        dispatch.publish(0, &[]);
        for prefix in prefixes {
            let keys = WatchedKeys { low: prefix.as_bytes().to_vec(), high: [prefix.as_bytes(), b"\xff"].concat() };
            let id = dispatch.subscribe(keys);
            dispatch.take(id, 1, Waker::noop());
        }
        dispatch
    }

    #[test]
    fn write_wakes_only_matching_watches() {
        let woken = |write| watching(&["k", "ka", "kab", "kb", "kb"]).publish(1, &[entry(1, &[write])]).len();
        assert_eq!(woken(Write::Put(b"kc", b"")), 1);
        assert_eq!(woken(Write::Delete(b"kabc")), 3);
        assert_eq!(woken(Write::DeleteRange(b"kaa", Some(b"kb"))), 3);
        assert_eq!(woken(Write::DeleteRange(b"k", Some(b"l"))), 5);
        assert_eq!(woken(Write::Put(b"s1", b"")), 0);
    }

    #[test]
    fn overflow_cuts_buffer_at_entry_boundary() {
        let mut dispatch = watching(&["ka", "kb"]);
        let half = [0; knobs::WATCH_BUFFER_BYTES.spec.production as usize / 2];
        let entries =
            [entry(1, &[Write::Put(b"ka", &half)]), entry(2, &[Write::Delete(b"ka"), Write::Put(b"ka", &half)])];
        dispatch.publish(2, &entries);

        let delivery = dispatch.take(1, 1, Waker::noop()).unwrap();
        assert_eq!((delivery.changes.len(), delivery.end_index, delivery.is_current), (1, 2, false));
        assert!(dispatch.take(1, 2, Waker::noop()).is_none(), "the watch reads entry 2 from the log");
        assert_eq!(dispatch.quiet_until(2, 1), 3, "the unaffected watch must not need to read the log");
    }
}
