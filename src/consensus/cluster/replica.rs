//! [`ReplicaStore`]: the store that backs a group's databases on the leader, layering pending writes over the engine.
//!
//! Commands use it like any other store. A write returns as soon as it is staged for the next entry. Later commands see
//! it immediately, but their replies wait until it commits. Every node applies committed entries to its engine, after
//! which the leader removes them from the pending writes.
//!
//! ```text
//! idle      before the node leads: empty, so that databases can be opened on it; every write fails
//!   `-> leading   reads see pending writes, then the engine; writes are staged
//!         `-> lost   every read and write fails, since entries of another leader may arrive
//!               `-> idle or leading, once the databases are reopened
//! ```
//!
//! **Invariants:** writes are staged in the order in which readers see them. A successful read ran while the node was
//! leader, so it saw the node's own writes and none from a later leader. A write stays pending until it is in the
//! engine. **Tripped by** `raft_pending_survives_lead`. **Checked by** `leader_reads_match_a_model_map` and
//! `a_deposed_leader_cannot_read_or_write`.
//!
//! A batch may embed its own log position, or *place*: its entry's index and the number of earlier writes in that
//! entry. Raft then appends no internal entry until that one is proposed. The index is asserted when the entry is
//! applied.
//!
//! **Limits:** a batch is limited to 120 MiB because messages between nodes are limited to 128 MiB. Writes are rejected
//! when more than 512 MiB would be pending.

use super::apply::FlushedIndex;
use super::cut::{CutId, Cuts};
use super::features::{FeatureKeys, NeedOfKey};
use super::format::{self, GENERATION_BYTES, Write};
use super::frozen::Frozen;
use super::generations::{GenerationTable, ReceivedChunks};
use super::merged_walk::{MergedWalk, PointWrite, RangeDelete};
use crate::cluster::knobs;
use crate::raft::{Entry, Generation, GroupId, LeaderTerm, not_leader};
use ::bytes::Bytes;
use aidb_engine::base::key::ValueKind;
use aidb_engine::base::limits::KEY_BYTES_MAX;
use aidb_engine::base::release::Need;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{DB, Value, WriteBatch};
use aidb_engine::store::{MemoryStore, Peers, Position, Readers, Store, Walk};
use aidb_env::planted;
use aidb_env::{Mutex, RwLock, hooks};
use std::collections::{BTreeMap, VecDeque, btree_map};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum total size of uncommitted writes.
const PENDING_BYTES_MAX: usize = 512 << 20;
/// Maximum batch size, which limits a single value, transaction or script.
const BATCH_BYTES_MAX: usize = 120 << 20;

/// A group's replicated store, which layers the leader's uncommitted writes over the engine.
pub struct ReplicaStore {
    pub(super) engine: DB,
    pub(super) nodes: u64,
    pub(super) generation: AtomicU32,
    pub(super) numbers: Arc<Mutex<GenerationTable>>,
    pub(super) received: Mutex<BTreeMap<Generation, ReceivedChunks>>,
    pub(super) flushed: Mutex<FlushedIndex>,
    /// The group index.
    pub(super) group: usize,
    /// Number of groups that share the engine.
    pub(super) groups: usize,
    /// Memory used by the group's log.
    pub(super) log_bytes: AtomicUsize,
    /// Whether the group holds cluster metadata. Its entries are rare and urgent, so they bypass write stalls.
    pub(super) is_deferred: bool,
    pub(super) cuts: Arc<Cuts>,
    pub(crate) on_applied: OnceLock<Box<OnApplied>>,
    pub(super) feature_keys: OnceLock<&'static [FeatureKeys]>,
    pub(super) need_of_key: NeedOfKey,
    /// The index of the next proposed entry. Only valid while this node is the leader.
    pub(super) next_index: AtomicU64,
    /// Whether batches may embed their log positions. If so, `next_index` changes only while `pending` is locked.
    embeds_positions: AtomicBool,
    pending: RwLock<Pending>,
}

/// Callback that receives the new applied index and the entries just applied (none after a snapshot). It runs on the
/// Raft worker and must not block.
type OnApplied = dyn Fn(u64, &[Entry]) + Send + Sync;

