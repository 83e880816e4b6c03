//! [`Partition`]: maps a store key to its shard, and orders the shards for iteration.
//!
//! A partition is a contiguous key range, derived from a key's zone (kind of data), epoch (database generation) and
//! slot.
//!
//! Every byte string has a partition, even one that the databases never write. Partition numbers are monotonic in key
//! order:
//!
//! | zone | partition | shard |
//! |---|---|---|
//! | 0, and the empty key | 0 | the last |
//! | 1 record, 2 element | zone u8, epoch u32, upper half of the slot u8 (at most 63) | that half |
//! | 3 and above | 3 and five zeros | the last |
//!
//! All keys in a partition belong to one shard, so ordered iteration proceeds one partition at a time.

use crate::lsm::table::format::head_behind;
use crate::store::key_layout::{SLOTS, Zone};
use std::ops::RangeInclusive;

/// The number of slot shards, each of which covers 256 adjacent slots.
const SLOT_SHARDS: usize = 64;
const _: () = assert!(SLOT_SHARDS * 256 == SLOTS as usize);
/// The total number of shards, including one for keys without a slot.
pub(in crate::store) const SHARDS: usize = SLOT_SHARDS + 1;

/// In a store key, the slot follows the zone and epoch. Its high byte selects the shard.
const SLOT_AT: usize = 5;
const ZONE_SHIFT: u32 = 40;
const SHARD_MASK: u64 = 0xff;
const SLOT_ZONES: RangeInclusive<u64> = Zone::Record as u64..=Zone::Element as u64;

/// A range of keys that lies in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct Partition(u64);

impl Partition {
    /// Returns the partition that contains `key`.
    #[inline]
    pub(in crate::store) fn of(key: &[u8]) -> Partition {
        Partition::from_prefix(head_behind(key, 0) >> 16)
    }

    /// Returns the partition for keys that start with the six-byte prefix `head`.
    #[inline]
    fn from_prefix(head: u64) -> Partition {
        let zone = head >> ZONE_SHIFT;
        if SLOT_ZONES.contains(&zone) {
            Partition(head & !SHARD_MASK | (head & SHARD_MASK).min(SLOT_SHARDS as u64 - 1))
        } else if zone < *SLOT_ZONES.start() {
            Partition(0)
        } else {
            Partition((SLOT_ZONES.end() + 1) << ZONE_SHIFT)
        }
    }

    pub(in crate::store) fn has_records(self) -> bool {
        self.0 >> ZONE_SHIFT == Zone::Record as u64
    }

    pub(in crate::store) fn is_after_records(self) -> bool {
        self.0 >> ZONE_SHIFT > Zone::Record as u64
    }

    #[inline]
    fn has_slots(self) -> bool {
        SLOT_ZONES.contains(&(self.0 >> ZONE_SHIFT))
    }

    /// Returns the index of the shard that holds this partition.
    #[inline]
    pub(in crate::store) fn shard(self) -> usize {
        if self.has_slots() { (self.0 & SHARD_MASK) as usize } else { SLOT_SHARDS }
    }

    /// Returns the partition's smallest key. Trailing zeros are trimmed, because shorter keys would sort before them.
    pub(super) fn first_key(self) -> Vec<u8> {
        let mut key = [40, 32, 24, 16, 8, 0].map(|shift| (self.0 >> shift) as u8).to_vec();
        key.truncate(key.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        key
    }

    /// Returns the next partition.
    pub(super) fn next(self) -> Option<Partition> {
        match self.shard() {
            SLOT_SHARDS if self.0 > 0 => None,
            SLOT_SHARDS => Some(Partition(SLOT_ZONES.start() << ZONE_SHIFT)),
            shard if shard == SLOT_SHARDS - 1 => Some(Partition::from_prefix((self.0 | SHARD_MASK) + 1)),
            _ => Some(Partition(self.0 + 1)),
        }
    }

    /// Returns the previous partition.
    pub(super) fn prev(self) -> Option<Partition> {
        self.0.checked_sub(1).map(Partition::from_prefix)
    }

    /// Returns whether both partitions are in the same zone and epoch, within which shard order matches key order.
    pub(super) fn shares_zone_and_epoch(self, other: Partition) -> bool {
        self.has_slots() && self.0 | SHARD_MASK == other.0 | SHARD_MASK
    }
}

/// Returns the shard of the partition that contains `key`.
#[inline]
pub(in crate::store) fn shard_of(key: &[u8]) -> usize {
    let has_slot = key.first().is_some_and(|zone| SLOT_ZONES.contains(&u64::from(*zone)));
    if has_slot { key.get(SLOT_AT).map_or(0, |high| usize::from(*high).min(SLOT_SHARDS - 1)) } else { SLOT_SHARDS }
}

/// A bit set of shards.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardSet(u128);

impl ShardSet {
    #[inline]
    pub(super) fn insert(&mut self, shard: usize) {
        self.0 |= 1 << shard;
    }

    #[inline]
    pub(super) fn has_several(self) -> bool {
        self.0 & self.0.wrapping_sub(1) != 0
    }

    /// Iterates over the shards in ascending order, which is also the locking order.
    #[inline]
    pub(super) fn iter(self) -> impl ExactSizeIterator<Item = usize> {
        let mut remaining = self.0;
        (0..remaining.count_ones()).map(move |_| {
            let shard = remaining.trailing_zeros();
            remaining &= remaining - 1;
            shard as usize
        })
    }
}

/// Returns the shards that may hold keys between `from` and the optional exclusive bound `to`.
pub(super) fn shards_between(from: &[u8], to: Option<&[u8]>) -> RangeInclusive<usize> {
    let first = Partition::of(from);
    let last = to.and_then(|to| {
        let partition = Partition::of(to);
        if partition > first && partition.first_key() == to { partition.prev() } else { Some(partition) }
    });
    match last {
        Some(last) if last == first || last.shares_zone_and_epoch(first) => {
            first.shard()..=last.shard().max(first.shard())
        }
        _ => 0..=SHARDS - 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let byte = || prop_oneof![Just(0u8), Just(1), Just(2), Just(63), Just(64), Just(255), any::<u8>()];
        (0u8..5, proptest::collection::vec(byte(), 0..8)).prop_map(|(zone, rest)| [&[zone][..], &rest].concat())
    }

    proptest! {
        #[test]
        fn partition_order_matches_key_order(a in key(), b in key()) {
            let (a, b) = (a.clone().min(b.clone()), a.max(b));
            let (low, high) = (Partition::of(&a), Partition::of(&b));
            prop_assert!(low <= high);
            prop_assert_eq!(shard_of(&a), low.shard());
            prop_assert!(low.first_key() <= a && Partition::of(&low.first_key()) == low);
            if let Some(next) = low.next() {
                prop_assert_eq!(next.prev(), Some(low));
                prop_assert_eq!(next.first_key() <= b, next <= high);
            }
            if a < b {
                let shards = shards_between(&a, Some(&b));
                prop_assert!(shards.contains(&low.shard()));
                prop_assert!(shards.contains(&high.shard()) || high.first_key() == b);
            }
        }
    }
}
