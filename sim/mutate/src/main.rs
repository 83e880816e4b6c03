//! `cargo mutate`: mutation testing, on an instrumented build of a copy of the repository.
//!
//! `draw` samples mutation sites, guards each mutation with a runtime switch in a copy of the repository, and builds
//! one simulator that contains them all. `run` starts with a survey: a baseline pass that records which cases reach
//! each site. It then reruns those cases with one mutant enabled at a time.
//!
//! A mutant forces a condition to be true or false, or skips a call statement such as `file.sync()?;`. Constants,
//! operators and return values are not mutated, and the server is mutated only for the profiles that run it. A mutant
//! keeps its number as long as its file, function and code are unchanged.
//!
//! A mutant runs against the surveyed seeds that reach it, and then against fresh ones. A checker violation, a crash, a
//! hang or using 3 GiB of memory kills it. After `draw --tests`, a test kills it by failing twice with it and passing
//! without it. Time limits are in CPU seconds, so machine load barely affects the score.
//!
//! | file | holds |
//! |---|---|
//! | `places.rs`, `cfg.rs` | finding mutation sites |
//! | `copy.rs`, `switches.rs` | the instrumented copy, and the runtime support that is added to it |
//! | `build.rs` | the build, which drops sites that do not compile |
//! | `simulator.rs` | a simulator child process, with time and memory limits |
//! | `trials.rs`, `suite.rs`, `hits.rs` | surveying and testing mutants, with the simulator or the test suite |
//! | `store.rs`, `report.rs` | storing and printing the results |
//!
//! **Limits:** Linux only, because processes are monitored through `/proc`.

mod build;
mod cfg;
mod copy;
mod hits;
mod places;
mod report;
mod simulator;
mod store;
mod suite;
mod trials;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use store::{Draw, Mutant, NODE_SUBSETS, PROFILES, Store, Verdict};

/// Mutation testing for the simulator: makes random code changes and counts how many the checkers detect.
///
/// Start with `cargo mutate draw`, then `cargo mutate run`. See docs/testing/simulator.md.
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
    /// Print the kill rate per module, the survivors, and the sites that no case reaches
    Report,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scope {
    All,
    /// log, lsm, aof, typed, async_db, raft and cluster
    Core,
    /// Everything outside the core
    Rest,
}

