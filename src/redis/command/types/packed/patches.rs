//! [`Patches`]: merges a sequence of changes into patches that can be applied in one pass.
//!
//! Changes to the same location replace each other, so a hot counter needs one patch however often it is incremented.

use super::format::{PatchStep, STEP_BYTES};

/// Replaces `removed` bytes of the old data with `inserted` bytes, found at offset `at` of the new data.
#[derive(Clone, Copy)]
pub(super) struct Patch {
    pub(super) at: usize,
    pub(super) removed: usize,
    pub(super) inserted: usize,
}

impl Patch {
    /// Returns the patch that replaces `old` with `new` at offset `at`, leaving out their common prefix and suffix.
    pub(super) fn between(at: usize, old: &[u8], new: &[u8]) -> Patch {
        let prefix_len = old.iter().zip(new).take_while(|(old, new)| old == new).count();
        let old = &old[prefix_len..];
        let new = &new[prefix_len..];
        let suffix_len = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
        Patch { at: at + prefix_len, removed: old.len() - suffix_len, inserted: new.len() - suffix_len }
    }

    pub(super) fn is_empty(self) -> bool {
        self.removed == 0 && self.inserted == 0
    }

    /// Returns the approximate stored size.
    pub(super) fn stored_bytes(self) -> usize {
        STEP_BYTES + self.inserted
    }

    fn end(self) -> usize {
        self.at + self.inserted
    }
}

/// A diff between two byte strings. **Invariant:** the patches are sorted, and never overlap or adjoin.
/// **Checked by** `merged_patches_reproduce_changes` and `changes_at_same_offset_coalesce`.
pub(super) struct Patches(Vec<Patch>);

impl Patches {
    /// Reads stored patches, which must be valid.
    pub(super) fn of(stored: &[u8]) -> Patches {
        let mut patches = Patches(Vec::with_capacity(stored.len() / STEP_BYTES + 4));
        patches.add_stored(stored);
        patches
    }

    /// Merges in encoded patches, which apply on top of the existing ones.
    pub(super) fn add_stored(&mut self, mut stored: &[u8]) {
        let mut at = 0;
        while let Some(PatchStep { kept, removed, inserted }) = PatchStep::take(&mut stored) {
            self.add(Patch { at: at + kept, removed, inserted: inserted.len() });
            at += kept + inserted.len();
        }
    }

    /// Merges in a change, which applies on top of the existing patches.
    pub(super) fn add(&mut self, change: Patch) {
        if change.is_empty() {
            return;
        }
        if self.0.last().is_none_or(|last| last.end() < change.at) {
            self.0.push(change);
            return;
        }

        // Coalesce the change with every patch that it overlaps or adjoins.
        let removed_end = change.at + change.removed;
        let first = self.0.partition_point(|patch| patch.end() < change.at);
        let after = self.0.partition_point(|patch| patch.at <= removed_end);
        let overlapping = &self.0[first..after];
        let start = overlapping.first().map_or(change.at, |patch| patch.at.min(change.at));
        let end = overlapping.last().map_or(removed_end, |patch| patch.end().max(removed_end));

        let mut merged =
            Patch { at: start, removed: end - start, inserted: end - start - change.removed + change.inserted };
        for patch in overlapping {
            merged.removed = merged.removed + patch.removed - patch.inserted;
        }

        for later in &mut self.0[after..] {
            later.at = later.at - change.removed + change.inserted;
        }
        self.0.splice(first..after, (!merged.is_empty()).then_some(merged));
    }

    /// Encodes the patches, taking inserted bytes from `later`, the fully patched data.
    pub(super) fn encode(&self, later: &[u8]) -> Vec<u8> {
        let mut stored = Vec::with_capacity(self.0.iter().map(|patch| patch.stored_bytes()).sum());
        let mut at = 0;
        for patch in &self.0 {
            let inserted = &later[patch.at..patch.end()];
            PatchStep { kept: patch.at - at, removed: patch.removed, inserted }.put(&mut stored);
            at = patch.end();
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::put_patched;
    use super::*;
    use proptest::prelude::*;

    /// Applies `changes` to `bytes`, and returns the equivalent encoded patches.
    fn apply_changes(bytes: &mut Vec<u8>, changes: Vec<(usize, u8, [u8; 3])>) -> Vec<u8> {
        let mut patches = Patches::of(&[]);
        for (start, lengths, new) in changes {
            let start = start % (bytes.len() + 1);
            let range = start..bytes.len().min(start + usize::from(lengths % 4));
            let new = &new.map(|byte| byte % 3)[..usize::from(lengths / 64)];
            patches.add(Patch::between(start, &bytes[range.clone()], new));
            bytes.splice(range, new.iter().copied());
        }
        patches.encode(bytes)
    }

    fn patched(earlier: &[u8], patches: &[u8]) -> Vec<u8> {
        let mut later = Vec::new();
        put_patched(&mut later, earlier, patches).unwrap();
        later
    }

    proptest! {
        #[test]
        fn merged_patches_reproduce_changes(
            base in prop::collection::vec(0..3_u8, 0..200),
            first in prop::collection::vec(any::<(usize, u8, [u8; 3])>(), 0..20),
            second in prop::collection::vec(any::<(usize, u8, [u8; 3])>(), 0..20),
        ) {
            let mut items = base.clone();
            let older = apply_changes(&mut items, first);
            prop_assert_eq!(&patched(&base, &older), &items);

            let recent = apply_changes(&mut items, second);
            let mut combined = Patches::of(&older);
            combined.add_stored(&recent);
            prop_assert_eq!(&patched(&base, &combined.encode(&items)), &items);
        }
    }

    #[test]
    fn changes_at_same_offset_coalesce() {
        let mut patches = Patches::of(&[]);
        for _ in 0..100 {
            patches.add(Patch { at: 1, removed: 1, inserted: 1 });
            patches.add(Patch { at: 4, removed: 0, inserted: 30 });
            patches.add(Patch { at: 4, removed: 30, inserted: 0 });
        }
        assert_eq!(patches.encode(b"a9cd"), b"\x01\x00\x01\x019");
    }
}
