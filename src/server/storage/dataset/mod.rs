//! [`Dataset`]: keeps the [`DatasetRecord`] of a running server, and refuses a start that contradicts it.
//!
//! | the record says | the server refuses | unless the operator confirms it with |
//! |---|---|---|
//! | where the latest writes are | to start with [other files](contradictions) | `--confirm storage` |
//! | how far the append-only file reached at a clean stop | to load less of it | `--confirm storage` |
//! | that the data has a password | to start without one | `--confirm no-password` |
//! | where the data comes from | a full resync that may lack some of it | `REPLICAOF` |
//!
//! Memory-engine servers may share a directory, so one with its own file names has [its own record](neighbors). A server
//! that persists nothing has none, and a cluster node has one only if there is something to remember.
//!
//! Redis and releases up to 0.5.0 do not update the record. After a downgrade, it is therefore corrected from the traces
//! that they leave: an ID file of the disk engine, or an RDB file with another fingerprint.
//!
//! **Invariant:** the record names a file before that gets a write which the previous one lacks. **Tripped by**
//! `server_trusts_its_settings`. **Checked by** `sim/workloads/src/profile/node/audit/forgotten_settings.rs`.
//!
//! **Limits:** a server must be able to start on a full or read-only disk, so a failed update is only retried.

mod contradictions;
mod neighbors;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use aidb_redis::persistence::append_only::load::LogEnd;
use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, OLD_ID_FILE, OLD_RESTORE_FILE, Role, Storage};

use crate::config::security::Confirmation;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use aidb_engine::base::Error;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_env::{Env, OpenMode, read_file};
use aidb_redis::repository::restore::USERS_FILE;

/// An empty file by which releases up to 0.5.0 recorded that the disk engine has used a data directory last.
const DISK_ENGINE_MARKER: &str = "disk-engine";

pub(crate) use contradictions::has_keys;

/// A server's knowledge of its data.
pub(crate) struct Dataset {
    pub(crate) id: u64,
    pub(crate) is_restored: bool,
    is_node: bool,
    /// Where the latest writes were at startup, according to the directory's main record.
    main_storage: Storage,
    /// Held during disk I/O.
    state: Mutex<State>,
}

struct State {
    path: PathBuf,
    record: DatasetRecord,
    /// The contents of the file, if there is one.
    stored: Option<DatasetRecord>,
    /// Files that the record has taken over from, and which are deleted once it is stored.
    superseded: Vec<PathBuf>,
    has_failed: bool,
}

/// Returns the name of the record for a server with these settings.
pub(crate) fn file_name(config: &Config) -> String {
    let names = [setting::DBFILENAME.parameter, setting::APPENDDIRNAME.parameter, setting::APPENDFILENAME.parameter];
    if config.engine == EngineKind::Aidb || names.iter().all(|name| config.get(name) == name.default) {
        return DATASET_FILE.to_owned();
    }
    format!("{DATASET_FILE}-{:08x}", crc32fast::hash(names.map(|name| config.get(name)).join("/").as_bytes()))
}

/// Returns whether the operator may downgrade to a release that ignores the record.
fn may_downgrade(config: &Config) -> bool {
    config.value(setting::COMPATIBLE_WITH).is_some_and(|release| release <= aidb_engine::Release::V0_5_0)
}

/// Returns the files of earlier releases that the directory's main record takes over from.
fn old_files(config: &Config) -> Vec<PathBuf> {
    // Without the marker, such a release would prefer an exported RDB file if its settings file is empty.
    let keeps_marker = may_downgrade(config) && config.engine == EngineKind::Aidb;
    let names = [OLD_ID_FILE, OLD_RESTORE_FILE].into_iter().chain((!keeps_marker).then_some(DISK_ENGINE_MARKER));
    names.filter(|name| config.has_file(name)).map(|name| config.data_dir.join(name)).collect()
}

