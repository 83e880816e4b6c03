//! [`RowOrder`]: the order in which a [`Sorter`](super::sorter::Sorter) returns its rows.
//!
//! Every order compares the rows' numbers first, as integers, so most comparisons never touch the rows themselves.

use super::sorter::SortRow;
use std::cmp::{Ordering, Reverse};

/// The fields that decide the order. Rows that are equal in them stay in the order in which they were added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortFields {
    None,
    Number,
    NumberAndName,
    NumberAndExtra,
}

/// A sort order. It treats -0 as 0.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) struct RowOrder {
    fields: SortFields,
    is_descending: bool,
}

impl RowOrder {
    pub(in crate::command) const UNSORTED: RowOrder = RowOrder::by(SortFields::None);
    pub(in crate::command) const NUMBER: RowOrder = RowOrder::by(SortFields::Number);
    pub(in crate::command) const NUMBER_AND_NAME: RowOrder = RowOrder::by(SortFields::NumberAndName);
    pub(in crate::command) const NUMBER_AND_EXTRA: RowOrder = RowOrder::by(SortFields::NumberAndExtra);

    const fn by(fields: SortFields) -> RowOrder {
        RowOrder { fields, is_descending: false }
    }

    /// Sets the direction.
    pub(in crate::command) fn descending(self, is_descending: bool) -> RowOrder {
        RowOrder { is_descending, ..self }
    }

    /// Maps a number to an integer that is smaller for earlier rows.
    #[inline]
    pub(super) fn key(self, number: f64) -> u64 {
        const SIGN: u64 = 1 << 63;
        if self.fields == SortFields::None {
            return 0;
        }
        let bits = (number + 0.0).to_bits();
        let key = if bits & SIGN == 0 { bits | SIGN } else { !bits };
        if self.is_descending { !key } else { key }
    }

    /// Returns the field that orders rows with equal numbers.
    #[inline]
    fn tiebreaker(self, row: SortRow<'_>) -> &[u8] {
        match self.fields {
            SortFields::NumberAndName => row.name,
            SortFields::NumberAndExtra => row.extra,
            SortFields::None | SortFields::Number => &row.name[..0],
        }
    }

    #[inline]
    pub(super) fn compare(self, a: SortRow<'_>, b: SortRow<'_>) -> Ordering {
        self.key(a.number).cmp(&self.key(b.number)).then_with(|| {
            let ascending = self.tiebreaker(a).cmp(self.tiebreaker(b));
            if self.is_descending { ascending.reverse() } else { ascending }
        })
    }

    /// Sorts pairs of a row's [key](Self::key) and its offset, which `row_at` resolves.
    pub(super) fn sort<'r>(self, slots: &mut [(u64, usize)], row_at: impl Fn(usize) -> SortRow<'r>) {
        // A stable sort allocates its scratch space even if the rows are already in order.
        if !slots.is_sorted_by_key(|(key, _)| key) {
            slots.sort_by_key(|(key, _)| *key);
        }
        if matches!(self.fields, SortFields::None | SortFields::Number) {
            return;
        }

        let mut resolved = Vec::new();
        for tied in slots.chunk_by_mut(|a, b| a.0 == b.0).filter(|tied| tied.len() > 1) {
            resolved.clear();
            resolved.extend(tied.iter().map(|&(_, at)| (self.tiebreaker(row_at(at)), at)));
            // Unlike `sort_by_cached_key`, these merge stretches that are already sorted.
            if self.is_descending {
                resolved.sort_by_key(|&(text, _)| Reverse(text));
            } else {
                resolved.sort_by_key(|&(text, _)| text);
            }
            for (slot, &(_, at)) in tied.iter_mut().zip(&resolved) {
                slot.1 = at;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::base::hash::scatter;

    #[test]
    fn orders_match_a_stable_sort_of_the_fields() {
        let numbers = [f64::NEG_INFINITY, -2.5, -1.0, -0.0, 0.0, 5e-324, 7.0, f64::INFINITY];
        let texts: [&[u8]; 4] = [b"", b"a", b"a\0", b"b"];
        let row_at = |at: usize| {
            let random = scatter(at as u64) as usize;
            SortRow { number: numbers[random % 8], name: texts[random / 8 % 4], extra: texts[random / 32 % 4] }
        };

        for order in [RowOrder::UNSORTED, RowOrder::NUMBER, RowOrder::NUMBER_AND_NAME, RowOrder::NUMBER_AND_EXTRA] {
            let fields = |at: &usize| match order.fields {
                SortFields::None => (0.0, texts[0]),
                SortFields::Number => (row_at(*at).number, texts[0]),
                SortFields::NumberAndName => (row_at(*at).number, row_at(*at).name),
                SortFields::NumberAndExtra => (row_at(*at).number, row_at(*at).extra),
            };
            for order in [order, order.descending(true)] {
                let mut expected: Vec<usize> = (0..200).collect();
                let mut compared = expected.clone();
                let mut slots: Vec<_> = expected.iter().map(|&at| (order.key(row_at(at).number), at)).collect();

                expected.sort_by(|a, b| {
                    let (a, b) = if order.is_descending { (b, a) } else { (a, b) };
                    fields(a).partial_cmp(&fields(b)).unwrap()
                });
                compared.sort_by(|a, b| order.compare(row_at(*a), row_at(*b)));
                order.sort(&mut slots, row_at);
                assert_eq!(compared, expected, "{order:?}");
                assert_eq!(slots.iter().map(|(_, at)| *at).collect::<Vec<_>>(), expected, "{order:?}");
            }
        }
    }
}
