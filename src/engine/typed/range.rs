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
pub(crate) fn prefix_range<K>(prefix: &(impl KeyPrefix<K> + ?Sized)) -> OwnedRange {
    let mut encoded = KeyWriter::default();
    prefix.encode_prefix(&mut encoded);
    Bounds::from_prefix(encoded.as_ref()).into_range()
}
