//! Ordered iteration over one table, or over several in lockstep.

use super::format::{self, Cell, SORT_KEY_AT};
use super::{PackedMember, Table, element, is_shown};
use crate::command::db::{Ctx, ElementCursor, Merged, StepBudget, damaged};
use crate::command::model::format::{Encoding, Kind};
use crate::command::model::number::parse_integer;
use crate::command::types::{member, packed};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

/// How many times to advance an iterator before falling back to a seek.
const STEPS_MAX: usize = 8;

/// A callback that receives each member's hash, name and cell. The hash is 0 in a packed table.
pub(in crate::command) type Visit<'v> = dyn FnMut(u32, &[u8], Cell<'_>) -> ControlFlow<()> + 'v;

impl Table<'_> {
    /// Visits members with a hash of at least `from` until `visit` breaks. Split tables are visited in hash order,
    /// packed tables in insertion order, and packed integers in numeric order.
    ///
    /// # Errors
    /// Any storage error. Earlier members were visited.
    pub(in crate::command) fn walk(&self, ctx: &Ctx<'_>, from: u32, visit: &mut Visit<'_>) -> Outcome {
        self.walk_below(ctx, from, None, &mut |hash, member, cell| match self.shows(&cell) {
            true => visit(hash, member, cell),
            false => ControlFlow::Continue(()),
        })
    }

    /// Visits members from hash `from` until the step budget runs out. Returns the hash to resume at, if any.
    pub(in crate::command) fn visit_step(
        &self,
        ctx: &Ctx<'_>,
        from: u32,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Option<u32>, Failure> {
        let mut budget = ctx.steps().budget();
        let mut last = None;
        let mut next = None;
        self.walk(ctx, from, &mut |hash, member, _| {
            if last.is_some_and(|last| hash != last) {
                next = Some(hash);
                return ControlFlow::Break(());
            }
            visit(member);
            last = budget.spend(member.len()).is_break().then_some(hash);
            ControlFlow::Continue(())
        })?;
        Ok(next)
    }

    /// Completes a reply by passing each member and its value to `encode`. Fails unless there are `len` members, as
    /// announced in the reply's header, because the client would wait for the missing ones.
    pub(in crate::command) fn reply_all(
        &self,
        ctx: &Ctx<'_>,
        len: u64,
        out: &mut Encoder,
        encode: impl Fn(&[u8], &[u8], &mut Encoder) + Send + Sync + 'static,
    ) -> Outcome {
        let Some((id, _)) = self.header.split else {
            return self.walk(ctx, 0, &mut |_, member, cell| {
                encode(member, cell.value, out);
                ControlFlow::Continue(())
            });
        };

        let kind = self.header.kind;
        let hidden_until = self.hidden_until;
        let (low, high) = member_keys(ctx, id, 0, None);
        let mut cursor = ElementCursor::new(low, high, false, u64::MAX);
        let mut encoded = 0;
        let mut write_chunk = move |ctx: &Ctx<'_>, budget: StepBudget, out: &mut Encoder| {
            let is_complete = cursor.visit(ctx, budget, |raw, stored| {
                let (member, cell) = element(kind, &raw[SORT_KEY_AT..], stored)?;
                if is_shown(&cell, hidden_until) {
                    encode(member, cell.value, out);
                    encoded += 1;
                }
                Ok(())
            })?;
            if encoded > len || is_complete && encoded < len { Err(wrong_length()) } else { Ok(is_complete) }
        };
        if write_chunk(ctx, ctx.steps().budget(), out)? {
            return Ok(());
        }
        ctx.reply_rest(Some(id), 0, out, move |ctx, budget, out| write_chunk(ctx, budget, out))
    }

    /// Returns an exclusive upper hash bound for one scan call if many tombstones follow `from`, to limit the work per
    /// call.
    pub(super) fn scan_end(&self, ctx: &Ctx<'_>, from: u32, count: i64) -> Result<Option<u32>, Failure> {
        let Some((id, _)) = self.header.split else { return Ok(None) };
        let (low, high) = member_keys(ctx, id, from, None);
        Ok(ctx.horizon(&low, &high, count)?.and_then(|raw| format::hash_of(&raw[SORT_KEY_AT..]).checked_add(1)))
    }

    /// Like [`walk`](Self::walk), but includes expired fields. A split table is visited only up to the hash `end`,
    /// exclusive.
    pub(super) fn walk_below(&self, ctx: &Ctx<'_>, from: u32, end: Option<u32>, visit: &mut Visit<'_>) -> Outcome {
        let Some((id, _)) = self.header.split else { return self.walk_packed(from, visit) };
        let (low, high) = member_keys(ctx, id, from, end);
        let mut walk = ctx.elements(&low, &high, false)?;
        while let Some((raw, stored)) = walk.next()? {
            let sort_key = &raw[SORT_KEY_AT..];
            let (member, cell) = element(self.header.kind, sort_key, stored)?;
            if visit(format::hash_of(sort_key), member, cell).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether Redis would return the members in numeric order, which some applications rely on.
    pub(in crate::command) fn is_intset(&self) -> bool {
        self.header.kind == Kind::Set && self.header.encoding == Encoding::ByValue
    }

    fn walk_packed(&self, from: u32, visit: &mut Visit<'_>) -> Outcome {
        // A scan may have begun while the table was split.
        let mut visit_entry = |PackedMember { member, cell, .. }| match from == 0 || member::hash(member) >= from {
            true => visit(0, member, cell),
            false => ControlFlow::Continue(()),
        };

        if self.is_intset() {
            let mut entries = Vec::with_capacity(self.len()? as usize);
            for entry in self.entries() {
                entries.push(entry?);
            }
            entries.sort_by_cached_key(|entry| parse_integer(entry.member));
            for entry in entries {
                if visit_entry(entry).is_break() {
                    break;
                }
            }
            return Ok(());
        }

        for entry in self.entries() {
            if visit_entry(entry?).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Lists the members of a packed set in insertion order.
    pub(in crate::command) fn packed_members(&self) -> impl Iterator<Item = Result<&[u8], Failure>> {
        debug_assert!(self.header.kind == Kind::Set && self.header.split.is_none());
        packed::items(self.packed.bytes())
    }
}

#[cold]
pub(super) fn wrong_length() -> Failure {
    damaged("a hash or set does not have its recorded length: delete the key, or run `aidb repair`").into()
}

/// Returns the store key range for members with hashes in `from..end`.
fn member_keys(ctx: &Ctx<'_>, id: u64, from: u32, end: Option<u32>) -> (Vec<u8>, Vec<u8>) {
    let mut low = ctx.element_key(id);
    let mut high = ctx.element_key(id);
    format::put_hash_key(&mut low, from);
    match end {
        Some(end) => format::put_hash_key(&mut high, end),
        None => high.push(format::TIMES),
    }
    (low, high)
}

/// A list of byte strings stored in one contiguous buffer.
#[derive(Debug, Default)]
pub(in crate::command) struct Found {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Found {
    /// Adds a string.
    pub(in crate::command) fn push(&mut self, found: &[u8]) {
        self.bytes.extend_from_slice(found);
        self.ends.push(self.bytes.len());
    }

    /// Removes every string.
    pub(in crate::command) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
    }

    /// Returns the allocated size in bytes.
    pub(in crate::command) fn bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<usize>()
    }

    /// Returns the total length of the strings.
    pub(in crate::command) fn text_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of strings.
    pub(in crate::command) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the string at index `at`.
    pub(in crate::command) fn get(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[at]]
    }

    /// Lists the strings.
    pub(in crate::command) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|at| self.get(at))
    }

    /// Replies with each string.
    pub(in crate::command) fn reply(&self, out: &mut Encoder) {
        for found in self.iter() {
            out.bulk(found);
        }
    }
}

