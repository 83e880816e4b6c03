//! Compares the engine with a `BTreeMap`: random operations, iterators in both directions, snapshots, reopening.
//!
//! Puts, merges, range deletes, ingests and expiring values use the same keys. In half of the runs a compaction filter
//! removes the values of every seventh key at unpredictable times. Iterations then omit these keys, and gets accept
//! every possible result.

use super::{key, manual_clock_env, tiny, value};
use crate::base::test_scale::scaled;
use crate::log::test_env::TestEnv;
use crate::lsm::config::merge::Append;
use crate::lsm::{CompactionFilter, DB, DbIterator, Entry, Options, Snapshot, Verdict, WriteBatch};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// The model's state for one key.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The value of the last put, and its expiry time.
    base: Option<(Vec<u8>, u64)>,
    /// The operands merged on top of `base`.
    operands: Vec<Vec<u8>>,
}

impl KeyState {
    /// Returns the value at `time`. Operands merged onto an expiring value expire with it.
    fn read(&self, time: u64) -> Option<Vec<u8>> {
        let base = self.base.as_ref().map(|(value, _)| value);
        let parts: Vec<&[u8]> = base.into_iter().chain(&self.operands).map(Vec::as_slice).collect();
        (!parts.is_empty() && !self.has_expired(time)).then(|| parts.join(&b","[..]))
    }

    fn has_expired(&self, time: u64) -> bool {
        self.base.as_ref().is_some_and(|(_, expires_at)| *expires_at <= time)
    }

    /// Merges `operand` at `time`. An expired value counts as absent.
    fn merge(&mut self, operand: Vec<u8>, time: u64) {
        if self.has_expired(time) {
            *self = KeyState::default();
        }
        self.operands.push(operand);
    }

    /// Returns whether `found` is a valid result, given that the filter may have removed the value at any point.
    fn allows(&self, found: Option<&[u8]>, time: u64) -> bool {
        let operands_from = |from: usize| (from < self.operands.len()).then(|| self.operands[from..].join(&b","[..]));
        found == self.read(time).as_deref()
            || (0..=self.operands.len()).any(|from| found == operands_from(from).as_deref())
    }
}

/// The state of each written key.
type Model = BTreeMap<Vec<u8>, KeyState>;
/// The readable entries.
type Content = BTreeMap<Vec<u8>, Vec<u8>>;

const FOREVER: u64 = u64::MAX;

/// A filter that removes every seventh key.
struct EverySeventhFilter;

impl EverySeventhFilter {
    fn removes(key: &[u8]) -> bool {
        let digits = key.iter().filter(|byte| byte.is_ascii_digit());
        digits.fold(0u64, |number, digit| number * 10 + u64::from(digit - b'0')) % 7 == 3
    }
}

impl CompactionFilter for EverySeventhFilter {
    fn name(&self) -> &str {
        "every seventh"
    }

    fn filter(&self, _level: usize, key: &[u8], _value: &[u8]) -> Verdict {
        if EverySeventhFilter::removes(key) { Verdict::Remove } else { Verdict::Keep }
    }
}

#[derive(Clone, Debug)]
enum Operation {
    Put(u64, u64),
    Delete(u64),
    Merge(u64, u64),
    /// Puts a value with a TTL in microseconds.
    PutWithTtl(u64, u64, u64),
    /// Advances the clock by the given number of microseconds.
    Advance(u64),
    Ingest {
        from: u64,
        count: u64,
        every: u64,
        salt: u64,
    },
    CompactRange(KeyRange),
    Batch(Vec<(u64, Option<u64>)>),
    DeleteRange(KeyRange),
    /// Deletes a range between the two halves of a batch.
    BatchWithRangeDelete(Vec<(u64, Option<u64>)>, KeyRange),
    Fill {
        from: u64,
        count: u64,
        salt: u64,
    },
    Get(u64),
    Walk {
        low: u64,
        high: u64,
        turns: Vec<bool>,
    },
    Cursor {
        low: u64,
        high: u64,
        moves: Vec<(u8, u64)>,
    },
    Snapshot,
    DropSnapshot(usize),
    CheckSnapshot(usize),
    Flush,
    Compact,
    Reopen,
}

