//! `sim enum`: a crash before and after every disk operation.

use super::swarm::summary;
use super::{Common, Effort, clear_progress, progress, report};
use crate::campaign::enumerate;
use clap::Args;

/// Crash a workload before and after each of its disk writes, in every way, and again during recovery
///
/// Runs the seed's workload without other faults, and injects a process crash and five kinds of power loss before and
/// after each mutating disk operation (create, write, sync, rename, remove, truncate, directory sync). For a sample of
/// these crash points, a second crash is injected at each operation during recovery. Finally, each operation is failed
/// with a sync error, a write error and a full disk.
#[derive(Args)]
pub(crate) struct Command {
    /// The seed of the workload
    #[arg(long, short, default_value_t = 0)]
    seed: u64,
    /// Number of crash points whose recovery is crashed again
    #[arg(long, default_value_t = 50)]
    double: u64,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    effort: Effort,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let campaign = self.effort.campaign(self.common.planted()?);
        let result = enumerate(&campaign, self.common.profile, self.seed, self.double, &mut progress("crash points"));
        clear_progress();
        for failure in &result.totals.failures {
            report(failure);
        }

        summary(&result.totals);
        println!(
            "seed {}: {} disk writes, {} failures tested; {} crash points tested, {} of them with a second crash during recovery",
            self.seed,
            result.ios,
            result.failing,
            result.single + result.double,
            result.double
        );
        Ok(result.totals.failures.is_empty())
    }
}
