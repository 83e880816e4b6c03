//! [`Databases`]: the numbered databases over one [`Store`], with their locks, counters and epochs (generations).
//!
//! Every session of the server has a handle, and runs each of its read buffers as a [`Batch`]:
//!
//! ```text
//! plan.clear(); plan.add(spec, args) for each request        collects the key locks that it needs
//! databases.begin(&mut plan, context)                        acquires all of them at once
//! batch.execute(db, run, spec, args, out) for each request   reads see the batch's own changes
//! batch.commit()                                             one store write, then the locks are released
//! databases.sync_to(commit.position)                         only if replies wait for the sync
//! ```
//!
//! **Invariants**
//! - Lock order: keys, layout, count stripe, ids; or layout, term, stream lock. A thread holds one batch at a time.
//! - A key is read only under its lock, and written only under its exclusive lock (asserted).
//! - A database's counters match its records, the expiry indexes list exactly the records with an expiry time, and
//!   every stored element belongs to a record or a copy marker ([`Databases::check`]). Only `Batch::commit` updates
//!   them, based on each key's state before and after the batch.
//! - A failed commit changes nothing: counters and layout change only after the store has accepted the write.
//! - A collection number is allocated only after a higher bound has been stored, so numbers are unique.
//!
//! **Tripped by** `cmd_count_outside_stripe` and `cmd_id_before_mark`. **Checked by** `stores_agree`,
//! `a_failed_commit_changes_nothing_and_retracts_its_replies` and `sim/workloads/src/check/quiescence.rs`.
//!
//! **Commands run concurrently but are serializable.** Each rule that ensures this is an invariant of one module:
//!
//! | rule | module |
//! |---|---|
//! | fairness | `lock_table` |
//! | isolation, time | `locking` |
//! | the log | `logged`, `propagator` |
//! | undo | `overlay` |
//! | `maxmemory` | `maxmemory` |
//! | messages | `publisher` of the server |
//!
//! | folder | job |
//! |---|---|
//! | `locks` | key locks, watches and blocked clients |
//! | `batch` | running commands, and committing their changes |
//! | `propagation` | logs, streams and snapshots, at both ends |
//! | `upkeep`, `names` | expiry, eviction, counts, caches and checks; the index of key names |
//!
//! **Components** own their state, and `facade` delegates to them. This file has the operations that span several.
//!
//! | component | owns |
//! |---|---|
//! | `LockManager`, `UnsyncedKeys` | locks on keys and on the layout, watches, blocked clients; keys awaiting a sync |
//! | `Evictor` | the memory limit, eviction candidates and key access tracking |
//! | `Following` | whether there is a master, and the term (the period under one master or leader) |
//! | `Propagator` | the stream to replicas, and the command log |
//! | `Counts`, `Ids` | persistent key counts; collection id allocation |
//! | `NextExpiry`, `Leftovers` | pending maintenance work |
//! | `CollectionCache` | companions (cached per-collection state) |
//!
//! **In a cluster**, each slot group has its own `Databases` ([`Databases::open_part`]), which rejects keys in other
//! slots. All instances in a process share limits, statistics and scripts through [`Common`]. A command that accesses
//! undeclared keys sees only the slot of its declared key.
//!
//! **Limits:** user keys up to [`USER_KEY_BYTES_MAX`](crate::command::model::format::USER_KEY_BYTES_MAX); one batch
//! writes at most 2 GiB.

mod batch;
mod facade;
pub(super) mod features;
pub mod format;
mod locks;
pub mod names;
pub mod propagation;
mod upkeep;

