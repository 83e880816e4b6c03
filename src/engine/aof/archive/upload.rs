//! Moves sealed segments into the archive and off the disk: [`Archiver`], driven step by step.
//!
//! Owned by the store's background thread, which calls [`Archiver::step`] as long as there is work. Each step does one
//! operation that may take long or fail: build, commit, put, read back a part, unlink, delete.
//!
//! ```text
//! build <no>.upload -> commit intent, with a fresh key -> put -> head, read back, compare -> commit archived
//!      -> later: unlink the local file, oldest first -> note it
//! put or comparison failed, or unknown:      commit abandoned -> wait -> intent with another key ...
//! ```
//!
//! **Invariants**
//! - One upload at a time, oldest segment first, so the archived segments have no gap.
//! - Nothing is put, deleted or unlinked until the configured archive has been identified as this log's own.
//! - Each upload attempt has its own object key, which is recorded in the manifest (the *intent*) before the put.
//! - A local file is removed only after its segment was committed as archived. That commit comes only after the object
//!   was read back whole and its checksum matched the sent bytes.
//! - After an archive error the outcome is unknown, so the attempt is abandoned and its key is never reused.
//! - An object is deleted only if the manifest lists it, as an abandoned attempt or as a segment that is no longer
//!   kept.
//!
//! **Tripped by** `aof_archive_key_reused`, `aof_archive_local_deleted_before_commit`, `aof_archive_without_verify`,
//! `aof_archive_timeout_is_success` and `aof_archive_collect_unlisted`.

use super::identity::KnownArchive;
use super::image::archive_segment;
use super::object::ObjectFile;
use super::remote::RemoteSegments;
use super::{ArchiveStorage, ObjectSource};
use crate::aof::knobs;
use crate::aof::manifest::{Attempt, AttemptStatus, Edit, Manifest, ManifestState, SegmentEntry, SegmentStatus};
use crate::base::checksum::Crc64;
use crate::base::hash::hash64;
use crate::base::logging;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::log::handle::Log;
use crate::log::names::upload_name;
use crate::log::{KeyRing, LogError, Lsn, SegmentInfo};
use aidb_env::planted;
use aidb_env::{Env, Mono, hooks};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Minimum and maximum backoff after a failure. Jitter subtracts up to half.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The step did some work, and there may be more.
    Worked,
    /// The archiver is backing off for this long.
    Waits(Duration),
    /// There is no work.
    Idle,
}

/// Options for archiving segments.
#[derive(Clone, Debug)]
pub struct ArchiverOptions {
    /// The common prefix of all keys.
    pub prefix: String,
    /// Number of most recently archived segments to keep on the local disk.
    pub local_segments: usize,
    /// Number of consecutive transient failures after which an error is reported.
    pub attempts_max: u32,
    /// The zstd compression level, or `None` for no compression.
    pub compression_level: Option<i32>,
    /// The keys that encrypt objects, or none.
    pub keys: Option<KeyRing>,
}

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveStats {
    /// Segments archived.
    pub archived: u64,
    /// Total size of the archived objects, in bytes.
    pub archived_bytes: u64,
    /// Number of abandoned upload attempts.
    pub abandoned: u64,
    /// Number of objects deleted after abandoned uploads.
    pub collected: u64,
    /// Number of local segment files deleted after archiving.
    pub local_deleted: u64,
    /// Objects removed because their records are no longer kept.
    pub remote_deleted: u64,
}

/// The progress of an upload.
#[expect(clippy::large_enum_variant, reason = "there is one upload at a time")]
enum Stage {
    /// The object is built.
    Built,
    /// The object key has been recorded in the manifest.
    IntentCommitted(String),
    /// The object was put, and `checked` bytes of it were read back.
    Put { key: String, checked: u64, crc: Crc64 },
    /// The object was read back and matches what was sent.
    Verified(String),
}

/// The upload in progress.
struct Upload {
    entry: SegmentEntry,
    object: ObjectFile,
    stage: Stage,
}

/// Exponential backoff state for a failing operation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    failures: u32,
    until: Mono,
    /// Hash of the last reported permanent failure.
    last_reported: Option<u64>,
}

impl Backoff {
    /// Returns the remaining delay, if any.
    pub(super) fn waits(&self, env: &Env) -> Option<Progress> {
        let left = self.until.since(env.now());
        (!left.is_zero()).then_some(Progress::Waits(left))
    }

