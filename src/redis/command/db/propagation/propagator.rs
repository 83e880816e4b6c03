//! [`Propagator`]: writes changes to the store, the command log and the replication [`Stream`] in the same order.
//!
//! The stream starts when the first replica connects ([`Propagator::lead`]). From then on, each write takes a *turn*
//! (exclusive access to the stream) after all its other locks, and stores its data and position atomically. Without a
//! stream, a write only checks a flag.
//!
//! A replica's stream is byte-for-byte identical to its master's ([`Propagator::relay`]).
//!
//! Commands that change no data, such as `PING`, also take a turn and store the position, so the stored position always
//! covers everything that replicas may have read.
//!
//! With the in-memory store, each position or history change is written to the command log as an [`Annotation`] during
//! the same turn.

use super::cluster_stream::ClusterStream;
use super::current_log::{CurrentLog, defer_annotations};
use super::following::Following;
use super::logged::Logged;
use super::raft_log::{self, StreamChange};
use super::stream_records::{has_stream, put_records, stream_history, stream_state};
use crate::command::db::batch::in_place::InPlace;
use crate::command::db::batch::observed::observe_aside;
use crate::command::db::locks::lock_table::WHOLE;
use crate::command::db::locks::locking::LockManager;
use crate::command::db::{DatabaseSnapshot, Databases};
use crate::command::store::{Position, Store};
use crate::persistence::append_only::CommandLog;
use crate::persistence::append_only::format::put_command;
use crate::psync::position::{CLUSTER_POSITION_KEY, POSITION_KEY};
use crate::psync::{Annotation, History, Reader, ReplicationId, Stream, StreamPosition, Turn};
use aidb_engine::base::{Error, Result, logging};
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// A new stream's initial offset. Zero is reserved to mean that a replication id has no end offset.
const FIRST_OFFSET: u64 = 1;

/// Orders writes across the store, the command log and the replication stream.
pub(in crate::command::db) struct Propagator {
    store: Arc<dyn Store>,
    /// The replication stream. It is only started or stopped while no batch is running.
    stream: Arc<Stream>,
    log: CurrentLog,
    /// Set if the store belongs to a single-group cluster.
    pub(in crate::command::db) cluster: OnceLock<ClusterStream>,
}

/// A snapshot of the data for a replica; see [`Databases::copy_for_replica`].
pub struct ReplicaCopy {
    /// The snapshot.
    pub moment: DatabaseSnapshot,
    /// The replication history at the snapshot.
    pub history: History,
    /// The snapshot's replication position.
    pub position: StreamPosition,
    /// Reads the stream from the snapshot's position onward.
    pub reader: Reader,
}

/// A stream that is suspended while all data is replaced.
#[must_use = "replication stays suspended until `end` is called"]
pub(in crate::command::db) struct SuspendedStream<'p> {
    propagator: &'p Propagator,
    /// The stream's state, if it was active. Holding the turn blocks all other writes.
    state: Option<(Turn<'p>, History, StreamPosition)>,
}

impl SuspendedStream<'_> {
    /// Returns whether the stream was active when it was suspended.
    pub(in crate::command::db) fn was_on(&self) -> bool {
        self.state.is_some()
    }

    /// Ends the suspension, resuming the old stream unless the data was replaced.
    pub(in crate::command::db) fn end(self, is_replaced: bool) {
        let Some((_turn, history, position)) = self.state else { return };
        if !is_replaced {
            self.propagator.begin_stream(position, history);
        }
    }
}

impl Propagator {
    /// Creates a propagator with no active stream or log.
    pub(in crate::command::db) fn new(store: Arc<dyn Store>) -> Propagator {
        let stream = Arc::new(Stream::default());
        Propagator { store, stream, log: CurrentLog::none(), cluster: OnceLock::new() }
    }

    #[inline]
    pub(in crate::command::db) fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    #[inline]
    pub(in crate::command::db) fn log(&self) -> &CurrentLog {
        &self.log
    }