pub(crate) use self::propagation::follow::AwaitMemory;
pub(in crate::command) use self::propagation::follow::selected_database;
pub use self::propagation::follow::{Diverged, FindCommand, Follower};
pub(in crate::command) use self::propagation::functions::{library_name, put_functions};
pub use self::propagation::loading::Loading;
pub use self::propagation::propagator::ReplicaCopy;
pub use self::propagation::snapshot::{DatabaseSnapshot, VisitKeyOf};
pub use super::model::failure::EmptyReply;
pub(super) use super::model::failure::damaged;
pub use batch::changes::{Called, Change, Class, Message, Notice};
pub use batch::commit::{Commit, CommitFailure};
pub use batch::ctx::Ctx;
pub use batch::elements::Merged;
pub(in crate::command) use batch::in_place::ElementIndex;
pub use batch::keys::VisitKey;
pub(in crate::command) use batch::large_reply::ElementCursor;
pub use batch::observed::{AttachmentEvent, Observed, ObservedCommand, ObservedCommit, Occasion};
pub use batch::overlay::UndoPoint;
pub(in crate::command) use batch::payload::RecordPayload;
pub use batch::receipts::WaiterReceipt;
pub use batch::record_access::Object;
pub(in crate::command) use batch::reserve::Use;
pub use batch::rights::Rights;
pub(in crate::command) use batch::sort_order::RowOrder;
pub(in crate::command) use batch::sorter::{SortRow, SortedRows, Sorter};
pub(in crate::command) use batch::steps::StepBudget;
pub use features::FUTURE_FORMAT;

pub use batch::{Batch, Executed};
pub use locks::blocked::{BlockOptions, BlockedClient, ReplyCallback, Request};
pub use locks::locking::{KeyLocks, Ticket};
pub(in crate::command) use locks::waiters::WaitingLine;
pub use locks::watchers::{WatchFlag, WatchedKey};
pub(in crate::command) use names::lookup::NameQuery;
pub(in crate::command) use upkeep::collection_cache::Companion;
pub use upkeep::counts::stored_sizes;
pub use upkeep::disk_eviction::{DiskEviction, EvictionHand};
pub use upkeep::lost_keys::LostKey;
pub use upkeep::maintain::Maintained;
pub use upkeep::maxmemory::{Eviction, bytes_of};
pub use upkeep::recount::recount;
pub use upkeep::recount::{discard_name_index, recount_copy};
pub(in crate::command) use upkeep::{Report, StoredValue, Upkeep};

use self::batch::changed_records::Delta;
use self::batch::commit::delete_epoch;
use self::batch::observed::{Observer, show_locked};
use self::batch::overlay::{BatchOverlay, Refusal, SpaceShortage};
use self::format::{LAYOUT_KEY, Layout};
use self::locks::lock_table::LockTable;
use self::locks::locking::{LockManager, LockSet, Scope};
use self::locks::releases::Releases;
use self::locks::unsynced::UnsyncedKeys;
use self::locks::watchers::KeyWatchers;
use self::names::{NameIndex, NameIndexState};
pub use self::propagation::cluster_stream::stored_offset;
use self::propagation::following::Following;
use self::propagation::propagator::Propagator;
use self::upkeep::UpkeepOf;
use self::upkeep::collection_cache::{CollectionCache, CompanionShare};
use self::upkeep::counts::{Counts, StoredCounts, read_counts};
use self::upkeep::ids::Ids;
use self::upkeep::leftovers::{Leftovers, has_copy_markers};
use self::upkeep::maxmemory::Evictor;
use self::upkeep::next_expiry::NextExpiry;
use crate::command::Failure;
use crate::command::model::format::{self as records, Zone};
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use crate::command::registry::tags::CACHES_RESULT;
use crate::command::registry::{BLOCKING, EXCLUSIVE, REACHES, READONLY, Spec};
use crate::command::store::{ElementTrees, Position, Store};
use crate::psync::position;
use aidb_engine::base::export_guard::ExportGuard;
use aidb_engine::base::memory_pool::MemoryPool;
use aidb_engine::base::release::Release;
use aidb_engine::base::{ErrorKind, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::lsm::corruption::is_discardable;
use aidb_env::{Mutex, RwLock, hooks};
use std::any::Any;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A Raft term, together with the cluster's ID because a restored cluster counts its terms from the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterTerm {
    pub cluster: u64,
    pub term: u64,
}

