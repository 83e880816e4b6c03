//! [`BatchOverlay`]: buffers a batch's changes in memory until it commits.
//!
//! It belongs to a session's `Plan` and is reused by each batch, so a small batch allocates memory only for its new
//! values.
//!
//! **Invariant:** the cost of an undo depends on how much data changed, not on how often it changed. An undo visits
//! only the changes since its savepoint, and repeated changes are deduplicated whenever the undo log doubles in size.
//! **Checked by** `an_undo_keeps_each_changed_value_once` and
//! `repeated_changes_of_an_element_take_little_memory_and_are_undone`.
//!
//! **Limits:** with the in-memory store, the elements of a deleted range or collection are freed only at commit, even
//! if the same batch wrote them.

use super::changed_records::{ChangedRecords, Key, KeyState};
use super::changes::RecordedChange;
use super::elements::Elements;
use super::in_place::InPlace;
use super::output::BatchOutput;
use super::working_set::WorkingSet;
use crate::command::Failure;
use crate::command::db::format::Layout;
use crate::command::db::locks::locking::LockSet;
use crate::command::db::locks::planned::PlannedKeys;
use crate::command::db::propagation::logged::Logged;
use crate::command::db::upkeep::collection_cache::BatchCompanions;
use crate::command::model::format::Header;
use crate::command::store::ElementTrees;
use aidb_engine::base::hash::Set;
use aidb_engine::lsm::WriteBatch;
use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;

/// Maximum undo log capacity retained between batches.
const KEPT_STATES_MAX: usize = 4096;
/// Minimum undo log size worth compacting. Tests use a small value to exercise compaction.
const COMPACTED_BYTES_MIN: usize = if cfg!(test) { 256 } else { 1 << 20 };
/// Minimum average value size for compacting the undo log within a call. Smaller values take about as much memory as
/// the arguments that replace them.
const COMPACTED_VALUE_BYTES_MIN: usize = if cfg!(test) { 16 } else { 256 };

/// The key that the running command read last. Many commands then write it.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::command::db) struct Memo {
    pub(super) address: usize,
    pub(in crate::command::db) len: usize,
    pub(in crate::command::db) hash: u64,
    pub(in crate::command::db) position: u64,
    pub(in crate::command::db) epoch: u32,
    /// Whether the key is the most recent match among the planned keys.
    pub(super) is_planned: bool,
    /// The header in the store, if it was read.
    pub(in crate::command::db) seen: Option<Option<Header>>,
}

impl Memo {
    #[inline]
    pub(super) fn of(key: &Key<'_>, epoch: u32, is_planned: bool) -> Memo {
        let Key { bytes, hash, position } = *key;
        Memo { address: bytes.as_ptr() as usize, len: bytes.len(), hash, position, epoch, is_planned, seen: None }
    }
}

/// Why write commands are refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::command::db) enum Refusal {
    /// Writes are allowed.
    #[default]
    None,
    /// A restart would lose new writes.
    Unsaved,
    /// The databases follow a master.
    Follows,
    /// Too few replicas are within the allowed lag.
    LacksReplicas,
    /// The disk is nearly full. Only commands that may add data are refused.
    LacksSpace(SpaceShortage),
    /// The disk is nearly full, but the batch's top-level commands were already admitted. Only those that its scripts
    /// call are refused.
    LacksSpaceForScripts(SpaceShortage),
}

/// Why commands that may add data are refused. A batch keeps this, because the shortage may end while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command::db) enum SpaceShortage {
    DiskNearlyFull,
    Maxdisk,
    /// `maxdisk` is used up, and corruption prevents evictions.
    CorruptAtMaxdisk,
}

impl SpaceShortage {
    pub(in crate::command::db) fn failure(self) -> Failure {
        match self {
            SpaceShortage::DiskNearlyFull => Failure::LACKS_SPACE,
            SpaceShortage::Maxdisk => Failure::EXCEEDS_MAXDISK,
            SpaceShortage::CorruptAtMaxdisk => Failure::CORRUPT_AT_MAXDISK,
        }
    }
}

impl Refusal {
    /// Returns the error to reply with, if this state rejects all write commands.
    pub(in crate::command::db) fn failure(self) -> Option<Failure> {
        match self {
            Refusal::None | Refusal::LacksSpace(_) | Refusal::LacksSpaceForScripts(_) => None,
            Refusal::Unsaved => Some(Failure::UNSAVED),
            Refusal::Follows => Some(Failure::READ_ONLY),
            Refusal::LacksReplicas => Some(Failure::LACKS_REPLICAS),
        }
    }
}

