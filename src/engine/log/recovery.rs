//! Opens a log's directory: classifies its files, checks segment continuity, replays the frames, and begins a new
//! segment.
//!
//! [`Log::open`](super::Log::open) runs recovery once, on the calling thread, before anything else touches the
//! directory. A crash may interrupt any step, in which case the next open starts over, so nothing is overwritten or
//! dropped until its replacement is durable. Rules R1 to R11 are defined in `log`.
//!
//! 1. List the directory. Unknown names are left alone and reported (R10). The segment that the end marker names must
//!    exist (R12).
//! 2. Read all segment headers, and check for consecutive numbers, a single log ID and ascending base LSNs (R6). A bad
//!    header is corruption. Segments numbered below the last segment's `first_no` are dropped files that reappeared,
//!    and are ignored.
//! 3. Read and replay every segment but the last. Each ends exactly at its successor's base LSN and was synced before
//!    the successor was created (R4), so a bad frame is corruption (R2).
//! 4. Read the last segment up to the first bad frame, `X`. If a later valid frame (R2), the end marker (R12) or the
//!    caller knows a durable LSN past `X`, it is corruption. Otherwise the log ends there, cleanly or with a torn write.
//! 5. Let `D` be the highest durable LSN recorded by a valid frame. Frames from `D` to `X` may exist only in the page
//!    cache, even after a failed sync, so they must be made durable before the caller sees them (R3). Copy them into a
//!    new segment with base LSN `D`, followed by a marker frame (MARK) that records the copy as durable. They are not
//!    rewritten in place, because a crash could then leave garbage that looks like a torn tail. A FOOTER among them
//!    belongs to a segment that never got a successor, and is replaced by a MARK of the same length.
//! 6. Rename the new segment into place and sync the directory (R5). It replaces the last segment if that had no frames
//!    before `D`, and follows it otherwise. A file with a recovered tail is never appended to (R1).
//! 7. Replay the last segment, and advance the end marker.
//!
//! **After a failed directory sync**, directory entries may exist only in the cache, and a later sync is not guaranteed
//! to write them. Only the last segment is at risk, because a segment gets frames or a successor only once its entry is
//! durable. If that segment is empty or ends with the MARK from step 5, it may never have been appended to, so nothing
//! proves that its entry is durable. It is then replaced by a full copy under a new entry. On a full disk the previous
//! copy may be the only space available, in which case a later sync has to be trusted.
//!
//! **A frequently reopened log** would gain one file per run, so starting with open number
//! [`knobs::OPENS_WITH_NEW_SEGMENT`], a short last segment is also replaced by a full copy.
//!
//! **On a full disk** both copies use the *reserve*, spare files preallocated for this purpose (R9). The last segment
//! is copied whole if it fits there. Only a tail that does not fit is rewritten in place, as `rewrite` describes.

use super::buffer::{MARK_PAYLOAD, Position};
use super::compact::Layout;
use super::compact::format::{COMPACT_BYTES, PREFIX_BYTES, StoredHeader};
use super::crypt::{KeyRing, SegmentKey, assign_key, assign_key_by_id, segment_key};
use super::end_marker::ends_early;
use super::format::{
    FRAME_BYTES, Fault, FormatVersion, FrameHeader, FrameKind, HEADER_BYTES, SegmentHeader, frame_bytes,
};
use super::index::{Noted, SegmentIndex};
use super::knobs;
use super::names::{Listing, segment_name, spare_name};
use super::read::BorrowedFile;
use super::rewrite::{restore, rewrite};
use super::scan::{FrameReader, Step, scan_past_bad_frame};
use super::segment::{
    MARK_BYTES, PreparedSegment, SealedSegment, SegmentFile, Segments, TailWriter, frame_location, random_bytes,
};
use super::types::{Frame, LogOptions, Lsn, RecoveryReport};
use crate::base::checksum::{Crc64, crc32c};
use crate::base::{Error, ErrorKind, Result, logging};
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, hooks};
use std::path::Path;
use std::sync::Arc;

/// A segment counts as short if its frames take up less than both this size and an eighth of the segment size.
const SHORT_SEGMENT_BYTES: u64 = 256 << 10;

/// A spare file's number and size.
type Spare = (u64, u64);

