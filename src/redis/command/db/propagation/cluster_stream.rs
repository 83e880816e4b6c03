//! [`ClusterStream`]: the records with which a single-group cluster's next leader continues the replication stream.
//!
//! Each write stores its position, as on a standalone master, so Raft replicates the two together. The stream's bytes
//! are [in the Raft log](super::raft_log), where a later leader finds those from before its own backlog.
//!
//! A leader may write without updating the position, because it runs an older release or failed to continue the stream.
//! The records thus name the Raft term that they belong to, and have keys of their own, which nothing else trusts.
//!
//! **Invariant:** a leader continues a stream only if no write has committed since the term of its records, and does
//! so before its own first write. **Checked by** `a_stream_continues_only_if_it_has_every_write`.

use super::raft_log::{StreamChange, put_position};
use crate::command::db::ClusterTerm;
use crate::command::store::Store;
use crate::psync::position::{CLUSTER_HISTORY_KEY, CLUSTER_POSITION_KEY};
use crate::psync::{History, ReplicationId, StreamPosition};
use aidb_engine::base::Result;
use aidb_engine::base::coding::{Decoder, put_u64};
use aidb_engine::lsm::WriteBatch;

/// Reads and writes the stream records of a cluster.
pub struct ClusterStream {
    /// If this is ahead of the term in which the store was opened, nothing that is written will commit.
    pub current_term: Box<dyn Fn() -> ClusterTerm + Send + Sync>,
    /// Returns a term at or after that of the last applied write. May block.
    pub last_write_term: Box<dyn Fn() -> u64 + Send + Sync>,
    pub new_id: fn() -> ReplicationId,
}

impl ClusterStream {
    /// Adds the records for this term to `writes`.
    pub(super) fn put_records(&self, writes: &mut WriteBatch, position: StreamPosition, history: &History) {
        let ClusterTerm { cluster, term } = (self.current_term)();
        let mut record = Vec::new();
        put_u64(&mut record, cluster);
        put_u64(&mut record, term);
        record.extend(history.encode());
        writes.put(CLUSTER_HISTORY_KEY, record);

        let change = if history.former.is_empty() { StreamChange::Begin } else { StreamChange::Append(&[]) };
        put_position(writes, history.id, change, position);
    }

    /// Adds the deletion of the records to `writes`.
    pub(super) fn delete_records(&self, writes: &mut WriteBatch) {
        writes.delete(CLUSTER_HISTORY_KEY);
        writes.delete(CLUSTER_POSITION_KEY);
    }

    /// Returns the stream that a new leader may continue.
    pub(super) fn inherited(&self, store: &dyn Store) -> Result<Option<(StreamPosition, History)>> {
        let Some((writer, position, history)) = read_records(store)? else { return Ok(None) };
        let current = (self.current_term)();
        if writer.cluster != current.cluster || writer.term >= current.term {
            return Ok(None);
        }

        // A failed election uses up a term, and so does a leader that loses leadership at once.
        let has_every_write = writer.term + 1 == current.term || (self.last_write_term)() <= writer.term;
        Ok(has_every_write.then_some((position, history)))
    }
}

/// Returns whether the cluster whose data is in `store` has a stream for replicas.
///
/// # Errors
/// Fails on a storage error.
pub fn has_cluster_stream(store: &dyn Store) -> Result<bool> {
    Ok(store.get(CLUSTER_HISTORY_KEY)?.is_some())
}

fn read_records(store: &dyn Store) -> Result<Option<(ClusterTerm, StreamPosition, History)>> {
    let Some(record) = store.get(CLUSTER_HISTORY_KEY)? else { return Ok(None) };
    let position = store.get(CLUSTER_POSITION_KEY)?;
    let decode = || {
        let mut from = Decoder::new(&record);
        let writer = ClusterTerm { cluster: from.u64()?, term: from.u64()? };
        Some((writer, StreamPosition::decode(&position?)?, History::decode(from.rest())?))
    };
    Ok(decode())
}

/// Returns the offset up to which `store` contains the writes of stream `id`, or 0 if it does not know that stream.
pub fn stored_offset(store: &dyn Store, id: ReplicationId) -> Result<u64> {
    let Some((_, position, history)) = read_records(store)? else { return Ok(0) };
    if history.id == id {
        return Ok(position.offset);
    }
    Ok(history.former.iter().find(|former| former.id == id).map_or(0, |former| former.end))
}
