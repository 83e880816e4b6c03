//! The `aidb` CLI: benchmarks the engine; inspects, verifies and copies databases; and manages logs.
//!
//! Every failure prints one line to standard error and exits with 1 for an error or corruption, or 2 for invalid usage.
//! It never panics on user input or file contents.
#![allow(clippy::disallowed_methods, reason = "the CLI always runs on the real system, never in the simulator")]

mod aof;
mod bench;
#[path = "../aikv/commit.rs"]
mod commit;
mod directory;
mod dump;
mod inspect;
mod keys;
#[cfg(feature = "manuals")]
mod manuals;
mod maps;
mod operate;
mod output;
mod permissions;
mod rdb;
mod repository;
mod server_keys;
mod signals;

use clap::{Parser, Subcommand};
use keys::KeyFile;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

static VERSION: LazyLock<String> = LazyLock::new(|| match commit::COMMIT {
    "" => env!("CARGO_PKG_VERSION").to_owned(),
    commit => format!("{} ({commit})", env!("CARGO_PKG_VERSION")),
});

/// Inspects, verifies, backs up, repairs and benchmarks AiDb databases and record logs.
#[derive(Parser)]
#[command(name = "aidb", version = &**VERSION, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Appends to, reads, verifies and archives a record log.
    #[command(subcommand, after_help = aof::HELP)]
    Aof(aof::Command),
    /// Adds, lists, verifies and purges backups.
    #[command(subcommand, after_help = operate::BACKUP_HELP)]
    Backup(operate::Backup),
    /// Measures the engine with db_bench's workloads and verifies every result.
    #[command(after_help = bench::HELP)]
    Bench(Box<bench::Options>),
    /// Creates a point-in-time copy of a database that shares its tables through hard links.
    ///
    /// Requires exclusive access, and runs recovery if the database was not closed cleanly.
    #[command(after_help = operate::CHECKPOINT_HELP)]
    Checkpoint {
        /// The database's directory.
        dir: PathBuf,
        /// The new directory; must be empty if it exists.
        target: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Compacts a database or a key range, and reclaims the space of deleted data.
    ///
    /// Requires exclusive access, and runs recovery if the database was not closed cleanly.
    #[command(after_help = operate::COMPACT_HELP)]
    Compact(operate::Compact),
    /// Decodes one file: a table, a log segment, a MANIFEST, CURRENT, or a backup's manifest or log.
    ///
    /// Read-only. Exits with 1 on corruption, which is printed with its offset.
    #[command(after_help = dump::HELP)]
    Dump(dump::Options),
    /// Exports a server's data to an RDB file for Redis or Valkey.
    ///
    /// The server must be stopped. Runs recovery if it did not shut down cleanly.
    #[command(after_help = rdb::EXPORT_HELP)]
    Export(rdb::Export),
    /// Prints a typed map as JSON lines, with its expiry times.
    ///
    /// Read-only; another process may have the database open.
    #[command(after_help = maps::EXPORT_HELP)]
    ExportMap {
        /// The database's directory.
        dir: PathBuf,
        /// The map.
        map: String,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Prints the value of a key.
    ///
    /// Read-only; another process may have the database open. Exits with 1 if there is no such key.
    #[command(after_help = inspect::GET_HELP)]
    Get(inspect::Get),
    /// Imports an RDB file or an AOF directory into a server's data, atomically.
    ///
    /// The server must not be running. A missing directory is created.
    #[command(after_help = rdb::IMPORT_HELP)]
    Import(rdb::Import),
    /// Imports JSON lines into a typed map.
    ///
    /// Requires exclusive access. If any line is malformed, nothing is imported.
    #[command(after_help = maps::IMPORT_HELP)]
    ImportMap(maps::Import),
    /// Prints the levels of a database, with each table.
    ///
    /// Read-only; another process may have the database open.
    #[command(after_help = inspect::LEVELS_HELP)]
    Levels {
        /// The database's directory.
        dir: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Writes the manual pages and shell completions of the packages.
    #[cfg(feature = "manuals")]
    #[command(hide = true)]
    Manuals { dir: PathBuf },
    /// Lists the typed maps of a database, with their key and value formats.
    ///
    /// Read-only; another process may have the database open.
    #[command(after_help = maps::LIST_HELP)]
    Maps {
        /// The database's directory.
        dir: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Salvages the readable data of a corrupt database, and reports the losses.
    ///
    /// Deletes nothing: replaced files move to the subdirectory `lost`. No other process may have the database open.
    /// An intact database is not changed. Exits with 1 if entries are lost.
    #[command(after_help = operate::REPAIR_HELP)]
    Repair {
        /// The database's directory.
        dir: PathBuf,
        /// Reports the planned repair without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Restores a backup into a new directory, for a database or a server.
    #[command(after_help = operate::RESTORE_HELP)]
    Restore {
        /// The backup directory, or a server's backup-target.
        backups: PathBuf,
        /// The new directory; if it exists, it may contain only leftovers from an interrupted restore.
        target: PathBuf,
        /// The backup to restore [default: the newest]. Required if the choice of server backup is ambiguous.
        #[arg(long)]
        number: Option<u64>,
        /// For server backups: writes formats that this earlier release can read, like the compatible-with setting.
        #[arg(long, value_name = "RELEASE", value_parser = supported_release)]
        compatible_with: Option<aidb_engine::Release>,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Prints keys and values in order.
    ///
    /// Read-only; another process may have the database open.
    #[command(after_help = inspect::SCAN_HELP)]
    Scan(inspect::Scan),
    /// Prints the statistics of a database.
    ///
    /// Read-only; another process may have the database open.
    #[command(after_help = inspect::STATS_HELP)]
    Stats {
        /// The database's directory.
        dir: PathBuf,
        /// Prints Prometheus text instead of a table.
        #[arg(long)]
        prometheus: bool,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Checks a database's tables and log for checksum errors, key order and consistency.
    ///
    /// Read-only; another process may have the database open. Exits with 1 on corruption.
    #[command(after_help = inspect::VERIFY_HELP)]
    Verify {
        /// The database's directory.
        dir: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
}

/// Parses `--compatible-with`, so that a wrong value fails before any file is touched.
fn supported_release(text: &str) -> Result<aidb_engine::Release, String> {
    let previous = aidb_engine::Release::PREVIOUS;
    let release = text.parse().ok().filter(|release| *release >= previous);
    release.ok_or_else(|| format!("a downgrade reaches back only to {previous}: name that release, or omit the flag"))
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    let result = match command {
        Command::Aof(command) => aof::run(&command),
        Command::Backup(command) => operate::backup(&command),
        Command::Bench(options) => bench::run(&options),
        Command::Checkpoint { dir, target, keys } => operate::checkpoint(&dir, &target, &keys),
        Command::Compact(options) => operate::compact(&options),
        Command::Dump(options) => dump::run(&options),
        Command::Export(options) => rdb::export(&options),
        Command::ExportMap { dir, map, keys } => maps::export(&dir, &map, &keys),
        Command::Get(options) => inspect::get(&options),
        Command::Import(options) => rdb::import(&options),
        Command::ImportMap(options) => maps::import(&options),
        Command::Levels { dir, keys } => inspect::levels(&dir, &keys),
        #[cfg(feature = "manuals")]
        Command::Manuals { dir } => {
            manuals::write(<Arguments as clap::CommandFactory>::command(), &dir).map_err(|error| error.to_string())
        }
        Command::Maps { dir, keys } => maps::list(&dir, &keys),
        Command::Repair { dir, dry_run, keys } => operate::repair(&dir, dry_run, &keys),
        Command::Restore { backups, target, number, compatible_with, keys } => {
            operate::restore(&backups, number, compatible_with, &target, &keys)
        }
        Command::Scan(options) => inspect::scan(&options),
        Command::Stats { dir, prometheus, keys } => inspect::stats(&dir, prometheus, &keys),
        Command::Verify { dir, keys } => inspect::verify(&dir, &keys),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::print_stderr(format_args!("aidb: {error}"));
            ExitCode::FAILURE
        }
    }
}
