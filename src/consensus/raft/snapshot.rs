//! [`Snapshots`]: sends and receives a group's data when a follower needs entries that the leader has compacted. The
//! follower stores it as a new *generation*, a numbered copy next to its current data.
//!
//! ```text
//! leader    sends OFFER (index, term) and holds a snapshot of its current data
//! follower  PULL from the first key -> store each CHUNK in a new generation -> PULL the next -> ..
//!           -> empty CHUNK: all is durable -> sync a STATE with that generation -> drop the old generation
//! ```
//!
//! The Raft worker offers snapshots and switches to completed ones. Everything else runs on the
//! [`Node::run_background`](super::Node::run_background) thread so that elections and writes continue. Lost, duplicate
//! and late messages are harmless, because a chunk names its position and is stored only when that is the next one. The
//! leader may send a [window] of chunks ahead of their requests.
//!
//! **Slow links.** No timeout can tell a lost chunk from one that is still in transit. A follower that has waited for
//! a second therefore sends a *probe*, whose small reply queues behind the chunk. It repeats its request only if that
//! reply arrives first. Everything else overtakes the queue, including a second reply that serves as a keepalive.
//!
//! **Leader changes.** A transfer can [outlast](handover) the leadership of the node that sends it.
//!
//! **Invariants:** an offered snapshot holds exactly the data as of its index. A generation that the log does not refer
//! to is garbage, and is dropped when its transfer is abandoned and at startup. **Tripped by**
//! `raft_snapshot_beside_index`, `raft_snapshot_keeps_unfinished` and `raft_life_named_early`.
//!
//! **Limits:** a group receives one snapshot at a time, the latest one offered.

mod handover;
mod relay;
#[cfg(test)]
mod tests;
pub(super) mod window;

use self::relay::AnchorSnapshot;
use self::window::{ChunkWindow, EarlyChunks, WindowConfig};
use super::machine::{SnapshotReader, StateMachine};
use super::members::MemberEvent;
use super::node::warn_unless_fatal;
use super::types::{EntryId, Generation, GroupId, ReplicaId};
use super::wire::format::{Message, MessageKind, put_message};
use crate::raft::knobs;
use ::bytes::Bytes;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex, Net, hooks};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How often a transfer logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The request number before a transfer's first request. It cannot be 0, because probes carry it.
const UNREQUESTED: u64 = 1;

/// A group's incoming and outgoing snapshot transfers.
pub(super) struct Snapshots {
    env: Env,
    group: GroupId,
    net: Arc<dyn Net>,
    machine: Arc<dyn StateMachine>,
    /// The snapshots on offer, by receiver and index. A receiver has at most one that is no orphan.
    outgoing: Mutex<SortedMap<(ReplicaId, u64), OutgoingSnapshot>>,
    incoming: Mutex<Option<IncomingSnapshot>>,
    anchored: Mutex<Option<AnchorSnapshot>>,
    /// Set if chunks may be sent ahead of their requests.
    pub(super) window: OnceLock<WindowConfig>,
    /// The index of the last snapshot that was installed.
    installed_index: AtomicU64,
    /// When the oldest outgoing snapshot was taken, in monotonic nanoseconds, or `u64::MAX` if there is none.
    pub(super) oldest_taken_at: AtomicU64,
    /// Outgoing snapshots that were taken before this time pin too much data, and are treated as timed out.
    pub(super) expired_before: AtomicU64,
    /// Total size of the chunks received.
    pub(super) received_bytes: AtomicU64,
    /// Whether reading a snapshot has run into corruption.
    pub(super) is_unreadable: AtomicBool,
    /// Whether an incoming transfer has run out of disk space.
    pub(super) lacks_space: AtomicBool,
}

/// A snapshot offered to a follower.
struct OutgoingSnapshot {
    offer: Message,
    data: Arc<dyn SnapshotReader>,
    window: ChunkWindow,
    taken_at: Mono,
    offered_at: Mono,
    /// When the follower last requested a chunk.
    last_contact: Mono,
    /// Whether the term of the offer has ended.
    is_orphan: bool,
    /// The index of an earlier leader's snapshot, if the follower has just reported that it fetches that instead.
    resumed: Option<u64>,
}

