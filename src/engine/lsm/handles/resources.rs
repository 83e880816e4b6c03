//! APIs for managing an engine's memory and disk space. See `core::memory` and `core::disk_space`.

use super::db::DB;
use crate::base::Result;
use crate::lsm::config::options::{KeyspaceOptions, Options};
use crate::lsm::core::compaction::ManualCompaction;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

impl DB {
    /// Resizes the default keyspace's memtable and the block cache. A [memory budget](Options::memory_bytes) may impose
    /// lower limits.
    ///
    /// Excess blocks are evicted immediately, and an oversized memtable is flushed on the next write. This cannot
    /// enable a block cache that was disabled at open.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `memtable_bytes` is out of the range of
    /// [`Options::memtable_bytes`], or the engine is closed.
    pub fn set_memory(&self, memtable_bytes: usize, block_cache_bytes: usize) -> Result<()> {
        let core = self.core();
        let overrides = KeyspaceOptions { memtable_bytes: Some(memtable_bytes), ..KeyspaceOptions::default() };
        overrides.over(&core.options).validate()?;
        self.set_cache_bytes(block_cache_bytes);

        core.check_caller()?;
        core.run_as_leader(|leader| {
            core.check_running()?;
            leader.memtables.configure(core, core.tree.id, overrides);
            Ok(())
        })
    }

    /// Changes [`Options::block_cache_bytes`].
    #[doc(hidden)]
    pub fn set_cache_bytes(&self, bytes: usize) {
        let core = self.core();
        core.memory.set_wanted_cache_bytes(bytes as u64);
        core.fit_cache();
    }

    /// Changes [`Options::background_bytes_per_second`], including for running jobs.
    #[doc(hidden)]
    pub fn set_background_rate(&self, bytes_per_second: u64) {
        self.core().limiter.set_rate(bytes_per_second);
    }

    /// Also moves values of exactly `bytes` to blob files, if value separation is enabled and they were written in bulk
    /// and in key order. Compactions then skip a large object's chunks, while a point read still fetches only one.
    /// Only the first call has an effect.
    #[doc(hidden)]
    pub fn separate_chunks(&self, bytes: usize) {
        self.core().chunk_bytes.get_or_init(|| bytes);
    }

    /// Changes [`Options::memory_bytes`].
    ///
    /// The cache shrinks at once. In the background, the largest memtables are flushed until the rest fit, and tables
    /// whose indexes no longer fit are rewritten. An engine that was opened without a budget and without a block cache
    /// continues without a cache.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the budget is too small; the engine is closed or
    /// poisoned.
    pub fn set_memory_budget(&self, memory_bytes: Option<usize>) -> Result<()> {
        let core = self.core();
        Options { memory_bytes, ..core.options.clone() }.validate()?;
        core.check_caller()?;

        core.run_as_leader(|leader| -> Result<()> {
            core.check_running()?;
            core.memory.set_budget(memory_bytes);
            leader.memtables.apply_budget(core);

            // Level size targets depend on the budget, so recompute them.
            let mut state = core.state.lock();
            state.options = core.options_with(&KeyspaceOptions::default());
            for (keyspace, _) in leader.memtables.iter() {
                core.publish(&mut state, keyspace);
            }
            drop(state);

            leader.shrink_to_budget(core);
            Ok(())
        })?;

        core.chunks.release();
        core.fit_cache();
        core.wake_for_memory();
        Ok(())
    }

    /// Returns the memory budget in bytes, if there is one.
    #[doc(hidden)]
    pub fn memory_budget(&self) -> Option<u64> {
        self.core().budget().map(|budget| budget.bytes)
    }

    /// Sets how much of the budget the application itself uses. The block cache shrinks accordingly.
    #[doc(hidden)]
    pub fn charge_memory(&self, bytes: u64) {
        let core = self.core();
        core.memory.charge(bytes);
        core.fit_cache();
    }

    /// Returns the block cache.
    #[doc(hidden)]
    pub fn block_cache(&self) -> &crate::lsm::reads::cache::BlockCache {
        &self.core().cache
    }

    /// Returns the cache capacity left over after index partitions, in bytes.
    #[doc(hidden)]
    pub fn spare_cache_bytes(&self) -> usize {
        self.core().memory.spare_cache_bytes() as usize
    }

    /// Returns a flag that is set while the free space of the disk is below the
    /// [reserve](crate::Statistics::disk_reserve_bytes). The caller should then refuse writes that add data, so that
    /// deletes can still free space.
    #[doc(hidden)]
    pub fn nearly_full_flag(&self) -> Arc<AtomicBool> {
        self.core().gauge.nearly_full_flag()
    }

    /// Measures free space and updates the nearly-full flag, which an idle engine does not do by itself. Returns the
    /// reserve in bytes.
    #[doc(hidden)]
    pub fn measure_disk(&self) -> u64 {
        self.core().measure_disk_space().reserve_bytes
    }

    /// Flushes, then rewrites every table, one at a time. Unlike [`force_compaction`](Self::force_compaction), this
    /// lets other compactions run and needs little free space. Before each step, `keep_going` receives the number of
    /// bytes remaining and can return false to stop.
    ///
    /// After a stop, an error or a restart, the next call resumes the work. Once `keep_going` has accepted 0 bytes
    /// left, that call goes on to compact what was written in the meantime, so the count may rise once more.
    ///
    /// # Errors
    /// A flush or compaction failed; nothing is lost.
    pub fn compact_in_steps(&self, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<()> {
        ManualCompaction::in_steps(self.core(), keep_going)
    }
}
