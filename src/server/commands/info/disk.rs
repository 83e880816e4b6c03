//! The disk and backup sections of `INFO`, which Redis does not have.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::InfoSources;
use crate::Server;
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::{Decimal, Status};
use crate::storage::name_index;

#[rustfmt::skip]
fn add_health(server: &Server, list: &mut FigureList) {
    let health = server.health();
    let seconds_since = |seconds: u64| (server.env.wall().0 / 1_000_000).saturating_sub(seconds);
    list.field("aidb_health", health.state.to_string());
    list.field("aidb_health_cause", sanitize(&health.cause));
    list.gauge("aidb_health_seconds", seconds_since(health.since_ms / 1000), "Seconds since the health state changed.");
    list.gauge("aidb_disk_failing", health.is_failing, "1 if corruption recurred within an hour of a repair.");
    let repairs = server.cluster.as_ref().map_or_else(|| server.replication.repair.count(), |cluster| cluster.repairs());
    list.counter("aidb_disk_repairs", repairs, "Completed repairs from other replicas.");
    let repair = server.repair_status();
    list.field("aidb_repair_status", sanitize(repair.map_or("", |repair| repair.words)));
    list.gauge("aidb_repair_groups_left", repair.map_or(0, |repair| repair.groups_left), "Groups left to copy in the current repair.");
    list.gauge("aidb_repair_copied_bytes", repair.map_or(0, |repair| repair.copied_bytes), "Bytes received for the current repair.");
    let Some(engine) = server.backend.engine() else { return };
    let scrub = engine.scrub_status();
    list.gauge("aidb_disk_damaged_files", engine.corruption_errors().len(), "Engine files known to be corrupt.");
    list.gauge("aidb_scrub_in_progress", scrub.is_running, "1 while a scrub reads the files.");
    list.counter("aidb_scrub_bytes", scrub.bytes, "Bytes that scrubs have read.");
    if let Some(ended) = scrub.ended_seconds {
        list.gauge("aidb_scrub_age_seconds", seconds_since(ended), "Seconds since the end of the last whole scrub.");
    }
}

/// Sanitizes a field value. Clients split lines at colons, and some also at commas and equals signs.
fn sanitize(text: &str) -> String {
    text.replace(':', ";").replace(|letter: char| letter.is_control() || ",=".contains(letter), " ")
}

/// Returns the number of log syncs and their total duration.
pub(crate) fn syncs(server: &Server) -> (u64, Duration) {
    let standalone =
        || (server.syncer.counts().0, Duration::from_nanos(server.backend.sync_nanos.load(Ordering::Relaxed)));
    server.cluster.as_ref().map_or_else(standalone, |cluster| cluster.syncs())
}

#[rustfmt::skip]
pub(super) fn section(server: &InfoSources<'_>, list: &mut FigureList) {
    add_health(server, list);
    if let Ok(bytes) = server.env.disk().free_space(&server.config().data_dir) {
        list.gauge("aidb_disk_free_bytes", bytes, "Free bytes on the data disk.");
    }

    let (syncs, time) = syncs(server);
    list.counter("aidb_disk_syncs", syncs, "Syncs of the write-ahead log, AOF or Raft log.");
    list.counter("aidb_disk_sync_seconds", Decimal(time.as_secs_f64(), 6), "Seconds spent on syncs of the log.");
    let Some(engine) = server.engine_statistics() else { return };
    let stalled = engine.stall_delay_time + engine.stall_stop_time;
    list.gauge("aidb_disk_table_bytes", engine.total_size, "Bytes of all tables.");
    list.gauge("aidb_disk_pending_compaction_bytes", engine.pending_compaction_bytes, "Bytes that wait for a compaction.");
    list.counter("aidb_disk_write_stalls", engine.stall_delays + engine.stall_stops, "Writes that have waited for a flush or compaction.");
    list.counter("aidb_disk_write_stall_seconds", Decimal(stalled.as_secs_f64(), 6), "Seconds that writes have stalled.");
    list.counter("aidb_disk_background_errors", engine.background_errors, "Flushes and compactions that have failed.");
    list.gauge("aidb_disk_garbage_bytes", engine.garbage_bytes, "Estimated bytes of deleted, overwritten and expired values in the tables.");
    list.gauge("aidb_disk_reserve_bytes", engine.disk_reserve_bytes, "Free bytes that compactions need. Below them, writes that add data are refused.");
    list.gauge("aidb_disk_nearly_full", server.backend.lacks_space(), "1 while writes that add data are refused for lack of space.");
    list.gauge("aidb_disk_write_amplification", Decimal(engine.write_amplification(), 2), "Bytes that the engine has written per committed byte.");
    list.counter("aidb_cache_block_hits", engine.cache_hits, "Blocks found in the cache.");
    list.counter("aidb_cache_block_misses", engine.cache_misses, "Blocks read from tables.");
    list.counter("aidb_cache_index_hits", engine.partition_hits, "Index partitions found in the cache.");
    list.counter("aidb_cache_index_misses", engine.partition_misses, "Index partitions read from tables.");
    add_maxdisk(server, list);
    add_compaction(server, list);
    add_name_index(server, list);
}

