//! Layer 3: multi-group Raft. Nodes agree on the order of entries in each group and never lose a committed entry.
//!
//! Entries are opaque bytes in this layer. A [`StateMachine`] interprets them, and a [`Net`](crate::env::Net) carries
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
//! | `stopped` | reads the log of a stopped node |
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
//! [`Net`](crate::env::Net) must reach every node that appears in a target or sends messages.
//!
//! **Limits.** Before a group's first membership change, an initial node whose directory was wiped can rejoin once it
//! has contacted all the others. After that, it must join as a new node. A node restored from a stale copy of its
//! directory must not participate, and the transport rejects it using [`Node::identity`].

mod aliases;
mod bootstrap;
mod convert;
mod core;
mod entries;
mod fast_failover;
pub mod format;
mod group;
mod log;
pub mod machine;
pub mod members;
pub mod node;
mod outbox;
mod pin;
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
#[cfg(feature = "replicated")]
pub(crate) use group::RepairOrder;
pub(crate) use log::BASE;
pub use machine::{Confirmation, LeaderTerm, OnConfirmed, SnapshotReader, StateMachine, not_leader};
pub use members::{Members, TargetMembership};
pub use node::{Node, NodeConfig};
#[doc(hidden)]
pub use pin::LeadPin;
pub use stopped::{StoppedGroup, StoppedLog};
pub use types::{Entry, EntryId, Generation, GroupId, HardState, ReplicaId};

/// Aliases for names used in the first release.
#[doc(hidden)]
pub use self::{
    bootstrap::bootstrap as found,
    machine::{Answer, Fate, Held, Lead, lost},
    members::Wish,
    node::Member,
    types::{Life, Mark},
};

/// This layer's coverage points. A simulation campaign fails if it misses any of them.
pub const MARKS: &[&str] = &["raft.log_cut", "raft.replica_renewed", "raft.snapshot_offered", "raft.snapshot_taken"];

/// Planted bugs that tests can enable in this layer, with a description of each.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("raft_ack_before_sync", "a follower acknowledges entries or votes before they are durable (D1)"),
    ("raft_change_before_known", "a membership change starts before a majority knows of the previous one (D16)"),
    ("raft_cut_past_quiet_group", "log truncation deletes segments that hold an idle group's state"),
    ("raft_cut_to_applied", "the log drops entries that the state machine could lose in a crash (D5)"),
    ("raft_empty_replica_votes", "a replica without data gives its vote to any candidate (D13)"),
    ("raft_leads_before_applied", "a leader serves before it has applied earlier committed entries"),
    ("raft_learner_promoted_early", "a new member votes before it has the data (D14)"),
    ("raft_life_named_early", "the log records a snapshot's generation before the snapshot is complete (D6)"),
    ("raft_member_commit_not_synced", "a replica loses a committed membership change in a crash (D8)"),
    ("raft_old_proof_counts", "a read is confirmed by a read index requested before it arrived"),
    ("raft_past_of_lowest_term", "a replica that has lost its log recovers with its peers' lowest term"),
    ("raft_read_without_proof", "a read succeeds although the node may have lost leadership"),
    ("raft_replaced_suffix_kept", "entries that another leader has replaced come back when the log is opened"),
    ("raft_replica_number_reused", "an empty replica reuses the ID of one that has voted (D7)"),
    ("raft_reply_before_commit", "a write is confirmed before a majority has it"),
    ("raft_reply_with_earlier_entry", "a write is confirmed once the entry before it has committed"),
    (
        "raft_restored_replica_abstains",
        "a replica that crashed right after its first snapshot votes only once it has a leader (D13)",
    ),
    ("raft_rewrite_not_synced", "older segments are deleted before the new log base is durable"),
    ("raft_snapshot_awaited_for_ever", "a node gets no more entries after being offered a snapshot it does not need"),
    ("raft_snapshot_beside_index", "a snapshot's data is newer than its index"),
    ("raft_snapshot_keeps_unfinished", "a second snapshot for a follower keeps keys of an unfinished first one"),
    ("raft_sync_error_ignored", "a node continues after a failed sync (D4)"),
    ("raft_tombstone_not_synced", "the data of a replica is deleted while a crash may bring its log back (D7)"),
    ("raft_vote_before_sync", "a vote or vote request is sent before it is durable (D1)"),
    ("raft_vote_not_logged", "a node forgets its vote when it restarts (D1)"),
    ("raft_wiped_node_votes", "a node that has lost its log participates immediately, ignoring its earlier votes"),
];
