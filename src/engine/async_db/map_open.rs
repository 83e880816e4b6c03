//! Finding, migrating, copying and indexing maps from async code.
//!
//! The long calls run on a worker thread after all earlier writes, and do not hold up later ones.

use super::{AsyncDb, AsyncIndexedMap, AsyncMap};
use crate::base::Result;
use crate::env::Env;
use crate::typed::{Codec, IndexSet, Key, MapBuilder, MapDef, MapRequest, MapTypes, MapView};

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

    /// Moves all entries of `old` to `new`; see [`Engine::copy_map`](crate::Engine::copy_map).
    ///
    /// # Cancellation
    /// A copy that has started runs to its end, or until the database is closed. The same call waits for it or resumes it.
    pub async fn copy_map<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: MapDef<'_, K, V, C>,
        new: MapDef<'_, NewK, NewV, NewC>,
        convert: impl FnMut(K, V) -> (NewK, NewV) + Send + 'static,
    ) -> Result<bool> {
        let (old, new) = (MapTypes::of(old), MapTypes::of(new));
        self.after_writes(move |db| db.copy_typed::<K, V, C, NewK, NewV, NewC>(&old, &new, convert)).await
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'static, &AsyncDb<E>, K, V, C, false> {
    /// Opens the map, after migrating it if its stored version differs. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it or resumes it.
    pub fn open(self) -> impl Future<Output = Result<AsyncMap<K, V, C, E>>> + Send {
        let (db, request) = self.into_request();
        async move { Ok(AsyncMap::new(db, db.after_writes(move |db| request.open(db)).await?.typed())) }
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'static, &AsyncDb<E>, K, V, C, true> {
    /// Opens the map, after migrating it and building its indexes as necessary. It fails like the blocking call.
    ///
    /// # Cancellation
    /// Work that has started runs to its end, or until the database is closed. The same call waits for it or resumes it.
    pub fn open(self) -> impl Future<Output = Result<AsyncIndexedMap<K, V, C, E>>> + Send {
        let (db, request) = self.into_request();
        async move {
            let (context, indexed) = db.after_writes(move |db| IndexSet::open(db, request)).await?;
            Ok(AsyncIndexedMap::new(db, MapView::new(context, indexed)))
        }
    }
}
