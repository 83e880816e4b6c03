//! [`Snapshots`]: sends the data of a group to a node whose next entries the leader has already compacted, and receives such data.
//!
//! ```text
//! leader    has compacted the entries: sends OFFER (index, term), and holds a snapshot of its current data
//! follower  sends PULL from the first key on -> stores each CHUNK in a new generation -> PULL from its end on -> .. -> an empty CHUNK: all is durable
//!           -> the next state in the log names that generation, and its sync is the switch (D6) -> the old generation is dropped
//! ```
//!
//! The rounds of the group offer a snapshot and switch to a completed one. All other work runs on the thread of
//! [`Node::run_aside`](super::Node::run_aside), so that elections and writes go on. Lost, duplicate and late messages do no harm: only the
//! part requested last counts, and requests and offers are repeated each second.
//!
//! **Invariants:** the data of an offer is exactly that of its index. A generation that the log does not name is useless. It is dropped
//! when its transfer is given up, and when the node starts.
//!
//! **Limits:** a group receives one snapshot at a time, the latest one offered.

mod relay;

use self::relay::Anchored;
use super::machine::{SnapshotReader, StateMachine};
use super::members::MemberEvent;
use super::node::bear;
use super::types::{EntryId, Generation, GroupId, ReplicaId};
use super::wire::format::{Message, MessageKind, put_message};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Env, Mono, Mutex, Net};
use crate::planted;
use ::bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The time after which an unanswered offer or request is repeated.
const REPEAT: Duration = Duration::from_secs(1);
/// The time of silence after which a transfer is given up.
const PATIENCE: Duration = Duration::from_secs(30);

/// The snapshot transfers of a group, see the module.
pub(super) struct Snapshots<E: Env> {
    env: E,
    group: GroupId,
    net: Arc<dyn Net>,
    machine: Arc<dyn StateMachine>,
    given: Mutex<E, BTreeMap<ReplicaId, OutgoingSnapshot>>,
    taken: Mutex<E, Option<IncomingSnapshot>>,
    anchored: Mutex<E, Option<Anchored>>,
    /// The bytes of all parts that have arrived.
    pub(super) received_bytes: AtomicU64,
    /// A read of the whole data has met damage.
    pub(super) is_unreadable: AtomicBool,
    /// A transfer to this node has failed for lack of space.
    pub(super) lacks_space: AtomicBool,
}

/// A snapshot offered to a follower.
struct OutgoingSnapshot {
    offer: Message,
    data: Arc<dyn SnapshotReader>,
    offered_at: Mono,
    heard_at: Mono,
}

/// A snapshot that this node receives.
struct IncomingSnapshot {
    offer: Message,
    generation: Generation,
    /// The position of the next part.
    next: Bytes,
    asked_at: Mono,
    heard_at: Mono,
    is_whole: bool,
}

fn answer(to: &Message, kind: MessageKind, context: Bytes, data: Bytes) -> Message {
    Message { kind, from: to.to, to: to.from, context, data, ..to.clone() }
}

