//! [`RangeTombstones`]: an immutable set of range tombstones, indexed to find the newest one that covers a key.
//!
//! It is built from the tombstones of a table, a memtable chunk or a compaction's inputs, and shared between readers.
//!
//! The tombstone endpoints divide the key space into leaves, within which all keys have the same tombstones. A segment
//! tree over the leaves stores each tombstone in the few nodes that make up its range, and a lookup walks from a leaf
//! to the root. This takes `n log n` entries for `n` tombstones however they overlap, whereas per-leaf lists would take
//! `n * n` for a workload that keeps deleting everything below an increasing key.

use super::format::Fragment;
use super::{Edge, RangeInfo, ends_after};
use crate::base::key::SeqNum;
use crate::lsm::data::table::format::{common_len, head_behind};
use std::sync::Arc;

/// A range delete for all keys from `begin` up to but not including `end`. An empty `end` means no upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::lsm) struct Tombstone {
    pub(in crate::lsm) begin: Arc<[u8]>,
    pub(in crate::lsm) end: Arc<[u8]>,
    pub(in crate::lsm) seq: SeqNum,
}

/// A key range with the same tombstones throughout: from `low` up to but not including `high`. An empty `high` means no
/// upper bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TombstoneSpan<'a> {
    pub(super) low: &'a [u8],
    pub(super) high: &'a [u8],
    /// The newest tombstone that covers the span, or 0 if there is none.
    pub(super) newest: SeqNum,
}

/// Sorted keys and their heads: the 8 bytes after the common prefix, as order-preserving integers. Searches use the
/// heads because they are contiguous in memory.
#[derive(Debug)]
struct Bounds {
    keys: Vec<Arc<[u8]>>,
    heads: Vec<u64>,
    shared_len: usize,
}

impl Bounds {
    fn new(mut keys: Vec<Arc<[u8]>>) -> Bounds {
        keys.sort();
        keys.dedup();
        let shared_len = keys.first().zip(keys.last()).map_or(0, |(first, last)| common_len(first, last));
        let heads = keys.iter().map(|key| head_behind(key, shared_len)).collect();
        Bounds { keys, heads, shared_len }
    }

    /// Returns the number of keys at or before `key`.
    fn count_at_or_before(&self, key: &[u8]) -> usize {
        let Some(first) = self.keys.first() else { return 0 };
        let shared = &first[..self.shared_len];
        if !key.starts_with(shared) {
            return if key < shared { 0 } else { self.keys.len() };
        }
        let head = head_behind(key, self.shared_len);
        let from = self.heads.partition_point(|item| *item < head);
        let ties = self.heads[from..].partition_point(|item| *item == head);
        from + self.keys[from..from + ties].partition_point(|item| **item <= *key)
    }
}

/// A non-empty set of range tombstones.
#[derive(Debug)]
pub(in crate::lsm) struct RangeTombstones {
    all: Vec<Tombstone>,
    /// Leaf `i` begins at bound `i` and ends before the next one.
    bounds: Bounds,
    leaves: usize,
    /// The segment tree. Leaf `i` is node `leaves + i`, and node `i` has parent `i / 2`. Each list is newest first.
    nodes: Vec<Vec<SeqNum>>,
    /// Caches the newest tombstone that covers each leaf, which saves most readers from walking the tree.
    newest: Vec<SeqNum>,
}