    /// Returns whether batches must record their commands for the log or the stream.
    #[inline]
    pub(in crate::command::db) fn wants_commands(&self) -> bool {
        self.log.is_on() || self.stream.is_on()
    }

    /// Returns whether commands are written to an append-only file or an on-disk backlog.
    pub(in crate::command::db) fn logs_to_files(&self) -> bool {
        self.log.is_on() || self.stream.has_disk()
    }

    /// Ends a batch with the `position` after the append of `turn`. A cluster relays nothing, so an active stream is
    /// its own.
    fn put_position(&self, turn: &Turn<'_>, writes: &mut WriteBatch, position: StreamPosition) {
        if self.cluster.get().is_none() || !self.stream.is_on() {
            writes.put(POSITION_KEY, position.encode());
            return;
        }
        turn.inspect_append(&mut |id, bytes| {
            planted!("standby_backlog_stays_on_leader" => {
                writes.put(CLUSTER_POSITION_KEY, position.encode());
                return;
            });
            raft_log::put_position(writes, id, StreamChange::Append(bytes), position);
        });
    }

    // --- writes ------------------------------------------------------------------------------------------------------

    /// Writes a batch to the store, and appends its commands to the stream and the command log if those are active. If
    /// this appends to the stream, it also calls `on_stored` after the store write.
    ///
    /// # Errors
    /// If the store rejects the write, replicas never see the batch's commands.
    pub(in crate::command::db) fn write(
        &self,
        writes: &mut WriteBatch,
        in_place: &InPlace,
        logged: &Logged,
        on_stored: impl FnOnce(),
    ) -> Result<Position> {
        // Validate the batch first, because it is logged before the store can reject it.
        if logged.on {
            writes.accepted()?;
        }

        // A replicated batch already holds the turn, and its bytes are in the stream.
        let needs_turn = self.stream.is_on() && !logged.is_empty() && logged.relayed.is_none();
        if !needs_turn {
            self.log.append(logged, logged.relayed)?;
            return in_place.commit(&*self.store, writes);
        }

        if let Some((_, id)) = logged.gap {
            return self.write_with_new_history(writes, id);
        }

        let mut turn = self.stream.turn();
        let position = turn.append(logged.stream_commands());
        self.log.append(logged, Some(position))?;
        self.put_position(&turn, writes, position);

        // Release the turn as soon as the write is ordered, so that the next writer need not wait for the memtable
        // insert.
        let mut turn = Some(turn);
        let mut end_turn = || {
            if let Some(turn) = turn.take() {
                turn.commit();
            }
        };
        let written = match self.store.in_memory() {
            Some(_) => in_place.commit(&*self.store, writes)?,
            None => self.store.write_in_order(writes, &mut end_turn)?,
        };
        on_stored();
        end_turn();
        Ok(written)
    }

    /// Writes a batch that the stream cannot carry, atomically with a history that no replica can resume.
    #[cold]
    fn write_with_new_history(&self, writes: &mut WriteBatch, id: ReplicationId) -> Result<Position> {
        let turn = self.stream.turn();
        // Advance the offset, so that no earlier acknowledgment satisfies a `WAIT` for this batch.
        let (mut history, end) = turn.state();
        let position = StreamPosition { offset: end.offset + 1, database: 0 };
        match self.cluster.get() {
            Some(cluster) => {
                history = History::new(id);
                cluster.put_records(writes, position, &history);
            }
            None => {
                // No backlog has the skipped byte, but the former ID shows a replica that its data is still included.
                history.succeed(id, end.offset);
                put_records(writes, Some(&history), Some(position));
            }
        }
        let written = self.store.write(writes)?;

        self.begin_stream(position, history);
        logging::warn!(
            "a removal was too large for the replication stream, so all replicas need a full resync; use smaller \
             counts to avoid this"
        );
        Ok(written)
    }

