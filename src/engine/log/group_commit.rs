//! Group commit: [`SyncGroup`] elects the thread that syncs, and lets the others wait for it.
//!
//! Called by [`Log::sync_for`](super::Log::sync_for) on the threads of the log's callers.
//!
//! A *generation* is the set of threads that share one sync. Threads that need a sync *join* the open generation. One
//! becomes the leader, which closes the generation, syncs everything appended so far, and releases the other threads.
//! Threads that arrive in the meantime join the next generation.
//!
//! **Gathering.** Released threads return within microseconds while a sync takes about a hundred, so it pays to wait
//! for them. The expected number of threads is those that the last sync served plus those it found waiting. A
//! generation is *complete* once that many have joined, and the last to join leads immediately. If some never arrive,
//! the first thread that found no leader takes over after one sync duration, capped at [`GATHER_MAX`]. Gathering then
//! backs off, for up to [`knobs::GATHER_BACKOFF_MAX`] generations, until a generation is complete again. Waiting for as
//! long as threads keep arriving would give larger groups but lower throughput.
//!
//! **Invariants**
//! - A generation has one leader, and only one generation has a leader at a time.
//! - If threads are waiting without a leader, one of them has been appointed to lead at a deadline.
//! - A generation is released when everything that its threads had appended is durable, or when the log refuses all
//!   writes. It is also released if its leader panics.
//!
//! **Checked by** `released_waiters_are_durable_and_one_leads`, `the_group_does_not_wait_for_an_absent_writer` and
//! `waiters_are_notified_when_a_sync_panics`.
//!
//! **No lost wakeups.** Waiters are sharded across *slots*, each with its own lock, so that released threads do not
//! contend. A thread waits on a monotonic counter that is updated under that lock.

use super::knobs;
use aidb_env::{Condvar, Env, Mutex, threads};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of wait slots per generation.
const SLOTS: usize = knobs::WAIT_SLOTS.spec.production as usize;
/// How long a leader waits, at most, for its group to gather.
const GATHER_MAX: Duration = Duration::from_millis(1);
/// While syncs are shorter than this, waiting threads spin instead of sleeping.
const SPIN_THRESHOLD: Duration = Duration::from_micros(500);

/// Coordinates the threads that are waiting for a sync.
pub(super) struct SyncGroup {
    state: Mutex<State>,
    /// Wait slots for even and odd generations. Two sets suffice, because at most two generations have waiters at a
    /// time.
    slots: [[WaitSlot; SLOTS]; 2],
}

struct State {
    /// The generation that new threads join. Earlier ones are being synced or have been released.
    generation: u64,
    /// Number of threads that have joined the generation.
    joined: u64,
    /// Number of threads expected to join.
    expected: u64,
    has_leader: bool,
    /// Whether a waiter has been appointed as the next leader.
    appointed: bool,
    /// Approximate duration of recent syncs.
    sync_time: Duration,
    /// Number of upcoming generations that skip gathering. `last_backoff` is the length of the last such backoff.
    backoff_remaining: u32,
    last_backoff: u32,
}

impl State {
    fn is_complete(&self) -> bool {
        self.backoff_remaining > 0 || self.joined >= self.expected
    }

    /// How long the first waiting thread waits for the others.
    fn gather_timeout(&self) -> Duration {
        self.sync_time.min(GATHER_MAX)
    }

    fn lead(&mut self) -> Turn {
        self.has_leader = true;
        self.appointed = false;
        Turn::Lead
    }
}

/// A wait slot for some of a generation's threads.
struct WaitSlot {
    signals: Mutex<Signals>,
    condvar: Condvar,
    /// The last generation that signaled this slot. Polled without the lock.
    woken: AtomicU64,
}

/// The signals sent to a slot's threads.
#[derive(Default)]
struct Signals {
    /// The last generation that was released.
    released: u64,
    /// The generation that a waiter in this slot has been appointed to lead. Reset to 0 once a waiter accepts.
    appointed: u64,
}

/// What a thread must do after joining the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The caller is the leader, and must call [`SyncGroup::end`] even if the sync fails.
    Lead,
    /// The generation was released, so the caller should recheck the durable LSN.
    Released,
}

enum Wakeup {
    Released,
    Appointed,
    TimedOut,
}

/// Identifies a waiter by its generation and arrival order.
#[derive(Clone, Copy)]
struct WaiterId {
    generation: u64,
    number: u64,
}

