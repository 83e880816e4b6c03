//! Uneven stretches of a split list: their stored counts, lookups by index, insertions and removals.
//!
//! A *stretch* is a block of 256 positions. It becomes *uneven* when an element is removed from its middle, leaving a
//! hole, or inserted at a fractional position. It then has a stored count until it is trimmed away or the list is
//! rewritten. An index lookup sums the counts and then scans one stretch.
//!
//! **Insertion** uses a sixteenth of the gap between two neighbors, on the side away from the pivot, because the next
//! insertion often uses the same pivot. More than 800 elements fit next to one pivot, or 32 in the worst case, after
//! which the stretch's elements are respaced evenly.

use super::format::{ElementPosition, decode_count, encode_count, parse_count, put_stretch};
use super::span::{End, Span};
use crate::command::db::{Ctx, damaged};
use crate::command::{Failure, Outcome};
use std::ops::ControlFlow;

/// The result of a lookup by index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Located {
    pub(super) location: ElementPosition,
    /// The stored count for the element's stretch, if that stretch is uneven.
    pub(super) stored: Option<u64>,
    /// The element's index within its stretch, if that stretch is uneven.
    pub(super) offset: u64,
    /// The number of uneven stretches that precede the element's stretch.
    pub(super) passed: u32,
}

impl ElementPosition {
    /// Returns the greatest fractional location at `position`.
    pub(super) fn last(position: u64) -> ElementPosition {
        ElementPosition { position, fraction: u128::MAX }
    }
}

impl Span {
    fn count_key(&self, ctx: &Ctx<'_>, stretch: u64) -> Vec<u8> {
        let mut raw = ctx.element_key(self.id);
        put_stretch(&mut raw, stretch);
        raw
    }

    /// Reads a stretch's stored element count.
    pub(super) fn count(&self, ctx: &Ctx<'_>, stretch: u64) -> Result<Option<u64>, Failure> {
        let Some(value) = ctx.element(&self.count_key(ctx, stretch))? else { return Ok(None) };
        Ok(Some(decode_count(&value).ok_or_else(|| damaged("malformed list stretch count"))?))
    }

    pub(super) fn put_count(&self, ctx: &mut Ctx<'_>, stretch: u64, count: u64) {
        let raw = self.count_key(ctx, stretch);
        ctx.put_element(&raw, encode_count(count));
    }

    /// Deletes the `count` stored counts for the stretches in `from..to`.
    pub(super) fn forget_counts(&mut self, ctx: &mut Ctx<'_>, from: u64, to: u64, count: u32) -> Outcome {
        if count == 0 {
            return Ok(());
        }
        let (low, high) = (self.count_key(ctx, from), self.count_key(ctx, to));
        if u64::from(count) > self.limits.singles {
            ctx.delete_elements(&low, &high);
        } else {
            ctx.delete_singly(&low, &high, count as usize)?;
        }
        self.uneven -= count;
        Ok(())
    }

    /// Locates the element at `index`, which must be in bounds.
    pub(super) fn locate(&self, ctx: &Ctx<'_>, index: u64) -> Result<Located, Failure> {
        assert!(index < self.len, "index {index} is out of bounds for length {}", self.len);
        let mut remaining = index;
        let mut position = self.first;
        let mut passed = 0;
        if self.uneven > 0 {
            if let Some(located) = self.locate_near_end(ctx, index)? {
                return Ok(located);
            }
            let low = self.count_key(ctx, self.first / self.limits.stretch);
            let high = self.count_key(ctx, self.last / self.limits.stretch + 1);
            let mut walk = ctx.elements(&low, &high, false)?;

            while passed < self.uneven
                && let Some((raw, value)) = walk.next()?
            {
                let (stretch, count) =
                    parse_count(raw, value).ok_or_else(|| damaged("malformed list stretch count"))?;
                let start = (stretch * self.limits.stretch).max(self.first);
                let even = start.saturating_sub(position);
                if remaining < even {
                    break;
                }

                remaining -= even;
                if remaining < count {
                    let location = self.nth(ctx, start, remaining)?;
                    return Ok(Located { location, stored: Some(count), offset: remaining, passed });
                }

                remaining -= count;
                passed += 1;
                position = (stretch + 1) * self.limits.stretch;
            }
        }
        Ok(Located { location: ElementPosition::at(position + remaining), stored: None, offset: 0, passed })
    }

