//! Turns random combinations into a covering array of strength two, by local search.
//!
//! For each missing pair, a seed that has one of the two values is given the other, preferably without losing the only
//! occurrence of another pair. Few values change, so the rows roughly keep their weights.

use super::{Row, distinct_values};
use aidb_sim::base::chooser::Salted;

pub(super) const SEEDS_MAX: usize = 256;
const PASSES_MAX: u32 = 200;

/// A row's value, and a bit for each seed that has it.
#[derive(Clone, Copy)]
struct Choice {
    row: usize,
    value: u64,
    seeds: [u128; 2],
}

impl Choice {
    fn toggle(&mut self, seed: usize) {
        self.seeds[seed / 128] ^= 1 << (seed % 128);
    }

    fn shared_seeds(&self, other: &Choice) -> u32 {
        (self.seeds[0] & other.seeds[0]).count_ones() + (self.seeds[1] & other.seeds[1]).count_ones()
    }
}

struct Search {
    choices: Vec<Choice>,
    /// For each seed and row, an index into `choices`.
    chosen: Vec<Vec<usize>>,
    random: Salted,
}

/// Changes `values`, which is indexed by seed and row, until it contains every pair.
pub(super) fn complete(rows: &[Row], values: &mut [Vec<u64>], salt: u64) {
    let mut search = Search { choices: Vec::new(), chosen: vec![Vec::new(); values.len()], random: Salted::new(salt) };
    for (row, value) in distinct_values(rows) {
        let mut choice = Choice { row, value, seeds: [0; 2] };
        for seed in (0..values.len()).filter(|seed| values[*seed][row] == value) {
            choice.toggle(seed);
            search.chosen[seed].push(search.choices.len());
        }
        search.choices.push(choice);
    }

    let is_complete = (0..PASSES_MAX).any(|_| !search.add_missing_pairs());
    assert!(is_complete, "{} mixed seeds are too few for all pairs; raise BLOCK_SEEDS", values.len());

    for (values, chosen) in values.iter_mut().zip(&search.chosen) {
        *values = chosen.iter().map(|choice| search.choices[*choice].value).collect();
    }
}

impl Search {
    /// Returns whether any pair was missing.
    fn add_missing_pairs(&mut self) -> bool {
        let mut was_missing = false;
        for first in 0..self.choices.len() {
            for second in 0..first {
                let (a, b) = (&self.choices[first], &self.choices[second]);
                if a.row != b.row && a.shared_seeds(b) == 0 {
                    was_missing = true;
                    let (rare, common) =
                        if a.shared_seeds(a) < b.shared_seeds(b) { (first, second) } else { (second, first) };
                    self.add_pair(rare, common);
                }
            }
        }
        was_missing
    }

    fn add_pair(&mut self, rare: usize, common: usize) {
        let seeds = self.chosen.len();
        let start = self.random.below(seeds as u64) as usize;
        // Spread the common value if possible, so that the rare one stays rare.
        for (kept, added) in [(rare, common), (common, rare)] {
            for seed in (start..seeds).chain(0..start) {
                if self.chosen[seed][self.choices[kept].row] == kept && self.is_redundant(seed, self.choices[added].row)
                {
                    return self.assign(seed, added);
                }
            }
        }
        self.assign(start, rare);
        self.assign(start, common);
    }

    /// Returns whether every pair that involves `row` in this seed also occurs in another.
    fn is_redundant(&self, seed: usize, row: usize) -> bool {
        let current = &self.choices[self.chosen[seed][row]];
        self.chosen[seed].iter().all(|other| current.shared_seeds(&self.choices[*other]) > 1)
    }

    fn assign(&mut self, seed: usize, choice: usize) {
        let previous = std::mem::replace(&mut self.chosen[seed][self.choices[choice].row], choice);
        self.choices[previous].toggle(seed);
        self.choices[choice].toggle(seed);
    }
}