impl Default for SyncGroup {
    fn default() -> SyncGroup {
        let slot = |_| WaitSlot {
            signals: Mutex::new(Signals::default()),
            condvar: Condvar::default(),
            woken: AtomicU64::new(0),
        };
        let state = State {
            generation: 1,
            joined: 0,
            expected: 1,
            has_leader: false,
            appointed: false,
            sync_time: Duration::ZERO,
            backoff_remaining: 0,
            last_backoff: 0,
        };
        SyncGroup { state: Mutex::new(state), slots: [(); 2].map(|()| std::array::from_fn(slot)) }
    }
}

impl SyncGroup {
    /// Joins the open generation, and blocks until it is released or the caller becomes its leader.
    pub(super) fn join(&self, env: &Env) -> Turn {
        let (waiter, mut gather_timeout, should_spin) = {
            let mut state = self.state.lock();
            let waiter = WaiterId { generation: state.generation, number: state.joined };
            state.joined += 1;
            if !state.has_leader && state.is_complete() {
                return state.lead();
            }
            let first = !state.has_leader && !state.appointed;
            state.appointed |= first;
            (waiter, first.then(|| state.gather_timeout()), state.sync_time <= SPIN_THRESHOLD)
        };

        loop {
            let signal = self.wait(env, waiter, gather_timeout, should_spin);
            if matches!(signal, Wakeup::Released) {
                return Turn::Released;
            }
            let mut state = self.state.lock();
            gather_timeout = None;
            if !state.has_leader && state.generation == waiter.generation {
                if matches!(signal, Wakeup::TimedOut) || state.is_complete() {
                    return state.lead();
                }
                gather_timeout = Some(state.gather_timeout());
            }
        }
    }

    /// Waits for a signal, for at most `gather_timeout`. Spins first if syncs are fast.
    fn wait(&self, env: &Env, waiter: WaiterId, gather_timeout: Option<Duration>, should_spin: bool) -> Wakeup {
        let slot = self.slot(waiter.generation, waiter.number);
        let deadline = gather_timeout.map(|gather_timeout| env.now().after(gather_timeout));
        if should_spin {
            threads::spin(|| slot.woken.load(Ordering::Acquire) >= waiter.generation);
        }

        let mut signals = slot.signals.lock();
        loop {
            if signals.released >= waiter.generation {
                return Wakeup::Released;
            }
            if signals.appointed == waiter.generation {
                signals.appointed = 0;
                return Wakeup::Appointed;
            }

            match deadline.map(|deadline| deadline.since(env.now())) {
                None => slot.condvar.wait(&mut signals),
                Some(remaining) if remaining.is_zero() => return Wakeup::TimedOut,
                Some(remaining) => {
                    slot.condvar.wait_for(&mut signals, remaining);
                }
            }
        }
    }

    /// Closes the open generation and returns its thread count. The caller must be the leader, and must then sync
    /// everything appended before this call.
    pub(super) fn close(&self) -> u64 {
        let mut state = self.state.lock();
        let joined = std::mem::take(&mut state.joined);
        state.generation += 1;
        if state.backoff_remaining > 0 {
            state.backoff_remaining -= 1;
        } else if joined < state.expected {
            state.last_backoff = knobs::GATHER_BACKOFF_MAX.cap(2 * state.last_backoff).max(1);
            state.backoff_remaining = state.last_backoff;
        } else if joined > 1 {
            state.last_backoff = 0;
        }
        joined
    }

    /// Gives up leadership and releases the generation's `served` threads. `time` is how long the sync took.
    pub(super) fn end(&self, served: u64, time: Duration) {
        let (closed, waiting) = {
            let mut state = self.state.lock();
            state.has_leader = false;
            state.sync_time = (state.sync_time * 3 + time) / 4;
            state.expected = (served + state.joined).max(1);
            state.appointed = state.joined > 0;
            (state.generation - 1, state.appointed)
        };
        if waiting {
            self.signal(closed + 1, 0, |signals| &mut signals.appointed);
        }

        for number in 0..knobs::WAIT_SLOTS.cap(served) {
            self.signal(closed, number, |signals| &mut signals.released);
        }
    }

