//! The effects of power loss, failed syncs and at-rest corruption on a disk.
//!
//! Each effect is a pure function of the disk state and a salt, which seeds its random choices. See [`LossMode`].

use super::change::{Change, DirChange, put, set_len};
use super::state::{DiskState, FileNode, Node, SECTOR_BYTES};
use crate::base::chooser::Salted;
use crate::fault::{Fault, Loss, LossMode};
use crate::runtime::config::Damage;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

/// The size of a file system block.
const BLOCK_BYTES: usize = 4096;

/// Applies a random subset of a write's sectors. If `garbage` is set, some of the rest are filled with noise.
fn apply_some_sectors(durable: &mut Vec<u8>, offset: u64, bytes: &[u8], garbage: bool, salted: &mut Salted) {
    let end = offset + bytes.len() as u64;
    let mut at = offset;
    while at < end {
        let next = (at + 1).next_multiple_of(SECTOR_BYTES).min(end);
        let part = &bytes[(at - offset) as usize..(next - offset) as usize];
        if salted.below(2) == 0 {
            put(durable, at, part);
        } else if garbage && salted.below(4) == 0 {
            let noise: Vec<u8> = part.iter().map(|_| salted.bits() as u8).collect();
            put(durable, at, &noise);
        }
        at = next;
    }
}

/// How much of an unsynced write reached the disk.
#[derive(Clone, Copy)]
enum SurvivingData {
    All,
    Nothing,
    /// The new file length reached the disk, but the data did not.
    Length,
    Prefix,
    SomeSectors,
}

const SURVIVAL_WEIGHTS: [(SurvivingData, u64); 5] = [
    (SurvivingData::All, 2),
    (SurvivingData::Nothing, 2),
    (SurvivingData::Length, 1),
    (SurvivingData::Prefix, 1),
    (SurvivingData::SomeSectors, 2),
];

/// Applies a randomly chosen part of `change`, which may be all or none of it.
fn apply_partly(durable: &mut Vec<u8>, change: &Change, garbage: bool, salted: &mut Salted) {
    let Change::Write { offset, bytes } = change else {
        if salted.below(2) == 0 {
            change.apply(durable);
        }
        return;
    };

    match salted.choose(&SURVIVAL_WEIGHTS) {
        SurvivingData::All => change.apply(durable),
        SurvivingData::Nothing => {}
        SurvivingData::Length => {
            let end = *offset as usize + bytes.len();
            if durable.len() < end {
                set_len(durable, end);
            }
        }
        SurvivingData::Prefix => put(durable, *offset, &bytes[..salted.below(bytes.len() as u64 + 1) as usize]),
        SurvivingData::SomeSectors => apply_some_sectors(durable, *offset, bytes, garbage, salted),
    }
}

/// Applies a write that extends the file, or a random prefix of it if `is_partial` is set. The write is dropped if it
/// would leave a hole. Returns false, without applying it, if `change` is not an extending write.
fn apply_ordered_append(durable: &mut Vec<u8>, change: &Change, is_partial: bool, salted: &mut Salted) -> bool {
    let Change::Write { offset, bytes } = change else { return false };
    let end = *offset + bytes.len() as u64;
    if end <= durable.len() as u64 {
        return false;
    }
    if *offset <= durable.len() as u64 {
        let kept = if is_partial { salted.below(bytes.len() as u64 + 1) as usize } else { bytes.len() };
        put(durable, *offset, &bytes[..kept]);
    }
    true
}

/// May extend a file that has lost appended data with zeros, because its length reached the disk first. They end at the
/// next block boundary, at the length that the process saw, or anywhere before that.
fn keep_length_without_data(file: &mut FileNode, salted: &mut Salted) {
    let kept = file.durable.len();
    let written = file.cached.len();
    if written <= kept {
        return;
    }

    let len = match salted.below(6) {
        0 => (kept + 1).next_multiple_of(BLOCK_BYTES).min(written),
        1 => written,
        2 => kept + 1 + salted.below((written - kept) as u64) as usize,
        _ => return,
    };
    set_len(&mut file.durable, len);
}

/// Returns whether the pages of a sync that fails with `salt` leave the page cache at the next restart.
pub(crate) fn failed_sync_evicts(salt: u64) -> bool {
    evicts(&mut Salted::new(salt))
}

fn evicts(salted: &mut Salted) -> bool {
    salted.below(2) == 0
}

