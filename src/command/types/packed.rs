//! Format of small collections in their records: a sequence of items, each with its length (varint) and bytes.
//!
//! All types use it for collections of up to [`ITEMS_MAX`] items and [`BYTES_MAX`] bytes. Larger ones are split into elements of the store.
//! The type determines the items and their order.

use crate::base::coding::{Decoder, put_slice};
use crate::command::Failure;
use crate::command::db::damaged;

/// The most items of a packed collection; for hashes and sorted sets, the most pairs.
pub(super) const ITEMS_MAX: usize = 64;
/// The most bytes of a packed collection.
pub(super) const BYTES_MAX: usize = 2048;

/// Appends an item.
pub(super) fn put(out: &mut Vec<u8>, item: &[u8]) {
    put_slice(out, item);
}

/// Lists the items of a payload.
pub(super) fn items(payload: &[u8]) -> Items<'_> {
    Items { decoder: Decoder::new(payload) }
}

/// The items of a packed collection. If the bytes are malformed, the last item is an error.
pub(super) struct Items<'a> {
    decoder: Decoder<'a>,
}

impl Items<'_> {
    /// Returns the offset of the next item in the payload.
    pub(super) fn position(&self) -> usize {
        self.decoder.position()
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Result<&'a [u8], Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.decoder.is_empty() {
            return None;
        }
        let item = self.decoder.varint().and_then(|len| self.decoder.take(usize::try_from(len).ok()?));
        if item.is_none() {
            self.decoder = Decoder::new(&[]);
        }
        Some(item.ok_or_else(|| damaged("a packed collection is cut short").into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_come_back_and_damage_is_an_error() {
        let mut payload = Vec::new();
        [&b"a"[..], b"", b"long"].iter().for_each(|item| put(&mut payload, item));
        assert_eq!(items(&payload).map(|item| item.expect("whole")).collect::<Vec<_>>(), [&b"a"[..], b"", b"long"]);
        payload.pop();
        let mut cut = items(&payload).skip(2);
        assert!(cut.next().is_some_and(|item| item.is_err()) && cut.next().is_none());
    }
}
