//! Format of blob files (`NNNNNN.val`) and blob references. Integers are little-endian.
//!
//! ```text
//! file := header | records | footer      (no gap between them)
//!
//! header
//!   0   [8]  magic "AIDBVALS"
//!   8   u32  format version, 1
//!   12  u32  CRC-32 over (u64 file number, bytes 0..12, bytes 16..48)
//!   16  [32] the key header, or zeros if the file is not encrypted (see `crypt::format`)
//!
//! record
//!   0   u32  length of what follows
//!   4   ...  a sealed block (see `table::format`): the payload, possibly compressed and encrypted, then
//!            compression, length and
//!            a CRC-32 over file number, offset and all of it, or the tag of an encrypted one
//!            payload: varint length of the key | the key | the value
//!
//! footer, the last 32 bytes
//!   0   u64  number of records
//!   8   u64  where the records end
//!   16  u32  reserved, 0
//!   20  u32  CRC-32 over (u64 file number, u64 offset of the footer, bytes 0..20)
//!   24  [8]  magic "AIDBVALS"
//!
//! reference, stored in place of a separated value, after the expiry time if there is one
//!   varint file number | varint record offset | varint record length
//! ```
//!
//! **Validity.** A reference is valid if it points into the record area of a live file, the record verifies at that
//! file and offset, and its key matches the entry's. A stale, misdirected or adjacent record therefore cannot be
//! mistaken for the value. Files are synced before anything refers to them, so there are no torn tails and any error is
//! corruption.
//!
//! **Evolution.** Any other change needs a new version. A reader refuses a version that it does not know.
//!
//! **Example.** `k = "v"`, uncompressed, is the first record of file 1: `0c000000`, then `01 6b 76`, then the block
//! trailer `00 03000000` and the CRC. The reference to it is `01 30 10`.

use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, get_u32, get_u64, put_slice, put_u32, put_u64, put_varint};
use crate::lsm::data::table::Compression;
use crate::lsm::data::table::format::{Damage, SEAL_BYTES, Seal};
use crate::lsm::files::crypt::{KEY_HEADER_BYTES, KeyHeader};
use std::ops::Range;

const MAGIC: [u8; 8] = *b"AIDBVALS";
const VERSION: u32 = 1;
/// Offset of the first record.
pub const HEADER_BYTES: usize = 48;
const KEY_AT: usize = 16;
/// Length of the footer.
pub const FOOTER_BYTES: usize = 32;
/// Size of the length prefix that starts each record.
pub const LENGTH_BYTES: usize = 4;
const _: () = assert!(HEADER_BYTES == MAGIC.len() + 4 + 4 + KEY_HEADER_BYTES);
const _: () = assert!(FOOTER_BYTES == 8 + 8 + 4 + 4 + MAGIC.len());

/// A pointer to a value in a blob file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    /// The blob file number.
    pub file_no: u64,
    /// Offset of the record.
    pub offset: u64,
    /// Length of the record.
    pub bytes: u64,
}

impl Reference {
    /// Appends the reference.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.file_no, self.offset, self.bytes] {
            put_varint(out, number);
        }
    }

    /// Decodes all of `bytes`.
    ///
    /// # Errors
    /// The bytes are not a valid reference.
    pub fn decode(bytes: &[u8]) -> Result<Reference, Damage> {
        let mut decoder = Decoder::new(bytes);
        let mut number = || decoder.varint().ok_or("truncated blob reference");
        let reference = Reference { file_no: number()?, offset: number()?, bytes: number()? };
        let is_plausible = reference.offset >= HEADER_BYTES as u64
            && reference.bytes > (LENGTH_BYTES + SEAL_BYTES) as u64
            && reference.offset.checked_add(reference.bytes).is_some();
        match decoder.is_empty() && is_plausible {
            true => Ok(reference),
            false => Err("invalid blob reference"),
        }
    }
}

/// Writes the header for file `file_no` to an empty buffer. `key` is only given if the file is encrypted.
pub fn put_header(out: &mut Vec<u8>, file_no: u64, key: Option<&KeyHeader>) {
    assert!(out.is_empty(), "the header must be at the start of the file");
    out.extend_from_slice(&MAGIC);
    put_u32(out, VERSION);
    let key = key.map_or([0; KEY_HEADER_BYTES], |key| key.encode(file_no));
    put_u32(out, crc32(&[file_no], &[&out[..], &key]));
    out.extend_from_slice(&key);
    assert_eq!(out.len(), HEADER_BYTES);
}

/// Decodes the header for file `file_no`. If the file is encrypted, returns the key header needed to decrypt it.
///
/// # Errors
/// Returns a description of the corruption.
pub fn decode_header(header: &[u8], file_no: u64) -> Result<Option<KeyHeader>, Damage> {
    let header = header.get(..HEADER_BYTES).ok_or("the blob file is shorter than its header")?;
    if header[..MAGIC.len()] != MAGIC
        || get_u32(header, 12) != Some(crc32(&[file_no], &[&header[..12], &header[KEY_AT..]]))
    {
        return Err("not a blob file, or the header belongs to another file");
    }
    match get_u32(header, 8) {
        Some(VERSION) if header[KEY_AT..] == [0; KEY_HEADER_BYTES] => Ok(None),
        Some(VERSION) => KeyHeader::decode(&header[KEY_AT..], file_no).map(Some),
        _ => Err("blob file has an unknown format version"),
    }
}

