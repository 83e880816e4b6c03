//! Tests the calls and options that the steps of a case cannot express, against an exact model.
//!
//! One client writes the same random changes to two keyspaces of a fresh database, after the faults have stopped. In
//! between, it resizes, pauses, reopens and corrupts the database.
//!
//! **Invariant:** every result and report matches the model, and a corrupt blob costs exactly the keys that are listed.

use super::accessors::{Expected, Model};
use super::trials::may_lack_space;
use super::{Shared, merge_trial, serde_trial};
use crate::base::chooser::Salted;
use crate::check::secrets;
use crate::host::world;
use crate::{SimEnv, roll};
use aidb::env::{Disk, DiskFile, Env, OpenMode};
use aidb::lsm::DiskLimit;
use aidb::{
    Builder, DB, Durability, Engine, Keyspace, KeyspaceOptions, Options, Result, TransactionOptions, WriteBatch,
};
use std::path::Path;
use std::time::Duration;

const DIR: &str = "/api";
const KEYSPACE: &str = "second";
const ROUNDS: u32 = 4;
const OPERAND_TIME_BYTES: u64 = 8;
const TTL: Duration = Duration::from_secs(1 << 30);

pub(super) fn run(env: &SimEnv, shared: &Shared) {
    let workload = &shared.plan().workload;
    if !workload.checks_accessors || shared.failed() || may_lack_space(env) {
        return;
    }

    let random = Salted::new(roll(world().seed(), "api trial", 0));
    let options = Options { compaction_filter: None, ..workload.options.options(env.incarnation()) };
    let mut trial = ApiTrial { env, shared, options, random, model: Model::new(), merges: 0 };
    if let Err(error) = trial.session().and_then(|()| trial.session()).and_then(|()| trial.special_database()) {
        env.violation("error-without-cause", format!("the API trial failed on a healthy disk: {error}"));
    }
}

struct ApiTrial<'a> {
    env: &'a SimEnv,
    shared: &'a Shared,
    options: Options,
    random: Salted,
    model: Model,
    merges: u64,
}