/// Returns whether a standalone server's engine contains keys or functions. An unreadable engine is assumed to.
pub fn has_server_data(engine: &aidb_engine::ReadOnly) -> bool {
    let (first, end) = format::function_keys();
    engine.range([Zone::Record as u8]..).next().is_some() || engine.scan(first, end).next().is_some()
}

/// A command's inputs other than the data and its arguments. They are identical wherever the command is applied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context {
    /// The batch's Unix timestamp in milliseconds.
    pub now_ms: u64,
    /// The seed of all random numbers.
    pub seed: u64,
}

impl Context {
    /// Returns the context for the batch's next command, which has the same timestamp but a new seed.
    pub fn next(self) -> Context {
        // One step of a linear congruential generator.
        const MULTIPLIER: u64 = 0x5851_f42d_4c95_7f2d;
        const INCREMENT: u64 = 0x1405_7b7e_f767_814f;
        Context { seed: self.seed.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT), ..self }
    }
}

/// Numbered databases over a store. Shared by reference between sessions.
pub struct Databases {
    store: Arc<dyn Store>,
    upkeep_of: UpkeepOf,
    is_on_disk: bool,
    /// The hash slots that these databases own.
    slots: Range<u16>,
    /// A copy of the layout's database list, so that sizes can be read while holding other locks.
    sizes: Mutex<Vec<Arc<Db>>>,

    locks: LockManager,
    unsynced: UnsyncedKeys,
    counts: Counts,
    ids: Ids,
    due: NextExpiry,
    names: NameIndex,
    companions: CollectionCache,
    evictor: Evictor,
    common: Arc<Common>,
    following: Following,
    propagator: Propagator,
    leftovers: Leftovers,
    observer: OnceLock<Observer>,
}

/// State shared by all databases of a process.
#[derive(Default)]
pub struct Common {
    stats: Stats,
    limits: Limits,
    module_settings: ModuleSettings,
    refuses_writes: AtomicBool,
    /// Whether too few replicas are within the allowed lag.
    lacks_replicas: AtomicBool,
    /// The engine's low disk space flag.
    is_disk_nearly_full: OnceLock<Arc<AtomicBool>>,
    /// Whether the data exceeds `maxdisk` and no key can be evicted.
    exceeds_maxdisk: AtomicBool,
    /// Whether corruption is the reason for `exceeds_maxdisk`.
    is_eviction_corrupt: AtomicBool,
    export_guard: OnceLock<ExportGuard>,
    /// Whether enough other nodes have disk space to continue without this one.
    peers_have_space: AtomicBool,
    companions: Arc<CompanionShare>,
    /// The number of keys with blocked clients, and how many of those keys unblock a client when deleted.
    awaited_keys: [AtomicU64; 2],
    /// Whether to record events for new and missed keys.
    records_all_events: AtomicBool,
    /// Whether keyspace events have no recipients, in which case recording one change per key is enough.
    has_no_events: AtomicBool,
    /// Expired keys are not removed before this Unix time, in milliseconds.
    expiry_paused_until_ms: AtomicU64,
    /// Maximum bytes of elements that one command may buffer; 0 means unlimited.
    collected_bytes_max: AtomicU64,
    /// Maximum bytes for one command's pending changes and undo values; 0 means unlimited.
    changed_bytes_max: AtomicU64,
    memory_pool: Arc<MemoryPool>,
    await_memory: OnceLock<(AwaitMemory, usize)>,
    /// The protocol version that all nodes support, or 0 if it is unknown or there is no cluster.
    cluster_version: AtomicU32,
    /// The release that must remain able to read all data.
    compatible_with: OnceLock<Release>,
    free_bytes: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
    attached: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Common {
    /// Returns why write commands are refused.
    #[inline]
    fn refusal(&self) -> Refusal {
        if self.refuses_writes.load(Ordering::Relaxed) {
            Refusal::Unsaved
        } else if self.lacks_replicas.load(Ordering::Relaxed) {
            Refusal::LacksReplicas
        } else {
            self.space_shortage().map_or(Refusal::None, Refusal::LacksSpace)
        }
    }

    /// Returns whether `maxdisk` is used up, or the disk is nearly full and the other nodes depend on this one.
    ///
    /// A full disk behaves like `maxmemory` under `noeviction`: only commands that may add data are rejected. Expiry
    /// and replication from a master continue. Admitted transactions and scripts that have already written run to
    /// completion.
    #[inline]
    fn space_shortage(&self) -> Option<SpaceShortage> {
        if self.exceeds_maxdisk.load(Ordering::Relaxed) {
            let is_corrupt = self.is_eviction_corrupt.load(Ordering::Relaxed);
            return Some(if is_corrupt { SpaceShortage::CorruptAtMaxdisk } else { SpaceShortage::Maxdisk });
        }
        let is_nearly_full = self.is_disk_nearly_full.get().is_some_and(|flag| flag.load(Ordering::Relaxed));
        (is_nearly_full && !self.peers_have_space.load(Ordering::Relaxed)).then_some(SpaceShortage::DiskNearlyFull)
    }
}

impl std::fmt::Debug for Common {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Common").field("stats", &self.stats).finish_non_exhaustive()
    }
}

