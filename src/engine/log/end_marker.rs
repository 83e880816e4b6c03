//! [`EndMarker`]: a file whose name records how far the log is known to reach.
//!
//! Segments only point backward, so a log that has lost its newest segments, or the end of the last one, looks like a
//! shorter log. The marker tells the two apart. It is named `END-{segment}-{lsn}` after the newest segment and the end
//! of the durable user frames, and it advances on open, on a roll and on close. A rename is atomic and needs no space,
//! so the marker has neither a checksum nor a torn state.
//!
//! Its length changes at random with every open, and its contents mean nothing. A crash during a rename can leave two
//! names for the same file, so markers of different lengths show that another copy of the log has been copied over this
//! one. Their segments may fit together although they belong to different histories.
//!
//! **Invariants** (rule R12 in `log`)
//! - The marker never runs ahead of the durable log.
//! - It names a segment before anything in that segment is acknowledged as durable, unless the disk is too full for a
//!   directory entry.
//!
//! **Tripped by** `aof_end_marker_ignored` and `aof_end_marker_not_advanced`.
//!
//! Releases before 0.6.0 leave the file alone. A log only grows, so the marker remains true while they run.

use super::names::segment_name;
use super::segment::Segments;
use crate::base::hash::hash64;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::OpenMode;
use aidb_env::planted;
use std::path::Path;

/// One block, so that the marker costs no more when a copy fills its hole.
const MARKER_BYTES_MAX: u64 = 4096;
pub(super) const MIXED_COPIES: &str =
    "the log has the END files of two copies, so one was copied over the other: restore into an empty directory";

/// A lower bound on the extent of a log. Later markers compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndMarker {
    /// The number of a segment that exists, or has been followed by another.
    pub(crate) segment: u64,
    /// A position up to which the log is durable.
    pub(crate) lsn: u64,
}

impl EndMarker {
    pub(super) fn name(self) -> String {
        format!("END-{}-{}", self.segment, self.lsn)
    }

    pub(super) fn parse(name: &str) -> Option<EndMarker> {
        let (segment, lsn) = name.strip_prefix("END-")?.split_once('-')?;
        let marker = EndMarker { segment: segment.parse().ok()?, lsn: lsn.parse().ok()? };
        (marker.name() == name).then_some(marker)
    }

    /// Fails if the log in `dir`, whose newest segment has the number `newest` or 0, has lost a later one.
    pub(super) fn check_segment(self, dir: &Path, newest: u64) -> Result<()> {
        if newest >= self.segment {
            return Ok(());
        }
        let what = format_args!("the segment is missing, but {} records that the log reached it", self.name());
        Err(Error::corruption(&dir.join(segment_name(self.segment)), 0, what))
    }
}

/// Describes a log that ends at `end`, although it was durable up to `known`.
pub(super) fn ends_early(end: u64, known: u64) -> String {
    format!("the log is truncated or corrupt: it ends at position {end}, but was durable up to {known}")
}

impl Segments {
    /// Durably records that the active segment exists, and that the log is durable up to `lsn`.
    ///
    /// # Errors
    /// Any I/O error, except for a lack of space, because a log has to work on a full disk.
    pub(super) fn advance_end_marker(&mut self, lsn: u64) -> Result<()> {
        let marker = EndMarker { segment: self.active.map_or(0, |active| active.segment_no), lsn };
        if self.end_marker >= Some(marker) {
            return if self.is_unsynced { self.sync_dir() } else { Ok(()) };
        }

        planted!("aof_end_marker_not_advanced" => if self.end_marker.is_some() { return Ok(()) });
        let path = self.dir.join(marker.name());
        let renamed = match self.end_marker {
            Some(previous) => self.env.disk().rename(&self.dir.join(previous.name()), &path),
            None => self.env.disk().open(&path, OpenMode::CreateNew).map(drop),
        };
        match renamed.map_err(|error| Error::io("create", &path, error)) {
            Err(error) if *error.kind() == ErrorKind::NoSpace => return Ok(()),
            renamed => renamed?,
        }

        self.end_marker = Some(marker);
        self.sync_name()
    }

    /// Gives the marker a new length. This need not be durable, and a full disk may keep the old one.
    pub(super) fn stamp_end_marker(&self) -> Result<()> {
        let (Some(marker), Some(active)) = (self.end_marker, self.active) else { return Ok(()) };
        let path = self.dir.join(marker.name());
        let bytes = 1 + hash64(&active.salt, 0) % MARKER_BYTES_MAX;
        let stamped = self.env.disk().open(&path, OpenMode::ReadWrite).and_then(|file| file.truncate(bytes));
        match stamped.map_err(|error| Error::io("truncate", &path, error)) {
            Err(error) if error.is_transient() => Ok(()),
            stamped => stamped,
        }
    }

    /// Removes earlier markers, which a crash during a rename can leave behind.
    pub(super) fn remove_end_markers(&self, outdated: &[EndMarker]) -> Result<()> {
        for marker in outdated {
            let path = self.dir.join(marker.name());
            self.env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))?;
        }
        Ok(())
    }
}
