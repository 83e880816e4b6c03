//! [`List`]: a handle to the list at a key, in any encoding. Commands see elements and indexes, never positions or
//! encoded bytes.
//!
//! A command opens the list, validates its arguments, makes its changes and must then call [`List::store`]. A list is
//! `packed` up to 64 elements and 2 KiB, and split into one store entry per element beyond that. It can be packed again
//! only when it is rewritten, which happens once less than a quarter of its positions are occupied.
//!
//! **Store operations** on a split list: a push takes 1 read and 2 writes, a pop 2 reads and 2 writes, and an element
//! lookup 2 reads. A range takes one read and one scan.

use super::cached_ends::{CachedEnds, ITEMS_MAX};
use super::format::{ElementPosition, LIMITS, ListLimits, Payload};
use super::span::{End, Span};
use super::weight::Weight;
use crate::command::db::{Class, Ctx, ElementCursor, Use, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::types::member_table::Found;
use crate::command::types::packed::{self, Opened, PackedItems};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::coding::varint_len;
use std::ops::ControlFlow;

/// Receives each element, and returns whether to continue.
pub(super) type OnItem<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// A handle to the list at a key. Changes must be saved with `store`.
pub(in crate::command) struct List<'k> {
    key: &'k [u8],
    expiry: Option<u64>,
    repr: Repr,
    weight: Weight,
    limits: ListLimits,
}

enum Repr {
    /// The element count and the encoded elements.
    Packed(u64, PackedItems),
    Split(Span),
}

