//! Truncation, pins and retention. All of them raise one number, the *first id*: the oldest visible record.
//!
//! Called by users on any thread and by the background thread. The first id is committed to the manifest, then whole
//! segments before it are dropped. Earlier records in the first id's own segment stay on disk but are hidden. A *pin*
//! is a named record ID that keeps that record and all later ones from being dropped.
//!
//! **Invariants**
//! - The first id only grows, and is never above the lowest pin or the id after the last durable record.
//! - It is durable before a file is dropped, so hidden records stay hidden.
//! - When the wall clock steps, no record is dropped early, and none is kept for ever: see `ages`.
//!
//! **Tripped by** `aof_truncate_ignores_pins`, `aof_truncation_not_persisted` and `aof_ttl_uses_wall_only`.
//!
//! A local file can be unlinked while a cursor reads it, and the cursor continues (rule R11 in `log`). Objects in the
//! archive are deleted only when no cursor reads them.

use super::super::manifest::{Edit, SegmentEntry};
use super::ages::{Ages, Times};
use super::config::Retention;
use super::{Aof, Shared};
use crate::base::{Error, ErrorKind, Result};
use crate::log::LogError;
use crate::log::chain::SegmentQuery;
use aidb_env::hooks;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Maximum number of pins, and maximum pin name length in bytes.
const PINS_MAX: usize = 1024;
const PIN_NAME_BYTES_MAX: usize = 256;

impl Aof {
    /// Returns the ID of the oldest visible record, or the next ID if there is none.
    pub fn first_id(&self) -> u64 {
        // Cursors see a truncation as soon as it is committed to the manifest.
        let committed = self.shared.manifest.with(|state| state.first_id);
        self.shared.first_id.load(Ordering::Acquire).max(committed)
    }

    /// Removes the records before `id`, as far as pins allow, and returns the ID of the oldest remaining record.
    ///
    /// Space is freed in whole segments. An `id` below the oldest record changes nothing.
    ///
    /// # Errors
    /// [`LogError::NotYet`] if `id` is past the next ID, or a manifest or directory error.
    ///
    /// # Durability
    /// Once this has returned, the records stay removed after a power loss.
    pub fn truncate_before(&self, id: u64) -> Result<u64> {
        self.shared.take_background_error()?;
        let (end, next) = self.shared.log.position();
        if id > next {
            return Err(LogError::NotYet { id, next }.into());
        }
        if id > self.shared.durable_id() {
            // The first ID must not be above the durable end of the log.
            self.shared.log.sync_to(end)?;
        }
        self.shared.advance_first(id)
    }

    /// Sets the retention policy, which is applied in the background. The policy is not persisted.
    ///
    /// # Errors
    /// Same as [`Retention::validate`].
    pub fn retain(&self, retention: Retention) -> Result<()> {
        retention.validate()?;
        self.shared.retention_state.lock().retention = retention;
        self.shared.background.kick();
        Ok(())
    }

    /// Protects records from `id` onward against truncation and retention until [`unpin`](Self::unpin) is called.
    /// Reusing a name moves that pin, either forward or backward.
    ///
    /// # Errors
    /// [`LogError::Truncated`] or [`LogError::NotYet`] if `id` is not between the oldest record and the next one,
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for a name over 256 bytes or a 1,025th pin, or a manifest
    /// error.
    ///
    /// # Durability
    /// Once this has returned, the pin survives a power loss.
    pub fn pin(&self, name: &str, id: u64) -> Result<()> {
        let shared = &self.shared;
        let mut retention_state = shared.retention_state.lock();
        if name.is_empty() || name.len() > PIN_NAME_BYTES_MAX {
            let what = format_args!("pin name of {} bytes: must have 1 to {PIN_NAME_BYTES_MAX}", name.len());
            return Err(Error::invalid_argument(what));
        }
        if retention_state.pins.len() >= PINS_MAX && !retention_state.pins.contains_key(name) {
            return Err(Error::invalid_argument(format_args!(
                "the limit of {PINS_MAX} pins is reached; unpin one first"
            )));
        }

        let first = shared.first_id.load(Ordering::Acquire);
        let next = shared.log.next_id();
        if id < first {
            return Err(LogError::Truncated { id, first }.into());
        }
        if id > next {
            return Err(LogError::NotYet { id, next }.into());
        }

        shared.commit(Edit::Pin { name: name.into(), id })?;
        retention_state.pins.insert(name.into(), id);
        Ok(())
    }

