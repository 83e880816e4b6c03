//! [Held directories](aidb::env::Env::hold_dir), which a [`SimDisk`] follows by inode as the real disk does by descriptor.
//!
//! Holding and checking a directory take no time and cannot fail by themselves, so they are neither switch points nor
//! operations of the fault plan.
//!
//! A workload can also declare that another directory has [taken the place](SimDisk::displace) of one that is in use.
//! The files stay where they are, so that faults and checkers find them, but only a disk that holds them may.
//!
//! **Invariant:** nothing reaches a displaced directory by its path. **Tripped by** `directory_not_held`.

use super::state::{DiskState, Node};
use super::{SimDisk, live_world};
use crate::runtime::world::{self, Caller, caller};
use aidb_env::disk::deleted_error;
use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The directories that a disk holds, if any.
pub(super) type HeldDirs = Option<Arc<[Arc<HeldDir>]>>;

#[derive(Debug)]
pub(super) struct HeldDir {
    /// The path at which it was opened.
    path: PathBuf,
    inode: u32,
    /// The inode of its `LOCK` file, once it has been locked.
    lock: OnceLock<u32>,
}

/// How the running process sees the directories of its disk. A new process starts with the default.
#[derive(Clone, Debug, Default)]
pub(super) struct ProcessDirs {
    /// Held by every disk of the process.
    shared: HeldDirs,
    displaced: Vec<PathBuf>,
}

impl HeldDir {
    /// Returns the directory's present path, or fails if it was deleted or emptied.
    fn present_path(&self, disk: &DiskState) -> io::Result<Cow<'_, Path>> {
        let has_lock = match disk.nodes.get(self.inode as usize) {
            Some(Node::Dir(dir)) => self.lock.get().is_none_or(|lock| dir.cached.get(OsStr::new("LOCK")) == Some(lock)),
            _ => false,
        };
        if has_lock && disk.find(&self.path).is_ok_and(|inode| inode == self.inode) {
            return Ok(Cow::Borrowed(&self.path));
        }
        let moved = disk.all_paths().into_iter().find(|(_, inode)| has_lock && *inode == self.inode);
        moved.map(|(path, _)| Cow::Owned(path.into())).ok_or_else(|| deleted_error(&self.path))
    }
}

fn each(dirs: &HeldDirs) -> &[Arc<HeldDir>] {
    dirs.as_deref().unwrap_or_default()
}

impl SimDisk {
    /// Returns the innermost held directory that contains `path`. The test body is not part of any process.
    fn holder<'a>(&'a self, disk: &'a DiskState, path: &Path) -> Option<&'a Arc<HeldDir>> {
        let shared = if matches!(caller(), Caller::Body(_)) { &None } else { &disk.process_dirs.shared };
        let containing = each(shared).iter().chain(each(&self.held)).filter(|held| path.starts_with(&held.path));
        containing.max_by_key(|held| held.path.as_os_str().len())
    }

    /// Returns the present path of what `path` means to this disk.
    pub(super) fn resolve<'a>(&self, disk: &DiskState, path: &'a Path) -> io::Result<Cow<'a, Path>> {
        let Some(held) = self.holder(disk, path) else {
            let is_displaced = disk.process_dirs.displaced.iter().any(|dir| path.starts_with(dir));
            if is_displaced && let Caller::Fiber(world, _) = caller() {
                let message = format!("{} was used after another directory had taken its place", path.display());
                world.violate("wrong-directory", message);
            }
            return Ok(Cow::Borrowed(path));
        };

        Ok(match held.present_path(disk)? {
            Cow::Borrowed(_) => Cow::Borrowed(path),
            Cow::Owned(moved) => Cow::Owned(moved.join(path.strip_prefix(&held.path).expect("it contains the path"))),
        })
    }

    /// Returns a disk that also holds `dir`.
    pub(super) fn holding(&self, dir: &Path) -> io::Result<SimDisk> {
        let world = live_world()?;
        let disk = world.disk(self.process).borrow();
        let held = match self.holder(&disk, dir) {
            Some(held) if held.path == dir => Arc::clone(held),
            _ => {
                let inode = disk.find(&self.resolve(&disk, dir)?)?;
                disk.dir(inode)?;
                Arc::new(HeldDir { path: dir.to_path_buf(), inode, lock: OnceLock::new() })
            }
        };
        let others = each(&self.held).iter().filter(|other| other.path != dir).cloned();
        Ok(SimDisk { process: self.process, held: Some(others.chain([held]).collect()) })
    }

    /// Makes every disk of the process hold what this one holds, unless another already has.
    pub(super) fn share_held(&self) {
        if let Ok(world) = live_world() {
            let shared = &mut world.disk(self.process).borrow_mut().process_dirs.shared;
            *shared = shared.take().or_else(|| self.held.clone());
        }
    }

    /// Records that `dir`, which is the directory `inode`, has been locked.
    pub(super) fn note_locked(&self, disk: &DiskState, dir: &Path, inode: u32) -> io::Result<()> {
        if let Some(held) = self.holder(disk, dir).filter(|held| held.inode == inode) {
            let lock = disk.dir(inode)?.cached[OsStr::new("LOCK")];
            held.lock.get_or_init(|| lock);
        }
        Ok(())
    }

    /// Fails if a held directory was deleted, or if the path in `file` no longer leads to the inode beside it.
    pub(super) fn check_present(&self, file: Option<(&Path, u32)>) -> io::Result<()> {
        let Some(world) = world::current() else { return Ok(()) };
        let disk = world.disk(self.process).borrow();
        for held in each(&self.held) {
            held.present_path(&disk)?;
        }
        match file {
            Some((path, inode)) if disk.find(&self.resolve(&disk, path)?).ok() != Some(inode) => {
                Err(deleted_error(path))
            }
            _ => Ok(()),
        }
    }

    /// Sets whether other directories have taken the places of those that this disk holds. That ends with the process.
    #[doc(hidden)]
    pub fn displace(&self, is_displaced: bool) {
        if let Ok(world) = live_world() {
            let displaced = if is_displaced { each(&self.held) } else { &[] };
            let paths = displaced.iter().map(|held| held.path.clone());
            world.disk(self.process).borrow_mut().process_dirs.displaced = paths.collect();
        }
    }
}
