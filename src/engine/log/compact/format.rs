//! The compact frame header of log version 3, and [`StoredHeader`], which reads and writes a header in either layout.
//!
//! The writer, recovery and tools use it on any thread. The decoders accept any input and never panic.
//!
//! A WAL record begins with its sequence number (8 bytes) and its operation count (4 bytes), which repeat the first ID
//! and the count in the frame header. A compact frame omits this *prefix* and the reader restores it, so the log's
//! callers see the same payload in both layouts.
//!
//! # Compact header, then the payload without its prefix, then zeros up to a multiple of 8
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | CRC-32C of log id, salt, **LSN** (8 bytes, not stored), bytes 4..16 |
//! | 4 | 4 | CRC-32C of the payload as stored |
//! | 8 | 8 | a little-endian word with the following fields |
//!
//! | bits | field |
//! |---|---|
//! | 0..11 | payload length as stored, never 0 |
//! | 11..15 | record count, never 0 |
//! | 15..36 | id of the first record, minus the segment's base id |
//! | 36..58 | durable back, in units of 8 |
//! | 58..64 | signature, `0b111110` |
//!
//! The frame is of kind DATA, has tag 0 and is not encrypted. It shares the time of the last full frame before it. A
//! reader that has seen none in this segment reports the base time, which is a lower bound.
//!
//! **Mixing layouts.** A version 3 segment holds both. The writer uses a full header whenever a value does not fit, so
//! no field is ever rounded or clamped. The signature lies in the flags byte of a full header and differs from its
//! valid values in five bits, so that one flipped bit cannot turn either layout into the other. It also spares the
//! search past a bad frame from computing a checksum at 63 of 64 offsets in random data.
//!
//! **Worked example.** `put("k", "v")` as commit 7, at LSN 48 of a log whose id is sixteen bytes 1, in a segment with
//! base id 5 whose salt is sixteen bytes 2, durable up to LSN 24:
//! `56d0c8d7 c81de310 05080100300000f8 01016b0176 000000`.

use crate::base::coding::{get_u32, get_u64};
use crate::log::format::{
    ALIGN, FRAME_BYTES, Fault, FrameHeader, FrameKind, FrameLocation, SegmentHeader, may_be_frame,
};

/// Size of a compact header in bytes.
pub(in crate::log) const COMPACT_BYTES: usize = 16;
/// Size of the payload prefix that a compact frame omits.
pub(in crate::log) const PREFIX_BYTES: usize = 12;
/// Size of the longest payload that a compact frame can hold, including the prefix.
pub(in crate::log) const PAYLOAD_BYTES_MAX: usize = PREFIX_BYTES + (1 << LEN.bits) - 1;

/// A bit field in the last word of a compact header.
#[derive(Clone, Copy)]
struct Field {
    shift: u32,
    bits: u32,
}

const LEN: Field = Field { shift: 0, bits: 11 };
const COUNT: Field = LEN.followed_by(4);
const ID_OFFSET: Field = COUNT.followed_by(21);
const DURABLE_BACK: Field = ID_OFFSET.followed_by(22);
const SIGNATURE: Field = DURABLE_BACK.followed_by(6);
const SIGNATURE_VALUE: u64 = 0b11_1110;

const _: () = assert!(SIGNATURE.shift + SIGNATURE.bits == u64::BITS && 4 + 4 + 8 == COMPACT_BYTES);
const _: () = assert!((COMPACT_BYTES as u64).is_multiple_of(ALIGN) && 8 + 4 == PREFIX_BYTES);

impl Field {
    const fn followed_by(self, bits: u32) -> Field {
        Field { shift: self.shift + self.bits, bits }
    }

    #[inline]
    fn get(self, word: u64) -> u64 {
        (word >> self.shift) & ((1 << self.bits) - 1)
    }

    /// Moves `value` into place, or returns `None` if it does not fit.
    #[inline]
    fn put(self, value: u64) -> Option<u64> {
        (value >> self.bits == 0).then_some(value << self.shift)
    }
}

/// Returns the last word of the compact header for `fields` in `segment`, or `None` if it cannot represent them.
#[inline]
fn pack(fields: &FrameHeader, segment: &SegmentHeader) -> Option<u64> {
    let is_plain_data = fields.kind == FrameKind::Data && fields.tag == 0 && !fields.tagged;
    if !segment.is_compact() || !is_plain_data || fields.len == 0 || fields.count == 0 {
        return None;
    }

    let len = LEN.put(fields.len.into())?;
    let count = COUNT.put(fields.count.into())?;
    let id_offset = ID_OFFSET.put(fields.first_id.checked_sub(segment.base_id)?)?;
    let durable_back = DURABLE_BACK.put(fields.durable_back.into())?;
    Some(len | count | id_offset | durable_back | SIGNATURE.put(SIGNATURE_VALUE)?)
}

/// Returns the last word of the header at the start of `bytes`, if that header has the compact layout.
#[inline]
fn compact_word(bytes: &[u8], segment: &SegmentHeader) -> Option<u64> {
    get_u64(bytes, 8).filter(|word| SIGNATURE.get(*word) == SIGNATURE_VALUE && segment.is_compact())
}

/// Returns true if a compact header can represent `fields`, whose length excludes the prefix, in `segment`.
#[inline]
pub(in crate::log) fn fits(fields: &FrameHeader, segment: &SegmentHeader) -> bool {
    pack(fields, segment).is_some()
}

