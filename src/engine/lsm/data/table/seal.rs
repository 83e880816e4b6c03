//! [`Seal`]: compresses, encrypts and checksums a block for storage, and reverses that after a read.
//!
//! Used by the table builder, readers on any thread, and salvage. See [`mod@format`](super::format) for the encoding.
//!
//! - A payload is compressed, then encrypted if the table has a key.
//! - A plaintext block ends with a CRC and an encrypted one with an authentication tag. Both cover the payload,
//!   compression type, length and position, so they detect misplaced blocks as well as modified bytes. No part of a
//!   block is used before it is verified.

use super::compress::{self};
use super::format::{BLOCK_RAW_BYTES_MAX, Damage};
use crate::base::checksum::crc32;
use crate::base::coding::{get_u32, put_u32};
use crate::lsm::config::options::Compression;
use crate::lsm::files::crypt::{FileKey, TAG_BYTES};
use bytes::Bytes;

/// Bytes that sealing adds to a plain payload.
pub const SEAL_BYTES: usize = FIELD_BYTES + 4;
/// Bytes that sealing adds to an encrypted payload.
pub const SEAL_ENCRYPTED_BYTES: usize = FIELD_BYTES + TAG_BYTES;
/// Size of the compression type and decompressed length fields.
const FIELD_BYTES: usize = 5;

/// Seals and unseals the blocks of one table.
#[derive(Clone, Copy, Debug)]
pub struct Seal<'a> {
    /// The table's number.
    pub file_no: u64,
    /// The table's key, if it is encrypted.
    pub key: Option<&'a FileKey>,
    /// Whether to verify blocks. Only planted bugs turn this off.
    pub checks: bool,
}

/// The decoded trailer of a verified block.
struct Trailer {
    payload_len: usize,
    compression: Compression,
    raw_len: usize,
}

