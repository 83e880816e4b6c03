//! [`SetAside`] quarantines the files of a database that cannot be opened. They stay in `damaged/N/` until a healthy
//! copy has replaced them.
//!
//! **Invariant:** a database that a crash left partially moved cannot be opened, because the MANIFEST is moved first
//! and `CURRENT` last. **Checked by** `sim/workloads/tests/it/operator_scenarios.rs`.
//!
//! A quarantined database that turns out to be usable is [restored](SetAside::bring_back). An empty marker file in its
//! directory makes this crash-safe: `CHOSEN` while its replacement is being deleted, then `RETURNING` while its files
//! move back.

use super::file_names::{FileType, LOST_DIR, RESERVE, is_of_engine};
use crate::base::concat_map::ConcatMap;
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::config::options::Options;
use aidb_env::{DirEntry, Env, write_file_atomic};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

pub use super::file_names::LOSSY;

/// Name of the quarantine directory.
pub const DAMAGED_DIR: &str = "damaged";
const CHOSEN: &str = "CHOSEN";
const RETURNING: &str = "RETURNING";

/// The quarantine area for a database's corrupt files.
pub struct SetAside {
    env: Env,
    /// The main directory, followed by the cold directory if there is one.
    dirs: Vec<PathBuf>,
}

impl SetAside {
    /// Returns the quarantine area for the database in `dir`.
    pub fn of(env: Env, dir: &Path, options: &Options) -> SetAside {
        SetAside {
            env,
            dirs: [dir.to_path_buf()].into_iter().chain(options.cold.as_ref().map(|cold| cold.dir.clone())).collect(),
        }
    }

    /// Returns the quarantine directory.
    pub fn path(&self) -> PathBuf {
        self.dirs[0].join(DAMAGED_DIR)
    }

    /// Returns the total size of the quarantined files, or `None` if there are none.
    pub fn bytes(&self) -> Option<u64> {
        self.bytes_in(&self.path())
    }

    fn bytes_in(&self, dir: &Path) -> Option<u64> {
        let bytes =
            |entry: DirEntry| if entry.is_dir { self.bytes_in(&dir.join(entry.name)) } else { Some(entry.bytes) };
        self.list(dir).ok()?.into_iter().filter_map(bytes).reduce(|sum, bytes| sum + bytes)
    }

    /// Moves the engine's files into quarantine.
    pub fn move_engine(&self) -> Result<()> {
        self.move_all(is_of_engine)
    }

    /// Quarantines the selected files and directories. The reserve stays, so that a new engine can open on a full disk.
    pub fn move_all(&self, is_selected: impl Fn(&OsStr) -> bool) -> Result<()> {
        let phase_of = |name: &OsStr| match FileType::parse(name) {
            FileType::Manifest(_) => 0,
            FileType::Table(_) => 2,
            FileType::Current => 3,
            _ => 1,
        };

        let should_move = |entry: &DirEntry| {
            is_selected(&entry.name)
                && !entry.belongs_to_volume()
                && ["LOCK", RESERVE, DAMAGED_DIR].iter().all(|name| entry.name != *name)
        };
        let run = || {
            let _lock = self.env.disk().lock_dir(&self.dirs[0])?;
            let target = subdir_path(self.numbers()?.first().map_or(1, |last| last + 1));
            for (phase, dir) in (0..4).concat_map(|phase| self.dirs.iter().map(move |dir| (phase, dir))) {
                self.move_entries(dir, &dir.join(&target), &|entry| {
                    should_move(entry) && phase_of(&entry.name) == phase
                })?;
            }
            Ok(())
        };
        run().map_err(|error| Error::io("quarantine the corrupt files in", &self.path(), error))
    }

