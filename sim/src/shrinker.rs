//! Workload-independent shrinking of faults, whole-run conditions (such as latency and clock drift) and the schedule. A
//! *trial* is one candidate configuration to run.
//!
//! `aidb-workloads` builds on this to also shrink a case's workload. [`test`](crate::test) uses it directly,
//! because an arbitrary program has no operation list.

use crate::{At, Fault, FaultConfig, FaultEvent, FaultPlan, Loss, Outcome, Rate, Schedule, Violation, WorldConfig};
use std::ops::Range;
use std::time::{Duration, Instant};

/// A test case that can be rerun with a modified world configuration.
pub trait Trial: Clone + PartialEq {
    fn world(&self) -> &WorldConfig;

    fn world_mut(&mut self) -> &mut WorldConfig;

    fn run(&self) -> Outcome;

    /// Returns whether runs make too many scheduling decisions for an explicit schedule to be worth shrinking.
    fn is_long(&self) -> bool {
        false
    }

    /// Returns a copy of this trial that records `outcome`.
    fn finished(&self, outcome: &Outcome) -> Self;
}

/// The shrinking budget, and the property to preserve.
#[derive(Clone, Copy)]
pub struct Bounds {
    pub runs_max: u64,
    /// The wall-clock time limit, measured from the first run.
    pub time_max: Duration,
    /// Maps a violation to a key. A candidate is accepted only if its key matches the original failure's.
    pub failure_key: fn(&Violation) -> String,
}

impl Bounds {
    /// Allows `runs_max` runs of any duration, and preserves the kind of violation.
    pub fn runs(runs_max: u64) -> Bounds {
        Bounds { runs_max, time_max: Duration::MAX, failure_key: |violation| violation.kind.clone() }
    }
}

/// Searches for the smallest trial that fails in the same way as the original.
pub struct Shrinker<T> {
    bounds: Bounds,
    failure_key: String,
    runs: u64,
    start: Instant,
    pub best: T,
}

/// Returns the fault events that are listed explicitly in `world`.
pub fn events(world: &WorldConfig) -> Vec<FaultEvent> {
    let planned = match &world.plan {
        FaultPlan::Explicit(events) => events.clone(),
        FaultPlan::Seeded => Vec::new(),
    };
    [planned, world.also.clone()].concat()
}

/// Tries to remove progressively smaller chunks from a list. `try_remove` returns whether it removed the given range.
pub fn parts(mut length: usize, mut try_remove: impl FnMut(Range<usize>) -> bool) {
    let mut size = length;
    while size > 0 {
        let mut at = 0;
        while at < length {
            let chunk = at..(at + size).min(length);
            if try_remove(chunk.clone()) {
                length -= chunk.len();
            } else {
                at += size;
            }
        }
        size /= 2;
    }
}

impl<T: Trial> Shrinker<T> {
    /// Creates a shrinker for `trial`, replacing its seeded faults and schedule with explicit lists where possible.
    ///
    /// # Errors
    /// Fails if the trial passes, or if its failure is not reproducible.
    #[expect(clippy::disallowed_methods, reason = "the time of whoever waits, outside the simulated world")]
    pub fn new(trial: &T, bounds: Bounds) -> Result<Shrinker<T>, String> {
        let start = Instant::now();
        let mut recording = trial.clone();
        recording.world_mut().record_switches = true;
        let outcome = recording.run();
        let Some(violation) = &outcome.violation else {
            return Err("the case does not fail: there is nothing to shrink".into());
        };
        let mut explicit = trial.clone();
        explicit.world_mut().plan = FaultPlan::Explicit(outcome.fired.clone());
        explicit.world_mut().also.clear();
        let mut with_schedule = explicit.clone();
        with_schedule.world_mut().schedule = Schedule::Explicit(outcome.switches.clone());
        let failure_key = (bounds.failure_key)(violation);
        for candidate in [&with_schedule, &explicit, trial].into_iter().skip(trial.is_long().into()) {
            let rerun = candidate.run();
            if rerun.violation.as_ref().is_some_and(|rerun| (bounds.failure_key)(rerun) == failure_key) {
                let best = candidate.finished(&rerun);
                return Ok(Shrinker { bounds, failure_key, runs: 0, start, best });
            }
        }
        Err(format!("the case fails with '{}' only sometimes: run `sim check`", violation.kind))
    }

