//! Range deletes: one tombstone for all keys from `begin` up to but not including `end`, in the log, in memory and in
//! tables.
//!
//! | file | content |
//! |---|---|
//! | `tombstones` | finds the tombstones over a key in logarithmic time |
//! | `memory` | the tombstones of a memtable, which grow while they are read |
//! | `rewritten` | the keys written to a memtable under its tombstones |
//! | `cover` | cursors that skip covered entries by seeking |
//! | `retain` | selects the tombstones that flush and compaction keep, and cuts them at table ends |
//! | [`mod@format`] | the on-disk format of a table's range tombstones |
//!
//! - A tombstone hides older entries of its keys from readers at or after its sequence number.
//! - **Invariant:** for any key, data in a higher source is newer than data in a lower one, including covering
//!   tombstones. Sources are ordered as memtables (newest first), level 0 (newest first), then the deeper levels.
//!   Overlap checks therefore use a key range that includes a table's tombstones (`TableInfo::low` to
//!   `TableInfo::high`), and a tombstone hides every entry that it covers in lower sources.
//! - An empty end means no upper bound. A range without keys is never written.
//!
//! **Tripped by** `range_tombstone_cut_short`. **Checked by**
//! `range_delete_survives_flush_compaction_and_reopen`,
//! `ranges_become_half_open_and_an_open_end_is_empty` and `ranges_without_keys_are_none`.

mod cover;
pub mod format;
mod memory;
mod retain;
mod rewritten;
mod tombstones;

pub(in crate::lsm) use cover::{Cover, CoverSource, Layer, Limits, uncovered};
pub(in crate::lsm) use memory::MemoryRanges;
pub(in crate::lsm) use retain::Fragments;
pub(in crate::lsm) use rewritten::Rewritten;
pub(in crate::lsm) use tombstones::{RangeTombstones, Tombstone, set_of};

use crate::base::limits::KEY_BYTES_MAX;
use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};

/// The upper bound of a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Edge<'a> {
    /// An exclusive bound.
    Below(&'a [u8]),
    /// An inclusive bound.
    Through(&'a [u8]),
    /// Unbounded.
    End,
}

impl<'a> Edge<'a> {
    /// Converts an exclusive end key to a bound. An empty `end` means unbounded.
    pub(in crate::lsm) fn of_end(end: &'a [u8]) -> Edge<'a> {
        if end.is_empty() { Edge::End } else { Edge::Below(end) }
    }

    /// Returns the bound's key and whether it is inclusive.
    fn position(self) -> Option<(&'a [u8], bool)> {
        match self {
            Edge::Below(key) => Some((key, false)),
            Edge::Through(key) => Some((key, true)),
            Edge::End => None,
        }
    }

    pub(in crate::lsm) fn compare(self, other: Edge<'_>) -> Ordering {
        match (self.position(), other.position()) {
            (Some(this), Some(other)) => this.cmp(&other),
            (this, other) => this.is_none().cmp(&other.is_none()),
        }
    }

    /// Returns true if `key` is within this upper bound.
    #[inline]
    pub(in crate::lsm) fn holds(self, key: &[u8]) -> bool {
        match self {
            Edge::Below(end) => key < end,
            Edge::Through(end) => key <= end,
            Edge::End => true,
        }
    }
}

/// The summary of a table's range tombstones and lost ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeInfo {
    /// Number of tombstones, counted per fragment and sequence number, plus the number of lost ranges.
    pub count: u64,
    /// The first key of the first tombstone.
    pub begin: Vec<u8>,
    /// The exclusive end key of the last tombstone, or empty if unbounded.
    pub end: Vec<u8>,
}

impl RangeInfo {
    /// Summarizes the sorted `fragments`, or returns `None` if there are none.
    pub(in crate::lsm) fn of(fragments: &[format::Fragment]) -> Option<RangeInfo> {
        let (first, last) = fragments.first().zip(fragments.last())?;
        let count = fragments.iter().map(|fragment| fragment.seqs.len() as u64).sum();
        Some(RangeInfo { count, begin: first.begin.clone(), end: last.end.clone() })
    }
}

/// Returns true if `key` is below the exclusive bound `end`. An empty `end` means unbounded.
#[inline]
pub(in crate::lsm) fn ends_after(end: &[u8], key: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Converts `range` to half-open start and end keys, or returns `None` if it is empty. Key lengths are not checked.
pub(in crate::lsm) fn span_of<K: AsRef<[u8]>>(range: &impl RangeBounds<K>) -> Option<(Vec<u8>, Vec<u8>)> {
    let begin = match range.start_bound() {
        Bound::Included(key) => key.as_ref().to_vec(),
        Bound::Excluded(key) => successor(key.as_ref())?,
        Bound::Unbounded => Vec::new(),
    };
    let end = match range.end_bound() {
        Bound::Included(key) => successor(key.as_ref()).unwrap_or_default(),
        // There is no key before the empty one.
        Bound::Excluded(key) if key.as_ref().is_empty() => return None,
        Bound::Excluded(key) => key.as_ref().to_vec(),
        Bound::Unbounded => Vec::new(),
    };
    ends_after(&end, &begin).then_some((begin, end))
}

/// Returns the first key after `key`, or `None` if there is none.
pub(in crate::lsm) fn successor(key: &[u8]) -> Option<Vec<u8>> {
    if key.len() != KEY_BYTES_MAX {
        return Some([key, b"\0"].concat());
    }
    // A maximum-length key cannot be extended, so increment its last byte that is not 0xff.
    let at = key.iter().rposition(|byte| *byte != 0xff)?;
    let mut next = key[..=at].to_vec();
    next[at] += 1;
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(range: impl RangeBounds<&'static [u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
        span_of::<&[u8]>(&range)
    }

    #[test]
    fn ranges_become_half_open_and_an_open_end_is_empty() {
        let (a, b) = (&b"a"[..], &b"b"[..]);
        assert_eq!(span(a..b), Some((a.to_vec(), b.to_vec())));
        assert_eq!(span(a..=b), Some((a.to_vec(), b"b\0".to_vec())));
        assert_eq!(span((Bound::Excluded(a), Bound::Unbounded)), Some((b"a\0".to_vec(), vec![])));
        assert_eq!(span(..), Some((vec![], vec![])));
        assert_eq!(span(a..=a), Some((a.to_vec(), b"a\0".to_vec())));
    }

    #[test]
    fn ranges_without_keys_are_none() {
        let (a, b) = (&b"a"[..], &b"b"[..]);
        assert_eq!((span(a..a), span(b..a), span(..&b""[..])), (None, None, None));
        assert_eq!(span((Bound::Excluded(a), Bound::Included(a))), None);
    }

    #[test]
    fn successor_respects_the_key_length_limit() {
        let mut longest = vec![0xff; KEY_BYTES_MAX];
        assert_eq!(successor(&longest), None);
        longest[0] = b'a';
        assert_eq!(successor(&longest), Some(b"b".to_vec()));
        assert_eq!(successor(&longest[1..]).unwrap().len(), KEY_BYTES_MAX);
    }
}
