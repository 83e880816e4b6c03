//! [`Data`]: a command's read-write view of the map, plus the key and call size limits.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::scan::{Overlay, Scan, SharedHidden, span, split_put};
use crate::replicated::LeaseId;
use crate::replicated::format::{NEVER, NO_LEASE, numbered, successor, user_key, without_prefix};
use crate::replicated::leases::store::attached_lease;
use crate::replicated::storage::expiry::{deadline_of, millis, system_time};
use crate::replicated::storage::staging::Staging;
use crate::replicated::storage::versions::is_lease_live;
use crate::replicated::typed::catalog::NewRecords;
use crate::replicated::typed::open::OpenMaps;
use crate::replicated::typed::reserved::{around_maps, check_untyped, has_maps, is_map_key};
use crate::replicated::typed::rows::Rows;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::Value;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::store::Store;
use aidb_engine::store::tree::Tree;

/// Maximum key length. The engine allows slightly more, which leaves room for prefixes.
pub(crate) const KEY_BYTES_MAX: usize = 65_000;
/// Maximum size of a call, and of one command's writes.
pub(crate) const CALL_BYTES_MAX: usize = 100 << 20;
/// Per-write overhead in a log entry.
const WRITE_OVERHEAD_BYTES: usize = 9;

/// Returns `key`, or an error if it exceeds [`KEY_BYTES_MAX`].
pub(crate) fn checked(key: &[u8]) -> Result<&[u8]> {
    match key.len() {
        ..=KEY_BYTES_MAX => Ok(key),
        len => Err(Error::invalid_argument(format_args!("a key of {len} bytes exceeds the limit of {KEY_BYTES_MAX}"))),
    }
}

/// Returns an error if a call exceeds [`CALL_BYTES_MAX`].
pub(crate) fn check_size(bytes: usize) -> Result<()> {
    if bytes <= CALL_BYTES_MAX {
        return Ok(());
    }
    let limit_mib = CALL_BYTES_MAX >> 20;
    Err(Error::invalid_argument(format_args!("a call of {bytes} bytes exceeds the limit of {limit_mib} MiB: split it")))
}

/// A [command](crate::replicated::Cluster::command)'s view of the map, which includes all earlier writes and its own.
///
/// No other write can occur between the command's reads and its writes, which take effect atomically when it returns
/// `Ok`.
pub struct Data<'a> {
    store: &'a Arc<dyn Store>,
    pub(crate) maps: &'a OpenMaps,
    now_ms: u64,
    pub(crate) writes: CommandWrites,
    hidden: SharedHidden,
    bytes: usize,
}

/// How long a row lives.
#[derive(Clone, Copy)]
pub(crate) struct Lifetime {
    pub(crate) deadline_ms: u64,
    pub(crate) lease: u64,
}

impl Lifetime {
    pub(crate) const FOREVER: Lifetime = Lifetime { deadline_ms: NEVER, lease: NO_LEASE };

    /// Returns that of a key which exists in `store`.
    pub(crate) fn stored(store: &dyn Store, key: &[u8]) -> Result<Lifetime> {
        Ok(Lifetime { deadline_ms: deadline_of(store, key)?.unwrap_or(NEVER), lease: attached_lease(store, key)? })
    }
}

/// A command's writes, by store key. They are applied in field order.
#[derive(Default)]
pub(crate) struct CommandWrites {
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) records: NewRecords,
    deletes: BTreeSet<Vec<u8>>,
    /// Each value is prefixed with its deadline.
    puts: Tree,
    /// The lease ID for each put that is attached to a lease.
    leases: BTreeMap<Vec<u8>, u64>,
}

impl CommandWrites {
    pub(crate) fn stage(&self, staging: &mut Staging<'_>) -> Result<()> {
        for (low, high) in &self.ranges {
            staging.delete_range(low, high);
        }
        staging.merge_records(&self.records.envelope().records)?;
        for key in &self.deletes {
            staging.delete(key)?;
        }

        let mut cursor = self.puts.cursor();
        cursor.seek(&[]);
        while let Some(key) = cursor.key() {
            let (deadline_ms, value) = split_put(cursor.value());
            let lease = self.leases.get(key).copied().unwrap_or(NO_LEASE);
            staging.put(key, value, deadline_ms, lease)?;
            cursor.next();
        }
        Ok(())
    }
}

