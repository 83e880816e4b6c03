//! [`ClusterStream`]: the records with which a single-group cluster's next leader continues the replication stream.
//!
//! Each write stores its position, as on a standalone master, so Raft replicates the two together. The backlog stays on
//! the leader that wrote it. A replica can therefore resume on the next leader if it has received all committed writes.
//!
//! A leader may write without updating the position, because it runs an older release or failed to continue the stream.
//! The records thus name the Raft term that they belong to, and have keys of their own, which nothing else trusts.
//!
//! **Invariant:** only the leader of the very next term continues a stream, and does so before its first write.
//! **Checked by** `only_the_next_term_continues_a_stream`.

use crate::base::Result;
use crate::base::coding::{Decoder, put_u64};
use crate::command::store::Store;
use crate::internal::ClusterTerm;
use crate::lsm::WriteBatch;
use crate::replication::position::{CLUSTER_HISTORY_KEY, CLUSTER_POSITION_KEY};
use crate::replication::{History, ReplicationId, StreamPosition};

pub(crate) type CurrentTermFn = Box<dyn Fn() -> ClusterTerm + Send + Sync>;

/// Reads and writes the stream records of a cluster.
pub(in crate::command::db) struct ClusterStream {
    /// If this is ahead of the term in which the store was opened, nothing that is written will commit.
    pub(in crate::command::db) current_term: CurrentTermFn,
    pub(in crate::command::db) new_id: fn() -> ReplicationId,
}

impl ClusterStream {
    /// Adds the records for this term to `writes`, or deletes them if `state` is `None`.
    pub(super) fn put_records(&self, writes: &mut WriteBatch, state: Option<(StreamPosition, &History)>) {
        let Some((position, history)) = state else {
            writes.delete(CLUSTER_HISTORY_KEY);
            writes.delete(CLUSTER_POSITION_KEY);
            return;
        };

        let ClusterTerm { cluster, term } = (self.current_term)();
        let mut record = Vec::new();
        put_u64(&mut record, cluster);
        put_u64(&mut record, term);
        record.extend(history.encode());
        writes.put(CLUSTER_HISTORY_KEY, record);
        writes.put(CLUSTER_POSITION_KEY, position.encode());
    }

    /// Returns the stream that a new leader may continue.
    pub(super) fn inherited(&self, store: &dyn Store) -> Result<Option<(StreamPosition, History)>> {
        let Some((writer, position, history)) = read_records(store)? else { return Ok(None) };
        let successor = ClusterTerm { term: writer.term.saturating_add(1), ..writer };
        Ok((successor == (self.current_term)()).then_some((position, history)))
    }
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
pub(crate) fn stored_offset(store: &dyn Store, id: ReplicationId) -> Result<u64> {
    let Some((_, position, history)) = read_records(store)? else { return Ok(0) };
    if history.id == id {
        return Ok(position.offset);
    }
    Ok(history.former.iter().find(|former| former.id == id).map_or(0, |former| former.end))
}
