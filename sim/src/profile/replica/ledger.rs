//! Checker of replication: an id and an offset name one content and one byte, at every node and for ever.
//!
//! | invariant | violation | tripped by |
//! |---|---|---|
//! | R1, R4: all data at one position is equal | `position-apart` | `repl_place_apart`, `repl_copy_beside_place`, `repl_log_outlives_copy` |
//! | R3: an id does not outlive a crash of its master | `position-apart`, `bytes-apart` | `repl_id_kept` |
//! | R5: a replica removes nothing by its own clock | the same, or an assert | `repl_read_expires`, `repl_maintains` |
//! | R1: no reader sees a part of a transaction, and every command can be applied | `half-transaction`, `unapplied` | `repl_place_in_multi` |
//! | R2: a replica gets only bytes whose data its master has stored | `shown-early` | `repl_shown_early` |
//! | R2: a node starts at the position that it had written, or after a power loss synced or shown | `position-lost` | `repl_place_unlogged` |
//! | R6: all nodes send the same bytes, for the same database | `bytes-apart`, `position-apart` | `repl_reframed`, `repl_stream_db_lost` |
//! | R7: the backlog keeps the bytes of a feed, and a replica that it reaches goes on | `cut-off`, `needless-copy` | `repl_cut_under_feed` |

use aidb::command::dump::Digest;
use aidb::replication::{History, ReplicationId};
use std::collections::BTreeMap;

/// All keys, and the libraries of functions.
pub(super) type DataDigest = (Digest, Vec<Vec<u8>>);

/// A position in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reached {
    pub(super) id: ReplicationId,
    pub(super) offset: u64,
}

impl std::fmt::Display for Reached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "offset {} of stream {}", self.offset, self.id)
    }
}

impl Reached {
    /// Returns whether data at `offset` of the stream of `history` has come at least as far.
    pub(super) fn is_within(self, history: &History, offset: u64) -> bool {
        self.offset <= offset && history.includes(self.id, self.offset)
    }
}

/// The contents and bytes that nodes have shown, each with the first node that did.
#[derive(Default)]
pub(super) struct Ledger {
    contents: BTreeMap<([u8; 20], u64), (u8, DataDigest)>,
    bytes: BTreeMap<[u8; 20], Vec<Option<(u8, u8)>>>,
}

impl Ledger {
    /// Records the content of `node` at `offset`, under each id of its history that reaches so far.
    ///
    /// # Errors
    /// There was another content at that position.
    pub(super) fn holds(
        &mut self,
        node: u8,
        history: &History,
        offset: u64,
        content: &DataDigest,
    ) -> Result<(), String> {
        let ids = std::iter::once(history.id).chain(history.former.iter().map(|former| former.id));
        for id in ids.filter(|id| history.includes(*id, offset)) {
            let (first, known) = self.contents.entry((id.0, offset)).or_insert_with(|| (node, content.clone()));
            if known != content {
                return Err(format!(
                    "node {node} has other data at offset {offset} of stream {id} than node {first} had"
                ));
            }
        }
        Ok(())
    }

    /// Records that `node` sends `bytes` behind a position.
    ///
    /// # Errors
    /// Other bytes were sent there.
    pub(super) fn sends(&mut self, node: u8, Reached { id, offset }: Reached, bytes: &[u8]) -> Result<(), String> {
        let (stream, start) = (self.bytes.entry(id.0).or_default(), offset as usize);
        stream.resize(stream.len().max(start + bytes.len()), None);
        for (at, byte) in (start..).zip(bytes) {
            let (first, known) = *stream[at].get_or_insert((node, *byte));
            if known != *byte {
                return Err(format!(
                    "node {node} sends another byte behind offset {at} of stream {id} than node {first}"
                ));
            }
        }
        Ok(())
    }
}
