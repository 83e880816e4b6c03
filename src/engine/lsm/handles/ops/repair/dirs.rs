//! [`Dirs`]: locks the main and cold directories, and tracks which one holds each table.

use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::lsm::config::options::Options;
use crate::lsm::core::recovery::lock;
use crate::lsm::data::manifest::cold_tables::ignore_harmless_corruption;
use crate::lsm::files::cold::{self, ColdStorage};
use crate::lsm::files::file_names::{FileType, table_path};
use aidb_env::{DirEntry, DirLock, Env};
use std::io;
use std::path::{Path, PathBuf};

/// The directories that hold a database's files.
pub(super) struct Dirs<'a> {
    pub(super) main: &'a Path,
    cold: Option<ColdStorage>,
    cold_tables: SortedSet<u64>,
    _locks: Vec<DirLock>,
}

impl<'a> Dirs<'a> {
    /// Locks `main` and its cold directory: the one in the options, or else the last one known.
    pub(super) fn lock(env: &Env, main: &'a Path, options: &Options) -> Result<Dirs<'a>> {
        let mut locks = vec![lock(env, main, options)?.1];
        let known = cold::known(env, main, options.cold.as_ref());
        let cold = ignore_harmless_corruption(env, main, options.encryption.as_ref(), known)?;
        let mut cold_tables = SortedSet::new();
        if let Some(ColdStorage { dir, .. }) = &cold {
            let entries = env.disk().list(dir).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => Error::invalid_argument(format_args!(
                    "the cold directory {} of {main} is missing: mount its disk, or specify its new path. If it \
                     is lost, remove {main}/COLD and run the repair again to recover the remaining data",
                    dir.display(),
                    main = main.display()
                )),
                _ => Error::io("list", dir, error),
            })?;
            cold_tables.extend(entries.iter().filter_map(|entry| FileType::parse(&entry.name).table()));
            locks.push(lock(env, dir, &Options { create_if_missing: false, ..options.clone() })?.1);
        }
        Ok(Dirs { main, cold, cold_tables, _locks: locks })
    }

    /// Returns both directories.
    pub(super) fn all(&self) -> impl Iterator<Item = &Path> {
        [self.main].into_iter().chain(self.cold.iter().map(|cold| &*cold.dir))
    }

    /// Lists both directories.
    pub(super) fn list(&self, env: &Env) -> Result<Vec<DirEntry>> {
        let list = |dir| env.disk().list(dir).map_err(|error| Error::io("list", dir, error));
        Ok(self.all().map(list).collect::<Result<Vec<_>>>()?.concat())
    }

    pub(super) fn is_cold(&self, number: u64) -> bool {
        self.cold_tables.contains(&number)
    }

    /// Returns a table's path in whichever directory holds it.
    pub(super) fn table(&self, number: u64) -> PathBuf {
        match &self.cold {
            Some(cold) if self.is_cold(number) => table_path(&cold.dir, number),
            _ => table_path(self.main, number),
        }
    }

    /// Assigns the new table `number` to the directory that its level belongs in.
    pub(super) fn place(&mut self, number: u64, level: usize, levels: usize) {
        if self.cold.as_ref().is_some_and(|cold| cold.has_level(level, levels)) {
            self.cold_tables.insert(number);
        }
    }
}
