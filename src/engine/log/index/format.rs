//! The FOOTER frame payload, which holds a sealed segment's index. It is little-endian like the rest of the log, and
//! all functions are pure.
//!
//! With `LogOptions::index`, the log encodes a footer when it seals a segment. Readers, verification and the archive
//! decode it on any thread. Decoding accepts any input, never panics, and allocates no more than the payload size.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 24 n | entries, oldest first: id (8), time (8), offset from the segment's base LSN (4), 0 (4) |
//! | 24 n | 8 | number of user frames (DATA, META, REWRITE) |
//! | + 8 | 8 | records: the sum of the counts of DATA frames |
//! | + 16 | 8 | total payload bytes in user frames |
//! | + 24 | 8 | id of the first record of a DATA frame; if there is none, the next id |
//! | + 32 | 8 | next id: after the last record of a DATA frame |
//! | + 40 | 8 | timestamp of the first user frame, microseconds since 1970; 0 if there is none |
//! | + 48 | 8 | timestamp of the last user frame; 0 if there is none |
//! | + 56 | 8 | CRC-64/NVME of the file from offset 0 to the start of the FOOTER frame, segment header included |
//! | + 64 | 4 | n |
//! | + 68 | 4 | length of this payload: 24 n + 72 |
//!
//! **Locating the footer.** The FOOTER is the last frame and has no padding, so the segment's last four bytes are its
//! payload length, which gives the start of the frame. A wrong length is caught by the usual frame checksums.
//!
//! **Only version 2 segments** that were rolled or sealed have a footer. There is none if a crash ended the segment or
//! indexing is disabled.
//!
//! **Entries** match [`SparseIndex`]: one for the first DATA frame, then one whenever a DATA frame starts at least 4096
//! bytes after the previous entry.
//!
//! **Worked example.** One DATA frame of one record `hello`, id 7, time 1,000,000, at the base LSN, and a CRC-64 of 9:
//! `0700000000000000 40420f0000000000 00000000 00000000 0100000000000000 0100000000000000 0500000000000000 0700000000000000
//! 0800000000000000 40420f0000000000 40420f0000000000 0900000000000000 01000000 60000000`.

use super::super::format::{ALIGN, FRAME_BYTES, Fault, frame_bytes};
use super::{IndexEntry, SegmentIndex, SparseIndex};
use crate::base::coding::{Decoder, put_u32, put_u64};

/// Size of an index entry in bytes.
pub const ENTRY_BYTES: usize = 24;
/// Size of the footer payload, excluding entries.
pub const FOOTER_FIXED_BYTES: usize = 72;
/// Size of the trailing field that holds the footer's payload length.
pub const FOOTER_LEN_BYTES: usize = 4;

const _: () = assert!(8 + 8 + 4 + 4 == ENTRY_BYTES && 8 * 8 + 4 + FOOTER_LEN_BYTES == FOOTER_FIXED_BYTES);
const _: () = assert!(ENTRY_BYTES.is_multiple_of(ALIGN as usize) && FOOTER_FIXED_BYTES.is_multiple_of(ALIGN as usize));
const _: () = assert!(FRAME_BYTES.is_multiple_of(ALIGN as usize), "a footer has no padding");

/// Returns the size of a FOOTER frame with `entries` index entries.
pub const fn footer_frame_bytes(entries: usize) -> u64 {
    frame_bytes((entries * ENTRY_BYTES + FOOTER_FIXED_BYTES) as u64)
}

/// Computes the FOOTER frame's offset from the segment's `last` four bytes and its `end` offset. Returns `None` if they
/// cannot describe a footer.
pub fn footer_start(last: [u8; FOOTER_LEN_BYTES], end: u64) -> Option<u64> {
    let len = u32::from_le_bytes(last);
    let is_valid_len =
        len as usize >= FOOTER_FIXED_BYTES && (len as usize - FOOTER_FIXED_BYTES).is_multiple_of(ENTRY_BYTES);
    if is_valid_len { end.checked_sub(frame_bytes(u64::from(len))) } else { None }
}

/// A decoded segment footer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Footer {
    /// The index and the counts.
    pub index: SegmentIndex,
    /// CRC-64/NVME of the file up to the FOOTER frame.
    pub crc64: u64,
}

impl Footer {
    /// Encodes the footer payload for a segment that begins at `base_lsn`.
    pub fn encode(&self, base_lsn: u64) -> Vec<u8> {
        let index = &self.index;
        let entries = index.sparse.entries();
        let len = entries.len() * ENTRY_BYTES + FOOTER_FIXED_BYTES;
        let mut out = Vec::with_capacity(len);
        for entry in entries {
            put_u64(&mut out, entry.id);
            put_u64(&mut out, entry.ts);
            let offset = u32::try_from(entry.lsn - base_lsn);
            put_u32(&mut out, offset.unwrap_or_else(|_| unreachable!("a segment with two frames is below 4 GiB")));
            put_u32(&mut out, 0);
        }

        let ids = [index.first_id.unwrap_or(index.next_id), index.next_id];
        let counts = [index.frames, index.records, index.payload_bytes, ids[0], ids[1]];
        for number in counts.into_iter().chain([index.first_ts, index.last_ts, self.crc64]) {
            put_u64(&mut out, number);
        }

        put_u32(&mut out, entries.len() as u32);
        put_u32(&mut out, len as u32);
        assert_eq!(out.len(), len, "the encoded length must match the computed length");
        out
    }