/// The commands that a batch has run. Maintenance runs none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command::db) enum CommandsRun {
    #[default]
    None,
    OnlyReads,
    Write,
}

/// The keys whose locks a batch asks for.
#[derive(Debug, Default)]
pub(in crate::command::db) struct LockRequests {
    pub(in crate::command::db) planned: PlannedKeys,
    /// The locks that commands needed beyond the plan.
    pub(in crate::command::db) lacked: LockSet,
}

/// The changes of one batch, and reusable memory for them.
#[derive(Debug, Default)]
pub(in crate::command::db) struct BatchOverlay {
    pub(in crate::command::db) records: ChangedRecords,
    pub(in crate::command::db) elements: Elements,
    pub(in crate::command::db) in_place: InPlace,
    pub(in crate::command::db) companions: BatchCompanions,
    pub(in crate::command::db) layout: Option<Layout>,
    pub(in crate::command::db) logged: Logged,
    pub(in crate::command::db) writes: WriteBatch,
    pub(in crate::command::db) changed: bool,
    undo: UndoLog,

    pub(in crate::command::db) output: BatchOutput,
    pub(in crate::command::db) locks: LockRequests,

    pub(in crate::command::db) ran: CommandsRun,
    pub(in crate::command::db) refusal: Refusal,
    /// The server state that a transaction was admitted with. It persists across batches.
    pub(super) pinned: Option<Arc<dyn Any + Send + Sync>>,
    /// Why a command was [interrupted](super::transaction).
    pub(super) interruption: Option<&'static str>,
    /// Whether the commands come from a log of Redis 8 or later. The flag persists across batches.
    pub(in crate::command::db) replays_redis_8: bool,
    pub(in crate::command::db) working_set: WorkingSet,
    pub(in crate::command::db) memo: Memo,
    /// The number of [steps](super::steps) that the batch has written.
    pub(super) steps: u64,
    /// A scratch buffer for store keys.
    pub(in crate::command::db) raw: Vec<u8>,
}

/// A savepoint that a command can roll back to.
#[derive(Debug, Default)]
pub struct UndoPoint {
    undo: usize,
    expired: usize,
    elements: usize,
    pub(in crate::command::db) in_place: usize,
    changes: usize,
    counted_changes: u64,
    companions: usize,
    logged: usize,
    messages: usize,
    flushes: usize,
    layout: Option<Layout>,
}

/// The earlier states of the entries that the running command has changed.
#[derive(Debug, Default)]
struct UndoLog {
    states: Vec<(u32, KeyState)>,
    bytes: usize,
    command_start: UndoPoint,
    /// The undo log size after the last compaction, within the running command and between commands.
    compacted_in_command: usize,
    compacted_in_batch: usize,
    /// The size of the saved element values at the latest savepoint or compaction.
    saved_in_call: Cell<usize>,
    /// The lengths of the overlay and in-place undo logs at the latest savepoint.
    marked_steps: Cell<(usize, usize)>,
}

/// The effects that survive a rollback.
pub(in crate::command::db) struct SurvivingEffects {
    /// Entries whose keys may have expired.
    pub(in crate::command::db) expired: Vec<usize>,
    pub(in crate::command::db) missed: Vec<RecordedChange>,
}

impl BatchOverlay {
    /// Prepares for the next batch.
    pub(in crate::command::db) fn reset(&mut self) {
        self.begin_command();
        self.records.reset();
        self.elements.reset();
        self.in_place.clear();
        self.companions.clear();
        self.logged.clear();
        self.output.reset();
        self.working_set.reset();
        self.locks.lacked.clear();
        self.locks.planned.rewind();
        self.undo.states.shrink_to(KEPT_STATES_MAX);

        self.undo.compacted_in_batch = 0;
        self.layout = None;
        self.changed = false;
        self.steps = 0;
        self.interruption = None;
        self.ran = CommandsRun::None;
        if !self.writes.is_empty() {
            self.writes = WriteBatch::default();
        }
    }

    /// Starts a command. Earlier changes can now be rolled back only with the whole batch.
    pub(in crate::command::db) fn begin_command(&mut self) {
        self.memo = Memo::default();
        self.elements.begin_command();
        self.output.begin_command();
        self.companions.begin_command();
        self.logged.begin_command();

        while let Some((_, saved)) = self.undo.states.pop() {
            self.records.recycle(saved);
        }
        self.undo.bytes = 0;
        self.undo.compacted_in_command = 0;
        self.undo.command_start = self.undo_point();
    }

    /// Takes the position at which the running command began.
    pub(super) fn take_command_start(&mut self) -> UndoPoint {
        std::mem::take(&mut self.undo.command_start)
    }

