//! A client: runs its steps against the open engine and records its calls and their results.
//!
//! Each client runs on its own fiber. It immediately checks that values are intact, keys are known and iterators stop
//! after an error, and leaves the rest to the checkers.

use super::async_client::{AsyncStep, HeldSnapshot};
use super::mirrored_db::{Change, Opened};
use super::workload::{EngineOp, Level, Op, Scan, Write};
use super::{Shared, backups, read_only};
use crate::SimEnv;
use crate::check::history::{Promise, Sight};
use crate::check::value::{KeyId, Keys, Stamp, StepId, encode};
use crate::profile::database::Database;
use crate::profile::walk::{Walker, bounds};
use aidb::env::Env;
use aidb::lsm::{Snapshot, Value, WriteOptions};
use std::collections::BTreeMap;
use std::time::Duration;

/// A client of one open database instance.
pub(super) struct Client {
    pub(super) env: SimEnv,
    pub(super) opened: Opened,
    pub(super) shared: Shared,
    snapshot: Option<(Snapshot<SimEnv>, usize)>,
    async_snapshot: Option<HeldSnapshot>,
}

impl Client {
    pub(super) fn new(env: SimEnv, opened: Opened, shared: Shared) -> Client {
        Client { env, opened, shared, snapshot: None, async_snapshot: None }
    }

    pub(super) fn step(&mut self, id: StepId, op: &EngineOp) {
        let shared = &self.shared;
        let engine = &self.opened.engine;
        shared.check_expiry_clock(engine);
        if let Some(step) = AsyncStep::new(shared, &self.opened, id, op.api)
            && step.run(&op.call, &mut self.async_snapshot)
        {
            return;
        }

        match &op.call {
            Op::Write { writes, level } => self.write(id, writes, *level),
            Op::Get { key, snapshot } => self.get(id, &[*key], false, *snapshot),
            Op::GetMany { keys, snapshot } => self.get(id, keys, true, *snapshot),
            Op::Scan { scan, snapshot } => self.scan(id, scan, *snapshot),
            Op::Snapshot => {
                self.snapshot = None;
                let called = shared.tick();
                let snapshot = engine.snapshot();
                let view = shared.view(id, called, Some(snapshot.seq().0));
                self.snapshot = Some((snapshot, view));
            }
            Op::Release => self.snapshot = None,
            Op::Flush => shared.durability_barrier(id, "flush", Promise::Power, || engine.flush()),
            Op::Compact => shared.durability_barrier(id, "force_compaction", Promise::None, || {
                let key = shared.plan().workload.options.key(self.env.incarnation());
                engine.force_compaction()?;
                let keys = engine.statistics().keys;
                if keys.iter().any(|usage| usage.key != key) {
                    let message = format!(
                        "step {id}: a full compaction with encryption key {key} left other keys in use: {keys:?}"
                    );
                    shared.fail("old-key", message);
                }
                Ok(())
            }),
            Op::CompactRange { key, until } => {
                let range = bounds(shared.keys(), (*key, *until));
                shared.durability_barrier(id, "compact_range", Promise::None, || self.opened.compact(id, range));
            }
            Op::Ingest { key, until, every, bytes } => {
                let keys = (*key..(*until).min(shared.keys().count())).step_by((*every).max(1).into());
                self.ingest(id, keys.collect(), *bytes);
            }
            Op::Persist { level } => {
                shared.durability_barrier(id, "persist", level.promise(), || engine.persist(level.durability()))
            }
            Op::Verify => shared.verify(engine, &format!("in step {id}")),
            Op::Checkpoint => backups::checkpoint(engine, shared, id),
            Op::Backup => backups::backup(&self.env, engine, shared, id),
            Op::Look => read_only::read_and_record(&self.env, shared, id),
            Op::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
        }
    }

