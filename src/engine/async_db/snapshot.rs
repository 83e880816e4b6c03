//! [`AsyncSnapshot`]: async reads of several maps at one point in time.

use super::{AsyncKeyspace, AsyncMap, AsyncMapView, AsyncView};
use crate::blocking::Deferred;
use crate::env::{Env, StdEnv};
use crate::lsm::Snapshot;
use std::sync::Arc;

/// A consistent view of the whole database, from [`AsyncDb::snapshot`](super::AsyncDb::snapshot). It is cheap to clone.
///
/// Compaction keeps the versions that a snapshot sees, so drop it when you are done.
#[derive(Clone, Debug)]
pub struct AsyncSnapshot<E: Env = StdEnv>(pub(super) Arc<Deferred<Snapshot<E>, E>>);

impl<E: Env> AsyncSnapshot<E> {
    /// Returns `map` as it was when the snapshot was taken.
    pub fn map<K, V, C>(&self, map: &AsyncMap<K, V, C, E>) -> AsyncMapView<K, V, C, E> {
        AsyncMapView::new(map.as_ref(), self.keyspace(map.raw()))
    }

    /// Returns `keyspace` as it was when the snapshot was taken.
    pub fn keyspace(&self, keyspace: &AsyncKeyspace<E>) -> AsyncView<E> {
        let mut view = AsyncView::clone(keyspace);
        view.source.snapshot = Some(Arc::clone(&self.0));
        view
    }
}
