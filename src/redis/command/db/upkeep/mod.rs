//! Housekeeping: expiry, eviction, key counts, id allocation, caches and consistency checks.
//!
//! [`Upkeep`] holds the hooks that each data type provides for this work.

mod access_sketch;
pub(super) mod check;
pub(super) mod collection_cache;
mod corrupt_keys;
pub(super) mod counts;
pub(super) mod disk_eviction;
pub(super) mod ids;
pub(super) mod last_use;
pub(super) mod leftovers;
pub(super) mod lost_keys;
pub(super) mod maintain;
pub(super) mod maxmemory;
pub(super) mod next_expiry;
mod readable;
pub(super) mod recount;
mod surviving;
pub(super) mod uses;

use super::features::Feature;
use super::{Companion, Ctx, RecordPayload};
use crate::command::model::format::{ELEMENT_PREFIX_BYTES, Header, Kind, element_range};
use crate::command::store::Store;
use crate::command::{Failure, Outcome};
use aidb_engine::base::Result;
use std::any::Any;

pub(super) type UpkeepOf = fn(Kind) -> &'static Upkeep;

/// A callback that receives a description of each inconsistency.
pub(in crate::command) type Report<'r> = dyn FnMut(String) + 'r;

type Put = fn(&mut Ctx<'_>, key: &[u8], Header, payload: &[&[u8]]) -> Outcome;
type Gather = fn(&Ctx<'_>, id: u64, size: u64, payload: &[u8]) -> Result<Option<RecordPayload>, Failure>;

/// A data type's housekeeping hooks.
pub(in crate::command) struct Upkeep {
    /// The format feature that this type requires, if early releases do not support it.
    pub(in crate::command) feature: Option<Feature>,
    /// Writes a record, whose payload may be too large to store inline.
    pub(in crate::command) put: Put,
    /// Rewrites a large record when its expiry or name changes. May move the payload to elements, which makes the next
    /// such change cheap.
    pub(in crate::command) put_apart: fn(&mut Ctx<'_>, key: &[u8], Header, payload: Vec<u8>) -> Outcome,
    /// Reverses [`put_apart`](Self::put_apart). Returns the inline payload, or `None` if the value is too large.
    pub(in crate::command) gather: Gather,
    /// Deletes the elements of a value that is removed or replaced.
    pub(in crate::command) delete_elements: fn(&mut Ctx<'_>, id: u64, size: u64) -> Outcome,
    /// Deletes an expired value's elements without reading them.
    pub(in crate::command) delete_expired: fn(&mut Ctx<'_>, id: u64, size: u64),
    /// Removes up to `limit` expired fields. Returns the number removed.
    pub(in crate::command) remove_due_fields: fn(&mut Ctx<'_>, key: &[u8], limit: usize) -> Result<usize, Failure>,
    /// Returns whether a split value's size is in bytes, and its missing chunks read as zeros.
    pub(in crate::command) may_be_sparse: fn(&StoredValue<'_>) -> bool,
    /// Reports any invariants that a value violates.
    pub(in crate::command) check: fn(&StoredValue<'_>, &mut Report<'_>) -> Result<()>,
}

impl Upkeep {
    /// Leaves payloads in their records, and deletes elements as one range.
    pub(in crate::command) const PLAIN: Upkeep = Upkeep {
        feature: None,
        put: |ctx, key, header, payload| ctx.put_record(key, header, payload),
        put_apart: |ctx, key, header, payload| ctx.put(key, header, &[&payload]),
        gather: |_, _, _, _| Ok(None),
        delete_elements: |ctx, id, _| {
            ctx.editor().delete_collection(id);
            Ok(())
        },
        delete_expired: |ctx, id, _| ctx.editor().delete_collection(id),
        remove_due_fields: |_, _, _| Ok(0),
        may_be_sparse: |_| false,
        check: |_, _| Ok(()),
    };

    /// Returns whether a split value that is measured in bytes has any that are in no chunk.
    pub(in crate::command) fn has_gaps(&self, value: &StoredValue<'_>) -> Result<bool> {
        let Some((_, size)) = value.header.split else { return Ok(false) };
        if !(self.may_be_sparse)(value) {
            return Ok(false);
        }

        let mut stored_bytes = 0;
        value.visit_elements(|_, chunk| stored_bytes += chunk.len() as u64)?;
        Ok(stored_bytes < size)
    }
}

/// A committed value that is being checked.
pub(in crate::command) struct StoredValue<'v> {
    pub(in crate::command) store: &'v dyn Store,
    pub(in crate::command) epoch: u32,
    pub(in crate::command) header: &'v Header,
    pub(in crate::command) payload: &'v [u8],
    pub(in crate::command) companion: Option<&'v dyn Companion>,
}

impl StoredValue<'_> {
    /// Returns the collection's companion (derived in-memory state), if one is cached.
    pub(in crate::command) fn companion<C: Companion>(&self) -> Option<&C> {
        (self.companion? as &dyn Any).downcast_ref()
    }

    /// Visits the store key and the value of each element.
    pub(in crate::command) fn visit_elements(&self, mut visit: impl FnMut(&[u8], &[u8])) -> Result<()> {
        let Some((id, _)) = self.header.split else { return Ok(()) };
        let (low, high) = element_range(self.epoch, id);
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            visit(raw, walk.value()?);
            walk.next()?;
        }
        Ok(())
    }

    /// Checks that the size in the record matches the number of elements in part 1.
    pub(in crate::command) fn check_count(&self, report: &mut Report<'_>) -> Result<()> {
        let mut count = 0;
        self.visit_elements(|raw, _| {
            let part = raw.get(ELEMENT_PREFIX_BYTES);
            if part == Some(&1) {
                count += 1;
            }
        })?;

        if self.header.split.is_some_and(|(_, size)| size != count) {
            report(format!("{count} elements of {:?}", self.header));
        }
        Ok(())
    }
}