/// The callback that receives the frames.
pub(super) type Replay<'a> = &'a mut dyn FnMut(Frame<'_>) -> Result<()>;

/// A log that is ready for appends.
pub(super) struct Recovered {
    pub(super) segments: Segments,
    pub(super) active: PreparedSegment,
    pub(super) position: Position,
    /// Index of the segment being written, if the log keeps indexes.
    pub(super) index: Option<SegmentIndex>,
    pub(super) report: RecoveryReport,
}

/// A segment file found in the directory.
struct DiscoveredSegment {
    segment: SegmentFile,
    file_bytes: u64,
    key: Option<Arc<SegmentKey>>,
}

/// Summary of the frames read so far.
#[derive(Clone, Copy, Debug, Default)]
struct ScanState {
    /// Time of the last frame.
    ts: u64,
    /// One past the last record ID.
    next_id: u64,
    /// The highest position that a frame records as durable.
    durable: u64,
    /// End of the last user frame.
    content_end: u64,
    /// End of the last compact frame.
    compact_end: u64,
    /// Number of user frames.
    frames: u64,
    /// Whether the last frame is a MARK that recovery wrote after a copied tail.
    copied: bool,
}

impl ScanState {
    fn note(&mut self, lsn: u64, stored_header: &StoredHeader) {
        let header = &stored_header.fields;
        self.ts = self.ts.max(header.ts);
        self.copied = header.kind == FrameKind::Mark && header.count > 0;
        self.durable = self.durable.max(header.durable(lsn).unwrap_or(0));
        if header.kind == FrameKind::Data {
            self.next_id = header.first_id.saturating_add(u64::from(header.count));
        }
        if header.kind.is_callers() {
            self.content_end = lsn + stored_header.frame_bytes();
            self.frames += 1;
        }
        if stored_header.is_compact {
            self.compact_end = self.content_end;
        }
    }
}

/// Opens the log in `dir`.
pub(super) fn recover(
    env: &Env,
    dir: &Path,
    options: &LogOptions,
    layout: Layout,
    replay: Replay<'_>,
) -> Result<Recovered> {
    let disk = env.disk();
    let listing = list_existing_or_new(env, dir, options)?;
    if listing.segments.is_empty()
        && let Some(parent) = dir.parent()
    {
        // An earlier open may have created the directory and crashed before syncing its parent.
        disk.sync_dir(parent).map_err(|error| Error::io("sync", parent, error))?;
    }

    let known_end = listing.known_end().lsn.max(options.durable_end.unwrap_or_default().0);
    planted!("aof_end_marker_ignored" => let known_end = 0);
    let recovery = Recovery { env, dir, options, layout, known_end };
    let (mut chain, stale) = recovery.read_headers(&listing)?;
    recovery.check_chain(&chain)?;
    let (mut segments, mut dropped) = recovery.segments(&listing, &chain)?;
    let mut report = RecoveryReport { segments: chain.len() as u64, unknown: listing.unknown, ..Default::default() };
    let last = chain.pop();
    let mut state = ScanState::default();
    if let Some(first) = chain.first().or(last.as_ref()) {
        report.first_lsn = Lsn(first.segment.header.base_lsn);
        state.next_id = first.segment.header.base_id;
    }

    for (at, found) in chain.iter().enumerate() {
        let next = chain.get(at + 1).or(last.as_ref());
        let end = next.map_or(found.segment.header.base_lsn, |next| next.segment.header.base_lsn);
        if end > options.replay_from.0 {
            recovery.replay_closed(found, end, &mut state, replay)?;
        } else if let Some(next) = next {
            state.next_id = next.segment.header.base_id;
        }
        segments.closed.push_back(found.closed(end));
    }

    segments.ensure_reserve()?;
    let (mut active, position) = match &last {
        None => recovery.create_log(&mut segments)?,
        Some(last) => {
            let from = state;
            let end = recovery.scan_last_segment(last, &mut state, &mut report)?;
            report.tail_bytes = end - state.durable;
            if recovery.replaces(last, end, &state, &segments) {
                state.durable = last.segment.header.base_lsn;
            }

            let spare = recovery.keep_as_spare(last, &state, &mut segments)?;
            let resumed = recovery.continue_after(last, end, &state, &mut segments)?;
            let is_still_segment = segments.closed.back().is_some_and(|closed| closed.header == last.segment.header);
            match spare {
                // The copy ran out of space, so the file is still a segment.
                Some(number) if is_still_segment => segments.remove_spare(number)?,
                spare => dropped.extend(spare.map(|number| (number, last.file_bytes))),
            }

            state = ScanState { durable: state.durable, ..from };
            recovery.replay_last(last, end, &mut state, replay)?;
            segments.shorten_recovered(&last.segment, end);
            resumed
        }
    };

    let index = match &last {
        Some(last) if options.index => Some(recovery.index_of_tail(last, &position)?),
        _ => options.index.then(|| SegmentIndex::new(position.next_id)),
    };
    drop(last);
    segments.spares.extend(dropped);
    segments.remove_stale(&stale)?;
    segments.remove_end_markers(listing.end_markers.split_last().map_or(&[], |(_, outdated)| outdated))?;
    segments.advance_end_marker(position.content_end)?;
    segments.drop_spares()?;
    segments.ensure_reserve()?;
    segments.stamp_end_marker()?;
    if segments.is_short_of_reserve() {
        let room = (active.file_bytes - MARK_BYTES).min(segments.copy_bytes_max());
        active.file_bytes = room.max(active.segment.offset(position.end));
    }

    report.end = Lsn(position.end);
    report.frames = state.frames;
    Ok(Recovered { segments, active, position, index, report })
}

/// Lists `dir`, which is created unless the caller knows that the log exists. Fails if the newest segment is missing.
fn list_existing_or_new(env: &Env, dir: &Path, options: &LogOptions) -> Result<Listing> {
    let disk = env.disk();
    if options.durable_end.is_none() {
        disk.create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
    }
    let listing = match disk.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Listing::default(),
        listed => Listing::classify(listed.map_err(|error| Error::io("list", dir, error))?),
    };

    planted!("aof_end_marker_ignored" => return Ok(listing));
    listing.check_newest(dir)?;
    if options.durable_end.is_some() && listing.segments.is_empty() {
        return Err(Error::corruption(dir, 0, "the log is missing"));
    }
    Ok(listing)
}

