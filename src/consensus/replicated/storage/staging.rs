//! [`Staging`]: builds a batch from user writes plus the bookkeeping for their deadlines, versions and leases.
//!
//! A key's version records the log position of its put. That is only known when the batch is staged, so versions are
//! added last.
//!
//! **Invariant:** once a map records revisions, each put gives its key the revision that watches see. **Tripped by**
//! `replicated_revision_kept`.

use std::collections::{BTreeMap, BTreeSet};

use super::expiry::{deadline_of, put_deadline, stored_number};
use super::versions::{is_lease_live, stored_version};
use crate::cluster::format::{Write, writes};
use crate::replicated::Revision;
use crate::replicated::api::scan::Hidden;
use crate::replicated::format::{self, KeyVersion, NEVER, NO_LEASE, SCHEDULE_KEYS};
use crate::replicated::format::{
    attachment_key, deadline_key, malformed, numbered, provisional_key, schedule_key, version_key,
};
use crate::replicated::typed::reserved::around_maps;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;

/// Per-write overhead in a batch.
const WRITE_OVERHEAD_BYTES: usize = 16;

/// The map state that determines which bookkeeping writes are needed.
#[derive(Clone, Copy)]
pub(crate) struct StagingRules {
    /// Whether the store may contain deadlines. If not, writes skip the deadline lookup.
    pub(crate) has_deadlines: bool,
    /// Keys with deadlines up to this time have expired.
    pub(crate) expired_ms: u64,
    /// Whether new deadlines are [provisional](crate::replicated::leader::clock).
    pub(crate) is_provisional: bool,
    /// The revision at which revision tracking started.
    pub(crate) recording: Option<Revision>,
}

impl StagingRules {
    /// Rules for a map without TTLs or revision tracking.
    #[cfg(test)]
    pub(crate) const PLAIN: StagingRules =
        StagingRules { has_deadlines: false, expired_ms: 0, is_provisional: false, recording: None };
}

/// Identifies the put that created a key.
#[derive(Clone, Copy)]
enum Creation {
    Stored(Revision),
    /// A put in this batch, by 1-based position.
    Staged(u32),
}

/// A key's version, reflecting the writes staged so far.
#[derive(Default)]
struct StagedVersion {
    /// The key's lease before this batch, or [`NO_LEASE`].
    stored_lease: u64,
    /// None if the key does not exist.
    creation: Option<Creation>,
    /// The batch position and lease of the key's last put.
    put: u32,
    lease: u64,
}

/// The versions of the keys that a batch writes.
#[derive(Default)]
pub(crate) struct StagedVersions(BTreeMap<Vec<u8>, StagedVersion>);

impl StagedVersions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns an upper bound on the bytes that [`add_to`](Self::add_to) adds.
    pub(crate) fn bytes_max(&self) -> usize {
        let bytes_for_key = |(key, version): (&Vec<u8>, &StagedVersion)| {
            let attachments = usize::from(version.stored_lease != NO_LEASE) + usize::from(version.lease != NO_LEASE);
            KeyVersion::BYTES_MAX + (1 + attachments) * (WRITE_OVERHEAD_BYTES + key.len() + size_of::<u64>())
        };
        self.0.iter().map(bytes_for_key).sum()
    }

    /// Appends the version and lease attachment records to `batch`, which starts at revision `batch_start`.
    pub(crate) fn add_to(&self, batch: &mut WriteBatch, batch_start: Revision) {
        for (key, version) in &self.0 {
            if version.lease != version.stored_lease {
                if version.stored_lease != NO_LEASE {
                    batch.delete(attachment_key(version.stored_lease, key));
                }
                if version.lease != NO_LEASE {
                    batch.put(attachment_key(version.lease, key), []);
                }
            }

            // This write also stops watches from mistaking a following delete of the key for an expiry.
            let created = match version.creation {
                Some(Creation::Stored(revision)) => revision,
                Some(Creation::Staged(put)) => batch_start.later_by(put),
                None => {
                    batch.delete(version_key(key));
                    continue;
                }
            };
            debug_assert!(version.put > 0, "a staged key that exists has a put in the batch");
            let modified = batch_start.later_by(version.put);
            batch.put(version_key(key), KeyVersion { created, modified, lease: version.lease }.encode());
        }
    }

    /// Makes each key look unchanged since its creation, for a planted bug.
    pub(crate) fn forget_puts(&mut self) {
        self.0.retain(|_, version| !matches!(version.creation, Some(Creation::Stored(_))));
    }
}

