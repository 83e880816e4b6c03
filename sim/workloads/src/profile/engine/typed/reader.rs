//! Reads a typed map, whose keys and values wrap those that the checkers know.
//!
//! A key or value that does not read back exactly is passed on as bytes that no client wrote.

use super::schema::{GROUP_KEYS, MapKey, Schema, map_key};
use crate::check::value::{KeyId, Keys, Stamp, encode};
use crate::profile::engine::op::{Bounds, Scan, Span};
use crate::profile::engine::poller::Poller;
use crate::profile::engine::space::{Bytes, Entries, Pair, Reader};
use aidb::async_db::AsyncMapView;
use aidb::typed::MapView;
use aidb::{Readable, Result};
use aidb_sim::host::block_on;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

pub(super) const CHANGED: &[u8] = b"changed";

/// Converts between the rows of a map and the entries of the model.
#[derive(Clone)]
pub(super) struct Rows {
    pub(super) keys: Arc<Keys>,
    /// The version of the map.
    pub(super) version: u32,
}

impl Rows {
    pub(super) fn wrap<S: Schema>(&self, key: KeyId, stamp: Stamp) -> S::Value {
        S::wrap(encode(key, stamp), self.version)
    }

    pub(super) fn payload<S: Schema>(&self, value: S::Value) -> Bytes {
        let payload = S::payload(&value);
        if value == S::wrap(payload.to_vec(), self.version) { payload } else { CHANGED }.to_vec()
    }

    pub(super) fn raw_key(&self, key: &MapKey) -> Bytes {
        let [id] = key.4;
        if id < self.keys.count() && *key == map_key(id) { self.keys.bytes(id) } else { CHANGED }.to_vec()
    }

    pub(super) fn pair<S: Schema>(&self, (key, value): (MapKey, S::Value)) -> Pair {
        (self.raw_key(&key), self.payload::<S>(value))
    }
}

pub(super) fn bounds(span: Span, keys: &Keys) -> (Bound<MapKey>, Bound<MapKey>) {
    let (low, high) = span.id_bounds(keys.count());
    (low.map(map_key), high.map(map_key))
}

/// Returns the prefix that selects exactly the keys of `span`, if there is one.
pub(super) fn group(span: Span) -> Option<(i16,)> {
    (span.start.is_multiple_of(GROUP_KEYS) && span.end == span.start + GROUP_KEYS).then(|| (map_key(span.start).0,))
}

/// Opens the iterator for `$span` on a blocking or async view.
macro_rules! open_iterator {
    ($view:expr, $span:expr, $keys:expr) => {
        match (group($span), bounds($span, $keys)) {
            (Some(group), _) if $span.bounds == Bounds::Closed => $view.prefix_range(group..=group),
            (Some(group), _) => $view.prefix(&group),
            (_, (Bound::Unbounded, Bound::Unbounded)) => $view.iter(),
            (_, (Bound::Excluded(low), Bound::Excluded(high))) if $span.bounds == Bounds::Chained => {
                $view.after(&low).before(&high)
            }
            (_, bounds) => $view.range(bounds),
        }
    };
}

pub(super) struct MapReader<'a, S: Schema, R> {
    pub(super) view: MapView<MapKey, S::Value, S::Codec, R>,
    pub(super) rows: &'a Rows,
}

impl<S: Schema, R: Readable> Reader for MapReader<'_, S, R> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        Ok(self.view.get(&map_key(key))?.map(|value| self.rows.payload::<S>(value)))
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = self.view.multi_get(keys.iter().copied().map(map_key))?;
        Ok(values.into_iter().map(|value| value.map(|value| self.rows.payload::<S>(value))).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        self.view.contains_key(&map_key(key))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.view.ttl(&map_key(key))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        Ok(if back { self.view.last() } else { self.view.first() }?.map(|entry| self.rows.pair::<S>(entry)))
    }

    fn is_empty(&self) -> Result<bool> {
        self.view.is_empty()
    }

    fn len(&self) -> Result<Option<u64>> {
        self.view.len().map(Some)
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        let iterator = open_iterator!(self.view, scan.span, &self.rows.keys);
        let iterator = if scan.skips_cache { iterator.without_caching() } else { iterator };
        Ok(Entries::BothEnds(Box::new(iterator.map(|entry| Ok(self.rows.pair::<S>(entry?))))))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        open_iterator!(self.view, span, &self.rows.keys).keys().rev().map(|key| Ok(self.rows.raw_key(&key?))).collect()
    }
}

pub(super) struct AsyncMapReader<'a, S: Schema> {
    pub(super) view: AsyncMapView<MapKey, S::Value, S::Codec>,
    pub(super) poller: &'a Poller,
    pub(super) rows: &'a Rows,
}

impl<S: Schema> Reader for AsyncMapReader<'_, S> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        Ok(self.poller.finish(async || self.view.get(&map_key(key)).await)?.map(|value| self.rows.payload::<S>(value)))
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = block_on(self.view.multi_get(keys.iter().copied().map(map_key)))?;
        Ok(values.into_iter().map(|value| value.map(|value| self.rows.payload::<S>(value))).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        block_on(self.view.contains_key(&map_key(key)))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        block_on(self.view.ttl(&map_key(key)))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        let entry = if back { block_on(self.view.last()) } else { block_on(self.view.first()) };
        Ok(entry?.map(|entry| self.rows.pair::<S>(entry)))
    }

    fn is_empty(&self) -> Result<bool> {
        block_on(self.view.is_empty())
    }

    fn len(&self) -> Result<Option<u64>> {
        block_on(self.view.len()).map(Some)
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        self.poller
            .entries(open_iterator!(self.view, scan.span, &self.rows.keys), scan, |entry| self.rows.pair::<S>(entry))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        let mut stream = open_iterator!(self.view, span, &self.rows.keys).rev().keys();
        std::iter::from_fn(|| block_on(stream.next())).map(|key| Ok(self.rows.raw_key(&key?))).collect()
    }
}
