//! [`RecordTable`]: key records in a trie of hash tables. A clone is a cheap copy-on-write snapshot.
//!
//! ```text
//! store key    zone, epoch, upper half of the slot | lower half of the slot, hash |  user key
//!              selects a root                      | four bits for each branch    |  a seeded hash finds it in the bucket
//! ```
//!
//! The *zone* identifies the kind of data, and the *epoch* is the database generation. A key's *path* is its first
//! eleven bytes, zero-padded if necessary. Branches follow the path, so the buckets are in store order. A
//! [`RecordCursor`] sorts one bucket at a time, which lets `SCAN` use positions as cursors.
//!
//! A lookup incurs one CPU cache miss for the slot and one for the entry; the branches for a million keys take 400 KB.
//! Each bucket is grown, split and copied independently, so no step touches more than [`BUCKET_ENTRIES_MAX`] entries. A
//! client can craft keys with the same path to push a bucket beyond that size, but the bucket is still a hash table
//! with a secret seed.
//!
//! **Invariants:** each entry is in the bucket for its path, no root is empty, and a branch's totals are the sum of its
//! children's. **Checked by** `src/engine/store/records/tests.rs`.

mod bucket;
mod cursor;
#[cfg(test)]
mod tests;

pub(super) use bucket::Entry;
pub(super) use cursor::RecordCursor;

use crate::base::prefetch::prefetch;
use bucket::{Bucket, Probe};
use std::sync::Arc;

/// The length of the prefix that selects a root, and the length of a full path.
const ROOT_BYTES: usize = 6;
const PATH_BYTES: usize = 11;
/// The number of path bits below a root, and how many of them each branch consumes.
const BITS: u32 = 8 * (PATH_BYTES - ROOT_BYTES) as u32;
const BRANCH_BITS: u32 = 4;
const CHILDREN: usize = 1 << BRANCH_BITS;
/// A bucket that exceeds this size splits into a branch. A branch that shrinks to a quarter of it collapses into a
/// bucket.
const BUCKET_ENTRIES_MAX: usize = if cfg!(test) { 8 } else { 128 };

/// A store key's prefix as integers, which are monotonic in key order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    root: u64,
    below: u64,
}

impl Path {
    #[inline]
    fn of(key: &[u8]) -> Path {
        Path { root: read_prefix::<ROOT_BYTES>(key), below: path_below(name_of(key)) }
    }
}

/// Strips the root prefix, which entries do not store.
#[inline]
fn name_of(key: &[u8]) -> &[u8] {
    key.get(ROOT_BYTES..).unwrap_or_default()
}

#[inline]
fn path_below(name: &[u8]) -> u64 {
    read_prefix::<{ PATH_BYTES - ROOT_BYTES }>(name)
}

/// Reads the first `N` bytes as a big-endian number.
#[inline]
fn read_prefix<const N: usize>(bytes: &[u8]) -> u64 {
    crate::lsm::table::format::head_behind(bytes, 0) >> (64 - 8 * N)
}

/// Returns the child index for a path at a branch where `bits` path bits remain.
#[inline]
fn child_of(below: u64, bits: u32) -> usize {
    (below >> (bits - BRANCH_BITS)) as usize % CHILDREN
}

#[derive(Clone)]
enum Node {
    Bucket(Bucket),
    Branch(Arc<Branch>),
}

#[derive(Clone)]
struct Branch {
    children: [Node; CHILDREN],
    len: usize,
    bytes: usize,
}

impl Node {
    /// Builds a node from `entries`, whose paths differ only in their low `bits` bits.
    fn of(entries: Vec<Entry>, bits: u32) -> Node {
        if entries.len() <= BUCKET_ENTRIES_MAX || bits == 0 {
            return Node::Bucket(Bucket::of(entries));
        }
        let len = entries.len();
        let mut parts = [(); CHILDREN].map(|()| Vec::with_capacity(2 * len / CHILDREN));
        for entry in &entries {
            entry.warm();
        }

        for entry in entries {
            parts[child_of(path_below(entry.name()), bits)].push(entry);
        }
        let children = parts.map(|part| Node::of(part, bits - BRANCH_BITS));
        let bytes = size_of::<Branch>() + children.iter().map(Node::held_bytes).sum::<usize>();
        Node::Branch(Arc::new(Branch { children, len, bytes }))
    }

    #[inline]
    fn len(&self) -> usize {
        match self {
            Node::Bucket(bucket) => bucket.len(),
            Node::Branch(branch) => branch.len,
        }
    }

    #[inline]
    fn held_bytes(&self) -> usize {
        match self {
            Node::Bucket(bucket) => bucket.held_bytes(),
            Node::Branch(branch) => branch.bytes,
        }
    }

    /// Descends from a root to the bucket for path `below`. Also returns the number of path bits remaining there.
    #[inline]
    fn bucket_of(&self, below: u64) -> (&Bucket, u32) {
        let mut node = self;
        let mut bits = BITS;
        loop {
            match node {
                Node::Bucket(bucket) => return (bucket, bits),
                Node::Branch(branch) => node = &branch.children[child_of(below, bits)],
            }
            bits -= BRANCH_BITS;
        }
    }