/// Returns a directory's main record, which is the `stored` one unless an earlier release has run there since.
fn migrate(config: &Config, stored: Option<DatasetRecord>) -> Result<DatasetRecord, ServerError> {
    let read_id = |name: &str| -> Result<Option<u64>, ServerError> {
        let path = config.data_dir.join(name);
        match read_file(Env::current().disk(), &path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(failure!("cannot read {}: {error}", path.display())),
            Ok(bytes) => {
                let digits = String::from_utf8_lossy(&bytes).split_whitespace().next().map(str::to_owned);
                Ok(digits.and_then(|digits| u64::from_str_radix(&digits, 16).ok()).filter(|id| *id != 0))
            }
        }
    };

    let restore = read_id(OLD_RESTORE_FILE)?;
    let engine_id = read_id(OLD_ID_FILE)?;
    let id = restore.or(engine_id);
    let (storage, is_protected) = match stored {
        // A crash may have kept the files that the record was built from.
        Some(stored) if id.is_none_or(|id| id == stored.id) => return Ok(stored),
        Some(stored) if stored.storage.is_memory() && engine_id.is_some() => (Storage::Unknown, stored.is_protected),
        Some(stored) => (stored.storage, stored.is_protected),
        None if config.has_file(DISK_ENGINE_MARKER) => (Storage::Engine, false),
        None => (Storage::Unknown, false),
    };
    let id = id.unwrap_or_else(|| Env::current().rand_u64());
    Ok(DatasetRecord { is_restored: restore.is_some(), storage, is_protected, ..DatasetRecord::new(id) })
}

/// Returns whether another program has replaced the RDB file that `record` describes.
fn has_foreign_dump(config: &Config, record: &DatasetRecord) -> Result<bool, Error> {
    match record.dump {
        Some(known) if record.storage.is_memory() && !record.is_saving => {
            Ok(![0, known].contains(&fingerprint(&config.dump_path())?))
        }
        _ => Ok(false),
    }
}

/// Identifies the contents of an RDB file by its length, its header and its checksum. A missing file has the value 0.
fn fingerprint(path: &Path) -> Result<u64, Error> {
    const END_BYTES: u64 = 256;

    let read = || {
        let file = Env::current().disk().open(path, OpenMode::Read)?;
        let len = file.len()?;
        let mut hasher = crc32fast::Hasher::new();
        let mut end = vec![0; len.min(END_BYTES) as usize];
        for offset in [0, len.saturating_sub(END_BYTES)] {
            file.read_exact_at(&mut end, offset)?;
            hasher.update(&end);
        }
        Ok::<_, std::io::Error>(len << 32 | u64::from(hasher.finalize()))
    };
    read()
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(0) } else { Err(Error::io("read", path, error)) })
}

impl Dataset {
    /// Reads the record, and checks that the server would load the latest data. Writes nothing.
    ///
    /// # Errors
    /// Fails if the record is unreadable or contradicts the settings. The message gives the remedy.
    pub(crate) fn open(config: &Config) -> Result<Dataset, ServerError> {
        let main_path = config.data_dir.join(DATASET_FILE);
        let path = config.data_dir.join(file_name(config));
        let mut superseded = if path == main_path { old_files(config) } else { Vec::new() };

        let stored_main = DatasetRecord::read(&Env::current(), &main_path)?;
        let main = migrate(config, stored_main.clone())?;
        let stored = if path == main_path { stored_main } else { DatasetRecord::read(&Env::current(), &path)? };
        let mut record = match &stored {
            _ if path == main_path => main.clone(),
            Some(stored) => stored.clone(),
            // A restore does not know which file names the server will use.
            None if main.role == Role::Restored && main.storage == Storage::Rdb => {
                superseded.push(main_path);
                main.clone()
            }
            None => DatasetRecord::new(Env::current().rand_u64()),
        };

        if !config.is_in_cluster() {
            superseded.extend(neighbors::inherit(config, &path, &mut record, stored.is_none())?);
        }

        if config.engine == EngineKind::Memory && has_foreign_dump(config, &record)? {
            record.storage = Storage::Rdb;
            // The file may have writes that no master has.
            record.role = Role::Master;
        }

        let checked = contradictions::check(config, &record, main.storage);
        planted!("server_trusts_its_settings" => let checked = Ok::<_, ServerError>(()));
        checked?;
        Ok(Dataset {
            id: record.id,
            is_restored: record.is_restored,
            is_node: config.is_in_cluster(),
            main_storage: main.storage,
            state: Mutex::new(State { path, record, stored, superseded, has_failed: false }),
        })
    }

