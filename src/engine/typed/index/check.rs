//! Compares indexes with the rows, at one snapshot and in constant memory.

use super::entries::{IndexEntry, IndexSchema, IndexSet, contains, raw_key};
use crate::base::Result;
use crate::lsm::{Cursor, Keyspace, Snapshot};

const PROBLEMS_MAX: usize = 100;

/// The result of comparing the indexes of an [`IndexedMap`](super::IndexedMap) with its rows.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct IndexReport {
    /// The number of rows.
    pub rows: u64,
    /// The number of entries in all indexes.
    pub entries: u64,
    /// The first 100 missing entries, stale entries, wrong expiry times and rows that do not decode.
    pub problems: Vec<String>,
}

impl IndexReport {
    /// Returns true if the indexes match the rows.
    pub fn is_ok(&self) -> bool {
        self.problems.is_empty()
    }

    fn add(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }
}

impl IndexSchema {
    fn describe(&self, at: usize, problem: &str, row: &[u8]) -> String {
        format!("index {:?} has {problem} for row {}", self.specs[at].name, (self.show_row_key)(row))
    }
}

impl IndexSet<Keyspace> {
    pub(crate) fn check(&self) -> Result<IndexReport> {
        let snapshot = self.rows.engine().snapshot();
        let mut report = IndexReport::default();
        let matched = self.check_rows(&snapshot, &mut report)?;
        for (at, keyspace) in self.keyspaces.iter().enumerate() {
            let mut keys = snapshot.of(keyspace)?.iter().without_caching().keys();
            let stored = keys.try_fold(0, |count, key| key.map(|_| count + 1))?;
            report.entries += stored;
            if stored != matched[at] {
                self.find_stale_entries(&snapshot, at, &mut report)?;
            }
        }
        Ok(report)
    }

    /// Looks up the entries of every row, and returns how many it found in each index.
    fn check_rows(&self, snapshot: &Snapshot, report: &mut IndexReport) -> Result<Vec<u64>> {
        let mut matched = vec![0; self.keyspaces.len()];
        let mut rows = snapshot.of(&self.rows)?.iter().without_caching().into_cursor()?;
        rows.seek_to_first()?;
        while rows.valid() {
            report.rows += 1;
            let entries = self.schema.entries(rows.key(), rows.value()?);
            if let Ok(entries) = &entries {
                self.check_listed(snapshot, &rows, entries, report)?;
            }
            for (at, entry) in entries.inspect_err(|error| report.add(error.to_string())).unwrap_or_default() {
                let index = self.keyspaces[at].reader_at(Some(snapshot))?;
                if index.get(entry.as_ref())?.as_deref() != Some(rows.key()) {
                    report.add(self.schema.describe(at, "no entry", rows.key()));
                    continue;
                }
                matched[at] += 1;
                if index.expiry(entry.as_ref())? != rows.expires_at() {
                    report.add(self.schema.describe(at, "the wrong expiry", rows.key()));
                }
            }
            rows.next()?;
        }
        Ok(matched)
    }

    /// Checks that a write to the row at `row` would find its `entries`.
    fn check_listed(
        &self,
        snapshot: &Snapshot,
        row: &Cursor,
        entries: &[IndexEntry],
        report: &mut IndexReport,
    ) -> Result<()> {
        let Ok(reverse) = &self.reverse else { return Ok(()) };
        let reverse = reverse.reader_at(Some(snapshot))?;
        let listed = reverse
            .get(row.key())?
            .map(|listed| self.schema.decode_listed(&self.ids, row.key(), &listed))
            .transpose()?;
        let is_listed = |entry| contains(listed.as_deref().unwrap_or_default(), entry);
        let has_expiry = reverse.expiry(row.key())? == row.expires_at();
        if let Some((at, _)) = entries.iter().find(|entry| !has_expiry || !is_listed(entry)) {
            report.add(self.schema.describe(*at, "an entry that a write would not find", row.key()));
        }
        Ok(())
    }

    fn find_stale_entries(&self, snapshot: &Snapshot, at: usize, report: &mut IndexReport) -> Result<()> {
        let rows = snapshot.of(&self.rows)?;
        for entry in snapshot.of(&self.keyspaces[at])?.iter().without_caching() {
            let entry = entry?;
            let expected = rows.get(&entry.value)?.and_then(|value| self.schema.entries(&entry.value, &value).ok());
            if !contains(&expected.unwrap_or_default(), &(at, raw_key(&entry.key))) {
                report.add(self.schema.describe(at, "a stale entry", &entry.value));
            }
        }
        Ok(())
    }
}
