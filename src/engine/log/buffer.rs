//! The log's write buffer, which stages appended frames until they are written to the OS.
//!
//! Appenders fill a [`LogBuffer`] under the append lock, at a cost of one copy and two short checksums per frame and no
//! I/O. The thread that holds the I/O lock drains it into a [`FrameBatch`].
//!
//! **Small appends share a frame** while it is buffered, if [`LogOptions::joined_bytes`] allows it. The frame stays
//! *open*, without a header or checksums, until it is closed. Each append has its own position within it.
//!
//! **A compact frame** holds one append and is never shared. An append that could share a frame is compact only if it
//! is the first in the buffer, because a shared frame is smaller for a long run of appends.
//!
//! **Space.** A frame is staged only if the active segment file is already allocated that far, so writing it later
//! needs no new space. [`LogBuffer::push`] rejects a frame that does not fit, without side effects. The caller then
//! allocates space under the I/O lock, or gets an error if the disk is full. Space for one MARK (a durability marker
//! frame) is always reserved.
//!
//! **During a roll** (segment rollover), staging switches to the next segment immediately. Up to [`ROLLING_BYTES`] of
//! frames accumulate while the old segment is synced and the new file is renamed into place.
//!
//! **Invariants:** `start + bytes.len() == end`; no frame crosses the end of its segment; times never go back; no frame
//! records a position after its own start as durable; all staged frames are in one segment; each append moves the end.
//! **Asserted in** `pad` and `begin_frame`. **Checked by** `time_never_goes_back_along_the_log` and
//! `segments_end_where_they_should_and_hold_their_footer`.

use super::compact::format::{self as compact, COMPACT_BYTES, StoredHeader};
use super::crypt::{KeyRing, KeyScope, SegmentKey, assign_key, current_key};
use super::error::LogError;
use super::format::{
    ALIGN, FRAME_BYTES, FrameHeader, FrameKind, HEADER_BYTES, SegmentHeader, frame_bytes, position_in,
};
use super::index::format::footer_frame_bytes;
use super::index::{Noted, SegmentIndex};
use super::knobs;
use super::segment::{frame_location, random_bytes};
use super::types::{Append, Appended, Find, LogOptions, Lsn};
use crate::base::checksum::crc32c;
use crate::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, Mono};
use std::time::Duration;

/// Payload of a MARK.
pub(super) const MARK_PAYLOAD: [u8; 8] = [0; 8];
/// Size of a MARK frame.
const MARK_BYTES: u64 = frame_bytes(MARK_PAYLOAD.len() as u64);

/// Holds frames that have been appended but not yet written to the OS.
pub(super) struct LogBuffer {
    /// The encoded frames.
    bytes: Vec<u8>,
    /// Number of buffered records.
    records: u64,
    /// The last frame, while further appends can still be merged into it.
    open: Option<OpenFrame>,
    /// The current segment's index, if indexing is enabled.
    index: Option<SegmentIndex>,
    /// Position of the first byte.
    start: u64,
    /// Where the next frame begins.
    end: u64,
    /// The current segment, which will receive the next frame.
    segment: SegmentHeader,
    /// The current segment's key, if it is encrypted.
    key: Option<SegmentKey>,
    keys: Option<KeyRing>,
    /// Timestamp shared by the buffered frames.
    ts: u64,
    /// While the wall clock is behind `ts`, the monotonic instant from which `ts` is advanced.
    wall_behind_since: Option<Mono>,
    /// ID of the next record, if IDs are contiguous.
    next_id: u64,
    /// First ID in the last DATA frame. It becomes the base ID of the next segment if that is compact.
    recent_id: u64,
    /// Highest position that a frame records as durable.
    claimed: u64,
    /// End of the last frame that is not a MARK.
    content_end: u64,
    /// Set once the log stops accepting appends. Never cleared.
    pub(super) closed: bool,
    /// The previous segment, until the new segment file has been renamed into place.
    rolling_from: Option<SegmentHeader>,
    /// Whether the next segment may hold compact frames.
    is_next_compact: bool,
    /// End of the segment file's allocated space. Frames must end before it.
    allocated_end: u64,
    /// The position that the segment must not grow past.
    limit: u64,
    pub(super) segment_bytes: u64,
    joined_bytes: usize,
    ids_contiguous: bool,
    counts: Counts,
}

/// A buffered frame whose header has not been encoded yet.
struct OpenFrame {
    lsn: u64,
    /// The header so far. Only the payload checksum is missing.
    header: FrameHeader,
}

