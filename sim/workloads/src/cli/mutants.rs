//! `sim mutants`: checks that the simulation detects planted bugs.

use super::{Common, Effort};
use crate::campaign::{Mutant, mutants};
use crate::check::checker;
use crate::profile::Profile;
use clap::Args;

/// A profile, and the planted bugs that only it can reach.
type ProfileBugs = (Profile, &'static [(&'static str, &'static str)]);

const OTHER_PROFILES: &[ProfileBugs] =
    &[(Profile::Aof, aidb_engine::aof::STORE_PLANTED_BUGS), (Profile::Txn, aidb_engine::lsm::TXN_PLANTED_BUGS)];

/// Enable each planted bug in turn and count the seeds needed to detect it
///
/// Verifies that the checkers work. Fails unless every bug is found.
#[derive(Args)]
pub(crate) struct Command {
    /// Only these bugs [default: all]
    names: Vec<String>,
    /// Maximum number of seeds per bug
    #[arg(long, default_value_t = 5_000)]
    seeds: u64,
    /// Only list the bugs
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    effort: Effort,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let mut bugs = self.common.profile.planted_bugs();
        // Some bugs are unreachable from the engine profile, so search for them with the profile that can reach them.
        let other_profiles: &[ProfileBugs] = if self.common.profile == Profile::Engine { OTHER_PROFILES } else { &[] };
        bugs.extend(other_profiles.iter().flat_map(|(_, bugs)| *bugs));
        if let Some(name) = self.names.iter().find(|name| !bugs.iter().any(|(known, _)| known == name)) {
            return Err(format!(
                "there is no planted bug '{name}' in this profile; see --list, or choose another --profile"
            ));
        }

        if self.list {
            for (name, description) in &bugs {
                println!("{name:40} {description}");
            }
            return Ok(true);
        }

        let campaign = self.effort.campaign(std::collections::BTreeSet::new());
        let mut found = mutants(&campaign, self.common.profile, &self.names, self.seeds, &print_details);
        let wanted = |name: &&str| self.names.is_empty() || self.names.iter().any(|wanted| wanted == name);
        for (profile, bugs) in other_profiles {
            let names: Vec<String> = bugs.iter().map(|(name, _)| *name).filter(wanted).map(str::to_owned).collect();
            if !names.is_empty() {
                found.extend(mutants(&campaign, *profile, &names, self.seeds, &print_details));
            }
        }

        let count = found.iter().filter(|mutant| mutant.found.is_some()).count();
        println!("{count} of {} planted bugs found", found.len());
        Ok(count == found.len())
    }
}

fn print_details(mutant: &Mutant) {
    match mutant.found.as_ref().and_then(|case| case.violation.as_ref()) {
        Some(violation) => {
            let checker = checker(&violation.kind);
            println!("{:40} {:>6} seeds  {checker} ({})", mutant.name, mutant.seeds, violation.kind);
        }
        None => println!("{:40} NOT FOUND in {} seeds: {}", mutant.name, mutant.seeds, mutant.what),
    }
}
