//! [`Identity`]: tells a database from its copies, and records that its data has been set back.
//!
//! Backups use the ID to find out whose directory they are writing to, and sequences use the rollback ID to skip the
//! IDs that the data no longer knows of. A database has no `IDENTITY` file until one of these needs it, and opening
//! never reads it.

pub mod format;

pub(in crate::lsm) use format::Identity;

use super::file_names::IDENTITY;
use crate::base::hash::hash64;
use crate::base::{Error, Result};
use aidb_env::{Env, read_file, write_file_atomic};
use std::io;
use std::path::Path;

impl Identity {
    /// Returns a new identity for a copy of the database `parent`, which may go on without it.
    pub(in crate::lsm) fn of_copy(env: &Env, parent: u64) -> Identity {
        Identity { id: new_id(env), parent, rollback: new_id(env) }
    }

    /// Reads the identity of the database in `dir`. All IDs are 0 if it has none.
    pub(in crate::lsm) fn read(env: &Env, dir: &Path) -> Result<Identity> {
        let path = dir.join(IDENTITY);
        let bytes = match read_file(env.disk(), &path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Identity::default()),
            Err(error) => return Err(Error::read(&path, error)),
        };

        // The safe reading of a corrupt file is an unrelated database that has been set back.
        let unknown = hash64(&bytes, 0).max(1);
        Ok(Identity::decode(&bytes).unwrap_or(Identity { id: unknown, parent: 0, rollback: unknown }))
    }

    /// Durably replaces the identity of the closed database in `dir`.
    pub(in crate::lsm) fn write(&self, env: &Env, dir: &Path) -> Result<()> {
        let path = dir.join(IDENTITY);
        let written = write_file_atomic(env.disk(), &path, self.encode().as_bytes());
        written.map_err(|error| Error::io("write", &path, error))
    }
}

pub(in crate::lsm) fn new_id(env: &Env) -> u64 {
    env.rand_u64().max(1)
}

/// Durably records that the database in `dir` may lack acknowledged writes. No engine may have it open.
pub fn record_rollback(env: &Env, dir: &Path) -> Result<()> {
    Identity { rollback: new_id(env), ..Identity::read(env, dir)? }.write(env, dir)
}