/// Builds a batch of user writes and their bookkeeping. All keys are prefixed store keys.
pub(crate) struct Staging<'s> {
    store: &'s dyn Store,
    rules: StagingRules,
    pub(crate) batch: WriteBatch,
    pub(crate) versions: StagedVersions,
    /// The earliest deadline that the batch sets.
    pub(crate) deadline_ms_min: u64,
    /// The 1-based position of the last user write in the batch.
    pub(crate) last_write: u32,
    /// The ranges that this batch has deleted, and the keys that it has expired.
    cleared: Hidden,
    expired: BTreeSet<Vec<u8>>,
    /// The last lease that was verified to be live.
    checked_lease: u64,
    pub(crate) creates_first_map: bool,
    /// Enables a planted bug in which rewriting the same value fails to clear the deadline.
    pub(crate) overlooks_equal_puts: bool,
    /// Enables a planted bug in which an untyped range delete covers the typed maps.
    pub(crate) overlooks_maps: bool,
    /// Enables a planted bug in which the record of a typed map never grows.
    pub(crate) skips_merges: bool,
}

impl<'s> Staging<'s> {
    pub(crate) fn new(store: &'s dyn Store, rules: StagingRules) -> Staging<'s> {
        Staging {
            store,
            rules,
            batch: WriteBatch::new(),
            versions: StagedVersions::default(),
            deadline_ms_min: NEVER,
            last_write: 0,
            cleared: Hidden::default(),
            expired: BTreeSet::new(),
            checked_lease: NO_LEASE,
            creates_first_map: false,
            overlooks_equal_puts: false,
            overlooks_maps: false,
            skips_merges: false,
        }
    }

    /// Returns the underlying store, which does not reflect the staged writes.
    pub(crate) fn store(&self) -> &'s dyn Store {
        self.store
    }

    /// Stages every write in `entry`, attaching the puts to `lease`. If `now_ms` is set, each value in `entry` must be
    /// prefixed with its TTL.
    pub(crate) fn write_all(&mut self, entry: &[u8], now_ms: Option<u64>, lease: u64) -> Result<()> {
        for write in writes(entry) {
            let write = write.ok_or_else(|| malformed("a write"))?;
            match (write, now_ms) {
                (Write::Put(key, value), None) => self.put(key, value, NEVER, lease)?,
                (Write::Put(key, value), Some(now_ms)) => {
                    let (ttl_ms, value) = format::split_number(value).ok_or_else(|| malformed("a write"))?;
                    self.put(key, value, now_ms.saturating_add(ttl_ms), lease)?;
                }
                (Write::Delete(key), _) => self.delete(key)?,
                (Write::DeleteRange(from, to), _) => {
                    for (from, to) in around_maps((from, to.unwrap_or(format::USER_KEYS.1)), || self.has_maps())? {
                        self.delete_range(from, to);
                    }
                }
            }
        }
        Ok(())
    }

    /// Stages a put. Pass [`NEVER`] for no deadline and [`NO_LEASE`] for no lease.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], deadline_ms: u64, lease: u64) -> Result<()> {
        self.check_lease(lease, deadline_ms)?;
        let mut previous_deadline = self.previous_deadline(key)?;
        if self.overlooks_equal_puts && deadline_ms == NEVER && self.store.get(key)?.as_deref() == Some(value) {
            previous_deadline = None;
        }

        self.batch.put(key, value);
        let position = self.record_user_write();

        if deadline_ms == NEVER {
            self.clear_deadline(key, previous_deadline);
        } else {
            if let Some(previous_ms) = previous_deadline {
                self.batch.delete(schedule_key(previous_ms, key));
            }
            self.set_deadline(key, value, deadline_ms);
        }

