//! The keys of the user in the store of a group: [`Data`] for a command, a [`View`] for a reader, and the [`Scan`] of both.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use super::format::{USER_KEYS, user_key};
use crate::base::{Error, Result};
use crate::command::store::{Store, Walk};
use crate::lsm::db_iter::Bounds;
use crate::lsm::{Entry, Value, WriteBatch};

/// The longest key. The engine takes a little more, and the difference is for prefixes.
const KEY_BYTES_MAX: usize = 65_000;
/// The most bytes of one call, and of the writes of one command.
pub(super) const CALL_BYTES_MAX: usize = 100 << 20;
/// The bytes that a write needs in an entry, beside its key and value.
const WRITE_BYTES: usize = 9;

/// New values and deletions, by the keys of the group.
type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

static UNCHANGED: Changes = BTreeMap::new();

/// Checks the length of a key.
pub(super) fn checked(key: &[u8]) -> Result<&[u8]> {
    match key.len() {
        ..=KEY_BYTES_MAX => Ok(key),
        len => Err(Error::invalid_argument(format_args!("a key of {len} bytes; the most is {KEY_BYTES_MAX}"))),
    }
}

/// Checks the size of a call.
pub(super) fn check_size(bytes: usize) -> Result<()> {
    if bytes <= CALL_BYTES_MAX {
        return Ok(());
    }
    let most = CALL_BYTES_MAX >> 20;
    Err(Error::invalid_argument(format_args!("a call of {bytes} bytes; a cluster takes {most} MiB at once: split it")))
}

/// The map as a [command](super::Cluster::command) sees it: all earlier writes, and its own.
///
/// No other write comes between its reads and its writes. These take effect together when the command returns `Ok`.
pub struct Data<'a> {
    store: &'a dyn Store,
    changes: Changes,
    bytes: usize,
}

impl<'a> Data<'a> {
    pub(super) fn new(store: &'a dyn Store) -> Data<'a> {
        Data { store, changes: Changes::new(), bytes: 0 }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The key is too long, the disk fails, or this node leads no more. Return the error from the command.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let key = user_key(checked(key.as_ref())?);
        self.changes.get(&key).map_or_else(|| self.store.get(&key), |new| Ok(new.as_deref().map(Value::from)))
    }

    /// Sets the value of a key.
    ///
    /// # Errors
    /// The key has more than 65,000 bytes, or the command's writes more than 100 MiB.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.change(key.as_ref(), Some(value.as_ref()))
    }

    /// Removes a key.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.change(key.as_ref(), None)
    }

    fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let key = user_key(checked(key)?);
        let size = |value: Option<&[u8]>| WRITE_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        let bytes = self.bytes + size(value) - self.changes.get(&key).map_or(0, |before| size(before.as_deref()));
        check_size(bytes)?;
        self.bytes = bytes;
        self.changes.insert(key, value.map(<[u8]>::to_vec));
        Ok(())
    }

    /// Scans the keys in a range.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan<'_> {
        Scan::new(Ok(self.store), &self.changes, Bounds::from_range(&range))
    }

    /// Scans the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        Scan::new(Ok(self.store), &self.changes, Bounds::from_prefix(prefix.as_ref()))
    }

    /// Adds the command's writes to `batch`.
    pub(super) fn finish(self, batch: &mut WriteBatch) {
        for (key, value) in self.changes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
    }
}

/// The map at one moment, read from this node's disk; see [`snapshot`](super::Replicated::snapshot) and
/// [`local`](super::Replicated::local).
///
/// Later writes do not change it. While it lives, the node keeps the values that they replace.
#[derive(Clone)]
pub struct View(pub(super) Result<Arc<dyn Store>>);

impl View {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The key is too long, the disk fails, or the node is closed.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.0.clone()?.get(&user_key(checked(key.as_ref())?))
    }

    /// Scans all keys.
    pub fn iter(&self) -> Scan<'_> {
        self.prefix("")
    }

    /// Scans the keys in a range.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan<'_> {
        self.scan(Bounds::from_range(&range))
    }

    /// Scans the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        self.scan(Bounds::from_prefix(prefix.as_ref()))
    }

    fn scan(&self, bounds: Bounds) -> Scan<'_> {
        Scan::new(self.0.as_deref().map_err(Error::clone), &UNCHANGED, bounds)
    }
}

impl<'a> IntoIterator for &'a View {
    type Item = Result<Entry>;
    type IntoIter = Scan<'a>;