    fn write(&mut self, id: StepId, writes: &[Write], level: Level) {
        let (changes, effects) = changes_of(self.shared.keys(), id, writes);
        let batch = self.opened.batch(changes);

        note_ttls_started(&self.shared, id, writes);
        let index = self.shared.commit_called(id, effects, batch.len() as u64, level.promise());
        let written = self.opened.engine.write_opt(batch, WriteOptions { durability: Some(level.durability()) });
        self.shared.committed(|| format!("write in step {id}"), index, written);
        note_ttls_committed(&self.shared, id, writes);
    }

    fn ingest(&mut self, id: StepId, keys: Vec<KeyId>, bytes: u32) {
        let stamp = Stamp::put(id, bytes);
        if self.opened.twin.is_some() {
            // Ingestion is not atomic across the two keyspaces, so use a normal write.
            let writes: Vec<Write> = keys.iter().map(|key| Write::plain(*key, Some(bytes))).collect();
            return self.write(id, &writes, Level::Sync);
        }

        if keys.is_empty() {
            return;
        }
        let shared = self.shared.clone();
        let entries = keys.iter().map(|key| (shared.keys().bytes(*key), encode(*key, stamp)));

        // Each ingested table consumes a sequence number. The table count is unknown, so record only the last one.
        let writes = keys.iter().map(|key| (*key, Some(stamp))).collect();
        let index = shared.commit_called(id, writes, 1, Promise::Power);
        let ingested = self.opened.engine.ingest(entries);
        self.shared.committed(|| format!("ingest in step {id}"), index, ingested);
    }

    /// Reads the keys with `multi_get` if `use_multi_get` is set, and otherwise reads the first key with `get`.
    fn get(&self, id: StepId, wanted: &[KeyId], use_multi_get: bool, snapshot: bool) {
        let shared = &self.shared;
        let name = |key: &KeyId| shared.keys().bytes(*key);
        let names = wanted.iter().map(name);
        let to_vec = |value| vec![value];
        let called = shared.tick();
        let held = if snapshot { self.snapshot.as_ref() } else { None };
        let (call, result) = match (held.map(|(held, _)| self.opened.view(id, held)), use_multi_get) {
            (Some(view), true) => ("multi_get", view.and_then(|reader| reader.multi_get(names))),
            (Some(view), false) => ("get", view.and_then(|reader| reader.get(name(&wanted[0]))).map(to_vec)),
            (None, true) => ("multi_get", self.opened.multi_get(id, names)),
            (None, false) => ("get", self.opened.get(id, name(&wanted[0])).map(to_vec)),
        };
        let Ok(values) = result.map_err(|error| shared.record_error(|| format!("{call} in step {id}"), &error)) else {
            return;
        };

        let Some(sights) = sights_of(shared, id, wanted, values) else { return };
        let view = held.map_or_else(|| shared.view(id, called, None), |(_, view)| *view);
        shared.saw(view, sights);
    }

    fn scan(&mut self, id: StepId, scan: &Scan, snapshot: bool) {
        let shared = self.shared.clone();
        let keys = shared.keys();
        let Some((range, prefix)) = scan_range(keys, scan) else { return };
        let held = if snapshot { self.snapshot.as_ref() } else { None };
        let called = shared.tick();
        let iterator = match prefix {
            Some(prefix) => self.opened.prefix(id, held.map(|(snapshot, _)| snapshot), prefix),
            None => self.opened.range(id, held.map(|(snapshot, _)| snapshot), bounds(keys, range)),
        };
        let view = held.map_or_else(|| shared.view(id, called, None), |(_, view)| *view);
        shared.saw(view, Walker { env: &self.env, shared: &shared, id, scan, range }.walk(iterator));
    }
}

