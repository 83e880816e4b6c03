//! The scrub: one thread reads all files of an engine from the device, to find damage before the other copies have some too.
//!
//! A pass checks the tables and value files in the order of their numbers, the MANIFEST, and the sealed segments of the logs. It aims to
//! end in half of its period. The engine repairs the MANIFEST and its own log from memory. Other files get a [`DamageMark`], and lose it
//! once they pass a check. The thread checks marked files again: unreadable ones at each look, others after growing pauses.
//!
//! If the owner asks for the age of operations, the thread also probes the device at each look. It reads one block, and an idle engine
//! syncs one small file. So a disk that hangs shows without a client.
//!
//! The file `SCRUB` carries a pass and the marks over a restart. It has one line of decimal numbers: the fields of [`Progress`]. A file that
//! is missing or malformed only makes a pass begin.
//!
//! **Limit:** only on Linux do the reads bypass the system's cache.

use super::state::Core;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::env::{Condvar, Disk, DiskFile, Env, EnvCondvar, Mono, OpenMode, insist, read_file, write_file_atomic};
use crate::log::Log;
use crate::log::scrub::Pace;
use crate::lsm::data::manifest::{read_current, read_manifest};
use crate::lsm::data::table::Table;
use crate::lsm::data::values::ValueFile;
use crate::lsm::parts::damage::DamageMark;
use crate::lsm::parts::file_names::{SCRUB, manifest_name};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const BYTES_PER_SECOND_MIN: u64 = 4 << 20;
const BYTES_PER_SECOND_MAX: u64 = 64 << 20;
/// The thread pauses after so many bytes.
const STEP_BYTES: u64 = 64 << 10;
/// A file leaves the system's cache in pieces of this size, each just before it is read again.
const EVICTED_BYTES: u64 = 2 << 20;
/// The interval at which the thread looks for work, and records its progress.
const LOOK: Duration = Duration::from_secs(5);
/// The longest pause between two checks of a file that has failed one.
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// No pass begins so soon after the open, unless its period is shorter.
const WARM_UP: Duration = Duration::from_secs(60);

/// The state of the scrub; see [`Engine::scrub_status`](crate::Engine::scrub_status).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Whether a pass is under way.
    pub is_running: bool,
    /// The bytes read since the engine was opened.
    pub bytes: u64,
    /// The end of the last whole pass, in seconds since 1970.
    pub ended_seconds: Option<u64>,
}

/// The state that the thread shares.
pub(in crate::lsm) struct Scrub<E: Env> {
    /// The period in milliseconds, 0 for none.
    every_ms: AtomicU64,
    /// Exists once the thread does. It belongs to the state lock.
    changed: OnceLock<Condvar<E>>,
    /// The log that the engine's owner keeps.
    other_log: OnceLock<Log<E>>,
    /// The owner watches the age of operations, so probes have a use.
    pub(in crate::lsm) is_probing: AtomicBool,
    is_running: AtomicBool,
    bytes: AtomicU64,
    ended_ms: AtomicU64,
}

impl<E: Env> Default for Scrub<E> {
    fn default() -> Self {
        let [every_ms, bytes, ended_ms] = Default::default();
        Scrub {
            every_ms,
            changed: OnceLock::new(),
            other_log: OnceLock::new(),
            is_probing: false.into(),
            is_running: false.into(),
            bytes,
            ended_ms,
        }
    }
}

impl<E: Env> Scrub<E> {
    pub(in crate::lsm) fn wake(&self) {
        for changed in &self.changed.get() {
            changed.notify_all();
        }
    }
}

/// The content of the file.
#[derive(Clone, Default, PartialEq)]
struct Progress {
    /// The beginning of the last pass, and the end of the last whole one, in milliseconds since 1970.
    began_ms: u64,
    ended_ms: u64,
    /// The numbers of the files that the pass has still to read, and one more for MANIFEST and logs. Empty between passes.
    left: std::ops::Range<u64>,
    /// The numbers of the damaged files.
    damaged: Vec<u64>,
}

