//! [`FlushOutput`] writes the tables of one [flush](super::flush): a single table, or one per
//! [slice](super::compaction::slices) that has entries or range tombstones.

use super::compaction::picker::table_options;
use super::compaction::{Read, ShadowedBytes};
use super::state::Core;
use crate::base::Result;
use crate::lsm::data::ranges::Fragments;
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::files::file_names::table_path;
use crate::lsm::versions::tree::Tree;
use aidb_env::hooks;
use std::sync::Arc;

/// What a flush decides before it writes its first entry.
pub(super) struct FlushPlan<'a> {
    /// Upcoming tables whose first keys start a new output.
    pub(super) boundaries: &'a [Arc<Table>],
    /// The range tombstones that are not written yet.
    pub(super) fragments: Fragments,
    pub(super) shadowed: ShadowedBytes<'a>,
    /// Whether the first table may use the ballast file on a full disk.
    pub(super) frees_space: bool,
}

/// The tables that a flush is writing.
pub(super) struct FlushOutput<'a> {
    core: &'a Core,
    tree: &'a Arc<Tree>,
    plan: FlushPlan<'a>,
    /// The tables' file numbers, which the caller deletes after a failure.
    numbers: &'a mut Vec<u64>,
    builder: Option<TableBuilder>,
    finished: Vec<TableInfo>,
}

impl<'a> FlushOutput<'a> {
    /// Creates the first table, whose file number must already be in `numbers`.
    pub(super) fn create(
        core: &'a Core,
        tree: &'a Arc<Tree>,
        plan: FlushPlan<'a>,
        numbers: &'a mut Vec<u64>,
    ) -> Result<Self> {
        let mut output = FlushOutput { core, tree, plan, numbers, builder: None, finished: Vec::new() };
        output.start_table()?;
        Ok(output)
    }

    /// Adds an entry and updates the shadowed bytes estimate.
    #[inline]
    pub(super) fn add(&mut self, (key, tag, value): Read<'_>) -> Result<()> {
        if self.plan.boundaries.first().is_some_and(|next| next.info().low() <= key) {
            self.cut_up_to(Some(key))?;
            self.start_table()?;
        }
        let builder = self.builder.as_mut().expect("a table was started");
        self.plan.shadowed.note_entry(builder, (key, tag, value));
        builder.add(key, tag, value)
    }

    /// Returns the approximate size of the tables so far.
    pub(super) fn bytes(&self) -> u64 {
        let finished_bytes: u64 = self.finished.iter().map(|info| info.file_bytes).sum();
        finished_bytes + self.builder.as_ref().map_or(0, TableBuilder::estimated_bytes)
    }

    /// Writes and syncs whatever is left, and returns all tables.
    pub(super) fn finish(mut self) -> Result<Vec<TableInfo>> {
        self.cut_up_to(None)?;
        if self.builder.is_some() || !self.plan.fragments.is_empty() {
            self.finish_table(None)?;
        }
        Ok(self.finished)
    }

    /// Ends the slices before the one that holds `key`, or before the last one if `key` is `None`.
    fn cut_up_to(&mut self, key: Option<&[u8]>) -> Result<()> {
        while let Some((next, rest)) = self.plan.boundaries.split_first() {
            let low = next.info().low();
            if key.is_some_and(|key| key < low) {
                break;
            }
            self.plan.boundaries = rest;

            let has_entries = self.builder.as_ref().is_some_and(|builder| builder.entries() > 0);
            if has_entries || self.plan.fragments.has_before(low) {
                self.finish_table(Some(low))?;
            }
        }
        Ok(())
    }

    /// Starts a table unless one is open.
    fn start_table(&mut self) -> Result<()> {
        if self.builder.is_some() {
            return Ok(());
        }
        let FlushOutput { core, tree, .. } = *self;
        let is_first = self.finished.is_empty();
        if !is_first {
            self.numbers.push(core.new_file_number());
        }

        let number = self.numbers[self.finished.len()];
        let path = table_path(&core.dir, number);
        let options = table_options(&tree.options(), 0);
        let mut builder = core.space.create_table(core, &path, number, options, is_first && self.plan.frees_space)?;
        builder.set_keyspace(tree.id, &tree.name);
        builder.set_prefix_filter(core.prefix_filter(tree));
        core.warm_cache_from(&mut builder);
        core.memory.plan_l0_index(core, &mut builder);
        self.builder = Some(builder);
        Ok(())
    }

    /// Finishes a table with the range tombstones up to `next`, where the following table starts.
    fn finish_table(&mut self, next: Option<&[u8]>) -> Result<()> {
        self.start_table()?;
        let mut builder = self.builder.take().expect("started above");
        let (fragments, _) = self.plan.fragments.take_before(next);
        self.plan.shadowed.note_ranges(&fragments);
        self.plan.shadowed.store_part_in(&mut builder);
        builder.add_ranges(fragments);
        if builder.entries() == 0 {
            hooks::reached("lsm.range_tombstone_alone");
        }
        self.finished.push(self.core.finish_table(builder)?);
        Ok(())
    }
}