    /// Fast path for an index in the first or last stretch, if that stretch is even. This keeps queue operations cheap
    /// when the list has holes elsewhere.
    fn locate_near_end(&self, ctx: &Ctx<'_>, index: u64) -> Result<Option<Located>, Failure> {
        let from_end = self.len - 1 - index;
        let locations =
            [(self.first, self.first.checked_add(index), 0), (self.last, self.last.checked_sub(from_end), self.uneven)];
        for (end, position, passed) in locations {
            let stretch = end / self.limits.stretch;
            if let Some(position) = position.filter(|position| position / self.limits.stretch == stretch)
                && self.count(ctx, stretch)?.is_none()
            {
                return Ok(Some(Located { location: ElementPosition::at(position), stored: None, offset: 0, passed }));
            }
        }
        Ok(None)
    }

    /// Returns the location of the element reached by skipping `skip` elements, starting at `position`.
    fn nth(&self, ctx: &Ctx<'_>, position: u64, skip: u64) -> Result<ElementPosition, Failure> {
        let low = self.key(ctx, ElementPosition::at(position));
        let high = self.key_after(ctx, ElementPosition::last(self.last));
        let mut remaining = skip;
        let mut found = None;
        self.walk_keys(ctx, &low, &high, End::Left, &mut |location, _| {
            if remaining == 0 {
                found = Some(location);
                return ControlFlow::Break(());
            }
            remaining -= 1;
            ControlFlow::Continue(())
        })?;
        Ok(found.ok_or_else(|| damaged("a list has fewer elements than its recorded length"))?)
    }

    /// Adjusts a stretch's element count by `delta`, making the stretch uneven if it was not already.
    fn adjust_count(&mut self, ctx: &mut Ctx<'_>, stretch: u64, delta: i64) -> Outcome {
        let count = match self.count(ctx, stretch)? {
            Some(count) => count,
            None => {
                let (low, high) = self.positions(stretch);
                self.uneven += 1;
                high - low + 1
            }
        };
        let count = count.checked_add_signed(delta).ok_or_else(|| damaged("a count in a list is too small"))?;
        self.put_count(ctx, stretch, count);
        Ok(())
    }

    /// Returns a stretch's first and last position, clamped to the list's bounds.
    fn positions(&self, stretch: u64) -> (u64, u64) {
        let low = stretch * self.limits.stretch;
        (low.max(self.first), (low + (self.limits.stretch - 1)).min(self.last))
    }

    /// Inserts an element before `index`, which must not be 0. `pivot` says which neighbour to leave the most room next
    /// to.
    pub(super) fn insert(&mut self, ctx: &mut Ctx<'_>, index: u64, pivot: End, item: Vec<u8>) -> Outcome {
        let location = loop {
            let low = self.locate(ctx, index - 1)?.location;
            let high = self.locate(ctx, index)?.location;
            match between(low, high, pivot, self.limits.fraction) {
                Some(location) => break location,
                None => self.respace(ctx, low.position / self.limits.stretch)?,
            }
        };
        self.adjust_count(ctx, location.position / self.limits.stretch, 1)?;
        let raw = self.key(ctx, location);
        ctx.put_element(&raw, item);
        self.len += 1;
        Ok(())
    }