/// The epoch of each database. It changes only under the exclusive lock.
struct State {
    dbs: Vec<Arc<Db>>,
    next_epoch: u32,
}

struct Db {
    epoch: u32,
    keys: AtomicU64,
    expires: AtomicU64,
}

impl Db {
    fn new(epoch: u32, (keys, expires): (u64, u64)) -> Db {
        Db { epoch, keys: AtomicU64::new(keys), expires: AtomicU64::new(expires) }
    }

    fn counts(&self) -> (u64, u64) {
        (self.keys.load(Ordering::Relaxed), self.expires.load(Ordering::Relaxed))
    }

    fn add(&self, delta: Delta) {
        // Two's complement: adding a negative number as an unsigned one subtracts.
        self.keys.fetch_add(delta.keys as u64, Ordering::Relaxed);
        self.expires.fetch_add(delta.expires as u64, Ordering::Relaxed);
    }
}

impl State {
    fn layout(&self) -> Layout {
        Layout { next_epoch: self.next_epoch, epochs: self.dbs.iter().map(|db| db.epoch).collect() }
    }

    #[inline]
    fn of_epoch(&self, epoch: u32) -> Option<&Db> {
        self.dbs.iter().find(|db| db.epoch == epoch).map(|db| &**db)
    }
}

/// Counts events since the databases were opened.
#[derive(Debug, Default)]
pub struct Stats {
    /// Expired keys that were removed.
    pub expired_keys: AtomicU64,
    /// Expired hash fields that were removed.
    pub expired_fields: AtomicU64,
    /// Evicted keys.
    pub evicted_keys: AtomicU64,
    /// Reads that found their key.
    pub keyspace_hits: AtomicU64,
    /// Reads of missing keys.
    pub keyspace_misses: AtomicU64,
    /// Keys and elements written or removed.
    pub changes: AtomicU64,
}

impl Stats {
    /// Resets the counters, except for `changes`.
    pub fn reset(&self) {
        let counts =
            [&self.expired_keys, &self.expired_fields, &self.evicted_keys, &self.keyspace_hits, &self.keyspace_misses];
        for count in counts {
            count.store(0, Ordering::Relaxed);
        }
    }
}

/// The locks that a session's next batch needs, plus buffers that are reused across batches.
#[derive(Default)]
pub struct Plan {
    locks: LockSet,
    notes_reads: bool,
    no_touch: bool,
    rights: Option<Arc<dyn Rights>>,
    work: BatchOverlay,
}

impl Plan {
    /// Creates an empty plan.
    pub fn new() -> Plan {
        Plan::default()
    }

    /// Removes every request.
    pub fn clear(&mut self) {
        self.locks.clear();
        self.work.locks.planned.clear();
        self.notes_reads = false;
        self.rights = None;
    }

