//! [`Operand`]: a merge operand, which expires along with its base value.
//!
//! Once an engine has expiring values, each operand is stored with its commit time. Consider a value that expires at
//! `e`, and its operands from oldest to newest:
//!
//! - Before `e` all operands are merged onto the value.
//! - From `e` on the value is absent. Take the first operand that was committed at `e` or later. The operands before it
//!   expire with the value, while it and all newer ones are merged onto an absent value. Sequence numbers define the
//!   order, since the commit times of concurrent commits may be in another order.
//! - An operand without a commit time, from an earlier version, outlives the value.
//!
//! **Invariant:** merging operands early changes no result. [`merge_by_expiry`] merges those that expire together for
//! every possible base. Only a commit in progress at `e` may count as before or after it. **Checked by**
//! `flush_combines_operands_despite_ttls` and `operands_inherit_the_expiry_of_their_base_value`.

use super::format::{EXPIRY_BYTES, decode, with_time};
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::reads::value::Value;

/// The placeholder for an operand that has no commit time. It is later than any expiry time.
const NO_TIME: u64 = u64::MAX;

/// A merge operand, with its commit time.
#[derive(Clone, Debug)]
pub(in crate::lsm) struct Operand {
    pub(in crate::lsm) seq: SeqNum,
    time: u64,
    pub(in crate::lsm) value: Value,
}

impl Operand {
    /// Decodes a merge entry.
    pub(in crate::lsm) fn of(tag: Tag, stored: Value) -> Operand {
        let timed = if tag.kind() == ValueKind::TimedMerge { decode(&stored).map(|(time, _)| time) } else { None };
        match timed {
            Some(time) => Operand { seq: tag.seq(), time, value: stored.slice_from(EXPIRY_BYTES..) },
            None => Operand { seq: tag.seq(), time: NO_TIME, value: stored },
        }
    }

    /// Encodes the operand as an entry.
    pub(in crate::lsm) fn entry(&self) -> (Tag, Value) {
        match self.time {
            NO_TIME => (Tag::new(self.seq, ValueKind::Merge), self.value.clone()),
            time => (Tag::new(self.seq, ValueKind::TimedMerge), with_time(time, &self.value).into()),
        }
    }

    /// Returns true if the operand expires along with a base value that expires at `expiry`.
    pub(in crate::lsm) fn expires_with_base(&self, expiry: u64) -> bool {
        self.time < expiry
    }
}

/// The range of times at which a merge's base value might expire, if it expires at all.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct Expiry {
    first: u64,
    last: u64,
}

impl Expiry {
    /// The value does not expire, or there is none.
    pub(in crate::lsm) const NEVER: Expiry = Expiry { first: u64::MAX, last: 0 };

    /// The value expires at `time`.
    pub(in crate::lsm) fn at(time: u64) -> Expiry {
        Expiry { first: time, last: time }
    }

    /// The value expires no later than `time`.
    pub(in crate::lsm) fn until(time: u64) -> Expiry {
        Expiry { first: 0, last: time }
    }

    /// Returns true if an operand committed at `next` always expires together with older operands committed up to
    /// `before`.
    fn expire_together(self, before: u64, next: u64) -> bool {
        next <= before || next < self.first || self.last <= before
    }
}

/// Removes the operands that expired along with their base value at `expiry`. `operands` must be oldest first.
pub(in crate::lsm) fn forget_expired(operands: &mut Vec<Operand>, expiry: u64) {
    let expired = operands.iter().take_while(|operand| operand.expires_with_base(expiry)).count();
    operands.drain(..expired);
}

/// Combines adjacent `operands`, oldest first, using `join`. Operands are only combined if they expire together for
/// every base value expiry time that `below` allows.
pub(in crate::lsm) fn merge_by_expiry(
    operands: impl Iterator<Item = Operand>,
    below: Expiry,
    mut join: impl FnMut(Vec<(Tag, Value)>) -> Vec<(Tag, Value)>,
) -> Vec<Operand> {
    let untimed = |operand: Operand| (Tag::new(operand.seq, ValueKind::Merge), operand.value);
    let mut joined = Vec::new();
    let mut operands = operands.peekable();
    while let Some(first) = operands.next() {
        let mut time = first.time;
        let mut group = vec![untimed(first)];
        while let Some(next) = operands.next_if(|next| below.expire_together(time, next.time)) {
            time = time.max(next.time);
            group.push(untimed(next));
        }
        joined.extend(join(group).into_iter().map(|(tag, value)| Operand { seq: tag.seq(), time, value }));
    }
    joined
}
