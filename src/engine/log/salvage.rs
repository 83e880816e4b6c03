//! Salvages a corrupt log by reading every valid frame in order and reporting the gaps between them.
//!
//! [`Log::open`](super::Log::open) rejects a corrupt log, so engine and store repair use this module to recover the
//! records past the corruption. The log must be closed, and is not modified.
//!
//! - A frame is accepted if it passes every check at its position. Its checksum covers the position, log ID and file
//!   salt, so frames found past corruption belong to this log and are in order.
//! - A torn tail is not a gap, because no good frame follows it.
//! - Bytes that are still unreadable after retries are treated as corrupt.
//! - A segment is skipped if more than one byte of its header is corrupt.

use super::crypt::{KeyRing, segment_key};
use super::end_marker::{MIXED_COPIES, ends_early};
use super::format::{FrameHeader, HEADER_BYTES, SegmentHeader};
use super::names::{Listing, segment_name};
use super::read::{LocalFile, ReadAt, read_header};
use super::scan::{FrameReader, Step, next_frame};
use super::types::{Frame, Lsn};
use crate::base::{Error, Result};
use aidb_env::{Env, insist, read_file};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A range of the log with no valid frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The file, which may be missing.
    pub file: PathBuf,
    /// File offset where the gap begins.
    pub offset: u64,
    /// Log position where the gap begins.
    pub from: Lsn,
    /// Position of the next valid frame.
    pub to: Lsn,
    /// A description of the corruption.
    pub what: String,
}

/// Passes every valid user frame in `dir` to `visit`, in order, and returns the gaps. `keys` is needed for encrypted
/// segments.
///
/// # Errors
/// Fails if the directory cannot be listed, a file cannot be opened, a key is missing or wrong, or `visit` fails.
pub fn salvage(
    env: &Env,
    dir: &Path,
    keys: Option<&KeyRing>,
    visit: &mut dyn FnMut(Frame<'_>) -> Result<()>,
) -> Result<Vec<Gap>> {
    let listing = Listing::classify(env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?);
    let mut salvage = Salvage { env, dir, keys, gaps: Vec::new(), open: None, end: Lsn(0) };
    let headers = salvage.headers(&listing)?;
    for (at, header) in headers.iter().enumerate() {
        let limit = headers.get(at + 1).map(|next| next.base_lsn);
        salvage.segment(header, limit, visit)?;
    }
    let last = headers.last().map_or(0, |last| last.base_lsn);
    // A gap in the last segment without a later good frame is a torn tail.
    if let Some(gap) = salvage.open.take_if(|gap| gap.from.0 < last) {
        salvage.gaps.push(Gap { to: Lsn(last), ..gap });
    }

    let known = listing.known_end();
    let from = salvage.end.max(Lsn(last));
    let to = from.max(Lsn(known.lsn));
    let file = dir.join(segment_name(known.segment));
    if listing.check_newest(dir).is_err() {
        let what = if listing.is_mixed { MIXED_COPIES } else { "the segment is missing" };
        salvage.gaps.push(Gap { file, offset: 0, from, to, what: what.to_owned() });
    } else if from < to {
        let offset = HEADER_BYTES as u64 + (from.0 - last);
        salvage.gaps.push(Gap { file, offset, from, to, what: ends_early(from.0, to.0) });
    }
    Ok(salvage.gaps)
}

/// A file wrapper that retries failed reads.
struct RetryingFile(LocalFile);

impl ReadAt for RetryingFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        insist(|| self.0.read_at(buffer, offset))
    }
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }
    fn name(&self) -> &Path {
        self.0.name()
    }
}

struct Salvage<'a> {
    env: &'a Env,
    dir: &'a Path,
    keys: Option<&'a KeyRing>,
    gaps: Vec<Gap>,
    /// The current gap, which stays open until a valid frame is found.
    open: Option<Gap>,
    /// The end of the last valid frame.
    end: Lsn,
}

