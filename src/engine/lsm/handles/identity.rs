//! Reads and changes the [`Identity`] of an open database.

use super::db::DB;
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use crate::lsm::files::file_names::{IDENTITY, IDENTITY_TEMPORARY};
use crate::lsm::files::identity::{Identity, new_id};
use aidb_env::{read_file, write_beside};
use std::path::{Path, PathBuf};

impl DB {
    /// Returns a number that changes whenever the data is set back, or 0 if it never was.
    pub(crate) fn rollback_id(&self) -> Result<u64> {
        let core = self.core();
        Ok(Identity::read(&core.env, &core.dir)?.rollback)
    }

    /// Durably records that the data is about to be set back.
    pub(crate) fn record_rollback(&self) -> Result<()> {
        let core = self.core();
        core.change_identity(&|identity| Identity { rollback: new_id(&core.env), ..identity }).map(drop)
    }
}

impl Core {
    /// Returns the result of `change`, once that is durable.
    pub(in crate::lsm) fn change_identity(&self, change: &dyn Fn(Identity) -> Identity) -> Result<Identity> {
        let _exclusive = self.manifest.lock();
        self.check_open()?;
        let old = Identity::read(&self.env, &self.dir)?;
        let new = change(old);
        if new != old {
            let temporary = self.write_identity_temporary(new.encode().as_bytes())?;
            let path = self.dir.join(IDENTITY);
            self.env.disk().rename(&temporary, &path).map_err(|error| Error::io("rename to", &path, error))?;
        }

        // Even an unchanged file may be from a call that ended before this step.
        self.sync_dir(false)?;
        Ok(new)
    }

    /// Returns whether `other` is the database's own directory under another path.
    pub(in crate::lsm) fn is_own_dir(&self, other: &Path) -> Result<bool> {
        let _exclusive = self.manifest.lock();
        let disk = self.env.disk();
        let nonce = new_id(&self.env).to_string();
        let probe = self.write_identity_temporary(nonce.as_bytes())?;
        let is_own = read_file(disk, &other.join(IDENTITY_TEMPORARY)).is_ok_and(|bytes| bytes == nonce.as_bytes());
        disk.remove(&probe).map_err(|error| Error::io("remove", &probe, error))?;
        Ok(is_own)
    }

    /// Uses the reserve if necessary, because a database on a full disk has to be able to make a backup.
    fn write_identity_temporary(&self, bytes: &[u8]) -> Result<PathBuf> {
        let path = self.dir.join(IDENTITY);
        let write = || write_beside(self.env.disk(), &path, bytes, |_| Ok(()));
        self.space.with_reserve(|| write().map_err(|error| Error::io("write", &path, error)))
    }
}
