//! [`Unsynced`]: a summary of what a power loss could take from a disk.

use super::change::{Change, DirChange};
use super::state::{DiskState, Node, ROOT};
use crate::base::trace::mix;
use aidb_engine::base::hash::hash64;
use serde::{Deserialize, Serialize};

/// Which kinds of files have which kinds of unsynced changes, regardless of file numbers, offsets and contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unsynced {
    /// The hash of that set, or 0 if it is empty.
    pub(crate) shape: u64,
    /// Whether an earlier fault left one of the changes behind.
    pub(crate) has_leftovers: bool,
}

impl Unsynced {
    pub(crate) fn is_empty(self) -> bool {
        self.shape == 0
    }
}

impl DiskState {
    /// Summarizes the unsynced changes. Those up to `fault_seq` are leftovers, as are the pages of a failed sync.
    pub(crate) fn unsynced(&self, fault_seq: u64) -> Unsynced {
        let mut kinds = Vec::new();
        let mut has_leftovers = false;
        let mut add = |path: &str, change: &str, is_leftover: bool| {
            let kind = mix(hash64(change.as_bytes(), file_kind(path)), is_leftover.into());
            if !kinds.contains(&kind) {
                kinds.push(kind);
            }
            has_leftovers |= is_leftover;
        };

        for (path, inode) in self.all_paths().into_iter().chain([(String::new(), ROOT)]) {
            match &self.nodes[inode as usize] {
                Node::File(file) => {
                    for pending in &file.pending {
                        match &pending.change {
                            // Preallocated space may stay unsynced for as long as its file exists.
                            change if change.is_zero_fill() => add(&path, "zeros", false),
                            Change::Write { .. } => add(&path, "write", pending.seq <= fault_seq),
                            Change::Truncate { .. } => add(&path, "truncate", pending.seq <= fault_seq),
                        }
                    }
                    if self.has_failed_sync && file.cached != file.after_sync() {
                        add(&path, "failed sync", true);
                    }
                }
                Node::Dir(dir) => {
                    for pending in &dir.pending {
                        let (name, change) = match &pending.change {
                            DirChange::Add { name, .. } => (name, "add"),
                            DirChange::Rename { to, .. } => (to, "rename"),
                            DirChange::Remove { name, .. } | DirChange::RemoveMoved { name, .. } => (name, "remove"),
                        };
                        add(&format!("{path}/{}", name.display()), change, pending.seq <= fault_seq);
                    }
                }
                Node::Freed => {}
            }
        }
        Unsynced { shape: kinds.into_iter().fold(0, u64::wrapping_add), has_leftovers }
    }
}

/// Hashes a path without the words that contain digits, so that all tables or all log segments are of one kind.
fn file_kind(path: &str) -> u64 {
    let words = path.split(['/', '.', '-', '_']).filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()));
    words.fold(0, |hash, word| hash64(word.as_bytes(), hash))
}
