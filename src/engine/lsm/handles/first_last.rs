//! `is_empty`, `first` and `last` for every kind of read handle.
//!
//! Each call costs one seek, plus skipping any tombstones before the entry. A transaction adds the skipped range to its
//! read set.

use super::db::DB;
use super::keyspace::Keyspace;
use super::ops::read_only::ReadOnly;
use super::snapshot::Snapshot;
use super::txn::Transaction;
use crate::base::Result;
use crate::lsm::versions::db_iter::{DbIterator, Entry};

/// Returns true if `entries` is empty, without loading a value.
fn is_empty_scan(entries: DbIterator) -> Result<bool> {
    let mut cursor = entries.into_cursor()?;
    cursor.seek_to_first()?;
    Ok(!cursor.valid())
}

impl DB {
    /// Returns true if the default keyspace is empty. There is no `len`, because counting keys requires a full scan.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn is_empty(&self) -> Result<bool> {
        is_empty_scan(self.iter())
    }

    /// Returns the entry with the smallest key.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// assert!(db.is_empty()?);
    /// for (day, note) in [("monday", "rain"), ("friday", "sun")] {
    ///     db.put(day, note)?;
    /// }
    /// assert_eq!(db.first()?.unwrap().key, b"friday");
    /// assert_eq!(db.last()?.unwrap().value, b"rain");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn first(&self) -> Result<Option<Entry>> {
        self.iter().next().transpose()
    }

    /// Returns the entry with the largest key; see [`first`](DB::first).
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn last(&self) -> Result<Option<Entry>> {
        self.iter().next_back().transpose()
    }
}

impl Keyspace {
    /// Returns true if the keyspace is empty.
    ///
    /// # Errors
    /// Same as [`Keyspace::get`].
    pub fn is_empty(&self) -> Result<bool> {
        is_empty_scan(self.iter())
    }

    /// Returns the entry with the smallest key; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`Keyspace::get`].
    pub fn first(&self) -> Result<Option<Entry>> {
        self.iter().next().transpose()
    }

    /// Returns the entry with the largest key; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`Keyspace::get`].
    pub fn last(&self) -> Result<Option<Entry>> {
        self.iter().next_back().transpose()
    }
}

impl Snapshot {
    /// Returns true if the default keyspace was empty when the snapshot was taken.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn is_empty(&self) -> Result<bool> {
        is_empty_scan(self.iter())
    }

    /// Returns the entry that had the smallest key; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn first(&self) -> Result<Option<Entry>> {
        self.iter().next().transpose()
    }

    /// Returns the entry that had the largest key; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn last(&self) -> Result<Option<Entry>> {
        self.iter().next_back().transpose()
    }
}

impl ReadOnly {
    /// Returns true if the keyspace was empty as of the last refresh.
    ///
    /// # Errors
    /// Same as [`ReadOnly::get`].
    pub fn is_empty(&self) -> Result<bool> {
        is_empty_scan(self.iter())
    }

    /// Returns the entry with the smallest key as of the last refresh; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`ReadOnly::get`].
    pub fn first(&self) -> Result<Option<Entry>> {
        self.iter().next().transpose()
    }

    /// Returns the entry with the largest key as of the last refresh; see [`DB::first`].
    ///
    /// # Errors
    /// Same as [`ReadOnly::get`].
    pub fn last(&self) -> Result<Option<Entry>> {
        self.iter().next_back().transpose()
    }
}

impl Transaction {
    /// Returns true if there are no keys, taking this transaction's writes into account. The commit conflicts with any
    /// concurrent write at or before the first key found.
    ///
    /// # Errors
    /// Same as [`Transaction::get`].
    pub fn is_empty(&self) -> Result<bool> {
        is_empty_scan(self.iter())
    }

    /// Returns true if `keyspace` is empty; see [`is_empty`](Transaction::is_empty).
    ///
    /// # Errors
    /// Same as [`Transaction::get_in`].
    pub fn is_empty_in(&self, keyspace: &Keyspace) -> Result<bool> {
        is_empty_scan(self.iter_in(keyspace))
    }

    /// Returns the entry with the smallest key, taking this transaction's writes into account. The commit conflicts
    /// with any concurrent write at or before that key.
    ///
    /// # Errors
    /// Same as [`Transaction::get`].
    pub fn first(&self) -> Result<Option<Entry>> {
        self.iter().next().transpose()
    }

    /// Returns the entry of `keyspace` with the smallest key; see [`first`](Transaction::first).
    ///
    /// # Errors
    /// Same as [`Transaction::get_in`].
    pub fn first_in(&self, keyspace: &Keyspace) -> Result<Option<Entry>> {
        self.iter_in(keyspace).next().transpose()
    }

    /// Returns the entry with the largest key, taking this transaction's writes into account. The commit conflicts with
    /// any concurrent write at or after that key, so if two transactions append after the last key, only one commits.
    ///
    /// # Errors
    /// Same as [`Transaction::get`].
    pub fn last(&self) -> Result<Option<Entry>> {
        self.iter().next_back().transpose()
    }

    /// Returns the entry of `keyspace` with the largest key; see [`last`](Transaction::last).
    ///
    /// # Errors
    /// Same as [`Transaction::get_in`].
    pub fn last_in(&self, keyspace: &Keyspace) -> Result<Option<Entry>> {
        self.iter_in(keyspace).next_back().transpose()
    }
}
