//! [`DiskQuota`] enforces `maxdisk`: it decides when to evict keys, and when writers have to wait or are rejected.
//!
//! Deleting a key frees no space until a compaction has run, so two figures are controlled separately:
//!
//! - While the *live data* exceeds its [share](DiskLimit) of the limit, a background thread evicts keys. If no key is
//!   evictable, commands that may add data are rejected. The engine only accounts for what it has flushed, so the
//!   thread runs after each flush and estimates what has been deleted since. It flushes before it rejects anything.
//! - While the *files* exceed theirs, such commands wait for eviction, flushes and compaction to catch up. That work
//!   comes in steps that grow with the limit, so a small *allowance* lets a few writes through in the meantime.
//!
//! Writers do not wait for an excess that they did not cause: garbage pinned by a snapshot, or data from before the
//! limit was lowered. That excess is tolerated, and the tolerance shrinks by half of any space that is reclaimed later.
//! A full resync [paces them](super::resync_room) instead, so that its snapshot does not fill the volume.
//!
//! Eviction steps over corrupt data, but compaction cannot. If corruption leaves the files over their share, commands
//! that may add data are rejected instead of waiting for space that will not come.
//!
//! **Invariants**
//! - No key on disk is evicted unless `maxdisk` is set. **Tripped by** `server_evicts_without_maxdisk`.
//! - Under sustained writes, the files stay within 1.2 times the limit and no write is rejected while keys can be
//!   evicted. **Checked by** `a_zipf_load_stays_within_maxdisk_and_close_to_exact_lru`.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::backend::Backend;
use crate::clients::notify::Notifier;
use crate::clients::pause::Pause;
use crate::config::Config;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, sleep};
use aidb_engine::base::{ErrorKind, Result};
use aidb_engine::lsm::{DB, DiskLimit, Options};
use aidb_env::Env;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::Context;
use aidb_redis::command::db::{DiskEviction, EvictionHand};
use aidb_redis::command::eviction::{By, MaxMemory};

/// Each eviction round frees an extra `limit / HEADROOM_PART` bytes, so that estimation errors do not start another.
const HEADROOM_PART: u64 = 128;
const HEADROOM_BYTES_MAX: u64 = 256 << 20;
/// Deletes wait for the next regular flush unless they free more than `limit / UNFLUSHED_PART` bytes.
const UNFLUSHED_PART: u64 = 16;
/// How often a long round flushes its deletes while writers are waiting.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// The access sketch size is `limit / SKETCH_PART`, clamped to the bounds below and then capped at
/// `memory_budget / SKETCH_PART`.
const SKETCH_PART: u64 = 16;
const SKETCH_BYTES_MIN: u64 = 4 << 20;
const SKETCH_BYTES_MAX: u64 = 256 << 20;
/// A pipeline is admitted in batches of about `limit / BATCH_PART` bytes.
const BATCH_PART: u64 = 256;
/// How often a waiting writer checks for space.
const POLL: Duration = Duration::from_millis(5);
/// While writers are held back, they may add `limit / ALLOWANCE_PART` bytes.
const ALLOWANCE_PART: u64 = 256;
/// The wait for each such write, which grows as the allowance runs out.
const ALLOWANCE_DELAY: Duration = Duration::from_millis(25);
/// A writer proceeds once no space has been freed for this long, so that it cannot hang if compactions are failing.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after a round that failed or found nothing to evict.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Why commands that may add data are rejected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NothingToEvict,
    Corruption,
}

/// Keeps the disk engine's files within `maxdisk`.
pub(crate) struct DiskQuota {
    backend: Arc<Backend>,
    pause: Arc<Pause>,
    notifier: Notifier,
    /// The disk usage above which writers wait, or 0 without a limit.
    stall_bytes: AtomicU64,
    /// The lowest disk usage since writers have been held back, where their allowance starts.
    held_bytes: AtomicU64,
    is_enforcing: AtomicBool,
    /// The engine's flush count when the last round began.
    seen_flushes: AtomicU64,
    /// Never held during I/O.
    state: Mutex<QuotaState>,
    /// Used only by the enforcing thread.
    hand: Mutex<EvictionHand>,
    /// The number of times that a writer has waited.
    pub(crate) waits: AtomicU64,
}

