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

/// An [`AsyncMap`] or an [`AsyncIndexedMap`](super::AsyncIndexedMap), so that a snapshot takes both.
pub trait AsyncMapHandle<E: Env> {
    /// The reads of the map.
    type View;

    #[doc(hidden)]
    fn view_at(&self, snapshot: &AsyncSnapshot<E>) -> Self::View;
}

impl<K, V, C, E: Env> AsyncMapHandle<E> for AsyncMap<K, V, C, E> {
    type View = AsyncMapView<K, V, C, E>;

    fn view_at(&self, snapshot: &AsyncSnapshot<E>) -> Self::View {
        AsyncMapView::new(self.as_ref(), snapshot.keyspace(self.raw()))
    }
}

// These stand in for the coercions that a generic argument does not get.
macro_rules! pointers_to_handles {
    ($($pointer:ty),*) => {$(
        impl<M: AsyncMapHandle<E>, E: Env> AsyncMapHandle<E> for $pointer {
            type View = M::View;

            fn view_at(&self, snapshot: &AsyncSnapshot<E>) -> M::View {
                M::view_at(self, snapshot)
            }
        }
    )*};
}

pointers_to_handles!(&M, Arc<M>);

impl<E: Env> AsyncSnapshot<E> {
    /// Returns `map` and any indexes as they were when the snapshot was taken.
    pub fn map<M: AsyncMapHandle<E>>(&self, map: &M) -> M::View {
        map.view_at(self)
    }

    /// Returns `keyspace` as it was when the snapshot was taken.
    pub fn keyspace(&self, keyspace: &AsyncKeyspace<E>) -> AsyncView<E> {
        let mut view = AsyncView::clone(keyspace);
        view.source.snapshot = Some(Arc::clone(&self.0));
        view
    }
}
