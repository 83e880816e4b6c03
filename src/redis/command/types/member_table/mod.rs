//! `Table`: the shared implementation of hashes and sets, with members ordered by hash and optional values.
//!
//! Each command opens a table, modifies its members and calls `save` to write the record. See [`format`](mod@format)
//! for the storage format.
//!
//! **Invariants** (checked by `check`)
//! - A table is either packed into its record or split into separately stored elements. A table without members has no
//!   record.
//! - The record holds the element count and the earliest field expiry. [`format::TIMES`] lists exactly the fields with
//!   an expiry.
//! - A split table stays split until it is rewritten, which happens when removed members far outnumber the remaining
//!   ones. This limits the tombstones that scans must skip.
//!
//! **Checked by** `hashes_and_sets_are_maps` and `a_set_fragmented_by_removals_is_rewritten`.
//!
//! | file | content |
//! |---|---|
//! | `walk` | iterates over members in order, in one table or several in lockstep |
//! | `random` | random members |
//! | `sample` | caches members for upcoming random picks |
//! | `scan` | the options and replies of `HSCAN` and `SSCAN` |

pub mod format;

mod check;
mod random;
mod sample;
mod scan;
mod walk;

pub(in crate::command) use check::check;
pub(in crate::command) use random::{PickRng, check_reply, reply_repeats};
pub(in crate::command) use sample::Sample;
pub(in crate::command) use scan::{Options as ScanOptions, scan};
pub(in crate::command) use walk::{Found, Ordered};

