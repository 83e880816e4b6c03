//! [`RangeTombstones`]: an immutable set of range tombstones that finds the newest one over a key.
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
    /// The newest tombstone over it; 0 if there is none.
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
    fn count_to(&self, key: &[u8]) -> usize {
        let Some(first) = self.keys.first() else { return 0 };
        let shared = &first[..self.shared_len];
        if !key.starts_with(shared) {
            return if key < shared { 0 } else { self.keys.len() };
        }
        let head = head_behind(key, self.shared_len);
        let from = self.heads.partition_point(|one| *one < head);
        let alike = self.heads[from..].partition_point(|one| *one == head);
        from + self.keys[from..from + alike].partition_point(|one| **one <= *key)
    }
}

/// A non-empty set of range tombstones.
#[derive(Debug)]
pub(in crate::lsm) struct RangeTombstones {
    all: Vec<Tombstone>,
    /// Leaf `i` begins at bound `i` and ends before the next one.
    bounds: Bounds,
    leaves: usize,
    /// Node `leaves + i` is leaf `i`; the parent of node `i` is node `i / 2`. Newest first.
    nodes: Vec<Vec<SeqNum>>,
    /// The newest tombstone over each leaf, which is the answer for most readers.
    newest: Vec<SeqNum>,
}

impl RangeTombstones {
    /// Creates a set of `all`.
    ///
    /// # Panics
    /// If `all` is empty, or if a tombstone covers no keys.
    pub(in crate::lsm) fn new(mut all: Vec<Tombstone>) -> RangeTombstones {
        assert!(!all.is_empty(), "a range tombstone set must not be empty");
        // The input mostly consists of sorted sets. Without overlaps the bounds are then sorted too, and both sorts are
        // cheap.
        all.sort_by(|a, b| a.begin.cmp(&b.begin));
        let is_endless = all.iter().any(|one| one.end.is_empty());
        let ends = |one: &Tombstone| Some(Arc::clone(&one.end)).filter(|end| !end.is_empty());
        let bounds = all.iter().flat_map(|one| std::iter::once(Arc::clone(&one.begin)).chain(ends(one)));
        let bounds = Bounds::new(bounds.collect());
        let leaves = if is_endless { bounds.keys.len() } else { bounds.keys.len() - 1 };
        let mut nodes = vec![Vec::new(); 2 * leaves];
        let mut newest_first: Vec<&Tombstone> = all.iter().collect();
        newest_first.sort_unstable_by_key(|one| std::cmp::Reverse(one.seq));

        for one in newest_first {
            assert!(ends_after(&one.end, &one.begin) && one.seq > SeqNum(0), "{one:?} covers nothing");
            let index_of = |key: &Arc<[u8]>| bounds.count_to(key) - 1;
            let end = if one.end.is_empty() { leaves } else { index_of(&one.end) };
            let (mut low, mut high) = (leaves + index_of(&one.begin), leaves + end);
            while low < high {
                if low % 2 == 1 {
                    nodes[low].push(one.seq);
                    low += 1;
                }
                if high % 2 == 1 {
                    high -= 1;
                    nodes[high].push(one.seq);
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

    /// Joins several sets into one; `None` if there are none.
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

    /// Returns the key before which the last tombstone ends; empty if it has no end.
    pub(super) fn end(&self) -> &[u8] {
        self.bounds.keys.get(self.leaves).map_or(&[], |end| end)
    }

    /// Returns the newest tombstone over `key` that is visible at `seq`; 0 if there is none.
    pub(in crate::lsm) fn newest(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        match self.bounds.count_to(key).checked_sub(1) {
            Some(leaf) if leaf < self.leaves => self.newest_over(leaf, seq),
            _ => SeqNum(0),
        }
    }

    /// Returns the newest tombstone over any key from `low` to `edge`; 0 if there is none.
    pub(in crate::lsm) fn newest_between(&self, low: &[u8], edge: Edge<'_>) -> SeqNum {
        let first = self.bounds.count_to(low).saturating_sub(1);
        let spans = (first..self.leaves).map(|leaf| (leaf, self.leaf(leaf)));
        let held =
            spans.skip_while(|(_, (_, end))| !ends_after(end, low)).take_while(|(_, (begin, _))| edge.holds(begin));
        held.map(|(leaf, _)| self.newest_over(leaf, SeqNum::MAX)).max().unwrap_or_default()
    }

    /// Returns the end of the covered range that contains `key`. All keys from `key` up to this end are under
    /// tombstones that are visible at `seq` and newer than `older`. An empty end means no upper bound; `None` means
    /// that `key` is not covered.
    pub(in crate::lsm) fn covered_until(&self, key: &[u8], older: SeqNum, seq: SeqNum) -> Option<&[u8]> {
        let first = self.bounds.count_to(key).checked_sub(1)?;
        let covered = (first..self.leaves).take_while(|leaf| self.newest_over(*leaf, seq) > older);
        covered.last().map(|leaf| self.leaf(leaf).1)
    }

    /// Returns the covered ranges between `low` and `edge`, ascending, each with begin and end. Their keys are under
    /// tombstones that are visible at `seq` and newer than `older`. The first and last range may extend beyond `low`
    /// and `edge`.
    pub(in crate::lsm) fn covered_between(
        &self,
        low: &[u8],
        edge: Edge<'_>,
        older: SeqNum,
        seq: SeqNum,
    ) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut leaf = self.bounds.count_to(low).saturating_sub(1);
        let stretches = std::iter::from_fn(move || {
            let is_covered = |leaf: &usize| self.newest_over(*leaf, seq) > older;
            let first = (leaf..self.leaves).find(is_covered)?;
            leaf = (first..self.leaves).find(|leaf| !is_covered(leaf)).unwrap_or(self.leaves);
            Some((self.leaf(first).0, self.leaf(leaf - 1).1))
        });
        stretches.take_while(move |(begin, _)| edge.holds(begin))
    }

    /// Returns the span that contains `key`, as visible at `seq`.
    pub(super) fn span(&self, key: &[u8], seq: SeqNum) -> TombstoneSpan<'_> {
        match self.bounds.count_to(key).checked_sub(1) {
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

    /// Returns begin and end of a leaf.
    pub(super) fn leaf(&self, leaf: usize) -> (&[u8], &[u8]) {
        (&self.bounds.keys[leaf], self.bounds.keys.get(leaf + 1).map_or(&[], |end| end))
    }

    /// Returns the newest tombstone over a leaf that is visible at `seq`; 0 if there is none.
    pub(super) fn newest_over(&self, leaf: usize, seq: SeqNum) -> SeqNum {
        if self.newest[leaf] <= seq {
            return self.newest[leaf];
        }
        let mut newest = SeqNum(0);
        let mut node = self.leaves + leaf;
        while node > 0 {
            let seqs = &self.nodes[node];
            let at = seqs.partition_point(|one| *one > seq);
            newest = newest.max(seqs.get(at).copied().unwrap_or_default());
            node /= 2;
        }
        newest
    }
}

/// Returns the set of `fragments`; `None` if there are none.
pub(in crate::lsm) fn set_of(fragments: &[Fragment]) -> Option<RangeTombstones> {
    let mut all = Vec::new();
    for fragment in fragments {
        let begin: Arc<[u8]> = fragment.begin.as_slice().into();
        let end: Arc<[u8]> = fragment.end.as_slice().into();
        let one = |seq: &SeqNum| Tombstone { begin: Arc::clone(&begin), end: Arc::clone(&end), seq: *seq };
        all.extend(fragment.seqs.iter().map(one));
    }
    (!all.is_empty()).then(|| RangeTombstones::new(all))
}

/// Tombstones over keys of one letter, for the tests of this module.
#[cfg(test)]
pub(super) mod testing {
    use super::*;
    use proptest::prelude::*;

    /// Returns every key that can distinguish tombstones of one letter.
    pub(crate) fn universe() -> impl Iterator<Item = Vec<u8>> {
        (b'a'..=b'j').flat_map(|letter| [vec![letter], vec![letter, b'x']]).chain([vec![]])
    }

    pub(crate) fn tombstone(begin: &[u8], end: &[u8], seq: u64) -> Tombstone {
        Tombstone { begin: begin.into(), end: end.into(), seq: SeqNum(seq) }
    }

    pub(crate) fn tombstones() -> impl Strategy<Value = Vec<Tombstone>> {
        let one = (0u8..10, 1u8..6, 0u8..8).prop_map(|(begin, len, kind)| {
            let end = [b'a' + begin + len];
            let begin = if kind == 0 { vec![] } else { vec![b'a' + begin] };
            let end = if kind == 1 { vec![] } else { end.to_vec() };
            (begin, end)
        });
        prop::collection::vec(one, 1..12).prop_map(|all| {
            let numbered = all.into_iter().enumerate();
            numbered.map(|(seq, (begin, end))| tombstone(&begin, &end, 1 + seq as u64)).collect()
        })
    }

    /// Returns the newest of `all` over `key` that is visible at `seq`.
    pub(crate) fn newest(all: &[Tombstone], key: &[u8], seq: u64) -> SeqNum {
        let over = all.iter().filter(|one| &*one.begin <= key && ends_after(&one.end, key) && one.seq.0 <= seq);
        over.map(|one| one.seq).max().unwrap_or_default()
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
                let wanted = newest(&all, &key, seq);
                prop_assert_eq!(set.newest(&key, SeqNum(seq)), wanted, "{:?}", key);
                let span = set.span(&key, SeqNum(seq));
                prop_assert_eq!(span.newest, wanted);
                prop_assert!(span.low <= &key[..] && ends_after(span.high, &key));
                for other in universe().filter(|other| span.low <= &other[..] && ends_after(span.high, other)) {
                    prop_assert_eq!(newest(&all, &other, seq), wanted, "{:?} as {:?}", other, key);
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
                prop_assert!(end.is_empty() || !is_covered(end), "{:?} goes on behind {:?}", key, end);
            }
        }

        #[test]
        fn newest_tombstone_between_keys_matches_the_model(all in tombstones(), low in 0u8..12, len in 0u8..5, through: bool) {
            let (low, high) = ([b'a' + low], [b'a' + low + len]);
            let edge = if through { Edge::Through(&high) } else { Edge::Below(&high) };
            let held = all.iter().filter(|one| {
                ends_after(&one.end, &low) && (edge.holds(&one.begin) || *one.begin <= low[..])
            });
            let wanted = held.map(|one| one.seq).max().unwrap_or_default();
            // Callers never query an empty range.
            prop_assume!(edge.holds(&low));
            prop_assert_eq!(RangeTombstones::new(all.clone()).newest_between(&low, edge), wanted);
        }
    }

    #[test]
    fn size_scales_with_the_tombstone_count_regardless_of_overlap() {
        let below = |number: u64| tombstone(b"", &number.to_string().into_bytes(), number);
        let set = RangeTombstones::new((1..=1000).map(below).collect());
        let notes: usize = set.nodes.iter().map(Vec::len).sum();
        assert!(notes < 20_000, "{notes} notes");
        assert_eq!(set.newest(b"", SeqNum::MAX), SeqNum(1000));
        assert_eq!(set.newest(b"", SeqNum(17)), SeqNum(17));
    }
}
