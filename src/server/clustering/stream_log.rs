//! Reads a single-group cluster's replication stream from this node's Raft log, for a replica that lacks bytes from
//! before this leader's backlog.
//!
//! The reads block, and briefly hold up the Raft worker, so each covers only a small part of the log.

use std::ops::Range;

use super::Cluster;
use crate::error::ServerError;
use aidb_consensus::cluster::format;
use aidb_consensus::cluster::format::Write;
use aidb_consensus::raft::Entry;
use aidb_consensus::raft::GroupId;
use aidb_redis::command::db::propagation::raft_log::{LogCursor, LogSearch, SearchStep, read_stream};

/// How much of the log one read covers.
const READ_BYTES: u64 = 256 << 10;

fn puts_of(entry: &Entry) -> Vec<(&[u8], &[u8])> {
    let put = |write| if let Write::Put(key, value) = write { Some((key, value)) } else { None };
    format::writes(&entry.data).flatten().filter_map(put).collect()
}

impl Cluster {
    /// Makes this node keep the last `bytes` of its log for replicas, whether it leads or not.
    pub(crate) fn retain_stream(&self, bytes: u64) {
        self.node.raft().retain_for_standbys(GroupId::at(0), bytes);
    }

    /// Returns a term at or after that of the last applied write.
    pub(crate) fn last_write_term(&self) -> u64 {
        self.node.raft().last_data_term(GroupId::at(0))
    }

    /// Returns where in the log a replica resumes, or `None` if it needs a full resync.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub(crate) fn search_stream(&self, mut search: LogSearch) -> Result<Option<LogCursor>, ServerError> {
        let mut end = u64::MAX;
        loop {
            let entries = self.node.raft().applied_entries_before(GroupId::at(0), end, READ_BYTES)?;
            let Some(first) = entries.first() else { return Ok(None) };
            end = first.mark.index;

            for entry in entries.iter().rev() {
                match search.step_back(&puts_of(entry)) {
                    SearchStep::Earlier => {}
                    SearchStep::Found(skipped) => return Ok(Some(LogCursor { index: entry.mark.index, skipped })),
                    SearchStep::Failed => return Ok(None),
                }
            }
        }
    }

    /// Reads the next part of the `wanted` stream bytes at `cursor`, and advances the cursor.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or has been truncated meanwhile.
    pub(crate) fn read_stream(&self, cursor: &mut LogCursor, mut wanted: Range<u64>) -> Result<Vec<u8>, ServerError> {
        let entries = self.node.raft().applied_entries(GroupId::at(0), cursor.index, READ_BYTES)?;
        let entries = entries.filter(|entries| !entries.is_empty()).ok_or("its position has left the Raft log")?;

        let mut bytes = Vec::new();
        for entry in &entries {
            read_stream(&puts_of(entry), cursor.skipped, &mut wanted, &mut bytes)
                .ok_or("the Raft log lacks a part of the replication stream")?;
            *cursor = LogCursor { index: entry.mark.index + 1, skipped: 0 };
        }
        Ok(bytes)
    }
}
