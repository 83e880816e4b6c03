//! The encryption key file option, shared by all commands that open a database or log.

use crate::output::print_stderr;
use aidb_engine::{KeyRing, Options};
use aidb_env::Env;
use std::path::{Path, PathBuf};

/// The key file option, for commands that open a database.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct KeyFile {
    /// Encryption key file, with a key ID and 64 hexadecimal digits per line. The last key encrypts new files.
    /// If the last line is just 0, new files are not encrypted.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
}

impl KeyFile {
    /// Reads the key file, if one was given. Errors never include key material.
    pub(crate) fn ring(&self) -> Result<Option<KeyRing>, String> {
        self.key_file.as_deref().map(read).transpose()
    }

    /// If a key file was given, warns that the RDB file at `path` is not encrypted.
    pub(crate) fn warn_unencrypted(&self, path: &Path) {
        if self.key_file.is_some() {
            print_stderr(format_args!("aidb: warning: {} is not encrypted, since RDB files never are", path.display()));
        }
    }

    /// Returns the engine's options with these keys, sized for the container's memory limit.
    pub(crate) fn options(&self) -> Result<Options, String> {
        Ok(Options { encryption: self.ring()?, ..Options::default() }.within_container(&Env::current()))
    }
}

/// Reads the keys in `file`.
pub(crate) fn read(file: &Path) -> Result<KeyRing, String> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    KeyRing::parse(&text).map_err(|error| format!("{}: {error}", file.display()))
}