use self::format::{Cell, SORT_KEY_AT, decode_element, encode_element};
use super::packed::{self, Opened, PackedItems};
use crate::command::db::{Ctx, Use, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::propagation::words;
use crate::command::{Failure, Outcome};
use aidb_env::hooks;
use std::ops::{ControlFlow, Range};

/// A table is rewritten when the removed members outnumber the remaining ones by this factor, plus a constant.
const REWRITE_FACTOR: u64 = 4;
const REWRITE_SLACK: u64 = 1024;
/// Larger tables are left to the store's compactions.
const REWRITE_MEMBERS_MAX: u64 = 4096;
const REWRITE_BYTES_MAX: usize = 4 << 20;
/// Up to this many expiry entries are deleted one by one; more are deleted as a range.
const SINGLE_DELETES_MAX: u64 = 64;

/// A change to apply to a member.
pub(in crate::command) enum MemberChange<'v> {
    /// Leave the member unchanged.
    Keep,
    /// Insert or overwrite the member.
    Put(Cell<'v>),
    /// Set the member's expiry, if it exists, and keep its value.
    Expire(Option<u64>),
    /// Remove the member, if it exists.
    Remove,
}

impl<'v> MemberChange<'v> {
    /// Turns `Expire` into a `Put` of the old value, which is copied into the `value` buffer.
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

/// A command's handle to a hash or set. Changes must be saved with `save`.
pub(in crate::command) struct Table<'k> {
    key: &'k [u8],
    header: Header,
    /// The members, unless the table is split.
    packed: PackedItems,
    /// Scratch buffer for the items of one member.
    scratch: Vec<u8>,
    /// The number of elements removed since the table was last rewritten.
    removed: u32,
    /// Whether the record has unsaved changes.
    changed: bool,
    /// Reads skip fields that have expired by this time.
    hidden_until: Option<u64>,
}

impl<'k> Table<'k> {
    /// Creates an empty table, for a new key or to replace a value.
    pub(in crate::command) fn new(key: &'k [u8], kind: Kind) -> Table<'k> {
        Table::with(key, Header::new(kind), PackedItems::default())
    }

    #[inline]
    fn with(key: &'k [u8], header: Header, packed: PackedItems) -> Table<'k> {
        Table { key, header, packed, scratch: Vec::new(), removed: 0, changed: false, hidden_until: None }
    }

    /// Creates an empty table that will replace this one, with the same expiry and encoding.
    pub(in crate::command) fn replacement(&self) -> Table<'k> {
        Table::with(self.key, Header { split: None, fields: None, ..self.header }, PackedItems::default())
    }

    /// Takes a step. The running command must have created the table.
    pub(in crate::command) fn step(&self, ctx: &mut Ctx<'_>) -> Outcome {
        self.header.split.map_or(Ok(()), |(id, _)| ctx.builder().step(self.key, id))
    }

    /// Opens the table of a key; `None` if there is no such key.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn open(ctx: &mut Ctx<'_>, key: &'k [u8], kind: Kind) -> Result<Option<Table<'k>>, Failure> {
        let mut table = Table::new(key, kind);
        Ok(if table.load(ctx)? { Some(table) } else { None })
    }

    /// Fills a [new](Self::new) table from the record of its key, and returns whether there is one. A table is large,
    /// so this is cheaper than returning it through several calls.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn load(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, Failure> {
        let Some((header, opened)) = packed::open(ctx, self.key, self.header.kind)? else { return Ok(false) };
        self.header = header;
        match opened {
            Opened::Packed(packed) => self.packed = packed,
            Opened::Split(payload) => {
                self.removed =
                    format::decode_removed(&payload).ok_or_else(|| damaged("malformed hash or set payload"))?;
            }
        }
        Ok(true)
    }

    /// Prepares for `count` updates to mostly new members.
    ///
    /// # Errors
    /// The record is corrupt.
    pub(in crate::command) fn expect_members(&mut self, count: usize) -> Outcome {
        if self.header.split.is_some() { Ok(()) } else { self.packed.expect_searches(self.cell_items(), count) }
    }

    /// Prepares for `count` lookups.
    ///
    /// # Errors
    /// The record is corrupt.
    pub(in crate::command) fn expect_reads(&mut self, count: usize) -> Outcome {
        self.packed.expect_reads(self.cell_items(), count)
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
            None => self.packed.len(self.cell_items()),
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
            return Ok(self.locate(member)?.map(|entry| read(entry.cell)));
        };
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        let Some(stored) = ctx.element(&raw)? else { return Ok(None) };
        let (_, cell) = element(self.header.kind, &raw[SORT_KEY_AT..], &stored)?;
        Ok(self.shows(&cell).then(|| read(cell)))
    }

    /// Calls `decide` with the cell of a member, or `None` if it does not exist, and applies the change that it
    /// returns.
    ///
    /// # Errors
    /// Any error from the store or from `decide`.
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

    /// Inserts or overwrites a member, and returns whether it is new. Unlike [`update`](Self::update), this does not
    /// have to read an element before it writes it.
    ///
    /// # Errors
    /// Any storage error.
    #[inline]
    pub(in crate::command) fn put(
        &mut self,
        ctx: &mut Ctx<'_>,
        member: &[u8],
        cell: Cell<'_>,
    ) -> Result<bool, Failure> {
        let Some((id, _)) = self.header.split else {
            let mut is_new = false;
            self.update_packed(ctx, member, |old| {
                is_new = old.is_none();
                Ok(MemberChange::Put(cell))
            })?;
            return Ok(is_new);
        };

        let kind = self.header.kind;
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        let replaced = ctx.editor().replace_element(&raw, encode_element(kind, member, cell))?;
        let old_expiry = match &replaced {
            Some(stored) => element(kind, &raw[SORT_KEY_AT..], stored)?.1.expiry,
            None => {
                self.resize(1);
                None
            }
        };
        self.update_expiry_index(ctx, id, &raw[SORT_KEY_AT..], old_expiry, cell.expiry)?;
        Ok(replaced.is_none())
    }

    /// Adds a member to a set. The caller must ensure that it is not already present.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn add_unknown(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Outcome {
        let cell = Cell::default();
        let Some((id, _)) = self.header.split else {
            self.put_packed(None, member, cell);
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
    /// Any storage error.
    pub(in crate::command) fn remove_member(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Result<bool, Failure> {
        let mut found = false;
        self.update(ctx, member, |old| {
            found = old.is_some();
            Ok(MemberChange::Remove)
        })?;
        Ok(found)
    }

    /// Removes a member. The caller must ensure that it exists and has no expiry.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn remove_known(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Outcome {
        let Some((id, _)) = self.header.split else { return self.update(ctx, member, |_| Ok(MemberChange::Remove)) };
        let mut raw = ctx.element_key(id);
        format::put_member_key(&mut raw, member);
        ctx.delete_element(&raw);
        self.resize(-1);
        Ok(())
    }

    /// Writes the record if it has changed, or removes the key if the table is empty. Record the command's keyspace
    /// events before calling this.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(in crate::command) fn save(mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if !self.changed {
            return Ok(());
        }
        self.split_if_large(ctx)?;
        if self.header.split.map_or(self.packed.bytes().is_empty(), |(_, size)| size == 0) {
            return ctx.delete(self.key).map(drop);
        }

        if let Some((_, size)) = self.header.split
            && size <= REWRITE_MEMBERS_MAX
            && u64::from(self.removed) > REWRITE_FACTOR * size + hooks::limit("cmd.hashed_worn", REWRITE_SLACK)
        {
            self.rewrite(ctx)?;
        }

        if self.header.split.is_none() {
            return self.packed.save(ctx, self.key, self.header);
        }
        ctx.put_record(self.key, self.header, &[&format::encode_removed(self.removed)])
    }

    // --- packed ---

    fn entries(&self) -> Entries<'_> {
        Entries {
            items: packed::items(self.packed.bytes()),
            kind: self.header.kind,
            has_expiries: self.header.fields.is_some(),
        }
    }

    /// Returns the number of items after each packed member.
    fn cell_items(&self) -> usize {
        packed::extra_items_per_member(&self.header)
    }

    /// Finds a member of a packed table.
    #[inline]
    fn locate(&self, member: &[u8]) -> Result<Option<PackedMember<'_>>, Failure> {
        let found = if self.is_intset() {
            self.packed.find_integer(member)
        } else {
            self.packed.find(self.cell_items(), member)
        };
        let Some(at) = found? else { return Ok(None) };
        Entries { items: packed::items_from(self.packed.bytes(), at), ..self.entries() }.next().transpose()
    }

    /// Overwrites the byte range `old` with the encoded member, or appends the member if it is new.
    fn put_packed(&mut self, old: Option<Range<usize>>, member: &[u8], cell: Cell<'_>) {
        self.scratch.clear();
        self.scratch.reserve(member.len() + cell.value.len() + 16);
        format::put_packed(&mut self.scratch, self.header.kind, self.header.fields.is_some(), member, cell);
        match old {
            Some(range) => self.packed.replace(range, &self.scratch),
            None => self.packed.insert(self.packed.bytes().len(), member, &self.scratch),
        }
        self.changed = true;
    }

    fn update_packed<'v>(
        &mut self,
        ctx: &mut Ctx<'_>,
        member: &[u8],
        decide: impl FnOnce(Option<Cell<'_>>) -> Result<MemberChange<'v>, Failure>,
    ) -> Outcome {
        let found = self.locate(member)?;
        let old = found.as_ref().map(|entry| entry.cell);
        let old_expiry = old.and_then(|cell| cell.expiry);
        let mut value = Vec::new();
        let change = decide(old)?.with_value(old, &mut value);
        let mut range = found.map(|entry| entry.range);

        let mut expiry = None;
        match change {
            MemberChange::Keep | MemberChange::Expire(_) => return Ok(()),
            MemberChange::Remove => {
                let Some(range) = range else { return Ok(()) };
                self.packed.remove(range);
                self.changed = true;
            }
            MemberChange::Put(cell) => {
                if cell.expiry.is_some() && self.header.fields.is_none() {
                    // Every field gets an expiry item, so the positions change.
                    self.repack(true)?;
                    range = self.locate(member)?.map(|entry| entry.range);
                }
                self.put_packed(range, member, cell);
                expiry = cell.expiry;
            }
        }

        if old_expiry.is_some() && old_expiry == self.header.fields {
            self.find_next_expiry()?;
        }
        self.header.fields = self.header.fields.into_iter().chain(expiry).min();
        self.split_if_large(ctx)
    }

    fn split_if_large(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        // A corrupt payload is reported by the split.
        let len = || self.len().unwrap_or(u64::MAX);
        let keeps_encoding =
            self.header.split.is_some() || packed::fits(ctx, self.header.encoding, self.packed.bytes().len(), len);
        if keeps_encoding { Ok(()) } else { self.split(ctx) }
    }

    /// Recomputes a packed table's earliest expiry, and drops the expiry items if no field expires.
    fn find_next_expiry(&mut self) -> Outcome {
        let mut next = None;
        for entry in self.entries() {
            next = next.into_iter().chain(entry?.cell.expiry).min();
        }
        if next.is_none() {
            return self.repack(false);
        }
        self.header.fields = next;
        Ok(())
    }

    /// Repacks the members, with or without expiry items. None of them may have an expiry.
    fn repack(&mut self, has_expiries: bool) -> Outcome {
        let mut items = Vec::with_capacity(self.packed.bytes().len() + self.len()? as usize);
        for entry in self.entries() {
            let PackedMember { member, cell, .. } = entry?;
            format::put_packed(&mut items, self.header.kind, has_expiries, member, cell);
        }
        self.packed.replace(0..self.packed.bytes().len(), &items);
        self.header.fields = has_expiries.then_some(u64::MAX);
        Ok(())
    }

    /// Removes the expired fields of a packed table. Returns the count.
    fn remove_due_packed(&mut self, ctx: &mut Ctx<'_>) -> Result<usize, Failure> {
        let mut expired = self.entries().collect::<Result<Vec<_>, _>>()?;
        expired.retain(|entry| entry.cell.expiry.is_some_and(|expiry| expiry <= ctx.now_ms));
        if ctx.is_logged() {
            ctx.log().push(&words(b"HDEL", self.key, expired.iter().map(|entry| entry.member)));
        }

        // Remove back to front, so that the remaining ranges stay valid.
        let ranges: Vec<_> = expired.into_iter().rev().map(|entry| entry.range).collect();
        for range in &ranges {
            self.packed.remove(range.clone());
        }
        self.find_next_expiry()?;
        Ok(ranges.len())
    }

    // --- split ---

    /// Converts the packed members into elements under a new id.
    fn split(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let id = ctx.new_id(self.key)?;
        let mut size = 0;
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

        self.packed = PackedItems::default();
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
        let change = decide(old)?.with_value(old, &mut value);
        let old = old.map(|cell| cell.expiry);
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
        self.update_expiry_index(ctx, id, &raw[SORT_KEY_AT..], old.flatten(), new)
    }

    fn resize(&mut self, change: i64) {
        let (id, size) = self.header.split.expect("only split tables keep their size");
        let size = size.checked_add_signed(change).expect("the length includes every existing member");
        self.header.split = Some((id, size));
        self.removed = self.removed.saturating_add(u32::from(change < 0));
        self.changed = true;
    }

    /// Moves a field's expiry index entry from `old` to `new`, and updates the table's earliest expiry.
    #[inline]
    fn update_expiry_index(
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
            Some(next) if old == Some(next) => earliest_expiry(ctx, id, next)?,
            next => next,
        };
        let next = next.into_iter().chain(new).min();
        self.changed |= self.header.fields != next;
        self.header.fields = next;
        Ok(())
    }

    /// Rewrites a tombstone-heavy table, either packed or under a new id. Tables with very large values are left alone
    /// for now.
    fn rewrite(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let kind = self.header.kind;
        let has_expiries = self.header.fields.is_some();
        let mut payload = Vec::new();
        let mut len = 0;
        self.walk(ctx, 0, &mut |_, member, cell| {
            format::put_packed(&mut payload, kind, has_expiries, member, cell);
            len += 1;
            if payload.len() > REWRITE_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.removed = 0;
        if payload.len() > REWRITE_BYTES_MAX {
            // The counter restarts under the same id, so a stale sample could later appear valid.
            let sample = self.header.split.and_then(|(id, _)| ctx.companions().take::<Sample>(id));
            drop(sample);
            return Ok(());
        }

        self.header.split = None;
        self.packed = PackedItems::new(payload, len);
        self.split_if_large(ctx)
    }

    // --- times ---

    /// Hides the expired fields of a split table from [`find`](Self::find), [`walk`](Self::walk) and scans. The table
    /// must not change.
    pub(in crate::command) fn hide_due(&mut self, now_ms: u64) {
        self.hidden_until = Some(now_ms);
    }

    fn shows(&self, cell: &Cell<'_>) -> bool {
        is_shown(cell, self.hidden_until)
    }

    /// Counts the members that are not hidden.
    pub(in crate::command) fn shown_len(&self, ctx: &Ctx<'_>) -> Result<u64, Failure> {
        let Some(((id, mut size), now_ms)) = self.header.split.zip(self.hidden_until) else { return self.len() };
        let low = time_key(ctx, id, self.header.fields.unwrap_or(0), &[]);
        let high = time_key(ctx, id, now_ms.saturating_add(1), &[]);
        if let Some(hidden) = ctx.element_index().count(&low, &high) {
            return Ok(size - hidden);
        }
        let mut walk = ctx.elements(&low, &high, false)?;
        while walk.next()?.is_some() {
            size = size.checked_sub(1).ok_or_else(walk::wrong_length)?;
        }
        Ok(size)
    }

    /// Removes up to `limit` expired fields. Returns the count.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn remove_due(&mut self, ctx: &mut Ctx<'_>, limit: usize) -> Result<usize, Failure> {
        let now_ms = ctx.now_ms;
        let Some(next) = self.header.fields.filter(|&next| next <= now_ms) else { return Ok(0) };
        self.changed = true;
        let Some((id, size)) = self.header.split else { return self.remove_due_packed(ctx) };
        let mut expired = Found::default();
        let low = time_key(ctx, id, next, &[]);
        let high = time_key(ctx, id, now_ms.saturating_add(1), &[]);
        let mut walk = ctx.elements(&low, &high, false)?;
        while expired.len() < limit
            && let Some((raw, _)) = walk.next()?
        {
            ctx.reserve(Use::Scratch, raw.len())?.keep();
            expired.push(raw);
        }

        drop(walk);
        if expired.len() as u64 == size {
            // Saving the table removes the key with all its elements.
            ctx.log().push(&[b"DEL", self.key]);
            self.header.split = Some((id, 0));
            self.header.fields = None;
            return Ok(expired.len());
        }

        for raw in expired.iter() {
            let mut member = ctx.element_key(id);
            member.push(format::MEMBERS);
            member.extend_from_slice(parse_expiry_key(raw)?.1);
            if ctx.is_logged()
                && let Some(stored) = ctx.element(&member)?
            {
                ctx.log().push(&[b"HDEL", self.key, element(self.header.kind, &member[SORT_KEY_AT..], &stored)?.0]);
            }
            ctx.delete_element(&member);
            ctx.reserve_changes()?;
            self.resize(-1);
        }

        if expired.len() as u64 > hooks::limit("cmd.times_deleted", SINGLE_DELETES_MAX) {
            ctx.delete_elements(&low, &[expired.get(expired.len() - 1), &[0]].concat());
        } else {
            for raw in expired.iter() {
                ctx.delete_element(raw);
            }
        }
        self.header.fields = earliest_expiry(ctx, id, next)?;
        Ok(expired.len())
    }
}

