//! The replica side of a replication connection, without I/O: choosing a resync position, loading the snapshot and
//! applying commands.
//!
//! ```text
//! common_state(targets)        the position to ask for
//!   +CONTINUE     go_on        the stream may have a new id
//!   +FULLRESYNC   load_copy    replaces the data of the targets
//! StreamApplier                applies the stream in batches
//! ```
//!
//! Both the server's replication link thread and the simulator drive this code. A connection feeds one or more
//! [`Target`]s, which are a standalone server's databases or the slot groups that a cluster node leads. Each target
//! stores its own position, so that another node can take over its replication.
//!
//! **Invariant:** a target resumes only from a position that the master's stream reached through the same commands.
//! **Checked by** `group_that_is_ahead_skips_its_commands` and
//! `group_that_is_ahead_asks_for_itself_when_the_id_changes`.

mod apply;
pub mod copy;
#[cfg(test)]
mod tests;

pub use apply::{Applied, StreamApplier};
pub use copy::{AnnouncedCopy, LoadedCopy, load_copy};

use crate::command::Databases;
use crate::psync::{History, ReplicationId, StreamPosition};
use aidb_engine::base::Result;

/// Handles a replicated command that does not affect a target's data. An error explains why it cannot be executed.
pub type TakeOther<'o> = dyn FnMut(&[&[u8]]) -> Result<(), String> + 'o;

/// Databases that a replication connection writes to.
pub struct Target<'d> {
    /// The slot group; 0 outside a cluster.
    pub group: usize,
    /// The databases.
    pub databases: &'d Databases,
    /// The replication term for this connection. Nothing is written to the databases once it ends.
    pub term: u64,
}

/// Retains the targets that are on the same stream as the first, or on none if it has none. Returns their earliest
/// position.
///
/// # Errors
/// Fails if a store read fails.
pub fn common_state(targets: &mut Vec<Target<'_>>) -> Result<Option<(StreamPosition, History)>> {
    let states = targets.iter().map(|target| target.databases.stream_state()).collect::<Result<Vec<_>>>()?;
    let ids: Vec<_> = states.iter().map(|state| state.as_ref().map(|(_, history)| history.id)).collect();
    let mut is_on_same_stream = ids.iter().map(|id| *id == ids[0]);
    targets.retain(|_| is_on_same_stream.next() == Some(true));
    let shared = states.into_iter().flatten().filter(|(_, history)| Some(history.id) == ids[0]);
    Ok(shared.min_by_key(|(position, _)| position.offset))
}

/// Returns the id and offset to send in `PSYNC` to resume from the given position and history.
pub fn wanted((position, history): &(StreamPosition, History)) -> (String, u64) {
    (history.known_id(position.offset).to_string(), position.offset + 1)
}

/// Records that the master accepted a partial resync from `position`, with replication `id`.
///
/// If the id has changed, the master may have lost the tail of the old stream. Targets that are ahead are then removed,
/// and must request their own position.
///
/// # Errors
/// Returns any error from the store.
pub fn go_on(
    targets: &mut Vec<Target<'_>>,
    (position, mut history): (StreamPosition, History),
    id: Option<ReplicationId>,
) -> Result<()> {
    // Older masters send no id, and continue with the requested one.
    let id = id.unwrap_or(history.known_id(position.offset));
    if id == history.id {
        return Ok(());
    }

    match position.offset {
        0 => history.id = id,
        offset => history.succeed(id, offset),
    }

    for target in std::mem::take(targets) {
        if target.databases.stream_state()?.is_some_and(|(target_position, _)| target_position == position) {
            target.databases.set_stream_history(target.term, &history)?;
            targets.push(target);
        }
    }
    Ok(())
}
