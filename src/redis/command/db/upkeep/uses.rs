//! [`UseTracker`]: tracks key accesses for eviction and `OBJECT`.
//!
//! In memory, each record has a *touch*, which holds its last access time or, under an LFU policy, its access
//! frequency. On disk, a [table](super::last_use) approximates them instead, and tracks frequency only under `maxdisk`.

use super::last_use::LastUses;
use crate::command::Failure;
use crate::command::db::batch::overlay::BatchOverlay;
use crate::command::db::{Ctx, records};
use crate::command::model::eviction::{By, Frequency, MaxMemory, Uses};
use crate::command::store::Store;
use crate::persistence::value::KeyUse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The top bit of the packed LFU settings. It is followed by a 31-bit log factor and a 32-bit decay time.
const LFU_FLAG: u64 = 1 << 63;
const LOG_FACTOR_SHIFT: u32 = 32;
const LOG_FACTOR_MAX: u32 = i32::MAX as u32;

/// Tracks when or how often keys are accessed.
pub(in crate::command::db) struct UseTracker {
    store: Arc<dyn Store>,
    /// Access times for on-disk keys; `None` for the in-memory store.
    on_disk: Option<LastUses>,
    /// The packed settings of an LFU policy, which every read needs; 0 for other policies.
    frequency: AtomicU64,
    /// The initial access time for new keys.
    latest_seconds: AtomicU64,
}

impl UseTracker {
    pub(super) fn new(store: Arc<dyn Store>) -> UseTracker {
        let on_disk = if store.in_memory().is_none() { Some(LastUses::default()) } else { None };
        UseTracker { store, on_disk, frequency: AtomicU64::new(0), latest_seconds: AtomicU64::new(0) }
    }

    /// Selects access time or frequency tracking, depending on the policy.
    pub(super) fn configure(&self, settings: &MaxMemory) {
        let is_lfu = settings.policy.by == By::Frequency;
        if let Some(last_uses) = &self.on_disk {
            last_uses.set_lfu(is_lfu.then_some(settings.frequency));
            return;
        }

        let packed = if is_lfu { pack(settings.frequency) } else { 0 };
        self.frequency.store(packed, Ordering::Relaxed);
    }

    /// Returns the access time table, if the store keeps no touches.
    pub(in crate::command::db) fn on_disk(&self) -> Option<&LastUses> {
        self.on_disk.as_ref()
    }

    /// Returns the touch codec for an access at `now_ms`, if the store keeps touches. A time of 0 indicates log replay,
    /// which does not count as an access.
    #[inline]
    pub(in crate::command::db) fn at(&self, now_ms: u64) -> Option<Uses> {
        if self.on_disk.is_some() || now_ms == 0 {
            return None;
        }
        let frequency = unpack(self.frequency.load(Ordering::Relaxed));
        Some(Uses::new(now_ms, frequency))
    }

    /// Like [`at`](Self::at), but falls back to the time of the last write or maintenance round, for snapshots and
    /// loads that have no timestamp.
    pub(super) fn at_or_latest(&self, now_ms: u64) -> Option<Uses> {
        let latest_ms = self.latest_seconds.load(Ordering::Relaxed) * 1000;
        self.at(now_ms.max(latest_ms))
    }

    /// Sets the initial access time of subsequently created keys.
    #[inline]
    pub(in crate::command::db) fn begin(&self, now_ms: u64) {
        let Some(uses) = self.at(now_ms) else { return };
        let Some(memory) = self.store.in_memory() else { return };
        memory.begin_touch(uses.first());

        let now_seconds = now_ms / 1000;
        if self.latest_seconds.load(Ordering::Relaxed) != now_seconds {
            self.latest_seconds.store(now_seconds, Ordering::Relaxed);
        }
    }

    /// Applies the access metadata that a batch's commands set to the records it wrote.
    pub(in crate::command::db) fn apply_touches(&self, work: &mut BatchOverlay) {
        for (raw, touch) in work.records.touches.drain(..) {
            // A lost touch does no harm, and in memory this cannot fail.
            let _ = self.store.get_touched(&raw, &|_| touch);
        }
    }
}

pub(super) fn pack(frequency: Frequency) -> u64 {
    let log_factor = u64::from(frequency.log_factor.min(LOG_FACTOR_MAX));
    LFU_FLAG | log_factor << LOG_FACTOR_SHIFT | u64::from(frequency.decay_minutes)
}

