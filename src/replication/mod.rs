//! Layer 3: replication of Redis' kind, one stream of commands from a master to its replicas.
//!
//! | module | content |
//! |---|---|
//! | [`position`] | the position in the stream that the data has, and the history of ids that tells which streams it belongs to |
//! | [`annotation`] | both as lines of an append-only file, for data in memory |
//! | [`stream`] | the stream itself: one writer at a time, and replicas that read at their own pace |
//! | [`framing`] | commands as bytes of the stream |
//! | `backlog` | the last bytes of the stream, in memory |
//! | [`disk`] | older ones, on disk |
//! | [`psync`] | the handshake of a replica with its master |
//!
//! **Offsets** count the bytes of a stream, as in Redis: data *at* offset 90 contains the commands of the first 90 bytes, and a replica with
//! it asks for byte 91 next.

pub mod annotation;
mod backlog;
pub mod disk;
mod former_names;
pub mod framing;
pub mod position;
pub mod psync;
pub mod stream;

pub use annotation::{AnnotatedPosition, Annotation};
pub use disk::DiskBacklog;
#[doc(hidden)]
pub use former_names::{Remark, RemarkedPlace, place, remark};
pub use framing::StreamCommand;
pub use position::{FormerId, History, ReplicationId, StreamPosition};
pub use stream::{CutOff, Reader, Stream, StreamReport, Turn};

/// Bugs of this layer that the simulator can switch on and must find, each with its effect.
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
