//! [`ByteRange`]: range arguments that need no type annotations.
//!
//! `impl RangeBounds<K>` leaves `K` ambiguous for `..`, for a range of references and for a pair of `Bound<&[u8]>`.
//! With this trait, the range type determines the key type.

use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// A range of byte strings: `"a".."b"`, `key..`, `..`, a pair of [`Bound`]s, and so on.
pub trait ByteRange {
    /// Returns the lower and upper bound.
    fn byte_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

impl ByteRange for RangeFull {
    fn byte_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! byte_ranges {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> ByteRange for $range {
            fn byte_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                (self.start_bound().map(K::as_ref), self.end_bound().map(K::as_ref))
            }
        }
    )*};
}

byte_ranges!(Range<K>, RangeFrom<K>, RangeInclusive<K>, RangeTo<K>, RangeToInclusive<K>, (Bound<K>, Bound<K>));
