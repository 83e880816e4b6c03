//! Data generations: selects the copy of a group's data that the engine serves, and reads and restores snapshots.
//!
//! Every engine key is prefixed with a generation (see [`mod@format`](super::format)). The log records each group's
//! current generation. All others are left over from complete or partial snapshots and are dropped. A generation number
//! is not reused while tables may still contain its keys.

use super::format::{self, Applied, GENERATION_BYTES, Write};
use super::replica::ReplicaStore;
use crate::cluster::knobs;
use crate::raft::{EntryId, Generation, GroupId, SnapshotReader};
use ::bytes::Bytes;
use aidb_engine::base::Result;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::lsm::{DB, Durability, Snapshot, WriteBatch, WriteOptions};
use aidb_env::planted;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Snapshot chunks that have not been ingested yet.
#[derive(Default)]
pub(super) struct ReceivedChunks {
    entries: Vec<(Vec<u8>, Vec<u8>)>,
    chunk_count: u64,
}

/// The generations of all groups on this node.
#[derive(Clone)]
pub(super) struct GenerationTable {
    /// The highest generation ever used.
    pub(super) highest: Generation,
    /// The generations that are current or being received, each with a flag that is set before its first write.
    pub(super) live: SortedMap<Generation, bool>,
}

impl GenerationTable {
    /// Finds the highest generation in `engine`, for a node with `groups` groups.
    pub(super) fn of(engine: &DB, groups: usize) -> GenerationTable {
        let last = engine.last_stored_key().and_then(|last| format::generation_of(&last));
        let first = Generation::first_of(GroupId::at(groups - 1));
        GenerationTable { highest: last.map_or(first, |last| last.max(first)), live: SortedMap::new() }
    }

    /// Returns the key ranges that no live generation covers, up to and including the highest generation.
    pub(super) fn gaps(&self) -> impl Iterator<Item = Range<Vec<u8>>> + '_ {
        let ends =
            std::iter::once(Vec::new()).chain(self.live.keys().map(|generation| format::engine_end(*generation)));
        let starts = self.live.keys().map(|generation| format::engine_key(*generation, b""));
        ends.zip(starts.chain([format::engine_end(self.highest)]))
            .map(|(from, to)| from..to)
            .filter(|gap| !gap.is_empty())
    }
}

/// Reads a generation snapshot in chunks, for sending to another node.
struct GenerationReader {
    data: Snapshot,
    generation: Generation,
    chunk_bytes: usize,
}

impl SnapshotReader for GenerationReader {
    fn read(&self, from: &[u8]) -> Result<Bytes> {
        let mut chunk = format::begin_entry();
        let mut entries =
            self.data.range(format::engine_key(self.generation, from)..format::engine_end(self.generation));
        planted!("raft_part_begins_late" => if !from.is_empty() { entries.next(); });
        let empty_bytes = chunk.len();
        for entry in &mut entries {
            let entry = match entry {
                Ok(entry) => entry,
                // End the chunk at the corruption, so that another replica only has to supply the rest from there.
                Err(error) if error.damaged_file().is_some() && chunk.len() > empty_bytes => break,
                Err(error) => return Err(error),
            };
            format::put_write(&mut chunk, Write::Put(&entry.key[GENERATION_BYTES..], &entry.value));
            if knobs::CHUNK_BYTES.record(chunk.len() >= self.chunk_bytes) {
                break;
            }
        }
        Ok(chunk.into())
    }
}

/// Returns where the chunk after this one starts, which is the immediate successor of its last key.
pub(super) fn position_after(chunk: &[u8]) -> Option<Bytes> {
    let Write::Put(key, _) = format::writes(chunk).map_while(|write| write).last()? else { return None };
    Some([key, &[0]].concat().into())
}

/// Returns write options that skip syncing, because the Raft log provides durability.
pub(super) fn buffered() -> WriteOptions {
    WriteOptions { durability: Some(Durability::Buffered) }
}

fn drop_keys(engine: &DB, range: Range<Vec<u8>>) -> Result<()> {
    // A read error counts as a non-empty range, so that unreadable keys are dropped too.
    if engine.range(range.clone()).next().is_some() {
        let mut batch = WriteBatch::new();
        batch.delete_range(range);
        engine.write_opt(batch, buffered())?;
    }
    Ok(())
}

impl ReplicaStore {
    /// Returns the current generation; see [`mod@format`](super::format) for its keys.
    pub fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// Returns a generation that no group has used.
    pub(super) fn next_generation(&self) -> Generation {
        let mut numbers = self.numbers.lock();
        let next = Generation(numbers.highest.0 + 1);
        numbers.highest = next;
        planted!("cluster_generation_reused" => numbers.highest = Generation(next.0 - 1));
        numbers.live.insert(next, false);
        next
    }

    /// Records that `generation` has data, or is about to.
    pub(super) fn mark_filled(&self, generation: Generation) {
        self.numbers.lock().live.insert(generation, true);
    }

