//! [`WriteHistory`]: every write that a group's master or leader has tried to commit, and the states a replica may be
//! in.
//!
//! A *branch* holds one node's writes since it took over a data set, in lock acquisition order. Concurrent writes touch
//! disjoint keys and may be logged in either order.
//!
//! **Invariant.** Every copy of the data matches a prefix of some branch, with any subset of the writes that are
//! concurrent with the end of that prefix.

use super::content::{Content, DbKey, KeyValue, difference, differing, hash, hash_content, is_modified, put};
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

const WORD_BITS: usize = u64::BITS as usize;

/// A bitset of write numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteSet(Vec<u64>);

impl WriteSet {
    pub(super) fn of_one(number: usize) -> WriteSet {
        let mut set = WriteSet::default();
        set.insert(number);
        set
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(super) fn has(&self, number: usize) -> bool {
        self.word(number / WORD_BITS) & (1 << (number % WORD_BITS)) != 0
    }

    fn word(&self, at: usize) -> u64 {
        self.0.get(at).copied().unwrap_or(0)
    }

    fn grow_to(&mut self, words: usize) {
        if self.0.len() < words {
            self.0.resize(words, 0);
        }
    }

    pub(super) fn insert(&mut self, number: usize) {
        self.grow_to(number / WORD_BITS + 1);
        self.0[number / WORD_BITS] |= 1 << (number % WORD_BITS);
    }

    /// Adds every write in `other` to this set.
    pub(super) fn add(&mut self, other: &WriteSet) {
        self.grow_to(other.0.len());
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own |= other;
        }
    }

    /// Returns the set difference `self - other`.
    pub(super) fn without(&self, other: &WriteSet) -> WriteSet {
        WriteSet(self.0.iter().enumerate().map(|(at, word)| word & !other.word(at)).collect())
    }

    /// Returns the intersection with `other`.
    pub(super) fn within(&self, other: &WriteSet) -> WriteSet {
        WriteSet(self.0.iter().enumerate().map(|(at, word)| word & other.word(at)).collect())
    }

    /// Iterates over the write numbers in ascending order.
    pub(super) fn numbers(&self) -> impl Iterator<Item = usize> {
        let used_words = (0..self.0.len()).filter(|at| self.0[*at] != 0);
        let candidates = used_words.flat_map(|at| at * WORD_BITS..(at + 1) * WORD_BITS);
        candidates.filter(|number| self.has(*number))
    }
}

/// A change to a single key.
pub(super) struct KeyChange {
    pub(super) key: DbKey,
    pub(super) before: Option<Rc<KeyValue>>,
    pub(super) after: Option<Rc<KeyValue>>,
    /// The request that made the change.
    pub(super) request: Rc<str>,
    /// Consecutive changes with the same number become visible atomically, as one command, script or transaction.
    pub(super) unit: u64,
}

impl KeyChange {
    /// Returns the value that this change XORs into the content hash.
    pub(super) fn delta(&self, horizon_ms: u64) -> u64 {
        hash(&self.key, self.before.as_ref(), horizon_ms) ^ hash(&self.key, self.after.as_ref(), horizon_ms)
    }

    /// Returns whether this change affects watches, client caches and blocked clients.
    pub(super) fn modifies(&self) -> bool {
        is_modified(self.before.as_ref(), self.after.as_ref())
    }
}

/// Returns the combined hash delta of `changes`, which is 0 if they cancel out.
pub(super) fn total_delta(changes: &[KeyChange], horizon_ms: u64) -> u64 {
    changes.iter().fold(0, |total, change| total ^ change.delta(horizon_ms))
}

/// The changes made by one batch.
struct BatchWrite {
    changes: Rc<[KeyChange]>,
    /// Whether the commit succeeded, or `None` while it is in flight.
    is_stored: Option<bool>,
    /// This write and the writes that were in flight when it began.
    overlapping: Vec<usize>,
    /// The cached result of [`unit_deltas`](Self::unit_deltas), and the range of horizons for which it is valid.
    cached_deltas: RefCell<(Range<u64>, Rc<[u64]>)>,
}

impl BatchWrite {
    /// Returns each unit's [`total_delta`]. The result is cached because checking a replicated batch needs the deltas
    /// of all writes.
    fn unit_deltas(&self, horizon_ms: u64) -> Rc<[u64]> {
        let (horizons, deltas) = &mut *self.cached_deltas.borrow_mut();
        if !horizons.contains(&horizon_ms) {
            let units = self.changes.chunk_by(|one, next| one.unit == next.unit);
            *deltas = units.map(|unit| total_delta(unit, horizon_ms)).collect();

            let values = self.changes.iter().flat_map(|change| change.before.iter().chain(&change.after));
            let next_expiry_ms = values.filter_map(|value| value.next_expiry_after(horizon_ms)).min();
            *horizons = horizon_ms..next_expiry_ms.unwrap_or(u64::MAX);
        }
        deltas.clone()
    }

