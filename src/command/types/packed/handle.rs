//! [`PackedItems`]: the items of a small hash, set or sorted set during a command. Reads borrow them from the store.
//!
//! On disk, the use of a collection above 1 KiB decides its form:
//!
//! | use | form | a small change writes | a cold read takes |
//! |---|---|---|--:|
//! | written whole | all in the record | - | 1 lookup |
//! | changed now and then, or only its expiry or name | [detached](super::stored): a base, and patches in the record | the patches so far | 2 |
//! | edited, until the patches pass [`PATCH_BYTES_MAX`] | split into an element for each member, by its type | that member | 2 |
//!
//! The first small change writes the base, which costs as much as a rewrite of the record. So no sequence of changes writes much more than
//! it would in the best of the forms. A large change counts as writing the collection whole.
//!
//! **Invariant:** the stored base with the stored patches, followed by those of this command, equals the items. **Tripped by**
//! `cmd_patch_forgotten`.

use super::{ITEMS_MAX, items, search, stored};
use crate::base::Result;
use crate::base::hash::hash64;
use crate::command::db::features::Feature;
use crate::command::db::{Ctx, RecordPayload, Report, StoredValue, damaged};
use crate::command::model::format::{Header, Kind, element_prefix};
use crate::command::{Failure, Outcome};
use crate::planted;
use std::cell::Cell;
use std::ops::Range;

/// The record is written with all its patches, so a change writes half of this on average.
const PATCH_BYTES_MAX: u64 = 640;
/// A change is small up to this many bytes of patches, or up to a quarter of the collection.
const SMALL_CHANGE_BYTES: usize = 160;
/// Room for a further member, so that the copy for a change is seldom moved again.
const SPARE_BYTES: usize = 144;
/// A command with so many searches builds a [`Filter`] first.
const FILTERED_SEARCHES_MIN: usize = 16;
const FILTER_WORDS: usize = 256;

/// The place of the items before the command.
#[derive(Default)]
enum Origin {
    /// Writing them whole costs little or nothing: they are short, in memory, new, or already written by this batch.
    #[default]
    Cheap,
    Record,
    /// The id of the base, and the payload of the record.
    Detached(u64, RecordPayload),
}

/// A bit for the hash of each member. A member whose bit is clear needs no search.
struct Filter([u64; FILTER_WORDS]);

impl Filter {
    fn bit(member: &[u8]) -> (usize, u64) {
        let hash = hash64(member, 0);
        ((hash >> 6) as usize % FILTER_WORDS, 1 << (hash % 64))
    }

    fn add(&mut self, member: &[u8]) {
        let (word, bit) = Filter::bit(member);
        self.0[word] |= bit;
    }

    fn may_have(&self, member: &[u8]) -> bool {
        let (word, bit) = Filter::bit(member);
        self.0[word] & bit != 0
    }
}

/// The value of a key that is a hash, set or sorted set.
pub(in crate::command::types) enum Opened {
    Packed(PackedItems),
    /// The payload of a record with an element for each member.
    Split(RecordPayload),
}

/// Opens the collection at `key`; `None` if there is no such key. The header of a packed one is never split, also if it is detached.
///
/// # Errors
/// The key has another type, or the store fails.
#[inline]
pub(in crate::command::types) fn open(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    kind: Kind,
) -> Result<Option<(Header, Opened)>, Failure> {
    let Some(object) = ctx.get(key)? else { return Ok(None) };
    let header = *object.header();
    if header.kind != kind {
        return Err(Failure::WRONG_TYPE);
    }
    let is_stored = object.is_stored();
    let payload = object.into_payload();

    let Some((id, len)) = header.split else {
        let origin = if is_stored && ctx.is_dear_to_rewrite(payload.len()) { Origin::Record } else { Origin::Cheap };
        return Ok(Some((header, Opened::Packed(PackedItems { origin, ..PackedItems::in_record(payload) }))));
    };
    let Some(patches) = stored::patches_of(&payload) else { return Ok(Some((header, Opened::Split(payload)))) };

    let base = ctx.element(&stored::base_key(ctx.element_prefix(id)))?;
    let base = base.ok_or_else(|| damaged("a collection lacks its items"))?;
    let bytes = match patches {
        [] => RecordPayload::from(base),
        _ => {
            stored::patched(&base, patches, SPARE_BYTES).ok_or_else(|| damaged("unknown patch of a collection"))?.into()
        }
    };
    let items =
        PackedItems { origin: Origin::Detached(id, payload), is_marked: true, ..PackedItems::with(bytes, Some(len)) };
    Ok(Some((Header { split: None, ..header }, Opened::Packed(items))))
}

