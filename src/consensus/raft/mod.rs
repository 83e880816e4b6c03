//! Layer 3: multi-group Raft. Nodes agree on the order of entries in each group and never lose a committed entry.
//!
//! Entries are opaque bytes in this layer. A [`StateMachine`] interprets them, and a [`Net`](aidb_env::Net) carries
//! the messages. An entry is applied once it is both committed and locally durable.
//!
//! | file | content |
//! |---|---|
//! | [`node`] | the node's public API |
//! | `node/round`, `node/worker`, `outbox` | worker *rounds*: receive, propose, write, commit, apply |
//! | `node/background` | background work: log segments, flushes, snapshots |
//! | `group` | per-group work in a round: leadership, transfers, confirmation requests, truncation |
//! | [`machine`] | the state machine trait |
//! | `pin`, `fast_failover` | delaying a leadership transfer for in-flight work; fast failover when a leader exits |
//! | `core`, `convert` | a guarded wrapper around the `raft` crate (raft-rs) |
//! | [`members`], `reconfigure` | group membership and membership changes |
//! | `bootstrap` | creates the log for the node that holds a new cluster's seed data |
//! | `recovering` | recovery of a replica that has lost its log, or never had one |
//! | `core/repair`, `group/repair` | resyncs a corrupt replica while it keeps appending and voting |
//! | `group/splice`, `snapshot/relay` | assembles a snapshot from the readable parts of several corrupt replicas |
//! | `log`, `replay`, `entries`, [`mod@format`] | durable state: terms, votes and entries of all groups, in one log |
//! | `stopped`, `knobs` | reads the log of a stopped node; the thresholds that the simulator lowers |
//! | `snapshot` | sends snapshots to nodes that are too far behind for entries |
//! | [`wire`] | Raft messages and their format |
//!
//! **Rules**, which assertions and planted bugs cite by number:
//!
//! - D1: no vote, vote request or acknowledgement is sent before the state it depends on is synced. A leader counts
//!   itself toward the quorum only after that sync.
//! - D3: a round's term, vote and entries are written in one frame.
//! - D4: a failed write or sync stops the node. A full disk only makes it refuse entries.
//! - D5: the batch that applies entries also records the index of the last one. The log is truncated only up to the
//!   index that the state machine has made durable.
//! - D6: a snapshot is durable as a new *generation* (numbered copy of the data) before the log refers to it.
//! - D7: a replica that has lost or dropped its log is replaced by one with a new ID. The tombstone with that ID is
//!   synced before any data is deleted. Messages never create replicas.
//! - D8: membership is part of the applied state. The frame in which the commit index passes a membership change also
//!   holds a STATE that records this. The change takes effect afterwards, so a replica that acknowledges a later change
//!   never forgets that this one is committed.
//! - D10: when a request's outcome is unknown, the client is disconnected rather than sent an error it would retry.
//! - D13: a replica votes and campaigns only after it has a snapshot that lists it as a member.
//! - D14: a new member starts as a learner. Only one change is in progress at a time, and no leader removes itself.
//! - D16: a change is complete once a majority of voters know it is committed. Only then may the next one start or a
//!   removed member be deleted, because otherwise a single later failure could halt the group permanently.
//!
//! **Online membership changes** use these calls:
//!
//! | call | effect |
//! |---|---|
//! | [`Node::open`] with [`NodeConfig::nodes`] 0 | opens an empty node that can join groups; its ID must be new |
//! | [`Node::set_target`] on all nodes, and after each restart | the leader steps toward the [`TargetMembership`] |
//! | [`Node::members`] | the current [`Members`]: voters, learners, and whether the group is in joint consensus |
//! | [`Node::settled`] | the members match the target, so removed nodes can be closed and deleted |
//! | [`Node::renew`] | a node that stays drops its replica of one group, or prepares a new one |
//!
//! To replace a dead node, set a target that lists a new node in its place, which only needs a majority of voters. The
//! [`Net`](aidb_env::Net) must reach every node that appears in a target or sends messages.
//!
//! **Limits.** Before a group's first membership change, an initial node whose directory was wiped can rejoin once it
//! has contacted all the others. After that, it must join as a new node. A node restored from a stale copy of its
//! directory must not participate, and the transport rejects it using [`Node::identity`].

mod bootstrap;
mod convert;
mod core;
mod entries;
mod fast_failover;
pub mod format;
mod group;
pub(crate) mod knobs;
mod log;
pub mod machine;
pub mod members;
pub mod node;
mod outbox;
mod pin;
mod planted;
mod reconfigure;
mod recovering;
mod replay;
mod snapshot;
mod stopped;
#[cfg(test)]
mod tests;
pub mod types;
pub mod wire;

pub use bootstrap::{bootstrap, first_entry};
pub use group::RepairOrder;
pub(crate) use log::BASE;
pub use machine::{Confirmation, LeaderTerm, OnConfirmed, SnapshotReader, StateMachine, not_leader};
pub use members::{Members, TargetMembership};
pub use node::{Node, NodeConfig};
pub use pin::LeadPin;
pub use planted::{MARKS, PLANTED_BUGS};
pub use stopped::{StoppedGroup, StoppedLog};
pub use types::{Entry, EntryId, Generation, GroupId, HardState, ReplicaId};
