//! The types that callers of the log pass in and get back: positions, options, appends, frames, reports, counters.
//!
//! Used by [`super::handle`] and its callers on any thread; plain data with validation only.

use super::crypt::KeyRing;
use super::format::{FrameKind, HEADER_BYTES};
use super::knobs;
use crate::base::{Error, Result};
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

/// A log sequence number: a monotonically increasing byte position that counts frames but not segment headers.
///
/// A frame begins at a multiple of 8. An append within its payload has the position of its first byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Maximum payload size of a shared frame, for [`LogOptions::joined_bytes`]. It is large enough to amortize the header
/// and small enough to limit the data lost to corruption.
pub const JOINED_BYTES: usize = 16 << 10;

/// Options for opening a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Segment file size in bytes, including the header. Must be a multiple of 4096 and at least 8 KiB. Defaults to 64
    /// MiB.
    ///
    /// Space is freed in whole segments; recovery reads the last one twice. A frame larger than a segment gets its own,
    /// longer segment.
    pub segment_bytes: u64,
    /// How many dropped segments are kept for reuse. Default 1. More only helps if drops come in bursts.
    pub spare_segments: usize,
    /// Number of bytes that [`append`](super::handle::Log::append) buffers before writing to the OS. Defaults to 128
    /// KiB, so that the data is still in the CPU cache when the kernel copies it.
    ///
    /// This bounds how much a process crash can lose from appends that nobody waited for.
    pub buffer_bytes: usize,
    /// Maximum payload size, up to 64 KiB, for merging buffered [`FrameKind::Data`] appends into one frame. Defaults to
    /// 0, which gives each append a separate frame.
    ///
    /// The payload then holds the batches back to back, and the caller must be able to split them. Corruption or a torn
    /// write loses the whole frame. Encrypted frames are never shared.
    pub joined_bytes: usize,
    /// Whether appends and recovery require each `first_id` to follow on from the previous frame, starting at 1 in a
    /// new log. Defaults to false, which leaves numbering to the caller.
    pub ids_contiguous: bool,
    /// Records below this ID are known to have been durable, so a log that ends earlier is corrupt rather than torn.
    /// Defaults to 0.
    pub ids_durable: u64,
    /// The log is known to exist and to have been durable up to this position, so anything less is corruption. Defaults
    /// to `None`, which allows creating a log.
    pub durable_end: Option<Lsn>,
    /// The position where replay begins. Default 0. Closed segments that end at or before it are checked by their
    /// headers only; the last segment is always read.
    pub replay_from: Lsn,
    /// Whether a sealed segment ends with an index of its frames. Default false.
    pub index: bool,
    /// Master keys for payload encryption. New segments use the current key. Defaults to `None` (no encryption).
    ///
    /// The ring must include every existing segment's key. Encryption can be enabled on any open and applies per
    /// segment. Keys are required until the last encrypted segment has been dropped.
    pub keys: Option<KeyRing>,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            spare_segments: 1,
            buffer_bytes: knobs::BUFFER_BYTES.spec.production as usize,
            joined_bytes: 0,
            ids_contiguous: false,
            ids_durable: 0,
            durable_end: None,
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

/// A batch to append. It is stored in one frame and recovered atomically.
#[derive(Clone, Copy, Debug)]
pub struct Append<'a> {
    /// [`FrameKind::Data`], [`FrameKind::Meta`] or [`FrameKind::Rewrite`]. The other kinds are internal.
    pub kind: FrameKind,
    /// Number of records in the payload, as the caller counts them.
    pub count: u16,
    /// The first record ID. If IDs are contiguous, pass `None` to use the next one.
    pub first_id: Option<u64>,
    /// A caller-defined tag, such as a Raft group or user.
    pub tag: u32,
    /// Slices that are concatenated to form the payload, whose size must be between 1 byte and
    /// [`BATCH_BYTES_MAX`](crate::base::limits::BATCH_BYTES_MAX).
    pub parts: &'a [&'a [u8]],
}

impl Append<'_> {
    /// Returns the length of the payload.
    #[inline]
    pub(crate) fn payload_len(&self) -> usize {
        self.parts.iter().fold(0, |sum, part| sum.saturating_add(part.len()))
    }
}

/// The position and IDs of an appended batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The first record ID.
    pub first_id: u64,
    /// Microseconds since 1970 when the frame's group began.
    pub ts: u64,
    /// Start of the frame, or of the batch within a shared frame.
    pub lsn: Lsn,
    /// The end of the batch. Pass it to [`sync_to`](super::handle::Log::sync_to) to make the batch durable.
    pub end: Lsn,
}

/// A search target in the segment being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// The record with this ID.
    Id(u64),
    /// The first frame at or after this time, in microseconds since 1970.
    Time(u64),
    /// The frame that begins here, or the first one after it.
    Lsn(Lsn),
}

/// Metadata for a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The segment number, which starts at 1 and determines the file name.
    pub number: u64,
    /// LSN of the first frame.
    pub base_lsn: Lsn,
    /// Where the next segment begins; `None` for the one being written.
    pub end_lsn: Option<Lsn>,
    /// Expected ID of the first record.
    pub base_id: u64,
    /// Lower bound on the first frame's timestamp, in microseconds since 1970.
    pub base_ts: u64,
    /// Which open of the log created it, counting from 1.
    pub epoch: u64,
    /// A random salt that identifies this generation of the file.
    pub salt: [u8; 16],
    /// The master key ID, or 0 if the segment is not encrypted.
    pub key_id: u32,
    /// The file length. The active segment may have grown since this was recorded.
    pub file_bytes: u64,
    /// The file path.
    pub path: PathBuf,
}

/// One recovered frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Where the frame begins.
    pub lsn: Lsn,
    /// Where the next frame begins.
    pub end: Lsn,
    /// The frame type.
    pub kind: FrameKind,
    /// Number of records in the payload.
    pub count: u16,
    /// The first record ID.
    pub first_id: u64,
    /// The caller-defined tag.
    pub tag: u32,
    /// When the frame's group began, in microseconds since 1970. Timestamps never decrease within a log,
    /// except that a database's WAL has only a lower bound for some frames.
    pub ts: u64,
    /// The payload bytes.
    pub payload: &'a [u8],
}

/// Results of opening a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Base LSN of the oldest retained segment. If the caller needs older frames, a file has been lost.
    pub first_lsn: Lsn,
    /// The end of the log. If the caller knows that later frames were durable, a file has been lost.
    pub end: Lsn,
    /// How many frames were replayed.
    pub frames: u64,
    /// How many segment files were found.
    pub segments: u64,
    /// Number of bytes after `end` that look like a torn write.
    pub torn_bytes: u64,
    /// Bytes before `end` that no frame recorded as durable. Recovery has made them durable.
    pub tail_bytes: u64,
    /// Names in the directory that do not belong to a log; they were left alone.
    pub unknown: Vec<OsString>,
}

/// Counters accumulated since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Batches appended by callers.
    pub appends: u64,
    /// Bytes appended, including frame headers and padding.
    pub bytes: u64,
    /// Writes to the operating system.
    pub writes: u64,
    /// Data syncs of segment files.
    pub syncs: u64,
    /// Number of segment rolls.
    pub rolls: u64,
    /// Segments written to a recycled file.
    pub recycled: u64,
    /// Durability markers (MARK frames) written.
    pub marks: u64,
}
