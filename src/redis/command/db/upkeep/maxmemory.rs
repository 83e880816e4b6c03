//! [`Evictor`]: enforces `maxmemory` by evicting keys or rejecting commands that need memory.
//!
//! **Invariants**
//! - The counted memory is the size of the store's data ([`InMemory::held_bytes`](crate::command::store::InMemory)),
//!   plus the buffers and script states that the layer above reports.
//! - A command with [`DENYOOM`] starts only if the counted memory and its arguments are within the limit
//!   ([`Batch::admits`]), or if [`Evictor::evict`] has reported that keys are being evicted. Otherwise it is refused.
//! - **A command is rejected only if memory cannot be freed.** A locked key can be evicted later, so it does not
//!   justify a rejection. No key is evicted for a request that exceeds the limit by itself.
//! - An eviction is a deletion: watchers are notified, the command log has an entry, and elements and counters are
//!   updated.
//!
//! **Tripped by** `cmd_eviction_unlogged` and `server_room_taken_by_others`. **Checked by**
//! `the_limit_holds_or_the_command_is_refused` and
//! `eviction_tolerates_locked_keys_and_oversized_values`.
//!
//! **Eviction** picks keys without locking, then rechecks them under their locks. The LRU and LFU policies closely
//! approximate the exact order by sampling a few random keys and keeping the best candidates in a pool across samples.
//! Eviction by TTL is exact.
//!
//! This limit does not apply to on-disk data, which has a memory budget and [its own eviction](super::disk_eviction).

use super::readable::visit_readable;
use super::uses::UseTracker;
use crate::command::Failure;
use crate::command::db::batch::Batch;
use crate::command::db::batch::ctx::Ctx;
use crate::command::db::batch::overlay::Refusal;
use crate::command::db::{Class, Context, Databases, Db, Plan, records};
use crate::command::model::eviction::{By, MaxMemory, Policy, Uses};
use crate::command::model::format::{Header, Zone};
use crate::command::registry::{DENYOOM, Spec};
use crate::command::store::{InMemory, Store};
use aidb_engine::base::hash::scatter;
use aidb_engine::base::{Error, Result};
use aidb_env::Mutex;
use aidb_env::planted;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The capacity of the eviction candidate pool.
const POOL_MAX: usize = 16;
/// Maximum number of keys evicted per batch.
pub(super) const GROUP_MAX: u64 = 64;
/// Eviction pauses after this many groups in which every key was accessed or locked.
const FAILED_ROUNDS_MAX: u32 = 16;
/// Eviction gives up after sampling this many keys that no longer exist.
const MISSES_MAX: u32 = 1000;
/// Maximum bytes that one call frees beyond what is required, which bounds its latency when far over the limit.
const SPARE_BYTES: u64 = 64 << 10;

/// Enforces the memory limit by evicting keys.
pub(in crate::command::db) struct Evictor {
    store: Arc<dyn Store>,
    /// The limit in bytes, 0 for none.
    limit: AtomicU64,
    /// Memory used by buffers and scripts.
    overhead_bytes: AtomicU64,
    settings: Mutex<MaxMemory>,
    pool: Mutex<Pool>,
    uses: UseTracker,
}

/// The result of an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// There is enough memory.
    Enough,
    /// Keys were evicted, but the call stopped early to bound its latency.
    Some,
    /// Memory cannot be freed, because the policy forbids eviction or no evictable key remains.
    Nothing,
}

/// A candidate for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    /// The eviction priority. Higher ranks are evicted first.
    pub(super) rank: u32,
    pub(super) db: usize,
    pub(super) key: Vec<u8>,
    /// The key's access metadata when it was sampled.
    pub(super) touch: u32,
}

/// The best candidates so far. The last one is evicted next.
#[derive(Debug, Default)]
struct Pool(Vec<Candidate>);

