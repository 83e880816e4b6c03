//! [`ReadSet`]: the keys that a transaction has read, found or not, as a minimal set of ranges.
//!
//! Point reads add to it directly, and iterators do so through [`Recorded`], possibly from other threads. It is
//! validated at commit.
//!
//! - Ranges of a keyspace do not touch each other: overlapping or adjacent ranges are merged. A range with the same key
//!   at both ends is a point.
//! - Nothing is removed from the set. It only grows, up to the transaction's memory limit.

use super::recent_commits::WrittenKeys;
use super::too_large;
use crate::base::Result;
use crate::base::sorted_map::SortedMap;
use crate::lsm::data::ranges::Edge;
use crate::lsm::versions::db_iter::ReadObserver;
use crate::lsm::versions::tree::Tree;
use aidb_env::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Approximate memory overhead per range, excluding its keys.
const RANGE_BYTES: usize = 64;

impl Edge<'_> {
    /// Returns true if a range ending here overlaps or adjoins one that starts at `low`.
    fn touches(self, low: &[u8]) -> bool {
        match self {
            Edge::Below(end) => low <= end,
            Edge::Through(end) => low <= end || low.strip_prefix(end) == Some(b"\0"),
            Edge::End => true,
        }
    }
}

/// An owned upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UpperBound {
    /// The range contains only its start key.
    Point,
    Below(Vec<u8>),
    Through(Vec<u8>),
    End,
}

impl UpperBound {
    fn edge<'a>(&'a self, low: &'a [u8]) -> Edge<'a> {
        match self {
            UpperBound::Point => Edge::Through(low),
            UpperBound::Below(key) => Edge::Below(key),
            UpperBound::Through(key) => Edge::Through(key),
            UpperBound::End => Edge::End,
        }
    }

    fn new(low: &[u8], edge: Edge<'_>) -> UpperBound {
        match edge {
            Edge::Through(key) if key == low => UpperBound::Point,
            Edge::Through(key) => UpperBound::Through(key.to_vec()),
            Edge::Below(key) => UpperBound::Below(key.to_vec()),
            Edge::End => UpperBound::End,
        }
    }

    /// Sets the end to `edge`, reusing its memory if possible.
    fn set(&mut self, low: &[u8], edge: Edge<'_>) {
        match (&mut *self, edge) {
            (UpperBound::Through(end), Edge::Through(key)) => {
                end.clear();
                end.extend_from_slice(key);
            }
            _ => *self = UpperBound::new(low, edge),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            UpperBound::Point | UpperBound::End => RANGE_BYTES,
            UpperBound::Below(key) | UpperBound::Through(key) => RANGE_BYTES + key.len(),
        }
    }
}

/// Disjoint key ranges, indexed by start key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::lsm) struct Ranges {
    ranges: BTreeMap<Vec<u8>, UpperBound>,
    bytes: usize,
}

/// The original ranges that were merged into one.
#[derive(Clone, Debug)]
pub(in crate::lsm) struct Joined(Vec<(Vec<u8>, UpperBound)>);