    fn into_iter(self) -> Scan<'a> {
        self.iter()
    }
}

/// Keys with their values, in the order of their bytes; `rev()` turns it. It ends after an error.
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Scan<'a> {
    store: Result<&'a dyn Store>,
    changes: &'a Changes,
    /// The keys that are left: from `low` to below `high`.
    low: Vec<u8>,
    high: Vec<u8>,
    /// The walks from the front and from the back, once they have begun.
    walks: [Option<Box<dyn Walk + 'a>>; 2],
}

impl<'a> Scan<'a> {
    fn new(store: Result<&'a dyn Store>, changes: &'a Changes, Bounds { low, high }: Bounds) -> Scan<'a> {
        let high = high.map_or_else(|| USER_KEYS.1.to_vec(), |high| user_key(&high));
        Scan { store, changes, low: user_key(&low), high, walks: [None, None] }
    }

    fn step(&mut self, backward: bool) -> Result<Option<Entry>> {
        while self.low < self.high {
            let walk = match &mut self.walks[usize::from(backward)] {
                Some(walk) => walk,
                none => none.insert(self.store.clone()?.walk(&self.low, &self.high, backward)?),
            };
            let left = (Bound::Included(&self.low[..]), Bound::Excluded(&self.high[..]));
            let stored = walk.key().filter(|key| RangeBounds::<[u8]>::contains(&left, *key));
            let mut changed = self.changes.range::<[u8], _>(left);
            let changed = if backward { changed.next_back() } else { changed.next() };
            let comes_first =
                |key: &[u8]| stored.is_none_or(|stored| if backward { key >= stored } else { key <= stored });
            let (key, value) = match (changed.filter(|(key, _)| comes_first(key)), stored) {
                (Some((key, value)), _) => (key.clone(), value.as_deref().map(Value::from)),
                (None, Some(key)) => (key.to_vec(), Some(Value::from(walk.value()?))),
                (None, None) => break,
            };
            if stored == Some(&key) {
                walk.next()?;
            }
            match backward {
                true => self.high.clone_from(&key),
                false => self.low = [&key[..], &[0]].concat(),
            }
            if let Some(value) = value {
                return Ok(Some(Entry { key: key[USER_KEYS.0.len()..].to_vec(), value }));
            }
        }
        Ok(None)
    }

    fn advance(&mut self, backward: bool) -> Option<Result<Entry>> {
        self.step(backward).inspect_err(|_| self.high.clear()).transpose()
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        self.advance(false)
    }
}

impl DoubleEndedIterator for Scan<'_> {
    fn next_back(&mut self) -> Option<Result<Entry>> {
        self.advance(true)
    }
}

impl fmt::Debug for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Data").field("writes", &self.changes.len()).finish_non_exhaustive()
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}

impl fmt::Debug for Scan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::MemoryStore;
    use crate::env::StdEnv;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0), Just(1), Just(0xff)], 0..3)
    }

    proptest! {
        #[test]
        fn a_command_scans_its_own_writes_from_both_ends(
            stored in btree_map(key(), Just(b"old".to_vec()), 0..12),
            changes in btree_map(key(), any::<bool>(), 0..8),
            prefix in key(),
            turns in vec(any::<bool>(), 24),
        ) {
            let (store, mut batch, mut model) = (MemoryStore::<StdEnv>::new(), WriteBatch::new(), stored.clone());
            stored.iter().for_each(|(key, value)| batch.put(user_key(key), value));
            [b"j\xff", b"l\0"].iter().for_each(|beside| batch.put(beside, "not the user's"));
            store.write(&mut batch).unwrap();
            let mut data = Data::new(&store);
            for (key, is_put) in changes {
                if is_put { data.put(&key, "new") } else { data.delete(&key) }.unwrap();
                if is_put { model.insert(key, b"new".to_vec()) } else { model.remove(&key) };
            }
            let (mut scan, mut wanted) = (data.prefix(&prefix), model.iter().filter(|(key, _)| key.starts_with(&prefix)));
            for backward in turns {
                let (got, wanted) = if backward { (scan.next_back(), wanted.next_back()) } else { (scan.next(), wanted.next()) };
                let got = got.map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec())).unwrap());
                prop_assert_eq!(got, wanted.map(|(key, value)| (key.clone(), value.clone())));
            }
            prop_assert_eq!(data.range(..=prefix.clone()).count(), model.range(..=prefix.clone()).count());
        }
    }
}
