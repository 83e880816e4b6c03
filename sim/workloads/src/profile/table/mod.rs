//! The combination table, which decides the features, options, thresholds and faults of a seed.
//!
//! A row names one choice and lists its values, repeating those that should be more common. Every seed starts with a
//! weighted random value for each row. Rare values would then seldom meet, so `pairs.rs` adjusts the *mixed* seeds,
//! which are those that no focus or scenario overrides.
//!
//! **Invariant:** every pair of values from two rows occurs in each aligned block of [`BLOCK_SEEDS`] seeds. Blocks
//! differ, so triples accumulate. **Checked by** `sim combinations`.
//!
//! To add a choice, add a row to `rows.rs` and read it in the generator. Server settings get their rows automatically.

mod faults;
mod pairs;
pub(crate) mod report;
pub(super) mod rows;

use aidb_sim::roll;
use std::cell::RefCell;
use std::collections::VecDeque;

/// The number of consecutive seeds within which all pairs occur.
pub(crate) const BLOCK_SEEDS: u64 = 600;
/// Enough for a sweep, which takes turns between the profiles.
const CACHED_BLOCKS_MAX: usize = 16;

/// A name and its possible values.
pub(super) type Row = (&'static str, &'static [u64]);

/// The part of the table that one profile uses.
pub(crate) struct Table {
    pub(super) name: &'static str,
    pub(super) rows: fn() -> Vec<Row>,
    /// Returns whether all rows take effect in a seed.
    pub(super) is_mixed: fn(u64) -> bool,
}

/// The mixed seeds of one block, and each one's value for every row.
struct Block {
    table: &'static str,
    first_seed: u64,
    seeds: Vec<u64>,
    values: Vec<Vec<u64>>,
}

thread_local! {
    static BLOCKS: RefCell<VecDeque<Block>> = const { RefCell::new(VecDeque::new()) };
}

impl Table {
    pub(super) fn combination(&self, seed: u64) -> Combination {
        let mut combination = Combination::random((self.rows)(), seed);
        if !(self.is_mixed)(seed) {
            return combination;
        }

        let first_seed = seed - seed % BLOCK_SEEDS;
        BLOCKS.with_borrow_mut(|blocks| {
            let cached = blocks.iter().position(|block| block.table == self.name && block.first_seed == first_seed);
            if cached.is_none() {
                blocks.truncate(CACHED_BLOCKS_MAX - 1);
                blocks.push_front(self.block(first_seed, &combination.rows));
            }
            let block = &blocks[cached.unwrap_or(0)];
            if let Some(at) = block.seeds.iter().position(|mixed| *mixed == seed) {
                combination.values.clone_from(&block.values[at]);
            }
        });
        combination
    }

    fn block(&self, first_seed: u64, rows: &[Row]) -> Block {
        let all = (0..BLOCK_SEEDS).map(|offset| first_seed.wrapping_add(offset));
        let seeds: Vec<u64> = all.filter(|seed| (self.is_mixed)(*seed)).take(pairs::SEEDS_MAX).collect();
        let mut values: Vec<_> = seeds.iter().map(|seed| Combination::random(rows.to_vec(), *seed).values).collect();
        pairs::complete(rows, &mut values, first_seed);
        Block { table: self.name, first_seed, seeds, values }
    }
}

/// One seed's value for each row.
pub(super) struct Combination {
    pub(super) seed: u64,
    rows: Vec<Row>,
    values: Vec<u64>,
}

impl Combination {
    /// Picks each value by its weight alone.
    pub(super) fn random(rows: Vec<Row>, seed: u64) -> Combination {
        let pick = |(name, values): &Row| values[(roll(seed, name, 1) % values.len() as u64) as usize];
        Combination { seed, values: rows.iter().map(pick).collect(), rows }
    }

    pub(super) fn get(&self, name: &str) -> u64 {
        self.find(name).unwrap_or_else(|| panic!("the combination table has no row {name}"))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name) != 0
    }

    /// Reads a row whose values are indexes into `choices`.
    pub(super) fn select<T: Copy>(&self, name: &str, choices: &[T]) -> T {
        choices[self.get(name) as usize]
    }

    /// Returns whether the profile has the row, and the seed has switched it on.
    pub(super) fn enables(&self, name: &str) -> bool {
        self.find(name).is_some_and(|value| value != 0)
    }

    pub(super) fn find(&self, name: &str) -> Option<u64> {
        self.rows.iter().position(|row| row.0 == name).map(|row| self.values[row])
    }
}

/// Lists each distinct value with the index of its row.
fn distinct_values(rows: &[Row]) -> Vec<(usize, u64)> {
    let mut all = Vec::new();
    for (row, (_, values)) in rows.iter().enumerate() {
        assert!(values.is_sorted(), "the values of row {} must ascend", rows[row].0);
        all.extend(values.iter().map(|value| (row, *value)));
    }
    all.dedup();
    all
}
