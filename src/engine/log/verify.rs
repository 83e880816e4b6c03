//! Full integrity check for a log. [`verify`] checks a directory and returns a [`VerifyReport`].
//!
//! The check is read-only, runs on the calling thread, and is used by the store (`store/verify.rs`), the manifest and
//! tools. For each segment it covers the header and its zero padding; every frame's header, payload and padding; the
//! ordering of IDs, timestamps and positions; the footer's whole-file checksum; and continuity with the next segment.
//! It continues past corruption so that one report lists every problem.
//!
//! **If one byte was changed, its exact offset is reported.** A CRC is linear, so the difference between the stored and
//! the computed checksum identifies the single byte that explains it. For any other change the report has the offset of
//! the frame or header.
//!
//! **Two things are not corruption.** Bytes past the end of a segment are zeros or stale data in a recycled file.
//! Incomplete frames in the last segment count as torn bytes, unless a frame records them as durable (rule R2 in
//! `log`). A torn write may be missing just one byte, which is then either zero or at the end of its frame.

use super::compact::format::StoredHeader;
use super::end_marker::ends_early;
use super::format::{ALIGN, FRAME_BYTES, Fault as Bad, FrameHeader, FrameKind, HEADER_BYTES, SegmentHeader};
use super::index::format::Footer;
use super::index::{Noted, SegmentIndex};
use super::names::{Listing, MANIFEST_DIR, segment_name};
use super::read::{LocalFile, ReadAt};
use super::scan::{next_frame, scan_past_bad_frame};
use super::segment::frame_location;
use crate::base::checksum::{Crc64, crc32c, locate_crc32c, locate_crc64};
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::planted;
use aidb_env::{Env, threads};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A corrupt location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file or archived object.
    pub file: PathBuf,
    /// Offset of the corrupt byte if a single byte explains the mismatch, or else of the frame or header.
    pub offset: u64,
    /// The failed check.
    pub what: String,
}

/// The result of checking a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Number of segment files and images checked, including the manifest's.
    pub segments: u64,
    /// Number of valid frames, including internal ones.
    pub frames: u64,
    /// Number of records in valid frames.
    pub records: u64,
    /// Archived objects checked as a whole.
    pub objects: u64,
    /// Total size of the checked segments, excluding preallocated space.
    pub bytes: u64,
    /// Number of bytes past the end that look like a torn write.
    pub torn_bytes: u64,
    /// All corruption found, ordered by segment and offset.
    pub faults: Vec<Damage>,
}

impl VerifyReport {
    /// Returns true if no corruption was found.
    pub fn is_clean(&self) -> bool {
        self.faults.is_empty()
    }

    fn damage(&mut self, file: &Path, offset: u64, what: impl std::fmt::Display) {
        self.faults.push(Damage { file: file.to_path_buf(), offset, what: what.to_string() });
    }

    /// Adds the result of another check.
    pub(crate) fn merge(&mut self, other: VerifyReport) {
        self.segments += other.segments;
        self.frames += other.frames;
        self.records += other.records;
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.torn_bytes += other.torn_bytes;
        self.faults.extend(other.faults);
    }

    /// Adds a read error to the report if it indicates corruption.
    ///
    /// # Errors
    /// Any other error.
    pub(crate) fn note(&mut self, error: Error) -> Result<()> {
        let ErrorKind::Corruption { file, offset } = error.kind() else { return Err(error) };
        self.damage(file, *offset, &error);
        Ok(())
    }
}

/// Checks all segments in `dir`, which must not have an active writer. If `ids_contiguous` is set, gaps in record IDs
/// are reported as corruption.
///
/// # Errors
/// Fails if listing or reading fails. Corruption is returned in the report, not as an error.
pub fn verify(env: &Env, dir: &Path, ids_contiguous: bool) -> Result<VerifyReport> {
    verify_dir(env, dir, ids_contiguous).map(|(report, _)| report)
}

