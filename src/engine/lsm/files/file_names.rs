//! File names in a database directory.
//!
//! The directory contains `LOCK` (held while open), `CURRENT` (points to the MANIFEST), `MANIFEST-NNNNNN`, `NNNNNN.sst`
//! (tables), `NNNNNN.val` (blob files), `wal/`, `COLD` (points to the cold directory), `INCOMPLETE` (during a
//! checkpoint or restore), `REPAIRING` (during a repair), `lost/` (files quarantined by repairs), `IDENTITY` (after a
//! backup, restore or loss of data) and `RESERVE` (space for recovering from a full disk).
//!
//! File numbers have at least six digits, come from one counter and are never reused. Unknown files are left alone.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// The WAL directory.
pub(in crate::lsm) const WAL_DIR: &str = "wal";
/// The file that points to the current MANIFEST.
pub(in crate::lsm) const CURRENT: &str = "CURRENT";
/// Temporary file used to replace [`CURRENT`], which a crash may leave behind.
const CURRENT_TEMPORARY: &str = "CURRENT.tmp";

/// Marks a directory that is being filled and must not be opened.
pub const INCOMPLETE: &str = "INCOMPLETE";

/// Marks a directory with an unfinished repair. It must not be opened before a repair has completed.
pub(in crate::lsm) const REPAIRING: &str = "REPAIRING";
/// The directory for files quarantined by repairs.
pub const LOST_DIR: &str = "lost";
/// Marker file for a node whose tables lost entries in a repair. It moves with the tables.
pub const LOSSY: &str = "LOSSY";

/// Holds space for recovering from a full disk; see `reserve`.
pub(in crate::lsm) const RESERVE: &str = "RESERVE";

/// Tells the database from its copies; see `identity`.
pub(in crate::lsm) const IDENTITY: &str = "IDENTITY";
/// Temporary file used to replace [`IDENTITY`], which a crash may leave behind.
pub(in crate::lsm) const IDENTITY_TEMPORARY: &str = "IDENTITY.tmp";

/// Records scrub progress; see `scrub`.
pub(in crate::lsm) const SCRUB: &str = "SCRUB";
/// An unfinished stepwise compaction, see `compaction::pass`.
pub(in crate::lsm) const COMPACTING: &str = "COMPACTING";
/// Present in both the main and the cold directory, each pointing to the other.
pub(in crate::lsm) const COLD: &str = "COLD";
/// Temporary file used to replace [`COLD`], which a crash may leave behind.
pub(in crate::lsm) const COLD_TEMPORARY: &str = "COLD.tmp";

/// A file's type, as determined from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum FileType {
    Current,
    CurrentTemporary,
    Cold,
    ColdTemporary,
    Incomplete,
    Repairing,
    Manifest(u64),
    Table(u64),
    Values(u64),
    /// The lock, the log, the reserve, or an unknown file.
    Other,
}

/// Returns true if `name` is one that the engine uses for its files or directories.
pub fn is_of_engine(name: &OsStr) -> bool {
    !matches!(FileType::parse(name), FileType::Other)
        || [WAL_DIR, RESERVE, SCRUB, COMPACTING, LOSSY, IDENTITY, IDENTITY_TEMPORARY]
            .iter()
            .any(|reserved| name == *reserved)
}

impl FileType {
    pub(in crate::lsm) fn parse(name: &OsStr) -> FileType {
        let Some(name) = name.to_str() else { return FileType::Other };
        if name == CURRENT {
            FileType::Current
        } else if name == CURRENT_TEMPORARY {
            FileType::CurrentTemporary
        } else if name == COLD {
            FileType::Cold
        } else if name == COLD_TEMPORARY {
            FileType::ColdTemporary
        } else if name == INCOMPLETE {
            FileType::Incomplete
        } else if name == REPAIRING {
            FileType::Repairing
        } else if let Some(number) = name.strip_prefix("MANIFEST-").and_then(parse_number) {
            FileType::Manifest(number)
        } else if let Some(number) = name.strip_suffix(".sst").and_then(parse_number) {
            FileType::Table(number)
        } else if let Some(number) = name.strip_suffix(".val").and_then(parse_number) {
            FileType::Values(number)
        } else {
            FileType::Other
        }
    }

    /// Returns the file number if this is a table.
    pub(in crate::lsm) fn table(self) -> Option<u64> {
        if let FileType::Table(number) = self { Some(number) } else { None }
    }

    /// Returns the file number if this is a MANIFEST.
    pub(in crate::lsm) fn manifest(self) -> Option<u64> {
        if let FileType::Manifest(number) = self { Some(number) } else { None }
    }

    /// Returns the file number, if this type has one.
    pub(in crate::lsm) fn number(self) -> Option<u64> {
        match self {
            FileType::Manifest(number) | FileType::Table(number) | FileType::Values(number) => Some(number),
            _ => None,
        }
    }
}

/// Parses a file number, accepting only the exact format that [`manifest_name`] and [`table_path`] produce.
pub(in crate::lsm) fn parse_number(digits: &str) -> Option<u64> {
    let number = digits.parse().ok()?;
    (format!("{number:06}") == digits && number < u64::MAX).then_some(number)
}

/// Returns the name of MANIFEST `number`.
pub(in crate::lsm) fn manifest_name(number: u64) -> String {
    format!("MANIFEST-{number:06}")
}

/// Returns the path of table `number`.
pub(in crate::lsm) fn table_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:06}.sst"))
}

/// Returns the path of blob file `number`.
pub(in crate::lsm) fn value_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:06}.val"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_engine_file_names_are_recognized() {
        let parse = |name: &str| FileType::parse(OsStr::new(name));
        assert_eq!(parse("000007.sst"), FileType::Table(7));
        assert_eq!(parse("000007.val"), FileType::Values(7));
        assert_eq!(parse("1234567.sst"), FileType::Table(1_234_567));
        assert_eq!(parse(&manifest_name(12)), FileType::Manifest(12));
        assert_eq!(parse("CURRENT"), FileType::Current);
        assert_eq!(parse("CURRENT.tmp"), FileType::CurrentTemporary);
        assert_eq!((parse("COLD"), parse("COLD.tmp")), (FileType::Cold, FileType::ColdTemporary));
        assert_eq!(parse(INCOMPLETE), FileType::Incomplete);
        for name in ["7.sst", "+00007.sst", "000007.sst.bak", "MANIFEST-", "LOCK", "wal", "0000007.sst", ""] {
            assert_eq!(parse(name), FileType::Other, "{name}");
        }
    }
}
