//! The build commit. It is embedded only in the binaries, so that a new commit does not recompile the library.

/// From the variable `AIDB_COMMIT` of the build, or else from git. It is empty outside a checkout.
pub(crate) const COMMIT: &str = match option_env!("AIDB_COMMIT") {
    Some(commit) => commit,
    None => git_version::git_version!(args = ["--always", "--abbrev=8", "--exclude=*", "--dirty"], fallback = ""),
};
