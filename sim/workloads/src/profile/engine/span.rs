//! Turns a [`Span`] of key IDs into the bounds that a call receives.

use super::op::{Bounds, Span};
use crate::check::value::{KeyId, Keys};
use std::ops::{Bound, Range};

pub(super) type ByteBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

impl Span {
    pub(crate) fn half_open(start: KeyId, end: KeyId) -> Span {
        Span { start, end, bounds: Bounds::HalfOpen }
    }

    pub(super) fn all(keys: &Keys) -> Span {
        Span::half_open(0, keys.count())
    }

    /// Returns the span with `start..end` set to exactly the keys that it covers. The other methods require this.
    pub(super) fn resolve(self, keys: &Keys) -> Span {
        let start = self.start.min(keys.count());
        match self.prefix(keys).map(|prefix| keys.with_prefix(prefix)) {
            Some((start, end)) => Span { start, end, ..self },
            None if start < self.end.min(keys.count()) => Span { end: self.end.min(keys.count()), ..self },
            None => Span::half_open(start, start),
        }
    }

    /// Returns the part of the span that lies in `range`.
    pub(super) fn within(self, range: Range<KeyId>) -> Span {
        let start = self.start.clamp(range.start, range.end);
        let end = self.end.clamp(start, range.end);
        let is_whole = (start, end) == (self.start, self.end);
        let keeps_bounds = is_whole || start < end && !matches!(self.bounds, Bounds::Prefix(_));
        if keeps_bounds { Span { start, end, ..self } } else { Span::half_open(start, end) }
    }

    pub(super) fn keys(self) -> Range<KeyId> {
        self.start..self.end
    }

    pub(super) fn prefix(self, keys: &Keys) -> Option<&[u8]> {
        let Bounds::Prefix(bytes) = self.bounds else { return None };
        let key = (self.start < keys.count()).then(|| keys.bytes(self.start))?;
        Some(&key[..key.len().min(bytes.into())])
    }

    /// Returns whether the bounds may also cover the gap below the first key.
    pub(super) fn covers_lower_gap(self) -> bool {
        matches!(
            self.bounds,
            Bounds::Open | Bounds::LeftOpen | Bounds::Chained | Bounds::SoughtAfter | Bounds::Prefix(_)
        )
    }

    /// Returns whether a scan starts with an iterator over the whole keyspace.
    pub(super) fn narrows_an_iterator(self) -> bool {
        matches!(self.bounds, Bounds::Chained | Bounds::Sought | Bounds::SoughtBefore | Bounds::SoughtAfter)
    }

    /// Returns the bounds among `count` keys. Only an empty span can have a bound of `count`.
    pub(super) fn id_bounds(self, count: KeyId) -> (Bound<KeyId>, Bound<KeyId>) {
        let low = match self.bounds {
            Bounds::Closed => Bound::Included(self.start),
            _ if self.start == 0 => Bound::Unbounded,
            Bounds::Open | Bounds::LeftOpen | Bounds::Chained | Bounds::SoughtAfter => Bound::Excluded(self.start - 1),
            Bounds::HalfOpen | Bounds::Sought | Bounds::SoughtBefore | Bounds::Prefix(_) => Bound::Included(self.start),
        };
        let high = match self.bounds {
            Bounds::Closed | Bounds::LeftOpen | Bounds::SoughtAfter => Bound::Included(self.end - 1),
            _ if self.end == count => Bound::Unbounded,
            _ => Bound::Excluded(self.end),
        };
        (low, high)
    }

    pub(super) fn byte_bounds(self, keys: &Keys) -> ByteBounds<'_> {
        let bytes = |key| if key < keys.count() { keys.bytes(key) } else { &[0xff; 64][..] };
        let (low, high) = self.id_bounds(keys.count());
        (low.map(bytes), high.map(bytes))
    }
}
