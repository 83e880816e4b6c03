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
//! | `model`, `registry` | store keys, records, slots, numbers and errors; the command table |
//! | `store` | an ordered key-value store, re-exported from `aidb-store` |
//! | `db` | type-independent database logic: locks, batches, counters, epochs and expiry |
//! | `types` | strings, lists and the other types, each with its format and its commands |
//! | `keyspace` | the commands on keys of any type |
//! | `transfer` | `DUMP`, RDB files, command logs and replication from a master |
//! | `repair` | restores consistency after an engine repair has dropped entries |

pub mod db;
mod keyspace;
pub(crate) mod model;
pub mod registry;
pub(crate) mod repair;
mod transfer;
mod types;

pub use aidb_store::store;
pub use db::{Batch, Change, Class, Commit, CommitFailure, Context, Ctx, Databases, Message, Plan};
pub use model::failure::Failure;
#[doc(hidden)]
pub use model::module_settings;
#[doc(hidden)]
pub use model::refusals;
#[doc(hidden)]
pub use model::request_memory;
pub use model::{eviction, format, glob, limits, long_double, number, slot};
pub use store::{EngineStore, MemoryStore, Store};
pub use transfer::replay::Replayer;
pub use transfer::{append_only, dump, replica};
#[cfg(feature = "json")]
#[doc(hidden)]
pub use types::json;
#[doc(hidden)]
pub use types::packed;
pub use types::{bloom, hyperloglog, list, member_table, modules, stream, string, zset};

use crate::base::Result;
use crate::env::Env;
use crate::resp::Encoder;
use registry::{Registry, Spec};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
pub use self::{CommandFn as Run, member_table as hashed};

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

impl<E: Env> Databases<E> {
    /// Opens `count` databases over `store`. Further databases in the store are kept, but are not accessible.
    ///
    /// # Errors
    /// Fails on a storage error or unrecognized data.
    pub fn open(store: Arc<dyn Store>, count: usize) -> Result<Databases<E>> {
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
    ) -> Result<Databases<E>> {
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
pub(crate) fn need_of_key(key: &[u8]) -> Result<Option<crate::base::release::Need<'static>>> {
    db::features::need_of_key(key, types::upkeep_of)
}

/// Planted bugs in this layer that the simulator must detect, with their effects. Others are covered by
/// `tests/planted.rs` and saved cases.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_count_outside_stripe", "a batch writes key counts to a stripe that it has not locked"),
    ("cmd_due_fields_forgotten", "maintenance that leaves some expired fields of a hash does not come back for them"),
    ("cmd_elements_outlive_batch", "in-place element updates are not rolled back when their batch fails"),
    ("cmd_elements_written_first", "elements are in the store before the rest of their batch"),
    ("cmd_eviction_unlogged", "evictions are neither logged nor replicated"),
    ("cmd_flush_keeps_range", "a flushed database's data is not deleted"),
    ("cmd_id_before_mark", "ids are allocated before their upper bound is stored"),
    ("cmd_leaver_served", "an unblocked client can still be served until it is dequeued"),
    ("cmd_listing_unlocked", "a script or transaction lists keys without their locks"),
    ("cmd_lock_jumps_queue", "a session requeues after its locks are granted"),
    ("cmd_refusal_untold", "success replies are sent although the commit failed"),
    ("cmd_refused_record_cached", "the cache keeps the records of a write that the engine has refused"),
    ("cmd_removed_record_cached", "the cache keeps a record that was deleted"),
    ("cmd_reply_before_sync", "a write is reported durable before it is synced"),
    ("cmd_served_wake_nobody", "a served client's writes do not wake other blocked clients"),
    ("cmd_snapshot_beside_batch", "a snapshot in memory has elements of a batch that has not committed"),
    ("cmd_snapshot_half_batch", "a snapshot in memory takes its shards one by one"),
    ("cmd_waiter_jumps_queue", "a newly blocked client jumps the queue"),
    ("cmd_waiter_lost", "a blocked client joins only the queue of its first key"),
    ("cmd_watch_after_unlock", "watches are triggered after the key locks are released"),
    ("cmd_watch_ignores_expiry", "EXEC runs although a watched key has expired"),
];

/// Like [`PLANTED_BUGS`], for command handlers. Handlers are compiled once for all environments, so these bugs exist
/// only in builds with debug assertions.
pub const HANDLER_PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_due_field_shown", "an expired field stays visible until it is lazily removed"),
    ("cmd_epoch_reused", "a flushed database reuses another database's epoch"),
    ("cmd_expired_written_to", "a write treats an expired key as live"),
    ("cmd_expiry_unlogged", "key expiry is not written to the command log"),
    ("cmd_fence_count_lost", "a sorted set page split undercounts by one entry"),
    ("cmd_first_expiry_logged", "SET with two expiry times is logged with the first one"),
    ("cmd_getex_relative", "GETEX is logged with its relative time"),
    ("cmd_json_edit_drops_expiry", "an edit of a JSON document drops the expiry of its key"),
    ("cmd_list_end_stale", "a cached list end keeps a replaced element"),
    ("cmd_open_page_stale", "a sorted set's cached end page misses new entries"),
    ("cmd_page_copied_short", "a fragmented sorted set page is copied without its first entry"),
    ("cmd_patches_skip_gate", "collection patches are written without a feature check or format marker"),
    ("cmd_result_before_expiry", "a stored result is logged before the expiry of the key that it replaces"),
    ("cmd_sample_stale", "random sampling returns a cached member that was removed from the set"),
    ("cmd_stretch_miscounted", "an element pushed into an unevenly spaced list segment is not counted"),
    ("cmd_zadd_lacks_replicas", "ZADD fails with NOREPLICAS although no replica is required"),
    ("cmd_zadd_rejected", "every ZADD fails with a syntax error"),
    ("cmd_json_split_page_misplaced", "the second half of a split JSON page moves to the end of the document"),
    ("cmd_bloom_never_grows", "a full Bloom filter keeps adding to its last layer"),
    ("cmd_json_trim_excludes_stop", "JSON.ARRTRIM also removes the element at its stop index"),
    ("cmd_xdelex_ignores_unread", "XDELEX ACKED deletes an entry that a group has not read"),
];

/// Whether this build has the [`HANDLER_PLANTED_BUGS`].
pub const HAS_HANDLER_BUGS: bool = cfg!(any(test, debug_assertions));

/// Like [`HANDLER_PLANTED_BUGS`], for commands that write in steps. Simulator scenarios detect them.
#[doc(hidden)]
pub const STEP_PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmd_step_in_live_set", "a large removal writes its steps to the sorted set that readers see"),
    ("cmd_step_marker_kept", "the commit keeps the marker of its steps, so maintenance deletes the result"),
    ("cmd_step_unmarked", "steps are written without a marker, so a crash leaks them"),
];

/// Planted bugs in replica databases, with their effects. Simulator scenarios detect them.
pub const FOLLOW_PLANTED_BUGS: &[(&str, &str)] = &[
    ("repl_maintains", "maintenance removes expired keys before the master does"),
    ("repl_place_apart", "the replication position is not written atomically with the data"),
    ("repl_place_in_multi", "a batch ends within a transaction of the master"),
    ("repl_read_expires", "a read removes an expired key before the master does"),
];

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
