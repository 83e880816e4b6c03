//! `aidb aof list`: prints a log's segments as a table or as JSON.
//!
//! Reads the segment headers, and the manifest entries for segments that exist only in the archive. It is read-only and
//! takes no lock, so it can run alongside the writer. It does not contact the archive.

use super::Output;
use super::location::{error_text, with_log};
use super::show::time;
use aidb_engine::aof::manifest::ManifestView;
use aidb_engine::aof::{SegmentEntry, SegmentStatus};
use aidb_engine::log::format::{HEADER_BYTES, SegmentHeader};
use aidb_engine::log::names::segment_name;
use aidb_env::Env;
use clap::Args;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

/// Options of `aidb aof list`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// The log's directory.
    dir: PathBuf,
    /// Prints one JSON object per line instead of a table.
    #[arg(long)]
    json: bool,
}

pub(super) struct Segment {
    name: String,
    pub header: SegmentHeader,
    pub file_bytes: u64,
    /// The next segment's first LSN and record ID; `None` for the active segment.
    next: Option<(u64, u64)>,
}

/// Prints the segments.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let mut segments = read_all(with_log(&options.dir)?)?;
    let first = segments.first().map_or(u64::MAX, |segment| segment.header.segment_no);
    let archived = archived(&options.dir, first)?;
    let bounds: Vec<_> = segments.iter().map(|segment| (segment.header.base_lsn, segment.header.base_id)).collect();
    for (segment, next) in segments.iter_mut().zip(bounds.into_iter().skip(1)) {
        segment.next = Some(next);
    }

    let mut output = Output::new();
    if !options.json {
        output.line(
            "segment   status  first id      records       from lsn          frame bytes   file bytes    key  begun",
        )?;
    }

    for entry in &archived {
        output.line(&if options.json { archived_json(entry) } else { archived_row(entry) })?;
    }
    for segment in &segments {
        output.line(&if options.json { segment.json() } else { segment.row() })?;
    }
    output.flush()
}

/// Reads the headers of all segment files in `dir`, oldest first.
pub(super) fn read_all(dir: &Path) -> Result<Vec<Segment>, String> {
    let with_path = |error: std::io::Error| format!("{}: {error}", dir.display());
    let mut segments = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(with_path)? {
        let name = entry.map_err(with_path)?.file_name().to_string_lossy().into_owned();
        let number = name.strip_suffix(".log").and_then(|digits| digits.parse().ok());
        if number.is_some_and(|number| segment_name(number) == name)
            && let Some(segment) = read_segment(&dir.join(&name), name)?
        {
            segments.push(segment);
        }
    }

    segments.sort_by_key(|segment| segment.header.segment_no);
    // Files numbered below the first live segment are left over from an interrupted removal.
    let first = segments.last().map_or(0, |segment| segment.header.first_no);
    segments.retain(|segment| segment.header.segment_no >= first);
    Ok(segments)
}

/// Reads a segment's header. Returns `None` if the file was deleted after the directory was listed.
fn read_segment(path: &Path, name: String) -> Result<Option<Segment>, String> {
    let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(with_path)?,
    };
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    file.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut bytes).map_err(with_path)?;
    let file_bytes = file.metadata().map_err(with_path)?.len();
    let header = SegmentHeader::decode(&bytes)
        .map_err(|fault| format!("{}: offset 0: the segment header {fault}", path.display()))?;
    Ok(Some(Segment { name, header, file_bytes, next: None }))
}

/// Returns the archived segments below number `first`, oldest first. List the local segments before calling this, so
/// that a segment that is concurrently evicted from disk is not missed.
fn archived(dir: &Path, first: u64) -> Result<Vec<SegmentEntry>, String> {
    let manifest = ManifestView::open(Env::current(), dir).map_err(error_text)?;
    let is_archived = |entry: &&SegmentEntry| {
        entry.number < first && matches!(entry.status, SegmentStatus::Archived | SegmentStatus::LocalDeleted)
    };
    Ok(manifest.with(|state| state.kept().filter(is_archived).cloned().collect()))
}

fn archived_row(entry: &SegmentEntry) -> String {
    let frames = entry.end_lsn.0 - entry.base_lsn.0;
    let numbers = [entry.base_id, entry.records, entry.base_lsn.0, frames].map(|number| number.to_string());
    let [base_id, records, base_lsn, frames] = numbers;
    let columns = [base_id, records, base_lsn, frames, "-".into(), "-".into()];
    row(entry.number, "remote", &columns, &time(entry.base_ts))
}

/// Formats a table row. `columns` holds the first ID, record count, LSN, frame bytes, file bytes and key ID.
fn row(number: u64, status: &str, columns: &[String; 6], start_time: &str) -> String {
    let [base_id, records, base_lsn, frames, file, key_id] = columns;
    format!(
        "{number:<9} {status:<7} {base_id:<13} {records:<13} {base_lsn:<17} {frames:<13} {file:<13} {key_id:<4} {start_time}"
    )
}

fn archived_json(entry: &SegmentEntry) -> String {
    serde_json::json!({
        "segment": entry.number,
        "status": "remote",
        "base_id": entry.base_id,
        "next_id": entry.next_id,
        "base_lsn": entry.base_lsn.0,
        "end_lsn": entry.end_lsn.0,
        "base_ts_us": entry.base_ts,
        "object": entry.archived_key,
        "object_bytes": entry.archived_bytes,
    })
    .to_string()
}

impl Segment {
    fn status(&self) -> &'static str {
        if self.next.is_some() { "sealed" } else { "active" }
    }

    fn row(&self) -> String {
        let SegmentHeader { segment_no, base_lsn, base_id, base_ts, key_id, .. } = self.header;
        let or_dash = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let records = or_dash(self.next.map(|(_, id)| id.saturating_sub(base_id)));
        let frames = or_dash(self.next.map(|(lsn, _)| lsn.saturating_sub(base_lsn)));
        let status = self.status();
        let file = self.file_bytes;
        let start_time = time(base_ts);
        let columns =
            [base_id.to_string(), records, base_lsn.to_string(), frames, file.to_string(), key_id.to_string()];
        row(segment_no, status, &columns, &start_time)
    }

    fn json(&self) -> String {
        let header = &self.header;
        serde_json::json!({
            "segment": header.segment_no,
            "file": self.name,
            "status": self.status(),
            "base_id": header.base_id,
            "next_id": self.next.map(|(_, id)| id),
            "base_lsn": header.base_lsn,
            "end_lsn": self.next.map(|(lsn, _)| lsn),
            "base_ts_us": header.base_ts,
            "file_bytes": self.file_bytes,
            "epoch": header.epoch,
            "key_id": header.key_id,
            "log_id": hex::encode(header.log_id),
        })
        .to_string()
    }
}