impl<'a> Data<'a> {
    pub(crate) fn new(store: &'a Arc<dyn Store>, maps: &'a OpenMaps, now_ms: u64) -> Data<'a> {
        Data { store, maps, now_ms, writes: CommandWrites::default(), hidden: SharedHidden::default(), bytes: 0 }
    }

    /// Returns the cluster time at which this command takes effect, with millisecond precision.
    ///
    /// Cluster time follows the median of the node clocks and never runs backward, even across leader changes. Every
    /// key that [expires](Self::put_with_ttl) at or before this time is already gone.
    pub fn now(&self) -> SystemTime {
        system_time(self.now_ms)
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// Fails if the key is too long, on an I/O error, or if this node has lost leadership. The command should propagate
    /// the error.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_stored(&self.untyped_key(key.as_ref())?)
    }

    fn untyped_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        check_untyped(is_map_key(key), || self.has_maps())?;
        Ok(user_key(checked(key)?))
    }

    fn has_maps(&self) -> Result<bool> {
        Ok(!self.writes.records.is_empty() || has_maps(&**self.store)?)
    }

    pub(crate) fn get_stored(&self, key: &[u8]) -> Result<Option<Value>> {
        match self.writes.puts.get(key) {
            Some(put) => Ok(Some(split_put(&put).1.into())),
            None if self.hidden.lock().around(key).is_some() => Ok(None),
            None => self.store.get(key),
        }
    }

    pub(crate) fn snapshot(&self) -> Rows {
        Rows { store: self.store.clone(), overlay: Some(Overlay::new(&self.writes.puts, &self.hidden)) }
    }

    /// Returns when a key expires, or `None` if it has no TTL or does not exist.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn expires_at(&self, key: impl AsRef<[u8]>) -> Result<Option<SystemTime>> {
        Ok(self.snapshot().deadline(&self.untyped_key(key.as_ref())?)?.map(system_time))
    }

    /// Returns the lifetime of a store key that has a value.
    pub(crate) fn lifetime_of(&self, key: &[u8]) -> Result<Lifetime> {
        let Some(put) = self.writes.puts.get(key) else { return Lifetime::stored(&**self.store, key) };
        Ok(Lifetime { deadline_ms: split_put(&put).0, lease: self.writes.leases.get(key).copied().unwrap_or(NO_LEASE) })
    }

    pub(crate) fn lifetime_of_ttl(&self, ttl: Duration) -> Lifetime {
        Lifetime { deadline_ms: self.now_ms.saturating_add(millis(ttl)), ..Lifetime::FOREVER }
    }

    /// Sets a key's value and clears any TTL.
    ///
    /// # Errors
    /// Fails if the key exceeds 65,000 bytes or the command's writes exceed 100 MiB.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, Duration::MAX)
    }

    /// Sets the value of a key, which expires `ttl` after [`now`](Self::now); see
    /// [`Replicated::put_with_ttl`](crate::replicated::Replicated::put_with_ttl).
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub fn put_with_ttl(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.put_stored(self.untyped_key(key.as_ref())?, value.as_ref(), self.lifetime_of_ttl(ttl))
    }

    pub(crate) fn put_stored(&mut self, key: Vec<u8>, value: &[u8], lifetime: Lifetime) -> Result<()> {
        self.count_write(&key, value.len())?;
        self.writes.deletes.remove(&key);
        self.writes.leases.remove(&key);
        self.writes.puts.insert(&key, &numbered(lifetime.deadline_ms, value));
        if lifetime.lease != NO_LEASE {
            self.writes.leases.insert(key, lifetime.lease);
        }
        Ok(())
    }

    /// Sets the value of a key, and attaches it to a lease; see
    /// [`Replicated::put_with_lease`](crate::replicated::Replicated::put_with_lease).
    ///
    /// # Errors
    /// Same as [`put`](Self::put). If the lease has ended, the whole call fails with
    /// [`NotFound`](aidb_engine::ErrorKind::NotFound).
    pub fn put_with_lease(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: LeaseId) -> Result<()> {
        let lifetime = Lifetime { lease: lease.checked()?, ..Lifetime::FOREVER };
        self.put_stored(self.untyped_key(key.as_ref())?, value.as_ref(), lifetime)
    }

    /// Returns whether a lease is still live. For `LeaseId(token)`, this tells whether the
    /// [holder](crate::replicated::Lock::token) still has its lock.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn has_lease(&self, lease: LeaseId) -> Result<bool> {
        is_lease_live(&**self.store, lease.0)
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.delete_stored(self.untyped_key(key.as_ref())?)
    }

    pub(crate) fn delete_stored(&mut self, key: Vec<u8>) -> Result<()> {
        self.count_write(&key, 0)?;
        self.hidden.lock().add(&key, &successor(&key));
        self.writes.puts.remove(&key);
        self.writes.deletes.insert(key);
        Ok(())
    }

    /// Removes all keys in a range, using one small write regardless of how many there are.
    ///
    /// # Errors
    /// Fails if the command's writes exceed 100 MiB.
    pub fn delete_range<K: AsRef<[u8]>>(&mut self, range: impl RangeBounds<K>) -> Result<()> {
        let (low, high) = span(Bounds::from_range(&range));
        check_untyped([&low, &high].iter().any(|bound| is_map_key(without_prefix(bound))), || self.has_maps())?;
        for (low, high) in around_maps((&low, &high), || self.has_maps())? {
            self.delete_span((low.to_vec(), high.to_vec()))?;
        }
        Ok(())
    }

    pub(crate) fn delete_span(&mut self, (low, high): (Vec<u8>, Vec<u8>)) -> Result<()> {
        if low < high {
            self.set_bytes(self.bytes + WRITE_OVERHEAD_BYTES + low.len() + high.len())?;
            self.hidden.lock().add(&low, &high);
            self.writes.puts.remove_range(&low, Some(&high), &mut Default::default());
            self.writes.ranges.push((low, high));
        }
        Ok(())
    }

    /// Accounts for a write's size, replacing any earlier write to the same store key.
    fn count_write(&mut self, key: &[u8], value_bytes: usize) -> Result<()> {
        let size = |value_bytes| WRITE_OVERHEAD_BYTES + key.len() + value_bytes;
        let replaced_bytes = match self.writes.puts.get(key) {
            Some(put) => size(split_put(&put).1.len()),
            None if self.writes.deletes.contains(key) => size(0),
            None => 0,
        };

        self.set_bytes(self.bytes + size(value_bytes) - replaced_bytes)
    }

    fn set_bytes(&mut self, bytes: usize) -> Result<()> {
        check_size(bytes)?;
        self.bytes = bytes;
        Ok(())
    }

    /// Scans a snapshot of the keys in a range. The command may write during the scan.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan<'a> {
        self.scan(Bounds::from_range(&range))
    }

    /// Scans a snapshot of the keys that start with `prefix`. The command may write during the scan.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan<'a> {
        self.scan(Bounds::from_prefix(prefix.as_ref()))
    }

    fn scan(&self, bounds: Bounds) -> Scan<'a> {
        let mut scan = Scan::new(Ok(&**self.store), bounds);
        scan.overlay = Some(Overlay::new(&self.writes.puts, &self.hidden));
        scan.hides_maps = (!self.writes.records.is_empty()).then_some(true);
        scan
    }

    pub(crate) fn discard_writes(&mut self) {
        *self = Data::new(self.store, self.maps, self.now_ms);
    }

    pub(crate) fn finish(self) -> CommandWrites {
        self.writes
    }
}