#[derive(Default)]
struct QuotaState {
    /// The eviction settings, with `maxdisk` as their limit.
    settings: MaxMemory,
    /// The excess that writers do not wait for.
    tolerated_bytes: u64,
    /// The disk usage when `tolerated_bytes` was last updated.
    used_bytes: u64,
    retry_at: Option<Instant>,
    /// A flush count, and the garbage that the memtables were estimated to hold at that count.
    unflushed_garbage: (u64, u64),
}

impl DiskQuota {
    pub(crate) fn new(backend: Arc<Backend>, pause: Arc<Pause>, notifier: Notifier) -> Arc<DiskQuota> {
        Arc::new(DiskQuota {
            backend,
            pause,
            notifier,
            stall_bytes: AtomicU64::new(0),
            held_bytes: AtomicU64::new(u64::MAX),
            is_enforcing: AtomicBool::new(false),
            seen_flushes: AtomicU64::new(0),
            state: Mutex::default(),
            hand: Mutex::default(),
            waits: AtomicU64::new(0),
        })
    }

    /// Applies changed settings.
    pub(crate) fn adopt(&self, config: &Config) {
        let Some(engine) = self.backend.engine() else { return };
        self.backend.adopt_resync_limits(config);
        let limit = config.disk_limit();
        planted!("server_evicts_without_maxdisk" => let limit = limit.or(DiskLimit::new(1)));
        let settings = limit.map(|limit| MaxMemory { bytes: limit.bytes(), ..config.max_memory() }).unwrap_or_default();
        if settings == self.state.lock().settings {
            return;
        }

        let databases = self.backend.databases();
        if matches!(settings.policy.by, By::LastUse | By::Frequency) {
            let wanted = (settings.bytes / SKETCH_PART).clamp(SKETCH_BYTES_MIN, SKETCH_BYTES_MAX);
            let allowed = engine.memory_budget().unwrap_or(u64::MAX) / SKETCH_PART;
            databases.enable_access_sketch(wanted.min(allowed) as usize);
        }
        engine.set_disk_limit(limit);

        let used_bytes = engine.used_disk_bytes();
        let tolerated_bytes = limit.map_or(0, |limit| used_bytes.saturating_sub(limit.settled_bytes()));
        let mut state = self.state.lock();
        *state = QuotaState { settings, tolerated_bytes, used_bytes, ..QuotaState::default() };
        self.stall_bytes.store(limit.map_or(0, |limit| limit.stall_bytes() + tolerated_bytes), Ordering::Relaxed);
        databases.set_exceeds_maxdisk(false);
    }

    /// Returns whether commands that may add data have to [wait](Self::wait_for_space).
    #[inline]
    pub(crate) fn holds_writes_back(&self) -> bool {
        let stall_bytes = self.stall_bytes.load(Ordering::Relaxed);
        stall_bytes > 0 && (self.is_catching_up(stall_bytes) || self.is_ahead_of_resync())
    }

    /// Returns whether writers have to wait for eviction and compaction.
    fn lacks_room(&self) -> bool {
        let stall_bytes = self.stall_bytes.load(Ordering::Relaxed);
        stall_bytes > 0 && self.is_catching_up(stall_bytes)
    }

    fn is_ahead_of_resync(&self) -> bool {
        self.backend.resyncs.hold_writes_back(self.backend.databases().stream().written())
    }

    /// Starts a round if there was a flush since the last one. A small cache can fill its slack between two cron ticks.
    #[inline]
    pub(crate) fn enforce_after_flush(self: &Arc<Self>) {
        if self.stall_bytes.load(Ordering::Relaxed) > 0
            && self
                .backend
                .engine()
                .is_some_and(|engine| engine.flush_count() != self.seen_flushes.load(Ordering::Relaxed))
        {
            self.enforce();
        }
    }

