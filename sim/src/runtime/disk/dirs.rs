//! The operations that applications need beyond the `Disk` trait.

use super::{SimDisk, read_only_op};
use crate::base::trace::Event;
use std::io;
use std::path::Path;

impl SimDisk {
    /// Creates one directory, without syncing its parent.
    pub(crate) fn make_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(Event::MakeDir, (dir, None), true, |disk| disk.make_dir(dir)).map(drop)
    }

    pub(crate) fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(Event::Remove, (dir, None), false, |disk| disk.remove_dir(dir)).map(drop)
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
