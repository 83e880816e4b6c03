//! The parent: runs every cell of every round in a child process and passes the figures to the report.

use super::raw::Raw;
use super::report::{self, Cell};
use super::subject::{Mode, System};
use crate::Result;
use crate::children::{Scratch, child};
use crate::figures::{Figures, median};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The parameters of a comparison.
pub struct Plan {
    /// The number of runs per cell.
    pub rounds: usize,
    /// The duration of each run in milliseconds.
    pub ms: u64,
    /// The compared systems.
    pub systems: Vec<System>,
    /// The workloads.
    pub modes: Vec<Mode>,
    /// The record sizes.
    pub sizes: Vec<usize>,
    /// The parent of the temporary directories.
    pub dir: PathBuf,
}

/// Runs the plan and prints the tables.
pub fn run(plan: &Plan) -> Result<()> {
    let scratch = Scratch::new(&plan.dir)?;
    let start = Instant::now();
    let mut runs: BTreeMap<Cell, Vec<Figures>> = BTreeMap::new();
    for round in 0..plan.rounds {
        for &bytes in &plan.sizes {
            for mut cell in cells(plan, bytes, round) {
                cell.bytes = bytes;
                let figures = one(plan, &cell, &scratch, round == 0)?;
                eprintln!("round {} {} {} {bytes} B: {:.0}/s", round + 1, cell.subject, cell.mode, figures.rate());
                runs.entry(cell).or_default().push(figures);
            }
        }
    }
    let medians = runs.into_iter().map(|(cell, figures)| (cell, median(figures))).collect();
    report::print(plan, &medians, start.elapsed());
    Ok(())
}

/// Lists the cells for one record size. The first system changes with each round.
fn cells(plan: &Plan, bytes: usize, round: usize) -> Vec<Cell> {
    let mut cells = Vec::new();
    let raw = |raw: Raw, mode: &str| Cell { subject: raw.name().into(), mode: mode.into(), bytes };
    for &mode in &plan.modes {
        let beside: &[Raw] = match mode {
            Mode::Sync(_) => &[Raw::Sync],
            Mode::Async => &[Raw::Write, Raw::WriteSynced],
            Mode::Read => &[Raw::Read],
            _ => &[],
        };
        let mut turn: Vec<Cell> = beside.iter().map(|&loops| raw(loops, &mode.name())).collect();
        let systems = plan.systems.iter().filter(|system| system.has(mode));
        turn.extend(systems.map(|system| Cell { subject: system.name().into(), mode: mode.name(), bytes }));
        let first = round % turn.len().max(1);
        turn.rotate_left(first);
        cells.extend(turn);
    }
    cells
}

/// A stream without waiting is measured this many times longer, because its first part only reaches the page cache.
const STREAM_TIMES: u64 = 5;

fn one(plan: &Plan, cell: &Cell, scratch: &Scratch, check: bool) -> Result<Figures> {
    let dir = scratch.empty("log")?;
    let warm = plan.ms / 6;
    let ms = if cell.mode == Mode::Async.name() { STREAM_TIMES * plan.ms } else { plan.ms };
    let location = dir.to_string_lossy();
    let words = [
        "log-child",
        &cell.subject,
        &cell.mode,
        &cell.bytes.to_string(),
        &ms.to_string(),
        &warm.to_string(),
        &location,
    ];
    let figures = walrus_child(&words, &dir)?;
    let total = figures.get("total").unwrap_or(0.0);
    let system = System::ALL.into_iter().find(|system| system.name() == cell.subject);
    if let Some(system) = system.filter(|_| check && cell.mode != Mode::Read.name())
        && let Some(found) = walrus_child(&["log-count", system.name(), &location], &dir)?.get("records")
        && found != total
    {
        return Err(format!("{} {}: {} records acknowledged, {found} recovered", cell.subject, cell.mode, total));
    }
    Ok(figures)
}

/// Runs a child with the environment variables that configure walrus.
fn walrus_child(words: &[&str], dir: &Path) -> Result<Figures> {
    child(words, &[("WALRUS_QUIET", "1".as_ref()), ("WALRUS_DATA_DIR", dir.as_os_str())])
}