impl RangeTombstones {
    /// Builds a set from the given tombstones.
    ///
    /// # Panics
    /// If `all` is empty, or if a tombstone covers no keys.
    pub(in crate::lsm) fn new(mut all: Vec<Tombstone>) -> RangeTombstones {
        assert!(!all.is_empty(), "a range tombstone set must not be empty");
        // Both sorts are usually cheap, because the input is mostly sorted already, and so are the bounds unless
        // tombstones overlap.
        all.sort_by(|a, b| a.begin.cmp(&b.begin));
        let is_unbounded = all.iter().any(|item| item.end.is_empty());
        let ends = |item: &Tombstone| Some(Arc::clone(&item.end)).filter(|end| !end.is_empty());
        let bounds = all.iter().flat_map(|item| std::iter::once(Arc::clone(&item.begin)).chain(ends(item)));
        let bounds = Bounds::new(bounds.collect());
        let leaves = if is_unbounded { bounds.keys.len() } else { bounds.keys.len() - 1 };
        let mut nodes = vec![Vec::new(); 2 * leaves];
        let mut newest_first: Vec<&Tombstone> = all.iter().collect();
        newest_first.sort_unstable_by_key(|item| std::cmp::Reverse(item.seq));

        for item in newest_first {
            assert!(ends_after(&item.end, &item.begin) && item.seq > SeqNum(0), "{item:?} covers nothing");
            let index_of = |key: &Arc<[u8]>| bounds.count_at_or_before(key) - 1;
            let end = if item.end.is_empty() { leaves } else { index_of(&item.end) };
            let (mut low, mut high) = (leaves + index_of(&item.begin), leaves + end);
            while low < high {
                if low % 2 == 1 {
                    nodes[low].push(item.seq);
                    low += 1;
                }
                if high % 2 == 1 {
                    high -= 1;
                    nodes[high].push(item.seq);
                }
                low /= 2;
                high /= 2;
            }
        }

        // Propagate the newest sequence number from the root down to the leaves.
        let mut newest: Vec<SeqNum> = nodes.iter().map(|seqs| seqs.first().copied().unwrap_or_default()).collect();
        for node in 2..newest.len() {
            newest[node] = newest[node].max(newest[node / 2]);
        }
        newest.drain(..leaves);
        RangeTombstones { all, bounds, leaves, nodes, newest }
    }

