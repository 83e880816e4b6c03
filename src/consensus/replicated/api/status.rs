//! [`Status`]: one node's view of the cluster, and the [`StatusChanges`] stream of updates.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use crate::cluster::metadata::NodeState;
use crate::replicated::node::{GROUP, MapNode};
use crate::replicated::supervisor::Shared;
use aidb_engine::base::health::{HealthState, NodeHealth};
use aidb_engine::log::notifier::WakerKey;

/// One node's view of the cluster; see [`Replicated::status`](crate::replicated::Replicated::status). Its `Display`
/// output has one line per node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The address of this node.
    pub own: String,
    /// The leader's address, or `None` if no leader is reachable.
    pub leader: Option<String>,
    /// All nodes, in the order in which they joined.
    pub nodes: Vec<NodeStatus>,
    /// The highest term that this node has seen. Every election starts a new term.
    pub term: u64,
    /// The staleness of [`local`](crate::replicated::Replicated::local): the time since it was last known to be
    /// current, accurate to about two seconds. It is zero while the node keeps up with a leader. After a restart it is
    /// measured from the node's last write, and is `None` if that is unknown.
    pub local_age: Option<Duration>,
}

impl Status {
    /// Returns whether this node is the leader. A partitioned leader takes up to two seconds to notice, and another may
    /// be elected meanwhile, so use a lease-based lock for work that must never run twice.
    pub fn is_leader(&self) -> bool {
        self.leader.as_ref() == Some(&self.own)
    }

    /// Strips the constantly changing fields, so that comparing two statuses detects only significant changes.
    fn normalized(&self) -> Status {
        let without_cause = |mut health: NodeHealth| {
            health.cause.clear();
            health
        };
        let normalized = |node: &NodeStatus| NodeStatus {
            lag: node.lag.map(|_| 0),
            health: node.health.clone().map(without_cause),
            ..node.clone()
        };
        let nodes = self.nodes.iter().map(normalized).collect();
        Status { nodes, local_age: None, ..self.clone() }
    }
}

