//! Background scrubbing. One thread reads every file from disk to find corruption while other replicas are still
//! intact.
//!
//! A pass verifies the tables and blob files in file number order, then the MANIFEST and the sealed log segments, and
//! is paced to finish in half the scrub interval. The MANIFEST and WAL are repaired from memory. Other corrupt files
//! are flagged with a [`CorruptionFlag`] until they verify again. Unreadable files are rechecked on every poll, and
//! other flagged files with increasing backoff.
//!
//! If the application monitors I/O age, each poll also probes the disk by reading one block and, when idle, syncing a
//! small file. This detects a hung disk even without client traffic.
//!
//! The `SCRUB` file persists the progress and flags across restarts, as one line with the fields of [`Progress`] in
//! decimal. If it is missing or malformed, a new pass starts.
//!
//! **Limit:** the reads only bypass the page cache on Linux.

use super::state::Core;
use crate::base::key::SeqNum;
use crate::base::logging;
use crate::base::{Error, Result};
use crate::log::Log;
use crate::log::scrub::Pace;
use crate::lsm::config::knobs;
use crate::lsm::data::manifest::{read_current, read_manifest};
use crate::lsm::data::table::Table;
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::corruption::CorruptionFlag;
use crate::lsm::files::file_names::{SCRUB, manifest_name};
use aidb_env::planted;
use aidb_env::{Condvar, Env, File, Mono, OpenMode, insist, read_file, write_file_atomic};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const BYTES_PER_SECOND_MIN: u64 = 4 << 20;
const BYTES_PER_SECOND_MAX: u64 = 64 << 20;
/// Files are evicted from the page cache in chunks of this size, just ahead of the reads.
const EVICTION_CHUNK_BYTES: u64 = 2 << 20;
/// How often the thread checks for work.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum backoff between rechecks of a corrupt file.
const RECHECK_BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// Delay between opening and the first pass, unless the scrub interval is shorter.
const STARTUP_DELAY: Duration = Duration::from_secs(60);

/// The state of the scrub; see [`DB::scrub_status`](crate::DB::scrub_status).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Whether a pass is in progress.
    pub is_running: bool,
    /// The bytes read since the engine was opened.
    pub bytes: u64,
    /// When the last complete pass finished, in seconds since 1970.
    pub ended_seconds: Option<u64>,
}

/// State shared with the scrub thread.
pub(in crate::lsm) struct Scrub {
    /// The scrub interval in milliseconds, or 0 if scrubbing is disabled.
    interval_ms: AtomicU64,
    /// Wakes the scrub thread. Initialized when the thread starts, and used with the state lock.
    changed: OnceLock<Condvar>,
    /// An additional log to scrub, such as the Raft log.
    other_log: OnceLock<Log>,
    /// Whether the application monitors I/O age, which enables disk probes.
    is_probing: AtomicBool,
    is_running: AtomicBool,
    bytes: AtomicU64,
    ended_ms: AtomicU64,
}

impl Default for Scrub {
    fn default() -> Self {
        let [interval_ms, bytes, ended_ms] = Default::default();
        Scrub {
            interval_ms,
            changed: OnceLock::new(),
            other_log: OnceLock::new(),
            is_probing: false.into(),
            is_running: false.into(),
            bytes,
            ended_ms,
        }
    }
}

/// The contents of the `SCRUB` file.
#[derive(Clone, Default, PartialEq)]
struct Progress {
    /// When the last pass started, and when the last complete pass finished, in Unix milliseconds.
    started_ms: u64,
    ended_ms: u64,
    /// The file numbers left to scrub, plus a final one that stands for the MANIFEST and logs. Empty between passes.
    remaining: Range<u64>,
    /// File numbers that are flagged as corrupt.
    damaged: Vec<u64>,
}

