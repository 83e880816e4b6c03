//! Computes the index entries of a row, and replaces them when the row changes.

use super::TypedIndex;
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::sort::SharedSort;
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{Keyspace, Lifetime, Transaction};
use crate::planted;
use crate::typed::catalog::MapTypes;
use crate::typed::record::MapRecord;
use crate::typed::row_writer::RowState;
use crate::typed::{Codec, Key, KeyWriter, MapContext, decode_value};
use std::any::TypeId;
use std::cmp::Ordering;

const NAME_BYTES_MAX: usize = 64;
/// Leaves room for the prefix that a dry run adds.
const ENTRY_BYTES_MAX: usize = KEY_BYTES_MAX - size_of::<u16>();

/// An [`Index`](super::Index) without its types and function.
#[derive(Clone, Copy)]
pub(crate) struct IndexSpec {
    pub(super) name: &'static str,
    pub(crate) is_unique: bool,
    pub(super) version: u32,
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
/// Appends the index keys for a row key and value.
type ExtractKeys = Box<dyn Fn(&[u8], &[u8], &mut Vec<IndexEntry>) -> Result<()> + Send + Sync>;

/// The declared indexes of a map.
pub(crate) struct IndexSchema {
    pub(super) map: String,
    pub(in crate::typed) show_row_key: fn(&[u8]) -> String,
    pub(crate) specs: Vec<IndexSpec>,
    extract: ExtractKeys,
}

/// The declared indexes of a map, with handles of type `H` for the keyspaces.
pub(crate) struct IndexSet<H> {
    pub(crate) schema: IndexSchema,
    pub(crate) rows: H,
    pub(crate) keyspaces: Vec<H>,
}

impl IndexSchema {
    pub(in crate::typed) fn new<K: Key, V: 'static, C: Codec<V>>(
        types: &MapTypes,
        indexes: Vec<TypedIndex<V>>,
    ) -> Self {
        let specs = indexes.iter().map(|(spec, _)| *spec).collect();
        // A new value has no recorded shape yet, so the callers check those that are stored.
        let map = MapContext::unguarded(&types.name);
        let extract: ExtractKeys = Box::new(move |key, value, entries| {
            let value = decode_value::<K, V, C>(&map, key, value)?;
            for (at, (_, keys)) in indexes.iter().enumerate() {
                keys(&value, &mut |key| entries.push((at, key)));
            }
            Ok(())
        });
        IndexSchema { map: types.name.clone(), show_row_key: types.show_key, specs, extract }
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
        let mut entries = Vec::with_capacity(self.specs.len());
        (self.extract)(key, value, &mut entries)?;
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

    /// Reports that the row `key` needs a unique entry that the row `owner` has.
    #[cold]
    pub(super) fn duplicate(&self, (at, entry): &IndexEntry, owner: &[u8], key: &[u8]) -> Error {
        let spec = &self.specs[*at];
        let message = format!(
            "duplicate key {} in the unique index {:?} of map {:?}: rows {} and {} cannot both have it",
            (spec.show_key)(entry.as_ref()),
            spec.name,
            self.map,
            (self.show_row_key)(owner),
            (self.show_row_key)(key)
        );
        Error::at_key(ErrorKind::Duplicate, message, owner, Some(spec.name))
    }
}

fn compare(a: &IndexEntry, b: &IndexEntry) -> Ordering {
    (a.0, a.1.as_ref()).cmp(&(b.0, b.1.as_ref()))
}

pub(super) fn contains(sorted: &[IndexEntry], entry: &IndexEntry) -> bool {
    sorted.binary_search_by(|other| compare(other, entry)).is_ok()
}

impl<E: Env> IndexSet<Keyspace<E>> {
    /// Updates the indexes for a change of the row `key` from `old` to `new`.
    pub(in crate::typed) fn replace_entries(
        &self,
        transaction: &mut Transaction<E>,
        key: &[u8],
        old: RowState<'_>,
        new: RowState<'_>,
    ) -> Result<()> {
        let env = self.rows.engine().env();
        let entries = |row: RowState<'_>| row.map_or(Ok(Vec::new()), |(value, _)| self.schema.entries(key, value));
        let new_entries = entries(new)?;
        let old_entries = entries(old).or_else(|_| self.search_entries(transaction, key))?;
        if old.is_none() {
            self.delete_expired_entries(transaction, key)?;
        }
        let [old_lifetime, lifetime] = [old, new].map(|row| row.map_or(Lifetime::Forever, |(_, lifetime)| lifetime));

        for entry in old_entries.iter().filter(|entry| !contains(&new_entries, entry)) {
            planted!(env, "index_keeps_old_entry" => continue);
            self.delete_entry(transaction, key, entry, old_lifetime != Lifetime::Forever)?;
        }

        planted!(env, "index_keeps_old_expiry" => let old_lifetime = lifetime);
        for entry in new_entries.iter().filter(|entry| lifetime != old_lifetime || !contains(&old_entries, entry)) {
            let keyspace = &self.keyspaces[entry.0];
            let is_unique = self.schema.specs[entry.0].is_unique;
            planted!(env, "index_allows_duplicate" => let is_unique = false);
            if is_unique {
                self.claim(transaction, key, entry)?;
            }
            transaction.put_for(keyspace, entry.1.as_ref(), key, lifetime)?;
        }
        Ok(())
    }

    fn delete_entry(
        &self,
        transaction: &mut Transaction<E>,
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
    fn claim(&self, transaction: &mut Transaction<E>, key: &[u8], entry: &IndexEntry) -> Result<()> {
        let keyspace = &self.keyspaces[entry.0];
        match transaction.get_for_update_in(keyspace, &entry.1)? {
            Some(owner) if *owner != *key => return Err(self.schema.duplicate(entry, &owner, key)),
            Some(_) => return Ok(()),
            None => {}
        }

        if let Some(owner) = transaction.get_expired(keyspace, entry.1.as_ref())?
            && *owner != *key
            && transaction.get_for_update_in(&self.rows, &owner)?.is_none()
            && self.delete_expired_entries(transaction, &owner)?
        {
            transaction.delete_row(&self.rows, &owner)?;
        }
        Ok(())
    }

    /// Deletes the entries of the row `key`, and returns true, if it has expired but is still stored.
    ///
    /// A crash can set the clock back, which revives whatever has expired since the last flush. A write that has taken
    /// the row for absent must therefore not leave any part of it behind.
    fn delete_expired_entries(&self, transaction: &mut Transaction<E>, key: &[u8]) -> Result<bool> {
        let value = match transaction.get_expired(&self.rows, key) {
            // A row that nobody can see must not make the write fail.
            Err(error) if error.is_corruption() => None,
            value => value?,
        };
        let Some(value) = value else { return Ok(false) };
        for entry in self.schema.entries(key, &value).unwrap_or_default() {
            self.delete_entry(transaction, key, &entry, true)?;
        }
        Ok(true)
    }

    /// Scans the indexes for the entries of a row that no longer decodes, so that it can be overwritten or deleted.
    #[cold]
    fn search_entries(&self, transaction: &Transaction<E>, key: &[u8]) -> Result<Vec<IndexEntry>> {
        let mut entries = Vec::new();
        for (at, keyspace) in self.keyspaces.iter().enumerate() {
            for entry in transaction.iter_in(keyspace).without_caching() {
                let entry = entry?;
                if *entry.value == *key {
                    entries.push((at, raw_key(&entry.key)));
                }
            }
        }
        Ok(entries)
    }
}

pub(super) fn raw_key(bytes: &[u8]) -> KeyWriter {
    let mut key = KeyWriter::default();
    key.write(bytes);
    key
}
