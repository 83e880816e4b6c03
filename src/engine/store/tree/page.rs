//! [`Page`]: sorted, prefix-compressed entries.
//!
//! ```text
//! prefix        the bytes with which all keys begin
//! bytes         length of the suffix u8, suffix, value | ..      in order of the keys, without gaps
//! ends          u16 for each entry: its end in `bytes`
//! out_of_line   entries with a long key or value, by index; `bytes` holds only the length marker 255
//! ```
//!
//! The elements of a collection share most of their key, so a list's element takes four bytes in addition to its value.
//!
//! **Lookups** use interpolation search on *heads*, the first 8 bytes of each suffix read as an integer. Most keys have
//! a hash or counter there, so the initial estimate is off by a few entries at most. Skewed heads fall back to binary
//! search.
//!
//! **Invariants** ([`Page::check`]): keys are in ascending order, and `out_of_line` is either empty or has one slot per
//! entry. **Limit:** the node size limits keep `bytes` below 64 KiB. **Checked by**
//! `matches_btreemap_and_clones_never_change`.

use super::super::allocated;
use crate::base::prefetch::prefetch;
use crate::lsm::Value;
use crate::lsm::table::format::{common_len, head_behind};
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

/// The distance between prefetches.
pub(super) const CACHE_LINE_BYTES: usize = 64;
/// Maximum prefix length, chosen so that a node exactly fills an allocator size class.
const PREFIX_BYTES_MAX: usize = 39;
/// Vectors grow by at least this many bytes.
const GROWTH_BYTES_MIN: usize = 64;
/// How far from the initial estimate a search makes its second comparison. Each later step grows by this factor, capped
/// at half the remaining range.
const SEARCH_STEP: usize = 4;
/// Length marker for an out-of-line entry. All inline keys are shorter.
const OUT_OF_LINE: u8 = u8::MAX;

/// A large entry, allocated separately and shared between page clones.
#[derive(Debug)]
struct OutOfLine {
    key: Box<[u8]>,
    value: Value,
}

impl OutOfLine {
    fn is_needed_for(key: &[u8], value: &[u8]) -> bool {
        key.len() >= OUT_OF_LINE.into() || value.len() >= Value::ZERO_COPY_BYTES_MIN
    }

    fn held_bytes(&self) -> usize {
        allocated(2 * size_of::<usize>() + size_of::<OutOfLine>())
            + allocated(self.key.len())
            + allocated(self.value.len())
    }
}

/// A compact list of sorted entries.
#[derive(Debug)]
pub(super) struct Page {
    ends: Vec<u16>,
    bytes: Vec<u8>,
    out_of_line: Vec<Option<Arc<OutOfLine>>>,
    out_of_line_bytes: usize,
    /// A prefix shared by all keys, though not necessarily the longest one.
    prefix: [u8; PREFIX_BYTES_MAX],
    prefix_len: u8,
    /// The first and last entries' heads. They only affect where a search starts, never its result.
    outer_heads: (u64, u64),
}

impl Default for Page {
    fn default() -> Page {
        Page::with_prefix(&[])
    }
}

/// Cloning preserves capacity, so that the memory totals cached in ancestor nodes stay correct.
impl Clone for Page {
    fn clone(&self) -> Page {
        let ends = clone_with_capacity(&self.ends);
        let bytes = clone_with_capacity(&self.bytes);
        let out_of_line = clone_with_capacity(&self.out_of_line);
        Page { ends, bytes, out_of_line, ..*self }
    }
}

pub(super) fn clone_with_capacity<T: Clone>(vec: &Vec<T>) -> Vec<T> {
    let mut copy = Vec::with_capacity(vec.capacity());
    copy.extend_from_slice(vec);
    copy
}

/// Rounds the capacity for `len` elements up to the next size class. Doubling would waste a quarter of the memory.
fn capacity_for<T>(len: usize) -> usize {
    allocated((len * size_of::<T>()).next_multiple_of(GROWTH_BYTES_MIN)) / size_of::<T>()
}

/// Reserves space for `more` elements.
#[inline]
pub(super) fn reserve<T>(vec: &mut Vec<T>, more: usize) {
    if vec.capacity() - vec.len() < more {
        vec.reserve_exact(capacity_for::<T>(vec.len() + more) - vec.len());
    }
}

