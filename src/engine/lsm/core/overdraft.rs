//! Non-blocking write stalls, where the engine's caller applies backpressure instead of the engine.
//!
//! A cluster node commits on the thread that also sends its heartbeats, so its commits must not block. In this mode the
//! engine accepts every commit immediately, and is *overdrawn* while it has more immutable memtables or sorted runs
//! than its options allow. The caller admits no new writes until that ends, and applies any throttling delay itself.
//!
//! **Limit:** after a failed flush or compaction, a commit waits for one more attempt, and then gets its error.

use super::stall;
use super::state::{Core, State};
use aidb_env::{Env, Mono, hooks};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Maximum accumulated write delay.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// State shared between commits and the caller. Times are clock readings in nanoseconds, with 0 meaning none.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Overdraft {
    is_allowed: AtomicBool,
    since: AtomicU64,
    delayed_until: AtomicU64,
}

impl Overdraft {
    /// Lets future commits proceed during a stall.
    pub(in crate::lsm) fn allow(&self) {
        self.is_allowed.store(true, Relaxed);
    }

    /// Hands a commit's throttling `delay` to the caller. Returns false if the commit has to sleep itself.
    pub(super) fn delegate_delay(&self, env: &Env, delay: Duration) -> bool {
        if !self.is_allowed.load(Relaxed) {
            return false;
        }

        let now = env.now();
        let until = Mono(self.delayed_until.load(Relaxed)).max(now).after(delay);
        self.delayed_until.store(until.min(now.after(DELAY_MAX)).0, Relaxed);
        true
    }

    /// Lets `keyspace` exceed its immutable memtable limit. Returns false if the commit must stall instead.
    pub(super) fn overdraw(&self, core: &Core, state: &State, keyspace: u32) -> bool {
        if !self.is_allowed.load(Relaxed) || core.blocking_error(state, keyspace).is_some() {
            return false;
        }

        if self.since.load(Relaxed) == 0 {
            self.since.store(core.env.now().0.max(1), Relaxed);
            hooks::reached("lsm.overdrawn");
            stall::record_start(core);
        }
        true
    }

    /// Returns true if the default keyspace is overdrawn and background work is still able to catch up.
    pub(in crate::lsm) fn is_overdrawn(&self, core: &Core) -> bool {
        if self.since.load(Relaxed) == 0 {
            return false;
        }

        let state = core.state.lock();
        let has_caught_up = state.trees.get(&core.tree.id).is_none_or(|tree| {
            tree.immutables.len() <= core.options.immutable_memtables_max && core.has_l0_room(&state, tree)
        });
        if !has_caught_up && !core.stopping() && core.blocking_error(&state, core.tree.id).is_none() {
            return true;
        }

        // Use a swap, so that only one thread reports the end of the stall.
        let started = self.since.swap(0, Relaxed);
        if started != 0 {
            stall::record_end(core, Mono(started));
        }
        false
    }

    /// Returns how long the caller should delay new writes.
    pub(in crate::lsm) fn write_delay(&self, env: &Env) -> Duration {
        let until = self.delayed_until.load(Relaxed);
        if until == 0 {
            return Duration::ZERO;
        }

        let delay = Mono(until).since(env.now());
        if delay.is_zero() {
            // Reset the deadline so that later calls skip the clock read. Ignore the result: a commit may have added
            // another delay.
            let _ = self.delayed_until.compare_exchange(until, 0, Relaxed, Relaxed);
        }
        delay
    }
}
