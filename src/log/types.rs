//! The types that callers of the log pass in and get back: positions, options, appends, frames, reports, counters.
//!
//! Used by [`super::handle`] and its callers on any thread; plain data with validation only.

use super::crypt::KeyRing;
use super::format::{FrameKind, HEADER_BYTES};
use crate::base::{Error, Result};
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

/// A position in the log. It only grows, and counts bytes of frames (segment headers take none).
///
/// A frame begins at a multiple of 8. An append within its payload has the position of its first byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The longest payload that small appends share, for [`LogOptions::joined_bytes`]. It is long enough to make the frame's header cheap, and
/// short enough to limit the loss by damage.
pub const JOINED_BYTES: usize = 16 << 10;

/// Options of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Bytes of a segment file, header included. Default 64 MiB; at least 8 KiB and a multiple of 4096.
    ///
    /// Space is freed in whole segments; recovery reads the last one twice. A frame larger than a segment gets its own, longer segment.
    pub segment_bytes: u64,
    /// How many dropped segments are kept for reuse. Default 1. More only helps if drops come in bursts.
    pub spare_segments: usize,
    /// How many bytes [`append`](super::handle::Log::append) gathers before it writes them to the operating system. Default 128 KiB: they are
    /// still in the processor's cache when the system copies them.
    ///
    /// Limits the loss by a process crash for appends that no caller waited for.
    pub buffer_bytes: usize,
    /// Appends of [`FrameKind::Data`] share a frame until it is written, or until its payload would be longer than this. Default 0: each
    /// append has its own frame. At most 64 KiB.
    ///
    /// The payload then has the appended batches back to back, and the caller must be able to separate them. Damage or a torn write loses
    /// the whole frame. Encrypted frames are not shared.
    pub joined_bytes: usize,
    /// Whether each `first_id` must be the next id after the frame before, checked by appends and by recovery. The first id of a new log is
    /// then 1. Default false: the caller numbers records in its own way.
    pub ids_contiguous: bool,
    /// Records before this id are known to have been durable. A log that ends before them is damaged, not torn. Default 0.
    pub ids_durable: u64,
    /// The position where replay begins. Default 0. Closed segments that end at or before it are checked by their headers only; the last
    /// segment is always read.
    pub replay_from: Lsn,
    /// Whether a sealed segment ends with an index of its frames. Default false.
    pub index: bool,
    /// The keys that encrypt payloads; new segments use the current one. Default none: not encrypted.
    ///
    /// They must include the key of every existing segment. Encryption may begin at any open, and applies segment by segment. The log can
    /// be opened without keys again only when its encrypted segments are gone.
    pub keys: Option<KeyRing>,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            spare_segments: 1,
            buffer_bytes: 128 << 10,
            joined_bytes: 0,
            ids_contiguous: false,
            ids_durable: 0,
            replay_from: Lsn(0),
            index: false,
            keys: None,
        }
    }
}

impl LogOptions {
    /// Checks every option against its range.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) names the option.
    pub fn validate(&self) -> Result<()> {
        let header = HEADER_BYTES as u64;
        if self.segment_bytes < 2 * header || self.segment_bytes > 1 << 32 || !self.segment_bytes.is_multiple_of(header)
        {
            return Err(Error::invalid_argument(format_args!(
                "segment_bytes {} is not a multiple of {header} in {}..={}",
                self.segment_bytes,
                2 * header,
                1u64 << 32
            )));
        }

        if self.spare_segments > 64 {
            return Err(Error::invalid_argument(format_args!("spare_segments {} is over 64", self.spare_segments)));
        }
        if self.joined_bytes > 64 << 10 {
            return Err(Error::invalid_argument(format_args!("joined_bytes {} is over 64 KiB", self.joined_bytes)));
        }
        if self.buffer_bytes > 1 << 30 {
            return Err(Error::invalid_argument(format_args!("buffer_bytes {} is over 1 GiB", self.buffer_bytes)));
        }
        Ok(())
    }
}