    /// Returns how many request bytes a session may execute between two checks for space.
    #[inline]
    pub(crate) fn batch_bytes_max(&self) -> usize {
        match self.stall_bytes.load(Ordering::Relaxed) {
            0 => usize::MAX,
            bytes => usize::try_from(bytes.div_ceil(BATCH_PART)).unwrap_or(usize::MAX),
        }
    }

    fn used_bytes(&self) -> u64 {
        self.backend.engine().map_or(0, |engine| engine.used_disk_bytes())
    }

    fn is_catching_up(&self, stall_bytes: u64) -> bool {
        let databases = self.backend.databases();
        let is_over = self.used_bytes() > stall_bytes
            || self.backend.engine().is_some_and(|engine| engine.is_flush_overdue() || engine.has_compaction_backlog());
        // There is no point in delaying a command that will be rejected.
        is_over && !databases.exceeds_maxdisk() && !databases.follows()
    }

    /// Waits until full resyncs, eviction and compaction have made room. The session holds no locks.
    pub(crate) async fn wait_for_space(self: &Arc<Self>) {
        self.waits.fetch_add(1, Ordering::Relaxed);
        let resync_deadline = Instant::now() + WAIT_MAX;
        while self.is_ahead_of_resync() && Instant::now() < resync_deadline {
            sleep(POLL).await;
        }

        let mut lowest_bytes = self.used_bytes();
        let began = Instant::now();
        let mut deadline = began + WAIT_MAX;
        let mut used_bytes = lowest_bytes;
        let mut unchanged_polls = 0u32;
        while self.lacks_room() && Instant::now() < deadline {
            if self.allowance_delay(used_bytes).is_some_and(|delay| began.elapsed() >= delay) {
                return;
            }

            // Back off while nothing changes, because each round looks at every table.
            unchanged_polls += 1;
            if unchanged_polls.is_power_of_two() {
                self.enforce();
            }
            sleep(POLL).await;

            let previous_bytes = std::mem::replace(&mut used_bytes, self.used_bytes());
            if used_bytes != previous_bytes {
                unchanged_polls = 0;
            }
            if used_bytes < lowest_bytes {
                lowest_bytes = used_bytes;
                deadline = Instant::now() + WAIT_MAX;
            }
        }
        self.held_bytes.store(u64::MAX, Ordering::Relaxed);
    }

    /// Returns how long a writer waits before it may use the allowance, or `None` if there is none left.
    fn allowance_delay(&self, used_bytes: u64) -> Option<Duration> {
        let limit = DiskLimit::new(self.state.lock().settings.bytes)?;
        let start_bytes = self.held_bytes.fetch_min(used_bytes, Ordering::Relaxed).min(used_bytes);
        let delay = paced_delay(limit, self.stall_bytes.load(Ordering::Relaxed), start_bytes..used_bytes)?;
        (!self.backend.engine()?.is_flush_overdue()).then_some(delay)
    }

    /// Starts a round on a blocking thread, if there is a limit and no round is running.
    pub(crate) fn enforce(self: &Arc<Self>) {
        if self.stall_bytes.load(Ordering::Relaxed) == 0 || self.is_enforcing.swap(true, Ordering::AcqRel) {
            return;
        }

        let quota = self.clone();
        Runtime::spawn_blocking("evict", move || {
            let settings = quota.state.lock().settings;
            if let Err(error) = quota.run_round(settings) {
                quota.state.lock().retry_at = Some(Instant::now() + RETRY_PAUSE);
                // A shutdown closes the engine, and the health state already reports corruption.
                if error.is_corruption() && quota.has_outgrown_files() {
                    quota.set_obstacle(settings, Some(Obstacle::Corruption));
                } else if *error.kind() != ErrorKind::Closed && !error.is_corruption() {
                    quota.backend.write_failed(&error);
                }
            }
            quota.is_enforcing.store(false, Ordering::Release);
        });
    }

    /// Returns whether a master's files exceed their share of the limit.
    fn has_outgrown_files(&self) -> bool {
        self.used_bytes() > self.stall_bytes.load(Ordering::Relaxed) && !self.backend.databases().follows()
    }