/// A snapshot that this node is receiving.
struct IncomingSnapshot {
    offer: Message,
    /// The offer of a later leader, which accepts this snapshot in place of its own.
    adopted_by: Option<Message>,
    generation: Generation,
    /// The position of the next chunk.
    next: Bytes,
    early: EarlyChunks,
    /// Identifies the latest request in probes, so that late replies about an earlier one are ignored.
    request_number: u64,
    /// When the last request or probe was sent.
    requested_at: Mono,
    /// When the leader last answered one.
    last_contact: Mono,
    bytes: u64,
    reported_at: Mono,
    is_complete: bool,
}

/// Builds a reply to `message` that refers to the same snapshot.
fn reply(message: &Message, kind: MessageKind, context: Bytes, data: Bytes) -> Message {
    Message { kind, from: message.to, to: message.from, context, data, ..message.clone() }
}

/// Returns the reply to `request` that carries `payload`.
fn chunk_for(request: &Message, payload: Bytes) -> Message {
    reply(request, MessageKind::SnapshotChunk, request.context.clone(), payload)
}

/// Returns the reply to `probe` that follows the chunk for request `number`, or a keepalive if `number` is 0.
fn probe_reply(probe: &Message, number: u64) -> Message {
    Message { refuses: true, refusal_hint: number, ..chunk_for(probe, Bytes::new()) }
}

