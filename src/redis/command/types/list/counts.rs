//! Uneven stretches of a split list: their stored counts, lookups by index, insertions and removals.
//!
//! A *stretch* is a block of 256 positions. It becomes *uneven* when an element is removed from its middle, leaving a
//! hole, or inserted at a fractional position. It then has a stored count until it is trimmed away or the list is
//! rewritten. An index lookup sums the counts from the nearer end of the list, and then scans part of one stretch.
//! Lookups far from both ends use a copy of the counts in the collection cache.
//!
//! **Invariant:** cached counts equal the stored ones. **Tripped by** `cmd_cached_count_stale`.
//!
//! **Insertion** uses a sixteenth of the gap between two neighbors, on the side away from the pivot, because the next
//! insertion often uses the same pivot. More than 800 elements fit next to one pivot, or 32 in the worst case, after
//! which the stretch's elements are respaced evenly.

use super::cached_ends::CachedEnds;
use super::format::{ElementPosition, decode_count, encode_count, parse_count, put_stretch};
use super::span::{End, Span};
use crate::command::db::{Ctx, damaged};
use crate::command::{Failure, Outcome};
use aidb_env::{hooks, planted};
use std::collections::VecDeque;
use std::ops::ControlFlow;

/// A lookup that may pass this many stored counts uses the cached ones.
const WALKED_COUNTS_MAX: u64 = 8;