    fn run_round(&self, settings: MaxMemory) -> Result<()> {
        let retry_at = self.state.lock().retry_at;
        let (Some(engine), Some(limit)) = (self.backend.engine(), DiskLimit::new(settings.bytes)) else {
            return Ok(());
        };
        let databases = self.backend.databases();
        self.update_tolerance(engine);
        if !self.lacks_room() {
            self.held_bytes.store(u64::MAX, Ordering::Relaxed);
        }

        self.seen_flushes.store(engine.flush_count(), Ordering::Relaxed);

        if engine.is_compaction_corrupt() && self.has_outgrown_files() {
            self.set_obstacle(settings, Some(Obstacle::Corruption));
            // A `FLUSHALL` lets compactions resume only once it is in a table.
            return engine.reclaim_wal();
        }

        let may_retry = retry_at.is_none_or(|at| Instant::now() >= at);
        let mut excess_bytes = self.excess_bytes(engine, limit)?;
        if excess_bytes > 0 {
            if !may_retry || self.pause.blocks_writes(&Env::current()) {
                return Ok(());
            }
            if databases.exceeds_maxdisk() {
                engine.flush()?;
                excess_bytes = self.excess_bytes(engine, limit)?;
            }
        }

        let deleted_bytes = self.unflushed_garbage_bytes(engine, excess_bytes);
        if excess_bytes <= deleted_bytes {
            if excess_bytes > limit.bytes() / UNFLUSHED_PART {
                engine.flush()?;
            }
            self.set_obstacle(settings, None);
            return if may_retry && self.lacks_room() { engine.reclaim_wal() } else { Ok(()) };
        }

        let context = || Context { now_ms: Env::current().wall().millis(), seed: Env::current().rand_u64() };
        let headroom_bytes = (limit.bytes() / HEADROOM_PART).min(HEADROOM_BYTES_MAX);
        let bytes = limit.live_bytes().saturating_sub(headroom_bytes) + deleted_bytes;
        let round = DiskEviction::begin(databases, engine, MaxMemory { bytes, ..settings }, context())?;
        let Some(mut round) = round else {
            engine.flush()?;
            let is_full = self.excess_bytes(engine, limit)? > 0;
            self.set_obstacle(settings, is_full.then_some(Obstacle::NothingToEvict));
            return Ok(());
        };
        self.set_obstacle(settings, None);

        let mut flush_at = Instant::now() + FLUSH_INTERVAL;
        let mut hand = self.hand.lock();
        while self.may_continue(settings)
            && round.step(&mut hand, context(), &mut |plan| self.notifier.evicted(plan))?
        {
            if Instant::now() >= flush_at && self.lacks_room() {
                self.update_tolerance(engine);
                engine.start_flush();
                flush_at = Instant::now() + FLUSH_INTERVAL;
            }
        }
        Ok(())
    }

    /// Returns how far the flushed live data exceeds its share of `limit`.
    fn excess_bytes(&self, engine: &DB, limit: DiskLimit) -> Result<u64> {
        let databases = self.backend.databases();
        // A replica neither evicts nor rejects anything. It applies its master's evictions.
        if databases.follows() {
            return Ok(0);
        }
        let live_bytes = engine.disk_usage().live_bytes;
        if live_bytes <= limit.live_bytes() {
            return Ok(0);
        }
        Ok(live_bytes.saturating_sub(limit.live_bytes() + DiskEviction::temporary_bytes(databases, engine)?))
    }

    /// Estimates how much flushed data has been deleted since. This takes I/O and the result only grows between two
    /// flushes, so an earlier estimate is reused if it reaches `needed_bytes`.
    fn unflushed_garbage_bytes(&self, engine: &DB, needed_bytes: u64) -> u64 {
        let flushes = engine.flush_count();
        let (estimated_at, bytes) = self.state.lock().unflushed_garbage;
        let known_bytes = if estimated_at == flushes { bytes } else { 0 };
        if known_bytes >= needed_bytes {
            return known_bytes;
        }

        let bytes = engine.unflushed_garbage_bytes();
        self.state.lock().unflushed_garbage = (flushes, bytes);
        bytes
    }