impl Salvage<'_> {
    /// Reads the headers of all segments that belong to the log, oldest first.
    fn headers(&mut self, listing: &Listing) -> Result<Vec<SegmentHeader>> {
        let mut headers: Vec<SegmentHeader> = Vec::new();
        for &(number, _) in &listing.segments {
            let path = self.dir.join(segment_name(number));
            let header = self.header(&path)?.and_then(|header| {
                let previous_lsn = headers.last().map_or(0, |last| last.base_lsn);
                match header {
                    _ if header.segment_no != number => Err("the segment header has the wrong number".to_owned()),
                    _ if header.base_lsn < previous_lsn => Err("the segment begins before its predecessor".to_owned()),
                    _ => Ok(header),
                }
            });

            match header {
                Ok(header) => {
                    // Dropped segments can reappear after a crash.
                    headers.retain(|older| older.segment_no >= header.first_no);
                    headers.push(header);
                }
                Err(what) => {
                    let from = Lsn(headers.last().map_or(0, |last| last.base_lsn));
                    self.gaps.push(Gap { file: path, offset: 0, from, to: from, what });
                }
            }
        }
        Ok(headers)
    }

    fn header(&self, path: &Path) -> Result<std::result::Result<SegmentHeader, String>> {
        let file = RetryingFile(LocalFile::open(self.env, path.to_owned())?);
        Ok(match read_header(&file) {
            Ok(Ok(header)) => Ok(header),
            Ok(Err(fault)) => {
                let bytes = insist(|| read_file(self.env.disk(), path)).unwrap_or_default();
                SegmentHeader::repair(&bytes).map(|(_, header)| header).ok_or(format!("the segment header {fault}"))
            }
            Err(error) => Err(error.to_string()),
        })
    }

    /// Reads one segment, whose frames end at `limit` if that is known.
    fn segment(
        &mut self,
        header: &SegmentHeader,
        limit: Option<u64>,
        visit: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<()> {
        let path = self.dir.join(segment_name(header.segment_no));
        let open = || LocalFile::open(self.env, path.clone());
        let file = RetryingFile(match limit {
            Some(_) => open()?,
            // If the saved chunk is unreadable, fall back to the file's contents.
            None => insist(|| open()?.restored(self.env, self.dir, header)).or_else(|_| open())?,
        });
        let key = segment_key(self.keys, header, &path)?.map(Arc::new);
        let mut from = header.base_lsn;

        loop {
            let frames = FrameReader::new(&file, header, file.bytes(), from, limit.unwrap_or(u64::MAX / 2));
            let Some((bad, what)) = self.frames(frames.with_key(key.clone()), visit)? else { return Ok(()) };
            let offset = HEADER_BYTES as u64 + (bad - header.base_lsn);
            let gap = Gap { file: path.clone(), offset, from: Lsn(bad), to: Lsn(bad), what };
            self.open.get_or_insert(gap);
            let next = next_frame(&file, header, file.bytes(), bad).unwrap_or_default();
            match next.filter(|next| limit.is_none_or(|limit| *next < limit)) {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
    }

    /// Reads frames up to the first bad one and returns its position and the reason, or `None` on reaching the limit.
    fn frames(
        &mut self,
        mut frames: FrameReader<&RetryingFile>,
        visit: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<Option<(u64, String)>> {
        loop {
            let what = match frames.next() {
                Ok(Step::End) => return Ok(None),
                Ok(Step::Frame { lsn, header, payload }) => {
                    let FrameHeader { kind, count, tag, ts, first_id, .. } = header.fields;
                    let end = Lsn(lsn + header.frame_bytes());
                    self.end = end;
                    self.gaps.extend(self.open.take().map(|gap| Gap { to: Lsn(lsn), ..gap }));
                    if kind.is_callers() {
                        visit(Frame { lsn: Lsn(lsn), end, kind, count, first_id, tag, ts, payload })?;
                    }
                    continue;
                }
                Ok(Step::Bad(fault)) => format!("the frame at this offset {fault}"),
                Err(error) => error.to_string(),
            };
            return Ok(Some((frames.lsn(), what)));
        }
    }
}
