//! Lets tools discover a database's cold directory. If the `COLD` file is corrupt, the MANIFEST shows whether one is
//! needed.

use super::{read_current, read_manifest};
use crate::base::concat_map::ConcatMap;
use crate::base::{ErrorKind, Result};
use crate::log::KeyRing;
use crate::lsm::files::cold::{ColdStorage, last_used};
use aidb_env::Env;
use std::path::Path;

impl ColdStorage {
    /// Returns the cold storage with which the engine in directory `path` was last opened, for tools that know only
    /// this path. Returns `None` if it never had a cold directory.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) if the `COLD` file is corrupt and cold tables may exist, or an I/O
    /// error.
    pub fn of(path: impl AsRef<Path>) -> Result<Option<ColdStorage>> {
        ColdStorage::of_in(&Env::current(), path)
    }

    /// Like [`of`](Self::of), but runs in `env`.
    ///
    /// # Errors
    /// Same as [`of`](Self::of).
    pub fn of_in(env: &Env, path: impl AsRef<Path>) -> Result<Option<ColdStorage>> {
        let dir = path.as_ref();
        ignore_harmless_corruption(env, dir, None, last_used(env, dir))
    }
}

/// Returns `found`, the result of reading the `COLD` file in `dir`. Corruption is ignored if there are no cold tables,
/// because the file may have held nothing but a format marker's explanation.
pub(in crate::lsm) fn ignore_harmless_corruption(
    env: &Env,
    dir: &Path,
    keys: Option<&KeyRing>,
    found: Result<Option<ColdStorage>>,
) -> Result<Option<ColdStorage>> {
    match found {
        Err(error) if error.is_corruption() && has_no_cold_table(env, dir, keys)? => Ok(None),
        found => found,
    }
}

/// Returns whether the current MANIFEST is readable and has never listed a cold table.
fn has_no_cold_table(env: &Env, dir: &Path, keys: Option<&KeyRing>) -> Result<bool> {
    let edits = match read_current(env, dir).and_then(|number| read_manifest(env, dir, number, keys)) {
        Ok((edits, _)) => edits,
        Err(error) if *error.kind() == ErrorKind::Io => return Err(error),
        Err(_) => return Ok(false),
    };
    let mut tables = edits.iter().concat_map(|edit| &edit.trees).concat_map(|tree| &tree.added);
    Ok(tables.all(|(_, table)| !table.is_cold))
}
