//! `aidb dump`: prints the exact contents of a table, blob file, WAL segment, MANIFEST, backup file or small metadata file.
//!
//! The file type is detected from its first or last bytes, or from its name if those are corrupt. Corrupt regions are
//! reported with their offset and skipped where the format allows, and the command then exits with an error.
//!
//! | file | prints |
//! |---|---|
//! | `table` | tables |
//! | `values` | blob files |
//! | `manifest` | MANIFEST, CURRENT, COLD, IDENTITY, OWNERS, backup manifests and backup logs |

mod manifest;
mod table;
mod values;

use crate::aof::dump as segment;
use crate::keys::KeyFile;
use crate::output::Output;
use aidb_engine::log::format as aof;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub(crate) const HELP: &str = "\
Lines that begin with # give file offsets and report corruption. Keys and values are escaped as `\\x00`.

Examples:
  aidb dump /srv/db/000012.sst             footer, properties, index, blocks, entries
  aidb dump /srv/db/000013.val             large values, by key
  aidb dump /srv/db/MANIFEST-000007        version edits: tables added and removed
  aidb dump /srv/db/wal/*01.log --limit 10 commits";

/// Which file to print.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A file from a database, WAL or backup directory.
    file: PathBuf,
    /// Maximum number of entries, records or edits to print.
    #[arg(long)]
    limit: Option<usize>,
    #[command(flatten)]
    keys: KeyFile,
}

/// The file types that can be dumped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Table,
    Values,
    Segment,
    Manifest,
    Current,
    Cold,
    Identity,
    Owners,
    EndMarker,
    Backup,
    BackupLog,
    Reserve,
}

/// Prints the file named in `options`, and fails if it is corrupt.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let file = &options.file;
    let name = file.display();
    let kind = kind(file)?.ok_or_else(|| {
        format!("{name} is not a database file: neither its contents nor its name match a known type")
    })?;
    let limit = options.limit.unwrap_or(usize::MAX);
    if kind == Kind::Segment {
        let for_log = if is_in(file, "raft") { segment::Options::for_raft_log } else { segment::Options::for_wal };
        return segment::run(&for_log(file.clone(), options.keys.key_file.clone(), options.limit));
    }

    let mut out = Output::new();
    let keys = options.keys.ring()?;
    let keys = keys.as_ref();
    let is_intact = match kind {
        Kind::Table => table::print(&mut out, file, number(file)?, keys, limit),
        Kind::Values => values::print(&mut out, file, number(file)?, keys, limit),
        Kind::Current => manifest::current(&mut out, &read(file)?),
        Kind::Cold => manifest::cold(&mut out, &read(file)?),
        Kind::Identity => manifest::identity(&mut out, &read(file)?),
        Kind::Owners => manifest::owners(&mut out, &read(file)?),
        Kind::EndMarker => {
            out.line("# the name gives the log's newest segment and its durable position").map(|()| true)
        }
        Kind::Manifest => manifest::edits(&mut out, file, keys, limit),
        Kind::Backup => manifest::backup(&mut out, file, keys, limit),
        Kind::BackupLog => manifest::backup_log(&mut out, file, keys, limit),
        Kind::Reserve => {
            let bytes = read(file)?.len();
            out.line(&format!("# {bytes} bytes of zeros, reserved for recovering from a full disk")).map(|()| true)
        }
        Kind::Segment => Ok(true),
    }?;
    out.flush()?;
    if is_intact { Ok(()) } else { Err(format!("{name} is damaged")) }
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))
}

/// Parses the file number from the file name. The number is needed because the file's checksums cover it.
fn number(file: &Path) -> Result<u64, String> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let digits: String =
        name.trim_start_matches(|c: char| !c.is_ascii_digit()).chars().take_while(char::is_ascii_digit).collect();
    digits
        .parse()
        .map_err(|_| format!("{}: the name lacks the file number, which is needed to verify checksums", file.display()))
}

/// Returns whether the directory that contains `file` is named `directory`.
fn is_in(file: &Path, directory: &str) -> bool {
    std::path::absolute(file).is_ok_and(|file| file.parent().is_some_and(|parent| parent.ends_with(directory)))
}

fn kind(path: &Path) -> Result<Option<Kind>, String> {
    let error_text = |error: std::io::Error| format!("{}: {error}", path.display());
    let file = File::open(path).map_err(error_text)?;
    let len = file.metadata().map_err(error_text)?.len();
    let mut first = [0; 11];
    let mut last = [0; 8];
    let tail_offset = len.saturating_sub(last.len() as u64);
    if len >= first.len() as u64 {
        file.read_exact_at(&mut first, 0).map_err(error_text)?;
        file.read_exact_at(&mut last, tail_offset).map_err(error_text)?;
    }

    let by_magic = match &first {
        _ if last == aidb_engine::lsm::table::format::MAGIC => Some(Kind::Table),
        [_, _, _, _, magic @ ..] if *magic == aof::MAGIC => Some(Kind::Segment),
        [b'A', b'I', b'D', b'B', rest @ ..] => match &rest[..4] {
            b"VALS" => Some(Kind::Values),
            b"MANI" => Some(Kind::Manifest),
            b"BKUP" => Some(Kind::Backup),
            b"BLOG" => Some(Kind::BackupLog),
            _ => None,
        },
        _ => None,
    };

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let by_name = || match name.as_ref() {
        "CURRENT" => Some(Kind::Current),
        "COLD" => Some(Kind::Cold),
        "IDENTITY" => Some(Kind::Identity),
        "OWNERS" => Some(Kind::Owners),
        "RESERVE" => Some(Kind::Reserve),
        name if name.ends_with(".sst") => Some(Kind::Table),
        name if name.ends_with(".val") => Some(Kind::Values),
        name if name.starts_with("MANIFEST-") => Some(Kind::Manifest),
        name if name.starts_with("BACKUP-") => Some(Kind::Backup),
        name if name.starts_with("END-") => Some(Kind::EndMarker),
        _ if is_in(path, "wal") => Some(Kind::Segment),
        _ => None,
    };
    Ok(by_magic.or_else(by_name))
}
