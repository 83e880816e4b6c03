//! `aidb aof`: command-line tools for record logs.
//!
//! | Module | Purpose |
//! |---|---|
//! | `location` | directory and key options shared by the commands |
//! | `image` | reads segment files and archived objects |
//! | `show` | formats records and timestamps |
//! | `append` | appends records from standard input |
//! | `archive` | uploads sealed segments to a directory or S3 |
//! | `list` | lists segments |
//! | `dump` | prints a segment's frames |
//! | `tail` | prints records and follows new ones |
//! | `verify` | checks a log for corruption |
//! | `metrics` | prints Prometheus metrics |
//!
//! Each command is one function that returns an error as text, and `main` prints it. Output goes through [`Output`],
//! which treats a closed pipe as a normal end.

mod append;
mod archive;
pub(crate) mod dump;
mod image;
mod list;
mod location;
mod metrics;
mod show;
mod tail;
mod verify;

use crate::output::Output;
use clap::Subcommand;
pub(crate) use show::time;

pub(crate) const HELP: &str = "Examples:
  seq 1000 | aidb aof append /data/log
  aidb aof tail /data/log -n 20
  aidb aof verify /data/log";

/// The subcommands of `aidb aof`.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Appends records from standard input.
    #[command(after_help = append::HELP)]
    Append(append::Options),
    /// Uploads and verifies every sealed segment, then frees its local space.
    #[command(after_help = archive::HELP)]
    Archive(archive::Options),
    /// Lists local and archived segments.
    List(list::Options),
    /// Prints the frames of a segment file or of an archived one.
    #[command(after_help = dump::HELP)]
    Dump(dump::Options),
    /// Prints records from the end or from a position, and can follow new ones.
    #[command(after_help = tail::HELP)]
    Tail(tail::Options),
    /// Checks every byte of a log and reports corruption.
    #[command(after_help = verify::HELP)]
    Verify(verify::Options),
    /// Prints the metrics of a log in Prometheus text format.
    #[command(after_help = metrics::HELP)]
    Metrics(metrics::Options),
}

/// Runs one command.
pub(crate) fn run(command: &Command) -> Result<(), String> {
    match command {
        Command::Append(options) => append::run(options),
        Command::Archive(options) => archive::run(options),
        Command::List(options) => list::run(options),
        Command::Dump(options) => dump::run(options),
        Command::Tail(options) => tail::run(options),
        Command::Verify(options) => verify::run(options),
        Command::Metrics(options) => metrics::run(options),
    }
}
