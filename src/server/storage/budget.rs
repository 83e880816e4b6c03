//! The disk engine's memory budget, and the server memory charged against it.
//!
//! Every share is a part of the process's memory *limit*, or of the *budget* that follows from it. The shares overlap,
//! because the caches shrink when something else needs their memory.
//!
//! | Share | Size | Reason |
//! |---|---|---|
//! | [`BUDGET`] | 5/8 of the limit less the program, or `maxmemory` if lower | without page cache, every log or table read would hit the disk |
//! | [`COMPANIONS`] | 1/6 of the budget | they displace the engine's cache, which must keep the larger part |
//! | [`RESYNC`] | 1/8 of the budget, twice | a cache's backlog and snapshot, for which its volume has little room |
//! | [`BLOCK_ROUNDING`] | 1/5 on top of cached blocks | the allocator rounds each block up, as the engine assumes |
//! | [`UNCOUNTED`] | 1/4 of the limit less the budget | some fragmentation is normal, and should not cost cache |
//! | [`MARGIN`] | 1/16 of the limit, plus the program | the pool cannot see socket buffers and errors in estimates |
//! | [`QUIET_MARGIN`] | 1/32 of the limit, plus a quiet program | with one request, only one estimate can be wrong |
//! | [`POOL_FLOOR`] | 1/8 of the limit | a server whose dataset has outgrown RAM must stay usable |
//! | [`POOL_SHARED`] | 1/2 of what the caches and the margin leave | the request with priority needs the rest to finish |
//! | [`STATE_IGNORED`] | 1/4 of the limit | up to here, shrinking the caches makes room for subscriptions and the like |
//! | [`STATE_AND_ENGINE`] | 7/8 of the limit | beyond that, the budget shrinks to leave the pool its floor |
//! | [`STATE_STEP`] | 1/32 of the limit | rounding that state up keeps changes of the budget rare |
//! | [`UNSHRINKABLE`] | 1/2 of the budget | what the engine still holds once its caches have shrunk |
//!
//! Once a second the server charges its other memory to the budget, which shrinks the engine's cache. That memory
//! consists of *companions* (cached per-collection state), client buffers, Lua, the Raft log and any remaining
//! allocator pages. Small containers also limit the thread count.

use crate::config::{Config, EngineKind};
use crate::error::{ServerError, failure};
use crate::os::{allocator, system_memory};
use aidb_consensus::runtime::Runtime;
use aidb_engine::lsm::{MEMORY_BYTES_MIN, Statistics};
use aidb_env::Env;
use aidb_env::planted;

/// The smallest process memory limit that the disk engine supports.
const ALLOWED_BYTES_MIN: u64 = 32 << 20;
/// Memory reserved for code and thread stacks.
const PROGRAM_BYTES: u64 = 16 << 20;
/// What the program needs while it runs a single request.
const QUIET_PROGRAM_BYTES: u64 = 6 << 20;
/// A client's share of socket buffers and thread stacks.
const CLIENT_BYTES: u64 = 64 << 10;
/// Below this budget the allocator returns free pages quickly.
const THRIFTY_BYTES_MAX: usize = 1 << 30;
/// Below this memory limit, the process gets one spare thread per [`ALLOWED_BYTES_PER_THREAD`]. Each thread uses about
/// an eighth of that amount.
const SMALL_PROCESS_BYTES_MAX: u64 = 512 << 20;
const ALLOWED_BYTES_PER_THREAD: u64 = 1 << 20;

// The module's table explains these.
const BUDGET: Share = Share(5, 8);
const COMPANIONS: Share = Share(1, 6);
const RESYNC: Share = Share(1, 8);
const BLOCK_ROUNDING: Share = Share(1, 5);
const UNCOUNTED: Share = Share(1, 4);
const MARGIN: Share = Share(1, 16);
const QUIET_MARGIN: Share = Share(1, 32);
const POOL_FLOOR: Share = Share(1, 8);
const POOL_SHARED: Share = Share(1, 2);
const STATE_IGNORED: Share = Share(1, 4);
const STATE_AND_ENGINE: Share = Share(7, 8);
const STATE_STEP: Share = Share(1, 32);
const UNSHRINKABLE: Share = Share(1, 2);

/// A fraction, as its numerator and denominator.
#[derive(Clone, Copy)]
struct Share(u64, u64);

impl Share {
    fn of(self, bytes: u64) -> u64 {
        bytes / self.1 * self.0
    }

    /// Returns the amount of which `bytes` are this share.
    fn whole(self, bytes: u64) -> u64 {
        bytes / self.0 * self.1
    }
}

/// Returns the engine's budget in bytes. `allowed` is the process's memory limit, if known.
pub(super) fn budget_bytes(config: &Config, allowed: Option<u64>) -> Option<usize> {
    planted!("server_budget_ignored" => return None);
    let of_setting = Some(config.max_memory().bytes).filter(|bytes| *bytes > 0);
    let of_process = allowed.map(|allowed| BUDGET.of(allowed.saturating_sub(PROGRAM_BYTES)));
    let bytes = of_setting.into_iter().chain(of_process).min()?;
    // Clamp instead of failing, because earlier releases accepted any `maxmemory`.
    Some(usize::try_from(bytes).unwrap_or(usize::MAX).max(MEMORY_BYTES_MIN))
}

