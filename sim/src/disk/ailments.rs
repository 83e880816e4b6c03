//! Faults that a test aims at the disk of one node, while that runs: damaged files, syncs that crawl or hang, and troubles that pass.

use super::DiskState;
use super::state::{Node, ROOT, SECTOR_BYTES};
use crate::SimEnv;
use crate::excuses::{Cause, Lasts, Nodes, excuse};
use crate::host::world;
use crate::scheduler::{Process, Reason};
use crate::world::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The damage of a file, at some position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Harm {
    /// A bit flips.
    Flip,
    /// The file ends there.
    Cut,
    /// Reads of that sector fail.
    BadSector,
}

/// A trouble with the tables of a disk, or with all its data. It passes, and leaves all files sound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Spell {
    /// All reads fail.
    ReadsFail,
    /// All reads wait for its end.
    ReadsHang,
    /// One read returns a wrong bit.
    OneReadGarbled,
    /// Each write takes seconds.
    WritesCrawl,
    /// The reads of all files in `/data` fail.
    AllReadsFail,
}

/// The directory of a whole server.
pub(crate) const DATA_DIR: &str = "/data/";
const CRAWLING_WRITE_NS: u64 = 4_000_000_000;

/// The damage of one file.
#[derive(Clone, Debug)]
struct Wound {
    inode: u32,
    /// The bytes whose read shows it.
    bytes: Range<u64>,
    /// The times of the first and of the last such read.
    met_ns: Option<Range<u64>>,
}

/// The ailments of a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ailments {
    harmed: Vec<Wound>,
    /// The present spell, and the time of the world at its end.
    spell: Option<(Spell, u64)>,
    /// The times of the first and of the last read that has failed, apart from wounds.
    failed_reads_ns: Option<Range<u64>>,
    /// Chance has left a sector that cannot be read.
    has_bad_sector: bool,
    /// Each sync takes so long, but ends by that time of the world.
    sync_ns: u64,
    until_ns: u64,
    delayed_syncs: u64,
}

impl Ailments {
    pub(crate) fn has_harmed(&self) -> bool {
        !self.harmed.is_empty()
    }

    pub(crate) fn has_failed_reads(&self) -> bool {
        self.failed_reads_ns.is_some()
    }

    /// Returns whether some file has been damaged for good, on purpose or by chance.
    pub(crate) fn has_lasting_damage(&self) -> bool {
        self.has_harmed() || self.has_bad_sector
    }

    /// Returns the longest time between two reads that have met damage in one file, or have failed.
    pub(crate) fn watched_ns(&self) -> u64 {
        let mut longest_ns = self.failed_reads_ns.as_ref().map_or(0, |met_ns| met_ns.end - met_ns.start);
        for first in &self.harmed {
            for last in self.harmed.iter().filter(|last| last.inode == first.inode) {
                if let Some((first_ns, last_ns)) = first.met_ns.as_ref().zip(last.met_ns.as_ref()) {
                    longest_ns = longest_ns.max(last_ns.end.saturating_sub(first_ns.start));
                }
            }
        }
        longest_ns
    }

    /// Records a read that fails by chance. If it `is_sticky`, its sector stays bad.
    pub(super) fn note_read_error(&mut self, is_sticky: bool, now_ns: u64) {
        self.has_bad_sector |= is_sticky;
        self.failed_reads_ns.get_or_insert(now_ns..now_ns).end = now_ns;
    }

    /// Records the read of a bad sector. One that is no wound has come by chance.
    pub(super) fn note_bad_sector(&mut self, now_ns: u64) {
        if self.has_bad_sector {
            self.note_read_error(true, now_ns);
        }
    }

    /// Records a read, or with an empty range an open, of a file.
    pub(super) fn note_read(&mut self, inode: u32, read: Range<u64>, now_ns: u64) {
        for wound in self.harmed.iter_mut().filter(|wound| wound.inode == inode) {
            if wound.bytes.start <= read.end && read.start < wound.bytes.end {
                wound.met_ns.get_or_insert(now_ns..now_ns).end = now_ns;
            }
        }
    }
}

impl DiskState {
    /// Returns whether the disk still has a file that was damaged on purpose.
    pub(crate) fn has_wounded_file(&self) -> bool {
        let is_wounded = |inode| self.ailments.harmed.iter().any(|wound| wound.inode == inode);
        self.ailments.has_harmed() && self.all_paths().into_iter().any(|(_, inode)| is_wounded(inode))
    }

