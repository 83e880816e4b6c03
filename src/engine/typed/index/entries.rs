//! Computes the index entries of a row, and replaces them when the row changes.

use super::{IndexFunction, TypedIndex};
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::sort::SharedSort;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::{IndexOrigin, Keyspace, Lifetime, Transaction};
use crate::typed::catalog::MapTypes;
use crate::typed::record::MapRecord;
use crate::typed::row_writer::RowState;
use crate::typed::{Codec, Key, KeyWriter, MapContext, decode_key, decode_value};
use aidb_env::planted;
use std::any::TypeId;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

const NAME_BYTES_MAX: usize = 64;
/// Release 0.4.0 needs two more bytes to migrate the map.
const ENTRY_BYTES_MAX: usize = KEY_BYTES_MAX - size_of::<u16>();

/// An [`Index`](super::Index) without its types and function.
#[derive(Clone, Copy)]
pub(crate) struct IndexSpec {
    pub(crate) name: &'static str,
    pub(crate) is_unique: bool,
    pub(super) version: u32,
    pub(super) is_verified: bool,
    pub(in crate::typed) source: IndexOrigin,
    pub(super) key_type: TypeId,
    pub(super) key_format: fn() -> String,
    pub(super) show_key: fn(&[u8]) -> String,
}

impl IndexSpec {
    pub(super) fn record(&self) -> MapRecord {
        MapRecord::new(&(self.key_format)(), if self.is_unique { "unique index" } else { "index" }, self.version)
    }
}

/// The position of an index in the schema, and a key in its keyspace.
pub(super) type IndexEntry = (usize, KeyWriter);
pub(crate) type RowBounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);
/// Appends the index keys for a row key and value.
type ExtractKeys = Box<dyn Fn(&MapContext, &[u8], &[u8], &mut Vec<IndexEntry>) -> Result<()> + Send + Sync>;

/// The declared indexes of a map.
pub(crate) struct IndexSchema {
    pub(super) map: String,
    pub(in crate::typed) show_row_key: fn(&[u8]) -> String,
    pub(crate) specs: Vec<IndexSpec>,
    context: MapContext,
    extract: ExtractKeys,
    /// For each index, the ID of a keyspace that these very functions have built or [verified](super::verify), or 0.
    pub(super) matching_ids: Vec<AtomicU32>,
    pub(super) code_id: OnceLock<Option<u64>>,
}

/// The declared indexes of a map, with handles of type `H` for the keyspaces.
pub(crate) struct IndexSet<H> {
    pub(crate) schema: Arc<IndexSchema>,
    pub(crate) rows: H,
    pub(crate) keyspaces: Vec<H>,
    pub(super) ids: Vec<u32>,
    /// The [reverse index](super::reverse), or why it is missing.
    pub(super) reverse: Result<H>,
}

