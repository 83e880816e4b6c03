//! [`Ctx`]: a running command's view of one database.
//!
//! [`Batch::execute`](crate::command::db::Batch::execute) creates one per command. Commands use it to read and write
//! user keys and collection elements, and never see counters, epochs (database generations) or the expiry index. Reads
//! include the batch's own changes. An expired key reads as missing, and its deletion is added to the batch.
//!
//! **Collections.** A small collection is stored inline in its record, while a large one stores its elements separately
//! under a collection id ([`format`](crate::command::model::format)). A data type loads the record with
//! [`collection`](Ctx::collection), accesses elements with methods such as [`element`](Ctx::element) and
//! [`put_element`](Ctx::put_element), and writes the record back.
//!
//! `Ctx` itself has what most handlers need: keys (`record_access`), elements (`element_access`), limits and events.
//! Other jobs have their own types, which borrow the context:
//!
//! | method | type | job |
//! |---|---|---|
//! | `scan` | `KeyScan` | lists keys |
//! | `mover` | `KeyMover` | copies and renames keys |
//! | `usage` | `KeyUsage` | reads and sets idle times and access frequencies |
//! | `databases` | `DatabaseSet` | flushes and swaps databases |
//! | `expiry` | `KeyExpiry` | sets expiries for clients, and removes what has expired |
//! | `editor` | `ElementEditor` | takes and replaces elements, and deletes collections |
//! | `companions` | `CompanionAccess` | lends the cached state of collections |
//! | `element_index` | `ElementIndex` | counts and ranks elements in memory |
//! | `blocking` | `BlockingTerms` | describes how the client waits |
//! | `log` | `CommandLog` | logs side effects |
//! | `memory` | `CommandMemory` | answers questions about the memory limits |
//! | `source` | `CommandSource` | tells whether the command is replayed, and from which server |
//! | `tuning` | `Tuning` | has the settings and thresholds for storing values |
//! | `steps` | `StepPolicy` | decides whether to work in steps |
//! | `builder` | `ResultBuilder` | writes a large result in steps |
//!
//! **Invariants:** a key is accessed only under its lock (asserted). A batch that deletes a record or changes its
//! collection id also deletes the old elements. **Tripped by** `cmd_expired_keeps_elements`.

use super::changes::Class;
use super::overlay::{BatchOverlay, Refusal};
use super::rights::Rights;
use super::services::BatchServices;
use crate::command::Failure;
use crate::command::db::locks::locking::Reach;
use crate::command::db::{Context, State};
use crate::command::model::eviction::Uses;
use crate::command::model::limits::Limit;
use crate::command::model::slot::SLOTS;
use crate::command::registry::tags::Tags;
use crate::command::store::{ElementTrees, Store};
use aidb_engine::base::hash::scatter;
use std::ops::Range;

/// The step from one seed to the next, as in SplitMix64.
const SEED_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A command's view of one database.
pub struct Ctx<'c> {
    pub(in crate::command::db) store: &'c dyn Store,
    /// The trees of the store, if elements are changed [in place](super::in_place).
    pub(in crate::command::db) trees: Option<ElementTrees<'c>>,
    pub(in crate::command::db) shared: &'c dyn BatchServices,
    pub(in crate::command::db) state: &'c State,
    pub(in crate::command::db) work: &'c mut BatchOverlay,
    /// The batch's locks; `None` if no other thread sees the data.
    pub(in crate::command::db) locks: Option<&'c mut dyn Reach>,
    /// Whether the batch holds the layout lock exclusively.
    pub(in crate::command::db) exclusive: bool,
    /// Whether the command's keys are locked in shared mode.
    pub(in crate::command::db) shares: bool,
    /// Whether lookups count as hits or misses.
    pub(in crate::command::db) reading: bool,
    /// Whether the command may access keys that it does not name; see [`Failure::Unlocked`].
    pub(in crate::command::db) reaches: bool,
    /// The hash slots that belong to these databases.
    pub(in crate::command::db) slots: Range<u16>,
    /// How to update a key's access metadata, and whether the command skips that update.
    pub(in crate::command::db) uses: Option<Uses>,
    pub(in crate::command::db) no_touch: bool,
    /// Whether a script called the running command.
    pub(in crate::command::db) is_called: bool,
    /// Whether the command runs again for a blocked client.
    pub(in crate::command::db) is_served: bool,
    /// Whether the memory limit was exceeded when the command began. It applies to the commands that this one calls.
    pub(in crate::command::db) is_full: bool,
    /// The client's permissions, if they may be restricted.
    pub(in crate::command::db) rights: Option<&'c dyn Rights>,
    /// The running command's name, for error messages.
    pub command: &'static str,
    pub(in crate::command::db) tags: Tags,
    /// The command's Unix timestamp in milliseconds.
    pub now_ms: u64,
    /// The sub-millisecond part of the timestamp, in microseconds.
    pub(in crate::command::db) micros: u16,
    pub(in crate::command::db) seed: u64,
    pub(in crate::command::db) db: usize,
    pub(in crate::command::db) epoch: u32,
}

