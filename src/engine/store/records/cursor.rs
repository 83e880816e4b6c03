//! [`RecordCursor`]: a position in a frozen [`RecordTable`]. It sorts each bucket when it enters it.

use super::{BITS, BRANCH_BITS, Bucket, CHILDREN, Node, Path, RecordTable, child_of, name_of, path_below};
use std::ops::RangeInclusive;

/// The highest path under a root.
const PATH_MAX: u64 = (1 << BITS) - 1;

/// A cursor over a snapshot of the table. It is initially unpositioned.
pub(in crate::store) struct RecordCursor {
    table: RecordTable,
    bucket: Bucket,
    /// The current bucket's root, and the range of paths that the bucket covers.
    root: u64,
    paths: RangeInclusive<u64>,
    /// The path and slot index for each entry in the bucket, in key order.
    sorted: Vec<(u64, usize)>,
    /// The index of the current entry in `sorted`, and its key.
    at: Option<usize>,
    key: Vec<u8>,
}

/// Finds the nearest non-empty bucket, starting at path `below`. `bits` is the number of path bits remaining at `node`.
fn nearest_bucket(node: &Node, below: u64, bits: u32, backward: bool) -> Option<(&Bucket, RangeInclusive<u64>)> {
    let start = below >> bits << bits;
    let branch = match node {
        Node::Bucket(bucket) => return (bucket.len() > 0).then(|| (bucket, start..=start + (1 << bits) - 1)),
        Node::Branch(branch) => branch,
    };
    let first = child_of(below, bits);
    let bits = bits - BRANCH_BITS;
    let search = |child: usize| {
        let low = start + ((child as u64) << bits);
        nearest_bucket(&branch.children[child], below.clamp(low, low + (1 << bits) - 1), bits, backward)
    };
    if backward { (0..=first).rev().find_map(search) } else { (first..CHILDREN).find_map(search) }
}

impl RecordCursor {
    pub(super) fn new(table: RecordTable) -> RecordCursor {
        let bucket = Bucket::default();
        RecordCursor { table, bucket, root: 0, paths: 0..=0, sorted: Vec::new(), at: None, key: Vec::new() }
    }

    /// Returns the current key, if any.
    #[inline]
    pub(in crate::store) fn key(&self) -> Option<&[u8]> {
        self.at.map(|_| &self.key[..])
    }

    /// Returns the current value.
    ///
    /// # Panics
    /// Panics if the cursor is unpositioned.
    #[inline]
    pub(in crate::store) fn value(&self) -> &[u8] {
        self.bucket.entry(self.sorted[self.at.expect("the cursor is positioned on an entry")].1).value()
    }

    /// Moves to the first entry at or after `key`, if there is one.
    pub(in crate::store) fn seek(&mut self, key: &[u8]) {
        if self.load_bucket(Path::of(key), false) {
            self.go_to(self.count_below(key));
        }
    }

    /// Moves to the last entry before `key`, if there is one.
    pub(in crate::store) fn seek_below(&mut self, key: &[u8]) {
        if self.load_bucket(Path::of(key), true) {
            self.at = Some(self.count_below(key));
            self.prev();
        }
    }

    /// Moves to the next entry, or becomes unpositioned after the last one.
    pub(in crate::store) fn next(&mut self) {
        if let Some(at) = self.at {
            self.go_to(at + 1);
        }
    }

    /// Moves to the previous entry, or becomes unpositioned before the first one.
    pub(in crate::store) fn prev(&mut self) {
        let before = match (self.at.take(), self.root, *self.paths.start()) {
            (None, ..) | (Some(0), 0, 0) => return,
            (Some(0), root, 0) => Path { root: root - 1, below: PATH_MAX },
            (Some(0), root, first) => Path { root, below: first - 1 },
            (Some(at), ..) => return self.go_to(at - 1),
        };
        if self.load_bucket(before, true) {
            self.go_to(self.sorted.len() - 1);
        }
    }

    /// Moves to entry `at` in the current bucket, or to the next bucket's first entry if `at` is past the end.
    fn go_to(&mut self, at: usize) {
        if let Some((_, slot)) = self.sorted.get(at) {
            self.at = Some(at);
            return self.bucket.entry(*slot).write_key(self.root, &mut self.key);
        }
        let next_path = self.paths.end() + 1;
        if self.load_bucket(Path { root: self.root + (next_path >> BITS), below: next_path & PATH_MAX }, false) {
            self.go_to(0);
        }
    }

    fn count_below(&self, key: &[u8]) -> usize {
        let wanted = (Path::of(key).root, (name_of(key), key.len()));
        self.sorted.partition_point(|(_, slot)| (self.root, self.bucket.entry(*slot).order()) < wanted)
    }

    /// Loads the nearest non-empty bucket starting at `from`, leaving the cursor unpositioned. Returns false if there
    /// is none.
    fn load_bucket(&mut self, from: Path, backward: bool) -> bool {
        self.at = None;
        let roots = &self.table.roots;
        let search = |at: usize| {
            let root = roots[at].0;
            let node = &roots[at].1;
            let below = from.clamp(Path { root, below: 0 }, Path { root, below: PATH_MAX }).below;
            nearest_bucket(node, below, BITS, backward).map(|(bucket, paths)| (bucket.clone(), root, paths))
        };

        let found = match (self.table.root_of(from), backward) {
            (Ok(at) | Err(at), false) => (at..roots.len()).find_map(search),
            (Ok(at), true) => (0..=at).rev().find_map(search),
            (Err(at), true) => (0..at).rev().find_map(search),
        };
        let Some(found) = found else { return false };
        (self.bucket, self.root, self.paths) = found;
        let order = |slot| self.bucket.entry(slot).order();
        for (_, entry) in self.bucket.entries() {
            entry.warm();
        }

        self.sorted.clear();
        self.sorted.extend(self.bucket.entries().map(|(slot, entry)| (path_below(entry.name()), slot)));
        self.sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| order(a.1).cmp(&order(b.1))));
        true
    }
}
