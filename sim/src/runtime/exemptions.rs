//! Exemptions: faults and operator actions that suspend a rule for particular nodes and time intervals.
//!
//! The world records the faults it injects, and operators record their own actions. Each rule specifies the causes that
//! suspend it, the nodes it covers and the interval in which it must hold; an exemption applies only if it matches all
//! three. Sweeps report how often each rule was applied or skipped, which exposes rules that are rarely checked.
//!
//! | Cause | Duration | Tolerated on that node |
//! |---|---|---|
//! | Disk error or corrupt file | until restart | storage errors, an error exit, late syncs |
//! | Hung disk or paused machine | while it lasts | late syncs and redirects, except the final sync before an exit with status 0 |
//! | Crash or power loss | until restart | lost replies, loss of writes that were not promised to be durable |
//! | Replaced directory, `DEBUG RELOAD NOSAVE` | until the other data is loaded | loss of later writes |
//! | Uncoordinated role change | until all nodes are healthy | lost writes, on all nodes |
//! | Partition, reset or network delay | while it lasts | lost replies, on all nodes |
//!
//! In a cluster, a fault on any node allows lost replies for ten more seconds, but never a lost write. Because cluster
//! time cannot go backward, an abrupt fault also widens the clock tolerance for the rest of the run.

use crate::Fault;
use crate::host::world;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// How long a fault's effects may linger, for example during an election, a reconnect or replica catch-up.
const RECOVERY_WINDOW_NS: u64 = 10_000_000_000;
const SECOND_NS: u64 = 1_000_000_000;

/// The reason for an exemption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A process is killed, or its machine loses power.
    Crash,
    /// An operator action may have caused quorum loss.
    Outage,
    /// A disk operation fails.
    DiskError,
    /// A file is corrupted.
    Damage,
    /// A disk operation hangs, or a machine or thread is paused.
    Stall,
    /// A connection breaks.
    Reset,
    /// The network randomly delays data.
    LateBytes,
    /// An operator partitions the network.
    Partition,
    /// A clock jumps or changes speed.
    Clock,
    /// A node's hostname does not resolve to its address yet.
    Move,
    /// An operator wipes a node's data or replaces it with an older copy.
    OtherData,
    /// An operator changes the replication topology without a graceful handover.
    Roles,
    /// Recorded with every random or injected fault, so that a rule about an operator's own fault can tell when others
    /// interfered.
    Unplanned,
}

/// Causes that can explain a storage error.
pub const DISK: &[Cause] = &[Cause::DiskError, Cause::Damage];
/// Causes that can explain a late or missing sync.
pub const DISK_OR_STALL: &[Cause] = &[Cause::DiskError, Cause::Damage, Cause::Stall];
/// Causes that may lose a reply, depose a leader or break a link. Excludes graceful shutdowns and membership changes.
pub const ABRUPT: &[Cause] = &[
    Cause::Crash,
    Cause::Outage,
    Cause::DiskError,
    Cause::Damage,
    Cause::Stall,
    Cause::Reset,
    Cause::LateBytes,
    Cause::Partition,
    Cause::Clock,
    Cause::Roles,
];

/// The nodes covered by an exemption or rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    One(u8),
    All,
}

impl Nodes {
    fn overlap(self, other: Nodes) -> bool {
        self == other || self == Nodes::All || other == Nodes::All
    }
}

/// How long an exemption lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lasts {
    /// A duration in nanoseconds.
    For(u64),
    /// Until the affected node restarts.
    UntilRestart,
    /// Until an operator has confirmed that all nodes are healthy.
    UntilHealthy,
    /// For the rest of the run, because recovery cannot be observed.
    ToTheEnd,
}

#[derive(Debug)]
struct Exemption {
    cause: Cause,
    nodes: Nodes,
    lasts: Lasts,
    /// The exempt interval, which is never empty. Its end is [`OPEN`] until known.
    during_ns: Range<u64>,
}

const OPEN: u64 = u64::MAX;

/// How often a rule was applied, and how often it was skipped because of an exemption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleCount {
    pub applied: u64,
    pub skipped: u64,
}

