//! Layer 3: Redis-style replication, in which a master sends a single command stream to its replicas.
//!
//! | module | content |
//! |---|---|
//! | [`position`] | the dataset's replication offset and its history of replication IDs |
//! | [`annotation`] | the same state as AOF annotations, for in-memory datasets |
//! | [`stream`] | the stream itself: one writer at a time, and replicas that read at their own pace |
//! | [`framing`] | command encoding |
//! | `backlog` | the in-memory backlog |
//! | [`disk`] | the on-disk backlog |
//! | [`psync`] | the handshake of a replica with its master |
//!
//! **Offsets** count the bytes of a stream, as in Redis: data *at* offset 90 contains the commands of the first 90
//! bytes, and a replica with it asks for byte 91 next.

mod aliases;
pub mod annotation;
mod backlog;
pub mod disk;
pub mod framing;
pub mod position;
pub mod psync;
pub mod stream;

#[doc(hidden)]
pub use aliases::{Remark, RemarkedPlace, place, remark};
pub use annotation::{AnnotatedPosition, Annotation};
pub use disk::DiskBacklog;
pub use framing::StreamCommand;
pub use position::{FormerId, History, ReplicationId, StreamPosition};
pub use stream::{CutOff, Reader, Stream, StreamReport, Turn};

/// This layer's planted bugs, which the simulator must detect, and their effects.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("repl_copy_before_insert", "a copy for a replica lacks a write that has ended its turn and is not visible yet"),
    ("repl_copy_beside_place", "a copy for a replica is taken while others write, and names another position"),
    ("repl_cut_under_feed", "the backlog drops bytes that a replica has not read yet"),
    ("repl_id_kept", "a master that starts again goes on under its old id, although replicas may have more than it"),
    ("repl_log_outlives_copy", "a command log names positions although it lacks the data of the last copy"),
    ("repl_place_unlogged", "a command log lacks the positions behind bytes without data"),
    ("repl_reframed", "a replica passes on other bytes than those of its master"),
    ("repl_shown_early", "replicas see a command before its data is in the store"),
    ("repl_stream_db_lost", "a replica forgets which database the stream has selected behind a copy"),
];
