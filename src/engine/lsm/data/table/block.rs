//! Data blocks, which are searched in their stored form, without parsing.
//!
//! The table builder writes blocks with a [`BlockBuilder`]. [`Block`] is a view over decompressed bytes that is cheap
//! enough to create per lookup, since it only decodes the eight-byte header. See [`format`](super::format) for the
//! layout.
//!
//! - A point lookup compares a one-byte hash against the fingerprint column, eight entries at a time, and only reads
//!   matching entries. A seek searches the column of heads (each key's first bytes after the common prefix), which
//!   spans few cache lines, and only reads an entry to break a tie.
//! - Versions of a key are adjacent, newest first, and may continue in the next block.
//! - The bytes are untrusted. Each offset is validated on use, and an invalid one is reported as corruption
//!   ([`Damage`]). Only [`Block::check`] validates the whole block.

use super::format::{Damage, common_len, head_bytes, head_of, load_head, set_u16};
use crate::base::coding::{Decoder, get_u16, get_u64, put_u16, put_u64, put_varint, varint_len};
use crate::base::hash::hash64;
use crate::base::key::{Tag, compare};
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::prefetch::prefetch;
use std::cmp::Ordering;
use std::ops::Range;

const HEADER_BYTES: usize = 8;
const TAG_BYTES: usize = 8;
const HEAD_BYTES_MAX: usize = 8;
/// Per-entry overhead: the tag, suffix length, fingerprint and offset.
const ENTRY_OVERHEAD_BYTES: usize = TAG_BYTES + 1 + 1 + 2;
const ENTRY_OUT_OF_BOUNDS: Damage = "an entry lies outside its block";

/// Returns the byte of `hash64(user key, 0)` that the fingerprint column keeps.
#[inline]
pub(super) fn fingerprint(hash: u64) -> u8 {
    (hash >> 56) as u8
}

/// Collects the entries of one block, in order.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    keys: Vec<u8>,
    values: Vec<u8>,
    entries: Vec<PendingEntry>,
    prefix_len: usize,
}

#[derive(Debug)]
struct PendingEntry {
    key_end: usize,
    value_end: usize,
    tag: Tag,
    fingerprint: u8,
}

impl BlockBuilder {
    /// Adds an entry. The caller adds entries in order.
    pub fn add(&mut self, key: &[u8], tag: Tag, value: &[u8]) {
        self.add_hashed(key, hash64(key, 0), tag, value);
    }