/// A batch's final writes, whose contents depend on its log position.
pub(crate) struct PositionedWrites<'a> {
    /// Upper bound on the size of the added writes.
    pub(crate) bytes_max: usize,
    /// Adds the writes, given the entry's index and the number of earlier writes in it. It runs under a lock and must
    /// not use the store.
    pub(crate) add: &'a mut dyn FnMut(u64, u32, &mut WriteBatch),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Leading(LeaderTerm),
    Lost,
}

/// A key's pending value (`None` for a deletion), tagged with the batch that wrote it.
#[derive(Clone)]
struct PendingValue {
    batch: u64,
    value: Option<Bytes>,
}

/// A pending range deletion, which hides both stored keys and older pending writes.
#[derive(Clone)]
struct DeletedRange {
    batch: u64,
    from: Bytes,
    to: Option<Bytes>,
}

impl DeletedRange {
    fn covers(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.to.as_ref().is_none_or(|to| *key < **to)
    }
}

/// An entry that has not been proposed yet.
#[derive(Default)]
struct StagedEntry {
    data: Vec<u8>,
    last_batch: u64,
    /// The number of writes in `data`.
    writes: u32,
    /// The entry's index, if its writes embed it.
    index: Option<u64>,
    /// Whether the entry is a cut marker, which fixes a backup's position in the log. It accepts no other writes.
    is_cut: bool,
}

/// An entry that has been proposed but not yet applied.
struct ProposedEntry {
    last_batch: u64,
    bytes: usize,
    index: Option<u64>,
}

#[derive(Default)]
pub(super) struct Pending {
    phase: Phase,
    /// The most recent term in which this node lost leadership.
    last_lost_term: LeaderTerm,
    batch: u64,
    new: BTreeMap<Bytes, PendingValue>,
    deleted_ranges: Vec<DeletedRange>,
    staged: VecDeque<StagedEntry>,
    proposed: VecDeque<ProposedEntry>,
    bytes: usize,
    /// The error to return for writes while the cluster is out of disk space.
    no_space_error: Option<Error>,
}

impl Pending {
    /// Overlays the writes in `entries`, for reading a stopped node. Returns false if an entry uses a newer format.
    pub(super) fn overlay(&mut self, entries: &[Entry]) -> bool {
        for write in entries.iter().flat_map(|entry| format::writes(&entry.data)) {
            let Some(write) = write else { return false };
            self.add_write(write);
        }
        true
    }

    fn begin(&mut self, phase: Phase) {
        *self = Pending {
            phase,
            last_lost_term: self.last_lost_term,
            no_space_error: self.no_space_error.take(),
            ..Pending::default()
        };
    }

    /// Planted-bug variant of [`begin`](Self::begin) that keeps the previous term's writes, and proposes them again if
    /// `repropose` is set.
    fn begin_keeping_writes(&mut self, phase: Phase, repropose: bool) {
        let new = std::mem::take(&mut self.new);
        let batch = self.batch;
        self.begin(phase);
        if repropose && matches!(phase, Phase::Leading(_)) && !new.is_empty() {
            let mut data = format::begin_entry();
            for (key, PendingValue { value, .. }) in &new {
                format::put_write(&mut data, value.as_ref().map_or(Write::Delete(key), |value| Write::Put(key, value)));
            }
            self.bytes = data.len();
            self.staged.push_back(StagedEntry { data, last_batch: batch, ..StagedEntry::default() });
        }
        self.new = new;
        self.batch = batch;
    }

    fn add_write(&mut self, write: Write<'_>) {
        let batch = self.batch;
        match write {
            Write::Put(key, value) => {
                let value = Some(Bytes::copy_from_slice(value));
                self.new.insert(Bytes::copy_from_slice(key), PendingValue { batch, value });
            }
            Write::Delete(key) => {
                self.new.insert(Bytes::copy_from_slice(key), PendingValue { batch, value: None });
            }
            Write::DeleteRange(from, to) => {
                let range =
                    DeletedRange { batch, from: Bytes::copy_from_slice(from), to: to.map(Bytes::copy_from_slice) };
                let covered: Vec<Bytes> = between(&self.new, from, to).map(|(key, _)| key.clone()).collect();
                for key in &covered {
                    self.new.remove(key);
                }
                self.deleted_ranges.push(range);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.deleted_ranges.is_empty()
    }

    /// Looks up `key` in the pending writes. Returns `None` if none affects it, and `Some(None)` if it was deleted.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        if let Some(new) = self.new.get(key) {
            return Some(new.value.clone());
        }
        self.deleted_ranges.iter().any(|range| range.covers(key)).then_some(None)
    }

