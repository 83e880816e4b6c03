//! Persistence settings that a backup records and a restore writes to a file in the data directory.
//!
//! **Invariant:** a server never starts empty next to restored data. Recorded settings apply wherever the operator has
//! set none, and startup fails if the two select different engines. **Checked by**
//! `a_restored_directory_shows_its_data_and_keeps_new_writes` and `no_other_engine_hides_restored_data`.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use super::parameters::Parameter;
use super::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use aidb_env::{Env, OpenMode, read_file, write_file_atomic};
use aidb_redis::persistence::append_only::{Files, LogPaths};
use aidb_redis::repository::format::WRITER;
use aidb_redis::repository::restore::{RECORDED_SETTINGS, SETTINGS_FILE, UNUSED_LINE};
use aidb_redis::repository::{Choice, INCOMPLETE, Repository};

impl Config {
    /// Returns the name under which this server or cluster writes backups.
    fn backup_name(&self) -> String {
        match self.value(setting::BACKUP_NAME) {
            name if !name.is_empty() => name,
            _ if self.is_in_cluster() => self.value(setting::CLUSTER_NODES),
            _ => format!(
                "{} {} {}",
                self.bind.join(","),
                self.port,
                Env::current().disk().absolute(&self.data_dir).display()
            ),
        }
    }

    /// Selects the backup that `backup-restore-if-empty` restores.
    pub(crate) fn choose_backup(&self, repository: &Repository) -> aidb_engine::Result<Choice> {
        repository.choose_unattended(&self.backup_name(), !self.value(setting::BACKUP_NAME).is_empty())
    }

    /// Returns the settings to record in a backup. Cluster backups record only their name.
    pub(crate) fn recorded(&self) -> BTreeMap<String, String> {
        let defaults = Config { engine: self.engine, ..Config::default() };
        let is_recorded = |parameter: &&Parameter| match (parameter.name, self.engine) {
            _ if self.is_in_cluster() => false,
            ("engine" | "appendonly", EngineKind::Memory) => true,
            ("aclfile" | "appendfsync", _) | (_, EngineKind::Memory) => self.get(parameter) != defaults.get(parameter),
            _ => false,
        };
        let recorded = RECORDED_SETTINGS.into_iter().filter_map(Parameter::find).filter(is_recorded);
        let mut settings: BTreeMap<_, _> =
            recorded.map(|parameter| (parameter.name.to_owned(), self.get(parameter))).collect();
        settings.insert(WRITER.to_owned(), self.backup_name());

        let dir = Env::current().disk().absolute(&self.data_dir);
        if let Some(file) = settings.get_mut("aclfile")
            && let Ok(name) = dir.join(&*file).strip_prefix(&dir)
        {
            *file = name.display().to_string();
        }
        settings
    }

    /// Applies the settings recorded in a restored directory. Does nothing for other directories.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the configured settings would hide the restored data.
    pub(crate) fn apply_restored_settings(&mut self) -> Result<(), ServerError> {
        let env = Env::current();
        let disk = env.disk();
        let path = self.data_dir.join(SETTINGS_FILE);
        if self.is_in_cluster() || !self.has_file(SETTINGS_FILE) || self.has_file(INCOMPLETE) {
            return Ok(());
        }

        let failed = |why: &dyn std::fmt::Display| failure!("{}: {why}", path.display());
        let text = String::from_utf8_lossy(&read_file(disk, &path).map_err(|error| failed(&error))?).into_owned();
        let lines = || {
            text.lines()
                .filter_map(|line| line.split_once(' '))
                .filter_map(|(name, value)| Some((Parameter::find(name)?, value)))
        };
        let mut restored = Config { data_dir: self.data_dir.clone(), ..Config::default() };
        for (parameter, value) in lines() {
            restored.set(parameter.name, value).map_err(|why| failed(&why))?;
        }
        let apply_all = restored.has_data() && self.needs_settings_of(&restored)?;

        for (parameter, value) in
            lines().filter(|(parameter, _)| apply_all || ["appendfsync", "databases"].contains(&parameter.name))
        {
            if !self.has(parameter) {
                tracing::info!(
                    setting = %parameter.name,
                    %value,
                    path = %path.display(),
                    "using a setting from the restored backup"
                );
                self.set(parameter.name, value)?;
            }
        }

        self.validate()?;
        let Some(rest) = text.strip_prefix(UNUSED_LINE) else { return Ok(()) };
        if self.engine == EngineKind::Memory && !self.has_data() {
            match disk.rename(&restored.dump_path(), &self.dump_path()) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(failure!("cannot rename {}: {error}", restored.dump_path().display()));
                }
                _ => {}
            }
        }

        // Ignore the result: the memory engine may start from a read-only disk.
        let _ = disk.sync_dir(&self.data_dir).and_then(|()| write_file_atomic(disk, &path, rest.as_bytes()));
        Ok(())
    }

    /// Returns whether the current settings would hide the `restored` data or fail to persist new writes.
    fn needs_settings_of(&self, restored: &Config) -> Result<bool, ServerError> {
        if self.engine == restored.engine {
            let is_explicit = self.has(setting::SAVE.parameter) || self.has(setting::APPENDONLY.parameter);
            return Ok(!is_explicit && self.engine == EngineKind::Memory && self.save_points.is_empty());
        }

        match (self.has(setting::ENGINE.parameter), self.has_data()) {
            // With the on-disk engine, an RDB file is only an export.
            (false, has_data) => Ok(!has_data || self.engine == EngineKind::Memory),
            (true, true) => Ok(false),
            (true, false) => {
                let dir = self.data_dir.display();
                let engine = restored.engine_name();
                let tool = if self.engine == EngineKind::Aidb { "import" } else { "export" };
                Err(failure!(
                    "{dir} has restored data for --engine {engine}: choose that one, or convert it with `aidb {tool}`"
                ))
            }
        }
    }

    /// Returns whether the data directory contains files that the configured engine would load.
    pub(crate) fn has_data(&self) -> bool {
        match self.engine {
            EngineKind::Aidb => self.has_file("CURRENT"),
            EngineKind::Memory => self.has_file(&self.dbfilename) || self.has_aof(),
        }
    }

    /// Returns whether there is an append-only file, even if it is unreadable or has lost its manifest. An interrupted
    /// first rewrite leaves a manifest with nothing to load, which does not count.
    pub(crate) fn has_aof(&self) -> bool {
        let dir_name = self.value(setting::APPENDDIRNAME);
        let file_name = self.value(setting::APPENDFILENAME);
        let exists = self.has_file(&dir_name) || self.has_file(&file_name);
        let paths = LogPaths { data_dir: self.data_dir.clone(), dir_name, file_name };
        exists && !Files::find(&Env::current(), &paths).is_ok_and(|files| files.is_empty())
    }

    /// Returns whether a file exists in the data directory, even if it is unreadable.
    pub(crate) fn has_file(&self, name: &str) -> bool {
        let opened = Env::current().disk().open(&self.data_dir.join(name), OpenMode::Read);
        !opened.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
    }
}
