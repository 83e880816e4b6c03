//! Reads `Cargo.lock` to find out whether a test can call the `turmoil` crate directly.
//!
//! Turmoil's clock only advances one step at a time, so it falls behind when idle time is skipped. Our re-export adds
//! the difference, but a direct call can be neither corrected nor detected. A test that could make one runs every step.
//!
//! **Checked by** `a_direct_turmoil_dependency_sees_all_time`.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

const SIMULATOR: &str = env!("CARGO_PKG_NAME");

const HAS_TURMOIL: &str =
    "gap: cannot skip idle time, because another package depends on `turmoil`: use aidb_sim::turmoil instead";
const NO_LOCKFILE: &str = "gap: cannot skip idle time without its Cargo.lock: run it in its package's directory";

/// The warning that explains why idle time must not be skipped, if there is a reason.
pub(super) static NO_SKIPPING: LazyLock<Option<&str>> = LazyLock::new(|| match find() {
    Some(lockfile) => reaches_turmoil(&lockfile).then_some(HAS_TURMOIL),
    None => Some(NO_LOCKFILE),
});

/// Returns the nearest lockfile that includes the simulator.
fn find() -> Option<String> {
    let starts =
        [env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from), env::current_exe().ok(), env::current_dir().ok()];
    let dirs = starts.iter().flatten().flat_map(|start| start.ancestors());
    dirs.filter_map(|dir| fs::read_to_string(dir.join("Cargo.lock")).ok()).find(|text| text.contains(SIMULATOR))
}

/// Returns whether a package that uses the simulator also reaches turmoil by another path.
fn reaches_turmoil(lockfile: &str) -> bool {
    let mut edges = Vec::new();
    let mut package = "";
    for line in lockfile.lines() {
        let Some((before, quoted)) = line.split_once('"') else { continue };
        // A dependency's name is followed by its version if there are several.
        let name = quoted.split(['"', ' ']).next().unwrap_or_default();
        match before.trim() {
            "name =" => package = name,
            "" if package != SIMULATOR => edges.push((package, name)),
            _ => {}
        }
    }

    let tests = dependents(&edges, SIMULATOR);
    dependents(&edges, "turmoil").iter().any(|package| tests.contains(package))
}

/// Returns `root` and the packages that depend on it, directly or not.
fn dependents<'a>(edges: &[(&'a str, &str)], root: &'a str) -> Vec<&'a str> {
    let mut found = vec![root];
    while let Some((package, _)) = edges.iter().find(|(from, to)| found.contains(to) && !found.contains(from)) {
        found.push(package);
    }
    found
}