impl IndexSchema {
    pub(in crate::typed) fn new<K: Key, V: 'static, C: Codec<V>>(
        types: &MapTypes,
        indexes: Vec<TypedIndex<K, V>>,
    ) -> Self {
        let specs = indexes.iter().map(|(spec, _)| *spec).collect();
        let matching_ids = indexes.iter().map(|_| AtomicU32::new(0)).collect();
        let extract: ExtractKeys = Box::new(move |map, key, value, entries| {
            let value = decode_value::<K, V, C>(map, key, value)?;
            let mut has_keyed = false;
            for (at, (_, function)) in indexes.iter().enumerate() {
                match function {
                    IndexFunction::OfValue(keys) => keys(&value, &mut |key| entries.push((at, key))),
                    IndexFunction::OfRow(_) => has_keyed = true,
                }
            }
            if !has_keyed {
                return Ok(());
            }

            let row = (decode_key::<K>(map, key)?, value);
            for (at, (_, function)) in indexes.iter().enumerate() {
                if let IndexFunction::OfRow(keys) = function {
                    keys(&row, &mut |key| entries.push((at, key)));
                }
            }
            Ok(())
        });
        IndexSchema {
            map: types.name.clone(),
            show_row_key: types.show_key,
            specs,
            context: types.context(),
            extract,
            matching_ids,
            code_id: OnceLock::new(),
        }
    }

    pub(in crate::typed) fn validate(&self) -> Result<()> {
        for (at, IndexSpec { name, .. }) in self.specs.iter().enumerate() {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
                return Err(self.invalid(name, "needs a name of 1 to 64 ASCII letters, digits, `_`, `-` or `.`"));
            }
            if self.specs[..at].iter().any(|earlier| earlier.name == *name) {
                return Err(self.invalid(name, "is declared twice; give each index its own name"));
            }
        }
        Ok(())
    }

    pub(crate) fn position(&self, wanted: &IndexSpec) -> Result<usize> {
        let identity = |spec: &IndexSpec| (spec.name, spec.key_type, spec.is_unique, spec.version);
        let found = self.specs.iter().position(|spec| identity(spec) == identity(wanted));
        found.ok_or_else(|| self.invalid(wanted.name, "was not declared; pass it to `with` when you open the map"))
    }

    fn invalid(&self, index: &str, problem: &str) -> Error {
        Error::invalid_argument(format_args!("index {index:?} of map {:?} {problem}", self.map))
    }

    /// Returns the entries of a row, sorted and distinct.
    pub(in crate::typed) fn entries(&self, key: &[u8], value: &[u8]) -> Result<Vec<IndexEntry>> {
        self.entries_in(&self.context, key, value)
    }

    /// Like [`entries`](Self::entries), but decodes the row as `context` says.
    pub(super) fn entries_in(&self, context: &MapContext, key: &[u8], value: &[u8]) -> Result<Vec<IndexEntry>> {
        let mut entries = Vec::with_capacity(self.specs.len());
        (self.extract)(context, key, value, &mut entries)?;
        for (at, entry) in &mut entries {
            let spec = &self.specs[*at];
            if !spec.is_unique {
                entry.write(key);
            }
            let bytes = entry.as_ref().len();
            if bytes > ENTRY_BYTES_MAX {
                let problem =
                    format!("would get a key of {bytes} bytes (at most {ENTRY_BYTES_MAX}); index a prefix or hash");
                return Err(self.invalid(spec.name, &problem));
            }
        }
        if !entries.is_sorted_by(|a, b| compare(a, b).is_lt()) {
            entries.order_by(compare);
            entries.dedup_by(|a, b| compare(a, b).is_eq());
        }
        Ok(entries)
    }

    /// Reports that the row `key` needs the `entry` of the unique index `at` that the row `owner` has.
    #[cold]
    pub(super) fn duplicate(&self, at: usize, entry: &[u8], owner: &[u8], key: &[u8]) -> Error {
        let spec = &self.specs[at];
        let message = format!(
            "duplicate key {} in the unique index {:?} of map {:?}: rows {} and {} cannot both have it",
            (spec.show_key)(entry),
            spec.name,
            self.map,
            (self.show_row_key)(owner),
            (self.show_row_key)(key)
        );
        Error::at_key(ErrorKind::Duplicate, message, owner, Some(spec.name))
    }
}

pub(super) fn compare(a: &IndexEntry, b: &IndexEntry) -> Ordering {
    (a.0, a.1.as_ref()).cmp(&(b.0, b.1.as_ref()))
}

pub(super) fn contains(sorted: &[IndexEntry], entry: &IndexEntry) -> bool {
    sorted.binary_search_by(|other| compare(other, entry)).is_ok()
}

