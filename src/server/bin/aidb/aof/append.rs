//! `aidb aof append`: appends line-delimited or length-prefixed records from standard input, with any flush strategy.
//!
//! Records are appended in batches; a batch is recovered whole or not at all. At the end of the input all records are
//! made durable.

use super::Output;
use super::location::{Archived, StoreLocation, error_text};
use crate::output::print_stderr;
use aidb_engine::aof::{Aof, AofConfig, FlushStrategy, Ticket};
use aidb_env::Env;
use clap::{Args, ValueEnum};
use std::io::{BufRead, Read};
use std::str::FromStr;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
Strategies: sync, async, batched:RECORDS, periodic:MS, batched:RECORDS,periodic:MS.

All records are durable once the command exits successfully. If it is killed, a prefix of the input is kept.

Examples:
  seq 1000 | aidb aof append /data/log --print-ids
  aidb aof append /data/log --wait --strategy sync < lines.txt";

/// The longest accepted record.
const RECORD_BYTES_MAX: u64 = 1 << 30;

/// Options of `aidb aof append`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    location: StoreLocation,
    /// When to sync records if --wait is not set.
    #[arg(long, default_value = "batched:1000,periodic:100")]
    strategy: Strategy,
    /// How the input is split into records.
    #[arg(long, value_enum, default_value_t = Input::Lines)]
    input: Input,
    /// Records per atomic batch.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    batch: u16,
    /// Waits for each batch to be durable before the next is read.
    #[arg(long)]
    wait: bool,
    /// Prints the id of each record once it is appended or, with --wait, once it is durable.
    #[arg(long)]
    print_ids: bool,
    #[command(flatten)]
    archived: Archived,
    /// Size of a segment file in bytes [default: chosen by the log].
    #[arg(long)]
    segment_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Input {
    /// One record per line, without the newline.
    Lines,
    /// Each record is prefixed with its length, as a 4-byte little-endian integer.
    Prefixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Strategy(FlushStrategy);

impl FromStr for Strategy {
    type Err = String;

    fn from_str(text: &str) -> Result<Strategy, String> {
        let number = |value: &str| value.parse::<u64>().map_err(|_| format!("{value} is not a number"));
        let mut records = None;
        let mut ms = None;
        match text {
            "sync" => return Ok(Strategy(FlushStrategy::Sync)),
            "async" => return Ok(Strategy(FlushStrategy::Async)),
            _ => {}
        }

        for part in text.split(',') {
            match part.split_once(':') {
                Some(("batched", value)) => records = Some(number(value)?),
                Some(("periodic", value)) => ms = Some(number(value)?),
                _ => {
                    return Err(
                        "expected sync, async, batched:RECORDS, periodic:MS, or batched:RECORDS,periodic:MS".into()
                    );
                }
            }
        }

        Ok(Strategy(match (records, ms) {
            (Some(records), Some(ms)) => FlushStrategy::BatchedOrPeriodic { records, ms },
            (Some(records), None) => FlushStrategy::Batched(records),
            (None, Some(ms)) => FlushStrategy::Periodic(ms),
            (None, None) => unreachable!("every part sets `records` or `ms`"),
        }))
    }
}

/// Appends the records of standard input.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let mut config = AofConfig::builder().flush_strategy(options.strategy.0);
    if let Some(keys) = options.location.keys.ring()? {
        config = config.encryption(keys);
    }
    if let Some(bytes) = options.segment_bytes {
        config = config.segment_bytes(bytes);
    }
    if let Some(archive) = options.archived.for_writing()? {
        config = config.archive(archive);
    }

    let mut config = config.build().map_err(error_text)?;
    config.pending_bytes_max = super::location::within_container(config.pending_bytes_max);
    let (aof, _) = Aof::open(Env::current(), &options.location.dir, config).map_err(error_text)?;
    let mut output = Output::new();
    let appended = append_all(&aof, options, &mut std::io::stdin().lock(), &mut output);

    // Keep the records that were read before a failure.
    let closed = aof.close().map_err(error_text);
    let records = appended?;
    closed?;
    output.flush()?;
    if !options.print_ids {
        print_stderr(format_args!("{records} records appended; the next id is {}", aof.next_id()));
    }
    Ok(())
}

