//! [`Span`]: the range of a sorted set that a command reads.

use super::format::{FIRST, LAST};

/// A directed, half-open range of sort keys. Skips the first `skip` entries and yields at most `limit`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span<'s> {
    pub(super) low: &'s [u8],
    pub(super) high: &'s [u8],
    pub(super) skip: u64,
    pub(super) limit: u64,
    pub(super) backward: bool,
}

impl Span<'_> {
    /// The whole set, in ascending order.
    pub(super) const ALL: Span<'static> = Span { low: FIRST, high: LAST, skip: 0, limit: u64::MAX, backward: false };

    /// Selects up to `limit` entries starting at rank `start`.
    pub(super) fn ranks(start: u64, limit: u64, backward: bool) -> Span<'static> {
        Span { skip: start, limit, backward, ..Span::ALL }
    }
}
