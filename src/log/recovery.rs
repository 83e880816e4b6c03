//! Opens a log's directory: classifies its files, checks the chain, replays the frames, and begins a new segment.
//!
//! [`Log::open`](super::Log::open) runs recovery once, on the calling thread, before anything else touches the
//! directory. A crash may interrupt any step, in which case the next open starts over, so nothing is overwritten or
//! dropped until its replacement is durable.
//!
//! 1. List the directory. Unknown names are left alone and reported (R10).
//! 2. Read all segment headers, and check for consecutive numbers, a single log ID and ascending base LSNs (R6). A bad
//!    header is corruption. Segments numbered below the last segment's `first_no` are dropped files that reappeared,
//!    and are ignored.
//! 3. Read and replay every segment but the last. Each ends exactly at its successor's base LSN and was synced before
//!    the successor was created (R4), so a bad frame is corruption (R2).
//! 4. Read the last segment up to the first bad frame, `X`. If a later valid frame records a durable LSN past `X`, it
//!    is corruption (R2). Otherwise the log ends there, cleanly or with a torn write.
//! 5. Let `D` be the highest durable LSN recorded by a valid frame. Frames from `D` to `X` may exist only in the page
//!    cache, even after a failed sync, so they must be made durable before the caller sees them (R3). Copy them into a
//!    new segment with base LSN `D`, followed by a MARK that records the copy as durable. They are not rewritten in
//!    place, because a crash could then leave garbage that looks like a torn tail. A FOOTER among them belongs to a
//!    segment that never got a successor, and is replaced by a MARK of the same length.
//! 6. Rename the new segment into place and sync the directory (R5). It replaces the last segment if that had no frames
//!    before `D`, and follows it otherwise. A file with a recovered tail is never appended to (R1).
//! 7. Replay the last segment.
//!
//! **After a failed directory sync**, directory entries may exist only in the cache, and a later sync is not guaranteed
//! to write them. Only the last segment is at risk, because a segment gets frames or a successor only once its entry is
//! durable. If it may never have been appended to, because it is empty or ends with the MARK from step 5, it is
//! replaced by a full copy under a new entry. On a full disk the previous copy may be the only space available, in
//! which case a later sync has to be trusted.
//!
//! **A frequently reopened log** would gain one file per run, so starting with open number [`OPENS_WITH_NEW_SEGMENT`], a short
//! last segment is also replaced by a full copy.
//!
//! **On a full disk** both copies use the reserve (R9), and the last segment is copied whole if it fits there. Only a
//! tail that does not fit is rewritten in place, as `rewrite` describes.

use super::buffer::{MARK_PAYLOAD, Position};
use super::crypt::{KeyRing, SegmentKey, assign_key, assign_key_of, segment_key};
use super::format::{
    FRAME_BYTES, Fault, FormatVersion, FrameHeader, FrameKind, HEADER_BYTES, SegmentHeader, frame_bytes,
};
use super::index::{Noted, SegmentIndex};
use super::names::{Listing, segment_name, spare_name};
use super::read::BorrowedFile;
use super::rewrite::{restore, rewrite};
use super::scan::{FrameReader, Step, scan_past_bad_frame};
use super::segment::{
    MARK_BYTES, PreparedSegment, SealedSegment, SegmentFile, Segments, TailWriter, frame_location, random_bytes,
};
use super::types::{Frame, LogOptions, Lsn, RecoveryReport};
use crate::base::checksum::{Crc64, crc32c};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::planted;
use std::path::Path;
use std::sync::Arc;

/// Number of opens that always start a new segment, however short the last one is.
const OPENS_WITH_NEW_SEGMENT: u64 = 8;
/// A segment is short below this many bytes of frames, and below an eighth of its full length.
const SHORT_BYTES: u64 = 256 << 10;

/// Number and size of a reusable file.
type Spare = (u64, u64);