const KEYS: u64 = 200;

/// A key range, where `None` means unbounded.
type KeyRange = (Option<u64>, Option<u64>);

fn key_range() -> impl Strategy<Value = KeyRange> {
    let narrow = (0..KEYS, 0..20u64).prop_map(|(low, len)| (Some(low), Some(low + len)));
    prop_oneof![
        6 => narrow,
        2 => (0..KEYS, 0..KEYS).prop_map(|(low, high)| (Some(low), Some(high))),
        1 => (0..KEYS).prop_map(|low| (Some(low), None)),
        1 => (0..KEYS).prop_map(|high| (None, Some(high))),
    ]
}

fn bounds((low, high): KeyRange) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    (
        low.map_or(Bound::Unbounded, |low| Bound::Included(key(low))),
        high.map_or(Bound::Unbounded, |high| Bound::Excluded(key(high))),
    )
}

fn operation() -> impl Strategy<Value = Operation> {
    let key = 0..KEYS;
    prop_oneof![
        6 => (key.clone(), 0..100u64).prop_map(|(key, value)| Operation::Put(key, value)),
        3 => key.clone().prop_map(Operation::Delete),
        3 => (key.clone(), 0..100u64).prop_map(|(key, operand)| Operation::Merge(key, operand)),
        2 => (0..8u64, 0..100u64).prop_map(|(key, operand)| Operation::Merge(key, operand)),
        3 => (key.clone(), 0..100u64, 0..200u64).prop_map(|(key, value, ttl)| Operation::PutWithTtl(key, value, ttl)),
        3 => (0..8u64, 0..100u64, 0..200u64).prop_map(|(key, value, ttl)| Operation::PutWithTtl(key, value, ttl)),
        2 => (0..100u64).prop_map(Operation::Advance),
        1 => (key.clone(), 1..60u64, 1..5u64, 0..100u64)
            .prop_map(|(from, count, every, salt)| Operation::Ingest { from, count, every, salt }),
        1 => key_range().prop_map(Operation::CompactRange),
        3 => prop::collection::vec((key.clone(), prop::option::of(0..100u64)), 1..20).prop_map(Operation::Batch),
        3 => key_range().prop_map(Operation::DeleteRange),
        2 => (prop::collection::vec((key.clone(), prop::option::of(0..100u64)), 1..20), key_range())
            .prop_map(|(changes, key_range)| Operation::BatchWithRangeDelete(changes, key_range)),
        2 => (key.clone(), 1..150u64, 0..100u64).prop_map(|(from, count, salt)| Operation::Fill { from, count, salt }),
        3 => key.clone().prop_map(Operation::Get),
        2 => (key.clone(), 0..=KEYS, prop::collection::vec(any::<bool>(), 0..60))
            .prop_map(|(low, high, turns)| Operation::Walk { low, high, turns }),
        2 => (key.clone(), 0..=KEYS, prop::collection::vec((0..6u8, 0..KEYS), 0..40))
            .prop_map(|(low, high, moves)| Operation::Cursor { low, high, moves }),
        1 => Just(Operation::Snapshot),
        1 => (0..4usize).prop_map(Operation::DropSnapshot),
        1 => (0..4usize).prop_map(Operation::CheckSnapshot),
        1 => Just(Operation::Flush),
        1 => Just(Operation::Compact),
        1 => Just(Operation::Reopen),
    ]
}

fn options() -> impl Strategy<Value = Options> {
    (2..=4usize, 0..3u8, 1..=3usize, prop_oneof![Just(0usize), Just(8 << 10)], any::<bool>()).prop_map(
        |(levels, filter, l0, cache, filtered)| Options {
            compaction_filter: filtered.then(|| Arc::new(EverySeventhFilter) as Arc<dyn CompactionFilter>),
            levels_max: levels,
            filter_bits_per_key: filter * 10,
            l0_compaction_files: l0,
            block_cache_bytes: cache,
            merge_operator: Some(Arc::new(Append::new(","))),
            ..tiny()
        },
    )
}

