//! [`StoppedLog`]: offline access to a stopped node's log, for tools.

use super::format::{self, Record};
use super::log::{BASE, GroupLog, LogConfig, NodeLog};
use super::members::without_change;
use super::types::{Entry, EntryId, Generation, ReplicaId};
use aidb_engine::base::{Error, Result};
use aidb_engine::log::format::FrameKind;
use aidb_engine::log::{KeyRing, Log, LogOptions};
use aidb_env::Env;
use std::path::Path;

/// A stopped node's Raft log.
pub struct StoppedLog {
    groups: Vec<StoppedGroup>,
}

/// One group's part of a [`StoppedLog`].
pub struct StoppedGroup(GroupLog);

impl StoppedLog {
    /// Opens the log in `dir`, whichever node it belongs to. A torn tail is truncated, as it would be at startup.
    ///
    /// # Errors
    /// Fails if the log is missing or corrupt.
    pub fn open(env: &Env, dir: &Path) -> Result<StoppedLog> {
        StoppedLog::open_encrypted(env, dir, None)
    }

    /// Like [`open`](Self::open), for a log encrypted with `keys`.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also fails if an encryption key is missing.
    pub fn open_encrypted(env: &Env, dir: &Path, keys: Option<KeyRing>) -> Result<StoppedLog> {
        // Read the log twice, because replaying it requires knowing the node ID and group count.
        let mut replica = None;
        let mut groups = 0;
        let options = LogOptions { keys: keys.clone(), ..LogOptions::default() };
        let (log, _) = Log::open(env.clone(), dir, options, &mut |frame| {
            if frame.kind != FrameKind::Data {
                return Ok(());
            }

            let records = format::decode(frame.payload).map_err(|what| Error::corruption(dir, frame.lsn.0, what))?;
            for (group, record) in records {
                groups = groups.max(group.index() + 1);
                if let Record::State(state) = record {
                    replica = Some(ReplicaId(state.replica));
                }
            }
            Ok(())
        })?;
        log.close()?;
        let Some(replica) = replica else {
            return Err(Error::invalid_argument(format_args!("{} contains no Raft log", dir.display())));
        };

        let log_config = LogConfig { replica, joins: false, groups, later: 0, workers: 1, bytes_max: u64::MAX };
        let (_, groups) = NodeLog::open_with(env, dir, log_config, keys, None)?;
        Ok(StoppedLog { groups: groups.into_iter().map(StoppedGroup).collect() })
    }

    /// Returns the log of each group.
    pub fn groups(&self) -> &[StoppedGroup] {
        &self.groups
    }

    /// Returns the base entry that a new cluster starts from.
    pub fn first(&self) -> EntryId {
        BASE
    }
}

impl StoppedGroup {
    /// Returns the data generation that this log applies to.
    pub fn generation(&self) -> Generation {
        self.0.generation()
    }

    /// Returns whether the replica was still recovering.
    pub fn is_new(&self) -> bool {
        self.0.is_new()
    }

    /// Returns whether the node has no data for the group, because it has received no snapshot since it joined or
    /// dropped its replica.
    pub fn is_empty(&self) -> bool {
        self.base() == EntryId::default()
    }

    /// Returns the entry immediately before the first retained entry.
    pub fn base(&self) -> EntryId {
        self.0.entries().base()
    }

    /// Returns the last entry.
    pub fn last(&self) -> EntryId {
        self.0.entries().last()
    }

    /// Returns whether `entry` is in the log or is its base.
    pub(crate) fn has(&self, entry: EntryId) -> bool {
        self.0.entries().term(entry.index) == Some(entry.term)
    }

    /// Reads the entries after `index`. Membership changes are returned with empty data.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn behind(&self, index: u64) -> Result<Vec<Entry>> {
        let first = index.max(self.base().index) + 1;
        let entries = self.0.read(first, self.last().index + 1, u64::MAX)?;
        Ok(entries.into_iter().map(without_change).collect())
    }
}
