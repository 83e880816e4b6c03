//! Exports values from databases and imports them, for `DUMP`, `RESTORE`, and whole files.
//!
//! | file | content |
//! |---|---|
//! | `payload` | `DUMP` and `RESTORE` |
//! | `save`, `load` | all databases as an RDB file |
//! | `copy` | all databases from one store to another |
//! | `seen` | duplicate key detection during a load |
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

pub use commands::save_commands;
pub(crate) use copy::export_all;
pub use digest::{Digest, digest, digest_value};
pub(in crate::command) use load::load_base;
pub(crate) use load::load_from;
pub use load::{Loaded, Received, Source, load, load_front, load_if, load_parts, receive, reload_if};
pub(in crate::command) use payload::COMMANDS;
pub use payload::payload_of;
pub(crate) use save::save_to_sink;
pub use save::{KeySummary, RemoteKeys, encode_keys, save_with_remote};
pub use save::{Saved, SnapshotParts, save, save_for_replica, save_front};

use crate::command::types::transfer::{Receiver, ValueBuilder, export};
