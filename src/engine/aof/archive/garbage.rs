//! Archive garbage collection: deletes objects from abandoned uploads and from expired or truncated segments.
//!
//! The [`Archiver`] runs these steps on the store's background thread. An *attempt* is one try at uploading a segment,
//! the *first id* is the oldest visible record, and "commit" records a new status in the manifest.
//!
//! ```text
//! attempt abandoned -> delete -> commit collected -> at the next open: delete again -> commit dropped
//! segment below the first id -> commit remote deleted -> no reader any more -> delete -> commit forgotten
//! ```
//!
//! **Invariants**
//! - Only objects listed in the manifest are deleted, never others found by listing the archive. Such an object may
//!   belong to an attempt that is about to succeed, or to another copy of the log.
//! - The key of an attempt stays listed as long as a late put may still create its object: until the object was deleted
//!   in two separate runs of the store.
//! - An object is deleted when it has no reader, oldest first. It cannot be opened once its deletion is due.
//!
//! **Tripped by** `aof_archive_collect_unlisted`, `aof_archive_attempt_forgotten`,
//! `aof_archive_remote_deleted_under_reader` and `aof_archive_expired_goes_on`.

use super::upload::{Archiver, Progress, log_prefix, with_attempt_status, with_status};
use crate::aof::manifest::{Attempt, AttemptStatus, Edit, ManifestState, SegmentEntry, SegmentStatus};
use crate::base::Result;
use aidb_env::planted;

/// Returns the entries of segments whose records are all below the first ID, oldest first.
fn expired(state: &ManifestState) -> impl Iterator<Item = &SegmentEntry> {
    state.kept().take_while(|entry| entry.next_id <= state.first_id)
}

impl Archiver {
    /// Marks expired and truncated segments for deletion in the manifest.
    pub(super) fn expire(&mut self) -> Result<Progress> {
        // Collect the numbers inside the commit to avoid racing with a truncation.
        let mut numbers = Vec::new();
        self.manifest.commit_with(|state| {
            let mut edits = Vec::new();
            for entry in expired(state) {
                let mut entry = entry.clone();
                if entry.status == SegmentStatus::UploadIntent {
                    let key = std::mem::take(&mut entry.archived_key);
                    let live = state.attempts.get(&key).filter(|attempt| attempt.status == AttemptStatus::Live);
                    edits.extend(live.map(|attempt| with_attempt_status(&key, attempt, AttemptStatus::Abandoned)));
                }
                numbers.push(entry.number);
                edits.push(with_status(&entry, SegmentStatus::RemoteDeleted));
            }
            edits
        })?;

        let progress = if numbers.is_empty() { Progress::Idle } else { Progress::Worked };
        planted!("aof_archive_expired_goes_on" => return Ok(progress));
        for number in &numbers {
            self.forget_upload(*number);
        }
        Ok(progress)
    }

    /// Deletes the oldest expired segment's object, unless it is still being read.
    pub(super) fn remove_expired(&mut self) -> Result<Progress> {
        if let Some(waits) = self.removals.waits(&self.env) {
            return Ok(waits);
        }
        let is_due = |entry: &&SegmentEntry| entry.status == SegmentStatus::RemoteDeleted;
        let oldest = self.manifest.with(|state| state.entries.values().next().filter(is_due).cloned());
        let Some(entry) = oldest else { return Ok(Progress::Idle) };
        let is_unused = self.remote.close(entry.number);
        planted!("aof_archive_remote_deleted_under_reader" => let is_unused = true);
        if !is_unused {
            return Ok(Progress::Idle);
        }

        if !entry.archived_key.is_empty() {
            let deleted = self.check_identity().and_then(|()| self.remote.storage().delete(&entry.archived_key));
            if let Err(error) = deleted {
                return self.removals.failed(&self.env, error, self.options.attempts_max);
            }
            self.stats.remote_deleted += 1;
        }

        self.removals.succeeded();
        self.manifest.commit(&[Edit::Forget(entry.number)])?;
        Ok(Progress::Worked)
    }

    /// Deletes the object left by one abandoned upload.
    pub(super) fn collect(&mut self) -> Result<Progress> {
        if let Some(waits) = self.removals.waits(&self.env) {
            return Ok(waits);
        }
        let Some((key, attempt, is_archived)) = self.manifest.with(|state| self.next_collectable(state)) else {
            return Ok(Progress::Idle);
        };
        planted!("aof_archive_key_reused" => let is_archived = false);
        assert!(!is_archived, "an abandoned upload must not be a segment's archived object");
        planted!("aof_archive_attempt_forgotten" => {
            self.removals.succeeded();
            self.stats.collected += 1;
            self.manifest.commit(&[Edit::DropAttempt(key.clone())])?;
            self.delete_again.remove(&key);
            return Ok(Progress::Worked);
        });

        if let Err(error) = self.check_identity().and_then(|()| self.remote.storage().delete(&key)) {
            return self.removals.failed(&self.env, error, self.options.attempts_max);
        }
        self.removals.succeeded();
        self.stats.collected += 1;
        let edit = match attempt.status {
            AttemptStatus::Collected => Edit::DropAttempt(key.clone()),
            _ => with_attempt_status(&key, &attempt, AttemptStatus::Collected),
        };
        self.manifest.commit(&[edit])?;
        self.delete_again.remove(&key);
        Ok(Progress::Worked)
    }

    /// Returns an attempt whose object must be deleted, and whether the manifest has this object as its segment's
    /// archived copy.
    fn next_collectable(&self, state: &ManifestState) -> Option<(String, Attempt, bool)> {
        let is_due = |key: &String, status| match status {
            AttemptStatus::Live => false,
            AttemptStatus::Abandoned => true,
            AttemptStatus::Collected => self.delete_again.contains(key),
        };
        let (key, attempt) = state.attempts.iter().find(|(key, attempt)| is_due(key, attempt.status))?;
        let entry = state.entries.get(&attempt.segment);
        let archived = |entry: &SegmentEntry| entry.status != SegmentStatus::UploadIntent && entry.archived_key == *key;
        Some((key.clone(), *attempt, entry.is_some_and(archived)))
    }

    /// The planted bug: deletes every object that is not yet committed as archived.
    pub(super) fn collect_unlisted(&self) -> Result<()> {
        let state = self.manifest.state();
        let kept = |key: &str| {
            state.kept().any(|entry| entry.status != SegmentStatus::UploadIntent && entry.archived_key == key)
        };
        let storage = self.remote.storage();
        for object in storage.list(&log_prefix(&self.options.prefix, &state.log_id))? {
            if !kept(&object.key) {
                storage.delete(&object.key)?;
            }
        }
        Ok(())
    }
}
