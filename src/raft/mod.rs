//! Layer 3: Raft. Nodes agree on the order of entries in each of many groups, and never lose a committed entry.
//!
//! Entries are plain bytes here. A [`StateMachine`] gives them their meaning, and a [`Net`](crate::env::Net) carries the messages.
//!
//! | file | content |
//! |---|---|
//! | [`node`] | the calls of a node's owner |
//! | `node/round`, `node/worker`, `outbox` | the rounds of all groups: receive messages, propose, write, commit, apply |
//! | `node/background` | the work that rounds need not wait for: files of the log, flushes, snapshots |
//! | `group` | the part of one group in a round: leadership and its transfer, requests for confirmation, truncation |
//! | [`machine`] | the interface of the replicated data |
//! | `pin`, `succession` | a transfer of the leadership waits for work in progress; the election after a leader's process has ended |
//! | `core`, `convert` | the algorithm, by the crate `raft`, with guards around it |
//! | [`members`], `reconfigure` | the replicas of a group, and how its leader changes them |
//! | `bootstrap` | the log of the node that has the data with which a cluster begins |
//! | `recovering` | recovery of a replica that has lost its log, or never had one |
//! | `core/repair`, `group/repair` | a replica with damaged data gets a copy, while it goes on logging and voting |
//! | `group/splice`, `snapshot/relay` | a snapshot from the readable parts of several damaged replicas |
//! | `log`, `replay`, `entries`, [`mod@format`] | durable state: terms, votes and entries of all groups, in one log |
//! | `stopped` | reads the log of a stopped node |
//! | `snapshot` | sends snapshots to nodes that are too far behind for entries |
//! | [`wire`] | Raft messages and their format |
//!
//! **Rules**, which comments cite by number:
//!
//! - D1: no vote, vote request or acknowledgement leaves before the state that it depends on is synced. A leader counts itself only then.
//! - D3: a vote or term and the entries of the same round lie in one frame.
//! - D4: a failed write or sync stops the node. A full disk only makes it refuse entries.
//! - D5: the batch that applies entries also records the index of the last one. The log is truncated only up to the index that the state
//!   machine has made durable.
//! - D6: a snapshot is durable, under a new generation, before the log names that generation.
//! - D7: a replica that has lost or dropped its log gets a successor under a new number. The tombstone with that number is synced before
//!   any data is deleted. No message creates a replica.
//! - D8: the members are part of the applied state. A frame in which the commit index passes a change of the members also has the STATE
//!   that shows it. The change takes effect after that, so a replica that confirms a later change never forgets that this one is committed.
//! - D10: when the outcome of a request is unknown, the client loses its connection. It gets no error that it would retry.
//!
//! - D13: a replica votes and starts elections only after it has a snapshot whose members name it.
//! - D14: a new member learns before it votes. One change is under way at a time, and no leader removes itself.
//! - D16: a change is finished once a majority of the voters knows that it is committed. Only then does the next one begin, and only then
//!   may a former member be deleted. Otherwise a single later death could stop the group for good.
//!
//! The state machine gets an entry once it is committed, and durable here.
//!
//! **To change the members** of a group while it serves:
//!
//! | call | effect |
//! |---|---|
//! | [`Node::open`] with [`NodeConfig::nodes`] 0 | an empty node, which may join groups. Its number is new to the cluster |
//! | [`Node::set_target`] at all nodes, and after each start | the leader brings the members to the [`TargetMembership`], step by step |
//! | [`Node::members`] | the present [`Members`]: voters, learners, and whether two majorities decide |
//! | [`Node::settled`] | the members match the target: nodes that are no members any more may be closed and deleted |
//! | [`Node::renew`] | a node that stays drops its replica of one group, or prepares a new one |
//!
//! To replace a dead node, set a target with a new one instead: a majority of the voters is enough. The [`Net`](crate::env::Net) must reach
//! every node that is named by a target or sends messages.
//!
//! **Limits.** Until the members of a group first change, an initial node with an emptied directory takes part
//! again once it has reached all others; later it must join as a new node. A node with an older copy of its directory must not take part:
//! the transport refuses it by [`Node::identity`].

mod bootstrap;
mod convert;
mod core;
mod entries;
pub mod format;
mod former_names;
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
mod succession;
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

/// Names of the first release.
#[doc(hidden)]
pub use self::{
    bootstrap::bootstrap as found,
    machine::{Answer, Fate, Held, Lead, lost},
    members::Wish,
    node::Member,
    types::{Life, Mark},
};

/// Coverage marks of this layer; a campaign that never reaches one of them fails.
pub const MARKS: &[&str] = &["raft.log_cut", "raft.replica_renewed", "raft.snapshot_offered", "raft.snapshot_taken"];

/// Bugs that a test can switch on in this layer, each with its effect.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("raft_ack_before_sync", "a follower confirms entries, or votes, before that is durable (D1)"),
    ("raft_change_before_known", "the members change again before a majority knows that they have changed (D16)"),
    ("raft_cut_past_quiet_group", "files go that have the state of a group in which nothing happens"),
    ("raft_cut_to_applied", "the log drops entries that a crash may take from the state machine (D5)"),
    ("raft_empty_replica_votes", "a replica without data gives its vote to any candidate (D13)"),
    ("raft_leads_before_applied", "a node leads before it has applied what was decided before"),
    ("raft_learner_promoted_early", "a new member votes before it has the data (D14)"),
    ("raft_life_named_early", "the log names the data of a snapshot before that is whole (D6)"),
    ("raft_member_commit_not_synced", "a replica forgets in a crash that the members have changed (D8)"),
    ("raft_old_proof_counts", "a read is confirmed by a proof that was asked for before it arrived"),
    ("raft_past_of_lowest_term", "a replica that has lost its log takes the lowest term of the others as its past"),
    ("raft_read_without_proof", "a read counts although the node may have lost its lead"),
    ("raft_replaced_suffix_kept", "entries that another leader has replaced come back when the log is opened"),
    ("raft_replica_number_reused", "an empty replica has the number of one that has voted (D7)"),
    ("raft_reply_before_commit", "a write is confirmed before a majority has it"),
    ("raft_reply_with_earlier_entry", "a write is confirmed once the entry before it has committed"),
    (
        "raft_restored_replica_abstains",
        "a replica that crashed right after its first snapshot votes only once it has a leader (D13)",
    ),
    ("raft_rewrite_not_synced", "what the log begins with is not durable when older files go"),
    (
        "raft_snapshot_awaited_for_ever",
        "a node gets no more entries if it had all that is in the snapshot it was offered",
    ),
    ("raft_snapshot_beside_index", "the data of a snapshot is later than its index says"),
    ("raft_snapshot_keeps_unfinished", "a second snapshot for a follower keeps keys of an unfinished first one"),
    ("raft_sync_error_ignored", "a node goes on after the device has failed to keep something (D4)"),
    ("raft_tombstone_not_synced", "the data of a replica is deleted while a crash may bring its log back (D7)"),
    ("raft_vote_before_sync", "a vote, or a request for one, leaves before it is durable (D1)"),
    ("raft_vote_not_logged", "a node that restarts does not know whom it has voted for (D1)"),
    ("raft_wiped_node_votes", "a node that has lost its log takes part at once, as if it had promised nothing"),
];