    /// Drops the saved states of repeated changes, before a command begins.
    #[inline]
    pub(super) fn compact_batch(&mut self, trees: Option<ElementTrees<'_>>) {
        if has_doubled(self.in_place.undo_bytes(), self.undo.compacted_in_batch) {
            self.in_place.compact(trees, 0);
            self.undo.compacted_in_batch = self.in_place.undo_bytes();
        }
    }

    /// Drops the saved states of repeated changes by the running command. Only savepoints at its start stay valid.
    pub(super) fn compact_command(&mut self, trees: Option<ElementTrees<'_>>) {
        if !has_doubled(self.undo_bytes(), self.undo.compacted_in_command) {
            return;
        }

        // Keep each entry's first saved state, which predates the command.
        let mut seen = Set::default();
        self.undo.states.retain(|(at, _)| seen.insert(*at));
        self.undo.bytes = self.undo.states.iter().map(|(_, state)| state.bytes()).sum();

        self.elements.compact(0);
        self.companions.compact();
        self.in_place.compact(trees, self.undo.command_start.in_place);
        self.output.changes.compact(self.undo.command_start.changes);
        self.undo.compacted_in_command = self.undo_bytes();
    }

    /// Returns an upper bound on the undo log's memory use.
    fn undo_bytes(&self) -> usize {
        self.undo.bytes + self.elements.undo_bytes() + self.in_place.undo_bytes() + self.output.changes.bytes()
    }

    /// Drops the saved values of elements that have changed repeatedly since the latest savepoint. All savepoints stay
    /// valid.
    #[inline]
    pub(super) fn compact_call(&mut self, trees: Option<ElementTrees<'_>>) {
        let saved = self.saved_bytes();
        let steps = self.elements.undo_point() + self.in_place.len();
        let are_values_small = saved < steps * COMPACTED_VALUE_BYTES_MIN;
        if !has_doubled(saved, self.undo.saved_in_call.get()) || are_values_small {
            return;
        }

        // A rollback may have truncated the logs to before the savepoint.
        let (in_overlay, in_place) = self.undo.marked_steps.get();
        self.elements.compact(in_overlay.min(self.elements.undo_point()));
        self.in_place.compact(trees, in_place.min(self.in_place.len()));
        self.undo.saved_in_call.set(self.saved_bytes());
    }

    fn saved_bytes(&self) -> usize {
        self.elements.saved_bytes() + self.in_place.saved_bytes()
    }

    /// Returns a savepoint within the running command.
    pub(in crate::command::db) fn undo_point(&self) -> UndoPoint {
        self.undo.marked_steps.set((self.elements.undo_point(), self.in_place.len()));
        self.undo.saved_in_call.set(self.saved_bytes());
        UndoPoint {
            undo: self.undo.states.len(),
            expired: self.records.expired.len(),
            elements: self.elements.undo_point(),
            in_place: self.in_place.len(),
            changes: self.output.changes.len(),
            counted_changes: self.output.tally.changed,
            companions: self.companions.undo_point(),
            logged: self.logged.undo_point(),
            messages: self.output.changes.messages().len(),
            flushes: self.output.flushes.len(),
            layout: self.layout.clone(),
        }
    }

    /// Reverts every change since `point`, a position within the running command.
    pub(in crate::command::db) fn undo_to(
        &mut self,
        trees: Option<ElementTrees<'_>>,
        point: UndoPoint,
    ) -> SurvivingEffects {
        self.memo = Memo::default();
        self.elements.undo_to(point.elements);
        self.in_place.undo_to(trees, point.in_place);
        self.companions.undo_to(point.companions);
        self.logged.undo_to(point.logged);
        self.layout = point.layout;

        while self.undo.states.len() > point.undo
            && let Some((at, now)) = self.undo.states.pop()
        {
            let undone = self.records.replace(at as usize, now);
            self.records.recycle(undone);
        }
        self.output.flushes.truncate(point.flushes);
        self.output.tally.changed = point.counted_changes;

        SurvivingEffects {
            expired: self.records.expired.split_off(point.expired),
            missed: self.output.changes.undo_to(point.changes, point.messages),
        }
    }

    /// Changes a key. The change can be undone.
    #[inline(always)]
    pub(in crate::command::db) fn set(&mut self, at: usize, now: KeyState) {
        let old = self.records.replace(at, now);
        self.undo.bytes += old.bytes();
        self.undo.states.push((at as u32, old));
        self.changed = true;
    }
}

/// Returns whether the undo log has grown enough to be worth compacting again.
#[inline]
fn has_doubled(bytes: usize, compacted_bytes: usize) -> bool {
    bytes > 2 * compacted_bytes + COMPACTED_BYTES_MIN
}
