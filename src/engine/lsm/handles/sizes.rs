//! The size of a keyspace: its estimated key count, the bytes in a key range, and [`KeyspaceStatistics`].

use super::byte_range::ByteRange;
use super::db::DB;
use super::keyspace::Keyspace;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::core::compaction::{garbage, picker};
use crate::lsm::metrics::counters::LevelStatistics;
use crate::lsm::versions::db_iter::Bounds;

/// The memory and disk usage of one keyspace, returned by [`Keyspace::statistics`].
///
/// Operation counters, the block cache and the WAL are shared by all keyspaces; see [`DB::statistics`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct KeyspaceStatistics {
    /// The tables in each level, starting with level 0.
    pub levels: Vec<LevelStatistics>,
    /// Total size of the tables and blob files.
    pub disk_bytes: u64,
    /// The estimated part of `disk_bytes` that holds deleted, overwritten or expired values.
    pub garbage_bytes: u64,
    /// Size of the active memtable.
    pub memtable_bytes: u64,
    /// Size of the memtables that are waiting to be flushed.
    pub immutable_memtable_bytes: u64,
    /// Size of the indexes and filters that stay in memory.
    pub pinned_bytes: u64,
    /// Bytes that await compaction because their level exceeds its target size.
    pub pending_compaction_bytes: u64,
}

impl DB {
    /// Estimates the number of keys in the default keyspace.
    ///
    /// The call walks the memtables and looks up a sample of 256 table entries, so it takes milliseconds however large
    /// the keyspace is. The result is exact for small keyspaces and for those whose keys are written once and never
    /// removed. Otherwise it is typically off by a few percent of the stored entries, including obsolete ones. For an
    /// exact answer, count [`iter().keys()`](crate::DbIterator::keys).
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put("apple", "green")?;
    /// db.put("apple", "red")?;
    /// assert_eq!(db.approximate_len()?, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// The database is closed, or a table cannot be read.
    pub fn approximate_len(&self) -> Result<u64> {
        self.reader().approximate_len()
    }

    /// Estimates how much space `range` takes in the default keyspace, without reading from disk.
    ///
    /// Flushed data counts with its compressed size, including blob files and obsolete entries that await compaction.
    /// Unflushed data counts with the length of its keys and values. Tables are measured in whole blocks or index
    /// partitions, so a very short range may report 0.
    ///
    /// # Errors
    /// The database is closed.
    pub fn approximate_bytes(&self, range: impl ByteRange) -> Result<u64> {
        self.reader().approximate_bytes(&Bounds::from_range::<&[u8]>(&range.byte_bounds()))
    }
}

impl Keyspace {
    /// Estimates the number of keys; see [`DB::approximate_len`].
    ///
    /// # Errors
    /// The database is closed, the keyspace was dropped, or a table cannot be read.
    pub fn approximate_len(&self) -> Result<u64> {
        self.reader().approximate_len()
    }

    /// Estimates how much space `range` takes; see [`DB::approximate_bytes`].
    ///
    /// # Errors
    /// The database is closed, or the keyspace was dropped.
    pub fn approximate_bytes(&self, range: impl ByteRange) -> Result<u64> {
        self.reader().approximate_bytes(&Bounds::from_range::<&[u8]>(&range.byte_bounds()))
    }

    /// Returns the keyspace's memory and disk usage, without any I/O.
    pub fn statistics(&self) -> KeyspaceStatistics {
        let current = self.tree().current();
        let version = &current.version;
        let newest = self.core().at(SeqNum::MAX);
        KeyspaceStatistics {
            levels: version.level_statistics(),
            disk_bytes: version.stored_bytes(),
            garbage_bytes: garbage::bytes(version, newest),
            memtable_bytes: current.memtable.bytes() as u64,
            immutable_memtable_bytes: current.immutables.iter().map(|full| full.memtable.bytes() as u64).sum(),
            pinned_bytes: version.tables().map(|(_, table)| table.pinned_bytes()).sum(),
            pending_compaction_bytes: picker::debt_bytes(version, &self.tree().options()),
        }
    }
}
