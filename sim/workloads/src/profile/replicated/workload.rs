//! The grammar of a replicated map: its operations, their operands, and the settings of a run.
//!
//! Any sequence of operations is valid. Operands come from small pools so that operations collide, and an operation
//! whose handle does not exist falls back to a plainer call or does nothing. To add an operation, add a variant to
//! [`MapOp`]; the compiler then asks for its weight and its code in `client.rs`.
#![allow(clippy::disallowed_macros, reason = "`derive(Arbitrary)` uses a thread-local")]

use crate::profile::grammar::Grammar;
use crate::profile::steps::{ClientStep, StepId, Work};
use arbitrary::{Arbitrary, Unstructured};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The workload of profile `replicated`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MapWorkload {
    /// A fourth node stays down until it joins.
    pub(crate) nodes: u8,
    pub(crate) memtable_bytes: usize,
    /// A node's log size limit.
    pub(crate) log_bytes: u64,
    /// Padding in each batch, which makes the log grow.
    pub(crate) ballast_bytes: u32,
    /// How long a call waits for its reply.
    pub(crate) timeout_ms: u32,
    pub(crate) settings: MapSettings,
    pub(crate) steps: Vec<MapStep>,
}

impl Work for MapWorkload {
    type Step = MapStep;

    fn steps_mut(&mut self) -> &mut Vec<MapStep> {
        &mut self.steps
    }

    fn smaller(&self, at: usize) -> Vec<MapWorkload> {
        vec![self.with(|workload| workload.steps[at].pause_ms = 0)]
    }

    fn plainer(&self) -> Vec<MapWorkload> {
        vec![
            self.with(|workload| workload.nodes = 3),
            self.with(|workload| workload.ballast_bytes = 0),
            self.with(|workload| workload.memtable_bytes = 1 << 20),
            self.with(|workload| workload.settings = MapSettings::default()),
        ]
    }

    fn subject(&self) -> String {
        format!("{} nodes of a replicated map", self.nodes)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MapSettings {
    /// How long the map retains sessions and `call_once` keys, if less than a day.
    pub(crate) retention_ms: Option<u64>,
    pub(crate) waiting_bytes_max: Option<u64>,
    /// Whether each step is followed by a check of all the node's views, watches and caches.
    pub(crate) is_dense: bool,
    /// Whether leadership keeps moving while the last leases expire.
    pub(crate) churns_at_end: bool,
    /// Whether the faults end with the steps, so that no later restart can hide a node that is stuck.
    pub(crate) calms_early: bool,
    /// The disk that fails while the lasting lock passes through its queue at the end.
    pub(crate) broken_disk: Option<BrokenDisk>,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BrokenDisk {
    Hung(NodeNumber),
    Full(NodeNumber),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MapStep {
    pub(crate) id: StepId,
    /// Clients are assigned to the nodes round-robin.
    pub(crate) client: u8,
    /// The delay before the step.
    pub(crate) pause_ms: u32,
    pub(crate) op: MapOp,
}

impl ClientStep for MapStep {
    fn client(&self) -> Option<u8> {
        Some(self.client)
    }

    fn set_client(&mut self, to: u8) {
        self.client = to;
    }
}

impl fmt::Display for MapStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}, client {}, after {} ms: {:?}", self.id, self.client, self.pause_ms, self.op)
    }
}

#[derive(Arbitrary, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum MapOp {
    Put {
        key: Key,
        expiry: Expiry,
        is_versioned: bool,
        api: Api,
    },
    /// Puts a key's current value again, as an application does that renews an entry.
    Rewrite {
        key: Key,
        expiry: Expiry,
    },
    Delete {
        key: Key,
        api: Api,
    },
    Write {
        edits: Several<Edit>,
        then_read: Option<Key>,
        api: Api,
    },
    /// Reads a key, waits, and replaces or deletes what it has seen.
    CompareAndSet {
        key: Key,
        delay: Delay,
        deletes: bool,
        api: Api,
    },
    /// Reads a key, waits, and writes one of two batches depending on `test`.
    Transact {
        key: Key,
        delay: Delay,
        test: Test,
        is_negated: bool,
        then: Several<Edit>,
        otherwise: Edit,
        lease: Option<Slot>,
        api: Api,
    },
    /// Runs a command that reads a key and makes edits, through `call_once` if it has an idempotency key.
    Command {
        read: Key,
        edits: Several<Edit>,
        once: Option<Slot>,
        ending: CommandEnding,
        api: Api,
    },
    /// Makes the next command outlast several terms, while leadership keeps moving.
    StallCommand {
        key: Key,
    },
    /// Starts several writes to one key before it awaits any.
    Pipeline {
        key: Key,
        calls: Several<QueuedCall>,
    },
    Get {
        key: Key,
        method: ReadMethod,
        api: Api,
    },
    OpenView {
        slot: Slot,
        is_local: bool,
        api: Api,
    },
    ReadView {
        slot: Slot,
    },
    Watch {
        prefix: Prefix,
        start: WatchStart,
        requires_leader: bool,
        is_async: bool,
    },
    Cache {
        prefix: Prefix,
        reopens: bool,
        api: Api,
    },
    Backup,
    /// Grants a lease and attaches a key to it.
    Grant {
        slot: Slot,
        ttl: LeaseTtl,
        key: Key,
        api: Api,
    },
    /// Takes a lock unless that takes too long. After `hold`, makes a fenced write and unlocks.
    Lock {
        slot: Slot,
        ttl: LeaseTtl,
        method: LockMethod,
        hold: Option<Delay>,
    },
    /// Waits for a lock in the background, for as long as it takes.
    Queue {
        slot: Slot,
        ttl: LeaseTtl,
    },
    Release {
        slot: Slot,
        method: ReleaseMethod,
    },
    /// Looks up the holder of the lock that has this TTL, and perhaps revokes its lease.
    Leader {
        ttl: LeaseTtl,
        revokes: bool,
        api: Api,
    },
    TransferLeadership {
        api: Api,
    },
    Restart {
        exit: ExitKind,
    },
    /// Stops all nodes for two minutes. One returns late, and one may return with a wrong clock.
    Outage {
        loses_power: bool,
        late: NodeNumber,
        clock_error: ClockError,
    },
    /// Cuts the node off from the others for several seconds.
    Isolate,
    /// Cuts the leader or this node off a few times, each so briefly that the leader usually keeps its term.
    Flap {
        hits_leader: bool,
        outages: Several<Blip>,
    },
    /// Leaves the node without free space for a few seconds, and writes enough to start a flush.
    FillDisk,
    /// Restarts the node with an empty directory.
    LoseDisk,
    /// Adds the fourth node, and perhaps removes one.
    Join {
        forgets: Option<NodeNumber>,
        api: Api,
    },
    /// Comes from a separate generator, so that the other steps of a seed stay the same.
    #[arbitrary(skip)]
    Typed(TypedOp),
}

