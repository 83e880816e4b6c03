//! Targeted faults on a running node's disk: file corruption, slow or hung syncs, and transient I/O failures.

use super::DiskState;
use super::state::{Node, ROOT, SECTOR_BYTES};
use crate::host::world;
use crate::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::world::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// A way to corrupt a file at a given offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Harm {
    /// A bit flips.
    Flip,
    /// The file is truncated.
    Cut,
    /// Reads fail for the sector that contains the offset.
    BadSector,
}

/// A transient fault that affects a disk's tables or all of its data, and leaves every file intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Spell {
    /// All reads fail.
    ReadsFail,
    /// All reads block until the fault ends.
    ReadsHang,
    /// A single read returns data with a flipped bit.
    OneReadGarbled,
    /// Each write takes seconds.
    WritesCrawl,
    /// Reads fail for every file in `/data`, not only for tables.
    AllReadsFail,
}

/// The server's data directory.
pub const DATA_DIR: &str = "/data/";
const SLOW_WRITE_NS: u64 = 4_000_000_000;

/// Corruption injected into one file.
#[derive(Clone, Debug)]
struct Corruption {
    inode: u32,
    /// The byte range in which a read exposes the corruption.
    bytes: Range<u64>,
    /// When the corrupt range was first and last read.
    read_ns: Option<Range<u64>>,
}

/// The targeted faults on one disk.
#[derive(Clone, Debug, Default)]
pub struct TargetedFaults {
    corruptions: Vec<Corruption>,
    /// The active transient fault, and the simulated time at which it ends.
    transient: Option<(Spell, u64)>,
    /// Times of the first and last failed reads, excluding those caused by targeted corruption.
    failed_reads_ns: Option<Range<u64>>,
    /// Whether a random fault has left an unreadable sector.
    has_bad_sector: bool,
    /// Extra latency for each sync. No sync is delayed past `until_ns`.
    sync_ns: u64,
    until_ns: u64,
    delayed_syncs: u64,
}

impl TargetedFaults {
    pub(crate) fn has_injected_corruption(&self) -> bool {
        !self.corruptions.is_empty()
    }

    pub fn has_failed_reads(&self) -> bool {
        self.failed_reads_ns.is_some()
    }

    /// Returns whether a targeted or random fault has permanently corrupted any file.
    pub fn has_lasting_damage(&self) -> bool {
        self.has_injected_corruption() || self.has_bad_sector
    }

    /// Returns the longest interval between two reads that failed or hit corruption in the same file.
    pub fn watched_ns(&self) -> u64 {
        let mut longest_ns = self.failed_reads_ns.as_ref().map_or(0, |read_ns| read_ns.end - read_ns.start);
        for first in &self.corruptions {
            for last in self.corruptions.iter().filter(|last| last.inode == first.inode) {
                if let Some((first_ns, last_ns)) = first.read_ns.as_ref().zip(last.read_ns.as_ref()) {
                    longest_ns = longest_ns.max(last_ns.end.saturating_sub(first_ns.start));
                }
            }
        }
        longest_ns
    }

    /// Records a read error that was not caused by targeted corruption. If `is_sticky`, the sector stays unreadable.
    pub(super) fn note_read_error(&mut self, is_sticky: bool, now_ns: u64) {
        self.has_bad_sector |= is_sticky;
        self.failed_reads_ns.get_or_insert(now_ns..now_ns).end = now_ns;
    }

    /// Records a read of a bad sector. Unless the sector was targeted, it counts as a random fault.
    pub(super) fn note_bad_sector(&mut self, now_ns: u64) {
        if self.has_bad_sector {
            self.note_read_error(true, now_ns);
        }
    }

    /// Records a read from a file. An empty range means that the file was opened.
    pub(super) fn note_read(&mut self, inode: u32, read: Range<u64>, now_ns: u64) {
        for corruption in self.corruptions.iter_mut().filter(|corruption| corruption.inode == inode) {
            if corruption.bytes.start <= read.end && read.start < corruption.bytes.end {
                corruption.read_ns.get_or_insert(now_ns..now_ns).end = now_ns;
            }
        }
    }
}

impl DiskState {
    /// Returns whether a deliberately corrupted file still exists.
    pub(crate) fn has_corrupted_file(&self) -> bool {
        let is_corrupted = |inode| self.targeted_faults.corruptions.iter().any(|corruption| corruption.inode == inode);
        self.targeted_faults.has_injected_corruption()
            && self.all_paths().into_iter().any(|(_, inode)| is_corrupted(inode))
    }

