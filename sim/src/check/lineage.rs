//! Checker of profile `node`: every copy of the data is a state that a master once had.
//!
//! Clients append numbers to a text, and count them in the same transaction. Any node may be read, also a replica that lags, and a master
//! that has lost writes.
//!
//! **Invariant.** A number follows the same number wherever and whenever it is read, it stands at the place that its writer was told,
//! and the count is that of the numbers. So no node skips a write, applies one twice or to other data, or shows half a transaction.

use std::collections::BTreeMap;

/// What is known of each number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    predecessors: BTreeMap<u32, Option<u32>>,
    /// Counted from 1.
    places: BTreeMap<u32, usize>,
}

impl Lineage {
    /// Records and judges the place of a number in the text, counted from 1.
    ///
    /// # Errors
    /// It had another one.
    pub(crate) fn place(&mut self, number: u32, place: usize) -> Result<(), String> {
        let known = *self.places.entry(number).or_insert(place);
        if known == place { Ok(()) } else { Err(format!("write {number} has place {place}, and elsewhere {known}")) }
    }

    /// Records and judges one reading.
    ///
    /// # Errors
    /// It contradicts itself, or an earlier one.
    pub(crate) fn read(&mut self, numbers: &[u32], count: usize) -> Result<(), String> {
        if numbers.len() != count {
            return Err(format!("half a transaction shows: the count is {count} beside {numbers:?}"));
        }
        for (at, number) in numbers.iter().enumerate() {
            let before = at.checked_sub(1).map(|at| numbers[at]);
            let known = *self.predecessors.entry(*number).or_insert(before);
            if known != before {
                return Err(format!("write {number} follows {before:?}, and elsewhere {known:?}"));
            }
            self.place(*number, at + 1)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_may_lag_and_fork_but_not_skip_or_repeat() {
        let mut lineage = Lineage::default();
        for numbers in [&[1, 2, 3][..], &[1], &[1, 4]] {
            lineage.read(numbers, numbers.len()).unwrap();
        }
        assert!(lineage.read(&[1, 3], 2).unwrap_err().starts_with("write 3 follows"));
        assert!(lineage.read(&[1, 4, 4], 3).unwrap_err().starts_with("write 4 follows"));
        assert!(lineage.read(&[1, 2], 1).unwrap_err().starts_with("half"));
        lineage.place(5, 2).unwrap();
        assert!(lineage.read(&[1, 2, 5], 3).unwrap_err().starts_with("write 5 has place 3"));
    }
}
