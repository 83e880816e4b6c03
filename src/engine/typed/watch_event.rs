//! [`WatchEvent`]: the changes that watchers yield, and how they are decoded.

use super::{Codec, Key, KeyWriter, MapContext, decode_key, decode_value};
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::{CapturedOperation, Delivery, Value};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A committed change, from [`Map::watch`](super::Map::watch) or [`Keyspace::watch`](crate::Keyspace::watch).
///
/// Events omit the previous value. Compaction filters and writes that are overwritten within a transaction produce no
/// event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent<K = Vec<u8>, V = Value> {
    /// The key was set, possibly to the same value.
    Put {
        /// The key.
        key: K,
        /// The new value.
        value: V,
        /// When the value expires, if it has a time to live.
        expires_at: Option<SystemTime>,
    },
    /// The key was deleted, whether it existed or not, or its value has expired.
    Delete {
        /// The key.
        key: K,
    },
    /// All keys in a range were deleted.
    DeleteRange {
        /// The part of that range that is watched.
        range: DeletedRange<K>,
    },
    /// An operand was [merged](crate::Keyspace::merge) into the value, which is only possible through the untyped API.
    Merge {
        /// The key.
        key: K,
        /// The operand as it was written.
        operand: Value,
    },
    /// The watcher's buffer overflowed, or tables that overlap its range were ingested. No more changes follow, so
    /// start a new watch. This never happens in the middle of a batch.
    Lagged,
}

/// The keys that a range delete covers. Its bounds are bytes, because those of a prefix are not valid typed keys.
#[derive(Clone)]
pub struct DeletedRange<K = Vec<u8>> {
    start: Vec<u8>,
    /// Empty if the range has no end.
    end: Vec<u8>,
    encode: fn(&K, &mut KeyWriter),
}

impl<K> DeletedRange<K> {
    pub(crate) fn new(start: Vec<u8>, end: Vec<u8>, encode: fn(&K, &mut KeyWriter)) -> Self {
        DeletedRange { start, end, encode }
    }

    /// Returns true if `key` is in the range.
    pub fn contains(&self, key: &K) -> bool {
        let mut encoded = KeyWriter::default();
        (self.encode)(key, &mut encoded);
        self.start() <= encoded.as_ref() && self.end().is_none_or(|end| encoded.as_ref() < end)
    }

    /// Returns the inclusive start, as a key of the untyped keyspace.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// Returns the exclusive end, or `None` if the range extends to the end of the keyspace.
    pub fn end(&self) -> Option<&[u8]> {
        (!self.end.is_empty()).then_some(&self.end)
    }
}

impl<K> PartialEq for DeletedRange<K> {
    fn eq(&self, other: &Self) -> bool {
        self.start == other.start && self.end == other.end
    }
}

impl<K> Eq for DeletedRange<K> {}

impl<K> fmt::Debug for DeletedRange<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"..", self.start.escape_ascii())?;
        self.end().map_or(Ok(()), |end| write!(f, "b\"{}\"", end.escape_ascii()))
    }
}

/// Turns captured operations into events, on the watcher's thread.
pub(crate) struct EventDecoder<K, V> {
    /// Shared with the map's handles, so that the watcher counts as one of them.
    map: Arc<MapContext>,
    key: fn(&MapContext, &[u8]) -> Result<K>,
    value: fn(&MapContext, &[u8], &[u8]) -> Result<V>,
    encode: fn(&K, &mut KeyWriter),
}

impl EventDecoder<Vec<u8>, Value> {
    pub(crate) fn untyped() -> Self {
        EventDecoder {
            map: Arc::default(),
            key: |_, key| Ok(key.to_vec()),
            value: |_, _, value| Ok(Value::copy_from_slice(value)),
            encode: |key, out| out.write(key),
        }
    }
}

impl<K: Key, V> EventDecoder<K, V> {
    pub(crate) fn typed<C: Codec<V>>(map: &Arc<MapContext>) -> Self {
        EventDecoder { map: Arc::clone(map), key: decode_key, value: decode_value::<K, V, C>, encode: K::encode_key }
    }
}

impl<K, V> EventDecoder<K, V> {
    #[inline]
    pub(crate) fn decode(&self, delivery: Delivery<'_>) -> Option<Result<WatchEvent<K, V>>> {
        match delivery {
            Delivery::Operation(operation) => Some(self.decode_operation(&operation)),
            Delivery::Expired(key) => Some((self.key)(&self.map, &key).map(|key| WatchEvent::Delete { key })),
            Delivery::Lagged => Some(Ok(WatchEvent::Lagged)),
            Delivery::Failed(error) => Some(Err(error)),
            Delivery::Finished => None,
        }
    }

    #[inline]
    fn decode_operation(&self, operation: &CapturedOperation<'_>) -> Result<WatchEvent<K, V>> {
        let CapturedOperation { kind, key, value, wall_expiry, .. } = *operation;
        let typed_key = || (self.key)(&self.map, key);
        let put = |expires_at| {
            Ok(WatchEvent::Put { key: typed_key()?, value: (self.value)(&self.map, key, value)?, expires_at })
        };
        match kind {
            ValueKind::Put => put(None),
            ValueKind::PutTtl => put(SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(wall_expiry))),
            ValueKind::Delete => Ok(WatchEvent::Delete { key: typed_key()? }),
            ValueKind::RangeDelete => {
                let range = DeletedRange::new(key.to_vec(), value.to_vec(), self.encode);
                Ok(WatchEvent::DeleteRange { range })
            }
            ValueKind::Merge | ValueKind::TimedMerge => {
                Ok(WatchEvent::Merge { key: typed_key()?, operand: Value::copy_from_slice(value) })
            }
            ValueKind::PutRef | ValueKind::PutTtlRef | ValueKind::Expired => {
                unreachable!("a batch never has this kind")
            }
        }
    }
}
