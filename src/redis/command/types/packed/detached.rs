//! [`Detached`]: a small on-disk collection stored outside its record, as a base plus patches.
//!
//! A change is added to the recent patches, which writes only the record. When those fill up they are merged into the
//! older patches, and when these become too expensive, all patches are *folded* into a new base. However many edits are
//! made, a read therefore takes at most two lookups beyond the record and applies at most about 200 patches.
//!
//! **Why two levels?** For changes of `p` bytes to a collection of `N` bytes, keeping patches only in the record writes
//! `sqrt(2 N p)` bytes per change. A second level reduces that to about `1.9 * cbrt(N p p)`. More levels would save
//! less, and each would add a lookup to every read. **Why not one element per member or page?** Full reads, rank
//! queries and copies would have to visit them all.
//!
//! **Invariant:** applying both patch levels to the base yields the current items. **Tripped by** `cmd_patch_forgotten`
//! and `cmd_older_patches_forgotten`.

use super::ITEMS_MAX;
use super::format::{self, DETACHED_SIZE, DetachedPart, DetachedPayload, put_patched};
use super::patches::{Patch, Patches};
use crate::command::db::{Ctx, RecordPayload, StoredValue, damaged};
use crate::command::model::format::{Header, element_prefix};
use crate::command::{Failure, Outcome};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_env::{hooks, planted};

/// Maximum size of the recent patches. Every change rewrites them, so it writes half this much on average.
const RECENT_BYTES_MAX: u64 = 256;
/// Older patches are folded once rewriting the base amortizes to at most this many bytes per change since the last
/// fold. Folding saves reads a lookup.
const FOLD_BYTES_PER_CHANGE: u64 = 100;
/// Spare capacity for one more member, which usually avoids a reallocation.
const SPARE_BYTES: usize = 144;
/// The change count saturates here, so that it fits in two bytes.
const CHANGES_MAX: u64 = (1 << 14) - 1;

/// A small collection stored as a base plus two levels of patches.
pub(super) struct Detached {
    id: u64,
    /// The record payload, already validated.
    payload: RecordPayload,
    older: Option<Value>,
}

pub(super) fn decode(payload: &[u8]) -> Result<DetachedPayload<'_>, Failure> {
    Ok(DetachedPayload::decode(payload).ok_or_else(|| damaged("malformed packed collection record"))?)
}

fn read_part(ctx: &Ctx<'_>, id: u64, part: DetachedPart) -> Result<Value, Failure> {
    let value = ctx.element(&part.key(ctx.element_prefix(id)))?;
    Ok(value.ok_or_else(|| damaged("packed collection items are missing"))?)
}

/// Applies `patches` to `input`, and returns the result prefixed with `front`.
fn apply_patches(front: &[u8], input: &[u8], patches: &[u8]) -> Result<Vec<u8>> {
    let mut output = Vec::with_capacity(front.len() + input.len() + patches.len() + SPARE_BYTES);
    output.extend_from_slice(front);
    put_patched(&mut output, input, patches).ok_or_else(|| damaged("malformed packed collection patch"))?;
    Ok(output)
}

/// Returns the fully patched items, prefixed with `front`, along with the older patches.
fn read(
    ctx: &Ctx<'_>,
    id: u64,
    payload: DetachedPayload<'_>,
    front: &[u8],
) -> Result<(RecordPayload, Option<Value>), Failure> {
    let older = if payload.has_older { Some(read_part(ctx, id, DetachedPart::OlderPatches)?) } else { None };
    let base = read_part(ctx, id, DetachedPart::Base)?;

    let items = match (&older, payload.recent) {
        (None, []) if front.is_empty() => base.into(),
        (None, recent) => apply_patches(front, &base, recent)?.into(),
        (Some(older), []) => apply_patches(front, &base, older)?.into(),
        (Some(older), recent) => apply_patches(front, &apply_patches(&[], &base, older)?, recent)?.into(),
    };
    Ok((items, older))
}

impl Detached {
    /// Loads a detached collection. Returns the handle, the items and the member count.
    pub(super) fn open(
        ctx: &Ctx<'_>,
        id: u64,
        payload: RecordPayload,
    ) -> Result<(Detached, RecordPayload, u64), Failure> {
        let decoded = decode(&payload)?;
        let members = decoded.members;
        let (items, older) = read(ctx, id, decoded, &[])?;
        Ok((Detached { id, payload, older }, items, members))
    }

    /// Stores `items` as the base under a new id, and writes the record for `key`.
    pub(super) fn create(ctx: &mut Ctx<'_>, key: &[u8], header: Header, items: &[u8], members: u64) -> Outcome {
        let id = ctx.new_id(key)?;
        ctx.set_element(&DetachedPart::Base.key(ctx.element_prefix(id)), Some(items));
        put_record(ctx, key, header, id, DetachedPayload { members, ..DetachedPayload::default() })
    }

