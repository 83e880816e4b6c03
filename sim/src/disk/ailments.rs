//! Faults that a test aims at the disk of one node, while that runs: damaged files, and syncs that crawl or hang.

use crate::SimEnv;
use crate::host::world;
use crate::scheduler::{Process, Reason};
use crate::world::World;
use serde::{Deserialize, Serialize};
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

/// The ailments of a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ailments {
    /// The inodes of the damaged files.
    harmed: Vec<u32>,
    /// Each sync takes so long, but ends by that time of the world.
    sync_ns: u64,
    until_ns: u64,
    delayed_syncs: u64,
}

impl Ailments {
    pub(crate) fn has_delayed(&self) -> bool {
        self.delayed_syncs > 0
    }

    pub(crate) fn has_harmed(&self) -> bool {
        !self.harmed.is_empty()
    }
}

impl World {
    pub(super) fn delay_sync(&self, process: Process, me: Option<u32>) {
        let Ailments { sync_ns, until_ns, .. } = self.disk(process).borrow().ailments;
        let ns = sync_ns.min(until_ns.saturating_sub(self.core.borrow().now_ns));
        if let Some(me) = me.filter(|_| ns > 0) {
            self.disk(process).borrow_mut().ailments.delayed_syncs += 1;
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
        let mut disk = world.disks[usize::from(node)].borrow_mut();
        let is_chosen = |(path, inode): &(String, u32)| {
            part.split('*').all(|piece| path.contains(piece))
                && !path.contains("/damaged/")
                && disk.durable_bytes(*inode) > 0
        };
        let files = disk.all_paths().into_iter().filter(is_chosen);
        let Some((path, inode)) = files.max_by_key(|(_, inode)| disk.durable_bytes(*inode)) else { return false };
        let offset = disk.durable_bytes(inode) * u64::from(thousandths % 1000) / 1000;
        match harm {
            Harm::Flip => {
                let byte = disk.file(inode).durable[offset as usize] ^ 1;
                disk.overlay((&path, inode), offset, &[byte], "bit rot");
            }
            Harm::Cut => {
                disk.truncate(inode, offset);
                let until = disk.begin_sync(inode);
                disk.sync(inode, until);
            }
            Harm::BadSector => disk.mark_bad(inode, offset, 1),
        }
        disk.ailments.harmed.push(inode);
        drop(disk);
        self.tell(|| format!("node {node}: {path} is damaged at offset {offset}: {harm:?}"));
        true
    }

    /// Lists the damaged files that a node still has.
    pub fn harmed_files(&self, node: u8) -> Vec<String> {
        let world = world();
        let disk = world.disks[usize::from(node)].borrow();
        disk.all_paths()
            .into_iter()
            .filter(|(_, inode)| disk.ailments.harmed.contains(inode))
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
        (ailments.sync_ns, ailments.until_ns) =
            (each.as_nanos() as u64, world.core.borrow().now_ns + time.as_nanos() as u64);
    }
}