fn is_shown(cell: &Cell<'_>, hidden_until: Option<u64>) -> bool {
    cell.expiry.zip(hidden_until).is_none_or(|(expiry, now_ms)| expiry > now_ms)
}

/// Returns the expiry index key for the field at `sort_key`.
fn time_key(ctx: &Ctx<'_>, id: u64, expiry: u64, sort_key: &[u8]) -> Vec<u8> {
    let mut raw = ctx.element_key(id);
    format::put_time_key(&mut raw, expiry, sort_key);
    raw
}

/// Parses an expiry index key into the expiry and sort key.
fn parse_expiry_key(raw: &[u8]) -> Result<(u64, &[u8]), Failure> {
    Ok(format::parse_time(&raw[SORT_KEY_AT - 1..]).ok_or_else(|| damaged("malformed field expiry time"))?)
}

/// Returns the earliest field expiry at or after `from`.
fn earliest_expiry(ctx: &Ctx<'_>, id: u64, from: u64) -> Result<Option<u64>, Failure> {
    let mut end = ctx.element_key(id);
    end.push(format::TIMES + 1);
    let mut walk = ctx.elements(&time_key(ctx, id, from, &[]), &end, false)?;
    walk.next()?.map(|(raw, _)| Ok(parse_expiry_key(raw)?.0)).transpose()
}