impl Pool {
    fn offer(&mut self, candidate: Candidate) {
        if self.0.iter().any(|existing| existing.db == candidate.db && existing.key == candidate.key) {
            return;
        }

        debug_assert!(self.0.is_sorted_by_key(|existing| existing.rank));
        let at = self.0.partition_point(|existing| existing.rank < candidate.rank);
        self.0.insert(at, candidate);
        if self.0.len() > POOL_MAX {
            self.0.remove(0);
        }
    }
}

impl Evictor {
    /// Creates an evictor with no memory limit.
    pub(in crate::command::db) fn new(store: Arc<dyn Store>) -> Evictor {
        Evictor {
            uses: UseTracker::new(store.clone()),
            store,
            limit: AtomicU64::new(0),
            overhead_bytes: AtomicU64::new(0),
            settings: Mutex::new(MaxMemory::default()),
            pool: Mutex::new(Pool::default()),
        }
    }

    /// Sets the memory limit and the eviction policy. Data on disk has no such limit.
    pub(in crate::command::db) fn configure(&self, settings: MaxMemory) {
        self.uses.configure(&settings);
        if self.store.in_memory().is_none() {
            return;
        }

        *self.settings.lock() = settings;
        // Discard the candidates, which may have been ranked under a different policy.
        *self.pool.lock() = Pool::default();
        self.limit.store(settings.bytes, Ordering::Relaxed);
    }

    /// Returns the limit in bytes, if there is one.
    #[inline]
    pub(in crate::command::db) fn limit(&self) -> Option<u64> {
        let limit = self.limit.load(Ordering::Relaxed);
        (limit > 0).then_some(limit)
    }

    /// Returns whether the policy evicts keys.
    pub(in crate::command::db) fn evicts(&self) -> bool {
        self.settings.lock().policy.by != By::Nothing
    }

    #[inline]
    pub(in crate::command::db) fn uses(&self) -> &UseTracker {
        &self.uses
    }

    /// Returns the codec for access metadata in RDB files, which include it only under an LRU or LFU policy.
    pub(in crate::command::db) fn saved_uses(&self, now_ms: u64) -> Option<Uses> {
        let uses = self.uses.at_or_latest(now_ms)?;
        let policy = self.settings.lock().policy;
        is_by_use(policy).then_some(uses)
    }