    /// Modifies the bucket for path `below`, first copying any nodes on the way that are shared with a clone.
    fn change(&mut self, below: u64, bits: u32, change: impl FnOnce(&mut Bucket)) {
        let needs_rebuild = match self {
            Node::Bucket(bucket) => {
                change(bucket);
                bucket.len() > BUCKET_ENTRIES_MAX && bits > 0
            }
            Node::Branch(branch) => {
                let Branch { children, len, bytes } = Arc::make_mut(branch);
                let child = &mut children[child_of(below, bits)];
                let sibling_totals = (*len - child.len(), *bytes - child.held_bytes());
                child.change(below, bits - BRANCH_BITS, change);
                *len = sibling_totals.0 + child.len();
                *bytes = sibling_totals.1 + child.held_bytes();
                *len <= BUCKET_ENTRIES_MAX / 4
            }
        };
        if needs_rebuild {
            self.rebuild(bits);
        }
    }

    /// Splits a bucket, or collapses a branch.
    #[cold]
    fn rebuild(&mut self, bits: u32) {
        *self = Node::of(self.take_entries(), bits);
    }

    /// Takes all entries out of a node that is about to be replaced.
    fn take_entries(&mut self) -> Vec<Entry> {
        match self {
            Node::Bucket(bucket) => bucket.take_entries(),
            Node::Branch(branch) => Arc::make_mut(branch).children.iter_mut().flat_map(Node::take_entries).collect(),
        }
    }

    /// Returns the entry at index `to_skip`, in an unspecified order. If the node has too few entries, subtracts its
    /// size from `to_skip`.
    fn nth(&self, to_skip: &mut usize) -> Option<&Entry> {
        match (self, to_skip.checked_sub(self.len())) {
            (_, Some(remaining)) => {
                *to_skip = remaining;
                None
            }
            (Node::Bucket(bucket), None) => bucket.entries().nth(*to_skip).map(|(_, entry)| entry),
            (Node::Branch(branch), None) => branch.children.iter().find_map(|child| child.nth(to_skip)),
        }
    }
}

/// An ordered, copy-on-write map from store keys to records.
#[derive(Clone, Default)]
pub(super) struct RecordTable {
    /// Sorted by root prefix.
    roots: Arc<Vec<(u64, Node)>>,
    bytes: usize,
    seed: u64,
}

/// Records removed by range deletions. Freeing them is slow, so drop this after releasing the lock.
#[derive(Default)]
pub(super) struct RemovedRecords(Vec<Node>);

impl RemovedRecords {
    pub(super) fn held_bytes(&self) -> usize {
        self.0.iter().map(Node::held_bytes).sum()
    }
}

/// The clock hand's position: the first path not yet swept.
#[derive(Clone, Copy, Default)]
pub(super) struct Hand(Path);

/// Prefetches the entries for up to `count` keys. The lookups advance in lockstep so that their cache misses overlap.
pub(super) fn warm<'t>(count: usize, lookups: impl Iterator<Item = (&'t RecordTable, &'t [u8])>) {
    let mut searches = Vec::with_capacity(count);
    for (table, key) in lookups {
        let path = Path::of(key);
        if let Ok(at) = table.root_of(path) {
            searches.push((&table.roots[at].1, path.below, Probe::new(key, table.seed)));
        }
    }
    let mut bits = BITS;
    let mut has_moved = true;

    while std::mem::take(&mut has_moved) {
        for (node, below, _) in &mut searches {
            if let Node::Branch(branch) = node {
                *node = &branch.children[child_of(*below, bits)];
                has_moved = true;
                prefetch(*node);
            }
        }
        bits = bits.saturating_sub(BRANCH_BITS);
    }

    let buckets = || {
        searches.iter().filter_map(|(node, _, probe)| match node {
            Node::Bucket(bucket) => Some((bucket, *probe)),
            Node::Branch(_) => None,
        })
    };
    for (bucket, probe) in buckets() {
        bucket.warm_slots(probe);
    }

    for (bucket, probe) in buckets() {
        bucket.warm_entry(probe);
    }
}

impl RecordTable {
    /// Creates an empty table. The hash `seed` must be kept secret from clients.
    pub(super) fn new(seed: u64) -> RecordTable {
        RecordTable { seed, ..RecordTable::default() }
    }

