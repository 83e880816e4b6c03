//! [`map`]: reads a replicated map's contents in the check phase of a multi-node test.

use aidb::replicated::View;
use aidb::{Options, Result};
use aidb_consensus::replicated::load_stopped;
use aidb_env::Env;
use std::path::Path;

/// Reads the map that the test's nodes left in `dir`, without starting them.
///
/// The view contains every acknowledged write. It may also contain writes with an unknown outcome and keys that are due
/// to expire.
///
/// # Errors
/// Fails if no node has a map in `dir`, or if one is still open or corrupted.
pub fn map(disks: &[Env], dir: impl AsRef<Path>) -> Result<View> {
    map_with(disks, dir, Options::default())
}

/// Like [`map`], for data that requires `options` to read, such as encryption keys.
///
/// # Errors
/// Same as [`map`].
pub fn map_with(disks: &[Env], dir: impl AsRef<Path>, options: Options) -> Result<View> {
    load_stopped(disks, dir.as_ref(), options)
}
