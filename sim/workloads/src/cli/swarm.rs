//! `sim swarm` and `sim marks`: run many seeds, each with different faults, options and operations.

use super::{Common, Effort, Seeds, clear_progress, progress, report};
use crate::campaign::{Totals, swarm};
use crate::profile::Profile;
use clap::Args;

/// Run many seeds, each with its own faults, options and operations
#[derive(Args)]
pub(crate) struct Command {
    /// The seeds, as A..B
    #[arg(long, default_value = "0..1000")]
    seeds: Seeds,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    effort: Effort,
    /// Fail if a declared coverage point was never reached
    #[arg(long)]
    require_marks: bool,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let campaign = self.effort.campaign(self.common.planted()?);
        let totals = swarm(&campaign, self.common.profile, self.seeds.0, &mut progress("seeds"));
        clear_progress();
        for failure in &totals.failures {
            report(failure);
        }

        summary(&totals);
        for (kind, runs) in &totals.faults {
            println!("  {runs:>8} runs with {kind}");
        }

        let missed = missed(self.common.profile, &totals);
        let declared = self.common.profile.marks().len();
        println!("{} of {declared} coverage points reached", declared - missed.len());
        if !missed.is_empty() {
            println!("never reached: {}", missed.join(", "));
        }
        Ok(totals.failures.is_empty() && (missed.is_empty() || !self.require_marks))
    }
}

/// Prints a campaign's totals.
pub(super) fn summary(totals: &Totals) {
    let seconds = totals.took.as_secs_f64().max(1e-9);
    println!(
        "{} runs in {seconds:.1} s: {:.0} seeds/s, {:.0} crash runs/s, {:.1} simulated s/s",
        totals.runs,
        totals.runs as f64 / seconds,
        totals.crash_runs as f64 / seconds,
        totals.sim_ns as f64 / 1e9 / seconds
    );

    println!(
        "{} crashes, {} starts, {} recoveries checked, {} operations, {} events; {} runs ended by detected corruption; {} violations",
        totals.crashes,
        totals.incarnations,
        totals.recoveries,
        totals.operations,
        totals.events,
        totals.unavailable,
        totals.failures.len()
    );
}

fn missed(profile: Profile, totals: &Totals) -> Vec<&'static str> {
    profile.marks().into_iter().filter(|point| !totals.marks.contains_key(*point)).collect()
}

/// List the declared coverage points and how many of the seeds reach each; fails if one is never reached
#[derive(Args)]
pub(crate) struct Marks {
    /// The seeds, as A..B
    #[arg(long, default_value = "0..1000")]
    seeds: Seeds,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    effort: Effort,
}

impl Marks {
    pub(crate) fn run(self) -> Result<bool, String> {
        let campaign = self.effort.campaign(self.common.planted()?);
        let totals = swarm(&campaign, self.common.profile, self.seeds.0, &mut progress("seeds"));
        clear_progress();
        let declared = self.common.profile.marks();
        for point in &declared {
            match totals.marks.get(*point) {
                Some(runs) => println!("{runs:>8} runs  {point}"),
                None => println!("   never       {point}"),
            }
        }

        for (point, runs) in totals.marks.iter().filter(|(point, _)| !declared.contains(&point.as_str())) {
            println!("{runs:>8} runs  {point} (not declared)");
        }
        let missed = missed(self.common.profile, &totals).len();
        println!("{} of {} coverage points reached in {} runs", declared.len() - missed, declared.len(), totals.runs);
        Ok(missed == 0)
    }
}
