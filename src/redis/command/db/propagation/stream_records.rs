//! Reads and writes the two records that tie the data to a replication stream: its position, and the history of the
//! stream.

use crate::command::store::Store;
use crate::psync::position::{HISTORY_KEY, POSITION_KEY};
use crate::psync::{History, StreamPosition};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;

/// Reads the replication history, which includes the master's address.
pub(in crate::command::db) fn stream_history(store: &dyn Store) -> Result<Option<History>> {
    Ok(store.get(HISTORY_KEY)?.and_then(|bytes| History::decode(&bytes)))
}

/// Reads the replication position and history, or `None` if the data is not associated with a stream.
pub(in crate::command::db) fn stream_state(store: &dyn Store) -> Result<Option<(StreamPosition, History)>> {
    let position = store.get(POSITION_KEY)?.and_then(|bytes| StreamPosition::decode(&bytes));
    let history = stream_history(store)?;
    Ok(position.zip(history))
}

/// Returns whether the data has a position in a stream.
pub(in crate::command::db) fn has_stream(store: &dyn Store) -> Result<bool> {
    Ok(store.get(POSITION_KEY)?.is_some())
}

/// Adds the history and, if given, the position to `writes`. Deletes both if `history` is `None`.
pub(in crate::command::db) fn put_records(
    writes: &mut WriteBatch,
    history: Option<&History>,
    position: Option<StreamPosition>,
) {
    let Some(history) = history else {
        writes.delete(HISTORY_KEY);
        writes.delete(POSITION_KEY);
        return;
    };

    writes.put(HISTORY_KEY, history.encode());
    if let Some(position) = position {
        writes.put(POSITION_KEY, position.encode());
    }
}