/// Append counters, accumulated since the log was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) appends: u64,
    /// Bytes added to the log.
    pub(super) bytes: u64,
}

/// The buffer state before an append.
pub(super) struct Undo {
    end: u64,
    next_id: u64,
    claimed: u64,
    content_end: u64,
    counts: Counts,
}

/// The space that a frame needs before it can be staged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceNeeded {
    /// The frame fits in the allocated space.
    Enough,
    /// The file must be allocated up to this position.
    Until(u64),
    /// The log must roll to a new segment first.
    Next,
}

/// Frames drained from the buffer.
#[derive(Default)]
pub(super) struct FrameBatch {
    /// The frames.
    pub(super) bytes: Vec<u8>,
    /// Number of records, excluding those in a direct frame.
    pub(super) records: u64,
    /// Position of the first byte.
    pub(super) start: u64,
}

/// The state of the log when staging begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// End of the log; everything before it is durable.
    pub(super) end: u64,
    /// The segment being written.
    pub(super) segment: SegmentHeader,
    /// Time of the last frame.
    pub(super) ts: u64,
    /// ID of the next record.
    pub(super) next_id: u64,
    /// Highest position that a frame records as durable.
    pub(super) claimed: u64,
    /// End of the last frame that is not a MARK.
    pub(super) content_end: u64,
}

impl LogBuffer {
    /// Creates a buffer that resumes at `position`, in a segment file that is `file_bytes` long.
    pub(super) fn new(
        position: Position,
        file_bytes: u64,
        options: &LogOptions,
        index: Option<SegmentIndex>,
    ) -> LogBuffer {
        let Position { end, segment, ts, next_id, claimed, content_end } = position;
        assert!(
            content_end <= end && claimed <= end && segment.base_lsn <= end,
            "the buffer must continue an existing log"
        );
        assert_eq!(
            segment.key_id,
            options.keys.as_ref().map_or(0, KeyRing::current),
            "new segments use the current key"
        );
        let key = options.keys.as_ref().and_then(|ring| current_key(ring, &KeyScope::of_segment(&segment)));
        let mut stage = LogBuffer {
            bytes: Vec::new(),
            records: 0,
            open: None,
            index,
            start: end,
            end,
            segment,
            key,
            keys: options.keys.clone(),
            ts,
            wall_behind_since: None,
            next_id,
            recent_id: next_id,
            claimed,
            content_end,
            closed: false,
            rolling_from: None,
            is_next_compact: segment.is_compact(),
            allocated_end: 0,
            limit: 0,
            segment_bytes: options.segment_bytes,
            joined_bytes: options.joined_bytes,
            ids_contiguous: options.ids_contiguous,
            counts: Counts::default(),
        };
        stage.set_room(file_bytes);
        stage
    }

    /// Records that the segment file has been allocated up to `file_bytes`.
    pub(super) fn set_room(&mut self, file_bytes: u64) {
        let base_lsn = self.segment.base_lsn;
        self.limit = self.limit.max(base_lsn + self.segment_bytes - HEADER_BYTES as u64);
        self.allocated_end = self.limit.min(base_lsn + (file_bytes - HEADER_BYTES as u64) / ALIGN * ALIGN);
    }

    /// Returns the space needed to stage a `len`-byte payload. An empty segment's limit is raised if necessary, so that
    /// an oversized frame can still be stored.
    pub(super) fn wants(&mut self, len: usize) -> SpaceNeeded {
        let until = self.end + self.segment.frame_bytes(len as u64) + self.trailer_bytes();
        if until <= self.allocated_end {
            return SpaceNeeded::Enough;
        }
        if self.end == self.segment.base_lsn {
            self.limit = self.limit.max(until);
        }
        if until <= self.limit { SpaceNeeded::Until(until) } else { SpaceNeeded::Next }
    }

    /// Raises the segment limit so that a `len`-byte payload fits with some space to spare.
    pub(super) fn lengthen(&mut self, len: usize) {
        let required_end = self.end + self.segment.frame_bytes(len as u64) + self.trailer_bytes();
        self.limit = self.limit.max(required_end + self.segment_bytes / 8 / ALIGN * ALIGN);
    }

    /// Returns the state that [`undo_append`](Self::undo_append) needs to roll back the next append.
    pub(super) fn undo(&self) -> Undo {
        let LogBuffer { end, next_id, claimed, content_end, counts, .. } = *self;
        Undo { end, next_id, claimed, content_end, counts }
    }