    /// Adds the locks that the last batch lacked ([`Executed::Stopped`]), or all locks if that happens repeatedly.
    pub fn widen(&mut self) {
        self.locks.widen(&mut self.work.locks.lacked);
    }

    /// Removes all requests, and lets subsequent ones take shared locks on keys that they only read. A read can then
    /// also return [`Executed::Stopped`], for example when it finds an expired key.
    #[inline]
    pub fn clear_for_shared_reads(&mut self) {
        self.clear();
        self.locks.scope = Scope::SharedReads;
    }

    /// Sets whether the client's commands leave key access times unchanged.
    pub fn set_no_touch(&mut self, no_touch: bool) {
        self.no_touch = no_touch;
    }

    /// Sets the permissions that scripts and `SORT` must respect. By default they are unrestricted.
    pub fn guard(&mut self, rights: Arc<dyn Rights>) {
        self.rights = Some(rights);
    }

    /// Adds the locks of all keys.
    pub fn add_all(&mut self) {
        self.locks.raise(Scope::All);
    }

    /// Adds the locks of watched keys, to check them.
    pub fn add_watched(&mut self, keys: &[WatchedKey]) {
        for watched in keys {
            self.add_key(&watched.key);
        }
    }

    /// Adds the locks of one request, which must have as many arguments as `spec` requires.
    pub fn add(&mut self, spec: &Spec, args: &[&[u8]]) {
        let hashes = if only_reads(spec) { &mut self.locks.read } else { &mut self.locks.written };
        spec.key_positions(args, &mut |at| {
            let hash = self.work.locks.planned.add(args[at]);
            if hashes.last() != Some(&hash) {
                hashes.push(hash);
            }
        });

        if spec.flags & (EXCLUSIVE | REACHES) != 0 {
            self.locks.raise(if spec.has(EXCLUSIVE) { Scope::Layout } else { Scope::Keys });
        }
    }

    /// Adds the exclusive lock of a key.
    pub fn add_key(&mut self, key: &[u8]) {
        let hash = self.work.locks.planned.add(key);
        self.locks.written.push(hash);
    }
}

/// Returns whether shared key locks suffice for a command.
#[inline]
fn only_reads(spec: &Spec) -> bool {
    spec.flags & (READONLY | BLOCKING) == READONLY && !spec.has_tag(CACHES_RESULT)
}

impl Databases {
    /// Opens the databases. `upkeep_of` supplies each data type's housekeeping hooks.
    pub(super) fn open_with(
        upkeep_of: UpkeepOf,
        store: Arc<dyn Store>,
        count: usize,
        common: Arc<Common>,
        slots: Range<u16>,
    ) -> Result<Databases> {
        let StoredState { state, counts, names } = StoredState::read(&*store, count, upkeep_of)?;
        let has_copy_markers = has_copy_markers(&*store)?;
        let ids = Ids::open(store.clone())?;
        let evictor = Evictor::new(store.clone());
        let companions = CollectionCache::of(&*store, common.companions.clone());

        let table = LockTable::new(slots.len());
        let releases = Releases::new(slots.len());
        let counts = Counts::new(counts);
        let sizes = Mutex::new(state.dbs.clone());
        let layout = RwLock::new(state);
        let watchers = KeyWatchers::new(common.clone());

        Ok(Databases {
            upkeep_of,
            is_on_disk: store.in_memory().is_none(),
            slots,
            sizes,
            locks: LockManager::new(table, releases, layout, watchers),
            unsynced: UnsyncedKeys::default(),
            counts,
            ids,
            due: NextExpiry::default(),
            names: NameIndex::new(names),
            companions,
            evictor,
            common,
            following: Following::new(store.clone()),
            propagator: Propagator::new(store.clone()),
            leftovers: Leftovers::new(has_copy_markers),
            observer: OnceLock::new(),
            store,
        })
    }

