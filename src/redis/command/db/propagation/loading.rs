//! [`Loading`]: loads new databases alongside the current ones, then swaps them in atomically.
//!
//! The new databases get their own epochs (generation numbers that prefix their keys), which are reserved in the store
//! before the first key is written. An aborted load therefore leaves the current databases unchanged. Its orphaned data
//! is deleted immediately, by maintenance if that write fails, or when the databases are next opened.
//!
//! No locks are needed, because no other thread can see the loaded data. Each step works like a batch, except that only
//! the last one writes the counters.
//!
//! When a cluster group changes leader, its databases are [reopened](Databases::reopen) and may allocate the same
//! epochs again, so a load in progress stops writing.

use super::stream_records::put_records;
use crate::command::db::batch::changed_records::Delta;
use crate::command::db::batch::commit::collect;
use crate::command::db::batch::observed::Observed;
use crate::command::db::batch::overlay::{BatchOverlay, Refusal};
use crate::command::db::format::REDIS_8_KEY;
use crate::command::db::locks::locking::Scope;
use crate::command::db::names::{self, BuildPoint, NameIndexState};
use crate::command::db::upkeep::leftovers::write_in_opening;
use crate::command::db::{Context, Ctx, Databases, Db, LAYOUT_KEY, Layout, Plan, State};
use crate::command::model::eviction::Uses;
use crate::psync::{Annotation, History, ReplicationId, StreamPosition};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Databases that are being loaded, invisible until they replace the current ones.
pub struct Loading<'d> {
    databases: &'d Databases,
    state: State,
    work: BatchOverlay,
    /// Function libraries by name.
    libraries: BTreeMap<Vec<u8>, Vec<u8>>,
    context: Context,
    /// Builds key access metadata, if the eviction policy uses it.
    uses: Option<Uses>,
    counts: Vec<Delta>,
    /// The earliest expiry time in the loaded data.
    due: u64,
    /// For data from a master, the term (the period under that master) and the replication stream that continues from
    /// it.
    stream: Option<(u64, StreamPosition, History)>,
    /// The databases' reopen count when the load started.
    opening: u64,
    /// Whether the loaded data may differ from the current data, even though this is not a full resync.
    may_change_data: bool,
    /// Whether the replication stream comes from Redis 8 or later.
    is_from_redis_8: bool,
    finished: bool,
}

impl<'d> Loading<'d> {
    /// Starts loading a replacement for every database.
    pub(in crate::command::db) fn begin(databases: &'d Databases, context: Context) -> Result<Loading<'d>> {
        databases.begin_uses(context.now_ms);

        let mut exclusive_lock = databases.locks.lock_exclusive();
        let state = exclusive_lock.access.state_mut();
        let count = u32::try_from(state.dbs.len()).expect("the database count fits in a u32");
        let first = state.next_epoch;
        let next_epoch = first
            .checked_add(count)
            .ok_or_else(|| Error::invalid_argument("the store has run out of database epochs"))?;

        // Reserve the epochs in the store before writing any keys under them.
        let mut writes = WriteBatch::new();
        writes.put(LAYOUT_KEY, Layout { next_epoch, ..state.layout() }.encode());
        databases.store.write(&mut writes)?;
        state.next_epoch = next_epoch;
        let opening = databases.following.openings();
        drop(exclusive_lock);

        let dbs = (first..next_epoch).map(|epoch| Arc::new(Db::new(epoch, (0, 0)))).collect();
        Ok(Loading {
            databases,
            state: State { dbs, next_epoch },
            work: BatchOverlay::default(),
            libraries: BTreeMap::new(),
            context,
            uses: databases.evictor.saved_uses(context.now_ms),
            counts: Vec::new(),
            due: u64::MAX,
            stream: None,
            opening,
            may_change_data: false,
            is_from_redis_8: false,
            finished: false,
        })
    }

    /// Returns the number of databases.
    pub fn count(&self) -> usize {
        self.state.dbs.len()
    }

    /// Returns the context for one key in database `db`, which must exist.
    pub fn ctx(&mut self, db: usize) -> Ctx<'_> {
        self.work.begin_command();
        self.context = self.context.next();
        let databases = self.databases;
        Ctx {
            trees: databases.element_trees(),
            uses: self.uses,
            command: "load",
            ..Ctx::unlocked(&*databases.store, databases, &self.state, &mut self.work, self.context, db)
        }
    }

    /// Adds a function library. Returns false if the name is taken.
    pub fn add_library(&mut self, name: &[u8], text: &[u8]) -> bool {
        self.libraries.insert(name.to_vec(), text.to_vec()).is_none()
    }

    /// Associates the loaded data with a position in the stream being replicated during `term`. By default, the data
    /// has no replication position.
    pub fn set_stream(&mut self, term: u64, position: StreamPosition, history: History) {
        self.stream = Some((term, position, history));
    }

    /// Marks the replication stream as coming from Redis 8 or later.
    pub(in crate::command) fn expect_redis_8(&mut self) {
        self.is_from_redis_8 = true;
    }

    /// Marks the loaded data as possibly different from the current data. The command log will then reject appends
    /// until it is rewritten.
    pub(in crate::command) fn expect_other_data(&mut self) {
        self.may_change_data = true;
    }

    /// Returns whether the databases belong to a running cluster group, since only those are ever reopened.
    pub(in crate::command) fn is_replicated(&self) -> bool {
        self.opening > 0
    }

