//! [`WriteHistory`]: every write that a master or leader of one group has tried to commit, and the states that a copy may have.
//!
//! A *branch* has the writes of one node from the moment at which it took over some content. They are in the order in which they held
//! their locks. Writes that overlap have no key in common, and a log may have them in either order.
//!
//! **Invariant.** A copy has the content after a prefix of a branch, with any choice among the writes that overlap its end.

use super::content::{Content, DbKey, KeyValue, difference, differing, hash, put};
use std::rc::Rc;

/// A set of writes, by their numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteSet(Vec<u64>);

impl WriteSet {
    pub(super) fn has(&self, number: usize) -> bool {
        self.0.get(number / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    pub(super) fn insert(&mut self, number: usize) {
        self.0.resize(self.0.len().max(number / 64 + 1), 0);
        self.0[number / 64] |= 1 << (number % 64);
    }

    pub(super) fn add(&mut self, other: &WriteSet) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own |= other;
        }
    }

    pub(super) fn without(&self, other: &WriteSet) -> WriteSet {
        WriteSet(self.0.iter().enumerate().map(|(at, word)| word & !other.0.get(at).unwrap_or(&0)).collect())
    }

    pub(super) fn within(&self, other: &WriteSet) -> WriteSet {
        self.without(&self.without(other))
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = usize> {
        (0..self.0.len())
            .filter(|at| self.0[*at] != 0)
            .flat_map(|at| at * 64..at * 64 + 64)
            .filter(|number| self.has(*number))
    }
}

/// One change of a key.
pub(super) struct KeyChange {
    pub(super) key: DbKey,
    pub(super) before: Option<Rc<KeyValue>>,
    pub(super) after: Option<Rc<KeyValue>>,
    /// The request that has made it.
    pub(super) request: Rc<str>,
    /// Consecutive changes with the same number show at once: those of a command, a script or a transaction.
    pub(super) unit: u64,
}

impl KeyChange {
    /// Returns how it changes the hash of a content.
    pub(super) fn delta(&self, horizon_ms: u64) -> u64 {
        hash(&self.key, self.before.as_ref(), horizon_ms) ^ hash(&self.key, self.after.as_ref(), horizon_ms)
    }
}

/// The changes of one batch.
pub(super) struct BatchWrite {
    pub(super) changes: Rc<[KeyChange]>,
    /// `None` until the store has answered.
    pub(super) is_stored: Option<bool>,
    /// The writes without an answer when it began, with itself.
    overlapping: Vec<usize>,
}

struct Branch {
    group: usize,
    base: Content,
    inherited: WriteSet,
    writes: Vec<usize>,
}

/// See the module.
#[derive(Default)]
pub(super) struct WriteHistory {
    pub(super) writes: Vec<BatchWrite>,
    branches: Vec<Branch>,
    /// Whether a copy may end between two commands of a pipeline, as that of a replica does.
    pub(super) splits_batches: bool,
    /// The groups in which a node has written to a damaged content. Their copies cannot be explained from then on.
    pub(super) incomplete: Vec<usize>,
}

impl WriteHistory {
    /// Begins a branch on a content that has the `inherited` writes. Returns its number.
    pub(super) fn branch(&mut self, group: usize, base: Content, inherited: WriteSet) -> usize {
        self.branches.push(Branch { group, base, inherited, writes: Vec::new() });
        self.branches.len() - 1
    }

    /// Adds a write that is on its way to the store. Returns its number.
    pub(super) fn append(&mut self, branch: usize, changes: Rc<[KeyChange]>) -> usize {
        let number = self.writes.len();
        let own = &mut self.branches[branch].writes;
        let open = own.iter().copied().filter(|other| self.writes[*other].is_stored.is_none());
        let overlapping = open.chain([number]).collect();
        own.push(number);
        self.writes.push(BatchWrite { changes, is_stored: None, overlapping });
        number
    }

