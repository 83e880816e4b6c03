//! [`AsyncMap`]: a typed map whose calls go to the cluster. The blocking [`Map`] is built on it.

use std::sync::Arc;
use std::time::Duration;

use super::blocking::{Blocking, Map};
use super::format::Envelope;
use super::open::{Definition, EncodedRow, OpenMap};
use super::view::{MapSource, MapView, bounds_of_prefix, encode_prefix, range_bounds};
use super::watch::MapWatch;
use crate::cluster::format::{Write, begin_entry, put_write};
use crate::replicated::format::{Request, numbered};
use crate::replicated::storage::expiry::millis;
use crate::replicated::{AsyncReplicated, Call, LeaseId, Revision, Txn, Versioned, View, Wait};
use crate::runtime::tasks::run_blocking;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, MapDef, Plain};

/// The `async` version of [`Map`]; see [`AsyncReplicated::map`]. Cheap to clone.
///
/// As on [`AsyncReplicated`], a call starts when its method returns, and writes take effect in that order. To scan, take
/// a [`snapshot`](MapView::snapshot).
pub type AsyncMap<K, V, C = Plain> = MapView<K, V, C, AsyncReplicated>;

impl AsyncReplicated {
    /// Opens a typed map; see [`Replicated::map`](crate::replicated::Replicated::map).
    pub fn map<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> Wait<'static, Result<AsyncMap<K, V, C>>> {
        let opening = self.open_map(&Definition::of(definition));
        let calls = self.clone();
        Wait::new(async move { Ok(MapView::new(opening.await?, calls)) })
    }

    pub(crate) fn open_map(&self, definition: &Definition<'_>) -> Wait<'static, Result<Arc<OpenMap>>> {
        if let Some(map) = self.shared.maps.find(definition) {
            return Wait::new(async { Ok(map) });
        }

        let calls = self.clone();
        let name = definition.name.to_owned();
        let definition = definition.with_name("");
        self.within_deadline(async move {
            let (map, extended) = calls.find_map(&definition, &name).await?;
            if map.is_committed {
                // Unless another schema was first, the map is usable, and its writes bring the record along.
                if let Some(record) = extended
                    && let Err(error) = calls.merge_record(&name, &record).await
                    && *error.kind() == aidb_engine::ErrorKind::InvalidArgument
                {
                    return Err(error);
                }
                return Ok(map);
            }

            let created = calls.merge_record(&name, &map.codec.new_record()).await;
            // If another node was first, this names the difference. Opening has no outcome that could be unknown.
            match (calls.find_map(&definition, &name).await?, created) {
                ((map, _), _) if map.is_committed => Ok(map),
                (_, Err(error)) if *error.kind() != aidb_engine::ErrorKind::Unknown => Err(error),
                _ => Err(Error::timed_out(format_args!("no leader has created the map {name:?} in time"))),
            }
        })
    }

    /// Compares a definition with an up-to-date view.
    fn find_map(&self, definition: &Definition<'_>, name: &str) -> Call<super::open::Opened> {
        let name = name.to_owned();
        let definition = definition.with_name("");
        self.read_view(name.len(), move |view| async move {
            run_blocking(|| view.maps.open_committed(&definition.with_name(&name), &view.rows()?))
        })
    }

    fn merge_record(&self, map: &str, record: &[u8]) -> Call<()> {
        let envelope = Envelope { records: vec![(map, record)], ..Envelope::default() };
        self.begin(&self.shared.writes, Ok(envelope.around(Request::Write(&begin_entry()).encode())), |_| Ok(()))
    }

    pub(crate) fn put_row(&self, map: &OpenMap, row: Result<EncodedRow>, ttl: Option<Duration>) -> Call<()> {
        let request = row.map(|EncodedRow { key, value, record }| {
            let request = match ttl {
                Some(ttl) => Request::Expiring(&entry_with(Write::Put(&key, &numbered(millis(ttl), &value)))).encode(),
                None => Request::Write(&entry_with(Write::Put(&key, &value))).encode(),
            };
            envelope(map, record.as_deref(), false).around(request)
        });
        self.begin_write(request, |_| Ok(()))
    }

    pub(crate) fn delete_row(&self, key: Result<Vec<u8>>) -> Call<()> {
        self.begin_write(key.map(|key| Request::Write(&entry_with(Write::Delete(&key))).encode()), |_| Ok(()))
    }

    pub(crate) fn delete_span(&self, (low, high): (Vec<u8>, Vec<u8>)) -> Call<()> {
        let entry = entry_with(Write::DeleteRange(&low, Some(&high)));
        self.begin_write(Ok(Request::Write(&entry).encode()), |_| Ok(()))
    }

    /// Starts a compare-and-set of the store key `key` that keeps its deadline and lease.
    pub(crate) fn swap_row(
        &self,
        map: &OpenMap,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&EncodedRow>,
    ) -> Call<bool> {
        let request = Request::Swap { key, old, new: new.map(|row| &row.value[..]) }.encode();
        let envelope = envelope(map, new.and_then(|row| row.record.as_deref()), old.is_some() && new.is_some());
        self.begin_write(Ok(envelope.around(request)), |reply| Ok(reply.is_none()))
    }
}

fn entry_with(write: Write<'_>) -> Vec<u8> {
    let mut entry = begin_entry();
    put_write(&mut entry, write);
    entry
}