    /// Returns the pending point writes within `from..to` in scan order, along with all pending range deletions.
    pub(super) fn changes(&self, from: &[u8], to: &[u8], backward: bool) -> (Vec<PointWrite>, Vec<RangeDelete>) {
        let changed = between(&self.new, from, Some(to)).map(|(key, new)| (key.clone(), new.value.clone()));
        let changed = if backward { changed.rev().collect() } else { changed.collect() };
        (changed, self.deleted_ranges.iter().map(|range| (range.from.clone(), range.to.clone())).collect())
    }

    /// Discards the oldest proposed entry's pending writes, now that they are in the engine.
    fn applied(&mut self, entry: &Entry) {
        let proposed = self.proposed.pop_front().expect("a leader applies its entries in proposal order");
        assert!(
            proposed.index.is_none_or(|index| index == entry.mark.index),
            "an entry's index must match the index embedded in it"
        );
        let last = proposed.last_batch;
        self.bytes -= proposed.bytes;

        for write in format::writes(&entry.data).flatten() {
            if let Write::Put(key, _) | Write::Delete(key) = write
                && self.new.get(key).is_some_and(|new| new.batch <= last)
            {
                self.new.remove(key);
            }
        }
        self.deleted_ranges.retain(|range| range.batch > last);
    }
}

/// Iterates over the entries in `from..to`. The range is unbounded if `to` is `None`.
fn between<'n>(
    new: &'n BTreeMap<Bytes, PendingValue>,
    from: &[u8],
    to: Option<&[u8]>,
) -> btree_map::Range<'n, Bytes, PendingValue> {
    use std::ops::Bound::{Excluded, Included, Unbounded};
    // `BTreeMap` panics if a range ends before it begins.
    new.range::<[u8], _>((Included(from), to.map_or(Unbounded, |to| Excluded(to.max(from)))))
}

impl ReplicaStore {
    /// Creates the stores for `groups` groups on `engine`, in a cluster of `nodes` nodes. The last `later` groups are
    /// deferred, and may have started after others received snapshots.
    pub(super) fn all(
        engine: &DB,
        groups: usize,
        later: usize,
        nodes: u64,
        need_of_key: NeedOfKey,
    ) -> Vec<Arc<ReplicaStore>> {
        let numbers = Arc::new(Mutex::new(GenerationTable::of(engine, groups)));
        let cuts = Arc::new(Cuts::new(engine.env().clone()));
        let store = |index| ReplicaStore {
            engine: engine.clone(),
            nodes,
            // A deferred group's default generation (key prefix) may already be in use by another group.
            generation: if index < groups - later { Generation::first_of(GroupId::at(index)).0 } else { 0 }.into(),
            numbers: numbers.clone(),
            received: Mutex::default(),
            flushed: Mutex::default(),
            group: index,
            groups,
            log_bytes: AtomicUsize::new(0),
            is_deferred: index >= groups - later,
            cuts: cuts.clone(),
            on_applied: OnceLock::new(),
            feature_keys: OnceLock::new(),
            need_of_key,
            next_index: AtomicU64::new(0),
            embeds_positions: AtomicBool::new(false),
            pending: RwLock::new(Pending::default()),
        };
        let stores: Vec<_> = (0..groups).map(|index| Arc::new(store(index))).collect();
        hooks::observe(&stores);
        stores
    }

    /// Starts a term as leader, or switches to not leading. The caller reopens the databases at the same time.
    pub(super) fn begin(&self, lead: Option<LeaderTerm>) {
        let mut pending = self.pending.write();
        let phase = match lead {
            None => Phase::Idle,
            Some(lead) if lead <= pending.last_lost_term => Phase::Lost,
            Some(lead) => Phase::Leading(lead),
        };
        self.begin_phase(&mut pending, phase);
    }