impl fmt::Debug for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Data").field("written_bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::storage::staging::StagingRules;
    use aidb_engine::lsm::{Entry, WriteBatch};
    use aidb_engine::store::MemoryStore;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0), Just(1), Just(0xff)], 0..3)
    }

    fn store_with_keys(keys: impl Iterator<Item: AsRef<[u8]>>) -> Arc<dyn Store> {
        let store = Arc::new(MemoryStore::new());
        let mut batch = WriteBatch::new();
        for key in keys {
            batch.put(user_key(key.as_ref()), "old");
        }
        for internal_key in &[b"j\xff", b"l\0"] {
            batch.put(internal_key, "internal record");
        }
        store.write(&mut batch).unwrap();
        store
    }

    fn pair(entry: Result<Entry>) -> (Vec<u8>, Vec<u8>) {
        entry.map(|entry| (entry.key, entry.value.to_vec())).unwrap()
    }

    proptest! {
        #[test]
        fn scans_see_earlier_writes_in_both_directions(
            mut model in btree_map(key(), Just(b"old".to_vec()), 0..12),
            steps in vec((0..12u8, key(), key()), 0..60),
        ) {
            let store = store_with_keys(model.keys());
            let maps = OpenMaps::default();
            let mut data = Data::new(&store, &maps, 0);
            let mut scan = data.prefix("");
            let mut expected = model.clone();
            for (step, key, other) in steps {
                match step {
                    0 | 1 => {
                        data.put(&key, &other).unwrap();
                        model.insert(key, other.clone());
                    }
                    2..=4 => {
                        data.delete(&key).unwrap();
                        model.remove(&key);
                    }
                    5 => {
                        data.delete_range(key.clone()..other.clone()).unwrap();
                        model.retain(|candidate, _| !(&key..&other).contains(&candidate));
                    }
                    6 => {
                        scan = data.range(key.clone()..);
                        expected = model.clone().split_off(&key);
                    }
                    7 => {
                        scan = data.prefix(&key);
                        expected = model.clone();
                        expected.retain(|candidate, _| candidate.starts_with(&key));
                    }
                    8 | 9 => prop_assert_eq!(scan.next().map(pair), expected.pop_first()),
                    _ => prop_assert_eq!(scan.next_back().map(pair), expected.pop_last()),
                }
                prop_assert_eq!(data.get(&other).unwrap().map(Vec::from), model.get(&other).cloned());
            }
            prop_assert!(data.prefix("").map(pair).eq(model.clone()));
            let mut staging = Staging::new(&*store, StagingRules::PLAIN);
            data.finish().stage(&mut staging).unwrap();
            store.write(&mut staging.batch).unwrap();
            prop_assert!(Data::new(&store, &maps, 0).prefix("").map(pair).eq(model));
        }
    }

    #[test]
    fn popped_keys_coalesce_into_one_hidden_range() {
        let store = store_with_keys((0..100u8).map(|key| [key]));
        let maps = OpenMaps::default();
        let mut data = Data::new(&store, &maps, 0);
        for _ in 0..40 {
            data.delete(pair(data.prefix("").next().unwrap()).0).unwrap();
            data.delete(pair(data.prefix("").next_back().unwrap()).0).unwrap();
        }
        let around = |key: u8| data.hidden.lock().around(&user_key(&[key])).unwrap();
        assert_eq!((around(0), around(99)), (around(37), around(62)));
    }
}