    /// Returns the memory used in bytes, including overhead. Shared nodes are counted once per clone.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    fn root_of(&self, path: Path) -> Result<usize, usize> {
        self.roots.binary_search_by_key(&path.root, |(root, _)| *root)
    }

    #[inline(always)]
    pub(super) fn get(&self, key: &[u8]) -> Option<&Entry> {
        let path = Path::of(key);
        self.roots[self.root_of(path).ok()?].1.bucket_of(path.below).0.get(Probe::new(key, self.seed))
    }

    /// Sets `key` to `value`. A new entry gets `touch`, while an existing one keeps its current touch.
    ///
    /// # Panics
    /// Panics if the key is longer than 65,535 bytes.
    pub(super) fn insert(&mut self, key: &[u8], value: &[u8], touch: u32) {
        let probe = Probe::new(key, self.seed);
        self.change(Path::of(key), |bucket| bucket.insert(probe, value, touch));
    }

    /// Removes `key`, if it exists.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let probe = Probe::new(key, self.seed);
        self.change(Path::of(key), |bucket| bucket.remove(probe));
    }

    /// Sweeps `hand` over the next bucket, removing entries whose touch is `unused` and setting the rest to that value.
    /// Returns false after the last bucket.
    pub(super) fn sweep(&mut self, Hand(hand): &mut Hand, unused: u32) -> bool {
        let (Ok(at) | Err(at)) = self.root_of(*hand);
        let Some((root, node)) = self.roots.get(at) else { return false };
        let path = (*hand).max(Path { root: *root, below: 0 });
        let next_path = (path.below | ((1 << node.bucket_of(path.below).1) - 1)) + 1;
        *hand = Path { root: path.root + (next_path >> BITS), below: next_path % (1 << BITS) };
        self.change(path, |bucket| {
            let mut entries = bucket.take_entries();
            entries.retain(|entry| entry.touch() != unused);
            for entry in &entries {
                entry.update_touch(&|_| unused);
            }
            *bucket = Bucket::of(entries);
        });
        true
    }

    #[inline]
    fn change(&mut self, path: Path, change: impl FnOnce(&mut Bucket)) {
        let found = self.root_of(path);
        let roots = Arc::make_mut(&mut self.roots);
        let (Ok(at) | Err(at)) = found;
        if found.is_err() {
            roots.insert(at, (path.root, Node::Bucket(Bucket::default())));
        }

        let root = &mut roots[at].1;
        self.bytes -= root.held_bytes();
        root.change(path.below, BITS, change);
        match root.len() {
            0 => {
                roots.remove(at);
            }
            _ => self.bytes += root.held_bytes(),
        }
    }

    /// Returns the roots that may hold keys between `from` and the optional exclusive bound `to`.
    fn roots_between(&self, from: &[u8], to: Option<&[u8]>) -> &[(u64, Node)] {
        let (Ok(first) | Err(first)) = self.root_of(Path::of(from));
        let roots = &self.roots[first..];
        let Some(to) = to else { return roots };
        let last = Path::of(to).root;
        &roots[..roots.partition_point(|(root, _)| *root <= last)]
    }

    /// Removes the keys between `from` and the optional exclusive bound `to`. Whole roots, and hence whole epochs, move
    /// to `removed` in one step.
    pub(super) fn remove_range(&mut self, from: &[u8], to: Option<&[u8]>, removed: &mut RemovedRecords) {
        let is_before_end = |key: &&[u8]| to.is_none_or(|to| *key < to);
        while !self.roots_between(from, to).is_empty() {
            let mut cursor = self.cursor();
            let mut before = self.cursor();
            cursor.seek(from);
            let Some(path) = cursor.key().filter(is_before_end).map(Path::of) else { return };
            before.seek_below(from);
            let has_same_root = |key: &[u8]| Path::of(key).root == path.root;

            if before.key().is_some_and(has_same_root) || to.is_some_and(has_same_root) {
                while let Some(key) = cursor.key().filter(|key| is_before_end(key) && has_same_root(key)) {
                    self.remove(key);
                    cursor.next();
                }
            } else {
                let at = self.root_of(path).expect("the cursor has found it");
                let (_, root) = Arc::make_mut(&mut self.roots).remove(at);
                self.bytes -= root.held_bytes();
                removed.0.push(root);
            }
        }
    }

    /// Returns the number of entries that [`pick`](Self::pick) chooses from, which is at least the number in the range.
    pub(super) fn len_around(&self, from: &[u8], to: &[u8]) -> usize {
        self.roots_to_pick(from, to).map(|(_, root)| root.len()).sum()
    }

    /// Returns the roots to sample from, excluding the next epoch's root at the end of the range.
    fn roots_to_pick(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = &(u64, Node)> {
        let end = (to.len() <= ROOT_BYTES).then(|| Path::of(to).root);
        self.roots_between(from, Some(to)).iter().filter(move |(root, _)| Some(*root) != end)
    }

    /// Returns a random entry in `from..to` with its touch (access metadata for eviction), if there is one. The choice
    /// is uniform over an epoch.
    pub(super) fn pick(&self, from: &[u8], to: &[u8], random: u64) -> Option<(Vec<u8>, u32)> {
        let mut to_skip = (random as usize).checked_rem(self.len_around(from, to))?;
        let mut key = Vec::new();
        let (root, entry) =
            self.roots_to_pick(from, to).find_map(|(root, node)| Some((*root, node.nth(&mut to_skip)?)))?;
        entry.write_key(root, &mut key);
        if *from <= *key && *key < *to {
            return Some((key, entry.touch()));
        }
        let mut cursor = self.cursor();
        cursor.seek(from);
        let key = cursor.key().filter(|key| *key < to)?;
        Some((key.to_vec(), self.get(key)?.touch()))
    }

    /// Returns an unpositioned cursor over a snapshot of the table.
    pub(super) fn cursor(&self) -> RecordCursor {
        RecordCursor::new(self.clone())
    }
}
