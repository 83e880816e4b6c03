//! [`Recording`]: what a program did to its directory, and what it acknowledged in between.

use super::FileSystem;
use crate::runtime::disk::recorded::{DiskStep, Entry, Inode, LostChange, ROOT, RecordedDisk, SyncScope};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Recording {
    /// The first one is the directory itself.
    pub(super) inodes: Vec<InodeInfo>,
    pub(super) steps: Vec<DiskStep>,
    /// The bytes of all writes. A saved recording has them after its JSON.
    #[serde(skip)]
    pub(super) data: Vec<u8>,
    /// The number of steps that create and sync the directory's initial contents.
    pub(super) start: usize,
    /// Ordered by position.
    pub(super) acks: Vec<Ack>,
    pub(super) file_system: FileSystem,
    /// If this is the recording of a recovery, describes the power loss before it.
    pub(super) first_loss: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum InodeInfo {
    Dir { mode: u32 },
    File { mode: u32 },
    Symlink { target: OsString },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ack {
    /// The number of steps before it.
    pub(super) position: usize,
    pub(super) json: String,
}

/// A point in time, given by how many steps and acknowledgements lie before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) steps: usize,
    pub(super) acks: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct PowerLoss {
    pub(super) moment: Moment,
    /// Ordered by sequence number and offset.
    pub(super) lost: Vec<LostChange>,
}

impl Recording {
    /// Returns the steps of the program itself.
    pub(super) fn program_steps(&self) -> &[DiskStep] {
        &self.steps[self.start..]
    }

    /// Returns every moment of the program. Exactly one step or acknowledgement lies between two of them.
    pub(super) fn timeline(&self) -> Vec<Moment> {
        // A recovery begins with the acknowledgements of the program.
        let acks = if self.first_loss.is_some() { self.acks.len() } else { 0 };
        let next = |&Moment { steps, acks }: &Moment| match self.acks.get(acks) {
            Some(ack) if ack.position <= steps => Some(Moment { steps, acks: acks + 1 }),
            _ => (steps < self.steps.len()).then_some(Moment { steps: steps + 1, acks }),
        };
        std::iter::successors(Some(Moment { steps: self.start, acks }), next).collect()
    }

    pub(super) fn acks_before(&self, moment: Moment) -> Vec<&str> {
        self.acks[..moment.acks].iter().map(|ack| ack.json.as_str()).collect()
    }

    /// Makes the syncs of the accepted paths cover nothing. Returns how many there were.
    pub(super) fn ignore_syncs(&mut self, is_ignored: &dyn Fn(&Path) -> bool) -> usize {
        let mut names = Names::default();
        let mut ignored = 0;
        for step in &mut self.steps {
            names.apply(step);
            if let DiskStep::Sync { scope: SyncScope::Inode { inode, .. }, covers } = step
                && is_ignored(&names.path(*inode))
            {
                *covers = 0;
                ignored += 1;
            }
        }
        ignored
    }
}

/// A disk that moves through a recording.
pub(super) struct Playback<'a> {
    pub(super) recording: &'a Recording,
    disk: RecordedDisk,
}

impl<'a> Playback<'a> {
    pub(super) fn new(recording: &'a Recording) -> Playback<'a> {
        let mut disk = RecordedDisk::new(recording.file_system == FileSystem::Ext4);
        for inode in &recording.inodes[1..] {
            disk.add_inode(matches!(inode, InodeInfo::Dir { .. }));
        }
        Playback { recording, disk }
    }

    /// Returns the disk at `moment`. Going back means starting over.
    pub(super) fn at(&mut self, moment: Moment) -> &RecordedDisk {
        if moment.steps < self.disk.steps() {
            *self = Playback::new(self.recording);
        }
        for step in &self.recording.steps[self.disk.steps()..moment.steps] {
            self.disk.apply(step, &self.recording.data);
        }
        &self.disk
    }
}

/// The name that each inode was last given.
#[derive(Default)]
pub(super) struct Names(BTreeMap<Inode, Entry>);

impl Names {
    pub(super) fn apply(&mut self, step: &DiskStep) {
        if let DiskStep::Link { entry, inode } | DiskStep::Rename { to: entry, inode, .. } = step {
            self.0.insert(*inode, entry.clone());
        }
    }

    pub(super) fn has(&self, inode: Inode) -> bool {
        self.0.contains_key(&inode)
    }

    pub(super) fn path(&self, inode: Inode) -> PathBuf {
        let unnamed = if inode == ROOT { "." } else { "(a file without a name)" };
        self.0.get(&inode).map_or_else(|| unnamed.into(), |entry| self.path_of(entry))
    }

    pub(super) fn path_of(&self, entry: &Entry) -> PathBuf {
        // Directories that have left the recorded one keep their last names, which can form a cycle.
        let entries = std::iter::successors(Some(entry), |entry| self.0.get(&entry.dir)).take(self.0.len() + 1);
        Vec::from_iter(entries).into_iter().rev().map(|entry| &entry.name).collect()
    }
}