    /// Returns whether the disk still has damage that was read before `time_ns`.
    pub(crate) fn has_damage_known_at(&self, time_ns: u64) -> bool {
        let is_known = |wound: &Wound| wound.met_ns.as_ref().is_some_and(|met_ns| met_ns.start < time_ns);
        let is_wounded = |inode| self.ailments.harmed.iter().any(|wound| wound.inode == inode && is_known(wound));
        self.all_paths().into_iter().any(|(_, inode)| is_wounded(inode))
    }

    /// Gives a file new content, which only the cache of the system has. Missing directories are created.
    pub(crate) fn put(&mut self, path: &str, bytes: &[u8]) {
        for (end, _) in path.match_indices('/').skip(1) {
            // Ignore the result: the directory may exist.
            let _ = self.make_dir(path[..end].as_ref());
        }
        let inode = self.open(path.as_ref()).or_else(|_| self.create(path.as_ref())).expect("its directory exists");
        self.write(inode, 0, bytes);
    }

    /// Makes all files and directories durable.
    pub(crate) fn sync_all(&mut self) {
        for inode in [ROOT].into_iter().chain(self.all_paths().into_iter().map(|(_, inode)| inode)) {
            self.sync(inode, self.seq);
        }
    }

    /// Ends the damage of a file, and gives it its `sound` content durably.
    pub(crate) fn mend(&mut self, path: &str, sound: &[u8]) {
        let Ok(inode) = self.open(path.as_ref()) else { return };
        self.file_mut(inode).bad.clear();
        self.ailments.harmed.retain(|wound| wound.inode != inode);
        self.write(inode, 0, sound);
        self.sync(inode, self.seq);
    }

    /// Lists the paths of all files.
    pub(crate) fn file_paths(&self) -> Vec<String> {
        let is_file = |(_, inode): &(String, u32)| matches!(self.nodes[*inode as usize], Node::File(_));
        self.all_paths().into_iter().filter(is_file).map(|(path, _)| path).collect()
    }

    /// Returns the bytes of the files whose path `is_it`, and of those that are deleted but still open.
    pub(crate) fn bytes_of(&self, is_it: impl Fn(&str) -> bool) -> u64 {
        let mut others = BTreeMap::new();
        for (path, inode) in self.all_paths() {
            if let Node::File(file) = &self.nodes[inode as usize]
                && !is_it(&path)
            {
                others.insert(inode, file.seen.len() as u64);
            }
        }
        self.used_bytes().saturating_sub(others.values().sum())
    }
}

impl World {
    /// Returns the spell that strikes a file now, and the nanoseconds until its end.
    fn spell(&self, process: Process, inode: u32) -> Option<(Spell, u64)> {
        let disk = self.disk(process).borrow();
        let (spell, until_ns) = disk.ailments.spell?;
        let left_ns = until_ns.checked_sub(self.core.borrow().now_ns).filter(|ns| *ns > 0)?;
        let path = disk.path_of(inode);
        let is_struck = if spell == Spell::AllReadsFail { path.starts_with(DATA_DIR) } else { path.ends_with(".sst") };
        is_struck.then_some((spell, left_ns))
    }

    /// Holds up a read or a write of the calling fiber, if the present spell is `slowing`.
    pub(super) fn delay_by(&self, slowing: Spell, process: Process, inode: u32) {
        if let Some((spell, left_ns)) = self.spell(process, inode)
            && spell == slowing
            && let Some(me) = self.running()
        {
            self.disk(process).borrow_mut().ailments.delayed_syncs += 1;
            let ns = if spell == Spell::WritesCrawl { left_ns.min(CRAWLING_WRITE_NS) } else { left_ns };
            excuse(Cause::Stall, Nodes::One(process.node), Lasts::For(ns));
            self.block_for(me, ns, Reason::Disk);
        }
    }

    /// Lets the present spell strike the `bytes` of a read. Returns whether the read fails.
    pub(super) fn spoil_read(&self, process: Process, inode: u32, bytes: &mut [u8]) -> bool {
        let Some((spell, _)) = self.spell(process, inode) else { return false };
        let ailments = &mut self.disk(process).borrow_mut().ailments;
        if spell == Spell::OneReadGarbled && !bytes.is_empty() {
            bytes[bytes.len() / 2] ^= 1;
            ailments.spell = None;
        }

        let fails = matches!(spell, Spell::ReadsFail | Spell::AllReadsFail);
        if fails {
            ailments.note_read_error(false, self.core.borrow().now_ns);
        }
        fails
    }