    /// Checks that a server whose `default` user is not protected exposes no data that was.
    ///
    /// # Errors
    /// Fails if it would. The message gives the remedy.
    pub(crate) fn check_open_access(&self, config: &Config) -> Result<(), ServerError> {
        planted!("server_trusts_its_settings" => return Ok(()));
        if !self.state.lock().record.is_protected || config.confirms(Confirmation::NoPassword) {
            return Ok(());
        }

        let dir = config.data_dir.display();
        let is_unused = config.has_file(USERS_FILE) && config.value(setting::ACLFILE).is_empty();
        let users =
            if is_unused { format!("load its users with --aclfile {USERS_FILE}") } else { "define that user".into() };
        Err(failure!(
            "the data in {dir} had a password, but these settings give the default user full access without one: set \
             requirepass, {users}, or start once with `--confirm no-password`"
        ))
    }

    /// Checks that an append-only file which loads up to `end` has all that it had at the last clean stop.
    ///
    /// # Errors
    /// Fails if it has less. The message gives the remedy.
    pub(crate) fn check_log(&self, config: &Config, end: LogEnd) -> Result<(), Error> {
        let known = self.state.lock().record.log_end;
        let Some(known) = known.filter(|known| end < *known && !config.confirms(Confirmation::Storage)) else {
            return Ok(());
        };
        let problem = match end.first_increment == known.first_increment {
            true => format!("has only {} of the {} bytes that it had", end.bytes, known.bytes),
            false => "lacks the files that it had".to_owned(),
        };
        let what = format_args!(
            "the append-only file {problem} at the last clean stop: put it back, or restore a backup; if you have \
             truncated or replaced it on purpose, pass `--confirm storage` once"
        );
        Err(Error::persistence(&config.data_dir.join(config.value(setting::APPENDDIRNAME)), 0, what))
    }

    /// Records the outcome of the start, once the data is loaded and before any client writes.
    pub(crate) fn begin(&self, config: &Config, log_end: Option<LogEnd>, is_protected: bool) {
        let is_confirmed = config.confirms(Confirmation::Storage);
        let storage = match config.engine {
            _ if self.is_node => (self.main_storage != Storage::Unknown).then_some(Storage::Cluster),
            EngineKind::Aidb => Some(Storage::Engine),
            EngineKind::Memory if log_end.is_some() => Some(Storage::Aof),
            EngineKind::Memory => (is_confirmed || !config.save_points().is_empty()).then_some(Storage::Rdb),
        };
        let dump = (config.engine == EngineKind::Memory).then(|| fingerprint(&config.dump_path()).ok()).flatten();
        self.update(|record| {
            record.storage = match storage {
                Some(storage) => storage,
                // An append-only file that was current falls behind from now on.
                None if record.storage.is_memory() && !self.is_node => Storage::Rdb,
                None => record.storage,
            };
            record.is_protected = is_protected;
            record.server = neighbors::describe(config);
            record.log_end.take_if(|known| log_end.is_none_or(|end| end < *known));
            record.dump = dump;
            record.is_saving = false;
        });

        let main_path = config.data_dir.join(DATASET_FILE);
        if is_confirmed && self.main_storage == Storage::Engine && self.state.lock().path != main_path {
            let main = DatasetRecord { storage: Storage::Rdb, is_protected, ..DatasetRecord::new(self.id) };
            match main.write(&Env::current(), &main_path) {
                Ok(()) => self.state.lock().superseded.extend(old_files(config)),
                Err(error) => {
                    tracing::warn!(%error, "cannot record the change of engine, so the next start needs --confirm too");
                }
            }
        }
    }

    /// Records that the memory engine is about to replace its RDB file. Unless it `has_log`, that file gets writes which
    /// the append-only file lacks.
    ///
    /// # Errors
    /// Any I/O error, in which case the file must not be written.
    pub(crate) fn note_saving(&self, has_log: bool) -> Result<(), Error> {
        self.try_update(|record| {
            record.is_saving = true;
            // Until the new file is complete, an abandoned log is still newer than the previous one.
            if !has_log && record.storage != Storage::Neither {
                record.storage = Storage::Rdb;
            }
        })
    }

