//! [`PartSizes`]: the thresholds at which a document's leaves and pages are split or merged.
//!
//! Updating a number or appending to an array rewrites up to 16 KiB of text, plus tens of KiB of index in a large
//! object. Finding a member scans that index, which takes one read per 256 KiB of object.

use super::format::{LEAF_BYTES, PAGE_LEAVES};
use aidb_env::hooks;

/// The sizes of new leaves and pages. Readers accept any sizes, so the simulator lowers them.
#[derive(Clone, Copy)]
pub(super) struct PartSizes {
    pub(super) leaf_bytes: usize,
    pub(super) page_leaves: usize,
}

impl PartSizes {
    pub(super) fn of() -> PartSizes {
        PartSizes {
            leaf_bytes: hooks::limit("cmd.json_leaf_bytes", LEAF_BYTES as u64).max(32) as usize,
            page_leaves: hooks::limit("cmd.json_page_leaves", PAGE_LEAVES as u64).max(2) as usize,
        }
    }

    /// Returns the maximum size of an inline document. Larger ones are stored in leaves.
    pub(super) fn record_bytes_max(self) -> usize {
        2 * self.leaf_bytes
    }

    /// Returns the size beyond which a leaf is split.
    pub(super) fn leaf_bytes_max(self) -> usize {
        self.leaf_bytes + self.leaf_bytes / 2
    }

    /// Returns the size below which a leaf is merged with a neighbor.
    pub(super) fn leaf_bytes_min(self) -> usize {
        self.leaf_bytes / 4
    }
}
