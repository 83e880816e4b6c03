//! [`MemberIndex`]: a temporary hash table over packed items, for a command that looks up many members.

use super::{items, take_item};
use crate::command::Failure;
use aidb_engine::base::hash::hash64;

const EMPTY: u32 = u32::MAX;

/// The offsets of the members, with linear probing. At most a quarter of the slots are in use.
pub(super) struct MemberIndex(Box<[u32]>);

impl MemberIndex {
    /// Indexes the `len` members in `payload`, each of which is followed by `extra_items` items.
    pub(super) fn new(payload: &[u8], extra_items: usize, len: usize) -> Result<MemberIndex, Failure> {
        let len = len.min(payload.len());
        let mut slots = vec![EMPTY; (4 * len).next_power_of_two()].into_boxed_slice();
        let mask = slots.len() - 1;
        let mut items = items(payload);
        for _ in 0..len {
            let at = items.position();
            let Some(member) = items.next() else { break };
            let mut slot = hash64(member?, 0) as usize & mask;
            while slots[slot] != EMPTY {
                slot = (slot + 1) & mask;
            }
            slots[slot] = at as u32;
            for _ in 0..extra_items {
                items.next().transpose()?;
            }
        }
        Ok(MemberIndex(slots))
    }

    /// Returns the offset of `member` in the indexed `payload`.
    pub(super) fn find(&self, payload: &[u8], member: &[u8]) -> Option<usize> {
        let mask = self.0.len() - 1;
        let first = hash64(member, 0) as usize & mask;
        let offsets = (first..).map(|slot| self.0[slot & mask]).take_while(|at| *at != EMPTY);
        offsets.map(|at| at as usize).find(|at| take_item(&mut &payload[*at..]) == Some(member))
    }
}
