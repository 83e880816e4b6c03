//! [`LostKeys`]: works out which keys corrupt table blocks have cost, and the write that leaves the rest consistent.
//!
//! The engine never lets an older entry take the place of a lost one, so what [survives](Surviving) is a subset of the
//! real data. A split value is therefore intact if its type's checker finds nothing missing. Any other one is deleted
//! whole, and so are the elements and index entries of keys whose records are lost. Lost index entries are restored.
//!
//! **Invariant:** the whole repair is one write, after which [`Databases::check`] finds nothing. **Checked by**
//! `a_corrupt_block_in_any_zone_is_discarded_consistently`.
//!
//! **Limits:** a missing chunk of a sparse string or Bloom filter may never have existed, but such a value counts as
//! lost if a corrupt range overlaps it. Losses among the system keys need the offline repair.

use super::surviving::Surviving;
use super::{StoredValue, UpkeepOf};
use crate::command::db::batch::changed_records::Delta;
use crate::command::db::format::{copy_key, name_range, parse_name_key, put_name_key};
use crate::command::db::{damaged, read_counts, records};
use crate::command::model::format::{Header, Zone};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_engine::lsm::corruption::is_corrupt_blob;
use std::collections::BTreeSet;

const REMEDY_SYSTEM_KEYS: &str = "CORRUPTION cannot handle this block, because it held the server's own metadata";

/// A lost key's database, and its name if anything still records it.
pub type LostKey = (usize, Option<Vec<u8>>);

/// What corrupt blocks have cost the databases.
#[derive(Default)]
pub(in crate::command::db) struct LostKeys {
    pub(in crate::command::db) keys: Vec<LostKey>,
    /// Replaces the corrupt ranges with what survives, and repairs everything but the key counts.
    pub(in crate::command::db) writes: WriteBatch,
    pub(in crate::command::db) deltas: Vec<Delta>,
}

impl LostKeys {
    /// Examines the databases with the given `epochs`. `has_names` tells whether they maintain the name index.
    pub(in crate::command::db) fn find(
        view: &Surviving,
        epochs: &[u32],
        upkeep_of: UpkeepOf,
        has_names: bool,
    ) -> Result<LostKeys> {
        if let Some(range) = view.overlap((&[], &[Zone::Record as u8])) {
            return Err(range.error.with_way_out(REMEDY_SYSTEM_KEYS, false));
        }

        let mut lost = LostKeys::default();
        for range in &view.ranges {
            let end = if range.end.is_empty() { &[u8::MAX] } else { range.end.as_slice() };
            lost.writes.delete_range(range.begin.as_slice()..end);
        }
        for (raw, value) in &view.readable {
            lost.writes.put(raw, value);
        }

        for (db, &epoch) in epochs.iter().enumerate() {
            let zones = [Zone::Record, Zone::Element, Zone::Expiry, Zone::Fields];
            let mut ranges =
                zones.map(|zone| records::epoch_range(zone, epoch)).into_iter().chain([name_range(epoch, b"")]);
            if !ranges.any(|(low, high)| view.overlap((&low, &high)).is_some()) {
                continue;
            }

            let names = BTreeSet::new();
            let owned = BTreeSet::new();
            let mut sweep = Sweep { view, epoch, upkeep_of, has_names, writes: &mut lost.writes, names, owned };
            let (keys, expires) = sweep.visit_records()?;
            sweep.prune_indexes()?;
            sweep.delete_orphans()?;

            let (stored_keys, stored_expires) = read_counts(view, epoch, &mut Vec::new())?;
            let delta = Delta { epoch, keys: keys - stored_keys as i64, expires: expires - stored_expires as i64 };
            let unnamed = usize::try_from(-delta.keys).unwrap_or(0).saturating_sub(sweep.names.len());
            lost.keys.extend(sweep.names.into_iter().map(|name| (db, Some(name))));
            lost.keys.extend(std::iter::repeat_n((db, None), unnamed));
            lost.deltas.push(delta);
        }
        Ok(lost)
    }
}

/// The repair of one database.
struct Sweep<'s> {
    view: &'s Surviving,
    epoch: u32,
    upkeep_of: UpkeepOf,
    has_names: bool,
    writes: &'s mut WriteBatch,
    /// The lost keys that are known by name.
    names: BTreeSet<Vec<u8>>,
    /// The collection ids of the intact keys.
    owned: BTreeSet<u64>,
}

