//! Checks everything the databases store besides the records: counters, times, elements, layout. For tests and tools.

use super::collection_cache::Companion;
use super::format::{LAYOUT_KEY, Layout, parse_copy_key};
use super::{Databases, Db, read_counts, records};
use crate::base::Result;
use crate::command::model::format::{Header, Kind, Zone};
use crate::command::types::{list, member_table, stream, string, zset};
use crate::env::Env;
use std::collections::{BTreeMap, BTreeSet};

/// Receives the description of an error.
type Report<'r> = dyn FnMut(String) + 'r;
/// The times of records: zone, milliseconds, position, key.
type Times = BTreeSet<(u8, u64, u64, Vec<u8>)>;

impl<E: Env> Databases<E> {
    /// Compares counters, times, elements, layout and the data in memory with the records, under the exclusive lock. Returns the
    /// differences. Do not call it while [`remove_expired`](Self::remove_expired) runs, which holds the earliest due time meanwhile.
    ///
    /// # Errors
    /// The store fails.
    pub fn check(&self) -> Result<Vec<String>> {
        let alone = self.lock_exclusive();
        let state = alone.access.state();
        let mut wrong = Vec::new();
        let layout = self.store.get(LAYOUT_KEY)?.and_then(|bytes| Layout::decode(&bytes));
        if layout.as_ref() != Some(&state.layout()) {
            wrong.push(format!("stored layout {layout:?} is not {:?}", state.layout()));
        }
        let mut strange = super::strange_epochs(&*self.store, &state.layout())?;
        strange.retain(|epoch| !self.leftovers.lock().contains(&(self.openings(), *epoch)));
        // A batch may have flushed a database, and copied to its new epoch.
        let marks = self.copy_marks()?;
        strange.retain(|epoch| !marks.iter().any(|(mark, _)| parse_copy_key(mark).is_some_and(|(of, _)| of == *epoch)));
        wrong.extend(strange.iter().map(|epoch| format!("epoch {epoch} has keys and no database")));
        wrong.extend(self.store.stale_keys()?.iter().map(|raw| format!("the cache has another record at {raw:?}")));
        let open_logs = self.element_trees().map(|trees| trees.0.open_logs()).filter(|logs| *logs > 0);
        wrong.extend(open_logs.map(|logs| format!("{logs} undo logs have outlived their batches")));
        for (number, db) in state.dbs.iter().enumerate() {
            self.check_db(db, &mut |what| wrong.push(format!("database {number}: {what}")))?;
        }
        Ok(wrong)
    }

