//! [`AsyncSnapshot`]: async reads of several maps at one point in time.

use super::{AsyncKeyspace, AsyncMap, AsyncMapView, AsyncView};
use crate::blocking::Deferred;
use crate::lsm::Snapshot;
use std::sync::Arc;

/// A consistent view of the whole database, from [`AsyncDb::snapshot`](super::AsyncDb::snapshot). It is cheap to clone.
///
/// Compaction keeps the versions that a snapshot sees, so drop it when you are done.
#[derive(Clone, Debug)]
pub struct AsyncSnapshot(pub(super) Arc<Deferred<Snapshot>>);

/// An [`AsyncMap`] or an [`AsyncIndexedMap`](super::AsyncIndexedMap), so that a snapshot takes both.
pub trait AsyncMapHandle {
    /// The reads of the map.
    type View;

    #[doc(hidden)]
    fn view_at(&self, snapshot: &AsyncSnapshot) -> Self::View;
}

impl<K, V, C> AsyncMapHandle for AsyncMap<K, V, C> {
    type View = AsyncMapView<K, V, C>;

    fn view_at(&self, snapshot: &AsyncSnapshot) -> Self::View {
        AsyncMapView::new(self.as_ref(), snapshot.keyspace(self.raw()))
    }
}

// These stand in for the coercions that a generic argument does not get.
macro_rules! pointers_to_handles {
    ($($pointer:ty),*) => {$(
        impl<M: AsyncMapHandle> AsyncMapHandle for $pointer {
            type View = M::View;

            fn view_at(&self, snapshot: &AsyncSnapshot) -> M::View {
                M::view_at(self, snapshot)
            }
        }
    )*};
}

pointers_to_handles!(&M, Arc<M>);

impl AsyncSnapshot {
    /// Returns `map` and any indexes as they were when the snapshot was taken.
    pub fn map<M: AsyncMapHandle>(&self, map: &M) -> M::View {
        map.view_at(self)
    }

    /// Returns `keyspace` as it was when the snapshot was taken.
    pub fn keyspace(&self, keyspace: &AsyncKeyspace) -> AsyncView {
        let mut view = AsyncView::clone(keyspace);
        view.source.snapshot = Some(Arc::clone(&self.0));
        view
    }
}