    /// Sets the memory overhead, which is the memory used for anything but data.
    pub(in crate::command::db) fn set_bytes_beside(&self, bytes: u64) {
        self.overhead_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(in crate::command::db) fn bytes_beside(&self) -> u64 {
        self.overhead_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes that count toward the limit: data plus overhead.
    pub(in crate::command::db) fn counted_bytes(&self) -> u64 {
        let held = self.store.in_memory().map_or(0, |memory| memory.held_bytes() as u64);
        held + self.bytes_beside()
    }

    /// Returns whether `additional` bytes would fit within the limit.
    #[inline]
    pub(in crate::command::db) fn fits(&self, additional: u64) -> bool {
        let Some(limit) = self.limit() else { return true };
        self.counted_bytes().saturating_add(additional) <= limit
    }

    /// Evicts keys until `additional` bytes fit within the limit, or slightly more than `bytes_max` have been freed.
    /// Blocks if all candidates are locked.
    pub(in crate::command::db) fn evict(
        &self,
        databases: &Databases,
        mut context: Context,
        additional: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Eviction> {
        loop {
            if let Some(eviction) = self.try_evict(databases, context, additional, bytes_max, notify)? {
                let was_locked_out = eviction == Eviction::Some && databases.locks.is_all_locked();
                if !was_locked_out {
                    return Ok(eviction);
                }
            }

            context = context.next();
            let settings = *self.settings.lock();
            let chosen = self.choose(databases, &settings, context, additional)?;

            let mut plan = plan_of(&chosen);
            let batch = databases.begin(&mut plan, context);
            if !self.fits(additional) {
                // Contended keys are always accessed during the wait, so evict them regardless of recency.
                let policy = Policy { by: By::Chance, ..settings.policy };
                evict_chosen(batch, policy, &chosen, notify)?;
            }
        }
    }

    /// Like [`evict`](Self::evict), but never blocks. Returns `None` if all candidates are locked by other batches.
    pub(in crate::command::db) fn try_evict(
        &self,
        databases: &Databases,
        mut context: Context,
        additional: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Option<Eviction>> {
        // A replica never evicts. Its master does, and replicates the deletions.
        if databases.following.has_master() || self.fits(additional) {
            return Ok(Some(Eviction::Enough));
        }
        // Eviction cannot help a request that exceeds the limit by itself.
        if additional > self.limit.load(Ordering::Relaxed) {
            return Ok(Some(Eviction::Nothing));
        }

        let stop_below_bytes = self.counted_bytes().saturating_sub(bytes_max.saturating_add(SPARE_BYTES));
        let mut failed_rounds = 0;
        while !self.fits(additional) {
            context = context.next();
            let settings = *self.settings.lock();
            let mut chosen = self.choose(databases, &settings, context, additional)?;
            if chosen.is_empty() {
                return Ok(Some(Eviction::Nothing));
            }
            if self.counted_bytes() < stop_below_bytes || databases.locks.is_all_locked() {
                return Ok(Some(Eviction::Some));
            }

            chosen.retain(|candidate| databases.locks.is_free(&candidate.key));
            let mut plan = plan_of(&chosen);
            let mut evicted = 0;
            if let Some(held) = databases.locks.try_hold(&mut plan) {
                let batch = databases.begin_with(held, &mut plan, context);
                evicted = evict_chosen(batch, settings.policy, &chosen, notify)?;
            }

            failed_rounds = if evicted == 0 { failed_rounds + 1 } else { 0 };
            if failed_rounds == FAILED_ROUNDS_MAX {
                return Ok(None);
            }
        }
        Ok(Some(Eviction::Enough))
    }

    /// Returns the number of keys to evict next: half of the estimate from the average size, since the evicted keys may
    /// be larger.
    fn group_len(&self, databases: &Databases, additional: u64) -> usize {
        let counted = self.counted_bytes();
        let excess = (counted + additional).saturating_sub(self.limit.load(Ordering::Relaxed));
        let keys: u64 = databases.sizes.lock().iter().map(|db| db.counts().0).sum();
        let average = (counted / keys.max(1)).max(1);
        (excess / average / 2 + 1).min(GROUP_MAX) as usize
    }

    /// Chooses the next keys to evict to make room for `additional` bytes. Returns none if the policy forbids eviction.
    fn choose(
        &self,
        databases: &Databases,
        settings: &MaxMemory,
        context: Context,
        additional: u64,
    ) -> Result<Vec<Candidate>> {
        let count = self.group_len(databases, additional);
        let Some(memory) = self.store.in_memory() else { return Ok(Vec::new()) };

        let mut chosen = Vec::new();
        match settings.policy.by {
            By::Nothing => {}
            By::Expiry => chosen = self.soonest(databases, count, &[], &mut None)?,
            By::Chance => self.sample(databases, memory, settings.policy, context, &mut |candidate| {
                chosen.push(candidate);
                chosen.len() < count
            }),
            By::LastUse | By::Frequency => {
                let mut pool = self.pool.lock();
                let mut sample_count = 0;
                self.sample(databases, memory, settings.policy, context, &mut |candidate| {
                    pool.offer(candidate);
                    sample_count += 1;

                    let ends_sample = sample_count % settings.samples.max(1) == 0;
                    if ends_sample && let Some(best) = pool.0.pop() {
                        chosen.push(best);
                    }
                    chosen.len() < count
                });
            }
        }
        Ok(chosen)
    }

    /// Samples random keys while `visit` returns true. They come from one random database, weighted by its number of
    /// keys.
    fn sample(
        &self,
        databases: &Databases,
        memory: &dyn InMemory,
        policy: Policy,
        context: Context,
        visit: &mut dyn FnMut(Candidate) -> bool,
    ) {
        let evictable = |db: &Db| {
            let (keys, expiring) = db.counts();
            if policy.volatile { expiring } else { keys }
        };
        let dbs: Vec<(u32, u64)> = databases.sizes.lock().iter().map(|db| (db.epoch, evictable(db))).collect();
        let Some((db, epoch)) = sample_database(&dbs, context.seed) else { return };

        let zone = if policy.volatile { Zone::Expiry } else { Zone::Record };
        let (low, high) = records::epoch_range(zone, epoch);
        let uses = self.uses.at(context.now_ms);
        let mut raw = Vec::new();
        let mut misses = 0;

        memory.pick(&low, &high, context.seed, &mut |entry, touch| {
            let sampled = if policy.volatile {
                expiring_key(memory, epoch, entry, &mut raw)
            } else {
                records::parse_record_key(entry).map(|(_, key)| (key, touch))
            };
            let Some((key, touch)) = sampled else {
                misses += 1;
                return misses < MISSES_MAX;
            };

            let rank = uses.map_or(0, |uses| uses.eviction_rank(touch));
            visit(Candidate { rank, db, key: key.to_vec(), touch })
        });
    }

    /// Lists up to `count` readable keys with the earliest expiry, except for the `skipped` ones.
    pub(super) fn soonest(
        &self,
        databases: &Databases,
        count: usize,
        skipped: &[Candidate],
        corruption: &mut Option<Error>,
    ) -> Result<Vec<Candidate>> {
        let epochs: Vec<u32> = databases.sizes.lock().iter().map(|db| db.epoch).collect();

        let mut soonest = Vec::new();
        for (db, epoch) in epochs.into_iter().enumerate() {
            let (low, high) = records::epoch_range(Zone::Expiry, epoch);
            let len_max = soonest.len() + count;
            visit_readable(&*self.store, &low, &high, corruption, &mut |raw| {
                let Some((time, _, key)) = records::parse_expiry_key(raw) else { return ControlFlow::Break(()) };
                let candidate = Candidate { rank: 0, db, key: key.to_vec(), touch: 0 };
                if !skipped.contains(&candidate) {
                    soonest.push((time, candidate));
                }
                if soonest.len() < len_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }

        soonest.sort_by_key(|(time, _)| *time);
        Ok(soonest.into_iter().take(count).map(|(_, candidate)| candidate).collect())
    }
}

/// Returns whether a policy is LRU or LFU.
pub(super) fn is_by_use(policy: Policy) -> bool {
    matches!(policy.by, By::LastUse | By::Frequency)
}

/// Picks one of `dbs`, given as epochs (database generations) with key counts, at random. Returns its index and epoch,
/// or `None` if there are no keys.
pub(super) fn sample_database(dbs: &[(u32, u64)], seed: u64) -> Option<(usize, u32)> {
    let total: u64 = dbs.iter().map(|(_, keys)| keys).sum();
    if total == 0 {
        return None;
    }

    let mut at = scatter(seed) % total;
    for (db, &(epoch, keys)) in dbs.iter().enumerate() {
        if at < keys {
            return Some((db, epoch));
        }
        at -= keys;
    }
    None
}

/// Resolves an expiry index `entry` to its key and that key's access metadata. `raw` is a scratch buffer.
fn expiring_key<'e>(memory: &dyn InMemory, epoch: u32, entry: &'e [u8], raw: &mut Vec<u8>) -> Option<(&'e [u8], u32)> {
    let (_, position, key) = records::parse_expiry_key(entry)?;
    raw.clear();
    records::put_record_key(raw, epoch, position, key);
    Some((key, memory.touch_of(raw)?))
}

/// Returns a plan that locks the chosen keys.
pub(super) fn plan_of(chosen: &[Candidate]) -> Plan {
    let mut plan = Plan::new();
    for candidate in chosen {
        plan.add_key(&candidate.key);
    }
    plan
}

/// Evicts the chosen keys, skipping any accessed or changed since they were sampled. Returns the number evicted.
fn evict_chosen(batch: Batch<'_>, policy: Policy, chosen: &[Candidate], notify: &mut dyn FnMut(&Plan)) -> Result<u64> {
    evict_if(batch, policy, chosen, notify, |ctx, candidate, _, _| {
        Ok(!is_by_use(policy) || ctx.usage().touch(&candidate.key)? == Some(candidate.touch))
    })
}

/// Evicts the chosen keys that the policy still covers and that `confirm` accepts, given their header and payload size.
/// Returns their number.
pub(super) fn evict_if(
    mut batch: Batch<'_>,
    policy: Policy,
    chosen: &[Candidate],
    notify: &mut dyn FnMut(&Plan),
    mut confirm: impl FnMut(&mut Ctx<'_>, &Candidate, &Header, usize) -> Result<bool, Failure>,
) -> Result<u64> {
    let databases = batch.databases;
    let mut evicted = 0;
    for candidate @ Candidate { db, key, .. } in chosen {
        batch.begin_command();
        let mut ctx = batch.ctx(*db);
        ctx.no_touch();

        // The key was chosen without its lock, so check it again.
        let Some(object) = ctx.get(key).map_err(Failure::into_error)? else { continue };
        let header = *object.header();
        let payload_bytes = object.payload().len();
        let is_evictable = header.expiry.is_some() || !policy.volatile;
        if !is_evictable || !confirm(&mut ctx, candidate, &header, payload_bytes).map_err(Failure::into_error)? {
            continue;
        }

        ctx.remove(key).map_err(Failure::into_error)?;
        ctx.notify(key, Class::Evicted, "evicted");
        evicted += 1;
        databases.reached("cmd.evicted");
        planted!("cmd_eviction_unlogged" => continue);
        ctx.log().push(&[b"DEL", key]);
    }

    // Stream consumers blocked on an evicted key must be woken with an error.
    batch.serve(0);
    batch.commit_and_notify(notify).map_err(|failure| failure.error().clone())?;
    databases.stats().evicted_keys.fetch_add(evicted, Ordering::Relaxed);
    Ok(evicted)
}

impl Batch<'_> {
    /// Exempts this batch from the memory and disk limits, for callers that have already checked them and cannot stop
    /// halfway.
    pub fn admit_all(&mut self) {
        self.is_limited = false;
        if let Refusal::LacksSpace(shortage) = self.plan.work.refusal {
            self.plan.work.refusal = Refusal::LacksSpaceForScripts(shortage);
        }
    }

    /// Returns whether there is memory for a request; otherwise it will be refused. A commit may change the answer,
    /// since replaced values count until then.
    pub fn admits(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        !self.is_limited || !spec.has(DENYOOM) || self.databases.evictor.fits(self.taken + bytes_of(args))
    }

    /// Charges an admitted request's arguments against the memory limit.
    pub(in crate::command::db) fn charge_memory(&mut self, args: &[&[u8]]) {
        self.taken += bytes_of(args);
    }
}

/// Returns the total size of a request's arguments.
pub fn bytes_of(args: &[&[u8]]) -> u64 {
    args.iter().map(|arg| arg.len() as u64).sum()
}

impl Ctx<'_> {
    /// Returns whether the memory limit was exceeded when the running command began. Commands that it calls are then
    /// refused if they need memory and nothing has changed yet.
    pub fn is_out_of_memory(&self) -> bool {
        self.is_full
    }

    /// Exempts nested commands from the memory limit.
    pub fn admit_all(&mut self) {
        self.is_full = false;
    }
}