    /// Rolls back the last append, whose frame has already been drained from the buffer.
    pub(super) fn undo_append(&mut self, undo: Undo) {
        let is_last = self.bytes.is_empty() && self.open.is_none() && self.index.is_none();
        assert!(is_last, "only the last staged append can be undone");
        self.start = undo.end;
        self.end = undo.end;
        self.next_id = undo.next_id;
        self.claimed = undo.claimed;
        self.content_end = undo.content_end;
        self.counts = undo.counts;
    }

    /// Returns how many bytes must stay free after the next frame for the closing MARK and FOOTER.
    fn trailer_bytes(&self) -> u64 {
        // The next frame may add an index entry.
        MARK_BYTES + self.index.as_ref().map_or(0, |index| footer_frame_bytes(index.sparse.entries().len() + 1))
    }

    /// Returns the position that the segment must not grow past.
    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns true if the segment contains a user frame.
    pub(super) fn has_content(&self) -> bool {
        self.content_end > self.segment.base_lsn
    }

    /// Returns where the segment would end, including its FOOTER, if it were sealed now.
    pub(super) fn sealed_end(&self) -> u64 {
        self.end + self.index.as_ref().map_or(0, |index| footer_frame_bytes(index.sparse.entries().len()))
    }

    /// Ends the segment and switches to the next one, whose file is `file_bytes` long. Drains the staged frames into
    /// `batch`. Returns the new segment's header and the old segment's FOOTER contents, if any. The new segment starts
    /// after the space reserved for that FOOTER.
    pub(super) fn end_segment(
        &mut self,
        env: &Env,
        batch: &mut FrameBatch,
        file_bytes: u64,
    ) -> (SegmentHeader, Option<SegmentIndex>) {
        self.take(batch);
        self.end = self.sealed_end();
        self.start = self.end;
        let mut next = SegmentHeader {
            segment_no: self.segment.segment_no + 1,
            base_lsn: self.end,
            base_id: self.next_id,
            base_ts: self.ts,
            salt: random_bytes(env),
            ..self.segment
        };
        self.key = assign_key(self.keys.as_ref(), &mut next);
        if self.is_next_compact {
            next = SegmentHeader { base_id: self.recent_id, ..next }.with_compact_frames();
        }

        let sealed_index = self.index.take();
        self.index = sealed_index.as_ref().map(|_| SegmentIndex::new(next.base_id));
        self.rolling_from = Some(std::mem::replace(&mut self.segment, next));
        self.limit = 0;
        self.set_room(file_bytes);
        (next, sealed_index)
    }

    /// Resumes normal staging once the new segment file, `file_bytes` long, has been renamed into place.
    pub(super) fn finish_roll(&mut self, file_bytes: u64) {
        self.rolling_from = None;
        self.set_room(file_bytes);
    }

    /// Makes the segments after the current one compact.
    pub(super) fn enable_compact_frames(&mut self) {
        assert!(self.index.is_none() && !self.ids_contiguous, "only the engine's WAL has compact frames");
        self.is_next_compact = true;
    }

    /// Returns true if the current segment may hold compact frames.
    pub(super) fn is_compact(&self) -> bool {
        self.segment.is_compact()
    }

    /// Returns true if the next segment may hold compact frames.
    pub(super) fn is_next_compact(&self) -> bool {
        self.is_next_compact
    }

    /// Returns true if less than an eighth of the segment is left.
    pub(super) fn ends_soon(&self) -> bool {
        self.limit.saturating_sub(self.end) < self.segment_bytes / 8
    }

    /// Returns the position of the next frame.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns a lower bound on the next append's position.
    pub(super) fn next_lsn(&self) -> u64 {
        let open = self.open.as_ref();
        open.map_or(self.end, |OpenFrame { lsn, header }| position_in(*lsn, header.len as usize))
    }

    /// Returns the number of staged bytes.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the current segment's base LSN.
    pub(super) fn base_lsn(&self) -> Lsn {
        Lsn(self.segment.base_lsn)
    }

