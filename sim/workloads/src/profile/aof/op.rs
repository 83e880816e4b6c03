//! The record log's grammar: every operation that a client can perform.
//!
//! To add an operation, add a variant to [`LogOp`], give it a weight, fit its operands in `generate.rs` and run it in
//! `client.rs`.

use crate::check::aof_record::RECORD_BYTES_MIN;
use crate::profile::grammar::{Grammar, Simplify};
use arbitrary::Arbitrary;
use serde::{Deserialize, Serialize};

/// The number of cursors that a client can hold at once.
pub(super) const SLOTS: usize = 2;

/// A distance called `back` counts from the log's next ID. A `slot` holds a cursor, modulo [`SLOTS`].
#[derive(Arbitrary, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LogOp {
    /// Appends records of these lengths as one batch. Only a single record gets the tag.
    Append {
        records: Vec<u32>,
        tag: u32,
        wait: Wait,
    },
    /// Expects the next ID to be lower by `behind`, so a nonzero value provokes a conflict.
    AppendIf {
        bytes: u32,
        fence: u64,
        behind: u64,
    },
    /// Waits for the last ticket that the client has not waited for.
    WaitForTicket,

    Read {
        back: u64,
    },
    /// Reads with a new cursor, and again after a `seek`. With `written`, records need not be durable.
    Scan {
        from: LogPosition,
        until: Bound,
        written: bool,
        seek: Option<LogPosition>,
        pause_us: u32,
    },
    /// Reads up to the time of a record.
    ScanUntilTime {
        from: LogPosition,
        back: u64,
    },
    /// Reads in every way, starting at or stopping before one record.
    ReadAll {
        back: u64,
    },
    /// Opens the directory read-only, concurrently, and reads all records.
    ReadOnly,
    Hold {
        slot: u8,
        kind: CursorKind,
        from: LogPosition,
    },
    Advance {
        slot: u8,
        records_max: u8,
    },
    Seek {
        slot: u8,
        to: LogPosition,
    },

    /// Truncates all but the newest `keep` records.
    Truncate {
        keep: u64,
    },
    Retain {
        age_us: Option<u64>,
        bytes: Option<u64>,
    },
    Pin {
        name: u8,
        back: u64,
    },
    Unpin {
        name: u8,
    },
    Seal,
    Flush,
    Verify,
    /// Opens the directory a second time, which must fail.
    SecondOpen,
    Metrics,

    /// Waits up to `us` for the durable position to advance.
    WaitDurable {
        us: u32,
    },
    /// Waits for the syncs that the flush strategy promises, without asking for one.
    WaitForStrategy,
    Sleep {
        us: u32,
    },
}

/// A cursor that follows the log from one step to the next.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CursorKind {
    Durable,
    Written,
    Stream,
    /// One of a read-only instance, which starts at the first record.
    ReadOnly,
}

impl Grammar for LogOp {
    fn weight(&self) -> u64 {
        match self {
            LogOp::Append { .. } => 50,
            LogOp::Read { .. } | LogOp::Scan { .. } | LogOp::Advance { .. } => 12,
            LogOp::AppendIf { .. } | LogOp::Truncate { .. } | LogOp::Seal | LogOp::Sleep { .. } => 6,
            LogOp::Hold { .. } | LogOp::Pin { .. } | LogOp::Flush | LogOp::WaitForStrategy => 4,
            LogOp::WaitForTicket | LogOp::ScanUntilTime { .. } | LogOp::Seek { .. } | LogOp::Unpin { .. } => 3,
            LogOp::ReadAll { .. } | LogOp::ReadOnly | LogOp::Retain { .. } | LogOp::WaitDurable { .. } => 3,
            LogOp::Verify | LogOp::SecondOpen | LogOp::Metrics => 2,
        }
    }

    fn is_essential(&self) -> bool {
        matches!(self, LogOp::Append { .. })
    }
}

impl Simplify for LogOp {
    fn simpler(&self) -> Vec<LogOp> {
        match *self {
            LogOp::Append { ref records, tag, wait } => [vec![RECORD_BYTES_MIN; records.len()], records[..1].to_vec()]
                .map(|records| LogOp::Append { records, tag, wait })
                .into(),
            LogOp::Scan { from, written, .. } => {
                vec![LogOp::Scan { from, until: Bound::None, written, seek: None, pause_us: 0 }]
            }
            LogOp::Sleep { .. } => vec![LogOp::Sleep { us: 1 }],
            LogOp::WaitDurable { .. } => vec![LogOp::WaitDurable { us: 1 }],
            _ => Vec::new(),
        }
    }
}

impl Grammar for Wait {
    fn weight(&self) -> u64 {
        if *self == Wait::Drop { 2 } else { 1 }
    }

    fn is_essential(&self) -> bool {
        false
    }
}

/// A relative log position, resolved when the step runs.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogPosition {
    /// The oldest record.
    First,
    /// The record with ID `next_id - n`.
    Back(u64),
    /// This many records before the visible end.
    TailMinus(u64),
    /// The timestamp of record `next_id - n`, if known.
    TimeOf(u64),
    /// The LSN of record `next_id - n`, if known.
    LsnOf(u64),
}

/// Where a cursor stops.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Bound {
    /// The visible end.
    None,
    /// After this many records.
    Count(u64),
    /// After this many bytes.
    Bytes(u64),
    /// Stops this many IDs before the log's next ID.
    Back(u64),
}

/// How a client uses a ticket.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wait {
    /// Drops the ticket without waiting.
    Drop,
    /// Blocks until the append is durable.
    Block,
    /// Uses `append_sync` or `append_batch_sync`, without a ticket.
    Sync,
    /// Awaits the ticket as a future.
    Await,
    /// Uses `try_append`, which does not wait for buffer space, and drops the ticket.
    Try,
}