    /// Decodes the footer payload for a segment that begins at `base_lsn`.
    ///
    /// # Errors
    /// [`Fault::Short`], [`Fault::Reserved`] or [`Fault::Contradiction`] if `payload` is invalid. Any input is safe to
    /// pass.
    pub fn decode(payload: &[u8], base_lsn: u64) -> Result<Footer, Fault> {
        let (entries, fixed) = payload
            .len()
            .checked_sub(FOOTER_FIXED_BYTES)
            .and_then(|at| payload.split_at_checked(at))
            .ok_or(Fault::Short)?;
        let mut fixed = Decoder::new(fixed);
        let mut number = || fixed.u64().ok_or(Fault::Short);
        let [frames, records, payload_bytes, first_id, next_id] =
            [number()?, number()?, number()?, number()?, number()?];
        let [first_ts, last_ts, crc64] = [number()?, number()?, number()?];
        let count = fixed.u32().ok_or(Fault::Short)?;
        let len = fixed.u32().ok_or(Fault::Short)?;
        if len as usize != payload.len() || (count as usize).checked_mul(ENTRY_BYTES) != Some(entries.len()) {
            return Err(Fault::Contradiction);
        }

        let mut decoded: Vec<IndexEntry> = Vec::with_capacity(entries.len() / ENTRY_BYTES);
        let mut entries = Decoder::new(entries);
        while !entries.is_empty() {
            let id = entries.u64().ok_or(Fault::Short)?;
            let ts = entries.u64().ok_or(Fault::Short)?;
            let offset = entries.u32().ok_or(Fault::Short)?;
            let zero = entries.u32().ok_or(Fault::Short)?;
            let lsn = base_lsn.checked_add(u64::from(offset)).ok_or(Fault::Contradiction)?;
            if zero != 0 {
                return Err(Fault::Reserved);
            }

            let is_ordered = decoded.last().is_none_or(|last| last.lsn < lsn && last.ts <= ts);
            if !is_ordered || !u64::from(offset).is_multiple_of(ALIGN) {
                return Err(Fault::Contradiction);
            }
            decoded.push(IndexEntry { id, ts, lsn });
        }

        if decoded.is_empty() && (records != 0 || first_id != next_id) {
            return Err(Fault::Contradiction);
        }
        let index = SegmentIndex {
            first_id: (!decoded.is_empty()).then_some(first_id),
            sparse: SparseIndex::from_entries(decoded),
            frames,
            records,
            payload_bytes,
            next_id,
            first_ts,
            last_ts,
        };
        Ok(Footer { index, crc64 })
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::format::FrameKind;
    use super::super::Noted;
    use super::*;
    use proptest::prelude::*;

    fn example() -> Footer {
        let mut index = SegmentIndex::new(7);
        index.note(&Noted { lsn: 48, kind: FrameKind::Data, count: 1, len: 5, first_id: 7, ts: 1_000_000 });
        Footer { index, crc64: 9 }
    }

    #[test]
    fn worked_example_is_in_the_documentation() {
        let payload = example().encode(48);
        let hex = hex::encode(&payload);
        let source = include_str!("format.rs").replace("\n//! ", " ");
        let documented =
            source.split("a CRC-64 of 9: `").nth(1).and_then(|rest| rest.split('`').next()).unwrap_or_default();
        let documented: String = documented.chars().filter(char::is_ascii_hexdigit).collect();
        assert_eq!(documented, hex);
        assert_eq!(Footer::decode(&payload, 48), Ok(example()));
    }

    #[test]
    fn footer_is_found_from_the_end() {
        let payload = example().encode(48);
        let frame = footer_frame_bytes(1);
        assert_eq!(frame, 40 + payload.len() as u64);
        assert_eq!(footer_start(*payload.last_chunk().unwrap(), 5000), Some(5000 - frame));
        assert_eq!(footer_start(*payload.last_chunk().unwrap(), frame - 1), None);
        assert_eq!(footer_start([0; 4], 5000), None);
        assert_eq!(footer_start([73, 0, 0, 0], 5000), None);
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes: Vec<u8>, base: u64) {
            let _ = Footer::decode(&bytes, base);
        }

        #[test]
        fn footers_round_trip(frames in proptest::collection::vec((0u8..3, 1u16..5, 1u32..9000, 0u64..10), 0..60), crc64: u64, base in 0u64..1 << 50) {
            let mut index = SegmentIndex::new(1);
            let mut lsn = base * 8;
            let mut id = 1;
            let mut ts = 5;
            for (kind, count, len, elapsed) in frames {
                let kind = [FrameKind::Data, FrameKind::Meta, FrameKind::Mark][kind as usize];
                ts += elapsed;
                index.note(&Noted { lsn, kind, count, len, first_id: id, ts });
                if kind == FrameKind::Data {
                    id += u64::from(count);
                }
                lsn += frame_bytes(u64::from(len));
            }
            let footer = Footer { index, crc64 };
            let payload = footer.encode(base * 8);
            prop_assert_eq!(frame_bytes(payload.len() as u64), footer_frame_bytes(footer.index.sparse.entries().len()));
            prop_assert_eq!(Footer::decode(&payload, base * 8), Ok(footer));
        }
    }
}