struct Run {
    dir: tempfile::TempDir,
    env: TestEnv,
    options: Options,
    db: DB,
    model: Model,
    /// Each snapshot with the model and the time at its creation.
    snapshots: Vec<(Snapshot, Model, u64)>,
}

impl Run {
    fn new(options: Options) -> Run {
        let dir = tempfile::tempdir().unwrap();
        let env = manual_clock_env();
        let db = DB::open_in(env.env(), dir.path(), options.clone()).unwrap();
        Run { dir, env, options, db, model: Model::new(), snapshots: Vec::new() }
    }

    fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Advance(us) => self.env.suspend(*us),
            Operation::Get(number) => self.get(&key(*number)),
            Operation::Walk { low, high, turns } => {
                walk(self.db.scan(key(*low), key(*high)), &self.range(*low, *high), turns, self.skips());
            }
            Operation::Cursor { low, high, moves } => {
                // Skip this check if there is a filter, because it could remove the cursor's current key.
                if self.options.compaction_filter.is_none() {
                    walk_cursor(self.db.scan(key(*low), key(*high)), &self.range(*low, *high), moves);
                }
            }
            Operation::Snapshot => self.snapshots.push((self.db.snapshot(), self.model.clone(), self.now())),
            Operation::DropSnapshot(index) => {
                if *index < self.snapshots.len() {
                    self.snapshots.remove(*index);
                }
            }
            Operation::CheckSnapshot(index) => {
                if let Some((snapshot, model, time)) = self.snapshots.get(*index) {
                    check_snapshot(snapshot, model, *time, self.skips());
                }
            }
            Operation::Flush => self.db.flush().unwrap(),
            Operation::Compact => self.compact(),
            Operation::CompactRange(key_range) => self.db.compact_range(bounds(*key_range)).unwrap(),
            Operation::Reopen => self.reopen(),
            _ => self.apply_write(operation),
        }
    }

    fn apply_write(&mut self, operation: &Operation) {
        match operation {
            Operation::Put(number, salt) => {
                self.db.put(key(*number), value(*salt)).unwrap();
                self.set(*number, value(*salt), FOREVER);
            }
            Operation::PutWithTtl(number, salt, ttl) => {
                self.db.put_with_ttl(key(*number), value(*salt), Duration::from_micros(*ttl)).unwrap();
                self.set(*number, value(*salt), self.now() + ttl);
            }
            Operation::Delete(number) => {
                self.db.delete(key(*number)).unwrap();
                self.model.remove(&key(*number));
            }
            Operation::Merge(number, operand) => {
                let operand = format!("{operand}").into_bytes();
                self.db.merge(key(*number), &operand).unwrap();
                let now = self.now();
                self.model.entry(key(*number)).or_default().merge(operand, now);
            }
            Operation::Batch(changes) => self.write(changes.iter().copied()),
            Operation::DeleteRange(key_range) => {
                self.db.delete_range(bounds(*key_range)).unwrap();
                self.remove_range(*key_range);
            }
            Operation::BatchWithRangeDelete(changes, key_range) => {
                let mut batch = WriteBatch::new();
                let (before, after) = changes.split_at(changes.len() / 2);
                self.add(&mut batch, before.iter().copied());
                batch.delete_range(bounds(*key_range));
                self.remove_range(*key_range);
                self.add(&mut batch, after.iter().copied());
                self.db.write(batch).unwrap();
            }
            Operation::Fill { from, count, salt } => {
                self.write((*from..(from + count).min(KEYS)).map(|number| (number, Some(number + salt))));
            }
            Operation::Ingest { from, count, every, salt } => {
                let numbers = (*from..(from + count).min(KEYS)).step_by(*every as usize);
                self.db.ingest(numbers.clone().map(|number| (key(number), value(number + salt)))).unwrap();
                for number in numbers {
                    self.set(number, value(number + salt), FOREVER);
                }
            }
            read => panic!("{read:?} is not a write"),
        }
    }

    fn now(&self) -> u64 {
        aidb_env::Env::wall(&self.env).0
    }

    fn set(&mut self, number: u64, value: Vec<u8>, expires_at: u64) {
        self.model.insert(key(number), KeyState { base: Some((value, expires_at)), operands: Vec::new() });
    }

    /// Returns a predicate that matches the keys whose values the filter makes unpredictable.
    fn skips(&self) -> fn(&[u8]) -> bool {
        if self.options.compaction_filter.is_some() { EverySeventhFilter::removes } else { |_| false }
    }

    fn get(&self, key: &[u8]) {
        let found = self.db.get(key).unwrap();
        let state = self.model.get(key).cloned().unwrap_or_default();
        match self.skips()(key) {
            true => {
                assert!(state.allows(found.as_deref(), self.now()), "{found:?} is not a valid result for {state:?}")
            }
            false => assert_eq!(found.as_deref(), state.read(self.now()).as_deref()),
        }
    }

    fn range(&self, low: u64, high: u64) -> Vec<(Vec<u8>, Vec<u8>)> {
        let content = content(&self.model, self.now(), self.skips());
        let within = |candidate: &Vec<u8>| *candidate >= key(low) && *candidate < key(high);
        content.into_iter().filter(|(key, _)| within(key)).collect()
    }

    fn compact(&mut self) {
        self.db.force_compaction().unwrap();
        if self.snapshots.is_empty() && self.options.compaction_filter.is_some() {
            // The compaction has filtered all values except operands.
            self.model.retain(|key, state| !EverySeventhFilter::removes(key) || !state.operands.is_empty());
        }
    }

    fn write(&mut self, changes: impl Iterator<Item = (u64, Option<u64>)>) {
        let mut batch = WriteBatch::new();
        self.add(&mut batch, changes);
        self.db.write(batch).unwrap();
    }

    fn remove_range(&mut self, key_range: KeyRange) {
        let (low, high) = bounds(key_range);
        self.model.retain(|key, _| {
            let from = matches!(&low, Bound::Included(low) if key < low);
            let after = matches!(&high, Bound::Excluded(high) if key >= high);
            from || after
        });
    }

    fn add(&mut self, batch: &mut WriteBatch, changes: impl Iterator<Item = (u64, Option<u64>)>) {
        for (number, change) in changes {
            match change {
                Some(salt) => {
                    batch.put(key(number), value(salt));
                    self.set(number, value(salt), FOREVER);
                }
                None => {
                    batch.delete(key(number));
                    self.model.remove(&key(number));
                }
            }
        }
    }

    fn reopen(&mut self) {
        let skips = self.skips();
        for (snapshot, model, time) in self.snapshots.drain(..) {
            check_snapshot(&snapshot, &model, time, skips);
        }
        let seq = self.db.visible_seq();
        self.db.close().unwrap();
        self.db = DB::open_in(self.env.env(), self.dir.path(), self.options.clone()).unwrap();
        assert_eq!(self.db.visible_seq(), seq);
    }

    fn check(&self) {
        walk(self.db.iter(), &self.range(0, KEYS), &[], self.skips());
        for number in 0..KEYS {
            self.get(&key(number));
        }
        let report = self.db.validate_integrity().unwrap();
        assert!(report.is_sound(), "{report}");
    }
}

