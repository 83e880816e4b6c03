//! Compares every read call of every handle with the known contents of an idle database.
//!
//! **Invariant:** after a recovery, all ways to read agree with the full scan that the durability oracle checks.

use super::Shared;
use super::mirrored_db::Opened;
use super::repair::values_can_vanish;
use crate::SimEnv;
use crate::host::block_on;
use aidb::{AsyncKeyspace, DbIterator, Engine, Entry, Keyspace, ReadOnly, Readable, Result, TransactionOptions, Value};
use std::collections::BTreeMap;

pub(super) type Model = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) fn check_recovered(shared: &Shared, opened: &Opened) {
    let workload = &shared.plan().workload;
    if !workload.checks_accessors {
        return;
    }

    let check = || {
        let snapshot = opened.engine.snapshot();
        let model = snapshot.iter().map(|entry| entry.map(pair)).collect::<Result<_>>()?;
        let key = shared.keys().bytes((snapshot.seq().0 % u64::from(shared.keys().count())) as u16);
        let expected = Expected { shared, model: &model, key };
        if values_can_vanish(workload) {
            // Only a snapshot keeps its contents while values expire or are filtered out.
            return expected.iterators(&|| snapshot.iter());
        }

        expected.engine(&opened.engine)?;
        if let Some(twin) = &opened.twin {
            expected.keyspace(&opened.engine, twin)?;
        }
        opened.async_handles.as_ref().map_or(Ok(()), |handles| expected.async_keyspace(&handles.db.default_keyspace()))
    };
    if let Err(error) = check() {
        shared.record_error(|| "an accessor after recovery".into(), &error);
    }
}

fn pair(entry: Entry) -> (Vec<u8>, Vec<u8>) {
    (entry.key, entry.value.to_vec())
}

/// The contents of a keyspace, and the key around which to read.
pub(super) struct Expected<'a> {
    pub(super) shared: &'a Shared,
    pub(super) model: &'a Model,
    pub(super) key: &'a [u8],
}

/// Checks the methods that all blocking handles have, although no trait declares them.
macro_rules! check_handle {
    ($expected:ident, $handle:expr) => {{
        let (handle, key) = ($handle, $expected.key);
        $expected.point(
            Readable::get(handle, key)?,
            Readable::contains_key(handle, key)?,
            handle.multi_get([key, key])?,
        );
        $expected.shared.expect("ttl", Readable::ttl(handle, key)?, None);
        $expected.ends(handle.first()?, handle.last()?, handle.is_empty()?);
        $expected.scan("after", handle.after(key), &|other| other > key)?;
        $expected.scan("scan", handle.scan([], key), &|other| other < key)?;
        $expected.scan("prefix", handle.prefix(key), &|other| other.starts_with(key))?;
        $expected.scan("Readable::prefix", Readable::prefix(handle, key), &|other| other.starts_with(key))?;
    }};
}

