//! [`LevelSizes`]: the target sizes of a tree's levels, and the output level of each.
//!
//! It is recomputed from the version and options whenever a compaction is picked or the compaction debt is checked.
//!
//! Targets are derived from the data size, bottom up. The last level holds almost all data, and each level above it is
//! smaller by a factor of [`level_size_multiplier`](Options::level_size_multiplier), up to the *base* level, which is
//! the first no larger than [`level_bytes_base`](Options::level_bytes_base). L0 compacts directly into the base level,
//! and the levels in between stay empty. With the default multiplier, the space overhead is about 10% plus L0 at any
//! size.
//!
//! **Invariant:** all levels between a level and its output level are empty. If the base level moves down because data
//! was deleted, or if tables written with other options lie above it, these tables are compacted first. **Tripped by**
//! `compaction_skips_level`. **Checked by** `levels_above_the_base_level_are_compacted_first`.
//!
//! Source: RocksDB `level_compaction_dynamic_level_bytes`.

use crate::lsm::config::options::Options;
use crate::lsm::data::table::Table;
use crate::lsm::versions::version::Version;
use std::sync::Arc;

/// Score of a non-empty level above the base level. It is more urgent than a level that is just full.
const DRAIN_SCORE: f64 = 1.5;

/// Returns the total file size of `tables`.
pub(super) fn bytes(tables: &[Arc<Table>]) -> u64 {
    tables.iter().map(|table| table.info().file_bytes).sum()
}

/// The current and target sizes of the levels.
#[derive(Clone)]
pub(in crate::lsm) struct LevelSizes {
    /// The compaction score for L0.
    l0_score: f64,
    /// Each level's current size.
    actual_bytes: Vec<u64>,
    /// Each level's target size. The last level is unlimited.
    target_bytes: Vec<u64>,
    base: usize,
}

impl LevelSizes {
    pub(super) fn of(version: &Version, options: &Options) -> LevelSizes {
        let actual_bytes = version.levels().iter().map(|level| bytes(level)).collect();
        LevelSizes::new(version.levels()[0].len(), actual_bytes, options)
    }

    fn new(l0_files: usize, actual_bytes: Vec<u64>, options: &Options) -> LevelSizes {
        let last = actual_bytes.len() - 1;
        // Use the largest level, which may not be the last one yet if the tree was written with different options.
        let largest = actual_bytes[1..].iter().copied().max().expect("there are at least two levels");
        let mut base = last;
        let mut size = largest;
        while base > 1 && size > options.level_bytes_base {
            base -= 1;
            size /= options.level_size_multiplier;
        }

        // Enforce a minimum size, or every L0 compaction would overfill the level many times over.
        let smallest = options.level_bytes_base / options.level_size_multiplier;
        let part = |above: u32| largest / options.level_size_multiplier.saturating_pow(above);
        let size = |level| if level == last { u64::MAX } else { part((last - level) as u32).max(smallest) };
        let target_bytes = (0..actual_bytes.len()).map(size).collect();
        LevelSizes { l0_score: l0_files as f64 / options.l0_compaction_files as f64, actual_bytes, target_bytes, base }
    }

    /// Returns the compaction score for `level`. A score of 1.0 or more triggers a compaction.
    pub(super) fn score(&self, level: usize) -> f64 {
        let actual_bytes = self.actual_bytes[level];
        match level {
            0 => self.l0_score,
            last if last + 1 == self.actual_bytes.len() => 0.0,
            _ if level >= self.base => actual_bytes as f64 / self.target_bytes[level].max(1) as f64,
            _ if actual_bytes > 0 => DRAIN_SCORE,
            _ => 0.0,
        }
    }

    /// Returns the level that `level` is compacted into.
    pub(super) fn output_of(&self, level: usize) -> usize {
        let first = level + 1;
        (first..self.actual_bytes.len())
            .find(|below| *below >= self.base || self.actual_bytes[*below] > 0)
            .unwrap_or(first)
    }

    /// Returns the output level according to target sizes alone, for a planted bug.
    pub(super) fn size_output_of(&self, level: usize) -> usize {
        (level + 1).max(self.base)
    }

    /// Returns the total number of bytes by which levels exceed their targets.
    pub(super) fn debt_bytes(&self) -> u64 {
        let excess = |level: usize| match level < self.base {
            true => self.actual_bytes[level],
            false => self.actual_bytes[level].saturating_sub(self.target_bytes[level]),
        };
        (1..self.actual_bytes.len() - 1).map(excess).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn options() -> Options {
        Options {
            l0_compaction_files: 4,
            level_bytes_base: 100 * MIB,
            level_size_multiplier: 10,
            levels_max: 5,
            ..Options::default()
        }
    }

    #[test]
    fn a_small_database_uses_only_the_last_level() {
        let options = options();
        for actual_bytes in [[0, 0, 0, 0, 0], [300 * MIB, 0, 0, 0, 100 * MIB]] {
            let level_sizes = LevelSizes::new(4, actual_bytes.to_vec(), &options);
            assert_eq!((level_sizes.base, level_sizes.output_of(0), level_sizes.score(0)), (4, 4, 1.0));
            assert_eq!(level_sizes.debt_bytes(), 0);
        }
    }

    #[test]
    fn levels_grow_upwards_from_the_last() {
        let options = options();
        let level_sizes = LevelSizes::new(0, vec![0, 0, 0, 90 * MIB, 2_000 * MIB], &options);
        assert_eq!(
            (level_sizes.base, level_sizes.output_of(0), level_sizes.output_of(2), level_sizes.output_of(3)),
            (2, 2, 3, 4)
        );
        assert_eq!((level_sizes.target_bytes[2], level_sizes.target_bytes[3]), (20 * MIB, 200 * MIB));
        assert_eq!((level_sizes.score(3), level_sizes.score(4), level_sizes.debt_bytes()), (0.45, 0.0, 0));
        let level_sizes = LevelSizes::new(0, vec![0, 0, 50 * MIB, 300 * MIB, 2_000 * MIB], &options);
        assert_eq!((level_sizes.score(2), level_sizes.score(3), level_sizes.debt_bytes()), (2.5, 1.5, 130 * MIB));
    }

    #[test]
    fn levels_above_the_base_level_are_compacted_first() {
        let options = options();
        let level_sizes = LevelSizes::new(9, vec![9, 5 * MIB, 0, 0, 80 * MIB], &options);
        assert_eq!((level_sizes.base, level_sizes.output_of(0), level_sizes.output_of(1)), (4, 1, 4));
        assert_eq!((level_sizes.score(1), level_sizes.score(2), level_sizes.debt_bytes()), (DRAIN_SCORE, 0.0, 5 * MIB));
    }
}