/// Counters keyed by rule name.
pub type RuleCounts = BTreeMap<String, RuleCount>;

/// The exemptions recorded during a run.
#[derive(Debug, Default)]
pub struct Exemptions {
    all: Vec<Exemption>,
    counts: BTreeMap<&'static str, RuleCount>,
}

impl Exemptions {
    /// Records an exemption starting at `now_ns`.
    pub(crate) fn add(&mut self, cause: Cause, nodes: Nodes, lasts: Lasts, now_ns: u64) {
        // Skip duplicates, because a failing disk can report the same error thousands of times.
        let is_same =
            |existing: &Exemption| existing.cause == cause && existing.nodes == nodes && existing.lasts == lasts;
        if lasts == Lasts::UntilRestart
            && self.all.iter().any(|existing| is_same(existing) && existing.during_ns.end == OPEN)
        {
            return;
        }

        let end_ns = if let Lasts::For(ns) = lasts { now_ns.saturating_add(ns.max(1)) } else { OPEN };
        self.all.push(Exemption { cause, nodes, lasts, during_ns: now_ns..end_ns });
    }

    /// Records a fault that has fired. `node` is the running thread's node, and `started` lists every node started so
    /// far.
    pub(crate) fn add_fault(&mut self, fault: Fault, node: u8, started: &[u8], now_ns: u64) {
        let mut add = |cause, nodes, lasts| {
            self.add(cause, nodes, lasts, now_ns);
            self.add(Cause::Unplanned, nodes, lasts, now_ns);
        };

        match fault {
            Fault::Crash { .. } => add(Cause::Crash, Nodes::One(node), Lasts::UntilRestart),
            Fault::Outage { .. } => {
                for node in started {
                    add(Cause::Crash, Nodes::One(*node), Lasts::UntilRestart);
                }
            }
            // After a failed write or sync, the storage refuses writes until it is opened again.
            Fault::SyncFail { .. } | Fault::WriteFail { .. } | Fault::NoSpace { .. } | Fault::ReadError { .. } => {
                add(Cause::DiskError, Nodes::One(node), Lasts::UntilRestart);
            }
            Fault::Stall { ns } => add(Cause::Stall, Nodes::One(node), Lasts::For(ns)),
            Fault::Pause { node, ns, .. } => add(Cause::Stall, Nodes::One(node), Lasts::For(ns)),
            Fault::Clock { node, .. } => add(Cause::Clock, Nodes::One(node), Lasts::For(0)),

            // A network fault affects both ends of a link, so exempt all nodes.
            Fault::FrameLost => add(Cause::Reset, Nodes::All, Lasts::For(0)),
            Fault::FrameLate { ns } | Fault::FrameTwice { ns } => add(Cause::LateBytes, Nodes::All, Lasts::For(ns)),
            Fault::Cut { seconds, .. } => add(Cause::LateBytes, Nodes::All, Lasts::For(seconds * SECOND_NS)),
            Fault::Slow { ns, seconds, .. } => add(Cause::LateBytes, Nodes::All, Lasts::For(seconds * SECOND_NS + ns)),

            // Short reads and delayed threads grant no exemption. The remaining faults do not occur in server runs.
            _ => {}
        }
    }

    /// Ends the exemptions for a node's previous process.
    pub(crate) fn note_start(&mut self, node: u8, now_ns: u64) {
        self.end(now_ns, |exemption| exemption.lasts == Lasts::UntilRestart && exemption.nodes == Nodes::One(node));
    }

    /// Ends the exemptions that last until all nodes are healthy. The health check started at `check_start_ns`.
    pub fn note_healthy(&mut self, check_start_ns: u64, now_ns: u64) {
        self.end(now_ns, |exemption| {
            exemption.lasts == Lasts::UntilHealthy && exemption.during_ns.start < check_start_ns
        });
    }

    fn end(&mut self, now_ns: u64, is_over: impl Fn(&Exemption) -> bool) {
        for exemption in &mut self.all {
            if exemption.during_ns.end == OPEN && is_over(exemption) {
                exemption.during_ns.end = now_ns.max(exemption.during_ns.start + 1);
            }
        }
    }

