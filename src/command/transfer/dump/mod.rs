//! Exports values from databases and imports them, for `DUMP`, `RESTORE`, and whole files.
//!
//! Every type exports its value as [`Piece`]s and imports them, in a file `transfer.rs` beside its handle. `tell` and `ValueBuilder` call these
//! functions. So dumps, files and rewritten logs share one implementation for each type.
//!
//! | file | content |
//! |---|---|
//! | `value_builder` | imports a value into a database |
//! | `payload` | `DUMP` and `RESTORE` |
//! | `save`, `load` | all databases as an RDB file |
//! | `copy` | all databases from one store to another |
//! | `seen` | recognises new keys of a file |
//! | `commands` | all databases as commands that create them |
//! | `digest` | digests of values, for tests |

mod commands;
mod copy;
mod digest;
mod load;
mod payload;
mod save;
mod seen;
#[cfg(test)]
mod tests;
mod value_builder;

pub use commands::save_commands;
pub(crate) use copy::tell_all;
pub use digest::{Digest, digest, digest_value};
pub(in crate::command) use load::library_name;
pub(crate) use load::load_from;
pub use load::{Loaded, Received, Source, load, load_front, load_if, load_parts, receive, reload_if};
pub(in crate::command) use payload::COMMANDS;
pub(crate) use save::save_to_sink;
pub use save::{KeySummary, RemoteKeys, encode_keys, save_with_remote};
pub use save::{
    Saved, SnapshotParts, save, save_for_replica, save_for_replica_as, save_front, save_parts, save_parts_as,
};
pub(in crate::command) use value_builder::{Parts, ValueBuilder};

use crate::base::Result;
use crate::command::model::format::Kind;
use crate::command::types::{hash, list, set, stream, string, zset};
use crate::command::{Ctx, Outcome};
use crate::persistence::value::{Piece, Shape};

/// Receives the value of a key.
pub(in crate::command) trait Receiver {
    /// Starts the value.
    fn begin(&mut self, shape: Shape);
    /// Receives the next piece.
    fn piece(&mut self, piece: Piece<'_>) -> Result<()>;
}

/// Exports the value of a key, which must exist and have this type.
pub(in crate::command) fn tell(ctx: &mut Ctx<'_>, key: &[u8], kind: Kind, to: &mut dyn Receiver) -> Outcome {
    match kind {
        Kind::String => string::tell(ctx, key, to),
        Kind::List => list::tell(ctx, key, to),
        Kind::Set => set::tell(ctx, key, to),
        Kind::Zset => zset::tell(ctx, key, to),
        Kind::Hash => hash::tell(ctx, key, to),
        Kind::Stream => stream::tell(ctx, key, to),
    }
}
