//! `aidb aof verify`: reads an entire log and reports corruption by file and offset.
//!
//! It is read-only and takes no lock. Keys are needed only for encrypted archive objects, because all other checksums
//! cover the bytes as stored.

use super::Output;
use super::location::{Archived, StoreLocation, error_text, with_log};
use aidb_engine::aof::{Aof, AofConfig};
use aidb_env::Env;
use clap::Args;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
Prints one line per fault: file, offset and failed check. The offset is exact if a single byte explains the corruption, and is
otherwise the start of the corrupt frame or header. Exits with 1 if there is a fault. A torn tail is not a fault, since it was never
acknowledged as durable. Another process may append during the check.

With --archive, archived objects are checked in full; encrypted ones need their keys. The manifest lists these objects, so none
is checked if the manifest is corrupt.";

/// Options of `aidb aof verify`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    location: StoreLocation,
    #[command(flatten)]
    archived: Archived,
}

/// Prints each fault, followed by a summary. Returns an error if any fault was found.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let dir = with_log(&options.location.dir)?;
    let encryption = options.location.keys.ring()?;
    let archive = options.archived.for_reading()?;
    let config = AofConfig { encryption, archive, ..AofConfig::default() };
    let report = Aof::verify_read_only(Env::current(), dir, &config).map_err(error_text)?;
    let mut output = Output::new();
    for fault in &report.faults {
        output.line(&format!("{}: offset {}: {}", fault.file.display(), fault.offset, fault.what))?;
    }

    output.line(&format!(
        "{} segments, {} frames, {} records, {} bytes read, {} objects, {} torn bytes, {} faults",
        report.segments,
        report.frames,
        report.records,
        report.bytes,
        report.objects,
        report.torn_bytes,
        report.faults.len()
    ))?;

    output.flush()?;
    match report.is_clean() {
        true => Ok(()),
        false => Err(format!("{} is damaged", dir.display())),
    }
}
