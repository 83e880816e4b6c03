//! A table's Bloom filter, which rules out most absent keys without a disk read.
//!
//! The table's writer builds it from the hash of each user key. Every point lookup consults it, from any thread.
//!
//! Each key sets `probes` bits within one 256-byte block, so a lookup touches at most four adjacent cache lines in one
//! page, which load in parallel. Blocking costs little accuracy: at 15 bits per key the false positive rate is 0.085%,
//! versus 0.072% unblocked. Single-cache-line blocks would give 0.115%, above the documented 0.1%.
//!
//! Probes are 11-bit fields of `hash * odd constant`. Each product yields five fields, and a further multiplication
//! yields the next five.

use super::format::Damage;
use crate::base::coding::{get_u32, put_u32};
use crate::base::prefetch::prefetch;
use crate::lsm::config::knobs;
use bytes::Bytes;

const BLOCK_BYTES: usize = 256;
const HEADER_BYTES: usize = 8;
const FIELD_BITS: u32 = 11;
/// Number of probes extracted from each multiplication.
const PROBES_PER_ROUND: u8 = 5;
const PROBES_MAX: u8 = 30;
const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

const _: () = assert!(1 << FIELD_BITS == BLOCK_BYTES * 8);

/// Maximum number of blocks, which makes a 1 GiB filter.
const BLOCKS_MAX: usize = 1 << 22;

#[inline]
fn block_of(hash: u64, blocks: usize) -> usize {
    (((hash >> 32) * blocks as u64) >> 32) as usize
}

/// Calls `visit` with each bit position for `hash`, and returns true if every call did. It only exits early between
/// groups of five, because mispredicting a branch per bit would cost more than the extra reads.
#[inline]
fn probe(hash: u64, probes: u8, mut visit: impl FnMut(usize) -> bool) -> bool {
    let mut product = hash;
    let mut remaining = probes;
    while remaining > 0 {
        product = (product ^ (product >> 32)).wrapping_mul(MIX);
        let mut fields = product;
        let mut all_true = true;
        for _ in 0..remaining.min(PROBES_PER_ROUND) {
            all_true &= visit((fields >> (64 - FIELD_BITS)) as usize);
            fields <<= FIELD_BITS;
        }
        if !all_true {
            return false;
        }
        remaining -= remaining.min(PROBES_PER_ROUND);
    }
    true
}

/// Collects key hashes and builds a filter from them.
#[derive(Debug, Default)]
pub struct FilterBuilder {
    /// Full chunks of hashes.
    full_chunks: Vec<Vec<u64>>,
    /// The chunk being filled.
    hashes: Vec<u64>,
}

impl FilterBuilder {
    /// Adds a user key by its `hash64(key, 0)`. One call suffices for all versions of a key.
    pub fn add(&mut self, hash: u64) {
        if knobs::FILTER_CHUNK_HASHES.is_reached(self.hashes.len()) {
            let next = Vec::with_capacity(self.hashes.len());
            self.full_chunks.push(std::mem::replace(&mut self.hashes, next));
        }
        self.hashes.push(hash);
    }

    /// Returns the number of keys.
    pub(super) fn keys(&self) -> usize {
        self.full_chunks.len() * knobs::FILTER_CHUNK_HASHES.get() + self.hashes.len()
    }

    /// Returns the hashes in the order in which they were added.
    pub(super) fn into_hashes(self) -> impl Iterator<Item = u64> {
        self.full_chunks.into_iter().flatten().chain(self.hashes)
    }

    /// Returns the length of the filter.
    pub fn bytes(&self, bits_per_key: u8) -> usize {
        HEADER_BYTES + self.blocks(bits_per_key) * BLOCK_BYTES
    }

    fn blocks(&self, bits_per_key: u8) -> usize {
        let bits = self.keys().saturating_mul(usize::from(bits_per_key));
        bits.div_ceil(BLOCK_BYTES * 8).clamp(1, BLOCKS_MAX)
    }

