//! The [`Databases`] methods that expose its components to the layers above.
//!
//! The components are private. Each method documents its contract and delegates to the component that owns the state,
//! without adding any logic.

use super::batch::observed::{self, Observer, Occasion};
use super::propagation::cluster_stream::ClusterStream;
use super::propagation::followed::{Followed, last_order};
use super::propagation::logged::Logged;
use super::propagation::stream_records;
use super::upkeep::check;
use super::upkeep::maintain::ExpiryRound;
use super::{
    BlockedClient, Context, DatabaseSnapshot, Databases, Eviction, KeyLocks, Loading, Maintained, Plan, ReplicaCopy,
    Ticket, WatchFlag, WatchedKey, features,
};
use crate::command::Failure;
use crate::command::model::eviction::MaxMemory;
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use crate::command::registry::Spec;
use crate::persistence::append_only::CommandLog;
use crate::psync::{History, ReplicationId, Stream, StreamPosition, Turn};
use aidb_engine::base::Result;
use aidb_engine::base::export_guard::ExportGuard;
use aidb_engine::base::memory_pool::MemoryPool;
use aidb_engine::lsm::{DB, WriteBatch};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl Databases {
    // --- key locks, watches and blocked clients ----------------------------------------------------------------------

    /// Acquires the locks in `plan` if all are free and have no waiters.
    pub fn try_hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d>> {
        self.locks.try_hold(plan)
    }

    /// Tries to add another request's locks to those of `plan` before the batch begins. On success, the batch may
    /// execute that request. Its keys are not included if `plan` later has to wait.
    pub fn try_extend(&self, held: &mut KeyLocks<'_>, plan: &mut Plan, spec: &Spec, args: &[&[u8]]) -> bool {
        held.try_extend(plan, spec, args)
    }

    /// Blocks until the locks of `plan` are acquired. Polls `keeps_waiting` ten times a second, and returns `None` if
    /// it is false.
    pub fn hold_while<'d>(&'d self, plan: &mut Plan, keeps_waiting: &mut dyn FnMut() -> bool) -> Option<KeyLocks<'d>> {
        self.locks.hold_while(plan, keeps_waiting)
    }

    /// Returns a ticket for the locks of `plan`, and clears the plan.
    pub fn ticket(&self, plan: &mut Plan) -> Ticket {
        self.locks.ticket(plan)
    }

    /// Like [`try_hold`](Self::try_hold), for a task whose ticket is ready. The task has rebuilt `plan`, so this
    /// restores the locks that earlier attempts added.
    pub fn redeem<'d>(&'d self, ticket: Ticket, plan: &mut Plan) -> Option<KeyLocks<'d>> {
        self.locks.redeem(ticket, plan)
    }

    /// Waits for all batches that started before this call to finish.
    pub fn await_batches(&self) {
        drop(self.locks.lock_exclusive());
    }

    /// Ends a watch.
    pub fn unwatch(&self, keys: &[WatchedKey], watch: &Arc<WatchFlag>) {
        self.locks.watchers().unwatch(keys, watch);
    }

    /// Removes a waiter from its queues. Returns false if it has been served: its reply has arrived, or will soon.
    pub fn leave(&self, waiter: &Arc<BlockedClient>) -> bool {
        waiter.leave(self)
    }

    /// Returns the number of keys in this process that clients are blocked on, and of those whose removal would end a
    /// wait.
    pub fn awaited_keys(&self) -> [u64; 2] {
        self.common.awaited_keys.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    // --- memory and eviction -----------------------------------------------------------------------------------------

    /// Sets the memory limit and the eviction policy. Data on disk has no such limit.
    pub fn set_max_memory(&self, settings: MaxMemory) {
        self.evictor.configure(settings);
    }

    /// Sets the memory overhead, which is the memory used for anything but data.
    pub fn set_bytes_beside(&self, bytes: u64) {
        self.evictor.set_bytes_beside(bytes);
    }

    /// Returns the memory overhead, which is the memory used for anything but data.
    pub fn bytes_beside(&self) -> u64 {
        self.evictor.bytes_beside()
    }

    /// Returns whether a memory limit is set.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.evictor.limit().is_some()
    }

    /// Returns whether the policy evicts keys.
    pub fn evicts(&self) -> bool {
        self.evictor.evicts()
    }

    /// Returns the bytes that count toward the limit: data plus overhead.
    pub fn counted_bytes(&self) -> u64 {
        self.evictor.counted_bytes()
    }

    /// Returns whether `coming` more bytes are within the limit.
    #[inline]
    pub fn fits_memory(&self, coming: u64) -> bool {
        self.evictor.fits(coming)
    }

    /// Evicts keys until `coming` more bytes are within the limit. It stops after freeing slightly more than
    /// `bytes_max`. Calls `notify` for each batch, under its locks.
    ///
    /// The caller must hold no locks.
    ///
    /// # Errors
    /// The command log fails. Keys evicted before stay evicted.
    pub fn evict(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Eviction> {
        self.evictor.evict(self, context, coming, bytes_max, notify)
    }

    /// Like [`evict`](Self::evict), but never blocks. Returns `None` if all candidates are locked by other batches.
    pub fn try_evict(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Option<Eviction>> {
        self.evictor.try_evict(self, context, coming, bytes_max, notify)
    }

    /// Starts tracking accesses to on-disk keys for LRU or LFU eviction. The first call fixes the sketch size.
    pub fn enable_access_sketch(&self, bytes: usize) {
        if let Some(uses) = self.evictor.uses().on_disk() {
            uses.enable_sketch(bytes);
        }
    }

    /// Returns the memory used by [that sketch](Self::enable_access_sketch).
    pub fn access_sketch_bytes(&self) -> usize {
        self.evictor.uses().on_disk().map_or(0, |uses| uses.sketch_bytes())
    }

    /// Sets the initial access time of subsequently created keys.
    #[inline]
    pub(in crate::command) fn begin_uses(&self, now_ms: u64) {
        self.evictor.uses().begin(now_ms);
    }

    /// Sets the collection cache limit shared by all groups, and evicts this group's entries while it is exceeded.
    pub fn limit_companions(&self, bytes_max: Option<usize>) {
        self.companions.limit_share(bytes_max);
    }

    /// Returns the total size of all groups' collection caches in bytes.
    pub fn companion_bytes(&self) -> usize {
        self.common.companions.held_bytes()
    }

    // --- maintenance -------------------------------------------------------------------------------------------------

    /// Removes up to `limit` expired keys per database, and up to `limit` expired fields from each of as many hashes.
    /// Calls `notify` for each batch while holding its locks. Also cleans up after unfinished copies, and after
    /// unfinished loads whose cleanup failed earlier.
    ///
    /// # Errors
    /// Fails on a storage error. Earlier removals are kept.
    pub fn remove_expired(
        &self,
        plan: &mut Plan,
        context: Context,
        limit: usize,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Maintained> {
        ExpiryRound::new(self, plan, context, notify).run(limit)
    }

    /// Returns false if no key or field has expired at `now_ms`. Never waits.
    pub fn may_have_expired(&self, now_ms: u64) -> bool {
        self.due.is_due(now_ms)
    }

    /// Rewrites the id upper bound, which after a full resync is the only live record in the older tables.
    pub fn rewrite_id_bound(&self) -> Result<()> {
        self.ids.rewrite_bound()
    }

    /// Writes format markers to the directory for the features recorded in the store. Release 0.1.1 recorded features
    /// without markers.
    ///
    /// # Errors
    /// The data requires a release newer than the store must stay compatible with, or an I/O error occurs.
    pub fn mark_features(&self) -> Result<()> {
        features::mark_stored(&*self.store, self.upkeep_of)
    }

    /// Compares counters, times, elements, layout and the data in memory with the records, under the exclusive lock.
    /// Returns the differences. Do not call it while [`remove_expired`](Self::remove_expired) runs, which holds the
    /// earliest due time meanwhile.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn check(&self) -> Result<Vec<String>> {
        check::check(self)
    }

    // --- following a master ------------------------------------------------------------------------------------------

    /// Starts replicating from a master, or stops replicating, and returns the new term. Batches already in progress
    /// finish under the previous role; see [`await_batches`](Self::await_batches).
    ///
    /// Without a master, these databases take over the replication stream under the new `id`.
    ///
    /// # Errors
    /// Fails on a storage error, in which case nothing is changed.
    pub fn follow(&self, master: Option<(String, u16)>, id: ReplicationId) -> Result<u64> {
        self.following.follow(&self.propagator, master, id)
    }

    /// Like [`follow`](Self::follow), for a cluster group, which relays nothing. Replication directives have
    /// increasing sequence numbers and the latest is stored with the data, so a new leader that has not yet seen a
    /// directive cannot revert it.
    ///
    /// Returns the term in which directive `number` is in effect, or `None` if `term` has ended or the group has
    /// applied a later directive. A new term (a period under one master) starts only if the master changes.
    ///
    /// # Errors
    /// Fails on a storage error, in which case nothing is changed.
    pub fn obey(&self, term: u64, number: u64, master: Option<&(String, u16)>) -> Result<Option<u64>> {
        self.obey_order(term, number, master, &|| false)
    }

    /// Like [`obey`](Self::obey). The directive is no [consent](Followed::has_consent) if it repeats the master and the
    /// group `is_linked` to it, which is called under the term lock.
    pub fn obey_order(
        &self,
        term: u64,
        number: u64,
        master: Option<&(String, u16)>,
        is_linked: &dyn Fn() -> bool,
    ) -> Result<Option<u64>> {
        let term = self.following.obey(&self.locks, term, number, master, is_linked)?;
        if self.propagator.cluster.get().is_some() && self.follows() && self.stream().is_on() {
            self.end_stream()?;
        }
        Ok(term)
    }

    /// Returns what a cluster group knows about the dataset that it replicates.
    pub fn followed(&self) -> Result<Followed> {
        Followed::read(&*self.store)
    }

    /// Returns the number of the last directive that a cluster group has applied, or 0.
    pub fn last_order(&self) -> Result<u64> {
        last_order(&*self.store)
    }

    /// Uses up a cluster group's consent, and records the master's `restore` ID if it is known, unless `term` is over.
    pub fn note_followed(&self, term: u64, cluster: Option<u64>) -> Result<()> {
        self.following.note_followed(&self.locks, term, cluster)
    }

    /// Resumes replication from the master recorded in the group's data, if any. A new leader calls this before serving
    /// clients.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn resume_following(&self) -> Result<()> {
        self.following.resume()
    }

    /// Returns whether the databases follow a master.
    #[inline]
    pub fn follows(&self) -> bool {
        self.following.has_master()
    }

    /// Returns the current term, which ends when the master changes or the databases are reopened.
    pub fn term(&self) -> u64 {
        self.following.term()
    }

    /// Begins a new term with the same master, unless `term` is over. Batches and snapshots of earlier links are
    /// dropped from now on.
    pub fn next_term(&self, term: u64) -> Option<u64> {
        self.following.next_term(term)
    }

    /// Returns how many times the databases have been reopened.
    pub fn openings(&self) -> u64 {
        self.following.openings()
    }

    /// Changes the replication history, unless `term` is over.
    ///
    /// # Errors
    /// Fails on a storage error, in which case nothing is changed.
    pub fn set_stream_history(&self, term: u64, history: &History) -> Result<()> {
        self.following.set_history(&self.locks, &self.propagator, term, history)
    }

    // --- the stream to replicas --------------------------------------------------------------------------------------

    /// Returns the stream of changes for replicas.
    pub fn stream(&self) -> &Arc<Stream> {
        self.propagator.stream()
    }

    /// Starts the replication stream under a new `id`, unless it is already active. If the data belongs to an earlier
    /// stream, the new one continues it, and replicas that are not ahead can partially resync with their old id.
    ///
    /// # Errors
    /// Fails on a storage error, in which case there is no stream.
    pub fn lead(&self, id: ReplicationId) -> Result<()> {
        self.propagator.lead(&self.locks, &self.following, id)
    }

    /// Makes the stream follow the leadership of a single-group cluster. Only the first call has an effect.
    pub fn stream_in_cluster(&self, cluster: ClusterStream) {
        let _ = self.propagator.cluster.set(cluster);
    }

    /// Returns how often a load or the master has changed the function libraries. A change is counted before the keys
    /// that came with it can be read.
    pub fn library_changes(&self) -> u64 {
        self.following.library_changes()
    }

    /// Frees the backlog of a stream that has ended, once its replicas have left.
    pub fn release_unused_stream(&self) {
        self.stream().release_if_unused();
    }

    /// Drops the part of the on-disk backlog that does not use the current encryption key.
    pub fn drop_old_backlog_keys(&self) {
        self.stream().drop_old_keys();
    }

    /// Lets the on-disk backlog grow to `bytes_max` while a connected replica needs that much.
    pub fn set_disk_lag_limit(&self, bytes_max: u64) {
        self.stream().set_disk_lag_limit(bytes_max);
    }

    /// Keeps up to `bytes_max` of the backlog in memory while a replica needs that much, in case the disk cannot.
    pub fn set_memory_lag_limit(&self, bytes_max: u64) {
        self.stream().set_memory_lag_limit(bytes_max);
    }

    /// Relays the master's stream to sub-replicas, starting at the data's position. [`Follower`](super::Follower)
    /// batches then include the stream's bytes.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn relay(&self) -> Result<()> {
        self.propagator.relay()
    }

    /// Stops the replication stream. Replicas that connect later need a full resync.
    ///
    /// # Errors
    /// Fails on a storage error, in which case the stream stays active.
    pub fn end_stream(&self) -> Result<()> {
        self.propagator.end_stream(&self.locks, &self.following)
    }

    /// Replicates a command that changes no data, such as `PUBLISH`. Does nothing without a stream.
    ///
    /// # Errors
    /// The storage failed or is full, and replicas do not get the command.
    pub fn propagate<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<()> {
        self.propagator.propagate(&self.following, command)
    }

    /// Writes data outside the keyspace and logs the equivalent commands, which must be idempotent.
    ///
    /// # Errors
    /// The storage failed or is full, or the databases follow a master.
    pub fn write_aside(&self, writes: &mut WriteBatch, commands: &[Vec<&[u8]>]) -> Result<()> {
        self.propagator.write_aside(self, writes, commands, false)
    }

    /// Like [`write_aside`](Self::write_aside), for a thread whose running batch may write. A new master's link waits
    /// for that batch, so this write is still accepted, like those of the batch.
    pub fn write_aside_in_batch(&self, writes: &mut WriteBatch, commands: &[Vec<&[u8]>]) -> Result<()> {
        self.propagator.write_aside(self, writes, commands, true)
    }

    /// Writes the replication history and, if given, the position. Deletes both if `history` is `None`.
    pub(in crate::command) fn write_records(
        &self,
        turn: &Turn<'_>,
        history: Option<&History>,
        position: Option<StreamPosition>,
    ) -> Result<()> {
        self.propagator.write_records(turn, history, position)
    }

    /// Returns whether the data belongs to a replication stream, which must then be resumed before the first client
    /// write.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn has_stream(&self) -> Result<bool> {
        stream_records::has_stream(&*self.store)
    }

    /// Returns the data's replication position and history, or `None` if it belongs to no stream.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn stream_state(&self) -> Result<Option<(StreamPosition, History)>> {
        stream_records::stream_state(&*self.store)
    }

    /// Returns the replication history that the databases follow, with the master.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn stream_history(&self) -> Result<Option<History>> {
        stream_records::stream_history(&*self.store)
    }

    // --- the command log ---------------------------------------------------------------------------------------------

    /// Returns the command log, if there is one.
    pub fn command_log(&self) -> Option<Arc<CommandLog>> {
        self.propagator.log().get()
    }

    /// Logs a command that changed data outside the keyspace. It must be idempotent.
    ///
    /// # Errors
    /// The device failed or is full.
    pub fn log_aside(&self, args: &[&[u8]]) -> Result<()> {
        self.propagator.log().append(&Logged::aside(&[args]), None)
    }

    /// Replaces the command log while no batch runs, so that the store and the log match.
    pub fn change_log<R>(&self, change: impl FnOnce(&mut Option<Arc<CommandLog>>) -> R) -> R {
        self.propagator.log().change(&self.locks.lock_exclusive(), change)
    }

    // --- snapshots and loads -----------------------------------------------------------------------------------------

    /// Takes a snapshot that excludes keys and fields expired at `now_ms`. Replicated data keeps them, because master
    /// and replicas retain a key until the stream deletes it.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn freeze(&self, now_ms: u64) -> Result<DatabaseSnapshot> {
        DatabaseSnapshot::take(self, &self.locks.layout(), now_ms)
    }

    /// Like [`change_log`](Self::change_log), but also takes a snapshot at the moment of the switch. The commands
    /// logged afterwards are preceded by the snapshot's replication position.
    ///
    /// # Errors
    /// The store or `change` fails.
    pub fn freeze_with_log<R>(
        &self,
        now_ms: u64,
        change: impl FnOnce(&mut Option<Arc<CommandLog>>) -> Result<R>,
    ) -> Result<(R, DatabaseSnapshot)> {
        self.propagator.freeze_with_log(self, now_ms, change)
    }

    /// Takes a snapshot for a full resync. It includes expired keys, because only the master decides on expiry and it
    /// replicates the deletions.
    ///
    /// # Errors
    /// Fails on a storage error, or if there is no stream.
    pub fn copy_for_replica(&self) -> Result<ReplicaCopy> {
        self.propagator.copy_for_replica(self)
    }

    /// Starts loading a replacement for every database.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn begin_loading(&self, context: Context) -> Result<Loading<'_>> {
        Loading::begin(self, context)
    }

    // --- settings of the process -------------------------------------------------------------------------------------

    /// Attaches data for the commands of the layer above, which get it from [`Ctx::attached`](super::Ctx::attached).
    /// Only the first call has an effect.
    pub fn attach(&self, attached: Arc<dyn Any + Send + Sync>) {
        let _ = self.common.attached.set(attached);
    }

    /// Returns the limits for small collections. They can be read and changed at any time.
    pub fn limits(&self) -> &Limits {
        &self.common.limits
    }

    /// Returns the settings for Redis module types. They can be read and changed at any time.
    pub fn module_settings(&self) -> &ModuleSettings {
        &self.common.module_settings
    }

    /// Sets whether [`Plan::changes`] includes new and missed keys.
    pub fn record_all_events(&self, all: bool) {
        self.common.records_all_events.store(all, Ordering::Relaxed);
    }

    /// Sets whether clients get keyspace events. If not, [`Plan::changes`] may leave out repeated changes of a key by
    /// one script.
    pub fn set_has_events(&self, has_events: bool) {
        self.common.has_no_events.store(!has_events, Ordering::Relaxed);
    }

    /// Sets whether to track which keys have unsynced writes. `has_writes` says whether any may exist already.
    pub fn track_unsynced(&self, is_enabled: bool, has_writes: bool) {
        self.unsynced.enable(is_enabled, has_writes);
    }

    /// Returns whether any tracked write still needs a [`sync`](Self::sync).
    pub fn has_unsynced(&self) -> bool {
        self.unsynced.has_any()
    }

    /// Returns whether keyspace events may have been sent for writes that still need a sync.
    pub fn has_unsynced_events(&self) -> bool {
        !self.common.has_no_events.load(Ordering::Relaxed) && self.has_unsynced()
    }

    /// Keeps expired keys in the store until `until_ms`: reads do not remove them.
    pub fn pause_expiry(&self, until_ms: u64) {
        self.common.expiry_paused_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Sets the maximum bytes of elements that one command may buffer; 0 means unlimited.
    pub fn set_collected_bytes_max(&self, bytes_max: u64) {
        self.common.collected_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Sets the maximum bytes that one command may use for undo values and modified Bloom filter chunks; 0 means
    /// unlimited.
    pub fn set_changed_bytes_max(&self, bytes_max: u64) {
        self.common.changed_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Returns whether commands are copied to an append-only file or a replication stream.
    pub fn logs_commands(&self) -> bool {
        self.propagator.wants_commands()
    }

    /// Returns whether commands are written to an append-only file or an on-disk backlog.
    pub fn logs_to_files(&self) -> bool {
        self.propagator.logs_to_files()
    }

    /// Returns the pool for transient memory, which all groups of a server share.
    pub fn memory_pool(&self) -> &Arc<MemoryPool> {
        &self.common.memory_pool
    }

    /// Sets the function that measures free disk space or memory. Only the first call has an effect.
    pub fn measure_free_bytes(&self, measure: impl Fn() -> u64 + Send + Sync + 'static) {
        let _ = self.common.free_bytes.set(Box::new(measure));
    }

    // --- refusal of writes -------------------------------------------------------------------------------------------

    /// Sets whether write commands are rejected.
    pub fn refuse_writes(&self, refuses: bool) {
        self.common.refuses_writes.store(refuses, Ordering::Relaxed);
    }

    /// Sets whether write commands are rejected for lack of replicas.
    pub fn set_lacks_replicas(&self, lacks: bool) {
        self.common.lacks_replicas.store(lacks, Ordering::Relaxed);
    }

    /// Returns whether write commands are rejected for lack of replicas.
    pub fn lacks_replicas(&self) -> bool {
        self.common.lacks_replicas.load(Ordering::Relaxed)
    }

    /// Refuses commands that may add data while `is_nearly_full` is set, in all groups. Only the first call has an
    /// effect.
    pub fn refuse_growth_while(&self, is_nearly_full: Arc<AtomicBool>) {
        let _ = self.common.is_disk_nearly_full.set(is_nearly_full);
    }

    /// Protects the compaction reserve of `engine` in all groups: commands that may add data are rejected once the disk
    /// is nearly full, and exports fail before it gets that far. Only the first call has an effect.
    pub fn protect_reserve_of(&self, engine: &DB) {
        self.refuse_growth_while(engine.nearly_full_flag());
        self.common.export_guard.get_or_init(|| engine.export_guard());
    }

    /// Extends [that protection](Self::protect_reserve_of) to exports of a snapshot that was taken directly from a
    /// store.
    pub fn guard_export(&self, snapshot: &mut DatabaseSnapshot) {
        snapshot.export_guard = self.export_guard();
    }

    pub(super) fn export_guard(&self) -> ExportGuard {
        self.common.export_guard.get().cloned().unwrap_or_default()
    }

    /// Sets whether enough other nodes have disk space to continue without this one. If so, this node rejects nothing,
    /// and steps down as leader when its disk fills up.
    pub fn set_peers_have_space(&self, have_space: bool) {
        self.common.peers_have_space.store(have_space, Ordering::Relaxed);
    }

    /// Returns whether commands that may add data are refused for a nearly full disk.
    pub fn lacks_space(&self) -> bool {
        self.common.space_shortage().is_some()
    }

    /// Sets whether a refusal because of `maxdisk` names corruption as its cause.
    pub fn set_eviction_corrupt(&self, is_corrupt: bool) {
        self.common.is_eviction_corrupt.store(is_corrupt, Ordering::Relaxed);
    }

    /// Sets whether commands that may add data are refused because of `maxdisk`. Returns the previous state.
    pub fn set_exceeds_maxdisk(&self, exceeds: bool) -> bool {
        self.common.exceeds_maxdisk.swap(exceeds, Ordering::Relaxed)
    }

    /// Returns whether commands that may add data are refused because of `maxdisk`.
    pub fn exceeds_maxdisk(&self) -> bool {
        self.common.exceeds_maxdisk.load(Ordering::Relaxed)
    }

    /// Returns the error that a write command would currently get.
    pub fn write_refusal(&self) -> Option<Failure> {
        self.refusal().failure()
    }

    // --- the observer of the simulator -------------------------------------------------------------------------------

    /// Sets the observer. Only the first call has an effect.
    pub fn set_observer(&self, observer: Observer) {
        self.observer.get_or_init(|| observer);
    }

    /// Waits until no batch is running, then exposes the contents to the observer.
    pub fn show(&self, occasion: Occasion) {
        observed::show(self, occasion);
    }
}
