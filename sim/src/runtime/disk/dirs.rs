//! The operations that applications need beyond the `Disk` trait.

use super::{DiskState, SimDisk, live_world, mutate_in_two_steps, read_only_op, sync_effect, yield_during_sync};
use crate::base::trace::Event;
use crate::runtime::survey::DiskOp;
use std::io::{self, ErrorKind};
use std::path::Path;

impl SimDisk {
    /// Creates one directory, without syncing its parent.
    pub(crate) fn make_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(Event::MakeDir, (dir, None), true, |disk| disk.make_dir(dir)).map(drop)
    }

    /// Returns the inode at `path`, and whether it is a directory. This does not count as an operation.
    pub(crate) fn look_up(&self, path: &Path) -> io::Result<(u32, bool)> {
        look_up(&live_world()?.disk(self.process).borrow(), path)
    }

    /// Syncs a directory through an open handle, which follows it when it is renamed.
    pub(crate) fn sync_open_dir(&self, inode: u32) -> io::Result<()> {
        mutate_in_two_steps(
            self.process,
            DiskOp::Sync,
            |world, me| {
                let until = world.disk(self.process).borrow().seq;
                yield_during_sync(world, me);
                Ok(until)
            },
            |world, until, mutation| sync_effect(world, (inode, until), u64::MAX, mutation, Event::SyncDir),
        )
    }

    /// Renames a file or directory by all the rules of POSIX. Both parents must be directories.
    pub(crate) fn rename_any(&self, from: &Path, to: &Path) -> io::Result<()> {
        let rename = |disk: &mut DiskState| {
            let (inode, is_dir) = look_up(disk, from)?;
            match look_up(disk, to).ok() {
                Some((replaced, _)) if replaced == inode => Ok(inode),
                Some((_, true)) if from.starts_with(to) => Err(ErrorKind::DirectoryNotEmpty.into()),
                Some((_, true)) if is_dir && !disk.list(to)?.1.is_empty() => Err(ErrorKind::DirectoryNotEmpty.into()),
                Some((_, false)) if is_dir => Err(ErrorKind::NotADirectory.into()),
                _ => disk.rename_over(from, to, is_dir),
            }
        };
        self.change(Event::Rename, (from, Some(to)), false, rename).map(drop)
    }

    /// Returns the length of a file, or `None` for a directory.
    pub(crate) fn stat(&self, path: &Path) -> io::Result<Option<u64>> {
        read_only_op(self.process, |world, _| {
            let disk = world.disk(self.process).borrow();
            let inode = disk.find(path)?;
            Ok(disk.is_dir(path).is_err().then(|| disk.file_bytes(inode)))
        })
    }
}

fn look_up(disk: &DiskState, path: &Path) -> io::Result<(u32, bool)> {
    Ok((disk.find(path)?, disk.is_dir(path).is_ok()))
}
