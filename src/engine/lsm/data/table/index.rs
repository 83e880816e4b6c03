//! A table's block index: a flat in-memory array that maps a key to the block that may hold it. Each
//! [partition](super::partition) uses the same structure for its blocks, and so does the top index for the partitions.
//!
//! The table's writer builds it. Every lookup and seek uses it, from any thread.
//!
//! - Block `i` holds the entries after separator `i - 1` up to separator `i`, in internal key order. If two blocks
//!   share a user key, the separator carries the tag of its block's last entry. A lookup at any sequence number
//!   therefore reads one block.
//! - Separators ascend strictly, and so do the ends of the blocks; [`Index::decode`] checks both.
//!
//! A search compares eight bytes of each separator, kept as integers in a separate array. It reads a whole separator
//! only where those are equal.

use super::format::{BlockHandle, Damage, SEAL_BYTES, head_of};
use crate::base::coding::{Decoder, put_u16, put_u32, put_u64};
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::prefetch::{prefetch, prefetch_lines};
use crate::lsm::config::knobs;
use bytes::Bytes;
use std::cmp::Ordering;
use std::hint::select_unpredictable;

const HEADER_BYTES: usize = 8;
const ENTRY_BYTES: usize = 8 + 8 + 4;
const HEAD_BYTES: usize = 8;

/// The separator tag for a single-entry block. Such a separator holds the entry's exact key, which lets a scan check
/// the key without reading a large value.
pub(super) fn sole_tag() -> Tag {
    Tag::new(SeqNum(0), ValueKind::Put)
}

/// Returns the shortest internal key at or after `last` and before `next`.
pub(super) fn separator<'k>(last: (&'k [u8], Tag), next: (&'k [u8], Tag)) -> (&'k [u8], Tag) {
    debug_assert!(compare(last, next).is_lt());
    if last.0 == next.0 {
        return last;
    }
    let oldest = Tag::from_u64(0).expect("kind 0 is a tombstone");
    let common = last.0.iter().zip(next.0).take_while(|(a, b)| a == b).count();
    // The next key is greater at the first differing byte, so truncating it there gives a separator, provided that this
    // actually shortens it.
    if common < last.0.len() && common + 1 < next.0.len() {
        return (&next.0[..=common], oldest);
    }
    (last.0, oldest)
}

/// Builds a block index.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    keys: Vec<u8>,
    entries: Vec<(usize, Tag, u64)>,
}

impl IndexBuilder {
    /// Adds the next block, given its separator and its end offset in the file.
    pub fn add(&mut self, key: &[u8], tag: Tag, end: u64) {
        self.keys.extend_from_slice(key);
        self.entries.push((self.keys.len(), tag, end));
    }

    /// Returns the number of blocks.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if there are no blocks.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the approximate length of the index.
    pub fn bytes(&self) -> usize {
        HEADER_BYTES + self.entries.len() * ENTRY_BYTES + self.keys.len()
    }

    /// Returns the separator of block `at`, and its end in the file.
    pub(super) fn entry(&self, at: usize) -> (&[u8], Tag, u64) {
        let start = at.checked_sub(1).map_or(0, |before| self.entries[before].0);
        let (key_end, tag, end) = self.entries[at];
        (&self.keys[start..key_end], tag, end)
    }

    /// Appends the index.
    pub fn finish(&self, out: &mut Vec<u8>) {
        let keys: Vec<&[u8]> = (0..self.entries.len()).map(|at| self.entry(at).0).collect();
        let first = keys.first().copied().unwrap_or_default();
        let last = keys.last().copied().unwrap_or_default();
        let prefix_len = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        put_u32(out, u32::try_from(keys.len()).expect("a table has less than 2^32 blocks"));
        put_u16(out, u16::try_from(prefix_len).expect("bounded by KEY_BYTES_MAX"));
        put_u16(out, 0);
        out.extend_from_slice(&first[..prefix_len]);
        for entry in &self.entries {
            put_u64(out, entry.2);
        }

        for entry in &self.entries {
            put_u64(out, entry.1.to_u64());
        }
        let mut end = 0;
        for key in &keys {
            end += key.len() - prefix_len;
            put_u32(out, u32::try_from(end).expect("an index is less than 4 GiB"));
        }

        for key in &keys {
            out.extend_from_slice(&key[prefix_len..]);
        }
    }
}

/// Reads `count` numbers into a vector without spare capacity.
pub(super) fn column<T>(count: usize, mut next: impl FnMut() -> Option<T>) -> Option<Vec<T>> {
    let mut column = Vec::with_capacity(count);
    for _ in 0..count {
        column.push(next()?);
    }
    Some(column)
}

/// A loaded index.
#[derive(Clone, Debug)]
pub struct Index {
    /// The common prefix of all separators.
    prefix: Box<[u8]>,
    /// The rest of each separator, concatenated.
    suffixes: Box<[u8]>,
    heads: Vec<u64>,
    tags: Vec<Tag>,
    /// The offset of the first block.
    start: u64,
    ends: Vec<u64>,
    suffix_ends: Vec<u32>,
}