impl Progress {
    fn parse(bytes: &[u8]) -> Option<Progress> {
        let numbers: Vec<u64> =
            str::from_utf8(bytes).ok()?.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let (&[started_ms, ended_ms, from, to], damaged) = numbers.split_first_chunk()?;
        Some(Progress { started_ms, ended_ms, remaining: from..to, damaged: damaged.to_vec() })
    }

    fn text(&self) -> String {
        let numbers = [self.started_ms, self.ended_ms, self.remaining.start, self.remaining.end];
        numbers.iter().chain(&self.damaged).map(u64::to_string).collect::<Vec<_>>().join(" ") + "\n"
    }
}

/// An immutable table or blob file.
pub(in crate::lsm) enum DataFile {
    Table(Arc<Table>),
    Values(Arc<ValueFile>),
}

impl DataFile {
    /// Returns the current files of all keyspaces.
    pub(in crate::lsm) fn all(core: &Core) -> Vec<DataFile> {
        let mut files = Vec::new();
        for version in core.versions() {
            files.extend(version.tables().map(|(_, table)| DataFile::Table(Arc::clone(table))));
            files.extend(version.values().files().cloned().map(DataFile::Values));
        }
        files
    }

    /// Returns the live files that are flagged as corrupt.
    pub(in crate::lsm) fn damaged(core: &Core) -> Vec<DataFile> {
        if core.cache.damage().is_zero() {
            return Vec::new();
        }
        DataFile::all(core).into_iter().filter(|file| file.corruption().get().is_some()).collect()
    }

    pub(in crate::lsm) fn number(&self) -> u64 {
        match self {
            DataFile::Table(table) => table.info().file_no,
            DataFile::Values(file) => file.info().file_no,
        }
    }

    pub(in crate::lsm) fn corruption(&self) -> &CorruptionFlag {
        match self {
            DataFile::Table(table) => &table.corruption,
            DataFile::Values(file) => &file.corruption,
        }
    }

    pub(super) fn handle(&self) -> &File {
        match self {
            DataFile::Table(table) => &table.file,
            DataFile::Values(file) => &file.file,
        }
    }

    pub(super) fn path_and_bytes(&self) -> (&Path, u64) {
        match self {
            DataFile::Table(table) => (table.path(), table.info().file_bytes),
            DataFile::Values(file) => (file.path(), file.info().file_bytes),
        }
    }

    fn verify(&self, env: &Env, pace: Pace<'_>) -> Result<()> {
        let (path, bytes) = self.path_and_bytes();
        let file = env.disk().open(path, OpenMode::Read).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Error::corruption(path, 0, "the file is missing"),
            _ => Error::io("open", path, error),
        })?;

        // Evict the end of the file up front, because the footer and index are read first.
        file.evict(bytes.saturating_sub(EVICTION_CHUNK_BYTES.max(bytes / 8)), bytes + EVICTION_CHUNK_BYTES);
        file.evict(0, EVICTION_CHUNK_BYTES);
        let mut read = 0;
        let mut evicted = EVICTION_CHUNK_BYTES;
        let mut on_progress = |end: u64| {
            while evicted < end {
                file.evict(evicted, evicted + EVICTION_CHUNK_BYTES);
                evicted += EVICTION_CHUNK_BYTES;
            }
            pace(end.saturating_sub(std::mem::replace(&mut read, end)))
        };

        match self {
            DataFile::Table(table) => table.verify_paced(&mut on_progress).map(drop),
            DataFile::Values(values) => {
                // Evict the whole file now, because the callback only runs after each record has been read.
                file.evict(0, bytes);
                values.records(&mut |record, _, _| pace(record.bytes))
            }
        }
    }
}

impl Scrub {
    pub(in crate::lsm) fn status(&self) -> ScrubStatus {
        let ended_seconds = Some(self.ended_ms.load(Relaxed) / 1000).filter(|seconds| *seconds != 0);
        ScrubStatus { is_running: self.is_running.load(Relaxed), bytes: self.bytes.load(Relaxed), ended_seconds }
    }

