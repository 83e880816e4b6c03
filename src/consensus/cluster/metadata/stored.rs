//! Reads and writes the cluster metadata in the [store](Store) of the meta group.

use super::{ClusterMetadata, format};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;

/// Reads the metadata, or `None` if the cluster has none yet.
///
/// # Errors
/// Fails on a storage error, or if the metadata uses an unrecognized format from a newer version.
pub fn read(store: &dyn Store) -> Result<Option<ClusterMetadata>> {
    let mut walk = store.walk(format::KEYS.0, format::KEYS.1, false)?;
    let mut entries = Vec::new();
    while let Some(key) = walk.key() {
        entries.push((key.to_vec(), walk.value()?.to_vec()));
        walk.next()?;
    }

    if entries.is_empty() {
        return Ok(None);
    }
    let metadata = format::decode(entries.iter().map(|(key, value)| (&key[..], &value[..])));
    let unknown = || Error::invalid_argument("the cluster metadata was written by a newer version: upgrade this node");
    metadata.map(Some).ok_or_else(unknown)
}

/// Writes the changes from `before` to `after`, in one batch with `writes`.
///
/// # Errors
/// Fails on a storage error.
pub fn write(
    store: &dyn Store,
    before: Option<&ClusterMetadata>,
    after: &ClusterMetadata,
    mut writes: WriteBatch,
) -> Result<()> {
    put_changes(before, after, &mut writes);
    store.write(&mut writes).map(drop)
}

/// Adds the changes from `before` to `after` to `writes`.
pub(crate) fn put_changes(before: Option<&ClusterMetadata>, after: &ClusterMetadata, writes: &mut WriteBatch) {
    let old_entries = before.map(format::encode).unwrap_or_default();
    let entries = format::encode(after);
    let changed = entries.iter().filter(|(key, value)| old_entries.get(*key) != Some(value));
    for (key, value) in changed {
        writes.put(key, value);
    }
    for key in old_entries.keys().filter(|key| !entries.contains_key(*key)) {
        writes.delete(key);
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::members;
    use super::super::{COPIES, NodeState};
    use super::*;
    use aidb_engine::store::MemoryStore;
    use aidb_env::NodeId;

    #[test]
    fn only_changes_are_written() {
        let store = MemoryStore::new();
        assert_eq!(read(&store).unwrap(), None);
        let first = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        write(&store, None, &first, WriteBatch::new()).unwrap();
        assert_eq!(read(&store).unwrap().as_ref(), Some(&first));
        let mut next = first.clone();
        next.nodes.get_mut(&NodeId(2)).unwrap().standing = NodeState::Draining;
        next.set(COPIES, None);
        write(&store, Some(&first), &next, WriteBatch::new()).unwrap();
        assert_eq!(read(&store).unwrap(), Some(next));
    }
}
