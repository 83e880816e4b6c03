//! [`DamageSurvey`]: finds the groups that have data in corrupt tables, and drops those tables once all such groups
//! have been resynced.
//!
//! A resync writes a new *generation*, a copy of the group's data under its own key prefix. Its keys sort after those
//! in every existing table, so the resync can write into the same engine without restarting the node or affecting its
//! other groups.
//!
//! **Invariant:** a corrupt table is kept while a current or incoming generation has keys in its range. **Tripped by**
//! `repair_drops_table_early`.

use super::generations::buffered;
use super::{Node, format};
use crate::raft::{Generation, GroupId, RepairOrder};
use aidb_engine::base::Result;
use aidb_engine::base::key::SeqNum;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use std::collections::BTreeSet;

/// The corrupt tables in a node's engine and the generations that they affect.
#[derive(Default)]
pub(crate) struct DamageSurvey {
    /// The corrupt tables, each with the highest generation at the time of discovery. An unbounded range tombstone
    /// hides nothing beyond that generation.
    tables: SortedMap<u64, Generation>,
    /// The live generations that have keys in corrupt tables.
    pub(crate) generations: BTreeSet<Generation>,
    /// The generations whose corruption was confirmed by a second read after a delay.
    confirmed: BTreeSet<Generation>,
    /// The corrupt tables that no longer overlap a live generation.
    replaced: Vec<u64>,
    /// Replaced tables that older snapshots still read, and the sequence number at which their keys were deleted.
    deleted: Option<(Vec<u64>, SeqNum)>,
}

impl DamageSurvey {
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Returns whether any corrupt table no longer holds live data.
    pub(crate) fn has_replaced(&self) -> bool {
        !self.replaced.is_empty()
    }

    /// Counts the groups whose current data is in corrupt tables.
    pub(crate) fn damaged_groups(&self, node: &Node) -> usize {
        (0..node.groups()).filter(|group| self.generations.contains(&node.store(*group).generation())).count()
    }

    /// Refreshes the survey from the engine's corruption flags. Leave a delay between calls, because each one rechecks
    /// the previous findings. Blocks on disk I/O.
    pub(crate) fn update(&mut self, node: &Node) {
        let previous = std::mem::take(self);
        if previous.generations != previous.confirmed {
            node.engine().check_damage_again();
        }

        self.deleted = previous.deleted;
        for table in node.engine().damaged_tables() {
            let numbers = node.store(0).numbers.lock();
            let highest = previous.tables.get(&table.number).copied().unwrap_or(numbers.highest);
            let overlaps = |generation: Generation| {
                let begins_before_end = table.to.as_ref().is_none_or(|to| format::engine_key(generation, b"") < *to);
                generation <= highest && table.from < format::engine_end(generation) && begins_before_end
            };
            let affected: Vec<_> = numbers
                .live
                .iter()
                .filter(|(candidate, is_filled)| **is_filled && overlaps(**candidate))
                .map(|(candidate, _)| *candidate)
                .collect();
            planted!("repair_drops_table_early" => let affected = Vec::new());
            self.replaced.extend(affected.is_empty().then_some(table.number));
            self.generations.extend(affected);
            self.tables.insert(table.number, highest);
        }

        self.confirmed = &self.generations & &previous.generations;
        planted!("repair_copies_at_once" => self.confirmed = self.generations.clone());
    }

    /// Tells each replica whether it is corrupt and what to do next.
    pub(crate) fn set_repair_order(&self, node: &Node, order: RepairOrder) {
        for group in 0..node.groups() {
            let id = GroupId::at(group);
            let damaged = self.generations.get(&node.store(group).generation()).copied();
            let is_unconfirmed = damaged.is_some_and(|generation| !self.confirmed.contains(&generation));
            node.raft().set_damaged(id, damaged, if is_unconfirmed { RepairOrder::Wait } else { order });
            match node.unopened(group) {
                Some(_) if damaged.is_some() => node.raft().set_unreadable(id),
                Some(lead) => node.raft().hand_over(id, lead),
                None => {}
            }
        }
    }

    /// Estimates the bytes needed to resync the corrupt groups.
    pub(crate) fn copy_bytes(&self, node: &Node) -> u64 {
        let engine = node.engine();
        let bytes = |generation: &Generation| {
            engine.stored_bytes(&format::engine_key(*generation, b""), &format::engine_end(*generation))
        };
        self.generations.iter().map(bytes).sum()
    }

    /// Drops the replaced tables, unless a snapshot is still reading them. Blocks on disk I/O.
    pub(crate) fn drop_replaced(&mut self, node: &Node) -> Result<()> {
        if self.deleted.is_none() && !self.replaced.is_empty() {
            // Delete dead generations again, because their tombstones may be in the tables being dropped.
            let mut batch = WriteBatch::new();
            for gap in node.store(0).numbers.lock().gaps() {
                batch.delete_range(gap);
            }
            node.engine().write_opt(batch, buffered())?;
            self.deleted = Some((self.replaced.clone(), node.engine().flush_copy()?));
        }

        if let Some((tables, seq)) = &self.deleted
            && node.engine().drop_damaged(tables, *seq)?
        {
            self.deleted = None;
        }
        Ok(())
    }
}

impl Node {
    /// Returns the highest generation ever used.
    pub(crate) fn highest_generation(&self) -> Generation {
        self.store(0).numbers.lock().highest
    }
}