impl Progress {
    fn parse(bytes: &[u8]) -> Option<Progress> {
        let numbers: Vec<u64> =
            str::from_utf8(bytes).ok()?.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let (&[began_ms, ended_ms, from, to], damaged) = numbers.split_first_chunk()?;
        Some(Progress { began_ms, ended_ms, left: from..to, damaged: damaged.to_vec() })
    }

    fn text(&self) -> String {
        let numbers = [self.began_ms, self.ended_ms, self.left.start, self.left.end];
        numbers.iter().chain(&self.damaged).map(u64::to_string).collect::<Vec<_>>().join(" ") + "\n"
    }
}

/// The schedule of the work beside the passes.
struct Looks {
    /// The next check of the files that have failed one, and the pause after it.
    recheck_at: Mono,
    recheck_pause: Duration,
    /// The last probe, and the last commit before it.
    probed_at: Mono,
    probed_seq: SeqNum,
}

/// A file that never changes.
pub(in crate::lsm) enum DataFile<E: Env> {
    Table(Arc<Table<E>>),
    Values(Arc<ValueFile<E>>),
}

impl<E: Env> DataFile<E> {
    pub(in crate::lsm) fn number(&self) -> u64 {
        match self {
            DataFile::Table(table) => table.info().file_no,
            DataFile::Values(file) => file.info().file_no,
        }
    }

    pub(in crate::lsm) fn mark(&self) -> &DamageMark {
        match self {
            DataFile::Table(table) => &table.mark,
            DataFile::Values(file) => &file.mark,
        }
    }

    fn path_and_bytes(&self) -> (&Path, u64) {
        match self {
            DataFile::Table(table) => (table.path(), table.info().file_bytes),
            DataFile::Values(file) => (file.path(), file.info().file_bytes),
        }
    }

    fn verify(&self, env: &E, pace: Pace<'_>) -> Result<()> {
        let (path, bytes) = self.path_and_bytes();
        let file = env.disk().open(path, OpenMode::Read).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Error::corruption(path, 0, "the file is missing"),
            _ => Error::io("open", path, error),
        })?;

        // The index and the footer are read first.
        file.evict(bytes.saturating_sub(EVICTED_BYTES.max(bytes / 8)), bytes + EVICTED_BYTES);
        file.evict(0, EVICTED_BYTES);
        let mut read = 0;
        let mut evicted = EVICTED_BYTES;
        let mut reach = |end: u64| {
            while evicted < end {
                file.evict(evicted, evicted + EVICTED_BYTES);
                evicted += EVICTED_BYTES;
            }
            pace(end.saturating_sub(std::mem::replace(&mut read, end)))
        };

        match self {
            DataFile::Table(table) => table.verify_paced(&mut reach).map(drop),
            DataFile::Values(values) => {
                // A record is reported only after its read.
                file.evict(0, bytes);
                values.records(&mut |record, _, _| pace(record.bytes))
            }
        }
    }
}

impl<E: Env> Scrub<E> {
    pub(in crate::lsm) fn status(&self) -> ScrubStatus {
        let ended_seconds = Some(self.ended_ms.load(Relaxed) / 1000).filter(|seconds| *seconds != 0);
        ScrubStatus { is_running: self.is_running.load(Relaxed), bytes: self.bytes.load(Relaxed), ended_seconds }
    }

    /// Sets the period, and returns whether it has changed.
    pub(in crate::lsm) fn set_every(&self, every: Option<Duration>) -> bool {
        let every_ms = every.map_or(0, |every| every.as_millis() as u64);
        self.every_ms.swap(every_ms, Relaxed) != every_ms
    }

    /// Lets each pass read `log` too.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(in crate::lsm) fn add_log(&self, log: Log<E>) {
        self.other_log.get_or_init(|| log);
    }
}

impl<E: Env> Core<E> {
    /// Starts the thread of the scrub, or wakes it.
    pub(in crate::lsm) fn watch_damage(self: &Arc<Self>) -> Result<()> {
        let mut state = self.state.lock();
        if !self.stopping() && self.scrub.changed.set(Condvar::<E>::default()).is_ok() {
            let own = Arc::clone(self);
            let thread = self.env.spawn("aidb-scrub", move || own.run_scrub());
            state.threads.push(thread.map_err(|error| Error::io("start a thread for", &self.dir, error))?);
            self.cache.damage().is_watched.store(true, Relaxed);
        }
        self.scrub.wake();
        Ok(())
    }