impl Index {
    /// Decodes an unsealed index for data blocks that end at offset `data_bytes`.
    ///
    /// # Errors
    /// Returns a description of the corruption. Allocates less than three times the length of `bytes`.
    pub fn decode(bytes: Bytes, data_bytes: u64) -> Result<Index, Damage> {
        Index::decode_between(&bytes, 0, data_bytes)
    }

    /// Like [`decode`](Self::decode), but for blocks that span `start..data_end`.
    pub(super) fn decode_between(bytes: &[u8], mut start: u64, data_end: u64) -> Result<Index, Damage> {
        let index = Index::parse(bytes, start).ok_or("the index's length does not match its header")?;
        for at in 0..index.len() {
            let end = index.ends[at];
            if end < start || end - start <= SEAL_BYTES as u64 {
                return Err("the index's blocks overlap");
            }
            start = end;
            if at > 0 && compare(index.suffix_and_tag(at - 1), index.suffix_and_tag(at)).is_ge() {
                return Err("the index's separators are out of order");
            }
        }

        if start != data_end {
            return Err("the index's blocks do not fill the data");
        }
        Ok(index)
    }

    fn parse(bytes: &[u8], first_offset: u64) -> Option<Index> {
        let mut d = Decoder::new(bytes);
        let count = d.u32()? as usize;
        let prefix_len = usize::from(d.u16()?);
        let zero = d.u16()?;
        let prefix = d.take(prefix_len)?.into();
        if count == 0 || zero != 0 || d.rest().len() / ENTRY_BYTES < count {
            return None;
        }

        let ends = column(count, || d.u64())?;
        let tags = column(count, || d.u64().and_then(Tag::from_u64))?;
        let suffix_ends = column(count, || d.u32())?;
        let suffixes = d.rest();
        let mut heads = Vec::with_capacity(count);
        let mut start = 0;

        for end in &suffix_ends {
            let suffix = suffixes.get(start..*end as usize)?;
            if prefix_len + suffix.len() > KEY_BYTES_MAX {
                return None;
            }
            heads.push(head_of(suffix, HEAD_BYTES));
            start = *end as usize;
        }

        if start != suffixes.len() {
            return None;
        }
        Some(Index { prefix, suffixes: suffixes.into(), heads, tags, start: first_offset, ends, suffix_ends })
    }

    /// Returns the number of blocks, at least one.
    #[expect(clippy::len_without_is_empty, reason = "an index is never empty")]
    pub fn len(&self) -> usize {
        self.heads.len()
    }

    /// Returns the index's memory in bytes.
    pub fn bytes(&self) -> usize {
        self.prefix.len() + self.suffixes.len() + self.heads.len() * (3 * size_of::<u64>() + size_of::<u32>())
    }

    /// Returns the position of block `at`.
    #[inline]
    pub fn block(&self, at: usize) -> BlockHandle {
        let offset = at.checked_sub(1).map_or(self.start, |before| self.ends[before]);
        BlockHandle { offset, bytes: self.ends[at] - offset }
    }

    /// Returns true if separator `at` is at or after `(key, tag)`.
    pub fn covers(&self, at: usize, key: &[u8], tag: Tag) -> bool {
        match key.strip_prefix(&*self.prefix) {
            Some(suffix) => compare(self.suffix_and_tag(at), (suffix, tag)).is_ge(),
            None => key < &*self.prefix,
        }
    }

    /// Compares the user key of separator `at` with `key`.
    #[inline]
    pub(super) fn compare_key(&self, at: usize, key: &[u8]) -> Ordering {
        match key.strip_prefix(&*self.prefix) {
            Some(suffix) => self.suffix_and_tag(at).0.cmp(suffix),
            None => (*self.prefix).cmp(key),
        }
    }

    /// Returns true if the key of separator `at` starts with `prefix`.
    pub(super) fn key_starts_with(&self, at: usize, prefix: &[u8]) -> bool {
        match prefix.strip_prefix(&*self.prefix) {
            Some(rest) => self.suffix_and_tag(at).0.starts_with(rest),
            None => self.prefix.starts_with(prefix),
        }
    }

    /// Returns the user key of separator `at`.
    pub(super) fn key(&self, at: usize) -> Vec<u8> {
        [&self.prefix, self.suffix_and_tag(at).0].concat()
    }

    /// Returns true if separator `at` has the [`sole_tag`].
    pub(super) fn has_sole_tag(&self, at: usize) -> bool {
        self.tags[at] == sole_tag()
    }

    #[inline]
    fn suffix_and_tag(&self, at: usize) -> (&[u8], Tag) {
        let start = at.checked_sub(1).map_or(0, |before| self.suffix_ends[before] as usize);
        (&self.suffixes[start..self.suffix_ends[at] as usize], self.tags[at])
    }

