//! [`PackedItems`]: a command's handle to a small collection's items. Reads borrow them from the store.
//!
//! On disk, the encoding of a collection larger than 1 KiB depends on how it is used:
//!
//! | usage | encoding | a small change writes | a cold read takes |
//! |---|---|---|--:|
//! | written whole | all in the record | - | 1 lookup |
//! | edited, renamed or given a new expiry | [detached](super::detached) | at most 400 bytes on average | 2 or 3 |
//!
//! The first small change writes the base, which costs as much as rewriting the record. Large changes and copies count
//! as writing the whole collection.
//!
//! **In memory**, the first change copies the record, and the commit overwrites the stored record with the copy. It
//! cannot be updated in place earlier, because scans, eviction and snapshots read records without key locks.

use super::detached::{self, Detached};
use super::format::{self, DETACHED_SIZE};
use super::index::MemberIndex;
use super::integers::find_integer;
use super::patches::Patch;
use super::{ITEMS_MAX, extra_items_per_member, items, search};
use crate::command::db::features::Feature;
use crate::command::db::{Ctx, RecordPayload, Report, StoredValue};
use crate::command::model::format::{Header, Kind};
use crate::command::{Failure, Outcome};
use aidb_engine::base::Result;
use aidb_engine::base::hash::hash64;
use aidb_env::planted;
use std::cell::Cell;
use std::ops::Range;

/// A change counts as small if its patches fit in this many bytes or in a quarter of the collection size.
const SMALL_CHANGE_BYTES: usize = 160;
/// Minimum number of lookups for which a command builds a [`Filter`] or a [`MemberIndex`].
const FILTERED_SEARCHES_MIN: usize = 16;
const FILTER_WORDS: usize = 256;

/// Where the items were stored before this command.
#[derive(Default)]
enum Origin {
    /// A full rewrite is cheap, because the items are small, in memory, new or already written by this batch.
    #[default]
    Cheap,
    Record,
    Detached(Box<Detached>),
}

/// A single-probe Bloom filter that avoids linear searches for absent members.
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

/// An open list, hash, set or sorted set, in either encoding.
pub(in crate::command::types) enum Opened {
    Packed(PackedItems),
    /// The record payload for a collection that stores each member as a separate element.
    Split(RecordPayload),
}

/// Opens the collection at `key`; `None` if there is no such key. For a packed collection, the returned header has
/// `split: None` even if the items are detached.
///
/// # Errors
/// `WRONGTYPE`, or any storage error.
#[inline(always)]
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

    match header.split {
        None => {
            let is_expensive = is_stored && ctx.tuning().is_expensive_to_rewrite(payload.len());
            let origin = if is_expensive { Origin::Record } else { Origin::Cheap };
            Ok(Some((header, Opened::Packed(PackedItems { origin, ..PackedItems::from_payload(payload) }))))
        }
        Some((id, DETACHED_SIZE)) => {
            let (detached, bytes, len) = Detached::open(ctx, id, payload)?;
            let origin = Origin::Detached(Box::new(detached));
            let items = PackedItems { origin, has_feature_marker: true, ..PackedItems::with(bytes, Some(len)) };
            Ok(Some((Header { split: None, ..header }, Opened::Packed(items))))
        }
        Some(_) => Ok(Some((header, Opened::Split(payload)))),
    }
}

/// Returns the member count and the earliest field expiry, reading only the record. The count includes expired fields.
///
/// # Errors
/// `WRONGTYPE`, or any storage error.
#[inline]
pub(in crate::command::types) fn stored_len(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    kind: Kind,
) -> Result<(u64, Option<u64>), Failure> {
    let Some(object) = ctx.get(key)? else { return Ok((0, None)) };
    let header = object.header();
    if header.kind != kind {
        return Err(Failure::WRONG_TYPE);
    }

    let len = match (header.split, object.payload()) {
        (Some((_, DETACHED_SIZE)), payload) => detached::decode(payload)?.members,
        (Some((_, size)), _) => size,
        (None, payload) => match format::parse_count(payload) {
            (Some(len), _) => len,
            (None, _) => super::count(payload, extra_items_per_member(header))?,
        },
    };
    Ok((len, header.fields))
}

