//! `aidb aof tail`: prints a log's last records, or those from a given position, and follows new ones.
//!
//! The log is opened read-only and without a lock, so this can run alongside the writer. A closed output pipe is
//! detected at the next record.

use super::Output;
use super::location::{Archived, StoreLocation, error_text, existing};
use super::show::{Format, time};
use aidb_engine::aof::{Aof, AofConfig, CursorStart, RecordRef, Until};
use aidb_engine::log::{Lsn, Visibility};
use aidb_env::Env;
use clap::Args;
use std::time::Duration;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
By default a record is printed once the log marks it as durable: at the next append, or after an idle second.
Segments that exist only in the archive need --archive. Corruption in the newest segment looks like the end of the log;
check it with `aidb aof verify`.

Examples:
  aidb aof tail /data/log -n 20
  aidb aof tail /data/log --follow --format json
  aidb aof tail /data/log --from-id 1 --until-id 1000
  aidb aof tail /data/log --from-id 1 --archive s3://bucket/logs";

/// Options of `aidb aof tail`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    location: StoreLocation,
    #[command(flatten)]
    archived: Archived,
    /// Starts this many records before the end [default: 10].
    #[arg(short = 'n', long = "lines", value_name = "RECORDS", conflicts_with_all = ["from_id", "from_lsn", "from_time"])]
    last: Option<u64>,
    /// Starts at this record.
    #[arg(long, value_name = "ID", conflicts_with_all = ["from_lsn", "from_time"])]
    from_id: Option<u64>,
    /// Starts at the first batch at or after this position.
    #[arg(long, value_name = "LSN", conflicts_with = "from_time")]
    from_lsn: Option<u64>,
    /// Starts at this Unix time in microseconds.
    #[arg(long, value_name = "US")]
    from_time: Option<u64>,
    /// Stops before this record.
    #[arg(long, value_name = "ID")]
    until_id: Option<u64>,
    /// Maximum number of records to print.
    #[arg(long, value_name = "RECORDS")]
    count: Option<u64>,
    /// Keeps printing records as they are appended.
    #[arg(short, long)]
    follow: bool,
    /// Also prints unsynced records, which a power loss may discard.
    #[arg(long)]
    written: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

impl Options {
    fn cursor_start(&self) -> CursorStart {
        match (self.from_id, self.from_lsn, self.from_time) {
            (Some(id), ..) => CursorStart::Id(id),
            (_, Some(lsn), _) => CursorStart::Lsn(Lsn(lsn)),
            (.., Some(ts)) => CursorStart::Time(ts),
            _ => CursorStart::TailMinus(self.last.unwrap_or(10)),
        }
    }
}

/// Prints the selected records.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let encryption = options.location.keys.ring()?;
    let archive = options.archived.for_reading()?;
    let config = AofConfig { encryption, archive, ..AofConfig::default() };
    let reader = Aof::open_read_only(Env::current(), existing(&options.location.dir)?, config).map_err(error_text)?;
    let mut cursor = reader.cursor(options.cursor_start()).map_err(error_text)?.follow(options.follow);
    if options.written {
        cursor = cursor.visibility(Visibility::Written);
    }
    if let Some(id) = options.until_id {
        cursor = cursor.until(Until::Id(id));
    }

    if let Some(count) = options.count {
        cursor = cursor.until(Until::Count(count));
    }
    let mut output = Output::new();
    while output.is_open() {
        if let Some(record) = cursor.next_within(Duration::ZERO) {
            print(&record.map_err(error_text)?, options.format, &mut output)?;
            continue;
        }

        // The cursor has caught up, so flush the output before blocking.
        output.flush()?;
        if !output.is_open() {
            break;
        }

        match cursor.next_ref() {
            Some(record) => print(&record.map_err(error_text)?, options.format, &mut output)?,
            None => break,
        }
    }
    output.flush()
}

fn print(record: &RecordRef<'_>, format: Format, output: &mut Output) -> Result<(), String> {
    let RecordRef { id, lsn, ts, tag, bytes } = *record;
    match format {
        Format::Text => {
            output.bytes(bytes)?;
            output.bytes(b"\n")
        }
        Format::Hex => output.line(&format!("{id}\t{lsn}\t{}\t{}", time(ts), hex::encode(bytes))),
        Format::Json => {
            let mut object = serde_json::json!({ "id": id, "lsn": lsn.0, "ts_us": ts, "tag": tag });
            match std::str::from_utf8(bytes) {
                Ok(text) => object["text"] = text.into(),
                Err(_) => object["hex"] = hex::encode(bytes).into(),
            }
            output.line(&object.to_string())
        }
    }
}
