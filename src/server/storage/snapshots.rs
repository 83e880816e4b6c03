//! Disconnects clients whose snapshots pin so much old data that other clients' writes are at risk.
//!
//! A streamed reply and a full resync read from a snapshot, which keeps everything that is overwritten or deleted
//! meanwhile, on disk or in memory. A slow reader is tolerated for as long as there is room for that.
//!
//! **Invariant:** no client keeps the disk or the memory full by not reading. **Checked by**
//! `a_stalled_reader_is_closed_before_its_snapshot_fills_the_disk` and `slow_replicas_do_not_kill_a_cache_in_memory`.

use std::time::Duration;

use super::backend::Backend;
use crate::server::clients::Clients;
use crate::server::os::allocator;

/// A younger snapshot is not the reason why the disk is filling up.
const AGE_MIN: Duration = Duration::from_millis(if cfg!(test) { 0 } else { 1000 });

/// Evicts snapshot holders if the disk, which has `free_bytes`, is close to its reserve because of them.
pub(crate) fn protect_disk(backend: &Backend, clients: &Clients, free_bytes: u64) {
    const REASON: &str = "it reads a large reply or a full resync so slowly that its snapshot is filling the disk";

    let Some(engine) = backend.engine() else { return };
    let pinned_bytes = engine.disk_usage().pinned_bytes;
    let reserve_bytes = engine.measure_disk();
    let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
    if pinned_bytes <= spare_bytes {
        return;
    }

    // A client that still reads gets more time, and is not blamed for a disk that is full of live data.
    if pinned_bytes / 2 > spare_bytes && pinned_bytes > reserve_bytes / 4 {
        evict_oldest(clients, AGE_MIN, REASON);
    }
    for (client, _) in clients.snapshot_holders().iter().filter(|(client, _)| client.is_unresponsive()) {
        client.evict_because(REASON);
    }
}

/// Evicts snapshot holders if they are why the memory engine is close to the `allowed` bytes.
pub(super) fn protect_memory(backend: &Backend, clients: &Clients, allowed: u64) {
    if !clients.has_snapshot_holders() {
        return;
    }
    // The store does not count replaced values, so only the allocator sees them.
    let counted = backend.held_bytes() + (backend.databases().memory_pool().used() + clients.state_bytes()) as u64;
    if allocator::figures().is_some_and(|figures| figures.allocated > counted + allowed / 16) {
        evict_oldest(
            clients,
            Duration::ZERO,
            "it reads so slowly that its snapshot is filling the memory with old values",
        );
    }
}

/// Evicts the holder of the oldest snapshot, along with those whose snapshots pin much of the same data.
fn evict_oldest(clients: &Clients, age_min: Duration, reason: &str) {
    let holders = clients.snapshot_holders();
    let oldest = holders.iter().map(|(_, age)| *age).max().unwrap_or_default();
    for (client, _) in holders.iter().filter(|(_, age)| *age >= age_min.max(oldest / 2)) {
        client.evict_because(reason);
    }
}
