//! [`DiskEviction`] evicts a given number of bytes from on-disk databases. The server runs it on a background thread to
//! enforce `maxdisk`.
//!
//! Sampling random keys for every victim, as the [in-memory evictor](super::maxmemory) does, would cost several disk
//! seeks each. Instead, each eviction run (a *round*) samples a few hundred keys once and ranks them by how cold they
//! are, which yields a cutoff rank. An [`EvictionHand`] then sweeps the keys sequentially, as in the CLOCK algorithm,
//! and evicts those that reach this cutoff. Because the cutoff is global, the sweep passes over a hot database or hash
//! tag. The `volatile-*` policies sweep the expiry index, and `volatile-ttl` simply takes its first entries.
//!
//! Sweeping in key order also concentrates the garbage in a few tables, which makes it cheap to reclaim.
//!
//! **Invariant:** a round evicts only keys eligible under the policy, and stops once it has met its byte target.
//! **Checked by** `each_policy_evicts_its_coldest_keys_from_disk`.
//!
//! **Invariant:** a round steps over corrupt data, and fails only if the readable keys were not enough. **Checked by**
//! `eviction_steps_over_a_corrupt_block`.

use super::leftovers::copy_markers;
use super::maxmemory::{Candidate, GROUP_MAX, evict_if, is_by_use, plan_of, sample_database};
use super::readable::visit_readable;
use crate::command::db::format::{parse_copy_key, put_name_key};
use crate::command::db::{Context, Databases, Db, Plan, damaged, records};
use crate::command::model::eviction::{By, MaxMemory, Policy};
use crate::command::model::format::{Header, Zone};
use aidb_engine::base::hash::scatter;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::DB;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The cutoff is estimated from this many seeks, each of which reads a few adjacent keys.
const PROBES: u64 = 32;
const KEYS_PER_PROBE: usize = 8;
/// Maximum number of keys that one step examines.
const SWEPT_KEYS_MAX: usize = 1024;
/// A sweep evicts this many out of every `maxmemory-samples` keys. Compaction has to rewrite the others, so this
/// trades accuracy for write amplification.
const VICTIMS_PER_SAMPLE: f64 = 1.5;
/// Measuring a key costs a read, so one record stands for this many while the round has over `SAMPLED_BYTES_MIN` left.
const RECORDS_PER_MEASUREMENT: u64 = 8;
const SAMPLED_BYTES_MIN: u64 = 128 << 10;
/// Larger records are always measured, because a few of them can be all that a round has to free.
const SAMPLED_RECORD_BYTES_MAX: usize = 4 << 10;

/// Where the sweep continues. It outlives a round, so that all keys are examined equally often.
#[derive(Debug, Default)]
pub struct EvictionHand {
    db: usize,
    /// The next store key, without its per-database prefix (zone and epoch).
    suffix: Vec<u8>,
}

/// One round of eviction.
pub struct DiskEviction<'r> {
    databases: &'r Databases,
    engine: &'r DB,
    policy: Policy,
    /// The time at which keys are ranked, and the seed that breaks ties.
    begun: Context,
    /// Each database's epoch and number of evictable keys when the round began.
    dbs: Vec<(u32, u64)>,
    /// The lowest [score](Self::score) that is evicted.
    cutoff: u64,
    left_bytes: u64,
    /// How many times the hand has reached the end of a database.
    swept_dbs: usize,
    /// The number of records that were evicted while sampling, and the size of the last one that was measured.
    records: u64,
    record_bytes: u64,
    /// The first corruption that the round has stepped over, and the keys that it has failed to evict because of any.
    corruption: Option<Error>,
    unreadable: Vec<Candidate>,
}

impl<'r> DiskEviction<'r> {
    /// Estimates the flushed size of sort runs and uncommitted results, which the engine counts as live data.
    ///
    /// # Errors
    /// Any storage error.
    pub fn temporary_bytes(databases: &Databases, engine: &DB) -> Result<u64> {
        let markers = copy_markers(&*databases.store)?;
        let ids = markers.iter().filter_map(|(marker, _)| parse_copy_key(marker));
        Ok(ids.map(|(epoch, id)| engine.bytes_freed_by(&[], Some(records::element_range(epoch, id)))).sum())
    }