    fn data_files(&self) -> Vec<DataFile<E>> {
        let mut files = Vec::new();
        for version in self.versions() {
            files.extend(version.tables().map(|(_, table)| DataFile::Table(Arc::clone(table))));
            files.extend(version.values().files().cloned().map(DataFile::Values));
        }
        files
    }

    pub(in crate::lsm) fn damaged_files(&self) -> Vec<DataFile<E>> {
        if self.cache.damage().is_zero() {
            return Vec::new();
        }
        self.data_files().into_iter().filter(|file| file.mark().get().is_some()).collect()
    }

    fn run_scrub(&self) {
        let path = self.dir.join(SCRUB);
        let opened = self.env.now();
        let mut stored =
            read_file(self.env.disk(), &path).ok().and_then(|bytes| Progress::parse(&bytes)).unwrap_or_default();
        let mut progress = stored.clone();
        self.check_again(
            self.data_files().into_iter().filter(|file| stored.damaged.contains(&file.number())).collect(),
        );
        let mut looks =
            Looks { recheck_at: opened, recheck_pause: LOOK, probed_at: opened, probed_seq: self.visible() };

        while !self.stopping() {
            let every = Duration::from_millis(self.scrub.every_ms.load(Relaxed));
            let now_ms = self.env.wall().0 / 1000;
            let is_due = Duration::from_millis(now_ms.abs_diff(progress.began_ms)) >= every
                && self.env.now().since(opened) >= WARM_UP.min(every / 2);
            if progress.left.is_empty() && is_due && !every.is_zero() {
                progress.began_ms = now_ms;
                progress.left = 0..self.next_file.load(Relaxed) + 1;
            }

            let is_running = !progress.left.is_empty() && !every.is_zero();
            self.scrub.is_running.store(is_running, Relaxed);
            self.scrub.ended_ms.store(progress.ended_ms, Relaxed);
            if is_running {
                self.continue_pass(&mut progress, every);
            } else {
                self.rest(if every.is_zero() { LOOK } else { LOOK.min(every / 4) });
            }

            self.recheck(&mut looks, &progress.damaged);
            self.probe(&mut looks, &stored);
            progress.damaged = self.damaged_files().iter().map(DataFile::number).collect();
            if progress != stored && write_file_atomic(self.env.disk(), &path, progress.text().as_bytes()).is_ok() {
                stored = progress.clone();
            }
        }
    }

    /// Checks the marked files again. Those with the numbers `known` were marked at the last look already.
    fn recheck(&self, looks: &mut Looks, known: &[u64]) {
        let mut files = self.damaged_files();
        if files.is_empty() {
            return;
        }

        let now = self.env.now();
        if files.iter().any(|file| !known.contains(&file.number())) {
            looks.recheck_at = now;
            looks.recheck_pause = LOOK;
        }

        if now >= looks.recheck_at {
            looks.recheck_at = now.after(looks.recheck_pause);
            looks.recheck_pause = (looks.recheck_pause * 2).min(RECHECK_PAUSE_MAX);
        } else {
            files.retain(|file| file.mark().get().is_some_and(|error| !error.is_corruption()));
        }
        self.check_again(files);
    }

    /// Gives the device some work, if a probe is due. `stored` is the content of the file.
    fn probe(&self, looks: &mut Looks, stored: &Progress) {
        if !self.scrub.is_probing.load(Relaxed) || self.stopping() || self.env.now().since(looks.probed_at) < LOOK {
            return;
        }
        looks.probed_at = self.env.now();

        let table = self.tree.current().version.tables().next().map(|(_, table)| Arc::clone(table));
        if let Some(table) = table {
            table.probe();
        }

        // A busy engine syncs anyway, and one more sync would wait behind all its writes.
        let seq = self.visible();
        if std::mem::replace(&mut looks.probed_seq, seq) == seq && self.state.lock().compacting == 0 {
            let write = || write_file_atomic(self.env.disk(), &self.dir.join(SCRUB), stored.text().as_bytes());
            // Ignore the result: only the time counts.
            let _ = self.cache.damage().device.during(0, write);
        }
    }