impl Joined {
    /// Returns the number of ranges.
    #[cfg(test)]
    pub(in crate::lsm) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Ranges {
    fn before(&self, key: &[u8]) -> Option<(&Vec<u8>, &UpperBound)> {
        self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }

    /// Adds the range from `low` to `edge`.
    pub(in crate::lsm) fn cover(&mut self, low: &[u8], edge: Edge<'_>) {
        if !edge.holds(low) {
            return;
        }
        let before = self.ranges.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(low))).next_back();
        match before {
            Some((start, upper)) if upper.edge(start).touches(low) => {
                if upper.edge(start).compare(edge).is_ge() {
                    return;
                }
                self.bytes -= upper.bytes();
                upper.set(start, edge);
                self.bytes += upper.bytes();
            }
            _ => {
                let upper = UpperBound::new(low, edge);
                self.bytes += low.len() + upper.bytes();
                self.ranges.insert(low.to_vec(), upper);
            }
        }
        self.absorb_following(low, edge);
    }

    /// Merges the range that holds `low` and ends at `edge` with the following ranges that it touches.
    fn absorb_following(&mut self, low: &[u8], edge: Edge<'_>) {
        loop {
            let next = self.ranges.range::<[u8], _>((Bound::Excluded(low), Bound::Unbounded)).next();
            let Some(next) = next.map(|(next, _)| next).filter(|next| edge.touches(next)).cloned() else { return };
            let Some(upper) = self.ranges.remove(&next) else { return };
            self.bytes -= next.len() + upper.bytes();
            if upper.edge(&next).compare(edge).is_gt() {
                // The next range ends later, so extend this one to its end. No further range touches it.
                let containing = self.ranges.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(low))).next_back();
                if let Some((start, containing)) = containing {
                    self.bytes -= containing.bytes();
                    containing.set(start, upper.edge(&next));
                    self.bytes += containing.bytes();
                }
                return;
            }
        }
    }

    /// Adds the range from `low` to `edge`, which must not end before it begins. Returns the ranges that were merged
    /// with it.
    pub(in crate::lsm) fn join(&mut self, low: &[u8], edge: Edge<'_>) -> Joined {
        let before = self.before(low).filter(|(start, upper)| upper.edge(start).touches(low));
        let following = self.ranges.range::<[u8], _>((Bound::Excluded(low), Bound::Unbounded));
        let following = following.take_while(|(next, _)| edge.touches(next));
        let joined = before.into_iter().chain(following).map(|(start, upper)| (start.clone(), upper.clone())).collect();
        self.cover(low, edge);
        Joined(joined)
    }

    /// Undoes the last [`join`](Self::join), which began at `low` and returned `joined`.
    pub(in crate::lsm) fn part(&mut self, low: &[u8], joined: Joined) {
        let start = self.before(low).map(|(start, _)| start.clone()).expect("the most recently added range exists");
        if let Some(upper) = self.ranges.remove(&start) {
            self.bytes -= start.len() + upper.bytes();
        }
        for (start, upper) in joined.0 {
            self.bytes += start.len() + upper.bytes();
            self.ranges.insert(start, upper);
        }
    }

    /// Returns true if one of the ranges contains `key`.
    pub(in crate::lsm) fn contains(&self, key: &[u8]) -> bool {
        self.before(key).is_some_and(|(low, upper)| upper.edge(low).holds(key))
    }

    /// Returns the first key from `low` to `edge` that is in the set.
    fn first_between<'a>(&'a self, low: &'a [u8], edge: Edge<'_>) -> Option<&'a [u8]> {
        if self.contains(low) {
            return Some(low);
        }
        let next = self.ranges.range::<[u8], _>((Bound::Included(low), Bound::Unbounded)).next();
        next.map(|(next, _)| next.as_slice()).filter(|next| edge.holds(next))
    }

    /// Like [`iter`](Self::iter), but only yields ranges that may overlap the range from `low` to `edge`.
    pub(in crate::lsm) fn meeting<'a>(
        &'a self,
        low: &'a [u8],
        edge: Edge<'a>,
    ) -> impl Iterator<Item = (&'a [u8], Edge<'a>)> {
        let first = self.before(low).map_or(low, |(first, _)| first);
        let ranges = self.ranges.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        ranges.take_while(move |(low, _)| edge.holds(low)).map(|(low, upper)| (low.as_slice(), upper.edge(low)))
    }

    /// Iterates over the ranges in order, as `(start, end)`.
    pub(in crate::lsm) fn iter(&self) -> impl Iterator<Item = (&[u8], Edge<'_>)> {
        self.ranges.iter().map(|(low, upper)| (low.as_slice(), upper.edge(low)))
    }
}

/// Everything that a transaction has read.
pub(in crate::lsm) struct ReadSet {
    pub(in crate::lsm) trees: SortedMap<u32, (Arc<Tree>, Ranges)>,
    bytes: usize,
    /// Memory used by the transaction's writes and locks.
    pub(in crate::lsm) beside: usize,
    /// Memory limit for reads, writes and locks together.
    bytes_max: usize,
}

impl ReadSet {
    pub(in crate::lsm) fn new(bytes_max: usize) -> ReadSet {
        ReadSet { trees: SortedMap::new(), bytes: 0, beside: 0, bytes_max }
    }

    /// Records a read from `low` to `edge` in `tree`.
    ///
    /// # Errors
    /// Fails if the transaction now exceeds its memory limit.
    pub(in crate::lsm) fn cover(&mut self, tree: &Arc<Tree>, low: &[u8], edge: Edge<'_>) -> Result<()> {
        self.add(tree, low, edge);
        self.check(0)
    }

    /// Records a point read, without checking the memory limit.
    pub(in crate::lsm) fn note(&mut self, tree: &Arc<Tree>, key: &[u8]) {
        self.add(tree, key, Edge::Through(key));
    }

    /// Adds all reads of `other`, without checking the memory limit.
    pub(in crate::lsm) fn extend(&mut self, other: &ReadSet) {
        for (tree, ranges) in other.trees.values() {
            for (low, edge) in ranges.iter() {
                self.add(tree, low, edge);
            }
        }
    }

    /// Widens the set to all keys of the keyspaces that it touches.
    pub(in crate::lsm) fn cover_keyspaces(&mut self) {
        self.bytes = 0;
        for (_, ranges) in self.trees.values_mut() {
            *ranges = Ranges::default();
            ranges.cover(&[], Edge::End);
            self.bytes += ranges.bytes;
        }
    }

    /// Returns true if a key is in both sets.
    pub(in crate::lsm) fn overlaps(&self, other: &ReadSet) -> bool {
        let (smaller, larger) = if self.bytes <= other.bytes { (self, other) } else { (other, self) };
        smaller.trees.values().any(|(tree, ranges)| {
            let Some((_, others)) = larger.trees.get(&tree.id) else { return false };
            ranges.iter().any(|(low, edge)| others.first_between(low, edge).is_some())
        })
    }

    fn add(&mut self, tree: &Arc<Tree>, low: &[u8], edge: Edge<'_>) {
        let (_, ranges) = self.trees.entry(tree.id).or_insert_with(|| (Arc::clone(tree), Ranges::default()));
        self.bytes -= ranges.bytes;
        ranges.cover(low, edge);
        self.bytes += ranges.bytes;
    }

