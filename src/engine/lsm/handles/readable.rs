//! [`Readable`]: the reads that databases, keyspaces, snapshots and transactions have in common.

use super::byte_range::ByteRange;
use super::db::DB;
use super::keyspace::Keyspace;
use super::ops::read_only::ReadOnly;
use super::snapshot::Snapshot;
use super::txn::Transaction;
use crate::base::Result;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator};
use std::time::Duration;

pub(crate) use sealed::Sealed;

mod sealed {
    use super::{Result, Value};

    pub trait Sealed {
        fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>>;
    }
}

/// Read access to one keyspace, for code that should work on a database, keyspace, snapshot or transaction alike.
///
/// This trait is sealed. For typed maps, accept a [`MapView<K, V, C, impl Readable>`](crate::typed::MapView).
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::{DB, Readable};
///
/// fn is_banned(from: &impl Readable, user: &str) -> aidb::Result<bool> {
///     from.contains_key(format!("banned/{user}"))
/// }
///
/// let db = DB::builder_in_memory().open()?;
/// let snapshot = db.snapshot();
/// db.put("banned/eve", "")?;
/// assert!(is_banned(&db, "eve")? && !is_banned(&snapshot, "eve")?);
/// # Ok::<(), aidb::Error>(())
/// ```
///
/// # Errors
/// Every read can fail as [`DB::get`] does. An iterator returns the error as its last item.
pub trait Readable: Sealed {
    /// Returns the value of `key`.
    fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>>;

    /// Returns true if `key` has a value.
    fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool>;

    /// Returns the time from now until `key` expires, or `None` if it has no value or no time to live.
    fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>>;

    /// Iterates over the keys in `range`.
    fn range(&self, range: impl ByteRange) -> DbIterator;

    /// Iterates over all keys in order.
    fn iter(&self) -> DbIterator {
        self.range(..)
    }

    /// Iterates over the keys that start with `prefix`.
    fn prefix(&self, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.range(Bounds::from_prefix(prefix.as_ref()).into_range())
    }
}

macro_rules! readable_handles {
    ($($handle:ident),*) => {$(
        impl $handle {
            /// Iterates over the keys greater than `key`, for example to continue after the last key of a page.
            pub fn after(&self, key: impl AsRef<[u8]>) -> DbIterator {
                self.iter().after(key)
            }
        }

        impl Sealed for $handle {
            fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
                self.multi_get(keys)
            }
        }

        impl Readable for $handle {
            #[inline]
            fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
                $handle::get(self, key)
            }

            fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
                $handle::contains_key(self, key)
            }

            fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
                $handle::ttl(self, key)
            }

            fn range(&self, range: impl ByteRange) -> DbIterator {
                $handle::range::<&[u8]>(self, range.byte_bounds())
            }
        }
    )*};
}

readable_handles!(DB, Keyspace, ReadOnly, Snapshot, Transaction);

/// A keyspace as seen through a snapshot, transaction or batch. Their `map` methods return views of it.
#[derive(Debug)]
pub struct Scoped<'a, S> {
    pub(crate) scope: S,
    pub(crate) keyspace: &'a Keyspace,
}

impl Sealed for Scoped<'_, &Snapshot> {
    fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        self.keyspace.reader_at(Some(self.scope))?.get_many(keys)
    }
}

impl Readable for Scoped<'_, &Snapshot> {
    fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.keyspace.reader_at(Some(self.scope))?.get(key.as_ref())
    }

    fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.keyspace.reader_at(Some(self.scope))?.contains(key.as_ref())
    }

    fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.keyspace.reader_at(Some(self.scope))?.ttl(key.as_ref())
    }

    fn range(&self, range: impl ByteRange) -> DbIterator {
        let bounds = Bounds::from_range::<&[u8]>(&range.byte_bounds());
        match self.keyspace.reader_at(Some(self.scope)) {
            Ok(reader) => reader.iter(bounds),
            Err(error) => DbIterator::failed(error, bounds),
        }
    }
}

impl Sealed for Scoped<'_, &mut Transaction> {
    fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        self.scope.multi_get_in(self.keyspace, keys)
    }
}

impl Readable for Scoped<'_, &mut Transaction> {
    fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.scope.get_in(self.keyspace, key)
    }

    fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.scope.contains_key_in(self.keyspace, key)
    }

    fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.scope.ttl_in(self.keyspace, key)
    }

    fn range(&self, range: impl ByteRange) -> DbIterator {
        self.scope.range_in::<&[u8]>(self.keyspace, range.byte_bounds())
    }
}