/// Appends a record for `key` and `value`, sealed for position `offset` in the file. `payload` is a scratch buffer.
pub fn put_record(
    out: &mut Vec<u8>,
    (seal, offset): (Seal<'_>, u64),
    compression: Compression,
    (key, value): (&[u8], &[u8]),
    payload: &mut Vec<u8>,
) -> Reference {
    payload.clear();
    put_slice(payload, key);
    payload.extend_from_slice(value);
    let start = out.len();
    put_u32(out, 0);
    seal.seal(out, offset + LENGTH_BYTES as u64, compression, payload);
    let sealed_len = u32::try_from(out.len() - start - LENGTH_BYTES).expect("key and value are within their limits");
    out[start..start + LENGTH_BYTES].copy_from_slice(&sealed_len.to_le_bytes());
    Reference { file_no: seal.file_no, offset, bytes: (out.len() - start) as u64 }
}

/// Splits a record's payload into the key and the value's byte range.
///
/// # Errors
/// The payload has no key.
pub fn decode_payload(payload: &[u8]) -> Result<(&[u8], Range<usize>), Damage> {
    let mut decoder = Decoder::new(payload);
    let key = decoder.slice().ok_or("a blob record has no key")?;
    Ok((key, decoder.position()..payload.len()))
}

/// A blob file's footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footer {
    /// Number of records.
    pub records: u64,
    /// The offset where the records end and the footer begins.
    pub end: u64,
}

impl Footer {
    /// Appends the footer of file `file_no`.
    pub fn encode(&self, out: &mut Vec<u8>, file_no: u64) {
        let start = out.len();
        put_u64(out, self.records);
        put_u64(out, self.end);
        put_u32(out, 0);
        let crc = crc32(&[file_no, self.end], &[&out[start..]]);
        put_u32(out, crc);
        out.extend_from_slice(&MAGIC);
        assert_eq!(out.len() - start, FOOTER_BYTES);
    }

    /// Decodes the last [`FOOTER_BYTES`] of file `file_no`, which has `file_bytes` bytes.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn decode(bytes: &[u8], file_no: u64, file_bytes: u64) -> Result<Footer, Damage> {
        let bytes: &[u8; FOOTER_BYTES] = bytes.try_into().map_err(|_| "the blob file is shorter than a footer")?;
        let offset = file_bytes.checked_sub(FOOTER_BYTES as u64).filter(|offset| *offset >= HEADER_BYTES as u64);
        let offset = offset.ok_or("the blob file is shorter than header and footer")?;
        let crc = Some(crc32(&[file_no, offset], &[&bytes[..20]]));
        if bytes[FOOTER_BYTES - MAGIC.len()..] != MAGIC || get_u32(bytes, 20) != crc {
            return Err("blob file footer checksum mismatch");
        }

        let footer = get_u64(bytes, 0).zip(get_u64(bytes, 8)).map(|(records, end)| Footer { records, end });
        let record_bytes_min = (LENGTH_BYTES + SEAL_BYTES + 1) as u64;
        let is_consistent = |footer: &Footer| {
            let records_max = (offset - HEADER_BYTES as u64) / record_bytes_min;
            footer.end == offset && (1..=records_max).contains(&footer.records)
        };
        footer.filter(is_consistent).ok_or("the blob file footer is inconsistent")
    }
}

/// Decodes the length prefix at the start of a record.
pub fn stretch_bytes(bytes: &[u8]) -> Option<usize> {
    get_u32(bytes, 0).and_then(|len| usize::try_from(len).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::data::table::format::unseal;
    use proptest::prelude::*;

    #[test]
    fn worked_example() {
        let mut file = Vec::new();
        put_header(&mut file, 1, None);
        let reference =
            put_record(&mut file, (Seal::new(1, None), 48), Compression::None, (b"k", b"v"), &mut Vec::new());
        assert_eq!(file[48..60], *b"\x0c\0\0\0\x01kv\0\x03\0\0\0");
        assert_eq!(file.len(), 64);
        let mut bytes = Vec::new();
        reference.encode(&mut bytes);
        assert_eq!(bytes, [1, 0x30, 0x10]);
        assert_eq!(Reference::decode(&bytes), Ok(reference));
        let payload = unseal(&file[52..], 1, 52).unwrap();
        assert_eq!(decode_payload(&payload), Ok((&b"k"[..], 2..3)));
    }

    #[test]
    fn header_and_footer_round_trip_and_every_bit_flip_is_detected() {
        let mut header = Vec::new();
        put_header(&mut header, 7, None);
        let footer = Footer { records: 3, end: 400 };
        let mut bytes = Vec::new();
        footer.encode(&mut bytes, 7);
        assert_eq!(decode_header(&header, 7), Ok(None));
        assert_eq!(Footer::decode(&bytes, 7, 432), Ok(footer));
        assert!(decode_header(&header, 8).is_err() && Footer::decode(&bytes, 8, 432).is_err(), "wrong file number");
        assert!(Footer::decode(&bytes, 7, 433).is_err(), "wrong offset");
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Footer::decode(&bytes, 7, 432).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }

        for bit in 0..header.len() * 8 {
            header[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_header(&header, 7).is_err(), "bit {bit}");
            header[bit / 8] ^= 1 << (bit % 8);
        }
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes: Vec<u8>) {
            let _ = decode_header(&bytes, 1);
            let _ = Footer::decode(&bytes, 1, bytes.len() as u64);
            let _ = decode_payload(&bytes);
            if let Ok(reference) = Reference::decode(&bytes) {
                let mut reencoded = Vec::new();
                reference.encode(&mut reencoded);
                prop_assert_eq!(reencoded, bytes);
            }
        }
    }
}
