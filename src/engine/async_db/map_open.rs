//! Migrating, indexing and dropping maps from async code.
//!
//! The long calls run on a worker thread after all earlier writes, and do not hold up later ones.

use super::{AsyncDb, AsyncIndexedMap, AsyncMap};
use crate::base::Result;
use crate::typed::{AssembleMaps, Codec, Key, MapBuilder, MapDef, MapRequest, MapRequests, MapSet, MapTypes};
use std::sync::Arc;

impl AsyncDb {
    /// Prepares to open a map that may be stored at another version; see [`DB::migrate`](crate::DB::migrate).
    pub fn migrate<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'static, &Self, K, V, C, false> {
        MapBuilder::new(self, definition)
    }

    /// Opens several maps, after upgrading all of them or none; see [`DB::upgrade`](crate::DB::upgrade).
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn upgrade<S: MapSet<'static, Self>>(&self, maps: S) -> impl Future<Output = Result<S::Maps>> + Send {
        let mut requests = MapRequests::default();
        let assemble = maps.declare(self, &mut requests);
        async move {
            let mut opened = self.after_writes(move |db| requests.open(db)).await?;
            Ok(assemble(self, &mut opened))
        }
    }

    /// Returns the version at which the map `name` is stored; see [`DB::map_version`](crate::DB::map_version).
    pub async fn map_version(&self, name: &str) -> Result<Option<u32>> {
        let name = name.to_owned();
        self.after_writes(move |db| db.map_version(&name)).await
    }

    /// Deletes a map with its rows and indexes; see [`DB::drop_map`](crate::DB::drop_map).
    ///
    /// It is ordered and [cancelled](super#cancellation) like a write.
    pub async fn drop_map<K: Key, V, C: Codec<V>>(&self, definition: MapDef<'_, K, V, C>) -> Result<bool> {
        let request = MapRequest::new(MapTypes::of(definition));
        self.like_write(move |db| request.drop_map(db)).await
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapBuilder<'static, &AsyncDb, K, V, C, false> {
    /// Opens the map, after migrating it if its stored version differs. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn open(self) -> impl Future<Output = Result<AsyncMap<K, V, C>>> + Send {
        let (db, request) = self.into_request();
        async move { Ok(AsyncMap::new(db, db.after_writes(move |db| request.open(db)).await?.typed())) }
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapBuilder<'static, &AsyncDb, K, V, C, true> {
    /// Opens the map, after migrating it and building its indexes as necessary. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it.
    pub fn open(self) -> impl Future<Output = Result<AsyncIndexedMap<K, V, C>>> + Send {
        let (db, request) = self.into_request();
        async move { Ok(AsyncIndexedMap::new(db, db.after_writes(move |db| request.open(db)).await?.indexed())) }
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapSet<'static, AsyncDb> for MapBuilder<'static, &AsyncDb, K, V, C, false> {
    type Maps = AsyncMap<K, V, C>;

    fn declare(self, db: &AsyncDb, requests: &mut MapRequests<'static>) -> AssembleMaps<AsyncDb, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, Arc::ptr_eq(&db.engine.writes, &own_db.engine.writes));
        Box::new(|db, opened| AsyncMap::new(db, opened.take().typed()))
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapSet<'static, AsyncDb> for MapBuilder<'static, &AsyncDb, K, V, C, true> {
    type Maps = AsyncIndexedMap<K, V, C>;

    fn declare(self, db: &AsyncDb, requests: &mut MapRequests<'static>) -> AssembleMaps<AsyncDb, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, Arc::ptr_eq(&db.engine.writes, &own_db.engine.writes));
        Box::new(|db, opened| AsyncIndexedMap::new(db, opened.take().indexed()))
    }
}
