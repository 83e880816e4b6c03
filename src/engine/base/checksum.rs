//! Checksum algorithms and where each one is used.
//!
//! - [`crc32c`]: log headers and frames (Castagnoli: best burst detection of the 32-bit CRCs at these lengths).
//! - [`Crc64`]: whole log segments and archived objects (NVME polynomial), and Redis files (Redis' polynomial).
//! - [`crc32`]: table blocks and the manifest (`crc32fast`, hardware accelerated).
//!
//! To protect the *position* of some bytes as well, callers prepend it to the checksummed data. A block or frame then
//! fails verification after a misdirected read or write.

use crc_fast::{CrcAlgorithm, Digest};

/// Computes CRC-32C over `words` (little-endian) followed by `parts`.
///
/// Short parts are buffered first, because creating and updating a digest costs more than checksumming a few bytes.
pub fn crc32c(words: &[u64], parts: &[&[u8]]) -> u32 {
    if let ([], [part]) = (words, parts) {
        return crc_fast::crc32_iscsi(part);
    }
    let mut buffered = BufferedCrc { bytes: [0; BUFFER_BYTES], used: 0, digest: None };
    for word in words {
        buffered.push(&word.to_le_bytes());
    }
    for part in parts {
        buffered.push(part);
    }
    buffered.value()
}

/// Size of the buffer in which short parts are coalesced.
const BUFFER_BYTES: usize = 256;

/// An incremental CRC-32C that buffers short inputs before passing them to the digest.
struct BufferedCrc {
    bytes: [u8; BUFFER_BYTES],
    used: usize,
    digest: Option<Digest>,
}

impl BufferedCrc {
    #[inline]
    fn push(&mut self, part: &[u8]) {
        if part.len() > BUFFER_BYTES - self.used {
            return self.digest(part);
        }
        self.bytes[self.used..self.used + part.len()].copy_from_slice(part);
        self.used += part.len();
    }

    #[cold]
    fn digest(&mut self, part: &[u8]) {
        let digest = self.digest.get_or_insert_with(|| Digest::new(CrcAlgorithm::Crc32Iscsi));
        digest.update(&self.bytes[..self.used]);
        self.used = 0;
        if part.len() > BUFFER_BYTES / 2 {
            digest.update(part);
        } else {
            self.bytes[..part.len()].copy_from_slice(part);
            self.used = part.len();
        }
    }

    fn value(mut self) -> u32 {
        match &mut self.digest {
            None => crc_fast::crc32_iscsi(&self.bytes[..self.used]),
            Some(digest) => {
                digest.update(&self.bytes[..self.used]);
                digest.finalize() as u32
            }
        }
    }
}

/// Computes CRC-32 (IEEE) over `words` (little-endian) followed by `parts`.
pub fn crc32(words: &[u64], parts: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for word in words {
        hasher.update(&word.to_le_bytes());
    }
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize()
}

/// An incremental CRC-64. Uses CRC-64/NVME unless created with [`redis`](Crc64::redis).
#[derive(Clone, Debug)]
pub struct Crc64(Digest);

impl Crc64 {
    /// Creates an empty CRC-64/NVME digest.
    pub fn new() -> Crc64 {
        Crc64(Digest::new(CrcAlgorithm::Crc64Nvme))
    }

    /// Creates an empty digest for Redis' CRC-64: polynomial ad93d23594c935a9, reflected, initial value 0.
    pub fn redis() -> Crc64 {
        Crc64(Digest::new(CrcAlgorithm::Crc64Redis))
    }

    /// Resumes a digest whose checksum so far is `value`.
    pub fn of(value: u64) -> Crc64 {
        // The digest's internal state is the bitwise complement of the checksum.
        Crc64(Digest::new_with_init_state(CrcAlgorithm::Crc64Nvme, !value))
    }

    /// Adds `bytes`.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the checksum of all bytes so far.
    pub fn value(&self) -> u64 {
        self.0.finalize()
    }
}

impl Default for Crc64 {
    fn default() -> Crc64 {
        Crc64::new()
    }
}

/// A single-byte error that would explain a checksum mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flip {
    /// Index of the byte.
    pub at: usize,
    /// The flipped bits. XOR the byte with `mask` to correct it.
    pub mask: u8,
}

/// Lookup tables for tracing a single-byte error backward through a reflected CRC.
struct ErrorLocator {
    table: [u64; 256],
    /// Maps the top byte of each `table` entry back to its index.
    index_by_top_byte: [u8; 256],
    bits: u32,
}

impl ErrorLocator {
    const fn new(reflected_polynomial: u64, bits: u32) -> ErrorLocator {
        let mut table = [0; 256];
        let mut index_by_top_byte = [0; 256];
        let mut byte = 0;
        while byte < 256 {
            let mut crc = byte as u64;
            let mut bit = 0;
            while bit < 8 {
                crc = if crc & 1 == 1 { (crc >> 1) ^ reflected_polynomial } else { crc >> 1 };
                bit += 1;
            }
            table[byte] = crc;
            index_by_top_byte[(crc >> (bits - 8)) as usize] = byte as u8;
            byte += 1;
        }
        ErrorLocator { table, index_by_top_byte, bits }
    }