        if let Some(version) = self.version(key, true)? {
            version.creation.get_or_insert(Creation::Staged(position));
            version.put = position;
            version.lease = lease;
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<()> {
        let previous_deadline = self.previous_deadline(key)?;
        self.batch.delete(key);
        self.record_user_write();

        self.clear_deadline(key, previous_deadline);
        self.clear_version(key)
    }

    /// Stages a range delete. Schedule entries remain until their deadlines unless the range is the whole map, and
    /// attachments remain until their leases end.
    pub(crate) fn delete_range(&mut self, low: &[u8], high: &[u8]) {
        if low >= high {
            return;
        }

        self.batch.delete_range(low..high);
        self.record_user_write();
        if self.rules.has_deadlines || self.rules.recording.is_some() {
            self.cleared.add(low, high);
        }

        // Even if the store has no deadlines, an earlier write in this batch may have set one.
        if self.rules.has_deadlines || self.deadline_ms_min != NEVER {
            let is_whole_map = (low, high) == format::USER_KEYS;
            let end = if is_whole_map { SCHEDULE_KEYS.1.to_vec() } else { deadline_key(high) };
            self.batch.delete_range(deadline_key(low)..end);
        }

        if self.rules.recording.is_some() {
            self.batch.delete_range(version_key(low)..version_key(high));
            for deleted in self.versions.0.extract_if(low.to_vec()..high.to_vec(), |_, _| true) {
                drop(deleted);
            }
        }
    }

    /// Removes a schedule entry, and also its key if the key still has this deadline.
    pub(crate) fn expire(&mut self, key: &[u8], deadline_ms: u64) -> Result<()> {
        self.batch.delete(schedule_key(deadline_ms, key));
        if stored_number(self.store, &deadline_key(key))? != Some(deadline_ms) {
            return Ok(());
        }

        // A deadline only applies to the value that it was set with.
        if deadline_of(self.store, key)?.is_some() {
            // Watches recognize an expiry by the order of these two deletes.
            self.batch.delete(key);
            if self.rules.recording.is_some() {
                self.batch.delete(version_key(key));
                self.versions.0.remove(key);
            }
            self.expired.insert(key.to_vec());
        }

        self.batch.delete(deadline_key(key));
        if self.rules.is_provisional {
            self.batch.delete(provisional_key(key));
        }
        Ok(())
    }

    /// Moves a key's deadline from `from_ms` to `to_ms`, unless the key has expired or been deleted. Watches are not
    /// notified.
    pub(crate) fn postpone(&mut self, key: &[u8], from_ms: u64, to_ms: u64) -> Result<()> {
        if from_ms > self.rules.expired_ms
            && let Some(value) = self.store.get(key)?
        {
            self.batch.delete(schedule_key(from_ms, key));
            self.set_deadline(key, &value, to_ms);
        }
        Ok(())
    }

    /// Marks the batch's last write as a user write, and returns its position.
    fn record_user_write(&mut self) -> u32 {
        self.last_write = self.batch.len() as u32;
        self.last_write
    }

    fn check_lease(&mut self, lease: u64, deadline_ms: u64) -> Result<()> {
        if lease == NO_LEASE {
            return Ok(());
        }
        if deadline_ms != NEVER {
            return Err(Error::invalid_argument("a key can have a lease or a time to live, but not both"));
        }

        if lease != self.checked_lease && !is_lease_live(self.store, lease)? {
            return Err(Error::not_found(format_args!("the lease {lease} has ended: grant a new one")));
        }
        self.checked_lease = lease;
        Ok(())
    }

    /// Returns whether this batch has expired or range-deleted the key's stored value.
    fn is_cleared(&self, key: &[u8]) -> bool {
        self.expired.contains(key) || self.cleared.around(key).is_some()
    }

    /// Returns the stored deadline of a key that is about to be written. An overdue key is expired first, because
    /// callers may already have seen it as absent.
    fn previous_deadline(&mut self, key: &[u8]) -> Result<Option<u64>> {
        if !self.rules.has_deadlines {
            return Ok(None);
        }
        match stored_number(self.store, &deadline_key(key))? {
            Some(deadline_ms) if deadline_ms <= self.rules.expired_ms && !self.is_cleared(key) => {
                self.expire(key, deadline_ms)?;
                Ok(None)
            }
            stored => Ok(stored),
        }
    }

    fn set_deadline(&mut self, key: &[u8], value: &[u8], deadline_ms: u64) {
        put_deadline(&mut self.batch, key, value, deadline_ms);
        self.deadline_ms_min = self.deadline_ms_min.min(deadline_ms);
        if self.rules.is_provisional {
            self.batch.put(provisional_key(key), numbered(deadline_ms, &[]));
        }
    }

    fn clear_deadline(&mut self, key: &[u8], previous_deadline: Option<u64>) {
        if let Some(previous_ms) = previous_deadline {
            self.batch.delete(schedule_key(previous_ms, key));
        }
        // An earlier write in this batch may also have set a deadline.
        if previous_deadline.is_some() || self.deadline_ms_min != NEVER {
            self.batch.delete(deadline_key(key));
        }
    }

    fn clear_version(&mut self, key: &[u8]) -> Result<()> {
        if let Some(version) = self.version(key, false)? {
            version.creation = None;
            version.lease = NO_LEASE;
        }
        Ok(())
    }

    /// Returns a key's staged version if revision tracking is on. Only puts need the creation revision.
    fn version(&mut self, key: &[u8], is_put: bool) -> Result<Option<&mut StagedVersion>> {
        let Some(recording) = self.rules.recording else { return Ok(None) };
        if !self.versions.0.contains_key(key) {
            let version = self.read_version(key, is_put, recording)?;
            self.versions.0.insert(key.to_vec(), version);
        }
        Ok(self.versions.0.get_mut(key))
    }

    /// Reads a key's version from before its first write in this batch.
    fn read_version(&self, key: &[u8], is_put: bool, recording: Revision) -> Result<StagedVersion> {
        let mut version = StagedVersion::default();
        if self.is_cleared(key) {
            return Ok(version);
        }

        if let Some(stored) = stored_version(self.store, key, recording)? {
            version.stored_lease = stored.lease;
            version.creation = Some(Creation::Stored(stored.created));
        } else if is_put && self.store.get(key)?.is_some() {
            // The key predates revision tracking.
            version.creation = Some(Creation::Stored(recording));
        }
        Ok(version)
    }
}
