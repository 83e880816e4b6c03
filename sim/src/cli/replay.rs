//! `sim replay`: runs a stored case again.

use crate::case::Case;
use crate::check::checker;
use clap::Args;
use std::path::PathBuf;

/// Replay a .simcase, and report whether it still fails and whether the run is identical
#[derive(Args)]
pub(crate) struct Command {
    /// The .simcase files
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let mut clean = true;
        for file in &self.files {
            let case = Case::read(file)?;
            let known = case.profile()?.planted_bugs();
            for name in case.world.planted.iter().filter(|name| known.iter().all(|(known, _)| known != name)) {
                eprintln!("warning: {} plants '{name}', which is not a bug of its profile", file.display());
            }

            let outcome = case.profile()?.run(&case).outcome;
            let same = if outcome.hash == case.hash { "the same run" } else { "differs from the recorded run" };
            match &outcome.violation {
                Some(violation) => {
                    println!("{}: VIOLATION ({}): {violation}", file.display(), checker(&violation.kind));
                    clean = false;
                }
                None => println!("{}: no violation", file.display()),
            }
            println!("  hash {:016x}, {} events: {same}", outcome.hash, outcome.events);
        }
        Ok(clean)
    }
}
