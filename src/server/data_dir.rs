//! [`DataDir`] ties a server process to the data directory that it started with, and notices when that is deleted.
//!
//! An engine holds its own directories. The server's other files, such as the backlog, snapshots and the dataset record, are
//! reached through `Env::current()`, so the whole process [shares](aidb_env::Disk::share_held_dirs) that hold.
//!
//! The cron task checks once a second, so that an idle server reports a deletion too. The memory engine's directory may
//! not exist until the first save, and is held from the check that finds it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Server;
use aidb_engine::base::Error;
use aidb_env::Env;
use aidb_env::Mutex;

/// The state of the data directory.
#[derive(Default)]
pub(crate) struct DataDir {
    /// False for a server that shares its process with others.
    owns_process: AtomicBool,
    held: OnceLock<Env>,
    /// Set while the last check found the memory engine's files deleted.
    deletion: Mutex<Option<Error>>,
}

impl Server {
    /// Makes every path into the data directory lead to the present one, for as long as this process runs.
    pub(crate) fn hold_data_dir(&self) {
        self.data_dir.owns_process.store(true, Ordering::Relaxed);
        let env = self.backend.engine().map_or(&self.env, |engine| engine.env());

        // The next check tries again after a failure.
        if let Ok(held) = env.hold_dir(&env.disk().absolute(&self.config().data_dir)) {
            self.data_dir.held.get_or_init(|| held).disk().share_held_dirs();
        }
    }

    /// Stops accepting writes if the files that they go to have been deleted. May block on the disk.
    pub(crate) fn check_data_dir(&self) {
        if self.data_dir.owns_process.load(Ordering::Relaxed) && self.data_dir.held.get().is_none() {
            self.hold_data_dir();
        }

        self.note_protection();

        if let Some(engine) = self.backend.engine() {
            return engine.check_files();
        }
        let deletion = self.check_memory_engine_files().err();
        *self.data_dir.deletion.lock() = deletion;
    }

    /// Records whether the data has a password, so that a restart cannot drop it unnoticed. May block on the disk.
    pub(crate) fn note_protection(&self) {
        if self.loading.is_over() {
            self.backend.dataset.note_protection(|| self.users.default_user().is_protected());
        }
    }

    /// Returns the error that names the deleted directory or file, if there is one. Does no I/O.
    pub(crate) fn deletion(&self) -> Option<Error> {
        match self.backend.engine() {
            Some(engine) => engine.poison_error().filter(Error::is_deleted),
            None => self.data_dir.deletion.lock().clone(),
        }
    }

    fn check_memory_engine_files(&self) -> Result<(), Error> {
        if let Some(log) = self.backend.databases().command_log() {
            log.check_files()?;
        }

        let config = self.config();
        if config.save_points.is_empty() {
            return Ok(());
        }
        let Some(held) = self.data_dir.held.get() else { return Ok(()) };
        held.disk().check_dirs().map_err(|error| {
            self.saves.note_failure();
            Error::io("save to", &config.dump_path(), error)
        })
    }
}