/// Like [`verify`], but also returns the segment numbers.
fn verify_dir(env: &Env, dir: &Path, ids_contiguous: bool) -> Result<(VerifyReport, SortedSet<u64>)> {
    let mut report = VerifyReport::default();
    let listing = Listing::classify(env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?);
    let mut chain: Vec<(LocalFile, SegmentHeader)> = Vec::new();
    let mut first_no = 0;
    for (number, _) in listing.segments.iter().rev().take_while(|(number, _)| *number > 0) {
        if *number < first_no {
            break;
        }
        let mut file = LocalFile::open(env, dir.join(segment_name(*number)))?;
        let Some(header) = check_header(&file, &mut report)? else { continue };
        if header.segment_no != *number {
            report.damage(file.name(), 32, format_args!("segment header has number {}", header.segment_no));
            continue;
        }
        if first_no == 0 {
            first_no = header.first_no;
            file = file.restored(env, dir, &header)?;
        }
        chain.push((file, header));
    }

    // The position says nothing about the segments that remain if the newest is gone.
    let mut known_end = listing.known_end().lsn;
    if let Err(error) = listing.check_newest(dir) {
        report.note(error)?;
        known_end = 0;
    }

    chain.reverse();
    let mut next_id = None;
    for (at, (file, header)) in chain.iter().enumerate() {
        let next = chain.get(at + 1).map(|(next_file, next)| {
            let continues = next.segment_no == header.segment_no + 1;
            if !continues {
                let missing = dir.join(segment_name(header.segment_no + 1));
                report.damage(&missing, 0, "the segment is missing or damaged, and a later one exists");
            }
            if next.log_id != header.log_id || next.base_lsn < header.base_lsn || next.epoch < header.epoch {
                report.damage(next_file.name(), 0, "the segment does not continue the previous one");
            }
            next.base_lsn.max(header.base_lsn)
        });
        let is_gap = chain.get(at + 1).is_some_and(|(_, next)| next.segment_no != header.segment_no + 1);
        let end = if is_gap { SegmentEnd::Unknown } else { next.map_or(SegmentEnd::Last, SegmentEnd::At) };
        let mut check = SegmentVerifier::new(file, header, &mut report);
        check.ids_contiguous = ids_contiguous;
        check.known_end = known_end;
        check.next_id = if ids_contiguous { next_id.or(check.next_id) } else { None };
        check.segment(end)?;
        next_id = if is_gap { None } else { check.next_id };
    }
    report.faults.order_by(|a, b| (&a.file, a.offset).cmp(&(&b.file, b.offset)));
    Ok((report, chain.iter().map(|(_, header)| header.segment_no).collect()))
}

/// Checks every byte in a store's local segments and manifest. This needs no keys and is safe while another process is
/// writing. Use `Aof::verify_read_only` to check archived segments too.
///
/// A writer may modify, drop or recycle files concurrently, so corruption is reported only if a second pass finds it in
/// the same place.
///
/// # Errors
/// Fails if listing or reading fails. Corruption is returned in the report, not as an error.
pub fn verify_store(env: &Env, dir: &Path) -> Result<VerifyReport> {
    inspect_store(env, dir).map(|(report, _)| report)
}

/// Maximum number of attempts when the writer drops a listed segment during the check.
const ATTEMPTS: u32 = 10;

/// Like [`verify_store`], but also returns the local segment numbers.
pub(crate) fn inspect_store(env: &Env, dir: &Path) -> Result<(VerifyReport, SortedSet<u64>)> {
    let verify_once = || -> Result<(VerifyReport, SortedSet<u64>)> {
        let (mut report, local) = verify_dir(env, dir, true)?;
        report.merge(verify_if_exists(env, &dir.join(MANIFEST_DIR), false)?);
        Ok((report, local))
    };
    let mut attempts = 0;
    let mut first = None::<Vec<Damage>>;

    loop {
        match (verify_once(), &first) {
            // The writer has dropped a file since it was listed.
            (Err(error), _) if *error.kind() == ErrorKind::NotFound && attempts < ATTEMPTS => attempts += 1,
            (Err(error), _) => return Err(error),
            (Ok((report, _)), None) if !report.is_clean() => first = Some(report.faults),
            (Ok(clean), None) => return Ok(clean),
            (Ok((mut report, local)), Some(first)) => {
                let same_location =
                    |fault: &Damage, other: &Damage| fault.file == other.file && fault.offset == other.offset;
                report.faults.retain(|fault| first.iter().any(|other| same_location(fault, other)));
                return Ok((report, local));
            }
        }
        threads::relax();
    }
}

