//! The databases as a master: their changes become a [`Stream`] that replicas copy.
//!
//! The stream begins with the first replica ([`Databases::lead`]). From then on each write takes a turn in it, after all other locks, and
//! the store gets data and position in one write. Without a stream a write only checks a flag.
//!
//! While the databases follow a master, their stream has the same bytes as the master's ([`Databases::relay`]).
//!
//! Bytes without data, such as `PING`, take a turn and write the position too. So the data always knows how far replicas may have read.
//!
//! The command log of data in memory gets each change of position and history as an [`Annotation`], during the same turn.

use super::logged::Logged;
use crate::base::{Error, Result};
use crate::command::db::batch::in_place::InPlace;
use crate::command::db::{DatabaseSnapshot, Databases};
use crate::command::store::Position;
use crate::env::Env;
use crate::lsm::WriteBatch;
use crate::persistence::append_only::format::put_command;
use crate::planted;
use crate::replication::position::{HISTORY_KEY, POSITION_KEY};
use crate::replication::{Annotation, History, Reader, ReplicationId, Stream, StreamPosition, Turn};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The offset at which a new stream begins. 0 would mean that an id has no end.
const FIRST_OFFSET: u64 = 1;

/// A snapshot of the data for a replica; see [`Databases::copy_for_replica`].
pub struct ReplicaCopy<E: Env> {
    /// The data.
    pub moment: DatabaseSnapshot,
    /// The id of the stream.
    pub id: ReplicationId,
    /// The position of the data.
    pub position: StreamPosition,
    /// Reads the stream behind the data.
    pub reader: Reader<E>,
}

/// A stream that rests while all data is being replaced.
#[must_use = "replicas wait for it"]
pub(super) struct SuspendedStream<'d, E: Env> {
    stream: &'d Stream<E>,
    /// The stream, if there was one. Nothing else is written meanwhile.
    state: Option<(Turn<'d, E>, History, StreamPosition)>,
}

impl<E: Env> SuspendedStream<'_, E> {
    /// Returns whether there was a stream.
    pub(super) fn was_on(&self) -> bool {
        self.state.is_some()
    }

    /// Goes on with the stream, unless the data `is_replaced`.
    pub(in crate::command::db) fn end(self, is_replaced: bool) {
        if let Some((_turn, history, position)) = self.state
            && !is_replaced
        {
            self.stream.prepare(position.offset, Some(&history));
            self.stream.begin(history, position);
        }
    }
}

/// Adds the history, and the position if one is given. Without a history it deletes both.
pub(super) fn put_records(writes: &mut WriteBatch, history: Option<&History>, position: Option<StreamPosition>) {
    let Some(history) = history else { return [HISTORY_KEY, POSITION_KEY].iter().for_each(|key| writes.delete(key)) };
    writes.put(HISTORY_KEY, history.encode());
    for position in &position {
        writes.put(POSITION_KEY, position.encode());
    }
}

