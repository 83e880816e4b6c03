//! Connects the store to its archive, which is set up on open, driven by the background thread and read by cursors.
//!
//! Without [`AofConfig::archive`](super::AofConfig::archive) these functions do nothing.

use super::super::archive::cache::CacheStats;
use super::super::archive::reconcile::Source;
use super::super::archive::remote::RemoteSegments;
use super::super::archive::upload::{ArchiveStats, Archiver, ArchiverOptions, Progress, unarchived};
use super::super::manifest::{Manifest, ManifestSource};
use super::Shared;
use super::config::{AofConfig, ArchiveConfig};
use crate::aof::knobs;
use crate::base::Result;
use crate::log::chain::{SegmentChain, SegmentQuery};
use crate::log::handle::Log;
use aidb_env::{Env, Mutex};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The archive of one store.
pub(super) struct Archive {
    parts: Option<Parts>,
    /// Sealed but unarchived segments at the last count, minus the log's rolls at that time.
    unarchived: AtomicU64,
}

struct Parts {
    remote: Arc<RemoteSegments>,
    archiver: Mutex<Archiver>,
    stats: Mutex<ArchiveStats>,
}

/// Returns the archive that can restore a lost manifest.
pub(super) fn source(config: &AofConfig) -> Option<Source<'_>> {
    let archive = config.archive.as_ref()?;
    Some(Source { storage: &archive.storage, prefix: &archive.prefix, keys: config.encryption.as_ref() })
}

/// Returns the reader of the segments that `manifest` lists as archived, if there is an archive.
pub(super) fn remote(config: &AofConfig, manifest: Arc<dyn ManifestSource>) -> Option<Arc<RemoteSegments>> {
    let ArchiveConfig { storage, cache_bytes, .. } = config.archive.as_ref()?;
    Some(RemoteSegments::new(storage.clone(), config.encryption.clone(), manifest, *cache_bytes))
}

impl Archive {
    /// Sets up archiving if `config` enables it.
    pub(super) fn new(
        env: &Env,
        dir: &Path,
        config: &AofConfig,
        log: &Log,
        manifest: &Arc<Manifest>,
    ) -> Result<Archive> {
        let archive = Archive { parts: None, unarchived: AtomicU64::new(0) };
        let Some(archive_config) = &config.archive else { return Ok(archive) };
        let keys = config.encryption.clone();
        let Some(remote) = remote(config, manifest.clone()) else { return Ok(archive) };
        let options = ArchiverOptions {
            prefix: archive_config.prefix.clone(),
            local_segments: archive_config.local_segments,
            attempts_max: archive_config.attempts_max,
            compression_level: config.compression_level,
            keys,
        };
        let archiver =
            Archiver::new(env.clone(), dir.to_path_buf(), log.clone(), manifest.clone(), remote.clone(), options)?;
        let parts = Parts { remote, archiver: Mutex::new(archiver), stats: Mutex::new(ArchiveStats::default()) };
        let archive = Archive { parts: Some(parts), ..archive };
        archive.count(log, manifest);
        Ok(archive)
    }

    /// Returns the reader of archived segments for cursors.
    pub(super) fn remote(&self) -> Option<Arc<RemoteSegments>> {
        self.parts.as_ref().map(|parts| parts.remote.clone())
    }

    /// Returns the counters since the store was opened.
    pub(super) fn stats(&self) -> ArchiveStats {
        self.parts.as_ref().map_or_else(ArchiveStats::default, |parts| *parts.stats.lock())
    }

    /// Returns the block cache statistics.
    pub(super) fn cache_stats(&self) -> CacheStats {
        self.parts.as_ref().map_or_else(CacheStats::default, |parts| parts.remote.cache_stats())
    }

    /// Returns the number of sealed but unarchived segments; 0 without an archive.
    pub(super) fn unarchived_if_any(&self, log: &Log) -> u64 {
        if self.parts.is_some() { self.unarchived(log) } else { 0 }
    }

    /// Returns the number of sealed but unarchived segments. Only meaningful if an archive is configured.
    #[inline]
    pub(super) fn unarchived(&self, log: &Log) -> u64 {
        self.unarchived.load(Ordering::Relaxed).wrapping_add(log.rolls())
    }

    fn count(&self, log: &Log, manifest: &Manifest) {
        // A concurrent roll is counted twice until the next count, but never missed.
        let rolls = log.rolls();
        let segments = log.segments();
        let backlog = manifest.with(|state| unarchived(state, &segments));
        self.unarchived.store(backlog.wrapping_sub(rolls), Ordering::Relaxed);
    }
}

impl Shared {
    /// Archives, unlinks and deletes the segments that are due. A failure loses no record, and the archiver schedules
    /// the retry.
    pub(super) fn archive_once(&self) {
        let Some(parts) = &self.archive.parts else { return };
        self.release_truncated();
        let mut archiver = parts.archiver.lock();
        for _ in 0..knobs::ARCHIVER_STEPS_MAX.get() {
            let stepped = archiver.step();
            *parts.stats.lock() = archiver.stats();
            let before = self.archive.unarchived(&self.log);
            self.archive.count(&self.log, &self.manifest);
            if self.archive.unarchived(&self.log) < before {
                // Wake any appends that are blocked on the archive backlog.
                self.log.watch().notify();
            }

            match stepped {
                Ok(Progress::Worked) if !self.background.stopping() => {}
                Ok(_) => return,
                Err(error) => return self.record_nonfatal_error(error),
            }
        }
        knobs::ARCHIVER_STEPS_MAX.record(true);
        self.background.kick();
    }

    /// Closes truncated segments that are still open for reading, because their objects can be deleted only afterwards.
    fn release_truncated(&self) {
        if let Ok(Some(oldest)) = self.readers.locate(SegmentQuery::Id(self.first_id.load(Ordering::Acquire))) {
            self.readers.release_before(oldest.base_lsn);
        }
    }
}
