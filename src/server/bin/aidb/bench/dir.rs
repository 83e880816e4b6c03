//! The benchmark directory, and the safeguard against deleting unrelated files.
//!
//! ```text
//! <dir>/LOCK               held while a benchmark is running
//! <dir>/aidb-bench.state   one line of JSON (State), then one byte per key: the ledger. Absent while a workload writes
//! <dir>/aidb-bench.marker  identifies a directory created by the benchmark
//! <dir>/db/                the database; deleted by each fill
//! ```
//!
//! A non-empty directory without the marker is rejected, so the benchmark deletes only files that it created.

use super::data::Ledger;
use super::options::Options;
use aidb_env::{DirLock, Env};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const MARKER: &str = "aidb-bench.marker";
const STATE: &str = "aidb-bench.state";

/// The parameters that the database was loaded with, which a later run needs to verify its reads.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    num: u64,
    key_bytes: u32,
    value_bytes: u32,
    seed: u64,
    generation: u8,
}

impl State {
    fn from_options(options: &Options, generation: u8) -> State {
        let Options { num, key_bytes, value_bytes, seed, .. } = *options;
        State { num, key_bytes, value_bytes, seed, generation }
    }
}

/// A locked benchmark directory.
pub(super) struct BenchDir {
    dir: PathBuf,
    _lock: DirLock,
    temporary: Option<TempDir>,
}

impl BenchDir {
    /// Opens the directory in `options`, or creates a temporary one.
    pub(super) fn take(options: &Options) -> Result<BenchDir, String> {
        let (dir, temporary) = match &options.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let created = TempDir::with_prefix("aidb-bench-");
                let created = created.map_err(|error| format!("cannot create a directory: {error}; use --dir"))?;
                (created.path().to_owned(), Some(created))
            }
        };
        let with_path = |error| format!("cannot use {}: {error}", dir.display());
        Env::current().disk().create_dir_all(&dir).map_err(with_path)?;
        let names = Env::current().disk().list(&dir).map_err(with_path)?;
        if !names.iter().all(|entry| entry.belongs_to_volume()) && !dir.join(MARKER).is_file() {
            return Err(format!("{} is not empty and not a benchmark directory: choose another --dir", dir.display()));
        }

        fs::write(dir.join(MARKER), "made by aidb bench; its next run may delete what is in here\n")
            .map_err(with_path)?;
        let lock = Env::current().disk().lock_dir(&dir).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => format!("{} is in use by another run", dir.display()),
            _ => with_path(error),
        })?;
        Ok(BenchDir { dir, temporary, _lock: lock })
    }

    /// Returns the database path.
    pub(super) fn database(&self) -> PathBuf {
        self.dir.join("db")
    }

    /// Returns the path of the benchmark directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Deletes the database, if there is one.
    pub(super) fn clear(&self) -> Result<(), String> {
        self.delete_state()?;
        match fs::remove_dir_all(self.database()) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("cannot remove {}: {error}", self.database().display()))
            }
            _ => Ok(()),
        }
    }

    /// Deletes the state file. The database contents are unknown until the next [`save_state`](Self::save_state).
    pub(super) fn delete_state(&self) -> Result<(), String> {
        match fs::remove_file(self.dir.join(STATE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(format!("cannot remove {STATE}: {error}")),
            _ => Ok(()),
        }
    }

    /// Saves the ledger so that a later run can verify its reads.
    pub(super) fn save_state(&self, options: &Options, ledger: &Ledger) -> Result<(), String> {
        if self.temporary.is_some() {
            return Ok(());
        }
        let mut bytes =
            serde_json::to_vec(&State::from_options(options, ledger.last)).map_err(|error| error.to_string())?;
        bytes.push(b'\n');
        bytes.extend_from_slice(&ledger.to_bytes());
        fs::write(self.dir.join(STATE), bytes).map_err(|error| format!("cannot write {STATE}: {error}"))
    }

    /// Loads the ledger saved by the previous run. Returns `None` if the database must be filled first.
    pub(super) fn load_state(&self, options: &Options) -> Result<Option<Ledger>, String> {
        let bytes = match fs::read(self.dir.join(STATE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|error| format!("cannot read {STATE}: {error}"))?,
        };
        let corrupt = || format!("{} is damaged: begin with a fill", self.dir.join(STATE).display());
        let newline = bytes.iter().position(|&byte| byte == b'\n').ok_or_else(corrupt)?;
        let state: State = serde_json::from_slice(&bytes[..newline]).map_err(|_| corrupt())?;
        let ledger = &bytes[newline + 1..];
        if ledger.len() as u64 != state.num {
            return Err(corrupt());
        }

        if state != State::from_options(options, state.generation) {
            let State { num, key_bytes, value_bytes, seed, .. } = state;
            return Err(format!(
                "{} was loaded with --num {num} --key-bytes {key_bytes} --value-bytes {value_bytes} --seed {seed}: \
                 use the same options, or begin with a fill",
                self.dir.display()
            ));
        }
        Ok(Some(Ledger::from_bytes(ledger.to_vec(), state.generation)))
    }

    /// Returns the total size of the database files.
    pub(super) fn database_bytes(&self) -> u64 {
        fn dir_bytes(dir: &Path) -> u64 {
            let entries = Env::current().disk().list(dir).unwrap_or_default();
            entries.iter().map(|entry| if entry.is_dir { dir_bytes(&dir.join(&entry.name)) } else { entry.bytes }).sum()
        }
        dir_bytes(&self.database())
    }
}