/// The callback that receives the frames.
pub(super) type Replay<'a> = &'a mut dyn FnMut(Frame<'_>) -> Result<()>;

/// A log that is ready for appends.
pub(super) struct Recovered<E: Env> {
    pub(super) segments: Segments<E>,
    pub(super) active: PreparedSegment<E>,
    pub(super) position: Position,
    /// Index of the segment being written, if the log keeps indexes.
    pub(super) index: Option<SegmentIndex>,
    pub(super) report: RecoveryReport,
}

/// A segment file found in the directory.
struct Found<E: Env> {
    segment: SegmentFile<E>,
    file_bytes: u64,
    key: Option<Arc<SegmentKey>>,
}

/// Summary of the frames read so far.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// Time of the last frame.
    ts: u64,
    /// Id after the last record.
    next_id: u64,
    /// The highest position that a frame records as durable.
    durable: u64,
    /// End of the last user frame.
    content_end: u64,
    /// Number of user frames.
    frames: u64,
    /// Whether the last frame is a MARK that recovery wrote after a copied tail.
    copied: bool,
}

impl Seen {
    fn note(&mut self, lsn: u64, header: &FrameHeader) {
        self.ts = self.ts.max(header.ts);
        self.copied = header.kind == FrameKind::Mark && header.count > 0;
        self.durable = self.durable.max(header.durable(lsn).unwrap_or(0));
        if header.kind == FrameKind::Data {
            self.next_id = header.first_id.saturating_add(u64::from(header.count));
        }
        if header.kind.is_callers() {
            self.content_end = lsn + header.frame_bytes();
            self.frames += 1;
        }
    }
}

/// Opens the log in `dir`.
pub(super) fn recover<E: Env>(env: &E, dir: &Path, options: &LogOptions, replay: Replay<'_>) -> Result<Recovered<E>> {
    let disk = env.disk();
    disk.create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
    let listing = Listing::classify(disk.list(dir).map_err(|error| Error::io("list", dir, error))?);
    if listing.segments.is_empty()
        && let Some(parent) = dir.parent()
    {
        // An earlier open may have crashed after it made the directory, before this sync.
        disk.sync_dir(parent).map_err(|error| Error::io("sync", parent, error))?;
    }

    let opening = Opening { env, dir, options };
    let (mut chain, stale) = opening.read_headers(&listing)?;
    opening.check_chain(&chain)?;
    let (mut segments, mut dropped) = opening.segments(&listing, &chain)?;
    let mut report = RecoveryReport { segments: chain.len() as u64, unknown: listing.unknown, ..Default::default() };
    let last = chain.pop();
    let mut seen = Seen::default();
    if let Some(first) = chain.first().or(last.as_ref()) {
        report.first_lsn = Lsn(first.segment.header.base_lsn);
        seen.next_id = first.segment.header.base_id;
    }

    for (at, found) in chain.iter().enumerate() {
        let next = chain.get(at + 1).or(last.as_ref());
        let end = next.map_or(found.segment.header.base_lsn, |next| next.segment.header.base_lsn);
        if end > options.replay_from.0 {
            opening.replay_closed(found, end, &mut seen, replay)?;
        } else if let Some(next) = next {
            seen.next_id = next.segment.header.base_id;
        }
        segments.closed.push_back(found.closed(end));
    }

    segments.ensure_reserve()?;
    let (mut active, position) = match &last {
        None => opening.begin(&mut segments)?,
        Some(last) => {
            let from = seen;
            let end = opening.examine(last, &mut seen, &mut report)?;
            report.tail_bytes = end - seen.durable;
            if opening.replaces(last, end, &seen, &segments) {
                seen.durable = last.segment.header.base_lsn;
            }

            let spare = opening.keep_as_spare(last, &seen, &mut segments)?;
            let begun = opening.continue_after(last, end, &seen, &mut segments)?;
            let stays = segments.closed.back().is_some_and(|closed| closed.header == last.segment.header);
            match spare {
                // The copy ran out of space, so the file is still a segment.
                Some(number) if stays => segments.remove_spare(number)?,
                spare => dropped.extend(spare.map(|number| (number, last.file_bytes))),
            }

            seen = Seen { durable: seen.durable, ..from };
            opening.replay_last(last, end, &mut seen, replay)?;
            begun
        }
    };

    let index = match &last {
        Some(last) if options.index => Some(opening.index_of_tail(last, &position)?),
        _ => options.index.then(|| SegmentIndex::new(position.next_id)),
    };
    drop(last);
    segments.spares.extend(dropped);
    segments.remove_stale(&stale)?;
    segments.drop_spares()?;
    segments.ensure_reserve()?;
    if segments.is_short_of_reserve() {
        let room = (active.file_bytes - MARK_BYTES).min(segments.copy_bytes_max());
        active.file_bytes = room.max(active.segment.offset(position.end));
    }

    report.end = Lsn(position.end);
    report.frames = seen.frames;
    Ok(Recovered { segments, active, position, index, report })
}