    /// Like [`add`](Self::add), but takes a precomputed `hash64(key, 0)`.
    pub(super) fn add_hashed(&mut self, key: &[u8], hash: u64, tag: Tag, value: &[u8]) {
        assert!(key.len() <= KEY_BYTES_MAX, "key of {} bytes", key.len());
        self.prefix_len = match self.entries.first() {
            None => key.len(),
            Some(first) => common_len(&self.keys[..first.key_end.min(self.prefix_len)], key),
        };
        self.keys.extend_from_slice(key);
        self.values.extend_from_slice(value);
        self.entries.push(PendingEntry {
            key_end: self.keys.len(),
            value_end: self.values.len(),
            tag,
            fingerprint: fingerprint(hash),
        });
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the last key and tag.
    pub fn last(&self) -> Option<(&[u8], Tag)> {
        let last = self.entries.len().checked_sub(1)?;
        Some((self.key(last), self.entries[last].tag))
    }

    /// Returns the approximate length of the block; short suffixes take a few more bytes.
    pub fn estimated_bytes(&self) -> usize {
        self.bytes_with_prefix(self.prefix_len)
    }

    /// Estimates how large the existing entries would be if `key` were added. It may shorten the common prefix, which
    /// lengthens every suffix.
    pub(super) fn bytes_if_added(&self, key: &[u8]) -> usize {
        let first = self.entries.first().map_or(&[][..], |first| &self.keys[..first.key_end.min(self.prefix_len)]);
        self.bytes_with_prefix(common_len(first, key))
    }

    /// Returns the approximate length of the block if all its keys shared `prefix_len` bytes.
    pub(super) fn bytes_with_prefix(&self, prefix_len: usize) -> usize {
        let shared = prefix_len * self.entries.len().saturating_sub(1);
        HEADER_BYTES + self.keys.len() - shared + self.values.len() + ENTRY_OVERHEAD_BYTES * self.entries.len()
    }

    fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.entries[before].key_end);
        &self.keys[start..self.entries[at].key_end]
    }

    /// Appends the block to `out` and empties the builder.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        let count = self.entries.len();
        let prefix_len = self.prefix_len;
        assert!((1..=usize::from(u16::MAX)).contains(&count), "block of {count} entries");
        let suffix_len_max = (0..count).map(|at| self.key(at).len() - prefix_len).max().unwrap_or(0);
        let width = suffix_len_max.min(HEAD_BYTES_MAX);
        put_u16(out, count as u16);
        put_u16(out, u16::try_from(prefix_len).expect("bounded by KEY_BYTES_MAX"));
        out.extend_from_slice(&[width as u8, 0, 0, 0]);
        out.extend_from_slice(&self.keys[..prefix_len]);
        out.extend(self.entries.iter().map(|entry| entry.fingerprint));
        for at in 0..count {
            let head = head_bytes(head_of(&self.key(at)[prefix_len..], width));
            out.extend_from_slice(&head[..width]);
        }

        let offsets_at = out.len();
        out.resize(offsets_at + 2 * count, 0);
        let entries_at = out.len();
        let mut value_start = 0;
        for at in 0..count {
            let offset =
                u16::try_from(out.len() - entries_at).expect("entries of a block begin within its first 64 KiB");
            set_u16(out, offsets_at + 2 * at, offset);
            let entry = &self.entries[at];
            let suffix = &self.key(at)[prefix_len..];
            put_u64(out, entry.tag.to_u64());
            put_varint(out, suffix.len() as u64);
            out.extend_from_slice(&suffix[width.min(suffix.len())..]);
            out.extend_from_slice(&self.values[value_start..entry.value_end]);
            value_start = entry.value_end;
        }
        self.clear();
    }

    fn clear(&mut self) {
        self.keys.clear();
        self.values.clear();
        self.entries.clear();
        self.prefix_len = 0;
    }

    /// Appends a block with a single entry, without an intermediate copy of the value.
    pub(super) fn single(key: &[u8], hash: u64, tag: Tag, value: &[u8], out: &mut Vec<u8>) {
        out.reserve(entry_bytes_max(key, value));
        put_u16(out, 1);
        put_u16(out, u16::try_from(key.len()).expect("bounded by KEY_BYTES_MAX"));
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(key);
        out.push(fingerprint(hash));
        put_u16(out, 0);
        put_u64(out, tag.to_u64());
        out.push(0);
        out.extend_from_slice(value);
    }
}

/// Returns an upper bound on the size of a block with only this entry, including the header.
pub(super) fn entry_bytes_max(key: &[u8], value: &[u8]) -> usize {
    HEADER_BYTES + ENTRY_OVERHEAD_BYTES + varint_len(key.len() as u64) + key.len() + value.len()
}

/// A decoded block header, which cursors cache alongside the block's bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Layout {
    count: usize,
    prefix_len: usize,
    width: usize,
}

/// A view over the bytes of a block.
#[derive(Clone, Copy, Debug)]
pub struct Block<'a> {
    bytes: &'a [u8],
    layout: Layout,
}

/// One entry, borrowed from the block.
struct BlockEntry<'a> {
    tag: Tag,
    /// Length of the key without the block's prefix.
    suffix_len: usize,
    /// The rest of the key, after the prefix and head.
    rest: &'a [u8],
    value: Range<usize>,
}

/// A key to search for, split in the same way as the block's keys.
struct Target<'t> {
    head: u64,
    rest: &'t [u8],
    suffix_len: usize,
    tag: Tag,
}