    /// Returns whether a round that began with `settings` may evict more keys.
    fn may_continue(&self, settings: MaxMemory) -> bool {
        !self.pause.blocks_writes(&Env::current()) && self.state.lock().settings == settings
    }

    /// Starts or stops rejecting writes, unless the decision is based on outdated `settings`.
    fn set_obstacle(&self, settings: MaxMemory, obstacle: Option<Obstacle>) {
        let databases = self.backend.databases();
        let mut state = self.state.lock();
        if state.settings != settings {
            return;
        }
        state.retry_at = obstacle.map(|_| Instant::now() + RETRY_PAUSE);
        databases.set_eviction_corrupt(obstacle == Some(Obstacle::Corruption));
        let was_full = databases.set_exceeds_maxdisk(obstacle.is_some());
        drop(state);

        let why = match obstacle {
            Some(Obstacle::NothingToEvict) if !was_full => "maxmemory-policy cannot evict any key",
            Some(Obstacle::Corruption) if !was_full => "corruption keeps space from being freed",
            _ => return,
        };
        tracing::warn!("maxdisk is reached and {why}: rejecting writes that add data");
    }

    fn update_tolerance(&self, engine: &DB) {
        // Eviction cannot free temporary data, so writers do not wait for it. The round reports any read error.
        let temporary_bytes = DiskEviction::temporary_bytes(self.backend.databases(), engine).unwrap_or(0);
        let pinned_bytes = engine.disk_usage().pinned_bytes + temporary_bytes;
        let used_bytes = engine.used_disk_bytes();
        let mut state = self.state.lock();
        let Some(limit) = DiskLimit::new(state.settings.bytes) else { return };

        let reclaimed_bytes = state.used_bytes.saturating_sub(used_bytes);
        let excess_bytes = used_bytes.saturating_sub(limit.settled_bytes());
        let unpaid_bytes = state.tolerated_bytes.saturating_sub(reclaimed_bytes / 2);
        // A replica's excess comes from its master, and must not stall writers after a promotion.
        let excused_bytes = if self.backend.databases().follows() { excess_bytes } else { pinned_bytes };

        state.tolerated_bytes = if excess_bytes == 0 { excused_bytes } else { unpaid_bytes.max(excused_bytes) };
        state.used_bytes = used_bytes;
        self.stall_bytes.store(limit.stall_bytes() + state.tolerated_bytes, Ordering::Relaxed);
    }
}

/// Returns the wait for the next write after the disk usage has grown over `growth` on the allowance, or `None` if that
/// has used it up.
fn paced_delay(limit: DiskLimit, stall_bytes: u64, growth: Range<u64>) -> Option<Duration> {
    let allowance_bytes = limit.bytes() / ALLOWANCE_PART;

    // The limit's share for writes in flight includes 2% for a new WAL segment, which is always smaller than that.
    let segment_bytes = limit.wal_segment_bytes().min(Options::default().wal_segment_bytes);
    let bytes_max = stall_bytes + (limit.bytes() / 50).saturating_sub(segment_bytes);
    let left_bytes = bytes_max.min(growth.start + allowance_bytes).saturating_sub(growth.end);
    (left_bytes > 0).then(|| ALLOWANCE_DELAY.mul_f64(allowance_bytes as f64 / left_bytes as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_slows_writes_down_and_then_stops_them_at_any_limit() {
        for bytes in [32 << 20, 1 << 30, 64 << 30] {
            let limit = DiskLimit::new(bytes).unwrap();
            let stall_bytes = limit.stall_bytes();
            let delay = |start, added| paced_delay(limit, stall_bytes, start..start + added);
            let allowance_bytes = bytes / ALLOWANCE_PART;

            assert_eq!(delay(stall_bytes, 0), Some(ALLOWANCE_DELAY));
            assert_eq!(delay(stall_bytes, allowance_bytes / 2), Some(2 * ALLOWANCE_DELAY));
            assert_eq!(delay(stall_bytes, allowance_bytes), None);
            assert_eq!(delay(stall_bytes + bytes / 50, 0), None, "a new allowance must not raise the bound");
        }
    }
}
