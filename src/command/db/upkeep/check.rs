//! Checks everything the databases store besides the records: counters, times, elements, layout. For tests and tools.

use crate::base::Result;
use crate::command::db::format::{LAYOUT_KEY, Layout, parse_copy_key};
use crate::command::db::{Databases, Db, Report, StoredValue, read_counts, records};
use crate::command::model::format::{Header, Zone};
use crate::env::Env;
use std::collections::BTreeSet;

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

        let mut strange = crate::command::db::strange_epochs(&*self.store, &state.layout())?;
        strange.retain(|epoch| !self.leftovers.epochs.lock().contains(&(self.openings(), *epoch)));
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
        let mut keys = 0u64;
        let mut expiring = 0u64;
        let mut times = Times::new();
        let mut split = BTreeSet::new();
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

            for (zone, time) in [(Zone::Expiry, header.expiry), (Zone::Fields, header.fields)] {
                times.extend(time.map(|time| (zone as u8, time, position, key.to_vec())));
            }
            let payload = &walk.value()?[header.payload_at..];
            self.companions.look(header.split.map_or(0, |(id, _)| id), |companion| {
                let value = StoredValue { store: &*self.store, epoch: db.epoch, header: &header, payload, companion };
                ((self.upkeep_of)(header.kind).check)(&value, &mut |what| report(format!("{key:?}: {what}")))
            })?;
            if let Some((id, _)) = header.split
                && !split.insert(id)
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

        for left in times {
            report(format!("time not listed: {left:?}"));
        }
        Ok(())
    }

    /// Checks that each element belongs to a record, or to the mark of a copy.
    fn check_elements(&self, db: &Db, split: &BTreeSet<u64>, report: &mut Report<'_>) -> Result<()> {
        let (low, high) = records::epoch_range(Zone::Element, db.epoch);
        let marks: Vec<_> = self.copy_marks()?.iter().filter_map(|(mark, _)| parse_copy_key(mark)).collect();
        let is_marked = |id: u64| marks.contains(&(db.epoch, id));
        for id in split.iter().filter(|id| is_marked(**id)) {
            report(format!("the complete copy {id} has a mark"));
        }

        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            if !records::id_of(raw).is_some_and(|id| split.contains(&id) || is_marked(id)) {
                report(format!("element of no key: {raw:?}"));
            }
            walk.next()?;
        }
        Ok(())
    }
}
