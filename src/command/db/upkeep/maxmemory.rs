//! `maxmemory`: keeps the data within the memory limit. It evicts keys, or refuses commands that need memory.
//!
//! **Invariants**
//! - The counted memory is the size of the store's data ([`InMemory::held_bytes`](crate::command::store::InMemory)), plus the buffers and
//!   script states that the layer above reports.
//! - A command with [`DENYOOM`] starts only if the counted memory and its arguments are within the limit ([`Batch::admits`]), or if
//!   [`Databases::evict`] has reported that keys are being evicted. Otherwise it is refused.
//! - **The limit refuses only what cannot be freed.** A locked key can be evicted later, so it is no reason to refuse. No key is evicted for
//!   a request that exceeds the limit alone.
//! - An eviction is a deletion: watchers are notified, the command log has an entry, and elements and counters are updated.
//!
//! **Eviction** chooses keys without locks, and checks them again under their locks. For LRU and LFU policies, it samples a few random keys
//! and keeps the best in a pool, where they compete with later samples. This comes close to the exact order. For expiry times the order is
//! exact.
//!
//! Data on disk has no limit here. The server gives the engine a budget instead.

use super::last_use::LastUses;
use crate::base::Result;
use crate::base::hash::scatter;
use crate::command::Failure;
use crate::command::db::batch::Batch;
use crate::command::db::batch::ctx::Ctx;
use crate::command::db::batch::overlay::{BatchOverlay, Refusal};
use crate::command::db::{Class, Context, Databases, Plan, records};
use crate::command::model::eviction::{By, Frequency, MaxMemory, Policy, Uses};
use crate::command::model::format::Zone;
use crate::command::registry::{DENYOOM, Spec};
use crate::command::store::InMemory;
use crate::env::{Env, Mutex};
use crate::persistence::value::KeyUse;
use crate::planted;
use std::sync::atomic::{AtomicU64, Ordering};

/// The size of the pool of candidates for eviction.
const POOL_MAX: usize = 16;
/// The most keys evicted in one batch.
const GROUP_MAX: u64 = 64;
/// Eviction pauses after so many groups in which every key was used or locked.
const ROUNDS_MAX: u32 = 16;
/// It gives up after so many random keys that no longer exist.
const MISSES_MAX: u32 = 1000;
/// The most bytes that one call frees beyond the required ones. This bounds its time when the limit is far exceeded.
const SPARE_BYTES: u64 = 64 << 10;
/// Marks an LFU policy in the number that packs its settings.
const BY_FREQUENCY: u64 = 1 << 63;

/// The memory limit and its state; see the module.
pub(in crate::command::db) struct MemoryLimit<E: Env> {
    /// The limit in bytes, 0 for none.
    pub(in crate::command::db) limit: AtomicU64,
    /// Bytes of buffers and scripts.
    beside: AtomicU64,
    /// The settings of an LFU policy, which every read needs.
    frequency: AtomicU64,
    /// The time of the touch that new keys get.
    used_seconds: AtomicU64,
    settings: Mutex<E, MaxMemory>,
    pool: Mutex<E, Pool>,
}

impl<E: Env> Default for MemoryLimit<E> {
    fn default() -> Self {
        MemoryLimit {
            limit: AtomicU64::new(0),
            beside: AtomicU64::new(0),
            frequency: AtomicU64::new(0),
            used_seconds: AtomicU64::new(0),
            settings: Mutex::<E, _>::new(MaxMemory::default()),
            pool: Mutex::<E, _>::new(Pool::default()),
        }
    }
}

/// The result of an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// There is enough memory.
    Enough,
    /// Keys were evicted, but freeing enough memory would take one call too long.
    Some,
    /// There is no memory: the policy evicts no keys, or none is left.
    Nothing,
}

/// A candidate for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidate {
    /// Its rank among the candidates.
    rank: u32,
    db: usize,
    key: Vec<u8>,
    /// Its touch when it was sampled.
    touch: u32,
}

/// The best candidates so far. The last one is evicted next.
#[derive(Debug, Default)]
struct Pool(Vec<Candidate>);

impl Pool {
    fn offer(&mut self, candidate: Candidate) {
        if self.0.iter().any(|known| known.db == candidate.db && known.key == candidate.key) {
            return;
        }
        let at = self.0.partition_point(|known| known.rank < candidate.rank);
        self.0.insert(at, candidate);
        if self.0.len() > POOL_MAX {
            self.0.remove(0);
        }
    }
}

