//! Reads a segment's frames front to back, and searches for frames after a bad one.
//!
//! Called by recovery on the opening thread. Memory is limited to one read buffer (the *window*), or to one frame if
//! that is larger. A length is used only if the header's checksum is good and the file is long enough.
//!
//! **Invariants:** [`FrameReader::next`] yields only frames whose header and payload are good and that end at or before
//! the limit. After [`Step::Bad`] and [`Step::End`] its position does not change. **Tripped by** `aof_no_crc`.

use super::compact::format::StoredHeader;
use super::crypt::SegmentKey;
use super::format::{self, FRAME_BYTES, Fault, FrameHeader, HEADER_BYTES, SegmentHeader};
use super::knobs;
use super::read::ReadAt;
use super::segment::frame_location;
use crate::base::Result;
use aidb_env::planted;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

/// A sliding read buffer over a source.
struct Window<R> {
    source: R,
    /// Bytes at or after this offset are not read.
    read_limit: u64,
    start: u64,
    /// Never shrinks, to avoid zeroing it again.
    bytes: Vec<u8>,
    /// Number of valid bytes in the buffer.
    filled: usize,
    /// Size of the next read.
    read_size: usize,
}

impl<R: ReadAt> Window<R> {
    fn new(source: R, read_limit: u64) -> Window<R> {
        Window { source, read_limit, start: 0, bytes: Vec::new(), filled: 0, read_size: knobs::WINDOW_BYTES.get() }
    }

    /// Buffers up to `len` bytes at `offset` and returns their range in `self.bytes`.
    fn get(&mut self, offset: u64, len: usize) -> Result<Range<usize>> {
        let wanted_end = (offset + len as u64).min(self.read_limit);
        let filled_end = self.start + self.filled as u64;
        if offset < self.start || wanted_end > filled_end {
            self.slide(offset, len)?;
        }
        let at = ((offset - self.start) as usize).min(self.filled);
        Ok(at..(at + len).min(self.filled))
    }

    /// Moves the window to `offset`, reusing any bytes that are already buffered.
    fn slide(&mut self, offset: u64, len: usize) -> Result<()> {
        let filled_end = self.start + self.filled as u64;
        let kept = if offset >= self.start { filled_end.saturating_sub(offset) as usize } else { 0 };
        let remaining = usize::try_from(self.read_limit.saturating_sub(offset)).unwrap_or(usize::MAX);
        knobs::WINDOW_BYTES.record(self.filled > 0);
        self.bytes.copy_within(self.filled - kept..self.filled, 0);
        self.start = offset;
        self.filled = kept;
        let wanted = len.max(self.read_size).min(remaining).max(kept);
        if self.bytes.len() < wanted {
            self.bytes.resize(wanted, 0);
        }

        self.read_size = (2 * self.read_size).min(knobs::WINDOW_BYTES.get());
        self.filled += self.source.read_at(&mut self.bytes[kept..wanted], offset + kept as u64)?;
        Ok(())
    }
}

/// The result of reading the next frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// A valid frame.
    Frame {
        /// The frame's position.
        lsn: u64,
        /// The decoded header.
        header: StoredHeader,
        /// The whole payload, decrypted if the reader has a key.
        payload: &'a [u8],
    },
    /// The bytes at this position are not a valid frame.
    Bad(Fault),
    /// The reader has reached its limit.
    End,
}

/// Reads frames in order.
pub struct FrameReader<R> {
    window: Window<R>,
    header: SegmentHeader,
    file_bytes: u64,
    lsn: u64,
    limit: u64,
    /// The current frame's payload, in the window or in `plaintext`.
    payload: Range<usize>,
    key: Option<Arc<SegmentKey>>,
    /// The current frame's payload if it had to be decrypted or given its prefix, and empty otherwise.
    plaintext: Vec<u8>,
    /// Time of the last full frame, which the compact frames after it share.
    ts: u64,
}

impl<R: ReadAt> FrameReader<R> {
    /// Creates a reader over the frames in `from..limit`. `file_bytes` is the length of `source`.
    pub(super) fn new(source: R, header: &SegmentHeader, file_bytes: u64, from: u64, limit: u64) -> FrameReader<R> {
        assert!(header.base_lsn <= from && from <= limit, "a reader starts inside its segment");
        let read_limit = file_bytes.min(offset_of(header, limit));
        let window = Window::new(source, read_limit);
        FrameReader {
            window,
            header: *header,
            file_bytes,
            lsn: from,
            limit,
            payload: 0..0,
            key: None,
            plaintext: Vec::new(),
            ts: header.base_ts,
        }
    }

