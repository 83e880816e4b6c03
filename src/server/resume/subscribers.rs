//! [`MovingSubscribers`]: tells a new leader to wait for subscribers before it counts them.
//!
//! Each *entry node*, which holds client sockets, tracks the leaders to which its subscribers were last attached. After
//! a leader change, it keeps reporting to all nodes that some are moving, until all have resumed or closed. Meanwhile
//! the leader holds back the requests that may count subscribers.
//!
//! Reports may be late or lost. The [handover](crate::publisher) then closes a subscriber that `PUBLISH` has
//! left out of its count.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::Duration;

use aidb_consensus::runtime::tasks::{Changes, Instant, timeout_at};
use aidb_env::Mutex;
use aidb_env::NodeId;
use aidb_env::planted;

/// How long a report holds unless it is repeated or withdrawn.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The leader as an entry node knows it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KnownLeader {
    pub(crate) node: NodeId,
    /// The entry node's own term, which is out of date while it has no replica.
    pub(crate) term: u64,
}

/// Represents one connection of this node until it is dropped. Holds the leader to which it was attached.
pub(crate) type LeaderGuard = Arc<KnownLeader>;

/// The leaders to which some connections are attached, with one entry for each.
#[derive(Default)]
pub(super) struct LeaderGuards(Mutex<Vec<Weak<KnownLeader>>>);

impl LeaderGuards {
    pub(super) fn register(&self, leader: KnownLeader) -> LeaderGuard {
        let mut guards = self.0.lock();
        guards.retain(|guard| guard.strong_count() > 0);
        guards.iter().filter_map(Weak::upgrade).find(|guard| **guard == leader).unwrap_or_else(|| {
            let guard = Arc::new(leader);
            guards.push(Arc::downgrade(&guard));
            guard
        })
    }

    pub(super) fn any(&self, matches: impl Fn(KnownLeader) -> bool) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).any(|guard| matches(*guard))
    }
}

/// This node's subscribers, and the nodes whose subscribers are between two leaders.
#[derive(Default)]
pub(crate) struct MovingSubscribers {
    own: LeaderGuards,
    /// The reporting nodes, and when their reports expire.
    reports: Mutex<Vec<(NodeId, Instant)>>,
    /// Lets requests check `reports` without locking it.
    has_reports: AtomicBool,
    changes: Changes,
}

impl MovingSubscribers {
    /// Registers a subscriber of this node that has a session on `leader`.
    pub(crate) fn register(&self, leader: KnownLeader) -> LeaderGuard {
        self.own.register(leader)
    }

    /// Returns whether a subscriber of this node has yet to resume in `term`, on the `leader` if that is known.
    pub(crate) fn has_own_before(&self, term: u64, leader: Option<NodeId>) -> bool {
        planted!("resume_settled_subscriber_awaited" => let leader = None);
        // The term also rises without a leader change, when this node gains a replica.
        self.own.any(|attached| attached.term < term && Some(attached.node) != leader)
    }

    /// Records whether subscribers of `node` are moving.
    pub(crate) fn note_report(&self, node: NodeId, are_moving: bool) {
        let mut reports = self.reports.lock();
        reports.retain(|(other, _)| *other != node);
        reports.extend(are_moving.then(|| (node, Instant::now() + REPORT_LIFETIME)));
        self.has_reports.store(!reports.is_empty(), SeqCst);
        drop(reports);
        if !are_moving {
            self.changes.notify();
        }
    }

    /// Returns until when subscribers are expected, or `None` if none are.
    pub(crate) fn expected_until(&self) -> Option<Instant> {
        if !self.has_reports.load(SeqCst) {
            return None;
        }
        let mut reports = self.reports.lock();
        reports.retain(|(_, expiry)| *expiry > Instant::now());
        self.has_reports.store(!reports.is_empty(), SeqCst);
        reports.iter().map(|(_, expiry)| *expiry).min()
    }

    /// Completes when no subscribers are expected.
    pub(crate) async fn arrived(&self) {
        while let Some(until) = self.expected_until() {
            // Ignore the result: the report may have been repeated.
            let _ = timeout_at(until, self.changes.until(|| self.expected_until().is_none())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_term_of_the_same_leader_moves_no_subscriber() {
        let subscribers = MovingSubscribers::default();
        let _subscriber = subscribers.register(KnownLeader { node: NodeId(1), term: 0 });

        assert!(!subscribers.has_own_before(4, Some(NodeId(1))));
        assert!(subscribers.has_own_before(5, None));
        assert!(subscribers.has_own_before(5, Some(NodeId(2))));
    }
}
