//! Makes reads fail where a corrupt block has left a [`LostRange`].
//!
//! A lookup fails if it finds nothing newer than a lost range whose filter admits its key. A scan cannot consult the
//! filter, because it does not know which keys it misses, so it fails on reaching any lost range that is not deleted.

use super::db_iter::{Bounds, ReadView};
use super::version::{SuperVersion, under};
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::{Error, Result};
use crate::lsm::data::internal_iterator::{MergingIterator, VecIterator};
use crate::lsm::data::ranges::{CoverSource, Edge};
use crate::lsm::data::table::{LostRange, Table};
use crate::lsm::data::values::ValueLoader;
use crate::lsm::metrics::counters::Counters;
use crate::lsm::reads::value::Value;
use std::sync::Arc;

impl Table {
    /// Combines the table's newest entry for `key` at `seq` with its range tombstones and lost ranges. Returns `None`
    /// if the lookup must continue in older tables.
    #[inline]
    pub(in crate::lsm) fn decide(
        &self,
        key: &[u8],
        seq: SeqNum,
        found: Option<(Tag, Value)>,
    ) -> Result<Option<(Tag, Value)>> {
        let cover = self.cover(key, seq);
        if self.lost().is_empty() {
            return Ok(under(cover, found));
        }

        // This also ignores a placeholder entry, whose sequence number is 0.
        let found = found.filter(|(tag, _)| tag.seq() > cover);
        match self.lost().iter().find(|lost| cover <= lost.seq_max && lost.may_hold(key)) {
            Some(lost) if found.is_none() => Err(self.lost_error(lost)),
            _ => Ok(under(cover, found)),
        }
    }
}

impl SuperVersion {
    /// Returns the lost ranges within `bounds` that a scan at `seq` must not enter, with their errors. `first` holds
    /// sources that are newer than the memtables.
    #[cold]
    pub(super) fn lost_within(&self, bounds: &Bounds, seq: SeqNum, first: &[CoverSource]) -> Vec<(LostRange, Error)> {
        let mut found = Vec::new();
        for (run, table) in self.version.tables_with_lost() {
            for lost in table.lost().iter().filter(|lost| lost.overlaps(bounds.low(), bounds.upper_bound())) {
                let mut parts = self.undeleted_parts(*run, table, lost, seq);
                for layer in first.iter().flat_map(|(_, layers, _)| layers) {
                    for tombstones in &layer.sets {
                        LostRange::subtract(&mut parts, tombstones, SeqNum(0), layer.seq);
                    }
                }
                found.extend(parts.into_iter().map(|part| (part, table.lost_error(lost))));
            }
        }
        found
    }

    /// Returns the parts of `lost` that no range tombstone hides at `seq`. It belongs to `table`, which is in the
    /// [sorted run](super::version::Version::sorted_tables) `run`.
    pub(in crate::lsm) fn undeleted_parts(
        &self,
        run: usize,
        table: &Table,
        lost: &LostRange,
        seq: SeqNum,
    ) -> Vec<LostRange> {
        let mut parts = vec![lost.clone()];
        let newer_tables = self.version.sorted_tables()[..run].iter().flat_map(|tables| tables.iter());
        let in_tables = newer_tables.filter_map(|table| table.ranges().cloned());
        for tombstones in self.memtables().flat_map(|memtable| memtable.ranges()).chain(in_tables) {
            LostRange::subtract(&mut parts, &tombstones, SeqNum(0), seq);
        }
        if let Some(tombstones) = table.ranges() {
            LostRange::subtract(&mut parts, tombstones, lost.seq_max, seq);
        }
        parts
    }

    /// Returns true if a lost range spans `key`.
    pub(super) fn has_lost_around(&self, key: &[u8]) -> bool {
        let mut lost = self.version.tables_with_lost().iter().flat_map(|(_, table)| table.lost());
        lost.any(|lost| lost.overlaps(key, Edge::Through(key)))
    }

    /// Collects the merge operands of `key` and their base through point lookups. Unlike a scan, they fail only if
    /// corruption affects this very key.
    #[cold]
    pub(super) fn versions_by_lookup(&self, key: &[u8], view: &ReadView) -> Result<MergingIterator> {
        let counters = Counters::default();
        let mut versions = Vec::new();
        let mut seq = view.seq;
        while let Some((tag, value)) = self.get(key, seq, &counters)?
            && tag.kind() != ValueKind::RangeDelete
        {
            versions.push((key.to_vec(), tag, value.to_vec()));
            if !tag.kind().is_merge() {
                break;
            }
            seq = SeqNum(tag.seq().0 - 1);
        }

        let values = Arc::clone(self.version.values()) as Arc<dyn ValueLoader>;
        Ok(MergingIterator::new(vec![Box::new(VecIterator::new(versions))]).with_values(values))
    }
}
