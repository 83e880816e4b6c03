//! Delegates commands that need the server to `sim-node`, a build of this binary that includes it.

use crate::case::Case;
use crate::profile::Profile;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Returns whether `argument` refers to a profile or case that this binary cannot run.
fn needs_server(argument: &str) -> bool {
    if argument.ends_with(".simcase") {
        return Case::read(argument.as_ref()).is_ok_and(|case| !case.profile.can_run());
    }
    argument.split(['=', ',', ':']).any(|word| word.parse().is_ok_and(|profile: Profile| !profile.can_run()))
}

/// Returns the Cargo profile that built `executable`, which its directory is named after.
fn cargo_profile(executable: &Path) -> &OsStr {
    let directory = executable.parent().and_then(Path::file_name);
    directory.filter(|name| *name != "debug").unwrap_or("dev".as_ref())
}

/// Replaces this process with `sim-node` if any command-line argument requires the server.
///
/// # Errors
/// Fails if `sim-node` cannot be started.
pub(super) fn if_needed() -> Result<(), String> {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if !arguments.iter().filter_map(|argument| argument.to_str()).any(needs_server) {
        return Ok(());
    }

    let current_exe =
        std::env::current_exe().map_err(|error| format!("cannot locate the current executable: {error}"))?;
    let is_run_by_cargo = std::env::var_os("CARGO_BIN_EXE_sim").is_none()
        && std::env::var_os("CARGO_MANIFEST_DIR").is_some_and(|dir| dir == env!("CARGO_MANIFEST_DIR"));
    let cargo = if is_run_by_cargo { std::env::var_os("CARGO") } else { None };
    let mut command = match cargo {
        // Go through cargo, because someone using `cargo run` expects an up-to-date build.
        Some(cargo) => {
            let mut command = Command::new(cargo);
            command.args(["run", "--manifest-path", concat!(env!("CARGO_MANIFEST_DIR"), "/../node/Cargo.toml")]);
            command.args(["--features", "simulator", "--profile"]).arg(cargo_profile(&current_exe)).arg("--");
            command
        }
        None => Command::new(current_exe.with_file_name("sim-node")),
    };
    let error = command.args(arguments).exec();
    Err(format!("this profile runs in sim-node, which cannot be started ({error}): use `cargo sim`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sim_node_is_built_with_the_same_cargo_profile() {
        let executables = ["target/debug/sim", "target/sim/sim", "target/release/sim"];
        assert_eq!(executables.map(|path| cargo_profile(path.as_ref())), ["dev", "sim", "release"]);
    }
}