    /// Returns whether corruption that was read before `time_ns` is still on disk.
    pub fn has_damage_known_at(&self, time_ns: u64) -> bool {
        let is_known =
            |corruption: &Corruption| corruption.read_ns.as_ref().is_some_and(|read_ns| read_ns.start < time_ns);
        let is_corrupted = |inode| {
            self.targeted_faults.corruptions.iter().any(|corruption| corruption.inode == inode && is_known(corruption))
        };
        self.all_paths().into_iter().any(|(_, inode)| is_corrupted(inode))
    }

    /// Replaces a file's contents in the page cache only, creating any missing directories.
    pub fn put(&mut self, path: &str, bytes: &[u8]) {
        for (end, _) in path.match_indices('/').skip(1) {
            // Ignore the result: the directory may exist.
            let _ = self.make_dir(path[..end].as_ref());
        }
        let inode = self.open(path.as_ref()).or_else(|_| self.create(path.as_ref())).expect("its directory exists");
        self.write(inode, 0, bytes);
    }

    /// Makes all files and directories durable.
    pub fn sync_all(&mut self) {
        for inode in [ROOT].into_iter().chain(self.all_paths().into_iter().map(|(_, inode)| inode)) {
            self.sync(inode, self.seq);
        }
    }

    /// Repairs a corrupted file by durably restoring its `original` contents.
    pub fn mend(&mut self, path: &str, original: &[u8]) {
        let Ok(inode) = self.open(path.as_ref()) else { return };
        self.file_mut(inode).bad.clear();
        self.targeted_faults.corruptions.retain(|corruption| corruption.inode != inode);
        self.write(inode, 0, original);
        self.sync(inode, self.seq);
    }

    /// Lists the paths of all files.
    pub fn file_paths(&self) -> Vec<String> {
        let is_file = |(_, inode): &(String, u32)| matches!(self.nodes[*inode as usize], Node::File(_));
        self.all_paths().into_iter().filter(is_file).map(|(path, _)| path).collect()
    }

    /// Returns the total size of files whose paths match `is_match`, plus files that are deleted but still open.
    pub fn bytes_of(&self, is_match: impl Fn(&str) -> bool) -> u64 {
        let mut others = BTreeMap::new();
        for (path, inode) in self.all_paths() {
            if let Node::File(file) = &self.nodes[inode as usize]
                && !is_match(&path)
            {
                others.insert(inode, file.cached.len() as u64);
            }
        }
        self.used_bytes().saturating_sub(others.values().sum())
    }
}

impl World {
    /// Returns the transient fault affecting a file, and its remaining duration in nanoseconds.
    fn active_fault(&self, process: Process, inode: u32) -> Option<(Spell, u64)> {
        let disk = self.disk(process).borrow();
        let (fault, until_ns) = disk.targeted_faults.transient?;
        let remaining_ns = until_ns.checked_sub(self.core.borrow().now_ns).filter(|ns| *ns > 0)?;
        let path = disk.path_of(inode);
        let is_affected =
            if fault == Spell::AllReadsFail { path.starts_with(DATA_DIR) } else { path.ends_with(".sst") };
        is_affected.then_some((fault, remaining_ns))
    }

    /// Delays the calling fiber's read or write if the active fault is `kind`.
    pub(super) fn delay_by(&self, kind: Spell, process: Process, inode: u32) {
        if let Some((fault, remaining_ns)) = self.active_fault(process, inode)
            && fault == kind
            && let Some(me) = self.running()
        {
            self.disk(process).borrow_mut().targeted_faults.delayed_syncs += 1;
            let ns = if fault == Spell::WritesCrawl { remaining_ns.min(SLOW_WRITE_NS) } else { remaining_ns };
            add_exemption(Cause::Stall, Nodes::One(process.node), Lasts::For(ns));
            self.block_for(me, ns, Reason::Disk);
        }
    }

    /// Applies the active fault to the `bytes` being read. Returns whether the read fails.
    pub(super) fn inject_read_fault(&self, process: Process, inode: u32, bytes: &mut [u8]) -> bool {
        let Some((fault, _)) = self.active_fault(process, inode) else { return false };
        let targeted_faults = &mut self.disk(process).borrow_mut().targeted_faults;
        if fault == Spell::OneReadGarbled && !bytes.is_empty() {
            bytes[bytes.len() / 2] ^= 1;
            targeted_faults.transient = None;
        }

        let fails = matches!(fault, Spell::ReadsFail | Spell::AllReadsFail);
        if fails {
            targeted_faults.note_read_error(false, self.core.borrow().now_ns);
        }
        fails
    }

    pub(super) fn delay_sync(&self, process: Process, me: Option<u32>) {
        let TargetedFaults { sync_ns, until_ns, .. } = self.disk(process).borrow().targeted_faults;
        let ns = sync_ns.min(until_ns.saturating_sub(self.core.borrow().now_ns));
        if ns > 0
            && let Some(me) = me
        {
            self.disk(process).borrow_mut().targeted_faults.delayed_syncs += 1;
            add_exemption(Cause::Stall, Nodes::One(process.node), Lasts::For(ns));
            self.block_for(me, ns, Reason::Disk);
        }
    }
}