    /// Calls `exchange` to replace the content of the store, and reloads all state derived from it. Watched keys count
    /// as changed.
    ///
    /// In a cluster, a node calls this when it gains or loses a leadership, on a thread that may block. No other thread
    /// runs commands meanwhile.
    ///
    /// Waits until no batch runs. Blocked clients stay blocked.
    ///
    /// # Errors
    /// Fails on a storage error or unrecognized data. Do not run commands until a later call succeeds.
    pub fn reopen(&self, exchange: impl FnOnce()) -> Result<()> {
        let mut exclusive_lock = self.locks.lock_exclusive();
        let state = exclusive_lock.access.state_mut();
        let turn = self.propagator.retire();
        self.following.end_opening();
        exchange();

        let count = state.dbs.len();
        let StoredState { state: new_state, counts, names } = StoredState::read(&*self.store, count, self.upkeep_of)?;
        self.ids.reload()?;
        self.counts.replace(counts);
        self.names.set_state(names);
        for db in 0..count {
            self.locks.watchers().raise_all(db, &mut |_, _| true);
        }
        self.companions.forget();

        // The new data may contain copy markers and expired keys, so make maintenance look for both.
        self.leftovers.note_copy_marker();
        self.due.lower_to(0);

        *self.sizes.lock() = new_state.dbs.clone();
        *state = new_state;
        if let Some(turn) = turn {
            self.propagator.inherit(&turn);
        }
        show_locked(self, Occasion::Replacement, state);
        Ok(())
    }

    /// Acquires the locks of `plan` and starts a batch. Blocks while another batch holds one of them.
    pub fn begin<'d>(&'d self, plan: &'d mut Plan, context: Context) -> Batch<'d> {
        let held = self.locks.lock(plan);
        self.begin_with(held, plan, context)
    }