    /// Starts a round that shrinks the flushed live data in `engine` to `settings.bytes`. Returns `None` if the policy
    /// covers no key.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn begin(
        databases: &'r Databases,
        engine: &'r DB,
        settings: MaxMemory,
        context: Context,
    ) -> Result<Option<Self>> {
        let policy = settings.policy;
        let evictable = |db: &Db| if policy.volatile { db.counts().1 } else { db.counts().0 };
        let dbs: Vec<_> = databases.sizes.lock().iter().map(|db| (db.epoch, evictable(db))).collect();
        if policy.by == By::Nothing || dbs.iter().all(|(_, keys)| *keys == 0) {
            return Ok(None);
        }

        let live_bytes = engine.disk_usage().live_bytes.saturating_sub(Self::temporary_bytes(databases, engine)?);
        let left_bytes = live_bytes.saturating_sub(settings.bytes);
        let mut round = DiskEviction {
            databases,
            engine,
            policy,
            begun: context,
            dbs,
            cutoff: 0,
            left_bytes,
            swept_dbs: 0,
            records: 0,
            record_bytes: 0,
            corruption: None,
            unreadable: Vec::new(),
        };

        if policy.by != By::Expiry {
            // A large excess raises the share, to avoid many sweeps.
            let share = (VICTIMS_PER_SAMPLE / settings.samples.max(1) as f64)
                .min(0.5)
                .max(left_bytes as f64 / live_bytes.max(1) as f64);
            round.cutoff = cutoff(&round.sample_scores()?, share);
        }
        Ok(Some(round))
    }

    /// Evicts a bounded number of keys in one batch, and calls `notify` under its locks. Returns false once the round is
    /// over: it has freed its bytes or examined every key, or a database was flushed or swapped.
    ///
    /// The caller must hold no locks.
    ///
    /// # Errors
    /// Fails on a storage error, or if the round falls short after it has stepped over corruption. Keys evicted by
    /// earlier steps stay evicted.
    pub fn step(&mut self, hand: &mut EvictionHand, context: Context, notify: &mut dyn FnMut(&Plan)) -> Result<bool> {
        let databases = self.databases;
        let mut chosen = match self.policy.by {
            By::Expiry => {
                databases.evictor.soonest(databases, GROUP_MAX as usize, &self.unreadable, &mut self.corruption)?
            }
            _ => self.sweep(hand)?,
        };

        // Wait for locked keys only if there is nothing else to evict.
        let is_free = |candidate: &Candidate| databases.locks.is_free(&candidate.key);
        if chosen.iter().any(is_free) {
            chosen.retain(is_free);
        }

        let unreadable = self.unreadable.len();
        let Some(evicted) = self.evict_readable(&chosen, context, notify)? else { return Ok(false) };
        if self.left_bytes == 0 {
            return Ok(false);
        }

        let has_more = match self.policy.by {
            By::Expiry => evicted > 0 || self.unreadable.len() > unreadable,
            _ => self.swept_dbs <= self.dbs.len(),
        };
        if has_more { Ok(true) } else { self.corruption.take().map_or(Ok(false), Err) }
    }

    /// Like [`evict`](Self::evict), but skips the keys that are corrupt.
    fn evict_readable(
        &mut self,
        chosen: &[Candidate],
        context: Context,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Option<u64>> {
        let left_bytes = self.left_bytes;
        let error = match self.evict(chosen, context, notify) {
            Err(error) if error.is_corruption() => error,
            result => return result,
        };

        // The failed batch has changed nothing.
        self.left_bytes = left_bytes;
        self.corruption.get_or_insert(error);
        if let [candidate] = chosen {
            self.unreadable.push(candidate.clone());
            return Ok(Some(0));
        }
        chosen.chunks(1).map(|candidate| self.evict_readable(candidate, context, notify)).sum()
    }

    /// Evicts the `chosen` keys in one batch, and returns how many it took, or `None` if the round is out of date.
    fn evict(&mut self, chosen: &[Candidate], context: Context, notify: &mut dyn FnMut(&Plan)) -> Result<Option<u64>> {
        let databases = self.databases;
        let mut plan = plan_of(chosen);
        let batch = databases.begin(&mut plan, context);
        let has_same_epochs = databases.sizes.lock().iter().map(|db| db.epoch).eq(self.dbs.iter().map(|db| db.0));
        if !has_same_epochs || databases.following.has_master() {
            return Ok(None);
        }

        let evicted =
            evict_if(batch, self.policy, chosen, notify, |ctx, Candidate { key, .. }, header, payload_bytes| {
                let is_victim = self.left_bytes > 0 && self.score(key) >= self.cutoff;
                if is_victim {
                    self.charge(ctx.epoch, key, header, payload_bytes);
                }
                Ok(is_victim)
            });
        evicted.map(Some)
    }

    /// Orders keys for eviction, highest first: by their rank, and randomly within a rank.
    fn score(&self, key: &[u8]) -> u64 {
        let hash = records::key_hash(key);
        let rank = match self.databases.evictor.uses().on_disk() {
            Some(uses) if is_by_use(self.policy) => uses.rank(hash, self.begun.now_ms),
            _ => 0,
        };
        u64::from(rank) << 32 | scatter(hash ^ self.begun.seed) >> 32
    }

    /// Returns the store range that lists the evictable keys in `epoch`.
    fn range(&self, epoch: u32) -> (Vec<u8>, Vec<u8>) {
        records::epoch_range(if self.policy.volatile { Zone::Expiry } else { Zone::Record }, epoch)
    }

    /// Returns the scores of some random keys, weighting each database by its size.
    fn sample_scores(&self) -> Result<BTreeSet<u64>> {
        let mut probes = SortedMap::<u32, Vec<u64>>::new();
        for seed in (0..PROBES).map(|probe| scatter(self.begun.seed.wrapping_add(probe))) {
            if let Some((_, epoch)) = sample_database(&self.dbs, seed) {
                probes.entry(epoch).or_default().push(seed);
            }
        }

        let store = &*self.databases.store;
        let mut scores = BTreeSet::new();
        for (epoch, seeds) in probes {
            let (low, high) = self.range(epoch);
            let edge = |backward, bound: &[u8]| match store.walk(&low, &high, backward) {
                Err(error) if error.is_corruption() => Ok(Some(bound.to_vec())),
                walk => walk.map(|walk| walk.key().map(<[u8]>::to_vec)),
            };
            let end = [&low[..], &[u8::MAX; 8]].concat();
            let (Some(first), Some(last)) = (edge(false, &low)?, edge(true, &end)?) else { continue };

            for seed in seeds {
                // Keys may be clustered, so skip those that were sampled already, and wrap around at the end.
                let wanted = scores.len() + KEYS_PER_PROBE;
                for from in [&records::key_between(&first, &last, seed), &first] {
                    if scores.len() == wanted {
                        break;
                    }
                    // Corruption only makes the sample smaller, and the sweep reports it.
                    match self.sample_from(from, &high, wanted, &mut scores) {
                        Err(error) if error.is_corruption() => {}
                        result => result?,
                    }
                }
            }
        }
        Ok(scores)
    }

    /// Adds the scores of the keys in `from..high` until there are `wanted` scores.
    fn sample_from(&self, from: &[u8], high: &[u8], wanted: usize, scores: &mut BTreeSet<u64>) -> Result<()> {
        let mut walk = self.databases.store.walk(from, high, false)?;
        while scores.len() < wanted
            && let Some(raw) = walk.key()
        {
            scores.insert(self.score(user_key(raw)?));
            walk.next()?;
        }
        Ok(())
    }

    /// Advances the hand and returns the keys that reach the cutoff, coldest first.
    fn sweep(&mut self, hand: &mut EvictionHand) -> Result<Vec<Candidate>> {
        while self.dbs[hand.db].1 == 0 {
            self.enter_next_db(hand);
        }

        let range = self.range(self.dbs[hand.db].0);
        let from = [&range.0[..], &hand.suffix].concat();
        let mut chosen = Vec::new();
        let mut swept_keys = 0;
        let mut next = None;
        let mut malformed = None;
        let mut corruption = None;
        visit_readable(&*self.databases.store, &from, &range.1, &mut corruption, &mut |raw| {
            if swept_keys == SWEPT_KEYS_MAX || chosen.len() == GROUP_MAX as usize {
                next = Some(raw[range.0.len()..].to_vec());
                return ControlFlow::Break(());
            }

            swept_keys += 1;
            match user_key(raw).map(|key| (key, self.score(key))) {
                Ok((key, score)) if score >= self.cutoff => {
                    chosen.push(Candidate { rank: (score >> 32) as u32, db: hand.db, key: key.to_vec(), touch: 0 });
                }
                Ok(_) => {}
                Err(error) => malformed = Some(error),
            }
            ControlFlow::Continue(())
        })?;
        self.corruption = self.corruption.take().or(corruption).or(malformed);

        match next {
            Some(suffix) => hand.suffix = suffix,
            None => self.enter_next_db(hand),
        }
        chosen.order_by_key(|candidate| Reverse(candidate.rank));
        Ok(chosen)
    }

    fn enter_next_db(&mut self, hand: &mut EvictionHand) {
        *hand = EvictionHand { db: (hand.db + 1) % self.dbs.len(), suffix: Vec::new() };
        self.swept_dbs += 1;
    }

    /// Counts an evicted key towards the round's target.
    fn charge(&mut self, epoch: u32, key: &[u8], header: &Header, payload_bytes: usize) {
        let is_large = header.split.is_some() || key.len() + payload_bytes > SAMPLED_RECORD_BYTES_MAX;
        let bytes = if is_large || self.left_bytes <= SAMPLED_BYTES_MIN {
            self.stored_bytes(epoch, key, header)
        } else {
            if self.records.is_multiple_of(RECORDS_PER_MEASUREMENT) {
                self.record_bytes = self.stored_bytes(epoch, key, header);
            }
            self.records += 1;
            self.record_bytes
        };
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
    }

    /// Estimates the compressed size of a key's record, index entries and elements.
    fn stored_bytes(&self, epoch: u32, key: &[u8], header: &Header) -> u64 {
        let position = records::position(key, records::key_hash(key));
        let mut record_key = Vec::new();
        records::put_record_key(&mut record_key, epoch, position, key);

        let mut keys = vec![record_key];
        if let Some(expiry) = header.expiry {
            let mut expiry_key = Vec::new();
            records::put_expiry_key(&mut expiry_key, epoch, expiry, position, key);
            keys.push(expiry_key);
        }
        if self.databases.names.is_maintained() {
            let mut name_key = Vec::new();
            put_name_key(&mut name_key, epoch, key);
            keys.push(name_key);
        }
        self.engine.bytes_freed_by(&keys, header.split.map(|(id, _)| records::element_range(epoch, id)))
    }
}

/// Returns the score that about `share` of the keys just ahead of the hand reach, given the `scores` of random keys.
///
/// Cold keys accumulate between sweeps, so they are twice as common there as on average. Keys that merely lose a tie
/// do not, because each round breaks ties differently.
fn cutoff(scores: &BTreeSet<u64>, share: f64) -> u64 {
    let wanted = (scores.len() as f64 * share) as usize;
    let Some(rank) = scores.iter().nth_back(wanted / 2).map(|score| score >> 32) else { return 0 };
    let colder = scores.iter().filter(|score| *score >> 32 > rank).count();
    let tied = scores.iter().rev().filter(|score| *score >> 32 == rank);
    tied.take(wanted - 2 * colder + 1).min().copied().unwrap_or(0)
}

/// Returns the user key within the store key of a record or an expiry index entry.
fn user_key(raw: &[u8]) -> Result<&[u8]> {
    let in_record = records::parse_record_key(raw).map(|(_, key)| key);
    in_record.or_else(|| Some(records::parse_expiry_key(raw)?.2)).ok_or_else(|| damaged("malformed store key"))
}