    /// Drops orphaned generations, which either never became current or have been superseded.
    pub(super) fn drop_dead_generations(&self) -> Result<()> {
        let numbers = self.numbers.lock().clone();
        for gap in numbers.gaps() {
            drop_keys(&self.engine, gap)?;
        }
        Ok(())
    }

    /// Switches to `generation`, and drops the data of the previous one.
    pub(super) fn begin_generation(&self, generation: Generation) -> Result<()> {
        let mut numbers = self.numbers.lock();
        numbers.highest = numbers.highest.max(generation);
        numbers.live.entry(generation).or_default();
        drop(numbers);
        let previous = self.generation();
        self.generation.store(generation.0, Ordering::Release);
        planted!("raft_old_life_applied" => self.generation.store(previous.0, Ordering::Release));
        if previous == generation {
            return Ok(());
        }

        match self.forget_generation(previous) {
            // The disk is full. The remaining keys are dropped at the next startup.
            Err(error) if error.is_transient() => Ok(()),
            result => result,
        }
    }

    /// Drops a generation that is not current.
    pub(super) fn forget_generation(&self, generation: Generation) -> Result<()> {
        self.received.lock().remove(&generation);
        self.numbers.lock().live.remove(&generation);
        drop_keys(&self.engine, format::engine_key(generation, b"")..format::engine_end(generation))
    }

    /// Takes a snapshot of the current data.
    pub(super) fn hold_generation(&self) -> impl SnapshotReader + use<> {
        let chunk_bytes = knobs::CHUNK_BYTES.get();
        GenerationReader { data: self.engine.snapshot(), generation: self.generation(), chunk_bytes }
    }

    /// Adds a snapshot chunk to `generation` and returns where the next one starts. All chunks are durable after the
    /// final, empty one.
    pub(super) fn restore_chunk(&self, generation: Generation, chunk: &[u8]) -> Result<Option<Bytes>> {
        self.mark_for(chunk)?;
        let mut entries = Vec::new();
        for write in format::writes(chunk) {
            match write {
                Some(Write::Put(key, value)) => entries.push((format::engine_key(generation, key), value.to_vec())),
                _ => return Err(self.damaged("snapshot chunk written by a newer version")),
            }
        }

        let next = position_after(chunk);
        let mut received = self.received.lock().remove(&generation).unwrap_or_default();
        received.entries.append(&mut entries);
        received.chunk_count += 1;
        if next.is_some() && !knobs::CHUNKS_PER_INGEST.is_reached(received.chunk_count) {
            self.received.lock().insert(generation, received);
        } else {
            self.mark_filled(generation);
            self.engine.ingest(received.entries)?;
        }
        Ok(next)
    }

    /// Returns the last entry applied to `generation`.
    pub(super) fn applied_to(&self, generation: Generation) -> Result<EntryId> {
        let Some(Applied { last, members }) = self.read_applied(generation)? else { return Ok(EntryId::default()) };
        let nodes = members.roles().len() as u64;
        let configured = self.nodes;
        if nodes != configured && configured != 0 && members.changed_at() == 0 {
            let dir = self.engine.path().display();
            let message =
                format_args!("{dir} belongs to a cluster of {nodes} nodes, but --cluster-nodes lists {configured}");
            return Err(aidb_engine::Error::invalid_argument(message));
        }
        Ok(last)
    }

    /// Like [`applied_to`](Self::applied_to), but does not validate the cluster size.
    pub(super) fn marked(&self, generation: Generation) -> Result<EntryId> {
        Ok(self.read_applied(generation)?.map_or(EntryId::default(), |applied| applied.last))
    }

