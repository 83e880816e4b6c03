//! Executes steps on a typed map, and records them in the history.
//!
//! A step's ID selects the handle: the map itself, its async version, a transaction, or a batch or snapshot.

use super::schema::{GROUP_KEYS, MapKey, Schema, map_key};
use super::{MAP_NAME, Shared};
use crate::SimEnv;
use crate::check::durability::Content;
use crate::check::history::{Ending, Promise, Sight};
use crate::check::value::{KeyId, Stamp, StepId, encode};
use crate::host::block_on;
use crate::profile::engine::client::{changes_of, note_ttls_committed, note_ttls_started};
use crate::profile::engine::workload::{Level, Op, Walk, Write};
use aidb::async_db::AsyncMapView;
use aidb::env::Env;
use aidb::typed::{MapIter, MapView};
use aidb::{
    AsyncDb, AsyncMap, Engine, ErrorKind, MapDef, ReadOnly, Readable, Result, Snapshot, TransactionOptions, WriteBatch,
    WriteOptions,
};
use std::convert::identity;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// Larger values only slow the serde codecs down.
const VALUE_BYTES_MAX: u32 = 3000;

/// A client's snapshot, and the index of its view in the history.
type HeldSnapshot = Option<(Snapshot<SimEnv>, usize)>;
type Entries<S> = Vec<(MapKey, <S as Schema>::Value)>;

/// A [`TypedClient`] with any schema.
pub(super) trait MapClient {
    fn step(&self, id: StepId, op: &Op, held: &mut HeldSnapshot);
    fn read_all(&self, backward: bool) -> Result<Content>;
    fn read_copy(&self, copy: &ReadOnly<SimEnv>) -> Result<Content>;
    fn delete_first_key(&self) -> WriteBatch;
}

pub(super) struct TypedClient<S: Schema> {
    shared: Shared,
    db: AsyncDb<SimEnv>,
    engine: Engine<SimEnv>,
    map: AsyncMap<MapKey, S::Value, S::Codec, SimEnv>,
}

/// Applies a write through any handle, followed by a lossy put. `$wait` turns a call's return value into its result.
macro_rules! apply {
    ($client:ident, $map:expr, $wait:ident, $id:ident, $write:expr) => {{
        let write: &Write = $write;
        let key = map_key(write.key);
        let value = write.bytes.map(|bytes| S::wrap(encode(write.key, Stamp::put($id, bytes))));
        match (write.until, value, write.ttl_us) {
            (Some(until), ..) if is_group(&(write.key..until)) => $wait($map.delete_prefix(&(key.0,)))?,
            (Some(until), ..) => $wait($map.delete_range(&key..&map_key(until)))?,
            (None, None, _) => $wait($map.delete(&key))?,
            (None, Some(value), None) => $wait($map.put(&key, &value))?,
            (None, Some(value), Some(us)) => $wait($map.put_with_ttl(&key, &value, Duration::from_micros(us.into())))?,
        }
        if $id.is_multiple_of(3)
            && let Some(lossy) = S::lossy()
        {
            let is_rejected =
                $wait($map.put(&key, &lossy)).is_err_and(|error| *error.kind() == ErrorKind::InvalidArgument);
            $client.shared.expect("a lossy value is rejected", is_rejected, true);
        }
    }};
}

/// Checks the other read calls of a view whose contents cannot change, given the entries `$found` in `$keys`.
macro_rules! cross_check {
    ($client:ident, $view:expr, $wait:ident, $keys:ident, $found:ident) => {{
        let key = map_key($keys.start);
        let is_present = $found.first().is_some_and(|entry| entry.0 == key);
        $client.shared.expect("contains_key", $wait($view.contains_key(&key))?, is_present);
        $client.shared.expect("only a present key has a TTL", is_present || $wait($view.ttl(&key))?.is_none(), true);
        if *$keys == (0..$client.shared.keys().count()) {
            $client.shared.expect("is_empty", $wait($view.is_empty())?, $found.is_empty());
            $client.shared.expect("first", $wait($view.first())?.as_ref() == $found.first(), true);
            $client.shared.expect("last", $wait($view.last())?.as_ref() == $found.last(), true);
            let second = $wait($view.after(&key).keys().next()).transpose()?;
            $client.shared.expect("keys", second.as_ref(), $found.get(usize::from(is_present)).map(|entry| &entry.0));
        }
    }};
}

/// Returns whether a prefix selects exactly these keys.
fn is_group(keys: &Range<KeyId>) -> bool {
    keys.start.is_multiple_of(GROUP_KEYS) && keys.end == keys.start + GROUP_KEYS
}

/// Collects the entries in ascending order.
fn collect<T>(iter: MapIter<T>, backward: bool) -> Result<Vec<T>> {
    if !backward {
        return iter.collect();
    }
    let mut entries: Vec<T> = iter.without_caching().rev().collect::<Result<_>>()?;
    entries.reverse();
    Ok(entries)
}

