//! Packed encodings, which store a small collection as a single RDB string: listpack, ziplist, intset and zipmap.
//!
//! | form | header | each item | end |
//! |---|---|---|---|
//! | listpack | bytes u32, items u16 | type in its first bits, content, its length in reverse | FF |
//! | ziplist | bytes u32, offset of the last u32, items u16 | length of the previous item, type, content | FF |
//! | intset | bytes of a number u32, numbers u32 | a number | |
//! | zipmap | items u8 | length, name, length, unused u8, value, as many unused bytes | FF |
//!
//! A header count of 65,535 (254 in a zipmap) means that the count is unknown. [`Items`] validates every length and the
//! final totals, so a collection that was read to the end is valid.

use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use std::borrow::Cow;

const END: u8 = 0xff;
const UNKNOWN_COUNT: usize = 0xffff;
const UNKNOWN_PAIR_COUNT: usize = 254;

/// An item in a packed collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Item<'a> {
    Text(&'a [u8]),
    Number(i64),
}

impl<'a> Item<'a> {
    /// Returns the item as a string.
    pub(super) fn text(self) -> Cow<'a, [u8]> {
        match self {
            Item::Text(text) => Cow::Borrowed(text),
            Item::Number(number) => Cow::Owned(number.to_string().into_bytes()),
        }
    }

    /// Returns the item as a number, if it is one.
    pub(super) fn number(self) -> Option<i64> {
        match self {
            Item::Text(text) => std::str::from_utf8(text).ok()?.parse().ok(),
            Item::Number(number) => Some(number),
        }
    }
}

/// A packed collection's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

/// An iterator over a packed collection, which validates each length and the final totals.
#[derive(Clone, Debug)]
pub(super) struct Items<'a> {
    form: Form,
    decoder: Decoder<'a>,
    /// The expected number of items, if known.
    expected: Option<usize>,
    items_read: usize,
    /// The length of the previous item in a ziplist, or of each number in an intset.
    width: usize,
}

impl<'a> Items<'a> {
    /// Creates an iterator; `None` if the header is malformed.
    pub(super) fn new(form: Form, bytes: &'a [u8]) -> Option<Items<'a>> {
        let mut decoder = Decoder::new(bytes);
        let mut width = 0;
        let mut unknown = UNKNOWN_COUNT;
        let expected = match form {
            Form::Listpack | Form::Ziplist => {
                if decoder.u32()? as usize != bytes.len() {
                    return None;
                }
                if form == Form::Ziplist {
                    decoder.u32()?;
                }
                usize::from(decoder.u16()?)
            }
            Form::Intset => {
                width = decoder.u32()? as usize;
                unknown = usize::MAX;
                let count = decoder.u32()? as usize;
                if ![2, 4, 8].contains(&width) || count.checked_mul(width)? != decoder.rest().len() {
                    return None;
                }
                count
            }
            Form::Zipmap => {
                unknown = UNKNOWN_PAIR_COUNT;
                let pairs = usize::from(decoder.u8()?);
                if pairs >= unknown { unknown } else { pairs * 2 }
            }
        };
        let expected = (expected != unknown).then_some(expected);
        Some(Items { form, decoder, expected, items_read: 0, width })
    }

    /// Returns the next item, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Item<'a>>, &'static str> {
        let is_end = match self.form {
            Form::Intset => self.decoder.is_empty(),
            _ => self.decoder.rest().first() == Some(&END),
        };
        if is_end {
            let remaining = self.decoder.rest().len();
            let is_complete = remaining <= 1 && self.expected.is_none_or(|expected| expected == self.items_read);
            return if is_complete { Ok(None) } else { Err("packed collection item count mismatch") };
        }

        self.items_read += 1;
        let item = match self.form {
            Form::Listpack => self.listpack(),
            Form::Ziplist => self.ziplist(),
            Form::Intset => self.signed(self.width),
            Form::Zipmap => self.zipmap(),
        };
        item.map(Some).ok_or("corrupt packed collection")
    }