    /// Merges several sets into one. Returns `None` if `sets` is empty.
    pub(in crate::lsm) fn joined<'a>(sets: impl Iterator<Item = &'a RangeTombstones>) -> Option<RangeTombstones> {
        let all: Vec<Tombstone> = sets.flat_map(|set| &set.all).cloned().collect();
        (!all.is_empty()).then(|| RangeTombstones::new(all))
    }

    /// Returns all tombstones, in any order.
    pub(in crate::lsm) fn all(&self) -> &[Tombstone] {
        &self.all
    }

    /// Returns the summary of the tombstones.
    pub(in crate::lsm) fn info(&self) -> RangeInfo {
        RangeInfo { count: self.all.len() as u64, begin: self.begin().to_vec(), end: self.end().to_vec() }
    }

    /// Returns the first key of the first tombstone.
    pub(super) fn begin(&self) -> &[u8] {
        &self.bounds.keys[0]
    }

    /// Returns the last tombstone's exclusive end key, which is empty if it is unbounded.
    pub(super) fn end(&self) -> &[u8] {
        self.bounds.keys.get(self.leaves).map_or(&[], |end| end)
    }

    /// Returns the sequence number of the newest tombstone that covers `key` at `seq`, or 0 if there is none.
    pub(in crate::lsm) fn newest(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        match self.bounds.count_at_or_before(key).checked_sub(1) {
            Some(leaf) if leaf < self.leaves => self.newest_over(leaf, seq),
            _ => SeqNum(0),
        }
    }

    /// Returns the newest tombstone that overlaps the range from `low` to `edge`, or 0 if there is none.
    pub(in crate::lsm) fn newest_between(&self, low: &[u8], edge: Edge<'_>) -> SeqNum {
        let first = self.bounds.count_at_or_before(low).saturating_sub(1);
        let spans = (first..self.leaves).map(|leaf| (leaf, self.leaf(leaf)));
        let overlapping =
            spans.skip_while(|(_, (_, end))| !ends_after(end, low)).take_while(|(_, (begin, _))| edge.holds(begin));
        overlapping.map(|(leaf, _)| self.newest_over(leaf, SeqNum::MAX)).max().unwrap_or_default()
    }

    /// Returns where the deleted range that contains `key` ends, or `None` if `key` is not covered. Only tombstones
    /// that are newer than `older` and visible at `seq` count. An empty end key means unbounded.
    pub(in crate::lsm) fn covered_until(&self, key: &[u8], older: SeqNum, seq: SeqNum) -> Option<&[u8]> {
        let first = self.bounds.count_at_or_before(key).checked_sub(1)?;
        let covered = (first..self.leaves).take_while(|leaf| self.newest_over(*leaf, seq) > older);
        covered.last().map(|leaf| self.leaf(leaf).1)
    }

    /// Yields the deleted ranges between `low` and `edge` in key order. Only tombstones that are newer than `older` and
    /// visible at `seq` count. The first and last ranges may extend past the bounds.
    pub(in crate::lsm) fn covered_between(
        &self,
        low: &[u8],
        edge: Edge<'_>,
        older: SeqNum,
        seq: SeqNum,
    ) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut leaf = self.bounds.count_at_or_before(low).saturating_sub(1);
        let runs = std::iter::from_fn(move || {
            let is_covered = |leaf: &usize| self.newest_over(*leaf, seq) > older;
            let first = (leaf..self.leaves).find(is_covered)?;
            leaf = (first..self.leaves).find(|leaf| !is_covered(leaf)).unwrap_or(self.leaves);
            Some((self.leaf(first).0, self.leaf(leaf - 1).1))
        });
        runs.take_while(move |(begin, _)| edge.holds(begin))
    }

    /// Returns the span that contains `key`, as visible at `seq`.
    pub(super) fn span(&self, key: &[u8], seq: SeqNum) -> TombstoneSpan<'_> {
        match self.bounds.count_at_or_before(key).checked_sub(1) {
            None => TombstoneSpan { low: &[], high: self.begin(), newest: SeqNum(0) },
            Some(leaf) if leaf < self.leaves => {
                let (low, high) = self.leaf(leaf);
                TombstoneSpan { low, high, newest: self.newest_over(leaf, seq) }
            }
            Some(_) => TombstoneSpan { low: self.end(), high: &[], newest: SeqNum(0) },
        }
    }

    /// Returns the number of leaves.
    pub(super) fn leaves(&self) -> usize {
        self.leaves
    }

    /// Returns a leaf's start and end keys.
    pub(super) fn leaf(&self, leaf: usize) -> (&[u8], &[u8]) {
        (&self.bounds.keys[leaf], self.bounds.keys.get(leaf + 1).map_or(&[], |end| end))
    }

    /// Returns the newest tombstone that covers `leaf` at `seq`, or 0 if there is none.
    pub(super) fn newest_over(&self, leaf: usize, seq: SeqNum) -> SeqNum {
        if self.newest[leaf] <= seq {
            return self.newest[leaf];
        }
        let mut newest = SeqNum(0);
        let mut node = self.leaves + leaf;
        while node > 0 {
            let seqs = &self.nodes[node];
            let at = seqs.partition_point(|item| *item > seq);
            newest = newest.max(seqs.get(at).copied().unwrap_or_default());
            node /= 2;
        }
        newest
    }
}

/// Builds a tombstone set from `fragments`, or returns `None` if there are none.
pub(in crate::lsm) fn set_of(fragments: &[Fragment]) -> Option<RangeTombstones> {
    let mut all = Vec::new();
    for fragment in fragments {
        let begin: Arc<[u8]> = fragment.begin.as_slice().into();
        let end: Arc<[u8]> = fragment.end.as_slice().into();
        let item = |seq: &SeqNum| Tombstone { begin: Arc::clone(&begin), end: Arc::clone(&end), seq: *seq };
        all.extend(fragment.seqs.iter().map(item));
    }
    (!all.is_empty()).then(|| RangeTombstones::new(all))
}

/// Test helpers that generate tombstones with single-letter bounds.
#[cfg(test)]
pub(super) mod testing {
    use super::*;
    use proptest::prelude::*;

    /// Returns probe keys on and between the single-letter bounds.
    pub(crate) fn universe() -> impl Iterator<Item = Vec<u8>> {
        (b'a'..=b'j').flat_map(|letter| [vec![letter], vec![letter, b'x']]).chain([vec![]])
    }

