//! [`Bounds`]: the key range of a scan.

use crate::lsm::data::ranges::{Edge, Limits};
use crate::lsm::data::table::TableInfo;
use std::ops::{Bound, RangeBounds};

/// The half-open key range `low..high`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The first key in the range.
    pub low: Vec<u8>,
    /// The first key after the range, if there is one.
    pub high: Option<Vec<u8>>,
}

impl Bounds {
    /// Converts a range with any kind of bounds.
    pub fn from_range<K: AsRef<[u8]>>(range: &impl RangeBounds<K>) -> Bounds {
        let successor = |key: &K| [key.as_ref(), b"\0"].concat();
        let low = match range.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let high = match range.end_bound() {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.as_ref().to_vec()),
            Bound::Unbounded => None,
        };
        Bounds { low, high }
    }

    /// Returns the range that contains only `key`.
    pub(in crate::lsm) fn of_key(key: &[u8]) -> Bounds {
        Bounds { low: key.to_vec(), high: Some([key, b"\0"].concat()) }
    }

    /// Returns the range of the keys that start with `prefix`.
    pub fn from_prefix(prefix: &[u8]) -> Bounds {
        // To find the first key after the prefix, strip any trailing 0xff bytes and increment the last byte.
        let high = prefix.iter().rposition(|byte| *byte != 0xff).map(|at| {
            let mut high = prefix[..=at].to_vec();
            high[at] += 1;
            high
        });
        Bounds { low: prefix.to_vec(), high }
    }

    /// Returns true if the table may have keys within the bounds, or range tombstones that cover some of them.
    pub(in crate::lsm) fn overlaps(&self, table: &TableInfo) -> bool {
        table.reaches(&self.low) && self.contains_below_high(table.low())
    }

    /// Returns the lower bound.
    pub(in crate::lsm) fn low(&self) -> &[u8] {
        &self.low
    }

    /// Returns the upper bound.
    pub(in crate::lsm) fn upper_bound(&self) -> Edge<'_> {
        self.high.as_deref().map_or(Edge::End, Edge::Below)
    }

    /// Converts the bounds to the form used by the cursors that skip range-deleted entries.
    pub(in crate::lsm) fn limits(&self) -> Limits {
        Limits { low: self.low.clone(), high: self.high.clone().unwrap_or_default() }
    }

    pub(in crate::lsm::versions) fn contains_below_high(&self, key: &[u8]) -> bool {
        self.high.as_deref().is_none_or(|high| key < high)
    }
}
