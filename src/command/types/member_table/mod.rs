//! `Table`: members by hash, each with a value if the type has values. Hashes and sets are tables.
//!
//! Their modules open a table for each command, change its members, and `save` it, which writes the record. [`format`](mod@format) has the
//! format.
//!
//! **Invariants** (checked by `check`)
//! - A table is either packed into its record or split into elements. A table without members has no record.
//! - The record has the number of elements, and the next expiry of a field. [`format::TIMES`] lists exactly the fields with an expiry.
//! - A split table stays split until it is rewritten. That happens when far more members were removed than remain, so that scans pass few
//!   tombstones.
//!
//! | file | content |
//! |---|---|
//! | `walk` | iterates over members in order, also of several tables in parallel |
//! | `random` | random members |
//! | `sample` | members in memory for the next random draws |
//! | `scan` | the options and replies of `HSCAN` and `SSCAN` |

pub mod format;

mod check;
mod random;
mod sample;
mod scan;
mod walk;

pub(in crate::command) use check::check;
pub(in crate::command) use random::{Chances, check_reply};
pub(in crate::command) use sample::Sample;
pub(in crate::command) use scan::{Options as ScanOptions, scan};
pub(in crate::command) use walk::{Found, Ordered};

use self::format::{Cell, SORT_KEY_AT, decode_element, encode_element};
use super::packed;
use crate::command::db::{Ctx, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::propagation::words;
use crate::command::{Failure, Outcome};
use std::ops::{ControlFlow, Range};

/// A table is rewritten when the removed members outnumber the remaining ones by this factor, plus a constant.
const WORN_FACTOR: u64 = 4;
const WORN_BEYOND: u64 = 1024;
/// Larger tables are left to the store's compactions.
const ANEW_MEMBERS_MAX: u64 = 4096;
const ANEW_BYTES_MAX: usize = 4 << 20;
/// Up to this many expiry entries are deleted one by one; more are deleted as a range.
const SINGLE_DELETES_MAX: u64 = 64;

/// The change of a member.
pub(in crate::command) enum MemberChange<'v> {
    /// Nothing.
    Keep,
    /// Set it, whether it exists or not.
    Put(Cell<'v>),
    /// If it exists, set its expiry and keep its value.
    Expire(Option<u64>),
    /// Remove it, if it exists.
    Remove,
}

impl<'v> MemberChange<'v> {
    /// Converts a new expiry into a new cell. `value` is the buffer for the old value.
    fn with_value<'a>(self, old: Option<Cell<'_>>, value: &'a mut Vec<u8>) -> MemberChange<'a>
    where
        'v: 'a,
    {
        match (self, old) {
            (MemberChange::Expire(expiry), Some(old)) => {
                value.extend_from_slice(old.value);
                MemberChange::Put(Cell { value, expiry })
            }
            (MemberChange::Expire(_), None) => MemberChange::Keep,
            (change, _) => change,
        }
    }
}

/// The table of one key during a command; see the module.
pub(in crate::command) struct Table<'k> {
    key: &'k [u8],
    header: Header,
    payload: Vec<u8>,
    /// The number of packed members, once a search has passed all of them.
    packed_len: Option<u64>,
    /// Elements removed since the table was last written whole.
    removed: u32,
    /// The record differs from the one in the store.
    changed: bool,
    /// Reads pass over the fields that have expired at this time.
    hidden_until: Option<u64>,
}

