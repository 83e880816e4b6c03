//! Layer 4: the Redis data model and data commands, backed by the engine or by memory.
//!
//! Server sessions run the commands in [`COMMANDS`] against [`db::Databases`]. Commands are deterministic: the state,
//! arguments, time and seed determine the reply and the write batch, which keeps replicas identical. An *epoch* is one
//! generation of a database, which a flush ends.
//!
//! A module may depend only on those in the rows above it, which `tests/tidy.rs` enforces.
//!
//! | module | content |
//! |---|---|
//! | `planted` | the planted bugs |
//! | `model`, `registry` | store keys, records, slots, numbers and errors; the command table |
//! | `store` | an ordered key-value store, re-exported from `aidb-engine` |
//! | `db` | type-independent database logic: locks, batches, counters, epochs and expiry |
//! | `types` | strings, lists and the other types, each with its format and its commands |
//! | `keyspace` | the commands on keys of any type |
//! | `transfer` | `DUMP`, RDB files, command logs and replication from a master |
//! | `repair` | restores consistency after an engine repair has dropped entries |

pub mod db;
mod keyspace;
pub mod model;
mod planted;
pub mod registry;
pub mod repair;
mod transfer;
mod types;

pub use aidb_engine::store;
pub use db::{Batch, Change, Class, Commit, CommitFailure, Context, Ctx, Databases, Message, Plan};
pub use model::failure::Failure;
pub use model::module_settings;
pub use model::refusals;
pub use model::request_memory;
pub use model::{eviction, format, glob, limits, long_double, number, slot};
pub use planted::{FOLLOW_PLANTED_BUGS, HANDLER_PLANTED_BUGS, PLANTED_BUGS, STEP_PLANTED_BUGS};
pub use store::{EngineStore, MemoryStore, Store};
pub use transfer::replay::Replayer;
pub use transfer::{append_only, dump, replica};
pub use types::json;
pub use types::packed;
pub use types::{bloom, hyperloglog, list, member_table, modules, stream, string, zset};

use crate::resp::Encoder;
use aidb_engine::base::Result;
use registry::{Registry, Spec};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

/// The result of a command: either its reply is written, or it failed without a reply.
pub type Outcome = Result<(), Failure>;

/// A command handler. The arguments start with the command name, and the arity has already been checked.
pub type CommandFn = fn(&mut Ctx<'_>, &[&[u8]], &mut Encoder) -> Outcome;

/// A data command's table entry.
type Command = registry::Command<CommandFn>;

/// All data commands, grouped by family.
pub const COMMANDS: &[&[Command]] = &{
    let mut all: [&[Command]; family_count()] = [&[]; _];
    let mut filled = append(&mut all, 0, keyspace::COMMANDS);
    filled = append(&mut all, filled, &[dump::COMMANDS]);

    let mut at = 0;
    while at < types::ALL.len() {
        filled = append(&mut all, filled, types::ALL[at].commands);
        at += 1;
    }

    assert!(filled == all.len());
    all
};

/// Counts the command families: generic key commands, `DUMP`, and each data type's commands.
const fn family_count() -> usize {
    let mut count = keyspace::COMMANDS.len() + 1;
    let mut at = 0;
    while at < types::ALL.len() {
        count += types::ALL[at].commands.len();
        at += 1;
    }
    count
}

/// Copies `families` into `all` at index `filled`. Returns the next free index.
const fn append(all: &mut [&'static [Command]], filled: usize, families: &[&'static [Command]]) -> usize {
    let (_, rest) = all.split_at_mut(filled);
    let (destination, _) = rest.split_at_mut(families.len());
    destination.copy_from_slice(families);
    filled + families.len()
}

/// Finds a command among [`COMMANDS`]: see [`db::FindCommand`].
pub fn find_command(args: &[&[u8]]) -> Option<(CommandFn, &'static Spec)> {
    static REGISTRY: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(COMMANDS));
    let command = REGISTRY.get(args[0])?.called(args).ok()?;
    Some((command.run, command))
}

impl Databases {
    /// Opens `count` databases over `store`. Further databases in the store are kept, but are not accessible.
    ///
    /// # Errors
    /// Fails on a storage error or unrecognized data.
    pub fn open(store: Arc<dyn Store>, count: usize) -> Result<Databases> {
        let databases = Databases::open_part(store, count, Arc::default(), 0..slot::SLOTS)?;
        databases.mark_features()?;
        Ok(databases)
    }

    /// Like [`open`](Self::open), but for a subset of the hash slots.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn open_part(
        store: Arc<dyn Store>,
        count: usize,
        common: Arc<db::Common>,
        slots: Range<u16>,
    ) -> Result<Databases> {
        Databases::open_with(types::upkeep_of, store, count, common, slots)
    }
}

impl db::DatabaseSnapshot {
    /// Opens a read-only snapshot of an immutable store, hiding keys and fields that have expired by `now_ms`.
    ///
    /// # Errors
    /// Fails on a storage error or unrecognized data.
    pub fn of(store: Arc<dyn Store>, now_ms: u64) -> Result<Self> {
        db::features::stored_needs(&*store, types::upkeep_of)?;
        Self::read(store, now_ms)
    }
}

/// Returns the release requirement that a feature key records. Fails if this binary does not support the feature.
pub fn need_of_key(key: &[u8]) -> Result<Option<aidb_engine::base::release::Need<'static>>> {
    db::features::need_of_key(key, types::upkeep_of)
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
