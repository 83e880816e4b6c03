//! The RDB file format, shared by all Redis-compatible servers.
//!
//! ```text
//! "REDIS" version, four digits | section ... | FF | CRC-64 of all before, u64 little-endian, or 0
//! ```
//!
//! | section | what follows the byte |
//! |---|---|
//! | 0 to 27: a key | the byte is the type of the value; then the key as a string, and the value |
//! | F3 | module metadata for the next key: a count, then for each four bytes and values as in F7. Differs in Valkey |
//! | F4 | sizes of a cluster slot: three lengths |
//! | F5 | function library: a string |
//! | F7 | module auxiliary data: see `module` |
//! | F8, F9 | the next key's LRU idle time (a length) or LFU frequency (a byte) |
//! | FA | auxiliary field: two strings |
//! | FB | how many keys follow, and how many expire: two lengths |
//! | FC, FD | the next key's expiry: milliseconds i64, or seconds i32, since 1970 |
//! | FE | database selector: a length |
//! | FF | the end |
//!
//! **Lengths** are encoded according to their first two bits: 00 for a six-bit length, 01 for a fourteen-bit length,
//! and 11 for a specially encoded string instead of a length. The bytes `80` and `81` introduce a big-endian u32 and
//! u64. **Strings** are length-prefixed, except that `C0`, `C1` and `C2` store a decimal string as an i8, i16 or i32,
//! and `C3` is followed by the compressed length, the uncompressed length and LZF data. Everything else is
//! little-endian.
//!
//! **Version.** Servers use the version only to reject files newer than they support and to decide whether a checksum
//! is required (version 5 and up). [`VERSION`] is therefore 1, which every server accepts, and a checksum is written
//! anyway. Our reader accepts any version, even above [`VERSION_MAX`], but rejects keys of unknown types. If other data
//! follows the snapshot, as in a command log, the version is [`VERSION_CHECKED`].
//!
//! **Valkey** 9.0 and later starts files with `VALKEY` and the three digits 080, and uses version 80 in `DUMP`. One
//! type differs: 22 is a hash with field expiry, and no higher types are known. Valkey rejects versions 12 and up, so
//! its replicas receive such hashes in its own encoding.
//!
//! **Validity:** a checksum must match unless it is absent or 0. A truncated file is always rejected.

/// The magic prefix that starts a Redis RDB file.
pub const MAGIC: &[u8] = b"REDIS";
/// The version that is written by default.
pub const VERSION: u16 = 1;
/// The version used in `DUMP` payloads, and wherever the reader must expect a trailing checksum.
pub const VERSION_CHECKED: u16 = 9;
/// The version for files with hash field expiry. Older servers reject it, so they never encounter a type that they
/// would not recognize or would misinterpret.
pub const VERSION_TIMED: u16 = 12;
/// The newest version whose sections we understand, written by Redis 8.8.
pub const VERSION_MAX: u16 = 14;
/// The magic prefix of a Valkey 9 file.
pub(crate) const VALKEY: &[u8] = b"VALKEY";
/// The RDB version introduced by Valkey 9.
pub(crate) const VALKEY_VERSION: u16 = 80;
/// The first version in which an eight-byte checksum follows the end marker.
pub const VERSION_WITH_CHECKSUM: u16 = 5;

pub(super) const KEY_DATA: u8 = 0xf3;
pub(super) const SLOT: u8 = 0xf4;
pub(super) const LIBRARY: u8 = 0xf5;
pub(super) const LIBRARY_DRAFT: u8 = 0xf6;
pub(super) const MODULE_DATA: u8 = 0xf7;
pub(super) const IDLE: u8 = 0xf8;
pub(super) const FREQUENCY: u8 = 0xf9;
pub(super) const AUX: u8 = 0xfa;
pub(super) const SIZES: u8 = 0xfb;
pub(super) const EXPIRY_MILLIS: u8 = 0xfc;
pub(super) const EXPIRY_SECONDS: u8 = 0xfd;
pub(super) const DATABASE: u8 = 0xfe;
pub(super) const END: u8 = 0xff;

/// Value types. The ones we write come first, followed by compact encodings for small values.
pub(super) mod types {
    pub(in super::super) const STRING: u8 = 0;
    pub(in super::super) const LIST: u8 = 1;
    pub(in super::super) const SET: u8 = 2;
    pub(in super::super) const HASH: u8 = 4;
    pub(in super::super) const ZSET: u8 = 5;
    pub(in super::super) const STREAM: u8 = 19;
    pub(in super::super) const HASH_TIMED: u8 = 24;