/// A small collection's items. Each member is followed by `extra_items` more items, and the caller passes that count to
/// the methods that need it.
pub(in crate::command::types) struct PackedItems {
    bytes: RecordPayload,
    /// The member count, computed lazily.
    len: Cell<Option<u64>>,
    origin: Origin,
    /// Whether the store is known to have the feature marker.
    has_feature_marker: bool,
    /// This command's changes. Not tracked for `Origin::Cheap`.
    changes: Vec<Patch>,
    filter: Option<Box<Filter>>,
    /// Dropped when the items change.
    index: Option<MemberIndex>,
}

impl Default for PackedItems {
    fn default() -> PackedItems {
        PackedItems::new(Vec::new(), 0)
    }
}

impl PackedItems {
    /// Wraps encoded items that contain `len` members. They are written in full when saved.
    pub(in crate::command::types) fn new(items: Vec<u8>, len: u64) -> PackedItems {
        PackedItems::with(items.into(), Some(len))
    }

    #[inline]
    fn with(bytes: RecordPayload, len: Option<u64>) -> PackedItems {
        PackedItems {
            bytes,
            len: Cell::new(len),
            origin: Origin::Cheap,
            has_feature_marker: false,
            changes: Vec::new(),
            filter: None,
            index: None,
        }
    }

    #[inline]
    fn from_payload(mut payload: RecordPayload) -> PackedItems {
        let (len, items_start) = format::parse_count(&payload);
        payload.skip(items_start);
        PackedItems { has_feature_marker: len.is_some(), ..PackedItems::with(payload, len) }
    }

    #[inline]
    pub(in crate::command::types) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Counts the members.
    pub(in crate::command::types) fn len(&self, extra_items: usize) -> Result<u64, Failure> {
        let len = self.len.get().map_or_else(|| super::count(&self.bytes, extra_items), Ok)?;
        self.len.set(Some(len));
        Ok(len)
    }

    /// Returns the offset of a member, if it exists.
    #[inline]
    pub(in crate::command::types) fn find(&self, extra_items: usize, member: &[u8]) -> Result<Option<usize>, Failure> {
        if let Some(index) = &self.index {
            return Ok(index.find(&self.bytes, member));
        }
        if self.filter.as_ref().is_some_and(|filter| !filter.may_have(member)) {
            return Ok(None);
        }
        Ok(search(&self.bytes, extra_items, Some(member))?.inspect_err(|len| self.len.set(Some(*len))).ok())
    }

    /// Like [`find`](Self::find), for a set that holds only integers.
    pub(in crate::command::types) fn find_integer(&self, member: &[u8]) -> Result<Option<usize>, Failure> {
        if self.index.is_some() || self.filter.is_some() {
            self.find(0, member)
        } else {
            Ok(find_integer(&self.bytes, member))
        }
    }

    /// Prepares for `count` lookups with no changes in between.
    pub(in crate::command::types) fn expect_reads(&mut self, extra_items: usize, count: usize) -> Outcome {
        if count >= FILTERED_SEARCHES_MIN && !self.bytes.is_empty() {
            self.index = Some(MemberIndex::new(&self.bytes, extra_items, self.len(extra_items)? as usize)?);
        }
        Ok(())
    }

    /// Prepares for `count` lookups of mostly new members.
    pub(in crate::command::types) fn expect_searches(&mut self, extra_items: usize, count: usize) -> Outcome {
        if count < FILTERED_SEARCHES_MIN {
            return Ok(());
        }
        let mut filter = Box::new(Filter([0; FILTER_WORDS]));
        for member in items(&self.bytes).step_by(1 + extra_items) {
            filter.add(member?);
        }
        self.filter = Some(filter);
        Ok(())
    }

    /// Inserts `new`, the encoded items for `member`, at offset `at`.
    pub(in crate::command::types) fn insert(&mut self, at: usize, member: &[u8], new: &[u8]) {
        self.replace(at..at, new);
        self.len.set(self.len.get().map(|len| len + 1));
        if let Some(filter) = &mut self.filter {
            filter.add(member);
        }
    }

    /// Removes the member whose items occupy `range`.
    pub(in crate::command::types) fn remove(&mut self, range: Range<usize>) {
        self.replace(range, &[]);
        self.len.set(self.len.get().map(|len| len.saturating_sub(1)));
    }

    /// Replaces a byte range with `new`, and sets the member count to `len`.
    pub(in crate::command::types) fn splice(&mut self, range: Range<usize>, new: &[u8], len: u64) {
        self.replace(range, new);
        self.len.set(Some(len));
    }