fn envelope<'a>(map: &'a OpenMap, record: Option<&'a [u8]>, keeps_lifetime: bool) -> Envelope<'a> {
    Envelope { records: Vec::from_iter(record.map(|record| (map.name(), record))), keeps_lifetime }
}

/// # Async calls
/// Each starts the call with the same name on [`Map`].
impl<K: Key, V: 'static, C: Codec<V>> AsyncMap<K, V, C> {
    /// Returns a handle whose calls have a deadline; see [`AsyncReplicated::with_timeout`].
    #[must_use = "only the returned calls have the deadline"]
    pub fn with_timeout(&self, time: Duration) -> Self {
        MapView::new(self.map.clone(), self.source.with_timeout(time))
    }

    /// Returns a blocking handle to the same map.
    pub fn to_blocking(&self) -> Map<K, V, C> {
        MapView::new(self.map.clone(), Blocking(AsyncReplicated { waiting_bytes_max: u64::MAX, ..self.source.clone() }))
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Wait<'static, Result<Option<V>>> {
        let started = self.map.key(key).map(|key| (self.source.get_stored(&key), key));
        let map = self.map.clone();
        Wait::new(async move {
            let (call, key) = started?;
            let Some(value) = call.await? else { return Ok(None) };
            map.decode::<K, V, C>(&key, &value).map(Some)
        })
    }

    /// Returns the value of `key` with its revisions and lease.
    pub fn get_versioned(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Wait<'static, Result<Option<Versioned<V>>>> {
        let started = self.map.key(key).map(|key| (self.source.get_stored_versioned(key.clone()), key));
        let map = self.map.clone();
        Wait::new(async move {
            let (call, key) = started?;
            let Some(found) = call.await? else { return Ok(None) };
            map.decode::<K, V, C>(&key, &found.value).map(|value| Some(found.with_value(value)))
        })
    }

    /// Returns true if `key` has a value, without decoding it.
    pub fn contains_key(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Call<bool> {
        let request = self.map.key(key).map(|key| Request::Get(&key).encode());
        self.source.begin(&self.source.shared.reads, request, |value| Ok(value.is_some()))
    }

    /// Returns the map as of a point after every acknowledged write. Its reads block on this node's disk.
    pub fn snapshot(&self) -> Call<MapView<K, V, C, View>> {
        let map = self.map.clone();
        self.source.read_view(0, |view| async { Ok(MapView::new(map, view)) })
    }

    /// Sets `key` to `value`, and removes any time to live or lease.
    pub fn put(&self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Call<()> {
        self.source.put_row(&self.map, self.row(key, value), None)
    }

    /// Sets `key` to `value` until `ttl` has passed.
    pub fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Call<()> {
        self.source.put_row(&self.map, self.row(key, value), Some(ttl))
    }

    /// Sets `key` to `value` until `lease` ends, and returns the revision of the write.
    pub fn put_with_lease(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        lease: LeaseId,
    ) -> Call<Revision> {
        self.source.write_for_revision(Txn::new().put_in(self, key, value).with_lease(lease))
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Call<bool> {
        self.row(key, value)
            .map_or_else(Call::failed, |row| self.source.swap_row(&self.map, &row.key, None, Some(&row)))
    }

    /// Atomically replaces the value of `key` with the result of `update`. Unlike the other calls, it runs only while it
    /// is awaited.
    pub fn update<'a>(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V> + Send + 'a,
    ) -> Wait<'a, Result<Option<V>>>
    where
        V: Send,
    {
        let key = self.map.key(key);
        let this = self.clone();
        Wait::new(async move {
            let key = key?;
            loop {
                let old = this.source.get_stored(&key).await?;
                let value = match &old {
                    Some(old) => Some(this.map.decode::<K, V, C>(&key, old)?),
                    None => None,
                };
                let new = this.source.shared.maps.run_callback(|| update(value));
                let row = new.as_ref().map(|value| this.map.row::<V, C>(key.clone(), value)).transpose()?;
                if this.source.swap_row(&this.map, &key, old.as_deref(), row.as_ref()).await? {
                    return Ok(new);
                }
            }
        })
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Call<()> {
        self.source.delete_row(self.map.key(key))
    }

    /// Removes every key in `range`.
    pub fn delete_range(&self, range: impl KeyRange<K>) -> Call<()> {
        self.source.delete_span(self.map.span(range_bounds(&range)))
    }

    /// Removes every key that starts with `prefix`.
    pub fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Call<()> {
        self.source.delete_span(self.map.span(bounds_of_prefix(prefix)))
    }

    /// Removes every entry.
    pub fn clear(&self) -> Call<()> {
        self.source.delete_span(self.map.span(Bounds::default()))
    }

    /// Streams the changes that follow a revision.
    pub fn watch(&self, after: Revision) -> MapWatch<K, V> {
        MapWatch::new::<C>(&self.source, &self.map, &[], after)
    }

    /// Streams the changes to the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized), after: Revision) -> MapWatch<K, V> {
        MapWatch::new::<C>(&self.source, &self.map, encode_prefix(prefix).as_ref(), after)
    }
}

impl<K, V, C, S> MapView<K, V, C, S> {
    pub(crate) fn row(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<EncodedRow> {
        self.map.row(self.map.key(key)?, value)
    }
}