    /// Writes data that belongs to no database, and propagates the equivalent `commands`. `is_admitted` skips the
    /// check for a master.
    pub(in crate::command::db) fn write_aside(
        &self,
        databases: &Databases,
        writes: &mut WriteBatch,
        commands: &[Vec<&[u8]>],
        is_admitted: bool,
    ) -> Result<()> {
        // A load holds this lock while it swaps in its data, so it sees an up-to-date change count.
        let _term = databases.following.lock_term();
        // Always take a turn, so that a stream starting concurrently includes this write in either its snapshot or its
        // commands.
        let mut turn = self.stream.turn();
        if databases.following.has_master() && !is_admitted {
            return Err(Error::read_only());
        }

        let logged = Logged::aside(commands);
        let position = if self.stream.is_on() { Some(turn.append_bytes(logged.bytes())) } else { None };
        if let Some(position) = position {
            self.put_position(&turn, writes, position);
        }

        observe_aside(databases, commands, || {
            self.log.append(&logged, position)?;
            self.store.write(writes)
        })?;
        databases.unsynced.stamp([WHOLE].into_iter());
        turn.commit();

        planted!("server_functions_uncounted" => return Ok(()));
        databases.stats().changes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Replicates a command that changes no data. Does nothing unless this is a master with an active stream.
    pub(in crate::command::db) fn propagate<A: AsRef<[u8]>>(&self, following: &Following, command: &[A]) -> Result<()> {
        if !self.has_own_stream(following) {
            return Ok(());
        }
        let mut bytes = Vec::new();
        put_command(&mut bytes, command);

        // Check again: while we waited for the turn, the stream may have stopped or this node may have become a
        // replica.
        let mut turn = self.stream.turn();
        if !self.has_own_stream(following) {
            return Ok(());
        }

        let position = turn.append_bytes(&bytes);
        self.write_position(&turn, position)?;
        turn.commit();
        Ok(())
    }

    /// Stores only the position, for stream bytes that modify no data.
    pub(super) fn write_position(&self, turn: &Turn<'_>, position: StreamPosition) -> Result<()> {
        self.log.append(&Logged::default(), Some(position))?;

        let mut writes = WriteBatch::new();
        self.put_position(turn, &mut writes, position);
        self.store.write(&mut writes)?;
        Ok(())
    }

    /// Stores the history and, if given, the position. Deletes both if `history` is `None`.
    pub(in crate::command::db) fn write_records(
        &self,
        _turn: &Turn<'_>,
        history: Option<&History>,
        position: Option<StreamPosition>,
    ) -> Result<()> {
        let mut writes = WriteBatch::new();
        put_records(&mut writes, history, position);

        // As for a batch, write the log first, because an in-memory store write cannot fail.
        self.log.annotate(annotations_of(history.cloned(), position));
        self.store.write(&mut writes)?;
        Ok(())
    }

    // --- the beginning and the end of the stream ---------------------------------------------------------------------

    /// Starts the stream under a new `id`, unless it is already active or this is a replica.
    pub(in crate::command::db) fn lead(
        &self,
        locks: &LockManager,
        following: &Following,
        id: ReplicationId,
    ) -> Result<()> {
        if self.stream.is_on() {
            return Ok(());
        }

        // A batch decides when it starts whether to record its commands, so wait for running batches to finish.
        let _exclusive_lock = locks.lock_exclusive();
        if self.stream.is_on() || following.has_master() {
            return Ok(());
        }
        match self.cluster.get() {
            Some(cluster) => self.lead_in_cluster(&self.stream.turn(), cluster, None, id),
            None => self.take_over(id),
        }
    }

    /// Starts a cluster's stream with an empty backlog, because what this node wrote earlier may not have committed.
    fn lead_in_cluster(
        &self,
        _turn: &Turn<'_>,
        cluster: &ClusterStream,
        previous: Option<(StreamPosition, History)>,
        id: ReplicationId,
    ) -> Result<()> {
        let (position, history) = self.next_stream(previous, id);
        let mut writes = WriteBatch::new();
        cluster.put_records(&mut writes, position, &history);
        self.store.write(&mut writes)?;

        self.stream.end();
        self.stream.prepare(position.offset, None);
        self.stream.begin(history, position);
        Ok(())
    }

    /// Stops appending to a cluster's stream when leadership changes. The caller has exclusive access, and holds the
    /// returned turn until it has called [`inherit`](Self::inherit).
    pub(in crate::command::db) fn retire(&self) -> Option<Turn<'_>> {
        self.cluster.get()?;
        let turn = self.stream.turn();
        self.stream.retire();
        Some(turn)
    }

