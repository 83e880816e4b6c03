//! [`KeyRange`]: ranges of typed keys, and their encoded bounds.

use super::key::{EncodeKey, KeyPrefix, KeyWriter};
use crate::lsm::db_iter::{Bounds, OwnedRange};
use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// A range of keys of type `K`, or of their borrowed forms: `1..10`, `"a"..`, `..`, a pair of [`Bound`]s, and so on.
///
/// A range that ends before it starts is empty.
pub trait KeyRange<K> {
    /// Returns the encoded lower and upper bound.
    fn encode_bounds(&self) -> (Bound<KeyWriter>, Bound<KeyWriter>);
}

impl<K> KeyRange<K> for RangeFull {
    fn encode_bounds(&self) -> (Bound<KeyWriter>, Bound<KeyWriter>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! key_ranges {
    ($($range:ty),*) => {$(
        impl<K, Q: EncodeKey<K>> KeyRange<K> for $range {
            fn encode_bounds(&self) -> (Bound<KeyWriter>, Bound<KeyWriter>) {
                (self.start_bound().map(KeyWriter::of), self.end_bound().map(KeyWriter::of))
            }
        }
    )*};
}

key_ranges!(Range<Q>, RangeFrom<Q>, RangeInclusive<Q>, RangeTo<Q>, RangeToInclusive<Q>, (Bound<Q>, Bound<Q>));

/// Returns the encoded range of the keys that start with `prefix`.
pub fn prefix_range<K>(prefix: &(impl KeyPrefix<K> + ?Sized)) -> OwnedRange {
    Bounds::from_prefix(encode_prefix(prefix).as_ref()).into_range()
}

/// Encodes the leading fields of a key.
pub fn encode_prefix<K>(prefix: &(impl KeyPrefix<K> + ?Sized)) -> KeyWriter {
    let mut encoded = KeyWriter::default();
    prefix.encode_prefix(&mut encoded);
    encoded
}

/// Returns the bounds of all keys whose leading fields are in `range`.
pub fn encode_prefixes<K, P: KeyPrefix<K>>(range: &impl RangeBounds<P>) -> Bounds {
    between_prefixes((range.start_bound().map(encode_prefix), range.end_bound().map(encode_prefix)))
}

/// Returns the range in which each bound includes or excludes all the keys that start with it.
pub fn between_prefixes((start, end): (Bound<KeyWriter>, Bound<KeyWriter>)) -> Bounds {
    let after = |prefix: KeyWriter| Bounds::from_prefix(prefix.as_ref()).high;
    let high = match end {
        Bound::Included(prefix) => after(prefix),
        Bound::Excluded(prefix) => Some(prefix.as_ref().to_vec()),
        Bound::Unbounded => None,
    };
    let low = match start {
        Bound::Included(prefix) => Some(prefix.as_ref().to_vec()),
        Bound::Excluded(prefix) => after(prefix),
        Bound::Unbounded => Some(Vec::new()),
    };
    // No key follows a prefix of only 0xff bytes.
    low.map_or_else(|| Bounds { low: vec![0], high: Some(vec![0]) }, |low| Bounds { low, high })
}