/// An uneven stretch's number and element count.
pub(super) type StretchCount = (u64, u64);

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
    /// Returns the maximum length of a new fraction.
    fn fraction_bytes(&self) -> u32 {
        hooks::limit("cmd.fraction_bytes", self.limits.fraction.into()) as u32
    }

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
        planted!("cmd_cached_count_stale" => return);
        CachedEnds::change_counts(ctx, self.id, |counts| {
            match counts.binary_search_by_key(&stretch, |(stretch, _)| *stretch) {
                Ok(at) => counts[at].1 = count,
                Err(at) => counts.insert(at, (stretch, count)),
            }
        });
    }

    /// Deletes the `count` stored counts for the stretches in `from..to`.
    pub(super) fn forget_counts(&mut self, ctx: &mut Ctx<'_>, from: u64, to: u64, count: u32) -> Outcome {
        if count == 0 {
            return Ok(());
        }
        let (low, high) = (self.count_key(ctx, from), self.count_key(ctx, to));
        if u64::from(count) > hooks::limit("cmd.counts_deleted", self.limits.singles) {
            ctx.delete_elements(&low, &high);
        } else {
            ctx.editor().delete_singly(&low, &high, count as usize)?;
        }
        CachedEnds::change_counts(ctx, self.id, |counts| {
            let [from, to] = [from, to].map(|bound| counts.partition_point(|(stretch, _)| *stretch < bound));
            counts.drain(from..to);
        });
        self.uneven -= count;
        Ok(())
    }

    /// Returns the end that is nearer to `index`, and the number of elements in between.
    fn nearer_end(&self, index: u64) -> (End, u64) {
        assert!(index < self.len, "index {index} is out of bounds for length {}", self.len);
        let from_right = self.len - 1 - index;
        if index <= from_right { (End::Left, index) } else { (End::Right, from_right) }
    }

    /// Returns a function that reads the next stored count, starting at `end`.
    fn stored_counts(
        &self,
        ctx: &Ctx<'_>,
        end: End,
    ) -> Result<impl FnMut() -> Result<Option<StretchCount>, Failure>, Failure> {
        let low = self.count_key(ctx, self.first / self.limits.stretch);
        let high = self.count_key(ctx, self.last / self.limits.stretch + 1);
        let mut walk = ctx.elements(&low, &high, end == End::Right)?;
        Ok(move || {
            let Some((raw, value)) = walk.next()? else { return Ok(None) };
            Ok(Some(parse_count(raw, value).ok_or_else(|| damaged("malformed list stretch count"))?))
        })
    }

    /// Locates the element at `index`, which must be in bounds.
    pub(super) fn locate(&self, ctx: &Ctx<'_>, index: u64) -> Result<Located, Failure> {
        let (end, distance) = self.nearer_end(index);
        if self.uneven == 0 {
            return self.locate_from(ctx, end, distance, || Ok(None));
        }

        // Queue operations stay within the outermost stretch, whose count takes only a point read.
        if distance < self.limits.stretch {
            let stretch = if end == End::Left { self.first } else { self.last } / self.limits.stretch;
            let (low, high) = self.positions(stretch);
            let count = self.count(ctx, stretch)?;
            if distance < count.unwrap_or(high - low + 1) {
                return self.locate_from(ctx, end, distance, || Ok(count.map(|count| (stretch, count))));
            }
        }
        self.locate_from(ctx, end, distance, self.stored_counts(ctx, end)?)
    }

    /// Like [`locate`](Self::locate), for an index that the client chose. Caches the counts if it would read many.
    pub(super) fn seek(&self, ctx: &mut Ctx<'_>, index: u64) -> Result<ElementPosition, Failure> {
        let (end, distance) = self.nearer_end(index);
        let passed = u64::from(self.uneven).min(distance.div_ceil(self.limits.stretch));
        if passed == 0 || passed < hooks::limit("cmd.walked_counts", WALKED_COUNTS_MAX) {
            return Ok(self.locate(ctx, index)?.location);
        }

        // Only one command can hold the cached counts, so a concurrent reader would have to reload them.
        ctx.exclude_readers()?;
        let mut cached = CachedEnds::take(ctx, self.id).unwrap_or_default();
        let counts = match cached.counts.take() {
            Some(counts) => counts,
            None => {
                let mut next = self.stored_counts(ctx, End::Left)?;
                std::iter::from_fn(|| next().transpose()).collect::<Result<VecDeque<_>, _>>()?
            }
        };

        let mut rest = counts.iter().copied();
        let located =
            self.locate_from(ctx, end, distance, || Ok(if end == End::Left { rest.next() } else { rest.next_back() }))?;
        cached.counts = Some(counts);
        cached.keep(ctx, self.id);
        Ok(located.location)
    }

    /// Locates the element `distance` elements away from `end`. `next_count` yields the counts from that end.
    fn locate_from(
        &self,
        ctx: &Ctx<'_>,
        end: End,
        mut distance: u64,
        mut next_count: impl FnMut() -> Result<Option<StretchCount>, Failure>,
    ) -> Result<Located, Failure> {
        let mut passed_positions = 0;
        let mut passed = 0;
        while passed < self.uneven
            && let Some((stretch, count)) = next_count()?
        {
            let (low, high) = self.positions(stretch);
            let start = if end == End::Left { low - self.first } else { self.last - high };
            let even = start - passed_positions;
            if distance < even {
                break;
            }

            distance -= even;
            if distance < count {
                let (offset, passed) = if end == End::Left {
                    (distance, passed)
                } else {
                    (count - 1 - distance, self.uneven - 1 - passed)
                };
                return Ok(Located {
                    location: self.nth(ctx, (stretch, count), offset)?,
                    stored: Some(count),
                    offset,
                    passed,
                });
            }

            distance -= count;
            passed += 1;
            passed_positions = start + (high - low + 1);
        }

        let (position, passed) = match end {
            End::Left => (self.first + passed_positions + distance, passed),
            End::Right => (self.last - passed_positions - distance, self.uneven - passed),
        };
        Ok(Located { location: ElementPosition::at(position), stored: None, offset: 0, passed })
    }

    /// Returns the location of the element at `offset` in an uneven stretch, scanning from the cheaper side.
    fn nth(&self, ctx: &Ctx<'_>, (stretch, count): StretchCount, offset: u64) -> Result<ElementPosition, Failure> {
        let (low, high) = self.positions(stretch);
        let low = self.key(ctx, ElementPosition::at(low));
        let high = self.key(ctx, ElementPosition::at(high + 1));
        // A backward step costs several forward ones in a memtable.
        let from_right = count - 1 - offset;
        let (side, mut remaining) =
            if offset <= 3 * from_right { (End::Left, offset) } else { (End::Right, from_right) };
        let mut found = None;
        self.walk_keys(ctx, &low, &high, side, &mut |location, _| {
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
            match between(low, high, pivot, self.fraction_bytes()) {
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
        let unused_bits = 128 - 8 * self.fraction_bytes();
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
