//! Maps the model's keys and versions to bytes, generates write batches, and compares scans with the model.

use crate::check::versions::Version;
use aidb::Result;
use aidb::lsm::WriteBatch;
use aidb_redis::command::store::Store;
use aidb_sim::base::chooser::Salted;
use std::ops::Range;

/// Holds the version of the data. It sorts before the model's keys.
const VERSION_KEY: &[u8] = b"head";
/// Is written and deleted in one batch, which makes the log grow but not the data.
const BALLAST_KEY: &[u8] = b"k-ballast";
/// The approximate size of a key and its value in a snapshot chunk.
pub(super) const ENTRY_BYTES: u64 = 20;

/// Returns a key. Each odd one is the immediate successor of the one before, which is where a chunk resumes.
fn key(index: usize) -> Vec<u8> {
    [b'k', (index / 2) as u8, 0][..2 + index % 2].to_vec()
}

/// Returns the value that `version` writes to a key, which is sometimes empty.
fn value(index: usize, version: Version) -> Vec<u8> {
    (version << 8 | index as u32).to_le_bytes().repeat((index + version as usize) % 7)
}

pub(super) fn version_of(store: &dyn Store) -> Result<Version> {
    let decode = |bytes: &[u8]| Version::from_le_bytes(bytes.try_into().expect("a version has four bytes"));
    Ok(store.get(VERSION_KEY)?.map_or(0, |stored| decode(&stored)))
}

/// Returns the entries that sort before the version key, which belong to the databases.
pub(super) fn database_entries(store: &dyn Store) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut entries = Vec::new();
    let mut walk = store.walk(&[0], VERSION_KEY, false)?;
    while let Some(key) = walk.key().map(<[u8]>::to_vec) {
        entries.push((key, walk.value()?.to_vec()));
        walk.next()?;
    }
    Ok(entries)
}

/// Makes random changes to `content`, and returns the batch that makes the same ones to a store.
pub(super) fn change(random: &mut Salted, version: Version, content: &mut [Version], ballast_bytes: u32) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(VERSION_KEY, version.to_le_bytes());
    if ballast_bytes > 0 {
        batch.put(BALLAST_KEY, vec![0; ballast_bytes as usize]);
        batch.delete(BALLAST_KEY);
    }

    let keys = content.len();
    let is_sparse = content.iter().filter(|writer| **writer != 0).count() <= keys / 4;
    for _ in 0..if is_sparse { keys as u64 } else { 1 + random.below(4) } {
        let at = random.below(keys as u64) as usize;
        match random.below(40) {
            0 if !is_sparse => {
                batch.delete_range(key(at)..);
                content[at..].fill(0);
            }
            1..4 if !is_sparse => {
                let end = keys.min(at + 3);
                batch.delete_range(key(at)..key(end));
                content[at..end].fill(0);
            }
            4..14 => {
                batch.delete(key(at));
                content[at] = 0;
            }
            _ => {
                batch.put(key(at), value(at, version));
                content[at] = version;
            }
        }
    }
    batch
}

/// Scans `range` and reads its first key, and describes the first difference from `content`.
pub(super) fn difference(
    store: &dyn Store,
    content: &[Version],
    range: Range<usize>,
    backward: bool,
) -> Result<Option<String>> {
    let first = range.start;
    let expected = (content[first] != 0).then(|| value(first, content[first]));
    if store.get(&key(first))?.as_deref() != expected.as_deref() {
        return Ok(Some(format!("a read of key {first} does not return the value of version {}", content[first])));
    }

    let end = if range.end == content.len() { vec![u8::MAX] } else { key(range.end) };
    let mut walk = store.walk(&key(first), &end, backward)?;
    let is_partial = range.len() < content.len();
    let mut present: Vec<usize> = range.filter(|index| content[*index] != 0).collect();
    if backward {
        present.reverse();
    }
    if is_partial && present.len() > 2 {
        present.drain(..2);
        walk.seek(&key(present[0]))?;
    }

    for index in present {
        if walk.key() != Some(&key(index)) || walk.value()? != value(index, content[index]) {
            return Ok(Some(format!("a scan does not continue with key {index} of version {}", content[index])));
        }
        walk.next()?;
    }
    Ok(walk.key().map(|_| "a scan ends with a deleted key".to_owned()))
}
