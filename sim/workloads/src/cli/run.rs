//! `sim run`: runs one seed and prints every detail.

use super::{Common, report};
use crate::shrink::{Size, finished};
use clap::Args;

/// Run one seed and print the result
#[derive(Args)]
pub(crate) struct Command {
    /// The seed
    #[arg(long, short)]
    seed: u64,
    #[command(flatten)]
    common: Common,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let case = self.common.profile.case(self.seed, &self.common.planted()?);
        let run = case.run();
        let outcome = &run.outcome;
        let size = Size::of(&case);
        println!(
            "seed {}: {} steps of {} clients over {}",
            self.seed,
            size.steps,
            size.clients,
            case.workload.subject()
        );

        println!(
            "{} starts, {} crashes, {} recoveries checked, {} operations, {} disk writes",
            outcome.incarnations, outcome.crashes, run.counts.recoveries, run.counts.operations, outcome.mutating_ios
        );
        for event in &outcome.fired {
            println!("  {event}");
        }

        for damage in &outcome.damage {
            println!("  corrupted: {} bytes of {} at {} ({})", damage.bytes, damage.path, damage.offset, damage.what);
        }
        if run.unavailable {
            println!("the database detected the corruption and refused to open");
        }

        println!(
            "hash {:016x}, state {:016x}, {} events, {:.6} simulated seconds",
            outcome.hash,
            outcome.state_hash,
            outcome.events,
            outcome.sim_ns as f64 / 1e9
        );

        if outcome.violation.is_some() {
            report(&finished(&case, &run));
            return Ok(false);
        }
        println!("no violation");
        Ok(true)
    }
}