impl<'k> Table<'k> {
    /// Creates an empty table, for a new key or to replace a value.
    pub(in crate::command) fn new(key: &'k [u8], kind: Kind) -> Table<'k> {
        Table::with(key, Header::new(kind), Vec::new(), 0)
    }

    fn with(key: &'k [u8], header: Header, payload: Vec<u8>, removed: u32) -> Table<'k> {
        Table { key, header, payload, removed, packed_len: None, changed: false, hidden_until: None }
    }

    /// Opens the table of a key; `None` if there is no such key.
    ///
    /// # Errors
    /// The key has another type, or the store fails.
    pub(in crate::command) fn open(ctx: &mut Ctx<'_>, key: &'k [u8], kind: Kind) -> Result<Option<Table<'k>>, Failure> {
        let Some((header, payload)) = ctx.collection(key, kind)? else { return Ok(None) };
        let removed = match header.split {
            Some(_) => format::decode_removed(&payload).ok_or_else(|| damaged("unknown payload of a hash or set"))?,
            None => 0,
        };
        Ok(Some(Table::with(key, header, payload, removed)))
    }

    /// Returns the header of the record, including unsaved changes.
    pub(in crate::command) fn header(&self) -> &Header {
        &self.header
    }

    /// Sets the hint for `OBJECT ENCODING`.
    pub(in crate::command) fn set_encoding(&mut self, encoding: Encoding) {
        self.changed |= self.header.encoding != encoding;
        self.header.encoding = encoding;
    }

    /// Counts the members.
    pub(in crate::command) fn len(&self) -> Result<u64, Failure> {
        match self.header.split {
            Some((_, size)) => Ok(size),
            None => self.packed_len.map_or_else(|| packed::count(&self.payload, self.cell_items()), Ok),
        }
    }

    /// Reads a member's cell; `None` if there is no such member.
    pub(in crate::command) fn find<R>(
        &self,
        ctx: &Ctx<'_>,
        member: &[u8],
        read: impl FnOnce(Cell<'_>) -> R,
    ) -> Result<Option<R>, Failure> {
        let Some((id, _)) = self.header.split else {
            let found = self.locate(member)?.ok();
            return Ok(found.map(|entry| read(entry.cell)));
        };
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        let Some(stored) = ctx.element(&raw)? else { return Ok(None) };
        let (_, cell) = element(self.header.kind, &raw[SORT_KEY_AT..], &stored)?;
        Ok(self.shows(&cell).then(|| read(cell)))
    }

    /// Calls `decide` with the cell of a member, or `None` if it does not exist, and applies the change that it returns.
    ///
    /// # Errors
    /// The store or `decide` fails.
    #[inline]
    pub(in crate::command) fn update<'v>(
        &mut self,
        ctx: &mut Ctx<'_>,
        member: &[u8],
        decide: impl FnOnce(Option<Cell<'_>>) -> Result<MemberChange<'v>, Failure>,
    ) -> Outcome {
        match self.header.split {
            Some((id, _)) => self.update_element(ctx, id, member, decide),
            None => self.update_packed(ctx, member, decide),
        }
    }

    /// Adds a member to a set. The set must not have it, which is not checked.
    ///
    /// # Errors
    /// The store fails.
    pub(in crate::command) fn add_unknown(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Outcome {
        let cell = Cell::default();
        let Some((id, _)) = self.header.split else {
            (self.packed_len, self.changed) = (Some(self.len()? + 1), true);
            packed::put(&mut self.payload, member);
            return self.split_if_large(ctx);
        };
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        ctx.put_element(&raw, encode_element(self.header.kind, member, cell));
        self.resize(1);
        Ok(())
    }

    /// Removes a member. Returns whether it existed.
    ///
    /// # Errors
    /// The store fails.
    pub(in crate::command) fn remove_member(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Result<bool, Failure> {
        let mut found = false;
        self.update(ctx, member, |old| {
            found = old.is_some();
            Ok(MemberChange::Remove)
        })?;
        Ok(found)
    }

    /// Removes a member without an expiry. The table must have it, which is not checked.
    ///
    /// # Errors
    /// The store fails.
    pub(in crate::command) fn remove_known(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Outcome {
        let Some((id, _)) = self.header.split else { return self.update(ctx, member, |_| Ok(MemberChange::Remove)) };
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        ctx.delete_element(&raw);
        self.resize(-1);
        Ok(())
    }

    /// Writes the record if it has changed, or removes the key if the table is empty. Call it after all changes were recorded for
    /// notifications.
    ///
    /// # Errors
    /// The store fails, or the key is too long.
    pub(in crate::command) fn save(mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if !self.changed {
            return Ok(());
        }
        self.split_if_large(ctx)?;
        if self.header.split.map_or(self.payload.is_empty(), |(_, size)| size == 0) {
            return ctx.delete(self.key).map(drop);
        }
        let Some((_, size)) = self.header.split else { return ctx.put_record(self.key, self.header, &[&self.payload]) };
        let removed = u64::from(self.removed);
        let worn = WORN_FACTOR * size + ctx.internal_limit("cmd.hashed_worn", WORN_BEYOND);
        if size <= ANEW_MEMBERS_MAX && removed > worn {
            self.write_anew(ctx)?;
        }
        let removed = format::encode_removed(self.removed);
        let payload = if self.header.split.is_some() { &removed[..] } else { &self.payload };
        ctx.put_record(self.key, self.header, &[payload])
    }

    // --- packed -------------------------------------------------------------------------------------------------------

    fn entries(&self) -> Entries<'_> {
        Entries { items: packed::items(&self.payload), kind: self.header.kind, timed: self.header.fields.is_some() }
    }

    /// Returns the number of items after each packed member.
    fn cell_items(&self) -> usize {
        usize::from(self.header.kind == Kind::Hash) + usize::from(self.header.fields.is_some())
    }

    /// Finds a member of a packed table, or else counts the members.
    fn locate(&self, member: &[u8]) -> Result<Result<PackedMember<'_>, u64>, Failure> {
        match packed::search(&self.payload, self.cell_items(), Some(member))? {
            Ok(at) => Entries { items: packed::items_from(&self.payload, at), ..self.entries() }
                .next()
                .expect("the search has read it")
                .map(Ok),
            Err(len) => Ok(Err(len)),
        }
    }

    fn update_packed<'v>(
        &mut self,
        ctx: &mut Ctx<'_>,
        member: &[u8],
        decide: impl FnOnce(Option<Cell<'_>>) -> Result<MemberChange<'v>, Failure>,
    ) -> Outcome {
        let found = self.locate(member)?;
        let (len, found) = (found.as_ref().err().copied().or(self.packed_len), found.ok());
        let (old, mut value) = (found.as_ref().map(|entry| entry.cell), Vec::new());
        let change = decide(old)?.with_value(old, &mut value);
        let mut sort_key = found.map(|entry| entry.sort_key);
        let (mut new, mut expiry, old_expiry) = (Vec::new(), None, old.and_then(|cell| cell.expiry));
        match change {
            MemberChange::Keep | MemberChange::Expire(_) => return Ok(()),
            MemberChange::Remove if sort_key.is_none() => return Ok(()),
            MemberChange::Remove => {}
            MemberChange::Put(cell) => {
                if cell.expiry.is_some() && self.header.fields.is_none() {
                    // Every field gets an expiry item, so the positions change.
                    self.repack(true, |_| true)?;
                    sort_key = self.locate(member)?.ok().map(|entry| entry.sort_key);
                }
                expiry = cell.expiry;
                format::put_packed(&mut new, self.header.kind, self.header.fields.is_some(), member, cell);
            }
        }
        let end = self.payload.len();
        self.packed_len = len.map(|len| len + u64::from(sort_key.is_none()) - u64::from(new.is_empty()));
        self.payload.splice(sort_key.unwrap_or(end..end), new);
        self.changed = true;
        if old_expiry.is_some() && old_expiry == self.header.fields {
            self.repack(false, |_| true)?;
        }
        self.header.fields = self.header.fields.into_iter().chain(expiry).min();
        self.split_if_large(ctx)
    }

    fn split_if_large(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        // The split reports a damaged payload.
        let len = || self.len().unwrap_or(u64::MAX);
        let stays = self.header.split.is_some() || packed::fits(ctx, self.header.encoding, self.payload.len(), len);
        if stays { Ok(()) } else { self.split(ctx) }
    }

    /// Packs the members for which `keep` returns true. They get expiry items if any has an expiry, or if `timed` is set.
    fn repack(&mut self, timed: bool, keep: impl Fn(&Cell<'_>) -> bool) -> Outcome {
        let entries = self.entries().filter(|entry| entry.as_ref().map_or(true, |entry| keep(&entry.cell)));
        let entries = entries.collect::<Result<Vec<_>, Failure>>()?;
        let next = entries.iter().filter_map(|entry| entry.cell.expiry).min();
        let timed = timed || next.is_some();
        let mut payload = Vec::with_capacity(self.payload.len() + entries.len());
        for entry in &entries {
            format::put_packed(&mut payload, self.header.kind, timed, entry.member, entry.cell);
        }
        self.packed_len = Some(entries.len() as u64);
        self.header.fields = next.or(timed.then_some(u64::MAX));
        self.payload = payload;
        Ok(())
    }

    // --- split --------------------------------------------------------------------------------------------------------

    /// Converts the packed members into elements under a new id.
    fn split(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let (id, mut size) = (ctx.new_id(self.key)?, 0);
        for entry in self.entries() {
            let PackedMember { member, cell, .. } = entry?;
            let mut raw = ctx.element_key(id);
            format::put_member_key(&mut raw, member);
            ctx.put_element(&raw, encode_element(self.header.kind, member, cell));
            if let Some(expiry) = cell.expiry {
                ctx.put_element(&time_key(ctx, id, expiry, &raw[SORT_KEY_AT..]), Vec::new());
            }
            size += 1;
        }
        self.payload = Vec::new();
        self.header.split = Some((id, size));
        self.removed = 0;
        Ok(())
    }

    #[inline]
    fn update_element<'v>(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: u64,
        member: &[u8],
        decide: impl FnOnce(Option<Cell<'_>>) -> Result<MemberChange<'v>, Failure>,
    ) -> Outcome {
        let kind = self.header.kind;
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        let stored = ctx.element(&raw)?;
        let old = stored.as_ref().map(|stored| element(kind, &raw[SORT_KEY_AT..], stored)).transpose()?;
        let old = old.map(|(_, cell)| cell);
        let mut value = Vec::new();
        let (change, old) = (decide(old)?.with_value(old, &mut value), old.map(|cell| cell.expiry));
        let new = match change {
            MemberChange::Keep | MemberChange::Expire(_) => return Ok(()),
            MemberChange::Remove if old.is_none() => return Ok(()),
            MemberChange::Remove => {
                ctx.delete_element(&raw);
                self.resize(-1);
                None
            }
            MemberChange::Put(cell) => {
                ctx.put_element(&raw, encode_element(kind, member, cell));
                if old.is_none() {
                    self.resize(1);
                }
                cell.expiry
            }
        };
        self.move_time(ctx, id, &raw[SORT_KEY_AT..], old.flatten(), new)
    }

    fn resize(&mut self, change: i64) {
        let (id, size) = self.header.split.expect("only split tables keep their size");
        let size = size.checked_add_signed(change).expect("a member that was there was counted");
        self.header.split = Some((id, size));
        self.removed = self.removed.saturating_add(u32::from(change < 0));
        self.changed = true;
    }

    /// Moves a field to another expiry in the index.
    #[inline]
    fn move_time(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: u64,
        sort_key: &[u8],
        old: Option<u64>,
        new: Option<u64>,
    ) -> Outcome {
        if old == new {
            return Ok(());
        }
        if let Some(old) = old {
            ctx.delete_element(&time_key(ctx, id, old, sort_key));
        }
        if let Some(new) = new {
            ctx.put_element(&time_key(ctx, id, new, sort_key), Vec::new());
        }
        let next = match self.header.fields {
            Some(next) if old == Some(next) => next_time(ctx, id, next)?,
            next => next,
        };
        let next = next.into_iter().chain(new).min();
        self.changed |= self.header.fields != next;
        self.header.fields = next;
        Ok(())
    }

    /// Rewrites a worn table: packed, or under a new id. A table with very large values stays as it is for now.
    fn write_anew(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let (kind, timed) = (self.header.kind, self.header.fields.is_some());
        let (mut payload, mut len) = (Vec::new(), 0);
        self.walk(ctx, 0, &mut |_, member, cell| {
            format::put_packed(&mut payload, kind, timed, member, cell);
            len += 1;
            if payload.len() > ANEW_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.removed = 0;
        if payload.len() > ANEW_BYTES_MAX {
            // The counter begins again under the same id, so a sample could be taken for valid later.
            let sample = self.header.split.and_then(|(id, _)| ctx.take_companion::<Sample>(id));
            drop(sample);
            return Ok(());
        }
        self.header.split = None;
        self.payload = payload;
        self.packed_len = Some(len);
        self.split_if_large(ctx)
    }

    // --- times --------------------------------------------------------------------------------------------------------

    /// Hides the expired fields of a split table from [`find`](Self::find), [`walk`](Self::walk) and scans. The table must not change.
    pub(in crate::command) fn hide_due(&mut self, now_ms: u64) {
        self.hidden_until = Some(now_ms);
    }

    fn shows(&self, cell: &Cell<'_>) -> bool {
        cell.expiry.zip(self.hidden_until).is_none_or(|(expiry, now_ms)| expiry > now_ms)
    }

    /// Counts the members that are not hidden.
    pub(in crate::command) fn shown_len(&self, ctx: &Ctx<'_>) -> Result<u64, Failure> {
        let Some(((id, mut size), now_ms)) = self.header.split.zip(self.hidden_until) else { return self.len() };
        let (low, high) =
            (time_key(ctx, id, self.header.fields.unwrap_or(0), &[]), time_key(ctx, id, now_ms.saturating_add(1), &[]));
        if let Some(hidden) = ctx.count_elements(&low, &high) {
            return Ok(size - hidden);
        }
        let mut walk = ctx.elements(&low, &high, false)?;
        while walk.next()?.is_some() {
            size -= 1;
        }
        Ok(size)
    }

    /// Removes up to `limit` expired fields. Returns their number.
    ///
    /// # Errors
    /// The store fails.
    pub(in crate::command) fn remove_due(&mut self, ctx: &mut Ctx<'_>, limit: usize) -> Result<usize, Failure> {
        let now_ms = ctx.now_ms;
        let Some(next) = self.header.fields.filter(|&next| next <= now_ms) else { return Ok(0) };
        self.changed = true;
        let Some((id, size)) = self.header.split else {
            let before = self.len()?;
            let is_kept = |cell: &Cell<'_>| cell.expiry.is_none_or(|expiry| expiry > now_ms);
            if ctx.is_logged() {
                let gone = self.entries().flatten().filter(|entry| !is_kept(&entry.cell));
                ctx.also(&words(b"HDEL", self.key, gone.map(|entry| entry.member)));
            }
            self.repack(false, is_kept)?;
            return Ok((before - self.len()?) as usize);
        };
        let mut due = Found::default();
        let (low, high) = (time_key(ctx, id, next, &[]), time_key(ctx, id, now_ms.saturating_add(1), &[]));
        let mut walk = ctx.elements(&low, &high, false)?;
        while due.len() < limit
            && let Some((raw, _)) = walk.next()?
        {
            due.push(raw);
        }
        drop(walk);
        if due.len() as u64 == size {
            // Saving the table removes the key with all its elements.
            ctx.also(&[b"DEL", self.key]);
            self.header.split = Some((id, 0));
            self.header.fields = None;
            return Ok(due.len());
        }
        for raw in due.iter() {
            let mut member = ctx.element_key(id);
            member.push(format::MEMBERS);
            member.extend_from_slice(time_of(raw)?.1);
            if ctx.is_logged()
                && let Some(stored) = ctx.element(&member)?
            {
                ctx.also(&[b"HDEL", self.key, element(self.header.kind, &member[SORT_KEY_AT..], &stored)?.0]);
            }
            ctx.delete_element(&member);
            self.resize(-1);
        }
        if due.len() as u64 > ctx.internal_limit("cmd.times_deleted", SINGLE_DELETES_MAX) {
            ctx.delete_elements(&low, &[due.get(due.len() - 1), &[0]].concat());
        } else {
            due.iter().for_each(|raw| ctx.delete_element(raw));
        }
        self.header.fields = next_time(ctx, id, next)?;
        Ok(due.len())
    }
}

/// Returns the store key that lists a position under an expiry.
fn time_key(ctx: &Ctx<'_>, id: u64, expiry: u64, sort_key: &[u8]) -> Vec<u8> {
    let mut raw = ctx.element_key(id);
    format::put_time_key(&mut raw, expiry, sort_key);
    raw
}

/// Reads expiry and position from a store key of the expiry index.
fn time_of(raw: &[u8]) -> Result<(u64, &[u8]), Failure> {
    Ok(format::parse_time(&raw[SORT_KEY_AT - 1..]).ok_or_else(|| damaged("unknown time of a field"))?)
}

/// Finds the first expiry of a field from `from` on.
fn next_time(ctx: &Ctx<'_>, id: u64, from: u64) -> Result<Option<u64>, Failure> {
    let mut end = ctx.element_key(id);
    end.push(format::TIMES + 1);
    let mut walk = ctx.elements(&time_key(ctx, id, from, &[]), &end, false)?;
    walk.next()?.map(|(raw, _)| Ok(time_of(raw)?.0)).transpose()
}

/// Reads the element at `sort_key`.
#[inline]
fn element<'a>(kind: Kind, sort_key: &'a [u8], stored: &'a [u8]) -> Result<(&'a [u8], Cell<'a>), Failure> {
    Ok(decode_element(kind, sort_key, stored).ok_or_else(|| damaged("unknown element of a hash or set"))?)
}

/// A member of a packed table.
struct PackedMember<'a> {
    member: &'a [u8],
    cell: Cell<'a>,
    /// Its position in the payload.
    sort_key: Range<usize>,
}

/// The members of a packed table.
struct Entries<'a> {
    items: packed::Items<'a>,
    kind: Kind,
    timed: bool,
}

impl<'a> Entries<'a> {
    fn item(&mut self) -> Result<&'a [u8], Failure> {
        self.items.next().ok_or_else(|| damaged("a packed field is cut short"))?
    }

    fn rest(&mut self, start: usize, member: &'a [u8]) -> Result<PackedMember<'a>, Failure> {
        let value = if self.kind == Kind::Hash { self.item()? } else { &[] };
        let expiry = if self.timed {
            format::decode_packed_time(self.item()?).ok_or_else(|| damaged("unknown time of a packed field"))?
        } else {
            None
        };
        Ok(PackedMember { member, cell: Cell { value, expiry }, sort_key: start..self.items.position() })
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<PackedMember<'a>, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let start = self.items.position();
        let member = self.items.next()?;
        Some(member.and_then(|member| self.rest(start, member)))
    }
}