    /// Records a failure. Returns temporary errors only once every `attempts_max` failures, and permanent ones once.
    pub(super) fn failed(&mut self, env: &Env, error: Error, attempts_max: u32) -> Result<Progress> {
        let shift = self.failures.min(20);
        self.failures = self.failures.saturating_add(1);
        let longest = BACKOFF_MIN.saturating_mul(1 << shift).min(BACKOFF_MAX).as_nanos() as u64;
        let pause = Duration::from_nanos(longest - env.rand_u64() % (longest / 2));
        self.until = env.now().after(pause);
        let is_repeat = match LogError::of(&error) {
            Some(LogError::RemoteStorage { retryable: true, .. }) => !self.failures.is_multiple_of(attempts_max.max(1)),
            // Each attempt has a different key, so compare without it.
            Some(LogError::RemoteStorage { operation, what, .. }) => self.is_repeat(&format!("{operation}: {what}")),
            _ => self.is_repeat(&error.to_string()),
        };

        if is_repeat {
            logging::warn!(%error, pause_ms = pause.as_millis() as u64, "archiving failed; will retry");
            return Ok(Progress::Waits(pause));
        }
        Err(error)
    }

    /// Returns true if the last failure was the same, and records this one.
    fn is_repeat(&mut self, what: &str) -> bool {
        let what = Some(hash64(what.as_bytes(), 0));
        std::mem::replace(&mut self.last_reported, what) == what
    }

    pub(super) fn succeeded(&mut self) {
        *self = Backoff::default();
    }
}

/// Moves the segments of one store through archiving and deletion.
pub struct Archiver {
    pub(super) env: Env,
    pub(super) dir: PathBuf,
    pub(super) log: Log,
    pub(super) manifest: Arc<Manifest>,
    pub(super) remote: Arc<RemoteSegments>,
    pub(super) options: ArchiverOptions,
    pub(super) stats: ArchiveStats,
    /// Keys of attempts whose objects were deleted in an earlier run, and must be deleted again in case of a late put.
    pub(super) delete_again: SortedSet<String>,
    known_archive: KnownArchive,
    upload: Option<Upload>,
    uploads: Backoff,
    pub(super) removals: Backoff,
}

/// Returns the key prefix for log `log_id`.
pub fn log_prefix(prefix: &str, log_id: &[u8; 16]) -> String {
    let hex = hex::encode(log_id);
    format!("{prefix}/{hex}/")
}

/// Parses the segment number from an object key under this [`log_prefix`].
pub fn segment_of_key(log_prefix: &str, key: &str) -> Option<u64> {
    let (number, attempt) = key.strip_prefix(log_prefix)?.strip_suffix(".seg")?.split_once('-')?;
    let hex = attempt.len() == 16 && attempt.bytes().all(|byte| byte.is_ascii_hexdigit());
    let digits = number.len() == 20 && number.bytes().all(|byte| byte.is_ascii_digit());
    if hex && digits { number.parse().ok() } else { None }
}

/// Returns how many sealed `segments` have not been archived yet.
pub fn unarchived(state: &ManifestState, segments: &[SegmentInfo]) -> u64 {
    let archived = |segment: &&SegmentInfo| {
        state.entries.get(&segment.number).is_some_and(|entry| entry.status >= SegmentStatus::Archived)
    };
    let sealed = segments.split_last().map_or(&[][..], |(_, sealed)| sealed);
    sealed.iter().filter(|segment| !archived(segment)).count() as u64
}

impl Archiver {
    /// Creates an archiver for `log`, whose manifest must already be reconciled. Uploads left over from a previous run
    /// are abandoned.
    ///
    /// # Errors
    /// Any manifest error.
    pub fn new(
        env: Env,
        dir: PathBuf,
        log: Log,
        manifest: Arc<Manifest>,
        remote: Arc<RemoteSegments>,
        options: ArchiverOptions,
    ) -> Result<Archiver> {
        manifest.commit_with(|state| {
            let live = state.attempts.iter().filter(|(_, attempt)| attempt.status == AttemptStatus::Live);
            live.map(|(key, attempt)| with_attempt_status(key, attempt, AttemptStatus::Abandoned)).collect()
        })?;
        let delete_again = manifest.with(|state| {
            let delete_again = state.attempts.iter().filter(|(_, attempt)| attempt.status == AttemptStatus::Collected);
            delete_again.map(|(key, _)| key.clone()).collect()
        });
        let stats = ArchiveStats::default();
        let uploads = Backoff::default();
        let removals = Backoff::default();
        let mut known_archive = KnownArchive::new(&dir);

        // Record a new store's archive now, so that a swap is detected even before the first upload.
        if let Err(error) = known_archive.begin(&env, &**remote.storage(), &manifest) {
            logging::warn!(dir = %dir.display(), %error, "archiving is paused");
        }

        Ok(Archiver {
            env,
            dir,
            log,
            manifest,
            remote,
            options,
            stats,
            delete_again,
            known_archive,
            upload: None,
            uploads,
            removals,
        })
    }

