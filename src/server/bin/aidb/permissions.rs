//! Permissions for files that commands create.
//!
//! An embedded database's files follow the umask, as they do in its application. A server's files are inaccessible to
//! other users, as they are in `aikv`.

use crate::keys::KeyFile;
use aidb_engine::DB;
use aidb_redis::command::db::format::LAYOUT_KEY;
use rustix::fs::Mode;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Makes new files inaccessible to other users, unless the umask already does. Returns the previous umask.
pub(crate) fn restrict() -> Mode {
    aikv::exclude_others()
}

/// Calls [`restrict`] if `dir` is a server's data directory.
pub(crate) fn restrict_for(dir: &Path, keys: &KeyFile) {
    let inherited_umask = restrict();
    if !inherited_umask.contains(Mode::RWXO) && !is_server_dir(dir, keys) {
        rustix::process::umask(inherited_umask);
    }
}

/// Runs `fill`, which creates a database in `dir`. The files stay private until it is known whether they belong to a
/// server.
pub(crate) fn create_with_permissions<T>(
    dir: &Path,
    keys: &KeyFile,
    fill: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    let with_path = |error| format!("{}: {error}", dir.display());
    let is_new = !dir.exists();
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent).map_err(with_path)?;
    }

    let inherited_umask = restrict();
    let output = fill()?;
    if !inherited_umask.contains(Mode::RWXO) && !is_server_dir(dir, keys) {
        relax_recursively(dir, inherited_umask).map_err(with_path)?;
        if is_new {
            relax(dir, inherited_umask).map_err(with_path)?;
        }
    }
    Ok(output)
}

/// Gives everything under `dir` the permissions that it would have had with `mask`.
fn relax_recursively(dir: &Path, mask: Mode) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // `lost+found` belongs to the file system, not to the database.
        if entry.file_name() == "lost+found" {
            continue;
        }
        if entry.file_type()?.is_dir() {
            relax_recursively(&entry.path(), mask)?;
        }
        relax(&entry.path(), mask)?;
    }
    Ok(())
}

fn relax(path: &Path, mask: Mode) -> io::Result<()> {
    let default_mode = Mode::from_raw_mode(if path.is_dir() { 0o777 } else { 0o666 });
    Ok(rustix::fs::chmod(path, default_mode - mask)?)
}

fn is_server_dir(dir: &Path, keys: &KeyFile) -> bool {
    if dir.join("raft").is_dir() {
        // Cluster servers and replicated maps both have a Raft log, but a map's directory is named `node`.
        return !fs::canonicalize(dir).is_ok_and(|dir| dir.ends_with("node"));
    }
    let has_layout = || DB::open_read_only(dir, keys.options().ok()?).ok()?.contains_key(LAYOUT_KEY).ok();
    // If the database is unreadable, infer its kind from the permissions of the existing files.
    has_layout().unwrap_or_else(|| !has_world_readable_file(dir))
}

fn has_world_readable_file(dir: &Path) -> bool {
    let is_world_readable = |entry: fs::DirEntry| {
        entry.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0)
    };
    fs::read_dir(dir).is_ok_and(|entries| entries.flatten().any(is_world_readable))
}