    /// Repeats `round` until it makes no progress or the budget runs out. Returns the smallest trial and the run count.
    pub fn exhaust(mut self, round: impl Fn(&mut Shrinker<T>)) -> (T, u64) {
        loop {
            let before = self.best.clone();
            round(&mut self);
            if self.best == before || self.is_out_of_budget() {
                return (self.best, self.runs);
            }
        }
    }

    fn is_out_of_budget(&self) -> bool {
        self.runs >= self.bounds.runs_max || self.start.elapsed() >= self.bounds.time_max
    }

    /// Runs a trial at the expense of the budget. Returns `None` if the budget is used up.
    pub(crate) fn run(&mut self, trial: &T) -> Option<Outcome> {
        if self.is_out_of_budget() {
            return None;
        }
        self.runs += 1;
        Some(trial.run())
    }

    /// Runs a candidate and keeps it if it fails in the same way.
    pub(crate) fn keep(&mut self, candidate: &T) -> bool {
        if *candidate == self.best {
            return false;
        }
        let Some(outcome) = self.run(candidate) else { return false };
        let still_fails = outcome
            .violation
            .as_ref()
            .is_some_and(|violation| (self.bounds.failure_key)(violation) == self.failure_key);
        if still_fails {
            self.best = candidate.finished(&outcome);
        }
        still_fails
    }

    /// Applies `change` to a copy of the best trial, and keeps the result if it still fails.
    pub fn change(&mut self, change: impl FnOnce(&mut T)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        self.keep(&candidate)
    }

    /// Shrinks one of the best trial's lists, which `length` measures and `drain` removes a range from. If `retarget`
    /// is set, a candidate that stops failing is retried with its crash moved.
    pub fn remove(&mut self, length: fn(&T) -> usize, drain: fn(&mut T, Range<usize>), retarget: bool) {
        parts(length(&self.best), |chunk| {
            let mut candidate = self.best.clone();
            drain(&mut candidate, chunk);
            self.keep(&candidate) || (retarget && self.retarget_crash(&candidate))
        });
    }

    /// If `candidate` has exactly one crash, tries moving it to earlier disk operations.
    fn retarget_crash(&mut self, candidate: &T) -> bool {
        let FaultPlan::Explicit(events) = &candidate.world().plan else { return false };
        let is_crash = |event: &&FaultEvent| matches!(event.fault, Fault::Crash { .. });
        let (crashes, others): (Vec<&FaultEvent>, Vec<&FaultEvent>) = events.iter().partition(is_crash);
        let [FaultEvent { at: At::Io(crash_io), fault: Fault::Crash { power, loss, .. } }] = crashes[..] else {
            return false;
        };

        for io in (0..*crash_io + 1).rev().take(200) {
            for after in [false, true] {
                let mut retargeted = candidate.clone();
                let crash = FaultEvent { at: At::Io(io), fault: Fault::Crash { power: *power, after, loss: *loss } };
                let events = others.iter().map(|event| **event).chain([crash]).collect();
                retargeted.world_mut().plan = FaultPlan::Explicit(events);
                if self.keep(&retargeted) {
                    return true;
                }
            }
        }
        false
    }

    /// Tries to disable whole-run conditions such as latency, spurious wakeups and clock drift.
    pub fn conditions(&mut self) {
        self.change(|trial| trial.world_mut().schedule = Schedule::Calm);
        self.change(|trial| trial.world_mut().faults.latency_ns_max = 0);
        self.change(|trial| trial.world_mut().faults.remote_latency_ns_max = 0);
        self.change(|trial| trial.world_mut().faults.spurious_wakeup = Rate(0));
        self.change(|trial| trial.world_mut().faults.wall_drift_ppm = 0);
        self.change(|trial| trial.world_mut().faults.buggify = false);
        self.change(|trial| trial.world_mut().faults.low_limits = false);
        self.change(|trial| {
            // Keep `grows_in_order`, because it is a file system guarantee rather than a fault.
            let grows_in_order = trial.world().faults.grows_in_order;
            trial.world_mut().faults = FaultConfig { grows_in_order, ..FaultConfig::default() };
        });
    }