    /// Writes one command's `changes`. `items` and `members` describe the resulting collection.
    pub(super) fn save(
        &self,
        ctx: &mut Ctx<'_>,
        (key, header): (&[u8], Header),
        changes: &[Patch],
        items: &[u8],
        members: u64,
    ) -> Outcome {
        planted!("cmd_patch_forgotten" => let changes = &changes[..0]);
        let before = decode(&self.payload)?;
        let mut recent = Patches::of(before.recent);
        for change in changes {
            recent.add(*change);
        }

        let recent = recent.encode(items);
        let after =
            DetachedPayload { members, changes: before.changes.min(CHANGES_MAX - 1) + 1, recent: &recent, ..before };

        // Accept twice the cost if folding now avoids creating the older patch level at all.
        let fold_bytes_per_change =
            hooks::limit("cmd.fold_share_bytes", FOLD_BYTES_PER_CHANGE) * if after.has_older { 1 } else { 2 };
        let is_fold_cheap = items.len() as u64 <= fold_bytes_per_change * after.changes;
        let is_full = recent.len() as u64 > hooks::limit("cmd.patch_bytes", RECENT_BYTES_MAX);
        let needs_merge = is_full || after.has_older && is_fold_cheap;
        if !needs_merge {
            return put_record(ctx, key, header, self.id, after);
        }

        let prefix = ctx.element_prefix(self.id);
        if !is_fold_cheap {
            let older = self.older.as_deref().unwrap_or_default();
            planted!("cmd_older_patches_forgotten" => let older = &older[..0]);
            let mut older = Patches::of(older);
            older.add_stored(&recent);
            let older = older.encode(items);

            // Estimate the bytes written so far to grow the older patches in steps of this size. Folding pays off once
            // that equals the base.
            let spent_bytes = older.len() as u64 * older.len() as u64 / (2 * recent.len() as u64);
            if spent_bytes < items.len() as u64 {
                ctx.put_element(&DetachedPart::OlderPatches.key(prefix), older);
                return put_record(
                    ctx,
                    key,
                    header,
                    self.id,
                    DetachedPayload { has_older: true, recent: &[], ..after },
                );
            }
        }

        if before.has_older {
            ctx.delete_element(&DetachedPart::OlderPatches.key(prefix));
        }
        ctx.set_element(&DetachedPart::Base.key(prefix), Some(items));
        put_record(ctx, key, header, self.id, DetachedPayload { members, ..DetachedPayload::default() })
    }
}

fn put_record(ctx: &mut Ctx<'_>, key: &[u8], header: Header, id: u64, payload: DetachedPayload<'_>) -> Outcome {
    ctx.put_record(key, Header { split: Some((id, DETACHED_SIZE)), ..header }, &[&payload.encode()])
}

/// Returns a detached collection's equivalent inline payload; `None` for other collections.
pub(super) fn gather(ctx: &Ctx<'_>, id: u64, size: u64, payload: &[u8]) -> Result<Option<RecordPayload>, Failure> {
    if size != DETACHED_SIZE {
        return Ok(None);
    }
    let payload = decode(payload)?;
    let front = if payload.members > ITEMS_MAX as u64 { format::count_prefix(payload.members) } else { Vec::new() };
    Ok(Some(read(ctx, id, payload, &front)?.0))
}

/// Deletes a collection's elements without reading them, using point deletes if it is detached and a range delete
/// otherwise.
pub(in crate::command::types) fn delete_unread(ctx: &mut Ctx<'_>, id: u64, size: u64) {
    if size != DETACHED_SIZE {
        ctx.editor().delete_collection(id);
        return;
    }
    for part in [DetachedPart::OlderPatches, DetachedPart::Base] {
        ctx.delete_element(&part.key(ctx.element_prefix(id)));
    }
}

/// Returns the stored size of a detached collection's base and older patches.
pub(in crate::command::types) fn element_bytes(ctx: &Ctx<'_>, id: u64) -> Result<u64, Failure> {
    let mut bytes = 0;
    for part in [DetachedPart::OlderPatches, DetachedPart::Base] {
        let raw = part.key(ctx.element_prefix(id));
        bytes += ctx.element(&raw)?.map_or(0, |value| raw.len() + value.len());
    }
    Ok(bytes as u64)
}

/// Returns a committed collection's recorded member count and its items; `None` if the record and elements are
/// inconsistent.
pub(super) fn checked(value: &StoredValue<'_>, id: u64) -> Result<Option<(u64, Vec<u8>)>> {
    let Some(payload) = DetachedPayload::decode(value.payload) else { return Ok(None) };
    let mut elements = Vec::new();
    value.visit_elements(|raw, content| elements.push((raw.to_vec(), content.to_vec())))?;

    let prefix = element_prefix(value.epoch, id);
    let mut take =
        |part: DetachedPart| elements.pop_if(|(raw, _)| *raw == part.key(prefix)).map(|(_, content)| content);
    let Some(base) = take(DetachedPart::Base) else { return Ok(None) };
    let older = take(DetachedPart::OlderPatches);
    if older.is_some() != payload.has_older || !elements.is_empty() {
        return Ok(None);
    }

    let items = apply_patches(&[], &base, &older.unwrap_or_default())
        .and_then(|items| apply_patches(&[], &items, payload.recent));
    Ok(items.ok().map(|items| (payload.members, items)))
}
