//! `sim enum`: enumerates disk faults, pairs of them, and held messages and threads.
//!
//! **Pairs** combine two of a process crash, a total or partial power loss, a failed sync, a failed write and a full
//! disk, at least one of which is a crash or a power loss. They are injected at operations that find or leave unsynced
//! data or directory entries. The disk stages replace the case's random faults, but keep the restarts and power losses
//! that are part of its workload.
//!
//! **Holds** keep the case's faults, because those cause the elections and snapshots. A state change is a leadership
//! gained or lost, a membership change, or a Raft coverage point such as a stored snapshot chunk. A thread can be held
//! at any lock, unlock, notification or disk operation. In whole servers, whose latency is checked, it is held only for
//! milliseconds.
//!
//! A run counts as *effective* if all of its faults fired and, for a hold, a state change happened meanwhile.

use super::swarm::summary;
use super::{Common, Effort, Seeds, clear_progress, planted, progress};
use crate::campaign::Campaign;
use crate::campaign::enumerator::{EnumReport, EnumStage, Enumerator, StageCounts};
use crate::case::Case;
use crate::check::checker;
use crate::profile::Profile;
use clap::{Args, ValueEnum, value_parser};
use std::path::{Path, PathBuf};

/// Enumerate disk faults, pairs of them, and delays across Raft state changes
///
/// Injects a process crash and five kinds of power loss before and after each mutating disk operation, and fails each
/// operation. Wherever the disk holds unsynced changes, follows a first fault with a second one during and after the
/// recovery. In a cluster, also holds one message or one thread across the next state change. Of the runs that start
/// from equivalent states, only one is executed.
#[derive(Args)]
pub(crate) struct Command {
    /// Take the workloads from these .simcase files, or directories of them
    #[arg(conflicts_with_all = ["seed", "seeds", "profile"])]
    cases: Vec<PathBuf>,
    /// The seed of the workload
    #[arg(long, short, default_value_t = 0)]
    seed: u64,
    /// Several seeds, as A..B
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<Seeds>,
    /// Shorten each workload to this many steps
    #[arg(long)]
    steps: Option<usize>,
    /// Run only these stages, separated by commas [default: all]
    #[arg(long, value_delimiter = ',', value_name = "STAGES")]
    only: Vec<EnumStage>,
    /// Follow at most this many first faults per workload with a second one, or `all`
    #[arg(long, default_value_t = 50, value_parser = count_or_all)]
    double: u64,
    /// Number of runs for each class of equivalent pairs or holds
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    per_class: u64,
    /// Execute an evenly spread sample of this many runs per workload [default: all]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    sample: Option<u64>,
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    effort: Effort,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let stored = self.stored_cases()?;
        let (bugs, seeds) = if stored.is_empty() {
            let seeds = self.seeds.as_ref().map_or(self.seed..=self.seed, |seeds| seeds.0.start..=seeds.0.end - 1);
            (self.common.planted()?, Some(seeds))
        } else {
            let known: Vec<_> = Profile::ALL.iter().flat_map(|profile| profile.planted_bugs()).collect();
            (planted(&self.common.planted, &known)?, None)
        };
        let campaign = Campaign { part: self.sample, ..self.effort.campaign(bugs) };
        let generated = seeds.into_iter().flatten().map(|seed| self.common.profile.case(seed, &campaign.planted));

        let mut enumerator = Enumerator {
            campaign: &campaign,
            stages: if self.only.is_empty() { EnumStage::value_variants() } else { &self.only },
            first_faults_max: self.double,
            per_class: self.per_class,
            progress: &mut progress("runs"),
            report: EnumReport::default(),
        };
        let mut workloads = 0;
        for mut case in stored.into_iter().chain(generated) {
            let steps = case.workload.steps();
            case.workload.remove(self.steps.unwrap_or(steps).min(steps)..steps);
            case.world.planted.extend(campaign.planted.iter().cloned());
            enumerator.enumerate(&case);
            workloads += 1;
            if enumerator.is_over() {
                break;
            }
        }
        clear_progress();

        let report = enumerator.report;
        if report.totals.runs == 0 {
            return Err(
                "nothing was run: pairs need unsynced changes, and holds need a Raft state change; try more --steps"
                    .into(),
            );
        }
        for failure in &report.totals.failures {
            print_failure(failure);
        }
        print_counts(&report, workloads);
        let skipped_all_pairs = self.only.contains(&EnumStage::Pairs) && report.pairs.runs == 0;
        if skipped_all_pairs && report.totals.failures.is_empty() {
            return Err("no fault pair was run; raise --time, or lower --double".into());
        }
        Ok(report.totals.failures.is_empty())
    }

    fn stored_cases(&self) -> Result<Vec<Case>, String> {
        let mut cases = Vec::new();
        for path in &self.cases {
            let count = cases.len();
            read_cases(path, &mut cases)?;
            if cases.len() == count {
                return Err(format!("{} contains no cases", path.display()));
            }
        }

        // Mix the profiles, so that a time limit does not always cut off the same one.
        aidb_sim::enumeration::shuffle(&mut cases, 0);
        Ok(cases)
    }
}

fn count_or_all(text: &str) -> Result<u64, String> {
    if text == "all" {
        return Ok(u64::MAX);
    }
    text.parse().map_err(|_| format!("'{text}' is neither a number nor 'all'"))
}

/// Reads a case file, or all of them below a directory in the order of their names.
#[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
fn read_cases(path: &Path, cases: &mut Vec<Case>) -> Result<(), String> {
    if !path.is_dir() {
        cases.push(Case::read(path)?);
        return Ok(());
    }

    let listed = std::fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = listed.map_err(|error| format!("cannot list {}: {error}", path.display()))?;
    paths.sort();
    for path in paths {
        if path.is_dir() || path.extension().is_some_and(|extension| extension == "simcase") {
            read_cases(&path, cases)?;
        }
    }
    Ok(())
}

/// Prints a failure and writes its case, since the seed alone does not reproduce the enumerated faults.
fn print_failure(case: &Case) {
    let Some(violation) = &case.violation else { return };
    println!("VIOLATION at seed {} ({}): {violation}", case.world.seed, checker(&violation.kind));
    for event in aidb_sim::shrinker::events(&case.world) {
        println!("  fault:   {event}");
    }
    match case.write_failure() {
        Ok(path) => {
            println!("  replay:  cargo sim replay {}", path.display());
            println!("  case:    {}", path.display());
            println!("  shrink:  cargo sim min {}", path.display());
        }
        Err(message) => println!("  no case was written: {message}"),
    }
}

fn print_counts(report: &EnumReport, workloads: u64) {
    summary(&report.totals);
    println!(
        "{:<16}{:>10}{:>10}{:>10}{:>11}",
        format!("workloads: {workloads}"),
        "pruned",
        "planned",
        "run",
        "effective"
    );
    for (name, StageCounts { pruned, planned, runs, effective }) in [
        ("single faults", report.singles),
        ("first faults", report.first_faults),
        ("fault pairs", report.pairs),
        ("held messages", report.messages),
        ("held threads", report.threads),
    ] {
        if planned > 0 {
            println!("{name:<16}{pruned:>10}{planned:>10}{runs:>10}{effective:>11}");
        }
    }
}