/// Returns the readable entries of `model` at `time`, without the keys for which `skips` returns true.
fn content(model: &Model, time: u64, skips: fn(&[u8]) -> bool) -> Content {
    let kept = model.iter().filter(|(key, _)| !skips(key));
    kept.filter_map(|(key, state)| Some((key.clone(), state.read(time)?))).collect()
}

/// Takes entries from the front or back as `turns` directs, then drains the iterator, comparing each with `expected`.
fn walk(iter: DbIterator, expected: &[(Vec<u8>, Vec<u8>)], turns: &[bool], skips: fn(&[u8]) -> bool) {
    let mut iter = iter.filter(|entry| !entry.as_ref().is_ok_and(|entry| skips(&entry.key)));
    let mut expected = expected.iter();
    for front in turns.iter().copied().chain(std::iter::repeat(true)) {
        let (got, want) = if front { (iter.next(), expected.next()) } else { (iter.next_back(), expected.next_back()) };
        let got = got.map(|entry| entry.unwrap());
        assert_eq!(
            got.as_ref().map(|Entry { key, value }| (&key[..], &value[..])),
            want.map(|(k, v)| (&k[..], &v[..]))
        );
        if want.is_none() {
            assert!(iter.next().is_none() && iter.next_back().is_none(), "the iterator should be fused");
            return;
        }
    }
}