/// One batch to append within one frame: it is recovered whole or not at all.
#[derive(Clone, Copy, Debug)]
pub struct Append<'a> {
    /// [`FrameKind::Data`], [`FrameKind::Meta`] or [`FrameKind::Rewrite`]; the other kinds are the log's own.
    pub kind: FrameKind,
    /// Number of records in the payload, as the caller counts them.
    pub count: u16,
    /// The first record's number, as the caller counts; `None` for the next id of a log whose ids are contiguous.
    pub first_id: Option<u64>,
    /// A mark of the caller (a Raft group, a user).
    pub tag: u32,
    /// The payload, concatenated; together at least 1 byte and at most [`BATCH_BYTES_MAX`](crate::base::limits::BATCH_BYTES_MAX).
    pub parts: &'a [&'a [u8]],
}

impl Append<'_> {
    /// Returns the length of the payload.
    #[inline]
    pub(crate) fn payload_len(&self) -> usize {
        self.parts.iter().fold(0, |sum, part| sum.saturating_add(part.len()))
    }
}

/// The position and ids of an appended batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The first record's number.
    pub first_id: u64,
    /// Microseconds since 1970 when the frame's group began.
    pub ts: u64,
    /// Start of the frame, or of the batch within a shared frame.
    pub lsn: Lsn,
    /// The earliest start of the next batch, for [`sync_to`](super::handle::Log::sync_to).
    pub end: Lsn,
}

/// A search target in the segment being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// The record of this id.
    Id(u64),
    /// The first frame with this time or a later one, microseconds since 1970.
    Time(u64),
    /// The frame that begins here, or the first one after it.
    Lsn(Lsn),
}

/// A segment file of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Position in the chain, from 1; the file's name.
    pub number: u64,
    /// Where its first frame begins.
    pub base_lsn: Lsn,
    /// Where the next segment begins; `None` for the one being written.
    pub end_lsn: Option<Lsn>,
    /// The first record number expected.
    pub base_id: u64,
    /// No later than its first frame's time, microseconds since 1970.
    pub base_ts: u64,
    /// Which open of the log made it, from 1.
    pub epoch: u64,
    /// Random salt of this generation of the file.
    pub salt: [u8; 16],
    /// Number of the key that encrypts it, 0 for none.
    pub key_id: u32,
    /// The file's length; for the segment being written, its length at the start.
    pub file_bytes: u64,
    /// The file.
    pub path: PathBuf,
}

/// One recovered frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Where the frame begins.
    pub lsn: Lsn,
    /// Where the next frame begins.
    pub end: Lsn,
    /// As appended.
    pub kind: FrameKind,
    /// As appended.
    pub count: u16,
    /// The first record's number.
    pub first_id: u64,
    /// As appended.
    pub tag: u32,
    /// Microseconds since 1970 when the frame's group began; never goes back along the log.
    pub ts: u64,
    /// As appended.
    pub payload: &'a [u8],
}

/// Results of opening a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Where the oldest kept segment begins. A caller that needs older frames has lost a file.
    pub first_lsn: Lsn,
    /// Where the log ends and the next frame begins. A caller that knows of later durable frames has lost a file.
    pub end: Lsn,
    /// How many frames were replayed.
    pub frames: u64,
    /// How many segment files were found.
    pub segments: u64,
    /// Bytes after `end` that look like frames the writer had not finished when it died.
    pub torn_bytes: u64,
    /// Bytes before `end` that no frame recorded as durable. Recovery has made them durable.
    pub tail_bytes: u64,
    /// Names in the directory that do not belong to a log; they were left alone.
    pub unknown: Vec<OsString>,
}

/// Counters of a log since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Batches appended by callers.
    pub appends: u64,
    /// Bytes of its frames, headers and padding included.
    pub bytes: u64,
    /// Writes to the operating system.
    pub writes: u64,
    /// Data syncs of segment files.
    pub syncs: u64,
    /// Segments begun after the first.
    pub rolls: u64,
    /// Segments written to a recycled file.
    pub recycled: u64,
    /// MARK frames written.
    pub marks: u64,
}