#[inline]
pub(super) fn unpack(packed: u64) -> Option<Frequency> {
    if packed == 0 {
        return None;
    }
    let log_factor = ((packed ^ LFU_FLAG) >> LOG_FACTOR_SHIFT) as u32;
    Some(Frequency { log_factor, decay_minutes: packed as u32 })
}

impl<'c> Ctx<'c> {
    /// Stops the running command's reads from updating key access times.
    pub fn no_touch(&mut self) {
        self.no_touch = true;
    }

    /// Makes the running command's reads count as accesses, even for a client in no-touch mode.
    pub fn uses_keys(&mut self) {
        self.no_touch = false;
    }

    /// Returns whether an LFU policy is selected although the store does not track access frequency.
    pub fn lacks_frequency(&self) -> bool {
        self.shared.last_uses().is_some_and(|uses| uses.lfu().is_some() && uses.sketch_bytes() == 0)
    }

    #[inline]
    pub(in crate::command) fn usage(&mut self) -> KeyUsage<'_, 'c> {
        KeyUsage { ctx: self }
    }
}

/// Reads and sets the idle time or access frequency of keys.
pub(in crate::command) struct KeyUsage<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl KeyUsage<'_, '_> {
    /// Returns the store key of a key's record.
    fn record_key(&mut self, key: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = self.ctx.key(key)?;
        let mut raw = Vec::new();
        records::put_record_key(&mut raw, self.ctx.epoch, key.position, key.bytes);
        Ok(raw)
    }

    /// Returns a key's touch, or `None` if the key is not stored or the store keeps no touches.
    pub(super) fn touch(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let raw = self.record_key(key)?;
        Ok(self.ctx.store.in_memory().and_then(|memory| memory.touch_of(&raw)))
    }

    /// Sets the idle time or the frequency of a key that the running command writes. It has no effect if the policy
    /// tracks the other one.
    ///
    /// # Errors
    /// The key is locked.
    pub(in crate::command) fn set(
        &mut self,
        key: &[u8],
        idle_seconds: Option<u32>,
        frequency: Option<u8>,
    ) -> Result<(), Failure> {
        let Some(uses) = self.ctx.uses else { return Ok(()) };
        let touch = match (idle_seconds, frequency) {
            (Some(idle), _) => uses.idle(idle),
            (None, Some(frequency)) => uses.used(frequency),
            (None, None) => None,
        };

        if let Some(touch) = touch {
            let raw = self.record_key(key)?;
            self.ctx.work.records.touches.push((raw, touch));
        }
        Ok(())
    }

    /// Returns a key's idle time or frequency for an RDB file, under an LRU or LFU policy.
    pub(in crate::command) fn saved(&mut self, key: &[u8]) -> Result<KeyUse, Failure> {
        if self.ctx.uses.is_none() {
            return Ok(KeyUse::default());
        }
        let idle_seconds = self.idle_seconds(key)?;
        let frequency = self.frequency(key)?.map(|count| count as u8);
        Ok(KeyUse { idle_seconds, frequency })
    }

    /// Returns a key's idle time, or `None` if the policy tracks frequency instead.
    ///
    /// # Errors
    /// The key is locked.
    pub(in crate::command) fn idle_seconds(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let touch = self.touch(key)?;
        if let Some(uses) = self.ctx.uses {
            return Ok(uses.idle_seconds(touch.unwrap_or(uses.first())));
        }

        // The call to `touch` above memoized the key's hash.
        let Some(last_uses) = self.ctx.shared.last_uses() else { return Ok(Some(0)) };
        Ok(Some(last_uses.idle_seconds(self.ctx.work.memo.hash, self.ctx.now_ms)))
    }

    /// Returns a key's access frequency, if the policy tracks it.
    ///
    /// # Errors
    /// The key is locked.
    pub(in crate::command) fn frequency(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let touch = self.touch(key)?;
        let Some(uses) = self.ctx.uses else {
            return Ok(self
                .ctx
                .shared
                .last_uses()
                .and_then(|uses| uses.frequency(self.ctx.work.memo.hash, self.ctx.now_ms)));
        };
        Ok(uses.frequency(touch.unwrap_or(uses.first())))
    }
}
