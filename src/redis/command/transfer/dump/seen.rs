//! [`SeenKeys`]: avoids most store lookups when checking a file for duplicate keys.
//!
//! A corrupt file may contain a key twice. The keys seen so far are tracked in a Bloom filter with 8 bits per expected
//! key and 4 probes, all in one cache line. About one new key in 40 is a false positive, and only those need a lookup.
//!
//! **Invariant:** a previously added key is never reported as new. **Checked by** `a_known_key_is_never_new`.

use aidb_engine::base::hash::scatter;

const BLOCK_BITS: u64 = 512;
const WORDS: usize = BLOCK_BITS as usize / 64;
const PROBES: u32 = 4;
/// Bounds on the expected key count, since the count in a file may be wrong. Exceeding it only causes extra lookups.
const KEYS_MIN: u64 = 1 << 12;
const KEYS_MAX: u64 = 1 << 27;

/// A Bloom filter of the keys loaded into one database so far.
pub(super) struct SeenKeys(Vec<[u64; WORDS]>);

impl SeenKeys {
    /// Creates an empty filter sized for `keys` keys.
    pub(super) fn expecting(keys: u64) -> SeenKeys {
        SeenKeys(vec![[0; WORDS]; (keys.clamp(KEYS_MIN, KEYS_MAX) * 8).div_ceil(BLOCK_BITS) as usize])
    }

    /// Adds a key by its hash. Returns false if the key is definitely new.
    pub(super) fn add(&mut self, hash: u64) -> bool {
        let at = (u128::from(scatter(hash)) * self.0.len() as u128) >> 64;
        let block = &mut self.0[at as usize];
        let mut maybe_present = true;
        for probe in 0..PROBES {
            let bit = hash >> (probe * 9) & (BLOCK_BITS - 1);
            let word = &mut block[bit as usize / 64];
            let mask = 1 << (bit % 64);
            maybe_present &= *word & mask != 0;
            *word |= mask;
        }
        maybe_present
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::base::hash::hash64;

    #[test]
    fn a_known_key_is_never_new() {
        const KEYS: u64 = 20_000;
        let mut seen = SeenKeys::expecting(KEYS);
        let hash = |key: u64| hash64(key.to_string().as_bytes(), 0);
        let false_positives = (0..KEYS).filter(|key| seen.add(hash(*key))).count();
        assert!(false_positives < 1000, "{false_positives} of {KEYS} new keys were false positives");
        assert!((0..KEYS).all(|key| seen.add(hash(key))));
    }
}
