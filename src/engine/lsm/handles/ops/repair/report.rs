//! [`RepairReport`]: the corruption that a repair found, and what was salvaged or lost.

use crate::base::key::SeqNum;
use crate::log::salvage::Gap;
use std::fmt;
use std::path::PathBuf;

/// An unreadable part of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lost {
    /// The file, which may be missing.
    pub file: PathBuf,
    /// File offset of the corrupt region.
    pub offset: u64,
    /// Length of the corrupt region in bytes, or 0 if unknown.
    pub bytes: u64,
    /// A description of the corruption.
    pub what: String,
    /// True if entries were lost, as opposed to metadata such as an index or filter.
    pub loses_entries: bool,
    /// The lost keys lie between these two. If a whole table is missing, these are its first and last key. `None`
    /// stands for either end of the file.
    pub keys: (Option<Vec<u8>>, Option<Vec<u8>>),
    /// The inclusive range of the lost entries' sequence numbers, if it is known.
    #[doc(hidden)]
    pub seqs: Option<(SeqNum, SeqNum)>,
}

/// The result of [`repair`](super::repair).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RepairReport {
    /// False if the database was healthy and left unchanged.
    pub needed: bool,
    /// True if [`RepairOptions::dry_run`](super::RepairOptions::dry_run) was set.
    pub dry_run: bool,
    /// Unreadable parts of tables, MANIFESTs and CURRENT.
    pub lost: Vec<Lost>,
    /// Unreadable parts of the log.
    pub log_gaps: Vec<Gap>,
    /// Inclusive sequence number ranges that may be missing from both the WAL and the tables.
    pub lost_seqs: Vec<(SeqNum, SeqNum)>,
    /// Describes each map or keyspace whose entries the application may no longer find under its name.
    ///
    /// These count as losses. If the MANIFEST is lost, for example, an untyped keyspace that was never flushed loses
    /// its name, and its entries end up in `keyspace-N`.
    pub keyspace_problems: Vec<String>,
    /// Tables kept unchanged.
    pub tables_kept: u64,
    /// Tables written.
    pub tables_written: u64,
    /// Entries in the written tables.
    pub entries_written: u64,
    /// Number of records salvaged from a corrupt WAL, or 0 if the WAL was kept.
    pub log_records: u64,
    /// Files moved to the database's `lost` subdirectory.
    pub moved: Vec<PathBuf>,
    /// Further notes for the user.
    pub notes: Vec<String>,
}

impl RepairReport {
    /// Returns true if entries are known to be lost, or may be [missing from their keyspace](Self::keyspace_problems).
    pub fn loses_entries(&self) -> bool {
        self.has_unreadable_entries() || !self.keyspace_problems.is_empty()
    }

    fn has_unreadable_entries(&self) -> bool {
        !self.lost_seqs.is_empty() || self.lost.iter().any(|lost| lost.loses_entries)
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: offset {}", self.file.display(), self.offset)?;
        if self.bytes > 0 {
            write!(f, ", {} bytes", self.bytes)?;
        }
        write!(f, ": {}", self.what)?;
        if !self.loses_entries {
            return f.write_str("; no entry is lost");
        }
        let key = |key: &Option<Vec<u8>>, none: &str| {
            key.as_deref().map_or(none.into(), |key| format!("\"{}\"", key.escape_ascii()))
        };
        write!(f, "; keys from {} to {} are lost", key(&self.keys.0, "the first"), key(&self.keys.1, "the last"))
    }
}

impl fmt::Display for RepairReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.needed {
            return f.write_str("sound: nothing was changed");
        }
        f.write_str(if self.dry_run { "needs repair" } else { "repaired" })?;
        match self.has_unreadable_entries() {
            true => f.write_str(", and entries are lost")?,
            false if self.loses_entries() => f.write_str(", and entries may be missing from their map or keyspace")?,
            false => f.write_str(", and no entry is lost as far as is known")?,
        }

        for lost in &self.lost {
            write!(f, "\n  {lost}")?;
        }
        for gap in &self.log_gaps {
            let file = gap.file.display();
            let offset = gap.offset;
            write!(f, "\n  {file}: offset {offset}: {}; log positions {} to {}", gap.what, gap.from, gap.to)?;
        }

        for (first, last) in &self.lost_seqs {
            write!(f, "\n  the operations with sequence numbers {first} to {last} are missing from the readable log")?;
        }
        for note in self.keyspace_problems.iter().chain(&self.notes) {
            write!(f, "\n  {note}")?;
        }
        if self.dry_run {
            return Ok(());
        }

        write!(
            f,
            "\n{} tables kept, {} written with {} entries",
            self.tables_kept, self.tables_written, self.entries_written
        )?;
        if self.log_records > 0 {
            write!(f, ", {} log records read", self.log_records)?;
        }
        for moved in &self.moved {
            write!(f, "\nmoved to {}", moved.display())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_keys_are_escaped_once() {
        let lost = Lost { loses_entries: true, keys: (Some(b"\x02a\"".to_vec()), None), ..Lost::default() };
        assert!(lost.to_string().ends_with(r#"keys from "\x02a\"" to the last are lost"#), "{lost}");
    }
}
