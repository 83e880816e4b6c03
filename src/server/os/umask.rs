//! `data-umask`: permissions for new files. The umask is process-wide, so data files are never exposed, even briefly.
//!
//! The log, pid file and Unix socket are meant for other programs, so they follow the inherited umask.

use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{Mode, RawMode};

use crate::config::{Config, setting};

static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Applies `data-umask` to this process, leaving the owner with full permissions. If it is unset, an inherited umask
/// that already excludes other users is kept.
pub fn restrict_files(config: &Config) {
    let inherited = match config.given(setting::DATA_UMASK) {
        Some(mask) => rustix::process::umask(Mode::from_raw_mode(mask.0 as RawMode) - Mode::RWXU),
        None => exclude_others(),
    };
    let _ = INHERITED.set(inherited);
}

/// Makes new files private to their owner, unless the umask already excludes other users. Returns the previous umask.
pub fn exclude_others() -> Mode {
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if inherited.contains(Mode::RWXO) {
        // Keep the group permissions that the operator chose.
        rustix::process::umask(inherited - Mode::RWXU);
    }
    inherited
}

/// Sets a new non-data file's permissions to `mode`, masked by the inherited umask.
pub(crate) fn exempt(path: &Path, mode: RawMode) {
    if let Some(inherited) = INHERITED.get() {
        // Ignore the result: some file systems do not support permissions.
        let _ = rustix::fs::chmod(path, Mode::from_raw_mode(mode) - *inherited);
    }
}
