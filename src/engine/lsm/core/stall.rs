//! [`WriteStall`] throttles and eventually stops writers when flushes and compactions fall behind.
//!
//! A memtable switch blocks while there are too many sorted runs in level 0, or while immutable memtables exceed their
//! count limit or [budget](super::memory). Well before that, each commit group sleeps for up to 100 ms, in proportion
//! to its size and without reading a clock. The rate is the lowest of those that the [`L0Pacer`], the compaction debt
//! and the last memtable allow. On a cluster node the caller does both instead; see
//! [`overdraft`](super::overdraft).

use super::state::{Core, State};
use crate::base::{Error, Result};
use crate::lsm::config::events::Event;
use crate::lsm::config::knobs;
use crate::lsm::core::l0_pacer::L0Pacer;
use crate::lsm::metrics::timings::Timed;
use crate::lsm::versions::tree::TreeState;
use aidb_env::{Env, Mono, MutexGuard, hooks};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The range of write rates used for throttling.
const SLOW_BYTES_PER_SECOND_MAX: u64 = 256 << 20;
const SLOW_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// How often a throttled commit checks whether the limit has been lifted.
const DELAY_STEP: Duration = Duration::from_millis(10);

/// The current write limits. They are updated under the state lock but can be read without it.
#[derive(Debug, Default)]
pub(in crate::lsm) struct WriteStall {
    /// Rate limit for writes in bytes per second; 0 means no limit.
    bytes_per_second: AtomicU64,
    /// Whether writes to some keyspace will stall when its active memtable fills up.
    is_last_memtable: AtomicBool,
    stopped_writers: AtomicUsize,
    /// Never locked during an `Env` operation.
    pacer: parking_lot::Mutex<L0Pacer>,
}

impl WriteStall {
    /// Returns the rate limit for a level 0 that has `room_bytes` left; 0 means no limit.
    fn l0_rate(&self, env: &Env, room_bytes: Option<u64>) -> u64 {
        if room_bytes.is_none() && !self.pacer.lock().is_pacing() {
            return 0;
        }
        let now = env.now();
        self.pacer.lock().update(room_bytes, now).map_or(0, |rate| rate.max(SLOW_BYTES_PER_SECOND_MIN))
    }

    /// Returns the current rate limit for writes in bytes per second; 0 means no limit. `fill` returns the size of the
    /// fullest active memtable, as a fraction of its limit.
    #[inline]
    pub(super) fn rate(&self, fill: impl FnOnce() -> f64) -> u64 {
        let by_tables = self.bytes_per_second.load(Relaxed);
        if !self.is_last_memtable.load(Relaxed) {
            return by_tables;
        }

        // Throttle progressively once the last memtable is half full.
        lower_rate(by_tables, throttled_rate(2.0 * fill() - 1.0))
    }

    pub(super) fn has_stopped_writers(&self) -> bool {
        self.stopped_writers.load(Relaxed) > 0
    }

    /// Blocks until `keyspace` has room for another immutable memtable.
    ///
    /// # Errors
    /// Fails if the engine closes, or if the flush or compaction that would make room fails.
    #[cold]
    pub(super) fn wait_for_room(&self, core: &Core, state: &mut MutexGuard<'_, State>, keyspace: u32) -> Result<()> {
        hooks::reached("lsm.write_stop");
        record_start(core);
        let started = core.env.now();

        // The cause of an earlier failure may be gone, so retry once for this writer.
        state.flush_error = None;
        state.compaction_error = None;
        self.stopped_writers.fetch_add(1, Relaxed);
        core.work.notify_all();

        let result = loop {
            if core.has_room(state, keyspace) {
                break Ok(());
            }
            if let Err(error) = core.check_open() {
                break Err(error);
            }
            if let Some(error) = core.blocking_error(state, keyspace) {
                break Err(error.clone());
            }
            core.progress.wait(state);
        };

        self.stopped_writers.fetch_sub(1, Relaxed);
        record_end(core, started);
        result
    }
}

/// Write stall conditions.
impl Core {
    /// Returns true if `keyspace` has room for another immutable memtable.
    pub(in crate::lsm) fn has_room(&self, state: &State, keyspace: u32) -> bool {
        let tree = state.trees.get(&keyspace).expect("only a leader drops a keyspace");
        !self.awaits_flush(state, tree) && self.has_l0_room(state, tree)
    }

