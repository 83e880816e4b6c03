//! [`SetAside`]: the files of a directory that cannot be opened. They wait in `damaged/N/` until a healthy copy has replaced them.
//!
//! **Invariant:** after a crash, a half moved engine does not open. The MANIFEST goes first, and `CURRENT` last.

use super::file_names::{FileType, RESERVE, is_of_engine};
use super::options::Options;
use crate::base::{Error, Result};
use crate::env::{DirEntry, Disk, Env};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

/// The name of the directory.
pub const DAMAGED_DIR: &str = "damaged";

/// See the module.
pub struct SetAside<E: Env> {
    env: E,
    /// The directory of the engine, and its cold one.
    dirs: Vec<PathBuf>,
}

impl<E: Env> SetAside<E> {
    /// Names those of the engine with `options` in `dir`.
    pub fn of(env: E, dir: &Path, options: &Options) -> SetAside<E> {
        SetAside {
            env,
            dirs: [dir.to_path_buf()].into_iter().chain(options.cold.as_ref().map(|cold| cold.dir.clone())).collect(),
        }
    }

    /// Returns their directory.
    pub fn path(&self) -> PathBuf {
        self.dirs[0].join(DAMAGED_DIR)
    }

    /// Returns their bytes; none if there is no such file.
    pub fn bytes(&self) -> Option<u64> {
        self.bytes_in(&self.path())
    }

    fn bytes_in(&self, dir: &Path) -> Option<u64> {
        let bytes =
            |entry: DirEntry| if entry.is_dir { self.bytes_in(&dir.join(entry.name)) } else { Some(entry.bytes) };
        self.list(dir).ok()?.into_iter().filter_map(bytes).reduce(|sum, bytes| sum + bytes)
    }

    /// Moves the files of the engine there.
    pub fn move_engine(&self) -> Result<()> {
        self.move_all(is_of_engine)
    }

    /// Moves the chosen files and directories there. The reserve stays, so that a new engine opens on a full disk.
    pub fn move_all(&self, is_chosen: impl Fn(&OsStr) -> bool) -> Result<()> {
        let turn = |name: &OsStr| match FileType::parse(name) {
            FileType::Manifest(_) => 0,
            FileType::Table(_) => 2,
            FileType::Current => 3,
            _ => 1,
        };
        let moves = |entry: &DirEntry| {
            is_chosen(&entry.name)
                && !entry.belongs_to_volume()
                && ["LOCK", RESERVE, DAMAGED_DIR].iter().all(|name| entry.name != *name)
        };
        let run = || {
            let _lock = self.env.disk().lock_dir(&self.dirs[0])?;
            let last =
                self.list(&self.path())?.iter().filter_map(|entry| entry.name.to_str()?.parse::<u32>().ok()).max();
            let target = Path::new(DAMAGED_DIR).join((u64::from(last.unwrap_or(0)) + 1).to_string());
            for (now, dir) in (0..4).flat_map(|now| self.dirs.iter().map(move |dir| (now, dir))) {
                self.move_entries(dir, &dir.join(&target), &|entry| moves(entry) && turn(&entry.name) == now)?;
            }
            Ok(())
        };
        run().map_err(|error| Error::io("move the damaged files to", &self.path(), error))
    }

    fn move_entries(&self, from: &Path, to: &Path, moves: &dyn Fn(&DirEntry) -> bool) -> io::Result<()> {
        let (disk, entries): (_, Vec<_>) = (self.env.disk(), self.list(from)?.into_iter().filter(moves).collect());
        if entries.is_empty() {
            return Ok(());
        }
        disk.create_dir_all(to)?;
        for entry in entries {
            let (from, to) = (from.join(&entry.name), to.join(&entry.name));
            if entry.is_dir { self.move_entries(&from, &to, &|_| true)? } else { disk.rename(&from, &to)? }
        }
        disk.sync_dir(to).and_then(|()| disk.sync_dir(from))
    }

    /// Deletes them.
    pub fn remove(&self) -> Result<()> {
        let removed = self.dirs.iter().rev().try_for_each(|dir| self.remove_tree(&dir.join(DAMAGED_DIR)));
        removed.map_err(|error| Error::io("remove", &self.path(), error))
    }

    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        for entry in self.list(dir)? {
            let path = dir.join(entry.name);
            if entry.is_dir { self.remove_tree(&path)? } else { self.env.disk().remove(&path)? }
        }
        // Ignore the results: an empty directory does no harm, and files that return are deleted again.
        let _ = self.env.disk().sync_dir(dir).and_then(|()| self.env.disk().remove_empty_dir(dir));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        match self.env.disk().list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }
}
