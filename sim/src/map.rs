//! [`map`]: the data of a replicated map, for the check of a test on several nodes.

use crate::SimEnv;
use aidb::replicated::{View, load_stopped};
use aidb::{Options, Result};
use std::path::Path;

/// Reads the map that the nodes of a test have left in `dir`, without starting them.
///
/// The view has every acknowledged write. Calls whose outcome was unknown may be there too, and so may keys that are due to expire.
///
/// # Errors
/// No node has the map in `dir`, or one is open or damaged.
pub fn map(disks: &[SimEnv], dir: impl AsRef<Path>) -> Result<View> {
    map_with(disks, dir, Options::default())
}

/// As [`map`], for nodes that need their `options` to be read, such as keys.
///
/// # Errors
/// As [`map`].
pub fn map_with(disks: &[SimEnv], dir: impl AsRef<Path>, options: Options) -> Result<View> {
    load_stopped(disks, dir.as_ref(), options)
}
