//! The engine's grammar: every operation that a client can perform, on raw keys and typed maps alike.
//!
//! To add an operation, add a variant to [`Call`], give it a weight, and run it in `client.rs`. If it has keys or sizes,
//! `pools.rs` must fit them to the run. Case files store these types by their field names, so a new field needs a
//! default.

use crate::check::history::Promise;
use crate::check::value::KeyId;
use crate::profile::grammar::Grammar;
use aidb::lsm::Durability;
use arbitrary::Arbitrary;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of handles that a client can hold at once.
pub(super) const SLOTS: usize = 3;

/// Where a client keeps a handle, modulo [`SLOTS`].
pub(crate) type Slot = u8;

/// A call, and the API that it goes through.
#[derive(Arbitrary, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct EngineOp {
    pub(crate) call: Call,
    pub(crate) api: Api,
}

impl From<Call> for EngineOp {
    fn from(call: Call) -> EngineOp {
        EngineOp { call, api: Api::Blocking }
    }
}

/// Omits the usual API, because a trace prints every step.
impl fmt::Debug for EngineOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.api {
            Api::Blocking => self.call.fmt(f),
            api => write!(f, "{:?} ({api:?})", self.call),
        }
    }
}

/// A call without an async form ignores this.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Api {
    Blocking,
    Async,
    /// Calls `AsyncDb`, and may drop the future before it completes.
    Cancelled,
}

/// A read goes through the handle in the slot `from`, or to the database if there is none.
#[derive(Arbitrary, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Call {
    Write {
        changes: Vec<Change>,
        level: Level,
        way: WriteWay,
    },
    /// Ingests one in `every` keys of `start..end` as tables.
    Ingest {
        start: KeyId,
        end: KeyId,
        every: KeyId,
        bytes: u32,
        /// Whether raw keys go through an `IngestBatch`, in any order and into all keyspaces.
        is_unsorted: bool,
    },
    /// Runs `acts`, and again after a conflict, up to `tries` more times.
    Transaction {
        manner: Manner,
        acts: Vec<Act>,
        close: Close,
        tries: u8,
    },
    /// Increments the counter in `counter.rs`.
    Count(Way),
    /// Uses the shop in `upgrades/`.
    Shop(ShopCall),
    /// Makes a call with an invalid argument, which must change nothing.
    Misuse(Misuse, KeyId),

    Get {
        key: KeyId,
        from: Option<Slot>,
    },
    GetMany {
        keys: Vec<KeyId>,
        from: Option<Slot>,
    },
    Scan {
        scan: Scan,
        from: Option<Slot>,
    },
    /// Reads in every way, with `key` as the bound and turning point.
    ReadAll {
        key: KeyId,
        from: Option<Slot>,
    },
    /// Reads everything through a new snapshot, and checks the total of any accounts.
    Audit {
        back: bool,
    },
    /// Reads everything through the client's own read-only instance, which is new or refreshed.
    Look,

    Hold(HandleKind, Slot),
    Release(Slot),
    /// Starts a watcher on a thread of its own, and holds its snapshot in `slot`.
    Watch {
        span: Span,
        has_small_buffer: bool,
        reaction: Reaction,
        slot: Slot,
    },
    /// Drops the client's own keyspace if it has one, and otherwise creates it. Its batches also write there.
    ToggleKeyspace {
        flushes: bool,
    },

    Flush,
    Compact,
    CompactRange {
        start: KeyId,
        end: KeyId,
    },
    Persist(Level),
    Maintain(Maintenance),
    Verify,
    /// Creates a checkpoint, which the next open checks, corrupts and repairs.
    Checkpoint,
    /// Creates a backup, which the next open restores.
    Backup,

    Sleep {
        us: u32,
    },
    /// Slows down the next disk operations of the engine's own threads, so that clients get ahead of its jobs.
    StallJobs {
        ios: u8,
    },
    /// Waits until another thread is between two disk operations, and holds it there while this client goes on.
    Overtake {
        skipped_ios: u8,
    },
    /// Leaves no disk space for flushes and compactions until the clients have finished. No call may wait for it.
    FailJobs,
    /// Stops a background job between two disk operations, commits `change`, and then cuts the power.
    Race {
        change: Change,
        flushes_first: bool,
        waits_first: bool,
        skipped_ios: u8,
        /// Without this, the job gets time to finish before the power fails.
        later_skipped_ios: Option<u8>,
    },
}

impl Grammar for Call {
    fn weight(&self) -> u64 {
        match self {
            Call::Write { .. } => 60,
            Call::Transaction { .. } => 20,
            Call::Get { .. } | Call::Scan { .. } => 16,
            Call::Count(_) | Call::GetMany { .. } | Call::Hold(..) | Call::Ingest { .. } | Call::Flush => 10,
            Call::Look
            | Call::Shop(_)
            | Call::Sleep { .. }
            | Call::StallJobs { .. }
            | Call::Overtake { .. }
            | Call::Maintain(_)
            | Call::CompactRange { .. } => 6,
            Call::Compact | Call::Persist(_) | Call::Watch { .. } | Call::ToggleKeyspace { .. } => 4,
            Call::Release(_) | Call::Audit { .. } | Call::ReadAll { .. } | Call::Race { .. } => 3,
            Call::Verify | Call::Checkpoint | Call::Backup | Call::FailJobs => 2,
            Call::Misuse(..) => 1,
        }
    }

