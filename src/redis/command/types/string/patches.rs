//! [`StringPatches`]: small writes to a chunked string, which wait in its record until rewriting a chunk pays off.
//!
//! Unlike the patches of a packed collection, they never shift bytes. A read can therefore apply them to just the range
//! that it needs, and they can be *folded* into one chunk at a time.
//!
//! **Why only one level?** Keeping older patches in elements would add a lookup to every `GETBIT`.
//!
//! **Invariant:** patches are sorted and never overlap. **Checked by** `edited_strings_agree_with_a_vector`.

use super::format::{CHUNK_BYTES, PATCH_HEADER_BYTES, StringPatch};
use smallvec::SmallVec;
use std::ops::{ControlFlow, Range};

/// Longer writes go straight to the chunks.
pub(super) const PATCH_BYTES_MAX: usize = 512;

/// Returns how many bytes of patches a string of `len` bytes should keep, if its writes have `write_bytes` each.
///
/// Every write stores all patches again, while folding gets cheaper per write the more of them there are. The sum is
/// lowest near the geometric mean of the patch size and the bytes that the patches are spread over.
pub(super) fn budget_bytes(len: u64, write_bytes: usize) -> u64 {
    /// Limits the number of patches that a read has to skip.
    const SPREAD_BYTES_MAX: u64 = 64 << 10;

    let patch_bytes = (PATCH_HEADER_BYTES + write_bytes) as u64;
    let budget = (len.min(SPREAD_BYTES_MAX) * patch_bytes).isqrt();
    // With far more chunks than patches, random writes rarely share a chunk, so only neighboring ones gain from waiting.
    let is_scattered = len / CHUNK_BYTES as u64 > 2 * budget / patch_bytes;
    if is_scattered { (CHUNK_BYTES as u64 * patch_bytes).isqrt() } else { budget }
}

/// A string's encoded patches.
#[derive(Clone, Debug, Default)]
pub(super) struct StringPatches(Vec<u8>);

impl StringPatches {
    pub(super) fn new(encoded: &[u8]) -> StringPatches {
        StringPatches(encoded.to_vec())
    }

    pub(super) fn encoded(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the encoded patches that end after offset `at`.
    fn after(&self, at: u64) -> &[u8] {
        let mut rest = self.encoded();
        while take_if(&mut rest, |patch| patch.end() <= at).is_some() {}
        rest
    }

    /// Returns the bytes in `from..to` if a single patch holds them all.
    pub(super) fn get(&self, from: u64, to: u64) -> Option<&[u8]> {
        let patch = take_if(&mut self.after(from), |patch| patch.at <= from)?;
        patch.bytes.get((from - patch.at) as usize..(to - patch.at) as usize)
    }

    /// Removes the patched bytes in `range`, and adds `new` at its start. `new` must not be longer than the range.
    pub(super) fn replace(&mut self, range: Range<u64>, new: &[u8]) {
        if self.is_empty() && new.is_empty() {
            return;
        }
        let mut rest = self.after(range.start);
        let mut encoded = Vec::with_capacity(self.0.len() + new.len() + 4 * PATCH_HEADER_BYTES);
        encoded.extend_from_slice(&self.0[..self.0.len() - rest.len()]);

        // Keep the parts of overlapping patches that stick out on either side.
        let mut tail: &[u8] = &[];
        while let Some(StringPatch { at, bytes }) = take_if(&mut rest, |patch| patch.at < range.end) {
            let head = bytes.get(..range.start.saturating_sub(at) as usize).unwrap_or(bytes);
            StringPatch { at, bytes: head }.put(&mut encoded);
            tail = bytes.get((range.end - at) as usize..).unwrap_or_default();
        }
        StringPatch { at: range.start, bytes: new }.put(&mut encoded);
        StringPatch { at: range.end, bytes: tail }.put(&mut encoded);
        encoded.extend_from_slice(rest);
        self.0 = encoded;
    }

    /// Finds the chunk with the most bytes of patches, and returns the range that those patches span.
    pub(super) fn densest_range(&self, chunk_bytes: usize) -> Range<u64> {
        let mut rest = self.encoded();
        let mut densest = (0, 0..0);
        loop {
            let bytes_before = rest.len();
            let Some(first) = StringPatch::take(&mut rest) else { return densest.1 };
            let chunk_end = (first.at + 1).next_multiple_of(chunk_bytes as u64);
            let mut end = first.end();
            while let Some(patch) = take_if(&mut rest, |patch| patch.at < chunk_end) {
                end = end.max(patch.end());
            }
            if bytes_before - rest.len() > densest.0 {
                densest = (bytes_before - rest.len(), first.at..end);
            }
        }
    }

    /// Returns a callback that takes consecutive stored parts from offset `at`, and passes them to `each` patched.
    pub(super) fn applying(
        &self,
        mut at: u64,
        mut each: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> impl FnMut(&[u8]) -> ControlFlow<()> {
        let mut rest = self.after(at);
        let mut patched = SmallVec::<u8, 16>::new();
        move |part| {
            let start = at;
            at += part.len() as u64;
            if take_if(&mut { rest }, |patch| patch.at < at).is_none() {
                return each(part);
            }
            patched.clear();
            patched.extend_from_slice_copy(part);
            apply_next(&mut rest, start, &mut patched);
            each(&patched)
        }
    }

    /// Patches `part`, which holds the stored bytes from offset `start`.
    pub(super) fn apply(&self, start: u64, part: &mut [u8]) {
        apply_next(&mut self.after(start), start, part);
    }

    /// Returns whether the patches are valid for a string of `len` bytes.
    pub(super) fn are_valid(&self, len: u64) -> bool {
        let mut rest = self.encoded();
        let mut end = 0;
        while let Some(patch) = take_if(&mut rest, |patch| patch.at >= end && !patch.bytes.is_empty()) {
            end = patch.end();
        }
        rest.is_empty() && end <= len
    }
}

/// Applies the leading patches to `part`, which begins at offset `start`, and consumes those that end within it.
fn apply_next(encoded: &mut &[u8], start: u64, part: &mut [u8]) {
    let end = start + part.len() as u64;
    let mut rest = *encoded;
    while let Some(patch) = take_if(&mut rest, |patch| patch.at < end && patch.end() > start) {
        let from = patch.at.max(start);
        let len = (patch.end().min(end) - from) as usize;
        part[(from - start) as usize..][..len].copy_from_slice(&patch.bytes[(from - patch.at) as usize..][..len]);
        if patch.end() <= end {
            *encoded = rest;
        }
    }
}

/// Consumes the next patch if it satisfies `condition`.
#[inline]
fn take_if<'p>(encoded: &mut &'p [u8], condition: impl FnOnce(&StringPatch<'p>) -> bool) -> Option<StringPatch<'p>> {
    let mut rest = *encoded;
    let patch = StringPatch::take(&mut rest).filter(condition)?;
    *encoded = rest;
    Some(patch)
}