/// Reads the element at `sort_key`.
#[inline]
fn element<'a>(kind: Kind, sort_key: &'a [u8], stored: &'a [u8]) -> Result<(&'a [u8], Cell<'a>), Failure> {
    Ok(decode_element(kind, sort_key, stored).ok_or_else(|| damaged("malformed hash or set element"))?)
}

/// A member of a packed table.
struct PackedMember<'a> {
    member: &'a [u8],
    cell: Cell<'a>,
    /// The member's byte range in the payload.
    range: Range<usize>,
}

/// An iterator over a packed table's members.
struct Entries<'a> {
    items: packed::Items<'a>,
    kind: Kind,
    has_expiries: bool,
}

impl<'a> Entries<'a> {
    fn item(&mut self) -> Result<&'a [u8], Failure> {
        self.items.next().ok_or_else(|| damaged("a packed field is truncated"))?
    }

    fn rest(&mut self, start: usize, member: &'a [u8]) -> Result<PackedMember<'a>, Failure> {
        let value = if self.kind == Kind::Hash { self.item()? } else { &[] };
        let expiry = if self.has_expiries {
            format::decode_packed_time(self.item()?).ok_or_else(|| damaged("malformed packed field expiry time"))?
        } else {
            None
        };
        Ok(PackedMember { member, cell: Cell { value, expiry }, range: start..self.items.position() })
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