    /// Returns the writes that a content of `group` has. If several states are equal, it has the writes of all of them.
    ///
    /// # Errors
    /// No copy may have this content. The text compares it with the nearest state.
    pub(super) fn explain(&self, group: usize, content: &Content, horizon_ms: u64) -> Result<WriteSet, String> {
        let sum =
            |content: &Content| content.iter().fold(0, |sum, (key, value)| sum ^ hash(key, Some(value), horizon_ms));
        if self.incomplete.contains(&group) {
            let mut all = WriteSet::default();
            for number in 0..self.writes.len() {
                all.insert(number);
            }
            return Ok(all);
        }

        let mut all = (sum(content) == 0).then(WriteSet::default);
        for branch in self.branches.iter().filter(|branch| branch.group == group) {
            let mut gap = sum(content) ^ sum(&branch.base);
            let mut has = branch.inherited.clone();
            let mut found = |has: &WriteSet| all.get_or_insert_default().add(has);
            if gap == 0 {
                found(&has);
            }

            for number in &branch.writes {
                let write = &self.writes[*number];
                if write.is_stored == Some(true) {
                    gap = write.changes.iter().fold(gap, |gap, change| gap ^ change.delta(horizon_ms));
                    has.insert(*number);
                }
                self.choose(&write.overlapping, (gap, horizon_ms), &has, self.splits_batches, &mut found);
            }
        }
        all.ok_or_else(|| self.nearest(group, content, horizon_ms))
    }

    /// Tries each choice among the `open` writes, and reports those that close the gap between two hashes.
    fn choose(
        &self,
        open: &[usize],
        (gap, horizon_ms): (u64, u64),
        has: &WriteSet,
        may_split: bool,
        found: &mut dyn FnMut(&WriteSet),
    ) {
        let Some((&number, others)) = open.split_first() else {
            return if gap == 0 {
                found(has)
            };
        };
        let units = self.writes[number].changes.chunk_by(|one, next| one.unit == next.unit);
        let deltas: Vec<u64> =
            units.map(|unit| unit.iter().fold(0, |sum, change| sum ^ change.delta(horizon_ms))).collect();
        let mut own = WriteSet::default();
        own.insert(number);
        let mut gap = deltas.iter().filter(|_| has.has(number)).fold(gap, |gap, delta| gap ^ delta);
        let mut has = has.without(&own);
        for (at, delta) in deltas.iter().enumerate() {
            if at == 0 || may_split {
                self.choose(others, (gap, horizon_ms), &has, may_split && at == 0, found);
            }
            gap ^= delta;
        }
        has.insert(number);
        self.choose(others, (gap, horizon_ms), &has, may_split, found);
    }

    fn nearest(&self, group: usize, content: &Content, horizon_ms: u64) -> String {
        let mut best = (usize::MAX, Content::new());
        for branch in self.branches.iter().filter(|branch| branch.group == group) {
            let mut state = branch.base.clone();
            for write in
                branch.writes.iter().map(|number| &self.writes[*number]).filter(|write| write.is_stored != Some(false))
            {
                for change in write.changes.iter() {
                    put(&mut state, &change.key, change.after.clone());
                }
                let distance = differing(content, &state, horizon_ms).len();
                if distance <= best.0 {
                    best = (distance, state.clone());
                }
            }
        }
        self.compare(content, &best.1, horizon_ms).err().unwrap_or_default()
    }

    /// Compares two contents.
    ///
    /// # Errors
    /// The text names the first key and field that differ, and the request that wrote the expected value.
    pub(super) fn compare(&self, found: &Content, expected: &Content, horizon_ms: u64) -> Result<(), String> {
        let Some(key) = differing(found, expected, horizon_ms).pop_first() else { return Ok(()) };
        let is_it = |change: &&KeyChange| {
            change.key == *key && hash(key, change.after.as_ref(), 0) == hash(key, expected.get(key), 0)
        };
        let change = self.writes.iter().flat_map(|write| write.changes.iter()).rfind(is_it);
        Err(format!(
            "{}; written by {}",
            difference(key, found, expected, horizon_ms),
            change.map_or("no request", |change| &change.request)
        ))
    }

    /// Checks that a copy which `has` some writes has the `promised` ones.
    ///
    /// # Errors
    /// The text names the first one that it lacks.
    pub(super) fn require(&self, has: &WriteSet, promised: &WriteSet) -> Result<(), String> {
        // A push that a blocked client has taken at once leaves no trace.
        let shows =
            |number: &usize| self.writes[*number].changes.iter().fold(0, |sum, change| sum ^ change.delta(0)) != 0;
        let Some(number) = promised.without(has).numbers().find(shows) else { return Ok(()) };
        let KeyChange { key, request, .. } = &self.writes[number].changes[0];
        Err(format!("database {}, key {} lacks {request}", key.0 as isize, key.1.escape_ascii()))
    }
}