/// An operation on the first of two typed maps, or on both.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum TypedOp {
    Put {
        key: RowKey,
        ttl: Option<Ttl>,
        is_async: bool,
    },
    /// Writes the key in both maps.
    Pair {
        key: RowKey,
        method: PairMethod,
    },
    Update {
        key: RowKey,
    },
    Delete {
        key: RowKey,
        is_range: bool,
    },
    Get {
        key: RowKey,
        is_async: bool,
    },
    View {
        is_local: bool,
    },
    Watch,
    Mirror {
        is_latest: bool,
    },
    /// Puts a row and a pair, and reads the mirror at once, while it may still be busy with them.
    PutAndMirror {
        key: RowKey,
        is_latest: bool,
    },
    AwaitMirror,
    OpenWithOtherType,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum PairMethod {
    Transaction,
    Command,
    /// Replies with an error of the application's after its writes, which must be discarded.
    FailingCommand,
}

impl Grammar for MapOp {
    fn weight(&self) -> u64 {
        use MapOp::*;
        match self {
            Get { .. } | Watch { .. } | Lock { .. } | Transact { .. } | Write { .. } | Command { .. } => 12,
            Put { .. } | Pipeline { .. } | Grant { .. } | Release { .. } | Queue { .. } => 8,
            Rewrite { .. } | Delete { .. } | CompareAndSet { .. } | OpenView { .. } | ReadView { .. } => 6,
            Cache { .. } | Leader { .. } | TransferLeadership { .. } | Flap { .. } => 4,
            Restart { .. } | StallCommand { .. } | Isolate | FillDisk => 2,
            Backup | Outage { .. } | LoseDisk | Join { .. } | Typed(_) => 1,
        }
    }

    fn is_essential(&self) -> bool {
        matches!(self, MapOp::Write { .. })
    }
}

/// One to six operands.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Several<T>(pub(crate) Vec<T>);

impl<'a, T: Arbitrary<'a>> Arbitrary<'a> for Several<T> {
    fn arbitrary(input: &mut Unstructured<'a>) -> arbitrary::Result<Several<T>> {
        let count = *input.choose(&[1, 1, 2, 3, 6])?;
        (0..count).map(|_| input.arbitrary()).collect::<Result<_, _>>().map(Several)
    }
}