    fn is_essential(&self) -> bool {
        matches!(self, Call::Write { .. })
    }
}

impl Call {
    /// Returns the changes that this call makes, or may make.
    pub(super) fn changes(&self) -> Vec<Change> {
        match self {
            Call::Write { changes, .. } => changes.clone(),
            Call::Race { change, .. } => vec![*change],
            Call::Transaction { acts, .. } => {
                let change = |act: &Act| if let Act::Change(it) | Act::Undone(it) = act { Some(*it) } else { None };
                acts.iter().filter_map(change).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ShopCall {
    /// Opens the maps as a release, unless another client is doing so.
    Start(Release),
    Order,
}

/// A release of the shop, relative to the newest one that has been tried.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Release {
    Previous,
    Same,
    Newer,
    /// One that skips up to five.
    AfterNext,
    /// A newer one whose step rejects a row.
    Broken,
}

/// A part of a batch or transaction. `bytes` is the length of the value.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Change {
    Put { key: KeyId, bytes: u32 },
    PutEmpty { key: KeyId },
    PutExpiring { key: KeyId, bytes: u32, ttl_us: u32 },
    Merge { key: KeyId, bytes: u32 },
    Delete { key: KeyId },
    DeleteRange(Span),
}

impl Change {
    /// Returns the key that this changes, unless it changes a range.
    pub(super) fn key(self) -> Option<KeyId> {
        match self {
            Change::Put { key, .. } | Change::PutExpiring { key, .. } | Change::Merge { key, .. } => Some(key),
            Change::PutEmpty { key } | Change::Delete { key } => Some(key),
            Change::DeleteRange(_) => None,
        }
    }
}

impl Grammar for Change {
    fn weight(&self) -> u64 {
        match self {
            Change::Put { .. } | Change::Merge { .. } => 10,
            Change::PutExpiring { .. } => 8,
            Change::Delete { .. } => 4,
            Change::DeleteRange(_) => 2,
            Change::PutEmpty { .. } => 1,
        }
    }

    fn is_essential(&self) -> bool {
        matches!(self, Change::Put { .. })
    }
}

/// The call that commits a write. It falls back to `Batch` if it cannot express the write.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteWay {
    Batch,
    /// A reused batch, to which another is appended.
    Appended,
    /// A batch, followed by `sync_to`.
    SyncedLater,
    /// A call such as `put` or `clear`.
    Single,
    /// A closure, which runs again after a conflict.
    Transact,
    FetchUpdate,
    CompareAndSet,
}

impl Grammar for WriteWay {
    fn weight(&self) -> u64 {
        if *self == WriteWay::Batch { 4 } else { 1 }
    }