    /// Reads the applied index and membership stored in `generation`.
    pub(super) fn read_applied(&self, generation: Generation) -> Result<Option<Applied>> {
        let Some(stored) = self.engine.get(format::applied_key(generation))? else { return Ok(None) };
        let applied = Applied::decode(&stored);
        applied.map(Some).ok_or_else(|| self.damaged("unrecognized applied-index record"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Entry, Members, StateMachine};
    use aidb_engine::log::test_env::TestEnv;
    use aidb_engine::lsm::Options;
    use aidb_env::testing::plant;
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Arc;

    type Keys = BTreeMap<Vec<u8>, Vec<u8>>;

    fn open(env: &TestEnv) -> Arc<ReplicaStore> {
        let wal = false;
        let durability = Durability::Buffered;
        let options = Options { wal, durability, memtable_bytes: 4 << 10, ..Options::default() };
        let engine = DB::open_in(env.env(), Path::new("db"), options).unwrap();
        ReplicaStore::all(&engine, 1, 0, 3, crate::cluster::reject_feature_keys).remove(0)
    }

    /// Returns all data of `generation`, except its applied index.
    fn keys(store: &ReplicaStore, generation: Generation) -> Keys {
        let all = store.engine.range(format::engine_key(generation, b"")..format::engine_end(generation));
        let all = all.map(|entry| entry.map(|entry| (entry.key[GENERATION_BYTES..].to_vec(), entry.value.to_vec())));
        all.collect::<Result<Keys>>().unwrap().into_iter().filter(|(key, _)| key[0] != 0).collect()
    }

    /// Applies an entry that sets one unique key and one key shared by ten entries.
    fn apply(store: &ReplicaStore, index: u64) {
        let mut data = format::begin_entry();
        for key in [format!("{index:04}"), format!("{:04}", index / 10)] {
            format::put_write(&mut data, Write::Put(key.as_bytes(), &[index as u8; 100]));
        }
        store.apply(&[Entry { mark: EntryId { index, term: 2 }, data: data.into() }], &Members::initial(3)).unwrap();
    }

    fn model(entries: std::ops::RangeInclusive<u64>) -> Keys {
        let keys = |index: u64| [(index, index), (index / 10, index)];
        entries.flat_map(keys).map(|(key, by)| (format!("{key:04}").into_bytes(), vec![by as u8; 100])).collect()
    }

    /// Simulates crashes at many points, and returns whether the recovered data always matches the recovered applied
    /// index.
    fn crashes_leave_a_prefix(bug: Option<&'static str>) -> bool {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());

        let store = open(&env);
        store.switch_to(Generation::FIRST).unwrap();
        (100..400).all(|index| {
            apply(&store, index);
            let durable = store.durable();
            if index % 10 != 0 {
                return true;
            }

            let recovered = open(&env.fork_durable());
            recovered.switch_to(Generation::FIRST).unwrap();
            let applied = recovered.applied(Generation::FIRST).unwrap().index;
            assert!(
                durable <= applied.max(100) && applied <= index,
                "recovered up to entry {applied} of {index}, but {durable} was durable"
            );
            keys(&recovered, Generation::FIRST) == model(100..=applied)
        })
    }

    #[test]
    fn crash_recovers_a_log_prefix() {
        assert!(crashes_leave_a_prefix(None));
        assert!(!crashes_leave_a_prefix(Some("raft_applied_apart")));
    }

    /// Changes the membership in every entry, and returns whether it always matches the applied index after a crash.
    fn crashes_keep_members(bug: Option<&'static str>) -> bool {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());

        let store = open(&env);
        store.switch_to(Generation::FIRST).unwrap();
        (100..400).all(|index| {
            let members = Members::from_roles(Members::initial(3).roles(), index).unwrap();
            let mut data = format::begin_entry();
            format::put_write(&mut data, Write::Put(b"key", &[1; 200]));
            store.apply(&[Entry { mark: EntryId { index, term: 2 }, data: data.into() }], &members).unwrap();
            let recovered = open(&env.fork_durable()).read_applied(Generation::FIRST).unwrap();
            recovered.is_none_or(|recovered| recovered.members.changed_at() == recovered.last.index)
        })
    }

    #[test]
    fn recovered_membership_matches_applied_index() {
        assert!(crashes_keep_members(None));
        assert!(!crashes_keep_members(Some("raft_members_apart_from_applied")));
    }

    /// Restores a snapshot into a store that holds stale data and a partial snapshot, applies more entries, and returns
    /// whether the result matches the source.
    fn restored_store_matches(bug: Option<&'static str>) -> bool {
        let from = open(&TestEnv::default());
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());

        let to = open(&env);
        from.switch_to(Generation::FIRST).unwrap();
        to.switch_to(Generation::FIRST).unwrap();
        for index in 100..150 {
            apply(&to, index);
        }

        for index in 100..300 {
            apply(&from, index);
        }
        let held = from.hold();
        for index in 300..320 {
            apply(&from, index);
        }

        let abandoned = to.new_life();
        let generation = to.new_life();
        to.restore(abandoned, &held.read(b"").unwrap()).unwrap();
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            next = to.restore(generation, &held.read(&from).unwrap()).unwrap();
        }

        assert_eq!(to.applied(generation).unwrap(), EntryId { index: 299, term: 2 });
        // A crash recovers the old data until the log references the new generation, and the new data afterward.
        for (current, last) in [(Generation::FIRST, 149), (generation, 299)] {
            let crashed = open(&env.fork_durable());
            crashed.switch_to(current).unwrap();
            crashed.drop_dead_generations().unwrap();
            let applied = crashed.applied(current).unwrap().index;
            assert!(applied <= last && (current == Generation::FIRST || applied == last));
            assert_eq!(crashed.engine.iter().count(), keys(&crashed, current).len() + usize::from(applied > 0));
            assert!(crashed.new_life() > generation, "dropped generations must not be reused");
        }

        to.switch_to(generation).unwrap();
        to.forget(abandoned).unwrap();
        for index in 300..320 {
            apply(&to, index);
        }
        keys(&to, generation) == keys(&from, Generation::FIRST)
            && to.engine.iter().count() == from.engine.iter().count()
    }

    #[test]
    fn a_snapshot_replaces_the_data() {
        assert!(restored_store_matches(None));
        assert!(!restored_store_matches(Some("raft_old_life_applied")));
    }
}