/// One node's entry in a [`Status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's address.
    pub address: String,
    /// Whether the node is a voter. A joining node becomes one once it has caught up.
    pub votes: bool,
    /// Whether the node is being removed and will shut down.
    pub is_leaving: bool,
    /// How many log entries the node had yet to apply at its last report (sent twice a second), or `None` if it is not
    /// connected.
    pub lag: Option<u64>,
    /// The node's disk and data health, or `None` if it is not connected or runs a release older than 0.1.1.
    pub health: Option<NodeHealth>,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for NodeStatus { address, votes, is_leaving, lag, health } in &self.nodes {
            let role = if self.leader.as_ref() == Some(address) {
                "leads"
            } else if *is_leaving {
                "leaves"
            } else if *votes {
                "follows"
            } else {
                "joins"
            };

            write!(f, "{address}")?;
            if *address == self.own {
                write!(f, " (this node)")?;
            }
            match lag {
                Some(lag) => write!(f, ": {role}, {lag} entries behind")?,
                None => write!(f, ": not connected")?,
            }
            if let Some(health) = health
                && health.state != HealthState::Healthy
            {
                write!(f, "; {}: {}", health.state, health.cause)?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Yields the current [`Status`], then a new one after each change; see
/// [`Replicated::changes`](crate::replicated::Replicated::changes).
///
/// It is both a blocking [`Iterator`] and a runtime-independent [`Stream`]. A slow reader sees only the latest status.
/// When the node stops, the stream yields a final status without a leader and then ends.
#[must_use = "it does nothing until it is iterated"]
pub struct StatusChanges {
    shared: Arc<Shared>,
    last: Option<Status>,
    waker: WakerKey,
}

impl StatusChanges {
    pub(crate) fn new(shared: Arc<Shared>) -> StatusChanges {
        StatusChanges { shared, last: None, waker: WakerKey::default() }
    }

    /// Waits for the next status. Returns `None` once the node has stopped.
    pub async fn recv(&mut self) -> Option<Status> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn poll_change(&mut self) -> Poll<Option<Status>> {
        let has_stopped = self.shared.failure().is_some();
        let status = match self.shared.node() {
            Ok(node) => Some(node.status()),
            Err(_) => self.last.clone().map(|last| Status { leader: None, ..last }),
        };

        let normalized = status.as_ref().map(Status::normalized);
        if normalized != self.last {
            self.last = normalized;
            return Poll::Ready(status);
        }
        if has_stopped { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl Iterator for StatusChanges {
    type Item = Status;

    fn next(&mut self) -> Option<Status> {
        let shared = self.shared.clone();
        shared.status_changed.wait(None, || self.poll_change()).flatten()
    }
}

impl Stream for StatusChanges {
    type Item = Status;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Status>> {
        let changes = self.get_mut();
        changes.shared.status_changed.enter(&mut changes.waker, context);
        changes.poll_change()
    }
}

impl Drop for StatusChanges {
    fn drop(&mut self) {
        self.shared.status_changed.leave(&mut self.waker);
    }
}

impl fmt::Debug for StatusChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StatusChanges").finish_non_exhaustive()
    }
}

impl MapNode {
    /// Returns the [age](Status::local_age) of the local data, resetting it first if the node is caught up.
    pub(crate) fn local_age(&self) -> Option<Duration> {
        let membership = &self.membership;
        let now_ms = self.membership.now_ms();
        let is_caught_up = |leader| {
            leader == membership.number || membership.links.applied(leader).is_some_and(|index| index <= self.applied())
        };
        if membership.reached_leader(GROUP).is_some_and(is_caught_up) {
            self.current_ms.store(now_ms, Ordering::Relaxed);
        }

        let current_ms = self.current_ms.load(Ordering::Relaxed);
        if current_ms == 0 {
            return None;
        }
        Some(Duration::from_millis(now_ms.saturating_sub(current_ms)))
    }

    pub(crate) fn own_address(&self) -> String {
        self.membership.links.members().node(self.membership.number).to_string()
    }

    pub(crate) fn status(&self) -> Status {
        let membership = &self.membership;
        let metadata = self.membership.known_metadata();
        let members = membership.links.members();
        let [voters, _] = membership.own_voters(GROUP);

        let applied =
            |node| if node == membership.number { Some(self.applied()) } else { membership.links.applied(node) };
        let latest = members.all().filter_map(applied).max().unwrap_or(0);
        let standing = |node| Some(metadata.as_ref()?.nodes.get(&node)?.standing);
        let describe = |node| NodeStatus {
            address: members.node(node).to_string(),
            votes: voters.contains(&node),
            is_leaving: standing(node).is_some_and(|standing| standing != NodeState::Active),
            lag: applied(node).map(|applied| latest.saturating_sub(applied)),
            health: membership.links.vitals(node).map(|vitals| vitals.health),
        };

        let leader = membership.reached_leader(GROUP).and_then(|leader| members.address(leader));
        Status {
            own: self.own_address(),
            leader: leader.map(ToString::to_string),
            nodes: members.all().map(describe).collect(),
            term: membership.node.term(GROUP),
            local_age: self.local_age(),
        }
    }

    /// Explains why a call may have gone unanswered.
    pub(crate) fn timeout_reason(&self) -> String {
        let membership = &self.membership;
        let members = self.membership.links.members();
        let missing = members.others().filter(|node| !membership.links.is_up(*node));
        let missing = missing.map(|node| members.node(node).to_string()).collect::<Vec<_>>().join(" and ");
        let refusal = membership.links.refusal().map(|reason| format!(" ({reason})")).unwrap_or_default();
        let leader = membership.reached_leader(GROUP).and_then(|leader| members.address(leader));

        if membership.links.cluster() == 0 && !missing.is_empty() {
            return format!("a new cluster needs all its nodes, and this one is waiting for {missing}{refusal}");
        }
        match leader {
            Some(leader) => format!("the leader {leader} is busy or lacks a majority; see Cluster::timeout"),
            None if missing.is_empty() => "a leader election is in progress".to_owned(),
            None => {
                format!(
                    "a majority of {} nodes must be running, and this one is waiting for {missing}{refusal}",
                    members.len()
                )
            }
        }
    }
}