    /// Finds up to `max` single-byte errors in `len` bytes that would change the checksum by `syndrome`, searching
    /// backward from the last byte.
    fn locate(&self, syndrome: u64, len: usize, max: usize) -> Vec<Flip> {
        let mut flips = Vec::new();
        let mut change = syndrome;
        for at in (0..len).rev() {
            let byte = self.index_by_top_byte[(change >> (self.bits - 8)) as usize];
            if self.table[usize::from(byte)] == change && byte != 0 {
                flips.push(Flip { at, mask: byte });
                if flips.len() == max {
                    break;
                }
            }
            // Step the CRC backward over one zero byte.
            change = ((change ^ self.table[usize::from(byte)]) << 8) | u64::from(byte);
            change &= u64::MAX >> (64 - self.bits);
        }
        flips
    }
}

static CRC32C_LOCATOR: ErrorLocator = ErrorLocator::new(0x82f6_3b78, 32);
static CRC64_LOCATOR: ErrorLocator = ErrorLocator::new(0x9a6c_9329_ac4b_c9b5, 64);

/// Finds up to four single-byte errors in `len` bytes that would explain a CRC-32C of `found` instead of `stored`.
///
/// In a few kilobytes the result is almost always unique. In a megabyte about one in twenty is not.
pub fn locate_crc32c(stored: u32, found: u32, len: usize) -> Vec<Flip> {
    if stored == found { Vec::new() } else { CRC32C_LOCATOR.locate(u64::from(stored ^ found), len, 4) }
}

/// Like [`locate_crc32c`], but for CRC-64/NVME, where the result is always unique in practice.
pub fn locate_crc64(stored: u64, found: u64, len: usize) -> Option<Flip> {
    let syndrome = stored ^ found;
    if syndrome == 0 { None } else { CRC64_LOCATOR.locate(syndrome, len, 1).pop() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_answers() {
        assert_eq!(crc32c(&[], &[b"123456789"]), 0xe306_9283);
        assert_eq!(crc32(&[], &[b"123456789"]), 0xcbf4_3926);
        let mut crc = Crc64::new();
        crc.update(b"1234");
        crc.update(b"56789");
        assert_eq!(crc.value(), 0xae8b_1486_0a79_9888);
        let mut resumed = Crc64::new();
        resumed.update(b"1234");
        let mut resumed = Crc64::of(resumed.value());
        resumed.update(b"56789");
        assert_eq!(resumed.value(), crc.value());
        assert_eq!(Crc64::of(0).value(), Crc64::new().value());
        let mut redis = Crc64::redis();
        redis.update(b"12345");
        redis.update(b"6789");
        assert_eq!(redis.value(), 0xe9c6_d914_c4b8_d9ca);
    }

    #[test]
    fn checksum_is_independent_of_chunking() {
        let bytes: Vec<u8> = (0..2000u32).map(|at| (at * 7) as u8).collect();
        for step in [1, 3, 64, 127, 128, 129, 255, 256, 257, 600] {
            let parts: Vec<&[u8]> = bytes.chunks(step).collect();
            assert_eq!(crc32c(&[], &parts), crc32c(&[], &[&bytes]), "{step}");
            let (head, tail) = bytes.split_at(step);
            assert_eq!(crc32c(&[], &[head, &[], tail]), crc32c(&[], &[&bytes]), "{step}");
        }
    }

    #[test]
    fn words_are_checksummed_as_a_prefix() {
        let word = u64::from_le_bytes(*b"12345678");
        assert_eq!(crc32c(&[word], &[b"9"]), crc32c(&[], &[b"1234", b"56789"]));
        assert_eq!(crc32(&[word], &[b"9"]), crc32(&[], &[b"1234", b"56789"]));
    }

    #[test]
    fn locates_single_byte_errors() {
        let good: Vec<u8> = (0..5000u32).map(|at| (at * 7 % 251) as u8).collect();
        let crc64 = |bytes: &[u8]| {
            let mut crc = Crc64::new();
            crc.update(bytes);
            crc.value()
        };
        for (at, mask) in [(0, 1), (1, 0x80), (77, 0xff), (2500, 0x10), (4998, 3), (4999, 0xfe)] {
            let mut bad = good.clone();
            bad[at] ^= mask;
            let flip = Flip { at, mask };
            assert_eq!(locate_crc32c(crc32c(&[], &[&good]), crc32c(&[], &[&bad]), good.len()), [flip]);
            assert_eq!(locate_crc64(crc64(&good), crc64(&bad), good.len()), Some(flip));
        }
        assert_eq!(locate_crc32c(5, 5, 100), []);
    }
}