    /// Reads a little-endian signed integer that is `width` bytes wide.
    fn signed(&mut self, width: usize) -> Option<Item<'a>> {
        let bytes = self.decoder.take(width)?;
        let number = bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let unused = 64 - 8 * width as u32;
        Some(Item::Number((number << unused) as i64 >> unused))
    }

    fn text(&mut self, len: usize) -> Option<Item<'a>> {
        self.decoder.take(len).map(Item::Text)
    }

    fn listpack(&mut self) -> Option<Item<'a>> {
        let from = self.decoder.position();
        let head = self.decoder.u8()?;
        let low = |bits: u32| usize::from(head) & ((1 << bits) - 1);
        let item = match head {
            0..0x80 => Item::Number(i64::from(head)),
            0x80..0xc0 => self.text(low(6))?,
            0xc0..0xe0 => {
                let number = (low(5) << 8 | usize::from(self.decoder.u8()?)) as i64;
                Item::Number(if number >= 1 << 12 { number - (1 << 13) } else { number })
            }
            0xe0..0xf0 => {
                let len = low(4) << 8 | usize::from(self.decoder.u8()?);
                self.text(len)?
            }
            0xf0 => {
                let len = self.decoder.u32()? as usize;
                self.text(len)?
            }
            0xf1..=0xf3 => self.signed(usize::from(head - 0xf1) + 2)?,
            0xf4 => self.signed(8)?,
            _ => return None,
        };

        let mut backlen = Vec::new();
        put_backlen(&mut backlen, self.decoder.position() - from);
        (self.decoder.take(backlen.len())? == backlen).then_some(item)
    }

    fn ziplist(&mut self) -> Option<Item<'a>> {
        let from = self.decoder.position();
        let previous_len = match self.decoder.u8()? {
            0xfe => self.decoder.u32()? as usize,
            previous_len => usize::from(previous_len),
        };
        if previous_len != self.width {
            return None;
        }

        let head = self.decoder.u8()?;
        let item = match head {
            0..0x40 => self.text(usize::from(head))?,
            0x40..0x80 => {
                let len = usize::from(head & 0x3f) << 8 | usize::from(self.decoder.u8()?);
                self.text(len)?
            }
            0x80 => {
                let len = super::format::big_endian(self.decoder.take(4)?) as usize;
                self.text(len)?
            }
            0xc0 => self.signed(2)?,
            0xd0 => self.signed(4)?,
            0xe0 => self.signed(8)?,
            0xf0 => self.signed(3)?,
            0xf1..=0xfd => Item::Number(i64::from(head) - 0xf1),
            0xfe => self.signed(1)?,
            _ => return None,
        };
        self.width = self.decoder.position() - from;
        Some(item)
    }

    fn zipmap(&mut self) -> Option<Item<'a>> {
        let len = match self.decoder.u8()? {
            0xfe => self.decoder.u32()? as usize,
            len => usize::from(len),
        };
        let is_value = self.items_read.is_multiple_of(2);
        let unused = if is_value { usize::from(self.decoder.u8()?) } else { 0 };
        let item = self.text(len)?;
        self.decoder.take(unused)?;
        Some(item)
    }
}

/// Appends a listpack item's trailing length, which is encoded so that it can be read backward.
fn put_backlen(out: &mut Vec<u8>, len: usize) {
    let bytes = (usize::BITS - (len | 1).leading_zeros()).div_ceil(7);
    for at in (0..bytes).rev() {
        out.push((len >> (7 * at)) as u8 & 0x7f | if at + 1 == bytes { 0 } else { 0x80 });
    }
}

/// Appends a listpack string item.
pub(super) fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    let from = out.len();
    match text.len() {
        len @ 0..0x40 => out.push(0x80 | len as u8),
        len @ 0x40..0x1000 => out.extend_from_slice(&[0xe0 | (len >> 8) as u8, len as u8]),
        len => {
            out.push(0xf0);
            put_u32(out, len as u32);
        }
    }
    out.extend_from_slice(text);
    put_backlen(out, out.len() - from);
}