impl DiscoveredSegment {
    fn closed(&self, end_lsn: u64) -> SealedSegment {
        let header = &self.segment.header;
        SealedSegment {
            header: *header,
            number: header.segment_no,
            base_lsn: header.base_lsn,
            end_lsn,
            file_bytes: self.file_bytes,
        }
    }

    fn reader<'f>(&'f self, from: u64, limit: u64) -> FrameReader<BorrowedFile<'f>> {
        FrameReader::new(self.source(), &self.segment.header, self.file_bytes, from, limit).with_key(self.key.clone())
    }

    fn source(&self) -> BorrowedFile<'_> {
        BorrowedFile { file: &self.segment.file, path: &self.segment.path, bytes: self.file_bytes }
    }

    /// Returns a corruption error at `lsn`.
    fn corruption_at(&self, lsn: u64, what: impl std::fmt::Display) -> Error {
        Error::corruption(&self.segment.path, self.segment.offset(lsn), what)
    }
}

/// Retries using the reserve if the first attempt ran out of space.
fn retry_if_full<T>(prepared: Result<T>, with_reserve: impl FnOnce() -> Result<T>) -> Result<T> {
    prepared.or_else(|error| if *error.kind() == ErrorKind::NoSpace { with_reserve() } else { Err(error) })
}

/// Creates an empty segment with `header`.
fn create_empty_segment(segments: &mut Segments, header: &SegmentHeader) -> Result<PreparedSegment> {
    // The second attempt uses the reserve.
    retry_if_full(segments.make(header, false, &mut |_| Ok(())), || segments.make(header, true, &mut |_| Ok(())))
}

struct Recovery<'a> {
    env: &'a Env,
    dir: &'a Path,
    options: &'a LogOptions,
    layout: Layout,
    /// The position up to which the log is known to have been durable.
    known_end: u64,
}

