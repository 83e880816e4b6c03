//! The methods of [`Databases`] through which the layers above reach its parts.
//!
//! The parts are private. Each method here states the contract, and passes the call to the part that owns the state. No rule is decided
//! here.

use super::batch::observed::{self, Observer, Occasion};
use super::replication::logged::Logged;
use super::replication::stream_records;
use super::upkeep::check;
use super::upkeep::maintain::ExpiryRound;
use super::{
    BlockedClient, Context, DatabaseSnapshot, Databases, Eviction, KeyLocks, Loading, Maintained, Plan, ReplicaCopy,
    Ticket, WatchFlag, WatchedKey, features,
};
use crate::base::Result;
use crate::base::export_guard::ExportGuard;
use crate::command::Failure;
use crate::command::model::eviction::MaxMemory;
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use crate::command::registry::Spec;
use crate::env::Env;
use crate::lsm::Engine;
use crate::lsm::WriteBatch;
use crate::persistence::append_only::CommandLog;
use crate::replication::{History, ReplicationId, Stream, StreamPosition, Turn};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl<E: Env> Databases<E> {
    // --- key locks, watches and blocked clients ----------------------------------------------------------------------

    /// Acquires the locks of `plan` if all of them are free, and nobody waits for one.
    pub fn try_hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        self.locks.try_hold(plan)
    }

    /// Tries to add the locks of a further request to those of `plan`, before their batch begins. If it returns true, the batch may execute
    /// that request. A later wait with `plan` does not include its keys.
    #[doc(hidden)]
    pub fn try_extend(&self, held: &mut KeyLocks<'_, E>, plan: &mut Plan, spec: &Spec, args: &[&[u8]]) -> bool {
        held.try_extend(plan, spec, args)
    }

    /// Blocks until it has the locks of `plan`. Ten times a second it asks `keeps_waiting`, and otherwise returns `None`.
    #[doc(hidden)]
    pub fn hold_while<'d>(
        &'d self,
        plan: &mut Plan,
        keeps_waiting: &mut dyn FnMut() -> bool,
    ) -> Option<KeyLocks<'d, E>> {
        self.locks.hold_while(plan, keeps_waiting)
    }

    /// Returns a ticket for the locks of `plan`, and clears the plan.
    #[doc(hidden)]
    pub fn ticket(&self, plan: &mut Plan) -> Ticket<E> {
        self.locks.ticket(plan)
    }

    /// As [`try_hold`](Self::try_hold), for a task whose turn has come. It has planned its requests again, and `plan` gets back the locks
    /// that earlier attempts have added.
    #[doc(hidden)]
    pub fn redeem<'d>(&'d self, ticket: Ticket<E>, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        self.locks.redeem(ticket, plan)
    }

    /// Waits until all batches have ended that began before this call.
    pub fn await_batches(&self) {
        drop(self.locks.lock_exclusive());
    }

    /// Ends a watch.
    pub fn unwatch(&self, keys: &[WatchedKey], watch: &Arc<WatchFlag>) {
        self.locks.watchers().unwatch(keys, watch);
    }

    /// Removes a waiter from its queues. Returns false if it has been served: its reply has arrived, or will soon.
    pub fn leave(&self, waiter: &Arc<BlockedClient<E>>) -> bool {
        waiter.leave(self)
    }

    /// Returns the number of keys in this process that clients are blocked on, and of those whose removal would end a wait.
    #[doc(hidden)]
    pub fn awaited_keys(&self) -> [u64; 2] {
        self.common.awaited_keys.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    // --- memory and eviction -----------------------------------------------------------------------------------------

    /// Sets the memory limit and the eviction policy. Data on disk has no such limit.
    pub fn set_max_memory(&self, settings: MaxMemory) {
        self.evictor.configure(settings);
    }

    /// Sets the memory in use besides the data.
    pub fn set_bytes_beside(&self, bytes: u64) {
        self.evictor.set_bytes_beside(bytes);
    }

    /// Returns the memory in use besides the data.
    #[doc(hidden)]
    pub fn bytes_beside(&self) -> u64 {
        self.evictor.bytes_beside()
    }

    /// Returns whether there is a limit.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.evictor.limit().is_some()
    }

    /// Returns whether the policy evicts keys.
    #[doc(hidden)]
    pub fn evicts(&self) -> bool {
        self.evictor.evicts()
    }

    /// Returns the counted memory in bytes: the data, and the rest in use.
    pub fn counted_bytes(&self) -> u64 {
        self.evictor.counted_bytes()
    }

    /// Returns whether `coming` more bytes are within the limit.
    #[inline]
    pub fn fits_memory(&self, coming: u64) -> bool {
        self.evictor.fits(coming)
    }

    /// Evicts keys until `coming` more bytes are within the limit. It stops after freeing slightly more than `bytes_max`. Calls `notify`
    /// for each batch, under its locks.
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

    /// As [`evict`](Self::evict), but it never waits. Returns `None` if it finds only keys that other batches use.
    #[doc(hidden)]
    pub fn try_evict(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Option<Eviction>> {
        self.evictor.try_evict(self, context, coming, bytes_max, notify)
    }

    /// Makes `now_ms` the last use of keys created from here on.
    #[inline]
    pub(in crate::command) fn begin_uses(&self, now_ms: u64) {
        self.evictor.uses().begin(now_ms);
    }

    /// Limits the memory of the companions of all groups together, and evicts those of this group that exceed it.
    #[doc(hidden)]
    pub fn limit_companions(&self, bytes_max: Option<usize>) {
        self.companions.limit_share(bytes_max);
    }

    /// Returns the memory of the companions of all groups in bytes.
    #[doc(hidden)]
    pub fn companion_bytes(&self) -> usize {
        self.common.companions.held_bytes()
    }

    // --- maintenance -------------------------------------------------------------------------------------------------

    /// Removes up to `limit` expired keys of each database, and up to `limit` expired fields from each of as many hashes. Calls `notify`
    /// for each batch, under its locks. It also deletes the data of an unfinished load, if the store has refused that before, and that of
    /// unfinished copies.
    ///
    /// # Errors
    /// The store fails. Earlier removals are kept.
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
    #[doc(hidden)]
    pub fn may_have_expired(&self, now_ms: u64) -> bool {
        self.due.has_come(now_ms)
    }

    /// Writes the bound again. After a full copy it is the only record in older tables that is still needed.
    #[doc(hidden)]
    pub fn rewrite_id_bound(&self) -> Result<()> {
        self.ids.rewrite_bound()
    }

    /// Marks the directory for the features that the store names. Release 0.1.1 has written the names without a mark.
    ///
    /// # Errors
    /// The data needs a later release than the store is to stay compatible with, or the disk fails.
    #[doc(hidden)]
    pub fn mark_features(&self) -> Result<()> {
        features::mark_stored(&*self.store, self.upkeep_of)
    }

    /// Compares counters, times, elements, layout and the data in memory with the records, under the exclusive lock. Returns the
    /// differences. Do not call it while [`remove_expired`](Self::remove_expired) runs, which holds the earliest due time meanwhile.
    ///
    /// # Errors
    /// The store fails.
    pub fn check(&self) -> Result<Vec<String>> {
        check::check(self)
    }

    // --- following a master ------------------------------------------------------------------------------------------

    /// Lets the databases follow a master from now on, or none. Returns the number of the term that begins. Batches that have begun before
    /// still end as they began: see [`await_batches`](Self::await_batches).
    ///
    /// Without a master the stream goes on as that of these databases, under the new `id`.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn follow(&self, master: Option<(String, u16)>, id: ReplicationId) -> Result<u64> {
        self.following.follow(&self.propagator, master, id)
    }

    /// As [`follow`](Self::follow) for a group of a cluster, which has no stream of its own. Orders have growing numbers, and the data
    /// keeps the last one. So a later leader that has not learned of an order yet cannot take it back.
    ///
    /// Returns the term in which the group is under order `number` now; `None` if `term` is over, or the group has obeyed a later order. A
    /// new term begins only if the master changes.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn obey(&self, term: u64, number: u64, master: Option<&(String, u16)>) -> Result<Option<u64>> {
        self.following.obey(&self.locks, term, number, master)
    }

    /// Lets a group follow the master that its data names, if there is one. A new leader calls it before it serves clients.
    ///
    /// # Errors
    /// The store fails.
    pub fn resume_following(&self) -> Result<()> {
        self.following.resume()
    }

    /// Returns whether the databases follow a master.
    #[inline]
    pub fn follows(&self) -> bool {
        self.following.has_master()
    }

    /// Returns the current term, which is over once the databases follow another master, or are reopened.
    pub fn term(&self) -> u64 {
        self.following.term()
    }

    /// Begins a new term with the same master, unless `term` is over. Batches and snapshots of earlier links are dropped from now on.
    pub fn next_term(&self, term: u64) -> Option<u64> {
        self.following.next_term(term)
    }

    /// Returns how often the databases were reopened.
    #[doc(hidden)]
    pub fn openings(&self) -> u64 {
        self.following.openings()
    }

    /// Changes the history of the stream, unless `term` is over.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn set_stream_history(&self, term: u64, history: &History) -> Result<()> {
        self.following.set_history(&self.locks, &self.propagator, term, history)
    }

    // --- the stream to replicas --------------------------------------------------------------------------------------

    /// Returns the stream of changes for replicas.
    pub fn stream(&self) -> &Arc<Stream<E>> {
        self.propagator.stream()
    }

    /// Begins the stream under a new `id`, unless it is on. It goes on from the stream that the data belongs to, if there is one: replicas
    /// that have no more than this data may continue under their old id.
    ///
    /// # Errors
    /// The store fails, and there is no stream.
    pub fn lead(&self, id: ReplicationId) -> Result<()> {
        self.propagator.lead(&self.locks, &self.following, id)
    }

    /// Passes the stream of the master on to other replicas, from the position of the data. Batches of a [`Follower`](super::Follower)
    /// then include its bytes.
    ///
    /// # Errors
    /// The store fails.
    pub fn relay(&self) -> Result<()> {
        self.propagator.relay()
    }

    /// Ends the stream. Replicas that come later copy all data.
    ///
    /// # Errors
    /// The store fails, and the stream goes on.
    pub fn end_stream(&self) -> Result<()> {
        self.propagator.end_stream(&self.locks, &self.following)
    }

    /// Passes a command to replicas that changes no data, such as `PUBLISH`. Without a stream it does nothing.
    ///
    /// # Errors
    /// The storage failed or is full, and replicas do not get the command.
    pub fn propagate<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<()> {
        self.propagator.propagate(&self.following, command)
    }

    /// Writes data outside of the databases, and logs the commands that have the same effect. Repeating them must change nothing.
    ///
    /// # Errors
    /// The storage failed or is full, or the databases follow a master.
    pub fn write_aside(&self, writes: &mut WriteBatch, commands: &[Vec<&[u8]>]) -> Result<()> {
        self.propagator.write_aside(self, writes, commands)
    }

    /// Writes the history, and the position if one is given. Without a history it deletes both.
    pub(in crate::command) fn write_records(
        &self,
        turn: &Turn<'_, E>,
        history: Option<&History>,
        position: Option<StreamPosition>,
    ) -> Result<()> {
        self.propagator.write_records(turn, history, position)
    }

    /// Returns whether the data belongs to a stream, so that it has to go on before the first client writes.
    ///
    /// # Errors
    /// The store fails.
    pub fn has_stream(&self) -> Result<bool> {
        stream_records::has_stream(&*self.store)
    }

    /// Returns the position of the data in a stream, and the history of that stream; `None` if the data belongs to none.
    ///
    /// # Errors
    /// The store fails.
    pub fn stream_state(&self) -> Result<Option<(StreamPosition, History)>> {
        stream_records::stream_state(&*self.store)
    }

    /// Returns the history of the stream that the databases follow, with the master.
    ///
    /// # Errors
    /// The store fails.
    pub fn stream_history(&self) -> Result<Option<History>> {
        stream_records::stream_history(&*self.store)
    }

    // --- the command log ---------------------------------------------------------------------------------------------

    /// Returns the command log, if there is one.
    pub fn command_log(&self) -> Option<Arc<CommandLog<E>>> {
        self.propagator.log().get()
    }

    /// Logs a command that has changed data outside of the databases. Repeating it must have the same effect.
    ///
    /// # Errors
    /// The device failed or is full.
    pub fn log_aside(&self, args: &[&[u8]]) -> Result<()> {
        self.propagator.log().append(&Logged::aside(&[args]), None)
    }

    /// Replaces the command log while no batch runs, so that the store and the log match.
    pub fn change_log<R>(&self, change: impl FnOnce(&mut Option<Arc<CommandLog<E>>>) -> R) -> R {
        self.propagator.log().change(&self.locks.lock_exclusive(), change)
    }

    // --- snapshots and loads -----------------------------------------------------------------------------------------

    /// Takes a snapshot, without the keys and fields that have expired at `now_ms`. Data of a replication stream keeps them: master and
    /// replicas have a key until the stream removes it.
    ///
    /// # Errors
    /// The store fails.
    pub fn freeze(&self, now_ms: u64) -> Result<DatabaseSnapshot> {
        DatabaseSnapshot::take(self, &self.locks.layout(), now_ms)
    }

    /// As [`change_log`](Self::change_log), and takes a snapshot at the moment of the change. The commands behind it begin with the
    /// position of the snapshot in a stream.
    ///
    /// # Errors
    /// The store or `change` fails.
    pub fn freeze_with_log<R>(
        &self,
        now_ms: u64,
        change: impl FnOnce(&mut Option<Arc<CommandLog<E>>>) -> Result<R>,
    ) -> Result<(R, DatabaseSnapshot)> {
        self.propagator.freeze_with_log(self, now_ms, change)
    }

    /// Takes a snapshot for a replica. It has expired keys too: only the master's clock counts, and the stream has their removal.
    ///
    /// # Errors
    /// The store fails, or there is no stream.
    pub fn copy_for_replica(&self) -> Result<ReplicaCopy<E>> {
        self.propagator.copy_for_replica(self)
    }

    /// Starts to load databases, as many as there are.
    ///
    /// # Errors
    /// The store fails.
    pub fn begin_loading(&self, context: Context) -> Result<Loading<'_, E>> {
        Loading::begin(self, context)
    }

    // --- settings of the process -------------------------------------------------------------------------------------

    /// Attaches data for the commands of the layer above, which get it from [`Ctx::attached`](super::Ctx::attached). Only the first call
    /// has an effect.
    pub fn attach(&self, attached: Arc<dyn Any + Send + Sync>) {
        let _ = self.common.attached.set(attached);
    }

    /// Returns the limits for small collections. They can be read and changed at any time.
    pub fn limits(&self) -> &Limits {
        &self.common.limits
    }

    /// Returns the settings for data of Redis modules. They can be read and changed at any time.
    #[doc(hidden)]
    pub fn module_settings(&self) -> &ModuleSettings {
        &self.common.module_settings
    }

    /// Sets whether [`Plan::changes`] includes new and missed keys.
    pub fn record_all_events(&self, all: bool) {
        self.common.records_all_events.store(all, Ordering::Relaxed);
    }

    /// Sets whether clients get keyspace events. If not, [`Plan::changes`] may leave out repeated changes of a key by one script.
    #[doc(hidden)]
    pub fn set_has_events(&self, has_events: bool) {
        self.common.has_no_events.store(!has_events, Ordering::Relaxed);
    }

    /// Keeps expired keys in the store until `until_ms`: reads do not remove them.
    pub fn pause_expiry(&self, until_ms: u64) {
        self.common.expiry_paused_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Sets how much memory one command may take for elements, in bytes; 0 for any amount.
    pub fn set_collected_bytes_max(&self, bytes_max: u64) {
        self.common.collected_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Sets how much memory one command may take for its undo and for the changed pieces of a Bloom filter; 0 for any amount.
    #[doc(hidden)]
    pub fn set_changed_bytes_max(&self, bytes_max: u64) {
        self.common.changed_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Sets the function that measures the space for further data, on the disk or in memory. Only the first call has an effect.
    #[doc(hidden)]
    pub fn measure_free_bytes(&self, measure: impl Fn() -> u64 + Send + Sync + 'static) {
        let _ = self.common.free_bytes.set(Box::new(measure));
    }

    // --- refusal of writes -------------------------------------------------------------------------------------------

    /// Makes commands that write fail, or allows them again.
    pub fn refuse_writes(&self, refuses: bool) {
        self.common.refuses_writes.store(refuses, Ordering::Relaxed);
    }

    /// Makes commands that write fail while too few replicas would get their data.
    pub fn set_lacks_replicas(&self, lacks: bool) {
        self.common.lacks_replicas.store(lacks, Ordering::Relaxed);
    }

    /// Returns whether commands that write fail because of too few replicas.
    pub fn lacks_replicas(&self) -> bool {
        self.common.lacks_replicas.load(Ordering::Relaxed)
    }

    /// Refuses commands that may add data while `is_nearly_full` is set, in all groups. Only the first call has an effect.
    #[doc(hidden)]
    pub fn refuse_growth_while(&self, is_nearly_full: Arc<AtomicBool>) {
        let _ = self.common.is_disk_nearly_full.set(is_nearly_full);
    }

    /// Protects the compaction reserve of `engine` in all groups: commands that may add data are rejected once the disk
    /// is nearly full, and exports fail before it gets that far. Only the first call has an effect.
    #[doc(hidden)]
    pub fn protect_reserve_of(&self, engine: &Engine<E>) {
        self.refuse_growth_while(engine.nearly_full_flag());
        self.common.export_guard.get_or_init(|| engine.export_guard());
    }

    /// Extends [that protection](Self::protect_reserve_of) to exports of a snapshot that was taken directly from a store.
    #[doc(hidden)]
    pub fn guard_export(&self, snapshot: &mut DatabaseSnapshot) {
        snapshot.export_guard = self.export_guard();
    }

    pub(super) fn export_guard(&self) -> ExportGuard {
        self.common.export_guard.get().cloned().unwrap_or_default()
    }

    /// Sets whether enough other nodes have space to go on without this one. It then refuses nothing, and gives up its leaderships when
    /// its disk is full.
    #[doc(hidden)]
    pub fn set_peers_have_space(&self, have_space: bool) {
        self.common.peers_have_space.store(have_space, Ordering::Relaxed);
    }

    /// Returns whether commands that may add data are refused for a nearly full disk.
    #[doc(hidden)]
    pub fn lacks_space(&self) -> bool {
        self.common.lacks_space()
    }

    /// Returns the error that a command gets now if it writes.
    #[doc(hidden)]
    pub fn write_refusal(&self) -> Option<Failure> {
        self.refusal().failure()
    }

    // --- the observer of the simulator -------------------------------------------------------------------------------

    /// Sets the observer, unless there is one.
    #[doc(hidden)]
    pub fn set_observer(&self, observer: Observer<E>) {
        self.observer.get_or_init(|| observer);
    }

    /// Shows the content to the observer, once no batch runs.
    #[doc(hidden)]
    pub fn show(&self, occasion: Occasion) {
        observed::show(self, occasion);
    }
}