impl Sweep<'_> {
    /// Deletes the records of incomplete values, and restores the index entries of the others. Returns how many keys
    /// remain, and how many of them expire.
    fn visit_records(&mut self) -> Result<(i64, i64)> {
        let view = self.view;
        let (low, high) = records::epoch_range(Zone::Record, self.epoch);
        let unreadable = view.unreadable.iter().filter(|raw| (&low..&high).contains(raw));
        self.names.extend(unreadable.filter_map(|raw| Some(records::parse_record_key(raw)?.1.to_vec())));

        let mut counts = (0, 0);
        let mut walk = view.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let (position, key) = records::parse_record_key(raw).ok_or_else(|| damaged("malformed record key"))?;
            match walk.value().and_then(|record| self.header_if_intact(record)) {
                Ok(Some(header)) => {
                    counts.0 += 1;
                    counts.1 += i64::from(header.expiry.is_some());
                    self.owned.extend(header.split.map(|(id, _)| id));
                    self.restore_index_entries(&header, position, key);
                }
                Err(error) if !is_corrupt_blob(&error) => return Err(error),
                Ok(None) | Err(_) => {
                    self.writes.delete(raw);
                    self.names.insert(key.to_vec());
                }
            }
            walk.next()?;
        }
        Ok(counts)
    }

    /// Decodes a record, unless some of its elements are lost.
    fn header_if_intact(&self, record: &[u8]) -> Result<Option<Header>> {
        let header = Header::decode(record).ok_or_else(|| damaged("malformed record"))?;
        let Some((id, _)) = header.split else { return Ok(Some(header)) };
        let (low, high) = records::element_range(self.epoch, id);
        if self.view.overlap((&low, &high)).is_none() {
            return Ok(Some(header));
        }

        let payload = &record[header.payload_at..];
        let value = StoredValue { store: self.view, epoch: self.epoch, header: &header, payload, companion: None };
        let upkeep = (self.upkeep_of)(header.kind);
        let mut is_consistent = true;
        (upkeep.check)(&value, &mut |_| is_consistent = false)?;
        Ok((is_consistent && !upkeep.has_gaps(&value)?).then_some(header))
    }

    fn restore_index_entries(&mut self, header: &Header, position: u64, key: &[u8]) {
        let mut entries = Vec::new();
        for (zone, time) in [(Zone::Expiry, header.expiry), (Zone::Fields, header.fields)] {
            if let Some(time) = time {
                records::put_time_key(entries.push_mut(Vec::new()), zone, self.epoch, time, position, key);
            }
        }
        if self.has_names {
            put_name_key(entries.push_mut(Vec::new()), self.epoch, key);
        }

        for raw in entries.iter().filter(|raw| self.view.is_in_range(raw)) {
            self.writes.put(raw, b"");
        }
    }

    /// Deletes the index entries of lost keys, which also reveals their names.
    fn prune_indexes(&mut self) -> Result<()> {
        for zone in [Zone::Expiry, Zone::Fields] {
            self.prune(records::epoch_range(zone, self.epoch), &|raw| Some(records::parse_time_key(zone, raw)?.2))?;
        }
        if self.has_names {
            self.prune(name_range(self.epoch, b""), &|raw| Some(parse_name_key(raw)?.1))?;
        }
        Ok(())
    }

    fn prune(&mut self, (low, high): (Vec<u8>, Vec<u8>), key_of: &dyn Fn(&[u8]) -> Option<&[u8]>) -> Result<()> {
        let view = self.view;
        let mut record_key = Vec::new();
        let mut walk = view.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let key = key_of(raw).ok_or_else(|| damaged("malformed index entry"))?;
            record_key.clear();
            records::put_record_key(&mut record_key, self.epoch, records::position(key, records::key_hash(key)), key);
            if self.names.contains(key) || (view.is_in_range(&record_key) && view.get(&record_key)?.is_none()) {
                self.writes.delete(raw);
                self.names.insert(key.to_vec());
            }
            walk.next()?;
        }
        Ok(())
    }

    /// Deletes the elements that belong to neither an intact key nor an unfinished copy.
    fn delete_orphans(&mut self) -> Result<()> {
        let view = self.view;
        let (low, high) = records::epoch_range(Zone::Element, self.epoch);
        let mut walk = view.walk(&low, &high, false)?;
        while let Some(id) = walk.key().and_then(records::id_of) {
            let (start, end) = records::element_range(self.epoch, id);
            walk.seek(&end)?;
            if !self.owned.contains(&id) && view.get(&copy_key(self.epoch, id))?.is_none() {
                self.writes.delete_range(start..end);
            }
        }
        Ok(())
    }
}
