//! [`Stream`]: the entries at a key. Commands see ids and fields, never bytes.
//!
//! A command opens the stream, modifies it and saves it with [`Stream::store`]. Each entry is an element under the
//! stream's id, in id order. The record stores the first id, so that reads avoid the tombstones left by trimming.
//!
//! **Store operations:** adding an entry takes 1 read and 2 writes. A range takes 1 read and a scan. On disk, a trim
//! scans either the removed or the remaining entries, whichever are fewer, and uses a single write if it removes more
//! than [`POINT_DELETES_MAX`] entries.

use super::format::{Group, Keys, Names, Payload, behind, decode_entry, encode_entry, parse_entry};
use super::id::Id;
use crate::command::db::{Ctx, ElementCursor, Use, damaged};
use crate::command::model::format::{Header, Kind};
use crate::command::{Failure, Outcome};
use aidb_engine::lsm::Value;
use aidb_env::hooks;
use std::cmp::Ordering;
use std::ops::ControlFlow;

/// A trim deletes up to this many entries individually. Larger trims use a range delete.
const POINT_DELETES_MAX: u64 = 256;

/// Called with each entry's id and value. Returns whether to continue.
pub(super) type OnEntry<'a> = &'a mut dyn FnMut(Id, &[u8]) -> ControlFlow<()>;

/// Where a trim stops: after `number` entries or at the first entry with an id of at least `id`, whichever comes first.
#[derive(Clone, Copy)]
pub(super) struct TrimBoundary {
    pub(super) number: u64,
    pub(super) id: Option<Id>,
}

impl TrimBoundary {
    pub(super) fn after(number: u64) -> TrimBoundary {
        TrimBoundary { number, id: None }
    }

    pub(super) fn includes(self, number: u64, id: Id) -> bool {
        number >= self.number || self.id.is_some_and(|first| id >= first)
    }
}

/// A handle to the stream at a key. Changes must be saved with `store`.
pub(super) struct Stream<'k> {
    pub(super) key: &'k [u8],
    expiry: Option<u64>,
    /// The collection id under which the stream's elements are stored.
    id: u64,
    /// The number of entries.
    pub(super) len: u64,
    pub(super) head: Payload,
    pub(super) keys: Keys,
    names: Names,
}

/// The entries that a trim will remove.
struct TrimPlan {
    /// The number of entries to remove.
    count: u64,
    /// The first remaining entry.
    first: Option<Id>,
    /// The ids to remove, if there are few enough to delete individually.
    point_deletes: Option<Vec<Id>>,
}

