//! Reconciles manifest, directory and archive when a store is opened.
//!
//! Runs on the opening thread in two phases. [`prepare`] runs before the log is opened, because opening would create a
//! new log if files were missing, and [`Prepared::reconcile`] runs afterwards.
//!
//! | manifest | directory | result |
//! |---|---|---|
//! | none | empty | a new log |
//! | none | segments | the manifest is rebuilt from the local segments, and from the archive for older ones |
//! | present | empty | error: the directory was lost, and a new log would take its place |
//! | present | newest segments missing | error naming the file |
//! | present | older segments missing | read from the archive if possible, otherwise an error naming the file |
//! | present | a segment's end disagrees with its entry | error naming the next file |
//! | corrupt | any | manifest error that explains the remedy |
//!
//! **Rebuilding** works backwards from the oldest local segment, requiring each object to end at the position and ID
//! where the next segment begins. A lone candidate is accepted if its header, index and trailer checksums match.
//! Multiple candidates are read in full, and the first complete one is accepted, since the others are unfinished
//! uploads. The entry takes both checksums from the object, and later reads are checked against them. Segments below
//! the first gap are reported and left alone. The first visible record ID, the fencing token and the retention pins are
//! lost with the manifest, so records that were truncated but not yet deleted reappear.
//!
//! **Invariant:** this module deletes only temporary files, local files of truncated segments, and local files of
//! archived segments before a gap. **Checked by** `every_crash_leaves_every_record_readable_once` and
//! `an_interrupted_truncation_is_completed`.

use super::identity::KnownArchive;
use super::object::ObjectReader;
use super::upload::{log_prefix, segment_of_key, verify, with_status};
use super::{ArchiveStorage, ObjectInfo};
use crate::aof::manifest::{Edit, Manifest, ManifestState, SegmentEntry, SegmentStatus, with_repair_hint};
use crate::base::checksum::Crc64;
use crate::base::logging;
use crate::base::sort::SharedSort;
use crate::base::{Error, ErrorKind, Result};
use crate::log::handle::Log;
use crate::log::names::{Listing, MANIFEST_DIR, segment_name, upload_name};
use crate::log::{KeyRing, Lsn, SegmentInfo};
use aidb_env::Env;
use aidb_env::planted;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An archive that can restore a lost manifest.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The object store.
    pub storage: &'a Arc<dyn ArchiveStorage>,
    /// The common prefix of all keys.
    pub prefix: &'a str,
    /// The keys that objects are encrypted with.
    pub keys: Option<&'a KeyRing>,
}

/// Results of the reconciliation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReconcileReport {
    /// Whether the manifest was rebuilt, which means that first ID, fence and pins are lost.
    pub rebuilt: bool,
    /// Segments that are archived and kept.
    pub archived_segments: u64,
    /// Archived segments whose local files are missing although the store had not removed them.
    pub missing_local: u64,
    /// After a rebuild: numbers of segments below a gap in the archive. Their objects are left alone and not read.
    pub beyond_gap: Vec<u64>,
    /// After a rebuild: number of this log's objects without an entry, because they are unfinished or their segments
    /// are also local.
    pub unlisted: u64,
}

/// A directory that is ready for the log to be opened.
pub struct Prepared {
    /// The manifest.
    pub manifest: Arc<Manifest>,
    existed: bool,
    dir: PathBuf,
    missing_local: u64,
}

/// Opens the manifest of the store in `dir` and checks that the directory matches it. The caller holds the directory's
/// lock.
///
/// # Errors
/// [`Corruption`](ErrorKind::Corruption) naming the missing segment file, or describing the manifest corruption and its
/// remedy. I/O errors are propagated.
pub fn prepare(env: &Env, dir: &Path) -> Result<Prepared> {
    let disk = env.disk();
    disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
    let listing = Listing::classify(disk.list(dir).map_err(|error| Error::io("list", dir, error))?);
    for number in &listing.uploads {
        let path = dir.join(upload_name(*number));
        disk.remove(&path).map_err(|error| Error::io("remove", &path, error))?;
    }

    let (manifest, existed) = Manifest::open(env.clone(), dir)?;
    let mut prepared = Prepared { manifest: Arc::new(manifest), existed, dir: dir.to_path_buf(), missing_local: 0 };
    if existed {
        let numbers: Vec<u64> = listing.segments.iter().map(|(number, _)| *number).collect();
        prepared.check_newest(&numbers)?;
        prepared.drop_before_hole(env, &numbers)?;
    }
    Ok(prepared)
}