    /// Starts a batch with the locks of `plan`, which must be unchanged since they were acquired.
    pub fn begin_with<'d>(&'d self, held: KeyLocks<'d>, plan: &'d mut Plan, context: Context) -> Batch<'d> {
        Batch::begin(self, held, plan, context)
    }

    /// Starts watching `key`. The `watch` flag is raised when the key changes.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn watch(
        &self,
        plan: &mut Plan,
        context: Context,
        db: usize,
        key: &[u8],
        watch: &Arc<WatchFlag>,
    ) -> Result<WatchedKey> {
        plan.clear();
        plan.add_key(key);
        self.begin(plan, context).watch(db, key, watch)
    }

    /// Calls `visit` on a key in database `db` while holding its lock. Any changes are discarded.
    ///
    /// # Errors
    /// The store or `visit` fails.
    pub fn look(
        &self,
        plan: &mut Plan,
        context: Context,
        db: usize,
        key: &[u8],
        visit: &mut VisitKeyOf<'_>,
    ) -> Result<()> {
        plan.clear();
        plan.add_key(key);
        let mut batch = self.begin(plan, context);
        batch.begin_command();
        visit(&mut batch.ctx(db), key).map_err(Failure::into_error)
    }

    /// Visits the keys in a hash slot of database `db` until `visit` breaks.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn walk_slot(
        &self,
        context: Context,
        db: usize,
        slot: u16,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let mut plan = Plan::new();
        let mut batch = self.begin(&mut plan, context);
        batch.begin_command();
        batch.ctx(db).scan().slot(slot, visit)
    }

    /// Returns why write commands are refused.
    fn refusal(&self) -> Refusal {
        if self.following.has_master() { Refusal::Follows } else { self.common.refusal() }
    }

    #[inline(always)]
    fn observer(&self) -> Option<Observer> {
        if hooks::ENABLED { self.observer.get().copied() } else { None }
    }

    /// Passes an event to the observer, if there is one.
    #[inline(always)]
    pub fn observe<'a>(&self, event: impl FnOnce() -> Observed<'a>) {
        if let Some(observer) = self.observer() {
            observer(self, event());
        }
    }

    #[inline(always)]
    fn reached(&self, point: &'static str) {
        self.observe(|| Observed::Reached(point));
    }

    /// Returns the store.
    pub fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Returns the trees of the store, if batches change elements [in place](batch::in_place).
    fn element_trees(&self) -> Option<ElementTrees<'_>> {
        if self.is_on_disk { None } else { self.store.in_memory()?.element_trees() }
    }

    /// Returns the hash slots that these databases own.
    pub fn slots(&self) -> Range<u16> {
        self.slots.clone()
    }

    /// Returns the event counters.
    pub fn stats(&self) -> &Stats {
        &self.common.stats
    }

    /// Returns the number of databases.
    pub fn count(&self) -> usize {
        self.sizes.lock().len()
    }

    /// Returns the number of keys in database `db`, and of keys with an expiry. Expired keys count until they are
    /// removed.
    pub fn size(&self, db: usize) -> (u64, u64) {
        self.sizes.lock().get(db).map_or((0, 0), |db| db.counts())
    }

    /// Prefetches the record of `key` in database `db`, like [`Store::prefetch`], without locking the key.
    pub fn prefetch(&self, db: usize, key: &[u8]) -> bool {
        let Some(raw) = self.record_key(db, key) else { return true };
        self.store.prefetch(&raw)
    }

    /// Returns a record's store key, which may be stale because no key lock is held.
    fn record_key(&self, db: usize, key: &[u8]) -> Option<Vec<u8>> {
        let epoch = self.sizes.lock().get(db)?.epoch;
        let mut raw = Vec::new();
        records::put_record_key(&mut raw, epoch, records::position(key, records::key_hash(key)), key);
        Some(raw)
    }

    /// Like [`prefetch`](Self::prefetch), but also prefetches one element. `complete` receives the element prefix and
    /// the value's size, and appends the rest of the store key.
    pub(in crate::command) fn prefetch_element(
        &self,
        db: usize,
        key: &[u8],
        complete: impl Fn(&mut Vec<u8>, u64),
    ) -> bool {
        let Some(record_key) = self.record_key(db, key) else { return true };
        if !self.store.prefetch(&record_key) {
            return false;
        }

        let Some((prefix, size)) = self.peek_element_prefix(&record_key) else { return true };
        let mut element_key = prefix.to_vec();
        complete(&mut element_key, size);
        self.store.prefetch(&element_key)
    }

    /// Returns a record's element prefix and size. The key is not locked, so they may be stale.
    fn peek_element_prefix(&self, raw: &[u8]) -> Option<([u8; records::ELEMENT_PREFIX_BYTES], u64)> {
        let Ok(Some(record)) = self.store.peek(raw) else { return None };
        let (id, size) = records::Header::decode(&record)?.split?;
        let epoch = records::epoch_of(raw)?;
        Some((records::element_prefix(epoch, id), size))
    }

    /// Waits until everything up to `position` is durable.
    ///
    /// # Errors
    /// The device failed. Data written since the last success may be lost.
    pub fn sync_to(&self, position: Position) -> Result<()> {
        self.store.sync_to(position)?;
        self.propagator.log().sync()
    }

    /// Makes everything committed so far durable.
    ///
    /// # Errors
    /// Same as [`sync_to`](Self::sync_to).
    pub fn sync(&self) -> Result<()> {
        // Read the offset first, because the syncs below may not cover later writes.
        let stream = self.propagator.stream();
        let written = stream.written();

        stream.sync_disk();
        self.unsynced.during_sync(|| self.store.sync().and_then(|()| self.propagator.log().sync()))?;
        stream.note_synced(written);
        Ok(())
    }

    /// Probes whether writes succeed by issuing a no-op write. Returns false without probing while another thread needs
    /// exclusive access.
    ///
    /// # Errors
    /// Writes fail.
    pub fn try_write(&self) -> Result<bool> {
        if let Some(log) = self.propagator.log().get() {
            log.try_append()?;
            return Ok(true);
        }

        let Some(state) = self.locks.try_layout() else { return Ok(false) };
        let mut writes = WriteBatch::new();
        writes.put(LAYOUT_KEY, state.layout().encode());
        self.store.write(&mut writes)?;
        Ok(true)
    }
}

