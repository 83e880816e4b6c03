//! [`Span`]: the elements of a split list, at positions from first to last.
//!
//! Most lists change only at their ends, so their positions are consecutive: an index is a simple offset, and a push or
//! pop touches one element. Removing an element from the middle leaves a hole, and inserting one uses a fractional
//! position. Either makes the surrounding block of 256 positions (a *stretch*) *uneven*. An uneven stretch has a stored
//! count (see [`counts`](super::counts)), and [`Span::locate`] sums these counts.
//!
//! **Invariants:** there is an element at both positions `first` and `last`, so that no read begins among the
//! tombstones of popped elements. The fields match the store when each method returns. **Tripped by**
//! `cmd_stretch_miscounted`. **Checked by** `lists_agree_with_a_deque`.

use super::format::{ElementPosition, ListLimits, POSITION_START, Payload};
use crate::command::db::{Ctx, ElementCursor, damaged};
use crate::command::{Failure, Outcome};
use aidb_engine::lsm::Value;
use aidb_env::{hooks, planted};
use std::ops::ControlFlow;

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum End {
    /// The first element.
    Left,
    /// The last element.
    Right,
}

impl End {
    /// Returns the other end.
    pub(super) fn other(self) -> End {
        if self == End::Left { End::Right } else { End::Left }
    }
}

/// A callback that receives each element's position and bytes.
pub(super) type OnElement<'a> = &'a mut dyn FnMut(ElementPosition, &[u8]) -> ControlFlow<()>;

/// The range of positions that a split list's elements occupy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) id: u64,
    pub(super) len: u64,
    pub(super) first: u64,
    /// Less than `first` if there are no elements.
    pub(super) last: u64,
    /// The number of uneven stretches, each of which has a stored count.
    pub(super) uneven: u32,
    pub(super) limits: ListLimits,
}

impl Span {
    pub(super) fn empty(id: u64, limits: ListLimits) -> Span {
        Span { id, len: 0, first: POSITION_START, last: POSITION_START - 1, uneven: 0, limits }
    }

    pub(super) fn open((id, len): (u64, u64), payload: &Payload, limits: ListLimits) -> Span {
        Span { id, len, first: payload.first, last: payload.last, uneven: payload.uneven, limits }
    }

    /// Returns the store key of a location.
    #[inline]
    pub(super) fn key(&self, ctx: &Ctx<'_>, location: ElementPosition) -> Vec<u8> {
        let mut raw = ctx.element_key(self.id);
        location.put(&mut raw);
        raw
    }

    /// Returns the first store key after a location.
    pub(super) fn key_after(&self, ctx: &Ctx<'_>, location: ElementPosition) -> Vec<u8> {
        let mut raw = self.key(ctx, location);
        raw.push(0);
        raw
    }

    /// Returns whether the list should be rewritten: many positions are empty, or many elements share a position.
    pub(super) fn is_fragmented(&self) -> bool {
        const FILLED_MIN: u64 = 4;
        let positions = self.last - self.first + 1;
        positions / FILLED_MIN > self.len || self.len / FILLED_MIN > positions
    }

    /// Adds an element at an end.
    pub(super) fn push(&mut self, ctx: &mut Ctx<'_>, end: End, item: &[u8]) -> Outcome {
        let (outermost, position) = match end {
            End::Left => (self.first, self.first - 1),
            End::Right => (self.last, self.last + 1),
        };
        let stretch = outermost / self.limits.stretch;
        if self.uneven > 0
            && position / self.limits.stretch == stretch
            && let Some(count) = self.count(ctx, stretch)?
        {
            let count = count + 1;
            planted!("cmd_stretch_miscounted" => let count = count - 1);
            self.put_count(ctx, stretch, count);
        }

        let raw = self.key(ctx, ElementPosition::at(position));
        ctx.set_element(&raw, Some(item));
        match end {
            End::Left => self.first = position,
            End::Right => self.last = position,
        }
        self.len += 1;
        Ok(())
    }

    /// Removes and returns the element at an end. All stretches must be even.
    pub(super) fn pop_even(&mut self, ctx: &mut Ctx<'_>, end: End) -> Result<Value, Failure> {
        let raw = self.key(ctx, ElementPosition::at(if end == End::Left { self.first } else { self.last }));
        match end {
            End::Left => self.first += 1,
            End::Right => self.last -= 1,
        }
        self.len -= 1;
        Ok(ctx.editor().take_element(&raw)?.ok_or_else(|| damaged("an element of a list is missing"))?)
    }

    /// Reads the element at a location, which must exist.
    pub(super) fn get(&self, ctx: &Ctx<'_>, location: ElementPosition) -> Result<Value, Failure> {
        Ok(ctx.element(&self.key(ctx, location))?.ok_or_else(|| damaged("an element of a list is missing"))?)
    }