    /// Decrypts payloads with `key`.
    pub(super) fn with_key(mut self, key: Option<Arc<SegmentKey>>) -> FrameReader<R> {
        self.key = key;
        self
    }

    /// Starts with small reads, because the caller may need only a few frames.
    pub fn probing(mut self) -> FrameReader<R> {
        self.window.read_size = knobs::PROBE_BYTES.get();
        knobs::PROBE_BYTES.record(self.window.read_limit > self.offset(self.lsn) + self.window.read_size as u64);
        self
    }

    /// Returns the offset of `lsn` in the source.
    pub(super) fn offset(&self, lsn: u64) -> u64 {
        offset_of(&self.header, lsn)
    }

    /// Returns the position of the next frame.
    pub(crate) fn lsn(&self) -> u64 {
        self.lsn
    }

    /// Returns the source.
    pub(crate) fn source(&self) -> &R {
        &self.window.source
    }

    /// Returns the most recently read frame's payload.
    pub fn payload(&self) -> &[u8] {
        let bytes = if self.plaintext.is_empty() { &self.window.bytes } else { &self.plaintext };
        &bytes[self.payload.clone()]
    }

    /// Raises the limit.
    pub(crate) fn extend(&mut self, limit: u64) {
        assert!(limit >= self.limit, "the visible end never decreases");
        self.limit = limit;
        self.window.read_limit = self.file_bytes.min(offset_of(&self.header, limit));
    }

    /// Reads the next frame.
    pub(super) fn next(&mut self) -> Result<Step<'_>> {
        let lsn = self.lsn;
        Ok(match self.read_frame()? {
            None => Step::End,
            Some(Err(fault)) => Step::Bad(fault),
            Some(Ok(header)) => Step::Frame { lsn, header, payload: self.payload() },
        })
    }

    /// Reads the next frame's header, or `None` at the limit. Its [`payload`](Self::payload) is available until the
    /// next call.
    pub fn advance(&mut self) -> Result<Option<Result<FrameHeader, Fault>>> {
        Ok(self.read_frame()?.map(|read| read.map(|header| header.fields)))
    }

    fn read_frame(&mut self) -> Result<Option<Result<StoredHeader, Fault>>> {
        let lsn = self.lsn;
        self.payload = 0..0;
        if lsn == self.limit {
            return Ok(None);
        }

        let offset = offset_of(&self.header, lsn);
        let location = frame_location(&self.header, lsn);
        let range = self.window.get(offset, FRAME_BYTES)?;
        let bytes = &self.window.bytes[range];
        let decoded = StoredHeader::decode(bytes, &self.header, &location);
        planted!("aof_no_crc" => let decoded =
            StoredHeader::decode_unchecked(bytes, &self.header).map_err(|_| Fault::Blank));
        let mut stored_header = match decoded {
            Ok(header) => header,
            Err(fault) => return Ok(Some(Err(fault))),
        };
        if stored_header.is_compact {
            stored_header.fields.ts = self.ts;
        }
        let header = stored_header.fields;
        if header.durable(lsn).is_none() {
            return Ok(Some(Err(Fault::Contradiction)));
        }

        if let Err(fault) = self.header.admit(&header) {
            return Ok(Some(Err(fault)));
        }
        let end = lsn + stored_header.frame_bytes();
        if end > self.limit || offset_of(&self.header, end) > self.file_bytes {
            return Ok(Some(Err(Fault::Overrun)));
        }

        // Header and payload are requested together, so that most frames are read once.
        let header_bytes = stored_header.header_bytes();
        let frame = self.window.get(offset, header_bytes + header.stored_bytes() as usize)?;
        let stored = (frame.start + header_bytes).min(frame.end)..frame.end;
        let is_valid = header.payload_is_good(&self.window.bytes[stored.clone()]);
        planted!("aof_no_crc" => let is_valid = true);
        if !is_valid {
            return Ok(Some(Err(Fault::PayloadChecksum)));
        }

        let mut payload = stored.start..(stored.start + header.len as usize).min(stored.end);
        self.plaintext.clear();
        if header.tagged
            && let Some(key) = &self.key
        {
            self.plaintext.extend_from_slice(&self.window.bytes[stored]);
            if !key.open_frame(&header, lsn, &mut self.plaintext) {
                return Ok(Some(Err(Fault::Authentication)));
            }
            payload = 0..payload.len();
        }

        assert!(end > lsn && payload.len() == header.len as usize, "reading a frame must advance the reader");
        if let Some(prefix) = stored_header.omitted_prefix() {
            self.plaintext.extend_from_slice(&prefix);
            self.plaintext.extend_from_slice(&self.window.bytes[payload]);
            payload = 0..self.plaintext.len();
        }

        self.lsn = end;
        self.ts = header.ts;
        self.payload = payload;
        Ok(Some(Ok(stored_header)))
    }
}

