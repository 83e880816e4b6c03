//! `sim check`: verifies that the simulation is deterministic.

use super::{Common, Seeds};
use crate::campaign::{Fingerprint, fingerprint};
use clap::Args;

/// Run each seed twice in this process and once in another, and compare
///
/// Compares the hash of all events, their number, and the final state. The second process exposes any dependence on
/// memory addresses or hash map order.
#[derive(Args)]
pub(crate) struct Command {
    /// The seeds, as A..B or as a count
    #[arg(long, default_value = "50")]
    seeds: Seeds,
    #[command(flatten)]
    common: Common,
    /// Print only the fingerprints (used for the second process)
    #[arg(long, hide = true)]
    fingerprints: bool,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let profile = self.common.profile;
        if self.fingerprints {
            for seed in self.seeds.0 {
                println!("{}", format_fingerprint(seed, &fingerprint(profile, seed)));
            }
            return Ok(true);
        }

        let seeds = self.seeds.0;
        let program =
            std::env::current_exe().map_err(|error| format!("cannot locate the current executable: {error}"))?;
        let child = std::process::Command::new(program)
            .args(["check", "--fingerprints", "--profile", profile.name()])
            .args(["--seeds", &format!("{}..{}", seeds.start, seeds.end)])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot start the second process: {error}"))?;

        let local_runs: Vec<(String, String)> = seeds
            .clone()
            .map(|seed| {
                (
                    format_fingerprint(seed, &fingerprint(profile, seed)),
                    format_fingerprint(seed, &fingerprint(profile, seed)),
                )
            })
            .collect();
        let output =
            child.wait_with_output().map_err(|error| format!("cannot wait for the second process: {error}"))?;
        let child_runs = String::from_utf8_lossy(&output.stdout);
        let child_runs: Vec<&str> = child_runs.lines().collect();
        let mut deterministic = 0;

        for (index, (first, second)) in local_runs.iter().enumerate() {
            let other = child_runs.get(index).copied().unwrap_or("nothing");
            if first != second {
                println!("two runs in this process differ:\n  {first}\n  {second}");
            } else if first != other {
                println!("runs in two processes differ:\n  {first}\n  {other}");
            } else {
                deterministic += 1;
            }
        }
        println!("{deterministic} of {} seeds deterministic", local_runs.len());
        Ok(deterministic == local_runs.len())
    }
}

fn format_fingerprint(seed: u64, fingerprint: &Fingerprint) -> String {
    format!("seed {seed} hash {:016x} events {} state {:016x}", fingerprint.hash, fingerprint.events, fingerprint.state)
}
