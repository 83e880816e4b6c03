//! [`SharedSort`]: sorting that compiles quickly, for code off the request path.
//!
//! The standard library instantiates its whole sort for every call site. These methods share a single instantiation,
//! which sorts indices through a `dyn` comparison. That costs an allocation per sort, unless the slice is short or
//! already sorted, and an indirect call per comparison.

use smallvec::SmallVec;
use std::cmp::Ordering;

/// Stable sorts with the same results as `sort`, `sort_by` and `sort_by_key`.
pub trait SharedSort<T> {
    /// Sorts with a comparison function.
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts in ascending order of `key`.
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Sorts in ascending order.
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

type Indices = SmallVec<usize, 16>;

/// Returns the indices `0..len` in sorted order, or none if nothing has to move.
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Indices {
    if (1..len).all(|index| compare(index - 1, index).is_le()) {
        return Indices::new();
    }
    let mut indices: Indices = (0..len).collect();
    indices.sort_by(|a, b| compare(*a, *b));
    indices
}

/// Moves the element at `sources[index]` to `index`, one cycle of the permutation at a time.
fn permute(mut sources: Indices, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut index = start;
        loop {
            let source = std::mem::replace(&mut sources[index], index);
            if source == start {
                break;
            }
            swap(index, source);
            index = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::scatter;

    #[test]
    fn matches_the_standard_stable_sort() {
        for len in (0..40).chain([1_000, 10_000]) {
            for distinct_keys in [1, 3, u64::MAX] {
                let key = |number: &u64| scatter(number + len) % distinct_keys;
                let mut expected = Vec::from_iter(0..len);
                let mut actual = expected.clone();
                expected.sort_by_key(key);
                actual.order_by_key(key);
                assert_eq!(actual, expected);
            }
        }
    }
}