/// Returns the largest budget that fits beside `state_bytes` of subscriptions and the like. It exceeds the usual budget
/// until they take about half of the memory.
pub(super) fn budget_beside(state_bytes: u64, allowed: u64) -> usize {
    if state_bytes <= STATE_IGNORED.of(allowed) {
        return usize::MAX;
    }
    let state_bytes = state_bytes.next_multiple_of(STATE_STEP.of(allowed));
    let free_bytes = STATE_AND_ENGINE.of(allowed).saturating_sub(PROGRAM_BYTES + state_bytes);
    usize::try_from(UNSHRINKABLE.whole(free_bytes)).unwrap_or(usize::MAX).max(MEMORY_BYTES_MIN)
}

/// Fails if the memory limit `allowed` is too low for the disk engine.
pub(super) fn check_allowed(allowed: Option<u64>) -> Result<(), ServerError> {
    match allowed {
        Some(bytes) if bytes < ALLOWED_BYTES_MIN => Err(failure!(
            "this process is limited to {} MiB of memory, but the aidb engine needs {} MiB at least: raise the \
             limit of its container or service",
            bytes >> 20,
            ALLOWED_BYTES_MIN >> 20
        )),
        _ => Ok(()),
    }
}

/// Makes the allocator return free pages at once until the budget is [announced](announce). Recovery reads large log
/// frames several times, and the memtables are mapped, so they cannot reuse the freed buffers.
pub(crate) fn prepare_recovery(config: &Config) {
    let budget = || budget_bytes(config, system_memory::allowed_bytes(&Env::current()));
    if config.engine == EngineKind::Aidb
        && allocator::figures().is_some()
        && budget().is_some_and(|bytes| bytes < THRIFTY_BYTES_MAX)
    {
        allocator::set_purging(true);
    }
}

/// Prepares the process for a new `budget`, and warns if that is more than `maxmemory`.
pub(super) fn announce(config: &Config, budget: Option<usize>) {
    if budget.is_some_and(|bytes| bytes < THRIFTY_BYTES_MAX) {
        allocator::minimize_retention();
    }
    if (1..MEMORY_BYTES_MIN as u64).contains(&config.max_memory().bytes) {
        let least = MEMORY_BYTES_MIN >> 20;
        tracing::warn!(minimum_mb = %least, "maxmemory is too low for the aidb engine; using the minimum");
    }
}

/// Limits the thread count if the memory limit `allowed` is low.
pub(super) fn limit_threads(allowed: Option<u64>) {
    if let Some(bytes) = allowed
        && bytes < SMALL_PROCESS_BYTES_MAX
    {
        Runtime::limit_threads((bytes / ALLOWED_BYTES_PER_THREAD) as usize, allocator::minimize_thread_retention);
    }
}

/// Returns the limit for companions under a `budget`.
pub(super) fn companion_bytes_max(budget: u64) -> usize {
    COMPANIONS.of(budget) as usize
}

/// Returns the limit for a cache's replication backlog, and for a snapshot that it reads ahead, under a `budget`.
pub(super) fn resync_bytes_max(budget: u64) -> u64 {
    RESYNC.of(budget)
}

/// The transient memory pool's limits, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PoolLimits {
    pub(super) shared: usize,
    pub(super) hard: usize,
    /// The hard limit once temporary memory outside the pool has been freed.
    pub(super) potential: usize,
}

/// Returns the memory that the pool leaves for the program, socket buffers and errors in the estimates.
fn margin_bytes(allowed: u64) -> u64 {
    MARGIN.of(allowed) + PROGRAM_BYTES
}

/// Returns how much of the margin one request may borrow, while there are `clients` and the others hold `other_bytes`.
/// A quiet server has few threads and socket buffers, and only one estimate can be wrong.
pub(super) fn spare_margin_bytes(allowed: u64, clients: usize, other_bytes: usize) -> u64 {
    let kept = QUIET_MARGIN.of(allowed) + QUIET_PROGRAM_BYTES + clients as u64 * CLIENT_BYTES + other_bytes as u64;
    margin_bytes(allowed).saturating_sub(kept)
}

/// Computes the pool's limits from what is left of `allowed` after the `held` bytes, of which `temporary` may soon be
/// freed. Unless the caches are shrunk, they may still grow to fill the engine's `budget`. The request with priority has
/// `borrowed` part of the margin.
pub(super) fn pool_limits(
    allowed: u64,
    budget: u64,
    held: u64,
    temporary: u64,
    is_shrunk: bool,
    borrowed: u64,
) -> PoolLimits {
    let usable = (allowed + borrowed).saturating_sub(margin_bytes(allowed));
    let remaining_after =
        |taken: u64| usize::try_from(usable.saturating_sub(taken).max(POOL_FLOOR.of(allowed))).unwrap_or(usize::MAX);
    let beside_caches = remaining_after(held.max(budget) + borrowed);
    PoolLimits {
        shared: POOL_SHARED.of(beside_caches as u64) as usize,
        hard: if is_shrunk { remaining_after(held) } else { beside_caches },
        potential: remaining_after(held - temporary),
    }
}