    /// Returns the position of the first head that is at least `head`.
    #[inline]
    fn first_head_from(&self, head: u64) -> usize {
        let mut low = 0;
        let mut len = self.heads.len();
        // A large index is rarely in the CPU cache, so load both candidates for the next step during this one.
        while knobs::NEAR_HEADS.is_exceeded(len) {
            let half = len / 2;
            prefetch(self.heads.as_ptr().wrapping_add(low + half / 2));
            prefetch(self.heads.as_ptr().wrapping_add(low + half + half / 2));
            low = select_unpredictable(self.heads[low + half] < head, low + half, low);
            len -= half;
        }

        prefetch_lines(&self.ends[low..], 3);
        low + self.heads[low..low + len].partition_point(|at| *at < head)
    }

    /// Returns the first block whose separator is at or after `(key, tag)`. No other block can hold the entry.
    #[inline]
    pub fn find(&self, key: &[u8], tag: Tag) -> Option<usize> {
        let Some(suffix) = key.strip_prefix(&*self.prefix) else {
            return (key < &*self.prefix).then_some(0);
        };
        let head = head_of(suffix, HEAD_BYTES);
        let mut low = self.first_head_from(head);
        if self.heads.get(low) == Some(&head) {
            let equal = self.heads[low..].partition_point(|at| *at == head);
            let (mut from, mut to) = (low, low + equal);
            while from < to {
                let middle = (from + to) / 2;
                if compare(self.suffix_and_tag(middle), (suffix, tag)) == Ordering::Less {
                    from = middle + 1;
                } else {
                    to = middle;
                }
            }
            low = from;
        }
        (low < self.len()).then_some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cmp::Reverse;
    use std::collections::BTreeSet;

    fn keys() -> impl Strategy<Value = BTreeSet<(Vec<u8>, Reverse<u64>)>> {
        let key = prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 0..12);
        prop::collection::btree_set((key, (0u64..4).prop_map(|seq| Reverse(seq << 8 | 1))), 1..100)
    }

    proptest! {
        #[test]
        fn matches_a_sorted_set(keys in keys(), shared: bool, probes in keys()) {
            let full = |key: &[u8]| if shared { [b"pre".as_slice(), key].concat() } else { key.to_vec() };
            let tag = |packed: Reverse<u64>| Tag::from_u64(packed.0).unwrap();
            let mut builder = IndexBuilder::default();
            for (at, (key, packed)) in keys.iter().enumerate() {
                builder.add(&full(key), tag(*packed), (at as u64 + 1) * 100);
            }
            let mut bytes = Vec::new();
            builder.finish(&mut bytes);
            prop_assert!(bytes.len() <= builder.bytes());
            let index = Index::decode(bytes.into(), keys.len() as u64 * 100).unwrap();
            for (key, packed) in probes.iter().chain(&keys) {
                let before = keys.range(..(key.clone(), *packed)).count();
                let found = index.find(&full(key), tag(*packed));
                prop_assert_eq!(found, (before < keys.len()).then_some(before));
                for at in 0..index.len() {
                    prop_assert_eq!(index.covers(at, &full(key), tag(*packed)), at >= before);
                }
            }
            if shared {
                prop_assert_eq!(index.find(b"a", tag(Reverse(0))), Some(0));
                prop_assert_eq!(index.find(b"q", tag(Reverse(0))), None);
            }
            prop_assert_eq!(index.block(0), BlockHandle { offset: 0, bytes: 100 });
        }

        #[test]
        fn separators_separate(keys in keys()) {
            let keys: Vec<_> = keys.iter().map(|(key, packed)| (&key[..], Tag::from_u64(packed.0).unwrap())).collect();
            for pair in keys.windows(2) {
                let between = separator(pair[0], pair[1]);
                prop_assert!(compare(pair[0], between).is_le() && compare(between, pair[1]).is_lt());
            }
        }

        #[test]
        fn decoder_never_panics(bytes: Vec<u8>, keys in keys(), flips in prop::collection::vec((any::<usize>(), any::<u8>()), 1..4)) {
            let _ = Index::decode(bytes.into(), 100);
            let mut builder = IndexBuilder::default();
            for (at, (key, packed)) in keys.iter().enumerate() {
                builder.add(key, Tag::from_u64(packed.0).unwrap(), (at as u64 + 1) * 100);
            }
            let mut bytes = Vec::new();
            builder.finish(&mut bytes);
            for (at, byte) in flips {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
            if let Ok(index) = Index::decode(bytes.into(), keys.len() as u64 * 100) {
                let _ = index.find(b"\x00\x01", Tag::seek(SeqNum(3)));
                assert_eq!(index.block(index.len() - 1).offset + index.block(index.len() - 1).bytes, keys.len() as u64 * 100);
            }
        }
    }

    #[test]
    fn separators_are_shortened() {
        let tag = Tag::new(SeqNum(9), ValueKind::Put);
        assert_eq!(separator((b"apple", tag), (b"banana", tag)).0, b"b");
        assert_eq!(separator((b"apple", tag), (b"b", tag)).0, b"apple");
        assert_eq!(separator((b"a", tag), (b"apple", tag)).0, b"a");
        let older = Tag::new(SeqNum(8), ValueKind::Put);
        assert_eq!(separator((b"a", tag), (b"a", older)), (&b"a"[..], tag));
    }
}