impl<E: Env> Databases<E> {
    /// Sets the memory limit and the eviction policy. Data on disk has no such limit.
    pub fn set_max_memory(&self, settings: MaxMemory) {
        if let Some(uses) = &self.last_uses {
            return uses.set_wants_frequency(settings.policy.by == By::Frequency);
        }
        let Frequency { log_factor, decay_minutes } = settings.frequency;
        let frequency = BY_FREQUENCY | u64::from(log_factor.min(i32::MAX as u32)) << 32 | u64::from(decay_minutes);
        let is_by_frequency = settings.policy.by == By::Frequency;
        self.memory_limit.frequency.store(if is_by_frequency { frequency } else { 0 }, Ordering::Relaxed);
        *self.memory_limit.settings.lock() = settings;
        *self.memory_limit.pool.lock() = Pool::default();
        self.memory_limit.limit.store(settings.bytes, Ordering::Relaxed);
    }

    /// Sets the memory in use besides the data.
    pub fn set_bytes_beside(&self, bytes: u64) {
        self.memory_limit.beside.store(bytes, Ordering::Relaxed);
    }

    /// Returns the memory in use besides the data.
    #[doc(hidden)]
    pub fn bytes_beside(&self) -> u64 {
        self.memory_limit.beside.load(Ordering::Relaxed)
    }

    /// Returns whether there is a limit.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.memory_limit.limit.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the policy evicts keys.
    #[doc(hidden)]
    pub fn evicts(&self) -> bool {
        self.memory_limit.settings.lock().policy.by != By::Nothing
    }

    /// Returns the counted memory in bytes: the data, and the rest in use.
    pub fn counted_bytes(&self) -> u64 {
        let held = self.store.in_memory().map_or(0, |memory| memory.held_bytes() as u64);
        held + self.bytes_beside()
    }

    /// Returns whether `coming` more bytes are within the limit.
    #[inline]
    pub fn fits_memory(&self, coming: u64) -> bool {
        let limit = self.memory_limit.limit.load(Ordering::Relaxed);
        limit == 0 || self.counted_bytes().saturating_add(coming) <= limit
    }

