//! Decides which split values are incomplete.
//!
//! A lost part of a table may span many keys that had no entries in it, so overlapping one proves nothing. Collections
//! count their members, and their type's checker finds any that are missing. But a lost chunk of a string looks like a
//! gap in a sparse one, or uncovers a chunk of an older value. Sequence numbers decide those cases, because every write
//! to such a value ends with its record. If they leave any doubt, the value counts as incomplete.
//!
//! **Limits:** the checkers hold one collection's member names in memory.

use super::losses::Losses;
use super::{Finding, OnFinding};
use crate::command::db::format::Layout;
use crate::command::db::{StoredValue, damaged};
use crate::command::model::format::{Header, Kind, Zone, element_range, epoch_range, parse_record_key};
use crate::command::store::Store;
use crate::command::types::upkeep_of;
use aidb_engine::base::Result;
use aidb_engine::base::key::SeqNum;
use aidb_engine::base::sort::SharedSort;

/// The repaired data, and what is known about its losses.
pub(super) struct Evidence<'e> {
    pub(super) store: &'e dyn Store,
    pub(super) losses: &'e Losses,
    /// Returns the sequence number of a store key.
    pub(super) written_at: &'e dyn Fn(&[u8]) -> Result<SeqNum>,
}

/// The result of checking every record.
#[derive(Default)]
pub(super) struct Survey {
    /// The store key, epoch and collection id of each record to delete.
    pub(super) incomplete: Vec<(Vec<u8>, u32, u64)>,
    /// The epoch and collection id of each split value, in order.
    pub(super) owned: Vec<(u32, u64)>,
}

enum Verdict {
    Intact,
    MaybeOutdated,
    Sparse,
    Incomplete,
}

/// A record that a walk has reached.
pub(super) struct Record<'r> {
    raw: &'r [u8],
    db: usize,
    pub(super) position: u64,
    pub(super) key: &'r [u8],
    pub(super) value: StoredValue<'r>,
}

/// Visits the records of all databases.
pub(super) fn visit_records(
    store: &dyn Store,
    layout: &Layout,
    visit: &mut dyn FnMut(Record<'_>) -> Result<()>,
) -> Result<()> {
    for (db, &epoch) in layout.epochs.iter().enumerate() {
        let (low, high) = epoch_range(Zone::Record, epoch);
        let mut walk = store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let stored = walk.value()?;
            let (position, key) = parse_record_key(raw).ok_or_else(|| damaged("malformed record key"))?;
            let header = &Header::decode(stored).ok_or_else(|| damaged("malformed record"))?;
            let value = StoredValue { store, epoch, header, payload: &stored[header.payload_at..], companion: None };
            visit(Record { raw, db, position, key, value })?;
            walk.next()?;
        }
    }
    Ok(())
}

impl Evidence<'_> {
    /// Reports every split value that is not known to be intact. Changes nothing.
    pub(super) fn survey(&self, layout: &Layout, notify: OnFinding<'_>) -> Result<Survey> {
        let mut survey = Survey::default();
        visit_records(self.store, layout, &mut |Record { value, .. }| {
            survey.owned.extend(value.header.split.map(|(id, _)| (value.epoch, id)));
            Ok(())
        })?;
        survey.owned.order();

        visit_records(self.store, layout, &mut |Record { raw, db, key, value, .. }| {
            let Some((id, size)) = value.header.split else { return Ok(()) };
            // Losing the tombstone of a `RENAME` leaves two keys with the same elements.
            let first = survey.owned.partition_point(|other| *other < (value.epoch, id));
            let is_shared = survey.owned.get(first + 1) == Some(&(value.epoch, id));
            let verdict = if is_shared { Verdict::Incomplete } else { self.verdict(raw, &value, id, size)? };
            match verdict {
                Verdict::Intact => Ok(()),
                Verdict::MaybeOutdated => notify(Finding::MaybeOutdated(db, key)),
                Verdict::Sparse => notify(Finding::Sparse(db, key)),
                Verdict::Incomplete => {
                    survey.incomplete.push((raw.to_vec(), value.epoch, id));
                    notify(Finding::Incomplete(db, key))
                }
            }
        })?;
        Ok(survey)
    }

    fn verdict(&self, raw: &[u8], value: &StoredValue<'_>, id: u64, size: u64) -> Result<Verdict> {
        let upkeep = upkeep_of(value.header.kind);
        let mut is_consistent = true;
        (upkeep.check)(value, &mut |_| is_consistent = false)?;
        if !is_consistent {
            return Ok(Verdict::Incomplete);
        }
        if self.losses.is_empty() {
            return Ok(if upkeep.has_gaps(value)? { Verdict::Sparse } else { Verdict::Intact });
        }

        let elements = element_range(value.epoch, id);
        let mut element_losses = self.losses.at(&elements.0);
        let record_seq = (self.written_at)(raw)?;
        let may_be_stale = self.losses.at(raw).iter().any(|loss| loss.may_follow(record_seq));
        if !may_be_stale && element_losses.is_empty() {
            return Ok(Verdict::Intact);
        }

        let has_separate_members = match value.header.kind {
            // A packed collection that is stored outside its record has no size.
            Kind::List | Kind::Set | Kind::Zset | Kind::Hash => size > 0,
            kind => kind == Kind::Stream,
        };
        if has_separate_members {
            return Ok(Verdict::MaybeOutdated);
        }

        // Entries that are newer than the record were never part of the value that it describes.
        element_losses.retain(|loss| loss.oldest <= record_seq);
        if !may_be_stale && element_losses.is_empty() {
            return Ok(Verdict::Intact);
        }

        let (oldest, newest) = self.seq_range(&elements)?;
        let may_mix_versions = newest > record_seq || element_losses.iter().any(|loss| loss.may_follow(oldest));
        if may_mix_versions || upkeep.has_gaps(value)? {
            return Ok(Verdict::Incomplete);
        }
        Ok(if may_be_stale { Verdict::MaybeOutdated } else { Verdict::Intact })
    }

    /// Returns the lowest and highest sequence number in a range of store keys.
    fn seq_range(&self, (low, high): &(Vec<u8>, Vec<u8>)) -> Result<(SeqNum, SeqNum)> {
        let mut range = (SeqNum::MAX, SeqNum(0));
        let mut walk = self.store.walk(low, high, false)?;
        while let Some(raw) = walk.key() {
            let seq = (self.written_at)(raw)?;
            range = (range.0.min(seq), range.1.max(seq));
            walk.next()?;
        }
        Ok(range)
    }
}
