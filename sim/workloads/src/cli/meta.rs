//! `sim meta`: checks that an operation log gives the same results under different option sets.

use super::{Common, Seeds};
use crate::profile::Profile;
use crate::profile::engine::meta;
use clap::Args;

/// Run one operation log under many sets of options and compare every answer
///
/// If the results differ, shrinks the log, its individual steps and the options, in that order.
#[derive(Args)]
pub(crate) struct Command {
    /// The seeds, as A..B or as a count
    #[arg(long, default_value = "100")]
    seeds: Seeds,
    /// Random option sets per log
    #[arg(long, default_value_t = 8)]
    sets: u64,
    /// Maximum number of shrinking attempts
    #[arg(long, default_value_t = 3_000)]
    tries: u64,
    #[command(flatten)]
    common: Common,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        if self.common.profile != Profile::Engine {
            return Err(format!("profile {} has no such options; use --profile engine", self.common.profile));
        }
        let planted = self.common.planted()?;
        let count = self.seeds.0.end - self.seeds.0.start;
        for seed in self.seeds.0 {
            if let Some(difference) = meta::check(seed, self.sets, &planted) {
                println!("DIFFERENT ANSWERS to the log of seed {seed}; shrunk to:");
                println!("{}", difference.reduced(self.tries));
                let bugs: String = planted.iter().map(|bug| format!(" --planted {bug}")).collect();
                let next = seed + 1;
                let sets = self.sets;
                println!("  replay: cargo sim meta --seeds {seed}..{next} --sets {sets}{bugs}");
                return Ok(false);
            }
        }
        println!("{count} logs under {} sets of options each: the same answers", self.sets + 1);
        Ok(true)
    }
}
