//! [`BatchOverlay`]: the changes of a batch, kept in memory until it commits.
//!
//! It belongs to a session's `Plan` and is reused by each batch, so a small batch allocates memory only for its new values. Each changed
//! key has an [`TouchedKey`] with its state in the store and its current state. The commit derives the counters and the expiry index from both,
//! once for each key.
//!
//! Elements of collections are in [`Elements`] or [`InPlace`], notifications in [`Changes`], companions of collections in [`Taken`], and
//! entries for the command log in [`Logged`].
//!
//! **Invariants**
//! - `deltas` is the sum of (after - before) over all entries.
//! - **Undo** costs what was changed, not how often. It passes only the changes since its mark. Whenever the saved states have doubled,
//!   those of repeated changes are dropped.
//!
//! **Limits:** in memory, the elements of a deleted range or collection stay until the commit, also if the same batch has written them.

use super::blocked::BlockOptions;
use super::changes::{Called, Changes, Noted};
use super::collected::Collected;
use super::collection_cache::Taken;
use super::elements::Elements;
use super::format::Layout;
use super::in_place::InPlace;
use super::locking::LockSet;
use super::logged::Logged;
use super::planned::PlannedKeys;
use super::reads::Reads;
use crate::base::hash::{Map, Set};
use crate::command::Failure;
use crate::command::model::format::{Header, key_hash, position};
use crate::command::store::ElementTrees;
use crate::lsm::WriteBatch;
use std::collections::BTreeMap;

/// Up to this many entries, a lookup is a linear search.
const LINEAR_MAX: usize = 16;
/// The number of value buffers kept for reuse, and the largest size kept.
const POOL_MAX: usize = 64;
const POOL_BYTES_MAX: usize = 4096;
/// A batch larger than this frees its memory.
const KEEP_BYTES_MAX: usize = 1 << 20;
/// Less memory for an undo is not worth a compaction. It is small in tests, so that they compact.
const COMPACTED_BYTES_MIN: usize = if cfg!(test) { 256 } else { 1 << 20 };
const NONE: u32 = u32::MAX;

/// The state of a key in the batch.
#[derive(Debug)]
pub(super) enum KeyState {
    /// As in the store.
    Unchanged,
    /// Removed.
    Absent,
    /// Set to `record`, which begins with this header.
    Present { record: Vec<u8>, header: Header },
}

impl KeyState {
    fn bytes(&self) -> usize {
        size_of::<KeyState>() + if let KeyState::Present { record, .. } = self { record.capacity() } else { 0 }
    }
}

/// A user key with its hash and position.
#[derive(Clone, Copy, Debug)]
pub(super) struct Key<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) hash: u64,
    pub(super) position: u64,
}

impl Key<'_> {
    pub(super) fn of(bytes: &[u8]) -> Key<'_> {
        let hash = key_hash(bytes);
        Key { bytes, hash, position: position(bytes, hash) }
    }
}

#[derive(Debug)]
pub(super) struct TouchedKey {
    hash: u64,
    pub(super) position: u64,
    pub(super) epoch: u32,
    /// The next entry with the same hash.
    next: u32,
    key_start: usize,
    key_len: usize,
    /// The header in the store, if the key exists.
    pub(super) before: Option<Header>,
    pub(super) now: KeyState,
}

impl TouchedKey {
    pub(super) fn key<'w>(&self, keys: &'w [u8]) -> &'w [u8] {
        &keys[self.key_start..self.key_start + self.key_len]
    }

    /// Returns the header that the key has in the batch.
    pub(super) fn header(&self) -> Option<Header> {
        match &self.now {
            KeyState::Unchanged => self.before,
            KeyState::Absent => None,
            KeyState::Present { header, .. } => Some(*header),
        }
    }

    fn delta(&self) -> (i64, i64) {
        let counts = |header: Option<Header>| header.map_or((0, 0), |header| (1, i64::from(header.expiry.is_some())));
        let (before, now) = (counts(self.before), counts(self.header()));
        (now.0 - before.0, now.1 - before.1)
    }
}