#[rustfmt::skip]
fn add_name_index(server: &Server, list: &mut FigureList) {
    let databases = server.backend.databases();
    list.field("aidb_name_index", name_index::status(databases, server.settings.has_name_index()));
    list.gauge("aidb_name_index_percent", databases.name_index_percent(), "Progress of building the name index, 0 to 100.");
}

#[rustfmt::skip]
fn add_maxdisk(server: &Server, list: &mut FigureList) {
    let Some(engine) = server.backend.engine() else { return };
    let Some(limit) = engine.disk_limit() else { return };
    list.gauge("aidb_maxdisk_bytes", limit.bytes(), "The maxdisk setting.");
    list.gauge("aidb_maxdisk_used_bytes", engine.used_disk_bytes(), "Size of the tables, blob files and unflushed writes.");
    list.gauge("aidb_maxdisk_live_bytes", engine.disk_usage().live_bytes, "Estimated size of the flushed data, excluding garbage.");
    list.counter("aidb_maxdisk_waits", server.disk.waits.load(Ordering::Relaxed), "Writes that waited for eviction or compaction.");
}

#[rustfmt::skip]
fn add_compaction(server: &Server, list: &mut FigureList) {
    let progress = server.backend.compaction.progress();
    // Tools for Kvrocks poll this field.
    list.field("is_compacting", if progress.is_running { "yes" } else { "no" });
    list.gauge("aidb_compact_in_progress", progress.is_running, "1 while COMPACT runs.");
    list.gauge("aidb_compact_percent", progress.percent(), "Progress of the current or last COMPACT, 0 to 100.");
    list.gauge("aidb_compact_left_bytes", progress.left_bytes, "Bytes that COMPACT has yet to rewrite.");
    list.counter("aidb_compact_completed", progress.completed, "Runs of COMPACT that have ended without an error.");
    if let Some(error) = progress.error {
        list.field("aidb_compact_last_error", sanitize(&error));
    }
}

#[rustfmt::skip]
pub(super) fn backup_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let status = server.backups.status();
    list.gauge("aidb_backup_enabled", status.is_some(), "1 if the server has a backup-target.");
    let Some(status) = status else { return };
    list.gauge("aidb_backup_in_progress", status.is_running, "1 while a backup runs.");
    list.gauge("aidb_backup_late", status.is_late, "1 after one and a half periods without a backup.");
    list.counter("aidb_backup_attempts", status.attempts, "Backups attempted.");
    list.counter("aidb_backup_failures", status.failures, "Backups that have failed.");
    list.counter("aidb_backup_purge_failures", status.purge_failures, "Attempts to delete old backups that have failed.");
    list.gauge("aidb_backup_last_damaged_pieces", status.damaged_pieces, "Existing chunks that the last backup found corrupt.");
    list.gauge("aidb_backup_last_status", Status(status.error.is_none(), "ok", "err"),
        "0 if the last backup has failed or is lost, else 1.");
    if let Some(error) = status.error {
        list.field("aidb_backup_last_error", sanitize(&error.to_string()));
    }

    list.gauge("aidb_backup_last_duration_seconds", Decimal(status.took.as_secs_f64(), 3),
        "Seconds that the last attempt at a backup took.");
    let Some(newest) = status.newest else { return };
    list.gauge("aidb_backup_number", newest.number, "The number of the newest backup.");
    list.gauge("aidb_backup_age_seconds", server.now_ms().saturating_sub(newest.created_ms) / 1000, "Age of the newest backup in seconds.");
    list.gauge("aidb_backup_keys", newest.keys, "Keys in the newest backup.");
    list.gauge("aidb_backup_bytes", newest.bytes(), "Bytes of the newest backup.");
    list.gauge("aidb_backup_new_bytes", newest.new_bytes(), "Bytes that were written for the newest backup.");
}