impl<E: Env> Found<E> {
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

    fn reader<'f>(&'f self, env: &E, from: u64, limit: u64) -> FrameReader<E, BorrowedFile<'f, E>> {
        FrameReader::new(env, self.source(), &self.segment.header, self.file_bytes, from, limit)
            .with_key(self.key.clone())
    }

    fn source(&self) -> BorrowedFile<'_, E> {
        BorrowedFile { file: &self.segment.file, path: &self.segment.path, bytes: self.file_bytes }
    }

    /// Returns a corruption error at `lsn`.
    fn damage(&self, lsn: u64, what: impl std::fmt::Display) -> Error {
        Error::corruption(&self.segment.path, self.segment.offset(lsn), what)
    }
}

/// Tries again with the reserve if the first attempt found no space.
fn or_if_full<T>(made: Result<T>, with_reserve: impl FnOnce() -> Result<T>) -> Result<T> {
    made.or_else(|error| if *error.kind() == ErrorKind::NoSpace { with_reserve() } else { Err(error) })
}

/// Makes the segment of `header` without frames.
fn make_empty<E: Env>(segments: &mut Segments<E>, header: &SegmentHeader) -> Result<PreparedSegment<E>> {
    // The second attempt uses the reserve.
    or_if_full(segments.make(header, false, &mut |_| Ok(())), || segments.make(header, true, &mut |_| Ok(())))
}

struct Opening<'a, E: Env> {
    env: &'a E,
    dir: &'a Path,
    options: &'a LogOptions,
}

