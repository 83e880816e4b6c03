//! Unsynced file and directory changes, and how to apply them.
//!
//! **Invariant:** it is harmless to apply a change twice, or to remove bytes that the image never contained. A power
//! loss can therefore keep any subset of the changes, applied in order.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;

/// An unsynced file change.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) seq: u64,
    pub(super) change: Change,
}

#[derive(Clone, Debug)]
pub(super) enum Change {
    Write { offset: u64, bytes: Vec<u8> },
    Truncate { bytes: u64 },
}

/// An unsynced directory change.
#[derive(Clone, Debug)]
pub(super) struct DirPending {
    pub(super) seq: u64,
    pub(super) change: DirChange,
}

#[derive(Clone, Debug)]
pub(super) enum DirChange {
    Add {
        name: OsString,
        inode: u32,
    },
    Remove {
        name: OsString,
        inode: u32,
    },
    /// A rename within one directory, which is atomic.
    Rename {
        from: OsString,
        to: OsString,
        inode: u32,
    },
    /// Removes the old name in a cross-directory rename. This never becomes durable without the matching `Add`, whose
    /// sequence number is `added`.
    RemoveMoved {
        name: OsString,
        inode: u32,
        added: u64,
    },
}

impl Pending {
    /// Returns the part that lies before offset `end`, if any.
    pub(super) fn before(self, end: u64) -> Option<Pending> {
        Some(Pending { seq: self.seq, change: self.change.split_at(end).0? })
    }
}

impl Change {
    /// Splits a write at offset `end`. A truncation counts as lying before it.
    fn split_at(self, end: u64) -> (Option<Change>, Option<Change>) {
        match self {
            Change::Write { offset, .. } if offset >= end => (None, Some(self)),
            Change::Write { offset, mut bytes } if offset + bytes.len() as u64 > end => {
                let rest = bytes.split_off((end - offset) as usize);
                (Some(Change::Write { offset, bytes }), Some(Change::Write { offset: end, bytes: rest }))
            }
            change => (Some(change), None),
        }
    }

    /// Returns the part of a write inside `range`, and the parts before and after it. A truncation counts as inside.
    pub(super) fn split_off(self, range: &Range<u64>) -> (Option<Change>, [Option<Change>; 2]) {
        let (rest, after) = self.split_at(range.end);
        let (before, inside) = match rest {
            Some(write @ Change::Write { .. }) => write.split_at(range.start),
            rest => (None, rest),
        };
        (inside, [before, after])
    }

    pub(super) fn is_zero_fill(&self) -> bool {
        const PAGE: [u8; 4096] = [0; 4096];
        matches!(self, Change::Write { bytes, .. } if bytes.chunks(PAGE.len()).all(|chunk| PAGE.starts_with(chunk)))
    }

    /// Applies the change to `image`.
    pub(super) fn apply(&self, image: &mut Vec<u8>) {
        match self {
            Change::Write { offset, bytes } => put(image, *offset, bytes),
            Change::Truncate { bytes } => set_len(image, *bytes as usize),
        }
    }
}

/// Truncates `image` or extends it with zeros. In a debug build, `Vec::resize` would write them one by one.
pub(super) fn set_len(image: &mut Vec<u8>, len: usize) {
    image.truncate(len);
    image.extend_from_slice(&vec![0; len - image.len()]);
}

/// Writes `bytes` into `image` at `offset`, filling any gap with zeros.
pub(super) fn put(image: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let offset = offset as usize;
    if image.len() == offset {
        image.extend_from_slice(bytes);
        return;
    }
    if bytes.is_empty() {
        return;
    }
    if image.len() < offset + bytes.len() {
        set_len(image, offset + bytes.len());
    }
    image[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl DirChange {
    /// Applies the change to `entries`.
    pub(super) fn apply(&self, entries: &mut BTreeMap<OsString, u32>) {
        match self {
            DirChange::Add { name, inode } => {
                entries.insert(name.clone(), *inode);
            }
            DirChange::Remove { name, inode } | DirChange::RemoveMoved { name, inode, .. } => {
                if entries.get(name) == Some(inode) {
                    entries.remove(name);
                }
            }
            DirChange::Rename { from, to, inode } => {
                if entries.get(from) == Some(inode) {
                    entries.remove(from);
                }
                entries.insert(to.clone(), *inode);
            }
        }
    }
}
