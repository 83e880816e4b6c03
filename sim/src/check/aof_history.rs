//! The history of client calls and results that the `aof` profile's checkers verify.
//!
//! The history is stored outside the simulated process, so it survives crashes. A logical clock advances on every call
//! and return, which captures the real-time order of operations.
//!
//! A record is tracked by ID from its acknowledgement until a recovery shows that it is gone. Once a reopened log has
//! been fully read and validated, its contents become the new durable baseline.

pub use super::evidence::{Stop, Time};
use crate::check::aof_record::{Stamp, StepId, decode, encode};
use crate::check::text::Text;
use std::collections::BTreeMap;
use std::fmt;

/// The known facts about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Known {
    /// The content that was appended.
    pub stamp: Stamp,
    /// Its position; for the first record of a batch, the position of the batch.
    pub lsn: u64,
    /// The time at which its batch was appended, by the log's own clock.
    pub ts: u64,
    /// The caller's tag.
    pub tag: u32,
}

/// A record as a reader received it.
#[derive(Clone, PartialEq, Eq)]
pub struct Got {
    /// Its id.
    pub id: u64,
    /// The position of its batch.
    pub lsn: u64,
    /// The time at which its batch was appended.
    pub ts: u64,
    /// The caller's tag.
    pub tag: u32,
    /// Its bytes.
    pub bytes: Vec<u8>,
}

impl fmt::Debug for Got {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Got { id, lsn, ts, tag, bytes } = self;
        f.debug_struct("Got")
            .field("id", id)
            .field("lsn", lsn)
            .field("ts", ts)
            .field("tag", tag)
            .field("bytes", &Text(bytes))
            .finish()
    }
}

/// An append with an unknown result: it may be present, once and whole, or absent.
#[derive(Clone, Debug)]
pub struct Open {
    /// The lengths of its records.
    pub records: Vec<u32>,
    /// The caller's tag.
    pub tag: u32,
    /// When it was called.
    pub called: Time,
}

/// The appends, durability guarantees, truncations and pins that clients have observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Acknowledged records, by id.
    pub known: BTreeMap<u64, Known>,
    /// Records truncated before the last open, by ID.
    pub truncated: BTreeMap<u64, Known>,
    /// Appends without an answer, by step.
    pub open: BTreeMap<StepId, Open>,
    /// All ids below this one were promised to survive a power loss.
    pub durable: u64,
    /// All ids below this one were promised to survive a process crash.
    pub written: u64,
    /// The oldest id that may exist: truncation below it was acknowledged.
    pub first_min: u64,
    /// The oldest id that must exist: no call asked to truncate further.
    pub first_max: u64,
    /// The highest fence that was acknowledged.
    pub fence: u64,
    /// Pins by name: the id, from its acknowledgement until a call moves or removes the pin.
    pub pins: BTreeMap<u8, u64>,
    /// For each pin name: the number of calls so far, and how many of them have not returned.
    pin_calls: BTreeMap<u8, (u64, u64)>,
    clock: Time,
}

impl History {
    /// Starts with an empty log.
    pub fn new() -> History {
        History { durable: 1, written: 1, first_min: 1, first_max: 1, ..History::default() }
    }

    /// Advances the logical clock and returns the new timestamp.
    pub fn tick(&mut self) -> Time {
        self.clock += 1;
        self.clock
    }

    /// Records that everything below `next` survives a power loss.
    pub fn promise(&mut self, next: u64) {
        self.durable = self.durable.max(next);
        self.written = self.written.max(next);
    }

    /// Records a call that sets or removes a pin. The pin is uncertain until the call returns. Returns the call's
    /// number.
    pub fn pin_called(&mut self, name: u8) -> u64 {
        self.pins.remove(&name);
        let (calls, running) = self.pin_calls.entry(name).or_default();
        *calls += 1;
        *running += 1;
        *calls
    }

    /// Records the result of call `number`: `set` is the pin's position, if known. Concurrent calls prove nothing.
    pub fn pin_returned(&mut self, name: u8, number: u64, set: Option<u64>) {
        let (calls, running) = self.pin_calls.entry(name).or_default();
        let alone = *calls == number && *running == 1;
        *running -= 1;
        match set {
            Some(id) if alone => self.pins.insert(name, id),
            _ => self.pins.remove(&name),
        };
    }

    /// Forgets the calls of a process that has ended.
    pub fn pins_settled(&mut self) {
        self.pin_calls.clear();
    }

    /// Returns the lowest pin.
    pub fn pinned(&self) -> u64 {
        self.pins.values().copied().min().unwrap_or(u64::MAX)
    }

    /// Returns the id after the last one known.
    pub fn next_known(&self) -> u64 {
        self.known.last_key_value().map_or(1, |(id, _)| id + 1)
    }

    /// Checks a record returned to a reader.
    ///
    /// # Errors
    /// The record differs from the one appended under its id.
    pub fn judge(&self, got: &Got) -> Result<(), String> {
        if let Some(known) = self.known.get(&got.id) {
            return check_known(known, got);
        }
        let found = self.open.iter().any(|(step, open)| {
            open.tag == got.tag
                && (0..).zip(&open.records).any(|(index, bytes)| {
                    *bytes as usize == got.bytes.len()
                        && encode(Stamp { step: *step, index, bytes: *bytes }) == got.bytes
                })
        });
        if found {
            Ok(())
        } else {
            Err(format!("id {} has {} bytes that were never appended", got.id, got.bytes.len()))
        }
    }

    /// Like [`judge`](Self::judge), for a reader that may return truncated records.
    ///
    /// # Errors
    /// As for `judge`. If a record was truncated before its append returned, only the record itself can prove its
    /// content.
    pub fn judge_or_truncated(&self, got: &Got) -> Result<(), String> {
        if got.id >= self.first_min || self.known.contains_key(&got.id) {
            return self.judge(got);
        }
        match self.truncated.get(&got.id) {
            Some(known) => check_known(known, got),
            None if got.bytes.is_empty() => Ok(()),
            None if decode(&got.bytes).is_some_and(|stamp| encode(stamp) == got.bytes) => Ok(()),
            None => {
                Err(format!("id {} was truncated, and its {} bytes are not a valid record", got.id, got.bytes.len()))
            }
        }
    }
}

fn check_known(known: &Known, got: &Got) -> Result<(), String> {
    let expected = encode(known.stamp);
    if expected != got.bytes {
        let at = expected.iter().zip(&got.bytes).position(|(a, b)| a != b);
        let at = at.map_or(format!("{} bytes", got.bytes.len()), |at| format!("byte {at}"));
        let Stamp { step, index, bytes } = known.stamp;
        return Err(format!("id {} is not record {index} of step {step} with {bytes} bytes: {at}", got.id));
    }

    if (known.lsn, known.ts, known.tag) != (got.lsn, got.ts, got.tag) {
        return Err(format!(
            "id {} came with position {}, time {}, tag {}; it was appended with {}, {}, {}",
            got.id, got.lsn, got.ts, got.tag, known.lsn, known.ts, known.tag
        ));
    }
    Ok(())
}