    /// Reads files for about [`LOOK`].
    fn continue_pass(&self, progress: &mut Progress, every: Duration) {
        let bytes: u64 = self.data_files().iter().map(|file| file.path_and_bytes().1).sum();
        let rate = (2 * bytes / every.as_secs().max(1)).clamp(BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX);
        let pace = |bytes| self.pace_scrub(bytes, rate);
        let until = self.env.now().after(LOOK);
        let next = |left: &std::ops::Range<u64>| {
            self.data_files()
                .into_iter()
                .filter(|file| (left.start..left.end - 1).contains(&file.number()))
                .min_by_key(DataFile::number)
        };

        while let Some(file) = next(&progress.left) {
            self.check_file(&file, &pace);
            if self.stopping() {
                return;
            }
            progress.left.start = file.number() + 1;
            if self.env.now() >= until {
                return;
            }
        }

        let repaired = self.scrub_manifest();
        for log in [&self.log].into_iter().chain(self.scrub.other_log.get()) {
            for segment in &log.segments() {
                log.scrub_segment(segment, &pace);
            }
        }

        let repaired = repaired.and(self.log.damage().map_or(Ok(()), |_| self.flush_and_wait(None)));
        if !self.stopping() {
            repaired.unwrap_or_else(|error| tracing::warn!("the next scrub tries again: {error}"));
            progress.ended_ms = self.env.wall().0 / 1000;
            progress.left = 0..0;
        }
    }

    pub(in crate::lsm) fn check_again(&self, files: Vec<DataFile<E>>) {
        for file in files {
            self.check_file(&file, &|bytes| self.pace_scrub(bytes, BYTES_PER_SECOND_MAX));
        }
    }

    /// Sets or clears the mark of a file.
    fn check_file(&self, file: &DataFile<E>, pace: Pace<'_>) {
        let was_marked = file.mark().get().is_some();
        // The check evicts the file by itself.
        let is_sound = file.mark().confirm(|| file.verify(&self.env, pace), || ()).is_ok();
        if is_sound && was_marked && file.mark().clear() {
            tracing::warn!("{} passes its checks again", file.path_and_bytes().0.display());
            self.state.lock().forget_compaction_failures();
            self.work.notify_all();
        }
    }

    /// Writes the MANIFEST anew if it is damaged.
    fn scrub_manifest(&self) -> Result<()> {
        let mut manifest = self.manifest.lock();
        self.check_running()?;
        for file in &self.env.disk().open(manifest.path(), OpenMode::Read) {
            file.evict(0, manifest.bytes());
        }

        let read = insist(|| {
            let number = read_current(&self.env, &self.dir)?;
            let (_, end) = read_manifest(&self.env, &self.dir, number, self.options.encryption.as_ref())?;
            let is_whole = self.dir.join(manifest_name(number)) == manifest.path() && end >= manifest.bytes();
            if is_whole { Ok(()) } else { Err(Error::corruption(manifest.path(), end, "the last edits are missing")) }
        });

        match read {
            Err(error) if !manifest.is_spoilt() && !error.is_transient() => {
                tracing::error!("{error}; to repair that, the MANIFEST is written anew");
                self.roll_manifest(&mut manifest)
            }
            _ => Ok(()),
        }
    }

    /// Counts `bytes`, and pauses to keep to `rate` bytes a second. Fails once the engine stops.
    fn pace_scrub(&self, bytes: u64, rate: u64) -> Result<()> {
        let steps = (self.scrub.bytes.fetch_add(bytes, Relaxed) % STEP_BYTES + bytes) / STEP_BYTES;
        if steps > 0 {
            self.rest(Duration::from_micros(steps * STEP_BYTES * 1_000_000 / rate));
        }
        if self.stopping() { Err(Error::closed()) } else { Ok(()) }
    }

    fn rest(&self, time: Duration) {
        let mut state = self.state.lock();
        if !self.stopping() {
            self.scrub.changed.get().expect("it is older than the thread").wait_for(&mut state, time);
        }
    }
}