    /// Removes a pin; returns true if there was one.
    ///
    /// # Errors
    /// Any manifest error, in which case the pin remains.
    pub fn unpin(&self, name: &str) -> Result<bool> {
        let mut retention_state = self.shared.retention_state.lock();
        if !retention_state.pins.contains_key(name) {
            return Ok(false);
        }
        self.shared.commit(Edit::Unpin { name: name.into() })?;
        retention_state.pins.remove(name);
        drop(retention_state);
        self.shared.background.kick();
        Ok(true)
    }

    /// Returns all pins by name.
    pub fn pins(&self) -> BTreeMap<String, u64> {
        self.shared.retention_state.lock().pins.clone()
    }
}

/// The state that determines which records are kept.
#[derive(Debug, Default)]
pub(super) struct RetentionState {
    pub(super) pins: BTreeMap<String, u64>,
    pub(super) retention: Retention,
    pub(super) ages: Ages,
}

impl Shared {
    /// Raises the first ID as close to `id` as pins allow and drops earlier segments. Returns the new first ID.
    fn advance_first(&self, id: u64) -> Result<u64> {
        let retention_state = self.retention_state.lock();
        self.advance_first_with(&retention_state, id)
    }

    fn advance_first_with(&self, retention_state: &RetentionState, id: u64) -> Result<u64> {
        let lowest_pin = retention_state.pins.values().copied().min().unwrap_or(u64::MAX);
        planted!("aof_truncate_ignores_pins" => let lowest_pin = u64::MAX);
        let to = id.min(lowest_pin);
        let first = self.first_id.load(Ordering::Acquire);
        if to <= first {
            return Ok(first);
        }

        assert!(to <= self.durable_id(), "only durable records may be truncated");
        self.persist_first_id(to)?;
        self.first_id.store(to, Ordering::Release);
        self.drop_local(to)?;

        // The background thread deletes objects in the archive.
        self.background.kick();
        Ok(to)
    }

    fn persist_first_id(&self, id: u64) -> Result<()> {
        planted!("aof_truncation_not_persisted" => return Ok(()));
        self.commit(Edit::FirstId(id))
    }

    /// Drops the local segments that end before record `first`.
    pub(super) fn drop_local(&self, first: u64) -> Result<()> {
        match self.log.locate(SegmentQuery::Id(first)).filter(|segment| segment.base_id <= first) {
            Some(needed) => {
                self.readers.release_before(needed.base_lsn);
                self.log.truncate_before(needed.base_lsn)
            }
            None => Ok(()),
        }
    }

    /// Applies the retention policy once.
    pub(super) fn retain_once(&self) -> Result<()> {
        let mut retention_state = self.retention_state.lock();
        let wall = self.env.wall().0;
        let log = self.log.time();
        retention_state.ages.observe(log, self.env.now());
        let Retention { age, bytes } = retention_state.retention;
        if age.is_none() && bytes.is_none() {
            return Ok(());
        }

        let mut segments = self.entries();
        let mut keep_from = 0;
        if let Some(age) = age {
            let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
            planted!("aof_ttl_uses_wall_only" => let log = wall);
            let now = Times { wall, log };
            let ages = &retention_state.ages;
            let has_records = segments.last().is_some_and(|active| active.records > 0);
            if has_records && ages.is_expired(self.log.last_ts(), age, now) {
                segments = self.seal_expired(segments)?;
            }
            keep_from = keep_from.max(ages.first_retained_id(&segments, age, now));
        }

        if let Some(bytes) = bytes {
            keep_from = keep_from.max(first_id_within_size(&segments, self.log.durable().0, bytes));
        }
        hooks::reached(if keep_from > self.first_id.load(Ordering::Acquire) { "aof.expired" } else { "aof.retained" });
        self.advance_first_with(&retention_state, keep_from).map(|_| ())
    }

    /// Seals the active segment after all its records have expired.
    fn seal_expired(&self, segments: Vec<SegmentEntry>) -> Result<Vec<SegmentEntry>> {
        match self.log.seal() {
            // Dropping older segments may free enough space.
            Err(error) if *error.kind() == ErrorKind::NoSpace && self.log.poisoned().is_none() => Ok(segments),
            sealed => sealed.map(|_| self.entries()),
        }
    }
}

/// Returns the base ID of the oldest segment needed to retain `bytes` of data before the durable position `end`.
fn first_id_within_size(segments: &[SegmentEntry], end: u64, bytes: u64) -> u64 {
    let kept = segments.iter().rev().find(|segment| end - segment.base_lsn.0.min(end) >= bytes).or(segments.first());
    kept.map_or(0, |segment| segment.base_id)
}
