//! `aidb aof metrics`: prints metrics derived from a log directory, in the Prometheus text format.
//!
//! The command is read-only and takes no lock. Runtime counters are only available from the process that has the log
//! open ([`Aof::prometheus`]).

use super::Output;
use super::list::read_all;
use super::location::{StoreLocation, error_text, with_log};
use aidb_engine::aof::{Aof, AofConfig, CursorStart};
use aidb_env::Env;
use clap::Args;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
Covers local segments only. A record counts once the log marks it as durable.

Example, for the textfile collector of node_exporter:
  aidb aof metrics /data/log > /var/lib/node_exporter/log.prom.new && mv /var/lib/node_exporter/log.prom{.new,}";

/// Options of `aidb aof metrics`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    location: StoreLocation,
}

/// Prints the metrics.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let dir = with_log(&options.location.dir)?;
    let config = AofConfig { encryption: options.location.keys.ring()?, ..AofConfig::default() };
    let reader = Aof::open_read_only(Env::current(), dir, config).map_err(error_text)?;
    let segments = read_all(dir)?;
    let last = reader.cursor(CursorStart::TailMinus(1)).map_err(error_text)?.last().transpose().map_err(error_text)?;
    let first_id = segments.first().map_or(1, |segment| segment.header.base_id);
    let next_id = last.as_ref().map_or(first_id, |record| record.id + 1);
    let bytes: u64 = segments.iter().map(|segment| segment.file_bytes).sum();
    let mut output = Output::new();
    let mut gauge = |name: &str, help: &str, value: &dyn std::fmt::Display| {
        output.line(&format!("# HELP aidb_aof_{name} {help}\n# TYPE aidb_aof_{name} gauge\naidb_aof_{name} {value}"))
    };
    gauge("local_segments", "Local segments.", &segments.len())?;
    gauge("local_file_bytes", "Size of the local segment files, including preallocated space.", &bytes)?;
    gauge("local_first_id", "ID of the first record in the local segments.", &first_id)?;
    gauge("durable_id", "ID after the last record that is marked durable.", &next_id)?;
    gauge("local_records", "Durable records in local segments.", &next_id.saturating_sub(first_id))?;
    if let Some(record) = last {
        let seconds = format!("{}.{:06}", record.ts / 1_000_000, record.ts % 1_000_000);
        gauge("last_record_timestamp_seconds", "When the last durable record was appended.", &seconds)?;
    }
    output.flush()
}