impl ApiTrial<'_> {
    fn builder(&self) -> Builder {
        let builder = DB::builder(DIR).options(self.options.clone()).durability(Durability::Os);
        if let Some(bytes) = self.options.memory_bytes {
            builder.memory(bytes)
        } else {
            builder.compatible_with(aidb::Release::CURRENT)
        }
    }

    fn session(&mut self) -> Result<()> {
        let engine = self.builder().open_in(self.env.clone())?;
        let options = KeyspaceOptions {
            block_bytes: self.random.pick(&[None, Some(64)]),
            filter_bits_per_key: self.random.pick(&[None, Some(0), Some(10)]),
            ..KeyspaceOptions::default()
        };
        let keyspace = engine.keyspace(KEYSPACE, options)?;
        let view = self.builder().open_read_only_in(self.env.clone())?;

        for _ in 0..ROUNDS {
            for _ in 0..self.random.pick(&[1, 6]) {
                self.write(&engine, &keyspace)?;
            }
            self.maintain(&engine, &keyspace)?;
        }

        let key = self.key();
        let expected = Expected { shared: self.shared, model: &self.model, key: &key };
        expected.engine(&engine)?;
        expected.keyspace(&engine, &keyspace)?;
        let txn = engine.transaction(TransactionOptions::default());
        let readers = (engine.snapshot(), engine.iter(), txn, &view);
        let prints_key = secrets::prints_key(&[&self.builder(), &engine, &keyspace, &readers, &engine.statistics()]);
        self.shared.expect("a key is printed", prints_key, false);
        drop(readers);

        let seq = engine.visible_seq();
        engine.close()?;
        let exclusive =
            Engine::open_in(self.env.clone(), DIR, Options { error_if_exists: true, ..self.options.clone() });
        self.shared.expect("error_if_exists", exclusive.is_err(), true);

        self.shared.expect("refresh", view.refresh()?, seq);
        self.shared.expect("ReadOnly::keyspaces", view.keyspaces(), vec![KEYSPACE.to_owned()]);
        self.shared.expect("ReadOnly::verify", view.verify().is_sound(), true);
        self.shared.expect("ReadOnly::tables", view.tables()?.len() as u64 <= view.statistics().sstable_count, true);
        let rejected = [view.put(key, "").is_err(), view.delete(key).is_err(), view.write(WriteBatch::new()).is_err()];
        self.shared.expect("a read-only handle rejects writes", rejected, [true; 3]);
        expected.read_only(&view)
    }

    /// Runs one of the tests that need a database of their own.
    fn special_database(&mut self) -> Result<()> {
        self.without_wal()?;
        match self.random.below(8) {
            0..3 => merge_trial::run(self.env, self.shared, &self.options, &mut self.random),
            3..5 => serde_trial::run(self.env, self.shared, &self.options, &mut self.random),
            5 => self.sample_len(),
            _ => self.delete_corrupt_block(),
        }
    }

    /// Checks the key count of a database that is large enough to be sampled.
    fn sample_len(&mut self) -> Result<()> {
        const KEYS: u16 = 1200;
        let engine = Engine::open_in(self.env.clone(), "/sampled", Options { block_bytes: 64, ..Options::default() })?;
        engine.ingest((0..KEYS).map(|key| (key.to_be_bytes(), "value")))?;
        let deleted = self.random.pick(&[1, 300, KEYS]);
        engine.delete_range(&[0, 0][..]..&deleted.to_be_bytes()[..])?;

        let mut batch = WriteBatch::new();
        let changed = self.random.pick(&[1, 200]);
        for key in KEYS - changed..KEYS + changed {
            batch.put(key.to_be_bytes(), "overwritten");
            if key % 3 == 0 {
                batch.delete(key.to_be_bytes())
            } else {
                batch.put(key.to_be_bytes(), "")
            };
        }
        engine.write(batch)?;
        if self.random.one_in(2) {
            engine.flush()?;
        }

        // Four standard errors.
        let (exact, estimate) = (engine.iter().count() as u64, engine.approximate_len()?);
        let error_max = u64::from(KEYS + 2 * changed) / 8;
        self.shared.expect(
            "approximate_len",
            estimate,
            estimate.clamp(exact.saturating_sub(error_max), exact + error_max),
        );
        engine.close()
    }

    /// Checks that a corrupt block stops compactions only until a range delete covers it.
    fn delete_corrupt_block(&mut self) -> Result<()> {
        const CORRUPT_DIR: &str = "/corrupt-block";
        let options = Options {
            block_bytes: 64,
            block_cache_bytes: 0,
            l0_compaction_files: 2,
            l0_stall_files: 3,
            ..Options::default()
        };
        let engine = Engine::open_in(self.env.clone(), CORRUPT_DIR, options)?;
        engine.ingest((0..9u8).map(|key| ([key], self.incompressible(500))))?;
        self.corrupt_newest(CORRUPT_DIR, "sst").expect("the faults have stopped");

        engine.put([0], "")?;
        engine.put([8], "")?;
        let compacted = engine.force_compaction();
        self.shared.expect("compacting a corrupt block", compacted.is_err_and(|error| error.is_corruption()), true);
        for _ in 0..self.random.pick(&[0, 8]) {
            if let Err(error) = engine.put([0], "").and_then(|()| engine.flush()) {
                self.shared.expect("a full L0 reports the corruption", error.is_corruption(), true);
            }
        }

        engine.delete_range(&[2][..]..&[7][..])?;
        engine.force_compaction()?;
        let keys: Vec<_> = engine.iter().keys().collect::<Result<_>>()?;
        self.shared.expect("the keys around a deleted block", keys.concat(), vec![0, 1, 7, 8]);
        self.shared.expect("the integrity report", engine.validate_integrity()?.to_string().ends_with("sound"), true);
        engine.close()
    }

    fn incompressible(&mut self, bytes: usize) -> Vec<u8> {
        (0..bytes / 8).flat_map(|_| self.random.bits().to_le_bytes()).collect()
    }

    /// Checks that a flush and a close persist the writes of a database without a WAL, which has only one keyspace.
    fn without_wal(&self) -> Result<()> {
        let open = || {
            Engine::open_in(
                self.env.clone(),
                "/no-wal",
                Options { wal: false, durability: Durability::Buffered, ..self.options.clone() },
            )
        };
        let engine = open()?;
        self.shared.expect(
            "a keyspace without a WAL",
            engine.keyspace(KEYSPACE, KeyspaceOptions::default()).is_ok(),
            false,
        );
        engine.put("deleted", "")?;
        engine.flush()?;
        self.shared.expect("flushed_seq", engine.flushed_seq(), engine.visible_seq());

        engine.delete("deleted")?;
        for (key, value) in &self.model {
            engine.put(key, value)?;
        }
        engine.close()?;

        let engine = open()?;
        Expected { shared: self.shared, model: &self.model, key: b"deleted" }.engine(&engine)?;
        engine.close()
    }

    fn key(&mut self) -> [u8; 2] {
        [self.random.pick(&[0, 1, 0xff]), self.random.pick(&[0, 1, 0xff])]
    }

    fn write(&mut self, engine: &Engine<SimEnv>, keyspace: &Keyspace<SimEnv>) -> Result<()> {
        let key = self.key();
        let value = self.random.bits().to_le_bytes().repeat(self.random.pick(&[0, 1, 20, 300]));
        let old = self.model.get(&key[..]).cloned();
        let merged = [old.as_deref().unwrap_or_default(), &value].concat();

        let new = match self.random.below(8) {
            0 if self.random.one_in(4) => {
                self.model.clear();
                return engine.clear().and_then(|()| keyspace.clear());
            }
            0 => {
                self.model.retain(|other, _| other[0] != key[0]);
                return engine.delete_prefix(&key[..1]).and_then(|()| keyspace.delete_prefix(&key[..1]));
            }
            1 => {
                engine.merge(key, &value)?;
                keyspace.merge(key, &value)?;
                self.merges += 1;
                merged
            }
            2 => {
                let options = TransactionOptions { pessimistic: self.random.one_in(2), ..Default::default() };
                engine.try_transact_with(options, |txn| {
                    txn.merge(key, &value)?;
                    self.shared.expect("a transaction's own merge", txn.get(key)?.as_deref(), Some(&merged[..]));
                    txn.merge_in(keyspace, key, &value)
                })?;
                self.merges += 1;
                merged
            }
            3 => {
                let previous = keyspace.fetch_update(key, |_| Some(&value))?;
                self.shared.expect("fetch_update", previous.as_deref(), old.as_deref());
                self.shared.expect("compare_and_set", keyspace.compare_and_set(key, Some(b"wrong"), None)?, false);
                self.shared.expect("compare_and_set", engine.compare_and_set(key, old.as_deref(), Some(&value))?, true);
                value
            }
            4 => {
                engine.try_transact(|txn| txn.put_with_ttl(key, &value, TTL))?;
                self.shared.expect("ttl", engine.ttl(key)?.is_some_and(|left| TTL / 2 < left && left <= TTL), true);
                engine.put(key, &value)?;
                keyspace.ingest([(key, &value)])?;
                value
            }
            _ => {
                let mut batch = WriteBatch::with_capacity(64);
                batch.put("discarded", "");
                batch.clear();
                batch.put(key, &value);
                let mut rest = WriteBatch::new();
                rest.put_in(keyspace, key, &value);
                batch.append(&rest);
                let commit = engine.write(batch)?;
                self.shared.expect("the commit's sequence number", commit.seq, engine.visible_seq());
                engine.sync_to(commit.lsn)?;
                value
            }
        };
        self.model.insert(key.to_vec(), new);
        Ok(())
    }

    fn maintain(&mut self, engine: &Engine<SimEnv>, keyspace: &Keyspace<SimEnv>) -> Result<()> {
        let shared = self.shared;
        match self.random.below(7) {
            0 => {
                let budget = self.random.pick(&[None, Some(4 << 20)]);
                engine.set_memory(self.random.pick(&[4 << 10, 64 << 10]), self.random.pick(&[0, 1 << 20]))?;
                engine.set_memory_budget(budget)?;
                shared.expect("memory_budget", engine.memory_budget(), budget.map(|bytes| bytes as u64));
            }
            1 => {
                let _pause = engine.pause_compactions()?;
                let compactions = engine.statistics().compactions;
                self.env.sleep(Duration::from_secs(2));
                shared.expect("compactions during a pause", engine.statistics().compactions, compactions);
            }
            2 => {
                let dropped = engine.keyspace("dropped", KeyspaceOptions::default())?;
                shared.expect("a recreated keyspace is empty", dropped.is_empty()?, true);
                dropped.put("key", "value")?;
                if self.random.one_in(2) {
                    dropped.flush()?;
                }
                shared.expect(
                    "drop_keyspace",
                    (engine.drop_keyspace("dropped")?, engine.drop_keyspace("dropped")?),
                    (true, false),
                );
                shared.expect("a dropped keyspace rejects writes", dropped.put("key", "").is_err(), true);
                shared.expect("a dropped keyspace rejects reads", dropped.get("key").is_err(), true);
            }
            3 => {
                let limit = DiskLimit::new(self.random.pick(&[0, DiskLimit::BYTES_MIN]));
                engine.set_disk_limit(limit);
                shared.expect("disk_limit", engine.disk_limit(), limit);
                engine.reclaim_wal()?;
                engine.compact_in_steps(&mut |_| !self.random.one_in(4))?;
                engine.cleanup_wal()?;
                engine.flush()?;
                shared.expect("is_flush_overdue", engine.is_flush_overdue(), false);
                shared.expect("used_disk_bytes fits the limit", engine.used_disk_bytes() < DiskLimit::BYTES_MIN, true);
            }
            4 => self.check_sizes(engine, keyspace)?,
            5 => self.discard_corrupt_blob(engine)?,
            _ => {
                let mut txn = engine.transaction(TransactionOptions { bytes_max: 1000, ..Default::default() });
                let accepted = [txn.put("small", "").is_ok(), txn.put("large", [0; 1000]).is_ok()];
                shared.expect("a transaction's bytes_max", accepted, [true, false]);
                let mut batch = WriteBatch::new();
                batch.put("small", "");
                batch.put(vec![0; 1 << 20], "");
                shared.expect("a batch with an oversized key", engine.write(batch).is_ok(), false);
                keyspace.force_compaction()?;
            }
        }
        Ok(())
    }

    /// Checks the estimates after a full compaction, which makes them exact.
    fn check_sizes(&self, engine: &Engine<SimEnv>, keyspace: &Keyspace<SimEnv>) -> Result<()> {
        let shared = self.shared;
        let keys = self.model.len() as u64;
        engine.force_compaction()?;
        shared.expect("approximate_len", [engine.approximate_len()?, keyspace.approximate_len()?], [keys; 2]);
        let sizes = [engine.approximate_bytes(..)?, keyspace.approximate_bytes(..)?, engine.disk_usage().live_bytes];
        shared.expect("the size estimates are positive", sizes.map(|bytes| bytes > 0), [keys > 0; 3]);
        shared.expect("Keyspace::statistics", keyspace.statistics().disk_bytes > 0, keys > 0);
        shared.expect("Keyspace::levels", keyspace.levels().iter().any(|level| level.files > 0), keys > 0);

        // A compaction leaves operands unmerged once they exceed this limit, which some runs lower.
        let largest = self.model.values().map(Vec::len).max().unwrap_or(0) as u64;
        let operand_bytes_max = largest + self.merges * OPERAND_TIME_BYTES;
        let unmerged_max = if operand_bytes_max > self.env.limit("lsm.merge_run", 64 << 20) { self.merges } else { 0 };
        let report = engine.validate_integrity()?;
        let entries = report.entries.clamp(2 * keys, 2 * (keys + unmerged_max));
        shared.expect("the integrity report", (report.is_sound(), report.entries), (true, entries));
        Ok(())
    }

    /// Corrupts a value in a temporary keyspace, and then discards or overwrites it.
    fn discard_corrupt_blob(&mut self, engine: &Engine<SimEnv>) -> Result<()> {
        let shared = self.shared;
        let options = KeyspaceOptions { separated_value_bytes_min: Some(32), ..KeyspaceOptions::default() };
        let blobs = engine.keyspace("blobs", options)?;
        let value = self.incompressible(3200);
        engine.force_compaction()?;
        let mut batch = WriteBatch::new();
        batch.put_in(&blobs, "intact", &value[..100]);
        batch.put_in(&blobs, "lost", &value);
        engine.write(batch)?;
        blobs.force_compaction()?;
        self.corrupt_newest(DIR, "val").expect("the faults have stopped");

        let names = |values: Vec<aidb::lsm::CorruptValue>| {
            Vec::from_iter(values.into_iter().map(|value| (value.keyspace, value.key)))
        };
        let lost = vec![("blobs".to_owned(), b"lost".to_vec())];
        shared.expect("find_corrupt_values", &names(engine.find_corrupt_values()?), &lost);
        if self.random.one_in(2) {
            shared.expect("discard_corrupt_values", &names(engine.discard_corrupt_values()?), &lost);
        } else {
            blobs.delete("lost")?;
            engine.compact_corrupt_blob_files()?;
        }
        shared.expect("a discarded value", blobs.get("lost")?.as_deref(), None);
        shared.expect("its neighbor", blobs.get("intact")?.as_deref(), Some(&value[..100]));
        shared.expect("corrupt files after a discard", engine.corruption_errors().len(), 0);
        engine.drop_keyspace("blobs").map(drop)
    }

    fn corrupt_newest(&self, dir: &str, extension: &str) -> std::io::Result<()> {
        let paths = self.env.disk().list(dir.as_ref())?.into_iter().map(|entry| Path::new(dir).join(entry.name));
        let newest = paths.filter(|path| path.extension().is_some_and(|found| found == extension)).max();
        let file = self.env.disk().open(&newest.expect("such a file was written"), OpenMode::ReadWrite)?;
        file.write_at(b"corrupted", file.len()? / 2)
    }
}
