//! [`MapWatch`]: decodes the changes of a [`Watch`] on a typed map.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

use super::open::OpenMap;
use crate::replicated::format::without_prefix;
use crate::replicated::sync::wait::block_on;
use crate::replicated::{AsyncReplicated, Change, ChangeKind, Revision, Watch};
use aidb_engine::base::{Error, Result};
use aidb_engine::typed::external::ExternalMap;
use aidb_engine::typed::{Codec, DeletedRange, Key};

/// What a write has done to a typed map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapEvent<K, V> {
    /// The key was set, possibly to the same value.
    Put(K, V),
    /// The key was deleted or has expired, whether it existed or not.
    Delete(K),
    /// All keys in a range were deleted.
    DeleteRange(DeletedRange<K>),
}

/// A committed write, yielded by a [`MapWatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MapChange<K, V> {
    /// The write.
    pub event: MapEvent<K, V>,
    /// Whether the key was deleted because its TTL or lease expired.
    pub is_expiry: bool,
    /// The revision of this change. A new watch from this revision, on any node, resumes with the next change.
    pub revision: Revision,
    /// Whether this is the last watched change in its atomic batch.
    pub ends_batch: bool,
}

/// Decodes a change to a row of a map.
pub(crate) type DecodeEvent<K, V> = fn(&OpenMap, &Change) -> Result<MapEvent<K, V>>;

pub(crate) fn decode_event<K: Key, V, C: Codec<V>>(map: &OpenMap, change: &Change) -> Result<MapEvent<K, V>> {
    let prefix = without_prefix(&map.prefix);
    let key = &change.key[prefix.len()..];
    Ok(match (&change.kind, &change.value) {
        (ChangeKind::DeleteRange { end }, _) => {
            let end = end.as_deref().and_then(|end| end.strip_prefix(prefix)).unwrap_or_default();
            MapEvent::DeleteRange(ExternalMap::deleted_range(key.to_vec(), end.to_vec()))
        }
        (_, Some(value)) => {
            let value = map.codec.decode_value::<K, V, C>(key, value)?;
            MapEvent::Put(map.codec.decode_key(key)?, value)
        }
        (_, None) => MapEvent::Delete(map.codec.decode_key(key)?),
    })
}

/// A stream of changes to a typed map, as a blocking [`Iterator`] or a [`Stream`].
///
/// It behaves like a [`Watch`], except that it yields a [`Decode`](aidb_engine::ErrorKind::Decode) error for a row that does not fit
/// the types, and then continues.
#[must_use = "a watch reads nothing until it is iterated"]
pub struct MapWatch<K, V> {
    raw: Watch,
    map: Arc<OpenMap>,
    decode: DecodeEvent<K, V>,
}

impl<K: Key, V> MapWatch<K, V> {
    pub(crate) fn new<C: Codec<V>>(
        calls: &AsyncReplicated,
        map: &Arc<OpenMap>,
        prefix: &[u8],
        after: Revision,
    ) -> Self {
        let raw = Watch::of_group_prefix(calls.shared.clone(), [&map.prefix, prefix].concat(), after);
        MapWatch { raw, map: map.clone(), decode: decode_event::<K, V, C> }
    }
}

impl<K, V> MapWatch<K, V> {
    /// Makes the watch fail once this node has had no leader for three seconds; see [`Watch::require_leader`].
    pub fn require_leader(self) -> Self {
        MapWatch { raw: self.raw.require_leader(), ..self }
    }

    /// Returns the revision up to which all changes have been yielded.
    pub fn revision(&self) -> Revision {
        self.raw.revision()
    }

    /// Blocks until the next change. Returns `None` if `time` elapses first.
    ///
    /// # Errors
    /// Same as [`Watch::next_timeout`], or [`Decode`](aidb_engine::ErrorKind::Decode).
    pub fn next_timeout(&mut self, time: Duration) -> Result<Option<MapChange<K, V>>> {
        block_on(Some(time), self.recv()).transpose()
    }

    /// Awaits the next change. No change is lost if the future is dropped.
    ///
    /// # Errors
    /// Same as [`next_timeout`](Self::next_timeout).
    pub async fn recv(&mut self) -> Result<MapChange<K, V>> {
        poll_fn(|context| self.poll_change(context)).await.unwrap_or_else(|| Err(Error::closed()))
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<MapChange<K, V>>>> {
        let change = match ready!(self.raw.poll_change(context)) {
            Some(Ok(change)) => change,
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };

        let Change { revision, ends_batch, .. } = change;
        let event = (self.decode)(&self.map, &change);
        let is_expiry = change.kind == ChangeKind::Expire;
        Poll::Ready(Some(event.map(|event| MapChange { event, is_expiry, revision, ends_batch })))
    }
}

impl<K, V> Iterator for MapWatch<K, V> {
    type Item = Result<MapChange<K, V>>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(None, poll_fn(|context| self.poll_change(context)))?
    }
}

impl<K, V> Stream for MapWatch<K, V> {
    type Item = Result<MapChange<K, V>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(context)
    }
}

impl<K, V> fmt::Debug for MapWatch<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("MapWatch");
        fields.field("map", &self.map.name()).field("revision", &self.revision()).finish_non_exhaustive()
    }
}
