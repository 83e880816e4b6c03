//! Hash slots of Redis Cluster: the mapping from keys to 16384 slots, and from slots to groups.
//!
//! Pure functions. Every command needs the slot of each of its keys. The slot is part of the stored key, so this
//! mapping never changes.
//! Source: the Redis Cluster specification, "Key distribution model" and "Hash tags"; CRC-16/XMODEM.

pub use aidb_engine::store::key_layout::{SLOTS, slots_of};

use aidb_engine::base::coding::get_u64;

/// Table `n` holds the CRC of each byte followed by `n` zeros, which makes the lookups for eight bytes independent.
static TABLES: [[u16; 256]; 8] = tables();

const fn tables() -> [[u16; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 64 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
}

fn crc16(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<8>();
    let crc = words.iter().fold(0u16, |crc, word| {
        let mut word = *word;
        word[0] ^= (crc >> 8) as u8;
        word[1] ^= crc as u8;
        word.iter().rev().zip(&TABLES).fold(0, |crc, (byte, table)| crc ^ table[usize::from(*byte)])
    });
    rest.iter().fold(crc, |crc, byte| crc << 8 ^ TABLES[0][usize::from((crc >> 8) as u8 ^ byte)])
}

/// Returns the slot of `key`. If the key has a hash tag, the first non-empty `{...}`, only the tag counts.
#[inline]
pub fn slot(key: &[u8]) -> u16 {
    crc16(tag(key).unwrap_or(key)) % SLOTS
}

/// Returns the index of the part that contains `slot`.
#[inline]
pub fn part_of(slot: u16, parts: usize) -> usize {
    // The last part that begins at or before the slot.
    ((usize::from(slot) + 1) * parts - 1) / usize::from(SLOTS)
}

/// Returns a key's hash tag.
#[inline(always)]
pub(in crate::command) fn tag(key: &[u8]) -> Option<&[u8]> {
    let (words, _) = key.as_chunks::<8>();
    let skipped = 8 * words.iter().take_while(|word| !has_opening_brace(word)).count();
    let open = skipped + key[skipped..].iter().position(|&byte| byte == b'{')?;
    let inside = &key[open + 1..];
    let close = inside.iter().position(|&byte| byte == b'}')?;
    (close > 0).then(|| &inside[..close])
}

/// Tests eight bytes at once: the XOR turns a brace into zero, which is the only byte that borrows in the subtraction.
#[inline]
fn has_opening_brace(bytes: &[u8; 8]) -> bool {
    const ONES: u64 = u64::MAX / 0xff;
    let word = get_u64(bytes, 0).expect("it has eight bytes") ^ (ONES * u64::from(b'{'));
    word.wrapping_sub(ONES) & !word & (ONES << 7) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_answers_pin_the_format() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(crc16(b"a key of more than two words"), 0x6e47);
        assert_eq!([slot(b""), slot(b"foo"), slot(b"bar"), slot(b"somekey")], [0, 12182, 5061, 11058]);
    }

    #[test]
    fn every_slot_is_in_one_part() {
        for parts in [1, 2, 3, 7, 32, 1000, 16384] {
            let all: Vec<u16> = (0..parts).flat_map(|part| slots_of(part, parts)).collect();
            assert!(all.iter().copied().eq(0..SLOTS), "{parts} parts");
            assert!((0..parts).all(|part| slots_of(part, parts).all(|slot| part_of(slot, parts) == part)));
        }
        assert_eq!((slots_of(31, 32), part_of(511, 32), part_of(512, 32)), (15872..16384, 0, 1));
    }

    #[test]
    fn a_hash_tag_is_found_at_any_offset() {
        for filler in (0..=u8::MAX).filter(|byte| *byte != b'{') {
            for offset in 0..26 {
                let front = vec![filler; offset];
                assert_eq!(tag(&front), None);
                assert_eq!(tag(&[&front[..], b"{a}", &front].concat()), Some(&b"a"[..]));
            }
        }
    }

    #[test]
    fn hash_tag_determines_the_slot() {
        assert_eq!(slot(b"{user1000}.following"), slot(b"{user1000}.followers"));
        assert_eq!(slot(b"foo{}{bar}"), crc16(b"foo{}{bar}") % SLOTS);
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
        assert_eq!(slot(b"foo{bar"), crc16(b"foo{bar") % SLOTS);
    }
}