impl<'c> Ctx<'c> {
    /// Creates the context for database `db` of data that no other thread sees.
    #[inline]
    pub(in crate::command::db) fn unlocked(
        store: &'c dyn Store,
        shared: &'c dyn BatchServices,
        state: &'c State,
        work: &'c mut BatchOverlay,
        context: Context,
        db: usize,
    ) -> Ctx<'c> {
        Ctx {
            epoch: epoch_of(state, work, db),
            store,
            trees: None,
            shared,
            state,
            work,
            locks: None,
            exclusive: false,
            shares: false,
            reading: false,
            reaches: false,
            slots: 0..SLOTS,
            uses: None,
            no_touch: true,
            is_called: false,
            is_served: false,
            is_full: false,
            rights: None,
            command: "",
            tags: 0,
            now_ms: context.now_ms,
            micros: 0,
            seed: context.seed,
            db,
        }
    }

    /// Returns the command's Unix timestamp in microseconds.
    pub fn now_us(&self) -> u64 {
        self.now_ms * 1000 + u64::from(self.micros)
    }

    /// Returns whether expired data must stay in the store, as on a replica or while writes are paused.
    pub(in crate::command) fn keeps_expired(&self) -> bool {
        self.work.refusal == Refusal::Follows || self.shared.is_expiry_paused(self.now_ms)
    }

    /// Upgrades a read command's key locks to exclusive, because it needs to write.
    ///
    /// # Errors
    /// Another batch holds a shared lock on one of the keys.
    pub(in crate::command) fn exclude_readers(&mut self) -> Result<(), Failure> {
        if self.shares
            && let Some(locks) = &mut self.locks
            && !locks.upgrade(&mut self.work.locks.lacked)
        {
            return Err(Failure::Unlocked);
        }
        self.shares = false;
        Ok(())
    }

    /// Asserts that the command may write: no other batch reads its keys.
    #[inline]
    pub(super) fn assert_unshared(&self) {
        assert!(!self.shares, "{} writes under a shared lock", self.command);
    }

    /// Returns the number of this database.
    pub fn db(&self) -> usize {
        self.db
    }

    /// Returns the hash slots whose keys the command may use.
    pub(in crate::command) fn slots(&self) -> Range<u16> {
        self.slots.clone()
    }

    /// Returns a size threshold for the compact collection encodings.
    #[inline]
    pub fn limit(&self, limit: Limit) -> u64 {
        self.shared.limits().get(limit)
    }

    /// Returns the number of databases.
    pub fn db_count(&self) -> usize {
        self.state.dbs.len()
    }

    /// Switches to database `db`, which must exist.
    pub fn select(&mut self, db: usize) {
        assert!(db < self.db_count(), "database {db} is out of range for {} databases", self.db_count());
        self.db = db;
        self.epoch = epoch_of(self.state, self.work, db);
    }

    /// Returns whether elements are changed [in place](super::in_place). Then they can be counted and found by rank,
    /// and leave no tombstones.
    pub(in crate::command) fn is_in_place(&self) -> bool {
        self.trees.is_some()
    }

    /// Returns the command's next random number, derived from the batch's seed.
    pub fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(SEED_STEP);
        scatter(self.seed)
    }

    /// Records that the command has changed `key`, for notifications.
    pub fn notify(&mut self, key: &[u8], class: Class, event: &'static str) {
        self.work.output.changes.note(self.db, key, class, event, true);
    }

    /// Counts changed keys or elements toward save points, as Redis does for the same command. A command that changes
    /// data without reporting a number counts as one change.
    #[inline]
    pub(in crate::command) fn count_changes(&mut self, count: u64) {
        self.work.output.tally.changed += count;
    }

    /// Counts expired fields of a hash.
    pub fn count_expired_fields(&mut self, count: usize) {
        self.work.output.tally.expired_fields += count as u64;
    }

    /// Returns whether a script called the running command.
    pub fn is_called(&self) -> bool {
        self.is_called
    }

    /// Returns whether the command is being retried for a blocked client.
    pub fn is_served(&self) -> bool {
        self.is_served
    }

    /// Returns the client's permissions.
    pub fn rights(&self) -> Option<&'c dyn Rights> {
        self.rights
    }

    /// Sets whether subsequent lookups count as keyspace hits and misses. Write commands enable this for their source
    /// keys.
    pub fn reads(&mut self, on: bool) {
        self.reading = on;
    }

    /// Records a keyspace event for `key` without triggering watches or invalidating client-side caches.
    pub fn announce(&mut self, key: &[u8], class: Class, event: &'static str) {
        self.work.output.changes.note(self.db, key, class, event, false);
    }

    /// Triggers watches and invalidates client-side caches for `key`, without a keyspace event.
    pub fn modified(&mut self, key: &[u8]) {
        self.work.output.changes.note(self.db, key, Class::Generic, "", true);
    }

    /// Returns the number of keys.
    pub fn size(&self) -> u64 {
        let stored = self.state.of_epoch(self.epoch).map_or(0, |db| db.counts().0);
        let delta = self.work.records.deltas.iter().find(|delta| delta.epoch == self.epoch);
        let added = delta.map_or(0, |delta| delta.keys);
        stored.checked_add_signed(added).expect("the key count is never negative")
    }
}

/// Returns the epoch of database `db` as the batch sees it.
pub(in crate::command::db) fn epoch_of(state: &State, work: &BatchOverlay, db: usize) -> u32 {
    match &work.layout {
        Some(layout) => layout.epochs[db],
        None => state.dbs[db].epoch,
    }
}
