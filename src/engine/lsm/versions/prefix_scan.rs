//! Selects the level 0 runs and levels that a scan within one key prefix has to read, on the scan's thread.
//!
//! - Each table is probed with the rule that it was written with, whatever the keyspace uses now.
//!   **Tripped by** `prefix_filter_uses_newest_rule`.
//! - The range tombstones of an excluded table still apply to the tables below it.
//!   **Tripped by** `prefix_filter_skips_range_tombstones`.

use super::db_iter::Bounds;
use super::version::Version;
use crate::lsm::data::table::{PrefixProbe, Table};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;

impl Version {
    /// Returns true if `bounds` lie within a single prefix according to any table's prefix filter.
    #[inline]
    pub(super) fn is_prefix_scan(&self, bounds: &Bounds) -> bool {
        self.prefix_filters().iter().any(|filter| filter.prefix_of_range(&bounds.low, bounds.high.as_deref()).is_some())
    }

    /// Returns the indexes, in ascending order, of the [sorted runs](Self::sorted_tables) that may have entries within
    /// `bounds`, or `None` if no prefix filter applies. The seeks that are still needed are added to the read debt.
    #[inline]
    pub(super) fn runs_with_prefix(&self, bounds: &Bounds, fill_cache: bool) -> Option<Vec<usize>> {
        let probe_for = |filter| PrefixProbe::new(filter, &bounds.low, bounds.high.as_deref());
        let newest = self.prefix_filters().iter().copied().find_map(probe_for)?;

        let may_contain = |table: &Arc<Table>| {
            let Some(filter) = table.prefix_filter() else { return true };
            planted!("prefix_filter_uses_newest_rule" => let filter = newest.filter);
            let probe = if filter == newest.filter { Some(newest) } else { probe_for(filter) };
            let is_excluded = probe.is_some_and(|probe| !table.may_contain_prefix(probe, fill_cache));
            if is_excluded {
                hooks::reached("lsm.prefix_filtered");
            }
            !is_excluded
        };

        let mut selected = Vec::new();
        for (index, run) in self.sorted_tables().iter().enumerate() {
            let first = run.partition_point(|table| table.info().largest.0 < bounds.low);
            let mut overlapping =
                run[first..].iter().take_while(|table| bounds.contains_below_high(&table.info().smallest.0));
            if overlapping.any(may_contain) {
                selected.push(index);
            }
        }

        let upper_runs = selected.partition_point(|index| *index <= self.runs().len());
        self.debt().charge_seeks(upper_runs.saturating_sub(1) as u64);
        Some(selected)
    }
}
