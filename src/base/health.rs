//! [`NodeHealth`]: the one state of a server or node, which its log, probes, metrics and peers all read.

use std::fmt;
use std::time::Duration;

/// A disk is stalled once an operation has been under way for so long.
pub const STALL_TIME: Duration = Duration::from_secs(3);
/// Damage within this time after a repair shows a failing disk.
const RELAPSE_MS: u64 = 3_600_000;
/// The pause before the second repair in a row. Each further one is four times as long, up to half an hour.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(1800);

/// The condition of a node's disk and data. If several hold, the later one in this list counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum HealthState {
    /// None of the others holds.
    #[default]
    Healthy,
    /// Its syncs take many times as long as those of another node. It hands its leaderships over.
    Slow,
    /// It lacks a copy that it should have, or is far behind.
    CatchingUp,
    /// Its disk has no space for writes.
    Full,
    /// A file fails its checks, or the device fails.
    Damaged,
    /// An operation of its disk has not ended for three seconds.
    Stalled,
}

impl HealthState {
    /// All states. The position of each is its number in gossip.
    #[doc(hidden)]
    pub const ALL: [HealthState; 6] =
        [Self::Healthy, Self::Slow, Self::CatchingUp, Self::Full, Self::Damaged, Self::Stalled];

    /// Returns whether the node has all its copies and keeps them current, so that another node may be taken away.
    pub fn is_ready(self) -> bool {
        self <= HealthState::Slow
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["healthy", "slow", "catching up", "full", "damaged", "stalled"][*self as usize])
    }
}

/// The state of a node, with its cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The state.
    pub state: HealthState,
    /// The reason in words, with the way out if the node cannot help itself. Empty while it is healthy.
    pub cause: String,
    /// The beginning of the state, in milliseconds since 1970.
    pub since_ms: u64,
    /// Whether the disk has damaged data again within an hour after a repair. Replace such a disk.
    pub is_failing: bool,
}

impl NodeHealth {
    /// Takes the worst of the present `findings`, and logs a change.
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
            HealthState::Damaged if cause != self.cause => tracing::error!("health: {state}: {cause}"),
            _ if state == self.state => {}
            HealthState::Healthy => tracing::info!("health: {state}"),
            HealthState::CatchingUp => tracing::info!("health: {state}: {cause}"),
            _ => tracing::warn!("health: {state}: {cause}"),
        }

        if is_failing && !self.is_failing {
            tracing::error!("the disk is failing: it has damaged data again soon after a repair; replace it");
        }
        let since_ms = if state == self.state && self.since_ms != 0 { self.since_ms } else { now_ms };
        *self = NodeHealth { state, cause, since_ms, is_failing };
    }
}

/// Describes a stall, if the oldest operation under way has this `age`.
pub fn stall(age: Duration) -> Option<String> {
    (age >= STALL_TIME).then(|| format!("an operation of the disk has not ended for {} s", age.as_secs()))
}

/// The state of a repair. Its words name no file and no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct RepairStatus {
    /// The work under way, or the reason for a wait with the way out.
    pub words: &'static str,
    /// The groups that still need a copy. A replica counts as one.
    pub groups_left: usize,
    /// The bytes that have arrived for this repair.
    pub copied_bytes: u64,
}

/// The recent repairs of a disk. They set the pause before the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairHistory {
    /// The repairs in a row that each began soon after another one.
    pub relapses: u32,
    /// The end of the last repair, in milliseconds since 1970; 0 for none.
    pub ended_ms: u64,
}

impl RepairHistory {
    fn is_recent(&self, now_ms: u64) -> bool {
        self.ended_ms != 0 && now_ms.abs_diff(self.ended_ms) < RELAPSE_MS
    }

    /// Records new damage. Returns the pause before its repair.
    pub fn begin(&mut self, now_ms: u64) -> Duration {
        self.relapses = if self.is_recent(now_ms) { self.relapses.saturating_add(1) } else { 0 };
        self.relapses
            .checked_sub(1)
            .map_or(Duration::ZERO, |more| (PAUSE_MIN * 4_u32.saturating_pow(more)).min(PAUSE_MAX))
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
    fn the_worst_finding_counts_from_its_beginning() {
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
    fn repairs_in_a_row_wait_longer_and_longer() {
        let mut history = RepairHistory::default();
        let mut repair = |now_ms| {
            let pause = history.begin(now_ms);
            history.ended_ms = now_ms;
            (pause.as_secs(), history.is_failing(now_ms))
        };
        assert_eq!([1, 2, 3].map(&mut repair), [(0, false), (5, true), (20, true)]);
        assert_eq!((4..99).map(&mut repair).max(), Some((1800, true)));
        assert_eq!(repair(99 + RELAPSE_MS), (0, false));
    }
}