impl IndexSet<Keyspace> {
    /// Updates the indexes for a change of the row `key` to `new`.
    pub(in crate::typed) fn replace_entries(
        &self,
        transaction: &mut Transaction,
        key: &[u8],
        new: RowState<'_>,
    ) -> Result<()> {
        let reverse = self.reverse()?;
        let new_entries = new.map_or(Ok(Vec::new()), |(value, _)| self.schema.entries(key, value))?;
        let listed = self.encode_listed(key, &new_entries);
        let lifetime = new.map_or(Lifetime::Forever, |(_, lifetime)| lifetime);

        // Every writer locks the row first, so that two of them cannot deadlock on it.
        transaction.lock_row(&self.rows, key)?;
        let (old_entries, old_lifetime) = match transaction.get_with_lifetime(reverse, key)? {
            Some((old, old_lifetime)) if *old == *listed && old_lifetime == lifetime => return Ok(()),
            Some((old, old_lifetime)) => {
                if listed.is_empty() {
                    transaction.delete_in(reverse, key)?;
                }
                (self.schema.decode_listed(&self.ids, key, &old)?, old_lifetime)
            }
            None => {
                self.delete_expired_entries(transaction, reverse, key)?;
                (Vec::new(), Lifetime::Forever)
            }
        };
        if !listed.is_empty() {
            transaction.put_for(reverse, key, &listed, lifetime)?;
        }

        for entry in old_entries.iter().filter(|entry| !contains(&new_entries, entry)) {
            planted!("index_keeps_old_entry" => continue);
            self.delete_entry(transaction, key, entry, old_lifetime != Lifetime::Forever)?;
        }

        planted!("index_keeps_old_expiry" => let old_lifetime = lifetime);
        for entry in new_entries.iter().filter(|entry| lifetime != old_lifetime || !contains(&old_entries, entry)) {
            let keyspace = &self.keyspaces[entry.0];
            let is_unique = self.schema.specs[entry.0].is_unique;
            planted!("index_allows_duplicate" => let is_unique = false);
            if is_unique {
                self.claim(transaction, reverse, key, entry)?;
            }
            transaction.put_for(keyspace, entry.1.as_ref(), key, lifetime)?;
        }
        Ok(())
    }

    /// Deletes the rows in `range` with their index entries. Only clearing the map takes constant time.
    pub(in crate::typed) fn delete_range(&self, transaction: &mut Transaction, range: &RowBounds) -> Result<()> {
        transaction.delete_rows(&self.rows, range)?;
        let reverse = self.reverse()?;
        if *range == (Bound::Unbounded, Bound::Unbounded) {
            for keyspace in &self.keyspaces {
                transaction.delete_rows(keyspace, range)?;
            }
        } else {
            for row in transaction.range_in(reverse, range.clone()).including_expired() {
                let row = row?;
                for entry in self.schema.decode_listed(&self.ids, &row.key, &row.value)? {
                    self.delete_entry(transaction, &row.key, &entry, true)?;
                }
            }
        }
        transaction.delete_rows(reverse, range)
    }

    fn delete_entry(
        &self,
        transaction: &mut Transaction,
        key: &[u8],
        (at, entry): &IndexEntry,
        expires: bool,
    ) -> Result<()> {
        // If the row expires during this transaction, another row can take its unique key.
        let keyspace = &self.keyspaces[*at];
        let may_be_taken = self.schema.specs[*at].is_unique && expires;
        if !may_be_taken || transaction.get_for_update_in(keyspace, entry)?.is_none_or(|owner| *owner == *key) {
            transaction.delete_in(keyspace, entry)?;
        }
        Ok(())
    }

    /// Makes sure that no other row than `key` has the unique `entry`, or can get it back.
    fn claim(&self, transaction: &mut Transaction, reverse: &Keyspace, key: &[u8], entry: &IndexEntry) -> Result<()> {
        let keyspace = &self.keyspaces[entry.0];
        match transaction.get_for_update_in(keyspace, &entry.1)? {
            Some(owner) if *owner != *key => return Err(self.schema.duplicate(entry.0, entry.1.as_ref(), &owner, key)),
            Some(_) => return Ok(()),
            None => {}
        }

        if let Some(owner) = transaction.get_expired(keyspace, entry.1.as_ref())?
            && *owner != *key
            && transaction.get_for_update_in(&self.rows, &owner)?.is_none()
            && self.delete_expired_entries(transaction, reverse, &owner)?
        {
            transaction.delete_row(&self.rows, &owner)?;
        }
        Ok(())
    }

    /// Deletes the entries of the row `key`, and returns true, if it has expired but is still stored.
    ///
    /// A crash can set the clock back, which revives whatever has expired since the last flush. A write that has taken
    /// the row for absent must therefore not leave any part of it behind.
    fn delete_expired_entries(&self, transaction: &mut Transaction, reverse: &Keyspace, key: &[u8]) -> Result<bool> {
        let Some(listed) = transaction.get_expired(reverse, key)? else { return Ok(false) };
        for entry in self.schema.decode_listed(&self.ids, key, &listed)? {
            self.delete_entry(transaction, key, &entry, true)?;
        }
        transaction.delete_in(reverse, key).map(|()| true)
    }
}

pub(super) fn raw_key(bytes: &[u8]) -> KeyWriter {
    let mut key = KeyWriter::default();
    key.write(bytes);
    key
}
