//! [`AsyncRowWriter`]: runs a [`RowWriter`] in an async transaction.

use super::map_index_view::SharedIndexes;
use super::{AsyncMapView, AsyncView};
use crate::base::Result;
use crate::env::Env;
use crate::lsm::{Lifetime, Transaction};
use crate::typed::{Codec, Key, KeyWriter, RowWriter};
use std::sync::Arc;

pub(super) struct AsyncRowWriter<'a, E: Env> {
    rows: &'a AsyncView<E>,
    name: Arc<str>,
    indexes: Option<SharedIndexes<E>>,
}

impl<K, V, C, E: Env> AsyncMapView<K, V, C, E> {
    pub(super) fn row_writer(&self, indexes: Option<SharedIndexes<E>>) -> AsyncRowWriter<'_, E> {
        AsyncRowWriter { rows: self.0.raw(), name: Arc::clone(&self.0.name), indexes }
    }
}

impl<E: Env> AsyncRowWriter<'_, E> {
    pub(super) async fn put(self, key: KeyWriter, value: Vec<u8>, lifetime: Lifetime) -> Result<()> {
        self.run(move |writer| writer.put(&key, &value, lifetime)).await
    }

    pub(super) async fn delete(self, key: KeyWriter) -> Result<()> {
        self.run(move |writer| writer.delete(&key)).await
    }

    pub(super) async fn put_if_absent(self, key: KeyWriter, value: Vec<u8>) -> Result<bool> {
        self.run(move |writer| writer.put_if_absent(&key, &value)).await
    }

    pub(super) async fn update<K: Key, V: Send + 'static, C: Codec<V>>(
        self,
        key: KeyWriter,
        mut update: Box<dyn FnMut(Option<V>) -> Option<V> + Send>,
    ) -> Result<Option<V>> {
        self.run(move |writer| writer.update::<K, V, C>(&key, &mut update)).await
    }

    async fn run<T: Send + 'static>(
        self,
        mut write: impl FnMut(RowWriter<'_, E>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let AsyncRowWriter { rows: view, name, indexes } = self;
        let rows = Arc::clone(&view.source.keyspace);
        let body = move |transaction: &mut Transaction<E>| {
            // The write counts as a handle of the map even after its future is dropped.
            let _in_use = &name;
            let indexes = indexes.as_deref().map(|indexes| &***indexes);
            write(RowWriter { transaction: Some(transaction), rows: &rows, indexes })
        };
        view.db.try_transact(body).await
    }
}