    /// Respaces a stretch's elements evenly.
    fn respace(&mut self, ctx: &mut Ctx<'_>, stretch: u64) -> Outcome {
        let (low, high) = self.positions(stretch);
        let from = self.key(ctx, ElementPosition::at(low));
        let to = self.key_after(ctx, ElementPosition::last(high));
        let mut locations = Vec::new();
        let mut items = Vec::new();
        self.walk_keys(ctx, &from, &to, End::Left, &mut |location, item| {
            locations.push(location);
            items.push(item.to_vec());
            ControlFlow::Continue(())
        })?;
        self.delete_at(ctx, &locations);
        let per_position = (items.len() as u64).div_ceil(high - low + 1);
        let unused_bits = 128 - 8 * self.limits.fraction;
        let gap = (u128::MAX >> unused_bits) / u128::from(per_position);
        let mut position = low;
        for (number, item) in (0..).zip(items) {
            position = low + number / per_position;
            let location =
                ElementPosition { position, fraction: (gap * u128::from(number % per_position)) << unused_bits };
            let raw = self.key(ctx, location);
            ctx.put_element(&raw, item);
        }

        if high == self.last {
            self.last = position;
        }
        Ok(())
    }

    /// Removes interior elements. `locations` must not include the first or last element.
    pub(super) fn punch(&mut self, ctx: &mut Ctx<'_>, locations: &[ElementPosition]) -> Outcome {
        let stretch = |location: &ElementPosition| location.position / self.limits.stretch;
        let counts: Vec<(u64, usize)> = locations
            .chunk_by(|a, b| stretch(a) == stretch(b))
            .map(|locations| (stretch(&locations[0]), locations.len()))
            .collect();
        for (stretch, count) in counts {
            self.adjust_count(ctx, stretch, -(count as i64))?;
        }
        self.delete_at(ctx, locations);
        self.len -= locations.len() as u64;
        Ok(())
    }
}

/// Picks a location between two neighbours, leaving most of the gap on the pivot's side. Returns `None` if there is no
/// room at a precision of `fraction_bytes`.
fn between(low: ElementPosition, high: ElementPosition, pivot: End, fraction_bytes: u32) -> Option<ElementPosition> {
    if high.position - low.position > 1 {
        let position = if pivot == End::Right { low.position + 1 } else { high.position - 1 };
        return Some(ElementPosition::at(position));
    }
    if high.position > low.position && high.fraction > 0 {
        return Some(ElementPosition::at(high.position));
    }

    let unused_bits = 128 - 8 * fraction_bytes;
    let from = low.fraction >> unused_bits;
    let to = if high.position == low.position { high.fraction } else { u128::MAX } >> unused_bits;
    let room = to.checked_sub(from).filter(|&room| room > 1)?;
    let step = (room / 16).max(1);
    let exact = (if pivot == End::Right { from + step } else { to - step }) << unused_bits;

    // Truncate to the shortest fraction that still sorts after the lower neighbour.
    let shortened = (0..16).map(|bytes| exact & !(u128::MAX >> 8 >> (8 * bytes)));
    let fraction = shortened.into_iter().find(|&fraction| fraction > low.fraction).unwrap_or(exact);
    Some(ElementPosition { position: low.position, fraction })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_fits_hundreds_of_inserts_and_32_at_worst() {
        for (pivot, expected) in [(End::Right, 1626), (End::Left, 846)] {
            let mut low = ElementPosition::at(7);
            let mut high = ElementPosition::at(8);
            let mut count = 0;
            while let Some(location) = between(low, high, pivot, 16) {
                assert!(low < location && location < high, "{low:?} {location:?} {high:?}");
                *(if pivot == End::Right { &mut low } else { &mut high }) = location;
                count += 1;
            }
            assert_eq!(count, expected);
        }

        let mut high = ElementPosition::at(8);
        let mut count = 0;
        while let Some(location) = between(ElementPosition::at(7), high, End::Right, 16) {
            high = location;
            count += 1;
        }
        assert_eq!(count, 32);
    }
}
