//! Write stalls that the owner of the engine passes on to its own writers.
//!
//! A node of a cluster writes on the thread that also sends its heartbeats, so its commits must not wait. Such an engine takes each commit
//! at once, and is *overdrawn* while it has more full memtables or runs than its options allow. Its owner admits no new writes until that
//! has ended, and sleeps in place of the commits that were not slowed down.
//!
//! **Limit:** after a failed flush or compaction, a commit waits for one more attempt, and then gets its error.

use super::state::{Core, State};
use crate::env::{Env, Mono};
use crate::lsm::parts::events::Event;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Writers sleep for so long at most, however many commits have come meanwhile.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// The state that commits and the owner share. Times are nanoseconds of the clock, and 0 stands for none.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Overdraft {
    pub(in crate::lsm) is_allowed: AtomicBool,
    since: AtomicU64,
    delayed_until: AtomicU64,
}

impl<E: Env> Core<E> {
    /// Leaves the `delay` of a commit to the owner. Returns false if the commit has to sleep itself.
    pub(super) fn pass_delay_on(&self, delay: Duration) -> bool {
        let overdraft = &self.pressure.overdraft;
        if !overdraft.is_allowed.load(Relaxed) {
            return false;
        }
        let now = self.env.now();
        let until = Mono(overdraft.delayed_until.load(Relaxed)).max(now).after(delay);
        overdraft.delayed_until.store(until.min(now.after(DELAY_MAX)).0, Relaxed);
        true
    }

    /// Allows one more full memtable than there is room for. Returns false if the commit has to wait itself.
    pub(super) fn overdraw(&self, state: &State<E>, keyspace: u32) -> bool {
        let overdraft = &self.pressure.overdraft;
        if !overdraft.is_allowed.load(Relaxed) || self.obstacle(state, keyspace).is_some() {
            return false;
        }
        if overdraft.since.load(Relaxed) == 0 {
            overdraft.since.store(self.env.now().0.max(1), Relaxed);
            self.env.reached("lsm.overdrawn");
            self.counters.stall_stops.add(1);
            self.events.tell(|| Event::StallBegun);
        }
        true
    }

    /// Returns whether the default keyspace is overdrawn, and background work can end that.
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    pub(in crate::lsm) fn is_overdrawn(&self) -> bool {
        let since = &self.pressure.overdraft.since;
        if since.load(Relaxed) == 0 {
            return false;
        }

        let state = self.state.lock();
        let is_over = state.trees.get(&self.tree.id).is_none_or(|tree| {
            tree.immutables.len() <= self.options.immutable_memtables_max && self.takes_more_runs(tree)
        });
        if !is_over && !self.stopping() && self.obstacle(&state, self.tree.id).is_none() {
            return true;
        }

        // Another thread may have ended it meanwhile.
        let began = since.swap(0, Relaxed);
        if began != 0 {
            self.note_end_of_stall(Mono(began));
        }
        false
    }

    /// Returns for how long new writes should sleep.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(in crate::lsm) fn write_delay(&self) -> Duration {
        let delayed_until = &self.pressure.overdraft.delayed_until;
        let until = delayed_until.load(Relaxed);
        if until == 0 {
            return Duration::ZERO;
        }
        let delay = Mono(until).since(self.env.now());
        if delay.is_zero() {
            // Later calls need no clock. Ignore the result: a commit may have added another delay.
            let _ = delayed_until.compare_exchange(until, 0, Relaxed, Relaxed);
        }
        delay
    }
}
