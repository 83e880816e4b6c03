//! Secondary indexes: [`Index`] declares one, and an [`IndexedMap`] maintains it.
//!
//! Each index is a hidden keyspace, `__aidb_index/<the map's keyspace ID>/<name>`, in the key encoding:
//!
//! | Index | Key | Value |
//! |---|---|---|
//! | unique | index key | row key |
//! | other | (index key, row key) | row key |
//!
//! A unique lookup or check is therefore a point read, which a Bloom filter can answer. Entries expire with their row.
//! Index keys are always computed from the stored bytes, so a field that the codec skips cannot affect them.
//! They are computed once, when the row is written, and the [`reverse`] index remembers them.
//!
//! **Invariant:** at every commit, a finished index has exactly the entries of the live rows, and a unique one has no
//! key for two rows. **Tripped by** `index_keeps_old_entry`, `index_keeps_old_expiry` and `index_allows_duplicate`.

mod build;
mod check;
mod cursor;
#[cfg(test)]
mod early_read_tests;
mod entries;
mod iter;
mod map;
mod reverse;
#[cfg(test)]
mod tests;
mod verify;
mod view;

pub use check::IndexReport;
pub use iter::IndexIter;
pub use map::{Indexed, IndexedMap};
pub use view::IndexView;

pub(super) use build::{IndexBuilder, IndexPlan, check_no_filter};
pub(crate) use cursor::{IndexCursor, entry_position};
pub(crate) use entries::{IndexSchema, IndexSet, IndexSpec, RowBounds};
pub(crate) use iter::decode_indexed;

use super::codec::show_key;
use super::{Key, KeyWriter};
use crate::lsm::IndexOrigin;
use std::fmt;
use std::panic::Location;

/// A secondary index, which finds values of type `V` by keys of type `I`. Usually a constant.
///
/// Its name has 1 to 64 ASCII letters, digits, `_`, `-` or `.`. Its function should depend on nothing but the value,
/// which it sees when the row is written. To index the row's key too, define the index on pairs of key and value; see
/// [`with_keyed`](super::MapBuilder::with_keyed).
///
/// An encoded index key can have 65,533 bytes, which include the row key unless the index is unique. Backups and
/// checkpoints include a map's indexes, and dropping the map removes them. A [repair](crate::repair) discards them,
/// so that the next open rebuilds them.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::{DB, Index, MapDef};
///
/// const NAMES: MapDef<u64, String> = MapDef::new("names");
/// const BY_NAME: Index<String, String> = Index::unique("name", |name| Some(name.to_lowercase()));
///
/// let db = DB::builder_in_memory().open()?;
/// let names = db.migrate(NAMES).with(BY_NAME).open()?;
/// names.put(&7, "Ada")?;
/// assert_eq!(names.by(BY_NAME).get("ada")?, Some((7, "Ada".into())));
/// assert!(names.put(&8, "ADA").is_err());
/// # Ok::<(), aidb::Error>(())
/// ```
pub struct Index<V, I> {
    name: &'static str,
    is_unique: bool,
    version: u32,
    is_verified: bool,
    keys: KeyFunction<V, I>,
    location: &'static Location<'static>,
}

enum KeyFunction<V, I> {
    One(fn(&V) -> Option<I>),
    Many(fn(&V) -> Vec<I>),
}

/// An index without its key type.
pub(super) type TypedIndex<K, V> = (IndexSpec, IndexFunction<K, V>);
/// Passes each index key of a `T` to a callback.
type EmitKeys<T> = Box<dyn Fn(&T, &mut dyn FnMut(KeyWriter)) + Send + Sync>;

pub(super) enum IndexFunction<K, V> {
    OfValue(EmitKeys<V>),
    OfRow(EmitKeys<(K, V)>),
}

impl<V, I: Key> Index<V, I> {
    /// Defines an index in which rows may share a key. It leaves out the rows for which `key` returns `None`.
    #[track_caller]
    pub const fn new(name: &'static str, key: fn(&V) -> Option<I>) -> Self {
        let keys = KeyFunction::One(key);
        Index { name, is_unique: false, version: 1, is_verified: true, keys, location: Location::caller() }
    }

    /// Like [`new`](Self::new), but a write fails with [`Duplicate`](crate::ErrorKind::Duplicate) if another row has
    /// the key.
    ///
    /// Uniqueness is checked at each write, so to swap the keys of two rows in a transaction, delete one row first.
    #[track_caller]
    pub const fn unique(name: &'static str, key: fn(&V) -> Option<I>) -> Self {
        Index { is_unique: true, ..Index::new(name, key) }
    }

    /// Defines an index with any number of keys per row, such as tags. A scan returns a row once per distinct key.
    #[track_caller]
    pub const fn multi(name: &'static str, keys: fn(&V) -> Vec<I>) -> Self {
        Index { keys: KeyFunction::Many(keys), ..Index::new(name, |_| None) }
    }

    /// Like [`multi`](Self::multi), but no two rows may share a key.
    #[track_caller]
    pub const fn unique_multi(name: &'static str, keys: fn(&V) -> Vec<I>) -> Self {
        Index { is_unique: true, ..Index::multi(name, keys) }
    }

    /// Sets the version, which is 1 by default. Any other version rebuilds the index, even a lower one, and so does a
    /// change to its key encoding or uniqueness.
    ///
    /// A changed function needs no new version, unless the index is [`unverified`](Self::unverified). The first time that
    /// a build of your application opens the map, it computes the keys of every row, and rebuilds an index that differs.
    /// On other systems than Linux, every open does that.
    #[must_use]
    pub const fn version(self, version: u32) -> Self {
        Index { version, ..self }
    }

    /// Skips the pass over all rows with which each new build verifies the index, for a map that is too large for it.
    ///
    /// You then have to raise the [`version`](Self::version) whenever the function's results change. Otherwise lookups
    /// miss rows, and a unique index admits duplicates.
    #[must_use]
    pub const fn unverified(self) -> Self {
        Index { is_verified: false, ..self }
    }

    /// Returns the name, as [`Error::index`](crate::Error::index) reports it.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn spec(&self) -> IndexSpec {
        let Index { name, is_unique, version, is_verified, location, .. } = *self;
        let function = match self.keys {
            KeyFunction::One(key) => key as usize,
            KeyFunction::Many(keys) => keys as usize,
        };
        let source = IndexOrigin { name, location, function };
        let key_type = std::any::TypeId::of::<I>();
        IndexSpec {
            name,
            is_unique,
            version,
            is_verified,
            source,
            key_type,
            key_format: I::format_id,
            show_key: show_key::<I>,
        }
    }

    pub(super) fn erase_key(self) -> EmitKeys<V>
    where
        V: 'static,
    {
        Box::new(move |value: &V, emit: &mut dyn FnMut(KeyWriter)| {
            let (one, many) = match self.keys {
                KeyFunction::One(key) => (key(value), Vec::new()),
                KeyFunction::Many(keys) => (None, keys(value)),
            };
            for key in one.iter().chain(&many) {
                emit(KeyWriter::of::<I>(key));
            }
        })
    }
}

impl<V, I> Copy for KeyFunction<V, I> {}

impl<V, I> Clone for KeyFunction<V, I> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V, I> Copy for Index<V, I> {}

impl<V, I> Clone for Index<V, I> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V, I> fmt::Debug for Index<V, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Index").field(&self.name).finish()
    }
}
