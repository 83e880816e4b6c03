//! Checks every byte of a store: local segments, the manifest's segments, and whole archived objects.
//!
//! Runs on the calling thread. The writing process checks everything in one pass, concurrently with appends, cursors
//! and background work. It holds each segment open while checking it, and blocks manifest commits while checking the
//! manifest. Another process cannot pin files, so it repeats any check that finds corruption. Concurrently truncated
//! segments are skipped.
//!
//! Local segments are checked before the archive: a segment that leaves the disk in between is archived by then.

use super::super::tiered::ArchivedSegments;
use super::reading::AofReader;
use super::{Aof, AofConfig, Shared, archiving};
use crate::aof::archive::remote::RemoteSegments;
use crate::aof::manifest::{ManifestState, ManifestView};
use crate::base::sorted_map::SortedSet;
use crate::base::{ErrorKind, Result};
use crate::log::read::LocalFile;
use crate::log::types::SegmentInfo;
use crate::log::verify;
use crate::log::verify::VerifyReport;
use aidb_env::Env;
use std::path::Path;
use std::sync::Arc;

/// Maps `NotFound`, which means that the segment was truncated concurrently, to `None`.
fn ignore_not_found<T>(checked: Result<T>) -> Result<Option<T>> {
    match checked {
        Err(error) if *error.kind() == ErrorKind::NotFound => Ok(None),
        checked => checked.map(Some),
    }
}

/// Returns the number and end LSN of each retained segment.
fn kept(state: &ManifestState) -> Vec<(u64, u64)> {
    state.kept().map(|entry| (entry.number, entry.end_lsn.0)).collect()
}

/// Verifies the archived objects in `kept`, and the frames in any that have no `local` copy. Frames are skipped
/// entirely if `local` is `None`.
fn inspect_archive(
    remote: &RemoteSegments,
    kept: &[(u64, u64)],
    local: Option<&SortedSet<u64>>,
    report: &mut VerifyReport,
) -> Result<()> {
    for (number, end) in kept.iter().filter(|(number, _)| remote.has(*number)) {
        let is_good = ignore_not_found(remote.verify(*number, report))?;
        if is_good != Some(true) || local.is_none_or(|local| local.contains(number)) {
            continue;
        }

        let mut checked = VerifyReport::default();
        let frames = remote.open(*number).and_then(|image| verify::verify_segment(&*image, *end, true, &mut checked));
        match ignore_not_found(frames) {
            Ok(Some(())) => {}
            Ok(None) => continue,
            Err(error) => checked.note(error)?,
        }

        if checked.is_clean() || !remote.has_lost(*number) {
            report.merge(checked);
        }
    }
    Ok(())
}

/// Verifies a local segment, stopping at `written` if it is active. Returns false if it was dropped concurrently.
fn inspect_local(shared: &Shared, segment: &SegmentInfo, written: u64, report: &mut VerifyReport) -> Result<bool> {
    let Shared { env, log, .. } = shared;
    let end = segment.end_lsn.map_or(written.max(segment.base_lsn.0), |end| end.0);
    let mut checked = VerifyReport::default();
    let open_error = match ignore_not_found(log.open_segment(segment.number)) {
        Ok(None) => return Ok(false),
        Ok(Some(reader)) => {
            verify::verify_segment(&reader, end, false, &mut checked)?;
            // A failed write or sync may have lost unsynced frames.
            if !checked.is_clean() && segment.end_lsn.is_none() && log.check_synced(log.end()).is_err() {
                let durable = log.durable().0.clamp(segment.base_lsn.0, end);
                checked = VerifyReport { torn_bytes: end - durable, ..VerifyReport::default() };
                verify::verify_segment(&reader, durable, false, &mut checked)?;
            }
            report.merge(checked);
            return Ok(true);
        }
        Err(error) => error,
    };

    // The segment header is corrupt. Checking the raw file finds the offset, but does not prevent the file from being
    // recycled.
    if open_error.is_corruption() {
        let Some(file) = ignore_not_found(LocalFile::open(env, segment.path.clone()))? else { return Ok(false) };
        verify::verify_segment(&file, end, false, &mut checked)?;
        if !log.segments().iter().any(|other| other.number == segment.number) {
            return Ok(false);
        }
    }

    if checked.is_clean() {
        checked.note(open_error)?;
    }
    report.merge(checked);
    Ok(true)
}

