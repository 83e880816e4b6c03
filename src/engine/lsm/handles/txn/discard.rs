//! The steps of a [discard](crate::DB::discard_corrupt_values) that have to be atomic.

use super::Transaction;
use crate::base::key::ValueKind;
use crate::base::{Error, Result};
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::ranges::{Edge, successor};
use crate::lsm::data::ttl;
use crate::lsm::files::corruption::{is_corrupt_blob, is_discardable};
use crate::lsm::versions::tree::Tree;
use std::sync::Arc;

/// One transaction stops taking on keys once it rewrites this many bytes.
const REWRITTEN_BYTES_MAX: usize = 1 << 20;

/// The outcome of [`Transaction::keep_readable`].
pub(in crate::lsm::handles) struct Cleared {
    /// The exclusive end of the range that was handled, or empty if it is unbounded.
    pub(in crate::lsm::handles) end: Vec<u8>,
    /// The keys that could not be read, in order.
    pub(in crate::lsm::handles) lost: Vec<(Vec<u8>, Error)>,
}

impl Transaction {
    /// Deletes `key` if its value is corrupt, and returns whether it did. The commit conflicts if the key is rewritten.
    pub(in crate::lsm::handles) fn delete_if_corrupt(&mut self, tree: &Arc<Tree>, key: &[u8]) -> Result<bool> {
        match self.get_at(tree, key) {
            Err(error) if is_corrupt_blob(&error) => {}
            read => return read.map(|_| false),
        }

        // A failed read is not in the read set yet.
        self.reads.lock().cover(tree, key, Edge::Through(key))?;
        self.write(tree, Operation { keyspace: tree.id, kind: ValueKind::Delete, key, value: &[] })?;
        Ok(true)
    }

    /// Deletes `begin..end`, or a first part of it, and writes its readable values again. `keys` must list every key in
    /// the range that has an entry, in order. The commit conflicts with any write to the range.
    pub(in crate::lsm::handles) fn keep_readable(
        &mut self,
        tree: &Arc<Tree>,
        (begin, end): (&[u8], &[u8]),
        keys: &[Vec<u8>],
    ) -> Result<Cleared> {
        let mut cleared = Cleared { end: end.to_vec(), lost: Vec::new() };
        let mut readable = Vec::new();
        let mut bytes = 0;
        for key in keys {
            // Read twice before giving up on a key, in case a fault in another table was transient.
            match self.get_expiring(tree, key).or_else(|_| self.get_expiring(tree, key)) {
                Ok((None, _)) => {}
                Ok((Some(value), expiry)) => {
                    bytes += key.len() + value.len();
                    readable.push((key, value, expiry));
                }
                Err(error) if is_discardable(&error) => cleared.lost.push((key.clone(), error)),
                Err(error) => return Err(error),
            }
            if bytes >= REWRITTEN_BYTES_MAX {
                cleared.end = successor(key).unwrap_or_default();
                break;
            }
        }

        let keyspace = tree.id;
        self.reads.lock().cover(tree, begin, Edge::of_end(&cleared.end))?;
        self.add(Operation { keyspace, kind: ValueKind::RangeDelete, key: begin, value: &cleared.end })?;
        for (key, value, expiry) in readable {
            let (kind, value) = match expiry {
                Some(expiry) => (ValueKind::PutTtl, ttl::format::with_time(expiry, &value).into()),
                None => (ValueKind::Put, value),
            };
            self.write(tree, Operation { keyspace, kind, key, value: &value })?;
        }
        Ok(cleared)
    }
}
