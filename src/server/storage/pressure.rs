//! [`MemoryPressure`]: sizes the [`MemoryPool`] from the process's memory limit, and makes room when it runs short.
//!
//! A request that does not fit within the pool's shared limit queues for *priority*, which one client has at a time and
//! which lets it reserve up to the hard limit. If that is not enough either, the server escalates:
//!
//! 1. It shrinks its caches, which raises the hard limit, and returns free pages to the OS if they are in the way.
//! 2. The request waits for other clients to release memory, and for the memtables to be flushed.
//! 3. Stalled clients, which hold memory but have hardly sent or read anything for seconds, are disconnected.
//! 4. If the server is otherwise quiet, the request borrows part of the safety margin.
//! 5. The request is rejected, at once if it could only fit by taking memory from clients that queue behind it.
//!
//! The queue itself has no deadline, so small requests may overtake it, within a part of the safety margin.
//!
//! **Invariant:** every wait ends. A waiting session holds no key locks and keeps sending its replies. There are also
//! time limits on how long a client may hold priority, and on how long it may wait while holding it. **Checked by**
//! `transactions_that_cannot_all_fit_do_not_deadlock` and `a_stalled_reader_is_evicted_for_a_waiting_request`.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Replicated;
use super::backend::Backend;
use super::budget::{self, PoolLimits};
use crate::clients::Clients;
use crate::metrics::stats::Stats;
use crate::os::allocator;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, Latch, sleep, unblock};
use aidb_engine::base::memory_pool::MemoryPool;
use aidb_engine::lsm::DB;
use aidb_env::Mutex;
use aidb_redis::command::request_memory::is_exhausted;
use aidb_redis::command::request_memory::{RequestMemory, SMALL_BYTES_MAX};

/// How often the request with priority checks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a small request queues before each attempt to overtake.
const OVERTAKE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits for the memory that it wants before it settles for what it needs.
const WANTED_WAIT_MAX: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 2000 });
/// How long the request with priority waits before it is rejected.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// A pool that holds less than this never counts as overdrawn.
const OVERDRAWN_BYTES_MIN: usize = 4 << 20;
/// How often a waiting request may start a memtable flush.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// The caches grow again after this many seconds without pressure.
const CALM_SECONDS: u32 = 2;
/// From this size on, a request with priority is checked against freshly measured limits.
const MEASURED_BYTES_MIN: usize = 1 << 20;

/// The working set that a request waits for, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The amount without which it cannot continue.
    pub(crate) needed: usize,
    /// The amount with which it will probably finish.
    pub(crate) wanted: usize,
    /// Whether the request was rolled back for lack of memory, so that `wanted` is only a guess.
    pub(crate) is_retry: bool,
}

impl Demand {
    /// Returns the demand of a command that was rolled back. It may need more than it has asked for so far, and
    /// doubling bounds the work that retries waste.
    pub(crate) fn retry(needed: usize) -> Demand {
        Demand { needed, wanted: 2 * needed, is_retry: true }
    }
}

