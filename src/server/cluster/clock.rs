//! [`Clocks`]: the difference between this node's clock and the median of all nodes' clocks.
//!
//! Keys expire by the clock of the leader. If that clock is wrong, a key ends early or late when the leadership moves. So every node adds a
//! correction to its clock, which leads to the median: one wrong clock of three has no effect. No promise of the cluster rests on clocks.
//!
//! Each node reports its clock twice a second. The report that travelled fastest, among the last [`KEPT`], is the most accurate.
//!
//! **Limit:** with fewer than three known clocks the correction stays as it is, since nobody can say which one is wrong.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};

use crate::env::NodeId;
use crate::server::host::Mutex;

/// The reports of each node to keep.
const KEPT: usize = 10;
/// Smaller changes of the correction are ignored, in milliseconds.
const CHANGE_MIN: i64 = 100;
/// The log warns of a larger correction, in milliseconds, and again after it was below half of that.
const WARNED_FROM: i64 = 1000;

/// The clocks of the other nodes, see the module.
#[derive(Default)]
pub(super) struct Clocks {
    /// The differences of each node's last reports to this node's clock, in milliseconds.
    reports: Mutex<BTreeMap<NodeId, VecDeque<i64>>>,
    correction: AtomicI64,
    has_warned: Mutex<bool>,
}

impl Clocks {
    /// Returns the milliseconds to add to this node's clock.
    pub(super) fn correction_ms(&self) -> i64 {
        self.correction.load(Ordering::Relaxed)
    }

    /// Records that another node's clock showed `other_ms` shortly before this one shows `own_ms`. Returns a warning for the log if this
    /// node's clock has turned out to be wrong.
    pub(super) fn note(&self, node: NodeId, other_ms: u64, own_ms: u64) -> Option<String> {
        let mut reports = self.reports.lock();
        let of = reports.entry(node).or_default();
        of.truncate(KEPT - 1);
        of.push_front(i64::try_from(i128::from(other_ms) - i128::from(own_ms)).unwrap_or_default());
        // A delay on the way makes the other clock seem late, so the highest difference is the best one.
        let others = reports.values().filter_map(|of| of.iter().max().copied());
        let current = self.correction_ms();
        let median = median(others.chain(std::iter::once(0)).collect(), current)?;
        if median.abs_diff(current) >= CHANGE_MIN.unsigned_abs() {
            self.correction.store(median, Ordering::Relaxed);
        }
        drop(reports);
        self.warning(self.correction_ms())
    }

    /// Forgets the reports of a node that is no longer connected.
    pub(super) fn forget(&self, node: NodeId) {
        self.reports.lock().remove(&node);
    }

    fn warning(&self, correction: i64) -> Option<String> {
        let mut has_warned = self.has_warned.lock();
        let is_off = correction.abs() >= WARNED_FROM;
        if is_off == *has_warned || !is_off && correction.abs() >= WARNED_FROM / 2 {
            return None;
        }
        *has_warned = is_off;
        let way = if correction < 0 { "ahead of" } else { "behind" };
        let seconds = correction.abs() as f64 / 1000.0;
        is_off.then(|| {
            format!(
                "this node's clock is {seconds:.1} s {way} those of the other nodes: keys expire by theirs, and times in logs differ; set \
                 it right, for example with NTP"
            )
        })
    }
}

/// Returns the median of at least three differences. Of two in the middle, it is the one nearer to `current`.
fn median(mut differences: Vec<i64>, current: i64) -> Option<i64> {
    differences.sort_unstable();
    let count = differences.len();
    let middle = [differences.get(count.saturating_sub(1) / 2)?, differences.get(count / 2)?];
    middle.into_iter().copied().min_by_key(|at| at.abs_diff(current)).filter(|_| count >= 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        let right = Clocks::default();
        assert_eq!(right.note(NodeId(2), 100_000, 100_000), None);
        assert_eq!(right.note(NodeId(3), 40_000, 100_000), None);
        assert_eq!(right.correction_ms(), 0);

        let wrong = Clocks::default();
        assert_eq!(wrong.note(NodeId(1), 100_000, 40_000), None);
        assert_eq!(wrong.correction_ms(), 0, "two clocks cannot say which one is wrong");
        let warning = wrong.note(NodeId(2), 100_050, 40_000).unwrap();
        assert!(warning.contains("60.0 s behind"), "{warning}");
        assert_eq!(wrong.correction_ms(), 60_000);
        assert_eq!(wrong.note(NodeId(2), 101_000, 41_000), None, "it is told once");
        wrong.forget(NodeId(1));
        wrong.note(NodeId(2), 41_000, 41_000);
        assert_eq!(wrong.correction_ms(), 60_000, "two clocks change nothing");
    }

    #[test]
    fn a_slow_message_does_not_move_the_clock() {
        let clocks = Clocks::default();
        for (number, delay) in [0, 900, 1500, 30, 700].into_iter().enumerate() {
            let now = 100_000 + 500 * number as u64;
            clocks.note(NodeId(2), now, now + delay);
            clocks.note(NodeId(3), now, now + delay);
        }
        assert_eq!(clocks.correction_ms(), 0);
        assert_eq!(median(vec![9, 1, 5, 700], 500), Some(9));
        assert_eq!((median(vec![0, 1], 0), median(vec![], 0)), (None, None));
    }
}