    fn overlap(&self, causes: &[Cause], nodes: Nodes, during_ns: &Range<u64>) -> bool {
        self.all.iter().any(|exemption| {
            let overlaps_in_time =
                exemption.during_ns.start < during_ns.end && during_ns.start < exemption.during_ns.end;
            overlaps_in_time && exemption.nodes.overlap(nodes) && causes.contains(&exemption.cause)
        })
    }

    pub fn counts(&self) -> RuleCounts {
        self.counts.iter().map(|(rule, count)| ((*rule).to_owned(), *count)).collect()
    }
}

/// Records an exemption starting now.
pub fn add_exemption(cause: Cause, nodes: Nodes, lasts: Lasts) {
    let world = world();
    let mut core = world.core.borrow_mut();
    let now_ns = core.now_ns;
    core.exemptions.add(cause, nodes, lasts, now_ns);
}

/// Returns whether any of the causes affected any of the nodes during the interval.
pub fn is_exempt(causes: &[Cause], nodes: Nodes, during_ns: Range<u64>) -> bool {
    world().core.borrow().exemptions.overlap(causes, nodes, &during_ns)
}

/// Returns whether a rule applies, meaning that no exemption matches, and updates its counters.
pub fn applies(rule: &'static str, causes: &[Cause], nodes: Nodes, during_ns: Range<u64>) -> bool {
    count(rule, !is_exempt(causes, nodes, during_ns))
}

/// Counts a rule as applied or skipped, and returns `is_applied`.
pub fn count(rule: &'static str, is_applied: bool) -> bool {
    let world = world();
    let mut core = world.core.borrow_mut();
    let count = core.exemptions.counts.entry(rule).or_default();
    if is_applied {
        count.applied += 1;
    } else {
        count.skipped += 1;
    }
    is_applied
}

/// Returns the open-ended interval that starts at `ns`.
pub fn since(ns: u64) -> Range<u64> {
    ns..OPEN
}

/// Like [`since`], but extended backwards to cover earlier faults whose effects may linger.
pub fn lately(ns: u64) -> Range<u64> {
    since(ns.saturating_sub(RECOVERY_WINDOW_NS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exemption_covers_its_cause_node_and_interval() {
        let mut exemptions = Exemptions::default();
        exemptions.add_fault(Fault::Stall { ns: 50 }, 2, &[1, 2], 100);
        assert!(exemptions.overlap(DISK_OR_STALL, Nodes::One(2), &(149..200)));
        assert!(exemptions.overlap(&[Cause::Unplanned], Nodes::All, &(0..101)));

        assert!(!exemptions.overlap(DISK, Nodes::One(2), &since(0)));
        assert!(!exemptions.overlap(DISK_OR_STALL, Nodes::One(1), &since(0)));
        assert!(!exemptions.overlap(DISK_OR_STALL, Nodes::One(2), &since(150)));
        assert!(!exemptions.overlap(DISK_OR_STALL, Nodes::One(2), &(0..100)));
    }

    #[test]
    fn a_disk_error_exempts_only_the_affected_process() {
        let mut exemptions = Exemptions::default();
        exemptions.add_fault(Fault::WriteFail { salt: 0 }, 2, &[1, 2], 100);
        exemptions.note_start(1, 200);
        exemptions.note_healthy(200, 210);
        assert!(exemptions.overlap(DISK, Nodes::One(2), &since(5000)));

        exemptions.note_start(2, 300);
        assert!(exemptions.overlap(DISK, Nodes::One(2), &since(299)));
        assert!(!exemptions.overlap(DISK, Nodes::One(2), &since(300)));
    }

    #[test]
    fn a_health_check_ends_only_earlier_outages() {
        let mut exemptions = Exemptions::default();
        exemptions.add(Cause::Outage, Nodes::All, Lasts::UntilHealthy, 100);
        exemptions.note_healthy(90, 110);
        assert!(exemptions.overlap(ABRUPT, Nodes::One(1), &since(500)));

        exemptions.note_healthy(120, 130);
        assert!(!exemptions.overlap(ABRUPT, Nodes::One(1), &since(130)));
    }
}