/// Like [`verify`], but treats a missing directory as empty.
///
/// # Errors
/// Same as [`verify`].
pub(crate) fn verify_if_exists(env: &Env, dir: &Path, ids_contiguous: bool) -> Result<VerifyReport> {
    match env.disk().list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(VerifyReport::default()),
        _ => verify(env, dir, ids_contiguous),
    }
}

/// Checks one segment, which ends at `end`.
///
/// # Errors
/// Any read error.
pub(crate) fn verify_segment(file: &dyn ReadAt, end: u64, is_image: bool, report: &mut VerifyReport) -> Result<()> {
    let Some(header) = check_header(file, report)? else { return Ok(()) };
    SegmentVerifier { is_image, ..SegmentVerifier::new(file, &header, report) }.segment(SegmentEnd::At(end))
}

/// Checks a sealed segment that ends at `end`, without requiring contiguous record IDs.
pub(super) fn verify_sealed(file: &dyn ReadAt, end: u64, report: &mut VerifyReport) -> Result<()> {
    let Some(header) = check_header(file, report)? else { return Ok(()) };
    SegmentVerifier { ids_contiguous: false, next_id: None, ..SegmentVerifier::new(file, &header, report) }
        .segment(SegmentEnd::At(end))
}

/// Where a segment ends.
#[derive(Clone, Copy)]
enum SegmentEnd {
    /// At the start of the next segment, or at the end of the written frames.
    At(u64),
    /// This is the last segment, so it ends where its valid frames do.
    Last,
    /// The end is unknown because the next segment is missing.
    Unknown,
}

/// Checks the first 4096 bytes. Returns the header, repaired if necessary, or `None` if it cannot be repaired.
fn check_header(file: &dyn ReadAt, report: &mut VerifyReport) -> Result<Option<SegmentHeader>> {
    report.segments += 1;
    let mut bytes = vec![0; HEADER_BYTES];
    let bytes_read = file.read_at(&mut bytes, 0)?;
    if bytes_read < HEADER_BYTES {
        report.damage(file.name(), bytes_read as u64, "segment header ends early");
        return Ok(None);
    }

    let zeros = super::format::HEADER_CHECKED_BYTES;
    for (at, byte) in bytes.iter().enumerate().skip(zeros).filter(|(_, byte)| **byte != 0) {
        report.damage(file.name(), at as u64, format_args!("byte {byte:#04x} after the segment header, expected 0"));
    }

    match (SegmentHeader::decode(&bytes), SegmentHeader::repair(&bytes)) {
        (Ok(header), _) => Ok(Some(header)),
        (Err(Bad::HeaderChecksum), Some((at, header))) => {
            report.damage(file.name(), at as u64, "segment header fails its checksum; this byte was changed");
            Ok(Some(header))
        }
        (Err(fault), _) => {
            report.damage(file.name(), 0, format_args!("segment header {fault}"));
            Ok(None)
        }
    }
}

/// The state for verifying one segment.
struct SegmentVerifier<'a> {
    file: &'a dyn ReadAt,
    header: &'a SegmentHeader,
    report: &'a mut VerifyReport,
    next_id: Option<u64>,
    ids_contiguous: bool,
    /// The position up to which the end marker records the log as durable.
    known_end: u64,
    /// The index that the footer should contain.
    index: SegmentIndex,
    /// Number of faults found before this segment.
    faults_before: usize,
    /// Whether this is a decrypted archived image; the footer's checksum does not apply to it.
    is_image: bool,
    /// Payload corruption with several possible single-byte causes: its index in the report and its file range.
    ambiguous_fault: Option<(usize, Range<u64>)>,
}

