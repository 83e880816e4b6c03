//! The packed encoding for small collections: a sequence of varint length-prefixed items, inline in the record.
//!
//! All types use it for collections of up to `ITEMS_MAX` items and `BYTES_MAX` bytes. Hashes, sets and sorted sets stay
//! packed beyond that while Redis would keep them small (`fits`). Larger ones are split into elements of the store. The
//! type determines the items and their order. Every release reads packed collections of any size.
//!
//! | file | content |
//! |---|---|
//! | `handle` | a command's access to the items; decides when to detach them |
//! | `detached`, `patches` | items stored outside the record as a base plus patches; patch merging |
//! | `index`, `integers` | faster lookups of many members, and of integers |
//! | [`format`](mod@format) | the counted and detached encodings |

mod detached;
pub mod format;
mod handle;
mod index;
mod integers;
mod patches;

pub(super) use detached::{delete_unread, element_bytes};
pub(super) use handle::{Opened, PackedItems, checked_items, open, stored_len};

use self::format::DETACHED_SIZE;
use crate::command::Failure;
use crate::command::db::{Ctx, Upkeep, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use aidb_engine::base::coding::{Decoder, put_slice};
use aidb_env::hooks;

/// Collections within these item and byte limits are always packed. Hashes and sorted sets count pairs.
pub(super) const ITEMS_MAX: usize = 64;
pub(super) const BYTES_MAX: usize = 2048;
/// Maximum packed size of a collection that Redis considers small. Every change copies all of it.
const SMALL_BYTES_MAX: u64 = 128 << 10;
const SMALL_BYTES_MAX_ON_DISK: u64 = 16 << 10;

/// Storage maintenance hooks for types that use the packed encoding.
pub(super) const UPKEEP: Upkeep = Upkeep {
    put_apart: handle::put_apart,
    gather: detached::gather,
    delete_elements: |ctx, id, size| {
        if size != DETACHED_SIZE {
            return ctx.editor().delete_members(id, size);
        }
        delete_unread(ctx, id, size);
        Ok(())
    },
    delete_expired: delete_unread,
    ..Upkeep::PLAIN
};

/// Returns how many items follow each member: one for a value or score, plus one if fields have expiries.
#[inline]
pub(super) fn extra_items_per_member(header: &Header) -> usize {
    usize::from(matches!(header.kind, Kind::Hash | Kind::Zset)) + usize::from(header.fields.is_some())
}

/// Returns whether a hash, set or sorted set is small enough to stay packed. `len` computes its member count.
#[inline]
pub(super) fn fits(ctx: &Ctx<'_>, encoding: Encoding, bytes: usize, len: impl FnOnce() -> u64) -> bool {
    let default_limit = if ctx.is_in_place() { SMALL_BYTES_MAX } else { SMALL_BYTES_MAX_ON_DISK };
    encoding != Encoding::Raw && bytes as u64 <= hooks::limit("cmd.small_bytes", default_limit)
        || bytes <= BYTES_MAX && len() <= ITEMS_MAX as u64
}

/// Returns whether a packed collection of this size is valid, using the higher of the in-memory and on-disk limits.
pub(super) fn may_hold(encoding: Encoding, bytes: usize, len: usize) -> bool {
    encoding != Encoding::Raw && bytes as u64 <= SMALL_BYTES_MAX || bytes <= BYTES_MAX && len <= ITEMS_MAX
}

/// Searches a payload in which each member is followed by `extra_items` items. The inner result is `Ok(offset)` if
/// `target` is found, and `Err(member count)` otherwise.
#[inline]
fn search(payload: &[u8], extra_items: usize, target: Option<&[u8]>) -> Result<Result<usize, u64>, Failure> {
    // Compare the last byte first, because members often share a prefix.
    let last_byte = |item: &[u8]| item.last().copied().unwrap_or(0);
    let wanted = target.map_or(0, last_byte);

    let mut rest = payload;
    let mut count = 0;
    while !rest.is_empty() {
        let at = payload.len() - rest.len();
        let member = take_item(&mut rest).ok_or_else(truncated)?;
        if last_byte(member) == wanted && target == Some(member) {
            return Ok(Ok(at));
        }
        for _ in 0..extra_items {
            take_item(&mut rest).ok_or_else(truncated)?;
        }
        count += 1;
    }
    Ok(Err(count))
}

/// Counts the members in a payload where each member is followed by `extra_items` items.
pub(super) fn count(payload: &[u8], extra_items: usize) -> Result<u64, Failure> {
    Ok(search(payload, extra_items, None)?.expect_err("a search without a target cannot match"))
}

#[inline(always)]
fn take_item<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let item;
    (item, *rest) = match *rest {
        [len @ ..0x80, after @ ..] => after.split_at_checked(usize::from(*len))?,
        long => {
            std::hint::cold_path();
            let mut decoder = Decoder::new(long);
            (decoder.slice()?, decoder.rest())
        }
    };
    Some(item)
}

#[cold]
fn truncated() -> Failure {
    damaged("a packed collection is truncated").into()
}

/// Appends an item.
pub(super) fn put(out: &mut Vec<u8>, item: &[u8]) {
    put_slice(out, item);
}

/// Iterates over a payload's items.
pub(super) fn items(payload: &[u8]) -> Items<'_> {
    items_from(payload, 0)
}

/// Iterates over the items starting at byte offset `at`.
pub(super) fn items_from(payload: &[u8], at: usize) -> Items<'_> {
    Items { rest: &payload[at..], end: payload.len() }
}

/// An iterator over packed items. On malformed input it yields one error and then ends.
pub(super) struct Items<'a> {
    rest: &'a [u8],
    end: usize,
}

impl Items<'_> {
    /// Returns the offset of the next item in the payload.
    pub(super) fn position(&self) -> usize {
        self.end - self.rest.len()
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Result<&'a [u8], Failure>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }

        let Some(item) = take_item(&mut self.rest) else {
            // End the iteration after reporting the error.
            self.rest = &[];
            return Some(Err(truncated()));
        };
        Some(Ok(item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_round_trip_and_corruption_is_an_error() {
        let mut payload = Vec::new();
        for item in &[&b"a"[..], b"", b"long"] {
            put(&mut payload, item);
        }
        assert_eq!(
            items(&payload).map(|item| item.expect("the payload is intact")).collect::<Vec<_>>(),
            [&b"a"[..], b"", b"long"]
        );
        payload.pop();
        let mut tail = items(&payload).skip(2);
        assert!(tail.next().is_some_and(|item| item.is_err()) && tail.next().is_none());
    }
}