    /// Performs one unit of archiving or deletion work.
    ///
    /// # Errors
    /// Returns a permanent failure, or a transient one that has reached the attempt limit, for the store to record as a
    /// background error. The next call resumes after a backoff that grows with each failure.
    pub fn step(&mut self) -> Result<Progress> {
        if self.log.poisoned().is_some() || self.manifest.poisoned().is_some() {
            return Ok(Progress::Idle);
        }
        let mut waits = Progress::Idle;
        for work in [Self::expire, Self::remove_expired, Self::collect, Self::drop_local, Self::advance_upload] {
            match (work(self)?, waits) {
                (Progress::Worked, _) => return Ok(Progress::Worked),
                (Progress::Waits(time), Progress::Waits(other)) => waits = Progress::Waits(time.min(other)),
                (Progress::Waits(time), _) => waits = Progress::Waits(time),
                (Progress::Idle, _) => {}
            }
        }
        Ok(waits)
    }

    /// Returns the counters.
    pub fn stats(&self) -> ArchiveStats {
        self.stats
    }

    /// Abandons the upload of a segment that is no longer needed.
    pub(super) fn forget_upload(&mut self, number: u64) {
        if let Some(upload) = self.upload.take_if(|upload| upload.entry.number == number) {
            self.remove_object(upload.object);
        }
    }

    fn remove_object(&self, object: ObjectFile) {
        // If the file stays, the next open of the directory removes it.
        if let Err(error) = object.remove(&self.env) {
            logging::warn!(%error, "failed to remove a temporary object; the next open will remove it");
        }
    }

    /// Fails if the current archive is not the one that has the log's segments.
    pub(super) fn check_identity(&mut self) -> Result<()> {
        let storage = self.remote.storage();
        self.known_archive.check(&self.env, &**storage, &self.manifest)
    }

    /// Unlinks the oldest local file that is no longer needed, and records it.
    fn drop_local(&mut self) -> Result<Progress> {
        if let Some(waits) = self.removals.waits(&self.env) {
            return Ok(waits);
        }
        let segments = self.log.segments();
        let Some((active, sealed)) = segments.split_last() else { return Ok(Progress::Idle) };
        let archived = self.manifest.with(|state| {
            let is_archived = |number: &u64| {
                let status = state.entries.get(number).map(|entry| entry.status);
                matches!(status, Some(SegmentStatus::Archived | SegmentStatus::LocalDeleted))
            };
            sealed.iter().take_while(|segment| is_archived(&segment.number)).count()
        });

        let mut oldest = sealed.first().unwrap_or(active).number;
        if let (Some(Some(end)), true) =
            (sealed.first().map(|first| first.end_lsn), archived > self.options.local_segments)
        {
            if let Err(error) = self.check_identity() {
                return self.removals.failed(&self.env, error, self.options.attempts_max);
            }
            self.log.truncate_before(end)?;
            self.stats.local_deleted += 1;
            oldest += 1;
        }

        let deleted = self.manifest.commit_with(|state| {
            let deleted = state.entries.range(..oldest).map(|(_, entry)| entry);
            let deleted = deleted.filter(|entry| entry.status == SegmentStatus::Archived);
            deleted.map(|entry| with_status(entry, SegmentStatus::LocalDeleted)).collect()
        })?;
        Ok(if deleted > 0 { Progress::Worked } else { Progress::Idle })
    }

    fn advance_upload(&mut self) -> Result<Progress> {
        if let Some(waits) = self.uploads.waits(&self.env) {
            return Ok(waits);
        }
        let stepped = match self.upload.take() {
            None => self.build(),
            Some(upload) => self.advance(upload),
        };
        match stepped {
            Ok(progress) => Ok(progress),
            Err(error) => self.uploads.failed(&self.env, error, self.options.attempts_max),
        }
    }