impl<E: Env> Opening<'_, E> {
    /// Returns the chain of segments, and the numbers of ignored ones.
    fn read_headers(&self, listing: &Listing) -> Result<(Vec<Found<E>>, Vec<u64>)> {
        let mut chain: Vec<Found<E>> = Vec::new();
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
            chain.push(Found { segment: SegmentFile { file: Arc::new(file), path, header }, file_bytes, key });
        }
        chain.reverse();
        Ok((chain, stale))
    }

    /// Checks that the segments belong to one log and are contiguous.
    fn check_chain(&self, chain: &[Found<E>]) -> Result<()> {
        for pair in chain.windows(2) {
            let before = &pair[0].segment.header;
            let after = &pair[1].segment.header;
            let has_gap = after.segment_no != before.segment_no + 1;
            planted!(self.env, "aof_gap_ignored" => let has_gap = false);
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

    /// Sets up the directory of segments with its spares. The second value lists spares that were segments before the
    /// chain. They must not be overwritten until a segment with a higher `first_no` has a durable name, because until
    /// then their old names may come back.
    fn segments(&self, listing: &Listing, chain: &[Found<E>]) -> Result<(Segments<E>, Vec<Spare>)> {
        let first_no = chain.first().map_or(0, |found| found.segment.header.segment_no);
        let mut dropped = Vec::new();
        let mut segments = Segments {
            env: self.env.clone(),
            dir: self.dir.to_path_buf(),
            segment_bytes: self.options.segment_bytes,
            next_segment_bytes: self.options.segment_bytes,
            spares_max: self.options.spare_segments,
            keys: self.options.keys.clone(),
            closed: Default::default(),
            spares: Vec::new(),
            spare_next: listing.spares.last().map_or(1, |(number, _)| number.saturating_add(1)),
            making_spare: false,
            active: None,
            active_bytes: 0,
            is_unsynced: false,
            readers: Default::default(),
        };

        for (number, bytes) in &listing.spares {
            planted!(self.env, "aof_spares_forgotten" => continue);
            let path = self.dir.join(spare_name(*number));
            let opened = self.env.disk().open(&path, OpenMode::Read);
            let header = opened.and_then(|file| read_header(&file)).map_err(|error| Error::read(&path, error))?.0;

            // A crash during a rename has left two names of one file.
            if chain.iter().any(|found| header == Ok(found.segment.header)) {
                self.env.reached("aof.spare_is_live");
                segments.remove_spare(*number)?;
            } else if header.as_ref().is_ok_and(|header| header.segment_no < first_no) {
                dropped.push((*number, *bytes));
            } else {
                if let (Ok(header), Some(last)) = (&header, chain.last()) {
                    let own = &last.segment.header;
                    if header.segment_no == own.segment_no && (1..own.epoch).contains(&header.epoch) {
                        self.settle_names(&mut segments)?;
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
    fn settle_names(&self, segments: &mut Segments<E>) -> Result<()> {
        planted!(self.env, "aof_replaced_before_dir_sync" => return Ok(()));
        segments.sync_dir()
    }

    fn check_id(&self, found: &Found<E>, lsn: u64, header: &FrameHeader, seen: &Seen) -> Result<()> {
        if self.options.ids_contiguous && header.kind == FrameKind::Data && header.first_id != seen.next_id {
            let what = format_args!("frame begins with id {}, the next id is {}", header.first_id, seen.next_id);
            return Err(found.damage(lsn, what));
        }
        Ok(())
    }

    /// Reads a segment that ends at `end` and replays it.
    fn replay_closed(&self, found: &Found<E>, end: u64, seen: &mut Seen, replay: Replay<'_>) -> Result<()> {
        let mut reader = found.reader(self.env, found.segment.header.base_lsn, end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, payload } => {
                    self.check_id(found, lsn, &header, seen)?;
                    seen.note(lsn, &header);
                    deliver(lsn, &header, payload, replay)?;
                }
                Step::End => return Ok(()),
                Step::Bad(fault) => {
                    planted!(self.env, "aof_gap_ignored" => return Ok(()));
                    return Err(found.damage(reader.lsn(), format_args!("frame {fault}, and a later segment exists")));
                }
            }
        }
    }

    /// Finds the end of the last segment, and the part of it that is recorded as durable.
    fn examine(&self, last: &Found<E>, seen: &mut Seen, report: &mut RecoveryReport) -> Result<u64> {
        let header = &last.segment.header;
        seen.durable = seen.durable.max(header.base_lsn);
        seen.ts = seen.ts.max(header.base_ts);
        let limit = header.base_lsn + (last.file_bytes - HEADER_BYTES as u64) / 8 * 8;
        let mut reader = last.reader(self.env, header.base_lsn, limit);
        let mut last_ts = 0;
        let fault = loop {
            match reader.next()? {
                Step::Frame { lsn, header, .. } => {
                    self.check_id(last, lsn, &header, seen)?;
                    if header.ts < last_ts {
                        return Err(last.damage(lsn, "the frame goes back in time"));
                    }
                    last_ts = header.ts;
                    seen.note(lsn, &header);
                }
                Step::Bad(fault) => break fault,
                Step::End => break Fault::Blank,
            }
        };

        let end = reader.lsn();
        assert!(seen.durable <= end, "a valid frame's durability mark must not point past it");
        if fault.is_never_torn() {
            return Err(last.damage(end, format_args!("frame {fault}")));
        }

        let segment = &last.segment;
        let trailing = scan_past_bad_frame(self.env, last.source(), header, last.file_bytes, end)?;
        let was_durable = trailing.durable > end;
        planted!(self.env, "aof_marks_ignored" => let was_durable = false);
        if was_durable {
            self.env.reached("aof.damage_below_mark");
            let witness = segment.offset(trailing.witness);
            let what = format_args!("frame {fault}, and the one at offset {witness} says that it was durable");
            return Err(last.damage(end, what));
        }

        if seen.next_id < self.options.ids_durable {
            let known = self.options.ids_durable;
            let what = format_args!("frame {fault}, and the records before id {known} are known to have been durable");
            return Err(last.damage(end, what));
        }

        report.torn_bytes = trailing.end - end;
        if report.torn_bytes > 0 {
            self.env.reached("aof.torn_tail");
        }
        Ok(end)
    }

    /// Returns true if `last`, which ends at `end`, is copied whole and replaced.
    fn replaces(&self, last: &Found<E>, end: u64, seen: &Seen, segments: &Segments<E>) -> bool {
        let header = &last.segment.header;
        if seen.copied {
            self.env.reached("aof.name_renewed");
            return true;
        }
        if segments.is_short_of_reserve() {
            // If the segment were kept, the next open would lack a spare.
            return last.segment.offset(end) <= segments.copy_bytes_max();
        }
        let is_short = end - header.base_lsn < SHORT_BYTES.min(self.options.segment_bytes / 8);
        is_short && header.epoch >= self.env.limit("aof.opens_apart", OPENS_WITH_NEW_SEGMENT)
    }

    /// Hard-links `last` as a spare if a copy will replace it and the reserve needs its space. Returns the spare's
    /// number.
    fn keep_as_spare(&self, last: &Found<E>, seen: &Seen, segments: &mut Segments<E>) -> Result<Option<u64>> {
        if seen.durable != last.segment.header.base_lsn || !segments.is_short_of_reserve() {
            return Ok(None);
        }
        self.settle_names(segments)?;
        Ok(segments.link_as_spare(&last.segment.path))
    }

    /// Begins an empty log.
    fn begin(&self, segments: &mut Segments<E>) -> Result<(PreparedSegment<E>, Position)> {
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
        let made = make_empty(segments, &header)?;
        let ts = header.base_ts;
        let position = Position { end: 0, segment: header, ts, next_id, claimed: 0, content_end: 0 };
        Ok((made, position))
    }

    /// Makes the tail durable and begins the segment that continues the log at `end`.
    fn continue_after(
        &self,
        last: &Found<E>,
        end: u64,
        seen: &Seen,
        segments: &mut Segments<E>,
    ) -> Result<(PreparedSegment<E>, Position)> {
        let old = &last.segment.header;
        let position = |segment: SegmentHeader, end, claimed| Position {
            end,
            segment,
            ts: seen.ts,
            next_id: seen.next_id,
            claimed,
            content_end: seen.content_end.max(segment.base_lsn).min(end),
        };

        planted!(self.env, "aof_append_after_torn_tail" => {
            let full = Error::io("copy", &last.segment.path, std::io::ErrorKind::StorageFull.into());
            rewrite(segments, &last.segment,seen.durable, end, full)?;
            let segment =
                SegmentFile { file: last.segment.file.clone(), path: last.segment.path.clone(), header: *old };
            let crc = Crc64::new();
            let made = PreparedSegment { segment, file_bytes: last.file_bytes, end_lsn: end, crc };
            return Ok((made, position(*old, end, seen.durable)));
        });

        let copy_from = seen.durable;
        planted!(self.env, "aof_no_tail_rewrite" => let copy_from = end);
        let (next_id, ts) = self.first_at_or_after(last, copy_from, end, seen)?;
        let from_copy = Seen { next_id, ts, ..*seen };
        let header = self.successor(old, copy_from, &from_copy, copy_from < end);
        let add_mark = seen.content_end > copy_from && !seen.copied;
        self.follow(last, &header, segments);
        let mut copy = |tail: &mut TailWriter<'_, E>| self.copy(last, copy_from, end, add_mark, tail);
        let made = or_if_full(segments.make(&header, false, &mut copy), || {
            self.env.reached("aof.full_disk_open");
            segments.make(&header, true, &mut copy)
        });
        let (made, header) = match made {
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                // The copy is already durable.
                if !seen.copied {
                    rewrite(segments, &last.segment, copy_from, end, error)?;
                }
                let header = self.successor(old, end, seen, false);
                self.follow(last, &header, segments);
                (segments.make(&header, true, &mut |_| Ok(()))?, header)
            }
            made => (made?, header),
        };
        let end_lsn = made.end_lsn;
        assert!(
            end_lsn >= end && end_lsn <= end + frame_bytes(MARK_PAYLOAD.len() as u64),
            "nothing but a MARK is added"
        );
        let current = self.options.keys.as_ref().map_or(0, KeyRing::current);
        let (made, header) = match header.key_id == current {
            true => (made, header),
            false => self.begin_with_current_key(made, seen, segments)?,
        };

        // Either the base LSN or a MARK records that all frames of the caller are durable.
        Ok((made, position(header, end_lsn, seen.content_end.max(header.base_lsn))))
    }

    /// Seals a segment whose copied tail kept its old encryption (or none), and begins the first one with the current
    /// key.
    fn begin_with_current_key(
        &self,
        copied: PreparedSegment<E>,
        seen: &Seen,
        segments: &mut Segments<E>,
    ) -> Result<(PreparedSegment<E>, SegmentHeader)> {
        let PreparedSegment { segment, file_bytes, end_lsn, .. } = copied;
        let mut header = SegmentHeader {
            segment_no: segment.header.segment_no + 1,
            base_lsn: end_lsn,
            base_id: seen.next_id,
            base_ts: seen.ts,
            salt: random_bytes(self.env),
            ..segment.header
        };
        assign_key(self.options.keys.as_ref(), &mut header);
        segments.closed.push_back(Found { segment, file_bytes, key: None }.closed(end_lsn));
        Ok((make_empty(segments, &header)?, header))
    }

    /// Adds `last` to the closed segments if the segment of `header` follows it, but not if that segment replaces it.
    fn follow(&self, last: &Found<E>, header: &SegmentHeader, segments: &mut Segments<E>) {
        segments.closed.pop_back_if(|closed| closed.number == last.segment.header.segment_no);
        if header.segment_no > last.segment.header.segment_no {
            segments.closed.push_back(last.closed(header.base_lsn));
        }
    }

    /// Returns the id of the first record at or after `lsn`, a frame's start, and the time of the first frame there.
    fn first_at_or_after(&self, last: &Found<E>, lsn: u64, end: u64, seen: &Seen) -> Result<(u64, u64)> {
        let mut reader = last.reader(self.env, lsn, end);
        let mut ts = None;
        loop {
            match reader.next()? {
                Step::Frame { header, .. } if header.kind == FrameKind::Data => {
                    return Ok((header.first_id, ts.unwrap_or(header.ts)));
                }
                Step::Frame { header, .. } => ts = ts.or(Some(header.ts)),
                Step::End => return Ok((seen.next_id, ts.unwrap_or(seen.ts))),
                Step::Bad(fault) => {
                    return Err(last.damage(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }

    /// Returns the header of the segment that continues the log at `base_lsn`.
    ///
    /// The segment uses the current key, except when it `copies` frames at a point where encryption begins or ends.
    /// Encryption changes the length of a frame, and a copy must keep positions.
    fn successor(&self, old: &SegmentHeader, base_lsn: u64, seen: &Seen, copies: bool) -> SegmentHeader {
        assert!(base_lsn >= old.base_lsn, "a segment takes over after its predecessor's start");
        let replaces = base_lsn == old.base_lsn;
        let mut header = SegmentHeader {
            log_id: old.log_id,
            segment_no: if replaces { old.segment_no } else { old.segment_no + 1 },
            base_lsn,
            base_id: if replaces { old.base_id } else { seen.next_id },
            // No frame before the segment is later than this time; the age of segments is computed from it.
            base_ts: if replaces { old.base_ts } else { seen.ts },
            epoch: old.epoch + 1,
            first_no: 0,
            salt: random_bytes(self.env),
            version: old.version.max(FormatVersion::lowest(self.options.index, false)),
            ..SegmentHeader::default()
        };

        let current = self.options.keys.as_ref().map_or(0, KeyRing::current);
        let key_id = if copies && (old.key_id == 0) != (current == 0) { old.key_id } else { current };
        assign_key_of(self.options.keys.as_ref(), key_id, &mut header);
        header
    }

    /// Copies the frames of `from..end`, resealed for their new location, and adds a MARK if `add_mark` is set.
    fn copy(&self, last: &Found<E>, from: u64, end: u64, add_mark: bool, tail: &mut TailWriter<'_, E>) -> Result<()> {
        let to = *tail.header();
        let key = segment_key(self.options.keys.as_ref(), &to, &last.segment.path)?;
        let mut stored = Vec::new();
        let mut reader = last.reader(self.env, from, end);
        let mut ts = to.base_ts;
        loop {
            assert_eq!(reader.lsn(), tail.lsn(), "a copy keeps positions");
            match reader.next()? {
                Step::Frame { lsn, header, payload } => {
                    ts = header.ts;
                    // The segment was sealed but continues: a MARK of the FOOTER's length keeps the positions.
                    let ends = header.kind == FrameKind::Footer;
                    let blank = if ends { vec![0; payload.len()] } else { Vec::new() };
                    let payload = if ends { &blank } else { payload };
                    let header = match ends {
                        true => FrameHeader { payload_crc: crc32c(&[], &[payload]), kind: FrameKind::Mark, ..header },
                        false => header,
                    };
                    let location = frame_location(self.env, &to, lsn);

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
                    return Err(last.damage(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }

        if add_mark {
            self.env.reached("aof.tail_copied");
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
            tail.push(&mark.encode(&frame_location(self.env, &to, end)))?;
            tail.push(&MARK_PAYLOAD)?;
        }
        Ok(())
    }

    /// Returns the index of the frames at the start of the segment of `position`: copies of the last ones of `last`.
    fn index_of_tail(&self, last: &Found<E>, position: &Position) -> Result<SegmentIndex> {
        let mut index = SegmentIndex::new(position.segment.base_id);
        let base_lsn = position.segment.base_lsn;
        if base_lsn >= position.content_end {
            return Ok(index);
        }

        let mut reader = last.reader(self.env, base_lsn, position.content_end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, .. } => {
                    let FrameHeader { kind, count, len, first_id, ts, .. } = header;
                    index.note(&Noted { lsn, kind, count, len, first_id, ts });
                }
                Step::End => return Ok(index),
                Step::Bad(fault) => {
                    return Err(last.damage(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }

    /// Replays the last segment, whose end is known.
    fn replay_last(&self, last: &Found<E>, end: u64, seen: &mut Seen, replay: Replay<'_>) -> Result<()> {
        let mut reader = last.reader(self.env, last.segment.header.base_lsn, end);
        loop {
            match reader.next()? {
                Step::Frame { lsn, header, payload } => {
                    seen.note(lsn, &header);
                    deliver(lsn, &header, payload, replay)?;
                }
                Step::End => return Ok(()),
                Step::Bad(fault) => {
                    return Err(last.damage(reader.lsn(), format_args!("frame {fault} when read again")));
                }
            }
        }
    }
}

pub(super) fn read_header<F: DiskFile>(file: &F) -> std::io::Result<(Result<SegmentHeader, Fault>, u64)> {
    let file_bytes = file.len()?;
    let mut bytes = vec![0; (HEADER_BYTES as u64).min(file_bytes) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    let header = if bytes.len() < HEADER_BYTES { Err(Fault::Short) } else { SegmentHeader::decode(&bytes) };
    Ok((header, file_bytes))
}

fn deliver(lsn: u64, header: &FrameHeader, payload: &[u8], replay: Replay<'_>) -> Result<()> {
    if !header.kind.is_callers() {
        return Ok(());
    }
    assert!(payload.len() + FRAME_BYTES <= header.frame_bytes() as usize, "a frame holds its payload");
    replay(Frame {
        lsn: Lsn(lsn),
        end: Lsn(lsn + header.frame_bytes()),
        kind: header.kind,
        count: header.count,
        first_id: header.first_id,
        tag: header.tag,
        ts: header.ts,
        payload,
    })
}
