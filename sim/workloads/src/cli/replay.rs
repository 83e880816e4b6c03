//! `sim replay`: runs a stored case again.

use crate::case::Case;
use crate::check::checker;
use aidb_sim::runtime::knobs::{self, KnobUse};
use clap::Args;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Replay a .simcase, and report whether it still fails and whether the run is identical
#[derive(Args)]
pub(crate) struct Command {
    /// The .simcase files
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Keep these knobs at their production values, to find out which ones a failure needs. This changes the
    /// schedule too, so a failure that disappears may not need them
    #[arg(long, value_name = "KNOB", value_delimiter = ',')]
    keep: Vec<String>,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        if let Some(name) = self.keep.iter().find(|name| !knobs::DECLARED.contains_key(name.as_str())) {
            return Err(format!("'{name}' is not a knob"));
        }

        let mut clean = true;
        for file in &self.files {
            let case = Case::read(file)?;
            let known = case.profile.planted_bugs();
            for name in case.world.planted.iter().filter(|name| known.iter().all(|(known, _)| known != name)) {
                eprintln!("warning: {} plants '{name}', which is not a bug of its profile", file.display());
            }

            let (outcome, uses) = knobs::record(&self.keep, || case.run().outcome);
            let same = if outcome.hash == case.hash { "the same run" } else { "differs from the recorded run" };
            match &outcome.violation {
                Some(violation) => {
                    println!("{}: VIOLATION ({}): {violation}", file.display(), checker(&violation.kind));
                    clean = false;
                }
                None => println!("{}: no violation", file.display()),
            }
            println!("  hash {:016x}, {} events: {same}", outcome.hash, outcome.events);
            print_lowered(&uses);
        }
        Ok(clean)
    }
}

/// Prints the knobs that the run lowered, with their values.
fn print_lowered(uses: &BTreeMap<&str, KnobUse>) {
    for (label, is_crossed) in [("lowered and crossed", true), ("lowered, not crossed", false)] {
        let selected = uses.iter().filter(|(_, used)| used.is_crossed == is_crossed);
        let values: Vec<_> = selected.filter_map(|(name, used)| Some(format!("{name}={}", used.lowered_to?))).collect();
        if !values.is_empty() {
            println!("  {label}: {}", values.join(", "));
        }
    }
}
