//! Narrows an iterator's range for pagination.

use super::{Bounds, DbIterator, End};
use std::ops::Bound;

/// A key range with owned bounds.
pub(crate) type OwnedRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

impl Bounds {
    pub(crate) fn into_range(self) -> OwnedRange {
        (Bound::Included(self.low), self.high.map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Raises the lower bound to `key`. Never widens the range.
    pub(crate) fn start_at(&mut self, key: &[u8], inclusive: bool) {
        let low = if inclusive { key.to_vec() } else { [key, b"\0"].concat() };
        if low > self.low {
            self.low = low;
        }
    }

    /// Lowers the upper bound to `key`. Never widens the range.
    pub(crate) fn end_at(&mut self, key: &[u8], inclusive: bool) {
        let high = if inclusive { [key, b"\0"].concat() } else { key.to_vec() };
        if self.contains_below_high(&high) {
            self.high = Some(high);
        }
    }
}

impl DbIterator {
    /// Keeps only the keys greater than `key`, without reading the others. Use it to continue after a page.
    #[must_use]
    pub fn after(mut self, key: impl AsRef<[u8]>) -> DbIterator {
        self.close_cursors();
        self.bounds.start_at(key.as_ref(), false);
        self
    }

    /// Keeps only the keys less than `key`, without reading the others. Use it to continue a reverse scan.
    #[must_use]
    pub fn before(mut self, key: impl AsRef<[u8]>) -> DbIterator {
        self.close_cursors();
        self.bounds.end_at(key.as_ref(), false);
        self
    }

    /// Closes both cursors and narrows the bounds to the entries not yet returned. This must precede a change to the
    /// bounds, because each open cursor has its own copy of them.
    fn close_cursors(&mut self) {
        for at_front in [true, false] {
            let End { cursor, pending } = std::mem::take(self.end_mut(at_front));
            match cursor {
                None => {}
                Some(cursor) if !cursor.valid() => self.ended = true,
                Some(cursor) if at_front => self.bounds.start_at(cursor.key(), pending),
                Some(cursor) => self.bounds.end_at(cursor.key(), pending),
            }
        }
    }
}