    /// Continues the previous leader's stream, if possible. A failure must not keep this node from leading.
    pub(in crate::command::db) fn inherit(&self, turn: &Turn<'_>) {
        let Some(cluster) = self.cluster.get() else { return };
        let continued = cluster.inherited(&*self.store).and_then(|previous| {
            if previous.is_none() || stream_history(&*self.store)?.is_some_and(|history| history.master.is_some()) {
                return Ok(());
            }
            self.lead_in_cluster(turn, cluster, previous, (cluster.new_id)())
        });
        if let Err(error) = continued {
            logging::debug!(%error, "cannot continue the replication stream");
        }
    }

    /// Starts relaying the master's stream to sub-replicas at the data's position.
    pub(in crate::command::db) fn relay(&self) -> Result<()> {
        let _turn = self.turn_to_read();
        if let Some((position, history)) = stream_state(&*self.store)? {
            self.begin_stream(position, history);
        }
        Ok(())
    }

    /// Stops the stream, unless it is being relayed from a master.
    pub(in crate::command::db) fn end_stream(&self, locks: &LockManager, following: &Following) -> Result<()> {
        let _exclusive_lock = locks.lock_exclusive();
        let turn = self.stream.turn();
        match self.cluster.get() {
            Some(cluster) if self.stream.is_on() => {
                let mut writes = WriteBatch::new();
                cluster.delete_records(&mut writes);
                self.store.write(&mut writes)?;
            }
            None if self.has_own_stream(following) => {
                let (history, position) = turn.state();
                self.write_records(&turn, None, None)?;
                self.write_records(&turn, Some(&history.ended(position.offset)), None)?;
            }
            _ => return Ok(()),
        }

        self.stream.end();
        self.stream.prepare(0, None);
        Ok(())
    }

    /// Suspends the stream for a write that replaces all data. The caller has exclusive access.
    pub(in crate::command::db) fn suspend(&self) -> SuspendedStream<'_> {
        let turn = self.stream.turn();
        let was_on = self.stream.is_on();
        let (history, position) = turn.state();

        // Clear the on-disk backlog, which belongs to the old data. If reading the store fails, assume that there is
        // one.
        self.stream.end();
        if was_on || has_stream(&*self.store).unwrap_or(true) {
            self.stream.prepare(0, None);
        }