/// Defines an operand whose variants each stand for one value. A case file stores the variant's name.
macro_rules! pool {
    ($(#[$doc:meta])* $name:ident: $value:ty { $($(#[$attribute:meta])* $variant:ident = $each:expr),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(crate) enum $name { $($(#[$attribute])* $variant),* }

        #[cfg(target_os = "linux")]
        impl $name {
            pub(super) fn get(self) -> $value {
                match self { $($name::$variant => $each),* }
            }
        }
    };
}

pool!(Key: &'static str {
    A1 = "a/1",
    A2 = "a/2",
    A2x = "a/2/x",
    B1 = "b/1",
    C = "c",
    /// Is put only after an outage, so that it survives until its deadline.
    #[arbitrary(skip)]
    Quiet = "0",
});
#[cfg(target_os = "linux")]
pub(super) const KEYS: [Key; 5] = [Key::A1, Key::A2, Key::A2x, Key::B1, Key::C];

pool!(RowKey: u8 { Zero = 0, One = 1, Two = 2, Three = 3 });
pool!(Prefix: &'static str { Empty = "", A = "a/", A2 = "a/2", B = "b/" });
pool!(Span: (&'static str, Option<&'static str>) {
    A = ("a", Some("b")),
    A2ToB2 = ("a/2", Some("b/2")),
    A1ToA2y = ("a/1", Some("a/2/y")),
    FromB = ("b", None),
});
pool!(
    /// One of a node's places for a handle.
    Slot: usize { First = 0, Second = 1 }
);
pool!(NodeNumber: u8 { One = 1, Two = 2, Three = 3, Four = 4 });
pool!(
    /// In milliseconds, like the other durations.
    Delay: u64 { Zero = 0, Short = 20, Medium = 200, Long = 1500 }
);
pool!(
    /// On both sides of a renewal period, of the gap that restarts the leases' timers, and of an election timeout.
    Blip: u64 { Short = 200, Medium = 500, Long = 700, Longest = 900 }
);
pool!(Timeout: u64 { Short = 5, Medium = 100, Long = 1000 });
pool!(Ttl: u64 { Zero = 0, Short = 50, Medium = 300, Long = 2000, Minute = 60_000 });
pool!(
    /// An hour outlasts every run, so expiry cannot hide a lease that was left behind. Such locks have their own name.
    LeaseTtl: u64 { Short = 500, Medium = 1000, Long = 2000, Hour = 3_600_000 }
);
pool!(
    /// In seconds. The errors put a node before the last write, within the outage, and in the future.
    ClockError: i64 { Zero = 0, FarBehind = -3600, Behind = -100, Ahead = 3600 }
);

/// How a call is made.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Api {
    Blocking,
    Async,
    Deadline(Timeout),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Expiry {
    Never,
    Ttl(Ttl),
    Lease(Slot),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Edit {
    Put(Key),
    PutWithTtl(Key, Ttl),
    /// Puts every key, so that they all expire together.
    PutAllWithTtl(Ttl),
    /// A plain put, except in a command.
    PutWithLease(Key, Slot),
    Delete(Key),
    DeleteRange(Span),
}

/// The condition of a transaction.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Test {
    Exists,
    Absent,
    Value,
    Modified,
    UnchangedSince,
    Created,
    Held(Slot),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum CommandEnding {
    Succeeds,
    /// Succeeds, and is called again after the delay.
    Repeats(Delay),
    /// Returns an error after its edits, which must be rolled back.
    Fails,
}

/// A put, or a command that reads the key and then puts it.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueuedCall {
    pub(crate) is_command: bool,
    pub(crate) ttl: Option<Ttl>,
    pub(crate) fate: Fate,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fate {
    Awaited,
    Deadline(Timeout),
    Cancelled,
    Dropped,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ReadMethod {
    Get,
    Versioned,
    Snapshot,
    Query,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WatchStart {
    /// Keeps the open watch.
    Continue,
    /// Starts a new watch from the revision of the previous one.
    Resume,
    Snapshot,
    Beginning,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LockMethod {
    /// The only method for the lasting lock, which a wait that times out may block for an hour.
    Try(Api),
    Wait(Delay),
    Campaign(Delay),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ReleaseMethod {
    Close,
    CloseAsync,
    Drop,
    Revoke(Api),
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ExitKind {
    /// Closes the node while its handles are alive and its waiters wait.
    Close,
    Crash,
    PowerLoss,
}