    /// Removes the fault events that are not needed to reproduce the failure.
    pub fn faults(&mut self) {
        self.remove(
            |trial| match &trial.world().plan {
                FaultPlan::Explicit(events) => events.len(),
                FaultPlan::Seeded => 0,
            },
            |trial, range| {
                if let FaultPlan::Explicit(events) = &mut trial.world_mut().plan {
                    events.drain(range);
                }
            },
            false,
        );
        self.remove(
            |trial| trial.world().also.len(),
            |trial, range| {
                trial.world_mut().also.drain(range);
            },
            false,
        );
    }

    /// Tries each fault on its own at other positions, if more than two are left.
    ///
    /// Removing a fault renumbers the operations after it, so a fault can seem necessary merely because it moves
    /// another one into place.
    pub(crate) fn relocate(&mut self) {
        let events = events(self.best.world());
        if events.len() > 2 {
            self.try_each_alone(&events, 24);
        }
    }

    /// Tries each pause or partition of a service's host on its own, if the plan is long.
    ///
    /// A host with background traffic, such as Raft's, attracts so many faults that removing any shifts all the others.
    pub(crate) fn isolate_host_fault(&mut self) {
        let mut events = events(self.best.world());
        if events.len() > 12 {
            events.retain(crate::fault::service::is_pause_or_partition);
            // Leave half of the budget to the other passes.
            let runs = self.bounds.runs_max.saturating_sub(self.runs).min(100) / 2;
            self.try_each_alone(&events, runs / events.len().max(1) as u64);
        }
    }

    /// Tries one long pause of a service's host in place of more than two faults, which may only add up to a timeout.
    pub(crate) fn lengthen_pause(&mut self) {
        const PAUSE_NS: u64 = 120_000_000_000;
        const POSITIONS: u64 = 8;
        const HOSTS: u8 = 3;
        let events = events(self.best.world());
        if events.len() <= 2 {
            return;
        }

        for shift in 0..POSITIONS {
            for mut event in events.iter().copied() {
                let FaultEvent { at: At::Frame { n, .. }, fault: Fault::Pause { ns, .. } } = &mut event else {
                    continue;
                };
                *n += shift;
                *ns = PAUSE_NS;
                if self.change(|trial| trial.world_mut().plan = FaultPlan::Explicit(vec![event])) {
                    return;
                }
            }
        }

        // A host may be late only because its peer is paused or cut off, so try the first steps of the first few hosts.
        if events.iter().any(crate::fault::service::is_pause_or_partition) {
            for (n, node) in (1..=2 * POSITIONS).flat_map(|n| (1..=HOSTS).map(move |node| (n, node))) {
                let fault = Fault::Pause { node, steps: 0, ns: PAUSE_NS };
                let event = FaultEvent { at: At::Frame { from: node, to: 0, n }, fault };
                if self.change(|trial| trial.world_mut().plan = FaultPlan::Explicit(vec![event])) {
                    return;
                }
            }
        }
    }

    fn try_each_alone(&mut self, events: &[FaultEvent], attempts: u64) {
        for attempt in 0..attempts {
            for mut event in events.iter().copied().rev() {
                let (At::Io(index) | At::Op(index) | At::Frame { n: index, .. }) = &mut event.at else { continue };
                *index = crate::roll(*index, "relocate", attempt) % (*index + 1);
                if self.change(|trial| trial.world_mut().plan = FaultPlan::Explicit(vec![event])) {
                    return;
                }
            }
        }
    }

    /// Tries to simplify each power loss to one that discards all unsynced data.
    pub fn losses(&mut self) {
        for at in 0..events(self.best.world()).len() {
            self.change(|trial| {
                if let FaultPlan::Explicit(events) = &mut trial.world_mut().plan
                    && let Some(FaultEvent { fault: Fault::Crash { loss, .. } | Fault::Outage { loss, .. }, .. }) =
                        events.get_mut(at)
                {
                    *loss = Loss::ALL;
                }
            });
        }
    }

    /// Removes the thread switches that are not needed to reproduce the failure.
    pub fn preemptions(&mut self) {
        self.remove(
            |trial| match &trial.world().schedule {
                Schedule::Explicit(switches) => switches.len(),
                _ => 0,
            },
            |trial, range| {
                if let Schedule::Explicit(switches) = &mut trial.world_mut().schedule {
                    switches.drain(range);
                }
            },
            false,
        );
    }
}