impl Prepared {
    fn lost(&self, number: u64, what: &str) -> Error {
        Error::corruption(&self.dir.join(segment_name(number)), 0, what)
    }

    /// Fails if the newest segments are missing.
    fn check_newest(&self, numbers: &[u64]) -> Result<()> {
        let state = self.manifest.state();
        let known = state.entries.last_key_value().map_or(0, |(number, _)| *number);
        match numbers.last() {
            None => Err(self.lost(
                known + 1,
                "the segment is missing, as are all others, but the manifest describes an existing log; refusing \
             to create a new one",
            )),
            // Only sealed segments are archived, so a later one must have existed.
            Some(last) if *last <= known => {
                Err(self.lost(known + 1, "the segment is missing, and the one before it is known to be complete"))
            }
            _ => Ok(()),
        }
    }

    /// Unlinks the local files before a gap in the chain, if these segments and the missing ones are archived.
    fn drop_before_hole(&mut self, env: &Env, numbers: &[u64]) -> Result<()> {
        let state = self.manifest.state();
        let Some(hole) = numbers.windows(2).rposition(|pair| pair[1] != pair[0] + 1) else { return Ok(()) };
        let (before, after) = numbers.split_at(hole + 1);
        let first = before[0];
        let last = after[0];
        let is_archived = |number| {
            let entry: Option<&SegmentEntry> = state.entries.get(&number);
            entry.is_some_and(|entry| entry.status >= SegmentStatus::Archived)
        };
        if !(first..last).all(is_archived) {
            // Leave it to `Log::open` to report the missing file.
            return Ok(());
        }

        for number in before {
            let path = self.dir.join(segment_name(*number));
            env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))?;
            env.disk().sync_dir(&self.dir).map_err(|error| Error::io("sync", &self.dir, error))?;
        }
        self.missing_local += last - first - before.len() as u64;
        Ok(())
    }

    /// Reconciles manifest, `log` and archive. A lost manifest is rebuilt, with the archive `source` if there is one.
    ///
    /// # Errors
    /// [`Corruption`](ErrorKind::Corruption) naming a segment that is in neither the directory nor the archive,
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if there are archived segments but no `source`, or an archive
    /// error, after which the open can be retried.
    pub fn reconcile(self, log: &Log, source: Option<Source<'_>>) -> Result<(Arc<Manifest>, ReconcileReport)> {
        let segments = log.segments();
        let Some(oldest) = segments.first() else { unreachable!("an open log has a segment") };
        let log_id = log.open_segment(oldest.number)?.header().log_id;
        let mut report = ReconcileReport { missing_local: self.missing_local, ..ReconcileReport::default() };
        if self.existed {
            self.check_log(oldest, log_id)?;
            self.check_ends(&segments)?;
            self.recover_uploads(oldest, source)?;
            self.record_missing(oldest, &mut report)?;
            self.check_contiguous(oldest)?;
        } else {
            if let Some(source) = source {
                KnownArchive::new(&self.dir).check_stored_id(log.env(), &**source.storage)?;
            }
            let state = rebuild(oldest, log_id, source, &mut report)?;
            self.manifest.create(state)?;
        }

        let state = self.manifest.state();
        let archived = state.kept().filter(|entry| entry.status >= SegmentStatus::Archived);
        report.archived_segments = archived.count() as u64;
        // Finish a truncation that was committed but interrupted before its segments were dropped.
        if let Some(needed) = segments.iter().rev().find(|segment| segment.base_id <= state.first_id) {
            log.truncate_before(needed.base_lsn)?;
        }

        let is_needed = |entry: &SegmentEntry| entry.number < oldest.number;
        if source.is_none() && state.kept().any(is_needed) {
            let what = "archive is not configured, but this log has archived segments";
            return Err(Error::invalid_argument(what));
        }
        Ok((self.manifest, report))
    }

    fn check_log(&self, oldest: &SegmentInfo, log_id: [u8; 16]) -> Result<()> {
        if self.manifest.state().log_id != log_id {
            let what = "the segment belongs to another log: its log ID does not match the manifest";
            return Err(Error::corruption(&oldest.path, 0, what));
        }
        Ok(())
    }

    /// Fails if a local segment's end disagrees with its manifest entry. This can happen when a lost write resurrects
    /// an older header for the next segment.
    fn check_ends(&self, segments: &[SegmentInfo]) -> Result<()> {
        let state = self.manifest.state();
        planted!("aof_entry_end_unchecked" => return Ok(()));
        for next in segments.iter().skip(1) {
            let Some(entry) = state.entries.get(&(next.number - 1)) else { continue };
            if (entry.end_lsn, entry.next_id) != (next.base_lsn, next.base_id) {
                let what = format!(
                    "the segment begins at position {} with id {}, and the manifest expects {} with id {}",
                    next.base_lsn, next.base_id, entry.end_lsn, entry.next_id
                );
                return Err(self.lost(next.number, &what));
            }
        }
        Ok(())
    }

    /// Adopts the archived objects for segments that are marked as uploading but have no local file.
    ///
    /// A local file is removed only after its segment is committed as archived, so a complete object exists even if
    /// corruption destroyed that commit.
    fn recover_uploads(&self, oldest: &SegmentInfo, source: Option<Source<'_>>) -> Result<()> {
        let state = self.manifest.state();
        let is_lost = |entry: &&SegmentEntry| {
            entry.number < oldest.number
                && entry.status == SegmentStatus::UploadIntent
                && entry.next_id > state.first_id
        };

        for entry in state.kept().filter(is_lost) {
            let lost = |what: &str| self.lost(entry.number, &format!("the segment is missing, and {what}"));
            let Some(source) = source else { return Err(lost("no archive is configured")) };
            let mut checked = 0;
            let mut crc = Crc64::new();
            while checked < entry.archived_bytes {
                let step = verify(&**source.storage, &entry.archived_key, entry, checked, crc);
                (checked, crc) = step.map_err(|error| lost(&format!("the archive does not have it: {error}")))?;
            }

            let mut edits = vec![with_status(entry, SegmentStatus::Archived)];
            if state.attempts.contains_key(&entry.archived_key) {
                edits.push(Edit::DropAttempt(entry.archived_key.clone()));
            }
            self.manifest.commit(&edits)?;
        }
        Ok(())
    }

    /// Records archived segments whose local files are missing.
    fn record_missing(&self, oldest: &SegmentInfo, report: &mut ReconcileReport) -> Result<()> {
        let missing = self.manifest.commit_with(|state| {
            let missing = state.entries.range(..oldest.number).map(|(_, entry)| entry);
            let missing = missing.filter(|entry| entry.status == SegmentStatus::Archived);
            missing.map(|entry| with_status(entry, SegmentStatus::LocalDeleted)).collect()
        })?;
        report.missing_local = report.missing_local.max(missing as u64);
        Ok(())
    }

    /// Fails if there is a gap between the archived and local segments, or before the oldest segment.
    fn check_contiguous(&self, oldest: &SegmentInfo) -> Result<()> {
        let state = self.manifest.state();
        let last = state.kept().rfind(|entry| entry.number < oldest.number);
        let covered_until = last.map_or(1, |entry| entry.next_id).max(state.first_id);
        if oldest.base_id > covered_until {
            let what = format!(
                "the segment is missing, and not in the archive: records {covered_until}..{} are lost",
                oldest.base_id
            );
            return Err(self.lost(oldest.number - 1, &what));
        }

        // Segments without records leave no gap in the IDs, but a cursor needs them to reach the later ones.
        let has_gap = oldest.base_id > state.first_id && last.is_some_and(|entry| entry.number + 1 < oldest.number);
        planted!("aof_empty_gap_ignored" => return Ok(()));
        if has_gap {
            let error = self.lost(oldest.number - 1, "the segment is missing, and the manifest has no entry for it");
            return Err(with_repair_hint(&self.dir.join(MANIFEST_DIR), error));
        }
        Ok(())
    }
}