/// See the module. Each member is followed by some `further` items, whose number the type passes to the methods.
pub(in crate::command::types) struct PackedItems {
    bytes: RecordPayload,
    /// The number of members, once it is known.
    len: Cell<Option<u64>>,
    origin: Origin,
    /// Whether the store is known to have the mark of the feature.
    is_marked: bool,
    /// The changes of this command, unless the origin is cheap.
    patches: Vec<u8>,
    filter: Option<Box<Filter>>,
}

impl Default for PackedItems {
    fn default() -> PackedItems {
        PackedItems::new(Vec::new(), 0)
    }
}

impl PackedItems {
    /// Takes items with `len` members, which will be written whole.
    pub(in crate::command::types) fn new(items: Vec<u8>, len: u64) -> PackedItems {
        PackedItems::with(items.into(), Some(len))
    }

    #[inline]
    fn with(bytes: RecordPayload, len: Option<u64>) -> PackedItems {
        PackedItems {
            bytes,
            len: Cell::new(len),
            origin: Origin::Cheap,
            is_marked: false,
            patches: Vec::new(),
            filter: None,
        }
    }

    #[inline]
    fn in_record(mut payload: RecordPayload) -> PackedItems {
        let (len, items_at) = stored::parse_count(&payload);
        payload.skip(items_at);
        PackedItems { is_marked: len.is_some(), ..PackedItems::with(payload, len) }
    }

    #[inline]
    pub(in crate::command::types) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Counts the members.
    pub(in crate::command::types) fn len(&self, further: usize) -> Result<u64, Failure> {
        let len = self.len.get().map_or_else(|| super::count(&self.bytes, further), Ok)?;
        self.len.set(Some(len));
        Ok(len)
    }

    /// Returns the offset of a member, if it exists.
    #[inline]
    pub(in crate::command::types) fn find(&self, further: usize, member: &[u8]) -> Result<Option<usize>, Failure> {
        if self.filter.as_ref().is_some_and(|filter| !filter.may_have(member)) {
            return Ok(None);
        }
        Ok(search(&self.bytes, further, Some(member))?.inspect_err(|len| self.len.set(Some(*len))).ok())
    }

    /// Prepares for so many searches of members that are mostly new.
    pub(in crate::command::types) fn expect_searches(&mut self, further: usize, count: usize) -> Outcome {
        if count < FILTERED_SEARCHES_MIN {
            return Ok(());
        }
        let mut filter = Box::new(Filter([0; FILTER_WORDS]));
        for member in items(&self.bytes).step_by(1 + further) {
            filter.add(member?);
        }
        self.filter = Some(filter);
        Ok(())
    }

    /// Inserts the items of a new `member` at an offset.
    pub(in crate::command::types) fn insert(&mut self, at: usize, member: &[u8], new: &[u8]) {
        self.replace(at..at, new);
        self.len.set(self.len.get().map(|len| len + 1));
        if let Some(filter) = &mut self.filter {
            filter.add(member);
        }
    }

    /// Removes the items of a member.
    pub(in crate::command::types) fn remove(&mut self, range: Range<usize>) {
        self.replace(range, &[]);
        self.len.set(self.len.get().map(|len| len.saturating_sub(1)));
    }

    /// Replaces bytes without adding or removing a member.
    pub(in crate::command::types) fn replace(&mut self, range: Range<usize>, new: &[u8]) {
        if !matches!(self.origin, Origin::Cheap) {
            stored::put_patch(&mut self.patches, range.start, &self.bytes[range.clone()], new);
        }
        stored::splice(self.bytes.make_mut(SPARE_BYTES), range, new);
    }

    /// Returns whether the items stay out of the record, or leave it, because this command has changed only a small part.
    fn is_patched(&self, ctx: &Ctx<'_>) -> bool {
        let is_long = match self.origin {
            Origin::Cheap => return false,
            Origin::Record => ctx.is_dear_to_rewrite(self.bytes.len()),
            // A collection at the limit would otherwise change its form again and again.
            Origin::Detached(..) => ctx.is_dear_to_rewrite(2 * self.bytes.len()),
        };
        let is_small_change = self.patches.len() <= SMALL_CHANGE_BYTES.max(self.bytes.len() / 4);
        is_long && is_small_change && Feature::EDITED_COLLECTIONS.is_usable(ctx)
    }