/// Shrinks a vector once about a third of its capacity is unused.
#[inline]
pub(super) fn release<T>(vec: &mut Vec<T>) {
    if vec.capacity() > vec.len() + vec.len() / 2 + 2 * GROWTH_BYTES_MIN / size_of::<T>() {
        vec.shrink_to(capacity_for::<T>(vec.len()));
    }
}

impl Page {
    fn with_prefix(common: &[u8]) -> Page {
        let mut prefix = [0; PREFIX_BYTES_MAX];
        let len = common.len().min(PREFIX_BYTES_MAX);
        prefix[..len].copy_from_slice(&common[..len]);
        let (ends, bytes, out_of_line) = Default::default();
        Page { ends, bytes, out_of_line, out_of_line_bytes: 0, prefix, prefix_len: len as u8, outer_heads: (0, 0) }
    }

    /// Returns the number of entries.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the size of the inline entry data.
    #[inline]
    pub(super) fn packed_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the page's memory use in bytes, including out-of-line entries.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        let indexes = self.ends.capacity() * size_of::<u16>() + self.out_of_line.capacity() * size_of::<usize>();
        indexes + self.bytes.capacity() + self.out_of_line_bytes
    }

    #[inline]
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix[..self.prefix_len.into()]
    }

    /// Returns an entry's offset in `bytes`, or `bytes.len()` if `index` is one past the last entry.
    #[inline]
    fn start(&self, index: usize) -> usize {
        self.ends.get(index.wrapping_sub(1)).map_or(0, |end| usize::from(*end))
    }

    #[inline]
    fn out_of_line(&self, index: usize) -> Option<&Arc<OutOfLine>> {
        self.out_of_line.get(index)?.as_ref()
    }

    /// Returns the key at `index` without the page prefix.
    #[inline]
    pub(super) fn suffix(&self, index: usize) -> &[u8] {
        let start = self.start(index);
        match self.out_of_line(index) {
            Some(out_of_line) => &out_of_line.key[self.prefix_len.into()..],
            None => &self.bytes[start + 1..][..self.bytes[start].into()],
        }
    }

    /// Returns the full key at `index`.
    pub(super) fn key(&self, index: usize) -> Vec<u8> {
        [self.prefix(), self.suffix(index)].concat()
    }

    /// Returns the value at `index`.
    #[inline]
    pub(super) fn value(&self, index: usize) -> &[u8] {
        let start = self.start(index);
        match self.out_of_line(index) {
            Some(out_of_line) => &out_of_line.value,
            None => &self.bytes[start + 1 + usize::from(self.bytes[start])..self.ends[index].into()],
        }
    }

    /// Returns a mutable value, which is empty for an out-of-line entry.
    pub(super) fn packed_value_mut(&mut self, index: usize) -> &mut [u8] {
        if self.out_of_line(index).is_some() {
            return &mut [];
        }
        let start = self.start(index);
        let value_at = start + 1 + usize::from(self.bytes[start]);
        &mut self.bytes[value_at..self.ends[index].into()]
    }

    /// Returns an owned value: copied if it is short, shared if it is long.
    #[inline]
    pub(super) fn owned_value(&self, index: usize) -> Value {
        self.out_of_line(index)
            .map_or_else(|| Value::copy_from_slice(self.value(index)), |out_of_line| out_of_line.value.clone())
    }

    #[inline(always)]
    fn head(&self, index: usize) -> u64 {
        let start = self.start(index);
        match self.bytes[start] {
            OUT_OF_LINE => head_behind(self.suffix(index), 0),
            len => head_behind(&self.bytes, start + 1) & !u64::MAX.unbounded_shr(8 * u32::from(len)),
        }
    }

    /// Returns the index of `key`, or the index to insert it at.
    pub(super) fn position(&self, key: &[u8]) -> Result<usize, usize> {
        let (front, suffix) = key.split_at(key.len().min(self.prefix().len()));
        match front.cmp(self.prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Equal => {}
            Ordering::Greater => return Err(self.len()),
        }

        let head = head_behind(key, front.len());
        let mut low = 0;
        let mut high = self.len();
        let mut at = self.estimate(head);
        let mut step = SEARCH_STEP;
        while low < high {
            match self.head(at).cmp(&head).then_with(|| self.suffix(at).cmp(suffix)) {
                Ordering::Less => {
                    low = at + 1;
                    at = (at + step).min((at + high) / 2).max(at + 1);
                }
                Ordering::Equal => return Ok(at),
                Ordering::Greater => {
                    high = at;
                    at = at.saturating_sub(step).max((low + at) / 2);
                }
            }
            step = self.len().min(step * SEARCH_STEP);
        }
        Err(low)
    }

    /// Returns whether `key` sorts before the entry at `index`.
    #[inline]
    pub(super) fn is_before(&self, key: &[u8], index: usize) -> bool {
        key.split_at(key.len().min(self.prefix().len())) < (self.prefix(), self.suffix(index))
    }

    /// Estimates `head`'s index by linear interpolation, and prefetches the bytes around it.
    #[inline]
    fn estimate(&self, head: u64) -> usize {
        let (first, last) = self.outer_heads;
        let width = last.saturating_sub(first);
        // `fraction` is a 16-bit fixed-point fraction below 1.
        let shift = 48_u32.saturating_sub(width.leading_zeros());
        let distance = (head.saturating_sub(first).min(width) >> shift) as u32;
        let fraction = ((distance << 16) / ((width >> shift) as u32 + 1)) as usize;
        let near = self.bytes.as_ptr().wrapping_add((fraction * self.bytes.len()) >> 16);
        for offset in [-64, 0, 64] {
            prefetch(near.wrapping_offset(offset));
        }
        (fraction * self.len()) >> 16
    }

    /// Prefetches the data that a search for `key` will read.
    #[inline]
    pub(super) fn warm(&self, key: &[u8]) {
        let head = head_behind(key, key.len().min(self.prefix().len()));
        prefetch(self.ends.as_ptr().wrapping_add(self.estimate(head)));
    }

    /// Prefetches all inline entries.
    #[inline]
    pub(super) fn warm_all(&self) {
        for end in self.ends.iter().step_by(CACHE_LINE_BYTES / size_of::<u16>()) {
            prefetch(end);
        }
        for byte in self.bytes.iter().step_by(CACHE_LINE_BYTES) {
            prefetch(byte);
        }
    }

    fn update_outer_heads(&mut self) {
        if let Some(last) = self.len().checked_sub(1) {
            self.outer_heads = (self.head(0), self.head(last));
        }
    }

    /// Returns how many bytes the existing entries would grow by if the prefix were shortened to fit `key`.
    #[inline]
    pub(super) fn growth_with(&self, key: &[u8]) -> usize {
        if key.starts_with(self.prefix()) {
            return 0;
        }
        self.len() * (self.prefix().len() - common_len(self.prefix(), key))
    }

    /// Shortens the page prefix until `key` starts with it.
    #[inline]
    fn share_prefix_with(&mut self, key: &[u8]) {
        if self.ends.is_empty() {
            *self = Page::with_prefix(key);
        } else if !key.starts_with(self.prefix()) {
            let mut page = Page::with_prefix(&key[..common_len(self.prefix(), key)]);
            page.extend(self, 0..self.len());
            *self = page;
        }
    }

    /// Adds an entry at its [`position`](Self::position).
    pub(super) fn insert(&mut self, index: usize, key: &[u8], value: &[u8]) {
        // A key that sorts between two existing keys already shares their prefix.
        let is_outermost = index == 0 || index == self.len();
        if is_outermost {
            self.share_prefix_with(key);
        }

        let start = self.start(index) as u16;
        reserve(&mut self.ends, 1);
        self.ends.insert(index, start);
        if !self.out_of_line.is_empty() {
            self.out_of_line.insert(index, None);
        }

        self.replace(index, key, value);
        if is_outermost {
            self.update_outer_heads();
        }
    }

    /// Writes the entry at `index`.
    pub(super) fn replace(&mut self, index: usize, key: &[u8], value: &[u8]) {
        if OutOfLine::is_needed_for(key, value) {
            self.resize(index, 1)[0] = OUT_OF_LINE;
            return self.set_out_of_line(index, Some(Arc::new(OutOfLine { key: key.into(), value: value.into() })));
        }
        let suffix = &key[self.prefix().len()..];
        let (front, back) = self.resize(index, 1 + suffix.len() + value.len()).split_at_mut(1 + suffix.len());
        front[0] = suffix.len() as u8;
        front[1..].copy_from_slice(suffix);
        back.copy_from_slice(value);
        self.set_out_of_line(index, None);
    }

    /// Resizes the entry at `index` to `len` bytes by shifting later entries, and returns its bytes.
    #[inline]
    fn resize(&mut self, index: usize, len: usize) -> &mut [u8] {
        let start = self.start(index);
        let end = usize::from(self.ends[index]);
        let total = self.bytes.len();
        if start + len != end {
            let new_total = total - end + start + len;
            assert!(new_total <= u16::MAX.into(), "page too large: {new_total} bytes");
            reserve(&mut self.bytes, new_total.saturating_sub(total));
            self.bytes.resize(total.max(new_total), 0);
            self.bytes.copy_within(end..total, start + len);
            self.bytes.truncate(new_total);
            release(&mut self.bytes);
            let size_delta = new_total.wrapping_sub(total) as u16;
            for end in &mut self.ends[index..] {
                *end = end.wrapping_add(size_delta);
            }
        }
        &mut self.bytes[start..start + len]
    }

    #[inline]
    fn set_out_of_line(&mut self, index: usize, new: Option<Arc<OutOfLine>>) {
        if new.is_some() || !self.out_of_line.is_empty() {
            self.out_of_line.resize(self.len(), None);
            self.out_of_line_bytes += new.as_deref().map_or(0, OutOfLine::held_bytes);
            self.out_of_line_bytes -=
                std::mem::replace(&mut self.out_of_line[index], new).as_deref().map_or(0, OutOfLine::held_bytes);
        }
    }

    /// Removes the entries in `range`.
    pub(super) fn remove(&mut self, range: Range<usize>) {
        if !self.out_of_line.is_empty() {
            self.out_of_line_bytes -= self
                .out_of_line
                .drain(range.clone())
                .flatten()
                .map(|out_of_line| out_of_line.held_bytes())
                .sum::<usize>();
        }

        let removed = self.bytes.drain(self.start(range.start)..self.start(range.end)).len() as u16;
        for end in &mut self.ends[range.end..] {
            *end -= removed;
        }

        self.ends.drain(range.clone());
        release(&mut self.bytes);
        release(&mut self.ends);
        if range.start == 0 || range.start == self.len() {
            self.update_outer_heads();
        }
    }

    /// Removes the entries at `indexes`, which must ascend. Each remaining inline entry moves at most once.
    pub(super) fn remove_each(&mut self, indexes: &[usize]) {
        if !self.out_of_line.is_empty() {
            for index in indexes.iter().rev() {
                self.remove(*index..index + 1);
            }
            return;
        }

        let len = self.len();
        let mut gap_bytes = 0;
        for (number, &index) in indexes.iter().enumerate() {
            // The entries between this removed one and the next close the gap.
            let kept = index + 1..indexes.get(number + 1).copied().unwrap_or(len);
            let kept_bytes = self.start(kept.start)..self.start(kept.end);
            gap_bytes += kept_bytes.start - self.start(index);
            self.bytes.copy_within(kept_bytes.clone(), kept_bytes.start - gap_bytes);

            let moved = index - number..index - number + kept.len();
            self.ends.copy_within(kept, moved.start);
            for end in &mut self.ends[moved] {
                *end -= gap_bytes as u16;
            }
        }

        self.bytes.truncate(self.bytes.len() - gap_bytes);
        self.ends.truncate(len - indexes.len());
        release(&mut self.bytes);
        release(&mut self.ends);
        self.update_outer_heads();
    }

    /// Returns the bytes by which the prefix could be extended for the entries in `range`, up to the maximum prefix
    /// length.
    fn prefix_extension(&self, range: Range<usize>) -> &[u8] {
        let first = self.suffix(range.start);
        let last = self.suffix(range.end - 1);
        let first = &first[..first.len().min(PREFIX_BYTES_MAX - self.prefix().len())];
        &first[..common_len(first, last)]
    }

    /// Copies the entries in `range` to a new page with the longest possible prefix.
    pub(super) fn copy_of(&self, range: Range<usize>) -> Page {
        if range.is_empty() {
            return Page::default();
        }
        let mut copy = Page::with_prefix(&[self.prefix(), self.prefix_extension(range.clone())].concat());
        copy.extend(self, range);
        copy
    }

    /// Moves the entries at index `at` and above to a new page.
    pub(super) fn split_off(&mut self, at: usize) -> Page {
        let right = self.copy_of(at..self.len());
        *self = self.copy_of(0..at);
        right
    }

    /// Appends `right`'s entries, which must all sort after this page's.
    pub(super) fn append(&mut self, right: &Page) {
        self.share_prefix_with(right.prefix());
        self.extend(right, 0..right.len());
    }

    /// Appends a range of entries from another page. Their keys must start with this page's prefix.
    fn extend(&mut self, from: &Page, range: Range<usize>) {
        let added = from.prefix().get(self.prefix().len()..).unwrap_or_default();
        let dropped = self.prefix().len().saturating_sub(from.prefix().len());
        let inline = range.clone().filter(|index| from.out_of_line(*index).is_none()).count();
        let bytes = from.start(range.end) - from.start(range.start) + inline * added.len() - inline * dropped;
        reserve(&mut self.bytes, bytes);
        reserve(&mut self.ends, range.len());

        for index in range {
            let entry = &from.bytes[from.start(index)..from.ends[index].into()];
            if entry[0] == OUT_OF_LINE || added.len() == dropped {
                self.bytes.extend_from_slice(entry);
            } else {
                self.bytes.push(entry[0] + added.len() as u8 - dropped as u8);
                self.bytes.extend_from_slice(added);
                self.bytes.extend_from_slice(&entry[1 + dropped..]);
            }
            self.ends.push(self.bytes.len().try_into().expect("nodes limit their page size"));
            self.set_out_of_line(self.len() - 1, from.out_of_line(index).cloned());
        }
        self.update_outer_heads();
    }

    /// Returns the index that splits the bytes in half, leaving at least one entry on each side.
    pub(super) fn middle(&self) -> usize {
        self.ends.partition_point(|end| usize::from(*end) <= self.bytes.len() / 2).clamp(1, self.len() - 1)
    }

    /// Returns the split point that saves the most through longer prefixes, such as a collection boundary. The middle
    /// is favored by `bonus_bytes`.
    pub(super) fn best_split(&self, bonus_bytes: usize) -> usize {
        let middle = self.middle();
        let len = self.len();
        let saved = |range: Range<usize>| (range.len() - 1) * self.prefix_extension(range).len();
        // Neither half can have a longer common prefix than its two outermost entries.
        if len * self.prefix_extension(0..2).len().max(self.prefix_extension(len - 2..len).len()) <= bonus_bytes {
            return middle;
        }
        let gain = |at: &usize| saved(0..*at) + saved(*at..len) + if *at == middle { bonus_bytes } else { 0 };
        (1..len).max_by_key(gain).unwrap_or(middle)
    }

    /// Asserts the invariants.
    #[cfg(test)]
    pub(super) fn check(&self) {
        assert!((1..self.len()).all(|index| self.suffix(index - 1) < self.suffix(index)), "keys ascend");
        assert_eq!(self.start(self.len()), self.bytes.len(), "the last entry must end at the end of the buffer");
        assert!(self.out_of_line.is_empty() || self.out_of_line.len() == self.len());
        assert!(
            (0..self.len())
                .all(|index| self.out_of_line(index).is_some() == (self.bytes[self.start(index)] == OUT_OF_LINE))
        );
        assert!(
            self.out_of_line.iter().flatten().all(|out_of_line| out_of_line.key.starts_with(self.prefix())),
            "keys must share the page prefix"
        );
        assert_eq!(
            self.out_of_line.iter().flatten().map(|out_of_line| out_of_line.held_bytes()).sum::<usize>(),
            self.out_of_line_bytes
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn search_result_is_independent_of_the_initial_estimate(heads in proptest::collection::btree_set(prop_oneof![any::<u64>(), 0u64..40], 0..100), outer: (u64, u64), probe: u64) {
            let mut page = Page::default();
            for (index, head) in heads.iter().enumerate() {
                page.insert(index, &head.to_be_bytes(), b"");
            }
            let found = |page: &Page, key: u64| page.position(&key.to_be_bytes());
            for outer in [page.outer_heads, outer, (0, 0), (0, u64::MAX), (u64::MAX, 0)] {
                page.outer_heads = outer;
                for (index, head) in heads.iter().enumerate() {
                    assert_eq!(found(&page, *head), Ok(index));
                }
                if !heads.contains(&probe) {
                    prop_assert_eq!(found(&page, probe), Err(heads.range(..probe).count()));
                }
            }
        }
    }
}