/// The change of an epoch's counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delta {
    pub(super) epoch: u32,
    pub(super) keys: i64,
    pub(super) expires: i64,
}

impl Delta {
    /// Adds it to the sum of its epoch. Returns that sum.
    pub(super) fn add_to(self, sums: &mut Vec<Delta>) -> Delta {
        let Some(sum) = sums.iter_mut().find(|sum| sum.epoch == self.epoch) else {
            sums.push(self);
            return self;
        };
        (sum.keys, sum.expires) = (sum.keys + self.keys, sum.expires + self.expires);
        *sum
    }
}

/// The events of a batch, added to the shared counters at its end.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) expired_fields: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
    /// Keys and elements changed by commands.
    pub(super) changed: u64,
}

/// The key that the running command read last. Many commands then write it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Memo {
    pub(super) address: usize,
    pub(super) len: usize,
    pub(super) hash: u64,
    pub(super) position: u64,
    pub(super) epoch: u32,
    /// The header in the store, if it was read.
    pub(super) seen: Option<Option<Header>>,
}

/// Why commands that write are refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Refusal {
    /// They are not.
    #[default]
    None,
    /// A restart would lose their data.
    Unsaved,
    /// The databases follow a master.
    Follows,
    /// Too few replicas would get their data.
    LacksReplicas,
}

impl Refusal {
    /// Returns the error of a command that writes.
    pub(super) fn failure(self) -> Option<Failure> {
        match self {
            Refusal::None => None,
            Refusal::Unsaved => Some(Failure::UNSAVED),
            Refusal::Follows => Some(Failure::READ_ONLY),
            Refusal::LacksReplicas => Some(Failure::LACKS_REPLICAS),
        }
    }
}

/// The changes of one batch, and reusable memory for them.
#[derive(Debug, Default)]
pub(super) struct BatchOverlay {
    pub(super) entries: Vec<TouchedKey>,
    pub(super) keys: Vec<u8>,
    index: Map<u64, u32>,
    /// The numbers of entries by their store keys. Only commands that list keys extend it.
    pub(super) ordered: BTreeMap<Vec<u8>, usize>,
    undo: UndoLog,
    /// The entries whose keys were removed because they had expired.
    pub(super) expired: Vec<usize>,
    pub(super) deltas: Vec<Delta>,
    pool: Vec<Vec<u8>>,
    pub(super) layout: Option<Layout>,
    pub(super) writes: WriteBatch,
    pub(super) elements: Elements,
    pub(super) in_place: InPlace,
    pub(super) collected: Collected,
    pub(super) changes: Changes,
    pub(super) companions: Taken,
    pub(super) logged: Logged,
    pub(super) raw: Vec<u8>,
    pub(super) planned: PlannedKeys,
    pub(super) memo: Memo,
    pub(super) tally: Tally,
    pub(super) refusal: Refusal,
    /// The replies since the first change, as start and end in the reply buffer.
    pub(super) replies: Vec<(usize, usize)>,
    pub(super) changed: bool,
    /// The options for blocking the client of the running command.
    pub(super) terms: BlockOptions,
    /// The milliseconds after which the running command may find data, although no key changes.
    pub(super) retry_ms: Option<u64>,
    /// The locks that commands needed beyond the plan.
    pub(super) lacked: LockSet,
    /// Commands called by the running one.
    pub(super) called: Vec<Called>,
    /// Whether a command that may write has run.
    pub(super) writes_data: bool,
    /// Whether any command has run.
    pub(super) has_run: bool,
    pub(super) reads: Reads,
    /// The commit has flushed or swapped a database.
    pub(super) exchanged: bool,
    /// Store keys of records, with the touch that each gets after the write.
    pub(super) touches: Vec<(Vec<u8>, u32)>,
}

/// A position within a command, to which it can revert.
#[derive(Debug, Default)]
pub struct UndoPoint {
    undo: usize,
    expired: usize,
    elements: usize,
    pub(super) in_place: usize,
    changes: usize,
    companions: usize,
    logged: usize,
    messages: usize,
    layout: Option<Layout>,
}

