//! Finding, migrating, copying and indexing maps from async code.
//!
//! The long calls run on a worker thread after all earlier writes, and do not hold up later ones.

use super::{AsyncDb, AsyncIndexedMap, AsyncMap};
use crate::base::Result;
use crate::env::Env;
use crate::typed::{AssembleMaps, Codec, Key, MapBuilder, MapDef, MapRequest, MapRequests, MapSet, MapTypes};
use std::sync::Arc;

impl<E: Env> AsyncDb<E> {
    /// Opens a typed map if it exists; see [`Engine::find_map`](crate::Engine::find_map).
    pub async fn find_map<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> Result<Option<AsyncMap<K, V, C, E>>> {
        let request = MapRequest::new(MapTypes::of(definition));
        let found = self.after_writes(move |db| request.find(db)).await?;
        Ok(found.map(|map| AsyncMap::new(self, map.typed())))
    }

    /// Prepares to open a map that may be stored at another version; see [`Engine::migrate`](crate::Engine::migrate).
    pub fn migrate<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'static, &Self, K, V, C, false> {
        MapBuilder::new(self, definition)
    }

    /// Prepares to open a map with secondary indexes; see [`Index`](crate::Index).
    pub fn indexed<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'static, &Self, K, V, C, true> {
        MapBuilder::new(self, definition)
    }

    /// Opens several maps, after upgrading all of them or none; see [`Engine::upgrade`](crate::Engine::upgrade).
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn upgrade<S: MapSet<'static, Self, E>>(&self, maps: S) -> impl Future<Output = Result<S::Maps>> + Send {
        let mut requests = MapRequests::default();
        let assemble = maps.declare(self, &mut requests);
        async move {
            let mut opened = self.after_writes(move |db| requests.open(db)).await?;
            Ok(assemble(self, &mut opened))
        }
    }

    /// Returns the version at which the map `name` is stored; see [`Engine::map_version`](crate::Engine::map_version).
    pub async fn map_version(&self, name: &str) -> Result<Option<u32>> {
        let name = name.to_owned();
        self.after_writes(move |db| db.map_version(&name)).await
    }

    /// Moves all entries of `old` to `new`; see [`Engine::copy_map`](crate::Engine::copy_map).
    ///
    /// # Cancellation
    /// A copy that has started runs to its end, or until the database is closed. The same call waits for it.
    pub async fn copy_map<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: MapDef<'_, K, V, C>,
        new: MapDef<'_, NewK, NewV, NewC>,
        convert: impl FnMut(K, V) -> (NewK, NewV) + Send + 'static,
    ) -> Result<bool> {
        let (old, new) = (MapTypes::of(old), MapTypes::of(new));
        self.after_writes(move |db| db.copy_typed::<K, V, C, NewK, NewV, NewC>(old, new, convert)).await
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'static, &AsyncDb<E>, K, V, C, false> {
    /// Opens the map, after migrating it if its stored version differs. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn open(self) -> impl Future<Output = Result<AsyncMap<K, V, C, E>>> + Send {
        let (db, request) = self.into_request();
        async move { Ok(AsyncMap::new(db, db.after_writes(move |db| request.open(db)).await?.typed())) }
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'static, &AsyncDb<E>, K, V, C, true> {
    /// Opens the map, after migrating it and building its indexes as necessary. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn open(self) -> impl Future<Output = Result<AsyncIndexedMap<K, V, C, E>>> + Send {
        let (db, request) = self.into_request();
        async move { Ok(AsyncIndexedMap::new(db, db.after_writes(move |db| request.open(db)).await?.indexed())) }
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapSet<'static, AsyncDb<E>, E>
    for MapBuilder<'static, &AsyncDb<E>, K, V, C, false>
{
    type Maps = AsyncMap<K, V, C, E>;

    fn declare(self, db: &AsyncDb<E>, requests: &mut MapRequests<'static>) -> AssembleMaps<AsyncDb<E>, E, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, Arc::ptr_eq(&db.engine.writes, &own_db.engine.writes));
        Box::new(|db, opened| AsyncMap::new(db, opened.take().typed()))
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapSet<'static, AsyncDb<E>, E>
    for MapBuilder<'static, &AsyncDb<E>, K, V, C, true>
{
    type Maps = AsyncIndexedMap<K, V, C, E>;

    fn declare(self, db: &AsyncDb<E>, requests: &mut MapRequests<'static>) -> AssembleMaps<AsyncDb<E>, E, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, Arc::ptr_eq(&db.engine.writes, &own_db.engine.writes));
        Box::new(|db, opened| AsyncIndexedMap::new(db, opened.take().indexed()))
    }
}