impl<E: Env> Snapshots<E> {
    pub(super) fn new(env: E, group: GroupId, net: Arc<dyn Net>, machine: Arc<dyn StateMachine>) -> Snapshots<E> {
        Snapshots {
            env,
            group,
            net,
            machine,
            given: Mutex::<E, _>::new(BTreeMap::new()),
            taken: Mutex::<E, _>::new(None),
            anchored: Mutex::<E, _>::new(None),
            received_bytes: AtomicU64::new(0),
            is_unreadable: AtomicBool::new(false),
            lacks_space: AtomicBool::new(false),
        }
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    fn send(&self, message: &Message) {
        let mut bytes = Vec::new();
        put_message(&mut bytes, self.group, message);
        self.net.send(message.receiver().node(), bytes.into());
    }

    /// Offers the data of the anchor, or the current data. For that, the state machine has applied exactly the entries up to the offer's
    /// index. The group's rounds call it.
    pub(super) fn offer(&self, offer: &Message) {
        let now = self.env.now();
        let data = self.data_at_anchor(offer.index).unwrap_or_else(|| self.machine.hold());
        let given = OutgoingSnapshot { offer: offer.clone(), data, offered_at: now, heard_at: now };
        self.given.lock().insert(offer.receiver(), given);
        self.env.reached("raft.snapshot_offered");
        self.send(offer);
    }

    /// Repeats unanswered offers, and drops those for which `is_awaited` returns false. Returns the replicas that were silent for too long.
    pub(super) fn repeat(&self, is_awaited: impl Fn(ReplicaId) -> bool) -> Vec<ReplicaId> {
        let now = self.env.now();
        let mut silent = Vec::new();
        self.given.lock().retain(|replica, given| {
            let is_silent = now.since(given.heard_at) >= PATIENCE;
            if is_silent {
                silent.push(*replica);
            } else if now.since(given.offered_at.max(given.heard_at)) >= REPEAT {
                given.offered_at = now;
                self.send(&given.offer);
            }
            !is_silent && is_awaited(*replica)
        });
        silent
    }

    pub(super) fn is_offered(&self, to: ReplicaId) -> bool {
        self.given.lock().contains_key(&to)
    }

    /// Drops all offers when the node loses its leadership or stops.
    pub(super) fn withdraw(&self) {
        self.given.lock().clear();
    }

    /// Returns the completed, durable snapshot with its generation. It does not wait for a part that is being written.
    pub(super) fn completed(&self) -> Option<(Message, Generation)> {
        let taken = self.taken.try_lock()?;
        taken.as_ref().filter(|taken| taken.is_whole).map(|taken| (taken.offer.clone(), taken.generation))
    }

    /// Ends the transfer of a [completed](Self::whole) snapshot. Unless the log has `named` its generation, the data is dropped.
    pub(super) fn end(&self, named: Option<Generation>) {
        let mut taken = self.taken.lock();
        if let Some(taken) = taken.take()
            && named != Some(taken.generation)
        {
            self.forget(taken.generation);
        }
    }

    /// Handles a message.
    ///
    /// # Errors
    /// The data cannot be written any more.
    pub(super) fn hear(&self, message: Message) -> Result<()> {
        match message.kind {
            MessageKind::InstallSnapshot => self.accept(message),
            MessageKind::FetchSnapshot => self.give(&message),
            _ if self.pass_part_on(&message) || message.refuses => {}
            _ => self.take(&message)?,
        }
        Ok(())
    }

    /// Repeats an unanswered request, and gives up the transfer if the leader is silent.
    pub(super) fn ask_again(&self) {
        let mut taken = self.taken.lock();
        let Some(current) = taken.as_mut().filter(|taken| !taken.is_whole) else { return };
        let now = self.env.now();
        if now.since(current.heard_at) >= PATIENCE {
            let generation = current.generation;
            *taken = None;
            self.forget(generation);
        } else if now.since(current.asked_at) >= REPEAT {
            self.ask(current);
        }
    }

    fn ask(&self, taken: &mut IncomingSnapshot) {
        taken.asked_at = self.env.now();
        self.send(&answer(&taken.offer, MessageKind::FetchSnapshot, taken.next.clone(), Bytes::new()));
    }

    fn forget(&self, generation: Generation) {
        if let Err(error) = self.machine.forget(generation) {
            tracing::warn!(%error, "what was copied of a snapshot stays until the node starts again");
        }
    }

    fn accept(&self, offer: Message) {
        let mut taken = self.taken.lock();
        let position = |offer: &Message| (offer.term, offer.index);
        if taken.as_ref().is_some_and(|taken| taken.is_whole || position(&taken.offer) >= position(&offer)) {
            return;
        }

        planted!(self.env, "raft_snapshot_keeps_unfinished" => if let Some(older) = taken.as_mut() {
            (older.offer, older.next) = (offer, Bytes::new());
            return self.ask(older);
        });
        if let Some(older) = taken.take() {
            self.env.reached("raft.snapshot_given_up");
            self.forget(older.generation);
        }

        let generation = self.machine.new_life();
        let now = self.env.now();
        tracing::debug!(entry = offer.index, "the log was cut where this node's ends: copying the data of the leader");
        let next =
            IncomingSnapshot { offer, generation, next: Bytes::new(), asked_at: now, heard_at: now, is_whole: false };
        self.ask(taken.insert(next));
    }

    fn give(&self, pull: &Message) {
        let data =
            self.given.lock().get_mut(&pull.sender()).filter(|given| given.offer.index == pull.index).map(|given| {
                given.heard_at = self.env.now();
                given.data.clone()
            });
        let Some(data) = data else { return self.give_to_leader(pull) };
        planted!(self.env, "raft_snapshot_beside_index" => let data = self.machine.hold());

        match data.read(&pull.context) {
            Ok(part) => self.send(&answer(pull, MessageKind::SnapshotChunk, pull.context.clone(), part)),
            Err(error) if error.is_repairable() => {
                self.is_unreadable.store(true, Ordering::Relaxed);
                self.ask_holders(pull);
            }
            Err(error) => tracing::error!(%error, "cannot read what another node lacks"),
        }
    }

    fn take(&self, chunk: &Message) -> Result<()> {
        let mut taken = self.taken.lock();
        let is_next = |taken: &&mut IncomingSnapshot| {
            let offer = &taken.offer;
            !taken.is_whole && (offer.from, offer.index, &taken.next) == (chunk.from, chunk.index, &chunk.context)
        };
        let Some(current) = taken.as_mut().filter(is_next) else { return Ok(()) };
        current.heard_at = self.env.now();
        self.received_bytes.fetch_add(chunk.data.len() as u64, Ordering::Relaxed);

        match self.take_part(current, &chunk.data) {
            Ok(None) => {
                self.env.observe(&(self.group, MemberEvent::Restored(chunk.receiver())));
                current.is_whole = true;
            }
            Ok(Some(next)) => {
                self.env.reached("raft.snapshot_part_stored");
                current.next = next;
                self.ask(current);
            }
            Err(error) => {
                let generation = current.generation;
                *taken = None;
                self.lacks_space.fetch_or(*error.kind() == ErrorKind::NoSpace, Ordering::Relaxed);
                bear(error, "cannot take in the data of the leader; it is tried again")?;
                self.forget(generation);
            }
        }
        Ok(())
    }

    /// Stores a part. Returns where the next one begins, or none at the end.
    fn take_part(&self, taken: &IncomingSnapshot, part: &[u8]) -> Result<Option<Bytes>> {
        if let Some(next) = self.machine.restore(taken.generation, part)? {
            planted!(self.env, "raft_life_named_early" => return Ok(None));
            return Ok(Some(next));
        }

        let found = self.machine.applied(taken.generation)?;
        let offered = EntryId { index: taken.offer.index, term: taken.offer.log_term };
        planted!(self.env, "raft_snapshot_beside_index" => let found = offered);
        if found != offered {
            let what = format_args!("a snapshot of {offered:?} was offered, and this is one of {found:?}");
            return Err(Error::invalid_argument(what));
        }
        self.env.reached("raft.snapshot_taken");
        Ok(None)
    }
}