    pub(in super::super) const ZSET_TEXT: u8 = 3;
    pub(in super::super) const MODULE_OLD: u8 = 6;
    pub(in super::super) const MODULE: u8 = 7;
    pub(in super::super) const HASH_ZIPMAP: u8 = 9;
    pub(in super::super) const LIST_ZIPLIST: u8 = 10;
    pub(in super::super) const SET_INTSET: u8 = 11;
    pub(in super::super) const ZSET_ZIPLIST: u8 = 12;
    pub(in super::super) const HASH_ZIPLIST: u8 = 13;
    pub(in super::super) const LIST_ZIPLISTS: u8 = 14;
    pub(in super::super) const STREAM_5: u8 = 15;
    pub(in super::super) const HASH_LISTPACK: u8 = 16;
    pub(in super::super) const ZSET_LISTPACK: u8 = 17;
    pub(in super::super) const LIST_LISTPACKS: u8 = 18;
    pub(in super::super) const SET_LISTPACK: u8 = 20;
    pub(in super::super) const STREAM_72: u8 = 21;
    /// Used by Redis 7.4 release candidates. Valkey 9 uses the same number for a different format.
    pub(in super::super) const HASH_TIMED_DRAFT: u8 = 22;
    pub(in super::super) const HASH_LISTPACK_TIMED_DRAFT: u8 = 23;
    pub(in super::super) const HASH_LISTPACK_TIMED: u8 = 25;
    pub(in super::super) const STREAM_86: u8 = 26;
    pub(in super::super) const STREAM_88: u8 = 27;
    pub(in super::super) const ARRAY: u8 = 28;
}

/// Special encodings of strings.
pub(super) const INT_8: u8 = 0;
pub(super) const INT_16: u8 = 1;
pub(super) const INT_32: u8 = 2;
pub(super) const COMPRESSED: u8 = 3;

const LEN_14: u8 = 0x40;
const LEN_32: u8 = 0x80;
const LEN_64: u8 = 0x81;
const SPECIAL: u8 = 0xc0;

/// The decoded prefix byte that starts a length or string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LenPrefix {
    /// The length itself.
    Len(u64),
    /// The upper bits of a 14-bit length. The low byte follows.
    Byte(u64),
    /// Four bytes follow.
    Four,
    /// Eight bytes follow.
    Eight,
    /// A string with this special encoding follows.
    Special(u8),
}

/// Decodes the first byte of a length or string.
pub(super) fn decode_prefix(byte: u8) -> Option<LenPrefix> {
    match (byte >> 6, byte) {
        (0, _) => Some(LenPrefix::Len(u64::from(byte))),
        (1, _) => Some(LenPrefix::Byte(u64::from(byte & 0x3f) << 8)),
        (3, _) => Some(LenPrefix::Special(byte & 0x3f)),
        (_, LEN_32) => Some(LenPrefix::Four),
        (_, LEN_64) => Some(LenPrefix::Eight),
        _ => None,
    }
}

/// Reads a big-endian number of up to eight bytes.
pub(super) fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Appends a length.
pub(super) fn put_len(out: &mut Vec<u8>, len: u64) {
    match len {
        0..0x40 => out.push(len as u8),
        0x40..0x4000 => out.extend_from_slice(&[LEN_14 | (len >> 8) as u8, len as u8]),
        0x4000..=0xffff_ffff => {
            out.push(LEN_32);
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
        _ => {
            out.push(LEN_64);
            out.extend_from_slice(&len.to_be_bytes());
        }
    }
}

/// Appends a number as a string in the shortest special encoding. Returns false if none fits.
pub(super) fn put_integer(out: &mut Vec<u8>, number: i64) -> bool {
    if let Ok(number) = i8::try_from(number) {
        out.extend_from_slice(&[SPECIAL | INT_8, number as u8]);
    } else if let Ok(number) = i16::try_from(number) {
        out.push(SPECIAL | INT_16);
        out.extend_from_slice(&number.to_le_bytes());
    } else if let Ok(number) = i32::try_from(number) {
        out.push(SPECIAL | INT_32);
        out.extend_from_slice(&number.to_le_bytes());
    } else {
        return false;
    }
    true
}

/// Appends a compressed string's header.
pub(super) fn put_compressed(out: &mut Vec<u8>, compressed_len: u64, raw_len: u64) {
    out.push(SPECIAL | COMPRESSED);
    put_len(out, compressed_len);
    put_len(out, raw_len);
}

/// Appends a stream entry ID in its key encoding.
pub(super) fn put_id(out: &mut Vec<u8>, ms: u64, seq: u64) {
    out.extend_from_slice(&ms.to_be_bytes());
    out.extend_from_slice(&seq.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_encoding_golden_bytes() {
        let bytes = |len| {
            let mut out = Vec::new();
            put_len(&mut out, len);
            out
        };
        assert_eq!(bytes(63), [63]);
        assert_eq!(bytes(64), [0x40, 64]);
        assert_eq!(bytes(16_383), [0x7f, 0xff]);
        assert_eq!(bytes(16_384), [0x80, 0, 0, 0x40, 0]);
        assert_eq!(bytes(1 << 32), [0x81, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert_eq!([decode_prefix(0x82), decode_prefix(0xc3)], [None, Some(LenPrefix::Special(COMPRESSED))]);
    }

    #[test]
    fn integers_take_the_fewest_bytes() {
        let bytes = |number| {
            let mut out = Vec::new();
            put_integer(&mut out, number).then_some(out)
        };
        assert_eq!(bytes(-1), Some(vec![0xc0, 0xff]));
        assert_eq!(bytes(128), Some(vec![0xc1, 0x80, 0]));
        assert_eq!(bytes(-40_000), Some(vec![0xc2, 0xc0, 0x63, 0xff, 0xff]));
        assert_eq!(bytes(1 << 31), None);
    }
}