    /// Fails if reads, writes and locks plus `additional` bytes exceed the memory limit.
    pub(in crate::lsm) fn check(&self, additional: usize) -> Result<()> {
        let bytes = self.bytes + self.beside + additional;
        if bytes <= self.bytes_max { Ok(()) } else { Err(too_large(bytes, self.bytes_max)) }
    }

    /// Returns a key in both the read set and `written`, with its keyspace.
    pub(in crate::lsm) fn find<'a>(&'a self, written: WrittenKeys<'a>) -> Option<(&'a [u8], &'a Tree)> {
        let (tree, ranges) = self.trees.get(&written.keyspace)?;
        let edge = written.end.map_or(Edge::Through(written.key), Edge::of_end);
        ranges.first_between(written.key, edge).map(|key| (key, &**tree))
    }

    pub(in crate::lsm) fn is_empty(&self) -> bool {
        self.trees.is_empty()
    }
}

/// Adds the key ranges that an iterator scans to a read set.
pub(in crate::lsm) struct Recorded {
    pub(in crate::lsm) reads: Arc<Mutex<ReadSet>>,
    pub(in crate::lsm) tree: Arc<Tree>,
}

impl ReadObserver for Recorded {
    fn record_range(&self, low: &[u8], edge: Edge<'_>) -> Result<()> {
        self.reads.lock().cover(&self.tree, low, edge)
    }
}

/// Wraps `recorder` so that it misses the gap after the last entry, for a planted bug.
pub(in crate::lsm) fn without_ends(recorder: Arc<dyn ReadObserver>) -> Arc<dyn ReadObserver> {
    struct WithoutEnds(Arc<dyn ReadObserver>);
    impl ReadObserver for WithoutEnds {
        fn record_range(&self, low: &[u8], edge: Edge<'_>) -> Result<()> {
            if matches!(edge, Edge::Through(_)) { self.0.record_range(low, edge) } else { Ok(()) }
        }
    }
    Arc::new(WithoutEnds(recorder))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Returns every key of up to three letters.
    fn all_keys() -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        for at in 0.. {
            let Some(key) = keys.get(at).cloned() else { break };
            if key.len() < 3 {
                keys.extend((0u8..3).map(|letter| [&key[..], &[letter]].concat()));
            }
        }
        keys
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0u8..3, 0..4)
    }

    fn edge(kind: u8, key: &[u8]) -> Edge<'_> {
        match kind {
            0 => Edge::Below(key),
            1 => Edge::Through(key),
            _ => Edge::End,
        }
    }

    proptest! {
        #[test]
        fn added_ranges_are_coalesced_without_losing_keys(
            covered in prop::collection::vec((key(), 0u8..12, key()), 0..12),
        ) {
            let mut ranges = Ranges::default();
            let mut expected = BTreeSet::new();
            for (low, kind, high) in &covered {
                // Generate mostly points.
                let edge = if *kind < 6 { Edge::Through(low) } else { edge(*kind % 3, high) };
                ranges.cover(low, edge);
                expected.extend(all_keys().into_iter().filter(|key| key >= low && edge.holds(key)));
            }
            for key in all_keys() {
                prop_assert_eq!(ranges.contains(&key), expected.contains(&key), "{:?} in {:?}", key, ranges);
            }
            let all: Vec<_> = ranges.iter().collect();
            for pair in all.windows(2) {
                prop_assert!(!pair[0].1.touches(pair[1].0), "{:?} touch", pair);
            }
            let bytes: usize = ranges.ranges.iter().map(|(low, upper)| low.len() + upper.bytes()).sum();
            prop_assert_eq!(ranges.bytes, bytes);
        }
    }

    proptest! {
        #[test]
        fn splitting_restores_the_previous_ranges(covered in prop::collection::vec((key(), 0u8..3, key()), 0..12)) {
            let mut ranges = Ranges::default();
            let mut before = Vec::new();
            for (low, kind, high) in &covered {
                let edge = edge(*kind, high);
                if edge.holds(low) {
                    let previous = ranges.clone();
                    let joined = ranges.join(low, edge);
                    before.push((previous, low, joined));
                }
            }
            for (previous, low, joined) in before.into_iter().rev() {
                ranges.part(low, joined);
                prop_assert_eq!(&ranges, &previous);
            }
        }
    }

    #[test]
    fn a_scan_records_one_range() {
        let mut ranges = Ranges::default();
        for pair in [b"a", b"b", b"c", b"d"].windows(2) {
            ranges.cover(pair[0], Edge::Through(pair[1]));
        }
        assert_eq!(ranges.iter().collect::<Vec<_>>(), [(&b"a"[..], Edge::Through(&b"d"[..]))]);
        for pair in [b"z", b"y", b"x", b"d"].windows(2) {
            ranges.cover(pair[1], Edge::Through(pair[0]));
        }
        assert_eq!(ranges.iter().collect::<Vec<_>>(), [(&b"a"[..], Edge::Through(&b"z"[..]))]);
    }
}