    /// Returns true if frames are encrypted.
    pub(super) fn encrypts(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the log's identity.
    pub(super) fn log_id(&self) -> [u8; 16] {
        self.segment.log_id
    }

    /// Returns the current log time, which never goes backwards. If the wall clock steps back, log time advances at
    /// half speed until the wall clock catches up, so that records still age.
    pub(super) fn time(&mut self, env: &Env) -> u64 {
        let wall = env.wall().0;
        if wall >= self.ts {
            self.wall_behind_since = None;
            return wall;
        }
        let now = env.now();
        let since = *self.wall_behind_since.get_or_insert(now);
        self.ts + now.since(since).as_micros() as u64 / 2
    }

    /// Returns the time of the last frame.
    pub(super) fn ts(&self) -> u64 {
        self.ts
    }

    /// Returns the ID of the next record, if IDs are contiguous.
    pub(super) fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Returns a position in the current segment from which to scan for `what`. Returns `None` during a roll, without
    /// an index, or if the target is in an earlier segment.
    pub(super) fn find(&self, what: Find) -> Option<Lsn> {
        if self.rolling_from.is_some() {
            return None;
        }

        let index = &self.index.as_ref()?.sparse;
        let (begins_before, found) = match what {
            Find::Id(id) => (self.segment.base_id <= id, index.at_id(id)),
            Find::Time(ts) => (self.segment.base_ts < ts, index.at_time(ts)),
            Find::Lsn(lsn) => (self.segment.base_lsn <= lsn.0, index.at_lsn(lsn.0)),
        };
        begins_before.then_some(Lsn(found.unwrap_or(self.segment.base_lsn)))
    }

    /// Returns the append counters.
    pub(super) fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns true if everything is durable but no frame records it yet.
    pub(super) fn needs_mark(&self, durable: u64) -> bool {
        durable >= self.content_end && self.claimed < self.content_end
    }

    /// Stages an append, or returns `None` if it does not fit. `crc` is the payload checksum, and is omitted for DATA
    /// that may share a frame.
    pub(super) fn push(
        &mut self,
        env: &Env,
        append: &Append<'_>,
        crc: Option<u32>,
        durable: u64,
    ) -> Result<Option<Appended>> {
        let len = append.payload_len();
        let first_id = self.validate(append)?;
        if crc.is_none()
            && let Some(appended) = self.join(append, first_id, len)
        {
            return Ok(Some(appended));
        }

        if crc.is_none()
            && self.bytes.is_empty()
            && let Some(appended) = self.push_compact(env, append, durable)
        {
            return Ok(Some(appended));
        }

        self.close_frame();
        let Some((appended, header)) = self.begin_frame(env, append, first_id, len, durable) else { return Ok(None) };
        self.records += u64::from(append.count);
        for part in append.parts {
            self.bytes.extend_from_slice(part);
        }

        let mut appended = appended;
        match crc {
            _ if header.tagged => self.encrypt_last_frame(header, appended.lsn.0),
            Some(payload_crc) => self.put_header(FrameHeader { payload_crc, ..header }, appended.lsn.0),
            None => {
                appended.end = Lsn(position_in(appended.lsn.0, len));
                self.open = Some(OpenFrame { lsn: appended.lsn.0, header });
            }
        }
        self.pad();
        Ok(Some(appended))
    }

    /// Stages `append` in a compact frame. Returns `None`, having staged nothing, if it needs a full frame or more
    /// space, or is invalid.
    pub(super) fn push_compact(&mut self, env: &Env, append: &Append<'_>, durable: u64) -> Option<Appended> {
        if !self.is_compact() {
            return None;
        }
        let first_id = self.validate(append).ok()?;
        let (first_part, other_parts) = append.parts.split_first()?;
        let after_prefix = first_part.strip_prefix(&compact::prefix(first_id, append.count))?;

        let lsn = self.end;
        assert!(durable <= lsn, "nothing is durable before it is appended");
        let fields = FrameHeader {
            payload_crc: 0,
            len: u32::try_from(append.payload_len() - compact::PREFIX_BYTES).ok()?,
            count: append.count,
            kind: append.kind,
            tagged: false,
            first_id,
            ts: self.ts,
            durable_back: u32::try_from((lsn - durable) / ALIGN).ok()?,
            tag: append.tag,
        };
        let mut header = StoredHeader { fields, is_compact: true };
        let end = lsn + header.frame_bytes();

        // During a roll, the frame may also be carried in the previous segment.
        let fits = |segment| compact::fits(&fields, segment);
        let is_representable = fits(&self.segment) && self.rolling_from.as_ref().is_none_or(fits);
        if !is_representable || end + self.trailer_bytes() > self.allocated_end {
            return None;
        }
        if self.bytes.is_empty() && knobs::TS_AGE_MICROS_MAX.is_reached(self.time(env) - self.ts) {
            return None;
        }

        self.close_frame();
        let at = self.bytes.len();
        self.bytes.extend_from_slice(&[0; COMPACT_BYTES]);
        self.bytes.extend_from_slice(after_prefix);
        for part in other_parts {
            self.bytes.extend_from_slice(part);
        }
        header.fields.payload_crc = crc32c(&[], &[&self.bytes[at + COMPACT_BYTES..]]);
        header.encode(&self.segment, &frame_location(&self.segment, lsn), &mut self.bytes[at..]);

        self.records += u64::from(append.count);
        self.recent_id = first_id;
        self.claimed = self.claimed.max(durable);
        self.grow_to(end, append);
        self.pad();
        Some(Appended { first_id, ts: self.ts, lsn: Lsn(lsn), end: Lsn(end) })
    }

    /// Merges `append` into the open frame. Returns `None` if the two are incompatible or the result would not fit.
    #[inline]
    fn join(&mut self, append: &Append<'_>, first_id: u64, len: usize) -> Option<Appended> {
        let trailer_bytes = self.trailer_bytes();
        let OpenFrame { lsn, header } = self.open.as_mut()?;
        let lsn = *lsn;
        let previous_len = header.len as usize;
        let joined = previous_len + len;
        let count = header.count.checked_add(append.count)?;
        let is_contiguous = header.first_id + u64::from(header.count) == first_id && header.tag == append.tag;
        let end = lsn + frame_bytes(joined as u64);
        let grows = end > self.end;
        if joined > self.joined_bytes || !is_contiguous || !grows || end + trailer_bytes > self.allocated_end {
            return None;
        }

        header.len = joined as u32;
        header.count = count;
        let ts = header.ts;
        let at = (lsn - self.start) as usize + FRAME_BYTES;
        self.bytes.truncate(at + previous_len);
        for part in append.parts {
            self.bytes.extend_from_slice(part);
        }

        self.records += u64::from(append.count);
        self.grow_to(end, append);
        self.pad();
        if let Some(index) = &mut self.index {
            index.extend(append.count, len as u32);
        }
        Some(Appended { first_id, ts, lsn: Lsn(position_in(lsn, previous_len)), end: Lsn(position_in(lsn, joined)) })
    }

    /// Checksums the open frame, if any, and encodes its header.
    fn close_frame(&mut self) {
        let Some(OpenFrame { lsn, header }) = self.open.take() else { return };
        let at = (lsn - self.start) as usize + FRAME_BYTES;
        let payload_crc = crc32c(&[], &[&self.bytes[at..at + header.len as usize]]);
        self.put_header(FrameHeader { payload_crc, ..header }, lsn);
    }

    fn put_header(&mut self, header: FrameHeader, lsn: u64) {
        let at = (lsn - self.start) as usize;
        self.bytes[at..at + FRAME_BYTES].copy_from_slice(&header.encode(&frame_location(&self.segment, lsn)));
    }

    /// Pads the last frame with zeros.
    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGN as usize), 0);
        assert_eq!(self.start + self.bytes.len() as u64, self.end, "bytes and positions agree");
    }

    /// Stages only a frame header. The caller must drain the buffer under the same lock and write the payload after the
    /// header.
    pub(super) fn push_direct(
        &mut self,
        env: &Env,
        append: &Append<'_>,
        payload_crc: u32,
        durable: u64,
    ) -> Result<Option<Appended>> {
        assert!(self.key.is_none(), "a payload is encrypted where it is staged");
        let first_id = self.validate(append)?;
        self.close_frame();
        let reserved = self.begin_frame(env, append, first_id, append.payload_len(), durable);
        Ok(reserved.map(|(appended, header)| {
            self.put_header(FrameHeader { payload_crc, ..header }, appended.lsn.0);
            appended
        }))
    }

    /// Encrypts the last staged frame, which starts at `lsn`.
    fn encrypt_last_frame(&mut self, header: FrameHeader, lsn: u64) {
        let payload = (lsn - self.start) as usize + FRAME_BYTES;
        let Some(key) = &self.key else { unreachable!("a tagged frame has a key") };
        let tag = key.seal_frame(&header, lsn, &mut self.bytes[payload..]);
        self.bytes.extend_from_slice(&tag);
        let payload_crc = crc32c(&[], &[&self.bytes[payload..]]);
        self.put_header(FrameHeader { payload_crc, ..header }, lsn);
    }

    /// Validates `append` and returns its first record ID.
    #[inline]
    fn validate(&self, append: &Append<'_>) -> Result<u64> {
        let first_id = match append.first_id {
            None if !self.ids_contiguous => return Err(Error::invalid_argument("first_id is missing")),
            None => self.next_id,
            Some(got) if self.assigns_ids(append) && got != self.next_id => {
                return Err(LogError::NextId { expected: got, next: self.next_id }.into());
            }
            Some(first_id) => first_id,
        };
        if self.closed && append.kind != FrameKind::Mark { Err(Error::closed()) } else { Ok(first_id) }
    }

    fn assigns_ids(&self, append: &Append<'_>) -> bool {
        self.ids_contiguous && append.kind == FrameKind::Data
    }

    /// Reserves buffer space for a frame header. Returns the header, still without a payload checksum, or `None` if the
    /// frame does not fit.
    fn begin_frame(
        &mut self,
        env: &Env,
        append: &Append<'_>,
        first_id: u64,
        len: usize,
        durable: u64,
    ) -> Option<(Appended, FrameHeader)> {
        let is_mark = append.kind == FrameKind::Mark;
        let size = if is_mark { MARK_BYTES } else { self.segment.frame_bytes(len as u64) };
        if self.end + size + if is_mark { 0 } else { self.trailer_bytes() } > self.allocated_end {
            return None;
        }

        if self.bytes.is_empty() {
            // Read the clock once per group.
            let ts = self.time(env);
            self.wall_behind_since =
                self.wall_behind_since.map(|since| since.after(Duration::from_micros(2 * (ts - self.ts))));
            self.ts = ts;
        }

        let lsn = self.end;
        assert!(durable <= lsn, "nothing is durable before it is appended");
        let back = (lsn - durable) / ALIGN;
        planted!("aof_marks_never_advance" => let back = lsn / ALIGN);
        let header = FrameHeader {
            payload_crc: 0,
            len: u32::try_from(len).unwrap_or_else(|_| unreachable!("bounded by the caller")),
            count: append.count,
            kind: append.kind,
            tagged: self.key.is_some() && append.kind.is_callers(),
            first_id,
            ts: self.ts,
            durable_back: u32::try_from(back).unwrap_or_else(|_| unreachable!("a segment is synced before the next")),
            tag: append.tag,
        };
        assert_eq!(header.frame_bytes(), size, "the frame has the size that was checked");
        self.bytes.extend_from_slice(&[0; FRAME_BYTES]);
        self.grow_to(lsn + size, append);
        self.claimed = self.claimed.max(durable);
        if append.kind == FrameKind::Data {
            self.recent_id = first_id;
        }
        if let Some(index) = &mut self.index {
            planted!("aof_index_points_past" => let lsn = self.end);
            let Append { kind, count, .. } = *append;
            index.note(&Noted { lsn, kind, count, len: header.len, first_id, ts: self.ts });
        }
        Some((Appended { first_id, ts: self.ts, lsn: Lsn(lsn), end: Lsn(self.end) }, header))
    }

    /// Advances the end of the log to `end` and updates the counters for `append`.
    #[inline]
    fn grow_to(&mut self, end: u64, append: &Append<'_>) {
        let grown = end - std::mem::replace(&mut self.end, end);
        if append.kind == FrameKind::Mark {
            return;
        }
        self.content_end = end;
        self.counts.appends += 1;
        self.counts.bytes += grown;
        if self.assigns_ids(append) {
            self.next_id += u64::from(append.count);
        }
    }

    /// Stages a MARK and returns its end, or `None` if it does not fit.
    pub(super) fn push_mark(&mut self, env: &Env, durable: u64) -> Result<Option<u64>> {
        let parts: [&[u8]; 1] = [&MARK_PAYLOAD];
        let mark = Append { kind: FrameKind::Mark, count: 0, first_id: Some(self.next_id), tag: 0, parts: &parts };
        Ok(self.push(env, &mark, Some(crc32c(&[], &parts)), durable)?.map(|appended| appended.end.0))
    }

    /// Returns the end of the last user frame, or the start of the segment if it has none.
    pub(super) fn content_end(&self) -> u64 {
        self.content_end.max(self.segment.base_lsn)
    }

    /// Drains the staged frames into `batch`, swapping buffers to avoid an allocation.
    pub(super) fn take(&mut self, batch: &mut FrameBatch) {
        assert!(batch.bytes.is_empty(), "a batch is written before the next");
        self.close_frame();
        std::mem::swap(&mut self.bytes, &mut batch.bytes);
        batch.records = std::mem::take(&mut self.records);
        batch.start = self.start;
        // Use `end`, because a direct frame's payload is not counted in the staged bytes.
        self.start = self.end;
    }
}