    fn delta(&self, horizon_ms: u64) -> u64 {
        self.unit_deltas(horizon_ms).iter().fold(0, |total, delta| total ^ delta)
    }
}

/// The writes that one node made on top of the contents it took over.
struct Branch {
    group: usize,
    /// The contents at the start of the branch, which include the `inherited` writes.
    base: Content,
    inherited: WriteSet,
    /// The node's own writes since then.
    writes: Vec<usize>,
}

/// A legal replica state, compared with the observed contents.
#[derive(Clone)]
struct Candidate {
    /// The XOR of the candidate's hash and the observed hash, which is 0 if they match.
    hash_diff: u64,
    /// The writes that are fully applied in this state.
    has: WriteSet,
}

/// All attempted writes, from which the valid replica states are derived.
#[derive(Default)]
pub(super) struct WriteHistory {
    writes: Vec<BatchWrite>,
    branches: Vec<Branch>,
    /// Whether a replica's state may fall between two commands in a pipeline.
    pub(super) splits_batches: bool,
    /// Groups in which a node has written on top of corrupted data, so that replica states can no longer be explained.
    pub(super) incomplete: Vec<usize>,
}

impl WriteHistory {
    /// Starts a branch from `base`, which contains the `inherited` writes. Returns the branch index.
    pub(super) fn branch(&mut self, group: usize, base: Content, inherited: WriteSet) -> usize {
        self.branches.push(Branch { group, base, inherited, writes: Vec::new() });
        self.branches.len() - 1
    }

    /// Appends an in-flight write and returns its number.
    pub(super) fn append(&mut self, branch: usize, changes: Rc<[KeyChange]>) -> usize {
        assert!(!changes.is_empty(), "a write must change at least one key");
        let number = self.writes.len();

        let branch_writes = &mut self.branches[branch].writes;
        let pending = branch_writes.iter().copied().filter(|other| self.writes[*other].is_stored.is_none());
        let overlapping = pending.chain([number]).collect();

        branch_writes.push(number);
        self.writes.push(BatchWrite { changes, is_stored: None, overlapping, cached_deltas: RefCell::default() });
        number
    }

    /// Records whether a write was committed.
    pub(super) fn note_answer(&mut self, number: usize, is_stored: bool) {
        let write = &mut self.writes[number];
        assert!(write.is_stored.is_none(), "a write must be answered only once");
        write.is_stored = Some(is_stored);
    }

    /// Returns those of `writes` that modify a key for which `is_wanted` returns true.
    pub(super) fn changing(&self, writes: &WriteSet, is_wanted: impl Fn(&DbKey) -> bool) -> WriteSet {
        let mut found = WriteSet::default();
        for number in writes.numbers() {
            if self.writes[number].changes.iter().any(|change| is_wanted(&change.key) && change.modifies()) {
                found.insert(number);
            }
        }
        found
    }

    fn branches_of(&self, group: usize) -> impl Iterator<Item = &Branch> {
        self.branches.iter().filter(move |branch| branch.group == group)
    }

    /// Returns the writes included in a group's `content`. If several states match, returns the union of their writes.
    ///
    /// # Errors
    /// Fails if no legal state matches `content`. The message compares it with the closest one.
    pub(super) fn explain(&self, group: usize, content: &Content, horizon_ms: u64) -> Result<WriteSet, String> {
        if self.incomplete.contains(&group) {
            let mut all = WriteSet::default();
            for number in 0..self.writes.len() {
                all.insert(number);
            }
            return Ok(all);
        }

        let content_hash = hash_content(content, horizon_ms);
        // An empty database always matches the empty set of writes.
        let mut explained = if content_hash == 0 { Some(WriteSet::default()) } else { None };
        let mut found = |has: &WriteSet| explained.get_or_insert_default().add(has);

        for branch in self.branches_of(group) {
            let hash_diff = content_hash ^ hash_content(&branch.base, horizon_ms);
            let mut prefix = Candidate { hash_diff, has: branch.inherited.clone() };
            if prefix.hash_diff == 0 {
                found(&prefix.has);
            }

            for number in &branch.writes {
                let write = &self.writes[*number];
                let is_stored = write.is_stored == Some(true);
                if is_stored && write.overlapping.len() == 1 {
                    self.apply_serial_write(*number, &mut prefix, horizon_ms, &mut found);
                    continue;
                }

                if is_stored {
                    prefix.hash_diff ^= write.delta(horizon_ms);
                    prefix.has.insert(*number);
                }
                self.try_subsets(&write.overlapping, &prefix, horizon_ms, &mut found);
            }
        }

        explained.ok_or_else(|| self.compare_with_nearest(group, content, horizon_ms))
    }