impl<'k> Stream<'k> {
    /// Opens the stream at `key`, if there is one.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(super) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Stream<'k>>, Failure> {
        let Some((header, payload)) = ctx.collection(key, Kind::Stream)? else { return Ok(None) };
        let head = Names::split_off(payload).zip(header.split);
        let ((head, names), (id, len)) = head.ok_or_else(|| damaged("malformed stream record"))?;
        let keys = Keys::new(ctx.element_key(id));
        Ok(Some(Stream { key, expiry: header.expiry, id, len, head, keys, names }))
    }

    /// Creates an empty stream for a new key.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn new(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Stream<'k>, Failure> {
        let id = ctx.new_id(key)?;
        let keys = Keys::new(ctx.element_key(id));
        Ok(Stream { key, expiry: None, id, len: 0, head: Payload::default(), keys, names: Names::default() })
    }

    /// Saves the stream, even if it is empty.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(super) fn store(&self, ctx: &mut Ctx<'_>) -> Outcome {
        let header = Header { expiry: self.expiry, split: Some((self.id, self.len)), ..Header::new(Kind::Stream) };
        ctx.put_record(self.key, header, &[&self.head.encode(), &self.names.0])
    }

    /// Prepares to delete `count` elements individually. If that many deletions do not fit in memory, moves the stream
    /// to a new id and returns it. The caller must then reopen its groups, take steps and save the stream.
    pub(super) fn relocate_for(&mut self, ctx: &mut Ctx<'_>, count: u64) -> Result<Option<u64>, Failure> {
        const NAME_BYTES: usize = 64;
        if count <= ctx.steps().deletions_max(NAME_BYTES) {
            ctx.reserve(Use::Deletions(count), NAME_BYTES)?;
            return Ok(None);
        }

        let id = ctx.builder().relocate(self.key, self.id)?;
        self.id = id;
        self.keys = Keys::new(ctx.element_key(id));
        Ok(Some(id))
    }

    // --- reading ---

    /// Returns a cursor over the first `count` entries in an inclusive range of an on-disk stream.
    pub(super) fn cursor(&self, (from, to): (Id, Id), backward: bool, count: u64) -> ElementCursor {
        assert!(self.names.0.is_empty(), "entries on disk include their field names");
        ElementCursor::new(self.keys.entry(from), behind(self.keys.entry(to)), backward, count)
    }

    /// Visits the entries between `from` and `to` inclusive, in either direction, until `each` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn walk(&self, ctx: &Ctx<'_>, (from, to): (Id, Id), backward: bool, each: OnEntry<'_>) -> Outcome {
        let (from, to) = (from.max(self.head.first), to.min(self.head.last));
        if self.len == 0 || from > to {
            return Ok(());
        }

        let mut walk = ctx.elements(&self.keys.entry(from), &behind(self.keys.entry(to)), backward)?;
        // Stop at the last entry, because advancing past it could scan over tombstones.
        let end = if backward { self.head.first } else { self.head.last };
        let mut buffer = Vec::new();
        while let Some((raw, value)) = walk.next()? {
            let id = parse_entry(raw).ok_or_else(|| damaged("malformed stream element"))?;
            if each(id, self.names.restore(value, &mut buffer).unwrap_or(value)).is_break() || id == end {
                break;
            }
        }
        Ok(())
    }

    /// Returns the first entry, or the last one if `backward`.
    fn outermost(&self, ctx: &Ctx<'_>, backward: bool) -> Result<Option<Id>, Failure> {
        let mut found = None;
        self.walk(ctx, (Id::MIN, Id::MAX), backward, &mut |id, _| {
            found = Some(id);
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Returns the last entry.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn last(&self, ctx: &Ctx<'_>) -> Result<Option<Id>, Failure> {
        self.outermost(ctx, true)
    }

    /// Returns the value of an entry.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn get(&self, ctx: &Ctx<'_>, id: Id) -> Result<Option<Value>, Failure> {
        let stored = if self.len == 0 || id < self.head.first { None } else { ctx.element(&self.keys.entry(id))? };
        Ok(stored.map(|value| self.names.restore(&value, &mut Vec::new()).map_or(value, Value::from)))
    }

    // --- changing ---

    /// Appends an entry. `fields` holds alternating names and values.
    pub(super) fn add(&mut self, ctx: &mut Ctx<'_>, id: Id, fields: &[&[u8]]) {
        assert!(id > self.head.last, "{id} must be greater than {}", self.head.last);
        self.add_value(ctx, id, encode_entry(fields));
        self.head.added += 1;
        self.head.last = id;
    }

    /// Appends an entry without updating the last id and the number of entries ever added.
    pub(super) fn add_value(&mut self, ctx: &mut Ctx<'_>, id: Id, value: Vec<u8>) {
        debug_assert!(decode_entry(&value).is_some());
        if self.len == 0 {
            self.head.first = id;
            self.names = if ctx.is_in_place() { Names::of(&value) } else { Names::default() };
        }
        ctx.put_element(&self.keys.entry(id), self.names.omit(&value).unwrap_or(value));
        self.len += 1;
    }

    /// Removes entries by id. Returns how many existed.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn delete(&mut self, ctx: &mut Ctx<'_>, ids: &[Id]) -> Result<u64, Failure> {
        let before = self.len;
        let mut deleted_first = false;
        for &id in ids {
            if self.get(ctx, id)?.is_none() {
                continue;
            }
            ctx.delete_element(&self.keys.entry(id));
            self.len -= 1;
            self.head.deleted = self.head.deleted.max(id);
            deleted_first |= id == self.head.first;
        }

        if deleted_first {
            self.head.first = self.outermost(ctx, false)?.unwrap_or_default();
        }
        Ok(before - self.len)
    }

    /// Removes all entries before the boundary. Returns the number removed.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn trim(&mut self, ctx: &mut Ctx<'_>, boundary: TrimBoundary) -> Result<u64, Failure> {
        let cut = self.cut(ctx, boundary)?;
        if cut.count == 0 {
            return Ok(0);
        }

        match cut.point_deletes {
            Some(ids) => {
                for id in &ids {
                    ctx.delete_element(&self.keys.entry(*id));
                }
            }
            None => {
                let end = match cut.first {
                    Some(first) => self.keys.entry(first),
                    None => behind(self.keys.entry(self.head.last)),
                };
                ctx.delete_elements(&self.keys.entry(self.head.first), &end);
            }
        }

        self.len -= cut.count;
        self.head.first = cut.first.unwrap_or_default();
        Ok(cut.count)
    }

    /// Counts the entries that trimming to `boundary` would remove.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn count_trimmed(&self, ctx: &Ctx<'_>, boundary: TrimBoundary) -> Result<u64, Failure> {
        Ok(self.cut(ctx, boundary)?.count)
    }

    /// Locates the trim boundary. On disk this scans from the front, and after [`POINT_DELETES_MAX`] entries from
    /// both ends in lockstep.
    fn cut(&self, ctx: &Ctx<'_>, boundary: TrimBoundary) -> Result<TrimPlan, Failure> {
        if self.len == 0 || boundary.includes(0, self.head.first) {
            return Ok(TrimPlan { count: 0, first: Some(self.head.first), point_deletes: None });
        }
        let low = self.keys.entry(self.head.first);
        let high = behind(self.keys.entry(self.head.last));
        let id_of = |raw: &[u8]| parse_entry(raw).ok_or_else(|| damaged("malformed stream element"));
        if ctx.is_in_place() {
            let before = boundary.id.and_then(|id| ctx.element_index().count(&low, &self.keys.entry(id)));
            let count = before.unwrap_or(self.len).min(boundary.number);
            let first = ctx.element_index().nth(&low, &high, false, count).map(|raw| id_of(&raw)).transpose()?;
            return Ok(TrimPlan { count, first, point_deletes: (count == 1).then(|| vec![self.head.first]) });
        }

        let mut upward = ctx.elements(&low, &high, false)?;
        let mut downward = None;
        let mut point_deletes = Vec::new();
        let mut first = None;
        let point_deletes_max = hooks::limit("cmd.entries_deleted", POINT_DELETES_MAX) as usize;
        for number in 0..self.len {
            let Some((raw, _)) = upward.next()? else { return Err(missing_entries()) };
            let id = id_of(raw)?;
            if boundary.includes(number, id) {
                let point_deletes = (number as usize <= point_deletes_max).then_some(point_deletes);
                return Ok(TrimPlan { count: number, first: Some(id), point_deletes });
            }
            if point_deletes.len() < point_deletes_max {
                point_deletes.push(id);
                continue;
            }

            if downward.is_none() {
                downward = Some(ctx.elements(&low, &high, true)?);
            }
            let last = downward.as_mut().map_or(Ok(None), |walk| walk.next())?;
            let Some((raw, _)) = last else { return Err(missing_entries()) };
            let id = id_of(raw)?;
            let before = self.len - 1 - (number - point_deletes_max as u64);
            if !boundary.includes(before, id) {
                return Ok(TrimPlan { count: before + 1, first, point_deletes: None });
            }
            first = Some(id);
        }
        Ok(TrimPlan { count: self.len, first: None, point_deletes: Some(point_deletes) })
    }

    // --- counting ---

    /// Returns whether a client may have deleted an entry at or after `id`.
    pub(super) fn has_holes_from(&self, id: Id) -> bool {
        self.len > 0 && self.head.deleted != Id::MIN && id <= self.head.deleted
    }

    /// Returns the number of entries that a group has not read yet; `None` if deleted entries make it unknown.
    pub(super) fn lag(&self, group: &Group) -> Option<i64> {
        let head = &self.head;
        if head.added == 0 || self.len == 0 {
            return Some(0);
        }
        if group.last < head.first && head.deleted < head.first {
            return Some(self.len as i64);
        }

        let read = match group.read {
            Some(read) if !self.has_holes_from(group.last) => read,
            _ => self.added_up_to(group.last)?,
        };
        Some(head.added as i64 - read as i64)
    }

    /// Returns how many entries were ever added up to `id`, if the counts in the record determine it.
    ///
    /// Source: `streamEstimateDistanceFromFirstEverEntry` in `t_stream.c` of Redis 7.4.
    pub(super) fn added_up_to(&self, id: Id) -> Option<u64> {
        let head = &self.head;
        if head.added == 0 {
            return Some(0);
        }
        if self.len == 0 && id <= head.last {
            return Some(head.added);
        }
        if id != Id::MIN && id < head.deleted {
            return None;
        }

        if id >= head.last {
            return (id == head.last).then_some(head.added);
        }
        let has_no_holes = head.deleted == Id::MIN || head.deleted < head.first;
        let before = head.added.saturating_sub(self.len);
        match id.cmp(&head.first) {
            Ordering::Less if has_no_holes => Some(before),
            Ordering::Equal if has_no_holes => Some(before + 1),
            _ => None,
        }
    }
}

fn missing_entries() -> Failure {
    damaged("a stream has fewer entries than its recorded length").into()
}
