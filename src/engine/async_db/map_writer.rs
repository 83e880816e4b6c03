//! [`AsyncRowWriter`]: runs a [`RowWriter`] in the write queue.
//!
//! Its reads happen there too, so that it is ordered and cancelled like any other write.

use super::map_index_view::SharedIndexes;
use super::{AsyncMapView, AsyncView};
use crate::base::Result;
use crate::blocking::OnCancel;
use crate::lsm::txn::TxnAttempt;
use crate::lsm::{Lifetime, Transaction, TransactionOptions};
use crate::typed::{Codec, Key, KeyWriter, MapContext, RowBounds, RowWriter};
use std::sync::Arc;

pub(super) struct AsyncRowWriter<'a> {
    rows: &'a AsyncView,
    context: Arc<MapContext>,
    indexes: Option<SharedIndexes>,
}

impl<K, V, C> AsyncMapView<K, V, C> {
    pub(super) fn row_writer(&self, indexes: Option<SharedIndexes>) -> AsyncRowWriter<'_> {
        AsyncRowWriter { rows: self.0.raw(), context: Arc::clone(&self.0.context), indexes }
    }
}

impl AsyncRowWriter<'_> {
    pub(super) async fn put(self, key: KeyWriter, value: Vec<u8>, lifetime: Lifetime) -> Result<()> {
        self.run(key.as_ref().len() + value.len(), move |writer| writer.put(&key, &value, lifetime)).await
    }

    pub(super) async fn delete(self, key: KeyWriter) -> Result<()> {
        self.run(key.as_ref().len(), move |writer| writer.delete(&key)).await
    }

    pub(super) async fn delete_range(self, range: RowBounds) -> Result<()> {
        self.run(0, move |writer| writer.delete_range(&range)).await
    }

    pub(super) async fn put_if_absent(self, key: KeyWriter, value: Vec<u8>) -> Result<bool> {
        self.run(key.as_ref().len() + value.len(), move |writer| writer.put_if_absent(&key, &value)).await
    }

    pub(super) async fn update<K: Key, V: Send + 'static, C: Codec<V>>(
        self,
        key: KeyWriter,
        mut update: Box<dyn FnMut(Option<V>) -> Option<V> + Send>,
    ) -> Result<Option<V>> {
        self.run(key.as_ref().len(), move |writer| writer.update::<K, V, C>(&key, &mut update)).await
    }

    async fn run<T: Send + 'static>(
        self,
        bytes: usize,
        mut write: impl FnMut(RowWriter<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let AsyncRowWriter { rows: view, context, indexes } = self;
        let rows = Arc::clone(&view.source.keyspace);
        let mut body = move |transaction: &mut Transaction| {
            // The context makes the write count as a handle of the map even after its future is dropped.
            let context = &*context;
            let indexes = indexes.as_deref().map(|indexes| &***indexes);
            write(RowWriter { context, transaction: Some(transaction), rows: &rows, indexes })
        };

        // As in `try_transact`, the last handle must not be dropped inside the queue.
        let handle = view.db.clone();
        let options = TransactionOptions::default();
        let committed = view.db.engine.write(
            bytes,
            OnCancel::RunIfRoom,
            move |db| Ok(TxnAttempt::run(db, options, &mut body).and_then(|run| run.commit(db, options, &mut body))),
            move |db, outcome| Ok((outcome.and_then(|outcome| outcome.make_durable(db)), handle)),
        );
        let (outcome, _handle) = committed.await?;
        outcome?
    }
}
