//! The calls that change how the data is stored, but never what a read returns.

use super::client::Caller;
use super::op::{Maintenance, Span};
use super::raw::on_keyspace;
use super::repair::has_injected_corruption;
use crate::check::history::Promise;
use crate::check::secrets;
use crate::check::value::KeyId;
use aidb::{Result, TransactionOptions};
use aidb_engine::lsm::DiskLimit;
use aidb_sim::Simulated;
use aidb_sim::host::block_on;

impl Caller<'_> {
    pub(super) fn flush(&self) {
        self.shared.durability_barrier(self.id, "flush", Promise::Power, || match self.async_db() {
            Some(db) => block_on(db.run(|engine| engine.flush())),
            None => self.opened.engine.flush(),
        });
    }

    pub(super) fn compact(&self) {
        let Caller { shared, id, .. } = *self;
        let engine = &self.opened.engine;
        shared.durability_barrier(id, "force_compaction", Promise::None, || {
            let key = self.workload().options.key(self.env.incarnation());
            engine.force_compaction()?;
            let keys = engine.statistics().keys;
            if keys.iter().any(|usage| usage.key != key) {
                let message =
                    format!("step {id}: a full compaction with encryption key {key} left others in use: {keys:?}");
                shared.fail("old-key", message);
            }
            Ok(())
        });
    }

    pub(super) fn compact_range(&self, start: KeyId, end: KeyId) {
        let range = Span::half_open(start, end).resolve(self.keys()).byte_bounds(self.keys());
        let keyspace = self.part_of(start).space.keyspace();
        self.shared.durability_barrier(
            self.id,
            "compact_range",
            Promise::None,
            || on_keyspace!(keyspace, &self.opened.engine, handle => handle.compact_range::<&[u8]>(range)),
        );
    }

    /// Runs the engine's integrity check and records every error.
    pub(super) fn verify(&self) {
        let problems = self.opened.engine.validate_integrity().map_or_else(|error| vec![error], |it| it.problems);
        for problem in problems {
            self.shared.record_error(|| format!("validate_integrity in step {}", self.id), &problem);
        }
        self.verify_indexes();
    }

    pub(super) fn verify_indexes(&self) {
        match self.part_of(0).space.index_problems() {
            Ok(problems) if problems.is_empty() => {}
            Ok(problems) => self.shared.fail("wrong-read", format!("step {}: wrong index: {problems:?}", self.id)),
            Err(error) => self.shared.record_error(|| format!("check_indexes in step {}", self.id), &error),
        }
    }

    pub(super) fn maintain(&self, maintenance: Maintenance) {
        let name = format!("{maintenance:?}");
        self.shared.durability_barrier(self.id, &name, Promise::None, || self.try_maintain(maintenance));
    }

    fn try_maintain(&self, maintenance: Maintenance) -> Result<()> {
        let (shared, engine) = (self.shared, &self.opened.engine);
        let parts = self.opened.spaces.all();
        let keyspace = parts[parts.len() - 1].space.keyspace();
        let is_alone = self.workload().clients() == 1;
        match maintenance {
            Maintenance::FlushKeyspace => on_keyspace!(keyspace, engine, handle => handle.flush())?,
            Maintenance::CompactKeyspace => on_keyspace!(keyspace, engine, handle => handle.force_compaction())?,
            Maintenance::CompactInSteps { steps_max } => {
                let mut steps = 0..steps_max % 8;
                engine.compact_in_steps(&mut |_| steps.next().is_some())?;
            }
            Maintenance::ReclaimWal => engine.reclaim_wal()?,
            Maintenance::CleanUpWal => _ = engine.cleanup_wal()?,
            Maintenance::SetMemory { is_small, has_cache } => {
                engine.set_memory(if is_small { 4 << 10 } else { 64 << 10 }, if has_cache { 1 << 20 } else { 0 })?;
            }
            Maintenance::SetMemoryBudget(is_set) => {
                engine.set_memory_budget(is_set.then_some(4 << 20))?;
                shared.expect("memory_budget", engine.memory_budget().is_some() == is_set || !is_alone, true);
            }
            Maintenance::SetDiskLimit(is_set) => {
                let limit = DiskLimit::new(if is_set { DiskLimit::BYTES_MIN } else { 0 });
                engine.set_disk_limit(limit);
                shared.expect("disk_limit", engine.disk_limit() == limit || !is_alone, true);
            }
            Maintenance::FindCorruptValues if has_injected_corruption() => engine.compact_corrupt_blob_files()?,
            Maintenance::FindCorruptValues => {
                let found = engine.find_corrupt_values()?.len();
                if !has_injected_corruption() && !self.has_failed_reads() {
                    shared.expect("find_corrupt_values", found, 0);
                }
            }
            Maintenance::ReadStatistics => self.read_statistics()?,
        }
        Ok(())
    }

    fn has_failed_reads(&self) -> bool {
        super::repair::failed_reads(self.env) > 0
    }

    /// Checks what must hold for the estimates and reports at any moment.
    fn read_statistics(&self) -> Result<()> {
        let (shared, engine) = (self.shared, &self.opened.engine);
        let flushed_seq = engine.flushed_seq();
        let statistics = engine.statistics();
        shared.expect("flushed_seq is visible", flushed_seq <= engine.visible_seq(), true);
        shared.expect(
            "sstable_count",
            statistics.sstable_count,
            statistics.levels.iter().map(|level| level.files).sum(),
        );
        let text = statistics.to_string();
        shared.expect("a printed ratio is undefined", text.contains("NaN") || text.contains("inf"), false);

        let keyspace = self.part_of(0).space.keyspace();
        let readers = (engine.snapshot(), engine.iter(), engine.transaction(TransactionOptions::default()));
        shared.expect("a key is printed", secrets::prints_key(&[engine, &keyspace, &readers, &statistics]), false);

        let levels = keyspace.map_or(statistics.levels.len(), |keyspace| keyspace.levels().len());
        shared.expect("levels", levels, statistics.levels.len());
        let usage = engine.disk_usage();
        let estimates = [engine.used_disk_bytes(), usage.live_bytes, usage.pinned_bytes];
        shared.expect("an estimate has wrapped around", estimates.iter().any(|bytes| *bytes > 1 << 40), false);

        engine.prefetch(self.keys().bytes(0));
        engine.is_flush_overdue();
        on_keyspace!(keyspace, engine, handle => handle.approximate_len().and(handle.approximate_bytes(..))).map(drop)
    }
}
