//! [`Owners`]: which database made each backup in a directory, and which one may add the next.
//!
//! A directory belongs to one database at a time. A restored copy or a checkpoint of the owner takes it over, because
//! it normally replaces the original. If the original makes another backup after all, it gets the directory back, and
//! the copy is refused from then on. A mistake with a copy therefore never stops the backups of the original.
//!
//! Releases before 0.6.0 recorded no owner. The first owner adopts their newest backups as far back as each shares a
//! table with the next. The others count as those of one unknown database.
//!
//! **Invariant:** no backup of one database causes a backup of another to be purged, and an unrelated database is
//! refused. **Tripped by** `backup_purge_ignores_owners` and `backup_accepts_any_database`.

use super::format::TableFile;
use super::store::Store;
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use crate::lsm::files::identity::format::{Owner, decode_owners, encode_owners};
use crate::lsm::files::identity::{Identity, new_id};
use aidb_env::planted;
use aidb_env::{read_file, write_file_atomic};
use std::io;
use std::path::Path;

/// The owners of a backup directory, oldest first. A database may occur several times.
pub(super) struct Owners(Vec<Owner>);

impl Owners {
    pub(super) fn read(store: &Store<'_>) -> Result<Owners> {
        let path = store.owners_path();
        let bytes = match read_file(store.env.disk(), &path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Owners(Vec::new())),
            Err(error) => return Err(Error::read(&path, error)),
        };
        let corrupt = || Error::corruption(&path, 0, "checksum mismatch: delete this file, which no restore needs");
        let mut owners = decode_owners(&bytes).ok_or_else(corrupt)?;

        // An owner is recorded before its first backup, which may have failed or been deleted.
        let newest = store.numbers()?.last().copied().unwrap_or(0);
        owners.retain(|owner| owner.first_backup <= newest);
        Ok(Owners(owners))
    }

    /// Returns the ID of the database that made the newest backup, or 0 if that is unknown.
    pub(super) fn current(&self) -> u64 {
        self.of_backup(u64::MAX)
    }

    /// Returns the ID of the database that made backup `number`, or 0 if that is unknown.
    pub(super) fn of_backup(&self, number: u64) -> u64 {
        self.0.iter().rfind(|owner| owner.first_backup <= number).map_or(0, |owner| owner.id)
    }

    /// Returns the ID under which `core` adds backups to `store`, or fails if it may not.
    pub(super) fn admit(&self, core: &Core, store: &Store<'_>) -> Result<u64> {
        let mut identity = core.change_identity(&|identity| match identity.id {
            0 => Identity { id: new_id(&core.env), ..identity },
            _ => identity,
        })?;
        if let Some(known) = self.0.iter().rfind(|owner| owner.id == identity.id)
            && is_copy_of(core, identity, Path::new(&known.dir))?
        {
            identity = core.change_identity(&|old| Identity { id: new_id(&core.env), parent: old.id, ..old })?;
        }

        let Some(current) = self.0.last() else { return Ok(identity.id) };
        planted!("backup_accepts_any_database" => return Ok(identity.id));
        let seniority = |id| self.0.iter().position(|owner| owner.id == id);
        let is_admitted = match seniority(identity.id) {
            Some(own) => Some(own) <= seniority(current.id),
            None => identity.parent == current.id,
        };
        if is_admitted {
            return Ok(identity.id);
        }
        Err(Error::invalid_argument(format_args!(
            "{} holds the backups of another database, which was at {}: give each database its own backup directory, \
             or delete {} if this one has replaced it",
            store.dir().display(),
            current.dir,
            store.owners_path().display()
        )))
    }

    /// Durably records that `owner` makes its first or next backup, which has these `tables`.
    pub(super) fn record(mut self, store: &Store<'_>, mut owner: Owner, tables: &[TableFile]) -> Result<()> {
        match self.0.last_mut() {
            Some(current) if current.id == owner.id && current.dir == owner.dir => return Ok(()),
            Some(current) if current.id == owner.id => current.dir = owner.dir,
            Some(_) => self.0.push(owner),
            None => {
                owner.first_backup = first_related_backup(store, tables)?.unwrap_or(owner.first_backup);
                self.0.push(owner);
            }
        }

        let path = store.owners_path();
        let written = write_file_atomic(store.env.disk(), &path, encode_owners(&self.0).as_bytes());
        written.map_err(|error| Error::io("write", &path, error))
    }
}

/// Returns whether the database's files were copied from `original`, which is still there.
fn is_copy_of(core: &Core, identity: Identity, original: &Path) -> Result<bool> {
    let has_same_id = || Identity::read(&core.env, original).is_ok_and(|other| other.id == identity.id);
    Ok(original != core.dir && has_same_id() && !core.is_own_dir(original)?)
}

/// Returns the start of the chain of backups in which each shares a table with the next, and the last with `tables`.
fn first_related_backup(store: &Store<'_>, tables: &[TableFile]) -> Result<Option<u64>> {
    let mut first = None;
    let mut next_tables = tables.to_vec();
    for number in store.numbers()?.into_iter().rev() {
        let Ok(backup) = store.read(number) else { break };
        if !backup.tables.iter().any(|table| next_tables.binary_search(table).is_ok()) {
            break;
        }
        first = Some(number);
        next_tables = backup.tables;
    }
    Ok(first)
}
