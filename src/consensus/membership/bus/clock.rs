//! [`Clocks`]: cluster time, the median of all node clocks, which is used for key expiry.
//!
//! A leader with a wrong clock would expire keys and locks early or late. Each node therefore uses its monotonic clock
//! plus an offset that changes only when the nodes agree, so a jump in one wall clock has no effect, even briefly. No
//! data safety guarantee depends on clocks.
//!
//! Each node reports its wall clock twice a second. Of the last `REPORTS_KEPT` reports, the least delayed is the most
//! accurate.
//!
//! | Median clocks | Cluster time |
//! |---|---|
//! | one, or two within a second of each other | follows them |
//! | two that disagree | follows the one it is close to, or else is unchanged |
//! | two that disagree, at startup | a peer's agreed time, or else the earlier clock, so that no key expires early |

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aidb_engine::base::sort::SharedSort;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Env, Mutex, NodeId};

/// Number of clock reports kept per node.
const REPORTS_KEPT: usize = 10;
/// Number of reports needed from a node before warning about clock skew.
const REPORTS_BEFORE_WARNING: usize = 5;
/// Minimum offset adjustment, in milliseconds. Smaller changes are ignored.
const MIN_ADJUSTMENT_MS: u64 = 100;
/// Clocks within this many milliseconds agree. Larger skew logs a warning, which is re-armed once it falls below half
/// this.
const SKEW_TOLERANCE_MS: u64 = 1000;
/// Sentinel for `dispute` once the clocks agree.
const NO_DISPUTE: u64 = u64::MAX;

/// A simultaneous reading of the local wall and monotonic clocks, in milliseconds.
#[derive(Clone, Copy)]
pub struct Reading {
    wall_ms: u64,
    mono_ms: u64,
}

fn mono_ms() -> u64 {
    Env::current().now().0 / 1_000_000
}

impl Reading {
    pub fn now() -> Reading {
        Reading { wall_ms: Env::current().wall().millis(), mono_ms: mono_ms() }
    }

    /// Returns the offset from the monotonic clock to `time_ms`.
    fn offset_to(self, time_ms: u64) -> i64 {
        time_ms.wrapping_sub(self.mono_ms).cast_signed()
    }

    fn wall_offset(self) -> i64 {
        self.offset_to(self.wall_ms)
    }
}

#[derive(Default)]
struct Reports {
    /// Each peer's recent wall clock reports, as offsets from the local monotonic clock.
    offsets: SortedMap<NodeId, VecDeque<i64>>,
    /// Whether cluster time is based on more than one clock. Also true in a single-node cluster.
    is_agreed: bool,
    has_warned: bool,
}

/// Cluster time: the local monotonic clock plus an offset that tracks the median of all wall clocks.
pub struct Clocks {
    reports: Mutex<Reports>,
    /// Offset from the monotonic clock to cluster time, in milliseconds.
    offset: AtomicI64,
    /// See [`dispute_ms`](Self::dispute_ms).
    dispute: AtomicU64,
}

impl Clocks {
    /// Initializes cluster time from the local wall clock.
    pub(super) fn new(local: Reading) -> Clocks {
        Clocks { reports: Default::default(), offset: AtomicI64::new(local.wall_offset()), dispute: AtomicU64::new(0) }
    }

    fn offset(&self) -> i64 {
        self.offset.load(Ordering::Relaxed)
    }

