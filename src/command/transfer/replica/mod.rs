//! A replica's side of one connection to its master, without I/O: where to go on, the snapshot, and the commands behind it.
//!
//! ```text
//! common_state(targets)        the position to ask for
//!   +CONTINUE     go_on        the stream may have a new id
//!   +FULLRESYNC   load_copy    replaces the data of the targets
//! StreamApplier                applies the stream in batches
//! ```
//!
//! The server calls it from the thread of a link, and so does the simulator. A connection fills its [`Target`]s: the databases of a single
//! server, or groups of slots that a node of a cluster leads. Each target has a position of its own, so another node can go on for it.
//!
//! **Invariant:** a target goes on only at a position that the master's stream has passed with the same commands. **Checked by**
//! `group_that_is_ahead_skips_its_commands` and `group_that_is_ahead_asks_for_itself_when_the_id_changes`.

mod apply;
mod copy;
#[cfg(test)]
mod tests;

pub use apply::{Applied, StreamApplier};
pub use copy::{AnnouncedCopy, LoadedCopy, load_copy};

use crate::base::Result;
use crate::command::Databases;
use crate::env::Env;
use crate::replication::{History, ReplicationId, StreamPosition};

/// Takes a command of a master that is not about the data of a target. The error is the reason why it cannot be executed.
pub type TakeOther<'o> = dyn FnMut(&[&[u8]]) -> Result<(), String> + 'o;

/// Databases that a connection fills.
pub struct Target<'d, E: Env> {
    /// Their group of slots; 0 outside a cluster.
    pub group: usize,
    /// The databases.
    pub databases: &'d Databases<E>,
    /// The term in which they follow this connection. It writes nothing to them afterwards.
    pub term: u64,
}

/// Keeps the targets that belong to the same stream as the first one, or like it to none. Returns the earliest of their positions.
///
/// # Errors
/// The store fails.
pub fn common_state<E: Env>(targets: &mut Vec<Target<'_, E>>) -> Result<Option<(StreamPosition, History)>> {
    let states = targets.iter().map(|target| target.databases.stream_state()).collect::<Result<Vec<_>>>()?;
    let ids: Vec<_> = states.iter().map(|state| state.as_ref().map(|(_, history)| history.id)).collect();
    let mut shares = ids.iter().map(|id| *id == ids[0]);
    targets.retain(|_| shares.next() == Some(true));
    let shared = states.into_iter().flatten().filter(|(_, history)| Some(history.id) == ids[0]);
    Ok(shared.min_by_key(|(position, _)| position.offset))
}

/// Returns the id and the offset that `PSYNC` names, for data in a `known` state.
pub fn wanted((position, history): &(StreamPosition, History)) -> (String, u64) {
    (history.known_id(position.offset).to_string(), position.offset + 1)
}

/// Records that the master goes on behind the `known` state, under the `id` that it has told.
///
/// If the id is new, the master may have lost later commands of the old stream. So targets that are ahead are removed: they have to ask for
/// their own position.
///
/// # Errors
/// The store fails.
pub fn go_on<E: Env>(
    targets: &mut Vec<Target<'_, E>>,
    (position, mut history): (StreamPosition, History),
    id: Option<ReplicationId>,
) -> Result<()> {
    // An old master tells no id, and goes on with the one that it was asked for.
    let id = id.unwrap_or(history.known_id(position.offset));
    if id == history.id {
        return Ok(());
    }

    match position.offset {
        0 => history.id = id,
        offset => history.succeed(id, offset),
    }

    for target in std::mem::take(targets) {
        if target.databases.stream_state()?.is_some_and(|(own, _)| own == position) {
            target.databases.set_stream_history(target.term, &history)?;
            targets.push(target);
        }
    }
    Ok(())
}
