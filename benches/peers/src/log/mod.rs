//! `peers log`: this repository's log compared with okaywal, raft-engine and walrus-rust.
//!
//! Each table cell (system, workload, record size) runs for `--ms` in a child process with its own directory. Systems
//! alternate within a cell, and cells within a round, so that changes in machine load affect all of them equally.
//! Figures are medians over the rounds. In the first round, each log is also reopened to count its records. A full run
//! (3 rounds of 600 ms per cell, or 3 s for a stream) takes about 10 minutes, and `--quick` about one.
//!
//! The `ours`, `okay`, `raft` and `walrus` modules document how each system syncs, and `raw` has the baselines.

mod child;
mod okay;
mod ours;
mod raft;
pub mod raw;
mod report;
mod run;
mod subject;
mod walrus;

use crate::Result;
use crate::arguments::Arguments;
use child::Run;
use raw::Raw;
use std::path::{Path, PathBuf};
use std::time::Duration;
use subject::{Mode, System};

/// The usage of `peers log`.
pub const HELP: &str = "\
peers log [--quick] [--rounds N] [--ms N] [--only SYSTEM,..] [--modes MODE,..] [--sizes N,..] [--dir DIR]
    Compares logs. SYSTEM: aidb, okaywal, raft-engine, walrus. MODE: 'Sync x1', 'Sync x8', 'Sync x32', 'Batched(100)',
    'Batched(1000)', 'Async', 'stream of Batched(1000)', 'read'. A run takes some 10 minutes, with --quick one.";

/// Runs the comparison that `arguments` select.
pub fn compare(arguments: &[&str]) -> Result<()> {
    run::run(&plan(arguments)?)
}

/// Measures one cell in this process and prints it.
pub fn measure(name: &str, mode: &str, bytes: &str, ms: &str, warm: &str, dir: &Path) -> Result<()> {
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text} is not a number"));
    let run = Run {
        bytes: number(bytes)? as usize,
        time: Duration::from_millis(number(ms)?),
        warm_up: Duration::from_millis(number(warm)?),
        read_bytes: 256 << 20,
    };
    let mode = Mode::parse(mode).ok_or(format!("unknown workload {mode}"))?;
    if let Some(raw) = Raw::ALL.into_iter().find(|raw| raw.name() == name) {
        return child::raw(raw, mode, &run, dir);
    }
    child::system(system(name).ok_or(format!("unknown system {name}"))?, mode, &run, dir)
}

/// Counts the records of a finished cell in this process and prints their number.
pub fn count(name: &str, dir: &Path) -> Result<()> {
    child::count(system(name).ok_or(format!("unknown system {name}"))?, dir)
}

fn system(name: &str) -> Option<System> {
    System::ALL.into_iter().find(|system| system.name() == name)
}

fn plan(words: &[&str]) -> Result<run::Plan> {
    let mut plan = run::Plan {
        rounds: 3,
        ms: 600,
        systems: System::ALL.to_vec(),
        modes: [1, 8, 32].map(Mode::Sync).into_iter().chain([100, 1000].map(Mode::Batched)).collect(),
        sizes: vec![64, 1 << 10, 16 << 10, 64 << 10],
        dir: std::env::temp_dir(),
    };
    plan.modes.extend([Mode::Async, Mode::Stream(1000), Mode::Read]);
    let mut arguments = Arguments::new(words, HELP);
    while let Some(name) = arguments.next() {
        match name {
            "--quick" => (plan.rounds, plan.ms) = (1, 150),
            "--rounds" => plan.rounds = arguments.number()?.max(1) as usize,
            "--ms" => plan.ms = arguments.number()?.max(1),
            "--only" => plan.systems = arguments.list(system)?,
            "--modes" => plan.modes = arguments.list(Mode::parse)?,
            "--sizes" => plan.sizes = arguments.list(|size| size.parse().ok())?,
            "--dir" => plan.dir = PathBuf::from(arguments.value()?),
            _ => return Err(arguments.wrong()),
        }
    }
    Ok(plan)
}