    /// Returns whether the collection has had so many small changes that its type has to split it.
    #[inline]
    pub(in crate::command::types) fn is_edited(&self, ctx: &Ctx<'_>) -> bool {
        let Origin::Detached(_, payload) = &self.origin else { return false };
        let patch_bytes = (payload.len() + self.patches.len()) as u64;
        self.is_patched(ctx) && patch_bytes > ctx.internal_limit("cmd.patch_bytes", PATCH_BYTES_MAX)
    }

    /// Writes the record of `key`. There must be a member.
    ///
    /// # Errors
    /// The store fails, or the key is too long.
    pub(in crate::command::types) fn save(
        &self,
        ctx: &mut Ctx<'_>,
        key: &[u8],
        header: Header,
        further: usize,
    ) -> Outcome {
        if !self.is_patched(ctx) {
            return self.put_whole(ctx, key, header, further);
        }
        let Origin::Detached(id, payload) = &self.origin else { return self.detach(ctx, key, header, further) };

        let patches = &self.patches[..];
        planted!(ctx, "cmd_patch_forgotten" => let patches = &[][..]);
        ctx.put_record(key, Header { split: Some((*id, self.len(further)?)), ..header }, &[payload, patches])
    }

    fn put_whole(&self, ctx: &mut Ctx<'_>, key: &[u8], header: Header, further: usize) -> Outcome {
        // Each item has at least one byte.
        let may_be_many = self.bytes.len() > ITEMS_MAX * (1 + further);
        if !may_be_many || self.len(further)? <= ITEMS_MAX as u64 || !Feature::EDITED_COLLECTIONS.is_usable(ctx) {
            return ctx.put_record(key, header, &[&self.bytes]);
        }

        self.mark(ctx)?;
        let len = u32::try_from(self.len(further)?).expect("packed items have at most 128 KiB");
        ctx.put_record(key, header, &[&stored::count_prefix(len), &self.bytes])
    }

    /// Writes the items as a new base.
    fn detach(&self, ctx: &mut Ctx<'_>, key: &[u8], header: Header, further: usize) -> Outcome {
        self.mark(ctx)?;
        let id = ctx.new_id(key)?;
        ctx.put_element(&stored::base_key(ctx.element_prefix(id)), self.bytes.to_vec());
        ctx.put_record(key, Header { split: Some((id, self.len(further)?)), ..header }, &[&stored::DETACHED])
    }

    fn mark(&self, ctx: &mut Ctx<'_>) -> Outcome {
        if self.is_marked { Ok(()) } else { Feature::EDITED_COLLECTIONS.mark(ctx) }
    }
}

/// Writes a record whose `payload` has long items, so that later changes of its header write little.
///
/// # Errors
/// The store fails, or the key is too long.
pub(in crate::command::types) fn put_apart(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    header: Header,
    payload: Vec<u8>,
    further: usize,
) -> Outcome {
    if !Feature::EDITED_COLLECTIONS.is_usable(ctx) {
        return ctx.put_record(key, header, &[&payload]);
    }
    PackedItems::in_record(payload.into()).detach(ctx, key, header, further)
}

/// Checks the form of a committed value, and returns its items; `None` if it has an element for each member, or cannot be read.
pub(in crate::command::types) fn checked_items(
    value: &StoredValue<'_>,
    further: usize,
    report: &mut Report<'_>,
) -> Result<Option<Vec<u8>>> {
    let (len, items) = match (value.header.split, stored::patches_of(value.payload)) {
        (None, _) => {
            let (len, items_at) = stored::parse_count(value.payload);
            (len, value.payload[items_at..].to_vec())
        }
        (Some(_), None) => return Ok(None),
        (Some((id, len)), Some(patches)) => {
            let mut elements = Vec::new();
            value.visit_elements(|raw, base| elements.push((raw.to_vec(), stored::patched(base, patches, 0))))?;
            match elements.pop() {
                Some((raw, Some(items)))
                    if elements.is_empty() && raw == stored::base_key(element_prefix(value.epoch, id)) =>
                {
                    (Some(len), items)
                }
                _ => {
                    report(format!("no single base fits the patches {patches:?}"));
                    return Ok(None);
                }
            }
        }
    };

    if len.is_some() && len != super::count(&items, further).ok() {
        report(format!("the record counts {len:?} members, and has others"));
    }
    Ok(Some(items))
}