    /// Records the RDB file at `dump` after an attempt to save. It `is_latest` if that has succeeded without a log.
    pub(crate) fn note_saved(&self, dump: &Path, is_latest: bool) {
        self.update(|record| {
            record.dump = fingerprint(dump).ok();
            record.is_saving = false;
            if is_latest && record.storage == Storage::Neither {
                record.storage = Storage::Rdb;
            }
        });
    }

    /// Records that the append-only file, if there is one, has the same data as the RDB file.
    ///
    /// # Errors
    /// Any I/O error.
    pub(crate) fn note_files_agree(&self) -> Result<(), Error> {
        self.try_update(|record| record.storage = Storage::Both)
    }

    /// Records that the append-only file gets no further writes, if it has got them so far.
    pub(crate) fn note_log_closing(&self) {
        self.update(|record| {
            record.log_end = None;
            if record.storage == Storage::Aof {
                record.storage = Storage::Neither;
            }
        });
    }

    /// Returns whether the append-only file was turned off, and no RDB file has been saved since.
    pub(crate) fn needs_save(&self) -> bool {
        self.state.lock().record.storage == Storage::Neither
    }

    /// Records that the append-only file is complete, and gets all further writes.
    pub(crate) fn note_logging(&self) {
        self.update(|record| record.storage = Storage::Aof);
    }

    /// Records that the append-only file is durable up to `end`, as the server stops.
    pub(crate) fn note_log_end(&self, end: LogEnd) {
        if let Err(error) = self.try_update(|record| record.log_end = Some(end)) {
            tracing::info!(%error, "cannot record where the append-only file ends");
        }
    }

    pub(crate) fn note_protection(&self, is_protected: impl FnOnce() -> bool) {
        self.update(|record| record.is_protected = is_protected());
    }

    pub(crate) fn role(&self) -> Role {
        self.state.lock().record.role.clone()
    }

    /// Replaces the role with what `change` returns for the current one.
    pub(crate) fn change_role(&self, change: impl FnOnce(&Role) -> Role) {
        self.update(|record| record.role = change(&record.role));
    }

    /// Moves the record if the server's file names have changed.
    pub(crate) fn adopt(&self, config: &Config) {
        let path = config.data_dir.join(file_name(config));
        let state = &mut *self.state.lock();
        state.record.server = neighbors::describe(config);
        if state.path != path {
            state.superseded.retain(|superseded| *superseded != path);
            state.superseded.push(std::mem::replace(&mut state.path, path));
            state.stored = None;
        }
    }

    /// Changes the record, and stores it if necessary. Any later call retries a failure. Blocks on disk I/O.
    fn update(&self, change: impl FnOnce(&mut DatasetRecord)) {
        let updated = self.try_update(change);
        let had_failed = std::mem::replace(&mut self.state.lock().has_failed, updated.is_err());
        if let Err(error) = updated
            && !had_failed
        {
            tracing::warn!(%error, "cannot update the dataset record; retrying every second");
        }
    }

    fn try_update(&self, change: impl FnOnce(&mut DatasetRecord)) -> Result<(), Error> {
        let state = &mut *self.state.lock();
        change(&mut state.record);
        let State { path, record, stored, superseded, .. } = state;
        let is_needed = stored.is_some() || record.storage != Storage::Unknown || self.is_node && record.is_protected;
        if !is_needed {
            return Ok(());
        }

        if stored.as_ref() != Some(record) {
            let dir = path.parent().unwrap_or(path);
            Env::current().disk().create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
            // After a failure, the file may have either version.
            *stored = Some(DatasetRecord::new(0));
            record.write(&Env::current(), path)?;
            *stored = Some(record.clone());
        }
        for path in superseded.drain(..) {
            // Ignore the result: the record outranks these files.
            let _ = Env::current().disk().remove(&path);
        }
        Ok(())
    }
}
