//! Failure reports: HTML timelines, and signatures that group violations by cause.

pub mod page;
mod signature;

use std::path::Path;

/// Writes a file and creates its directory.
#[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
pub fn write(path: &Path, text: &str) -> Result<(), String> {
    let dir = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    dir.and_then(|()| std::fs::write(path, text)).map_err(|error| format!("cannot write {}: {error}", path.display()))
}
