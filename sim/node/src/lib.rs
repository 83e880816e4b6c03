//! The production server, recompiled to run on fibers with a simulated clock, disk and network.
//!
//! `src/server` imports its runtime (`Host`) and environment (`HostEnv`) from whichever crate compiles it. The
//! workloads and checkers live in `aidb_sim::profile::node`, and [`install`] registers this server with them.
// The server's unit tests run in the `aidb` crate, so skip them here, even under `cargo test --lib`.
#![cfg(not(test))]

// The server imports the lower layers through `crate::` paths.
use aidb::*;
use {aidb_sim::host::Fibers as Host, running::RunningEnv as HostEnv};

mod logs;
#[doc(hidden)]
pub mod running;
#[doc(hidden)]
#[path = "../../../src/server/mod.rs"]
pub mod server;

use aidb_sim::host::CountingAllocator;
use aidb_sim::profile::node::Program;
use server::flags::{Invocation, parse};
use server::parameters::{Effect, PARAMETERS, SettingKind};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::NEW;

/// Enables the `node` profile and its sub-profiles in this process. Later calls have no effect.
pub fn install() {
    logs::install();
    Program {
        main,
        planted_bugs: server::PLANTED_BUGS,
        marks: server::MARKS,
        commands: server::command_specs,
        settings,
    }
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
    match parse(&HostEnv, arguments)? {
        Invocation::Run(config) => server::run(*config),
        Invocation::Print(text) => Err(text),
    }
}