/// Converts `lsn` to a file offset within the segment described by `header`.
fn offset_of(header: &SegmentHeader, lsn: u64) -> u64 {
    (HEADER_BYTES as u64).saturating_add(lsn - header.base_lsn)
}

/// The result of a scan after a bad frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrailingScan {
    /// The highest durable LSN recorded by any valid header after the bad frame.
    pub(crate) durable: u64,
    /// Position of the header that recorded `durable`.
    pub(crate) witness: u64,
    /// End of the last frame with a valid header, or the start of the scan if there is none.
    pub(crate) end: u64,
}

/// Returns how much to read next in a search through `remaining_bytes`.
fn search_bytes(remaining_bytes: u64) -> usize {
    knobs::SEARCH_BYTES.cap(usize::try_from(remaining_bytes).unwrap_or(usize::MAX))
}

/// Passes each valid frame header between `from` and the end of the file to `visit`, along with its position. If
/// `visit` breaks, returns that position.
fn search_headers(
    source: impl ReadAt,
    segment: &SegmentHeader,
    file_bytes: u64,
    from: u64,
    mut visit: impl FnMut(u64, StoredHeader) -> ControlFlow<()>,
) -> Result<Option<u64>> {
    let mut window = Window::new(source, file_bytes);
    let mut lsn = from;
    loop {
        let offset = offset_of(segment, lsn);
        if offset + StoredHeader::BYTES_MIN as u64 > file_bytes {
            return Ok(None);
        }

        let wanted = search_bytes(file_bytes - offset);
        let range = window.get(offset, wanted)?;
        let bytes = &window.bytes[range];

        // A full header may continue in the next read, but the file may end with a shorter one.
        let is_last_read = bytes.len() < wanted || offset + wanted as u64 == file_bytes;
        let header_bytes = if is_last_read { StoredHeader::BYTES_MIN } else { FRAME_BYTES };
        let mut at = 0;
        while at + header_bytes <= bytes.len() {
            if StoredHeader::may_be_at(&bytes[at..], segment)
                && let Ok(header) = StoredHeader::decode(&bytes[at..], segment, &frame_location(segment, lsn))
                && visit(lsn, header).is_break()
            {
                return Ok(Some(lsn));
            }
            at += format::ALIGN as usize;
            lsn += format::ALIGN;
        }

        if at == 0 {
            return Ok(None);
        }
    }
}

/// Checks every 8-byte boundary from `bad` to the end of the file for valid frame headers.
pub(crate) fn scan_past_bad_frame(
    source: impl ReadAt,
    segment: &SegmentHeader,
    file_bytes: u64,
    bad: u64,
) -> Result<TrailingScan> {
    let mut trailing = TrailingScan { end: bad, ..TrailingScan::default() };
    search_headers(source, segment, file_bytes, bad, |lsn, header| {
        if let Some(durable) = header.fields.durable(lsn).filter(|durable| *durable > trailing.durable) {
            trailing = TrailingScan { durable, witness: lsn, ..trailing };
        }
        trailing.end = trailing.end.max(lsn + header.frame_bytes());
        ControlFlow::Continue(())
    })?;
    Ok(trailing)
}

/// Returns the position of the first valid frame header after `bad`.
pub(super) fn next_frame(
    source: impl ReadAt,
    segment: &SegmentHeader,
    file_bytes: u64,
    bad: u64,
) -> Result<Option<u64>> {
    search_headers(source, segment, file_bytes, bad + format::ALIGN, |_, _| ControlFlow::Break(()))
}
