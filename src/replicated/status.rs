//! [`Status`]: the cluster as one node sees it. [`StatusChanges`] waits for the next one.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use super::node::{GROUP, MapNode};
use super::supervisor::Shared;
use crate::base::health::{HealthState, NodeHealth};
use crate::cluster::metadata::NodeState;
use crate::env::StdEnv;
use crate::log::notifier::WakerKey;
use crate::runtime::Platform;

/// The cluster as one node sees it; see [`Replicated::status`](super::Replicated::status). It prints as a line for each node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The address of this node.
    pub own: String,
    /// The address of the leader; none if this node reaches none.
    pub leader: Option<String>,
    /// All nodes, in the order in which they came.
    pub nodes: Vec<NodeStatus>,
    /// The latest term that this node knows. Each election begins a higher one.
    pub term: u64,
    /// The time since [`local`](super::Replicated::local) was last known to be current, to about two seconds. It is zero while the node
    /// keeps up with a leader. After a restart it counts from the last write that the node has; none if that is not known.
    pub local_age: Option<Duration>,
}

impl Status {
    /// Returns whether this node leads. A leader that is cut off notices that within two seconds, and another one may lead meanwhile. So
    /// work that must never run twice needs a lock with a lease.
    pub fn is_leader(&self) -> bool {
        self.leader.as_ref() == Some(&self.own)
    }

    /// Returns the status without the figures that change all the time.
    fn outline(&self) -> Status {
        let steady = |health: NodeHealth| NodeHealth { cause: String::new(), ..health };
        let outline = |node: &NodeStatus| NodeStatus {
            lag: node.lag.map(|_| 0),
            health: node.health.clone().map(steady),
            ..node.clone()
        };
        let nodes = self.nodes.iter().map(outline).collect();
        Status { nodes, local_age: None, ..self.clone() }
    }
}

/// One node of a [`Status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// Its address.
    pub address: String,
    /// Whether it counts for the majority. A node that joins does once it has all data.
    pub votes: bool,
    /// Whether it was forgotten, and is about to end.
    pub is_leaving: bool,
    /// The entries of the log that it had not applied when it last reported, which it does twice a second. None if it is not connected.
    pub lag: Option<u64>,
    /// The state of its disk and data. None if it is not connected, or runs a release before 0.1.1.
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

/// The [`Status`] now, and after each change; see [`Replicated::changes`](super::Replicated::changes).
///
/// It is an [`Iterator`] that blocks, and a [`Stream`] for any runtime. A slow reader gets only the latest status. When the node ends, the
/// last status has no leader, and then this ends too.
#[must_use = "it does nothing until it is iterated"]
pub struct StatusChanges<P: Platform = StdEnv> {
    shared: Arc<Shared<P>>,
    last: Option<Status>,
    waker: WakerKey,
}

impl<P: Platform> StatusChanges<P> {
    pub(super) fn new(shared: Arc<Shared<P>>) -> StatusChanges<P> {
        StatusChanges { shared, last: None, waker: WakerKey::default() }
    }

    /// Awaits the next status; none once the node has ended.
    pub async fn recv(&mut self) -> Option<Status> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn step(&mut self) -> Poll<Option<Status>> {
        let has_ended = self.shared.failure().is_some();
        let status = match self.shared.node() {
            Ok(node) => Some(node.status()),
            Err(_) => self.last.clone().map(|last| Status { leader: None, ..last }),
        };

        let outline = status.as_ref().map(Status::outline);
        if outline != self.last {
            self.last = outline;
            return Poll::Ready(status);
        }
        if has_ended { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl<P: Platform> Iterator for StatusChanges<P> {
    type Item = Status;

    fn next(&mut self) -> Option<Status> {
        let shared = self.shared.clone();
        shared.status_changed.wait(None, || self.step()).flatten()
    }
}

impl<P: Platform> Stream for StatusChanges<P> {
    type Item = Status;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Status>> {
        let changes = self.get_mut();
        changes.shared.status_changed.enter(&mut changes.waker, context);
        changes.step()
    }
}

impl<P: Platform> Drop for StatusChanges<P> {
    fn drop(&mut self) {
        self.shared.status_changed.leave(&mut self.waker);
    }
}

impl<P: Platform> fmt::Debug for StatusChanges<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StatusChanges").finish_non_exhaustive()
    }
}

impl<P: Platform> MapNode<P> {
    /// Records whether the data here is current, and returns its [age](Status::local_age).
    pub(super) fn local_age(&self) -> Option<Duration> {
        let membership = &self.membership;
        let now_ms = self.membership.now_ms();
        let keeps_up = |leader| {
            leader == membership.number || membership.links.applied(leader).is_some_and(|index| index <= self.applied())
        };
        if membership.reached_leader(GROUP).is_some_and(keeps_up) {
            self.current_ms.store(now_ms, Ordering::Relaxed);
        }

        let current_ms = self.current_ms.load(Ordering::Relaxed);
        if current_ms == 0 {
            return None;
        }
        Some(Duration::from_millis(now_ms.saturating_sub(current_ms)))
    }

    pub(super) fn own_address(&self) -> String {
        self.membership.links.members().node(self.membership.number).to_string()
    }

    pub(super) fn status(&self) -> Status {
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

    /// Says why a call may have got no answer.
    pub(super) fn obstacle(&self) -> String {
        let membership = &self.membership;
        let members = self.membership.links.members();
        let missing = members.others().filter(|node| !membership.links.is_up(*node));
        let missing = missing.map(|node| members.node(node).to_string()).collect::<Vec<_>>().join(" and ");
        let refusal = membership.links.refusal().map(|why| format!(" ({why})")).unwrap_or_default();
        let leader = membership.reached_leader(GROUP).and_then(|leader| members.address(leader));

        if membership.links.cluster() == 0 && !missing.is_empty() {
            return format!("a new cluster needs all its nodes, and this one waits for {missing}{refusal}");
        }
        match leader {
            Some(leader) => format!("{leader} leads, and is busy or lacks a majority; see Cluster::timeout"),
            None if missing.is_empty() => "the nodes choose a leader".to_owned(),
            None => {
                format!("a majority of {} nodes has to run, and this one waits for {missing}{refusal}", members.len())
            }
        }
    }
}