        // If no stream was active, this releases the turn.
        let state = was_on.then_some((turn, history, position));
        SuspendedStream { propagator: self, state }
    }

    /// Takes over the data's replication stream under a new `id`. Replicas that are not ahead can partially resync with
    /// their old id. The caller must ensure that no write is in progress without a turn.
    ///
    /// # Errors
    /// Fails on a store error, leaving the replication state unchanged.
    pub(super) fn take_over(&self, id: ReplicationId) -> Result<()> {
        let turn = self.turn_to_read();
        let previous = stream_state(&*self.store)?.filter(|(position, _)| position.offset > 0);
        let (position, history) = match stream_history(&*self.store)?.filter(History::is_ended) {
            // Skipping a byte keeps the replicas of the ended stream from resuming across the writes since.
            Some(ended) if previous.is_none() => {
                (StreamPosition { offset: ended.former[0].end + 1, database: 0 }, History { id, ..ended })
            }
            _ => self.next_stream(previous.clone(), id),
        };

        self.stream.prepare(position.offset, previous.as_ref().map(|(_, history)| history));
        self.write_records(&turn, Some(&history), Some(position))?;
        self.stream.begin(history, position);
        Ok(())
    }

    /// Returns the initial position and history for a master's stream with a new `id`, continuing from the `previous`
    /// stream if there was one.
    pub(in crate::command::db) fn next_stream(
        &self,
        previous: Option<(StreamPosition, History)>,
        id: ReplicationId,
    ) -> (StreamPosition, History) {
        let Some((position, mut history)) = previous.filter(|(position, _)| position.offset > 0) else {
            return (StreamPosition { offset: FIRST_OFFSET, database: 0 }, History::new(id));
        };

        planted!("repl_id_kept" => return (position, History { master: None, ..history }));
        history.succeed(id, position.offset);
        (position, History { master: None, ..history })
    }

    /// Starts the stream at the data's `position`. No write may be in progress.
    pub(in crate::command::db) fn begin_stream(&self, position: StreamPosition, history: History) {
        self.stream.prepare(position.offset, Some(&history));
        self.stream.begin(history, position);
    }

    /// Returns whether this node is a master with an active stream.
    fn has_own_stream(&self, following: &Following) -> bool {
        self.stream.is_on() && !following.has_master()
    }

    // --- snapshots at a position -------------------------------------------------------------------------------------

    /// Takes a snapshot for a replica, including expired keys.
    pub(in crate::command::db) fn copy_for_replica(&self, databases: &Databases) -> Result<ReplicaCopy> {
        let state = databases.locks.layout();
        planted!("repl_copy_beside_place" => {
            let early = DatabaseSnapshot::take(databases, &state, 0)?;
            return self.snapshot_with_position(|| Ok(early));
        });
        self.snapshot_with_position(|| DatabaseSnapshot::take(databases, &state, 0))
    }

    /// Calls `snapshot` while holding the turn, and pairs the result with the stream position.
    fn snapshot_with_position(&self, snapshot: impl FnOnce() -> Result<DatabaseSnapshot>) -> Result<ReplicaCopy> {
        let turn = self.turn_to_read();
        if !self.stream.is_on() {
            return Err(Error::closed());
        }

        let snapshot = snapshot()?;
        let (history, position) = turn.state();
        Ok(ReplicaCopy { moment: snapshot, history, position, reader: turn.reader(&self.stream) })
    }

    /// Atomically replaces the command log and takes a snapshot.
    pub(in crate::command::db) fn freeze_with_log<R>(
        &self,
        databases: &Databases,
        now_ms: u64,
        change: impl FnOnce(&mut Option<Arc<CommandLog>>) -> Result<R>,
    ) -> Result<(R, DatabaseSnapshot)> {
        let exclusive_lock = databases.locks.lock_exclusive();
        // Commands that change no data advance the position while holding only a turn.
        let _turn = self.stream.turn();
        let snapshot = DatabaseSnapshot::take(databases, exclusive_lock.access.state(), now_ms)?;
        let history = stream_history(&*self.store)?;
        let position = stream_state(&*self.store)?.map(|(position, _)| position);

        let result = self.log.change(&exclusive_lock, change)?;
        databases.reached("cmd.log_switched");

        // Record the snapshot's replication position ahead of the next logged command.
        if let Some(log) = self.log.get()
            && history.is_some()
        {
            defer_annotations(&log, annotations_of(history, position));
        }
        Ok((result, snapshot))
    }

    /// Takes a turn, and waits until all earlier writes are visible in the store.
    fn turn_to_read(&self) -> Turn<'_> {
        let turn = self.stream.turn();
        planted!("repl_copy_before_insert" => return turn);
        self.store.await_ordered();
        turn
    }
}

/// Returns the annotations that record a history and an optional position in the command log.
fn annotations_of(history: Option<History>, position: Option<StreamPosition>) -> impl Iterator<Item = Annotation> {
    std::iter::once(Annotation::History(history)).chain(position.map(Annotation::Reached))
}