    /// Visits elements from an index toward the other end until `visit` breaks.
    pub(super) fn walk(&self, ctx: &Ctx<'_>, index: u64, from: End, visit: OnElement<'_>) -> Outcome {
        let (low, high) = self.keys_from(ctx, self.locate(ctx, index)?.location, from);
        self.walk_keys(ctx, &low, &high, from, visit)
    }

    /// Returns a cursor over `count` elements from an index toward the other end.
    pub(super) fn cursor(
        &self,
        ctx: &mut Ctx<'_>,
        index: u64,
        count: u64,
        from: End,
    ) -> Result<ElementCursor, Failure> {
        let location = self.seek(ctx, index)?;
        let (low, high) = self.keys_from(ctx, location, from);
        Ok(ElementCursor::new(low, high, from == End::Right, count))
    }

    /// Returns the store key range from a location to the other end.
    fn keys_from(&self, ctx: &Ctx<'_>, location: ElementPosition, from: End) -> (Vec<u8>, Vec<u8>) {
        match from {
            End::Left => (self.key(ctx, location), self.key(ctx, ElementPosition::at(self.last + 1))),
            End::Right => (self.key(ctx, ElementPosition::at(self.first)), self.key_after(ctx, location)),
        }
    }

    /// Visits the elements between two store keys.
    pub(super) fn walk_keys(&self, ctx: &Ctx<'_>, low: &[u8], high: &[u8], from: End, visit: OnElement<'_>) -> Outcome {
        let mut walk = ctx.elements(low, high, from == End::Right)?;
        while let Some((raw, item)) = walk.next()? {
            let location = ElementPosition::parse(raw).ok_or_else(|| damaged("malformed list element"))?;
            if visit(location, item).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Removes `count` elements from an end. At least one element must remain.
    pub(super) fn cut(&mut self, ctx: &mut Ctx<'_>, end: End, count: u64) -> Outcome {
        assert!(count < self.len, "{count} of {} elements", self.len);
        if count == 0 {
            return Ok(());
        }

        match end {
            End::Left => {
                let next = self.locate(ctx, count)?;
                let low = self.key(ctx, ElementPosition::at(self.first));
                let high = self.key(ctx, next.location);
                let even = next.stored.is_none() && next.passed == 0;
                self.delete(ctx, &low, &high, even.then_some(self.first), count)?;
                let stretch = next.location.position / self.limits.stretch;
                if let Some(stored) = next.stored
                    && next.offset > 0
                {
                    self.put_count(ctx, stretch, stored - next.offset);
                }
                self.forget_counts(ctx, self.first / self.limits.stretch, stretch, next.passed)?;
                self.first = next.location.position;
            }
            End::Right => {
                let next = self.locate(ctx, self.len - count - 1)?;
                let low = self.key_after(ctx, next.location);
                let high = self.key_after(ctx, ElementPosition::last(self.last));
                let even = next.stored.is_none() && next.passed == self.uneven;
                self.delete(ctx, &low, &high, even.then_some(next.location.position + 1), count)?;
                let stretch = next.location.position / self.limits.stretch;
                if next.stored.is_some() {
                    self.put_count(ctx, stretch, next.offset + 1);
                }
                let kept = next.passed + u32::from(next.stored.is_some());
                self.forget_counts(ctx, stretch + 1, self.last / self.limits.stretch + 1, self.uneven - kept)?;
                self.last = next.location.position;
            }
        }
        self.len -= count;
        Ok(())
    }

    /// Removes all elements. The next push continues after them.
    pub(super) fn clear(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let low = self.key(ctx, ElementPosition::at(self.first));
        let high = self.key_after(ctx, ElementPosition::last(self.last));
        let is_even = self.uneven == 0;
        self.delete(ctx, &low, &high, is_even.then_some(self.first), self.len)?;
        let stretches = (self.first / self.limits.stretch, self.last / self.limits.stretch + 1);
        self.forget_counts(ctx, stretches.0, stretches.1, self.uneven)?;
        self.first = self.last + 1;
        self.len = 0;
        Ok(())
    }

    /// Deletes the `count` elements in `low..high`. If their positions are consecutive, `even` is the first position,
    /// which avoids a scan.
    fn delete(&self, ctx: &mut Ctx<'_>, low: &[u8], high: &[u8], even: Option<u64>, count: u64) -> Outcome {
        if count > 1 && count > hooks::limit("cmd.items_deleted", self.limits.singles) {
            ctx.delete_elements(low, high);
        } else if let Some(first) = even {
            for position in first..first + count {
                let raw = self.key(ctx, ElementPosition::at(position));
                ctx.delete_element(&raw);
            }
        } else {
            let mut locations = Vec::new();
            self.walk_keys(ctx, low, high, End::Left, &mut |location, _| {
                locations.push(location);
                if locations.len() as u64 == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            self.delete_at(ctx, &locations);
        }
        Ok(())
    }

    pub(super) fn delete_at(&self, ctx: &mut Ctx<'_>, locations: &[ElementPosition]) {
        for location in locations {
            let raw = self.key(ctx, *location);
            ctx.delete_element(&raw);
        }
    }
}