/// Returns the bytes that a payload must begin with to be stored in a compact frame.
#[inline]
pub(in crate::log) fn prefix(first_id: u64, count: u16) -> [u8; PREFIX_BYTES] {
    let mut out = [0; PREFIX_BYTES];
    out[..8].copy_from_slice(&first_id.to_le_bytes());
    out[8..].copy_from_slice(&u32::from(count).to_le_bytes());
    out
}

/// A frame header, and the layout in which it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredHeader {
    /// The header. Its length and payload checksum describe the payload as stored, and its
    /// [`frame_bytes`](FrameHeader::frame_bytes) applies only to the full layout.
    pub fields: FrameHeader,
    /// Whether the frame has the compact layout.
    pub is_compact: bool,
}

impl StoredHeader {
    /// Size of the shortest header.
    pub const BYTES_MIN: usize = COMPACT_BYTES;

    /// Reads the header of a frame at `location` in `segment` from the start of `bytes`.
    ///
    /// # Errors
    /// Returns a [`Fault`] if `bytes` is invalid.
    #[inline]
    pub fn decode(bytes: &[u8], segment: &SegmentHeader, location: &FrameLocation) -> Result<StoredHeader, Fault> {
        if compact_word(bytes, segment).is_none() {
            return FrameHeader::decode(bytes, location).map(|fields| StoredHeader { fields, is_compact: false });
        }
        if get_u32(bytes, 0) != Some(location.crc(&bytes[..COMPACT_BYTES])) {
            return Err(Fault::HeaderChecksum);
        }
        StoredHeader::decode_unchecked(bytes, segment)
    }

    /// Like [`decode`](Self::decode), but does not verify the checksum.
    ///
    /// # Errors
    /// Returns a [`Fault`] if `bytes` is invalid.
    #[inline]
    pub fn decode_unchecked(bytes: &[u8], segment: &SegmentHeader) -> Result<StoredHeader, Fault> {
        let Some(word) = compact_word(bytes, segment) else {
            return FrameHeader::decode_unchecked(bytes).map(|fields| StoredHeader { fields, is_compact: false });
        };

        let fields = FrameHeader {
            payload_crc: get_u32(bytes, 4).ok_or(Fault::Short)?,
            len: LEN.get(word) as u32,
            count: COUNT.get(word) as u16,
            kind: FrameKind::Data,
            tagged: false,
            first_id: segment.base_id.checked_add(ID_OFFSET.get(word)).ok_or(Fault::Contradiction)?,
            ts: segment.base_ts,
            durable_back: DURABLE_BACK.get(word) as u32,
            tag: 0,
        };
        if fields.len == 0 || fields.count == 0 {
            return Err(Fault::Contradiction);
        }
        Ok(StoredHeader { fields, is_compact: true })
    }

    /// Returns false if `bytes` cannot be a header in `segment`. This is a cheap prefilter for searches.
    #[inline]
    pub(in crate::log) fn may_be_at(bytes: &[u8], segment: &SegmentHeader) -> bool {
        may_be_frame(bytes) || compact_word(bytes, segment).is_some()
    }

    /// Returns every single-byte repair of `bytes` that passes the checksum at `location`, as the byte's offset and the
    /// repaired header. Both layouts are tried, because the changed byte may be the one that tells them apart.
    pub(in crate::log) fn repairs(
        bytes: &[u8],
        segment: &SegmentHeader,
        location: &FrameLocation,
    ) -> Vec<(usize, StoredHeader)> {
        let full = FrameHeader::repairs(bytes, location).into_iter();
        let mut repairs: Vec<_> = full.map(|(at, fields)| (at, StoredHeader { fields, is_compact: false })).collect();

        let Some(header) = bytes.first_chunk::<COMPACT_BYTES>() else { return repairs };
        for (at, repaired) in location.repairs(header) {
            repairs.extend(StoredHeader::decode(&repaired, segment, location).ok().map(|header| (at, header)));
        }
        repairs
    }

    /// Writes the header for a frame at `location` in `segment` to the start of `out`.
    ///
    /// # Panics
    /// If `out` is too short, or if the header is compact and does not fit that layout in `segment`.
    #[inline]
    pub fn encode(&self, segment: &SegmentHeader, location: &FrameLocation, out: &mut [u8]) {
        if !self.is_compact {
            return out[..FRAME_BYTES].copy_from_slice(&self.fields.encode(location));
        }

        let word = pack(&self.fields, segment).expect("a compact frame fits every segment that it is written to");
        let out = &mut out[..COMPACT_BYTES];
        out[4..8].copy_from_slice(&self.fields.payload_crc.to_le_bytes());
        out[8..].copy_from_slice(&word.to_le_bytes());
        let crc = location.crc(out);
        out[..4].copy_from_slice(&crc.to_le_bytes());
    }

    /// Returns the size of the header.
    #[inline]
    pub fn header_bytes(&self) -> usize {
        if self.is_compact { COMPACT_BYTES } else { FRAME_BYTES }
    }

    /// Returns the total frame size, including header and padding.
    #[inline]
    pub fn frame_bytes(&self) -> u64 {
        (self.header_bytes() as u64 + self.fields.stored_bytes()).next_multiple_of(ALIGN)
    }

    /// Returns the start of the payload, if the frame does not store it.
    #[inline]
    pub fn omitted_prefix(&self) -> Option<[u8; PREFIX_BYTES]> {
        self.is_compact.then(|| prefix(self.fields.first_id, self.fields.count))
    }
}