    /// Returns true if switching the tree's memtable would exceed the immutable memtable count or memory limit.
    fn awaits_flush(&self, state: &State, tree: &TreeState) -> bool {
        if tree.immutables.len() >= self.options.immutable_memtables_max {
            return true;
        }

        let Some(budget) = self.budget() else { return false };
        let full_bytes = state.index.sizes.full_memtable_bytes;
        let bytes_max = knobs::FULL_MEMTABLE_BYTES.lower(budget.full_memtable_bytes());
        // Always allow one immutable memtable, or there would be no flush to wait for.
        let is_full = full_bytes > 0 && full_bytes + tree.memtable.entries.bytes() as u64 > bytes_max;
        knobs::FULL_MEMTABLE_BYTES.record(is_full)
    }

    /// Returns true if the tree's L0 has room for another sorted run. Stopped compactions lift the limit.
    pub(super) fn has_l0_room(&self, state: &State, tree: &TreeState) -> bool {
        tree.version.runs().len() < self.options.l0_stall_files
            || tree.damage.is_some()
            || self.ignores_compaction_debt(state)
    }

    /// Returns true if writers must not wait for compactions, which are paused or blocked until corruption is repaired.
    fn ignores_compaction_debt(&self, state: &State) -> bool {
        state.compactions.is_paused() || self.cache.damage().awaits_resync()
    }

    /// Derives the write rate limits from `state`.
    pub(super) fn update_write_limits(&self, state: &State) {
        let (l0_room_bytes, pressure) = if self.ignores_compaction_debt(state) {
            (None, 0.0)
        } else {
            (state.index.l0_room_bytes(&state.trees), state.index.pressure(&state.trees))
        };
        let rate = lower_rate(self.stall.l0_rate(&self.env, l0_room_bytes), throttled_rate(pressure));
        self.stall.bytes_per_second.store(rate, Relaxed);
        self.stall.is_last_memtable.store(!state.index.at_memtable_limit.is_empty(), Relaxed);
    }

    /// Returns the failure that keeps background work from making room in `keyspace`.
    pub(super) fn blocking_error<'s>(&self, state: &'s State, keyspace: u32) -> Option<&'s Error> {
        let awaits_flush = state.trees.get(&keyspace).is_some_and(|tree| self.awaits_flush(state, tree));
        let failure = if awaits_flush { &state.flush_error } else { state.compaction_failure(keyspace) };
        state.poisoned.as_ref().or(failure.as_ref())
    }
}

/// Throttles a commit by sleeping for `delay`, unless the caller applies backpressure itself.
pub(super) fn delay_commit(core: &Core, delay: Duration) {
    hooks::reached("lsm.write_delay");
    core.counters.stall_delays.add(1);

    let delay =
        if core.overdraft.delegate_delay(&core.env, delay) { delay } else { sleep_while_throttled(core, delay) };
    core.counters.stall_delay_nanos.add(delay.as_nanos() as u64);
    core.timings.note(Timed::Stall, delay);
}

/// Sleeps for `delay` or until writes are no longer throttled, and returns how long that was.
fn sleep_while_throttled(core: &Core, delay: Duration) -> Duration {
    let mut slept = Duration::ZERO;
    loop {
        let step = DELAY_STEP.min(delay - slept);
        core.env.sleep(step);
        slept += step;
        if slept == delay || core.stall.rate(|| 1.0) == 0 {
            return slept;
        }
    }
}

/// Returns the stricter of two rate limits, where 0 means no limit.
fn lower_rate(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

/// Reports that a stall has started, to the statistics and the listener.
pub(super) fn record_start(core: &Core) {
    core.counters.stall_stops.add(1);
    core.events.notify(|| Event::StallBegun);
}

/// Reports that the stall which began at `started` has ended.
pub(super) fn record_end(core: &Core, started: Mono) {
    let duration = core.env.now().since(started);
    core.counters.stall_stop_nanos.add(duration.as_nanos() as u64);
    core.timings.note(Timed::Stall, duration);
    core.events.notify(|| Event::StallEnded { duration });
}

/// Returns the write rate limit. Throttling starts when `fraction` is 0, and writes stop at 1.
fn throttled_rate(fraction: f64) -> u64 {
    if fraction <= 0.0 {
        return 0;
    }
    let headroom = (1.0 - fraction).clamp(0.0, 1.0);
    let rate = (SLOW_BYTES_PER_SECOND_MAX as f64 * headroom * headroom) as u64;
    rate.max(SLOW_BYTES_PER_SECOND_MIN)
}
