//! [`Program`]: the server that simulated worlds run. The crate `aidb-sim-node` compiles and installs it.

use aidb_redis::command::registry::Spec;
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// The server, compiled for the simulator.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// Runs the server with these command-line arguments until it exits.
    pub main: fn(&[String]) -> Result<(), String>,
    /// The server's planted bugs, as (name, description).
    pub planted_bugs: &'static [(&'static str, &'static str)],
    /// The server's coverage points.
    pub marks: &'static [&'static str],
    /// Lists the server's commands.
    pub commands: fn() -> Vec<&'static Spec>,
    /// Lists the server's settings with space-separated sample values (none for free text). Pass true to list only
    /// those that `CONFIG SET` accepts.
    pub settings: fn(bool) -> Vec<(&'static str, String)>,
}

static PROGRAM: OnceLock<Program> = OnceLock::new();

impl Program {
    /// Registers the server for all simulations in this process, unless one is already registered.
    pub fn install(self) {
        PROGRAM.get_or_init(|| self);
    }

    pub(crate) fn installed() -> Option<Program> {
        PROGRAM.get().copied()
    }
}

/// Returns the server's command specs, keyed by name.
pub(crate) fn specs() -> &'static BTreeMap<&'static str, &'static Spec> {
    static SPECS: OnceLock<BTreeMap<&str, &Spec>> = OnceLock::new();
    let program = || Program::installed().expect("this profile requires the sim-node binary");
    SPECS.get_or_init(|| (program().commands)().into_iter().map(|spec| (spec.name, spec)).collect())
}
