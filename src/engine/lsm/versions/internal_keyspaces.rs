//! The names of the keyspaces that applications do not see.
//!
//! | Name | Content |
//! |---|---|
//! | `__aidb_maps` | the catalog of typed maps |
//! | `__aidb_index/<map ID>/<index>` | a secondary index |
//! | `__aidb_index/<map ID>/by row` | the reverse index, which lists the index entries of each row |
//! | `__aidb_index/<map ID>@v<version>` | nothing: the name records a version above 1 in the MANIFEST |
//! | `__aidb_index/<ID>@new` | nothing: it holds an ID while the tables for that keyspace are written |
//! | `__aidb_index/<ID>@old` | only a catalog record, which tells a repair that the keyspace was replaced |
//! | `__aidb_index/@step <hash>` | the result of a step while an upgrade runs, which the next open drops |
//! | `__aidb_index/@sort` | only temporary tables, which a repair ignores |
//!
//! They share one prefix because release 0.4.0 hides that one, and lets a repair discard what has it.

use crate::base::sorted_map::SortedMap;
use crate::lsm::data::manifest::format::TreeEdit;
use std::ops::Bound;

/// It is never given options, so it is never filtered. The same goes for the others.
pub(crate) const CATALOG_KEYSPACE: &str = "__aidb_maps";
/// Starts the name of each keyspace that can be rebuilt from the maps and the catalog.
pub(in crate::lsm) const INDEX_KEYSPACE_PREFIX: &str = "__aidb_index/";
/// No declared index can have this name.
pub(crate) const REVERSE_INDEX: &str = "by row";
/// The ID is far from any that is in use.
pub(in crate::lsm) const SORT_KEYSPACE: (u32, &str) = (1 << 31, "__aidb_index/@sort");
pub(in crate::lsm) const SCRATCH_PREFIX: &str = "__aidb_index/@step ";

pub(crate) fn is_internal_keyspace(name: &str) -> bool {
    name == CATALOG_KEYSPACE || name.starts_with(INDEX_KEYSPACE_PREFIX)
}

pub(crate) fn index_keyspace_name(map_id: u32, index: &str) -> String {
    format!("{INDEX_KEYSPACE_PREFIX}{map_id}/{index}")
}

pub(in crate::lsm) fn version_prefix(map_id: u32) -> String {
    format!("{INDEX_KEYSPACE_PREFIX}{map_id}@v")
}

pub(crate) fn version_keyspace_name(map_id: u32, version: u32) -> String {
    format!("{}{version}", version_prefix(map_id))
}

pub(in crate::lsm) fn is_version_keyspace(name: &str) -> bool {
    name.starts_with(INDEX_KEYSPACE_PREFIX) && name.contains("@v")
}

pub(in crate::lsm) fn staged_name(id: u32) -> String {
    format!("{INDEX_KEYSPACE_PREFIX}{id}@new")
}

/// Returns the edit that creates the placeholder for `id`.
pub(in crate::lsm) fn staged_edit(id: u32) -> TreeEdit {
    TreeEdit { keyspace: id, created: Some(staged_name(id)), ..TreeEdit::default() }
}

pub(crate) fn scratch_name(hash: u64) -> String {
    format!("{SCRATCH_PREFIX}{hash:016x}")
}

pub(crate) fn replaced_name(id: u32) -> String {
    format!("{INDEX_KEYSPACE_PREFIX}{id}@old")
}

/// Returns the name for a keyspace whose real name is unknown or taken.
pub(in crate::lsm) fn generated_name(id: u32) -> String {
    format!("keyspace-{id}")
}

/// Returns what follows `prefix` in each of the `names` that starts with it, and the keyspace's ID.
pub(in crate::lsm) fn with_prefix<'a>(
    names: &'a SortedMap<String, u32>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, u32)> {
    let from_prefix = names.range::<str>((Bound::Included(prefix), Bound::Unbounded));
    from_prefix.map_while(move |(name, id)| Some((name.strip_prefix(prefix)?, *id)))
}

/// Returns the version that `names` record for the map `map_id`.
pub(in crate::lsm) fn recorded_version(names: &SortedMap<String, u32>, map_id: u32) -> Option<u32> {
    with_prefix(names, &version_prefix(map_id)).next()?.0.parse().ok()
}
