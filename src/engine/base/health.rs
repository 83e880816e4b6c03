//! [`NodeHealth`]: a server's or node's health, the single source for its logs, probes, metrics and peers.

use crate::base::logging;
use std::fmt;
use std::time::Duration;

/// A disk counts as stalled once an operation has been in flight for this long.
pub const STALL_TIME: Duration = Duration::from_secs(3);
/// Corruption that recurs within this time after a repair indicates a failing disk.
const RECURRENCE_WINDOW_MS: u64 = 3_600_000;
/// Backoff before the second consecutive repair. It quadruples with each further repair, up to half an hour.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1800);

/// The condition of a node's disk and data. If several apply, the last one listed wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum HealthState {
    /// No problem has been detected.
    #[default]
    Healthy,
    /// Syncs take many times longer than on another node, so this node transfers leadership away.
    Slow,
    /// The node is missing a replica that it should host, or lags far behind.
    CatchingUp,
    /// The disk has no space left for writes.
    Full,
    /// A file is corrupt, or the device returns errors.
    Damaged,
    /// A disk operation has been in flight for three seconds or more.
    Stalled,
}

impl HealthState {
    /// All states, indexed by the number that represents them in gossip messages.
    #[doc(hidden)]
    pub const ALL: [HealthState; 6] =
        [Self::Healthy, Self::Slow, Self::CatchingUp, Self::Full, Self::Damaged, Self::Stalled];

    /// Returns whether all replicas on this node are present and up to date, so that another node can be taken down.
    pub fn is_ready(self) -> bool {
        self <= HealthState::Slow
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["healthy", "slow", "catching up", "full", "damaged", "stalled"][*self as usize])
    }
}

/// A node's health state and its cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The state.
    pub state: HealthState,
    /// A human-readable cause, including the remedy if the node cannot recover by itself. Empty while healthy.
    pub cause: String,
    /// When the node entered this state, in Unix milliseconds.
    pub since_ms: u64,
    /// Whether the disk corrupted data again within an hour of a repair. Such a disk should be replaced.
    pub is_failing: bool,
}

impl NodeHealth {
    /// Sets the state to the worst of the current `findings`, and logs any transition.
    #[doc(hidden)]
    pub fn update(
        &mut self,
        findings: impl IntoIterator<Item = (HealthState, Option<String>)>,
        is_failing: bool,
        now_ms: u64,
    ) {
        let found = findings.into_iter().filter_map(|(state, cause)| Some((state, cause?)));
        let (state, cause) = found.max_by_key(|(state, _)| *state).unwrap_or_default();
        match state {
            HealthState::Damaged if cause != self.cause => logging::error!("health: {state}: {cause}"),
            _ if state == self.state => {}
            HealthState::Healthy => logging::info!("health: {state}"),
            HealthState::CatchingUp => logging::info!("health: {state}: {cause}"),
            _ => logging::warn!("health: {state}: {cause}"),
        }

        if is_failing && !self.is_failing {
            logging::error!("the disk is failing: data was corrupted again soon after a repair; replace it");
        }
        let since_ms = if state == self.state && self.since_ms != 0 { self.since_ms } else { now_ms };
        *self = NodeHealth { state, cause, since_ms, is_failing };
    }
}

/// Returns a description of the stall if `age`, the age of the oldest in-flight operation, indicates one.
pub fn stall(age: Duration) -> Option<String> {
    (age >= STALL_TIME).then(|| format!("a disk operation has been stalled for {} s", age.as_secs()))
}

/// Progress of a repair. The text never includes file names or keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairStatus {
    /// What the repair is doing, or why it is blocked and how to unblock it.
    pub words: &'static str,
    /// Number of groups that still need a resync. A replica server counts as one group.
    pub groups_left: usize,
    /// Number of bytes received so far for this repair.
    pub copied_bytes: u64,
}

/// A disk's recent repairs, which determine the backoff before the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairHistory {
    /// Number of consecutive repairs that each started soon after the previous one.
    pub relapses: u32,
    /// When the last repair finished, in Unix milliseconds, or 0 if there was none.
    pub ended_ms: u64,
}

impl RepairHistory {
    fn is_recent(&self, now_ms: u64) -> bool {
        self.ended_ms != 0 && now_ms.abs_diff(self.ended_ms) < RECURRENCE_WINDOW_MS
    }

    /// Records new corruption and returns how long to wait before repairing it.
    pub fn begin(&mut self, now_ms: u64) -> Duration {
        self.relapses = if self.is_recent(now_ms) { self.relapses.saturating_add(1) } else { 0 };
        self.relapses
            .checked_sub(1)
            .map_or(Duration::ZERO, |exponent| (BACKOFF_MIN * 4_u32.saturating_pow(exponent)).min(BACKOFF_MAX))
    }

    /// Returns whether the disk counts as failing.
    pub fn is_failing(&self, now_ms: u64) -> bool {
        self.relapses > 0 && self.is_recent(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_worst_state_and_when_it_started() {
        let mut health = NodeHealth::default();
        let found = |state, cause: &str| (state, Some(cause.to_owned()));
        health.update(
            [found(HealthState::Full, "a"), found(HealthState::Slow, "b"), (HealthState::Stalled, None)],
            false,
            7,
        );
        health.update([found(HealthState::Full, "c")], false, 8);
        assert_eq!((health.state, &*health.cause, health.since_ms), (HealthState::Full, "c", 7));
        health.update([], false, 9);
        assert_eq!((health.state, &*health.cause, health.since_ms), (HealthState::Healthy, "", 9));
    }

    #[test]
    fn consecutive_repairs_back_off() {
        let mut history = RepairHistory::default();
        let mut repair = |now_ms| {
            let backoff = history.begin(now_ms);
            history.ended_ms = now_ms;
            (backoff.as_secs(), history.is_failing(now_ms))
        };
        assert_eq!([1, 2, 3].map(&mut repair), [(0, false), (5, true), (20, true)]);
        assert_eq!((4..99).map(&mut repair).max(), Some((1800, true)));
        assert_eq!(repair(99 + RECURRENCE_WINDOW_MS), (0, false));
    }
}