    /// Appends the filter with `bits_per_key` (1 to 30) bits for each key.
    pub fn finish(&self, bits_per_key: u8, out: &mut Vec<u8>) {
        assert!((1..=PROBES_MAX).contains(&bits_per_key), "invalid filter size: {bits_per_key} bits per key");
        // The optimal number of probes is `bits_per_key * ln 2`.
        let probes = ((u32::from(bits_per_key) * 693 + 500) / 1000).max(1) as u8;
        let blocks = self.blocks(bits_per_key);
        put_u32(out, blocks as u32);
        out.extend_from_slice(&[probes, 0, 0, 0]);
        let start = out.len();
        out.resize(start + blocks * BLOCK_BYTES, 0);

        for hash in self.full_chunks.iter().flatten().chain(&self.hashes) {
            let at = start + block_of(*hash, blocks) * BLOCK_BYTES;
            let block = &mut out[at..at + BLOCK_BYTES];
            probe(*hash, probes, |bit| {
                block[bit / 8] |= 1 << (bit % 8);
                true
            });
        }
    }
}

/// A loaded filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    bytes: Bytes,
    blocks: usize,
    probes: u8,
}

impl Filter {
    /// Decodes an unsealed filter.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn decode(bytes: Bytes) -> Result<Filter, Damage> {
        let blocks = get_u32(&bytes, 0).ok_or("the filter is shorter than its header")? as usize;
        if blocks == 0 || blocks > BLOCKS_MAX || bytes.len() != HEADER_BYTES + blocks * BLOCK_BYTES {
            return Err("the filter's length does not match its header");
        }
        let probes = bytes[4];
        if !(1..=PROBES_MAX).contains(&probes) || bytes[5..HEADER_BYTES] != [0; 3] {
            return Err("the filter's header is invalid for this format version");
        }
        Ok(Filter { bytes, blocks, probes })
    }

    /// Returns false if no key with this `hash64(key, 0)` was added.
    #[inline]
    pub fn may_contain(&self, hash: u64) -> bool {
        let at = HEADER_BYTES + block_of(hash, self.blocks) * BLOCK_BYTES;
        let block: &[u8; BLOCK_BYTES] = self.bytes[at..].first_chunk().expect("decode checked the length");
        probe(hash, self.probes, |bit| (block[bit / 8] >> (bit % 8)) & 1 == 1)
    }

    /// Prefetches the block for `hash`. Blocks are not aligned, so one may span five cache lines.
    #[inline]
    pub(super) fn warm(&self, hash: u64) {
        let block = self.bytes.as_ptr().wrapping_add(HEADER_BYTES + block_of(hash, self.blocks) * BLOCK_BYTES);
        for at in [0, 64, 128, 192, BLOCK_BYTES - 1] {
            prefetch(block.wrapping_add(at));
        }
    }

    /// Returns the bytes that [`decode`](Self::decode) accepts.
    pub(super) fn encoded(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the filter's memory in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::hash64;
    use proptest::prelude::*;

    fn filter(keys: u64, bits_per_key: u8) -> Filter {
        let mut builder = FilterBuilder::default();
        for key in 0..keys {
            builder.add(hash64(format!("key{key:08}").as_bytes(), 0));
        }
        let mut out = Vec::new();
        builder.finish(bits_per_key, &mut out);
        assert_eq!(out.len(), builder.bytes(bits_per_key));
        Filter::decode(out.into()).unwrap()
    }

    fn false_positives(filter: &Filter, lookups: u64) -> f64 {
        let found = (0..lookups).filter(|key| filter.may_contain(hash64(format!("not{key:08}").as_bytes(), 0))).count();
        found as f64 / lookups as f64
    }

    #[test]
    fn no_key_is_missed() {
        for (keys, bits) in [(1, 15), (100, 1), (10_000, 15), (10_000, 30)] {
            let filter = filter(keys, bits);
            assert!((0..keys).all(|key| filter.may_contain(hash64(format!("key{key:08}").as_bytes(), 0))));
        }
    }

    #[test]
    fn fifteen_bits_meet_the_documented_false_positive_rate() {
        let rate = false_positives(&filter(100_000, 15), 1_000_000);
        assert!(rate < 0.001, "false positive rate {rate}");
        assert!(false_positives(&filter(100_000, 10), 200_000) < 0.012);
    }

    proptest! {
        #[test]
        fn decoder_never_panics(bytes: Vec<u8>, mutate: bool, hash: u64) {
            let mut bytes = bytes;
            if mutate {
                bytes.resize(HEADER_BYTES + BLOCK_BYTES, 0x5a);
                bytes[..4].copy_from_slice(&[1, 0, 0, 0]);
                bytes[5..8].fill(0);
            }
            if let Ok(filter) = Filter::decode(bytes.into()) {
                let _ = filter.may_contain(hash);
            }
        }
    }
}