impl<S: Schema> MapClient for TypedClient<S> {
    fn step(&self, id: StepId, op: &Op, held: &mut HeldSnapshot) {
        let TypedClient { shared, engine, .. } = self;
        shared.check_expiry_clock(engine);
        let read = |keys, backward, snapshot: bool| self.read(id, keys, backward, if snapshot { held } else { &None });
        match op {
            Op::Write { writes, level } => self.write(id, writes.clone(), *level),
            Op::Ingest { key, until, bytes, .. } => {
                self.write(
                    id,
                    (*key..*until).take(8).map(|key| Write::plain(key, Some(*bytes))).collect(),
                    Level::Sync,
                );
            }
            Op::Get { key, snapshot } => read(*key..key + 1, false, *snapshot),
            Op::GetMany { keys, snapshot } => {
                let start = keys.first().map_or(0, |key| key - key % GROUP_KEYS);
                read(start..start + GROUP_KEYS, false, *snapshot);
            }
            Op::Scan { scan, snapshot } => read(scan.start..scan.end, scan.walk == Walk::Backward, *snapshot),
            Op::Checkpoint | Op::Backup | Op::Look => read(0..KeyId::MAX, false, false),
            Op::Snapshot => {
                let called = shared.tick();
                let snapshot = engine.snapshot();
                let view = shared.view(id, called, Some(snapshot.seq().0));
                *held = Some((snapshot, view));
            }
            Op::Release => *held = None,
            Op::Flush => shared.durability_barrier(id, "flush", Promise::Power, || engine.flush()),
            Op::Compact | Op::CompactRange { .. } => {
                shared.durability_barrier(id, "force_compaction", Promise::None, || engine.force_compaction())
            }
            Op::Persist { level } => {
                shared.durability_barrier(id, "persist", level.promise(), || engine.persist(level.durability()))
            }
            Op::Verify => shared.verify(engine, &format!("in step {id}")),
            Op::Sleep { us } => engine.env().sleep(Duration::from_micros((*us).into())),
        }
    }

    fn read_all(&self, backward: bool) -> Result<Content> {
        Ok(self.decode(StepId::MAX, &collect(self.map.as_ref().iter(), backward)?).into_iter().collect())
    }

    fn read_copy(&self, copy: &ReadOnly<SimEnv>) -> Result<Content> {
        let map = copy.map(MapDef::<MapKey, S::Value, S::Codec>::new(MAP_NAME))?;
        Ok(self.decode(StepId::MAX, &collect(map.iter(), false)?).into_iter().collect())
    }

    fn delete_first_key(&self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.map(&self.map).delete(&map_key(0)).expect("the key is valid");
        batch
    }
}

impl<S: Schema> TypedClient<S> {
    pub(super) fn open(shared: &Shared, db: &AsyncDb<SimEnv>, engine: &Engine<SimEnv>) -> Result<Rc<dyn MapClient>> {
        let map = block_on(db.map(MapDef::new(MAP_NAME)))?;
        Ok(Rc::new(Self { shared: shared.clone(), db: db.clone(), engine: engine.clone(), map }))
    }

    fn write(&self, id: StepId, mut writes: Vec<Write>, level: Level) {
        let shared = &self.shared;
        writes.retain(|write| !write.keys(shared.keys().count()).is_empty());
        for write in &mut writes {
            write.merge = false;
            write.bytes = write.bytes.map(|bytes| bytes.min(VALUE_BYTES_MAX));
        }
        if writes.is_empty() {
            return;
        }

        note_ttls_started(shared, id, &writes);
        // A transaction combines writes to the same key, so only its last sequence number is known.
        let operations = if id % 4 == 2 { 1 } else { writes.len() as u64 };
        let index = shared.commit_called(id, changes_of(shared.keys(), id, &writes).1, operations, level.promise());
        match self.commit(id, &writes, level) {
            Ok(seq) => shared.commit_acknowledged(index, seq),
            Err(error) if *error.kind() == ErrorKind::Conflict && shared.plan().workload.clients() > 1 => {
                shared.with(|state| state.history.commits[index].ending = Ending::Refused);
            }
            Err(error) => shared.committed(|| format!("write in step {id}"), index, Err(error)),
        }
        note_ttls_committed(shared, id, &writes);
    }