    /// Evicts keys until `coming` more bytes are within the limit. It stops after freeing slightly more than `bytes_max`. Calls `notify`
    /// for each batch, under its locks.
    ///
    /// The caller must hold no locks.
    ///
    /// # Errors
    /// The command log fails. Keys evicted before stay evicted.
    pub fn evict(
        &self,
        mut context: Context,
        coming: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Eviction> {
        loop {
            match self.try_evict(context, coming, bytes_max, notify)? {
                Some(Eviction::Some) if self.is_all_locked() => {}
                Some(eviction) => return Ok(eviction),
                None => {}
            }

            context = context.next();
            let (settings, mut plan) = (*self.memory_limit.settings.lock(), Plan::new());
            let chosen = self.choose(&settings, context, self.group(coming))?;
            for candidate in &chosen {
                plan.add_key(&candidate.key);
            }

            let batch = self.begin(&mut plan, context);
            if !self.fits_memory(coming) {
                // The keys were used during the wait, and would be each time.
                self.evict_chosen(batch, Policy { by: By::Chance, ..settings.policy }, &chosen, notify)?;
            }
        }
    }

    /// As [`evict`](Self::evict), but it never waits. Returns `None` if it finds only keys that other batches use.
    #[doc(hidden)]
    pub fn try_evict(
        &self,
        mut context: Context,
        coming: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Option<Eviction>> {
        // A replica evicts nothing: its master does, and the stream says so.
        if self.follows() || self.fits_memory(coming) {
            return Ok(Some(Eviction::Enough));
        }
        if coming > self.memory_limit.limit.load(Ordering::Relaxed) {
            return Ok(Some(Eviction::Nothing));
        }

        let enough = self.counted_bytes().saturating_sub(bytes_max.saturating_add(SPARE_BYTES));
        let mut in_vain = 0;
        while !self.fits_memory(coming) {
            context = context.next();
            let (settings, mut plan) = (*self.memory_limit.settings.lock(), Plan::new());
            let mut chosen = self.choose(&settings, context, self.group(coming))?;
            if chosen.is_empty() {
                return Ok(Some(Eviction::Nothing));
            }
            if self.counted_bytes() < enough || self.is_all_locked() {
                return Ok(Some(Eviction::Some));
            }

            chosen.retain(|candidate| self.is_free(&candidate.key));
            for candidate in &chosen {
                plan.add_key(&candidate.key);
            }

            let gone = match self.try_hold(&mut plan) {
                Some(held) => {
                    self.evict_chosen(self.begin_with(held, &mut plan, context), settings.policy, &chosen, notify)?
                }
                None => 0,
            };
            in_vain = if gone == 0 { in_vain + 1 } else { 0 };
            if in_vain == ROUNDS_MAX {
                return Ok(None);
            }
        }
        Ok(Some(Eviction::Enough))
    }

    /// Returns the number of keys to evict next: half of the estimate from the average size, since the evicted keys may be larger.
    fn group(&self, coming: u64) -> usize {
        let counted = self.counted_bytes();
        let excess = (counted + coming).saturating_sub(self.memory_limit.limit.load(Ordering::Relaxed));
        let keys: u64 = self.sizes.lock().iter().map(|db| db.counts().0).sum();
        let average = (counted / keys.max(1)).max(1);
        (excess / average / 2 + 1).min(GROUP_MAX) as usize
    }

    /// Chooses up to `count` keys; none if the policy evicts no keys.
    fn choose(&self, settings: &MaxMemory, context: Context, count: usize) -> Result<Vec<Candidate>> {
        let Some(memory) = self.store.in_memory() else { return Ok(Vec::new()) };
        let mut chosen = Vec::new();
        match settings.policy.by {
            By::Nothing => {}
            By::Expiry => chosen = self.soonest(count)?,
            By::Chance => self.draw(memory, settings.policy, context, &mut |candidate| {
                chosen.push(candidate);
                chosen.len() < count
            }),
            By::LastUse | By::Frequency => {
                let pool = &mut *self.memory_limit.pool.lock();
                let mut drawn = 0;
                self.draw(memory, settings.policy, context, &mut |candidate| {
                    pool.offer(candidate);
                    drawn += 1;
                    if drawn % settings.samples.max(1) == 0 {
                        chosen.extend(pool.0.pop());
                    }
                    chosen.len() < count
                });
            }
        }
        Ok(chosen)
    }

    /// Samples random keys while `show` returns true. They come from one random database, weighted by its number of keys.
    fn draw(&self, memory: &dyn InMemory, policy: Policy, context: Context, show: &mut dyn FnMut(Candidate) -> bool) {
        let zone = if policy.volatile { Zone::Expiry } else { Zone::Record };
        let sizes = |db: &crate::command::db::Db| if policy.volatile { db.counts().1 } else { db.counts().0 };
        let dbs: Vec<(u32, u64)> = self.sizes.lock().iter().map(|db| (db.epoch, sizes(db))).collect();
        let total: u64 = dbs.iter().map(|(_, keys)| keys).sum();
        if total == 0 {
            return;
        }

        let mut at = scatter(context.seed) % total;
        let found = dbs.iter().position(|(_, keys)| {
            let is_here = at < *keys;
            at = at.saturating_sub(*keys);
            is_here
        });
        let Some(db) = found else { return };
        let (low, high) = records::epoch_range(zone, dbs[db].0);
        let uses = self.uses(context.now_ms);
        let mut raw = Vec::new();
        let mut misses = 0;
        memory.pick(&low, &high, context.seed, &mut |found, touch| {
            let (key, touch) = match zone {
                Zone::Record => (records::parse_record_key(found).map(|(_, key)| key), Some(touch)),
                _ => match records::parse_expiry_key(found) {
                    Some((_, position, key)) => {
                        raw.clear();
                        records::put_record_key(&mut raw, dbs[db].0, position, key);
                        (Some(key), memory.touch_of(&raw))
                    }
                    None => (None, None),
                },
            };
            let rank = |touch| uses.map_or(0, |uses| uses.dispensable(touch));
            match key.zip(touch) {
                Some((key, touch)) => show(Candidate { rank: rank(touch), db, key: key.to_vec(), touch }),
                None => {
                    misses += 1;
                    misses < MISSES_MAX
                }
            }
        });
    }

    /// Lists up to `count` keys with the earliest expiry.
    fn soonest(&self, count: usize) -> Result<Vec<Candidate>> {
        let dbs: Vec<u32> = self.sizes.lock().iter().map(|db| db.epoch).collect();
        let mut soonest = Vec::new();
        for (db, epoch) in dbs.into_iter().enumerate() {
            let (low, high) = records::epoch_range(Zone::Expiry, epoch);
            let mut walk = self.store.walk(&low, &high, false)?;
            for _ in 0..count {
                let Some((time, _, key)) = walk.key().and_then(records::parse_expiry_key) else { break };
                soonest.push((time, Candidate { rank: 0, db, key: key.to_vec(), touch: 0 }));
                walk.next()?;
            }
        }
        soonest.sort_by_key(|(time, _)| *time);
        Ok(soonest.into_iter().take(count).map(|(_, candidate)| candidate).collect())
    }

    /// Evicts the chosen keys, except for those used or changed since. Returns their number.
    fn evict_chosen(
        &self,
        mut batch: Batch<'_, E>,
        policy: Policy,
        chosen: &[Candidate],
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<u64> {
        let mut gone = 0;
        for Candidate { db, key, touch, .. } in chosen {
            batch.begin_command();
            let mut ctx = batch.ctx(*db);
            ctx.no_touch();
            let header = ctx.header(key).map_err(Failure::into_error)?;
            let is_by_use = matches!(policy.by, By::LastUse | By::Frequency);
            let is_unused = !is_by_use || ctx.touch(key).map_err(Failure::into_error)? == Some(*touch);

            if header.is_some_and(|header| header.expiry.is_some() || !policy.volatile) && is_unused {
                ctx.remove(key).map_err(Failure::into_error)?;
                ctx.notify(key, Class::Evicted, "evicted");
                gone += 1;
                self.reached("cmd.evicted");
                planted!(self, "cmd_eviction_unlogged" => continue);
                ctx.also_propagate(&[b"DEL", key]);
            }
        }

        // A consumer blocked on the key gets an error when the key is gone.
        batch.serve(0);
        batch.commit_and_notify(notify).map_err(|failure| failure.error().clone())?;
        self.common.stats.evicted_keys.fetch_add(gone, Ordering::Relaxed);
        Ok(gone)
    }

    /// Returns how a use at `now_ms` updates touches, if the store has them. Time 0 means that a log is loading, which uses no keys.
    #[inline]
    pub(in crate::command::db) fn uses(&self, now_ms: u64) -> Option<Uses> {
        if self.is_on_disk || now_ms == 0 {
            return None;
        }
        let packed = self.memory_limit.frequency.load(Ordering::Relaxed);
        let frequency =
            || Frequency { log_factor: ((packed ^ BY_FREQUENCY) >> 32) as u32, decay_minutes: packed as u32 };
        Some(Uses::new(now_ms, (packed > 0).then(frequency)))
    }

    /// As [`uses`](Self::uses) for the touches in an RDB file, which has them only if the policy evicts by them. Snapshots and loads
    /// without a time go by that of the last write or maintenance.
    pub(in crate::command::db) fn saved_uses(&self, now_ms: u64) -> Option<Uses> {
        let uses = self.uses(now_ms.max(self.memory_limit.used_seconds.load(Ordering::Relaxed) * 1000))?;
        matches!(self.memory_limit.settings.lock().policy.by, By::LastUse | By::Frequency).then_some(uses)
    }

    /// Gives the written records of a batch the touches that its commands have set.
    pub(in crate::command::db) fn apply_touches(&self, work: &mut BatchOverlay) {
        for (raw, touch) in work.records.touches.drain(..) {
            // A lost touch does no harm, and in memory this cannot fail.
            let _ = self.store.get_touched(&raw, &|_| touch);
        }
    }

    /// Makes `now_ms` the last use of keys created from here on.
    #[inline]
    pub(in crate::command) fn begin_uses(&self, now_ms: u64) {
        if let Some(uses) = self.uses(now_ms)
            && let Some(memory) = self.store.in_memory()
        {
            memory.begin_touch(uses.first());
            if self.memory_limit.used_seconds.load(Ordering::Relaxed) != now_ms / 1000 {
                self.memory_limit.used_seconds.store(now_ms / 1000, Ordering::Relaxed);
            }
        }
    }
}

impl<E: Env> Batch<'_, E> {
    /// Runs the commands of this batch without the limits of memory and disk. The caller has checked them, and cannot stop halfway.
    pub fn admit_all(&mut self) {
        self.is_limited = false;
        if self.plan.work.refusal == Refusal::LacksSpace {
            self.plan.work.refusal = Refusal::LacksSpaceForScripts;
        }
    }

    /// Returns whether there is memory for a request; otherwise it will be refused. A commit may change the answer, since replaced values
    /// count until then.
    pub fn admits(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        !self.is_limited || !spec.has(DENYOOM) || self.databases.fits_memory(self.taken + bytes_of(args))
    }

    /// Counts the arguments of an admitted request.
    pub(in crate::command::db) fn take_room(&mut self, args: &[&[u8]]) {
        self.taken += bytes_of(args);
    }
}

/// Returns the bytes of a request's arguments.
pub fn bytes_of(args: &[&[u8]]) -> u64 {
    args.iter().map(|arg| arg.len() as u64).sum()
}

impl Ctx<'_> {
    /// Keeps the last use of keys unchanged while the running command reads them.
    pub fn no_touch(&mut self) {
        self.no_touch = true;
    }

    /// Counts reads of the running command as uses, although its client leaves no trace.
    pub fn uses_keys(&mut self) {
        self.no_touch = false;
    }

    /// Returns the store key of a key's record.
    fn record_key(&mut self, key: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = self.key(key)?;
        let mut raw = Vec::new();
        records::put_record_key(&mut raw, self.epoch, key.position, key.bytes);
        Ok(raw)
    }

    /// Returns the touch of a key; `None` if the key is not in the store, or the store keeps none.
    fn touch(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let raw = self.record_key(key)?;
        Ok(self.store.in_memory().and_then(|memory| memory.touch_of(&raw)))
    }

    /// Sets the idle time or the frequency of a key that the running command writes. It has no effect if the policy tracks the other one.
    ///
    /// # Errors
    /// The key is locked.
    pub fn set_use(&mut self, key: &[u8], idle_seconds: Option<u32>, frequency: Option<u8>) -> Result<(), Failure> {
        let Some(uses) = self.uses else { return Ok(()) };
        let touch = match (idle_seconds, frequency) {
            (Some(idle), _) => uses.idle(idle),
            (None, frequency) => frequency.and_then(|frequency| uses.used(frequency)),
        };
        if let Some(touch) = touch {
            let raw = self.record_key(key)?;
            self.work.records.touches.push((raw, touch));
        }
        Ok(())
    }

    /// Returns the use of a key for an RDB file, if the policy evicts by it.
    pub(in crate::command) fn saved_use(&mut self, key: &[u8]) -> Result<KeyUse, Failure> {
        match self.uses {
            Some(_) => Ok(KeyUse {
                idle_seconds: self.idle_seconds(key)?,
                frequency: self.use_frequency(key)?.map(|count| count as u8),
            }),
            None => Ok(KeyUse::default()),
        }
    }

    /// Returns whether an LFU policy is selected, but the store does not track the frequency of uses.
    pub fn lacks_frequency(&self) -> bool {
        self.shared.last_uses().is_some_and(LastUses::wants_frequency)
    }

    /// Returns the seconds since the last use of a key; `None` if the policy tracks its frequency.
    ///
    /// # Errors
    /// The key is locked.
    pub fn idle_seconds(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let touch = self.touch(key)?;
        let Some(uses) = self.uses else {
            let idle = |uses: &LastUses| uses.idle_seconds(self.work.memo.hash, self.now_ms);
            return Ok(Some(self.shared.last_uses().map_or(0, idle)));
        };
        Ok(uses.idle_seconds(touch.unwrap_or(uses.first())))
    }

    /// Returns the frequency of a key's uses, if the policy tracks it.
    ///
    /// # Errors
    /// The key is locked.
    pub fn use_frequency(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        let touch = self.touch(key)?;
        Ok(self.uses.and_then(|uses| uses.frequency(touch.unwrap_or(uses.first()))))
    }

    /// Returns whether the memory limit was exceeded when the running command began. Commands that it calls are then refused if they need
    /// memory and nothing has changed yet.
    pub fn is_out_of_memory(&self) -> bool {
        self.is_full
    }

    /// Exempts the commands that the running one calls from the memory limit.
    pub fn admit_all(&mut self) {
        self.is_full = false;
    }
}
