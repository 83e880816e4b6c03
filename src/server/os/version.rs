//! The release version and build commit. The binary supplies the commit, which the library does not know.

use std::sync::OnceLock;

pub(crate) const NUMBER: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit that `--version` and `INFO` show. Later calls do nothing.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// Returns the commit, with the suffix `-dirty` if the build had uncommitted changes.
pub(crate) fn commit() -> Option<&'static str> {
    COMMIT.get().copied().filter(|commit| !commit.is_empty())
}

/// Returns the version number, followed by the commit if it is known.
pub(crate) fn full() -> String {
    commit().map_or(NUMBER.to_owned(), |commit| format!("{NUMBER} ({commit})"))
}