/// Returns the operations that step `id` performs for `writes`, and their net effect on each key.
pub(super) fn changes_of<'k>(
    keys: &'k Keys,
    id: StepId,
    writes: &[Write],
) -> (Vec<Change<'k>>, Vec<(KeyId, Option<Stamp>)>) {
    let mut net_effects: BTreeMap<KeyId, Option<Stamp>> = BTreeMap::new();
    let changes = Vec::from_iter(writes.iter().map(|write| {
        if let Some(until) = write.until {
            let until = until.min(keys.count());
            net_effects.extend((write.key..until).map(|key| (key, None)));
            return Change::DeleteRange(bounds(keys, (write.key, until)));
        }

        let before = net_effects.get(&write.key).copied();
        // The history cannot represent two operands merged onto an unknown value.
        let merge = write.merge && !before.flatten().is_some_and(Stamp::is_operand);
        let stamp = |bytes| if merge { Stamp::operand(id, bytes) } else { Stamp::put(id, bytes) };
        let stamp = write.bytes.map(stamp);
        let after = before.map_or(stamp, |before| stamp.map(|stamp| stamp.onto(before)));
        net_effects.insert(write.key, after);
        let name = keys.bytes(write.key);

        match stamp.map(|stamp| encode(write.key, stamp)) {
            Some(operand) if merge => Change::Merge(name, operand),
            Some(value) if write.ttl_us.is_some() => {
                Change::Expiring(name, value, Duration::from_micros(write.ttl_us.unwrap_or(0).into()))
            }
            Some(value) => Change::Put(name, value),
            None => Change::Delete(name),
        }
    }));

    (changes, net_effects.into_iter().collect())
}

/// Returns the keys that expire, with their TTLs. If a batch writes a key several times, the last write wins.
fn ttls_of(writes: &[Write]) -> impl Iterator<Item = (KeyId, u64)> {
    let ttls: BTreeMap<KeyId, Option<u32>> = writes.iter().map(|write| (write.key, write.ttl_us)).collect();
    ttls.into_iter().filter_map(|(key, ttl)| Some((key, u64::from(ttl?))))
}

/// Records lower bounds on the expiry times, just before `writes` are committed.
pub(super) fn note_ttls_started(shared: &super::common::Shared<impl Database>, id: StepId, writes: &[Write]) {
    for (key, ttl) in ttls_of(writes) {
        shared.with(|state| state.history.fading.expires(key, id, ttl));
    }
}

/// Records upper bounds on the expiry times, once the commit has returned.
pub(super) fn note_ttls_committed(shared: &super::common::Shared<impl Database>, id: StepId, writes: &[Write]) {
    for (key, ttl) in ttls_of(writes) {
        shared.with(|state| state.history.fading.committed(key, id, ttl));
    }
}

/// Decodes the results of point reads. Returns `None` if any value was never written.
pub(super) fn sights_of(
    shared: &Shared,
    id: StepId,
    wanted: &[KeyId],
    values: Vec<Option<Value>>,
) -> Option<Vec<Sight>> {
    let mut sights = Vec::with_capacity(wanted.len());

    for (key, value) in wanted.iter().zip(values) {
        let mut found = Vec::new();
        if let Some(value) = value {
            found.push(shared.entry(id, shared.keys().bytes(*key), &value)?);
        }
        sights.push(Sight { start: *key, end: key + 1, found });
    }
    Some(sights)
}

/// A half-open range of key IDs.
type KeyIdRange = (KeyId, KeyId);

/// Returns the keys that `scan` covers, and its prefix if it has one. Returns `None` if its range is inverted.
pub(super) fn scan_range<'k>(keys: &'k Keys, scan: &Scan) -> Option<(KeyIdRange, Option<&'k [u8]>)> {
    let range = (scan.start.min(keys.count()), scan.end.min(keys.count()));
    match scan.prefix {
        Some(bytes) if range.0 < keys.count() => {
            let key = keys.bytes(range.0);
            let prefix = &key[..key.len().min(bytes.into())];
            Some((keys.with_prefix(prefix), Some(prefix)))
        }
        _ => (range.0 <= range.1).then_some((range, None)),
    }
}
