//! `cargo mutate`: mutation testing, which measures the fraction of random code changes that the simulator detects.
//!
//! `draw` samples mutation sites, guards each mutation with a runtime switch in a copy of the repository, and builds
//! one simulator that contains them all. `run` starts with a survey: a baseline pass that records which seeds reach
//! each site. It then reruns those seeds with one mutant enabled at a time.
//!
//! | file | holds |
//! |---|---|
//! | `places.rs`, `cfg.rs` | finding mutation sites in the code that the simulator compiles |
//! | `copy.rs`, `switches.rs` | the instrumented copy, and the runtime support that is added to it |
//! | `build.rs` | the build, which drops sites that do not compile |
//! | `simulator.rs` | a simulator child process, with time and memory limits |
//! | `trials.rs` | the survey, and testing each mutant |
//! | `store.rs`, `report.rs` | storing and printing the results |
//!
//! **Limits:** Linux only, because CPU time is read from `/proc`.

mod build;
mod cfg;
mod copy;
mod places;
mod report;
mod simulator;
mod store;
mod trials;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use store::{Draw, Mutant, PROFILES, Store, Verdict};

/// Mutation testing for the simulator: makes random code changes and counts how many the checkers detect.
///
/// Start with `cargo mutate draw`, then `cargo mutate run`. See docs/testing/mutation.md.
#[derive(Parser)]
#[command(bin_name = "cargo mutate")]
struct Cli {
    /// Directory for the instrumented source, build output and results [default: target/mutation]
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Sample random mutants and build a simulator that contains them
    Draw(DrawOptions),
    /// Rebuild the same mutants from the current source, after an interrupted draw or a simulator change
    Build,
    /// Try the mutants that have no verdict yet, and print the report; repeat it to resume
    Run(RunOptions),
    /// Print the kill rate per module, the survivors, and the sites that no seed reaches
    Report,
}

#[derive(Args)]
struct DrawOptions {
    /// Seed for sampling mutants
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of mutants
    #[arg(long, default_value = "300")]
    count: NonZeroUsize,
    /// Simulator profiles to run
    #[arg(long, value_name = "NAME", value_delimiter = ',', default_values = PROFILES)]
    #[arg(value_parser = PossibleValuesParser::new(PROFILES))]
    profile: Vec<String>,
    /// Mutate only files with these path prefixes, such as src/cluster/raft,src/engine/log [default: all]
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    only: Vec<String>,
    /// Build without optimisation: the build is faster, and seeds are slower
    #[arg(long)]
    debug: bool,
    /// Delete the results of an earlier draw in the directory
    #[arg(long)]
    replace: bool,
}

#[derive(Args)]
struct RunOptions {
    /// Run only these mutants, even if they already have a verdict
    numbers: Vec<usize>,
    /// Rerun all mutants that have not been killed
    #[arg(long, conflicts_with = "numbers")]
    survivors: bool,
    /// CPU seconds for each mutant
    #[arg(long, value_parser = seconds, default_value = "4")]
    seconds: Duration,
    /// CPU seconds per profile for the baseline coverage survey, which runs once per build
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "40")]
    survey: Duration,
    /// Number of parallel runs [default: one per core]
    #[arg(long, short)]
    jobs: Option<NonZeroUsize>,
}

fn seconds(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) if (0.01..=1e6).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("write a number of seconds from 0.01 to 1000000, such as 4 or 0.5".to_owned()),
    }
}

fn main() -> ExitCode {
    match execute(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn execute(cli: Cli) -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "mutation needs Linux, where it reads CPU times from /proc");
    let root = copy::repository_root()?;
    let store = Store::open(&cli.dir.unwrap_or_else(|| root.join("target/mutation")))?;

    match cli.command {
        Command::Draw(options) => {
            let _lock = store.lock()?;
            draw(&root, &store, options)
        }
        Command::Build => {
            let _lock = store.lock()?;
            rebuild(&root, &store)
        }
        Command::Run(options) => {
            let _lock = store.lock()?;
            run(&store, &options)?;
            report::print(&store)
        }
        Command::Report => report::print(&store),
    }
}

fn draw(root: &Path, store: &Store, options: DrawOptions) -> Result<()> {
    if store.has_verdicts() && !options.replace {
        bail!("{store} has the results of a draw; choose another --dir, or delete them with --replace");
    }

    let mut draw = Draw {
        seed: options.seed,
        count: options.count.get(),
        profiles: PROFILES.map(str::to_owned).into_iter().filter(|name| options.profile.contains(name)).collect(),
        is_debug: options.debug,
        places: 0,
        mutants: Vec::new(),
    };
    let mut places = places::find_sites(root, draw.has_server())?;
    if !options.only.is_empty() {
        places.retain(|place| options.only.iter().any(|path| place.file.starts_with(path)));
    }
    ensure!(!places.is_empty(), "these profiles compile no place there; give --only a path such as src/engine/lsm");
    draw.places = places.len();

    // Sample a few extra sites to replace any that do not compile.
    let spares = 5 + draw.count / 10;
    fastrand::Rng::with_seed(draw.seed).shuffle(&mut places);
    places.truncate(draw.count.saturating_add(spares));
    draw.mutants = (1..).zip(places).map(|(number, place)| Mutant { number, place }).collect();

    store.remove_verdicts()?;
    build::build(root, store, draw)
}

/// Rebuilds the saved mutants at their current source locations.
fn rebuild(root: &Path, store: &Store) -> Result<()> {
    let mut draw = store.draw()?;
    let places = places::find_sites(root, draw.has_server())?;

    for Mutant { number, place } in std::mem::take(&mut draw.mutants) {
        match places.iter().find(|current| current.is_same_as(&place)) {
            Some(current) => draw.mutants.push(Mutant { number, place: current.clone() }),
            None => println!("dropped, since its code has changed: {number} {place}"),
        }
    }
    build::build(root, store, draw)
}

fn run(store: &Store, options: &RunOptions) -> Result<()> {
    let draw = store.draw()?;
    ensure!(store.program(&draw).exists(), "the build of this draw is incomplete; run `cargo mutate build`");
    for number in &options.numbers {
        let mutant = draw.mutants.iter().find(|mutant| mutant.number == *number);
        mutant.with_context(|| format!("there is no mutant {number}; `cargo mutate report` lists the survivors"))?;
    }

    let mut pending = Vec::new();
    for mutant in &draw.mutants {
        let should_run = match store.verdict(mutant.number)? {
            _ if !options.numbers.is_empty() => options.numbers.contains(&mutant.number),
            None => true,
            Some(Verdict::Killed { .. }) => false,
            Some(_) => options.survivors,
        };
        if should_run {
            pending.push(mutant);
        }
    }

    let jobs = options.jobs.or_else(|| std::thread::available_parallelism().ok()).map_or(1, usize::from);
    let surveys = trials::survey_all(store, &draw, options.survey, jobs)?;
    trials::in_parallel(&pending, jobs, |mutant| {
        let verdict = trials::try_mutant(store, &draw, &surveys, mutant.number, options.seconds)?;
        store.save_verdict(mutant.number, &verdict)?;
        println!("{:>4} {}:{}: {verdict}", mutant.number, mutant.place.file, mutant.place.lines.start());
        Ok(())
    })
}
