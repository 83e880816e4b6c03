//! [`KeyIterator`]: an iterator over keys that never loads their values.

use super::DbIterator;
use crate::base::Result;
use std::iter::FusedIterator;

/// Iterates over keys in order, from either end. Returned by [`DbIterator::keys`].
#[derive(Debug)]
pub struct KeyIterator(DbIterator);

impl DbIterator {
    /// Returns only the keys of the remaining entries, without reading blob files or calling the merge operator.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put("photo/1", vec![0; 100_000])?;
    /// let names = db.prefix("photo/").keys().collect::<aidb::Result<Vec<_>>>()?;
    /// assert_eq!(names, [b"photo/1"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn keys(mut self) -> KeyIterator {
        self.skip_values();
        KeyIterator(self)
    }

    /// Stops computing values. The caller must only read keys from now on.
    pub(crate) fn count_entries(mut self) -> Result<u64> {
        self.skip_values();
        let mut count = 0;
        while self.step(true, |_| Ok(())).transpose()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    pub(crate) fn skip_values(&mut self) {
        self.view.keys_only = true;
        for cursor in self.front.cursor.iter_mut().chain(&mut self.back.cursor) {
            cursor.skip_values();
        }
    }
}

impl Iterator for KeyIterator {
    type Item = Result<Vec<u8>>;

    fn next(&mut self) -> Option<Result<Vec<u8>>> {
        self.0.step(true, |cursor| Ok(cursor.key().to_vec()))
    }
}

impl DoubleEndedIterator for KeyIterator {
    fn next_back(&mut self) -> Option<Result<Vec<u8>>> {
        self.0.step(false, |cursor| Ok(cursor.key().to_vec()))
    }
}

impl FusedIterator for KeyIterator {}
