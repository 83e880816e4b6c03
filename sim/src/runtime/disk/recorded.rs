//! [`RecordedDisk`]: applies the steps of a real program to a simulated disk, and shows what a power loss leaves.
//!
//! A simulated run describes a power loss by a salt. Here it is a list of [`LostChange`]s, which can be shrunk and
//! explained. Every sublist is valid too, because the losses that a file system's ordering implies are added when a
//! file or directory is read.
//!
//! **Invariant:** whatever a real file system leaves after a power loss is the result of some list. **Checked by**
//! `real_file_systems_stay_within_the_model`.

use super::change::{Change, DirChange, Pending, put, set_len};
use super::state::{DirNode, DiskState, FileNode, Node};
use crate::base::chooser::Salted;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Range;

/// The number of a file or directory, in the order of their appearance.
pub(crate) type Inode = u32;

pub(crate) const ROOT: Inode = super::state::ROOT;
pub(crate) const SECTOR_BYTES: u64 = super::state::SECTOR_BYTES;
pub(crate) const ALL_BYTES: Range<u64> = 0..u64::MAX;

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) dir: Inode,
    pub(crate) name: OsString,
}

/// One change or completed sync.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum DiskStep {
    Link {
        entry: Entry,
        inode: Inode,
    },
    Unlink {
        entry: Entry,
        inode: Inode,
    },
    Rename {
        from: Entry,
        to: Entry,
        inode: Inode,
    },
    /// `data` is a range of the recording's bytes.
    Write {
        inode: Inode,
        offset: u64,
        data: Range<usize>,
    },
    Truncate {
        inode: Inode,
        bytes: u64,
    },
    /// It `covers` this many steps, which had completed when it began.
    Sync {
        scope: SyncScope,
        covers: usize,
    },
    /// A call of `sync_file_range`, which flushes neither the file's metadata nor the device's cache.
    Writeback {
        inode: Inode,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SyncScope {
    /// `is_data_only` is true for `fdatasync`.
    Inode {
        inode: Inode,
        bytes: Range<u64>,
        is_data_only: bool,
    },
    Everything,
}

/// A change that a power loss can undo.
#[derive(Clone, Debug)]
pub(crate) struct UnsyncedChange {
    pub(crate) seq: u64,
    /// The bytes of a write. It is empty for other changes.
    pub(crate) bytes: Range<u64>,
    /// The length of the file before a write.
    pub(crate) old_len: u64,
}

/// A change, or a part of a write, that did not reach the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LostChange {
    pub(crate) seq: u64,
    pub(crate) bytes: Range<u64>,
    pub(crate) leaves: Residue,
}

/// What takes the place of appended bytes that are lost. Overwritten bytes keep their old value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Residue {
    /// The file is shorter.
    Nothing,
    Zeros,
    Garbage,
}

impl LostChange {
    pub(crate) fn whole(seq: u64) -> LostChange {
        LostChange { seq, bytes: ALL_BYTES, leaves: Residue::Nothing }
    }

    /// Returns the index of its step. Each step has two sequence numbers, because a rename can change two directories.
    pub(crate) fn step(&self) -> usize {
        ((self.seq - 1) / 2) as usize
    }

    /// Returns true if the new name of a file that moved to another directory survived, and so did the old one.
    pub(crate) fn is_removal_of_old_name(&self) -> bool {
        self.seq.is_multiple_of(2)
    }
}

pub(crate) struct RecordedDisk {
    disk: DiskState,
    /// True for ext4, which commits all directory changes in order, and lets a file grow only in order.
    is_journaled: bool,
    steps: usize,
    /// The directory changes that concern each inode, as the directory or as the target.
    name_changes: Vec<Vec<u64>>,
    /// The old names of files that have left a synced directory, by the sequence number of their unsynced new names. If
    /// the new name is lost, the old one comes back.
    moved_away: BTreeMap<u64, (Entry, Inode)>,
}

impl RecordedDisk {
    pub(crate) fn new(is_journaled: bool) -> RecordedDisk {
        let disk = DiskState::new(is_journaled);
        RecordedDisk { disk, is_journaled, steps: 0, name_changes: vec![Vec::new()], moved_away: BTreeMap::new() }
    }

    /// Adds an empty file or directory without a name.
    pub(crate) fn add_inode(&mut self, is_dir: bool) {
        self.disk.nodes.push(if is_dir { Node::Dir(DirNode::default()) } else { Node::File(FileNode::default()) });
        self.name_changes.push(Vec::new());
    }

    pub(crate) fn steps(&self) -> usize {
        self.steps
    }

