//! [`Budget`] divides [`Options::memory_bytes`] among the engine's components. `core::memory` enforces the result.
//!
//! | Share | Used for |
//! |---|---|
//! | 1/8 | the active memtables of all keyspaces |
//! | 9/32 | two immutable memtables, each of which may slightly exceed its target size |
//! | 1/16, and a buffer for each thread | flushes and compactions: read-ahead, and the index of the table being written |
//! | actual size | open tables, memtables pinned only by iterators, and memory charged by the application |
//! | the remainder, at least 1/16 | the block cache |

use super::options::Options;
use aidb_env::{Env, memory_limit};

/// Minimum memory budget, enough for up to three flush and compaction threads.
pub const MEMORY_BYTES_MIN: usize = 4 << 20;
/// Memory for one flush or compaction's write buffer and blocks.
const JOB_BYTES: u64 = 320 << 10;
/// Lower bounds on table and level sizes under a small budget, because every file costs syncs.
const TABLE_BYTES_MIN: u64 = 4 << 20;
const LEVEL_BYTES_MIN: u64 = 32 << 20;
/// Memory limit for unpartitioned indexes and filters below L0, so that the database can be reopened with a much
/// smaller budget.
const UNPARTITIONED_BYTES_MAX: u64 = 16 << 20;

/// Memtables grow with the budget only up to this size, which bounds the log replay at open.
const GROWN_MEMTABLE_BYTES_MAX: usize = 256 << 20;

/// Memory that an offline job needs for code, stacks and I/O buffers.
const OFFLINE_OVERHEAD_BYTES: u64 = 24 << 20;

/// A memory budget, divided into shares.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct Budget {
    pub(in crate::lsm) bytes: u64,
    /// Number of compaction threads.
    threads: u64,
}

impl Budget {
    pub(in crate::lsm) fn new(bytes: u64, options: &Options) -> Budget {
        Budget { bytes, threads: options.background_threads as u64 }
    }

    pub(in crate::lsm) fn of(options: &Options) -> Option<Budget> {
        Some(Budget::new(options.memory_bytes? as u64, options))
    }

    /// Returns the minimum budget for the configured number of threads.
    pub(super) fn bytes_min(options: &Options) -> u64 {
        (MEMORY_BYTES_MIN as u64).max((options.background_threads as u64 + 1) << 20)
    }

    pub(in crate::lsm) fn active_memtable_bytes(self) -> u64 {
        self.bytes / 8
    }

    pub(in crate::lsm) fn full_memtable_bytes(self) -> u64 {
        self.bytes / 32 * 9
    }

    /// Returns the memory budgeted for each flush or compaction.
    pub(in crate::lsm) fn job_bytes(self) -> u64 {
        JOB_BYTES + self.bytes / 16 / (self.threads + 1)
    }

    /// Returns the index size at which a compaction starts a new output table.
    pub(in crate::lsm) fn builder_bytes(self) -> u64 {
        self.bytes / 32 / self.threads
    }

    /// Returns the read-ahead limit per cursor. An L0 compaction uses about a dozen cursors.
    pub(in crate::lsm) fn ahead_bytes(self) -> u64 {
        self.bytes / 512 / self.threads
    }

    /// Returns the memory limit for unpartitioned indexes and filters. Above it, all new tables are partitioned.
    pub(in crate::lsm) fn unpartitioned_bytes(self) -> u64 {
        self.bytes / 8
    }

    /// The part of [`unpartitioned_bytes`](Self::unpartitioned_bytes) available below L0. The rest is reserved for L0,
    /// whose filters are checked on every lookup.
    pub(in crate::lsm) fn unpartitioned_bytes_below(self) -> u64 {
        (self.bytes / 32).min(UNPARTITIONED_BYTES_MAX)
    }

    /// Returns the memory usage at which unpartitioned tables get rewritten. Only tables that predate this budget can
    /// reach it.
    pub(in crate::lsm) fn unpartitioned_bytes_tolerated(self) -> u64 {
        self.bytes / 4
    }

    /// Returns the block cache capacity that remains after the fixed shares and `used_bytes`.
    pub(in crate::lsm) fn cache_bytes(self, used_bytes: u64) -> u64 {
        let fixed = self.active_memtable_bytes() + self.full_memtable_bytes() + (self.threads + 1) * self.job_bytes();
        // Allow for allocators rounding block sizes up by as much as a quarter.
        let remaining = self.bytes.saturating_sub(fixed.saturating_add(used_bytes)) / 6 * 5;
        // Resize in coarse steps, because each resize discards some of the cache's access history.
        let step = self.bytes / 64;
        (remaining - remaining % step).max(self.bytes / 16)
    }
}

impl Options {
    /// Returns these options with a budget for an offline job, such as a restore, if the process has a container memory
    /// limit. The budget is a third of the usable memory, because such a job may open two engines.
    #[doc(hidden)]
    #[must_use]
    pub fn within_container(self, env: &Env) -> Options {
        let Some(limit) = memory_limit::container_bytes(env) else { return self };
        let share = (limit.saturating_sub(OFFLINE_OVERHEAD_BYTES) / 3).max(Budget::bytes_min(&self));
        let share = usize::try_from(share).unwrap_or(usize::MAX);
        Options { memory_bytes: Some(self.memory_bytes.map_or(share, |bytes| bytes.min(share))), ..self }
    }

    /// Returns these options under a budget of `bytes`, with the sizes that are at their defaults grown to use it.
    pub(in crate::lsm) fn sized_for(mut self, bytes: usize) -> Options {
        let default = Options::default();
        self.memory_bytes = Some(bytes);
        if self.block_cache_bytes == default.block_cache_bytes {
            self.block_cache_bytes = bytes;
        }

        if self.memtable_bytes == default.memtable_bytes && self.level_bytes_base == default.level_bytes_base {
            let share = Budget::new(bytes as u64, &self).active_memtable_bytes() as usize;
            self.memtable_bytes = share.clamp(default.memtable_bytes, GROWN_MEMTABLE_BYTES_MAX);
            self.level_bytes_base = (self.memtable_bytes * default.l0_compaction_files) as u64;
        }
        self
    }

    /// Scales the sizes down to fit the budget. Tables and levels shrink along with the memtables, so that each
    /// compaction needs little disk space.
    pub(in crate::lsm) fn within_budget(self) -> Options {
        let Some(budget) = Budget::of(&self) else { return self };
        let memtable_bytes = budget.active_memtable_bytes();
        Options {
            memtable_bytes: self.memtable_bytes.min(memtable_bytes as usize),
            table_bytes: self.table_bytes.min(memtable_bytes.max(TABLE_BYTES_MIN)),
            level_bytes_base: self.level_bytes_base.min(memtable_bytes.saturating_mul(16).max(LEVEL_BYTES_MIN)),
            ..self
        }
    }

    /// Returns the initial block cache capacity. With a budget it is never zero, because index partitions need the
    /// cache.
    pub(in crate::lsm) fn first_cache_bytes(&self) -> u64 {
        let configured = self.block_cache_bytes as u64;
        Budget::of(self).map_or(configured, |budget| configured.max(1 << 20).min(budget.cache_bytes(0)))
    }
}
