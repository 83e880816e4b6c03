//! [`LibraryPosition`]: how much of a master's stream the function libraries of a multi-group cluster reflect.
//!
//! Each leader reads the whole stream for its own groups, but only the link that writes to group 0 applies `FUNCTION`
//! commands, and that takes effect on all nodes. Every other link stops at such a command and asks the leader of group
//! 0 for its position until that has passed the command. Nothing is stored, because the next leader of group 0 starts
//! from the position of that group.
//!
//! **Invariant:** no group applies a write from the stream before the libraries have the changes that precede it.
//! **Checked by** `no_group_shows_a_write_before_an_earlier_library`.
//!
//! **Limit:** a full resync of other groups does not wait for the libraries.

use aidb_env::Mutex;
use aidb_redis::psync::ReplicationId;

/// Positions in a master's stream before which all library changes have taken effect.
#[derive(Default)]
pub(crate) struct LibraryPosition {
    /// What a link of this node has applied. A late answer about another stream must not replace it.
    own: Mutex<Option<(ReplicationId, u64)>>,
    /// The last answer from another node.
    reported: Mutex<Option<(ReplicationId, u64)>>,
}

impl LibraryPosition {
    /// Records that this node has applied the library changes up to `offset`.
    pub(super) fn note_own(&self, id: ReplicationId, offset: u64) {
        let mut own = self.own.lock();
        // A link that starts with group 0 ahead of its other groups passes earlier changes again.
        if !covers(*own, id, offset) {
            *own = Some((id, offset));
        }
    }

    /// Returns the answer for other nodes.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn own(&self) -> Option<(ReplicationId, u64)> {
        *self.own.lock()
    }

    /// Records another node's answer.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn note_reported(&self, id: ReplicationId, offset: u64) {
        *self.reported.lock() = Some((id, offset));
    }

    /// Returns whether the libraries are known to have all changes up to `offset` in stream `id`.
    pub(super) fn has_reached(&self, id: ReplicationId, offset: u64) -> bool {
        [&self.own, &self.reported].into_iter().any(|position| covers(*position.lock(), id, offset))
    }
}

fn covers(position: Option<(ReplicationId, u64)>, id: ReplicationId, offset: u64) -> bool {
    position.is_some_and(|(known_id, reached)| known_id == id && reached >= offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_counts_only_in_its_own_stream_and_never_moves_back() {
        let [old, new] = [1, 2].map(|byte| ReplicationId([byte; 20]));
        let position = LibraryPosition::default();
        position.note_own(old, 900);
        assert!(!position.has_reached(new, 50));

        position.note_own(new, 100);
        position.note_own(new, 50);
        position.note_reported(old, 1000);
        assert!(position.has_reached(new, 100) && !position.has_reached(new, 101));
    }
}
