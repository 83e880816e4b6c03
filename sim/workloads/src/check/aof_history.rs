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

/// What the checker knows about an acknowledged record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Known {
    /// The content that was appended.
    pub stamp: Stamp,
    /// The record's log position. The first record in a batch has the batch's position.
    pub lsn: u64,
    /// The time at which its batch was appended, by the log's own clock.
    pub ts: u64,
    /// The caller's tag.
    pub tag: u32,
}

/// A record returned to a reader.
#[derive(Clone, PartialEq, Eq)]
pub struct Got {
    /// The record ID.
    pub id: u64,
    /// The log position of the record's batch.
    pub lsn: u64,
    /// When the batch was appended.
    pub ts: u64,
    /// The caller's tag.
    pub tag: u32,
    /// The payload.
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

/// An append whose outcome is unknown. It must be either absent, or present exactly once and in full.
#[derive(Clone, Debug)]
pub struct Open {
    /// The length of each record.
    pub records: Vec<u32>,
    /// The caller's tag.
    pub tag: u32,
    /// When the append was called.
    pub called: Time,
}

/// The appends, durability guarantees, truncations and pins that clients have observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Acknowledged records, by id.
    pub known: BTreeMap<u64, Known>,
    /// Records truncated before the last open, by ID.
    pub truncated: BTreeMap<u64, Known>,
    /// Appends whose outcome is unknown, by step.
    pub open: BTreeMap<StepId, Open>,
    /// All IDs below this one are guaranteed to survive a power loss.
    pub durable: u64,
    /// All IDs below this one are guaranteed to survive a process crash.
    pub written: u64,
    /// Lower bound on the log's first ID: the highest acknowledged truncation point.
    pub first_min: u64,
    /// Upper bound on the log's first ID: the highest requested truncation point.
    pub first_max: u64,
    /// The highest fencing token that was acknowledged.
    pub fence: u64,
    /// The pinned ID for each pin name. An entry is added on acknowledgement and dropped when the next call starts.
    pub pins: BTreeMap<u8, u64>,
    /// For each pin name: the number of calls so far, and how many of them have not returned.
    pin_calls: BTreeMap<u8, (u64, u64)>,
    clock: Time,
}

impl History {
    /// Creates the history for an empty log.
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
        let (calls, in_flight) = self.pin_calls.entry(name).or_default();
        *calls += 1;
        *in_flight += 1;
        *calls
    }

    /// Records the result of call `number`, where `set` is the pin's new position, if known. The pin stays uncertain if
    /// another call overlapped with this one.
    pub fn pin_returned(&mut self, name: u8, number: u64, set: Option<u64>) {
        let (calls, in_flight) = self.pin_calls.entry(name).or_default();
        let is_only_call = *calls == number && *in_flight == 1;
        *in_flight -= 1;
        match set {
            Some(id) if is_only_call => self.pins.insert(name, id),
            _ => self.pins.remove(&name),
        };
    }

    /// Discards the in-flight pin calls after the process has exited.
    pub fn pins_settled(&mut self) {
        self.pin_calls.clear();
    }

    /// Returns the lowest pin.
    pub fn pinned(&self) -> u64 {
        self.pins.values().copied().min().unwrap_or(u64::MAX)
    }

    /// Returns one past the highest known ID.
    pub fn next_known(&self) -> u64 {
        self.known.last_key_value().map_or(1, |(id, _)| id + 1)
    }

    /// Checks a record returned to a reader.
    ///
    /// # Errors
    /// The record differs from the one appended under its id.
    pub fn judge(&self, record: &Got) -> Result<(), String> {
        if let Some(known) = self.known.get(&record.id) {
            return check_known(known, record);
        }
        let found = self.open.iter().any(|(step, open)| {
            open.tag == record.tag
                && (0..).zip(&open.records).any(|(index, bytes)| {
                    *bytes as usize == record.bytes.len()
                        && encode(Stamp { step: *step, index, bytes: *bytes }) == record.bytes
                })
        });
        if found {
            Ok(())
        } else {
            Err(format!("id {} has {} bytes that were never appended", record.id, record.bytes.len()))
        }
    }

    /// Like [`judge`](Self::judge), for a reader that may return truncated records.
    ///
    /// # Errors
    /// Same as `judge`. If a record was truncated before its append returned, it can only be validated against its own
    /// header.
    pub fn judge_or_truncated(&self, record: &Got) -> Result<(), String> {
        if record.id >= self.first_min || self.known.contains_key(&record.id) {
            return self.judge(record);
        }
        match self.truncated.get(&record.id) {
            Some(known) => check_known(known, record),
            None if record.bytes.is_empty() => Ok(()),
            None if decode(&record.bytes).is_some_and(|stamp| encode(stamp) == record.bytes) => Ok(()),
            None => Err(format!(
                "id {} was truncated, and its {} bytes are not a valid record",
                record.id,
                record.bytes.len()
            )),
        }
    }
}

fn check_known(known: &Known, record: &Got) -> Result<(), String> {
    let expected = encode(known.stamp);
    if expected != record.bytes {
        let at = expected.iter().zip(&record.bytes).position(|(a, b)| a != b);
        let at = at.map_or(format!("{} bytes", record.bytes.len()), |at| format!("byte {at}"));
        let Stamp { step, index, bytes } = known.stamp;
        return Err(format!("id {} is not record {index} of step {step} with {bytes} bytes: {at}", record.id));
    }

    if (known.lsn, known.ts, known.tag) != (record.lsn, record.ts, record.tag) {
        return Err(format!(
            "id {} came with position {}, time {}, tag {}; it was appended with {}, {}, {}",
            record.id, record.lsn, record.ts, record.tag, known.lsn, known.ts, known.tag
        ));
    }
    Ok(())
}