#[derive(Args)]
struct DrawOptions {
    /// Seed for sampling mutants
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of mutants
    #[arg(long, default_value = "300")]
    count: NonZeroUsize,
    /// The code to mutate
    #[arg(long, value_enum, default_value = "all")]
    scope: Scope,
    /// Test the mutants with the test suite instead of the simulator, in a debug build
    #[arg(long, conflicts_with = "profile")]
    tests: bool,
    /// Simulator profiles to run [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(PROFILES))]
    profile: Vec<String>,
    /// Mutate only files with these path prefixes, such as src/consensus/raft,src/engine/log [default: all]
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
    /// CPU seconds for each mutant; with a higher value, survivors continue where they stopped
    #[arg(long, value_parser = seconds, default_value = "4")]
    seconds: Duration,
    /// CPU seconds per profile for the survey, which finds the seeds that reach each mutant
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "120")]
    survey: Duration,
    /// After `draw --tests`: do not survey tests whose binary or name contains one of these
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    skip: Vec<String>,
    /// After `draw --tests`: also survey ignored tests whose binary or name contains one of these
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    ignored: Vec<String>,
    /// Number of parallel runs [default: one per core]
    #[arg(long, short)]
    jobs: Option<NonZeroUsize>,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let units = [("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let with_unit = units.iter().find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, *unit)));
    let (number, unit) = with_unit.unwrap_or((text, 1.0));
    match number.parse().map(|number: f64| number * unit) {
        Ok(seconds) if (0.01..=1e6).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("write a number of seconds from 0.01 to 1000000, such as 4 or 0.5, or a time such as 10m".to_owned()),
    }
}

fn jobs(requested: Option<NonZeroUsize>) -> usize {
    requested.or_else(|| std::thread::available_parallelism().ok()).map_or(1, usize::from)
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
    ensure!(cfg!(target_os = "linux"), "this command needs Linux, where it monitors processes through /proc");
    let root = copy::repository_root()?;
    let store = Store::open(&cli.dir.unwrap_or_else(|| root.join("target/mutation")))?;

    match cli.command {
        Command::Draw(options) => {
            let _lock = store.lock()?;
            draw(&root, &store, options)?;
        }
        Command::Build => {
            let _lock = store.lock()?;
            rebuild(&root, &store)?;
        }
        Command::Run(options) => {
            let _lock = store.lock()?;
            run(&store, &options)?;
            report::print(&store)?;
        }
        Command::Report => report::print(&store)?,
    }
    Ok(())
}

fn draw(root: &Path, store: &Store, options: DrawOptions) -> Result<()> {
    if store.has_verdicts() && !options.replace {
        bail!("{store} has the results of a draw; choose another --dir, or delete them with --replace");
    }

    let mut draw = Draw {
        seed: options.seed,
        count: options.count.get(),
        profiles: selected_profiles(&options.profile),
        uses_tests: options.tests,
        binaries: Vec::new(),
        is_debug: options.debug || options.tests,
        places: 0,
        mutants: Vec::new(),
    };
    let mut places = places::find_sites(root)?;
    places.retain(|place| match place.module() {
        "bin" => draw.uses_tests,
        "server" => draw.has_server(),
        _ => true,
    });
    if options.scope != Scope::All {
        places.retain(|place| places::is_core(&place.file) == (options.scope == Scope::Core));
    }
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

/// Returns the `requested` profiles in their usual order, or by default those that together cover everything.
fn selected_profiles(requested: &[String]) -> Vec<String> {
    let mut profiles = PROFILES.map(str::to_owned).to_vec();
    if requested.is_empty() {
        profiles.retain(|name| !NODE_SUBSETS.contains(&name.as_str()));
    } else {
        profiles.retain(|name| requested.contains(name));
    }
    profiles
}

/// Rebuilds the saved mutants at their current source locations.
fn rebuild(root: &Path, store: &Store) -> Result<()> {
    let mut draw = store.draw()?;
    let places = places::find_sites(root)?;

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
    let is_built = if draw.uses_tests { !draw.binaries.is_empty() } else { store.program().exists() };
    ensure!(is_built, "the build of this draw is incomplete; run `cargo mutate build`");
    for number in &options.numbers {
        let mutant = draw.mutants.iter().find(|mutant| mutant.number == *number);
        mutant.with_context(|| format!("there is no mutant {number}; `cargo mutate report` lists the survivors"))?;
    }

    let mut pending = Vec::new();
    for mutant in &draw.mutants {
        let verdict = store.verdict(mutant.number)?;
        let should_run = match verdict {
            _ if !options.numbers.is_empty() => options.numbers.contains(&mutant.number),
            None => true,
            Some(Verdict::Killed { .. }) => false,
            Some(Verdict::Survived { cost, .. }) => options.survivors || cost < options.seconds,
            Some(Verdict::NotReached) => options.survivors,
        };
        if should_run {
            let starts_over = options.survivors || !options.numbers.is_empty();
            pending.push((mutant, if starts_over { None } else { verdict }));
        }
    }

    let jobs = jobs(options.jobs);
    let surveys = if draw.uses_tests {
        suite::survey_all(store, &draw, options)?
    } else {
        trials::survey_all(store, &draw, options.survey, jobs)?
    };
    trials::in_parallel(&pending, jobs, |(mutant, earlier)| {
        let verdict = if draw.uses_tests {
            suite::try_mutant(&draw, &surveys, mutant, options.seconds, earlier.clone())?
        } else {
            trials::try_mutant(store, &surveys, mutant.number, options.seconds, earlier.clone())?
        };
        store.save_verdict(mutant.number, &verdict)?;
        println!("{:>4} {}:{}: {verdict}", mutant.number, mutant.place.file, mutant.place.lines.start());
        Ok(())
    })
}