impl Expected<'_> {
    pub(super) fn engine(&self, engine: &Engine<SimEnv>) -> Result<()> {
        engine.prefetch(self.key);
        check_handle!(self, engine);
        check_handle!(self, &engine.snapshot());
        check_handle!(self, &engine.transaction(TransactionOptions::default()));
        self.iterators(&|| engine.iter())?;

        let statistics = engine.statistics();
        self.shared.expect("Statistics::visible_seq", statistics.visible_seq, engine.visible_seq());
        self.shared.expect(
            "sstable_count",
            statistics.sstable_count,
            statistics.levels.iter().map(|level| level.files).sum(),
        );
        let text = statistics.to_string();
        self.shared.expect("a printed ratio is undefined", text.contains("NaN") || text.contains("inf"), false);
        self.shared.expect("flushed_seq is visible", engine.flushed_seq() <= engine.visible_seq(), true);
        Ok(())
    }

    pub(super) fn keyspace(&self, engine: &Engine<SimEnv>, keyspace: &Keyspace<SimEnv>) -> Result<()> {
        let key = self.key;
        check_handle!(self, keyspace);
        self.shared.expect("keyspaces", engine.keyspaces(), vec![keyspace.name().to_owned()]);
        self.shared.expect(
            "find_keyspace",
            engine.find_keyspace(keyspace.name()).map(|found| found.id()),
            Some(keyspace.id()),
        );

        let txn = engine.transaction(TransactionOptions::default());
        self.point(
            txn.get_in(keyspace, key)?,
            txn.contains_key_in(keyspace, key)?,
            txn.multi_get_in(keyspace, [key, key])?,
        );
        self.shared.expect("ttl_in", txn.ttl_in(keyspace, key)?, None);
        self.ends(txn.first_in(keyspace)?, txn.last_in(keyspace)?, txn.is_empty_in(keyspace)?);
        self.scan("prefix_in", txn.prefix_in(keyspace, key), &|other| other.starts_with(key))?;
        self.iterators(&|| txn.iter_in(keyspace))
    }

    pub(super) fn read_only(&self, view: &ReadOnly<SimEnv>) -> Result<()> {
        check_handle!(self, view);
        Ok(())
    }

    fn async_keyspace(&self, view: &AsyncKeyspace<SimEnv>) -> Result<()> {
        let key = self.key;
        self.point(block_on(view.get(key))?, block_on(view.contains_key(key))?, block_on(view.multi_get([key, key]))?);
        let after = block_on(view.after(key).keys().next()).transpose()?;
        self.shared.expect("async after", after.as_ref(), self.model.keys().find(|other| other[..] > *key));
        let before = block_on(view.iter().before(key).without_caching().rev().keys().next()).transpose()?;
        self.shared.expect("async before", before.as_ref(), self.model.keys().rfind(|other| other[..] < *key));
        Ok(())
    }

    fn iterators(&self, iter: &dyn Fn() -> DbIterator) -> Result<()> {
        self.scan("before", iter().before(self.key).without_caching(), &|other| other < self.key)?;
        let keys: Vec<_> = iter().keys().rev().collect::<Result<_>>()?;
        self.shared.expect("keys", keys, self.model.keys().rev().cloned().collect());

        let (mut front, mut back) = (iter(), iter());
        front.seek(self.key)?;
        self.scan("seek", front, &|other| other >= self.key)?;
        back.seek_for_prev(self.key)?;
        self.scan("seek_for_prev", back, &|other| other <= self.key)?;
        let mut started = iter();
        started.next().transpose()?;
        let rest: Vec<_> = started.keys().collect::<Result<_>>()?;
        self.shared.expect("keys after next", rest, self.model.keys().skip(1).cloned().collect());

        let mut cursor = iter().into_cursor()?;
        cursor.seek_to_last()?;
        let last = cursor.valid().then(|| cursor.value_owned()).transpose()?;
        self.shared.expect("seek_to_last", last.as_deref(), self.model.values().next_back().map(Vec::as_slice));
        cursor.seek_to_first()?;
        self.shared.expect(
            "seek_to_first",
            cursor.valid().then(|| cursor.key()),
            self.model.keys().next().map(Vec::as_slice),
        );
        Ok(())
    }

    fn point(&self, value: Option<Value>, is_present: bool, twice: Vec<Option<Value>>) {
        let expected = self.model.get(self.key).map(Vec::as_slice);
        self.shared.expect("get", value.as_deref(), expected);
        self.shared.expect("contains_key", is_present, expected.is_some());
        self.shared.expect("multi_get", twice.iter().map(Option::as_deref).collect(), vec![expected; 2]);
    }

    fn ends(&self, first: Option<Entry>, last: Option<Entry>, is_empty: bool) {
        let owned = |(key, value): (&Vec<u8>, &Vec<u8>)| (key.clone(), value.clone());
        if let (Some(Entry { value: one, .. }), Some(Entry { value: other, .. })) = (&first, &last) {
            let order = one[..].cmp(&other[..]);
            self.shared.expect(
                "values compare as bytes",
                (one < other, *one == other[..]),
                (order.is_lt(), order.is_eq()),
            );
            self.shared.expect("a value as Bytes", &bytes::Bytes::from(one.clone())[..], one);
        }
        self.shared.expect("first", first.map(pair), self.model.first_key_value().map(owned));
        self.shared.expect("last", last.map(pair), self.model.last_key_value().map(owned));
        self.shared.expect("is_empty", is_empty, self.model.is_empty());
    }

    fn scan(&self, call: &str, found: DbIterator, covers: &dyn Fn(&[u8]) -> bool) -> Result<()> {
        let found: Vec<_> = found.map(|entry| entry.map(pair)).collect::<Result<_>>()?;
        let expected = self.model.iter().filter(|(key, _)| covers(key));
        self.shared.expect(call, found, expected.map(|(key, value)| (key.clone(), value.clone())).collect());
        Ok(())
    }
}
