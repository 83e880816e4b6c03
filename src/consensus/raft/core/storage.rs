//! [`RaftStorage`]: exposes a replica's log and applied state to the `raft` crate.

use super::{ELECTION_TICKS, HEARTBEAT_TICKS};
use crate::raft::convert::{entry_to_proto, members_to_proto, snapshot_to_proto};
use crate::raft::knobs;
use crate::raft::log::GroupLog;
use crate::raft::members::Members;
use crate::raft::types::{EntryId, HardState, ReplicaId};
use ::raft::eraftpb as proto;
use ::raft::{Config, GetEntriesContext, RaftState, RawNode, Storage, StorageError};
use aidb_engine::base::{Error, Result};
use std::cell::OnceCell;

/// The raft-rs storage adapter for a group's log.
pub(super) struct RaftStorage {
    pub(super) log: GroupLog,
    /// The members as of `applied`.
    pub(super) members: Members,
    pub(super) applied: u64,
    /// Whether there is a gap between the applied data and the start of the log.
    pub(super) lacks_data: bool,
    /// The error from a failed read that the replica cannot continue without.
    pub(super) failure: OnceCell<Error>,
}

impl RaftStorage {
    pub(super) fn new(log: GroupLog, members: Members, applied: u64, lacks_data: bool) -> RaftStorage {
        RaftStorage { log, members, applied, lacks_data, failure: OnceCell::new() }
    }

    /// Returns an entry's index, term and type, which needs no disk read.
    ///
    /// raft-rs 0.7.0 reads without a size limit only during an election, to look for a membership change among all
    /// unapplied entries (tikv/raft-rs, pull request 530). Returning just the changes would be unsafe, because after a
    /// short result it skips the entries that are not durable yet.
    fn entry_without_data(&self, index: u64) -> ::raft::Result<proto::Entry> {
        let is_change = self.log.entries().next_change(index - 1) == Some(index);
        let entry_type = if is_change { proto::EntryType::EntryConfChangeV2 } else { proto::EntryType::EntryNormal };
        Ok(proto::Entry { entry_type, index, term: self.term(index)?, ..Default::default() })
    }

    /// Creates a raft-rs node on top of this storage.
    pub(super) fn start(self, replica: ReplicaId) -> Result<RawNode<RaftStorage>> {
        let config = Config {
            id: replica.0,
            applied: self.applied,
            heartbeat_tick: HEARTBEAT_TICKS,
            election_tick: ELECTION_TICKS,
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: knobs::MESSAGE_BYTES_MAX.get(),
            max_inflight_msgs: knobs::MESSAGES_IN_FLIGHT_MAX.get(),
            max_committed_size_per_ready: knobs::COMMITTED_BYTES_MAX.get(),
            // Followers learn the commit index with the next entries or heartbeat, which halves the number of messages.
            skip_bcast_commit: true,
            ..Config::default()
        };

        let node = RawNode::new(&config, self, &slog::Logger::root(slog::Discard, slog::o!()));
        node.map_err(|error| Error::invalid_argument(format_args!("cannot start Raft from this log: {error}")))
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        let HardState { term, vote, commit } = self.log.hard_state();
        // Applied entries are committed even if the durable commit index lags, and raft-rs panics if it is below the
        // applied index.
        let commit = commit.max(self.applied);
        let hard = proto::HardState { term, vote, commit, ..Default::default() };
        Ok(RaftState::new(hard, members_to_proto(&self.members)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> ::raft::Result<Vec<proto::Entry>> {
        let Some(bytes_max) = bytes_max.into() else {
            assert!(!context.can_async(), "entries for a follower must have a size limit");
            return (low..high).map(|index| self.entry_without_data(index)).collect();
        };

        match self.log.read(low, high, bytes_max) {
            Ok(entries) => Ok(entries.into_iter().map(entry_to_proto).collect()),
            // These entries are for a follower, which can get a snapshot instead.
            Err(_) if context.can_async() && low <= self.applied => Err(::raft::Error::Store(StorageError::Compacted)),
            // raft-rs would panic on an error, so save it for `check_log` to report before any message is sent.
            Err(error) => {
                self.failure.get_or_init(|| error);
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        self.log.entries().term(index).ok_or(::raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.log.entries().base().index + 1)
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.log.entries().last().index)
    }

    /// Describes a snapshot of the current state. Followers fetch the data itself separately.
    fn snapshot(&self, index_min: u64, _: u64) -> ::raft::Result<proto::Snapshot> {
        let has_data = self.applied >= index_min && !self.lacks_data;
        match self.log.entries().term(self.applied) {
            Some(term) if has_data => Ok(snapshot_to_proto(EntryId { index: self.applied, term }, &self.members)),
            _ => Err(::raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)),
        }
    }
}