/// The earlier states of the entries that the running command has changed.
#[derive(Debug, Default)]
struct UndoLog {
    states: Vec<(u32, KeyState)>,
    bytes: usize,
    command_start: UndoPoint,
    /// The memory for an undo after the last compaction: within the running command, and between commands.
    compacted_in_command: usize,
    compacted_in_batch: usize,
}

/// The part of undone commands that takes effect anyway.
pub(super) struct Lasting {
    /// Entries whose keys may have expired.
    pub(super) expired: Vec<usize>,
    pub(super) missed: Vec<Noted>,
}

impl BatchOverlay {
    /// Prepares for the next batch.
    pub(super) fn reset(&mut self) {
        self.begin_command();
        while let Some(entry) = self.entries.pop() {
            self.recycle(entry.now);
        }
        if self.keys.capacity() + self.raw.capacity() > KEEP_BYTES_MAX || self.index.capacity() > KEEP_BYTES_MAX / 64 {
            (self.keys, self.raw) = (Vec::new(), Vec::new());
            (self.entries, self.index, self.undo) = Default::default();
        }
        self.keys.clear();
        if !self.index.is_empty() {
            self.index.clear();
        }
        if !self.ordered.is_empty() {
            self.ordered.clear();
        }
        self.expired.clear();
        self.lacked.clear();
        self.undo.compacted_in_batch = 0;
        self.planned.rewind();
        self.deltas.clear();
        self.elements.reset();
        self.in_place.clear();
        self.changes.clear();
        self.companions.clear();
        self.logged.clear();
        self.layout = None;
        self.exchanged = false;
        self.called.clear();
        (self.writes_data, self.has_run) = (false, false);
        if !self.writes.is_empty() {
            self.writes = WriteBatch::default();
        }
        self.tally = Tally::default();
        self.replies.clear();
        self.touches.clear();
        self.changed = false;
    }

    /// Starts a command. No earlier change can be undone alone any more.
    pub(super) fn begin_command(&mut self) {
        self.memo = Memo::default();
        (self.terms, self.retry_ms) = (BlockOptions::default(), None);
        self.elements.begin_command();
        self.changes.begin_call();
        self.companions.begin_command();
        self.logged.begin_command();
        while let Some((_, now)) = self.undo.states.pop() {
            self.recycle(now);
        }
        (self.undo.bytes, self.undo.compacted_in_command) = (0, 0);
        self.undo.command_start = self.mark();
    }

    /// Takes the position at which the running command began.
    pub(super) fn take_command_start(&mut self) -> UndoPoint {
        std::mem::take(&mut self.undo.command_start)
    }

    /// Drops the saved states of repeated changes, before a command begins.
    #[inline]
    pub(super) fn compact_batch(&mut self, trees: Option<ElementTrees<'_>>) {
        if self.in_place.undo_bytes() > 2 * self.undo.compacted_in_batch + COMPACTED_BYTES_MIN {
            self.in_place.compact(trees, 0);
            self.undo.compacted_in_batch = self.in_place.undo_bytes();
        }
    }

    /// Drops the saved states of repeated changes by the running command. Only marks at its start stay valid.
    pub(super) fn compact_command(&mut self, trees: Option<ElementTrees<'_>>) {
        let bytes = |work: &Self| {
            work.undo.bytes + work.elements.undo_bytes() + work.in_place.undo_bytes() + work.changes.bytes()
        };
        if bytes(self) <= 2 * self.undo.compacted_in_command + COMPACTED_BYTES_MIN {
            return;
        }
        let mut seen = Set::default();
        self.undo.states.retain(|(at, _)| seen.insert(*at));
        self.undo.bytes = self.undo.states.iter().map(|(_, state)| state.bytes()).sum();
        self.elements.compact();
        self.companions.compact();
        self.in_place.compact(trees, self.undo.command_start.in_place);
        self.changes.compact(self.undo.command_start.changes);
        self.undo.compacted_in_command = bytes(self);
    }