    fn is_essential(&self) -> bool {
        *self == WriteWay::Batch
    }
}

/// The keys in `start..end`, and how a call describes them.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) start: KeyId,
    pub(crate) end: KeyId,
    pub(crate) bounds: Bounds,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Bounds {
    /// Includes the start and excludes the end, and is unbounded at either end of the key set.
    HalfOpen,
    Closed,
    /// Excludes the neighbor on each side.
    Open,
    LeftOpen,
    /// Like `Open`, but a scan uses `after` and `before`.
    Chained,
    /// Like `HalfOpen`, but a scan seeks both ends of an unbounded iterator.
    Sought,
    /// Like `HalfOpen`, but a scan seeks its start and then calls `before`.
    SoughtBefore,
    /// Like `LeftOpen`, but a scan seeks its end and then calls `after`.
    SoughtAfter,
    /// Replaces the range with the keys that share so many leading bytes with `start`.
    Prefix(u8),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scan {
    pub(crate) span: Span,
    pub(crate) walk: Walk,
    /// The maximum number of entries.
    pub(crate) limit: u16,
    /// How long to sleep after the first entry.
    pub(crate) pause_us: u32,
    pub(crate) skips_cache: bool,
}

impl Scan {
    /// Returns a scan of all of `span`.
    pub(crate) fn of(span: Span, walk: Walk) -> Scan {
        Scan { span, walk, limit: u16::MAX, pause_us: 0, skips_cache: false }
    }
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandleKind {
    Snapshot,
    /// One that only reads, and never commits.
    Transaction,
    /// An unbounded cursor, which each read seeks again.
    Cursor,
    /// A read-only instance. If the slot has one already, this refreshes it, and the next slot gets its old snapshot.
    ReadOnly,
    CompactionPause,
}

impl Grammar for HandleKind {
    /// Snapshots are the most common, because compactions have to respect them.
    fn weight(&self) -> u64 {
        if *self == HandleKind::Snapshot { 3 } else { 2 }
    }

    fn is_essential(&self) -> bool {
        *self == HandleKind::Snapshot
    }
}

/// What a watcher does after some of the commits that it receives.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reaction {
    Nothing,
    Sleep,
    Stop,
    CutPower,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Maintenance {
    FlushKeyspace,
    CompactKeyspace,
    CompactInSteps { steps_max: u8 },
    ReclaimWal,
    CleanUpWal,
    SetMemory { is_small: bool, has_cache: bool },
    SetMemoryBudget(bool),
    SetDiskLimit(bool),
    FindCorruptValues,
    ReadStatistics,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Misuse {
    OversizedKey,
    OversizedTransaction,
    UnsortedIngest,
}

/// One operation within a transaction.
#[derive(Arbitrary, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Act {
    Get {
        key: KeyId,
        lock: Lock,
    },
    GetMany([KeyId; 3]),
    Contains(KeyId),
    /// Reads the first or last entry in the keyspace of `key`.
    Edge {
        key: KeyId,
        back: bool,
    },
    Scan(Scan),
    Change(Change),
    /// Reads a key under a shared lock and then writes it, which causes lock upgrades and deadlocks.
    Upgrade {
        key: KeyId,
        bytes: u32,
        pause_us: u32,
    },
    /// Transfers an amount between two accounts. An account whose balance reaches zero is deleted.
    Move {
        from: KeyId,
        to: KeyId,
        amount: u8,
    },
    /// Moves the balances in `start..end` to the account `into`. With `clear`, one range delete removes all those keys.
    Collect {
        start: KeyId,
        end: KeyId,
        into: KeyId,
        back: bool,
        clear: bool,
    },
    /// Reads all keys and sets one account so that the total is zero, which changes nothing if the reads are consistent.
    Settle {
        key: KeyId,
        back: bool,
    },
    Savepoint,
    /// Makes a change between a savepoint and the rollback to it.
    Undone(Change),
    /// Returns to a savepoint, counted from the last one.
    RollBack {
        to: u8,
    },
    Sleep {
        us: u32,
    },
}

impl Grammar for Act {
    fn weight(&self) -> u64 {
        match self {
            Act::Get { .. } | Act::Scan(_) | Act::Change(_) | Act::Move { .. } => 8,
            Act::Upgrade { .. } | Act::Collect { .. } | Act::Savepoint | Act::RollBack { .. } | Act::Sleep { .. } => 4,
            Act::Undone(_) | Act::GetMany(_) | Act::Contains(_) | Act::Edge { .. } | Act::Settle { .. } => 3,
        }
    }

    fn is_essential(&self) -> bool {
        matches!(self, Act::Change(_))
    }
}

/// The case-file representation of [`Durability`].
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Level {
    /// [`Durability::Buffered`].
    Buffered,
    /// [`Durability::Os`].
    Os,
    /// [`Durability::Sync`].
    Sync,
}

impl Level {
    /// Returns the guarantee that a commit at this level provides.
    pub(super) fn promise(self) -> Promise {
        match self {
            Level::Buffered => Promise::None,
            Level::Os => Promise::Process,
            Level::Sync => Promise::Power,
        }
    }

    /// Converts to the engine's [`Durability`].
    pub(crate) fn durability(self) -> Durability {
        match self {
            Level::Buffered => Durability::Buffered,
            Level::Os => Durability::Os,
            Level::Sync => Durability::Sync,
        }
    }
}

/// How a range of keys is read.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Walk {
    /// Ascending.
    Forward,
    /// Descending.
    Backward,
    /// Alternating between both ends.
    Inward,
    /// Like a cursor: seek to a key, then move back and forth.
    Cursor {
        /// The key to seek.
        seek: KeyId,
        /// If bit i is set, the i-th move goes back.
        moves: u64,
    },
}

impl Walk {
    pub(super) fn straight(back: bool) -> Walk {
        if back { Walk::Backward } else { Walk::Forward }
    }
}

/// A transaction's concurrency control mode.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Manner {
    /// Reads are validated at commit time.
    Optimistic,
    /// Keys are locked when they are written or read for update.
    Pessimistic {
        /// The lock timeout, in microseconds.
        timeout_us: u32,
    },
}

/// How a key is read.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lock {
    /// Without a lock.
    None,
    /// Shared, if the transaction is pessimistic: others cannot change the key.
    Share,
    /// Exclusive, if the transaction is pessimistic: others can neither change nor lock the key.
    Update,
}

/// How the client finishes a transaction.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Close {
    /// Commits with the given durability.
    Commit(Level),
    /// Rolls back explicitly.
    RollBack,
    /// Drops the transaction.
    Drop,
}

/// How a client increments the counter.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Way {
    /// Calls `transact`.
    Transact {
        /// Whether the transaction locks the key.
        pessimistic: bool,
    },
    /// Calls `fetch_update`.
    FetchUpdate,
    /// Reads the value and then calls `compare_and_set`.
    CompareAndSet,
}