impl<'a> Seal<'a> {
    /// Creates a seal for table `file_no`, which encrypts if `key` is given.
    pub fn new(file_no: u64, key: Option<&'a FileKey>) -> Seal<'a> {
        Seal { file_no, key, checks: true }
    }

    /// Appends `payload`, sealed for `offset`. Compresses it with `compression` if that makes it smaller.
    pub fn seal(&self, out: &mut Vec<u8>, offset: u64, compression: Compression, payload: &[u8]) {
        assert!(payload.len() <= BLOCK_RAW_BYTES_MAX, "block of {} bytes", payload.len());
        let start = out.len();
        let codec = compress::compress(compression, payload, out);
        self.seal_stored(out, start, offset, codec, payload.len());
    }

    /// Seals the stored payload `out[start..]`, whose decompressed length is `raw_len`.
    fn seal_stored(&self, out: &mut Vec<u8>, start: usize, offset: u64, codec: Compression, raw_len: usize) {
        let fields_at = out.len();
        out.push(codec as u8);
        put_u32(out, u32::try_from(raw_len).expect("bounded by BLOCK_RAW_BYTES_MAX"));
        match self.key {
            None => {
                let crc = crc32(&[self.file_no, offset], &[&out[start..]]);
                put_u32(out, crc);
            }
            Some(key) => {
                let (payload, fields) = out[start..].split_at_mut(fields_at - start);
                let tag = key.seal(offset, fields, payload);
                out.extend_from_slice(&tag);
            }
        }
    }

    /// Returns how many bytes sealing adds to a payload.
    fn bytes(&self) -> usize {
        if self.key.is_some() { SEAL_ENCRYPTED_BYTES } else { SEAL_BYTES }
    }

    /// Checks the sealed block `stored`, which was read at `offset`, and returns its decompressed payload.
    ///
    /// # Errors
    /// Returns a description of the corruption. Never allocates more than the payload could decompress to.
    pub fn unseal(&self, stored: &[u8], offset: u64) -> Result<Bytes, Damage> {
        if self.key.is_some() {
            return self.unseal_owned(stored.to_vec(), offset);
        }
        let Trailer { payload_len, compression, raw_len } = self.open_plain(stored, offset)?;
        match compression {
            Compression::None => Ok(Bytes::copy_from_slice(&stored[..payload_len])),
            _ => compress::decompress(compression, &stored[..payload_len], raw_len).map(Bytes::from),
        }
    }

    /// Like [`unseal`](Self::unseal), but reuses the buffer if the block is uncompressed.
    ///
    /// # Errors
    /// Same as [`unseal`](Self::unseal).
    pub fn unseal_owned(&self, mut stored: Vec<u8>, offset: u64) -> Result<Bytes, Damage> {
        let trailer = match self.key {
            None => self.open_plain(&stored, offset)?,
            Some(key) => self.decrypt(key, &mut stored, offset)?,
        };
        match trailer.compression {
            Compression::None => {
                stored.truncate(trailer.payload_len);
                Ok(Bytes::from(stored))
            }
            codec => compress::decompress(codec, &stored[..trailer.payload_len], trailer.raw_len).map(Bytes::from),
        }
    }

    fn open_plain(&self, stored: &[u8], offset: u64) -> Result<Trailer, Damage> {
        let crc_at = stored.len().checked_sub(4).ok_or("the block is shorter than its checksum")?;
        let payload_len = stored.len().checked_sub(SEAL_BYTES).ok_or("the block is shorter than its seal")?;
        let crc = get_u32(stored, crc_at).ok_or("the block has no checksum")?;
        if self.checks && crc != crc32(&[self.file_no, offset], &[&stored[..crc_at]]) {
            return Err("block checksum mismatch");
        }
        fields(stored, payload_len)
    }

    /// Decrypts the payload in place.
    fn decrypt(&self, key: &FileKey, stored: &mut [u8], offset: u64) -> Result<Trailer, Damage> {
        let payload_len = stored.len().checked_sub(SEAL_ENCRYPTED_BYTES).ok_or("the block is shorter than its seal")?;
        let (payload, seal) = stored.split_at_mut(payload_len);
        let (associated, tag) = seal.split_at(FIELD_BYTES);
        let tag = tag.first_chunk().ok_or("the block has no tag")?;
        match self.checks {
            true if !key.unseal(offset, associated, payload, tag) => return Err("block authentication tag mismatch"),
            true => {}
            false => key.unseal_unchecked(offset, payload),
        }
        fields(stored, payload_len)
    }

    /// Finds the length of the sealed block at the start of `bytes`, by trying lengths until one verifies. `offset` is
    /// the block's position in the file.
    pub fn find_end(&self, bytes: &[u8], offset: u64) -> Option<usize> {
        let payload_len_max = bytes.len().checked_sub(self.bytes())?.min(BLOCK_RAW_BYTES_MAX);
        // Verification is expensive, so only try lengths at which the trailer looks plausible.
        let plausible = |len: &usize| match (Compression::from_u8(bytes[*len]), get_u32(bytes, len + 1)) {
            (Some(Compression::None), Some(raw_len)) => raw_len as usize == *len,
            (Some(codec), Some(raw_len)) => {
                (*len..=compress::raw_len_max(codec, *len).min(BLOCK_RAW_BYTES_MAX)).contains(&(raw_len as usize))
            }
            _ => false,
        };

        let end = |len: usize| len + self.bytes();
        let verifies = |len: &usize| match self.key {
            None => get_u32(bytes, len + 5) == Some(crc32(&[self.file_no, offset], &[&bytes[..len + 5]])),
            Some(key) => self.decrypt(key, &mut bytes[..end(*len)].to_vec(), offset).is_ok(),
        };
        (1..=payload_len_max).find(|len| plausible(len) && verifies(len)).map(end)
    }
}

/// Reads the trailer of a verified block.
fn fields(stored: &[u8], payload_len: usize) -> Result<Trailer, Damage> {
    let compression = Compression::from_u8(stored[payload_len]).ok_or("unknown block compression")?;
    let raw_len = get_u32(stored, payload_len + 1).ok_or("the block has no length")? as usize;
    if raw_len > compress::raw_len_max(compression, payload_len).min(BLOCK_RAW_BYTES_MAX) {
        return Err("the block's decompressed length is invalid");
    }
    if compression == Compression::None && raw_len != payload_len {
        return Err("the block's length differs from its payload's");
    }
    Ok(Trailer { payload_len, compression, raw_len })
}

/// Appends `payload`, sealed for `offset` of the plain table `file_no`; see [`Seal::seal`].
pub fn seal(out: &mut Vec<u8>, file_no: u64, offset: u64, compression: Compression, payload: &[u8]) {
    Seal::new(file_no, None).seal(out, offset, compression, payload);
}

/// Verifies and decompresses a block from the unencrypted table `file_no`.
///
/// # Errors
/// Same as [`Seal::unseal`].
pub fn unseal(stored: &[u8], file_no: u64, offset: u64) -> Result<Bytes, Damage> {
    Seal::new(file_no, None).unseal(stored, offset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::files::crypt::{FileKind, KeyRing};
    use aidb_env::Env;
    use proptest::prelude::*;

    fn key() -> FileKey {
        let ring = KeyRing::new(1, [(1, [1; 32])]).unwrap();
        FileKey::create(&Env::current(), Some(&ring), FileKind::Table, 3).unwrap()
    }

    #[test]
    fn a_misplaced_block_is_rejected() {
        let key = key();
        for (compression, key) in [Compression::None, Compression::Lz4, Compression::Snappy, Compression::Zstd]
            .into_iter()
            .flat_map(|compression| [(compression, None), (compression, Some(&key))])
        {
            let seal = Seal::new(3, key);
            let mut stored = Vec::new();
            seal.seal(&mut stored, 4096, compression, &[9; 500]);
            assert_eq!(seal.unseal(&stored, 4096).unwrap(), vec![9; 500]);
            assert_eq!(seal.unseal_owned(stored.clone(), 4096).unwrap(), vec![9; 500]);
            assert!(seal.unseal(&stored, 0).is_err());
            assert_eq!(Seal { checks: false, ..seal }.unseal(&stored, 4096).unwrap(), vec![9; 500]);
            let mut more = stored.clone();
            seal.seal(&mut more, 4096 + stored.len() as u64, compression, &[8; 500]);
            assert_eq!(seal.find_end(&more, 4096), Some(stored.len()));
            for at in 0..stored.len() {
                stored[at] ^= 1;
                assert!(seal.unseal(&stored, 4096).is_err(), "{compression:?}, byte {at}");
                stored[at] ^= 1;
            }
        }

        let mut stored = Vec::new();
        seal(&mut stored, 3, 4096, Compression::None, b"block");
        assert!(unseal(&stored, 4, 4096).is_err(), "wrong file number");
    }

    #[test]
    fn an_invalid_length_is_rejected_before_allocation() {
        let key = key();
        for key in [None, Some(&key)] {
            for codec in [Compression::None, Compression::Lz4, Compression::Snappy, Compression::Zstd] {
                let mut stored = vec![0; 40];
                let seal = Seal::new(3, key);
                seal.seal_stored(&mut stored, 0, 0, codec, 1 << 30);
                assert!(seal.unseal(&stored, 0).unwrap_err().contains("length is invalid"));
            }
        }
    }

    proptest! {
        #[test]
        fn unseal_never_panics(bytes: Vec<u8>) {
            let key = key();
            for key in [None, Some(&key)] {
                for checks in [true, false] {
                    let seal = Seal { file_no: 3, key, checks };
                    let _ = seal.unseal(&bytes, 0);
                    let _ = seal.unseal_owned(bytes.clone(), 0);
                    let _ = seal.find_end(&bytes, 0);
                }
            }
        }
    }
}
