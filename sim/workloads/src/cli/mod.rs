//! The command-line interface. Each subcommand has its own file, and this one holds the shared code.
//!
//! Exit codes: 0 for success, 1 for a violation, an undetected planted bug or a difference between runs, and 2 for a
//! usage error.

mod check;
mod combinations;
mod diff;
mod enumerate;
mod meta;
mod min;
mod mutants;
mod replay;
mod run;
mod swarm;
mod sweep;
mod trace;
mod trials;

use crate::campaign::{Campaign, Progress, replay_line};
use crate::case::Case;
use crate::check::checker;
use crate::profile::Profile;
use clap::{Args, Parser, Subcommand};
use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

/// Deterministic simulator for AiDb. One seed determines every thread switch, crash and disk fault.
///
/// Start with `sim swarm --seeds 0..2000`. A violation prints its replay command and writes a .simcase into
/// ./failures/; `sim min FILE` shrinks it, and `sim trace FILE` prints its events.
#[derive(Parser)]
#[command(name = "sim", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Run(run::Command),
    Swarm(swarm::Command),
    Sweep(sweep::Command),
    Enum(enumerate::Command),
    Check(check::Command),
    Combinations(combinations::Command),
    Meta(meta::Command),
    Min(min::Command),
    Replay(replay::Command),
    Diff(diff::Command),
    Trace(trace::Command),
    Mutants(mutants::Command),
    Marks(swarm::Marks),
    #[command(hide = true)]
    Trials,
}

/// Options shared by all commands that generate cases from seeds.
#[derive(Args, Clone)]
struct Common {
    /// The workload to simulate
    #[arg(long, default_value = "engine")]
    profile: Profile,
    /// Enable a planted bug by name; may be repeated (`sim mutants --list` names them)
    #[arg(long = "planted", value_name = "BUG")]
    planted: Vec<String>,
}

impl Common {
    fn planted(&self) -> Result<BTreeSet<String>, String> {
        planted(&self.planted, &self.profile.planted_bugs())
    }
}

/// Returns the requested planted bugs, which must be among the `known` ones.
fn planted(requested: &[String], known: &[(&str, &str)]) -> Result<BTreeSet<String>, String> {
    match requested.iter().find(|name| !known.iter().any(|(known, _)| known == name)) {
        None => Ok(requested.iter().cloned().collect()),
        Some(name) => {
            let names: Vec<_> = known.iter().map(|(name, _)| *name).collect();
            Err(format!("there is no planted bug '{name}'; available: {}", names.join(", ")))
        }
    }
}

/// Parallelism and stop conditions.
#[derive(Args, Clone)]
struct Effort {
    /// Number of parallel runs [default: one per core]
    #[arg(long, short)]
    jobs: Option<usize>,
    /// Stop after this time, such as 90s, 10m or 2h [default: no limit]
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    /// Stop after this many failures
    #[arg(long, default_value_t = 1)]
    failures: usize,
}

impl Effort {
    fn campaign(&self, planted: BTreeSet<String>) -> Campaign {
        let jobs = self.jobs.unwrap_or(Campaign::default().jobs);
        Campaign { jobs, time_max: self.time, planted, failures_max: self.failures.max(1), part: None }
    }
}

/// A half-open seed range, written `A..B`. A single number N means `0..N`.
#[derive(Clone, Debug)]
struct Seeds(std::ops::Range<u64>);

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Seeds, String> {
        let number = |digits: &str| {
            digits.replace('_', "").parse::<u64>().map_err(|_| {
                format!("'{text}' is not a range of seeds; write --seeds 0..2000, or --seeds 2000 for the same")
            })
        };
        let range = match text.split_once("..") {
            Some((from, to)) => number(if from.is_empty() { "0" } else { from })?..number(to)?,
            None => 0..number(text)?,
        };
        if range.is_empty() {
            return Err(format!("'{text}' is an empty seed range: the second number must be larger than the first"));
        }
        Ok(Seeds(range))
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let seconds = match &text[digits.len()..] {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        unit => return Err(format!("'{unit}' is not a unit of time; use s, m or h, such as 90s or 10m")),
    };
    let count: u64 = digits.parse().map_err(|_| format!("'{text}' is not a time; write for example 90s, 10m or 2h"))?;
    Ok(Duration::from_secs(count * seconds))
}

/// Runs the command line.
pub fn main() -> ExitCode {
    exit_on_broken_pipe();
    let command = Cli::parse().command;
    let result = match command {
        Command::Run(command) => command.run(),
        Command::Swarm(command) => command.run(),
        Command::Sweep(command) => command.run(),
        Command::Enum(command) => command.run(),
        Command::Check(command) => command.run(),
        Command::Combinations(command) => command.run(),
        Command::Meta(command) => command.run(),
        Command::Min(command) => command.run(),
        Command::Replay(command) => command.run(),
        Command::Diff(command) => command.run(),
        Command::Trace(command) => command.run(),
        Command::Mutants(command) => command.run(),
        Command::Marks(command) => command.run(),
        Command::Trials => trials::serve().map(|()| true),
    };

    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("error: {message}");
            ExitCode::from(2)
        }
    }
}

/// Installs a panic hook that exits silently when stdout is closed, as in `sim trace 1 | head`.
fn exit_on_broken_pipe() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let message = panic.payload().downcast_ref::<String>();
        if message.is_some_and(|message| message.starts_with("failed printing to stdout")) {
            std::process::exit(1);
        }
        previous_hook(panic);
    }));
}

/// Prints a failure with its replay command, and writes its `.simcase` file.
fn report(case: &Case) {
    let Some(violation) = &case.violation else { return };
    println!("VIOLATION at seed {} ({}): {violation}", case.world.seed, checker(&violation.kind));
    println!("  replay:  {}", replay_line(case));
    match case.write_failure() {
        Ok(path) => {
            println!("  case:    {}", path.display());
            println!("  shrink:  cargo sim min {}", path.display());
        }
        Err(message) => println!("  no case was written: {message}"),
    }
}

/// Returns a callback that prints a progress line if stderr is a terminal.
fn progress(unit: &'static str) -> impl FnMut(Progress) {
    let is_terminal = std::io::stderr().is_terminal();
    move |progress| {
        if !is_terminal {
            return;
        }
        let seconds = progress.elapsed.as_secs_f64();
        let rate = progress.done as f64 / seconds.max(1e-9);
        let failures = if progress.failures > 0 { format!(", {} failures", progress.failures) } else { String::new() };
        eprint!("\r\x1b[K{} of {} {unit}, {rate:.0}/s, {seconds:.0} s{failures}", progress.done, progress.of);
        if progress.done >= progress.of {
            eprint!("\r\x1b[K");
        }
        let _ = std::io::stderr().flush();
    }
}

/// Clears the progress line.
fn clear_progress() {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
}

/// Returns the case for `text`, which is a seed or the path to a `.simcase` file.
fn load_case(text: &str, common: &Common) -> Result<Case, String> {
    match text.parse::<u64>() {
        Ok(seed) => Ok(common.profile.case(seed, &common.planted()?)),
        Err(_) if text.ends_with(".simcase") => Case::read(text.as_ref()),
        Err(_) => Err(format!("'{text}' is neither a seed nor a .simcase file")),
    }
}
