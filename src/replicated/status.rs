//! [`Status`]: the cluster as one node sees it.

use std::fmt;

use super::node::{GROUP, MapNode};
use crate::cluster::metadata::NodeState;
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
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for NodeStatus { address, votes, is_leaving, lag } in &self.nodes {
            let role = match () {
                () if self.leader.as_ref() == Some(address) => "leads",
                () if *is_leaving => "leaves",
                () if *votes => "follows",
                () => "joins",
            };
            let state = lag.map_or("not connected".to_owned(), |lag| format!("{role}, {lag} entries behind"));
            writeln!(f, "{address}{}: {state}", if *address == self.own { " (this node)" } else { "" })?;
        }
        Ok(())
    }
}

impl<P: Platform> MapNode<P> {
    pub(super) fn own_address(&self) -> String {
        self.membership.links.members().node(self.membership.number).to_string()
    }

    pub(super) fn status(&self) -> Status {
        let (membership, metadata) = (&self.membership, self.membership.known_metadata());
        let (members, [voters, _]) = (membership.links.members(), membership.own_voters(GROUP));
        let applied =
            |node| if node == membership.number { Some(self.applied()) } else { membership.links.applied(node) };
        let latest = members.all().filter_map(applied).max().unwrap_or(0);
        let standing = |node| Some(metadata.as_ref()?.nodes.get(&node)?.standing);
        let describe = |node| NodeStatus {
            address: members.node(node).to_string(),
            votes: voters.contains(&node),
            is_leaving: standing(node).is_some_and(|standing| standing != NodeState::Active),
            lag: applied(node).map(|applied| latest.saturating_sub(applied)),
        };
        let leader = membership.reached_leader(GROUP).and_then(|leader| members.address(leader));
        Status {
            own: self.own_address(),
            leader: leader.map(ToString::to_string),
            nodes: members.all().map(describe).collect(),
        }
    }

    /// Says why a call may have got no answer.
    pub(super) fn obstacle(&self) -> String {
        let (membership, members) = (&self.membership, self.membership.links.members());
        let missing = members.others().filter(|node| !membership.links.is_up(*node));
        let missing = missing.map(|node| members.node(node).to_string()).collect::<Vec<_>>().join(" and ");
        let refusal = membership.links.refusal().map(|why| format!(" ({why})")).unwrap_or_default();
        match membership.reached_leader(GROUP).and_then(|leader| members.address(leader)) {
            _ if membership.links.cluster() == 0 && !missing.is_empty() => {
                format!("a new cluster needs all its nodes, and this one waits for {missing}{refusal}")
            }
            Some(leader) => format!("{leader} leads, and is busy or lacks a majority; see Cluster::timeout"),
            None if missing.is_empty() => "the nodes choose a leader".to_owned(),
            None => {
                format!("a majority of {} nodes has to run, and this one waits for {missing}{refusal}", members.len())
            }
        }
    }
}