    /// Returns cluster time, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        mono_ms().saturating_add_signed(self.offset())
    }

    /// Like [`now_ms`](Self::now_ms), in microseconds.
    pub fn now_us(&self) -> u64 {
        (Env::current().now().0 / 1000).saturating_add_signed(self.offset().saturating_mul(1000))
    }

    /// Like [`now_ms`](Self::now_ms), but returns 0 until the nodes have agreed on the time.
    pub(super) fn agreed_ms(&self) -> u64 {
        if self.reports.lock().is_agreed { self.now_ms() } else { 0 }
    }

    /// While two clocks disagree, returns how far the later one is ahead of cluster time, which may still jump forward
    /// by that much. Returns `None` once the nodes agree.
    pub(crate) fn dispute_ms(&self) -> Option<u64> {
        Some(self.dispute.load(Ordering::SeqCst)).filter(|ms| *ms != NO_DISPUTE)
    }

    /// Returns how far cluster time is ahead of this node's wall clock. Differences that are too small to be
    /// corrected are 0.
    pub fn correction_ms(&self, local: Reading) -> i64 {
        Some(self.offset().saturating_sub(local.wall_offset()))
            .filter(|ms| ms.unsigned_abs() >= MIN_ADJUSTMENT_MS)
            .unwrap_or(0)
    }

    fn follow(&self, offset: i64) {
        if offset.abs_diff(self.offset()) >= MIN_ADJUSTMENT_MS {
            self.offset.store(offset, Ordering::Relaxed);
        }
    }

    /// Sets cluster time from the local wall clock. Used in a single-node cluster.
    pub(crate) fn follow_own(&self, local: Reading) {
        self.follow(local.wall_offset());
        self.reports.lock().is_agreed = true;
        self.dispute.store(NO_DISPUTE, Ordering::SeqCst);
    }

    /// Records a peer's wall clock and [`agreed_ms`](Self::agreed_ms), sampled shortly before `local`. Returns a
    /// warning to log if the local clock turns out to be wrong.
    pub fn note(&self, node: NodeId, other_ms: u64, agreed_ms: u64, local: Reading) -> Option<String> {
        let mut reports = self.reports.lock();
        if !reports.is_agreed && agreed_ms != 0 {
            reports.is_agreed = true;
            self.dispute.store(NO_DISPUTE, Ordering::SeqCst);
            self.follow(local.offset_to(agreed_ms));
        }

        let samples = reports.offsets.entry(node).or_default();
        samples.truncate(REPORTS_KEPT - 1);
        samples.push_front(local.offset_to(other_ms));
        // Network delay makes the peer's clock appear slow, so the highest offset is the most accurate.
        let others = reports.offsets.values().filter_map(|samples| samples.iter().max().copied());
        let mut offsets: Vec<i64> = others.chain([local.wall_offset()]).collect();
        offsets.order();
        let low = offsets[(offsets.len() - 1) / 2];
        let high = offsets[offsets.len() / 2];
        let current = self.offset();
        let nearer = if low.abs_diff(current) <= high.abs_diff(current) { low } else { high };
        let agree = low.abs_diff(high) < SKEW_TOLERANCE_MS;
        reports.is_agreed |= agree;

        // Readers load the time first, so they never see a time jump together with the dispute that preceded it.
        self.dispute.store(if reports.is_agreed { NO_DISPUTE } else { low.abs_diff(high) }, Ordering::SeqCst);
        if !reports.is_agreed {
            self.follow(low);
        } else if agree || nearer.abs_diff(current) < SKEW_TOLERANCE_MS {
            self.follow(nearer);
        }

        // Don't warn based on a connection's first reports, which may have been delayed in its buffer.
        let is_settled = reports.offsets[&node].len() >= REPORTS_BEFORE_WARNING;
        if !is_settled {
            return None;
        }
        reports.warning(self.correction_ms(local))
    }

    /// Discards a disconnected peer's clock reports.
    pub(super) fn forget(&self, node: NodeId) {
        self.reports.lock().offsets.remove(&node);
    }
}

