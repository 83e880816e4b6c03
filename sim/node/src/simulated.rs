//! The production server, recompiled to run on fibers with a simulated clock, disk and network.
//!
//! This package compiles `src/server` with the feature `fibers`, which takes the runtime and the environment from this
//! module. The workloads and checkers live in `aidb_workloads::profile::node`, and [`install`] registers this
//! server with them.

mod logs;
mod running;

pub(crate) use aidb_sim::host::Fibers as Host;
pub(crate) use running::RunningEnv as HostEnv;

use crate::flags::{Invocation, parse};
use crate::parameters::{Effect, PARAMETERS, SettingKind};
use aidb_sim::host::CountingAllocator;
use aidb_workloads::profile::node::Program;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::NEW;

/// Enables the `node` profile and its sub-profiles in this process. Later calls have no effect.
pub fn install() {
    logs::install();
    Program { main, planted_bugs: crate::PLANTED_BUGS, marks: crate::MARKS, commands: crate::command_specs, settings }
        .install();
}

/// See [`Program::settings`]. Numeric values stay near their minimums, so that even a small data set hits the limits.
fn settings(only_live: bool) -> Vec<(&'static str, String)> {
    let values = |kind| match kind {
        SettingKind::Flag => "yes no".to_owned(),
        SettingKind::Word(words) => words.join(" "),
        SettingKind::Number { min, max } | SettingKind::Bytes { min, max } => {
            [0, 1, 2, 200].map(|offset| max.min(min + offset).to_string()).join(" ")
        }
        SettingKind::Text => String::new(),
    };

    let selected = PARAMETERS
        .iter()
        .filter(|setting| setting.effect == Effect::Live || setting.effect == Effect::AtStart && !only_live);
    selected.map(|setting| (setting.name, values(setting.kind))).collect()
}

/// Runs `aikv` with the given arguments until it exits.
fn main(arguments: &[String]) -> std::result::Result<(), String> {
    match parse(&HostEnv, arguments, &[])? {
        Invocation::Run(config) => crate::run(*config),
        Invocation::Print(text) => Err(text),
    }
}
