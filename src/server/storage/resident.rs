//! [`ResidentWatch`]: frees memory whenever the process approaches its limit.
//!
//! The pool cannot do this, because snapshots, compactions and replication take memory without reserving it. One task
//! therefore measures the process, and escalates:
//!
//! | Resident size | Action |
//! |---|---|
//! | 3/4 of the limit | returns free pages to the OS |
//! | 7/8 | shrinks the caches |
//! | about 15/16 | ends snapshots of the memory engine, lagging replicas and the client with the most state |
//!
//! A save or an AOF rewrite is not ended, because the data would never become durable under a steady load. Writes pause
//! until it is complete instead.
//!
//! **Invariant:** memory that nobody has reserved does not get the process killed. **Checked by**
//! `slow_replicas_do_not_kill_a_cache_in_memory`, `a_slow_save_does_not_kill_a_cache_in_memory` and
//! `subscriptions_leave_room_for_writes`.

use std::sync::Arc;
use std::time::Duration;

use super::pressure::MemoryPressure;
use super::save::Saves;
use super::{budget, snapshots};
use crate::clients::pause::{Pause, PauseCause, PauseScope};
use crate::clients::state_charge::emergency_bytes;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Latch, sleep};
use aidb_env::Mono;

/// The time between checks, for every [`WATCHED_BYTES`] of the memory limit.
const INTERVAL: Duration = Duration::from_millis(50);
const WATCHED_BYTES: u64 = 256 << 20;
/// The number of measurements in each interval while memory is short and an emergency could be averted.
const URGENT_CHECKS: u32 = 10;

/// The task that measures the process.
pub(crate) struct ResidentWatch {
    pressure: Arc<MemoryPressure>,
    saves: Arc<Saves>,
    pause: Arc<Pause>,
    has_paused: bool,
    /// Whether the process has grown during the last interval.
    is_growing: bool,
}

impl ResidentWatch {
    pub(crate) fn new(pressure: Arc<MemoryPressure>, saves: Arc<Saves>, pause: Arc<Pause>) -> ResidentWatch {
        ResidentWatch { pressure, saves, pause, has_paused: false, is_growing: false }
    }

    /// Runs until the server stops. `drop_replicas` disconnects those for which the backlog keeps more than the given
    /// bytes in memory.
    pub(crate) async fn run(mut self, stopping: Arc<Latch>, drop_replicas: impl Fn(u64)) {
        let pressure = self.pressure.clone();
        let mut resident = 0;
        while let Some((process, allowed)) = pressure.pool.process().zip(pressure.backend.process_limit()) {
            let emergency = emergency_bytes(allowed as usize);
            let is_urgent = resident as u64 > allowed / 2 && resident <= emergency && self.has_suspects(allowed);
            let checks = if is_urgent { URGENT_CHECKS } else { 1 };
            let before = resident;
            for _ in 0..checks {
                tokio::select! {
                    biased;
                    () = stopping.wait() => return,
                    () = sleep(INTERVAL * (allowed / WATCHED_BYTES).clamp(1, 100) as u32 / checks) => {}
                }
                resident = process.resident_bytes();
                if resident > emergency {
                    break;
                }
            }
            self.is_growing = resident > before;

            self.limit_engine(allowed);
            if resident > process.high_bytes() {
                pressure.purge_for(0).await;
                resident = process.resident_bytes();
            }
            if resident > process.full_bytes() && pressure.backend.engine().is_some() {
                pressure.free_all().await;
                resident = process.resident_bytes();
            }

            self.protect_from_snapshots(allowed, resident > emergency);
            // A large request brings the process this far by design, and even a healthy replica is then far behind.
            let request_bytes = pressure.pool.used() as u64;
            if resident > emergency && request_bytes < allowed / 16 {
                drop_replicas(allowed / 16);
            }
            if resident > emergency && request_bytes <= allowed / 8 {
                self.evict_state(allowed as usize);
            }
        }
        self.pause.end(PauseCause::Memory);
    }

    /// Returns whether there is anything to end or to pause for in an emergency.
    fn has_suspects(&self, allowed: u64) -> bool {
        let MemoryPressure { backend, clients, .. } = &*self.pressure;
        let has_snapshots = || clients.has_snapshot_holders() || self.saves.copy_under_way().is_some();
        backend.engine().is_none() && has_snapshots()
            || clients.state_bytes() as u64 > allowed / 8
            || self.is_growing && backend.databases().stream().is_on()
    }

    /// Lowers the engine's budget while state has taken the room for its memtables.
    fn limit_engine(&self, allowed: u64) {
        let MemoryPressure { backend, clients, .. } = &*self.pressure;
        if backend.cap_budget(budget::budget_beside(clients.state_bytes() as u64, allowed)) {
            let backend = backend.clone();
            // Ignore the result: an engine that has stopped takes no more writes.
            Runtime::spawn_blocking("budget", move || drop(backend.apply_budget(&|_| ())));
        }
    }

    /// Keeps snapshots of the memory engine from pinning any more in an emergency.
    fn protect_from_snapshots(&mut self, allowed: u64, is_emergency: bool) {
        let MemoryPressure { backend, clients, .. } = &*self.pressure;
        let is_pinned = (is_emergency || self.has_paused) && snapshots::pin_memory(backend, clients, allowed);
        if is_pinned && is_emergency {
            snapshots::protect_memory(clients);
        }

        let pauses = is_pinned && self.saves.copy_under_way().is_some();
        if pauses && !self.has_paused {
            self.pause.begin(PauseCause::Memory, PauseScope::Writers, Mono(u64::MAX));
            tracing::warn!(
                "writes are paused until the RDB or append-only file is written, because its snapshot has filled the \
                 memory with old values: lower maxmemory, or give the server more memory"
            );
        } else if !pauses && self.has_paused {
            self.pause.end(PauseCause::Memory);
            tracing::info!("writes are no longer paused for a snapshot");
        }
        self.has_paused = pauses;
    }

    /// Evicts scripts or the client with the most state, if state takes much of the memory.
    fn evict_state(&self, allowed: usize) {
        let MemoryPressure { backend, clients, .. } = &*self.pressure;
        if clients.state_bytes() <= allowed / 8 || backend.scripts.evict(allowed / 16) {
            return;
        }

        let mut holders = clients.all();
        holders.retain(|client| !client.notes(|notes| notes.no_evict));
        if holders.iter().map(|client| client.state_bytes()).sum::<usize>() > allowed / 8
            && let Some(largest) = holders.iter().max_by_key(|client| client.state_bytes())
        {
            largest.evict_because(
                "the server is out of memory, and this client has the most subscriptions or similar state",
            );
        }
    }
}