    /// Ends leader term `lead`, even if the store has not started it yet.
    pub(super) fn end(&self, lead: LeaderTerm) {
        let mut pending = self.pending.write();
        pending.last_lost_term = pending.last_lost_term.max(lead);
        if pending.phase == Phase::Leading(lead) {
            self.begin_phase(&mut pending, Phase::Lost);
        }
    }

    fn begin_phase(&self, pending: &mut Pending, phase: Phase) {
        planted!("raft_unknown_repeated" => return pending.begin_keeping_writes(phase, true));
        planted!("raft_pending_survives_lead" => return pending.begin_keeping_writes(phase, false));
        pending.begin(phase);
    }

    /// Overlays the writes in `entries` on `generation`, for reading a stopped node. They never reach the engine.
    pub(super) fn overlay(&self, generation: Generation, entries: &[Entry]) -> Result<()> {
        self.generation.store(generation.0, Ordering::Release);
        let mut pending = self.pending.write();
        pending.phase = Phase::Leading(LeaderTerm(u64::MAX));
        if pending.overlay(entries) { Ok(()) } else { Err(self.damaged("log entry written by a newer version")) }
    }

    /// Takes a snapshot of the locally applied data. Works on both leaders and followers.
    pub fn applied_data(&self) -> Arc<dyn Store> {
        loop {
            let generation = self.generation();
            let data = self.engine.snapshot();
            // Retry if a Raft snapshot replaced the generation in the meantime.
            if generation == self.generation() {
                return Arc::new(Frozen { data, generation, pending: Pending::default() });
            }
        }
    }

    /// Starts rejecting writes if `room` is an error, and resumes accepting them otherwise.
    pub(super) fn note_room(&self, room: Result<()>) {
        self.pending.write().no_space_error = room.err();
    }

    /// Fails while the cluster is out of disk space, when only batches with a range deletion are accepted.
    pub(crate) fn check_room(&self) -> Result<()> {
        self.pending.read().no_space_error.clone().map_or(Ok(()), Err)
    }

