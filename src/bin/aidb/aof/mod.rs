//! `aidb aof`: command-line tools for record logs.
//!
//! | file | job |
//! |---|---|
//! | `location` | the directory and the keys, shared by all |
//! | `image` | the bytes of a segment |
//! | `show` | the format of bytes and times |
//! | `append` | records from standard input |
//! | `archive` | sealed segments to a directory or S3 |
//! | `list` | the segments |
//! | `dump` | the frames of a segment |
//! | `tail` | records, also while the log grows |
//! | `verify` | every byte of a log |
//! | `metrics` | the metrics of a directory, for Prometheus |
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
