//! Determines a list's `OBJECT ENCODING`: `listpack` while Redis would use a single listpack, and `quicklist` after
//! that.
//!
//! Redis decides by the listpack's size, in which small integers take less space than their text, so this module tracks
//! the same size (the *weight*). Tracking stops above the limit, and a list becomes small again only when it is
//! rewritten.
//!
//! Source: the format described in Redis' `listpack.md`, the limit of `list-max-listpack-size -2`.

use crate::command::model::number::parse_integer;

/// Maximum size of a single-listpack list.
const WEIGHT_MAX: u64 = 8192;
/// Size of the listpack header and terminator.
pub(super) const WEIGHT_EMPTY: u32 = 7;

/// A list's size as a single listpack; `None` if it is too large for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Weight(Option<u32>);

impl Weight {
    pub(super) const EMPTY: Weight = Weight(Some(WEIGHT_EMPTY));

    /// Decodes the weight in a record.
    pub(super) fn stored(weight: u32) -> Weight {
        Weight(Some(weight).filter(|&weight| weight != 0))
    }

    /// Encodes the weight for a record: 0 for large lists.
    pub(super) fn to_store(self) -> u32 {
        self.0.unwrap_or(0)
    }

    pub(super) fn is_counted(self) -> bool {
        self.0.is_some()
    }

    /// Accounts for added elements. As in Redis, the limit check uses their text length rather than their encoded size.
    pub(super) fn add<'a>(&mut self, items: impl Iterator<Item = &'a [u8]> + Clone) {
        let Some(weight) = self.0 else { return };
        let text_bytes: u64 = items.clone().map(|item| item.len() as u64).sum();
        self.0 = (u64::from(weight) + text_bytes <= WEIGHT_MAX).then(|| weight + items.map(entry_bytes).sum::<u32>());
    }

    /// Subtracts `count` elements equal to `item`.
    pub(super) fn remove(&mut self, item: &[u8], count: u64) {
        if let Some(weight) = &mut self.0 {
            *weight = weight.saturating_sub(entry_bytes(item).saturating_mul(count as u32)).max(WEIGHT_EMPTY);
        }
    }
}

/// Returns an element's size in a listpack: encoding header, data and back-length.
pub(in crate::command::types) fn entry_bytes(item: &[u8]) -> u32 {
    if let Some(number) = parse_integer(item) {
        return integer_bytes(number);
    }
    let entry = match item.len() as u32 {
        len @ ..64 => 1 + len,
        len @ 64..4096 => 2 + len,
        len => 5 + len,
    };
    entry + 1 + u32::from(entry > 127) + u32::from(entry >= 16_383)
}

/// Returns an integer's size in a listpack.
pub(in crate::command::types) fn integer_bytes(number: i64) -> u32 {
    match number {
        0..=127 => 2,
        -4096..=4095 => 3,
        -0x8000..=0x7fff => 4,
        -0x80_0000..=0x7f_ffff => 5,
        -0x8000_0000..=0x7fff_ffff => 6,
        _ => 10,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_sizes_match_redis() {
        for (item, bytes) in
            [("7", 2), ("-1", 3), ("5000", 4), ("70000", 5), ("hello", 7), ("", 2), ("99999999999", 10)]
        {
            assert_eq!(entry_bytes(item.as_bytes()), bytes, "{item}");
        }

        let mut weight = Weight::EMPTY;
        let long = vec![b'x'; 4000];
        weight.add([&long[..]].into_iter());
        assert_eq!(weight.to_store(), 7 + 4000 + 4);
        weight.add([&long[..]].into_iter());
        weight.remove(&long, 1);
        assert_eq!(weight.to_store(), 4011);
        weight.add([&long[..], &long[..]].into_iter());
        assert!(!weight.is_counted());
    }
}
