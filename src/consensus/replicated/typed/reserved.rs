//! Keeps the untyped API away from the keys of typed maps.
//!
//! The prefix is reserved only once the cluster has a map, and the first map is refused if untyped keys use it. Until
//! then, every key works as in earlier releases. Only a call that touches the prefix has to look for the marker.
//!
//! **Invariant:** an untyped call neither reads nor changes a map. **Tripped by** `replicated_range_deletes_maps`.

use super::format::{MAP_KEYS, MARKER};
use crate::replicated::format::without_prefix;
use aidb_engine::base::key::ValueKind;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;

/// Returns whether a user key has the prefix of typed maps.
#[inline]
pub(crate) fn is_map_key(key: &[u8]) -> bool {
    key.starts_with(without_prefix(MAP_KEYS.0))
}

/// Returns whether a batch has a key or a bound with that prefix.
pub(crate) fn has_map_key(batch: &WriteBatch) -> bool {
    batch.iter().any(|write| is_map_key(write.key) || write.kind == ValueKind::RangeDelete && is_map_key(write.value))
}

pub(crate) fn has_maps(store: &dyn Store) -> Result<bool> {
    Ok(store.get(MAP_KEYS.0)?.as_deref() == Some(MARKER))
}

/// Fails if an untyped call `uses_prefix` in a cluster that `has_maps`.
#[inline]
pub(crate) fn check_untyped(uses_prefix: bool, has_maps: impl FnOnce() -> Result<bool>) -> Result<()> {
    if uses_prefix && has_maps()? {
        return Err(Error::invalid_argument(format_args!(
            "the keys that start with \"{}\" belong to this cluster's typed maps: use another key",
            without_prefix(MAP_KEYS.0).escape_ascii()
        )));
    }
    Ok(())
}

/// Returns the parts of a range of store keys that an untyped delete covers. The second one is usually empty.
pub(crate) fn around_maps<'k>(
    (low, high): (&'k [u8], &'k [u8]),
    has_maps: impl FnOnce() -> Result<bool>,
) -> Result<[(&'k [u8], &'k [u8]); 2]> {
    let spans_maps = low < MAP_KEYS.0 && MAP_KEYS.1 <= high;
    Ok(if spans_maps && has_maps()? { [(low, MAP_KEYS.0), (MAP_KEYS.1, high)] } else { [(low, high), (high, high)] })
}