/// The state that is read from the store when the databases are opened.
struct StoredState {
    state: State,
    counts: StoredCounts,
    names: NameIndexState,
}

impl StoredState {
    /// Reads the layout and the counters of `count` databases, and creates missing ones. Deletes the data of unused
    /// epochs.
    fn read(store: &dyn Store, count: usize, upkeep_of: UpkeepOf) -> Result<StoredState> {
        let stored = store.get(LAYOUT_KEY)?;
        // Refuse data with unknown features, before any key is read or changed.
        let needs = if stored.is_some() { features::stored_needs(store, upkeep_of)? } else { Vec::new() };
        let has_name_index = needs.contains(&features::Feature::NAME_INDEX.need());
        let names = if has_name_index { NameIndexState::read(store)? } else { NameIndexState::Off };

        let mut layout = match &stored {
            Some(bytes) => Layout::decode(bytes).ok_or_else(|| damaged("malformed database layout"))?,
            None => Layout::default(),
        };
        while layout.epochs.len() < count {
            layout.epochs.push(layout.next_epoch);
            layout.next_epoch += 1;
        }

        let mut writes = WriteBatch::new();
        // Elements may survive a repair that loses the layout and all records. New collections would reuse their ids.
        let is_new =
            stored.is_none() && store.walk(&[Zone::Record as u8], &[Zone::Element as u8], false)?.key().is_none();
        let no_databases = Layout::default();
        for epoch in orphaned_epochs(store, if is_new { &no_databases } else { &layout })? {
            delete_epoch(&mut writes, epoch);
        }

        let encoded = layout.encode();
        if stored.as_deref() != Some(&encoded[..]) {
            writes.put(LAYOUT_KEY, encoded);
        }

        // A Raft follower's store is empty and rejects writes. Its databases are reopened before they serve.
        if !writes.is_empty()
            && let Err(error) = store.write(&mut writes)
            && *error.kind() != ErrorKind::NotLeader
        {
            return Err(error);
        }

        let mut dbs = Vec::with_capacity(layout.epochs.len());
        let mut counts = Vec::new();
        for &epoch in &layout.epochs {
            let sum = read_counts(store, epoch, &mut counts)?;
            dbs.push(Arc::new(Db::new(epoch, sum)));
        }
        Ok(StoredState { state: State { dbs, next_epoch: layout.next_epoch }, counts, names })
    }
}

/// Lists orphaned epochs, which have data but no database because the process exited during a flush or load. Excludes
/// the epoch reserved for [replication](crate::psync::position) records.
pub(super) fn orphaned_epochs(store: &dyn Store, layout: &Layout) -> Result<Vec<u32>> {
    let mut orphaned = Vec::new();
    for zone in [Zone::Record, Zone::Element, Zone::Expiry, Zone::Fields] {
        match add_orphaned_epochs(store, layout, zone, &mut orphaned) {
            // The databases must open for the block to be discarded. Orphans beyond it wait for a later start.
            Err(error) if is_discardable(&error) && !layout.epochs.is_empty() => {}
            result => result?,
        }
    }
    Ok(orphaned)
}

fn add_orphaned_epochs(store: &dyn Store, layout: &Layout, zone: Zone, orphaned: &mut Vec<u32>) -> Result<()> {
    let mut walk = store.walk(&[zone as u8], &[zone as u8 + 1], false)?;
    while let Some(key) = walk.key() {
        let epoch = records::epoch_of(key).ok_or_else(|| damaged("unknown store key"))?;
        let is_known = epoch == position::EPOCH || layout.epochs.contains(&epoch);
        if !is_known && !orphaned.contains(&epoch) {
            orphaned.push(epoch);
        }

        // Skip to the next epoch.
        let (_, next) = records::epoch_range(zone, epoch);
        walk.seek(&next)?;
    }
    Ok(())
}