    /// Releases all threads, because no sync will follow.
    pub(super) fn release_all(&self) {
        let generation = self.state.lock().generation;
        for number in 0..SLOTS as u64 {
            self.signal(generation - 1, number, |signals| &mut signals.released);
            self.signal(generation, number, |signals| &mut signals.released);
        }
    }

    /// Raises a slot's `counter` to `generation` and wakes its threads. A late signal never overwrites a newer one.
    fn signal(&self, generation: u64, number: u64, counter: impl FnOnce(&mut Signals) -> &mut u64) {
        let slot = self.slot(generation, number);
        let mut signals = slot.signals.lock();
        let signaled = counter(&mut signals);
        *signaled = generation.max(*signaled);
        drop(signals);
        slot.woken.fetch_max(generation, Ordering::AcqRel);
        slot.condvar.notify_all();
    }

    fn slot(&self, generation: u64, number: u64) -> &WaitSlot {
        &self.slots[(generation % 2) as usize][(number % knobs::WAIT_SLOTS.get()) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::test_env::TestEnv;
    use aidb_env::JoinHandle;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    #[derive(Default)]
    struct Shared {
        group: SyncGroup,
        appended: AtomicU64,
        durable: AtomicU64,
        leading: AtomicBool,
    }

    /// Appends and waits for a sync `appends` times, like a real writer.
    fn append_and_sync(shared: &Shared, appends: u64) {
        for _ in 0..appends {
            let target_lsn = shared.appended.fetch_add(1, Ordering::SeqCst) + 1;
            while shared.durable.load(Ordering::SeqCst) < target_lsn {
                match shared.group.join(&Env::current()) {
                    Turn::Released => {
                        assert!(shared.durable.load(Ordering::SeqCst) >= target_lsn, "released too early")
                    }
                    Turn::Lead => {
                        assert!(!shared.leading.swap(true, Ordering::SeqCst), "two threads are leading at once");
                        let served = shared.group.close();
                        let target = shared.appended.load(Ordering::SeqCst);
                        shared.durable.fetch_max(target, Ordering::SeqCst);
                        shared.leading.store(false, Ordering::SeqCst);
                        shared.group.end(served, Duration::from_micros(50));
                    }
                }
            }
        }
    }

    fn run(threads: usize, appends: u64) {
        let shared = Arc::new(Shared::default());
        let start = |_| {
            let shared = Arc::clone(&shared);
            Env::current().spawn("appender", move || append_and_sync(&shared, appends)).unwrap()
        };
        let started: Vec<_> = (0..threads).map(start).collect();
        assert!(started.into_iter().all(JoinHandle::join), "a thread panicked");
    }

    #[test]
    fn released_waiters_are_durable_and_one_leads() {
        for threads in [1, 2, 3, 40] {
            run(threads, 2_000 / threads as u64);
        }
    }

    #[test]
    fn a_late_wakeup_does_not_undo_a_newer_one() {
        let group = SyncGroup::default();
        let wait =
            |generation| group.wait(&Env::current(), WaiterId { generation, number: 0 }, Some(Duration::ZERO), false);
        for generation in [5, 3] {
            group.signal(generation, 0, |signals| &mut signals.appointed);
        }
        assert!(matches!(wait(5), Wakeup::Appointed));
        for generation in [5, 3] {
            group.signal(generation, 0, |signals| &mut signals.released);
        }
        assert!(matches!(wait(5), Wakeup::Released));
        assert!(matches!(wait(7), Wakeup::TimedOut));
    }

    #[test]
    fn the_group_does_not_wait_for_an_absent_writer() {
        // This environment does not spin, which would be slow on a busy machine.
        let env = TestEnv::system();
        let group = SyncGroup::default();
        let lead = |served| {
            assert_eq!((group.join(&env), group.close()), (Turn::Lead, 1));
            group.end(served, Duration::from_micros(10));
        };

        // The first leader reports two threads, so the second leader times out waiting for the other one. After that,
        // the group stops expecting it.
        lead(2);
        lead(1);
        assert_eq!(group.state.lock().last_backoff, 1);
        for _ in 0..10 {
            lead(1);
        }

        assert_eq!(group.state.lock().last_backoff, 1);
        // If the expected thread never arrives, the backoff grows to its maximum.
        for _ in 0..200 {
            lead(2);
        }
        assert_eq!(group.state.lock().last_backoff, knobs::GATHER_BACKOFF_MAX.get());
    }
}