    /// Returns the memory used by the group's log as of the last tick.
    pub fn log_memory_bytes(&self) -> usize {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of uncommitted writes.
    pub fn undecided_bytes(&self) -> usize {
        self.pending.read().bytes
    }

    /// Returns whether the engine lacks the disk space to flush. Log appends may still succeed.
    pub(crate) fn lacks_space(&self) -> bool {
        self.engine.lacks_space()
    }

    /// Stages a cut marker. Returns false if the group may already have this marker, or if the node has lost leadership
    /// or is out of disk space.
    pub(super) fn stage_cut(&self, lead: LeaderTerm, id: &CutId) -> bool {
        if !self.get(format::CUT).is_ok_and(|last| last.as_deref() != Some(id)) {
            return false;
        }
        let mut pending = self.pending.write();
        if pending.phase != Phase::Leading(lead) || pending.no_space_error.is_some() {
            return false;
        }

        let data = format::encode_cut(id);
        pending.batch += 1;
        pending.add_write(Write::Put(format::CUT, id));
        pending.bytes += data.len();
        let last_batch = pending.batch;
        pending.staged.push_back(StagedEntry { data, last_batch, is_cut: true, ..StagedEntry::default() });
        true
    }

    /// Like [`Store::write`], but only under `lead`. Success implies that all reads since that term began saw its data.
    pub fn write_under(&self, lead: LeaderTerm, writes: &mut WriteBatch) -> Result<()> {
        self.write_positioned(lead, writes, None)
    }

    /// Like [`write_under`](Self::write_under), with extra writes that depend on the batch's log position.
    pub(crate) fn write_positioned(
        &self,
        lead: LeaderTerm,
        writes: &mut WriteBatch,
        positioned: Option<PositionedWrites<'_>>,
    ) -> Result<()> {
        let required_term = Some(lead);
        planted!("replicated_writes_under_later_lead" => let required_term = None);
        self.stage(required_term, writes, positioned).map(drop)
    }

    /// Allows [`PositionedWrites`]. Call it before the node starts.
    pub(crate) fn allow_positioned_writes(&self) {
        self.embeds_positions.store(true, Ordering::SeqCst);
    }

    /// Reserves the next index for a Raft-internal entry. Returns false if a staged entry embeds its own index.
    pub(super) fn skip_index(&self) -> bool {
        if !self.embeds_positions.load(Ordering::SeqCst) {
            return true;
        }
        let pending = self.pending.write();
        if pending.staged.iter().any(|staged| staged.index.is_some()) {
            return false;
        }
        self.next_index.fetch_add(1, Ordering::SeqCst);
        true
    }

    /// Fails unless this node is still the leader in term `lead`. Success implies that all reads since that term began
    /// saw its data.
    pub(crate) fn check_lead(&self, lead: LeaderTerm) -> Result<()> {
        planted!("replicated_writes_under_later_lead" => if self.is_leading() { return Ok(()) });
        if self.pending.read().phase == Phase::Leading(lead) { Ok(()) } else { Err(not_leader()) }
    }

    fn stage(
        &self,
        required_term: Option<LeaderTerm>,
        writes: &mut WriteBatch,
        positioned: Option<PositionedWrites<'_>>,
    ) -> Result<Position> {
        writes.accepted()?;
        let bytes = writes.bytes() + positioned.as_ref().map_or(0, |positioned| positioned.bytes_max);
        let mut pending = self.pending.write();
        if !matches!(pending.phase, Phase::Leading(lead) if required_term.is_none_or(|required_term| required_term == lead))
        {
            return Err(not_leader());
        }

        if let Some(no_space_error) = &pending.no_space_error
            && !writes.iter().any(|write| write.kind == ValueKind::RangeDelete)
        {
            // Batches with a range deletion are exempt, because it is small and frees space.
            return Err(no_space_error.clone());
        }

        if bytes > BATCH_BYTES_MAX {
            let message = format!("a write of {bytes} bytes is too large: the limit in a cluster is {BATCH_BYTES_MAX}");
            return Err(Error::invalid_argument(message));
        }
        if pending.bytes + bytes > PENDING_BYTES_MAX {
            return Err(Error::timed_out("too many writes are waiting for a majority of the nodes"));
        }
        if let Some(oversized) = writes.iter().find(|write| write.key.len() > KEY_BYTES_MAX - GENERATION_BYTES) {
            return Err(Error::invalid_argument(format_args!("a key of {} bytes is too long", oversized.key.len())));
        }

        pending.batch += 1;
        let is_full = |staged: &StagedEntry| staged.is_cut || knobs::ENTRY_BYTES.is_exceeded(staged.data.len() + bytes);
        if pending.staged.back().is_none_or(is_full) {
            pending.staged.push_back(StagedEntry { data: format::begin_entry(), ..StagedEntry::default() });
            pending.bytes += 1;
        }

        if let Some(positioned) = positioned {
            assert!(self.embeds_positions.load(Ordering::SeqCst), "index tracking must be enabled first");
            let index = self.next_index.load(Ordering::SeqCst) + pending.staged.len() as u64 - 1;
            let staged = pending.staged.back_mut().expect("an entry is staged");
            staged.index = Some(index);
            (positioned.add)(index, staged.writes, writes);
        }

        // Allocate once, because growing a large entry would copy it and double its capacity.
        let staged = pending.staged.back_mut().expect("an entry is staged");
        staged.data.reserve(bytes + writes.len() * format::WRITE_HEAD_BYTES);

        for write in writes.iter() {
            let write = match write.kind {
                ValueKind::Put => Write::Put(write.key, write.value),
                ValueKind::Delete => Write::Delete(write.key),
                ValueKind::RangeDelete => Write::DeleteRange(write.key, Some(write.value).filter(|to| !to.is_empty())),
                kind => unreachable!("databases do not write {kind:?}"),
            };
            pending.add_write(write);
            let staged = pending.staged.back_mut().expect("an entry is staged");
            let before = staged.data.len();
            format::put_write(&mut staged.data, write);
            staged.writes += 1;
            let added = staged.data.len() - before;
            pending.bytes += added;
        }

        let batch = pending.batch;
        pending.staged.back_mut().expect("an entry is staged").last_batch = batch;
        writes.clear();
        Ok(Position(batch))
    }

    /// Returns whether this node is the leader.
    pub(super) fn is_leading(&self) -> bool {
        matches!(self.pending.read().phase, Phase::Leading(_))
    }

    /// Returns the next entry staged under `lead`.
    pub(super) fn take_staged(&self, lead: LeaderTerm) -> Option<Vec<u8>> {
        if self.pending.read().staged.is_empty() {
            return None;
        }
        let mut pending = self.pending.write();
        if pending.phase != Phase::Leading(lead) {
            return None;
        }
        let staged = pending.staged.pop_front()?;
        let StagedEntry { data, last_batch, index, .. } = staged;
        pending.proposed.push_back(ProposedEntry { last_batch, bytes: data.len(), index });
        self.next_index.fetch_add(1, Ordering::SeqCst);
        Some(data)
    }

    /// Records that the engine has applied an entry.
    pub(super) fn record_applied(&self, entry: &Entry) {
        let mut pending = self.pending.write();
        if pending.phase == Phase::Leading(LeaderTerm(entry.mark.term)) && !entry.data.is_empty() {
            pending.applied(entry);
        }
    }
}

impl Store for ReplicaStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        let phase = {
            let pending = self.pending.read();
            match pending.phase {
                Phase::Idle => return Ok(None),
                Phase::Lost => return Err(not_leader()),
                Phase::Leading(_) => {}
            }
            if let Some(value) = pending.get(key) {
                return Ok(value.map(Value::from));
            }
            pending.phase
        };