    /// Returns the current position within the running command.
    pub(super) fn mark(&self) -> UndoPoint {
        UndoPoint {
            undo: self.undo.states.len(),
            expired: self.expired.len(),
            elements: self.elements.mark(),
            in_place: self.in_place.len(),
            changes: self.changes.len(),
            companions: self.companions.mark(),
            logged: self.logged.mark(),
            messages: self.changes.messages().len(),
            layout: self.layout.clone(),
        }
    }

    /// Reverts every change since `mark`, a position within the running command.
    pub(super) fn undo_to(&mut self, trees: Option<ElementTrees<'_>>, mark: UndoPoint) -> Lasting {
        self.memo = Memo::default();
        self.elements.undo_to(mark.elements);
        self.in_place.undo_to(trees, mark.in_place);
        self.companions.undo_to(mark.companions);
        self.logged.undo_to(mark.logged);
        self.layout = mark.layout;
        while self.undo.states.len() > mark.undo
            && let Some((at, now)) = self.undo.states.pop()
        {
            let undone = self.replace(at as usize, now);
            self.recycle(undone);
        }
        Lasting {
            expired: self.expired.split_off(mark.expired),
            missed: self.changes.undo_to(mark.changes, mark.messages),
        }
    }

    /// Finds the entry of a key.
    #[inline]
    pub(super) fn find(&self, epoch: u32, key: &Key<'_>) -> Option<usize> {
        let matches =
            |entry: &TouchedKey| entry.hash == key.hash && entry.epoch == epoch && entry.key(&self.keys) == key.bytes;
        if self.entries.len() <= LINEAR_MAX {
            return self.entries.iter().position(matches);
        }
        let mut at = *self.index.get(&key.hash)?;
        loop {
            let entry = &self.entries[at as usize];
            if matches(entry) {
                return Some(at as usize);
            }
            if entry.next == NONE {
                return None;
            }
            at = entry.next;
        }
    }

    /// Adds an entry for a key that has none.
    pub(super) fn insert(&mut self, epoch: u32, key: &Key<'_>, before: Option<Header>) -> usize {
        debug_assert!(self.find(epoch, key).is_none());
        let at = self.entries.len();
        let key_start = self.keys.len();
        self.keys.extend_from_slice(key.bytes);
        let entry = TouchedKey {
            hash: key.hash,
            position: key.position,
            epoch,
            next: NONE,
            key_start,
            key_len: key.bytes.len(),
            before,
            now: KeyState::Unchanged,
        };
        self.entries.push(entry);
        if at == LINEAR_MAX {
            (0..=at).for_each(|at| self.index_entry(at));
        } else if at > LINEAR_MAX {
            self.index_entry(at);
        }
        at
    }

    fn index_entry(&mut self, at: usize) {
        let number = u32::try_from(at).expect("a batch touches fewer keys");
        if let Some(next) = self.index.insert(self.entries[at].hash, number) {
            self.entries[at].next = next;
        }
    }

    /// Changes a key. The change can be undone.
    pub(super) fn set(&mut self, at: usize, now: KeyState) {
        let old = self.replace(at, now);
        self.undo.bytes += old.bytes();
        self.undo.states.push((at as u32, old));
        self.changed = true;
    }

    fn replace(&mut self, at: usize, now: KeyState) -> KeyState {
        let entry = &mut self.entries[at];
        let before = entry.delta();
        let old = std::mem::replace(&mut entry.now, now);
        let after = entry.delta();
        if before != after {
            Delta { epoch: entry.epoch, keys: after.0 - before.0, expires: after.1 - before.1 }
                .add_to(&mut self.deltas);
        }
        old
    }

    /// Returns an empty buffer for a record.
    pub(super) fn buffer(&mut self) -> Vec<u8> {
        self.pool.pop().unwrap_or_default()
    }

    fn recycle(&mut self, now: KeyState) {
        if let KeyState::Present { mut record, .. } = now
            && record.capacity() <= POOL_BYTES_MAX
            && self.pool.len() < POOL_MAX
        {
            record.clear();
            self.pool.push(record);
        }
    }
}