impl<'a> Block<'a> {
    /// Decodes an unsealed block.
    ///
    /// # Errors
    /// Fails if the header is invalid or its columns do not fit in the block.
    #[inline]
    pub fn decode(bytes: &'a [u8]) -> Result<Block<'a>, Damage> {
        let (Some(count), Some(prefix_len), Some(width)) = (get_u16(bytes, 0), get_u16(bytes, 2), bytes.get(4)) else {
            return Err("the block is shorter than its header");
        };
        let layout =
            Layout { count: usize::from(count), prefix_len: usize::from(prefix_len), width: usize::from(*width) };
        if layout.count == 0 || layout.width > HEAD_BYTES_MAX {
            return Err("the block's header is invalid");
        }

        let block = Block { bytes, layout };
        // Heads are loaded eight bytes at a time, so the last load spills into the offsets and entries that follow.
        if bytes.len() < block.entries_at() + TAG_BYTES + 1 {
            return Err("the block is shorter than its columns");
        }
        Ok(block)
    }

    /// Restores a view from its parts. `layout` must come from [`layout`](Self::layout) over the same bytes.
    #[inline]
    pub(super) fn with(bytes: &'a [u8], layout: Layout) -> Block<'a> {
        Block { bytes, layout }
    }

    /// Returns the decoded header.
    #[inline]
    pub(super) fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns the number of entries, at least one.
    #[inline]
    #[expect(clippy::len_without_is_empty, reason = "a block is never empty")]
    pub fn len(&self) -> usize {
        self.layout.count
    }

    /// Returns the block's bytes, which the value ranges returned by other methods index into.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    #[inline]
    fn prefix(&self) -> &'a [u8] {
        &self.bytes[HEADER_BYTES..HEADER_BYTES + self.layout.prefix_len]
    }

    #[inline]
    fn fingerprints_at(&self) -> usize {
        HEADER_BYTES + self.layout.prefix_len
    }

    #[inline]
    fn heads_at(&self) -> usize {
        self.fingerprints_at() + self.layout.count
    }

    #[inline]
    fn offsets_at(&self) -> usize {
        self.heads_at() + self.layout.width * self.layout.count
    }

    #[inline]
    fn entries_at(&self) -> usize {
        self.offsets_at() + 2 * self.layout.count
    }

    #[inline]
    fn head(&self, at: usize) -> u64 {
        let head = load_head(self.bytes, self.heads_at() + at * self.layout.width, self.layout.width);
        head.expect("decode saw nine bytes after the last head")
    }

    #[inline]
    fn entry_start(&self, at: usize) -> Result<usize, Damage> {
        let offset = get_u16(self.bytes, self.offsets_at() + 2 * at).ok_or(ENTRY_OUT_OF_BOUNDS)?;
        Ok(self.entries_at() + usize::from(offset))
    }

    #[inline]
    fn entry(&self, at: usize) -> Result<BlockEntry<'a>, Damage> {
        let start = self.entry_start(at)?;
        let end = if at + 1 < self.layout.count { self.entry_start(at + 1)? } else { self.bytes.len() };
        let bytes = self.bytes.get(start..end).ok_or(ENTRY_OUT_OF_BOUNDS)?;
        let tag = get_u64(bytes, 0).and_then(Tag::from_u64).ok_or("an entry has no tag")?;
        let (suffix_len, rest_at) = match bytes.get(TAG_BYTES) {
            Some(len) if *len < 0x80 => (usize::from(*len), TAG_BYTES + 1),
            Some(_) => {
                let mut decoder = Decoder::new(&bytes[TAG_BYTES..]);
                let len = decoder.varint().ok_or("an entry has no key length")?;
                (usize::try_from(len).unwrap_or(usize::MAX), TAG_BYTES + decoder.position())
            }
            None => return Err("an entry has no key length"),
        };
        if suffix_len > KEY_BYTES_MAX - self.layout.prefix_len {
            return Err("an entry's key is too long");
        }

        let value_at = rest_at + suffix_len.saturating_sub(self.layout.width);
        let rest = bytes.get(rest_at..value_at).ok_or("an entry's key ends outside it")?;
        Ok(BlockEntry { tag, suffix_len, rest, value: start + value_at..end })
    }