        let value = self.engine.get(format::engine_key(self.generation(), key))?;
        // The phase changes before another leader's entries are applied, so the value is current.
        if self.pending.read().phase == phase { Ok(value) } else { Err(not_leader()) }
    }

    fn prefetch(&self, key: &[u8]) -> bool {
        self.engine.prefetch(format::engine_key(self.generation(), key))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let (changed, deleted, stored) = {
            let pending = self.pending.read();
            match pending.phase {
                Phase::Idle => return Ok(Box::new(MergedWalk::default())),
                Phase::Lost => return Err(not_leader()),
                Phase::Leading(_) => {}
            }
            let (changed, deleted) = pending.changes(from, to, backward);
            // The scan pins the current engine state. Entries applied after this point are covered by the pending
            // writes copied above.
            let generation = self.generation();
            let stored = self.engine.scan(format::engine_key(generation, from), format::engine_key(generation, to));
            (changed, deleted, (generation, stored))
        };
        let (generation, stored) = stored;
        Ok(Box::new(MergedWalk::begin((generation, stored.into_cursor()?), changed, deleted, backward)?))
    }

    fn horizon(&self, from: &[u8], to: &[u8], live_max: usize, dead_max: usize) -> Result<Option<Vec<u8>>> {
        if self.pending.read().phase == Phase::Idle {
            return Ok(None);
        }
        let generation = self.generation();
        let stored = self.engine.scan(format::engine_key(generation, from), format::engine_key(generation, to));
        Ok(stored.horizon(live_max, dead_max)?.map(|key| key[GENERATION_BYTES..].to_vec()))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        self.stage(None, writes, None)
    }

    /// Does nothing, because replies wait for a quorum through [`Node::ask`](super::Node::ask) instead.
    fn sync_to(&self, _: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        let pending = self.pending.read();
        match pending.phase {
            Phase::Idle => Ok(Arc::new(MemoryStore::new())),
            Phase::Lost => Err(not_leader()),
            Phase::Leading(_) => {
                let new = pending.new.clone();
                let deleted_ranges = pending.deleted_ranges.clone();
                let pending = Pending { new, deleted_ranges, ..Pending::default() };
                Ok(Arc::new(Frozen { data: self.engine.snapshot(), generation: self.generation(), pending }))
            }
        }
    }

    fn readers(&self) -> Readers {
        Readers::of(&self.engine, Peers::Unknown)
    }

    fn require(&self, need: Need<'_>) -> Result<()> {
        self.engine.require(need)
    }

    fn persistent(&self) -> bool {
        true
    }
}
