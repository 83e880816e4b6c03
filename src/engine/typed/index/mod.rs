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
use std::fmt;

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
/// let names = db.indexed(NAMES).with(BY_NAME).open()?;
/// names.put(&7, "Ada")?;
/// assert_eq!(names.by(BY_NAME).get("ada")?, Some((7, "Ada".into())));
/// assert!(names.put(&8, "ADA").is_err());
/// # Ok::<(), aidb::Error>(())
/// ```
pub struct Index<V, I> {
    name: &'static str,
    is_unique: bool,
    version: u32,
    one_key: fn(&V) -> Option<I>,
    many_keys: fn(&V) -> Vec<I>,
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
    pub const fn new(name: &'static str, key: fn(&V) -> Option<I>) -> Self {
        Index { name, is_unique: false, version: 1, one_key: key, many_keys: |_| Vec::new() }
    }

    /// Like [`new`](Self::new), but a write fails with [`Duplicate`](crate::ErrorKind::Duplicate) if another row has
    /// the key.
    ///
    /// Uniqueness is checked at each write, so to swap the keys of two rows in a transaction, delete one row first.
    pub const fn unique(name: &'static str, key: fn(&V) -> Option<I>) -> Self {
        Index { is_unique: true, ..Index::new(name, key) }
    }

    /// Defines an index with any number of keys per row, such as tags. A scan returns a row once per distinct key.
    pub const fn multi(name: &'static str, keys: fn(&V) -> Vec<I>) -> Self {
        Index { many_keys: keys, ..Index::new(name, |_| None) }
    }

    /// Like [`multi`](Self::multi), but no two rows may share a key.
    pub const fn unique_multi(name: &'static str, keys: fn(&V) -> Vec<I>) -> Self {
        Index { is_unique: true, ..Index::multi(name, keys) }
    }

    /// Sets the version, which is 1 by default. Change it whenever you change the function, to have the index rebuilt.
    /// Without that, a change is noticed only if it gives one of the first 64 rows a new key.
    ///
    /// Any other version rebuilds the index, even a lower one, and so does a change to its key encoding or uniqueness.
    #[must_use]
    pub const fn version(self, version: u32) -> Self {
        Index { version, ..self }
    }

    /// Returns the name, as [`Error::index`](crate::Error::index) reports it.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn spec(&self) -> IndexSpec {
        let Index { name, is_unique, version, .. } = *self;
        let key_type = std::any::TypeId::of::<I>();
        IndexSpec { name, is_unique, version, key_type, key_format: I::format_id, show_key: show_key::<I> }
    }

    pub(super) fn erase_key(self) -> EmitKeys<V>
    where
        V: 'static,
    {
        Box::new(move |value: &V, emit: &mut dyn FnMut(KeyWriter)| {
            for key in (self.one_key)(value).iter().chain(&(self.many_keys)(value)) {
                emit(KeyWriter::of::<I>(key));
            }
        })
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
