//! The build commit. It is embedded only in the binaries, so that a new commit does not recompile the library.

/// The commit hash, from `AIDB_COMMIT` at build time or else from git. Empty if neither is available.
pub(crate) const COMMIT: &str = match option_env!("AIDB_COMMIT") {
    Some(commit) => commit,
    None => git_version::git_version!(args = ["--always", "--abbrev=8", "--exclude=*", "--dirty"], fallback = ""),
};