/// The result of a successful wait, which is held until the request is complete.
pub(crate) struct Grant {
    memory: Arc<RequestMemory>,
    pressure: Arc<MemoryPressure>,
    /// The exclusive right to reserve beyond the pool's shared limit, unless the request has overtaken the queue.
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Grant {
    fn drop(&mut self) {
        if self.permit.is_none() {
            return;
        }
        self.memory.set_priority(false);
        self.memory.end_watch();
        self.pressure.borrowed_bytes.store(0, Relaxed);
    }
}

/// Decides which requests get memory when the pool is short.
pub(crate) struct MemoryPressure {
    pub(crate) pool: Arc<MemoryPool>,
    pub(super) backend: Arc<Backend>,
    pub(super) clients: Arc<Clients>,
    stats: Arc<Stats>,
    priority: Arc<Semaphore>,
    sizing: Mutex<Sizing>,
    /// The hard limit that the pool can reach once the memtables are flushed.
    potential_bytes: AtomicUsize,
    /// The part of the margin that the request with priority may use.
    borrowed_bytes: AtomicU64,
    waiting_clients: AtomicUsize,
    /// The memory that waiting clients cannot release until their requests have run.
    parked_bytes: AtomicUsize,
    /// The clients that have overtaken the queue, and what each was granted.
    overtakers: Mutex<Vec<(Arc<RequestMemory>, usize)>>,
}

#[derive(Default)]
struct Sizing {
    /// For how many more calm seconds the caches stay shrunk.
    shrunk_seconds: u32,
    /// Limits that replace the measured ones, for tests.
    fixed: Option<PoolLimits>,
}

/// Counts a client as waiting until it is dropped.
struct Queued<'p> {
    pressure: &'p MemoryPressure,
    bytes: usize,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.pressure.waiting_clients.fetch_sub(1, Relaxed);
        self.pressure.parked_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl MemoryPressure {
    pub(crate) fn new(backend: Arc<Backend>, clients: Arc<Clients>, stats: Arc<Stats>) -> Arc<MemoryPressure> {
        let pool = backend.databases().memory_pool().clone();
        clients.set_pool(pool.clone());
        let pressure = Arc::new(MemoryPressure {
            pool,
            backend,
            clients,
            stats,
            priority: Arc::new(Semaphore::new(1)),
            sizing: Mutex::default(),
            potential_bytes: usize::MAX.into(),
            borrowed_bytes: 0.into(),
            waiting_clients: 0.into(),
            parked_bytes: 0.into(),
            overtakers: Mutex::default(),
        });

        let weak = Arc::downgrade(&pressure);
        pressure.clients.make_room_with(Box::new(move || {
            if let Some(pressure) = weak.upgrade() {
                pressure.resize(|_| CALM_SECONDS);
                allocator::purge_once();
            }
        }));
        pressure
    }

    /// Makes room for the large entries that this node receives as a follower.
    pub(crate) fn charge_followers(&self, cluster: &dyn Replicated) {
        let clients = Arc::downgrade(&self.clients);
        let on_charge = move || {
            if let Some(clients) = clients.upgrade() {
                clients.report_overdraft();
            }
        };
        cluster.charge_entries_to(&self.pool, Arc::new(on_charge));
    }

    /// Lets the thread that applies a master's stream queue for memory like a session, for `copies` of its changes.
    pub(crate) fn admit_replication(self: &Arc<Self>, copies: usize, stopping: Arc<Latch>) {
        let pressure = Arc::downgrade(self);
        let runtime = Runtime::current();
        let wait = move |memory: &Arc<RequestMemory>, needed| -> Option<Box<dyn Any>> {
            let reserved = pressure.upgrade()?.reserve(memory.clone(), None, Demand::retry(needed), memory.buffers());
            let priority = runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = stopping.wait() => None,
                    priority = reserved => priority,
                }
            });
            Some(Box::new(priority?))
        };
        self.backend.databases().set_await_memory(Box::new(wait), copies);
    }

    /// Returns whether the pool has limits, which requires the process's own limit to be known.
    pub(crate) fn is_limited(&self) -> bool {
        self.backend.process_limit().is_some()
    }

    /// Returns whether the pool is so full that sessions should keep their buffers small.
    pub(crate) fn is_high(&self) -> bool {
        self.pool.used() > self.pool.shared_limit() / 4 * 3
    }

    /// Returns whether memory that was taken without waiting has filled the pool, as thousands of small buffers can.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.pool.used() > self.pool.hard_limit().max(OVERDRAWN_BYTES_MIN)
    }

    /// Returns whether the pool stays usable if another client waits while it holds `bytes`.
    pub(crate) fn can_park(&self, bytes: usize) -> bool {
        self.parked_bytes.load(Relaxed) + bytes <= self.pool.shared_limit()
    }

    pub(crate) fn waiting_clients(&self) -> usize {
        self.waiting_clients.load(Relaxed)
    }

    /// Waits until `demand` is reserved for a client that holds `parked_bytes` of requests meanwhile. Returns `None` if
    /// the request has to be rejected.
    pub(crate) async fn reserve(
        self: Arc<Self>,
        memory: Arc<RequestMemory>,
        earlier: Option<Grant>,
        demand: Demand,
        parked_bytes: usize,
    ) -> Option<Grant> {
        // `watch` measures the process while a request runs. If the last attempt has filled it, waiting cannot help.
        if memory.end_watch() {
            return None;
        }
        // Nor can it help a request that is larger than the process may be, which would only shrink the caches.
        if self.backend.process_limit().is_some_and(|allowed| demand.needed as u64 > allowed) {
            return None;
        }
        self.stats.memory_waits.add(1);
        self.waiting_clients.fetch_add(1, Relaxed);
        self.parked_bytes.fetch_add(parked_bytes, Relaxed);
        let _queued = Queued { pressure: &self, bytes: parked_bytes };

        let grant = |permit| Grant { permit, memory: memory.clone(), pressure: self.clone() };
        let priority = match earlier.filter(|earlier| earlier.permit.is_some()) {
            Some(priority) => priority,
            None => tokio::select! {
                biased;
                permit = self.priority.clone().acquire_owned() => grant(Some(permit.ok()?)),
                () = self.overtake(&memory, demand.wanted) => return Some(grant(None)),
            },
        };
        memory.set_priority(true);

        // Without the caches as a cushion, the limit must reflect what earlier requests have added to the memtables.
        // The memory engine never has that cushion.
        let lacks_cushion = self.backend.are_caches_shrunk() || self.backend.engine().is_none();
        let is_limit_stale = demand.wanted >= MEASURED_BYTES_MIN && lacks_cushion;
        let expected = if demand.is_retry { demand.needed } else { demand.wanted };
        // A retry settles for a little more than it needs if that spares the caches.
        let enough = if demand.is_retry { demand.needed + demand.needed / 4 } else { demand.wanted };
        if !is_limit_stale && (memory.try_reserve(demand.wanted) || memory.try_reserve(enough)) {
            if self.backend.are_caches_shrunk() {
                memory.watch(expected);
            }
            return Some(priority);
        }

        let began = Instant::now();
        let mut flush_at = began;
        loop {
            if self.waiting_clients() > 1 {
                self.free_all().await;
            } else {
                self.shrink_caches().await;
                self.purge_for(memory.other_bytes() + expected).await;
            }
            let attainable = self.potential_bytes.load(Relaxed).saturating_sub(self.parked_bytes.load(Relaxed));
            let is_urgent = demand.wanted > attainable || Instant::now() >= began + WANTED_WAIT_MAX;
            if memory.try_reserve(demand.wanted) || is_urgent && memory.try_reserve(demand.needed) {
                // The limit may fall while the request runs. Without a surplus, each retry would barely get further.
                if demand.is_retry {
                    memory.reserve_up_to(enough);
                }
                memory.watch(expected);
                return Some(priority);
            }
            if demand.needed > attainable || Instant::now() >= began + WAIT_MAX {
                if self.lend_margin(&memory) {
                    continue;
                }
                return None;
            }
            // Without further writes, the active memtable would keep its memory indefinitely.
            if parked_bytes + demand.needed > self.pool.hard_limit() && Instant::now() >= flush_at {
                flush_at = Instant::now() + FLUSH_INTERVAL;
                let backend = self.backend.clone();
                drop(unblock("flush", move || backend.engine().map(DB::start_flush)));
            }
            if is_urgent {
                self.clients.evict_largest(&|client| client.is_stalled() && !Arc::ptr_eq(client.memory(), &memory));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes once `bytes` are reserved out of turn, which never happens for a large request. All such reservations
    /// together are small, so that they cannot starve the request with priority.
    async fn overtake(&self, memory: &Arc<RequestMemory>, bytes: usize) {
        let bytes_max = (self.pool.hard_limit() / 8).min((self.backend.process_limit().unwrap_or(0) / 32) as usize);
        if bytes > bytes_max {
            return std::future::pending().await;
        }
        loop {
            sleep(OVERTAKE_INTERVAL).await;
            let mut overtakers = self.overtakers.lock();
            overtakers.retain(|(other, _)| other.bytes() >= SMALL_BYTES_MAX && !Arc::ptr_eq(other, memory));
            let taken: usize = overtakers.iter().map(|(other, granted)| other.bytes().min(*granted)).sum();
            if taken + bytes <= bytes_max && !is_exhausted(&self.pool, 0) {
                memory.set(memory.buffers(), bytes);
                return overtakers.push((memory.clone(), bytes));
            }
        }
    }

    /// Returns the allocator's free pages if memory would be short after allocating `bytes`. Otherwise they are kept,
    /// because faulting them in again can triple the cost of a request.
    pub(super) async fn purge_for(&self, bytes: usize) {
        if self.is_short_after(bytes) {
            // Ignore the result: the work is abandoned only when the server stops.
            let _ = unblock("purge", allocator::purge_once).await;
        }
    }

    fn is_short_after(&self, bytes: usize) -> bool {
        self.pool.process().is_some_and(|process| process.resident_bytes() + bytes > process.high_bytes())
    }

    /// Lends the spare margin to the request with priority. Returns false if there is none, or if it already has it.
    fn lend_margin(&self, memory: &RequestMemory) -> bool {
        let Some(allowed) = self.backend.process_limit() else { return false };
        let bytes = budget::spare_margin_bytes(allowed, self.clients.len(), memory.other_bytes());
        bytes > 0 && self.borrowed_bytes.compare_exchange(0, bytes, Relaxed, Relaxed).is_ok()
    }

    /// Makes room for memory that was taken without waiting, such as messages for subscribers, until the server stops.
    pub(crate) async fn relieve(self: Arc<Self>, stopping: Arc<Latch>) {
        loop {
            tokio::select! {
                biased;
                () = stopping.wait() => return,
                () = self.clients.overdrawn() => {}
            }

            self.shrink_caches().await;
            if self.is_short_after(self.pool.used()) {
                allocator::set_purging(true);
            }
            while self.pool.used() > self.pool.hard_limit()
                && self.clients.evict_largest(&|client| client.is_stalled() || client.lags())
            {
                sleep(POLL_INTERVAL).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Shrinks the caches, and keeps the allocator from retaining free pages until they grow again.
    pub(super) async fn free_all(self: &Arc<Self>) {
        self.shrink_caches().await;
        allocator::set_purging(true);
    }

    async fn shrink_caches(self: &Arc<Self>) {
        let pressure = self.clone();
        // Ignore the result: the work is abandoned only when the server stops.
        let _ = unblock("shrink", move || pressure.resize(|_| CALM_SECONDS)).await;
    }

    /// Updates the limits, and lets the caches grow once the pressure is over. Called once a second.
    pub(crate) fn tick(&self) {
        let is_calm = self.pool.used() <= self.pool.shared_limit() && self.priority.available_permits() > 0;
        self.resize(|seconds| if is_calm { seconds.saturating_sub(1) } else { seconds });
    }

    /// Applies `change` to the time for which the caches stay shrunk, and measures the limits again.
    fn resize(&self, change: impl FnOnce(u32) -> u32) {
        let Some(allowed) = self.backend.process_limit() else { return };
        self.pool.set_process(allocator::process_memory(allowed));
        let mut sizing = self.sizing.lock();
        sizing.shrunk_seconds = change(sizing.shrunk_seconds);
        let is_shrunk = sizing.shrunk_seconds > 0;
        if is_shrunk != self.backend.are_caches_shrunk() {
            self.stats.cache_shrinks.add(u64::from(is_shrunk));
            self.backend.set_caches_shrunk(is_shrunk);
            self.backend.scripts.collect_garbage();
            allocator::minimize_retention();
        }

        let limits = sizing.fixed.unwrap_or_else(|| self.measure(allowed, is_shrunk));
        self.pool.set_limits(limits.shared, limits.hard);
        self.potential_bytes.store(limits.potential, Relaxed);
    }

    fn measure(&self, allowed: u64, is_shrunk: bool) -> PoolLimits {
        let figures = allocator::figures();
        let (counted, memtables, budget) = match self.backend.memory_parts() {
            // The Raft log's figure may be a second old, and include large entries that have since been freed.
            Some(parts) if figures.is_some() => (parts.total() - parts.raft_log, parts.memtables, parts.budget),
            Some(parts) => (parts.total(), parts.memtables, parts.budget),
            None => (self.backend.held_bytes(), 0, 0),
        };

        let counted = counted + self.clients.state_bytes() as u64;

        // The allocator also sees memory that nobody counts, but not the memtables, which are mapped.
        let active = figures.map_or(0, |figures| figures.active);
        let held = counted.max(active.saturating_sub(self.pool.used() as u64) + memtables);
        let borrowed = self.borrowed_bytes.load(Relaxed);
        let mut limits = budget::pool_limits(allowed, budget, held, held - counted + memtables, is_shrunk, borrowed);
        if self.backend.engine().is_none() {
            // The dataset can grow a lot between two measurements, and only a request with priority measures again.
            limits.shared /= 2;
        }
        limits
    }

    #[cfg(test)]
    pub(crate) fn fix_limits(&self, shared: usize, hard: usize) {
        self.sizing.lock().fixed = Some(PoolLimits { shared, hard, potential: hard });
        self.pool.set_limits(shared, hard);
        self.potential_bytes.store(hard, Relaxed);
    }
}