impl<'a> SegmentVerifier<'a> {
    fn new(file: &'a dyn ReadAt, header: &'a SegmentHeader, report: &'a mut VerifyReport) -> SegmentVerifier<'a> {
        let faults_before = report.faults.iter().filter(|fault| fault.file != file.name()).count();
        let next_id = Some(header.base_id);
        let index = SegmentIndex::new(header.base_id);
        let ids_contiguous = true;
        let is_image = false;
        let ambiguous_fault = None;
        SegmentVerifier {
            known_end: 0,
            file,
            header,
            report,
            next_id,
            ids_contiguous,
            index,
            faults_before,
            is_image,
            ambiguous_fault,
        }
    }

    fn offset(&self, lsn: u64) -> u64 {
        HEADER_BYTES as u64 + (lsn - self.header.base_lsn)
    }

    fn damage(&mut self, offset: u64, what: impl std::fmt::Display) {
        self.report.damage(self.file.name(), offset, what);
    }

    /// Returns true if no corruption has been found in this segment so far.
    fn is_clean(&self) -> bool {
        self.report.faults.len() == self.faults_before
    }

    /// Compares the footer at `lsn` with the frames and bytes before it.
    fn footer(&mut self, lsn: u64, header: &FrameHeader) -> Result<()> {
        let payload = self.read(lsn + FRAME_BYTES as u64, header.len as usize)?;
        let footer = match Footer::decode(&payload, self.header.base_lsn) {
            Ok(footer) => footer,
            Err(fault) => {
                self.damage(self.offset(lsn), format_args!("footer {fault}"));
                return Ok(());
            }
        };
        if footer.index != self.index {
            self.damage(self.offset(lsn), "the footer contradicts the frames before it");
        }

        if self.is_image {
            return Ok(());
        }
        let end = self.offset(lsn);
        let crc = self.crc64(lsn)?;
        if crc != footer.crc64 {
            let flip = locate_crc64(footer.crc64, crc, end as usize);
            let offset = flip.map_or(0, |flip| flip.at as u64);
            self.damage(offset, "the segment fails the checksum in its footer");
        }
        Ok(())
    }

    /// Uses the checksum in the footer at `lsn` to pinpoint the corrupt byte, if there is only one fault.
    fn locate_corrupt_byte(&mut self, lsn: u64, header: &FrameHeader) -> Result<()> {
        let Some((fault, payload)) = self.ambiguous_fault.take() else { return Ok(()) };
        let bytes = self.read(lsn + FRAME_BYTES as u64, header.len as usize)?;
        let Ok(footer) = Footer::decode(&bytes, self.header.base_lsn) else { return Ok(()) };
        let flip = locate_crc64(footer.crc64, self.crc64(lsn)?, self.offset(lsn) as usize);
        if let Some(offset) = flip.map(|flip| flip.at as u64).filter(|offset| payload.contains(offset)) {
            self.report.faults[fault].offset = offset;
            self.report.faults[fault].what.push_str("; this byte was changed");
        }
        Ok(())
    }

    /// Returns the checksum of the file's bytes before `lsn`.
    fn crc64(&self, lsn: u64) -> Result<u64> {
        let mut crc = Crc64::new();
        let mut at = 0;
        let end = self.offset(lsn);
        let mut buffer = vec![0; 64 << 10];
        while at < end {
            let wanted = (end - at).min(buffer.len() as u64) as usize;
            let bytes_read = self.file.read_at(&mut buffer[..wanted], at)?;
            crc.update(&buffer[..bytes_read]);
            at += wanted as u64;
        }
        Ok(crc.value())
    }

    fn read(&self, lsn: u64, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let bytes_read = self.file.read_at(&mut bytes, self.offset(lsn))?;
        bytes.truncate(bytes_read);
        Ok(bytes)
    }

    fn segment(&mut self, end: SegmentEnd) -> Result<()> {
        let limit = match end {
            SegmentEnd::At(end) => end,
            SegmentEnd::Last | SegmentEnd::Unknown => {
                let room = self.file.bytes().saturating_sub(HEADER_BYTES as u64);
                self.header.base_lsn + room / ALIGN * ALIGN
            }
        };

        let mut lsn = self.header.base_lsn;
        let mut ts = 0;
        while lsn < limit {
            match self.frame(lsn, limit, end)? {
                Some(stored_header) => {
                    let header = stored_header.fields;
                    // A compact frame shares the time of the full frame before it.
                    let frame_ts = if stored_header.is_compact { ts.max(header.ts) } else { header.ts };
                    if frame_ts < ts {
                        self.damage(self.offset(lsn), "the frame goes back in time");
                    } else if self.is_clean() {
                        self.index.note(&Noted {
                            lsn,
                            kind: header.kind,
                            count: header.count,
                            len: header.len,
                            first_id: header.first_id,
                            ts: frame_ts,
                        });
                    }

                    ts = ts.max(header.ts);
                    let is_last_frame = header.kind == FrameKind::Footer;
                    if is_last_frame && self.is_clean() {
                        self.footer(lsn, &header)?;
                    } else if is_last_frame && self.report.faults.len() == self.faults_before + 1 && !self.is_image {
                        self.locate_corrupt_byte(lsn, &header)?;
                    }
                    lsn += stored_header.frame_bytes();
                }
                None if matches!(end, SegmentEnd::Last) => {
                    self.classify_tail(lsn)?;
                    break;
                }
                None => match self.next_valid_frame(lsn, limit)? {
                    Some(next) => {
                        self.next_id = None;
                        lsn = next;
                    }
                    None => break,
                },
            }
        }
        if matches!(end, SegmentEnd::Last) && lsn < self.known_end && self.is_clean() {
            self.damage(self.offset(lsn), ends_early(lsn, self.known_end));
        }
        self.report.bytes += self.offset(lsn);
        Ok(())
    }

    /// Checks the frame at `lsn`. Returns `None` if no bytes there can be parsed as a frame.
    fn frame(&mut self, lsn: u64, limit: u64, end: SegmentEnd) -> Result<Option<StoredHeader>> {
        let bytes = self.read(lsn, FRAME_BYTES)?;
        let location = frame_location(self.header, lsn);
        let (header, repaired) = match StoredHeader::decode(&bytes, self.header, &location) {
            Ok(header) => (header, None),
            Err(fault) => match self.repair(&bytes, lsn, limit)? {
                Some((at, header)) => (header, Some(at)),
                None => {
                    if !matches!(end, SegmentEnd::Last) {
                        self.damage(self.offset(lsn), format_args!("frame {fault}"));
                    }
                    return Ok(None);
                }
            },
        };

        if lsn + header.frame_bytes() > limit {
            if !matches!(end, SegmentEnd::Last) {
                self.damage(self.offset(lsn), format_args!("frame {}", Bad::Overrun));
            }
            return Ok(None);
        }

        if let Some(at) = repaired {
            self.damage(self.offset(lsn) + at as u64, "frame fails its header checksum; this byte was changed");
        }
        if let Err(fault) = self.header.admit(&header.fields) {
            self.damage(self.offset(lsn), format_args!("frame {fault}"));
        }
        if !self.payload(lsn, &header, matches!(end, SegmentEnd::Last))? {
            return Ok(None);
        }
        self.count(lsn, &header.fields);
        Ok(Some(header))
    }

    /// Tries to fix one byte in the header `bytes`, accepting a repair only if the payload checksum then matches.
    fn repair(&self, bytes: &[u8], lsn: u64, limit: u64) -> Result<Option<(usize, StoredHeader)>> {
        let location = frame_location(self.header, lsn);
        for (at, header) in StoredHeader::repairs(bytes, self.header, &location) {
            if lsn + header.frame_bytes() <= limit {
                let stored = self.read(lsn + header.header_bytes() as u64, header.fields.stored_bytes() as usize)?;
                if header.fields.payload_is_good(&stored) {
                    return Ok(Some((at, header)));
                }
            }
        }
        Ok(None)
    }

    /// Checks payload and padding. In the last segment, returns false for a frame whose write may have been
    /// interrupted.
    fn payload(&mut self, lsn: u64, header: &StoredHeader, is_last: bool) -> Result<bool> {
        let at = lsn + header.header_bytes() as u64;
        let stored = self.read(at, (lsn + header.frame_bytes() - at) as usize)?;
        let len = (header.fields.stored_bytes() as usize).min(stored.len());
        let (payload, padding) = stored.split_at(len);
        if !header.fields.payload_is_good(payload) {
            let found = crc32c(&[], &[payload]);
            match locate_crc32c(header.fields.payload_crc, found, payload.len())[..] {
                [flip] => {
                    let may_be_unwritten = payload[flip.at] == 0 || flip.at + 1 == len;
                    if is_last && may_be_unwritten && self.may_be_torn(lsn, header)? {
                        return Ok(false);
                    }
                    let offset = self.offset(at) + flip.at as u64;
                    self.damage(offset, "frame fails its payload checksum; this byte was changed");
                }
                _ if is_last => return Ok(false),
                _ => {
                    let start = self.offset(at);
                    self.ambiguous_fault = Some((self.report.faults.len(), start..start + payload.len() as u64));
                    self.damage(self.offset(lsn), "frame fails its payload checksum");
                }
            }
        }

        if is_last && padding.iter().any(|byte| *byte != 0) && self.may_be_torn(lsn, header)? {
            return Ok(true);
        }
        for (skip, byte) in padding.iter().enumerate().filter(|(_, byte)| **byte != 0) {
            let offset = self.offset(at) + (len + skip) as u64;
            self.damage(offset, format_args!("byte {byte:#04x} in the padding of a frame, expected 0"));
        }
        Ok(true)
    }

    /// Returns true if the frame at `lsn` could be a torn write. That is ruled out if a later frame records it as
    /// durable, or if the file ends right after it, as it does after a clean close.
    fn may_be_torn(&self, lsn: u64, header: &StoredHeader) -> Result<bool> {
        let end = lsn + header.frame_bytes();
        let file_bytes = self.file.bytes();
        planted!("aof_torn_byte_is_damage" => return Ok(false));
        if self.offset(end) >= file_bytes {
            return Ok(false);
        }
        Ok(scan_past_bad_frame(self.file, self.header, file_bytes, end)?.durable <= lsn)
    }

    fn count(&mut self, lsn: u64, header: &FrameHeader) {
        self.report.frames += 1;
        if header.kind != FrameKind::Data {
            return;
        }
        self.report.records += u64::from(header.count);
        if let Some(next) = self.next_id.filter(|next| *next != header.first_id) {
            self.damage(
                self.offset(lsn),
                format_args!("frame begins with id {}, the next id is {next}", header.first_id),
            );
        }
        self.next_id = self.ids_contiguous.then(|| header.first_id.saturating_add(u64::from(header.count)));
    }

    /// Classifies the end of the last segment at `lsn` as clean, torn, or corrupt (below a durable LSN recorded by a
    /// later frame).
    fn classify_tail(&mut self, lsn: u64) -> Result<()> {
        let trailing = scan_past_bad_frame(self.file, self.header, self.file.bytes(), lsn)?;
        if trailing.durable > lsn {
            let witness = self.offset(trailing.witness);
            let what = format_args!("frame is damaged, and the one at offset {witness} says that it was durable");
            self.damage(self.offset(lsn), what);
        } else {
            self.report.torn_bytes += trailing.end - lsn;
        }
        Ok(())
    }

    /// Returns the position of the first good frame header after `lsn`.
    fn next_valid_frame(&self, lsn: u64, limit: u64) -> Result<Option<u64>> {
        next_frame(self.file, self.header, self.file.bytes().min(self.offset(limit)), lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_env::TestEnv;
    use super::super::types::{Append, LogOptions};
    use super::super::{Log, Lsn};
    use super::*;

    const DIR: &str = "log";

    fn log(rounds: usize) -> TestEnv {
        let env = TestEnv::default();
        let options = LogOptions { segment_bytes: 8192, ids_contiguous: true, index: true, ..LogOptions::default() };
        let (log, _) = Log::open(env.env(), Path::new(DIR), options, &mut |_| Ok(())).unwrap();
        for (number, len) in [5, 1, 300, 2000, 8, 1500, 77, 1000, 64, 9].repeat(rounds).into_iter().enumerate() {
            let payload = vec![number as u8 * 3 + 1; len];
            let append = Append { kind: FrameKind::Data, count: 2, first_id: None, tag: 9, parts: &[&payload] };
            let appended = log.append(&append).unwrap();
            log.sync_to(appended.end).unwrap();
        }
        log.close().unwrap();
        env
    }

    #[test]
    fn a_good_log_is_clean_and_counted() {
        let report = verify(&log(1), Path::new(DIR), true).unwrap();
        assert_eq!(report.faults, []);
        assert_eq!((report.records, report.torn_bytes), (20, 0));
        assert!(report.segments >= 2 && report.frames >= 11);
    }

    #[test]
    fn a_write_torn_at_any_byte_is_not_corruption() {
        let env = TestEnv::default();
        let options = LogOptions { segment_bytes: 8192, ..LogOptions::default() };
        let (log, _) = Log::open(env.env(), Path::new(DIR), options, &mut |_| Ok(())).unwrap();
        let append = Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 0, parts: &[&[7; 21]] };
        let end = log.append(&append).unwrap().end;
        log.sync_to(end).unwrap();
        let path = Path::new(DIR).join(segment_name(1));
        let end = HEADER_BYTES + end.0 as usize;

        // The unwritten part holds zeros in a new file and stale bytes in a recycled one.
        for (old, cut) in [0, 0xa5].into_iter().flat_map(|old| (HEADER_BYTES..end).map(move |cut| (old, cut))) {
            let fork = env.fork_durable();
            fork.damage(&path, |bytes| bytes[cut..end].fill(old));
            assert_eq!(verify(&fork, Path::new(DIR), false).unwrap().faults, [], "{old} from {cut}");
        }
    }

    /// Corrupts each byte in turn. Its exact offset must be reported, unless it is past the end of the segment.
    #[test]
    fn each_changed_byte_is_reported_exactly() {
        let env = log(1);
        let dir = Path::new(DIR);
        let bases = |env: &TestEnv| {
            let listing = Listing::classify(env.disk().list(dir).unwrap());
            let header = |number| {
                let file: LocalFile = LocalFile::open(env, dir.join(segment_name(number))).unwrap();
                super::super::read::read_header(&file).unwrap().unwrap()
            };
            listing.segments.iter().map(|(number, _)| header(*number)).collect::<Vec<_>>()
        };
        let headers = bases(&env);
        let clean_report = verify(&env, dir, true).unwrap();
        let mut remaining = clean_report.bytes;

        for (at, header) in headers.iter().enumerate() {
            let path = dir.join(segment_name(header.segment_no));
            let bytes = env.read(&path).len() as u64;
            let end = match headers.get(at + 1) {
                Some(next) => HEADER_BYTES as u64 + next.base_lsn - header.base_lsn,
                None => remaining,
            };
            remaining -= end;

            for offset in crate::base::test_scale::sampled(0..bytes, 60) {
                let mask = (offset as u8).wrapping_mul(37) | 1;
                env.damage(&path, |bytes| bytes[offset as usize] ^= mask);
                let report = verify(&env, dir, true).unwrap();
                let locations: Vec<_> = report.faults.iter().map(|fault| (fault.file.clone(), fault.offset)).collect();
                if offset < end {
                    assert_eq!(locations, [(path.clone(), offset)], "of {end}: {:?}", report.faults);
                } else {
                    assert_eq!(locations, [], "slack");
                    assert_eq!(report.records, clean_report.records);
                }
                env.damage(&path, |bytes| bytes[offset as usize] ^= mask);
            }
        }
        assert_eq!(remaining, 0);
    }

    #[test]
    fn missing_and_torn_segments_are_distinguished() {
        let env = log(3);
        let dir = Path::new(DIR);
        env.forget(&dir.join(segment_name(2)));
        let report = verify(&env, dir, true).unwrap();
        assert!(report.faults.iter().any(|fault| fault.file == dir.join(segment_name(2))), "{:?}", report.faults);
        let env = TestEnv::default();
        let options = LogOptions { ids_contiguous: true, ..LogOptions::default() };
        let (log, _) = Log::open(env.env(), dir, options, &mut |_| Ok(())).unwrap();
        for payload in [[1; 100], [2; 100]] {
            let append = Append { kind: FrameKind::Data, count: 1, first_id: None, tag: 0, parts: &[&payload] };
            log.append(&append).unwrap();
        }

        log.write_out().unwrap();
        assert_eq!(log.durable(), Lsn(0));
        env.damage(&dir.join(segment_name(1)), |bytes| bytes[HEADER_BYTES + 50..HEADER_BYTES + 80].fill(0));
        let report = verify(&env, dir, true).unwrap();
        assert_eq!(report.faults, []);
        assert!(report.torn_bytes > 0 && report.records == 0);
    }
}