    /// Sets the scrub interval. Returns true if it changed.
    pub(in crate::lsm) fn set_every(&self, interval: Option<Duration>) -> bool {
        let interval_ms = interval.map_or(0, |interval| interval.as_millis() as u64);
        self.interval_ms.swap(interval_ms, Relaxed) != interval_ms
    }

    /// Adds `log` to every scrub pass.
    pub(in crate::lsm) fn add_log(&self, log: Log) {
        self.other_log.get_or_init(|| log);
    }

    /// Enables disk probes.
    pub(in crate::lsm) fn start_probing(&self) {
        self.is_probing.store(true, Relaxed);
    }

    /// Starts the scrub thread, or wakes it if it is already running.
    #[inline(never)]
    pub(in crate::lsm) fn start(&self, core: &Arc<Core>) -> Result<()> {
        let mut state = core.state.lock();
        if !core.stopping() && self.changed.set(Condvar::default()).is_ok() {
            let thread_core = Arc::clone(core);
            let thread = core.env.spawn("aidb-scrub", move || Scrubber::resume(&thread_core).run());
            state.threads.push(thread.map_err(|error| Error::io("start a thread for", &core.dir, error))?);
            core.cache.damage().is_watched.store(true, Relaxed);
        }
        self.wake();
        Ok(())
    }

    pub(super) fn wake(&self) {
        if let Some(changed) = self.changed.get() {
            changed.notify_all();
        }
    }

    /// Verifies `files` on the calling thread, at the maximum scrub rate.
    #[inline(never)]
    pub(in crate::lsm) fn check_again(&self, core: &Core, files: Vec<DataFile>) {
        for file in files {
            self.check_file(core, &file, BYTES_PER_SECOND_MAX);
        }
    }

    /// Reads a file at `rate` bytes per second, and sets or clears its corruption flag.
    fn check_file(&self, core: &Core, file: &DataFile, rate: u64) {
        let was_flagged = file.corruption().get().is_some();
        let verify = || file.verify(&core.env, &|bytes| self.pace(core, bytes, rate));
        // No eviction callback is needed, because `verify` evicts the file itself.
        let is_intact = file.corruption().confirm(verify, || ()).is_ok();

        if is_intact && was_flagged && file.corruption().clear() {
            logging::warn!(path = %file.path_and_bytes().0.display(), "the file passes its checks again");
            core.state.lock().forget_compaction_failures();
            core.work.notify_all();
        }
    }

    /// Counts `bytes` as read, and sleeps as needed to stay within `rate` bytes per second. Fails if the engine is
    /// stopping.
    fn pace(&self, core: &Core, bytes: u64, rate: u64) -> Result<()> {
        let bytes_before = self.bytes.fetch_add(bytes, Relaxed);
        let step_bytes = knobs::SCRUB_STEP_BYTES.get();
        let steps = (bytes_before % step_bytes + bytes) / step_bytes;
        if knobs::SCRUB_STEP_BYTES.record(steps > 0) {
            self.sleep(core, Duration::from_micros(steps * step_bytes * 1_000_000 / rate));
        }
        if core.stopping() { Err(Error::closed()) } else { Ok(()) }
    }

    fn sleep(&self, core: &Core, time: Duration) {
        let mut state = core.state.lock();
        if !core.stopping() {
            self.changed.get().expect("set before the thread started").wait_for(&mut state, time);
        }
    }
}

/// The scrub thread's private state.
struct Scrubber<'a> {
    core: &'a Core,
    /// Path to the `SCRUB` file, whose current contents are `stored`.
    path: PathBuf,
    stored: Progress,
    progress: Progress,
    started_at: Mono,
    /// When to next recheck the corrupt files, and the backoff to apply after that.
    recheck_at: Mono,
    recheck_backoff: Duration,
    /// The time and visible sequence number at the last disk probe.
    probed_at: Mono,
    probed_seq: SeqNum,
}

