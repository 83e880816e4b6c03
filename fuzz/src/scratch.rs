//! [`Scratch`]: a temporary directory, for parsers that read their files from the operating system.
#![allow(clippy::disallowed_methods, reason = "the server reads these files through the host's environment")]

use std::fs;
use std::path::PathBuf;

/// A directory that is removed when the value is dropped.
pub struct Scratch(pub PathBuf);

impl Scratch {
    /// Creates a directory with these files. `name` separates the targets of one process.
    pub fn with(name: &str, files: &[(&str, &[u8])]) -> Scratch {
        let dir = std::env::temp_dir().join(format!("aidb-fuzz-{name}-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a temporary directory");
        for (name, bytes) in files {
            fs::write(dir.join(name), bytes).expect("a temporary file");
        }
        Scratch(dir)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