    #[inline]
    fn target<'t>(&self, suffix: &'t [u8], tag: Tag) -> Target<'t> {
        let width = self.layout.width;
        let rest = suffix.get(width..).unwrap_or_default();
        Target { head: head_of(suffix, width), rest, suffix_len: suffix.len(), tag }
    }

    /// Compares the user key of entry `at` with the target's.
    #[inline]
    fn compare_key(&self, at: usize, entry: &BlockEntry<'_>, target: &Target<'_>) -> Ordering {
        let order = self.head(at).cmp(&target.head);
        order.then_with(|| entry.rest.cmp(target.rest)).then_with(|| entry.suffix_len.cmp(&target.suffix_len))
    }

    /// Finds the newest entry for `key` at or below `tag` (see [`Tag::seek`]), and returns its tag and value range.
    /// `hash` must be `hash64(key, 0)`. If there is no match, the next block may still hold an older version.
    ///
    /// # Errors
    /// Fails if the search encounters a corrupt entry.
    #[inline]
    pub fn get(&self, key: &[u8], hash: u64, tag: Tag) -> Result<Option<(Tag, Range<usize>)>, Damage> {
        let Some(suffix) = key.strip_prefix(self.prefix()) else { return Ok(None) };
        let target = self.target(suffix, tag);
        let column = &self.bytes[self.fingerprints_at()..self.heads_at()];
        let mut from = 0;
        while let Some(at) = find_byte(column, from, fingerprint(hash)) {
            from = at + 1;
            if self.head(at) != target.head {
                continue;
            }
            let entry = self.entry(at)?;
            // The first match is the newest visible version. Versions newer than `tag` are skipped, like other keys.
            if entry.suffix_len == target.suffix_len && entry.rest == target.rest && entry.tag <= tag {
                return Ok(Some((entry.tag, entry.value)));
            }
        }
        Ok(None)
    }

    /// Returns the index of the first entry at or after `(key, tag)`, or the entry count if there is none.
    ///
    /// # Errors
    /// Fails if the search encounters a corrupt entry.
    pub fn lower_bound(&self, key: &[u8], tag: Tag) -> Result<usize, Damage> {
        let Some(suffix) = key.strip_prefix(self.prefix()) else {
            return Ok(if key < self.prefix() { 0 } else { self.len() });
        };
        let target = self.target(suffix, tag);
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = (low + high) / 2;
            let mut order = self.head(middle).cmp(&target.head);
            if order.is_eq() {
                self.prefetch(middle + 1);
                let entry = self.entry(middle)?;
                order = self.compare_key(middle, &entry, &target).then_with(|| target.tag.cmp(&entry.tag));
            }
            if order.is_lt() {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Reads entry `at`: replaces the contents of `key` with its user key, and returns its tag and the range of its
    /// value.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn read(&self, at: usize, key: &mut Vec<u8>) -> Result<(Tag, Range<usize>), Damage> {
        key.clear();
        key.extend_from_slice(self.prefix());
        self.read_next(at, key)
    }

    /// Like [`read`](Self::read), but assumes that `key` already starts with this block's prefix.
    #[inline]
    pub(super) fn read_next(&self, at: usize, key: &mut Vec<u8>) -> Result<(Tag, Range<usize>), Damage> {
        let entry = self.entry(at)?;
        key.truncate(self.layout.prefix_len);
        // Copying all eight bytes is a single store, whereas a variable length calls `memcpy`.
        key.extend_from_slice(&head_bytes(self.head(at)));
        key.truncate(self.layout.prefix_len + entry.suffix_len.min(self.layout.width));
        if !entry.rest.is_empty() {
            key.extend_from_slice(entry.rest);
        }
        Ok((entry.tag, entry.value))
    }

    /// Starts to load entry `at` into the CPU cache, if it exists.
    #[inline]
    pub(super) fn prefetch(&self, at: usize) {
        if at < self.len()
            && let Ok(start) = self.entry_start(at)
        {
            prefetch(self.bytes.as_ptr().wrapping_add(start));
        }
    }

    /// Checks the whole block: the offset and order of each entry, unused bytes, and each fingerprint.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn check(&self) -> Result<(), Damage> {
        if self.bytes[5..HEADER_BYTES] != [0; 3] || self.entry_start(0)? != self.entries_at() {
            return Err("the block's header or first entry is invalid for this format version");
        }
        let mut key = Vec::new();
        let mut before = None::<(Vec<u8>, Tag)>;
        for at in 0..self.len() {
            let (tag, _) = self.read(at, &mut key)?;
            if before.as_ref().is_some_and(|(last, last_tag)| compare((last, *last_tag), (&key, tag)).is_ge()) {
                return Err("the block's entries are out of order");
            }
            if self.bytes[self.fingerprints_at() + at] != fingerprint(hash64(&key, 0)) {
                return Err("a fingerprint does not match its key");
            }
            let suffix = &key[self.layout.prefix_len..];
            if self.head(at) != head_of(suffix, self.layout.width) {
                return Err("a key head does not match its key");
            }
            before = Some((key.clone(), tag));
        }

        // The last entry must start inside the block.
        if self.len() > 1 && self.entry_start(self.len() - 1)? >= self.bytes.len() {
            return Err(ENTRY_OUT_OF_BOUNDS);
        }
        Ok(())
    }
}