    pub(super) fn delay_sync(&self, process: Process, me: Option<u32>) {
        let Ailments { sync_ns, until_ns, .. } = self.disk(process).borrow().ailments;
        let ns = sync_ns.min(until_ns.saturating_sub(self.core.borrow().now_ns));
        if ns > 0
            && let Some(me) = me
        {
            self.disk(process).borrow_mut().ailments.delayed_syncs += 1;
            excuse(Cause::Stall, Nodes::One(process.node), Lasts::For(ns));
            self.block_for(me, ns, Reason::Disk);
        }
    }
}

#[doc(hidden)]
impl SimEnv {
    /// Damages the largest durable file of a node whose path has `part`, in which `*` stands for any text. The position is at so many
    /// thousandths of its length. Returns whether there is such a file.
    pub fn harm(&self, node: u8, part: &str, harm: Harm, thousandths: u16) -> bool {
        let world = world();
        let disk = world.disks[usize::from(node)].borrow();
        let is_chosen = |(path, inode): &(String, u32)| {
            part.split('*').all(|piece| path.contains(piece))
                && !path.contains("/damaged/")
                && disk.durable_bytes(*inode) > 0
        };
        let files = disk.all_paths().into_iter().filter(is_chosen);
        let Some((path, inode)) = files.max_by_key(|(_, inode)| disk.durable_bytes(*inode)) else { return false };
        let offset = disk.durable_bytes(inode) * u64::from(thousandths % 1000) / 1000;
        drop(disk);
        self.harm_at(node, (&path, inode), offset, harm);
        true
    }

    /// Flips a bit in the durable table of a node that has `text` most often, at so many thousandths of its occurrences. So the damage is
    /// in known keys, however the tables of the nodes differ. Returns whether there is such a table.
    pub fn harm_text(&self, node: u8, text: &[u8], thousandths: u16) -> bool {
        let world = world();
        let disk = world.disks[usize::from(node)].borrow();
        let places = |inode| -> Vec<u64> {
            let windows = (0..).zip(disk.file(inode).durable.windows(text.len()));
            windows.filter(|(_, bytes)| *bytes == text).map(|(offset, _)| offset).collect()
        };
        let tables = disk.all_paths().into_iter().filter(|(path, _)| path.ends_with(".sst"));
        let found = tables.map(|(path, inode)| (path, inode, places(inode))).max_by_key(|(.., places)| places.len());
        drop(disk);

        let Some((path, inode, places)) = found else { return false };
        let Some(offset) = places.get(places.len() * usize::from(thousandths) / 1000) else { return false };
        self.harm_at(node, (&path, inode), *offset, Harm::Flip);
        true
    }

    fn harm_at(&self, node: u8, (path, inode): (&str, u32), offset: u64, harm: Harm) {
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
        disk.ailments.harmed.push(Wound { inode, bytes, met_ns: None });
        drop(disk);
        excuse(Cause::Damage, Nodes::One(node), Lasts::UntilRestart);
        self.tell(|| format!("node {node}: {path} is damaged at offset {offset}: {harm:?}"));
    }

    /// Puts the tables of a node under a spell, until `time` is over.
    pub fn cast(&self, node: u8, spell: Spell, time: Duration) {
        self.tell(|| format!("node {node}: {spell:?}, for {time:?}"));
        let world = world();
        let until_ns = world.core.borrow().now_ns + time.as_nanos() as u64;
        world.disks[usize::from(node)].borrow_mut().ailments.spell = Some((spell, until_ns));
    }

    /// Lists the damaged files that a node still has.
    pub fn harmed_files(&self, node: u8) -> Vec<String> {
        let world = world();
        let disk = world.disks[usize::from(node)].borrow();
        disk.all_paths()
            .into_iter()
            .filter(|(_, inode)| disk.ailments.harmed.iter().any(|wound| wound.inode == *inode))
            .map(|(path, _)| path)
            .collect()
    }

    pub(crate) fn delayed_syncs(&self, node: u8) -> u64 {
        world().disks[usize::from(node)].borrow().ailments.delayed_syncs
    }

    /// Lets each sync of a node's files take `each`, until `time` is over.
    pub fn delay_syncs(&self, node: u8, each: Duration, time: Duration) {
        self.tell(|| format!("node {node}: each sync takes {each:?}, for {time:?}"));
        let world = world();
        let ailments = &mut world.disks[usize::from(node)].borrow_mut().ailments;
        ailments.sync_ns = each.as_nanos() as u64;
        ailments.until_ns = world.core.borrow().now_ns + time.as_nanos() as u64;
    }
}