    /// Returns the commit's last sequence number.
    fn commit(&self, id: StepId, writes: &[Write], level: Level) -> Result<u64> {
        // A direct write does not return its sequence number, which is therefore known only without other writers.
        let is_alone = self.shared.plan().workload.clients() == 1;
        let count = self.shared.keys().count();
        let clears = writes[0].until.is_some() && writes[0].keys(count) == (0..count);
        match (id % 4, writes) {
            (0, [_]) if is_alone && clears => self.map.as_ref().clear()?,
            (1, [_]) if is_alone && clears => block_on(self.map.clear())?,
            (0, [write]) if is_alone => apply!(self, self.map.as_ref(), identity, id, write),
            (1, [write]) if is_alone => apply!(self, self.map, block_on, id, write),
            (2, _) => {
                let mut txn = self.engine.transaction(TransactionOptions::default());
                for write in writes {
                    apply!(self, txn.map(&self.map), identity, id, write);
                    if write.bytes.is_none() {
                        let value = txn.map(&self.map).get_for_update(&map_key(write.key))?;
                        self.shared.expect("a transaction sees its own delete", value.is_none(), true);
                    }
                }
                return Ok(txn.commit_with(level.durability())?.seq.0);
            }
            _ => {
                let mut batch = WriteBatch::new();
                for write in writes {
                    apply!(self, batch.map(&self.map), identity, id, write);
                }
                return Ok(self.engine.write_opt(batch, WriteOptions { durability: Some(level.durability()) })?.seq.0);
            }
        }
        Ok(self.engine.visible_seq().0)
    }

    fn read(&self, id: StepId, keys: Range<KeyId>, backward: bool, held: &HeldSnapshot) {
        let shared = &self.shared;
        let keys = keys.start..keys.end.min(shared.keys().count());
        if keys.is_empty() {
            return;
        }

        let called = shared.tick();
        let entries = match (held, id % 4) {
            (Some((snapshot, _)), _) => self.read_stable(&snapshot.map(&self.map), &keys, backward),
            (None, 0) => Self::read_blocking(self.map.as_ref(), &keys, backward),
            (None, 1) => Self::read_async(&self.map, &keys),
            (None, 2) => self.read_stable(
                &self.engine.transaction(TransactionOptions::default()).map(&self.map),
                &keys,
                backward,
            ),
            (None, _) => self.read_async_snapshot(&keys),
        };
        match entries {
            Ok(entries) => {
                let view = held.as_ref().map_or_else(|| shared.view(id, called, None), |(_, view)| *view);
                shared.saw(view, [Sight { start: keys.start, end: keys.end, found: self.decode(id, &entries) }]);
            }
            Err(error) => shared.record_error(|| format!("read in step {id}"), &error),
        }
    }

    fn read_blocking(
        view: &MapView<MapKey, S::Value, S::Codec, impl Readable>,
        keys: &Range<KeyId>,
        backward: bool,
    ) -> Result<Entries<S>> {
        let (start, end) = (map_key(keys.start), map_key(keys.end));
        let iter = match keys.len() {
            1 => return Ok(Vec::from_iter(view.get(&start)?.map(|value| (start, value)))),
            _ if is_group(keys) => view.prefix(&(start.0,)),
            _ if keys.start % 2 == 1 => view.after(&map_key(keys.start - 1)).before(&end),
            _ => view.range(&start..&end),
        };
        collect(iter, backward)
    }

    fn read_stable(
        &self,
        view: &MapView<MapKey, S::Value, S::Codec, impl Readable>,
        keys: &Range<KeyId>,
        backward: bool,
    ) -> Result<Entries<S>> {
        let found = Self::read_blocking(view, keys, backward)?;
        cross_check!(self, view, identity, keys, found);
        Ok(found)
    }

    fn read_async(view: &AsyncMapView<MapKey, S::Value, S::Codec, SimEnv>, keys: &Range<KeyId>) -> Result<Entries<S>> {
        let (start, end) = (map_key(keys.start), map_key(keys.end));
        let mut scan = match keys.len() {
            1 => return Ok(Vec::from_iter(block_on(view.get(&start))?.map(|value| (start, value)))),
            _ if is_group(keys) => view.prefix(&(start.0,)),
            _ if keys.start % 2 == 1 => view.after(&map_key(keys.start - 1)).before(&end),
            _ => view.range(&start..&end),
        };
        std::iter::from_fn(|| block_on(scan.next())).collect()
    }

    fn read_async_snapshot(&self, keys: &Range<KeyId>) -> Result<Entries<S>> {
        let view = block_on(self.db.snapshot())?.map(&self.map);
        let found = Self::read_async(&view, keys)?;
        cross_check!(self, view, block_on, keys, found);
        Ok(found)
    }

    /// Checks that the entries are intact and in order, and identifies the writes that they came from.
    fn decode(&self, step: StepId, entries: &Entries<S>) -> Vec<(KeyId, Stamp)> {
        let shared = &self.shared;
        shared.expect("typed keys ascend", entries.is_sorted_by(|a, b| a.0 < b.0), true);
        let mut found = Vec::new();
        for (key, value) in entries {
            let [id] = key.4;
            let payload = S::payload(value);
            shared.expect("a typed key", key, &map_key(id));
            shared.expect("a typed value is unchanged", *value == S::wrap(payload.to_vec()), true);
            found.extend(shared.entry(step, shared.keys().bytes(id), payload));
        }
        found
    }
}
