//! `sim min`: shrinks a failing case while preserving its violation.

use super::{Common, load_case, report};
use crate::case::Case;
use crate::shrink::{Size, shrink_in_time};
use aidb_sim::FaultPlan;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;

/// Shrink a failing case: faults, operations, clients, magnitudes, preemptions
#[derive(Args)]
pub(crate) struct Command {
    /// A .simcase file or a seed
    case: String,
    /// Where to write the shrunk case [default: FILE with .min.simcase, or ./failures/]
    #[arg(long, short)]
    output: Option<PathBuf>,
    /// Maximum number of runs
    #[arg(long, default_value_t = 20_000)]
    runs: u64,
    /// Time limit, after which the smallest case so far is written
    #[arg(long, value_parser = super::duration, default_value = "5m")]
    time: Duration,
    #[command(flatten)]
    common: Common,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let case = load_case(&self.case, &self.common)?;
        let before = Size::of(&case);
        let (mut shrunk, runs) = shrink_in_time(&case, self.runs, self.time)?;
        if case.bites.is_empty() {
            shrunk.bites = shrunk.world.planted.iter().cloned().collect();
        }

        let path = self.output.unwrap_or_else(|| {
            let name =
                self.case.strip_suffix(".simcase").map_or(format!("failures/seed-{}", case.world.seed), str::to_owned);
            format!("{name}.min.simcase").into()
        });
        shrunk.write(&path)?;
        let after = Size::of(&shrunk);
        println!(
            "shrunk in {} runs from {} steps and {} clients to {} steps and {} clients",
            runs, before.steps, before.clients, after.steps, after.clients
        );
        print_details(&shrunk, "  ", usize::MAX);
        match &shrunk.violation {
            Some(violation) => println!("{violation}\n  case:    {}", path.display()),
            None => report(&shrunk),
        }
        Ok(true)
    }
}

/// Prints a case's faults, steps and schedule. The faults and steps are omitted if they exceed `lines_max` lines.
pub(super) fn print_details(case: &Case, indent: &str, lines_max: usize) {
    let mut lines = case.workload.lines();
    if let FaultPlan::Explicit(events) = &case.world.plan {
        lines.splice(0..0, events.iter().map(ToString::to_string));
    }
    if lines.len() <= lines_max {
        for line in &lines {
            println!("{indent}{line}");
        }
    }
    let switches = Size::of(case).switches;
    println!("{indent}schedule: {}", switches.map_or("by seed".into(), |count| format!("{count} switches")));
}
