//! [`TypedSpace`]: a typed map, whose keys and values wrap those that the checkers know.
//!
//! A key or value that does not read back exactly is passed on as bytes that no client wrote.

use super::MAP_NAME;
use super::schema::{GROUP_KEYS, MapKey, Schema, map_key};
use crate::SimEnv;
use crate::check::value::{KeyId, Keys, Stamp, encode};
use crate::host::block_on;
use crate::profile::engine::edits::Edit;
use crate::profile::engine::op::{Bounds, Lock, Scan, Span};
use crate::profile::engine::poller::Poller;
use crate::profile::engine::space::{Bytes, Entries, Event, Events, Pair, Reader, Source, Space, WriteFuture};
use crate::profile::engine::watcher::AnyWatcher;
use aidb::async_db::{AsyncMapView, AsyncSnapshot};
use aidb::lsm::CommitInfo;
use aidb::typed::MapView;
use aidb::{AsyncDb, AsyncMap, Engine, ErrorKind, Keyspace, Map, MapDef, Readable, Result, Snapshot, Transaction};
use aidb::{WatchEvent, WriteBatch};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

const CHANGED: &[u8] = b"changed";

pub(super) struct TypedSpace<S: Schema> {
    map: Map<MapKey, S::Value, S::Codec, SimEnv>,
    /// Present if the workload uses the async API.
    async_map: Option<AsyncMap<MapKey, S::Value, S::Codec, SimEnv>>,
    keys: Arc<Keys>,
}

/// Makes the one call for `$edit` on any handle.
macro_rules! apply {
    ($space:ident, $map:expr, $edit:expr $(, .$await:tt)?) => {
        match $edit {
            Edit::Put { key, stamp, ttl: None } => $map.put(&map_key(key), &wrap::<S>(key, stamp))$(.$await)?,
            Edit::Put { key, stamp, ttl: Some(ttl) } => {
                $map.put_with_ttl(&map_key(key), &wrap::<S>(key, stamp), ttl)$(.$await)?
            }
            Edit::Delete { key } => $map.delete(&map_key(key))$(.$await)?,
            Edit::DeleteRange(span) => match group(span) {
                Some(group) => $map.delete_prefix(&group)$(.$await)?,
                None => $map.delete_range(bounds(span, &$space.keys))$(.$await)?,
            },
            Edit::Merge { .. } => unreachable!("a typed map has no merges"),
        }
    };
}

