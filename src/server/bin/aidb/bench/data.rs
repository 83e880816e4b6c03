//! Verifiable keys and values, derived from a key number and the generation that wrote it.
//!
//! A key is its decimal number, zero-padded so that byte order matches numeric order. A value is a slice of a
//! half-compressible pool (as in db_bench, every 100 bytes are 50 random bytes repeated). Its offset is derived from
//! the key number and generation, and its first byte is the generation. [`Ledger`] tracks each key's generation in one
//! byte, which detects stale, lost, resurrected and swapped values.
//!
//! **Invariant:** one workload writes one generation, so threads that write the same key agree on its value.
//! **Checked by** `values_encode_key_and_generation`.

use std::sync::atomic::{AtomicU8, Ordering};

const POOL_BYTES_MIN: usize = 1 << 20;
const U64_DIGITS: usize = 20;

/// SplitMix64: small, seedable, and good enough for generating keys.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ word >> 31
    }

    /// Generates an endless sequence of random numbers below `bound`.
    pub(super) fn all_below(mut self, bound: u64) -> impl Iterator<Item = u64> {
        std::iter::repeat_with(move || self.below(bound))
    }

    /// Returns a random number below `bound`.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}

/// A reusable key buffer. The digits are followed by a dot, which only `set_missing` includes in the key.
pub(super) struct Key(Vec<u8>);

impl Key {
    pub(super) fn new(key_bytes: u32) -> Key {
        Key([vec![b'0'; key_bytes as usize], vec![b'.']].concat())
    }

    /// Encodes `number` into the buffer and returns the key.
    pub(super) fn set(&mut self, mut number: u64) -> &[u8] {
        for digit in self.0.iter_mut().rev().skip(1).take(U64_DIGITS) {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        &self.0[..self.0.len() - 1]
    }

    /// Returns a key that is never written and sorts directly after key `number`.
    pub(super) fn set_missing(&mut self, number: u64) -> &[u8] {
        self.set(number);
        &self.0
    }
}

/// Parses a key back into its number. Returns `None` if the key is malformed.
pub(super) fn number_of(key: &[u8], key_bytes: u32) -> Option<u64> {
    if key.len() != key_bytes as usize {
        return None;
    }
    key.iter().try_fold(0u64, |number, &byte| {
        let digit = u64::from(char::from(byte).to_digit(10)?);
        number.checked_mul(10)?.checked_add(digit)
    })
}

/// Generates and verifies values.
pub(super) struct Values {
    pool: Vec<u8>,
    pub value_bytes: usize,
    seed: u64,
    /// If a key number has any of these bits set, only the value's length and generation are verified.
    pub unchecked_bits: u64,
}

impl Values {
    pub(super) fn new(value_bytes: u32, seed: u64) -> Values {
        let value_bytes = value_bytes as usize;
        let mut random = Random::new(seed);
        let mut pool = Vec::new();
        while pool.len() < POOL_BYTES_MIN + value_bytes {
            let chunk: Vec<u8> = (0..50).map(|_| b' ' + random.below(95) as u8).collect();
            pool.extend_from_slice(&chunk);
            pool.extend_from_slice(&chunk);
        }
        Values { pool, value_bytes, seed, unchecked_bits: 0 }
    }

    fn payload(&self, number: u64, generation: u8) -> &[u8] {
        let hash = Random::new(self.seed ^ number ^ u64::from(generation) << 56).next();
        let start = hash as usize % POOL_BYTES_MIN;
        &self.pool[start..start + self.value_bytes - 1]
    }

    /// Replaces the contents of `out` with the value for key `number` in `generation`.
    pub(super) fn write(&self, number: u64, generation: u8, out: &mut Vec<u8>) {
        out.clear();
        out.push(generation);
        out.extend_from_slice(self.payload(number, generation));
    }