    /// Loads expired keys and fields from now on instead of skipping them.
    pub fn keep_expired(&mut self) {
        self.context.now_ms = 0;
    }

    /// Flushes the data buffered since the last call to the store.
    ///
    /// # Errors
    /// Fails if the store write fails, in which case the load must be abandoned.
    pub fn write(&mut self) -> Result<()> {
        let collected = collect(self.databases, &mut self.work, false);
        if self.work.in_place.len() > 0 {
            self.work.in_place.commit(&*self.databases.store, &mut self.work.writes)?;
        } else if !self.work.writes.is_empty() {
            write_in_opening(self.databases, self.opening, &mut self.work.writes)?;
        }

        self.due = self.due.min(collected.due);
        for delta in &self.work.records.deltas {
            delta.add_to(&mut self.counts);
        }

        self.databases.evictor.uses().apply_touches(&mut self.work);
        self.databases.companions.give_back(&mut self.work.companions);
        self.work.reset();
        Ok(())
    }

    fn new_stream_id(&self) -> ReplicationId {
        let mut context = self.context;
        ReplicationId::random(|| {
            context = context.next();
            context.seed
        })
    }

    /// Replaces all databases and functions with the loaded ones, provided that `should_commit` returns true under exclusive
    /// access and the replication term has not ended. Returns whether they were replaced.
    ///
    /// # Durability
    /// The databases survive a process crash if the store is persistent. Call [`Databases::sync`] to also survive power
    /// loss.
    ///
    /// # Errors
    /// Fails on a store error, leaving the current databases unchanged.
    pub fn finish_if(mut self, should_commit: &dyn Fn() -> bool) -> Result<bool> {
        self.write()?;

        let databases = self.databases;
        databases.reached("cmd.load_staged");
        let mut plan = Plan::new();
        plan.locks.raise(Scope::Layout);
        let mut batch = databases.begin(&mut plan, self.context);
        let current = databases.following.lock_term();

        let is_term_over = self.stream.as_ref().is_some_and(|(term, ..)| *term != current.term());
        if !should_commit() || is_term_over || self.opening != databases.following.openings() {
            databases.reached("cmd.load_overtaken");
            return Ok(false);
        }

        batch.plan.work.refusal = Refusal::None;
        // Loading skips expired keys, so log their deletion to keep the command log consistent.
        let log = databases.propagator.log();
        let is_logged = log.get().is_some();
        planted!("cmdlog_load_unlogged" => let is_logged = false);
        if is_logged {
            batch.remove_all_due()?;
        }

        let epochs = self.state.dbs.iter().map(|db| db.epoch).collect();
        batch.exchange(epochs, std::mem::take(&mut self.counts), &self.libraries);

        // The loaded keys have no entries in the name index yet.
        let rebuilds_names = databases.names.is_maintained();
        planted!("cmd_load_keeps_name_index" => let rebuilds_names = false);
        if rebuilds_names {
            names::put_progress(&mut batch.plan.work.writes, BuildPoint::START);
        }

        let suspended = databases.propagator.suspend();
        let loaded = self.stream.take().map(|(_, position, history)| (position, history));
        if self.is_from_redis_8
            && let Some((_, history)) = &loaded
        {
            batch.plan.work.writes.put(REDIS_8_KEY, history.id.0);
        }

        // A master switches to a new id because its replicas now hold different data. A replica adopts the stream that
        // came with the data.
        let is_replica = databases.following.has_master();
        let starts_own_stream = !is_replica && (loaded.is_some() || suspended.was_on());
        let stream = if starts_own_stream {
            Some(databases.propagator.next_stream(loaded, self.new_stream_id()))
        } else {
            loaded
        };
        let (position, history) = stream.unzip();
        put_records(&mut batch.plan.work.writes, history.as_ref(), position);

        let is_annotated = history.is_some() || is_replica;
        let is_full_resync = history.is_some() && is_replica;
        let invalidates_log = self.may_change_data || is_full_resync;
        planted!("repl_log_outlives_copy" => let is_annotated = false);
        planted!("repl_log_outlives_copy" => let invalidates_log = self.may_change_data);

        databases.observe(|| Observed::Replacing { may_differ: self.may_change_data || is_replica });
        let committed = batch.commit_and_notify(|_| {
            if rebuilds_names {
                databases.names.set_state(NameIndexState::Building(BuildPoint::START));
            }
            databases.following.note_library_change();
            databases.reached("cmd.data_replaced");
            if is_annotated {
                log.annotate([Annotation::Replaced]);
            }
            if let Some(log) = log.get()
                && invalidates_log
            {
                log.outdate();
            }

            // Start the stream before releasing the locks, so that replicas miss no client write.
            if starts_own_stream && let Some((position, history)) = position.zip(history) {
                databases.propagator.begin_stream(position, history);
            }
        });
        suspended.end(committed.is_ok());
        drop(current);
        committed.map_err(|failure| failure.error().clone())?;

        self.finished = true;
        databases.due.lower_to(self.due);
        Ok(true)
    }
}

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        self.work.in_place.undo_to(self.databases.element_trees(), 0);
        if !self.finished {
            let epochs = self.state.dbs.iter().map(|db| db.epoch);
            self.databases.leftovers.discard_load(self.databases, self.opening, epochs);
        }
    }
}