/// Iterates over one split set, or the union of several packed sets, ordered by hash and then name.
pub(in crate::command) struct Ordered<'t> {
    /// The current member's sort key; empty at the end.
    sort_key: Vec<u8>,
    /// The current member, if it is too long to fit in its sort key.
    long_member: Vec<u8>,
    source: Source<'t>,
}

enum Source<'t> {
    Packed(std::vec::IntoIter<(Vec<u8>, &'t [u8])>),
    Split { walk: Merged<'t>, prefix: Vec<u8> },
}

impl<'t> Ordered<'t> {
    /// Creates iterators that together return every member of `sets`: one for each split set, and one for all packed
    /// sets.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn all(ctx: &'t Ctx<'_>, sets: &[&'t Table<'_>]) -> Result<Vec<Ordered<'t>>, Failure> {
        let mut walks = Vec::new();
        let mut packed = Vec::new();
        for set in sets {
            let Some((id, _)) = set.header.split else {
                for entry in set.entries() {
                    let mut sort_key = Vec::new();
                    let member = entry?.member;
                    format::put_sort_key(&mut sort_key, member);
                    packed.push((sort_key, member));
                }
                continue;
            };

            let mut prefix = ctx.element_key(id);
            let mut high = ctx.element_key(id);
            prefix.push(format::MEMBERS);
            high.push(format::TIMES);
            let walk = ctx.elements(&prefix, &high, false)?;
            walks.push(Ordered::begin(Source::Split { walk, prefix })?);
        }

        packed.sort_unstable();
        packed.dedup();
        if !packed.is_empty() {
            walks.push(Ordered::begin(Source::Packed(packed.into_iter()))?);
        }
        Ok(walks)
    }

    fn begin(source: Source<'t>) -> Result<Ordered<'t>, Failure> {
        let mut walk = Ordered { sort_key: Vec::new(), long_member: Vec::new(), source };
        walk.next()?;
        Ok(walk)
    }

    /// Returns the current member's sort key; `None` at the end.
    pub(in crate::command) fn sort_key(&self) -> Option<&[u8]> {
        (!self.sort_key.is_empty()).then_some(&self.sort_key[..])
    }

    /// Returns the current member.
    pub(in crate::command) fn member(&self) -> &[u8] {
        if self.long_member.is_empty() { &self.sort_key[4..] } else { &self.long_member }
    }

    /// Moves to the next member.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn next(&mut self) -> Outcome {
        self.sort_key.clear();
        self.long_member.clear();
        let member = match &mut self.source {
            Source::Packed(members) => {
                let Some((sort_key, member)) = members.next() else { return Ok(()) };
                self.sort_key = sort_key;
                member
            }
            Source::Split { walk, .. } => {
                let Some((raw, stored)) = walk.next()? else { return Ok(()) };
                self.sort_key.extend_from_slice(&raw[SORT_KEY_AT..]);
                element(Kind::Set, &raw[SORT_KEY_AT..], stored)?.0
            }
        };
        if self.sort_key[4..] != *member {
            self.long_member.extend_from_slice(member);
        }
        Ok(())
    }

    /// Moves to the member at `sort_key`, or to the first one after it. Returns whether the member at `sort_key`
    /// exists.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn seek(&mut self, sort_key: &[u8]) -> Result<bool, Failure> {
        let mut steps = 0;
        while !self.sort_key.is_empty() && self.sort_key[..] < *sort_key {
            if steps == STEPS_MAX
                && let Source::Split { walk, prefix } = &mut self.source
            {
                walk.seek(&[prefix, sort_key].concat())?;
            }
            steps += 1;
            self.next()?;
        }
        Ok(self.sort_key[..] == *sort_key)
    }
}