    fn check_db(&self, db: &Db, report: &mut Report<'_>) -> Result<()> {
        let (mut keys, mut expiring, mut times) = (0u64, 0u64, Times::new());
        let mut split: BTreeMap<u64, Header> = BTreeMap::new();
        let (low, high) = records::epoch_range(Zone::Record, db.epoch);
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let Some(((position, key), header)) = records::parse_record_key(raw).zip(Header::decode(walk.value()?))
            else {
                report(format!("unknown record at {raw:?}"));
                walk.next()?;
                continue;
            };
            keys += 1;
            expiring += u64::from(header.expiry.is_some());
            if position != records::position(key, records::key_hash(key)) {
                report(format!("{key:?} lies at position {position}"));
            }
            if header.kind == Kind::Zset {
                self.check_zset(db.epoch, key, (&header, &walk.value()?[header.payload_at..]), report)?;
            }
            for (zone, time) in [(Zone::Expiry, header.expiry), (Zone::Fields, header.fields)] {
                times.extend(time.map(|time| (zone as u8, time, position, key.to_vec())));
            }
            if header.kind == Kind::List {
                self.check_list(db.epoch, (&header, &walk.value()?[header.payload_at..]), report)?;
            }
            if matches!(header.kind, Kind::Hash | Kind::Set) {
                self.check_table(db.epoch, (&header, &walk.value()?[header.payload_at..]), report)?;
            }
            if header.kind == Kind::Stream {
                stream::check(&*self.store, db.epoch, &header, &walk.value()?[header.payload_at..], report)?;
            }
            if let Some((id, _)) = header.split
                && split.insert(id, header).is_some()
            {
                report(format!("{key:?} shares its elements with another key"));
            }
            walk.next()?;
        }
        drop(walk);
        if (keys, expiring) != db.counts() {
            report(format!("{keys} keys, {expiring} expire, counted {:?}", db.counts()));
        }
        if self.store.persistent() {
            let stored = read_counts(&*self.store, db.epoch, &mut Vec::new())?;
            if stored != (keys, expiring) {
                report(format!("{keys} keys, {expiring} expire, stored {stored:?}"));
            }
        }
        self.check_times(db, times, report)?;
        self.check_elements(db, &split, report)
    }

    fn check_zset(&self, epoch: u32, key: &[u8], record: (&Header, &[u8]), report: &mut Report<'_>) -> Result<()> {
        self.companions.look(record.0.split.map_or(0, |(id, _)| id), |companion| {
            let directory = match companion {
                Some(Companion::Directory(directory)) => Some(&**directory),
                _ => None,
            };
            zset::check(&*self.store, epoch, record, directory, &mut |what| report(format!("{key:?}: {what}")))
        })
    }

    fn check_list(&self, epoch: u32, (header, payload): (&Header, &[u8]), report: &mut Report<'_>) -> Result<()> {
        self.companions.look(header.split.map_or(0, |(id, _)| id), |companion| {
            let ends = match companion {
                Some(Companion::OpenEnds(ends)) => Some(&**ends),
                _ => None,
            };
            list::check(&*self.store, epoch, header, payload, ends, report)
        })
    }

    fn check_table(&self, epoch: u32, (header, payload): (&Header, &[u8]), report: &mut Report<'_>) -> Result<()> {
        self.companions.look(header.split.map_or(0, |(id, _)| id), |companion| {
            let sample = match companion {
                Some(Companion::Sample(sample)) => Some(&**sample),
                _ => None,
            };
            member_table::check(&*self.store, epoch, header, payload, sample, report)
        })
    }

    fn check_times(&self, db: &Db, mut times: Times, report: &mut Report<'_>) -> Result<()> {
        for zone in [Zone::Expiry, Zone::Fields] {
            let (low, high) = records::epoch_range(zone, db.epoch);
            let mut walk = self.store.walk(&low, &high, false)?;
            while let Some(raw) = walk.key() {
                let listed = records::parse_time_key(zone, raw);
                if listed.is_some_and(|(time, ..)| time < self.due.bound()) {
                    report(format!("nobody is to look for what is due behind {raw:?}"));
                }
                let listed = listed.map(|(time, position, key)| (zone as u8, time, position, key.to_vec()));
                if !listed.is_some_and(|listed| times.remove(&listed)) {
                    report(format!("nothing is due behind {raw:?}"));
                }
                walk.next()?;
            }
        }
        times.into_iter().for_each(|left| report(format!("time not listed: {left:?}")));
        Ok(())
    }

    /// Checks that elements belong to records with the right count, and that pieces of strings lie within the string's length.
    fn check_elements(&self, db: &Db, split: &BTreeMap<u64, Header>, report: &mut Report<'_>) -> Result<()> {
        let (low, high) = records::epoch_range(Zone::Element, db.epoch);
        let whole = |header: &Header| header.split.filter(|_| header.kind == Kind::String).map_or(0, |(_, len)| len);
        let mut sizes: BTreeMap<u64, u64> = split.iter().map(|(id, header)| (*id, whole(header))).collect();
        let marks: Vec<_> = self.copy_marks()?.iter().filter_map(|(mark, _)| parse_copy_key(mark)).collect();
        let is_marked = |id: u64| marks.contains(&(db.epoch, id));
        split.keys().filter(|id| is_marked(**id)).for_each(|id| report(format!("the complete copy {id} has a mark")));
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            match records::id_of(raw).and_then(|id| Some((sizes.get_mut(&id)?, split.get(&id)?))) {
                Some((len, header)) if header.kind == Kind::String => {
                    if !string::format::is_piece(raw, walk.value()?, *len) {
                        report(format!("a piece of no string of {len} bytes: {raw:?}"));
                    }
                }
                Some((size, _)) if raw.get(records::ELEMENT_PREFIX_BYTES) == Some(&1) => *size += 1,
                Some(_) => {}
                None if records::id_of(raw).is_some_and(is_marked) => {}
                None => report(format!("element of no key: {raw:?}")),
            }
            walk.next()?;
        }
        for (id, header) in split {
            if header.split != Some((*id, sizes[id])) {
                report(format!("{} elements of {header:?}", sizes[id]));
            }
        }
        Ok(())
    }
}