impl DiskState {
    /// Simulates a power loss, and returns how many pending changes may have survived, fully or in part.
    pub(crate) fn lose_power(&mut self, loss: Loss) -> u64 {
        self.losses += 1;
        let mut order: Vec<(u64, usize, usize)> = Vec::new();
        for (inode, node) in self.nodes.iter().enumerate() {
            match node {
                Node::File(file) => {
                    order.extend(file.pending.iter().enumerate().map(|(index, pending)| (pending.seq, inode, index)));
                }
                Node::Dir(dir) => {
                    order.extend(dir.pending.iter().enumerate().map(|(index, pending)| (pending.seq, inode, index)));
                }
                Node::Freed => {}
            }
        }

        order.sort_unstable();
        let mut salted = Salted::new(loss.salt);
        let (intact_count, partial_count) = match loss.mode {
            LossMode::All => (0, 0),
            LossMode::Nothing => (order.len(), 0),
            LossMode::Prefix => (salted.below(order.len() as u64 + 1) as usize, 1),
            LossMode::Sectors | LossMode::Garbage => (0, order.len()),
        };

        let mut lost_adds = BTreeSet::new();
        let in_order = self.grows_in_order;
        for (position, (seq, inode, index)) in order.iter().take(intact_count + partial_count).enumerate() {
            let is_partial = position >= intact_count;
            match &mut self.nodes[*inode] {
                Node::File(file) => {
                    let change = &file.pending[*index].change;
                    if in_order && apply_ordered_append(&mut file.durable, change, is_partial, &mut salted) {
                        continue;
                    }

                    if !is_partial {
                        change.apply(&mut file.durable);
                    } else if loss.mode == LossMode::Prefix {
                        if let Change::Write { offset, bytes } = change
                            && salted.below(2) == 0
                        {
                            put(&mut file.durable, *offset, &bytes[..salted.below(bytes.len() as u64 + 1) as usize]);
                        }
                    } else {
                        apply_partly(&mut file.durable, change, loss.mode == LossMode::Garbage, &mut salted);
                    }
                }
                Node::Dir(dir) => {
                    let change = dir.pending[*index].change.clone();
                    let orphaned = matches!(change, DirChange::RemoveMoved { added, .. } if lost_adds.contains(&added));
                    let lost = is_partial && (loss.mode == LossMode::Prefix || salted.below(2) == 0);
                    if orphaned || lost {
                        lost_adds.insert(*seq);
                    } else {
                        change.apply(&mut dir.durable);
                    }
                }
                Node::Freed => {}
            }
        }

        if in_order && !matches!(loss.mode, LossMode::All | LossMode::Nothing) {
            for node in &mut self.nodes {
                if let Node::File(file) = node {
                    keep_length_without_data(file, &mut salted);
                }
            }
        }

        // The remaining changes are lost. This cannot orphan a renamed file, because a `RemoveMoved` always comes after
        // its `Add`.
        self.drop_cache();
        (intact_count + partial_count).min(order.len()) as u64
    }

    /// Fails a sync that covers changes to `inode` up to sequence number `until`. A file's pages are marked clean even
    /// if they were not written, whereas a directory's unwritten changes remain pending.
    pub(super) fn fail_sync(&mut self, inode: u32, until: u64, salt: u64) {
        self.losses += 1;
        self.has_failed_sync = true;
        let mut salted = Salted::new(salt);
        let evict = evicts(&mut salted);
        let in_order = self.grows_in_order;
        match &mut self.nodes[inode as usize] {
            Node::File(file) => {
                let count = file.pending.partition_point(|pending| pending.seq <= until);
                for pending in file.pending.drain(..count) {
                    if !(in_order && apply_ordered_append(&mut file.durable, &pending.change, true, &mut salted)) {
                        apply_partly(&mut file.durable, &pending.change, false, &mut salted);
                    }
                }
                file.evict |= evict;
                file.sync_failures += 1;
            }
            // The journal writes directory changes in order and never drops any, so the rest stay pending until the
            // next sync.
            Node::Dir(dir) => {
                let count = dir.pending.partition_point(|pending| pending.seq <= until);
                let written = salted.below(count as u64 + 1) as usize;
                if let Some(last) = written.checked_sub(1).map(|last| dir.pending[last].seq) {
                    self.sync(inode, last);
                }
            }
            Node::Freed => {}
        }
    }

    /// Drops clean pages from the cache, which shows what a failed sync has lost.
    pub(super) fn evict(&mut self, inode: u32, bytes: Range<u64>) {
        if self.has_failed_sync {
            let file = self.file_mut(inode);
            let len = file.cached.len();
            let [from, to] = [bytes.start, bytes.end].map(|offset| offset.min(len as u64) as usize);
            let mut stored = file.after_sync();
            set_len(&mut stored, len);
            file.cached[from..to].copy_from_slice(&stored[from..to]);
        }
    }

    /// Injects at-rest corruption. Returns whether anything changed.
    pub(crate) fn damage_at_rest(&mut self, fault: Fault) -> bool {
        let files: Vec<(String, u32)> =
            self.all_paths().into_iter().filter(|(_, inode)| self.durable_bytes(*inode) > 0).collect();
        if files.is_empty() {
            return false;
        }
        match fault {
            Fault::BitRot { salt, bits } => self.flip_bits(&files, &mut Salted::new(salt), bits),
            Fault::Misdirected { salt } => self.misdirect(&files, &mut Salted::new(salt)),
            Fault::LostWrite { salt } => self.lose_write(&files, &mut Salted::new(salt)),
            Fault::LostFile { salt } => self.lose_file(files, &mut Salted::new(salt)),
            _ => false,
        }
    }