    /// Applies the next step. `recorded` holds the bytes of all writes.
    pub(crate) fn apply(&mut self, step: &DiskStep, recorded: &[u8]) {
        self.disk.seq = 2 * self.steps as u64;
        self.steps += 1;
        match step.clone() {
            DiskStep::Link { entry, inode } => {
                self.change_dir(entry.dir, DirChange::Add { name: entry.name, inode }, inode);
            }
            DiskStep::Unlink { entry, inode } => {
                self.change_dir(entry.dir, DirChange::Remove { name: entry.name, inode }, inode);
            }
            DiskStep::Rename { from, to, inode } if from.dir == to.dir => {
                self.change_dir(to.dir, DirChange::Rename { from: from.name, to: to.name, inode }, inode);
            }
            DiskStep::Rename { from, to, inode } => {
                let added = self.change_dir(to.dir, DirChange::Add { name: to.name, inode }, inode);
                self.change_dir(from.dir, DirChange::RemoveMoved { name: from.name, inode, added }, inode);
            }
            DiskStep::Write { inode, offset, data } => {
                self.change_file(inode, Change::Write { offset, bytes: recorded[data].to_vec() });
            }
            DiskStep::Truncate { inode, bytes } => self.change_file(inode, Change::Truncate { bytes }),
            DiskStep::Sync { scope, covers } => self.sync(scope, 2 * covers as u64),
            DiskStep::Writeback { .. } => {}
        }
    }

    fn change_dir(&mut self, dir: Inode, change: DirChange, target: Inode) -> u64 {
        let seq = self.disk.change_dir(dir, change);
        for inode in [dir, target] {
            self.name_changes[inode as usize].push(seq);
        }
        seq
    }

    /// Unlike a simulated write, this is never merged with another one or written back early.
    fn change_file(&mut self, inode: Inode, change: Change) {
        let seq = self.disk.seq + 1;
        let file = self.disk.file_mut(inode);
        change.apply(&mut file.cached);
        file.pending.push(Pending { seq, change });
    }

    fn sync(&mut self, scope: SyncScope, until: u64) {
        let inodes = 0..self.disk.nodes.len() as Inode;
        let SyncScope::Inode { inode, bytes, is_data_only } = scope else {
            for inode in inodes {
                self.disk.sync(inode, until);
            }
            return;
        };
        if let (false, Node::Dir(dir)) = (self.is_journaled, &mut self.disk.nodes[inode as usize]) {
            // Unlike a simulated disk, this does not finish the moves to other directories.
            for pending in dir.pending.extract_if(.., |pending| pending.seq <= until) {
                pending.change.apply(&mut dir.durable);
                if let DirChange::RemoveMoved { name, inode: moved, added } = pending.change {
                    self.moved_away.insert(added, (Entry { dir: inode, name }, moved));
                }
            }
            return;
        }
        self.disk.sync_range(inode, until, bytes);

        // ext4 commits the journal up to the inode's last change. For `fdatasync`, only a file's creation counts.
        let mut covered = self.name_changes[inode as usize].iter().take_while(|seq| **seq <= until);
        let last = if is_data_only && !self.is_dir(inode) { covered.next() } else { covered.last() };
        if let (true, Some(&last)) = (self.is_journaled, last) {
            for dir in inodes {
                if self.is_dir(dir) {
                    self.disk.sync(dir, last);
                }
            }
        }
    }

    fn is_dir(&self, inode: Inode) -> bool {
        self.disk.dir(inode).is_ok()
    }

    /// Returns the inode that the program sees under this name.
    pub(crate) fn find(&self, entry: &Entry) -> Option<Inode> {
        self.disk.dir(entry.dir).ok()?.cached.get(&entry.name).copied()
    }

    /// Returns the contents that the program sees.
    pub(crate) fn visible(&self, inode: Inode) -> &[u8] {
        &self.disk.file(inode).cached
    }

    /// Returns the unsynced changes, in order, to everything that can have a name after a power loss.
    pub(crate) fn unsynced(&self) -> Vec<UnsyncedChange> {
        let mut changes = Vec::new();
        let mut visited = BTreeSet::from([ROOT]);
        let mut queue = vec![ROOT];
        while let Some(inode) = queue.pop() {
            let Ok(dir) = self.disk.dir(inode) else {
                changes.extend(self.file_changes(inode).map(|(change, _)| change));
                continue;
            };

            let mut children = Vec::from_iter(dir.durable.values().copied());
            for pending in &dir.pending {
                match pending.change {
                    DirChange::Add { inode, .. } | DirChange::Rename { inode, .. } => children.push(inode),
                    // The old name goes whenever the new one survives.
                    DirChange::RemoveMoved { inode, .. } if self.is_journaled || self.is_dir(inode) => continue,
                    DirChange::Remove { .. } | DirChange::RemoveMoved { .. } => {}
                }
                changes.push(UnsyncedChange { seq: pending.seq, bytes: 0..0, old_len: 0 });
            }
            queue.extend(children.into_iter().filter(|child| visited.insert(*child)));
        }
        changes.sort_by_key(|change| (change.seq, change.bytes.start));
        changes
    }

