//! The reverse index, which lists the entries that each row has in the other indexes.
//!
//! A write finds the entries to remove here, and never computes them from the old value. It therefore works even if
//! that value is corrupt, or decodes differently than when it was indexed.
//!
//! The key is the row's key, and the value expires with the row. A row without entries has none. For each entry, the
//! value has the keyspace ID of its index as a varint, and then its index key with a varint length. IDs are never
//! reused, so the entries of an index that was dropped or rebuilt are ignored.
//!
//! Release 0.4.0 drops this keyspace, like any index that is not declared, before it writes to the map.

use super::entries::{IndexEntry, IndexSchema, IndexSet, IndexSpec, compare, raw_key};
use crate::base::coding::{Decoder, put_slice, put_varint};
use crate::base::sort::SharedSort;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::Keyspace;

/// Appends `entry`, which is the key that the row `row` has in the index with the keyspace `id`.
#[inline]
pub(super) fn put_entry(listed: &mut Vec<u8>, id: u32, spec: &IndexSpec, entry: &[u8], row: &[u8]) {
    put_varint(listed, id.into());
    put_slice(listed, if spec.is_unique { entry } else { entry.strip_suffix(row).unwrap_or(entry) });
}

/// Returns the error for writes to a map whose reverse index could not be built.
pub(super) fn missing_error(map: &str, cause: &Error) -> Error {
    let message = format!(
        "map {map:?} is read-only, because its indexes could not be converted from release 0.4.0: {cause}; fix that, \
         and open the map again"
    );
    Error::new(cause.kind().clone(), message)
}

impl IndexSet<Keyspace> {
    #[inline]
    pub(super) fn reverse(&self) -> Result<&Keyspace> {
        self.reverse.as_ref().map_err(Error::clone)
    }

    pub(super) fn encode_listed(&self, row: &[u8], entries: &[IndexEntry]) -> Vec<u8> {
        let mut listed = Vec::with_capacity(entries.iter().map(|(_, entry)| entry.as_ref().len() + 8).sum());
        for (at, entry) in entries {
            put_entry(&mut listed, self.ids[*at], &self.schema.specs[*at], entry.as_ref(), row);
        }
        listed
    }
}

impl IndexSchema {
    /// Returns the entries of the row `row` in sorted order, given the keyspace ID of each index.
    pub(super) fn decode_listed(&self, ids: &[u32], row: &[u8], listed: &[u8]) -> Result<Vec<IndexEntry>> {
        let mut entries = Vec::new();
        let mut listed = Decoder::new(listed);
        while !listed.is_empty() {
            let Some((id, index_key)) = listed.varint().zip(listed.slice()) else { return Err(self.invalid_list(row)) };
            let Some(at) = ids.iter().position(|known| u64::from(*known) == id) else { continue };
            let mut entry = raw_key(index_key);
            if !self.specs[at].is_unique {
                entry.write(row);
            }
            entries.push((at, entry));
        }
        entries.order_by(compare);
        Ok(entries)
    }

    #[cold]
    fn invalid_list(&self, row: &[u8]) -> Error {
        let message = format!(
            "the list of index entries for row {} of map {:?} is invalid; rebuild all its indexes with `without` and `with`",
            (self.show_row_key)(row),
            self.map
        );
        Error::at_key(ErrorKind::Decode, message, row, None)
    }
}
