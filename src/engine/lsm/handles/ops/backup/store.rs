//! [`Store`]: file names in a backup directory, and reading its manifests.
//!
//! The names are `LOCK`, `OWNERS`, `BACKUP-NNNNNN`, `tables/NNNNNN-CCCCCCCCCCCCCCCC.sst` (number, then checksum in
//! hexadecimal) and `.val`, and `logs/NNNNNN.log`. A file that is being written has `.tmp` appended. Files with other
//! names are left alone.

use super::format::{Manifest, Outline, TableFile};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::files::crypt::{FileKey, FileKind, KeyRing};
use crate::lsm::files::file_names::parse_number;
use aidb_env::{DirEntry, DirLock, Env, read_file};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

/// A backup directory.
pub(super) struct Store<'a> {
    pub(super) env: &'a Env,
    dir: &'a Path,
}

impl<'a> Store<'a> {
    pub(super) fn new(env: &'a Env, dir: &'a Path) -> Store<'a> {
        Store { env, dir }
    }

    /// Returns the directory.
    pub(super) fn dir(&self) -> &Path {
        self.dir
    }

    pub(super) fn tables_dir(&self) -> PathBuf {
        self.dir.join("tables")
    }

    pub(super) fn logs_dir(&self) -> PathBuf {
        self.dir.join("logs")
    }

    pub(super) fn owners_path(&self) -> PathBuf {
        self.dir.join("OWNERS")
    }

    pub(super) fn manifest_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("BACKUP-{number:06}"))
    }

    pub(super) fn table_path(&self, table: &TableFile) -> PathBuf {
        self.tables_dir().join(format!("{:06}-{:016x}.sst", table.file_no, table.crc))
    }

    /// Like [`table_path`](Self::table_path), for a blob file.
    pub(super) fn value_path(&self, file: &TableFile) -> PathBuf {
        self.table_path(file).with_extension("val")
    }

    pub(super) fn log_path(&self, number: u64) -> PathBuf {
        self.logs_dir().join(format!("{number:06}.log"))
    }

    /// Takes the exclusive lock needed to add or remove backups.
    pub(super) fn lock(&self) -> Result<DirLock> {
        self.env.disk().lock_dir(self.dir).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::locked_by(self.dir, &error),
            _ => Error::io("lock", self.dir, error),
        })
    }

    /// Returns the numbers of all backups, ascending, including those with an unreadable manifest.
    pub(super) fn numbers(&self) -> Result<Vec<u64>> {
        let entries = self.env.disk().list(self.dir).map_err(|error| Error::io("list", self.dir, error))?;
        let number = |entry: &DirEntry| parse_number(entry.name.to_str()?.strip_prefix("BACKUP-")?);
        let mut numbers: Vec<u64> = entries.iter().filter_map(number).collect();
        numbers.order();
        Ok(numbers)
    }

    /// Reads the part of backup `number`'s manifest that needs no keys.
    pub(super) fn read(&self, number: u64) -> Result<Outline> {
        let path = self.manifest_path(number);
        let bytes = read_file(self.env.disk(), &path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Error::not_found(format_args!("there is no backup {number} in {}", self.dir.display()))
            }
            _ => Error::read(&path, error),
        })?;
        Outline::decode(&bytes, number).map_err(|(offset, what)| Error::corruption(&path, offset, what))
    }

    /// Reads backup `number`'s full manifest. If the backup is encrypted, `keys` must contain its key.
    pub(super) fn open(&self, number: u64, keys: Option<&KeyRing>) -> Result<Manifest> {
        let path = self.manifest_path(number);
        let corruption = |(offset, what)| Error::corruption(&path, offset, what);
        let outline = self.read(number)?;
        let header = outline.key_header().map_err(corruption)?;
        let key = header.map(|header| FileKey::open(keys, FileKind::Manifest, outline.manifest_no, header, &path));
        outline.open(key.transpose()?.as_ref()).map_err(corruption)
    }

    /// Lists a subdirectory. A missing one counts as empty.
    pub(super) fn entries(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        match self.env.disk().list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed.map_err(|error| Error::io("list", dir, error)),
        }
    }

    /// Lists the tables with their actual lengths.
    pub(super) fn tables(&self) -> Result<Vec<TableFile>> {
        let entries = self.entries(&self.tables_dir())?;
        Ok(entries.iter().filter_map(|entry| parse_table(&entry.name, ".sst", entry.bytes)).collect())
    }

    /// Lists the blob files with their actual lengths.
    pub(super) fn values(&self) -> Result<Vec<TableFile>> {
        let entries = self.entries(&self.tables_dir())?;
        Ok(entries.iter().filter_map(|entry| parse_table(&entry.name, ".val", entry.bytes)).collect())
    }

    /// Lists the backup numbers that have a log file.
    pub(super) fn logs(&self) -> Result<Vec<u64>> {
        let entries = self.entries(&self.logs_dir())?;
        Ok(entries.iter().filter_map(|entry| parse_number(entry.name.to_str()?.strip_suffix(".log")?)).collect())
    }

    pub(super) fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))
    }

    /// Removes a file, returning false if it did not exist.
    pub(super) fn remove(&self, path: &Path) -> Result<bool> {
        match self.env.disk().remove(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(Error::io("remove", path, error)),
        }
    }

    /// Removes temporary files left by an interrupted backup.
    pub(super) fn remove_temporary(&self) -> Result<()> {
        for entry in self.entries(&self.tables_dir())? {
            let number = entry.name.to_str().and_then(|name| parse_number(name.strip_suffix(".tmp")?));
            if let Some(number) = number {
                self.remove(&self.temporary_path(number))?;
            }
        }
        Ok(())
    }

    /// Returns the temporary path used while copying file `number`.
    pub(super) fn temporary_path(&self, number: u64) -> PathBuf {
        self.tables_dir().join(format!("{number:06}.tmp"))
    }
}

fn parse_table(name: &OsStr, extension: &str, bytes: u64) -> Option<TableFile> {
    let (number, crc) = name.to_str()?.strip_suffix(extension)?.split_once('-')?;
    let file_no = parse_number(number)?;
    let crc = u64::from_str_radix(crc, 16).ok().filter(|value| format!("{value:016x}") == crc)?;
    Some(TableFile { file_no, bytes, crc })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_table_names_parse() {
        let env = Env::current();
        let store = Store::new(&env, Path::new("/backups"));
        let table = TableFile { file_no: 7, bytes: 9, crc: 0xab };
        let path = store.table_path(&table);
        assert_eq!(path, Path::new("/backups/tables/000007-00000000000000ab.sst"));
        assert_eq!(parse_table(path.file_name().unwrap(), ".sst", 9), Some(table));
        for name in ["000007.sst", "7-00000000000000ab.sst", "000007-ab.sst", "000007-00000000000000AB.sst", "x"] {
            assert_eq!(parse_table(OsStr::new(name), ".sst", 0), None, "{name}");
        }
    }
}