/// Like `apply`, but some puts are followed by one that the write check must reject.
macro_rules! apply_with_lossy_put {
    ($space:ident, $map:expr, $edit:expr) => {{
        apply!($space, $map, $edit)?;
        if let Edit::Put { key, stamp, .. } = $edit
            && stamp.step.is_multiple_of(3)
            && let Some(lossy) = S::lossy()
            && !$map.put(&map_key(key), &lossy).is_err_and(|error| *error.kind() == ErrorKind::InvalidArgument)
        {
            SimEnv::RUNNING.violation("wrong-report", "a lossy value was not rejected");
        }
        Ok(())
    }};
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

fn wrap<S: Schema>(key: KeyId, stamp: Stamp) -> S::Value {
    S::wrap(encode(key, stamp))
}

fn payload<S: Schema>(value: S::Value) -> Bytes {
    let payload = S::payload(&value);
    if value == S::wrap(payload.to_vec()) { payload } else { CHANGED }.to_vec()
}

fn raw_key(keys: &Keys, key: &MapKey) -> Bytes {
    let [id] = key.4;
    if id < keys.count() && *key == map_key(id) { keys.bytes(id) } else { CHANGED }.to_vec()
}

fn pair<S: Schema>(keys: &Keys, (key, value): (MapKey, S::Value)) -> Pair {
    (raw_key(keys, &key), payload::<S>(value))
}

fn bounds(span: Span, keys: &Keys) -> (Bound<MapKey>, Bound<MapKey>) {
    let (low, high) = span.id_bounds(keys.count());
    (low.map(map_key), high.map(map_key))
}

/// Returns the prefix that selects exactly the keys of `span`, if there is one.
fn group(span: Span) -> Option<(i16,)> {
    (span.start.is_multiple_of(GROUP_KEYS) && span.end == span.start + GROUP_KEYS).then(|| (map_key(span.start).0,))
}

impl<S: Schema> TypedSpace<S> {
    pub(super) fn open(
        engine: &Engine<SimEnv>,
        db: Option<&AsyncDb<SimEnv>>,
        keys: Arc<Keys>,
    ) -> Result<Arc<dyn Space>> {
        let async_map = db.map(|db| block_on(db.map(MapDef::new(MAP_NAME)))).transpose()?;
        let map =
            async_map.as_ref().map_or_else(|| engine.map(MapDef::new(MAP_NAME)), |map| Ok(map.as_ref().clone()))?;
        Ok(Arc::new(Self { map, async_map, keys }))
    }

    fn async_map(&self) -> &AsyncMap<MapKey, S::Value, S::Codec, SimEnv> {
        self.async_map.as_ref().expect("the workload uses the async API")
    }

    fn events(&self, watcher: AnyWatcher<MapKey, S::Value>, buffer_bytes: usize) -> Box<dyn Events> {
        let keys = Arc::clone(&self.keys);
        watcher.into_events(buffer_bytes, move |event| match event {
            WatchEvent::Put { key, value, expires_at } => {
                Event::Put { entry: pair::<S>(&keys, (key, value)), expires: expires_at.is_some() }
            }
            WatchEvent::Merge { key, operand } => Event::Merge((raw_key(&keys, &key), operand.into_vec())),
            WatchEvent::Delete { key } => Event::Delete(raw_key(&keys, &key)),
            WatchEvent::DeleteRange { range } => {
                Event::DeleteRange((0..keys.count()).filter(|key| range.contains(&map_key(*key))).collect())
            }
            WatchEvent::Lagged => Event::Lagged,
        })
    }
}

impl<S: Schema> Space for TypedSpace<S> {
    fn keyspace(&self) -> Option<&Keyspace<SimEnv>> {
        Some(self.map.raw())
    }

    fn add_to(&self, batch: &mut WriteBatch, edit: Edit) -> Result<()> {
        apply_with_lossy_put!(self, batch.map(&self.map), edit)
    }

    fn apply(&self, edit: Edit) -> Result<()> {
        match edit {
            Edit::DeleteRange(span) if span == Span::all(&self.keys) => self.map.clear(),
            _ => apply_with_lossy_put!(self, self.map, edit),
        }
    }

    fn apply_async(&self, edit: Edit) -> WriteFuture<'_> {
        Box::pin(async move {
            match edit {
                Edit::DeleteRange(span) if span == Span::all(&self.keys) => self.async_map().clear().await,
                _ => apply!(self, self.async_map(), edit, .await),
            }
        })
    }

    fn apply_in(&self, txn: &mut Transaction<SimEnv>, edit: Edit) -> Result<()> {
        apply_with_lossy_put!(self, txn.map(&self.map), edit)
    }

    fn ingest(&self, keys: &[KeyId], stamp: Stamp) -> Result<CommitInfo> {
        self.map.ingest(keys.iter().map(|key| (map_key(*key), wrap::<S>(*key, stamp))))
    }

    /// A typed map has only exclusive locks.
    fn get_locked(&self, txn: &mut Transaction<SimEnv>, key: KeyId, _lock: Lock) -> Result<Option<Bytes>> {
        Ok(txn.map(&self.map).get_for_update(&map_key(key))?.map(payload::<S>))
    }

    fn reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        let keys = &*self.keys;
        Ok(match source {
            Source::Latest => Box::new(MapReader::<S, _> { view: self.map.clone(), keys }),
            Source::Snapshot(snapshot) => Box::new(MapReader::<S, _> { view: snapshot.map(&self.map), keys }),
            Source::Transaction(txn) => Box::new(MapReader::<S, _> { view: txn.view(&self.map), keys }),
            Source::ReadOnly(view) => Box::new(MapReader::<S, _> { view: view.map(MapDef::new(MAP_NAME))?, keys }),
            Source::Async(poller, snapshot) => {
                let map = self.async_map();
                let view = snapshot.map_or_else(|| AsyncMapView::clone(map), |snapshot| snapshot.map(map));
                Box::new(AsyncMapReader::<S> { view, poller, keys })
            }
        })
    }

    fn watch(&self, span: Span, buffer_bytes: usize) -> Result<(Snapshot<SimEnv>, Box<dyn Events>)> {
        let (snapshot, watcher) = match group(span) {
            Some(group) => self.map.watch_prefix(&group),
            None => self.map.watch(bounds(span, &self.keys)),
        }?;
        Ok((snapshot, self.events(AnyWatcher::Blocking(watcher), buffer_bytes)))
    }

    fn watch_async(&self, span: Span, buffer_bytes: usize) -> Result<(AsyncSnapshot<SimEnv>, Box<dyn Events>)> {
        let (snapshot, watcher) = match group(span) {
            Some(group) => block_on(self.async_map().watch_prefix(&group)),
            None => block_on(self.async_map().watch(bounds(span, &self.keys))),
        }?;
        Ok((snapshot, self.events(AnyWatcher::Async(watcher), buffer_bytes)))
    }
}

