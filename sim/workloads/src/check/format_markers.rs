//! Checks format markers against the bytes on a simulated disk, without asking the engine.
//!
//! **Invariant:** a directory whose live tables need a later release than 0.1.1 has a marker that locks older releases
//! out. This includes checkpoints, restored backups, repaired databases and recovered cluster nodes. **Tripped by**
//! `checkpoint_drops_format_marker`.
//!
//! Likewise, a directory whose WAL has a segment of version 3 has the marker for compact frames.

use aidb::{KeyRing, Release};
use aidb_engine::base::checksum::crc32;
use aidb_engine::log::format::{FormatVersion, SegmentHeader};
use aidb_engine::lsm::crypt::{FileKey, FileKind};
use aidb_engine::lsm::manifest::format::{VersionEdit, decode_current, decode_file, key_header};
use aidb_sim::host::world;
use aidb_sim::runtime::disk::DiskState;
use std::collections::BTreeSet;
use std::path::Path;

/// The table footer's size, and the offsets of its version and checksum.
const FOOTER_BYTES: usize = 152;
const VERSION_AT: usize = 136;
const CHECKSUM_AT: usize = 140;

/// Reads the current MANIFEST in `dir`. Returns `None` if no release would open the directory.
fn read_manifest(disk: &DiskState, dir: &Path, keys: Option<&KeyRing>) -> Option<Vec<VersionEdit>> {
    if disk.content(&dir.join("INCOMPLETE")).is_some() {
        return None;
    }
    let number = decode_current(&disk.content(&dir.join("CURRENT"))?).ok()?;
    let path = dir.join(format!("MANIFEST-{number:06}"));
    let bytes = disk.content(&path)?;
    let header = key_header(&bytes, number).ok()?;
    let key = header.map(|header| FileKey::open(keys, FileKind::Manifest, number, header, &path)).transpose().ok()?;
    Some(decode_file(&bytes, number, key.as_ref()).ok()?.0)
}

fn marked_release(edits: &[VersionEdit]) -> Release {
    let marker = edits.first().and_then(|edit| edit.mark.as_ref());

    // The marker for compact frames wraps that of the other data.
    let release = marker.and_then(|marker| match marker.feature.strip_prefix("compact-wal") {
        Some(wrapped) => wrapped.strip_prefix(" (and ")?.split(' ').next(),
        None => Some(marker.release.as_str()),
    });
    release.and_then(|release| release.parse().ok()).unwrap_or(Release::V0_1_0)
}

fn marks_compact_wal(edits: &[VersionEdit]) -> bool {
    edits.first().and_then(|edit| edit.mark.as_ref()).is_some_and(|marker| marker.feature.starts_with("compact-wal"))
}

/// Returns true if the last WAL segment in `dir` has a valid header of version 3. Earlier files may have been dropped.
fn has_compact_wal(disk: &DiskState, dir: &Path) -> bool {
    let wal_dir = dir.join("wal");
    let paths = disk.file_paths();
    let last = paths.iter().filter(|path| Path::new(path).starts_with(&wal_dir) && path.ends_with(".log")).max();
    let bytes = last.and_then(|path| disk.content(Path::new(path)));
    bytes.is_some_and(|bytes| SegmentHeader::decode(&bytes).is_ok_and(|header| header.version == FormatVersion::V3))
}

/// Returns the oldest release that can read a table, or `None` if its footer is missing or corrupt.
fn table_release(disk: &DiskState, dir: &Path, number: u64) -> Option<Release> {
    let bytes = disk.content(&dir.join(format!("{number:06}.sst")))?;
    let (body, footer) = bytes.split_last_chunk::<FOOTER_BYTES>()?;
    let checksum = crc32(&[number, body.len() as u64], &[&footer[..CHECKSUM_AT]]);
    footer[CHECKSUM_AT..].starts_with(&checksum.to_le_bytes()).then_some(match footer[VERSION_AT] {
        ..=2 => Release::V0_1_0,
        3 | 4 => Release::V0_2_0,
        _ => Release::V0_3_0,
    })
}

/// Returns the oldest release that the marker in `dir` admits, or `None` if there is no readable database.
pub(crate) fn admitted_release(node: u8, dir: &Path) -> Option<Release> {
    read_manifest(&world().disks[usize::from(node)].borrow(), dir, None).as_deref().map(marked_release)
}

/// Checks every database directory on a node's disk, and reports a violation to the world.
pub(crate) fn check_disk(node: u8, keys: Option<&KeyRing>) {
    let paths = world().disks[usize::from(node)].borrow().file_paths();
    for dir in paths.iter().filter_map(|path| path.strip_suffix("/CURRENT")) {
        check_dir(node, dir.as_ref(), keys);
    }
}

/// Like [`check_disk`], but for one directory.
pub(crate) fn check_dir(node: u8, dir: &Path, keys: Option<&KeyRing>) {
    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    let Some(edits) = read_manifest(&disk, dir, keys) else { return };
    if has_compact_wal(&disk, dir) && !marks_compact_wal(&edits) {
        let message = format!("a directory lacks its format marker; {} has compact WAL frames", dir.display());
        world.violate("old-node-misreads", message);
    }

    let mut tables = BTreeSet::new();
    for tree in edits.iter().flat_map(|edit| &edit.trees) {
        for (_, number) in &tree.removed {
            tables.remove(number);
        }
        tables.extend(tree.added.iter().map(|(_, table)| table.file_no));
    }

    let admitted = marked_release(&edits);
    let needed = tables.into_iter().filter_map(|number| table_release(&disk, dir, number)).max();
    if let Some(needed) = needed.filter(|needed| *needed > admitted) {
        let message = format!(
            "a directory lacks its format marker; {} admits {admitted}, but has a table for {needed}",
            dir.display()
        );
        world.violate("old-node-misreads", message);
    }
}
