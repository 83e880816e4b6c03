//! Child processes that measure one cell each, and their directory.
//!
//! A separate process isolates each system's peak memory, CPU time and bytes written.

use crate::Result;
use crate::figures::Figures;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A scratch directory that is removed at the end of the run.
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates one in `dir`, which must be on a disk.
    pub fn new(dir: &Path) -> Result<Scratch> {
        const TMPFS: u32 = 0x0102_1994;
        let file_system = rustix::fs::statfs(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        if file_system.f_type as u32 == TMPFS {
            let dir = dir.display();
            return Err(format!("{dir} is in memory, where syncs are free; choose another directory with --dir"));
        }
        Ok(Scratch(dir.join(format!("aidb-peers-{}", std::process::id()))))
    }

    /// Removes the files of the last child and returns a new directory.
    pub fn empty(&self, name: &str) -> Result<PathBuf> {
        let _ = std::fs::remove_dir_all(&self.0);
        let dir = self.0.join(name);
        std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(dir)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs this program with `words` and `variables`, and returns the figures that it printed.
pub fn child(words: &[&str], variables: &[(&str, &OsStr)]) -> Result<Figures> {
    let name = words[1..].join(" ");
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let output = Command::new(program)
        .args(words)
        .envs(variables.iter().copied())
        .output()
        .map_err(|error| format!("{name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(Figures::parse(&String::from_utf8_lossy(&output.stdout)))
}