impl Reports {
    fn warning(&mut self, correction: i64) -> Option<String> {
        let skew = correction.unsigned_abs();
        let is_skewed = skew >= SKEW_TOLERANCE_MS && self.is_agreed;
        if is_skewed == self.has_warned || (!is_skewed && skew >= SKEW_TOLERANCE_MS / 2) {
            return None;
        }

        self.has_warned = is_skewed;
        if !is_skewed {
            return None;
        }

        let direction = if correction < 0 { "ahead of" } else { "behind" };
        let seconds = skew as f64 / 1000.0;
        Some(format!(
            "this node's clock is {seconds:.1} s {direction} those of the other nodes: keys expire by their clocks, \
             and log timestamps will differ; synchronize it, for example with NTP"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Clocks = super::Clocks;

    /// The correct time when the monotonic clock reads 0.
    const TRUE_TIME: u64 = 100_000_000;
    const HOUR: u64 = 3_600_000;

    fn at(wall_ms: u64) -> Reading {
        Reading { wall_ms, mono_ms: 0 }
    }

    fn time(clocks: &Clocks) -> u64 {
        clocks.offset() as u64
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        let wrong = Clocks::new(at(TRUE_TIME - 60_000));
        let local = at(TRUE_TIME - 60_000);
        assert_eq!(wrong.note(NodeId(1), TRUE_TIME, 0, local), None, "two clocks cannot say which one is wrong");
        for _ in 1..REPORTS_BEFORE_WARNING {
            assert_eq!(wrong.note(NodeId(2), TRUE_TIME + 50, 0, local), None, "early reports may be stale");
        }
        let warning = wrong.note(NodeId(2), TRUE_TIME + 50, 0, local).unwrap();
        assert!(warning.contains("60.0 s behind"), "{warning}");
        assert_eq!(wrong.note(NodeId(2), TRUE_TIME, 0, local), None, "warns only once");
        assert_eq!((time(&wrong), wrong.correction_ms(local)), (TRUE_TIME, 60_000));
    }

    #[test]
    fn single_clock_jump_is_ignored() {
        for (others, step) in [
            (2, TRUE_TIME + HOUR),
            (2, TRUE_TIME - HOUR),
            (1, TRUE_TIME + HOUR),
            (1, TRUE_TIME - HOUR),
            (3, TRUE_TIME + HOUR),
        ] {
            for steps_here in [true, false] {
                let clocks = Clocks::new(at(TRUE_TIME));
                for node in 0..others {
                    clocks.note(NodeId(node), TRUE_TIME, 0, at(TRUE_TIME));
                }
                let (local, other) = if steps_here { (step, TRUE_TIME) } else { (TRUE_TIME, step) };
                for _ in 0..2 * REPORTS_KEPT {
                    clocks.note(NodeId(0), other, 0, at(local));
                    assert_eq!(time(&clocks), TRUE_TIME, "{others} others, {step}, {steps_here}");
                }
            }
        }
    }

    #[test]
    fn wrong_clock_at_startup_does_not_expire_keys_early() {
        for (local, agreed_ms) in [(TRUE_TIME + HOUR, TRUE_TIME), (TRUE_TIME - HOUR, TRUE_TIME), (TRUE_TIME + HOUR, 0)]
        {
            let clocks = Clocks::new(at(local));
            clocks.note(NodeId(2), TRUE_TIME, agreed_ms, at(local));
            assert_eq!(time(&clocks), TRUE_TIME);
        }
    }

    #[test]
    fn third_clock_resolves_disagreement() {
        let clocks = Clocks::new(at(TRUE_TIME));
        clocks.note(NodeId(2), TRUE_TIME - HOUR, 0, at(TRUE_TIME));
        assert_eq!((time(&clocks), clocks.dispute_ms()), (TRUE_TIME - HOUR, Some(HOUR)));
        clocks.note(NodeId(3), TRUE_TIME, 0, at(TRUE_TIME));
        assert_eq!((time(&clocks), clocks.dispute_ms()), (TRUE_TIME, None));
    }

    #[test]
    fn cluster_time_follows_the_majority() {
        let clocks = Clocks::new(at(TRUE_TIME));
        for node in 2..4 {
            clocks.note(NodeId(node), TRUE_TIME, 0, at(TRUE_TIME));
        }
        clocks.note(NodeId(2), TRUE_TIME + HOUR, 0, at(TRUE_TIME + HOUR));
        assert_eq!(time(&clocks), TRUE_TIME + HOUR);
    }

    #[test]
    fn a_slow_message_does_not_move_the_time() {
        let clocks = Clocks::new(at(TRUE_TIME));
        for delay in [0, 900, 1500, 30, 700] {
            for node in 2..4 {
                clocks.note(NodeId(node), TRUE_TIME - delay, 0, at(TRUE_TIME));
            }
        }
        assert_eq!(time(&clocks), TRUE_TIME);
    }
}
