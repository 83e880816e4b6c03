//! `sim trials`: runs seeds on behalf of `cargo mutate`.
//!
//! Each input line is `PROFILE SEED`, with the same profile names as `sweep`. Each response is one line, either
//! `passed HASH` or `failed VIOLATION`.

use super::sweep::ProfileSeeds;
use clap::Args;
use std::collections::BTreeSet;

/// Run the seeds on the standard input, and answer each with one line
#[derive(Args)]
pub(crate) struct Command;

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        for line in std::io::stdin().lines() {
            let line = line.map_err(|error| format!("cannot read the input: {error}"))?;
            let malformed = || format!("'{line}' is not a profile and a seed, such as 'engine 7'");
            let (name, seed) = line.split_once(' ').ok_or_else(malformed)?;
            let seed: u64 = seed.parse().map_err(|_| malformed())?;

            let (profile, seeds) = name.parse::<ProfileSeeds>()?.resolve(&(seed..seed));
            if !profile.can_run() {
                return Err(format!("profile {profile} needs the program sim-node"));
            }

            let outcome = profile.run(&profile.case(seeds.start, &BTreeSet::new())).outcome;
            match outcome.violation {
                Some(violation) => println!("failed {}", violation.to_string().replace('\n', " ")),
                None => println!("passed {:016x}", outcome.hash),
            }
        }
        Ok(true)
    }
}