/// The disk engine's memory usage by component, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryParts {
    pub(crate) budget: u64,
    pub(crate) memtables: u64,
    pub(crate) blocks: u64,
    pub(crate) indexes: u64,
    pub(crate) compactions: u64,
    pub(crate) records: u64,
    pub(crate) companions: u64,
    pub(crate) raft_log: u64,
}

impl MemoryParts {
    /// Fills in the engine's components from its statistics, leaving the rest at 0.
    pub(super) fn of(engine: &Statistics) -> MemoryParts {
        let block_bytes = engine.cache_bytes.saturating_sub(engine.partition_bytes);
        MemoryParts {
            budget: engine.memory_budget_bytes,
            memtables: engine.memtable_bytes + engine.immutable_memtable_bytes + engine.held_memtable_bytes,
            blocks: block_bytes + BLOCK_ROUNDING.of(block_bytes),
            indexes: engine.pinned_bytes + engine.partition_bytes,
            compactions: engine.background_memory_bytes,
            records: 0,
            companions: 0,
            raft_log: 0,
        }
    }

    pub(super) fn total(self) -> u64 {
        self.memtables + self.blocks + self.indexes + self.compactions + self.records + self.companions + self.raft_log
    }

    /// Returns the memory to charge to the engine. `overhead` covers clients and Lua, and `active` is the size of the
    /// allocator's active pages.
    pub(super) fn charge(self, overhead: u64, active: Option<u64>, allowed: Option<u64>) -> u64 {
        // Memtables are mapped, so the allocator does not count them.
        let known = self.total() - self.memtables + overhead;
        let unknown = active.map_or(0, |active| active.saturating_sub(known));
        let tolerated = allowed.map_or(u64::MAX, |allowed| UNCOUNTED.of(allowed.saturating_sub(self.budget)));
        self.companions + self.raft_log + overhead + unknown.saturating_sub(tolerated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_gets_what_the_engine_leaves() {
        let limits = |held: u64, is_shrunk| {
            let limits = pool_limits(256 << 20, 150 << 20, held << 20, 30 << 20, is_shrunk, 0);
            [limits.shared >> 20, limits.hard >> 20, limits.potential >> 20]
        };
        assert_eq!(limits(40, false), [37, 74, 214]);
        assert_eq!(limits(40, true), [37, 184, 214]);
        assert_eq!(limits(300, true), [16, 32, 32]);
    }

    #[test]
    fn only_a_quiet_server_lends_its_margin() {
        let limits = |clients, other_bytes| {
            let borrowed = spare_margin_bytes(256 << 20, clients, other_bytes);
            let limits = pool_limits(256 << 20, 150 << 20, 0, 0, true, borrowed);
            [limits.shared >> 20, limits.hard >> 20]
        };
        assert_eq!(limits(1, 0), [37, 241]);
        assert_eq!(limits(1000, 0), [37, 224]);
        assert_eq!(limits(2, 20 << 20), [37, 224]);
    }

    #[test]
    fn the_budget_is_the_lower_of_setting_and_container() {
        let mut config = Config::default();
        assert_eq!(budget_bytes(&config, None), None);
        assert_eq!(budget_bytes(&config, Some(128 << 20)), Some(70 << 20));

        config.set("maxmemory", "60mb").unwrap();
        assert_eq!(budget_bytes(&config, Some(128 << 20)), Some(60 << 20));
        assert_eq!(budget_bytes(&config, Some(48 << 20)), Some(20 << 20));

        config.set("maxmemory", "1").unwrap();
        assert_eq!(budget_bytes(&config, None), Some(MEMORY_BYTES_MIN));
    }

    #[test]
    fn a_container_that_is_too_small_is_refused_with_the_figure() {
        assert!(check_allowed(None).is_ok() && check_allowed(Some(32 << 20)).is_ok());
        let refusal = check_allowed(Some(24 << 20)).unwrap_err().to_string();
        assert!(refusal.contains("limited to 24 MiB") && refusal.contains("32 MiB at least"), "{refusal}");
    }

    #[test]
    fn memory_that_nobody_has_counted_is_charged_in_a_container() {
        let parts = MemoryParts {
            budget: 600,
            memtables: 200,
            records: 100,
            companions: 30,
            ..MemoryParts::of(&Statistics::default())
        };
        assert_eq!(parts.charge(5, Some(235), Some(1000)), 35);
        assert_eq!(parts.charge(5, Some(300), Some(1000)), 100);
        assert_eq!(parts.charge(5, Some(300), None), 35);
    }
}