impl Recovery<'_> {
    /// Opens the live segments, oldest first. Also returns the numbers of stale segment files.
    fn read_headers(&self, listing: &Listing) -> Result<(Vec<DiscoveredSegment>, Vec<u64>)> {
        let mut chain: Vec<DiscoveredSegment> = Vec::new();
        let mut stale = Vec::new();
        let mut first_no = 0;
        for (number, _) in listing.segments.iter().rev() {
            if *number < first_no {
                stale.push(*number);
                continue;
            }

            let path = self.dir.join(segment_name(*number));
            let opened = self.env.disk().open(&path, OpenMode::ReadWrite);
            let file = opened.map_err(|error| Error::io("open", &path, error))?;
            let (header, file_bytes) = read_header(&file).map_err(|error| Error::read(&path, error))?;
            let header = header.map_err(|fault| Error::corruption(&path, 0, format_args!("segment header {fault}")))?;
            if header.segment_no != *number {
                let what =
                    format_args!("segment header has number {}, but the file name has {number}", header.segment_no);
                return Err(Error::corruption(&path, 0, what));
            }

            let key = segment_key(self.options.keys.as_ref(), &header, &path)?.map(Arc::new);
            if chain.is_empty() {
                first_no = header.first_no;
            }
            chain.push(DiscoveredSegment {
                segment: SegmentFile { file: Arc::new(file), path, header },
                file_bytes,
                key,
            });
        }
        chain.reverse();
        Ok((chain, stale))
    }

    /// Checks that the segments belong to one log and are contiguous.
    fn check_chain(&self, chain: &[DiscoveredSegment]) -> Result<()> {
        for pair in chain.windows(2) {
            let before = &pair[0].segment.header;
            let after = &pair[1].segment.header;
            let has_gap = after.segment_no != before.segment_no + 1;
            planted!("aof_gap_ignored" => let has_gap = false);
            if has_gap {
                let path = self.dir.join(segment_name(before.segment_no + 1));
                return Err(Error::corruption(&path, 0, "the segment is missing, and a later one exists"));
            }

            let path = &pair[1].segment.path;
            if after.log_id != before.log_id {
                return Err(Error::corruption(path, 0, "the segment belongs to another log"));
            }
            if after.base_lsn <= before.base_lsn || after.epoch < before.epoch {
                return Err(Error::corruption(path, 0, "the segment does not continue the previous one"));
            }
        }
        Ok(())
    }

    /// Builds the segment set and its spare list. Spares recycled from dropped segments are returned separately. They
    /// must not be overwritten until a segment with a higher `first_no` is durable, because a crash could restore their
    /// old names.
    fn segments(&self, listing: &Listing, chain: &[DiscoveredSegment]) -> Result<(Segments, Vec<Spare>)> {
        let first_no = chain.first().map_or(0, |found| found.segment.header.segment_no);
        let mut dropped = Vec::new();
        let mut segments = Segments {
            env: self.env.clone(),
            dir: self.dir.to_path_buf(),
            segment_bytes: self.options.segment_bytes,
            next_segment_bytes: self.options.segment_bytes,
            spares_max: self.options.spare_segments,
            has_footers: self.options.index,
            keys: self.options.keys.clone(),
            closed: Default::default(),
            spares: Vec::new(),
            spare_next: listing.spares.last().map_or(1, |(number, _)| number.saturating_add(1)),
            making_spare: false,
            active: None,
            active_bytes: 0,
            end_marker: listing.end_markers.last().copied(),
            is_unsynced: false,
            readers: Default::default(),
        };

        for (number, bytes) in &listing.spares {
            planted!("aof_spares_forgotten" => continue);
            let path = self.dir.join(spare_name(*number));
            let opened = self.env.disk().open(&path, OpenMode::Read);
            let header = opened.and_then(|file| read_header(&file)).map_err(|error| Error::read(&path, error))?.0;

            // A crash during a rename left this spare as a second link to a live segment.
            if chain.iter().any(|found| header == Ok(found.segment.header)) {
                hooks::reached("aof.spare_is_live");
                segments.remove_spare(*number)?;
            } else if header.as_ref().is_ok_and(|header| header.segment_no < first_no) {
                dropped.push((*number, *bytes));
            } else {
                if let (Ok(header), Some(last)) = (&header, chain.last()) {
                    let last_header = &last.segment.header;
                    if header.segment_no == last_header.segment_no && (1..last_header.epoch).contains(&header.epoch) {
                        self.sync_pending_renames(&mut segments)?;
                    }
                    restore(self.env, &last.segment, &path, header)?;
                }
                segments.spares.push((*number, *bytes));
            }
        }
        Ok((segments, dropped))
    }

    /// Syncs the directory before the previous copy of the last segment is overwritten or the last segment is
    /// hard-linked.
    ///
    /// An earlier open may have crashed between its rename and its sync. On disk, the previous copy would then still be
    /// the segment and the current one still a spare.
    fn sync_pending_renames(&self, segments: &mut Segments) -> Result<()> {
        planted!("aof_replaced_before_dir_sync" => return Ok(()));
        segments.sync_dir()
    }

    fn check_id(&self, found: &DiscoveredSegment, lsn: u64, header: &FrameHeader, state: &ScanState) -> Result<()> {
        if self.options.ids_contiguous && header.kind == FrameKind::Data && header.first_id != state.next_id {
            let what = format_args!("frame begins with id {}, the next id is {}", header.first_id, state.next_id);
            return Err(found.corruption_at(lsn, what));
        }
        Ok(())
    }

    /// Reads a segment that ends at `end` and replays it.
    fn replay_closed(
        &self,
        found: &DiscoveredSegment,
        end: u64,
        state: &mut ScanState,
        replay: Replay<'_>,
    ) -> Result<()> {
        let mut reader = found.reader(found.segment.header.base_lsn, end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, payload } => {
                    self.check_id(found, lsn, &header.fields, state)?;
                    state.note(lsn, &header);
                    deliver(lsn, &header, payload, replay)?;
                }
                Step::End => return Ok(()),
                Step::Bad(fault) => {
                    planted!("aof_gap_ignored" => return Ok(()));
                    return Err(
                        found.corruption_at(reader.lsn(), format_args!("frame {fault}, and a later segment exists"))
                    );
                }
            }
        }
    }

    /// Scans the last segment and returns where its valid frames end. Fails if a bad frame is corruption rather than a
    /// torn tail.
    fn scan_last_segment(
        &self,
        last: &DiscoveredSegment,
        state: &mut ScanState,
        report: &mut RecoveryReport,
    ) -> Result<u64> {
        let header = &last.segment.header;
        state.durable = state.durable.max(header.base_lsn);
        state.ts = state.ts.max(header.base_ts);
        let limit = header.base_lsn + (last.file_bytes - HEADER_BYTES as u64) / 8 * 8;
        let mut reader = last.reader(header.base_lsn, limit);
        let mut last_ts = 0;
        let fault = loop {
            match reader.next()? {
                Step::Frame { lsn, header, .. } => {
                    self.check_id(last, lsn, &header.fields, state)?;
                    if header.fields.ts < last_ts {
                        return Err(last.corruption_at(lsn, "the frame goes back in time"));
                    }
                    last_ts = header.fields.ts;
                    state.note(lsn, &header);
                }
                Step::Bad(fault) => break fault,
                Step::End => break Fault::Blank,
            }
        };

        let end = reader.lsn();
        assert!(state.durable <= end, "a valid frame's durability mark must not point past it");
        if fault.is_never_torn() {
            return Err(last.corruption_at(end, format_args!("frame {fault}")));
        }

        let segment = &last.segment;
        let trailing = scan_past_bad_frame(last.source(), header, last.file_bytes, end)?;
        let was_durable = trailing.durable > end;
        planted!("aof_marks_ignored" => let was_durable = false);
        if was_durable {
            hooks::reached("aof.damage_below_mark");
            let witness = segment.offset(trailing.witness);
            let what = format_args!("frame {fault}, and the one at offset {witness} says that it was durable");
            return Err(last.corruption_at(end, what));
        }

        if state.next_id < self.options.ids_durable {
            let known = self.options.ids_durable;
            let what = format_args!("frame {fault}, and the records before id {known} are known to have been durable");
            return Err(last.corruption_at(end, what));
        }

        if end < self.known_end {
            return Err(last.corruption_at(end, ends_early(end, self.known_end)));
        }

        report.torn_bytes = trailing.end - end;
        self.report_tail(last, end, state, report.torn_bytes);
        Ok(end)
    }

    /// Warns if frames after `end` are discarded, or if the file may have been cut short there.
    fn report_tail(&self, last: &DiscoveredSegment, end: u64, state: &ScanState, discarded_bytes: u64) {
        let file = last.segment.path.display();
        let offset = last.segment.offset(end);
        if discarded_bytes > 0 {
            hooks::reached("aof.torn_tail");
            logging::warn!(
                %file,
                offset,
                discarded_bytes,
                "discarding the end of the log after a torn or corrupt record; nothing there is known to have been synced"
            );
        } else if state.content_end > state.durable && offset + FRAME_BYTES as u64 > last.file_bytes {
            // An open log keeps space after its last frame, and a closed one ends with a MARK.
            logging::warn!(%file, offset, "the log was not closed and its file ends abruptly, so it may be truncated");
        }
    }

    /// Returns true if `last`, which ends at `end`, should be replaced by a full copy.
    fn replaces(&self, last: &DiscoveredSegment, end: u64, state: &ScanState, segments: &Segments) -> bool {
        let header = &last.segment.header;
        if state.copied {
            hooks::reached("aof.name_renewed");
            return true;
        }
        if segments.is_short_of_reserve() {
            // If the segment were kept, the next open would lack a spare.
            return last.segment.offset(end) <= segments.copy_bytes_max();
        }
        let is_short = end - header.base_lsn < SHORT_SEGMENT_BYTES.min(self.options.segment_bytes / 8);
        is_short && knobs::OPENS_WITH_NEW_SEGMENT.is_reached(header.epoch)
    }

    /// Hard-links `last` as a spare if a copy will replace it and the reserve needs its space. Returns the spare's
    /// number.
    fn keep_as_spare(
        &self,
        last: &DiscoveredSegment,
        state: &ScanState,
        segments: &mut Segments,
    ) -> Result<Option<u64>> {
        if state.durable != last.segment.header.base_lsn || !segments.is_short_of_reserve() {
            return Ok(None);
        }
        self.sync_pending_renames(segments)?;
        Ok(segments.link_as_spare(&last.segment.path))
    }

    /// Returns `header` in the version that the layout of new frames needs.
    fn with_layout(&self, header: SegmentHeader) -> SegmentHeader {
        match self.layout {
            Layout::Full => header,
            Layout::Compact => header.with_compact_frames(),
        }
    }

    /// Creates the first segment of a new log.
    fn create_log(&self, segments: &mut Segments) -> Result<(PreparedSegment, Position)> {
        let next_id = u64::from(self.options.ids_contiguous);
        let mut header = SegmentHeader {
            log_id: random_bytes(self.env),
            version: FormatVersion::lowest(self.options.index, false),
            segment_no: 1,
            base_id: next_id,
            base_ts: self.env.wall().0,
            epoch: 1,
            salt: random_bytes(self.env),
            ..SegmentHeader::default()
        };
        assign_key(self.options.keys.as_ref(), &mut header);
        let header = self.with_layout(header);
        let prepared = create_empty_segment(segments, &header)?;
        let ts = header.base_ts;
        let position = Position { end: 0, segment: header, ts, next_id, claimed: 0, content_end: 0 };
        Ok((prepared, position))
    }

    /// Makes the tail durable and creates the segment in which the log resumes at `end`.
    fn continue_after(
        &self,
        last: &DiscoveredSegment,
        end: u64,
        state: &ScanState,
        segments: &mut Segments,
    ) -> Result<(PreparedSegment, Position)> {
        let old = &last.segment.header;
        let position = |segment: SegmentHeader, end, claimed| Position {
            end,
            segment,
            ts: state.ts,
            next_id: state.next_id,
            claimed,
            content_end: state.content_end.max(segment.base_lsn).min(end),
        };

        planted!("aof_append_after_torn_tail" => {
            let full = Error::io("copy", &last.segment.path, std::io::ErrorKind::StorageFull.into());
            rewrite(segments, &last.segment,state.durable, end, full)?;
            let segment =
                SegmentFile { file: last.segment.file.clone(), path: last.segment.path.clone(), header: *old };
            let crc = Crc64::new();
            let prepared = PreparedSegment { segment, file_bytes: last.file_bytes, end_lsn: end, crc };
            return Ok((prepared, position(*old, end, state.durable)));
        });

        let copy_from = state.durable;
        planted!("aof_no_tail_rewrite" => let copy_from = end);
        let (next_id, ts) = self.first_at_or_after(last, copy_from, end, state)?;
        let from_copy = ScanState { next_id, ts, ..*state };
        let header = self.successor(old, copy_from, &from_copy, copy_from < end);
        let add_mark = state.content_end > copy_from && !state.copied;
        self.close_unless_replaced(last, &header, segments);
        let mut copy = |tail: &mut TailWriter<'_>| self.copy(last, copy_from, end, add_mark, tail);
        let prepared = retry_if_full(segments.make(&header, false, &mut copy), || {
            hooks::reached("aof.full_disk_open");
            segments.make(&header, true, &mut copy)
        });
        let (prepared, header) = match prepared {
            // If only the directory sync failed, the copy has its name and may have replaced `last`.
            Err(error) if *error.kind() == ErrorKind::NoSpace && segments.active.is_none() => {
                // A tail that an earlier recovery copied is already durable, so it needs no rewrite.
                if !state.copied {
                    rewrite(segments, &last.segment, copy_from, end, error)?;
                }
                let header = self.successor(old, end, state, false);
                self.close_unless_replaced(last, &header, segments);
                (segments.make(&header, true, &mut |_| Ok(()))?, header)
            }
            prepared => (prepared?, header),
        };
        let end_lsn = prepared.end_lsn;
        assert!(
            end_lsn >= end && end_lsn <= end + frame_bytes(MARK_PAYLOAD.len() as u64),
            "nothing but a MARK is added"
        );
        let current = self.options.keys.as_ref().map_or(0, KeyRing::current);
        let has_unwanted_layout = header.is_compact() && self.layout == Layout::Full;
        let (prepared, header) = match header.key_id == current && !has_unwanted_layout {
            true => (prepared, header),
            false => self.begin_with_current_settings(prepared, state, segments)?,
        };

        // All user frames are now recorded as durable, either by the base LSN or by a MARK.
        Ok((prepared, position(header, end_lsn, state.content_end.max(header.base_lsn))))
    }

    /// Seals the segment that holds the copied tail, which kept its old encryption setting or layout, and starts a new
    /// one with the current settings.
    fn begin_with_current_settings(
        &self,
        copied: PreparedSegment,
        state: &ScanState,
        segments: &mut Segments,
    ) -> Result<(PreparedSegment, SegmentHeader)> {
        let PreparedSegment { segment, file_bytes, end_lsn, .. } = copied;
        let mut header = SegmentHeader {
            segment_no: segment.header.segment_no + 1,
            base_lsn: end_lsn,
            base_id: state.next_id,
            base_ts: state.ts,
            salt: random_bytes(self.env),
            version: segment.header.version.max(FormatVersion::lowest(self.options.index, false)),
            ..segment.header
        };
        assign_key(self.options.keys.as_ref(), &mut header);
        let header = self.with_layout(header);
        segments.closed.push_back(DiscoveredSegment { segment, file_bytes, key: None }.closed(end_lsn));
        Ok((create_empty_segment(segments, &header)?, header))
    }

    /// Adds `last` to the closed segments, unless the new segment described by `header` replaces it.
    fn close_unless_replaced(&self, last: &DiscoveredSegment, header: &SegmentHeader, segments: &mut Segments) {
        segments.closed.pop_back_if(|closed| closed.number == last.segment.header.segment_no);
        if header.segment_no > last.segment.header.segment_no {
            segments.closed.push_back(last.closed(header.base_lsn));
        }
    }

    /// Returns the first record ID and the first timestamp at or after the frame boundary `lsn`.
    fn first_at_or_after(&self, last: &DiscoveredSegment, lsn: u64, end: u64, state: &ScanState) -> Result<(u64, u64)> {
        let mut reader = last.reader(lsn, end);
        let mut ts = None;
        loop {
            match reader.next()? {
                Step::Frame { header, .. } if header.fields.kind == FrameKind::Data => {
                    return Ok((header.fields.first_id, ts.unwrap_or(header.fields.ts)));
                }
                Step::Frame { header, .. } => ts = ts.or(Some(header.fields.ts)),
                Step::End => return Ok((state.next_id, ts.unwrap_or(state.ts))),
                Step::Bad(fault) => {
                    return Err(last.corruption_at(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }

    /// Returns the header of the segment that continues the log at `base_lsn`.
    ///
    /// The segment uses the current key, unless it receives a copied tail and encryption has just been turned on or
    /// off. Encryption changes frame sizes, and copied frames must keep their positions. For the same reason, a
    /// segment that receives compact frames is compact.
    fn successor(&self, old: &SegmentHeader, base_lsn: u64, state: &ScanState, has_copied_tail: bool) -> SegmentHeader {
        assert!(base_lsn >= old.base_lsn, "a segment takes over after its predecessor's start");
        let replaces = base_lsn == old.base_lsn;
        let mut header = SegmentHeader {
            log_id: old.log_id,
            segment_no: if replaces { old.segment_no } else { old.segment_no + 1 },
            base_lsn,
            base_id: if replaces { old.base_id } else { state.next_id },
            // This is an upper bound on all earlier timestamps, which is used to compute segment ages.
            base_ts: if replaces { old.base_ts } else { state.ts },
            epoch: old.epoch + 1,
            first_no: 0,
            salt: random_bytes(self.env),
            version: old.version.max(FormatVersion::lowest(self.options.index, false)),
            ..SegmentHeader::default()
        };

        let current = self.options.keys.as_ref().map_or(0, KeyRing::current);
        let key_id = if has_copied_tail && (old.key_id == 0) != (current == 0) { old.key_id } else { current };
        assign_key_by_id(self.options.keys.as_ref(), key_id, &mut header);
        if !has_copied_tail || state.compact_end <= base_lsn {
            return self.with_layout(header);
        }

        // Compact frames store their IDs relative to the base ID, and are only known to fit with the old one.
        planted!("wal_compact_tail_rebased" => return header.with_compact_frames());
        SegmentHeader { base_id: old.base_id, ..header }.with_compact_frames()
    }

    /// Copies the frames in `from..end`, re-encrypting and checksumming them for the new segment. Appends a MARK if
    /// `add_mark` is set.
    fn copy(
        &self,
        last: &DiscoveredSegment,
        from: u64,
        end: u64,
        add_mark: bool,
        tail: &mut TailWriter<'_>,
    ) -> Result<()> {
        let to = *tail.header();
        let key = segment_key(self.options.keys.as_ref(), &to, &last.segment.path)?;
        let mut stored = Vec::new();
        let mut reader = last.reader(from, end);
        let mut ts = to.base_ts;
        loop {
            assert_eq!(reader.lsn(), tail.lsn(), "a copy keeps positions");
            match reader.next()? {
                Step::Frame { lsn, header, payload } if header.is_compact => {
                    let mut encoded = [0; COMPACT_BYTES];
                    header.encode(&last.segment.header, &frame_location(&to, lsn), &mut encoded);
                    tail.push(&encoded)?;
                    tail.push(&payload[PREFIX_BYTES..])?;
                    tail.pad();
                }
                Step::Frame { lsn, header: StoredHeader { fields: header, .. }, payload } => {
                    ts = header.ts;
                    // The copy will be appended to, so replace a FOOTER with a MARK of the same length to preserve
                    // positions.
                    let is_footer = header.kind == FrameKind::Footer;
                    let blank = if is_footer { vec![0; payload.len()] } else { Vec::new() };
                    let payload = if is_footer { &blank } else { payload };
                    let header = match is_footer {
                        true => FrameHeader { payload_crc: crc32c(&[], &[payload]), kind: FrameKind::Mark, ..header },
                        false => header,
                    };
                    let location = frame_location(&to, lsn);

                    if header.tagged {
                        stored.clear();
                        stored.extend_from_slice(payload);
                        let tag = key.as_ref().map(|key| key.seal_frame(&header, lsn, &mut stored));
                        stored.extend_from_slice(&tag.unwrap_or_default());
                        let payload_crc = crc32c(&[], &[&stored]);
                        tail.push(&FrameHeader { payload_crc, ..header }.encode(&location))?;
                        tail.push(&stored)?;
                    } else {
                        tail.push(&header.encode(&location))?;
                        tail.push(payload)?;
                    }
                    tail.pad();
                }
                Step::End => break,
                Step::Bad(fault) => {
                    return Err(last.corruption_at(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }

        if add_mark {
            hooks::reached("aof.tail_copied");
            let mark = FrameHeader {
                payload_crc: crc32c(&[], &[&MARK_PAYLOAD]),
                len: MARK_PAYLOAD.len() as u32,
                count: 1,
                kind: FrameKind::Mark,
                tagged: false,
                first_id: 0,
                ts,
                durable_back: 0,
                tag: 0,
            };
            tail.push(&mark.encode(&frame_location(&to, end)))?;
            tail.push(&MARK_PAYLOAD)?;
        }
        Ok(())
    }

    /// Builds the new segment's index from the tail frames that were copied out of `last`.
    fn index_of_tail(&self, last: &DiscoveredSegment, position: &Position) -> Result<SegmentIndex> {
        let mut index = SegmentIndex::new(position.segment.base_id);
        let base_lsn = position.segment.base_lsn;
        if base_lsn >= position.content_end {
            return Ok(index);
        }

        let mut reader = last.reader(base_lsn, position.content_end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, .. } => {
                    let FrameHeader { kind, count, len, first_id, ts, .. } = header.fields;
                    index.note(&Noted { lsn, kind, count, len, first_id, ts });
                }
                Step::End => return Ok(index),
                Step::Bad(fault) => {
                    return Err(last.corruption_at(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }

    /// Replays the last segment, whose end is known.
    fn replay_last(&self, last: &DiscoveredSegment, end: u64, state: &mut ScanState, replay: Replay<'_>) -> Result<()> {
        let mut reader = last.reader(last.segment.header.base_lsn, end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, payload } => {
                    state.note(lsn, &header);
                    deliver(lsn, &header, payload, replay)?;
                }
                Step::End => return Ok(()),
                Step::Bad(fault) => {
                    return Err(last.corruption_at(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }
}

pub(super) fn read_header(file: &File) -> std::io::Result<(Result<SegmentHeader, Fault>, u64)> {
    let file_bytes = file.len()?;
    let mut bytes = vec![0; (HEADER_BYTES as u64).min(file_bytes) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    let header = if bytes.len() < HEADER_BYTES { Err(Fault::Short) } else { SegmentHeader::decode(&bytes) };
    Ok((header, file_bytes))
}

fn deliver(lsn: u64, stored_header: &StoredHeader, payload: &[u8], replay: Replay<'_>) -> Result<()> {
    let header = &stored_header.fields;
    if !header.kind.is_callers() {
        return Ok(());
    }
    assert!(payload.len() < stored_header.frame_bytes() as usize, "a frame holds its payload");
    replay(Frame {
        lsn: Lsn(lsn),
        end: Lsn(lsn + stored_header.frame_bytes()),
        kind: header.kind,
        count: header.count,
        first_id: header.first_id,
        tag: header.tag,
        ts: header.ts,
        payload,
    })
}