impl Aof {
    /// Verifies every byte up to the written end, including archived objects, while appends and cursors continue. After
    /// a failed write or sync, it stops at the durable end and counts the rest as torn. Manifest commits (truncation,
    /// pins, fences, archiving) block while the manifest is being checked.
    ///
    /// # Errors
    /// Fails if reading fails. Corruption is returned in the report, not as an error.
    pub fn verify(&self) -> Result<VerifyReport> {
        let Shared { log, archive, manifest, .. } = &*self.shared;
        let mut report = VerifyReport::default();
        let mut local = SortedSet::new();
        let written = log.written().0;
        for segment in log.segments() {
            if inspect_local(&self.shared, &segment, written, &mut report)? {
                local.insert(segment.number);
            }
        }

        if let Some(remote) = archive.remote() {
            inspect_archive(&remote, &manifest.with(kept), Some(&local), &mut report)?;
        }
        report.merge(manifest.verify()?);
        Ok(report)
    }

    /// Checks every byte of the store in `dir`, and of its archived objects if `config` has its archive, with or
    /// without a live writer. Takes no lock and changes nothing.
    ///
    /// Keys are needed only for archived objects. If the manifest is corrupt, the object list is unavailable and no
    /// objects are checked.
    ///
    /// # Errors
    /// Fails if listing or reading fails. Corruption is returned in the report, not as an error.
    pub fn verify_read_only(env: Env, dir: impl AsRef<Path>, config: &AofConfig) -> Result<VerifyReport> {
        Self::verify_dir(env, dir.as_ref(), config)
    }

    fn verify_dir(env: Env, dir: &Path, config: &AofConfig) -> Result<VerifyReport> {
        let (mut report, local) = verify::inspect_store(&env, dir)?;
        let manifest = match ManifestView::open(env.clone(), dir) {
            Ok(manifest) => Arc::new(manifest),
            Err(error) => return report_manifest_error(error, dir, report),
        };
        if let Some(remote) = archiving::remote(config, manifest.clone()) {
            inspect_archive(&remote, &manifest.with(kept), Some(&local), &mut report)?;
        }
        Ok(report)
    }
}

/// Adds a manifest read error to `report`, unless the report already covers it.
fn report_manifest_error(error: crate::Error, dir: &Path, mut report: VerifyReport) -> Result<VerifyReport> {
    let is_reported =
        report.faults.iter().any(|fault| fault.file.starts_with(dir.join(crate::log::names::MANIFEST_DIR)));
    if !(error.is_corruption() && is_reported) {
        report.note(error)?;
    }
    Ok(report)
}

impl AofReader {
    /// Verifies every byte in the store's directory, and its archived objects if an archive is configured. If the
    /// manifest is corrupt, the last known objects are checked.
    ///
    /// # Errors
    /// Fails if reading fails. Corruption is returned in the report, not as an error.
    pub fn verify(&self) -> Result<VerifyReport> {
        let env = &self.view.env;
        let manifest = &self.view.manifest;
        let dir = self.view.local.dir();
        let (mut report, local) = verify::inspect_store(env, dir)?;

        // If the refresh fails, frames of archived segments are not checked.
        let refreshed = manifest.refresh();
        let local = refreshed.is_ok().then_some(&local);
        if let Err(error) = refreshed {
            report = report_manifest_error(error, dir, report)?;
        }
        if let Some(remote) = self.view.remote.as_deref() {
            inspect_archive(remote, &manifest.with(kept), local, &mut report)?;
        }
        Ok(report)
    }
}