impl<'a> Scrubber<'a> {
    /// Loads the saved progress and rechecks the files that were corrupt before the restart.
    fn resume(core: &'a Core) -> Scrubber<'a> {
        let path = core.dir.join(SCRUB);
        let started_at = core.env.now();
        let stored = match read_file(core.env.disk(), &path) {
            Ok(bytes) => Progress::parse(&bytes).unwrap_or_default(),
            Err(_) => Progress::default(),
        };

        let mut files = DataFile::all(core);
        files.retain(|file| stored.damaged.contains(&file.number()));
        core.scrub.check_again(core, files);

        Scrubber {
            core,
            path,
            progress: stored.clone(),
            stored,
            started_at,
            recheck_at: started_at,
            recheck_backoff: POLL_INTERVAL,
            probed_at: started_at,
            probed_seq: core.visible(),
        }
    }

    /// Scrubs until the engine stops.
    fn run(mut self) {
        let core = self.core;
        let scrub = &core.scrub;
        while !core.stopping() {
            let interval = Duration::from_millis(scrub.interval_ms.load(Relaxed));
            self.begin_pass_if_due(interval);

            let is_running = !self.progress.remaining.is_empty() && !interval.is_zero();
            scrub.is_running.store(is_running, Relaxed);
            scrub.ended_ms.store(self.progress.ended_ms, Relaxed);
            if is_running {
                self.continue_pass(interval);
            } else {
                scrub.sleep(core, if interval.is_zero() { POLL_INTERVAL } else { POLL_INTERVAL.min(interval / 4) });
            }

            self.recheck();
            self.probe();
            self.store_progress();
        }
    }

    fn begin_pass_if_due(&mut self, interval: Duration) {
        let core = self.core;
        planted!("scrub_never_starts" => return);
        let now_ms = core.env.wall().0 / 1000;
        let since_last = Duration::from_millis(now_ms.abs_diff(self.progress.started_ms));
        let is_due = since_last >= interval && core.env.now().since(self.started_at) >= STARTUP_DELAY.min(interval / 2);

        if self.progress.remaining.is_empty() && is_due && !interval.is_zero() {
            self.progress.started_ms = now_ms;
            self.progress.remaining = 0..core.next_file.load(Relaxed) + 1;
        }
    }

    /// Reads files for about [`knobs::SCRUB_SLICE`].
    fn continue_pass(&mut self, interval: Duration) {
        let core = self.core;
        let bytes: u64 = DataFile::all(core).iter().map(|file| file.path_and_bytes().1).sum();
        // Aim to finish the pass in half the scrub interval.
        let rate = (2 * bytes / interval.as_secs().max(1)).clamp(BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX);
        let until = core.env.now().after(knobs::SCRUB_SLICE.get());

        while let Some(file) = self.next_file() {
            core.scrub.check_file(core, &file, rate);
            if core.stopping() {
                return;
            }
            self.progress.remaining.start = file.number() + 1;
            if knobs::SCRUB_SLICE.record(core.env.now() >= until) {
                return;
            }
        }

        let manifest_repaired = self.scrub_manifest();
        let log_repaired = self.scrub_logs(rate);
        if core.stopping() {
            return;
        }

        if let Err(error) = manifest_repaired.and(log_repaired) {
            logging::warn!(%error, "failed to scrub the MANIFEST or log; the next scrub will retry");
        }
        self.progress.ended_ms = core.env.wall().0 / 1000;
        self.progress.remaining = 0..0;
    }

    /// Returns the next file to verify in this pass.
    fn next_file(&self) -> Option<DataFile> {
        // Exclude the last number, which represents the MANIFEST and logs.
        let numbers = self.progress.remaining.start..self.progress.remaining.end - 1;
        let unread = DataFile::all(self.core).into_iter().filter(|file| numbers.contains(&file.number()));
        unread.min_by_key(DataFile::number)
    }

    /// Rewrites the MANIFEST if it is corrupt.
    fn scrub_manifest(&self) -> Result<()> {
        let core = self.core;
        let mut manifest = core.manifest.lock();
        core.check_running()?;
        if let Ok(file) = core.env.disk().open(manifest.path(), OpenMode::Read) {
            file.evict(0, manifest.bytes());
        }

        let read = insist(|| {
            let number = read_current(&core.env, &core.dir)?;
            let (_, end) = read_manifest(&core.env, &core.dir, number, core.options.encryption.as_ref())?;
            let is_complete = core.dir.join(manifest_name(number)) == manifest.path() && end >= manifest.bytes();
            if is_complete {
                Ok(())
            } else {
                Err(Error::corruption(manifest.path(), end, "the last edits are missing"))
            }
        });

        match read {
            Err(error) if !manifest.is_unusable() && !error.is_transient() => {
                logging::error!(%error, "rewriting the MANIFEST to repair it");
                core.roll_manifest(&mut manifest)
            }
            _ => Ok(()),
        }
    }

    /// Verifies the sealed log segments. If the WAL is corrupt, flushes the memtables, which hold the same commits.
    fn scrub_logs(&self, rate: u64) -> Result<()> {
        let core = self.core;
        let pace = |bytes| core.scrub.pace(core, bytes, rate);
        for log in [&core.log].into_iter().chain(core.scrub.other_log.get()) {
            for segment in &log.segments() {
                log.scrub_segment(segment, &pace);
            }
        }

        if core.log.damage().is_some() { core.flush_and_wait(None) } else { Ok(()) }
    }

    /// Rechecks flagged files: unreadable ones on every poll, and others with increasing backoff.
    fn recheck(&mut self) {
        let core = self.core;
        let mut files = DataFile::damaged(core);
        if files.is_empty() {
            return;
        }

        let now = core.env.now();
        let has_new_corruption = files.iter().any(|file| !self.progress.damaged.contains(&file.number()));
        if has_new_corruption {
            self.recheck_at = now;
            self.recheck_backoff = POLL_INTERVAL;
        }

        if now >= self.recheck_at {
            self.recheck_at = now.after(self.recheck_backoff);
            self.recheck_backoff = (self.recheck_backoff * 2).min(RECHECK_BACKOFF_MAX);
        } else {
            files.retain(|file| file.corruption().get().is_some_and(|error| !error.is_corruption()));
        }
        core.scrub.check_again(core, files);
    }

    /// Probes the disk if a probe is due.
    fn probe(&mut self) {
        let core = self.core;
        if !core.scrub.is_probing.load(Relaxed)
            || core.stopping()
            || core.env.now().since(self.probed_at) < POLL_INTERVAL
        {
            return;
        }
        self.probed_at = core.env.now();

        let table = core.tree.current().version.tables().next().map(|(_, table)| Arc::clone(table));
        if let Some(table) = table {
            table.probe();
        }

        let seq = core.visible();
        let has_commits = seq != self.probed_seq;
        self.probed_seq = seq;

        // Only sync when idle. A busy engine syncs anyway, and an extra sync would queue behind its writes.
        if !has_commits && !core.state.lock().compactions.is_running() {
            let write = || write_file_atomic(core.env.disk(), &self.path, self.stored.text().as_bytes());
            // Ignore the result, because the probe only measures latency.
            let _ = core.cache.damage().device.during(0, write);
        }
    }

    /// Saves the progress and flags if they have changed. If that fails, the next poll retries.
    fn store_progress(&mut self) {
        self.progress.damaged = DataFile::damaged(self.core).iter().map(DataFile::number).collect();
        if self.progress == self.stored {
            return;
        }

        let written = write_file_atomic(self.core.env.disk(), &self.path, self.progress.text().as_bytes());
        if written.is_ok() {
            self.stored = self.progress.clone();
        }
    }
}
