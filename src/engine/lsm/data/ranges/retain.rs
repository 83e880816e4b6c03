//! [`Fragments`]: the range tombstones that a flush or compaction writes, distributed over its tables.
//!
//! As with point entries, snapshots divide the history into *stripes*, the sequence number ranges between adjacent
//! snapshots. Only the newest tombstone over a key in each stripe matters. A tombstone can be dropped if every reader
//! sees it and lower levels hold no older data in its range, because the same job drops the entries that it covers.
//!
//! - All fragments together cover exactly the ranges of the kept tombstones. A tombstone that extends beyond a table is
//!   cut there, and the rest goes to the next table.

use super::ends_after;
use super::format::Fragment;
use super::tombstones::RangeTombstones;
use crate::base::key::SeqNum;
use std::collections::VecDeque;

/// The fragments that have yet to be written, in key order.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Fragments(VecDeque<Fragment>);

impl Fragments {
    /// Returns the tombstones in `set` that `readers` still need. As in `Retention`, `readers` must be ascending.
    /// `is_bottom(begin, end)` must return true if lower levels hold no older data in `begin..end`.
    pub(in crate::lsm) fn kept(
        set: &RangeTombstones,
        readers: &[SeqNum],
        is_bottom: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Fragments {
        let mut kept: VecDeque<Fragment> = VecDeque::new();
        for leaf in 0..set.leaves() {
            let stripe = |at: usize| {
                let newest = set.newest_over(leaf, readers[at]);
                let is_older = at.checked_sub(1).is_some_and(|before| newest <= readers[before]);
                (newest > SeqNum(0) && !is_older).then_some(newest)
            };
            let (begin, end) = set.leaf(leaf);
            let oldest = match stripe(0) {
                Some(_) if is_bottom(begin, end) => None,
                oldest => oldest,
            };
            let seqs: Vec<SeqNum> = (1..readers.len()).rev().filter_map(stripe).chain(oldest).collect();
            if seqs.is_empty() {
                continue;
            }

            match kept.back_mut() {
                Some(last) if last.end == begin && last.seqs == seqs => last.end = end.to_vec(),
                _ => kept.push_back(Fragment { begin: begin.to_vec(), end: end.to_vec(), seqs }),
            }
        }
        Fragments(kept)
    }

    /// Merges `sets`, keeping only the tombstones that the newest reader needs.
    pub(in crate::lsm) fn of_all<'a>(sets: impl Iterator<Item = &'a RangeTombstones>) -> Fragments {
        match RangeTombstones::joined(sets) {
            Some(set) => Fragments::kept(&set, &[SeqNum::MAX], |_, _| false),
            None => Fragments::default(),
        }
    }

    /// Returns true if no fragments remain.
    pub(in crate::lsm) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a remaining fragment begins before `key`.
    pub(in crate::lsm) fn has_before(&self, key: &[u8]) -> bool {
        self.0.front().is_some_and(|first| first.begin.as_slice() < key)
    }

    /// Removes the fragments before `key`, or all of them if it is `None`. Also returns whether one had to be split.
    pub(in crate::lsm) fn take_before(&mut self, key: Option<&[u8]>) -> (Vec<Fragment>, bool) {
        let Some(key) = key else { return (std::mem::take(&mut self.0).into(), false) };
        let mut taken = Vec::new();
        while let Some(next) = self.0.pop_front_if(|next| next.begin.as_slice() < key) {
            if !ends_after(&next.end, key) {
                taken.push(next);
                continue;
            }
            self.0.push_front(Fragment { begin: key.to_vec(), ..next.clone() });
            taken.push(Fragment { end: key.to_vec(), ..next });
            return (taken, true);
        }
        (taken, false)
    }

    /// Drops the first fragment, for a planted bug.
    pub(in crate::lsm) fn lose_first(&mut self) {
        self.0.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tombstones::testing::{newest, tombstone, tombstones, universe};
    use super::*;
    use crate::lsm::data::ranges::Tombstone;
    use proptest::prelude::*;

    fn readers(seqs: &[u64]) -> Vec<SeqNum> {
        seqs.iter().map(|seq| SeqNum(*seq)).collect()
    }

    fn as_tombstones(fragments: &[Fragment]) -> Vec<Tombstone> {
        let one = |fragment: &Fragment, seq: &SeqNum| tombstone(&fragment.begin, &fragment.end, seq.0);
        fragments.iter().flat_map(|fragment| fragment.seqs.iter().map(move |seq| one(fragment, seq))).collect()
    }

    proptest! {
        #[test]
        fn splitting_preserves_every_snapshot(
            all in tombstones(),
            snapshots in prop::collection::btree_set(1u64..12, 0..4),
            cuts in prop::collection::btree_set(0u8..12, 0..4),
        ) {
            let snapshots: Vec<u64> = snapshots.into_iter().chain([12]).collect();
            let mut fragments = Fragments::kept(&RangeTombstones::new(all.clone()), &readers(&snapshots), |_, _| false);
            let mut written = Vec::new();
            let mut low = Vec::new();
            for cut in cuts {
                let cut = vec![b'a' + cut];
                for fragment in fragments.take_before(Some(&cut)).0 {
                    prop_assert!(fragment.begin >= low && ends_after(&cut, &fragment.begin));
                    prop_assert!(!fragment.end.is_empty() && fragment.end <= cut);
                    written.push(fragment);
                }
                low = cut;
            }
            written.extend(fragments.take_before(None).0);
            prop_assert!(fragments.is_empty());
            let kept = as_tombstones(&written);
            for key in universe() {
                for reader in &snapshots {
                    let expected = newest(&all, &key, *reader);
                    let found = newest(&kept, &key, *reader);
                    prop_assert_eq!(found, expected, "{:?} at {}", key, reader);
                }
            }
        }
    }

    #[test]
    fn tombstones_visible_to_all_readers_are_dropped_only_at_the_bottom() {
        let set = RangeTombstones::new(vec![tombstone(b"a", b"d", 3), tombstone(b"b", b"e", 7)]);
        let kept = |seqs: &[u64], bottom: fn(&[u8], &[u8]) -> bool| {
            as_tombstones(&Fragments::kept(&set, &readers(seqs), bottom).take_before(None).0)
        };
        assert_eq!(kept(&[9], |_, _| true), []);
        assert_eq!(kept(&[9], |_, _| false), [tombstone(b"a", b"b", 3), tombstone(b"b", b"e", 7)]);
        assert_eq!(kept(&[5, 9], |_, _| true), [tombstone(b"b", b"e", 7)]);
        assert_eq!(kept(&[9], |begin, _| begin != b"d"), [tombstone(b"d", b"e", 7)]);
        let growing = RangeTombstones::new((1..=9).map(|at| tombstone(b"", &[b'0' + at], at.into())).collect());
        let one = Fragments::kept(&growing, &readers(&[9]), |_, _| false);
        assert_eq!(one.0, [Fragment { begin: vec![], end: b"9".to_vec(), seqs: readers(&[9]) }]);
    }
}