    /// Returns the generation that wrote `value`, or `None` if the value is corrupt or belongs to another key.
    pub(super) fn generation_of(&self, number: u64, value: &[u8]) -> Option<u8> {
        let (&generation, payload) = value.split_first()?;
        if number & self.unchecked_bits != 0 {
            return (value.len() == self.value_bytes).then_some(generation);
        }
        (payload == self.payload(number, generation)).then_some(generation)
    }
}

/// A write batch of fixed-size entries.
#[derive(Default)]
pub(super) struct Batch {
    entries: Vec<u8>,
    key_bytes: usize,
    value_bytes: usize,
}

impl Batch {
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        self.key_bytes = key.len();
        self.value_bytes = value.len();
        self.entries.extend_from_slice(key);
        self.entries.extend_from_slice(value);
    }

    /// Iterates over the keys and values. The batch must not be empty.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.entries.chunks_exact(self.key_bytes + self.value_bytes).map(|entry| entry.split_at(self.key_bytes))
    }
}

/// The expected state of each key: absent, or the generation that last wrote it.
pub(super) struct Ledger {
    generations: Vec<AtomicU8>,
    /// The most recently written generation.
    pub last: u8,
}

impl Ledger {
    /// Creates a ledger in which all `num` keys are absent.
    pub(super) fn new(num: u64) -> Ledger {
        Ledger::from_bytes(vec![0; usize::try_from(num).expect("bounded by the options")], 0)
    }

    pub(super) fn from_bytes(generations: Vec<u8>, last: u8) -> Ledger {
        Ledger { generations: generations.into_iter().map(AtomicU8::new).collect(), last }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        self.generations.iter().map(|generation| generation.load(Ordering::Relaxed)).collect()
    }

    /// Returns the generation that last wrote key `number`, or 0 if the key is absent.
    #[inline]
    pub(super) fn get(&self, number: u64) -> u8 {
        self.generations[number as usize].load(Ordering::Relaxed)
    }

    /// Records that key `number` was written in `generation`. Generation 0 records a deletion.
    #[inline]
    pub(super) fn set(&self, number: u64, generation: u8) {
        self.generations[number as usize].store(generation, Ordering::Relaxed);
    }

    /// Returns the size of the key range, including absent keys.
    pub(super) fn keys(&self) -> u64 {
        self.generations.len() as u64
    }

    /// Returns the number of live keys.
    pub(super) fn present(&self) -> u64 {
        self.generations.iter().filter(|generation| generation.load(Ordering::Relaxed) != 0).count() as u64
    }

    /// Returns the first live key at or after `number`.
    pub(super) fn at_or_after(&self, number: u64) -> Option<u64> {
        (number..self.keys()).find(|&number| self.get(number) != 0)
    }

    /// Returns the last live key before `number`.
    pub(super) fn before(&self, number: u64) -> Option<u64> {
        (0..number).rev().find(|&number| self.get(number) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_numerically() {
        let mut key = Key::new(16);
        assert_eq!(key.set(1_234), b"0000000000001234");
        assert_eq!(key.set(7), b"0000000000000007");
        assert_eq!(number_of(key.set(99), 16), Some(99));
        assert_eq!(number_of(b"000000000000000x", 16), None);
        assert_eq!(number_of(b"7", 16), None);
        let missing = key.set_missing(7).to_vec();
        assert!(*key.set(7) < *missing && *missing < *key.set(8));
    }

    #[test]
    fn values_encode_key_and_generation() {
        for value_bytes in [1, 2, 100, 5000] {
            let values = Values::new(value_bytes, 1);
            let mut value = Vec::new();
            values.write(5, 3, &mut value);
            assert_eq!(value.len(), value_bytes as usize);
            assert_eq!(values.generation_of(5, &value), Some(3));
            if value_bytes >= 100 {
                assert_eq!(values.generation_of(6, &value), None);
                value.pop();
                assert_eq!(values.generation_of(5, &value), None);
            }
        }
    }

    #[test]
    fn ledger_finds_neighbours() {
        let ledger = Ledger::new(10);
        ledger.set(3, 1);
        ledger.set(7, 2);
        assert_eq!((ledger.at_or_after(0), ledger.at_or_after(4), ledger.at_or_after(8)), (Some(3), Some(7), None));
        assert_eq!((ledger.before(10), ledger.before(7), ledger.before(3)), (Some(7), Some(3), None));
        assert_eq!(ledger.present(), 2);
    }
}
