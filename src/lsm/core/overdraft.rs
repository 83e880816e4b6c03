//! Write stalls that the owner of the engine passes on to its own writers.
//!
//! A node of a cluster writes on the thread that also sends its heartbeats, so its commits must not wait. Such an engine takes each commit
//! at once, and is *overdrawn* while it has more full memtables or runs than its options allow. Its owner admits no new writes until that
//! has ended, and sleeps in place of the commits that were not slowed down.
//!
//! **Limit:** after a failed flush or compaction, a commit waits for one more attempt, and then gets its error.

use super::stall;
use super::state::{Core, State};
use crate::env::{Env, Mono};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Writers sleep for so long at most, however many commits have come meanwhile.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// The state that commits and the owner share. Times are nanoseconds of the clock, and 0 stands for none.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Overdraft {
    is_allowed: AtomicBool,
    since: AtomicU64,
    delayed_until: AtomicU64,
}

impl Overdraft {
    /// Lets commits go on during a stall from now on.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(in crate::lsm) fn allow(&self) {
        self.is_allowed.store(true, Relaxed);
    }

    /// Leaves the `delay` of a commit to the owner. Returns false if the commit has to sleep itself.
    pub(super) fn pass_delay_on<E: Env>(&self, env: &E, delay: Duration) -> bool {
        if !self.is_allowed.load(Relaxed) {
            return false;
        }

        let now = env.now();
        let until = Mono(self.delayed_until.load(Relaxed)).max(now).after(delay);
        self.delayed_until.store(until.min(now.after(DELAY_MAX)).0, Relaxed);
        true
    }

    /// Allows one more full memtable than there is room for. Returns false if the commit has to wait itself.
    pub(super) fn overdraw<E: Env>(&self, core: &Core<E>, state: &State<E>, keyspace: u32) -> bool {
        if !self.is_allowed.load(Relaxed) || core.obstacle(state, keyspace).is_some() {
            return false;
        }

        if self.since.load(Relaxed) == 0 {
            self.since.store(core.env.now().0.max(1), Relaxed);
            core.env.reached("lsm.overdrawn");
            stall::count_begin(core);
        }
        true
    }

    /// Returns whether the default keyspace is overdrawn, and background work can end that.
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    pub(in crate::lsm) fn is_overdrawn<E: Env>(&self, core: &Core<E>) -> bool {
        if self.since.load(Relaxed) == 0 {
            return false;
        }

        let state = core.state.lock();
        let is_over = state.trees.get(&core.tree.id).is_none_or(|tree| {
            tree.immutables.len() <= core.options.immutable_memtables_max && core.takes_more_runs(&state, tree)
        });
        if !is_over && !core.stopping() && core.obstacle(&state, core.tree.id).is_none() {
            return true;
        }

        // Another thread may have ended it meanwhile.
        let began = self.since.swap(0, Relaxed);
        if began != 0 {
            stall::count_end(core, Mono(began));
        }
        false
    }

    /// Returns for how long new writes should sleep.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(in crate::lsm) fn write_delay<E: Env>(&self, env: &E) -> Duration {
        let until = self.delayed_until.load(Relaxed);
        if until == 0 {
            return Duration::ZERO;
        }

        let delay = Mono(until).since(env.now());
        if delay.is_zero() {
            // Later calls need no clock. Ignore the result: a commit may have added another delay.
            let _ = self.delayed_until.compare_exchange(until, 0, Relaxed, Relaxed);
        }
        delay
    }
}