impl Snapshots {
    pub(super) fn new(env: Env, group: GroupId, net: Arc<dyn Net>, machine: Arc<dyn StateMachine>) -> Snapshots {
        Snapshots {
            env,
            group,
            net,
            machine,
            outgoing: Mutex::new(SortedMap::new()),
            incoming: Mutex::new(None),
            anchored: Mutex::new(None),
            window: OnceLock::new(),
            installed_index: AtomicU64::new(0),
            oldest_taken_at: AtomicU64::new(u64::MAX),
            expired_before: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            is_unreadable: AtomicBool::new(false),
            lacks_space: AtomicBool::new(false),
        }
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    fn encode(&self, message: &Message) -> Bytes {
        let mut bytes = Vec::new();
        put_message(&mut bytes, self.group, message);
        bytes.into()
    }

    fn send(&self, message: &Message) {
        self.net.send(message.receiver().node(), self.encode(message));
    }

    /// Sends a message ahead of all groups' chunks, which could otherwise delay it beyond the timeout.
    fn send_urgent(&self, message: &Message) {
        self.net.send_urgent(message.receiver().node(), self.encode(message));
    }

    /// Offers the data held at the anchor (the index agreed on for a repair), or else the current data, in which case
    /// the applied index must equal the offer's index. Called by the Raft worker.
    pub(super) fn offer(&self, offer: &Message) {
        let now = self.env.now();
        let data = self.data_at_anchor(offer.index).unwrap_or_else(|| self.machine.hold());
        let outgoing = OutgoingSnapshot {
            offer: offer.clone(),
            data,
            window: ChunkWindow::default(),
            taken_at: now,
            offered_at: now,
            last_contact: now,
            is_orphan: false,
            resumed: None,
        };
        let mut offers = self.outgoing.lock();
        offers.retain(|(replica, _), earlier| earlier.is_orphan || *replica != offer.receiver());
        offers.insert((offer.receiver(), offer.index), outgoing);
        drop(offers);

        hooks::reached("raft.snapshot_offered");
        self.send_urgent(offer);
    }

    /// Resends unanswered offers, and drops those for which `is_awaited` returns false. Returns the replicas that timed
    /// out. The log starts at `first_index`.
    pub(super) fn repeat_offers(&self, first_index: u64, is_awaited: impl Fn(ReplicaId) -> bool) -> Vec<ReplicaId> {
        let now = self.env.now();
        let mut timed_out = Vec::new();
        let mut offers = self.outgoing.lock();
        offers.retain(|(replica, _), outgoing| {
            let is_expired = outgoing.taken_at.0 < self.expired_before.load(Ordering::Relaxed);
            if is_expired {
                logging::warn!(
                    node = replica.node().0,
                    "restarting a snapshot transfer: the follower is so slow that old data is filling this node's disk"
                );
            }
            if outgoing.is_orphan {
                return !is_expired && self.is_recent(outgoing.last_contact);
            }
            if is_expired || knobs::SNAPSHOT_IDLE_TIMEOUT.is_reached(now.since(outgoing.last_contact)) {
                timed_out.push(*replica);
                return false;
            }

            let last_activity = outgoing.offered_at.max(outgoing.last_contact);
            if knobs::SNAPSHOT_RETRY_INTERVAL.is_reached(now.since(last_activity)) {
                outgoing.offered_at = now;
                if outgoing.offer.snapshot_min != 0 {
                    outgoing.offer.snapshot_min = first_index;
                }
                self.send_urgent(&outgoing.offer);
            }
            is_awaited(*replica)
        });

        let oldest = offers.values().map(|outgoing| outgoing.taken_at.0).min();
        self.oldest_taken_at.store(oldest.unwrap_or(u64::MAX), Ordering::Relaxed);
        timed_out
    }

    pub(super) fn is_offered(&self, to: ReplicaId) -> bool {
        self.outgoing.lock().values().any(|outgoing| !outgoing.is_orphan && outgoing.offer.receiver() == to)
    }

    /// Drops all offers when the replica is replaced or the node stops.
    pub(super) fn withdraw(&self) {
        self.outgoing.lock().clear();
        self.oldest_taken_at.store(u64::MAX, Ordering::Relaxed);
    }

    /// Returns the completed, durable snapshot and its generation, if any. Never blocks on a chunk write.
    pub(super) fn completed(&self) -> Option<(Message, Generation)> {
        let incoming = self.incoming.try_lock()?;
        let snapshot = incoming.as_ref()?;
        snapshot.is_complete.then(|| (snapshot.current_offer(), snapshot.generation))
    }

    /// Returns whether a snapshot is arriving. Never blocks on a chunk write.
    pub(super) fn is_receiving(&self) -> bool {
        self.incoming.try_lock().is_none_or(|incoming| incoming.is_some())
    }

    /// Finishes a [completed](Self::completed) transfer. The data is dropped unless its generation is the one that the
    /// log has `installed`.
    pub(super) fn end(&self, installed: Option<Generation>) {
        let mut incoming = self.incoming.lock();
        let Some(snapshot) = incoming.take() else { return };
        if installed == Some(snapshot.generation) {
            self.installed_index.store(snapshot.offer.index, Ordering::Relaxed);
        } else {
            self.forget(snapshot.generation);
        }
    }

    /// Handles a snapshot offer, chunk request or chunk.
    ///
    /// # Errors
    /// Fails if the state machine is no longer writable.
    pub(super) fn handle(&self, message: Message) -> Result<()> {
        match message.kind {
            MessageKind::InstallSnapshot => self.accept_offer(message),
            MessageKind::FetchSnapshot if message.refuses => self.note_resumed(&message),
            MessageKind::FetchSnapshot => self.send_chunk(&message),
            _ => {
                // The chunk may come from a holder and be destined for one of this node's followers.
                if !self.relay_chunk(&message) {
                    self.receive_chunk(&message)?;
                }
            }
        }
        Ok(())
    }

    /// Probes for an overdue chunk, or abandons the transfer if the leader has timed out.
    pub(super) fn probe_if_overdue(&self) {
        let mut incoming = self.incoming.lock();
        let Some(current) = incoming.as_mut() else { return };
        if current.is_complete {
            return;
        }

        let now = self.env.now();
        if knobs::SNAPSHOT_IDLE_TIMEOUT.is_reached(now.since(current.last_contact)) {
            let generation = current.generation;
            *incoming = None;
            self.forget(generation);
        } else if knobs::SNAPSHOT_RETRY_INTERVAL.is_reached(now.since(current.requested_at)) {
            planted!("raft_chunk_resent_early" => return self.request_chunk(current));
            self.fetch(current, current.request_number);
        }
    }

    fn request_chunk(&self, incoming: &mut IncomingSnapshot) {
        incoming.request_number += 1;
        self.fetch(incoming, 0);
    }

    /// Sends a probe for request `probed`, or a request if that is 0.
    fn fetch(&self, incoming: &mut IncomingSnapshot, probed: u64) {
        incoming.requested_at = self.env.now();
        let request = reply(&incoming.offer, MessageKind::FetchSnapshot, incoming.next.clone(), Bytes::new());
        self.send_urgent(&Message { commit: probed, ..request });
    }

    fn forget(&self, generation: Generation) {
        if let Err(error) = self.machine.forget(generation) {
            logging::warn!(%error, "failed to delete a partial snapshot; it remains until the node restarts");
        }
    }

    /// Starts fetching an offered snapshot, abandoning any older incomplete one.
    fn accept_offer(&self, offer: Message) {
        let mut incoming = self.incoming.lock();
        if let Some(current) = incoming.as_mut() {
            let is_newer = (offer.term, offer.index) > (current.offer.term, current.offer.index);
            if !is_newer || self.resume_under(current, &offer) || current.is_complete {
                return;
            }
        }

        // Each snapshot gets a fresh generation so that it inherits no keys from another.
        planted!("raft_snapshot_keeps_unfinished" => if let Some(older) = incoming.as_mut() {
            older.offer = offer;
            older.next = Bytes::new();
            return self.request_chunk(older);
        });
        if let Some(older) = incoming.take() {
            hooks::reached("raft.snapshot_given_up");
            self.forget(older.generation);
        }

        let generation = self.machine.new_life();
        let now = self.env.now();
        logging::debug!(entry = offer.index, "fetching a snapshot from the leader");
        let snapshot = incoming.insert(IncomingSnapshot {
            offer,
            adopted_by: None,
            generation,
            next: Bytes::new(),
            early: EarlyChunks::default(),
            request_number: UNREQUESTED,
            requested_at: now,
            last_contact: now,
            bytes: 0,
            reported_at: now,
            is_complete: false,
        });

        // An offer of the installed snapshot is usually a late duplicate. If it is not, the first probe gets a reply.
        if snapshot.offer.index != self.installed_index.load(Ordering::Relaxed) {
            self.request_chunk(snapshot);
        }
    }

    /// Returns the offered data that `request` is for, and records that its follower is active.
    fn offered_data(&self, request: &Message) -> Option<Arc<dyn SnapshotReader>> {
        let mut outgoing = self.outgoing.lock();
        let snapshot = outgoing.get_mut(&(request.sender(), request.index))?;
        snapshot.last_contact = self.env.now();
        Some(snapshot.data.clone())
    }

    /// Handles a chunk request or a probe.
    fn send_chunk(&self, request: &Message) {
        let Some(data) = self.offered_data(request) else {
            // There is no matching offer, so the sender may be a leader that is splicing a snapshot.
            return self.send_chunk_to_leader(request);
        };
        if request.commit != 0 {
            self.send_urgent(&probe_reply(request, 0));
            if !self.probe_holders(request) {
                self.send(&probe_reply(request, request.commit));
            }
            return;
        }
        planted!("raft_snapshot_beside_index" => let data = self.machine.hold());

        // The Raft worker must not wait for the reads, so the window is used outside the lock.
        let outgoing = |update: &mut dyn FnMut(&mut ChunkWindow)| {
            if let Some(offered) = self.outgoing.lock().get_mut(&(request.sender(), request.index)) {
                update(&mut offered.window);
            }
        };
        let mut window = ChunkWindow::default();
        outgoing(&mut |stored| std::mem::swap(stored, &mut window));
        self.fill_window(request, &*data, &mut window);
        outgoing(&mut |stored| std::mem::swap(stored, &mut window));
    }

    /// Sends the requested chunk unless it is on its way, and then the chunks that the window has room for.
    fn fill_window(&self, request: &Message, data: &dyn SnapshotReader, window: &mut ChunkWindow) {
        let may_grow = self.window.get().is_some() && !self.net.is_backlogged(request.sender().node());
        let was_sent = window.acknowledge(&request.context);
        let chunk = if was_sent { None } else { self.send_requested(request, data) };

        let Some(&config) = self.window.get() else { return };
        if let Some(chunk) = chunk {
            window.note_sent(config, &request.context, &chunk);
        }
        for _ in 0..usize::from(was_sent) + usize::from(may_grow) {
            let Some((position, chunk)) = window.read_ahead(config, data) else { return };
            self.send(&reply(request, MessageKind::SnapshotChunk, position, chunk));
        }
    }

    /// Sends the chunk for `request` and returns it, unless it cannot be read here.
    fn send_requested(&self, request: &Message, data: &dyn SnapshotReader) -> Option<Bytes> {
        match data.read(&request.context) {
            Ok(payload) => {
                self.send(&chunk_for(request, payload.clone()));
                return Some(payload);
            }
            Err(error) if error.is_repairable() => {
                self.is_unreadable.store(true, Ordering::Relaxed);
                self.ask_holders(request);
            }
            Err(error) => logging::error!(%error, "cannot read a snapshot chunk for another node"),
        }
        None
    }

    /// Stores a chunk, if it is the one requested last, and requests the next one. Also handles replies to probes.
    fn receive_chunk(&self, chunk: &Message) -> Result<()> {
        let mut incoming = self.incoming.lock();
        let Some(current) = incoming.as_mut() else { return Ok(()) };
        let matches_offer = chunk.from == current.offer.from && chunk.index == current.offer.index;
        if current.is_complete || !matches_offer {
            return Ok(());
        }
        if chunk.context != current.next {
            if !chunk.refuses && current.request_number != UNREQUESTED {
                current.early.keep(&chunk.context, &chunk.data);
            }
            return Ok(());
        }

        current.last_contact = self.env.now();
        if current.last_contact.since(current.reported_at) >= PROGRESS_INTERVAL {
            current.reported_at = current.last_contact;
            logging::info!(group = self.group.0, received_bytes = current.bytes, "resyncing from the leader");
        }
        if chunk.refuses {
            if chunk.refusal_hint == current.request_number {
                self.request_chunk(current);
            }
            return Ok(());
        }
        if current.request_number == UNREQUESTED {
            // This is a late duplicate.
            self.request_chunk(current);
            return Ok(());
        }

        let mut stored = self.store_chunk(current, &chunk.data);
        while let Ok(Some(next)) = &stored
            && let Some(early) = current.early.take(next)
        {
            stored = self.store_chunk(current, &early);
        }

        match stored {
            Ok(None) => {
                hooks::observe(&(self.group, MemberEvent::Restored(chunk.receiver())));
                current.is_complete = true;
            }
            Ok(Some(next)) => {
                hooks::reached("raft.snapshot_part_stored");
                current.next = next;
                self.request_chunk(current);
            }
            Err(error) => {
                let generation = current.generation;
                *incoming = None;
                if *error.kind() == ErrorKind::NoSpace {
                    self.lacks_space.store(true, Ordering::Relaxed);
                }
                warn_unless_fatal(error, "failed to store the leader's snapshot; retrying")?;
                self.forget(generation);
            }
        }
        Ok(())
    }

    /// Stores a chunk and returns the next chunk's position, or `None` at the end.
    fn store_chunk(&self, incoming: &mut IncomingSnapshot, payload: &[u8]) -> Result<Option<Bytes>> {
        incoming.bytes += payload.len() as u64;
        self.received_bytes.fetch_add(payload.len() as u64, Ordering::Relaxed);
        if let Some(next) = self.machine.restore(incoming.generation, payload)? {
            planted!("raft_life_named_early" => return Ok(None));
            return Ok(Some(next));
        }

        // The log will record this generation as the state at the offered entry.
        let found = self.machine.applied(incoming.generation)?;
        let offered = EntryId { index: incoming.offer.index, term: incoming.offer.log_term };
        planted!("raft_snapshot_beside_index" => let found = offered);
        if found != offered {
            let what = format_args!("the snapshot was offered at {offered:?}, but its data is at {found:?}");
            return Err(Error::invalid_argument(what));
        }

        hooks::reached("raft.snapshot_taken");
        Ok(None)
    }
}