    pub(crate) fn tombstone(begin: &[u8], end: &[u8], seq: u64) -> Tombstone {
        Tombstone { begin: begin.into(), end: end.into(), seq: SeqNum(seq) }
    }

    pub(crate) fn tombstones() -> impl Strategy<Value = Vec<Tombstone>> {
        let item = (0u8..10, 1u8..6, 0u8..8).prop_map(|(begin, len, kind)| {
            let end = [b'a' + begin + len];
            let begin = if kind == 0 { vec![] } else { vec![b'a' + begin] };
            let end = if kind == 1 { vec![] } else { end.to_vec() };
            (begin, end)
        });
        prop::collection::vec(item, 1..12).prop_map(|all| {
            let numbered = all.into_iter().enumerate();
            numbered.map(|(seq, (begin, end))| tombstone(&begin, &end, 1 + seq as u64)).collect()
        })
    }

    /// Finds the newest tombstone that covers `key` at `seq` by linear search.
    pub(crate) fn newest(all: &[Tombstone], key: &[u8], seq: u64) -> SeqNum {
        let over = all.iter().filter(|item| &*item.begin <= key && ends_after(&item.end, key) && item.seq.0 <= seq);
        over.map(|item| item.seq).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::*;
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn newest_tombstone_matches_the_model(all in tombstones(), seq in 0u64..14) {
            let set = RangeTombstones::new(all.clone());
            for key in universe() {
                let expected = newest(&all, &key, seq);
                prop_assert_eq!(set.newest(&key, SeqNum(seq)), expected, "{:?}", key);
                let span = set.span(&key, SeqNum(seq));
                prop_assert_eq!(span.newest, expected);
                prop_assert!(span.low <= &key[..] && ends_after(span.high, &key));
                for other in universe().filter(|other| span.low <= &other[..] && ends_after(span.high, other)) {
                    prop_assert_eq!(newest(&all, &other, seq), expected, "{:?} as {:?}", other, key);
                }
            }
        }

        #[test]
        fn end_of_coverage_matches_the_model(all in tombstones(), older in 0u64..6, seq in 0u64..14) {
            let set = RangeTombstones::new(all.clone());
            let is_covered = |key: &[u8]| newest(&all, key, seq) > SeqNum(older);
            for key in universe() {
                let end = set.covered_until(&key, SeqNum(older), SeqNum(seq));
                prop_assert_eq!(end.is_some(), is_covered(&key), "{:?}", key);
                let Some(end) = end else { continue };
                let within = |other: &Vec<u8>| *other >= key && ends_after(end, other);
                prop_assert!(universe().filter(within).all(|other| is_covered(&other)));
                prop_assert!(end.is_empty() || !is_covered(end), "{:?} is still covered at {:?}", key, end);
            }
        }

        #[test]
        fn newest_tombstone_between_keys_matches_the_model(all in tombstones(), low in 0u8..12, len in 0u8..5, through: bool) {
            let (low, high) = ([b'a' + low], [b'a' + low + len]);
            let edge = if through { Edge::Through(&high) } else { Edge::Below(&high) };
            let overlapping = all.iter().filter(|item| {
                ends_after(&item.end, &low) && (edge.holds(&item.begin) || *item.begin <= low[..])
            });
            let expected = overlapping.map(|item| item.seq).max().unwrap_or_default();
            // Callers never query an empty range.
            prop_assume!(edge.holds(&low));
            prop_assert_eq!(RangeTombstones::new(all.clone()).newest_between(&low, edge), expected);
        }
    }

    #[test]
    fn size_scales_with_the_tombstone_count_regardless_of_overlap() {
        let below = |number: u64| tombstone(b"", &number.to_string().into_bytes(), number);
        let set = RangeTombstones::new((1..=1000).map(below).collect());
        let tree_entries: usize = set.nodes.iter().map(Vec::len).sum();
        assert!(tree_entries < 20_000, "{tree_entries} entries");
        assert_eq!(set.newest(b"", SeqNum::MAX), SeqNum(1000));
        assert_eq!(set.newest(b"", SeqNum(17)), SeqNum(17));
    }
}