    /// Returns the next segment to archive, its successor, and the first ID that is not truncated.
    fn next_segment(&self) -> Option<(SegmentInfo, SegmentInfo, u64)> {
        let (last, first_id) = self.manifest.with(|state| {
            let last = state.kept().next_back().map(|last| (last.number, last.status));
            (last, state.first_id)
        });
        let segments = self.log.segments();
        let wanted = match last {
            Some((number, SegmentStatus::UploadIntent)) => number,
            Some((number, _)) => number + 1,
            None => segments.first()?.number,
        };
        let pair = segments.windows(2).find(|pair| pair[0].number == wanted)?;
        Some((pair[0].clone(), pair[1].clone(), first_id))
    }

    /// Builds the object for the next segment to archive.
    fn build(&mut self) -> Result<Progress> {
        let Some((segment, next, first_id)) = self.next_segment() else { return Ok(Progress::Idle) };
        // A truncation leaves its segment behind if that was still active, or if it was interrupted. All later segments
        // would wait for it.
        if first_id > 0 && next.base_id <= first_id {
            self.log.truncate_before(next.base_lsn)?;
            return Ok(Progress::Worked);
        }

        let reader = match self.log.open_segment(segment.number) {
            // The segment was truncated meanwhile.
            Err(error) if *error.kind() == crate::ErrorKind::NotFound => return Ok(Progress::Idle),
            reader => reader?,
        };
        let path = self.dir.join(upload_name(segment.number));
        let keys = self.options.keys.as_ref();
        let object = archive_segment(&self.env, &reader, &path, self.options.compression_level, keys)?;
        let summary = *object.summary();
        if (summary.end_lsn, summary.next_id) != (next.base_lsn.0, next.base_id) {
            self.remove_object(object);
            let what = format_args!("the segment ends at id {}, the next begins at {}", summary.next_id, next.base_id);
            return Err(Error::corruption(&segment.path, 0, what));
        }

        let entry = SegmentEntry {
            number: segment.number,
            status: SegmentStatus::UploadIntent,
            base_lsn: Lsn(summary.base_lsn),
            end_lsn: Lsn(summary.end_lsn),
            base_id: summary.base_id,
            next_id: summary.next_id,
            base_ts: summary.base_ts,
            max_ts: summary.max_ts,
            records: summary.records,
            original_bytes: object.header().image_bytes,
            original_crc64: object.image_crc64(),
            archived_key: String::new(),
            archived_bytes: object.bytes(),
            archived_crc64: object.crc64(),
        };
        self.upload = Some(Upload { entry, object, stage: Stage::Built });
        Ok(Progress::Worked)
    }

    /// Generates a fresh object key.
    fn new_key(&self, number: u64) -> String {
        let prefix = log_prefix(&self.options.prefix, &self.manifest.with(|state| state.log_id));
        planted!("aof_archive_key_reused" => return format!("{prefix}{number:020}-{:016x}.seg", 0));
        let attempt = self.env.rand_u64();
        format!("{prefix}{number:020}-{attempt:016x}.seg")
    }

    /// Advances the upload by one step.
    fn advance(&mut self, mut upload: Upload) -> Result<Progress> {
        match upload.stage {
            Stage::Built => {
                if let Err(error) = self.check_identity() {
                    self.upload = Some(upload);
                    return Err(error);
                }

                let key = self.new_key(upload.entry.number);
                upload.entry.archived_key.clone_from(&key);
                let attempt =
                    Attempt { segment: upload.entry.number, since: self.env.wall().0, status: AttemptStatus::Live };
                let mut edits = vec![Edit::Entry(upload.entry.clone())];
                if !self.manifest.with(|state| state.attempts.contains_key(&key)) {
                    edits.push(Edit::Attempt { key: key.clone(), attempt });
                }

                let committed = self.manifest.commit(&edits);
                upload.stage = if committed.is_ok() { Stage::IntentCommitted(key) } else { Stage::Built };
                self.upload = Some(upload);
                committed?;
            }
            Stage::IntentCommitted(key) => {
                let put = self.remote.storage().put_new(&key, &upload.object);
                upload.stage = Stage::Put { key: key.clone(), checked: 0, crc: Crc64::new() };
                planted!("aof_archive_timeout_is_success" => if put.is_err() {
                    self.upload = Some(Upload { stage: Stage::Verified(key), ..upload });
                    return Ok(Progress::Worked);
                });
                if let Err(error) = put {
                    return self.abandon(upload, &key, error);
                }

                planted!("aof_archive_local_deleted_before_commit" => {
                    self.log.truncate_before(upload.entry.end_lsn)?;
                });
                planted!("aof_archive_without_verify" => upload.stage = Stage::Verified(key));
                self.upload = Some(upload);
            }
            Stage::Put { key, checked, crc } => {
                let bytes = upload.entry.archived_bytes;
                match verify(&**self.remote.storage(), &key, &upload.entry, checked, crc) {
                    Ok((checked, _)) if checked == bytes => upload.stage = Stage::Verified(key),
                    Ok((checked, crc)) => upload.stage = Stage::Put { key, checked, crc },
                    Err(error) => {
                        upload.stage = Stage::Built;
                        return self.abandon(upload, &key, error);
                    }
                }
                self.upload = Some(upload);
            }
            Stage::Verified(key) => {
                upload.stage = Stage::Verified(key.clone());
                return match self.check_identity() {
                    Ok(()) => self.archived(upload, key),
                    Err(error) => self.abandon(upload, &key, error),
                };
            }
        }
        Ok(Progress::Worked)
    }

