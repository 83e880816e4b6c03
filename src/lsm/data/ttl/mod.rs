//! Expiring values, and the clock that determines when they expire.
//!
//! A value with a time to live is an entry of its own kind. The value begins with its expiry time ([`mod@format`]), which the commit fills
//! in. From that time on readers treat it as absent. Rewrites treat it as a tombstone once all snapshots are from after the expiry.
//!
//! - Every reader uses one fixed time. For a snapshot or transaction and all its reads this is its creation. For an iterator it is the
//!   iterator's creation, for a read-only view its last scan, and for a get the current time.
//! - A table records when its values expire ([`expiries`]), so that compactions free their space without further writes.
//! - The clock counts while the engine is open, whatever the wall clock shows. Flushes, compactions and closing store its time in the
//!   MANIFEST, and it continues from there after opening.
//! - An engine without expiring values never reads the clock. It uses time 0, at which nothing has expired.
//! - An operand merged onto an expiring value expires with it. A merge after the expiry starts from an absent value (`operand`). The result
//!   of a read does not depend on when the operands were combined.

mod clock;
pub mod expiries;
pub mod format;
mod operand;
#[cfg(test)]
mod tests;

pub(in crate::lsm) use self::clock::{Clock, Reading};
pub(in crate::lsm) use self::operand::{Expiry, Operand, forget_expired, join_alike};

use self::format::EXPIRY_BYTES;
use crate::base::key::SeqNum;
use crate::lsm::parts::value::Value;

/// Returns the value in `bytes` if it has not expired at `time`. Returns `None` if the bytes are too short.
#[cold]
pub(in crate::lsm) fn alive(bytes: &Value, time: u64) -> Option<Value> {
    let (expiry, _) = format::decode(bytes)?;
    (expiry > time).then(|| bytes.slice_from(EXPIRY_BYTES..))
}

/// The read point of a reader: it sees all commits up to a sequence number, except values that have expired at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lsm) struct ReadPoint {
    pub(in crate::lsm) seq: SeqNum,
    pub(in crate::lsm) time: u64,
}

/// Returns true if `bytes` have expired at `time`.
pub(in crate::lsm) fn has_expired(bytes: &[u8], time: u64) -> bool {
    format::decode(bytes).is_none_or(|(expiry, _)| expiry <= time)
}
