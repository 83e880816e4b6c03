//! Deletes incomplete keys, and makes the elements, expiry indexes and id bound match the remaining records.

use super::verdict::{Record, Survey, visit_records};
use super::{Finding, OnFinding};
use crate::command::db::format::{IDS_KEY, Layout, copy_key, copy_keys, decode_bound, encode_bound};
use crate::command::model::format::{self as records, Header, Zone};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;

const BATCH_BYTES: usize = 1 << 20;
/// The bits of a collection id that hold its number.
const NUMBER_MASK: u64 = (1 << 48) - 1;

/// Applies `survey` durably. Writes nothing to a consistent store.
pub(super) fn run(store: &dyn Store, layout: &Layout, survey: &Survey, notify: OnFinding<'_>) -> Result<()> {
    let mut sweep = Sweep { store, writes: WriteBatch::new() };
    for (raw, epoch, id) in &survey.incomplete {
        let (low, high) = records::element_range(*epoch, *id);
        sweep.writes.delete(raw);
        sweep.writes.delete_range(low..high);
    }
    sweep.write_above(0)?;

    let mut orphans = 0;
    for &epoch in &layout.epochs {
        orphans += sweep.delete_orphans(epoch, survey)?;
        sweep.prune_index(Zone::Expiry, epoch)?;
        sweep.prune_index(Zone::Fields, epoch)?;
    }
    if orphans > 0 {
        notify(Finding::Orphans(orphans))?;
    }
    visit_records(store, layout, &mut |record| sweep.index(&record))?;

    // Unfinished copies are gone now, and a marker that has reappeared would have a live key's elements deleted.
    let (low, high) = copy_keys();
    if store.walk(&low, &high, false)?.key().is_some() {
        sweep.writes.delete_range(low..high);
    }

    let bound = survey.owned.iter().map(|(_, id)| (id & NUMBER_MASK) + 1).max().unwrap_or(0);
    if bound > store.get(IDS_KEY)?.and_then(|bytes| decode_bound(&bytes)).unwrap_or(0) {
        sweep.writes.put(IDS_KEY, encode_bound(bound));
    }
    sweep.write_above(0)?;
    store.sync()
}

struct Sweep<'s> {
    store: &'s dyn Store,
    writes: WriteBatch,
}

impl Sweep<'_> {
    /// Writes the batch if it has more than `bytes`.
    fn write_above(&mut self, bytes: usize) -> Result<()> {
        if !self.writes.is_empty() && self.writes.bytes() > bytes {
            self.store.write(&mut self.writes)?;
            self.writes.clear();
        }
        Ok(())
    }

    /// Deletes the collections that no record refers to, and counts those that were not unfinished copies.
    fn delete_orphans(&mut self, epoch: u32, survey: &Survey) -> Result<u64> {
        let (low, high) = records::epoch_range(Zone::Element, epoch);
        let mut walk = self.store.walk(&low, &high, false)?;
        let mut count = 0;
        while let Some(id) = walk.key().and_then(records::id_of) {
            let (start, end) = records::element_range(epoch, id);
            walk.seek(&end)?;
            if survey.owned.binary_search(&(epoch, id)).is_err() {
                self.writes.delete_range(start..end);
                self.write_above(BATCH_BYTES)?;
                count += u64::from(self.store.get(&copy_key(epoch, id))?.is_none());
            }
        }
        Ok(count)
    }

    /// Deletes the entries of an expiry index that match no record.
    fn prune_index(&mut self, zone: Zone, epoch: u32) -> Result<()> {
        let (low, high) = records::epoch_range(zone, epoch);
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            if let Some((time, position, key)) = records::parse_time_key(zone, raw) {
                let mut record_key = Vec::new();
                records::put_record_key(&mut record_key, epoch, position, key);
                let header = self.store.get(&record_key)?.and_then(|record| Header::decode(&record));
                if !header.is_some_and(|header| expiries(&header).contains(&(zone, Some(time)))) {
                    self.writes.delete(raw);
                    self.write_above(BATCH_BYTES)?;
                }
            }
            walk.next()?;
        }
        Ok(())
    }

    /// Adds a record's missing expiry index entries.
    fn index(&mut self, record: &Record<'_>) -> Result<()> {
        for (zone, time) in expiries(record.value.header) {
            let Some(time) = time else { continue };
            let mut raw = Vec::new();
            records::put_time_key(&mut raw, zone, record.value.epoch, time, record.position, record.key);
            if self.store.get(&raw)?.is_none() {
                self.writes.put(raw, b"");
            }
        }
        self.write_above(BATCH_BYTES)
    }
}

fn expiries(header: &Header) -> [(Zone, Option<u64>); 2] {
    [(Zone::Expiry, header.expiry), (Zone::Fields, header.fields)]
}
