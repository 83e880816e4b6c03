//! `cargo explore`: a coverage-guided search for violations, which continues from a stored corpus.
//!
//! | file | holds |
//! |---|---|
//! | `corpus.rs`, `journal.rs` | the kept cases, in memory and on disk |
//! | `scheduler.rs` | the choice of the next case |
//! | `sweep.rs` | the search itself, and its violations |
//!
//! libFuzzer is not used, because it would count the edges of the checkers, ignore which faults preceded an edge, and
//! exit at the first violation or hang. Its cost model also does not suit runs that last from milliseconds to minutes.

mod corpus;
mod journal;
mod scheduler;
mod sweep;

use crate::coverage::{Instrumented, PROBES};
use crate::store::Store;
use crate::{recipe, seconds};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use corpus::Corpus;
use journal::Journal;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

#[derive(Args)]
#[command(bin_name = "cargo explore", args_conflicts_with_subcommands = true)]
pub struct SearchOptions {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    sweep: sweep::SweepOptions,
}

#[derive(Subcommand)]
enum Command {
    /// List the core functions that the search has not reached so far
    Report,
    /// Write a small corpus that reaches the same functions and rules, and most of the edges
    Minimize {
        /// CPU seconds that a replay may take, unless the functions and rules need more
        #[arg(long, value_parser = seconds, default_value = "200")]
        seconds: Duration,
        /// Where to write it [default: the committed corpus]
        #[arg(long, short)]
        output: Option<PathBuf>,
    },
    /// Check that the simulator finds the planted bugs, by running .ci/planted.py
    #[command(hide = true)]
    Planted {
        /// The bugs to find [default: all]
        bugs: Vec<String>,
        #[command(flatten)]
        _ignored: IgnoredOptions,
    },
}

/// Options that `cargo explore planted` accepts for compatibility.
#[derive(Args)]
struct IgnoredOptions {
    #[arg(long, hide = true)]
    hardest: Option<String>,
    #[arg(long, hide = true)]
    seconds: Option<String>,
    #[arg(long, hide = true)]
    seed: Option<String>,
    #[arg(long, short, hide = true)]
    jobs: Option<String>,
}

/// Runs the command, and returns whether it found nothing wrong.
pub fn execute(root: &Path, store: &Store, options: SearchOptions) -> Result<bool> {
    match options.command {
        None => {
            let _lock = store.lock()?;
            return sweep::run(root, store, &options.sweep);
        }
        Some(Command::Planted { bugs, .. }) => return find_planted(root, &bugs),
        Some(Command::Report) => {
            let built = Instrumented::load(store)?;
            let corpus = Journal::open(store, &built)?.1.corpus;
            ensure!(!corpus.entries.is_empty(), "this build has not run any case; run `cargo explore --replay` first");
            print_coverage(&built, &corpus);
        }
        Some(Command::Minimize { seconds, output }) => minimize(root, store, seconds, output)?,
    }
    Ok(true)
}

fn find_planted(root: &Path, bugs: &[String]) -> Result<bool> {
    println!("`cargo explore planted` runs .ci/planted.py, which uses plain seeds and ignores this command's options");
    let succeeds = |command: &mut process::Command| {
        let status = command.current_dir(root).status();
        status.map(|status| status.success()).with_context(|| format!("cannot run {command:?}"))
    };

    let build = ["build", "--profile=sim", "--package=aidb-sim-node", "--target-dir=target"];
    ensure!(succeeds(process::Command::new("cargo").args(build))?, "the simulator does not build");
    succeeds(process::Command::new(root.join(".ci/planted.py")).arg("target/sim/sim-node").args(bugs))
}

fn minimize(root: &Path, store: &Store, budget: Duration, output: Option<PathBuf>) -> Result<()> {
    let (_, stored) = Journal::open(store, &Instrumented::load(store)?)?;
    let committed = root.join(recipe::COMMITTED);
    let has_run = |recipe: &String| stored.passed.contains(recipe) || stored.failed.contains(recipe);
    ensure!(
        recipe::read(&committed)?.iter().chain(&stored.outdated).all(has_run),
        "this build has not replayed all stored cases; run `cargo explore --replay` first"
    );

    let mut entries = stored.corpus.minimize(budget);
    // `cargo test` replays only the first case of a profile.
    entries.sort_by_key(|entry| (recipe::profile(&entry.recipe), entry.cost));
    let text: String = entries.iter().flat_map(|entry| [&entry.recipe, "\n"]).collect();
    let path = output.unwrap_or(committed);
    crate::store::write_atomically(&path, |temporary| std::fs::write(temporary, text))?;

    let cost: Duration = entries.iter().map(|entry| entry.cost).sum();
    let total = stored.corpus.entries.len();
    println!("wrote {} of {total} cases to {}; they take {cost:.0?} of CPU time", entries.len(), path.display());
    Ok(())
}

fn print_coverage(built: &Instrumented, corpus: &Corpus) {
    let mut unreached: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut modules: BTreeMap<&str, Vec<bool>> = BTreeMap::new();
    for probe in &built.probes {
        let place = &probe.place;
        let is_reached = corpus.has_reached(probe.number);
        modules.entry(place.module()).or_default().push(is_reached);
        if !is_reached {
            let name = format!("{}:{}", place.function, place.function_lines.start());
            unreached.entry(&place.file).or_default().push(name);
        }
    }

    println!("\nunreached functions:");
    for (file, functions) in unreached {
        println!("  {file}: {}", functions.join(" "));
    }

    println!("\nmodule     functions  reached   share");
    let core = modules.values().flatten().copied().collect();
    for (module, functions) in modules.into_iter().chain([("core", core)]) {
        let reached = functions.iter().filter(|is_reached| **is_reached).count();
        let percent = 100.0 * reached as f64 / functions.len() as f64;
        println!("{module:10} {:>9} {reached:>8} {percent:>6.1}%", functions.len());
    }
    let edges = built.is_product[PROBES..].iter().filter(|is_product| **is_product).count();
    println!("{} cases reach {} of the product's {edges} edges", corpus.entries.len(), corpus.edges());
}
