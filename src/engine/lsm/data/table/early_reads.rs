//! Finds the blocks that lookups and seeks will read, for a [`ReadPlan`].
//!
//! Planning leaves every error for the lookup itself to report.

use super::Table;
use super::format::BlockHandle;
use super::lookup::Resident;
use super::partition::TablePartition;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::reads::early_reads::{ColdGauge, Extent, ReadPlan};

impl Table {
    #[inline]
    pub(in crate::lsm) fn gauge(&self) -> &ColdGauge {
        self.cache.gauge()
    }

    #[inline]
    pub(super) fn extent(&self, handle: BlockHandle) -> Extent<'_> {
        let range = handle.offset..handle.end();
        Extent { cache: &self.cache, file: &self.file, file_no: self.info().file_no, range }
    }

    /// Plans to read the index partition for `key`. Returns false if there is none, or if it is cached.
    pub(in crate::lsm) fn plan_partition<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) -> bool {
        let Resident::Top(top) = self.resident() else { return false };
        let Some(number) = top.index.find(key, Tag::seek(SeqNum::MAX)) else { return false };
        let stored = top.index.block(number);

        let is_missing = self.cached_partition(stored).is_none();
        if is_missing {
            plan.add(self.extent(stored));
        }
        is_missing
    }

    /// Plans to read the data block of `key`, which may take reading its partition first. Returns false if the table
    /// does not have the key.
    pub(in crate::lsm) fn plan_get<'a>(&'a self, key: &[u8], hash: u64, seq: SeqNum, plan: &mut ReadPlan<'a>) -> bool {
        match self.find(key, hash, seq) {
            Ok(None) => return false,
            Ok(Some(location)) => self.plan_block(location.block, plan),
            Err(_) => {}
        }
        true
    }

    /// Plans the first read of a seek to `key` in either direction, without any I/O.
    pub(in crate::lsm) fn plan_seek<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) {
        // Otherwise the seek's direction and limits decide whether it reads anything.
        if !self.info().covers(key) {
            return;
        }
        let tag = Tag::seek(SeqNum::MAX);
        let find = |partition: &TablePartition| partition.find(key, tag).map(|at| partition.block(at));
        let block = match self.resident() {
            Resident::Whole(whole) => find(whole),
            Resident::Top(top) => {
                let Some(stored) = top.index.find(key, tag).map(|number| top.index.block(number)) else { return };
                let Some(partition) = self.cached_partition(stored) else { return plan.add(self.extent(stored)) };
                find(&partition)
            }
        };

        if let Some(block) = block {
            self.plan_block(block, plan);
        }
    }

    fn plan_block<'a>(&'a self, block: BlockHandle, plan: &mut ReadPlan<'a>) {
        if self.cached(block, false).is_none() {
            plan.add(self.extent(block));
        }
    }
}
