//! Corrupts a random file in a node's directory, which covers new file types automatically.
//!
//! **Invariant:** corruption never loses a write that was promised to be durable. A cluster node repairs itself. Any
//! other server runs without the file, resyncs from its master, or refuses to start. In the last case the operator
//! restores the intact file, after which all data must be present.

use super::client::Client;
use super::shared::{Shared, world};
use aidb_sim::runtime::disk::Harm;
use aidb_sim::runtime::disk::{DATA_DIR, FileContent};
use std::collections::BTreeMap;

/// Files that are never corrupted, and why.
const EXCLUDED_FILES: [(&str, &str); 2] = [
    ("/data/backup-last", "it has no checksum, and corrupting it blocks backups until an operator deletes it"),
    ("/data/backup-origin", "it has no checksum, and corrupting it blocks backups until an operator deletes it"),
];
/// The length of an RDB file's trailing checksum, which is all zeros under `rdbchecksum no`.
const RDB_CHECKSUM_BYTES: usize = 8;

/// A standalone server's file, before and after corruption.
pub(super) struct DamagedFile {
    path: String,
    intact: Vec<u8>,
    corrupted: Vec<u8>,
}

/// Where a node can recover lost data from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RepairSource {
    Peers,
    Master,
    None,
}

/// Returns a file's type. Numbered files with the same directory and extension share a type.
fn file_type(path: &str) -> String {
    let (dir, name) = path.rsplit_once('/').expect("a path has a directory");
    match name.rsplit_once('.') {
        Some((_, extension)) => format!("{dir}/*.{extension}"),
        None => path.replace(|letter: char| letter.is_ascii_digit(), ""),
    }
}

/// Returns the closest corruption that the file's format can detect, or `None` if no guarantee covers the file.
fn detectable_corruption(
    file: &FileContent,
    source: RepairSource,
    harm: Harm,
    thousandths: u16,
) -> Option<(Harm, u16)> {
    let path = file.path.as_str();
    if EXCLUDED_FILES.iter().any(|(excluded, _)| *excluded == path) || path.contains("/damaged/") {
        return None;
    }
    if path.ends_with(".sst") || path.ends_with(".val") {
        // Without a repair source, this would destroy the only copy of some keys.
        return (source != RepairSource::None).then_some((harm, thousandths));
    }

    let is_rdb = path.ends_with(".rdb");
    let is_checked_log = path.ends_with(".incr.aof") && file.durable.starts_with(b"#CRC:start");
    if is_checked_log && harm == Harm::Flip {
        return Some((harm, thousandths));
    }
    let lacks_checksum = path.contains(".aof") && !is_rdb || is_rdb && file.durable.ends_with(&[0; RDB_CHECKSUM_BYTES]);
    if lacks_checksum {
        return Some((Harm::BadSector, thousandths));
    }

    // A corrupted log tail looks like a crash. Without another copy, so does truncation at any offset.
    let is_log = path.contains("/wal/") || path.contains("/raft/") || path.contains("/MANIFEST");
    match (is_log, source, harm) {
        (false, ..) => Some((harm, thousandths)),
        (true, RepairSource::Master | RepairSource::None, Harm::Cut) => Some((Harm::Flip, 0)),
        (true, ..) => Some((harm, 0)),
    }
}

/// Restores the intact file after a server exits with an error, unless the corruption has been overwritten since.
pub(super) fn restore_intact_file(shared: &Shared, node: u8) {
    let Some(DamagedFile { path, intact, corrupted }) = shared.node(node, |node_state| node_state.damaged_file.take())
    else {
        return;
    };
    let world = world();
    let mut disk = world.disks[usize::from(node)].borrow_mut();
    let Some(current) = disk.content(path.as_ref()) else { return };
    if current == corrupted {
        disk.mend(&path, &intact);
    } else if corrupted == intact {
        // The bytes were unreadable but not modified. Keep the current contents, because a power loss may have
        // truncated the file since.
        disk.mend(&path, &current);
    } else if let Some(last) = intact.iter().zip(&corrupted).rposition(|(old, new)| old != new) {
        // A power loss may have dropped the unsynced tail. Compare whole sectors, so that a new file cannot match.
        let end = (last + 1).next_multiple_of(512).min(corrupted.len()).min(intact.len());
        if let Some(tail) = current.strip_prefix(&corrupted[..end]) {
            disk.mend(&path, &[&intact[..end], tail].concat());
        }
    }
}

impl Client {
    /// Corrupts the file selected by `number` and kills the node. All file types are equally likely.
    pub(super) fn corrupt_file(&mut self, node: u8, number: u32, harm: Harm, thousandths: u16) {
        let source = if self.shared.topology().is_cluster() {
            RepairSource::Peers
        } else if self.shared.node(node, |node_state| node_state.master.is_some()) {
            RepairSource::Master
        } else {
            RepairSource::None
        };
        if self.shared.node(node, |node_state| node_state.damaged_file.is_some()) {
            // The operator keeps only one intact file to restore.
            return;
        }

        let mut files_by_type: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for file in world().disks[usize::from(node)].borrow().files() {
            if file.path.starts_with(DATA_DIR)
                && !file.durable.is_empty()
                && let Some(corruption) = detectable_corruption(&file, source, harm, thousandths)
            {
                files_by_type.entry(file_type(&file.path)).or_default().push((file, corruption));
            }
        }
        let number = number as usize;
        let Some(files) = files_by_type.values().nth(number % files_by_type.len().max(1)) else { return };
        let (file, (harm, thousandths)) = &files[number / files_by_type.len() % files.len()];

        aidb_sim::runtime::disk::harm(node, &file.path, *harm, *thousandths);
        if source != RepairSource::Peers {
            let corrupted = world().disks[usize::from(node)].borrow().content(file.path.as_ref()).unwrap_or_default();
            let damaged_file = DamagedFile { path: file.path.clone(), intact: file.bytes.clone(), corrupted };
            self.shared.node(node, |node_state| node_state.damaged_file = Some(damaged_file));
        }
        if source == RepairSource::Master {
            // The node may quarantine its files and start empty.
            self.shared.with(|state| state.model.exempt_disk(node));
        }
        self.kill(Some(node), false);
    }
}
