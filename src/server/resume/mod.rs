//! Lets client connections survive a leader change in a single-group cluster.
//!
//! The node that a client is connected to, its *entry node*, attaches the connection to a session on the leader. A
//! leader is the entry node of its own clients. Positions in the connection are byte offsets in the client's input.
//!
//! ```text
//! client <-> entry node                    -- input, acknowledged offset -->     session on the leader
//!            keeps unanswered input        <-- replies, offset, state ----       stores a receipt with each write
//!            and the session state
//! ```
//!
//! When an attachment ends, the entry node sends its offset and state to the current leader. The leader first replays
//! any *receipts* (replies stored with a write) beyond that offset, and the entry node then resends the input that is
//! still unanswered.
//!
//! | module | role |
//! |---|---|
//! | `format` | encodes frames, session state and receipts |
//! | `attachments` | the leader's connection table, which fences off superseded attachments |
//! | `journal` | decides what each receipt contains |
//! | `kills` | applies `CLIENT KILL` to connections that were between leaders |
//! | `subscribers` | makes `PUBLISH` wait for subscribers that are between leaders |
//! | `arrivals` | lets a new leader start as soon as all connections have resumed |
//! | `commands::saved_state`, `session::resumable` | save and restore a session, and frame its output |
//! | `net::node` | the two ends of an attachment, the links between them, receipt deletion and script propagation |
//! | `publisher::handover` | keeps subscribers from missing messages |
//!
//! **Invariant:** while a connection stays open, each of its data commands takes effect exactly once. A node that
//! cannot be sure of this closes the connection. **Tripped by** `resume_reads_unreceipted`, `resume_waiter_unreceipted`,
//! `resume_unfenced`, `resume_replay_unconfirmed` and `resume_receipts_expire`.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]

pub(crate) mod arrivals;
pub(crate) mod attachments;
pub mod format;
pub(crate) mod journal;
pub(crate) mod kills;
pub(crate) mod subscribers;
#[cfg(test)]
mod tests;

/// Maximum size of the unanswered input that an entry node keeps for the next leader.
pub(crate) const KEPT_INPUT_BYTES_MAX: usize = 16 << 20;