/// Returns the first position at or after `from` where `column` holds `byte`. Compares eight bytes at a time.
#[inline]
fn find_byte(column: &[u8], mut from: usize, byte: u8) -> Option<usize> {
    const LOW: u64 = 0x7f7f_7f7f_7f7f_7f7f;
    let pattern = u64::from(byte) * 0x0101_0101_0101_0101;
    while let Some(word) = get_u64(column, from) {
        let diff = word ^ pattern;
        // Sets exactly the high bit of each byte that is zero in `diff`.
        let zeros = !(((diff & LOW) + LOW) | diff | LOW);
        if zeros != 0 {
            return Some(from + zeros.trailing_zeros() as usize / 8);
        }
        from += 8;
    }
    column.get(from..)?.iter().position(|at| *at == byte).map(|at| from + at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{SeqNum, ValueKind};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    type Model = BTreeMap<(Vec<u8>, std::cmp::Reverse<u64>), Vec<u8>>;

    fn entries() -> impl Strategy<Value = Model> {
        let key = (prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 0..13), 0usize..3)
            .prop_map(|(tail, shared)| [&b"same-head:"[..shared * 5], &tail].concat());
        let tag = (0u64..6).prop_map(|seq| std::cmp::Reverse(seq << 8 | 1));
        prop::collection::btree_map((key, tag), prop::collection::vec(any::<u8>(), 0..200), 1..60)
    }

    fn tag(packed: std::cmp::Reverse<u64>) -> Tag {
        Tag::from_u64(packed.0).unwrap()
    }

    fn build(model: &Model) -> Vec<u8> {
        let mut builder = BlockBuilder::default();
        for ((key, packed), value) in model {
            builder.add(key, tag(*packed), value);
        }
        let mut out = Vec::new();
        let estimated = builder.estimated_bytes();
        builder.finish(&mut out);
        assert!(out.len() <= estimated + model.len() * 9 && builder.is_empty());
        out
    }

    proptest! {
        #[test]
        fn matches_a_sorted_map(model in entries(), probes in entries()) {
            let bytes = build(&model);
            let block = Block::decode(&bytes).unwrap();
            block.check().unwrap();
            prop_assert_eq!(block.len(), model.len());
            let mut key = Vec::new();
            for (at, ((probe, packed), value)) in model.iter().enumerate() {
                let (found, range) = block.read(at, &mut key).unwrap();
                prop_assert_eq!((&key, found, &bytes[range]), (probe, tag(*packed), &value[..]));
            }
            for (probe, packed) in probes.keys().chain(model.keys()) {
                let at = block.lower_bound(probe, tag(*packed)).unwrap();
                let before = model.range(..(probe.clone(), *packed)).count();
                prop_assert_eq!(at, before);
                let seek = Tag::seek(tag(*packed).seq());
                let expected = model.range((probe.clone(), std::cmp::Reverse(seek.to_u64()))..).next();
                let expected = expected.filter(|((key, _), _)| key == probe).map(|((_, packed), value)| (tag(*packed), &value[..]));
                let found = block.get(probe, hash64(probe, 0), seek).unwrap();
                prop_assert_eq!(found.map(|(tag, range)| (tag, &bytes[range])), expected);
            }
        }

        #[test]
        fn corrupt_blocks_never_panic(mut bytes: Vec<u8>, model in entries(), flips in prop::collection::vec((any::<usize>(), any::<u8>()), 1..8)) {
            exercise(&bytes);
            if bytes.len() > 16 {
                bytes[0] = 1;
                bytes[1..8].fill(0);
                exercise(&bytes);
            }
            let mut bytes = build(&model);
            for (at, byte) in flips {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
            exercise(&bytes);
        }
    }

    fn exercise(bytes: &[u8]) {
        let Ok(block) = Block::decode(bytes) else { return };
        let _ = block.check();
        let mut key = Vec::new();
        for at in 0..block.len() {
            if let Ok((tag, range)) = block.read(at, &mut key) {
                assert!(range.end <= bytes.len());
                let _ = block.lower_bound(&key, tag);
                let _ = block.get(&key, hash64(&key, 0), tag);
            }
        }
        let _ = block.lower_bound(b"", Tag::seek(SeqNum::MAX));
        let _ = block.get(b"k", 0, Tag::seek(SeqNum::MAX));
    }

    #[test]
    fn find_byte_finds_each_position() {
        for len in 0..40 {
            for at in 0..len {
                let mut column = vec![0x80; len];
                column[at] = 0x81;
                assert_eq!(find_byte(&column, 0, 0x81), Some(at));
                assert_eq!(find_byte(&column, at + 1, 0x81), None);
                assert_eq!(find_byte(&column, 0, 0x01), None);
            }
        }
    }

    #[test]
    fn a_jumbo_entry_fits() {
        let mut builder = BlockBuilder::default();
        let value = vec![3; 1 << 20];
        let key = [b'k'; KEY_BYTES_MAX];
        let tag = Tag::new(SeqNum(1), ValueKind::Put);
        builder.add(&key, tag, &value);
        let mut out = Vec::new();
        let mut single = Vec::new();
        builder.finish(&mut out);
        BlockBuilder::single(&key, hash64(&key, 0), tag, &value, &mut single);
        assert_eq!(out, single);
        let block = Block::decode(&out).unwrap();
        block.check().unwrap();
        let (_, range) = block.get(&key, hash64(&key, 0), Tag::seek(SeqNum::MAX)).unwrap().unwrap();
        assert_eq!(out[range], value);
    }
}