    /// Flips a bit in one of the files whose paths begin with `prefix`, if there is one.
    pub fn rot_below(&mut self, prefix: &str, salt: u64) {
        let mut files = self.all_paths();
        files.retain(|(path, inode)| path.starts_with(prefix) && self.durable_bytes(*inode) > 0);
        if !files.is_empty() {
            self.flip_bits(&files, &mut Salted::new(salt), 1);
        }
    }

    pub(super) fn durable_bytes(&self, inode: u32) -> u64 {
        match &self.nodes[inode as usize] {
            Node::File(file) => file.durable.len() as u64,
            _ => 0,
        }
    }

    fn flip_bits(&mut self, files: &[(String, u32)], salted: &mut Salted, bits: u8) -> bool {
        let (path, inode) = &files[salted.below(files.len() as u64) as usize];
        let offset = salted.below(self.durable_bytes(*inode));
        let bytes = (self.durable_bytes(*inode) - offset).min(64);
        let mut content = self.file(*inode).durable[offset as usize..][..bytes as usize].to_vec();
        let previous = content.clone();
        for _ in 0..bits.max(1) {
            content[salted.below(bytes) as usize] ^= 1 << salted.below(8);
        }
        content != previous && self.overlay((path, *inode), offset, &content, "bit rot")
    }

    fn misdirect(&mut self, files: &[(String, u32)], salted: &mut Salted) -> bool {
        let sector = |salted: &mut Salted, inode: u32, disk: &DiskState| {
            let sectors = disk.durable_bytes(inode).div_ceil(SECTOR_BYTES);
            salted.below(sectors) * SECTOR_BYTES
        };
        let (_, source) = &files[salted.below(files.len() as u64) as usize];
        let from = sector(salted, *source, self);
        let (path, target) = &files[salted.below(files.len() as u64) as usize];
        let to = sector(salted, *target, self);
        let room = (self.durable_bytes(*target) - to).min(SECTOR_BYTES);
        let bytes = (self.durable_bytes(*source) - from).min(room);
        let content = self.file(*source).durable[from as usize..][..bytes as usize].to_vec();
        self.overlay((path, *target), to, &content, "misdirected")
    }

    fn lose_write(&mut self, files: &[(String, u32)], salted: &mut Salted) -> bool {
        let Some(history) = self.history.as_ref().filter(|history| !history.is_empty()) else { return false };
        let (inode, offset, old) = history[salted.below(history.len() as u64) as usize].clone();
        let Some((path, _)) = files.iter().find(|(_, candidate)| *candidate == inode) else { return false };
        let room = self.durable_bytes(inode).saturating_sub(offset).min(old.len() as u64);
        self.overlay((path, inode), offset, &old[..room as usize], "lost write")
    }

    /// Removes a file, or cuts it somewhere before its zero padding.
    fn lose_file(&mut self, mut files: Vec<(String, u32)>, salted: &mut Salted) -> bool {
        // Favor logs, because nothing in one says where it ends.
        let is_log = |(path, _): &(String, u32)| path.ends_with(".log") || path.contains("MANIFEST");
        if files.iter().any(is_log) && salted.below(3) > 0 {
            files.retain(is_log);
        }
        let (path, inode) = files.swap_remove(salted.below(files.len() as u64) as usize);
        let content = &self.file(inode).cached;
        let bytes = content.len() as u64;
        let used_bytes = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);

        let (offset, what) = if used_bytes == 0 || salted.below(3) == 0 {
            let Ok(dir) = self.find(Path::new(&path).parent().expect("a file is in a directory")) else { return false };
            if self.remove(Path::new(&path)).is_err() {
                return false;
            }
            self.sync(dir, self.seq);
            (0, "removed")
        } else {
            let lost_max = if salted.below(2) == 0 { used_bytes } else { used_bytes.min(SECTOR_BYTES) };
            let offset = used_bytes - 1 - salted.below(lost_max);
            self.cut_off(Path::new(&path), offset);
            (offset, "shortened")
        };
        self.damage.push(Damage { path, offset, bytes: bytes - offset, what: what.to_owned() });
        true
    }

    /// Overwrites both the durable and the cached bytes, and records the corruption. Returns false if the durable bytes
    /// already equal `content`.
    pub(super) fn overlay(&mut self, (path, inode): (&str, u32), offset: u64, content: &[u8], what: &str) -> bool {
        let file = self.file_mut(inode);
        let from = offset as usize;
        if content.is_empty() || file.durable[from..from + content.len()] == *content {
            return false;
        }

        put(&mut file.durable, offset, content);
        let cached = file.cached.len().saturating_sub(from).min(content.len());
        if cached > 0 {
            put(&mut file.cached, offset, &content[..cached]);
        }

        let path = path.to_owned();
        let what = what.to_owned();
        self.damage.push(Damage { path, offset, bytes: content.len() as u64, what });
        true
    }
}