#[doc(hidden)]
/// Corrupts a node's largest durable file whose path contains `pattern`, where `*` is a wildcard. The offset is
/// given in thousandths of the file length. Returns whether a file matched.
pub fn harm(node: u8, pattern: &str, harm: Harm, thousandths: u16) -> bool {
    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    let is_chosen = |(path, inode): &(String, u32)| {
        pattern.split('*').all(|fragment| path.contains(fragment))
            && !path.contains("/damaged/")
            && disk.durable_bytes(*inode) > 0
    };
    let files = disk.all_paths().into_iter().filter(is_chosen);
    let Some((path, inode)) = files.max_by_key(|(_, inode)| disk.durable_bytes(*inode)) else { return false };
    let offset = disk.durable_bytes(inode) * u64::from(thousandths % 1000) / 1000;
    drop(disk);
    corrupt_at(node, (&path, inode), offset, harm);
    true
}

/// Flips a bit in the node's durable table with the most occurrences of `text`; `thousandths` selects the
/// occurrence. This corrupts known keys regardless of each node's table layout. Returns whether a table matched.
pub fn harm_text(node: u8, text: &[u8], thousandths: u16) -> bool {
    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    let offsets = |inode| -> Vec<u64> {
        let windows = (0..).zip(disk.file(inode).durable.windows(text.len()));
        windows.filter(|(_, bytes)| *bytes == text).map(|(offset, _)| offset).collect()
    };
    let tables = disk.all_paths().into_iter().filter(|(path, _)| path.ends_with(".sst"));
    let found = tables.map(|(path, inode)| (path, inode, offsets(inode))).max_by_key(|(.., offsets)| offsets.len());
    drop(disk);

    let Some((path, inode, offsets)) = found else { return false };
    let Some(offset) = offsets.get(offsets.len() * usize::from(thousandths) / 1000) else { return false };
    corrupt_at(node, (&path, inode), *offset, Harm::Flip);
    true
}

fn corrupt_at(node: u8, (path, inode): (&str, u32), offset: u64, harm: Harm) {
    let world = world();
    let mut disk = world.disks[usize::from(node)].borrow_mut();
    match harm {
        Harm::Flip => {
            let byte = disk.file(inode).durable[offset as usize] ^ 1;
            disk.overlay((path, inode), offset, &[byte], "bit rot");
        }
        Harm::Cut => {
            disk.truncate(inode, offset);
            let until = disk.begin_sync(inode);
            disk.sync(inode, until);
        }
        Harm::BadSector => disk.mark_bad(inode, offset, 1),
    }

    let bytes = match harm {
        Harm::Flip => offset..offset + 1,
        Harm::Cut => 0..u64::MAX,
        Harm::BadSector => offset - offset % SECTOR_BYTES..(offset + 1).next_multiple_of(SECTOR_BYTES),
    };
    disk.targeted_faults.corruptions.push(Corruption { inode, bytes, read_ns: None });
    drop(disk);
    add_exemption(Cause::Damage, Nodes::One(node), Lasts::UntilRestart);
    crate::runtime::env::tell(|| format!("node {node}: {path} is corrupted at offset {offset}: {harm:?}"));
}

/// Injects a transient fault into a node's tables for `duration`.
pub fn cast(node: u8, fault: Spell, duration: Duration) {
    crate::runtime::env::tell(|| format!("node {node}: {fault:?}, for {duration:?}"));
    let world = world();
    let until_ns = world.core.borrow().now_ns + duration.as_nanos() as u64;
    world.disks[usize::from(node)].borrow_mut().targeted_faults.transient = Some((fault, until_ns));
}

/// Lists the corrupted files that remain on a node.
pub fn harmed_files(node: u8) -> Vec<String> {
    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    disk.all_paths()
        .into_iter()
        .filter(|(_, inode)| disk.targeted_faults.corruptions.iter().any(|corruption| corruption.inode == *inode))
        .map(|(path, _)| path)
        .collect()
}

pub fn delayed_syncs(node: u8) -> u64 {
    world().disks[usize::from(node)].borrow().targeted_faults.delayed_syncs
}

/// Delays every file sync on a node by `latency`, until `duration` has elapsed.
pub fn delay_syncs(node: u8, latency: Duration, duration: Duration) {
    crate::runtime::env::tell(|| format!("node {node}: each sync takes {latency:?}, for {duration:?}"));
    let world = world();
    let targeted_faults = &mut world.disks[usize::from(node)].borrow_mut().targeted_faults;
    targeted_faults.sync_ns = latency.as_nanos() as u64;
    targeted_faults.until_ns = world.core.borrow().now_ns + duration.as_nanos() as u64;
}
