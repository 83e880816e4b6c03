//! [`SegmentLookup`], the in-memory sparse index used to seek within a sealed segment.
//!
//! Read from the segment's footer. If a crash ended the segment before it got a footer, one scan builds the index. The
//! index is kept with the segment's reader, takes 24 bytes for each 4 KiB of frames, is immutable, and is shared by
//! cursors.

use super::chain::SegmentQuery;
use super::format::FrameKind;
use super::index::{IndexEntry, SegmentIndex, SparseIndex};
use super::read::ReadAt;
use super::scan::FrameReader;
use crate::base::{Error, Result};

/// A segment's sparse index and its highest timestamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentLookup {
    index: SparseIndex,
    max_ts: u64,
}

impl SegmentLookup {
    /// Builds the lookup from the index stored in a footer.
    pub(super) fn new(index: SegmentIndex) -> SegmentLookup {
        SegmentLookup { max_ts: index.last_ts, index: index.sparse }
    }

    /// Builds the lookup by scanning every frame in the segment.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) at the first bad frame.
    pub(super) fn scan<R: ReadAt>(frames: &mut FrameReader<R>) -> Result<SegmentLookup> {
        let mut lookup = SegmentLookup::default();
        let mut next_id = 0;
        loop {
            let lsn = frames.lsn();
            match frames.advance()? {
                Some(Ok(header)) if header.ts < lookup.max_ts => {
                    return Err(frames.damage(lsn, "the frame goes back in time"));
                }
                Some(Ok(header)) => {
                    lookup.max_ts = header.ts;
                    if header.kind == FrameKind::Data {
                        if header.first_id < next_id {
                            return Err(frames.damage(lsn, "the frame's record id decreases"));
                        }
                        next_id = header.first_id.saturating_add(u64::from(header.count));
                        lookup.index.note(IndexEntry { id: header.first_id, ts: header.ts, lsn });
                    }
                }
                Some(Err(fault)) => return Err(frames.damage(lsn, format_args!("frame {fault}"))),
                None => return Ok(lookup),
            }
        }
    }

    /// Returns the frame position from which to scan for `at`, or `None` to scan from the start of the segment.
    pub(crate) fn find(&self, at: SegmentQuery) -> Option<u64> {
        match at {
            SegmentQuery::Id(id) => self.index.at_id(id),
            SegmentQuery::Time(ts) => self.index.at_time(ts),
            SegmentQuery::Lsn(lsn) => self.index.at_lsn(lsn.0),
            SegmentQuery::First | SegmentQuery::Number(_) => None,
        }
    }

    /// Returns the time of the last frame.
    pub(crate) fn max_ts(&self) -> u64 {
        self.max_ts
    }
}

impl<R: ReadAt> FrameReader<R> {
    /// Returns a corruption error for the frame at `lsn`.
    pub(crate) fn damage(&self, lsn: u64, what: impl std::fmt::Display) -> Error {
        let file = self.source().name().to_path_buf();
        super::LogError::CorruptedRecord { file, offset: self.offset(lsn), what: what.to_string() }.into()
    }
}
