//! Format of the [`KeyHeader`], which every encrypted engine file stores in plaintext. Integers are little-endian.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | master key ID, at least 1 |
//! | 4 | 8 | key check |
//! | 12 | 16 | random per-file salt |
//! | 28 | 4 | CRC-32 over u64 file number, bytes 0..28 |
//!
//! The header is written once, at a position defined by the enclosing file format, and is versioned with that format.
//! Losing it makes the whole file unreadable, so [`KeyHeader::repair`] can correct a single corrupt byte.

use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, get_u32, put_u32};

/// Encoded header size in bytes.
pub const KEY_HEADER_BYTES: usize = 32;
const CRC_OFFSET: usize = 28;

/// The parameters needed to derive a file's key from the master key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHeader {
    /// The master key ID.
    pub key_id: u32,
    /// A check value that detects a wrong master key.
    pub check: [u8; 8],
    /// Makes the file's key unique.
    pub salt: [u8; 16],
}

impl KeyHeader {
    /// Encodes the header for file `file_no`.
    pub fn encode(&self, file_no: u64) -> [u8; KEY_HEADER_BYTES] {
        let mut out = Vec::with_capacity(KEY_HEADER_BYTES);
        put_u32(&mut out, self.key_id);
        out.extend_from_slice(&self.check);
        out.extend_from_slice(&self.salt);
        let crc = crc32(&[file_no], &[&out]);
        put_u32(&mut out, crc);
        out.try_into().expect("the sizes add up")
    }

    /// Decodes the header of file `file_no`.
    ///
    /// # Errors
    /// Returns a description of the check that failed.
    pub fn decode(bytes: &[u8], file_no: u64) -> Result<KeyHeader, &'static str> {
        let bytes: &[u8; KEY_HEADER_BYTES] = bytes.try_into().map_err(|_| "the file ends within its key header")?;
        if get_u32(bytes, CRC_OFFSET) != Some(crc32(&[file_no], &[&bytes[..CRC_OFFSET]])) {
            return Err("key header checksum mismatch");
        }
        let mut decoder = Decoder::new(bytes);
        let key_id = decoder.u32().filter(|key_id| *key_id > 0).ok_or("the key header has an invalid key ID")?;
        let (check, rest) = decoder.rest().split_first_chunk().ok_or("short key header")?;
        let salt = rest.first_chunk().ok_or("short key header")?;
        Ok(KeyHeader { key_id, check: *check, salt: *salt })
    }

    /// Like [`decode`](Self::decode), but can correct a single corrupt byte.
    ///
    /// # Errors
    /// More than one byte is wrong.
    pub fn repair(bytes: &[u8], file_no: u64) -> Result<KeyHeader, &'static str> {
        let decoded = KeyHeader::decode(bytes, file_no);
        let Err(error) = decoded else { return decoded };
        let mut candidate = bytes.to_vec();
        for at in 0..candidate.len().min(KEY_HEADER_BYTES) {
            for mask in 1..=u8::MAX {
                candidate[at] ^= mask;
                if let Ok(header) = KeyHeader::decode(&candidate, file_no) {
                    return Ok(header);
                }
                candidate[at] ^= mask;
            }
        }
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_one_changed_byte_is_found_and_corrected() {
        let header = KeyHeader { key_id: 7, check: [1, 2, 3, 4, 5, 6, 7, 8], salt: *b"sixteen of these" };
        let bytes = header.encode(12);
        assert_eq!(KeyHeader::decode(&bytes, 12), Ok(header));
        assert!(KeyHeader::decode(&bytes, 13).is_err(), "the header must be bound to its file number");
        assert!(KeyHeader::decode(&bytes[..31], 12).is_err() && KeyHeader::repair(&bytes[..31], 12).is_err());
        for at in 0..bytes.len() {
            let mut corrupted = bytes;
            corrupted[at] ^= 1 << (at % 8);
            assert!(KeyHeader::decode(&corrupted, 12).is_err(), "byte {at}");
            assert_eq!(KeyHeader::repair(&corrupted, 12), Ok(header), "byte {at}");
            corrupted[(at + 5) % 32] ^= 0x55;
            assert_ne!(KeyHeader::repair(&corrupted, 12), Ok(header));
        }
    }
}