    /// Records that the segment is archived.
    fn archived(&mut self, upload: Upload, key: String) -> Result<Progress> {
        planted!("aof_archive_collect_unlisted" => self.collect_unlisted()?);
        let mut edits = vec![with_status(&upload.entry, SegmentStatus::Archived)];
        let is_live = |attempt: &Attempt| attempt.status == AttemptStatus::Live;
        if self.manifest.with(|state| state.attempts.get(&key).is_some_and(is_live)) {
            edits.push(Edit::DropAttempt(key));
        }
        if let Err(error) = self.manifest.commit(&edits) {
            self.upload = Some(upload);
            return Err(error);
        }

        hooks::reached("aof.archived");
        self.stats.archived += 1;
        self.stats.archived_bytes += upload.entry.archived_bytes;
        self.uploads.succeeded();
        self.remove_object(upload.object);

        // Appends may be waiting for fewer unarchived segments.
        self.log.watch().notify();
        Ok(Progress::Worked)
    }

    /// Abandons the upload to `key` and returns `error`. The next attempt will use a new key.
    fn abandon(&mut self, mut upload: Upload, key: &str, error: Error) -> Result<Progress> {
        upload.stage = Stage::Built;
        self.upload = Some(upload);
        hooks::reached("aof.attempt_abandoned");
        self.stats.abandoned += 1;
        self.manifest.commit_with(|state| {
            let live = state.attempts.get(key).filter(|attempt| attempt.status == AttemptStatus::Live);
            live.map(|attempt| with_attempt_status(key, attempt, AttemptStatus::Abandoned)).into_iter().collect()
        })?;
        Err(error)
    }
}

/// Returns the edit that advances an attempt to `status`.
pub(super) fn with_attempt_status(key: &str, attempt: &Attempt, status: AttemptStatus) -> Edit {
    Edit::Attempt { key: key.to_string(), attempt: Attempt { status, ..*attempt } }
}

/// Returns the edit that advances an entry to `status`.
pub(super) fn with_status(entry: &SegmentEntry, status: SegmentStatus) -> Edit {
    Edit::Entry(SegmentEntry { status, ..entry.clone() })
}

/// Reads back the next part of `entry`'s object, starting at offset `checked`. Returns the new offset and the running
/// checksum.
///
/// # Errors
/// [`LogError::RemoteStorage`] if the object is missing or differs from the sent bytes.
pub(super) fn verify(
    storage: &dyn ArchiveStorage,
    key: &str,
    entry: &SegmentEntry,
    mut checked: u64,
    mut crc: Crc64,
) -> Result<(u64, Crc64)> {
    let bytes = entry.archived_bytes;
    let other = |what: String| -> Error {
        LogError::RemoteStorage { operation: "verify", key: key.to_string(), what, retryable: true }.into()
    };
    if checked == 0 {
        match storage.head(key)? {
            Some(found) if found == bytes => {}
            Some(found) => return Err(other(format!("the object has {found} bytes, but {bytes} were sent"))),
            None => return Err(other("the uploaded object does not exist".into())),
        }
    }

    let stop = checked + knobs::VERIFY_STEP_BYTES.cap(bytes.saturating_sub(checked));
    while checked < stop {
        let range = checked..checked + knobs::VERIFY_READ_BYTES.cap(stop - checked);
        let part = storage.read(key, range.clone())?;
        if part.len() as u64 != range.end - range.start {
            return Err(other(format!("received {} bytes for the range {range:?}", part.len())));
        }
        crc.update(&part);
        checked = range.end;
    }

    if checked == bytes && crc.value() != entry.archived_crc64 {
        return Err(other("the object's checksum does not match the uploaded data".into()));
    }
    Ok((checked, crc))
}
