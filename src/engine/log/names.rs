//! File names and types in a log directory. Opening the log accounts for every file (rule R10).
//!
//! | name | content |
//! |---|---|
//! | 20 digits, `.log` | a segment, by number |
//! | 20 digits, `.spare` | a file to be reused: a dropped segment, the reserve for a full disk, or an unfinished segment |
//! | 20 digits, `.upload` | an unfinished object for a store's archive; the store removes it before it opens the log |
//! | `END-`, a segment number, `-`, a position | the [end marker](super::end_marker) |
//! | `manifest`, a directory | the log of a store's manifest |
//! | `ARCHIVE`, and with `.tmp` while it is written | the identity of the archive that has the store's segments |
//! | `LOCK` | the directory lock, if the caller keeps it here |
//! | anything else | unknown: reported and left alone |
//!
//! Called by recovery and by the segment directory, with no lock needed.

use super::end_marker::{EndMarker, MIXED_COPIES};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use aidb_env::DirEntry;
use std::ffi::OsString;
use std::path::Path;

/// The subdirectory that holds a record store's manifest.
pub const MANIFEST_DIR: &str = "manifest";

/// The file that records which archive holds a store's segments.
pub const ARCHIVE: &str = "ARCHIVE";

/// Returns the file name of segment `number`.
pub fn segment_name(number: u64) -> String {
    format!("{number:020}.log")
}

/// Returns the file name of spare `number`.
pub fn spare_name(number: u64) -> String {
    format!("{number:020}.spare")
}

/// Returns the file name of the object that is built from segment `number`.
pub fn upload_name(number: u64) -> String {
    format!("{number:020}.upload")
}

/// The contents of a log directory, grouped by file type.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// Segments as `(number, length)`, sorted by number.
    pub(crate) segments: Vec<(u64, u64)>,
    /// Spare files as `(number, length)`, sorted by number.
    pub(crate) spares: Vec<(u64, u64)>,
    /// Segment numbers of unfinished uploads.
    pub(crate) uploads: Vec<u64>,
    /// The end markers, oldest first. There is more than one only after a crash.
    pub(crate) end_markers: Vec<EndMarker>,
    /// Whether the end markers come from different copies of the log.
    pub(crate) is_mixed: bool,
    /// All other names.
    pub(crate) unknown: Vec<OsString>,
}

impl Listing {
    /// Groups `entries` by file type.
    pub(crate) fn classify(entries: Vec<DirEntry>) -> Listing {
        let mut listing = Listing::default();
        let mut marker_bytes = None;
        for entry in entries {
            let file_name = if entry.is_dir { None } else { entry.name.to_str() };
            let numbered = |suffix| parse(file_name?, suffix);
            if let Some(number) = numbered(".log") {
                listing.segments.push((number, entry.bytes));
            } else if let Some(number) = numbered(".spare") {
                listing.spares.push((number, entry.bytes));
            } else if let Some(number) = numbered(".upload") {
                listing.uploads.push(number);
            } else if let Some(marker) = file_name.and_then(EndMarker::parse) {
                listing.end_markers.push(marker);
                listing.is_mixed |= *marker_bytes.get_or_insert(entry.bytes) != entry.bytes;
            } else if !has_reserved_name(&entry) && !entry.belongs_to_volume() {
                listing.unknown.push(entry.name);
            }
        }

        listing.segments.order();
        listing.spares.order();
        listing.end_markers.order();
        listing
    }

    /// Returns how far the log is known to reach. Nothing is known about a new log, or one from before 0.6.0.
    pub(crate) fn known_end(&self) -> EndMarker {
        self.end_markers.last().copied().unwrap_or_default()
    }

    /// Fails if the newest segment of the log in `dir` is missing, or may belong to another copy.
    pub(crate) fn check_newest(&self, dir: &Path) -> Result<()> {
        if self.is_mixed {
            return Err(Error::corruption(&dir.join(segment_name(self.known_end().segment)), 0, MIXED_COPIES));
        }
        self.known_end().check_segment(dir, self.segments.last().map_or(0, |(number, _)| *number))
    }
}

/// Returns true if `entry` is one of the files with a fixed name.
fn has_reserved_name(entry: &DirEntry) -> bool {
    match entry.name.to_str() {
        Some(MANIFEST_DIR) => entry.is_dir,
        Some(name) => name == "LOCK" || name.strip_suffix(".tmp").unwrap_or(name) == ARCHIVE,
        None => false,
    }
}

fn parse(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    let is_number = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_log_files_and_reports_unknown_names() {
        let entry = |name: &str, is_dir| DirEntry { name: name.into(), is_dir, bytes: 5 };
        let valid = [segment_name(2), segment_name(1), spare_name(u64::MAX), upload_name(4)];
        let malformed =
            ["1.log", "+0000000000000000001.log", "00000000000000000001.log.bak", "99999999999999999999.log"];
        let mut entries: Vec<_> = valid.iter().map(|name| entry(name, false)).collect();
        entries.extend(malformed.iter().map(|name| entry(name, false)));
        entries.extend(["LOCK", "ARCHIVE", "ARCHIVE.tmp"].map(|name| entry(name, false)));
        entries.push(entry(MANIFEST_DIR, true));
        entries.push(entry(&segment_name(3), true));
        let listing = Listing::classify(entries);
        assert_eq!(listing.segments, [(1, 5), (2, 5)]);
        assert_eq!(listing.spares, [(u64::MAX, 5)]);
        assert_eq!(listing.uploads, [4]);
        assert_eq!(listing.unknown.len(), malformed.len() + 1);
    }
}
