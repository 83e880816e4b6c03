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
//! | [`handshake`] | the replica's handshake with its master |
//!
//! **Offsets** count stream bytes, as in Redis: a dataset *at* offset 90 reflects the commands in the first 90 bytes,
//! and a replica at that offset requests byte 91 next.

pub mod annotation;
mod backlog;
pub mod disk;
pub mod framing;
pub mod handshake;
pub mod position;
pub mod stream;

pub use annotation::{AnnotatedPosition, Annotation};
pub use disk::DiskBacklog;
pub use framing::StreamCommand;
pub use position::{FormerId, History, ReplicationId, StreamPosition};
pub use stream::{CutOff, Reader, Stream, StreamReport, Turn};

/// This layer's planted bugs, which the simulator must detect, and their effects.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("repl_copy_before_insert", "a full resync misses a write that is sequenced but not yet visible"),
    ("repl_copy_beside_place", "a full resync snapshot races with writes and reports the wrong position"),
    ("repl_cut_under_feed", "the backlog drops bytes that a replica has not read yet"),
    ("repl_id_kept", "a restarted master keeps its replication id although replicas may be ahead"),
    ("repl_log_outlives_copy", "a command log records positions although it lacks the last full resync's data"),
    ("repl_place_unlogged", "a command log omits the position after commands that change no data"),
    ("repl_reframed", "a replica alters the stream that it relays"),
    ("repl_serves_in_multi", "a replica serves blocked clients within a transaction of the master"),
    ("repl_shown_early", "replicas see a command before its data is in the store"),
    ("repl_stream_db_lost", "a replica forgets the selected database after a full resync"),
];