struct MapReader<'a, S: Schema, R> {
    view: MapView<MapKey, S::Value, S::Codec, R>,
    keys: &'a Keys,
}

impl<S: Schema, R: Readable> Reader for MapReader<'_, S, R> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        Ok(self.view.get(&map_key(key))?.map(payload::<S>))
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = self.view.multi_get(keys.iter().copied().map(map_key))?;
        Ok(values.into_iter().map(|value| value.map(payload::<S>)).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        self.view.contains_key(&map_key(key))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.view.ttl(&map_key(key))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        Ok(if back { self.view.last() } else { self.view.first() }?.map(|entry| pair::<S>(self.keys, entry)))
    }

    fn is_empty(&self) -> Result<bool> {
        self.view.is_empty()
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        let iterator = open_iterator!(self.view, scan.span, self.keys);
        let iterator = if scan.skips_cache { iterator.without_caching() } else { iterator };
        Ok(Entries::BothEnds(Box::new(iterator.map(|entry| Ok(pair::<S>(self.keys, entry?))))))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        open_iterator!(self.view, span, self.keys).keys().rev().map(|key| Ok(raw_key(self.keys, &key?))).collect()
    }
}

struct AsyncMapReader<'a, S: Schema> {
    view: AsyncMapView<MapKey, S::Value, S::Codec, SimEnv>,
    poller: &'a Poller,
    keys: &'a Keys,
}

impl<S: Schema> Reader for AsyncMapReader<'_, S> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        Ok(self.poller.finish(async || self.view.get(&map_key(key)).await)?.map(payload::<S>))
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = block_on(self.view.multi_get(keys.iter().copied().map(map_key)))?;
        Ok(values.into_iter().map(|value| value.map(payload::<S>)).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        block_on(self.view.contains_key(&map_key(key)))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        block_on(self.view.ttl(&map_key(key)))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        let entry = if back { block_on(self.view.last()) } else { block_on(self.view.first()) };
        Ok(entry?.map(|entry| pair::<S>(self.keys, entry)))
    }

    fn is_empty(&self) -> Result<bool> {
        block_on(self.view.is_empty())
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        self.poller.entries(open_iterator!(self.view, scan.span, self.keys), scan, |entry| pair::<S>(self.keys, entry))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        let mut stream = open_iterator!(self.view, span, self.keys).rev().keys();
        std::iter::from_fn(|| block_on(stream.next())).map(|key| Ok(raw_key(self.keys, &key?))).collect()
    }
}