fn walk_cursor(iter: DbIterator, expected: &[(Vec<u8>, Vec<u8>)], moves: &[(u8, u64)]) {
    let mut cursor = iter.into_cursor().unwrap();
    let mut index: Option<usize> = None;
    for (movement, number) in moves {
        let target = key(*number);
        match movement {
            0 => cursor.next().unwrap(),
            1 => cursor.prev().unwrap(),
            2 => cursor.seek(&target).unwrap(),
            3 => cursor.seek_for_prev(&target).unwrap(),
            4 => cursor.seek_to_first().unwrap(),
            _ => cursor.seek_to_last().unwrap(),
        }

        index = match movement {
            0 => index.map(|index| index + 1),
            1 => index.and_then(|index| index.checked_sub(1)),
            2 => Some(expected.partition_point(|(key, _)| *key < target)),
            3 => expected.partition_point(|(key, _)| *key <= target).checked_sub(1),
            4 => Some(0),
            _ => expected.len().checked_sub(1),
        };

        index = index.filter(|index| *index < expected.len());
        assert_eq!(cursor.valid(), index.is_some(), "after move {movement} to {number}");
        if let Some(index) = index {
            assert_eq!((cursor.key(), cursor.value().unwrap()), (&expected[index].0[..], &expected[index].1[..]));
        }
    }
}

fn check_snapshot(snapshot: &Snapshot, model: &Model, time: u64, skips: fn(&[u8]) -> bool) {
    let content = content(model, time, skips);
    let expected: Vec<_> = content.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    walk(snapshot.iter(), &expected, &[true, false, false], skips);
    for key in (0..KEYS).step_by(7).map(key).filter(|key| !skips(key)) {
        assert_eq!(snapshot.get(&key).unwrap().as_deref(), content.get(&key).map(Vec::as_slice));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(16, 64) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn lsm_matches_btreemap(options in options(), operations in prop::collection::vec(operation(), 1..120)) {
        let mut run = Run::new(options);
        for operation in &operations {
            run.apply(operation);
        }
        run.check();
        run.reopen();
        run.check();
    }
}

#[test]
fn many_versions_of_few_keys_survive_compactions_under_snapshots() {
    let mut run = Run::new(tiny());
    for round in 0..60 {
        for number in 0..20 {
            run.apply(&Operation::Put(number, round));
        }
        if round % 7 == 0 {
            run.apply(&Operation::Snapshot);
        }
        if round % 20 == 19 {
            run.apply(&Operation::Compact);
        }
    }

    for index in 0..run.snapshots.len() {
        run.apply(&Operation::CheckSnapshot(index));
    }
    run.check();
}

#[test]
fn force_compaction_leaves_one_version_of_each_key() {
    let mut run = Run::new(tiny());
    for round in 0..10 {
        run.apply(&Operation::Fill { from: 0, count: KEYS, salt: round });
    }

    for number in 0..KEYS / 2 {
        run.apply(&Operation::Delete(number));
    }
    run.apply(&Operation::Compact);
    let statistics = run.db.statistics();
    let entries: u64 = statistics.levels.iter().map(|level| level.entries).sum();
    let tombstones: u64 = statistics.levels.iter().map(|level| level.tombstones).sum();
    assert_eq!((entries, tombstones), (KEYS / 2, 0), "{statistics}");
    run.check();
}
