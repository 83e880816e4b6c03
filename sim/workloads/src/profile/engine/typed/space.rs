//! [`TypedSpace`]: a typed map without indexes.

use super::MAP_NAME;
use super::reader::{AsyncMapReader, MapReader, Rows, bounds, group};
use super::schema::{MapKey, Schema, map_key};
use crate::check::value::{KeyId, Keys, Stamp};
use crate::profile::engine::edits::Edit;
use crate::profile::engine::op::{Lock, Span};
use crate::profile::engine::space::{Bytes, Event, Events, Reader, Source, Space, Unindexed, WriteFuture};
use crate::profile::engine::watcher::AnyWatcher;
use aidb::async_db::{AsyncMapView, AsyncSnapshot};
use aidb::lsm::CommitInfo;
use aidb::{AsyncDb, AsyncMap, DB, ErrorKind, Keyspace, Map, MapDef, Result, Snapshot, Transaction};
use aidb::{WatchEvent, WriteBatch};
use aidb_env::Env;
use aidb_sim::Simulated;
use aidb_sim::host::block_on;
use std::sync::Arc;

pub(super) struct TypedSpace<S: Schema> {
    map: Map<MapKey, S::Value, S::Codec>,
    /// Present if the workload uses the async API.
    async_map: Option<AsyncMap<MapKey, S::Value, S::Codec>>,
    rows: Rows,
}

/// Makes the one call for `$edit` on any handle.
macro_rules! apply {
    ($space:ident, $map:expr, $edit:expr $(, .$await:tt)?) => {
        match $edit {
            Edit::Put { key, stamp, ttl: None } => $map.put(&map_key(key), &$space.rows.wrap::<S>(key, stamp))$(.$await)?,
            Edit::Put { key, stamp, ttl: Some(ttl) } => {
                $map.put_with_ttl(&map_key(key), &$space.rows.wrap::<S>(key, stamp), ttl)$(.$await)?
            }
            Edit::Delete { key } => $map.delete(&map_key(key))$(.$await)?,
            Edit::DeleteRange(span) => match group(span) {
                Some(group) => $map.delete_prefix(&group)$(.$await)?,
                None => $map.delete_range(bounds(span, &$space.rows.keys))$(.$await)?,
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
            Env::current().violation("wrong-report", "a lossy value was not rejected");
        }
        Ok(())
    }};
}

impl<S: Schema> TypedSpace<S> {
    pub(super) fn open(engine: &DB, db: Option<&AsyncDb>, keys: Arc<Keys>) -> Result<Arc<dyn Space>> {
        let async_map = db.map(|db| block_on(db.map(MapDef::new(MAP_NAME)))).transpose()?;
        let map =
            async_map.as_ref().map_or_else(|| engine.map(MapDef::new(MAP_NAME)), |map| Ok(map.as_ref().clone()))?;
        Ok(Arc::new(Self { map, async_map, rows: Rows { keys, version: 0 } }))
    }

    fn async_map(&self) -> &AsyncMap<MapKey, S::Value, S::Codec> {
        self.async_map.as_ref().expect("the workload uses the async API")
    }

    fn events(&self, watcher: AnyWatcher<MapKey, S::Value>, buffer_bytes: usize) -> Box<dyn Events> {
        let rows = self.rows.clone();
        watcher.into_events(buffer_bytes, move |event| match event {
            WatchEvent::Put { key, value, expires_at } => {
                Event::Put { entry: rows.pair::<S>((key, value)), expires: expires_at.is_some() }
            }
            WatchEvent::Merge { key, operand } => Event::Merge((rows.raw_key(&key), operand.into_vec())),
            WatchEvent::Delete { key } => Event::Delete(rows.raw_key(&key)),
            WatchEvent::DeleteRange { range } => {
                Event::DeleteRange((0..rows.keys.count()).filter(|key| range.contains(&map_key(*key))).collect())
            }
            WatchEvent::Lagged => Event::Lagged,
        })
    }
}

impl<S: Schema> Space for TypedSpace<S> {
    fn keyspace(&self) -> Option<&Keyspace> {
        Some(self.map.raw())
    }

    fn apply(&self, edit: Edit) -> Result<()> {
        match edit {
            Edit::DeleteRange(span) if span == Span::all(&self.rows.keys) => self.map.clear(),
            _ => apply_with_lossy_put!(self, self.map, edit),
        }
    }

    fn apply_async(&self, edit: Edit) -> WriteFuture<'_> {
        Box::pin(async move {
            match edit {
                Edit::DeleteRange(span) if span == Span::all(&self.rows.keys) => self.async_map().clear().await,
                _ => apply!(self, self.async_map(), edit, .await),
            }
        })
    }

    fn apply_in(&self, txn: &mut Transaction, edit: Edit) -> Result<()> {
        apply_with_lossy_put!(self, txn.map(&self.map), edit)
    }

    /// A typed map has only exclusive locks.
    fn get_locked(&self, txn: &mut Transaction, key: KeyId, _lock: Lock) -> Result<Option<Bytes>> {
        Ok(txn.map(&self.map).get_for_update(&map_key(key))?.map(|value| self.rows.payload::<S>(value)))
    }

    fn reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        let rows = &self.rows;
        Ok(match source {
            Source::Latest => Box::new(MapReader::<S, _> { view: self.map.clone(), rows }),
            Source::Snapshot(snapshot) => Box::new(MapReader::<S, _> { view: snapshot.map(&self.map), rows }),
            Source::Transaction(txn) => Box::new(MapReader::<S, _> { view: txn.map(&self.map), rows }),
            Source::ReadOnly(view) => Box::new(MapReader::<S, _> { view: view.map(MapDef::new(MAP_NAME))?, rows }),
            Source::Async(poller, snapshot) => {
                let map = self.async_map();
                let view = snapshot.map_or_else(|| AsyncMapView::clone(map), |snapshot| snapshot.map(map));
                Box::new(AsyncMapReader::<S> { view, poller, rows })
            }
        })
    }

    fn unindexed(&self) -> Option<&dyn Unindexed> {
        Some(self)
    }
}

impl<S: Schema> Unindexed for TypedSpace<S> {
    fn add_to(&self, batch: &mut WriteBatch, edit: Edit) -> Result<()> {
        apply_with_lossy_put!(self, batch.map(&self.map), edit)
    }

    fn ingest(&self, keys: &[KeyId], stamp: Stamp) -> Result<CommitInfo> {
        self.map.ingest(keys.iter().map(|key| (map_key(*key), self.rows.wrap::<S>(*key, stamp))))
    }

    fn watch(&self, span: Span, buffer_bytes: usize) -> Result<(Snapshot, Box<dyn Events>)> {
        let (snapshot, watcher) = match group(span) {
            Some(group) => self.map.watch_prefix(&group),
            None => self.map.watch(bounds(span, &self.rows.keys)),
        }?;
        Ok((snapshot, self.events(AnyWatcher::Blocking(watcher), buffer_bytes)))
    }

    fn watch_async(&self, span: Span, buffer_bytes: usize) -> Result<(AsyncSnapshot, Box<dyn Events>)> {
        let (snapshot, watcher) = match group(span) {
            Some(group) => block_on(self.async_map().watch_prefix(&group)),
            None => block_on(self.async_map().watch(bounds(span, &self.rows.keys))),
        }?;
        Ok((snapshot, self.events(AnyWatcher::Async(watcher), buffer_bytes)))
    }
}