    fn file_changes(&self, inode: Inode) -> impl Iterator<Item = (UnsyncedChange, &Change)> {
        let file = self.disk.file(inode);
        let mut len = file.durable.len() as u64;
        file.pending.iter().map(move |Pending { seq, change }| {
            let old_len = len;
            let bytes = match change {
                Change::Write { offset, bytes } => *offset..offset + bytes.len() as u64,
                Change::Truncate { .. } => 0..0,
            };
            len = if let Change::Truncate { bytes } = change { *bytes } else { len.max(bytes.end) };
            (UnsyncedChange { seq: *seq, bytes, old_len }, change)
        })
    }

    /// Returns the disk after a power loss. `lost` is ordered by sequence number and offset.
    pub(crate) fn after<'a>(&'a self, lost: &'a [LostChange]) -> AfterLoss<'a> {
        let mut after = AfterLoss { disk: self, lost, journal_end: u64::MAX };
        if self.is_journaled {
            let dirs = (0..self.disk.nodes.len() as Inode).filter_map(|inode| self.disk.dir(inode).ok());
            let changes = dirs.flat_map(|dir| &dir.pending).map(|pending| pending.seq);
            after.journal_end = changes.filter(|seq| after.is_lost(*seq)).min().unwrap_or(u64::MAX);
        }
        after
    }
}

pub(crate) struct AfterLoss<'a> {
    disk: &'a RecordedDisk,
    lost: &'a [LostChange],
    /// The directory changes from this one on are lost too.
    journal_end: u64,
}

impl<'a> AfterLoss<'a> {
    fn lost_parts(&self, seq: u64) -> &'a [LostChange] {
        let rest = &self.lost[self.lost.partition_point(|lost| lost.seq < seq)..];
        &rest[..rest.partition_point(|lost| lost.seq == seq)]
    }

    fn is_lost(&self, seq: u64) -> bool {
        !self.lost_parts(seq).is_empty()
    }

    pub(crate) fn entries(&self, inode: Inode) -> BTreeMap<OsString, Inode> {
        let dir = self.disk.disk.dir(inode).expect("it is a directory");
        let mut entries = dir.durable.clone();
        for (entry, moved) in self.lost.iter().filter_map(|lost| self.disk.moved_away.get(&lost.seq)) {
            if entry.dir == inode {
                entries.entry(entry.name.clone()).or_insert(*moved);
            }
        }
        for pending in dir.pending.iter().take_while(|pending| pending.seq < self.journal_end) {
            let is_orphaned = matches!(pending.change, DirChange::RemoveMoved { added, .. } if self.is_lost(added));
            if !is_orphaned && !self.is_lost(pending.seq) {
                pending.change.apply(&mut entries);
            }
        }
        entries
    }

    pub(crate) fn contents(&self, inode: Inode) -> Cow<'a, [u8]> {
        let file = self.disk.disk.file(inode);
        if !file.pending.iter().any(|pending| self.is_lost(pending.seq)) {
            return Cow::Borrowed(&file.cached);
        }

        let mut image = file.durable.clone();
        // In a file that grows in order, the first appended byte that is lost.
        let mut gap = u64::MAX;
        for (UnsyncedChange { seq, bytes: written, old_len }, change) in self.disk.file_changes(inode) {
            let Change::Write { bytes: data, .. } = change else {
                if !self.is_lost(seq) {
                    change.apply(&mut image);
                    gap = u64::MAX;
                }
                continue;
            };

            let keep = |image: &mut Vec<u8>, from: u64, to: u64| {
                if from < to {
                    put(image, from, &data[(from - written.start) as usize..(to - written.start) as usize]);
                }
            };
            let mut at = written.start;
            for LostChange { bytes, leaves, .. } in self.lost_parts(seq) {
                let [from, to] = [bytes.start, bytes.end].map(|offset| offset.clamp(written.start, written.end));
                keep(&mut image, at, from.min(gap));
                at = to;

                let appended = from.max(old_len)..to;
                if !appended.is_empty() {
                    gap = if self.disk.is_journaled { gap.min(appended.start) } else { gap };
                    leave(&mut image, appended, *leaves);
                }
            }
            keep(&mut image, at, written.end.min(gap));
        }
        Cow::Owned(image)
    }
}

fn leave(image: &mut Vec<u8>, appended: Range<u64>, residue: Residue) {
    match residue {
        Residue::Nothing => {}
        Residue::Zeros => set_len(image, image.len().max(appended.end as usize)),
        Residue::Garbage => {
            let mut salted = Salted::new(appended.start);
            let sector = Vec::from_iter((0..SECTOR_BYTES).map(|_| salted.bits() as u8));
            let bytes = (appended.end - appended.start) as usize;
            put(image, appended.start, &sector.repeat(bytes.div_ceil(sector.len()))[..bytes]);
        }
    }
}