fn append_all(aof: &Aof, options: &Options, input: &mut impl BufRead, output: &mut Output) -> Result<u64, String> {
    let mut batch: Vec<Vec<u8>> = Vec::new();
    let mut records = 0;
    while let Some(record) = read_record(input, options.input)? {
        batch.push(record);
        if batch.len() == usize::from(options.batch) {
            records += append_pending(aof, options, &mut batch, output)?;
        }
    }
    records += append_pending(aof, options, &mut batch, output)?;
    Ok(records)
}

/// Appends and clears the batch, and returns the number of records appended.
fn append_pending(aof: &Aof, options: &Options, batch: &mut Vec<Vec<u8>>, output: &mut Output) -> Result<u64, String> {
    if batch.is_empty() {
        return Ok(0);
    }
    let ticket: Ticket = aof.append_batch(batch).map_err(error_text)?;
    if options.wait {
        ticket.wait().map_err(error_text)?;
    }

    if options.print_ids {
        for id in ticket.ids() {
            output.line(&id.to_string())?;
        }
        if options.wait {
            output.flush()?;
        }
    }

    let records = batch.len() as u64;
    batch.clear();
    Ok(records)
}

/// Reads the next record, or none at the end of the input.
fn read_record(input: &mut impl BufRead, format: Input) -> Result<Option<Vec<u8>>, String> {
    let failed = |error| format!("standard input: {error}");
    let mut record = Vec::new();
    if format == Input::Lines {
        let read = input.take(RECORD_BYTES_MAX + 1).read_until(b'\n', &mut record).map_err(failed)?;
        if record.last() == Some(&b'\n') {
            record.pop();
        } else if read as u64 > RECORD_BYTES_MAX {
            return Err(format!("standard input: line is longer than {RECORD_BYTES_MAX} bytes"));
        }
        return Ok((read > 0).then_some(record));
    }

    let mut length = Vec::new();
    input.take(4).read_to_end(&mut length).map_err(failed)?;
    let bytes = match length[..] {
        [] => return Ok(None),
        [a, b, c, d] => [d, c, b, a].into_iter().fold(0, |sum, byte| sum << 8 | u64::from(byte)),
        _ => return Err(format!("standard input ends within a length prefix, after {} of 4 bytes", length.len())),
    };
    if bytes > RECORD_BYTES_MAX {
        return Err(format!("standard input: record length {bytes} exceeds the limit of {RECORD_BYTES_MAX} bytes"));
    }

    // Grow the buffer as bytes arrive, so that a bogus length cannot cause a huge allocation.
    input.take(bytes).read_to_end(&mut record).map_err(failed)?;
    match record.len() as u64 == bytes {
        true => Ok(Some(record)),
        false => Err(format!("standard input ends within a record, after {} of {bytes} bytes", record.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_flush_strategies() {
        let read = |text: &str| text.parse::<Strategy>().map(|strategy| strategy.0);
        assert_eq!(read("sync"), Ok(FlushStrategy::Sync));
        assert_eq!(read("async"), Ok(FlushStrategy::Async));
        assert_eq!(read("batched:5"), Ok(FlushStrategy::Batched(5)));
        assert_eq!(read("periodic:7"), Ok(FlushStrategy::Periodic(7)));
        assert_eq!(read("batched:5,periodic:7"), Ok(FlushStrategy::BatchedOrPeriodic { records: 5, ms: 7 }));
        assert!(read("batched").is_err() && read("batched:x").is_err() && read("").is_err());
    }

    #[test]
    fn splits_input_into_records() {
        let all = |mut input: &[u8], format| {
            let mut records = Vec::new();
            while let Some(record) = read_record(&mut input, format)? {
                records.push(record);
            }
            Ok::<_, String>(records)
        };
        assert_eq!(all(b"a\n\nb\r\nlast", Input::Lines).unwrap(), [&b"a"[..], b"", b"b\r", b"last"]);
        assert_eq!(all(b"\x02\0\0\0hi\0\0\0\0", Input::Prefixed).unwrap(), [&b"hi"[..], b""]);
        assert!(all(b"\x02\0\0\0h", Input::Prefixed).unwrap_err().contains("1 of 2 bytes"));
        assert!(all(b"\x02\0", Input::Prefixed).unwrap_err().contains("2 of 4 bytes"));
        assert!(all(b"\xff\xff\xff\xff", Input::Prefixed).unwrap_err().contains("4294967295"));
    }
}