    fn move_entries(&self, from: &Path, to: &Path, should_move: &dyn Fn(&DirEntry) -> bool) -> io::Result<()> {
        let disk = self.env.disk();
        let entries: Vec<_> = self.list(from)?.into_iter().filter(should_move).collect();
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

    /// Lists the numbered quarantine subdirectories, newest first.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let entries = self.list(&self.path())?;
        let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| entry.name.to_str()?.parse().ok()).collect();
        numbers.order_by(|one, other| other.cmp(one));
        Ok(numbers)
    }

    /// Lists quarantined databases by number, newest first. Stops at the first complete data directory, which belonged
    /// to another node.
    pub fn engines(&self) -> Result<Vec<u64>> {
        let to_error = |error| Error::io("list", &self.path(), error);
        let mut engines = Vec::new();
        for number in self.numbers().map_err(to_error)? {
            let entries = self.list(&self.dirs[0].join(subdir_path(number))).map_err(to_error)?;
            // A manual repair leaves a `lost` directory behind.
            if entries.iter().any(|entry| entry.is_dir && !is_of_engine(&entry.name) && entry.name != LOST_DIR) {
                break;
            }
            if !entries.is_empty() {
                engines.push(number);
            }
        }
        Ok(engines)
    }

    /// Returns a quarantined database's directory and the options for opening it in place.
    pub fn locate(&self, number: u64, options: &Options) -> (PathBuf, Options) {
        let mut options = Options { create_if_missing: false, error_if_exists: false, ..options.clone() };
        if let Some(cold) = &mut options.cold {
            cold.dir.push(subdir_path(number));
        }
        (self.dirs[0].join(subdir_path(number)), options)
    }

    /// Deletes the current database and restores a quarantined one in its place. Neither may be open.
    pub fn bring_back(&self, number: u64) -> Result<()> {
        let marker = self.dirs[0].join(subdir_path(number)).join(CHOSEN);
        write_file_atomic(self.env.disk(), &marker, b"").map_err(|error| Error::io("write", &marker, error))?;
        self.finish_return()
    }

    /// Completes an interrupted [restore](Self::bring_back), if any. Call this before opening the engine.
    pub fn finish_return(&self) -> Result<()> {
        let to_error = |error| Error::io("restore the quarantined files in", &self.path(), error);
        for number in self.numbers().map_err(to_error)? {
            self.finish(number).map_err(to_error)?;
        }
        Ok(())
    }

    fn finish(&self, number: u64) -> io::Result<()> {
        let disk = self.env.disk();
        let subdir = subdir_path(number);
        let source = self.dirs[0].join(&subdir);
        let entries = self.list(&source)?;
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        if !has(CHOSEN) && !has(RETURNING) {
            return Ok(());
        }

        let _lock = disk.lock_dir(&self.dirs[0])?;
        let is_data = |entry: &DirEntry| is_of_engine(&entry.name) && entry.name != RESERVE && entry.name != "LOCK";

        if has(CHOSEN) {
            for dir in &self.dirs {
                for entry in self.list(dir)?.into_iter().filter(is_data) {
                    let path = dir.join(entry.name);
                    if entry.is_dir { self.remove_tree(&path)? } else { disk.remove(&path)? }
                }
                disk.sync_dir(dir)?;
            }
            disk.rename(&source.join(CHOSEN), &source.join(RETURNING))?;
            disk.sync_dir(&source)?;
        }

        for dir in &self.dirs {
            self.move_entries(&dir.join(&subdir), dir, &|entry| is_data(entry) || entry.name == LOST_DIR)?;
        }
        for dir in self.dirs.iter().rev() {
            self.remove_tree(&dir.join(&subdir))?;
            // Ignore the result: the directory may still hold other quarantined databases.
            let _ = disk.remove_empty_dir(&dir.join(DAMAGED_DIR));
        }
        Ok(())
    }

    /// Deletes all quarantined files.
    pub fn remove(&self) -> Result<()> {
        for dir in self.dirs.iter().rev() {
            self.remove_tree(&dir.join(DAMAGED_DIR)).map_err(|error| Error::io("remove", &self.path(), error))?;
        }
        Ok(())
    }

    fn remove_tree(&self, dir: &Path) -> io::Result<()> {
        for entry in self.list(dir)? {
            let path = dir.join(entry.name);
            if entry.is_dir { self.remove_tree(&path)? } else { self.env.disk().remove(&path)? }
        }
        // Ignore the results: an empty directory is harmless, and files that reappear after a crash are deleted again.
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

/// Returns the path of a quarantine subdirectory, relative to the database directory.
fn subdir_path(number: u64) -> PathBuf {
    Path::new(DAMAGED_DIR).join(number.to_string())
}