impl<E: Env> Databases<E> {
    /// Takes a turn in which the store shows the writes of all earlier turns.
    fn turn_to_read(&self) -> Turn<'_, E> {
        let turn = self.stream().turn();
        planted!(self, "repl_copy_before_insert" => return turn);
        self.store.await_ordered();
        turn
    }

    /// Suspends the stream for a write that replaces all data. The caller has exclusive access.
    pub(super) fn suspend_stream(&self) -> SuspendedStream<'_, E> {
        let turn = self.stream().turn();
        let is_on = self.stream().is_on();
        let (history, position) = turn.state();
        self.stream().end();
        if is_on || self.has_stream().unwrap_or(true) {
            self.stream().prepare(0, None);
        }
        let state = is_on.then_some((turn, history, position));
        SuspendedStream { stream: self.stream(), state }
    }

    /// Passes the stream of the master on to other replicas, from the position of the data. Batches of a [`Follower`](crate::command::db::Follower) then
    /// include its bytes.
    ///
    /// # Errors
    /// The store fails.
    pub fn relay(&self) -> Result<()> {
        let _turn = self.turn_to_read();
        if let Some((position, history)) = self.stream_state()? {
            self.stream().prepare(position.offset, Some(&history));
            self.stream().begin(history, position);
        }
        Ok(())
    }

    /// Writes only the position, for bytes of the stream that change no data.
    pub(super) fn write_position(&self, position: StreamPosition) -> Result<()> {
        self.log_batch(&Logged::default(), Some(position))?;
        let mut writes = WriteBatch::new();
        writes.put(POSITION_KEY, position.encode());
        self.store.write(&mut writes).map(drop)
    }

    /// Writes the history, and the position if one is given. Without a history it deletes both.
    pub(in crate::command) fn write_records(
        &self,
        _turn: &Turn<'_, E>,
        history: Option<&History>,
        position: Option<StreamPosition>,
    ) -> Result<()> {
        let mut writes = WriteBatch::new();
        put_records(&mut writes, history, position);
        // The log comes first, as for a batch: a store in memory never refuses a write.
        self.log_annotations(
            [Annotation::History(history.cloned())].into_iter().chain(position.map(Annotation::Reached)),
        );
        self.store.write(&mut writes).map(drop)
    }

    /// Makes the stream that the data belongs to its own, under a new `id`. Replicas that have no more than this data may continue under
    /// their old id. The caller makes sure that no write without a turn is under way.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub(super) fn take_over_stream(&self, id: ReplicationId) -> Result<()> {
        let turn = self.turn_to_read();
        let known = self.stream_state()?.filter(|(position, _)| position.offset > 0);
        let offset = known.as_ref().map_or(FIRST_OFFSET, |(position, _)| position.offset);
        self.stream().prepare(offset, known.as_ref().map(|(_, history)| history));
        let (position, history) = self.next_stream(known, id);
        self.write_records(&turn, Some(&history), Some(position))?;
        self.stream().begin(history, position);
        Ok(())
    }

    /// Returns the state of a master's stream under a new `id`. The data may have a position in an earlier one.
    pub(super) fn next_stream(
        &self,
        known: Option<(StreamPosition, History)>,
        id: ReplicationId,
    ) -> (StreamPosition, History) {
        match known.filter(|(position, _)| position.offset > 0) {
            Some((position, mut history)) => {
                planted!(self, "repl_id_kept" => return (position, History { master: None, ..history }));
                history.succeed(id, position.offset);
                (position, History { master: None, ..history })
            }
            None => (StreamPosition { offset: FIRST_OFFSET, database: 0 }, History::new(id)),
        }
    }

    /// Begins the stream of data that was just replaced.
    pub(super) fn begin_stream(&self, position: StreamPosition, history: History) {
        self.stream().prepare(position.offset, Some(&history));
        self.stream().begin(history, position);
    }

    /// Returns the stream of changes for replicas.
    pub fn stream(&self) -> &Arc<Stream<E>> {
        &self.replication.stream
    }

    /// Writes a batch, and adds its commands to the stream and the command log, if there are any.
    ///
    /// # Errors
    /// The store refused the write, and replicas do not see its commands.
    pub(in crate::command::db) fn write(
        &self,
        writes: &mut WriteBatch,
        in_place: &InPlace,
        logged: &Logged,
    ) -> Result<Position> {
        if logged.on {
            writes.accepted()?;
        }
        if !self.stream().is_on() || logged.is_empty() || logged.relayed.is_some() {
            self.log_batch(logged, logged.relayed)?;
            return in_place.commit(&*self.store, writes);
        }

        let mut turn = self.stream().turn();
        let position = turn.append(logged.stream_commands());
        self.log_batch(logged, Some(position))?;
        writes.put(POSITION_KEY, position.encode());

        // The turn ends once the order is fixed, so that the next writer need not wait for the memtable.
        let mut turn = Some(turn);
        let mut end_turn = || turn.take().into_iter().for_each(Turn::commit);
        let written = match self.store.in_memory() {
            Some(_) => in_place.commit(&*self.store, writes)?,
            None => self.store.write_in_order(writes, &mut end_turn)?,
        };
        self.reached("cmd.stored_before_stream");
        end_turn();
        Ok(written)
    }

    /// Writes data outside of the databases, and logs the commands that have the same effect. Repeating them must change nothing.
    ///
    /// # Errors
    /// The storage failed or is full, or the databases follow a master.
    pub fn write_aside(&self, writes: &mut WriteBatch, commands: &[Vec<&[u8]>]) -> Result<()> {
        // A load that replaces all data holds this lock, and sees the count of changes.
        let _term = self.replication.term.lock();
        // Take a turn in any case: a stream that begins now copies data with this write, or has its commands.
        let mut turn = self.stream().turn();
        if self.follows() {
            return Err(Error::read_only());
        }

        let logged = Logged::aside(commands);
        let position = self.stream().is_on().then(|| turn.append_bytes(logged.bytes()));
        for position in &position {
            writes.put(POSITION_KEY, position.encode());
        }

        self.observe_aside(commands, || self.log_batch(&logged, position).and_then(|()| self.store.write(writes)))?;
        turn.commit();
        planted!(self, "server_functions_uncounted" => return Ok(()));
        self.common.stats.changes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Passes a command to replicas that changes no data, such as `PUBLISH`. Without a stream it does nothing.
    ///
    /// # Errors
    /// The storage failed or is full, and replicas do not get the command.
    pub fn propagate<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<()> {
        if !self.stream().is_on() || self.follows() {
            return Ok(());
        }
        let mut bytes = Vec::new();
        put_command(&mut bytes, command);
        let mut turn = self.stream().turn();
        if !self.stream().is_on() || self.follows() {
            return Ok(());
        }
        self.write_position(turn.append_bytes(&bytes))?;
        turn.commit();
        Ok(())
    }

    /// Begins the stream under a new `id`, unless it is on. It goes on from the stream that the data belongs to, if there is one: replicas that
    /// have no more than this data may continue under their old id.
    ///
    /// # Errors
    /// The store fails, and there is no stream.
    pub fn lead(&self, id: ReplicationId) -> Result<()> {
        if self.stream().is_on() {
            return Ok(());
        }
        // Batches collect their commands from the beginning, so none may be under way.
        let _alone = self.lock_exclusive();
        if self.stream().is_on() || self.follows() { Ok(()) } else { self.take_over_stream(id) }
    }

    /// Ends the stream. Replicas that come later copy all data.
    ///
    /// # Errors
    /// The store fails, and the stream goes on.
    pub fn end_stream(&self) -> Result<()> {
        let _alone = self.lock_exclusive();
        let turn = self.stream().turn();
        if !self.stream().is_on() || self.follows() {
            return Ok(());
        }
        self.write_records(&turn, None, None)?;
        self.stream().end();
        self.stream().prepare(0, None);
        Ok(())
    }

    /// Returns whether the data belongs to a stream, so that it has to go on before the first client writes.
    ///
    /// # Errors
    /// The store fails.
    pub fn has_stream(&self) -> Result<bool> {
        Ok(self.store.get(POSITION_KEY)?.is_some())
    }

    /// Takes a snapshot for a replica. It has expired keys too: only the master's clock counts, and the stream has their removal.
    ///
    /// # Errors
    /// The store fails, or there is no stream.
    pub fn copy_for_replica(&self) -> Result<ReplicaCopy<E>> {
        let state = self.state.read();
        planted!(self, "repl_copy_beside_place" => {
            let early = self.snapshot_of(&state, 0)?;
            return self.copy_in_turn(|| Ok(early));
        });
        self.copy_in_turn(|| self.snapshot_of(&state, 0))
    }

    /// Calls `snapshot` while no writer has the stream, and adds the position.
    fn copy_in_turn(&self, snapshot: impl FnOnce() -> Result<DatabaseSnapshot>) -> Result<ReplicaCopy<E>> {
        let turn = self.turn_to_read();
        if !self.stream().is_on() {
            return Err(Error::closed());
        }
        let snapshot = snapshot()?;
        let (history, position) = turn.state();
        Ok(ReplicaCopy { moment: snapshot, id: history.id, position, reader: turn.reader(self.stream()) })
    }
}