    /// Extends `prefix` with a committed, non-concurrent write, and reports each resulting state that matches the
    /// observed hash.
    fn apply_serial_write(
        &self,
        number: usize,
        prefix: &mut Candidate,
        horizon_ms: u64,
        found: &mut dyn FnMut(&WriteSet),
    ) {
        for (earlier_units, delta) in self.writes[number].unit_deltas(horizon_ms).iter().enumerate() {
            if self.splits_batches && earlier_units > 0 && prefix.hash_diff == 0 {
                found(&prefix.has);
            }
            prefix.hash_diff ^= delta;
        }

        prefix.has.insert(number);
        if prefix.hash_diff == 0 {
            found(&prefix.has);
        }
    }

    /// Tries every subset of the `in_flight` writes, and reports those that make `prefix` match the observed hash.
    fn try_subsets(&self, in_flight: &[usize], prefix: &Candidate, horizon_ms: u64, found: &mut dyn FnMut(&WriteSet)) {
        let mut without_in_flight = prefix.clone();
        let mut choices = Vec::new();
        for &number in in_flight {
            let write = &self.writes[number];
            if prefix.has.has(number) {
                without_in_flight.hash_diff ^= write.delta(horizon_ms);
                without_in_flight.has = without_in_flight.has.without(&WriteSet::of_one(number));
            }
            choices.push((number, write.unit_deltas(horizon_ms)));
        }

        search_subsets(&choices, without_in_flight.hash_diff, self.splits_batches, &mut Vec::new(), &mut |chosen| {
            let mut has = without_in_flight.has.clone();
            for number in chosen {
                has.insert(*number);
            }
            found(&has);
        });
    }

    /// Describes how `content` differs from the closest state in the history, preferring the latest on a tie.
    fn compare_with_nearest(&self, group: usize, content: &Content, horizon_ms: u64) -> String {
        let mut nearest = Content::new();
        let mut min_distance = usize::MAX;
        for branch in self.branches_of(group) {
            let mut state = branch.base.clone();
            for number in &branch.writes {
                let write = &self.writes[*number];
                if write.is_stored == Some(false) {
                    continue;
                }
                for change in write.changes.iter() {
                    put(&mut state, &change.key, change.after.clone());
                }

                let distance = differing(content, &state, horizon_ms).len();
                if distance <= min_distance {
                    min_distance = distance;
                    nearest = state.clone();
                }
            }
        }

        self.compare(content, &nearest, horizon_ms).err().unwrap_or_default()
    }

    /// Checks that `found` equals `expected` as of `horizon_ms`.
    ///
    /// # Errors
    /// Reports the first key and field that differ, and the request that wrote the expected value.
    pub(super) fn compare(&self, found: &Content, expected: &Content, horizon_ms: u64) -> Result<(), String> {
        let Some(key) = differing(found, expected, horizon_ms).pop_first() else { return Ok(()) };

        let expected_hash = hash(key, expected.get(key), 0);
        let writes_expected =
            |change: &&KeyChange| change.key == *key && hash(key, change.after.as_ref(), 0) == expected_hash;
        let change = self.writes.iter().flat_map(|write| write.changes.iter()).rfind(writes_expected);
        let author = change.map_or("no request", |change| &change.request);
        Err(format!("{}; written by {author}", difference(key, found, expected, horizon_ms)))
    }

    /// Checks that `has` contains every `required` write.
    ///
    /// # Errors
    /// Reports the first missing write.
    pub(super) fn require(&self, has: &WriteSet, required: &WriteSet) -> Result<(), String> {
        // A push that a blocked client pops immediately has no net effect.
        let has_net_effect = |number: &usize| total_delta(&self.writes[*number].changes, 0) != 0;
        let Some(number) = required.without(has).numbers().find(has_net_effect) else { return Ok(()) };

        let KeyChange { key: (db, name), request, .. } = &self.writes[number].changes[0];
        // The function library is displayed as database -1.
        Err(format!("database {}, key {} is missing {request}", *db as isize, name.escape_ascii()))
    }
}

/// Reports each subset of `in_flight` whose deltas cancel `hash_diff`, together with the writes already `chosen`. If
/// `may_split` is set, one additional write may be partially applied, up to a unit boundary.
fn search_subsets(
    in_flight: &[(usize, Rc<[u64]>)],
    mut hash_diff: u64,
    may_split: bool,
    chosen: &mut Vec<usize>,
    found: &mut dyn FnMut(&[usize]),
) {
    let Some(((number, unit_deltas), others)) = in_flight.split_first() else {
        if hash_diff == 0 {
            found(chosen);
        }
        return;
    };

    // Skip this write.
    search_subsets(others, hash_diff, may_split, chosen, found);

    // Apply only a prefix of its units.
    for (earlier_units, delta) in unit_deltas.iter().enumerate() {
        if may_split && earlier_units > 0 {
            search_subsets(others, hash_diff, false, chosen, found);
        }
        hash_diff ^= delta;
    }

    // Apply the whole write.
    chosen.push(*number);
    search_subsets(others, hash_diff, may_split, chosen, found);
    chosen.pop();
}