    /// Replaces bytes without adding or removing a member.
    pub(in crate::command::types) fn replace(&mut self, range: Range<usize>, new: &[u8]) {
        if !matches!(self.origin, Origin::Cheap) {
            let change = Patch::between(range.start, &self.bytes[range.clone()], new);
            if !change.is_empty() {
                self.changes.push(change);
            }
        }
        self.index = None;
        self.bytes.splice(range, new);
    }

    /// Returns whether the items are stored outside the record.
    pub(in crate::command::types) fn is_detached(&self) -> bool {
        matches!(self.origin, Origin::Detached(_))
    }

    /// Returns whether to save in the detached encoding, which is used for small changes to large collections.
    fn should_patch(&self, ctx: &Ctx<'_>) -> bool {
        let is_long = match self.origin {
            Origin::Cheap => return false,
            Origin::Record => ctx.tuning().is_expensive_to_rewrite(self.bytes.len()),
            // Use half the threshold, so that a collection near it does not keep switching encodings.
            Origin::Detached(..) => ctx.tuning().is_expensive_to_rewrite(2 * self.bytes.len()),
        };
        let changed_bytes: usize = self.changes.iter().map(|change| change.stored_bytes()).sum();
        let is_small_change = changed_bytes <= SMALL_CHANGE_BYTES.max(self.bytes.len() / 4);
        is_long && is_small_change && ctx.keeps_writes()
    }

    /// Saves the collection at `key`. The collection must not be empty.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(in crate::command::types) fn save(self, ctx: &mut Ctx<'_>, key: &[u8], header: Header) -> Outcome {
        if !self.should_patch(ctx) {
            return self.put_whole(ctx, key, header);
        }
        let Origin::Detached(detached) = &self.origin else { return self.detach(ctx, key, header) };
        detached.save(ctx, (key, header), &self.changes, &self.bytes, self.len(extra_items_per_member(&header))?)
    }

    fn put_whole(self, ctx: &mut Ctx<'_>, key: &[u8], header: Header) -> Outcome {
        // Every item takes at least one byte, so a short payload cannot exceed the limit and need not be counted.
        let extra_items = extra_items_per_member(&header);
        let may_need_count = self.bytes.len() > ITEMS_MAX * (1 + extra_items);
        if !may_need_count || self.len(extra_items)? <= ITEMS_MAX as u64 {
            return ctx.put_changed_record(key, header, &[], self.bytes);
        }

        self.require_feature(ctx)?;
        let count = format::count_prefix(self.len(extra_items)?);
        ctx.put_changed_record(key, header, &count, self.bytes)
    }

    /// Moves the items out of their record.
    fn detach(&self, ctx: &mut Ctx<'_>, key: &[u8], header: Header) -> Outcome {
        self.require_feature(ctx)?;
        Detached::create(ctx, key, header, &self.bytes, self.len(extra_items_per_member(&header))?)
    }

    fn require_feature(&self, ctx: &mut Ctx<'_>) -> Outcome {
        planted!("cmd_patches_skip_gate" => return Ok(()));
        if self.has_feature_marker { Ok(()) } else { Feature::EDITED_COLLECTIONS.require(ctx) }
    }
}

/// Stores a large `payload` in the detached encoding, so that later header changes do not rewrite the items.
pub(super) fn put_apart(ctx: &mut Ctx<'_>, key: &[u8], header: Header, payload: Vec<u8>) -> Outcome {
    PackedItems::from_payload(payload.into()).detach(ctx, key, header)
}

/// Validates a committed value's encoding and returns its items. Returns `None` if the collection is split or cannot be
/// decoded.
pub(in crate::command::types) fn checked_items(
    value: &StoredValue<'_>,
    report: &mut Report<'_>,
) -> Result<Option<Vec<u8>>> {
    let (len, items) = match value.header.split {
        None => {
            let (len, items_start) = format::parse_count(value.payload);
            (len, value.payload[items_start..].to_vec())
        }
        Some((id, DETACHED_SIZE)) => {
            let Some((len, items)) = detached::checked(value, id)? else {
                report(format!("the elements do not match the record {:?}", value.payload));
                return Ok(None);
            };
            (Some(len), items)
        }
        Some(_) => return Ok(None),
    };

    if len.is_some() && len != super::count(&items, extra_items_per_member(value.header)).ok() {
        report(format!("the recorded length {len:?} does not match the members"));
    }
    Ok(Some(items))
}