/// Rebuilds the manifest state by working backwards through the archive from the `oldest` local segment.
fn rebuild(
    oldest: &SegmentInfo,
    log_id: [u8; 16],
    source: Option<Source<'_>>,
    report: &mut ReconcileReport,
) -> Result<ManifestState> {
    report.rebuilt = oldest.number > 1 || oldest.end_lsn.is_some();
    let mut state = ManifestState { log_id, first_id: oldest.base_id, ..ManifestState::default() };
    let Some(source) = source else { return Ok(state) };
    let prefix = log_prefix(source.prefix, &log_id);
    let mut objects: Vec<(u64, ObjectInfo)> = Vec::new();
    for object in source.storage.list(&prefix)? {
        match segment_of_key(&prefix, &object.key) {
            Some(number) => objects.push((number, object)),
            None => report.unlisted += 1,
        }
    }

    objects.order();
    report.rebuilt |= !objects.is_empty();
    let mut found: Vec<SegmentEntry> = Vec::new();
    let mut number = oldest.number;
    let mut end = (oldest.base_lsn, oldest.base_id);
    while number > 1 {
        number -= 1;
        let candidates: Vec<&ObjectInfo> =
            objects.iter().filter(|(other, _)| *other == number).map(|(_, object)| object).collect();
        let Some(entry) = choose_object(&source, &log_id, number, end, &candidates)? else { break };
        end = (entry.base_lsn, entry.base_id);
        found.push(entry);
    }

    let first = found.last().map_or(oldest.number, |entry| entry.number);
    report.beyond_gap = objects.iter().map(|(number, _)| *number).filter(|number| *number < first).collect();
    report.beyond_gap.dedup();
    report.unlisted += (objects.len() - found.len()) as u64;
    for entry in found.into_iter().rev() {
        state.first_id = state.first_id.min(entry.base_id);
        if let Err(what) = state.apply(&Edit::Entry(entry)) {
            unreachable!("the rebuilt entries must be contiguous: {what}");
        }
    }
    Ok(state)
}