/// Appends a listpack integer item.
pub(super) fn put_number(out: &mut Vec<u8>, number: i64) {
    let from = out.len();
    match number {
        0..0x80 => out.push(number as u8),
        -0x8000..0x8000 => out.extend_from_slice(&[0xf1, number as u8, (number >> 8) as u8]),
        -0x8000_0000..0x8000_0000 => {
            out.push(0xf3);
            put_u32(out, number as u32);
        }
        _ => {
            out.push(0xf4);
            put_u64(out, number as u64);
        }
    }
    put_backlen(out, out.len() - from);
}

/// Appends a listpack as an RDB string. `parts` holds its `count` items, already encoded.
pub(super) fn put_listpack(out: &mut Vec<u8>, count: usize, parts: &[&[u8]]) {
    const OVERHEAD_BYTES: usize = 7;
    let bytes = parts.iter().map(|part| part.len()).sum::<usize>() + OVERHEAD_BYTES;
    super::format::put_len(out, bytes as u64);
    put_u32(out, bytes as u32);
    let count = count.min(UNKNOWN_COUNT);
    out.extend_from_slice(&[count as u8, (count >> 8) as u8]);
    for part in parts {
        out.extend_from_slice(part);
    }
    out.push(END);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(form: Form, bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
        let mut items = Items::new(form, bytes)?;
        let mut found = Vec::new();
        while let Some(item) = items.next().ok()? {
            found.push(item.text().into_owned());
        }
        Some(found)
    }

    fn words(words: &[&str]) -> Option<Vec<Vec<u8>>> {
        Some(words.iter().map(|word| word.as_bytes().to_vec()).collect())
    }

    #[test]
    fn listpacks() {
        let pack = b"\x1a\0\0\0\x05\0\x81a\x02\x05\x01\xdf\xff\x02\xf1\0\x80\x03\xf3\xff\xff\xff\x7f\x05\xff";
        assert_eq!(read(Form::Listpack, pack), None, "the length is wrong");
        let mut pack = pack.to_vec();
        (pack[0], pack[4]) = (pack.len() as u8, 5);
        assert_eq!(read(Form::Listpack, &pack), words(&["a", "5", "-1", "-32768", "2147483647"]));
        pack[4] = 4;
        assert_eq!(read(Form::Listpack, &pack), None, "wrong item count");
        (pack[4], pack[5]) = (0xff, 0xff);
        assert_eq!(read(Form::Listpack, &pack).map(|items| items.len()), Some(5), "unknown count");
        pack[8] = 3;
        assert_eq!(read(Form::Listpack, &pack), None, "wrong backlen");
    }

    #[test]
    fn backlen_grows_with_item_length() {
        let bytes = |len| {
            let mut out = Vec::new();
            put_backlen(&mut out, len);
            out
        };
        assert_eq!(bytes(127), [127]);
        assert_eq!(bytes(128), [1, 0x80]);
        assert_eq!(bytes(16_384), [1, 0x80, 0x80]);
    }

    #[test]
    fn ziplists() {
        let list = b"\x17\0\0\0\x12\0\0\0\x04\0\0\x01a\x03\xf3\x02\xfe\xff\x03\xc0\0\x80\xff";
        assert_eq!(read(Form::Ziplist, list), words(&["a", "2", "-1", "-32768"]));
        let mut other = list.to_vec();
        other[13] = 4;
        assert_eq!(read(Form::Ziplist, &other), None, "wrong previous item length");
    }

    #[test]
    fn intsets_and_zipmaps() {
        assert_eq!(read(Form::Intset, b"\x02\0\0\0\x02\0\0\0\xff\xff\x07\0"), words(&["-1", "7"]));
        assert_eq!(read(Form::Intset, b"\x02\0\0\0\x02\0\0\0\xff\xff\x07"), None);
        assert_eq!(read(Form::Zipmap, b"\x01\x01a\x02\x02bczz\xff"), words(&["a", "bc"]));
        assert_eq!(read(Form::Zipmap, b"\x02\x01a\x02\x02bczz\xff"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes: Vec<u8>) {
            for form in [Form::Listpack, Form::Ziplist, Form::Intset, Form::Zipmap] {
                read(form, &bytes);
            }
        }
    }
}
