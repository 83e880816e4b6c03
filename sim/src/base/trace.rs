//! Event tracing: a rolling hash of all events in a run and, optionally, the events themselves.
//!
//! Two runs are considered identical exactly when their hashes match. Memory addresses are never hashed; locks,
//! condition variables, fibers and inodes are numbered in order of first use instead. Every simulated operation updates
//! the hash on the world's thread, but nothing is stored or allocated unless recording is enabled.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The event kind. Variants document what their two operands mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Event {
    /// Operands: incarnation (a count of process starts), 0.
    Start = 1,
    /// Operands: incarnation, 0.
    Finish,
    /// Operands: incarnation, 1 for a power loss.
    Crash,
    /// Operands: incarnation, 0.
    Restart,
    /// Operands: new fiber, hash of its name.
    Spawn,
    /// Operands: 1 if it panicked, 0.
    Exit,
    /// Operands: fiber that runs now, 0.
    Switch,
    /// Operands: lock, 1 if it had to wait.
    Lock,
    Unlock,
    ReadLock,
    ReadUnlock,
    /// Operands: condition variable, timeout in nanoseconds.
    Wait,
    /// Operands: condition variable, 1 if timed out.
    Woken,
    /// Operands: condition variable, woken fiber + 1.
    Notify,
    NotifyAll,
    /// Operands: fiber, 0.
    Join,
    /// Operands: nanoseconds, 0.
    Sleep,
    Yield,
    /// Operands: clock value, 0.
    Now,
    Wall,
    /// Operands: the number, 0.
    Random,
    /// Operands: hash of the site, 1 if it fires.
    Buggify,
    /// Operands: hash of the coverage point, 0.
    Mark,
    /// Operands: inode, mode.
    Open,
    /// Operands: inode, hash of offset, length and bytes.
    Write,
    /// Operands: inode, hash of offset and length.
    Read,
    /// Operands: inode, operations made durable.
    Sync,
    /// Operands: inode, length.
    Truncate,
    /// Operands: inode, hash of the names.
    Rename,
    Link,
    Remove,
    MakeDir,
    /// Operands: inode, entries.
    List,
    SyncDir,
    LockDir,
    /// Operands: hash of the fault, 0.
    Fault,
    /// Operands: error kind, 0.
    DiskError,
    /// Operands: defined by the workload.
    Note,
    /// Operands: hash of key and operation, 1 if it succeeded; or 0 and the number of late requests that took effect.
    Remote,
    /// An application annotation. Neither counted nor hashed.
    Told,
    /// A violation. Neither counted nor hashed.
    Violation,
    /// Operands: hash of sender, receiver and number of copies that arrive; hash of the bytes.
    Send,
    /// Operands: sender, hash of the bytes; or 0 and 0 after a timeout.
    Receive,
}

/// One recorded event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceEvent {
    /// The event's index in the run. Annotations take the index of the next event.
    pub index: u64,
    /// When the event occurred, in simulated nanoseconds.
    pub ns: u64,
    /// The fiber that caused it; `None` for the world itself.
    pub fiber: Option<u32>,
    /// The event kind.
    pub event: Event,
    /// First operand.
    pub a: u64,
    /// Second operand.
    pub b: u64,
    /// What the event refers to, such as a path, a thread name or a coverage point.
    pub note: String,
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fiber = self.fiber.map_or_else(|| "-".to_owned(), |fiber| fiber.to_string());
        write!(f, "{:>8} {:>14} ns  {fiber:>4}  {:?} {} {}", self.index, self.ns, self.event, self.a, self.b)?;
        if self.note.is_empty() { Ok(()) } else { write!(f, "  {}", self.note) }
    }
}

/// The rolling event hash, plus the events themselves if recording is enabled.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) hash: u64,
    pub(crate) count: u64,
    pub(crate) recording: bool,
    pub(crate) events: Vec<TraceEvent>,
}

impl Trace {
    pub(crate) fn new(recording: bool) -> Trace {
        Trace { hash: 0x9e37_79b9_7f4a_7c15, recording, ..Trace::default() }
    }

    /// Adds an event; `note` is only evaluated when events are recorded.
    #[inline]
    pub(crate) fn add(
        &mut self,
        ns: u64,
        fiber: Option<u32>,
        event: Event,
        (a, b): (u64, u64),
        note: impl FnOnce() -> String,
    ) {
        let fiber_id = u64::from(fiber.unwrap_or(u32::MAX));
        let head = fiber_id | (event as u64) << 56;
        self.hash = mix(mix(self.hash ^ head, a), b);
        self.count += 1;
        if self.recording {
            self.events.push(TraceEvent { index: self.count - 1, ns, fiber, event, a, b, note: note() });
        }
    }

    /// Returns the memory that the recorded events take.
    pub(crate) fn heap_bytes(&self) -> usize {
        let note_bytes: usize = self.events.iter().map(|event| event.note.capacity()).sum();
        self.events.capacity() * size_of::<TraceEvent>() + note_bytes
    }

    /// Records an annotation, which affects neither the hash nor the event count.
    pub(crate) fn annotate(&mut self, ns: u64, fiber: Option<u32>, event: Event, note: impl FnOnce() -> String) {
        if self.recording {
            self.events.push(TraceEvent { index: self.count, ns, fiber, event, a: 0, b: 0, note: note() });
        }
    }
}

/// Folds `value` into `state` with a single 128-bit multiplication.
#[inline]
pub(crate) fn mix(state: u64, value: u64) -> u64 {
    let product = u128::from(state ^ 0xa076_1d64_78bd_642f) * u128::from(value ^ 0xe703_7ed1_a0b4_28db);
    (product as u64) ^ ((product >> 64) as u64) ^ state.rotate_left(23)
}
