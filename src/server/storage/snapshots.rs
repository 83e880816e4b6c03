//! Ends snapshots that pin so much old data that clients' writes are at risk.
//!
//! A streamed reply, a full resync, a backup and a follower that catches up all read from a snapshot, which keeps
//! everything that is overwritten or deleted meanwhile, on disk or in memory. A slow reader is tolerated for as long as
//! there is room for that.
//!
//! **Invariant:** nobody keeps the disk or the memory full by not reading. **Checked by**
//! `a_stalled_reader_is_closed_before_its_snapshot_fills_the_disk`, `a_backup_is_cancelled_before_it_fills_the_disk`
//! and `slow_replicas_do_not_kill_a_cache_in_memory`.

use std::path::Path;
use std::time::Duration;

use super::Replicated;
use super::backend::Backend;
use crate::clients::Clients;
use crate::clients::snapshot_hold::ExportHold;
use crate::os::allocator;
use aidb_engine::lsm::DB;
use aidb_env::{Env, Mono};

/// A younger snapshot is not the reason why the disk is filling up.
const AGE_MIN: Duration = Duration::from_millis(if cfg!(test) { 0 } else { 1000 });
/// With this much space beyond the reserve, or twice the reserve, there is time to reclaim old data later.
const AMPLE_BYTES: u64 = 256 << 20;
/// How many tables a check may measure on average.
const TABLES_PER_CHECK: u64 = 200;

/// Ends snapshots if the disk, which has `free_bytes`, is close to its reserve because of them. `tick` counts the calls.
pub(crate) fn protect_disk(
    backend: &Backend,
    clients: &Clients,
    cluster: Option<&dyn Replicated>,
    free_bytes: u64,
    tick: u64,
) {
    const REASON: &str = "it reads a large reply or a full resync so slowly that its snapshot is filling the disk";

    let Some(engine) = backend.engine() else { return };
    let reserve_bytes = engine.measure_disk();
    let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
    if spare_bytes > AMPLE_BYTES.max(2 * reserve_bytes) {
        return;
    }
    let mut pinned_bytes = engine.disk_usage().pinned_bytes;
    if !clients.exports().is_empty() {
        pinned_bytes += obsolete_file_bytes(engine, reserve_bytes, tick);
    }
    if pinned_bytes <= spare_bytes {
        return;
    }

    // A reader that makes progress gets more time, and is not blamed for a disk that is full of live data.
    if pinned_bytes / 2 > spare_bytes && pinned_bytes > reserve_bytes / 4 {
        end_oldest(clients, cluster, AGE_MIN, REASON);
    }
    for (client, _) in clients.snapshot_holders().iter().filter(|(client, _)| client.is_unresponsive()) {
        client.evict_because(REASON);
    }
}

/// Returns a lower bound on the size of the files that compaction has replaced, but that a backup still pins.
fn obsolete_file_bytes(engine: &DB, reserve_bytes: u64, tick: u64) -> u64 {
    let before = engine.statistics();
    if !tick.is_multiple_of(1 + before.sstable_count / TABLES_PER_CHECK) {
        return 0;
    }
    let mut files = Env::current().disk().list(engine.path()).unwrap_or_default();
    files.retain(|file| Path::new(&file.name).extension().is_some_and(|kind| kind == "sst" || kind == "val"));
    let after = engine.statistics();

    // The statistics leave out the framing of blob files, and the output of running jobs.
    let live_bytes = before.total_size.max(after.total_size).max(1 << 20);
    let has_jobs = before.background_memory_bytes + after.background_memory_bytes > 0;
    let needed_bytes = live_bytes + live_bytes / 32 + if has_jobs { reserve_bytes } else { 0 };
    files.iter().map(|file| file.bytes).sum::<u64>().saturating_sub(needed_bytes)
}

/// Returns whether old values of the memory engine take a noticeable part of the `allowed` bytes.
pub(super) fn pin_memory(backend: &Backend, clients: &Clients, allowed: u64) -> bool {
    if backend.engine().is_some() {
        return false;
    }
    // The store does not count replaced values, so only the allocator sees them.
    let counted = backend.held_bytes() + (backend.databases().memory_pool().used() + clients.state_bytes()) as u64;
    allocator::figures().is_some_and(|figures| figures.allocated > counted + allowed / 16)
}

/// Ends the snapshots that [pin the most memory](pin_memory).
pub(super) fn protect_memory(clients: &Clients) {
    const REASON: &str = "it reads so slowly that its snapshot is filling the memory with old values";
    if clients.has_snapshot_holders() {
        end_oldest(clients, None, Duration::ZERO, REASON);
    }
}

/// Ends the oldest snapshot, along with those that pin much of the same data. Clients are evicted with `reason`.
fn end_oldest(clients: &Clients, cluster: Option<&dyn Replicated>, age_min: Duration, reason: &str) {
    let holders = clients.snapshot_holders();
    let exports = clients.exports();
    let sent_since = cluster.and_then(Replicated::oldest_snapshot);
    let now = Env::current().now();
    let other_ages = exports.iter().map(|export| export.since).chain(sent_since).map(|since| now.since(since));
    let oldest = holders.iter().map(|(_, age)| *age).chain(other_ages).max().unwrap_or_default();
    let age_min = age_min.max(oldest / 2);

    for (client, _) in holders.iter().filter(|(_, age)| *age >= age_min) {
        client.evict_because(reason);
    }
    for export in exports.iter().filter(|export| now.since(export.since) >= age_min) {
        tracing::warn!("cancelling a backup: {}", ExportHold::CANCELLED);
        export.cancelled.set();
    }
    if let Some((cluster, since)) = cluster.zip(sent_since)
        && now.since(since) >= age_min
    {
        cluster.expire_snapshots(Mono(now.0 - age_min.as_nanos() as u64));
    }
}
