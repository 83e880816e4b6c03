//! Creates, builds and removes the index of key names according to `name-index`, on a background thread.
//!
//! Releases that lack the index refuse to open data that has one, but their repair tools do not, and may drop entries
//! or records. Every release starts a repair by writing `REPAIRING.tmp` and renaming it, so the server keeps a file
//! with that name as a *seal*, which no repair leaves in place.
//!
//! **Invariant:** an index is used only if its seal has existed ever since it was created. **Checked by**
//! `an_index_is_rebuilt_after_a_repair_that_knows_nothing_of_it`.

use std::io;
use std::path::Path;

use aidb_engine::base::{Error, Result};
use aidb_env::{Env, OpenMode, write_file_atomic};
use aidb_redis::command::Databases;
use aidb_redis::command::db::names::NameIndexState;

const SEAL: &str = "REPAIRING.tmp";
const SEAL_TEXT: &[u8] =
    b"No repair is in progress. A repair removes this file, which makes the server rebuild its name index.\n";

/// Invalidates an index that may have been through a repair. Must be called before any command runs.
pub(super) fn check_seal(databases: &Databases, dir: &Path) {
    if databases.name_index_state() != NameIndexState::Off
        && Env::current().disk().open(&dir.join(SEAL), OpenMode::Read).is_err()
    {
        tracing::warn!("discarding the name index, because the data may have been repaired since it was built");
        databases.invalidate_name_index();
    }
}

/// Returns the status for `INFO`.
pub(crate) fn status(databases: &Databases, is_wanted: bool) -> &'static str {
    match (databases.name_index_state(), is_wanted) {
        (NameIndexState::Ready, true) => "ready",
        (_, true) => "building",
        (NameIndexState::Off, false) => "off",
        (_, false) => "removing",
    }
}

/// Returns whether the index matches the setting.
pub(crate) fn is_settled(databases: &Databases, is_wanted: bool) -> bool {
    databases.name_index_state() == if is_wanted { NameIndexState::Ready } else { NameIndexState::Off }
}

/// Takes one short step toward the setting.
pub(crate) fn advance(databases: &Databases, dir: &Path, is_wanted: bool) -> Result<()> {
    let seal = dir.join(SEAL);
    match (databases.name_index_state(), is_wanted) {
        (NameIndexState::Ready, true) | (NameIndexState::Off, false) => {}
        (NameIndexState::Off, true) => {
            // A power loss must not bring an invalid index back once it is sealed.
            databases.sync()?;
            write_file_atomic(Env::current().disk(), &seal, SEAL_TEXT)
                .map_err(|error| Error::io("write", &seal, error))?;
            databases.create_name_index()?;
            tracing::info!("building the name index");
        }
        (NameIndexState::Building(_), true) => {
            databases.build_name_index()?;
            if is_settled(databases, true) {
                tracing::info!("the name index is ready");
            }
        }
        (NameIndexState::Invalid, _) | (_, false) => {
            if let Err(error) = Env::current().disk().remove(&seal)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(Error::io("remove", &seal, error));
            }
            databases.remove_name_index()?;
            databases.sync()?;
            tracing::info!("removed the name index");
        }
    }
    Ok(())
}
