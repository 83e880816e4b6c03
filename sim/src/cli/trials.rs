//! `sim trials`: the worker process of `cargo explore` and `cargo mutate`.
//!
//! Requests and responses are single lines.
//!
//! | request | response |
//! |---|---|
//! | a recipe | `passed HASH` or `failed VIOLATION`; with `--details`, this follows `details JSON` |
//! | `shrink SECONDS RECIPE` | `passed CASE`, with the shrunk case as JSON, or `failed REASON` |
//! | `describe` | `passed JSON`, with the profiles, planted bugs, rules and instrumented functions |
#![expect(clippy::disallowed_methods, reason = "drives worlds from the outside")]

use super::recipe::{Recipe, allowed_disk_faults};
use super::sweep::default_profiles;
use crate::base::chooser::Salted;
use crate::case::Case;
use crate::fault::edges;
use crate::profile::Profile;
use crate::profile::node::rules::required_rules;
use crate::runtime::exemptions::RuleCounts;
use crate::shrink::shrink_for;
use crate::{At, Outcome, Rate, Violation};
use clap::Args;
use serde_json::{Value, json};
use std::path::PathBuf;

/// Maximum number of fault positions in a response.
const FAULTS_MAX: usize = 32;

/// Run the recipes on the standard input, and answer each with one line
#[derive(Args)]
pub(crate) struct Command {
    /// Also print what is needed to mutate each case
    #[arg(long)]
    details: bool,
    /// Write the edges that each run reaches to this file
    #[arg(long, value_name = "FILE")]
    edges: Option<PathBuf>,
    /// Enable a planted bug by name; may be repeated
    #[arg(long, value_name = "BUG")]
    planted: Vec<String>,
    /// Generate the cases for the planted bugs, but run them with the bugs disabled
    #[arg(long)]
    baseline: bool,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        for line in std::io::stdin().lines() {
            let line = line.map_err(|error| format!("cannot read the input: {error}"))?;
            if line == "describe" {
                println!("passed {}", describe());
            } else if let Some((time, recipe)) = line.strip_prefix("shrink ").and_then(|rest| rest.split_once(' ')) {
                match shrink_for(&self.case(recipe)?, super::duration(time)?) {
                    Ok((case, _)) => println!("passed {}", serde_json::to_string(&case).expect("a case is JSON")),
                    Err(reason) => println!("failed {}", reason.replace('\n', " ")),
                }
            } else {
                self.run_case(&self.case(&line)?)?;
            }
        }
        Ok(true)
    }

    fn case(&self, recipe: &str) -> Result<Case, String> {
        let mut case = recipe.parse::<Recipe>()?.checked_case(&self.planted)?;
        if self.baseline {
            case.world.planted.clear();
        }
        Ok(case)
    }

    fn run_case(&self, case: &Case) -> Result<(), String> {
        let run = || case.workload.profile().run_counting(case);
        let (run, rules) = match &self.edges {
            None => run(),
            Some(path) => {
                let (result, hits) = edges::collect(run);
                let words: Vec<[u8; 4]> = hits.into_iter().map(u32::to_le_bytes).collect();
                std::fs::write(path, words.as_flattened())
                    .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
                result
            }
        };

        if self.details {
            println!("details {}", details(case, &run.outcome, &rules));
        }
        match run.outcome.violation {
            Some(violation) => println!("failed {}", violation.to_string().replace('\n', " ")),
            None => println!("passed {:016x}", run.outcome.hash),
        }
        Ok(())
    }
}

/// See `Details` in `sim/mutate/src/simulator.rs`.
fn details(case: &Case, outcome: &Outcome, rules: &RuleCounts) -> Value {
    let faults = &case.world.faults;
    let allows_disk_faults = !allowed_disk_faults(faults, &mut Salted::new(0)).is_empty();
    let fault_ios = outcome.fired.iter().filter_map(|event| if let At::Io(io) = event.at { Some(io) } else { None });
    let applied = rules.iter().filter(|(_, count)| count.applied > 0).map(|(rule, _)| rule.as_str());
    json!({
        "ios": if allows_disk_faults { outcome.mutating_ios } else { 0 },
        "switch_points": if faults.behind == Rate(0) { 0 } else { outcome.steps },
        "fault_ios": Value::from_iter(fault_ios.take(FAULTS_MAX)),
        "rules": Value::from_iter(applied),
        "signature": outcome.violation.as_ref().map(Violation::signature),
    })
}

/// See `Description` in `sim/mutate/src/simulator.rs`.
fn describe() -> Value {
    use Profile::{Aof, Cluster, Engine, Node, Redis, Replica, Txn};

    let mut bugs = Vec::new();
    for profile in [Txn, Engine, Aof, Redis, Cluster, Replica, Node] {
        bugs.extend(profile.planted_bugs().into_iter().map(|(bug, _)| (bug, profile.name())));
    }
    json!({
        "profiles": default_profiles(),
        "bugs": bugs,
        "rules": Value::from_iter(required_rules()),
        "functions": edges::functions(),
    })
}
