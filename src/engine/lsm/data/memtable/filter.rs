//! [`MemtableFilter`]: a Bloom filter for the memtable, since most memtable lookups miss in a large database.
//!
//! The filter is blocked by cache line: one hash selects a 512-bit block and six bits within it. The writer sets the
//! bits before publishing the entry's sequence number, and readers test them after loading that number, so relaxed
//! atomics are enough to never miss a visible entry.
//!
//! To keep small keyspaces small, the engine only allocates the filter once the entries take as much memory as the
//! filter would. Until then every key passes. The writer adds all existing keys before publishing the blocks.
//!
//! Writing the WAL evicts a typical filter from the nearest CPU caches, so the leader
//! [prefetches](MemtableFilter::fetch) each key's block in advance, which saves about 100 ns per put.

use crate::base::hash::hash64;
use crate::base::prefetch::prefetch;
use crate::lsm::data::internal_iterator::InternalIterator;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of bits set per key.
const PROBES: u32 = 6;
const WORDS_PER_BLOCK: usize = 8;
/// The ratio of memtable size to filter size.
const BYTES_PER_FILTER_BYTE: usize = 64;
const SEED: u64 = 0x6d65_6d74_6162_6c65;

/// One cache line.
#[derive(Default)]
#[repr(align(64))]
struct Block([AtomicU64; WORDS_PER_BLOCK]);

/// A Bloom filter over one memtable's keys.
pub(super) struct MemtableFilter {
    blocks: OnceLock<Box<[Block]>>,
    /// The number of blocks to allocate.
    len: usize,
}

impl MemtableFilter {
    /// Creates an empty filter sized for `memtable_bytes` of entries.
    pub(super) fn new(memtable_bytes: usize) -> MemtableFilter {
        let filter = MemtableFilter::deferred(memtable_bytes);
        filter.blocks.get_or_init(|| filter.empty_blocks());
        filter
    }

    /// Like [`new`](Self::new), but does not allocate until the filter is [filled](Self::fill_if_due).
    pub(super) fn deferred(memtable_bytes: usize) -> MemtableFilter {
        let len = memtable_bytes / BYTES_PER_FILTER_BYTE / size_of::<Block>();
        MemtableFilter { blocks: OnceLock::new(), len: len.max(1) }
    }

    /// Returns the size of the filter once it is built.
    pub(super) fn bytes(&self) -> usize {
        self.len * size_of::<Block>()
    }

    fn empty_blocks(&self) -> Box<[Block]> {
        (0..self.len).map(|_| Block::default()).collect()
    }

    /// Builds a deferred filter from `entries` once their size, `bytes`, reaches the filter's. Only called by the
    /// writer.
    #[inline]
    pub(super) fn fill_if_due<I: InternalIterator>(&self, bytes: usize, entries: impl FnOnce() -> I) {
        if self.blocks.get().is_none() && bytes >= self.bytes() {
            self.fill(&mut entries());
        }
    }

    #[cold]
    fn fill(&self, entries: &mut dyn InternalIterator) {
        let blocks = self.empty_blocks();
        entries.seek_to_first().expect("memtable reads cannot fail");
        while entries.valid() {
            set_bits(&blocks, entries.key());
            entries.next().expect("memtable reads cannot fail");
        }
        self.blocks.get_or_init(|| blocks);
    }

    /// Adds `key`. Only one thread may call this at a time.
    #[inline]
    pub(super) fn insert(&self, key: &[u8]) {
        if let Some(blocks) = self.blocks.get() {
            set_bits(blocks, key);
        }
    }

    /// Returns false while the filter is deferred.
    pub(super) fn is_filled(&self) -> bool {
        self.blocks.get().is_some()
    }

    /// Adds `key` to a built filter. Safe to call from several threads at once.
    #[inline]
    pub(super) fn insert_shared(&self, key: &[u8]) {
        let hash = hash64(key, SEED);
        let block = block(self.blocks.get().expect("the filter is built before concurrent inserts"), hash);
        for (word, bit) in probes(hash) {
            if block.0[word].load(Ordering::Relaxed) & bit == 0 {
                block.0[word].fetch_or(bit, Ordering::Relaxed);
            }
        }
    }

    /// Prefetches the block that [`insert`](Self::insert) will modify for `key`.
    #[inline]
    pub(super) fn fetch(&self, key: &[u8]) {
        if let Some(blocks) = self.blocks.get() {
            prefetch(block(blocks, hash64(key, SEED)));
        }
    }

    /// Returns false only if `key` was never added.
    #[inline]
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        let Some(blocks) = self.blocks.get() else { return true };
        let hash = hash64(key, SEED);
        let block = block(blocks, hash);
        probes(hash).all(|(word, bit)| block.0[word].load(Ordering::Relaxed) & bit != 0)
    }
}

#[inline]
fn block(blocks: &[Block], hash: u64) -> &Block {
    // The high half of the hash selects the block; the low half selects the bits.
    &blocks[(((hash >> 32) * blocks.len() as u64) >> 32) as usize]
}

/// Sets the bits of `key`.
#[inline]
fn set_bits(blocks: &[Block], key: &[u8]) {
    let hash = hash64(key, SEED);
    let block = block(blocks, hash);
    for (word, bit) in probes(hash) {
        let word = &block.0[word];
        word.store(word.load(Ordering::Relaxed) | bit, Ordering::Relaxed);
    }
}

/// Yields a word index and a bit mask for each probe. Every probe remixes the hash's low half and takes nine bits.
#[inline]
fn probes(hash: u64) -> impl Iterator<Item = (usize, u64)> {
    let mut state = hash as u32;
    (0..PROBES).map(move |_| {
        state = state.wrapping_mul(0x9e37_79b9);
        let at = state >> 23;
        ((at >> 6) as usize, 1 << (at & 63))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let filter = MemtableFilter::new(1 << 20);
        let entries = (1 << 20) / 130u64;
        for number in 0..entries {
            filter.insert(&number.to_be_bytes());
        }
        assert!((0..entries).all(|number| filter.may_contain(&number.to_be_bytes())));
        let false_positives =
            (entries..11 * entries).filter(|number| filter.may_contain(&number.to_be_bytes())).count() as u64;
        assert!(false_positives * 100 < 3 * 10 * entries, "{false_positives} of {} absent keys matched", 10 * entries);
    }
}
