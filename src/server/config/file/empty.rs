//! Chooses the defaults for a settings file that has no settings, and therefore no recognizable format.
//!
//! Such a file is first read as a `redis.conf`, which is all that releases up to 0.3.0 did. Once the flags and
//! variables are known, the first matching rule selects the engine:
//!
//! 1. An engine that the operator has chosen is used.
//! 2. Data that the disk engine has written last selects that engine. An RDB file next to it is only an export.
//! 3. Files that the memory engine would load select that engine.
//! 4. Any other disk engine data selects the disk engine.
//! 5. A file named `*.toml` selects the disk engine, unless the flags describe a Redis server or an in-memory cache.
//!
//! **Invariant:** a server finds its keys again if its file stays empty, or is emptied without changing `dir`.
//! **Checked by** `existing_data_and_then_the_file_name_select_the_engine`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, Storage};

use super::Format;
use crate::config::{Config, EngineKind, setting};
use aidb_engine::env::{Disk, Env, OpenMode};
use aidb_redis::repository::INCOMPLETE;
use aidb_redis::repository::restore::SETTINGS_FILE;

/// An empty file by which releases up to 0.5.0 recorded that the disk engine has used a data directory last.
pub(crate) const DISK_ENGINE_MARKER: &str = "disk-engine";

impl Config {
    /// Lists the data directory and, if `dir` is unset, the default directory of the other file format.
    pub(crate) fn candidate_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = vec![self.data_dir.clone()];
        let defaults = [Config::default().data_dir, Config::like_redis().data_dir];
        if !self.has(setting::DIR.parameter) && defaults.contains(&self.data_dir) {
            dirs.extend(defaults.into_iter().filter(|dir| *dir != self.data_dir));
        }
        dirs
    }

    /// Applies the rules above. `is_like_redis` says whether the command line asks for Redis' defaults.
    pub(crate) fn resolve_empty_file<E: Env>(&mut self, env: &E, is_like_redis: bool) {
        let Some(origin) = self.sources.origin.as_ref().filter(|origin| origin.was_empty) else { return };
        let is_toml = origin.path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
        let exists = |path: &Path| {
            let opened = env.disk().open(path, OpenMode::Read);
            // An unreadable file may hold data, but another user's directory is not ours.
            !opened.is_err_and(|error| match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => true,
                ErrorKind::PermissionDenied => !path.starts_with(&self.data_dir),
                _ => false,
            })
        };
        // The start reports an unreadable record.
        let is_engine_latest = |dir: &Path| match DatasetRecord::read(env, &dir.join(DATASET_FILE)) {
            Ok(Some(record)) => record.storage == Storage::Engine,
            _ => exists(&dir.join(DISK_ENGINE_MARKER)),
        };
        let Some(dir) = self.disk_engine_dir(&exists, &is_engine_latest, is_toml && !is_like_redis) else { return };

        let on_disk = self.with_disk_engine(dir, is_toml);
        // Some settings, such as eviction at `maxmemory`, work only in memory.
        if on_disk.validate().is_ok() {
            *self = on_disk;
        }
    }

    /// Returns the directory in which to run the disk engine, or `None` to keep the settings as they are.
    fn disk_engine_dir(
        &self,
        exists: &dyn Fn(&Path) -> bool,
        is_engine_latest: &dyn Fn(&Path) -> bool,
        prefers_disk: bool,
    ) -> Option<PathBuf> {
        let mut dirs = self.candidate_dirs();
        let has_engine = |dir: &&PathBuf| exists(&dir.join("CURRENT")) || exists(&dir.join("cluster/CURRENT"));
        let existing = dirs.iter().find(has_engine).cloned();
        if self.has(setting::ENGINE.parameter) {
            return existing.filter(|dir| self.engine == EngineKind::Aidb && *dir != self.data_dir);
        }
        if existing.as_deref().is_some_and(is_engine_latest) {
            return existing;
        }

        let has_file = |name: &str| exists(&self.data_dir.join(name));
        let aof = self.value(setting::APPENDFILENAME);
        let manifest = format!("{}/{aof}.manifest", self.value(setting::APPENDDIRNAME));
        let loads_aof = self.logs_writes() && (has_file(&manifest) || has_file(&aof));
        if has_file(&self.dbfilename) || loads_aof {
            return None;
        }

        let is_restored = has_file(SETTINGS_FILE) || has_file(INCOMPLETE);
        let is_cache = self.save_points.is_empty() && !self.logs_writes();
        if existing.is_some() || is_restored || is_cache || !prefers_disk {
            return existing;
        }

        // A relative `aclfile` is resolved in the data directory, which therefore must not move.
        let has_relative_acl = self.given(setting::ACLFILE).is_some_and(|file| Path::new(&file).is_relative());
        if has_relative_acl { Some(self.data_dir.clone()) } else { dirs.pop() }
    }

    /// Returns a copy in which the disk engine's defaults replace those of Redis.
    fn with_disk_engine(&self, data_dir: PathBuf, is_toml: bool) -> Config {
        let mut config = Config { engine: EngineKind::Aidb, data_dir, ..self.clone() };
        if !self.has(setting::SAVE.parameter) {
            config.save_points.clear();
        }

        // Remote clients that protected mode admits must still be able to connect.
        let credentials =
            [setting::REQUIREPASS.parameter, setting::REQUIREPASS_FILE.parameter, setting::ACLFILE.parameter];
        let has_credentials = credentials.iter().any(|parameter| self.has(parameter)) || !self.sources.users.is_empty();
        if self.protected_mode && !has_credentials && !self.has(setting::BIND.parameter) {
            config.bind = Config::default().bind;
        }

        if is_toml && let Some(origin) = &mut config.sources.origin {
            origin.format = Format::Toml;
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_data_and_then_the_file_name_select_the_engine() {
        // The last two columns have the disk engine's directory for `aikv.toml` and for `redis.conf`.
        for (settings, files, toml, conf) in [
            ("", "", Some("data"), None),
            ("dir=d", "./dump.rdb data/CURRENT", Some("d"), None),
            ("aclfile=users.acl", "", Some("."), None),
            ("save=", "", None, None),
            ("save=", "data/CURRENT", Some("data"), Some("data")),
            ("", "./CURRENT", Some("."), Some(".")),
            ("", "data/cluster/CURRENT", Some("data"), Some("data")),
            ("", "./dump.rdb", None, None),
            ("", "./restored-settings", None, None),
            ("dbfilename=my.rdb", "./my.rdb", None, None),
            ("appendonly=yes", "./appendonlydir/appendonly.aof.manifest", None, None),
            ("", "./dump.rdb data/CURRENT", None, None),
            ("dir=d", "d/dump.rdb d/CURRENT", None, None),
            ("dir=d", "d/dump.rdb d/CURRENT d/disk-engine", Some("d"), Some("d")),
            ("dir=d", "d/dump.rdb d/disk-engine", None, None),
            ("engine=memory", "data/CURRENT data/disk-engine", None, None),
            ("engine=aidb", "./CURRENT data/CURRENT", None, None),
            ("engine=aidb", "data/CURRENT", Some("data"), Some("data")),
        ] {
            let mut config = Config::like_redis();
            if let Some((name, value)) = settings.split_once('=') {
                config.set(name, value).unwrap();
            }
            let exists = |path: &Path| files.split(' ').any(|file| path == Path::new(file));
            let dirs = [true, false]
                .map(|is_toml| config.disk_engine_dir(&exists, &|dir| exists(&dir.join(DISK_ENGINE_MARKER)), is_toml));
            assert_eq!(dirs, [toml, conf].map(|dir| dir.map(PathBuf::from)), "{settings} with {files}");
        }
    }

    #[test]
    fn only_a_server_that_admits_remote_clients_keeps_listening_for_them() {
        for (name, value, first_address) in [
            ("timeout", "1", "127.0.0.1"),
            ("bind", "::1", "::1"),
            ("requirepass", "secret", "*"),
            ("protected-mode", "no", "*"),
        ] {
            let mut config = Config::like_redis();
            config.set(name, value).unwrap();
            assert_eq!(config.with_disk_engine("data".into(), true).bind[0], first_address, "{name}");
        }
    }
}