/// Builds the entry for segment `number` from the first valid candidate that ends at `end`.
fn choose_object(
    source: &Source<'_>,
    log_id: &[u8; 16],
    number: u64,
    end: (Lsn, u64),
    candidates: &[&ObjectInfo],
) -> Result<Option<SegmentEntry>> {
    for candidate in candidates {
        let read = inspect(source, log_id, number, end, candidate, candidates.len() > 1);
        match read {
            Ok(entry) => return Ok(Some(entry)),
            // The object is incomplete, corrupt or from another epoch. Errors from the archive itself are propagated.
            Err(error) if error.is_corruption() || *error.kind() == ErrorKind::NotFound => {
                logging::warn!(%error, key = candidate.key, "skipping an unusable archived object");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn inspect(
    source: &Source<'_>,
    log_id: &[u8; 16],
    number: u64,
    end: (Lsn, u64),
    candidate: &ObjectInfo,
    verify_fully: bool,
) -> Result<SegmentEntry> {
    let object = ObjectReader::open(source.storage.clone(), &candidate.key, candidate.bytes, source.keys)?;
    object.expect(log_id, number)?;
    let summary = *object.summary();
    if (Lsn(summary.end_lsn), summary.next_id) != end {
        let what = format_args!("the archived segment ends at position {}, expected {}", summary.end_lsn, end.0);
        return Err(Error::corruption(Path::new(&candidate.key), 0, what));
    }
    if verify_fully {
        object.verify()?;
    }

    Ok(SegmentEntry {
        number,
        status: SegmentStatus::LocalDeleted,
        base_lsn: Lsn(summary.base_lsn),
        end_lsn: Lsn(summary.end_lsn),
        base_id: summary.base_id,
        next_id: summary.next_id,
        base_ts: summary.base_ts,
        max_ts: summary.max_ts,
        records: summary.records,
        original_bytes: object.header().image_bytes,
        original_crc64: object.image_crc64(),
        archived_key: candidate.key.clone(),
        archived_bytes: candidate.bytes,
        archived_crc64: object.object_crc64(),
    })
}
