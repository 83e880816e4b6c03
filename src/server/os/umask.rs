//! `data-umask`: the rights of new files. The mask holds for the whole process, so that no file of data is open even for a moment.
//!
//! The log, the pid file and the Unix socket are for other programs. They get the rights that the inherited mask permits.

use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{Mode, RawMode};

use crate::server::config::{Config, setting};

static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Applies `data-umask` to this process. The owner keeps all rights. Without that setting, a umask that excludes others stays.
pub fn restrict_files(config: &Config) {
    let inherited = match config.given(setting::DATA_UMASK) {
        Some(mask) => rustix::process::umask(Mode::from_raw_mode(mask.0 as RawMode) - Mode::RWXU),
        None => exclude_others(),
    };
    let _ = INHERITED.set(inherited);
}

/// Closes new files to all but their owner, unless the umask excludes others already. Returns the former umask.
#[doc(hidden)]
pub fn exclude_others() -> Mode {
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if inherited.contains(Mode::RWXO) {
        // The operator has chosen the rights of the group.
        rustix::process::umask(inherited - Mode::RWXU);
    }
    inherited
}

/// Gives a new file without data those of the rights in `mode` that the inherited mask permits.
pub(crate) fn exempt(path: &Path, mode: RawMode) {
    if let Some(inherited) = INHERITED.get() {
        // Ignore the result: some file systems have no rights.
        let _ = rustix::fs::chmod(path, Mode::from_raw_mode(mode) - *inherited);
    }
}
