//! Expiring values, and the clock that determines when they expire.
//!
//! A value with a time to live (TTL) has its own entry kind and is prefixed with an expiry time ([`mod@format`]), which
//! is set at commit. From that time on, readers treat it as absent. Flushes and compactions treat it as a tombstone
//! once no snapshot predates the expiry.
//!
//! - Every reader evaluates expiry at one fixed time: its creation for a snapshot, transaction or iterator, the last
//!   refresh for a read-only view, and the current time for a get.
//! - A table records when its values expire ([`expiries`]), so that compactions free their space without further
//!   writes.
//! - While the engine is open, the TTL clock runs independently of the wall clock. It is saved in the MANIFEST on
//!   flush, compaction and close, and resumes from there on open.
//! - An engine without expiring values never reads the clock. It uses time 0, at which nothing has expired.
//! - An operand merged onto an expiring value expires with it. A merge after the expiry starts from an absent value
//!   (`operand`). The result of a read does not depend on when the operands were combined.

mod clock;
pub mod expiries;
pub mod format;
mod operand;
#[cfg(test)]
mod tests;

pub(in crate::lsm) use self::clock::{Clock, Reading};
pub(in crate::lsm) use self::operand::{Expiry, Operand, forget_expired, merge_by_expiry};

use self::format::EXPIRY_BYTES;
use crate::base::key::SeqNum;
use crate::lsm::reads::value::Value;

/// Returns the value in `bytes` if it has not expired at `time`. Returns `None` if the bytes are too short.
#[cold]
pub(in crate::lsm) fn alive(bytes: &Value, time: u64) -> Option<Value> {
    let (expiry, _) = format::decode(bytes)?;
    (expiry > time).then(|| bytes.slice_from(EXPIRY_BYTES..))
}

/// Determines what a reader sees: every commit up to `seq`, minus the values that have expired by `time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lsm) struct ReadPoint {
    pub(in crate::lsm) seq: SeqNum,
    pub(in crate::lsm) time: u64,
}

/// Returns true if `bytes` have expired at `time`.
pub(in crate::lsm) fn has_expired(bytes: &[u8], time: u64) -> bool {
    format::decode(bytes).is_none_or(|(expiry, _)| expiry <= time)
}