impl<'k> List<'k> {
    /// Opens the list at `key`, if there is one.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<List<'k>>, Failure> {
        List::open_with(ctx, key, LIMITS)
    }

    /// Creates an empty list for a new key.
    pub(in crate::command) fn new(key: &'k [u8]) -> List<'k> {
        List::new_with(key, LIMITS)
    }

    pub(super) fn new_with(key: &'k [u8], limits: ListLimits) -> List<'k> {
        List { key, expiry: None, repr: Repr::Packed(0, PackedItems::default()), weight: Weight::EMPTY, limits }
    }

    pub(super) fn open_with(ctx: &mut Ctx<'_>, key: &'k [u8], limits: ListLimits) -> Result<Option<List<'k>>, Failure> {
        let Some((header, opened)) = packed::open(ctx, key, Kind::List)? else { return Ok(None) };
        let (repr, weight) = match opened {
            Opened::Packed(packed) => (Repr::Packed(packed.len(0)?, packed), Weight::EMPTY),
            Opened::Split(payload) => {
                let payload = Payload::decode(&payload).ok_or_else(|| damaged("malformed list record"))?;
                let split = header.split.expect("the record is split");
                (Repr::Split(Span::open(split, &payload, limits)), Weight::stored(payload.weight))
            }
        };
        Ok(Some(List { key, expiry: header.expiry, repr, weight, limits }))
    }

    /// Returns the number of elements.
    pub(in crate::command) fn len(&self) -> u64 {
        match &self.repr {
            Repr::Packed(len, _) => *len,
            Repr::Split(span) => span.len,
        }
    }

    /// Saves the list, or removes its key if it is empty.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(in crate::command) fn store(mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if self.len() == 0 {
            // A split list has deleted its elements already.
            match &self.repr {
                Repr::Packed(_, packed) if packed.is_detached() => {
                    ctx.remove(self.key)?;
                }
                _ => ctx.remove_record(self.key)?,
            }
            ctx.notify(self.key, Class::Generic, "del");
            return Ok(());
        }

        if matches!(&self.repr, Repr::Split(span) if span.is_fragmented()) {
            self.rewrite(ctx, |_, _| true)?;
        }
        let header = Header { expiry: self.expiry, ..Header::new(Kind::List) };
        match self.repr {
            Repr::Packed(_, packed) => packed.save(ctx, self.key, header),
            Repr::Split(span) => {
                let encoding = if self.weight.is_counted() { Encoding::ByValue } else { Encoding::Raw };
                let Span { first, last, uneven, .. } = span;
                let payload = Payload { first, last, uneven, weight: self.weight.to_store() };
                let header = Header { split: Some((span.id, span.len)), encoding, ..header };
                ctx.put_record(self.key, header, &[&payload.encode()])
            }
        }
    }

    // --- reading ---

    /// Visits elements from an existing index until `visit_item` breaks, in reverse if `from` is the right end.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn walk(&self, ctx: &Ctx<'_>, index: u64, from: End, visit_item: OnItem<'_>) -> Outcome {
        match &self.repr {
            Repr::Split(span) => span.walk(ctx, index, from, &mut |_, item| visit_item(item)),
            Repr::Packed(_, packed) => {
                let mut items = packed::items(packed.bytes()).collect::<Result<Vec<_>, _>>()?;
                if from == End::Right {
                    items.truncate(index as usize + 1);
                    items.reverse();
                } else {
                    items.drain(..index as usize);
                }

                for item in items {
                    if visit_item(item).is_break() {
                        break;
                    }
                }
                Ok(())
            }
        }
    }

    /// Visits `count` elements starting at `index`. The range must be in bounds.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn range(
        &self,
        ctx: &Ctx<'_>,
        index: u64,
        count: u64,
        from: End,
        visit_item: &mut dyn FnMut(&[u8]),
    ) -> Outcome {
        if count == 1
            && let Repr::Split(span) = &self.repr
        {
            visit_item(&span.get(ctx, span.locate(ctx, index)?.location)?);
            return Ok(());
        }

        let mut left = count;
        if left > 0 {
            self.walk(ctx, index, from, &mut |item| {
                visit_item(item);
                left -= 1;
                if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        if left == 0 { Ok(()) } else { Err(damaged("a list has fewer elements than its recorded length").into()) }
    }

    /// Visits the element at `index`, which must be in bounds.
    pub(super) fn get(&self, ctx: &mut Ctx<'_>, index: u64, visit_item: &mut dyn FnMut(&[u8])) -> Outcome {
        let Repr::Split(span) = &self.repr else { return self.range(ctx, index, 1, End::Left, visit_item) };
        let location = span.seek(ctx, index)?;
        visit_item(&span.get(ctx, location)?);
        Ok(())
    }

    /// Like [`range`](Self::range), but stops after one step. Returns a cursor over the remaining elements, if any.
    fn first_step(
        &self,
        ctx: &mut Ctx<'_>,
        index: u64,
        count: u64,
        from: End,
        visit_item: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<ElementCursor>, Failure> {
        if count == 1 {
            return self.get(ctx, index, visit_item).map(|()| None);
        }
        let (Repr::Split(span), 2..) = (&self.repr, count) else {
            return self.range(ctx, index, count, from, visit_item).map(|()| None);
        };
        let mut cursor = span.cursor(ctx, index, count, from)?;
        let is_complete = cursor.visit(ctx, ctx.steps().budget(), |_, item| {
            visit_item(item);
            Ok(())
        })?;
        Ok((!is_complete).then_some(cursor))
    }

    /// Replies with `count` elements starting at `index`. The range must be in bounds.
    pub(super) fn reply_range(&self, ctx: &mut Ctx<'_>, index: u64, count: u64, out: &mut Encoder) -> Outcome {
        let rest = self.range_again(ctx, index, count, &mut |item| out.bulk(item))?;
        reply_rest(ctx, rest, out)
    }

    /// Like [`first_step`](Self::first_step) from the left, but caches an on-disk list's ends for repeated reads.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn range_again(
        &self,
        ctx: &mut Ctx<'_>,
        index: u64,
        count: u64,
        visit_item: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<ElementCursor>, Failure> {
        let trailing = self.len() - index - count;
        let (end, end_offset) = if index <= trailing { (End::Left, index) } else { (End::Right, trailing) };
        let id = match &self.repr {
            Repr::Split(span) if end_offset + count <= ITEMS_MAX as u64 && !ctx.is_in_place() => span.id,
            _ => return self.first_step(ctx, index, count, End::Left, visit_item),
        };
        let mut ends = CachedEnds::take(ctx, id).unwrap_or_default();
        let (from, to) = (end_offset as usize, (end_offset + count) as usize);

        let mut rest = None;
        if ends.end(end).items().len() >= to {
            let wanted = ends.end(end).items().take(to).skip(from);
            match end {
                End::Left => {
                    for item in wanted {
                        visit_item(item);
                    }
                }
                End::Right => {
                    for item in wanted.rev() {
                        visit_item(item);
                    }
                }
            }
        } else if end_offset > 0 {
            rest = self.first_step(ctx, index, count, End::Left, visit_item)?;
        } else {
            let mut items = Vec::with_capacity(to);
            rest = self.first_step(ctx, index, count, End::Left, &mut |item| {
                visit_item(item);
                items.push(Box::from(item));
            })?;
            if end == End::Left {
                items.reverse();
            }
            if rest.is_none() {
                ends.end_mut(end).fill(items);
            }
        }
        ends.keep(ctx, id);
        Ok(rest)
    }

    // --- changing ---

    /// Pushes each of `items` onto `end`, in order.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn push(&mut self, ctx: &mut Ctx<'_>, end: End, items: &[&[u8]]) -> Outcome {
        let bytes: usize = items.iter().map(|item| varint_len(item.len() as u64) + item.len()).sum();
        if let Repr::Packed(len, packed) = &mut self.repr {
            let old_bytes = packed.bytes().len();
            if *len + items.len() as u64 <= self.limits.items && old_bytes + bytes <= self.limits.bytes {
                let mut added = Vec::with_capacity(bytes);
                for index in 0..items.len() {
                    packed::put(&mut added, items[if end == End::Left { items.len() - 1 - index } else { index }]);
                }

                let at = if end == End::Left { 0 } else { old_bytes };
                *len += items.len() as u64;
                packed.splice(at..at, &added, *len);
                return Ok(());
            }
            self.split(ctx)?;
        }

        let Repr::Split(span) = &mut self.repr else { unreachable!("it was split above") };
        self.weight.add(items.iter().copied());
        CachedEnds::change(ctx, span.id, |ends| {
            for item in items {
                ends.end_mut(end).push((*item).into());
            }
        });
        for item in items {
            span.push(ctx, end, item)?;
        }
        Ok(())
    }

    /// Appends elements to a list that the running command has created, and takes a step.
    pub(in crate::command) fn push_step(&mut self, ctx: &mut Ctx<'_>, items: &Found) -> Outcome {
        self.push(ctx, End::Right, &items.iter().collect::<Vec<_>>())?;
        if let Repr::Split(span) = &self.repr { ctx.builder().step(self.key, span.id) } else { Ok(()) }
    }

    /// Replies with `count` elements from an end, and removes them.
    pub(super) fn reply_popped(&mut self, ctx: &mut Ctx<'_>, end: End, count: u64, out: &mut Encoder) -> Outcome {
        if count == 1 || self.weight.is_counted() {
            return self.pop(ctx, end, count, &mut |item| out.bulk(item));
        }
        let index = if end == End::Left { 0 } else { self.len() - 1 };
        let rest = self.first_step(ctx, index, count, end, &mut |item| out.bulk(item))?;
        reply_rest(ctx, rest, out)?;
        self.cut(ctx, end, count)
    }

    /// Visits `count` elements from an end, and removes them.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn pop(
        &mut self,
        ctx: &mut Ctx<'_>,
        end: End,
        count: u64,
        visit_item: &mut dyn FnMut(&[u8]),
    ) -> Outcome {
        let index = if end == End::Left { 0 } else { self.len() - 1 };
        let mut weight = self.weight;
        let mut visit_item = |item: &[u8]| {
            weight.remove(item, 1);
            visit_item(item);
        };

        if let Repr::Split(span) = &mut self.repr
            && ctx.is_in_place()
            && count == 1
            && span.uneven == 0
        {
            visit_item(&span.pop_even(ctx, end)?);
            self.weight = weight;
            return Ok(());
        }

        let mut is_cached = false;
        if let Repr::Split(span) = &self.repr {
            CachedEnds::change(ctx, span.id, |ends| {
                let cached = ends.end(end).items();
                is_cached = cached.len() as u64 >= count;
                if is_cached {
                    for item in cached.take(count as usize) {
                        visit_item(item);
                    }
                }
            });
        }

        if !is_cached {
            self.range(ctx, index, count, end, &mut visit_item)?;
        }
        self.weight = weight;
        self.cut(ctx, end, count)
    }

    /// Trims the list to the indexes `from..to`, which must be in bounds.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn keep(&mut self, ctx: &mut Ctx<'_>, from: u64, to: u64) -> Outcome {
        let trailing = self.len() - to;
        if self.weight.is_counted() && matches!(self.repr, Repr::Split(_)) {
            let mut weight = self.weight;
            self.range(ctx, 0, from, End::Left, &mut |item| weight.remove(item, 1))?;
            if trailing > 0 {
                self.range(ctx, to, trailing, End::Left, &mut |item| weight.remove(item, 1))?;
            }
            self.weight = weight;
        }
        self.cut(ctx, End::Right, trailing)?;
        self.cut(ctx, End::Left, from.min(self.len()))
    }

    /// Removes elements from an end. The caller has already subtracted their weight.
    fn cut(&mut self, ctx: &mut Ctx<'_>, end: End, count: u64) -> Outcome {
        match &mut self.repr {
            Repr::Packed(..) if count == 0 => Ok(()),
            Repr::Packed(len, packed) => {
                let removed = match end {
                    End::Left => 0..offset(packed, count)?,
                    End::Right => offset(packed, *len - count)?..packed.bytes().len(),
                };
                *len -= count;
                packed.splice(removed, &[], *len);
                Ok(())
            }
            Repr::Split(span) => {
                CachedEnds::change(ctx, span.id, |ends| ends.cut(end, count, span.len - count));
                if count < span.len { span.cut(ctx, end, count) } else { span.clear(ctx) }
            }
        }
    }

    /// Replaces the element at `index`.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn set(&mut self, ctx: &mut Ctx<'_>, index: u64, item: &[u8]) -> Outcome {
        match &mut self.repr {
            Repr::Packed(_, packed) => {
                packed.replace(offset(packed, index)?..offset(packed, index + 1)?, &encode_item(item));
                self.split_if_large(ctx)
            }
            Repr::Split(span) => {
                CachedEnds::forget(ctx, span.id);
                let location = span.seek(ctx, index)?;
                if self.weight.is_counted() {
                    self.weight.add([item].into_iter());
                    self.weight.remove(&span.get(ctx, location)?, 1);
                }
                let raw = span.key(ctx, location);
                ctx.put_element(&raw, item.to_vec());
                Ok(())
            }
        }
    }

    /// Inserts an element on the given `side` of the one at index `pivot`.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn insert(&mut self, ctx: &mut Ctx<'_>, pivot: u64, side: End, item: &[u8]) -> Outcome {
        let index = pivot + u64::from(side == End::Right);
        if let Repr::Split(span) = &self.repr {
            CachedEnds::forget(ctx, span.id);
        }

        match &mut self.repr {
            Repr::Packed(len, packed) => {
                let at = offset(packed, index)?;
                *len += 1;
                packed.splice(at..at, &encode_item(item), *len);
                return self.split_if_large(ctx);
            }
            Repr::Split(span) if index == 0 => span.push(ctx, End::Left, item)?,
            Repr::Split(span) if index == span.len => span.push(ctx, End::Right, item)?,
            // The pivot is the neighbour on the other side.
            Repr::Split(span) => span.insert(ctx, index, side.other(), item.to_vec())?,
        }
        self.weight.add([item].into_iter());
        Ok(())
    }

    /// Removes up to `count` occurrences of `item`, searching from the given end. Returns the number removed.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn remove(&mut self, ctx: &mut Ctx<'_>, item: &[u8], from: End, count: u64) -> Result<u64, Failure> {
        let last = self.len() - 1;
        let start = if from == End::Left { 0 } else { last };
        let mut index = start;
        let mut found: Vec<(u64, ElementPosition)> = Vec::new();
        let found_max = if matches!(self.repr, Repr::Split(_)) {
            ctx.steps().deletions_max(size_of::<(u64, ElementPosition)>())
        } else {
            u64::MAX
        };
        let mut matches = 0;
        let mut last_match = start;
        let mut others = 0;
        let mut other_bytes = 0;
        let visit_item = &mut |location: ElementPosition, other: &[u8]| {
            if other == item {
                matches += 1;
                last_match = index;
                found.extend((matches <= found_max).then_some((index, location)));
            } else {
                others += 1;
                other_bytes += other.len();
            }
            index = if from == End::Left { index + 1 } else { index.wrapping_sub(1) };
            if matches == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        match &self.repr {
            Repr::Split(span) => span.walk(ctx, start, from, visit_item)?,
            Repr::Packed(..) => self.walk(ctx, start, from, &mut |other| visit_item(ElementPosition::at(0), other))?,
        }

        self.weight.remove(item, matches);
        let searched = start.min(last_match)..=start.max(last_match);
        let is_split = matches!(self.repr, Repr::Split(_));
        if start.abs_diff(last_match) + 1 == matches {
            self.cut(ctx, from, matches)?;
        } else if matches > found_max
            || is_split && ctx.steps().should_rewrite(matches, self.len() - matches, other_bytes / others.max(1), 0)
        {
            drop(found);
            self.rewrite(ctx, |index, other| other != item || !searched.contains(&index))?;
        } else {
            if from == End::Right {
                found.reverse();
            }
            ctx.reserve(Use::Deletions(matches), 0)?;
            self.remove_found(ctx, &found)?;
        }
        Ok(matches)
    }

    /// Removes elements by index and location, in ascending order. Elements at the ends are cut off, so that they leave
    /// no holes.
    fn remove_found(&mut self, ctx: &mut Ctx<'_>, found: &[(u64, ElementPosition)]) -> Outcome {
        let len = self.len();
        let left = (0..).zip(found).take_while(|(number, (index, _))| number == index).count();
        let rest = &found[left..];
        let right = (1..).zip(rest.iter().rev()).take_while(|(number, (index, _))| len - number == *index).count();
        let middle = &rest[..rest.len() - right];
        match &mut self.repr {
            Repr::Split(span) => {
                CachedEnds::forget(ctx, span.id);
                span.punch(ctx, &middle.iter().map(|(_, location)| *location).collect::<Vec<_>>())?;
            }
            Repr::Packed(len, packed) => {
                for (index, _) in middle.iter().rev() {
                    *len -= 1;
                    packed.splice(offset(packed, *index)?..offset(packed, index + 1)?, &[], *len);
                }
            }
        }
        self.cut(ctx, End::Right, right as u64)?;
        self.cut(ctx, End::Left, left as u64)
    }

    // --- encodings ---

    fn split_if_large(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        match &self.repr {
            Repr::Packed(len, packed) if *len > self.limits.items || packed.bytes().len() > self.limits.bytes => {
                self.split(ctx)
            }
            _ => Ok(()),
        }
    }

    /// Converts a packed list to the split encoding.
    fn split(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let Repr::Packed(_, packed) = &self.repr else { return Ok(()) };
        let mut span = Span::empty(ctx.new_id(self.key)?, self.limits);
        self.weight = Weight::EMPTY;
        for item in packed::items(packed.bytes()) {
            let item = item?;
            self.weight.add([item].into_iter());
            span.push(ctx, End::Right, item)?;
        }
        self.repr = Repr::Split(span);
        Ok(())
    }

    /// Rewrites a split list, retaining the elements that `should_keep` accepts, and packs it if it is small enough.
    /// The old elements are deleted along with their collection id.
    fn rewrite(&mut self, ctx: &mut Ctx<'_>, should_keep: impl Fn(u64, &[u8]) -> bool) -> Outcome {
        let Repr::Split(span) = &self.repr else { unreachable!("only split lists are rewritten") };
        let mut cursor = span.cursor(ctx, 0, span.len, End::Left)?;
        *self = List { expiry: self.expiry, ..List::new_with(self.key, self.limits) };

        let mut index = 0;
        loop {
            let mut items = Found::default();
            let is_complete = cursor.visit(ctx, ctx.steps().budget(), |_, item| {
                if should_keep(index, item) {
                    items.push(item);
                }
                index += 1;
                Ok(())
            })?;
            self.push_step(ctx, &items)?;
            if is_complete {
                return Ok(());
            }
        }
    }
}

/// Completes a reply with the elements that did not fit into its first step.
fn reply_rest(ctx: &Ctx<'_>, rest: Option<ElementCursor>, out: &mut Encoder) -> Outcome {
    let Some(rest) = rest else { return Ok(()) };
    rest.reply_rest(ctx, out, |_, item, out| {
        out.bulk(item);
        Ok(())
    })
}

/// Returns the offset of the element at `index` in a packed list.
fn offset(packed: &PackedItems, index: u64) -> Result<usize, Failure> {
    let mut items = packed::items(packed.bytes());
    for _ in 0..index {
        items.next().ok_or_else(|| damaged("a packed list is truncated"))??;
    }
    Ok(items.position())
}

/// Encodes an element for a packed list.
fn encode_item(element: &[u8]) -> Vec<u8> {
    let mut item = Vec::with_capacity(element.len() + 2);
    packed::put(&mut item, element);
    item
}
