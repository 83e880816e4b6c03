//! [`ReadAhead`]: records that a command with many keys has read together, before it uses them one by one.
//!
//! A lookup among many keys spends most of its time on cache misses, one after the other. Lookups that advance together overlap their
//! misses ([`Store::get_many`](crate::command::store::Store::get_many)).
//!
//! Only storage in memory is read this way. On disk `multi_get` takes as long as single gets: keys lie by hash, so a few of them share no
//! block. Sessions prefetch keys that need the device.
//!
//! **Invariant:** a kept record equals the one in the store. The batch holds the lock of its key and has not committed, and the next
//! command begins without kept records. Changes of the batch lie in the overlay, which a command asks first.

use super::ctx::Ctx;
use crate::base::hash::scatter;
use crate::command::Failure;
use crate::command::format::{self, USER_KEY_BYTES_MAX};
use crate::lsm::Value;
use std::collections::VecDeque;
use std::ops::Range;

/// The most keys that are read together. A processor overlaps about as many misses.
pub(in crate::command) const READ_AHEAD_KEYS: usize = 16;
/// Fewer keys are not worth it.
const KEYS_MIN: usize = 3;

/// Records that were read ahead, in the order of their use; see the module.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// Their store keys, one after the other.
    raw: Vec<u8>,
    /// The range of each store key in `raw`, and its record.
    records: VecDeque<(Range<usize>, Option<Value>)>,
}

impl ReadAhead {
    #[inline]
    pub(super) fn clear(&mut self) {
        if !self.records.is_empty() {
            self.records.clear();
        }
    }

    /// Takes the result of the read of store key `raw`, and drops those before it. Returns `None` if the key was not read ahead.
    #[inline]
    pub(super) fn take(&mut self, raw: &[u8]) -> Option<Option<Value>> {
        let at = self.records.iter().position(|(range, _)| self.raw[range.clone()] == *raw)?;
        self.records.drain(..=at).next_back().map(|(_, record)| record)
    }

    /// Makes the next record that of store key `raw`, for a planted bug.
    pub(super) fn misplace(&mut self, raw: &[u8]) {
        if let Some((range, _)) = self.records.front_mut() {
            *range = self.raw.len()..self.raw.len() + raw.len();
            self.raw.extend_from_slice(raw);
        }
    }
}

impl Ctx<'_> {
    /// Reads the records of at most [`READ_AHEAD_KEYS`] keys together. The command must then use these keys, in this order.
    ///
    /// # Errors
    /// The store fails.
    pub(in crate::command) fn read_ahead<'k>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'k [u8]>,
    ) -> Result<(), Failure> {
        self.work.ahead.clear();
        if keys.len() < KEYS_MIN || !self.is_in_memory() {
            return Ok(());
        }
        self.work.ahead.raw.clear();
        let mut wanted = Vec::with_capacity(keys.len());
        for key in keys.filter(|key| key.len() <= USER_KEY_BYTES_MAX) {
            // The command gets the same error when it uses the key.
            let Ok(key) = self.key(key) else { break };
            if self.work.find(self.epoch, &key).is_none() {
                let raw = &mut self.work.ahead.raw;
                let start = raw.len();
                format::put_record_key(raw, self.epoch, key.position, key.bytes);
                wanted.push((start..raw.len(), self.seed ^ key.hash));
            }
        }
        let ReadAhead { raw, records } = &mut self.work.ahead;
        let keys: Vec<&[u8]> = wanted.iter().map(|(range, _)| &raw[range.clone()]).collect();
        let uses = self.uses.filter(|_| !self.looks);
        let touch = |at: usize, touch| uses.map_or(touch, |uses| uses.again(touch, scatter(wanted[at].1)));
        let found = self.store.get_many(&keys, &touch)?;
        records.extend(wanted.into_iter().map(|(range, _)| range).zip(found));
        Ok(())
    }
}
