//! The sections of `INFO` about the disk and about backups. Redis has neither.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::env::{Disk, Env};
use crate::server::Server;
use crate::server::metrics::figures::FigureList;
use crate::server::metrics::figures::FigureValue::{Decimal, Status};

#[rustfmt::skip]
pub(super) fn section(server: &Server, list: &mut FigureList) {
    if let Ok(bytes) = server.env.disk().free_space(&server.config().data_dir) {
        list.gauge("aidb_disk_free_bytes", bytes, "Free bytes on the disk of the data.");
    }
    let own = || (server.syncer.counts().0, Duration::from_nanos(server.backend.sync_nanos.load(Ordering::Relaxed)));
    let (syncs, time) = server.cluster.as_ref().map_or_else(own, |cluster| cluster.syncs());
    list.counter("aidb_disk_syncs", syncs, "Syncs of the log of the server or node.");
    list.counter("aidb_disk_sync_seconds", Decimal(time.as_secs_f64(), 6), "Seconds spent on syncs of the log.");
    let Some(engine) = server.backend.engine().map(|engine| engine.statistics()) else { return };
    let stalled = engine.stall_delay_time + engine.stall_stop_time;
    list.gauge("aidb_disk_table_bytes", engine.total_size, "Bytes of all tables.");
    list.gauge("aidb_disk_pending_compaction_bytes", engine.pending_compaction_bytes, "Bytes that wait for a compaction.");
    list.counter("aidb_disk_write_stalls", engine.stall_delays + engine.stall_stops, "Writes that have waited for a flush or compaction.");
    list.counter("aidb_disk_write_stall_seconds", Decimal(stalled.as_secs_f64(), 6), "Seconds that writes have stalled.");
    list.counter("aidb_disk_background_errors", engine.background_errors, "Flushes and compactions that have failed.");
}

#[rustfmt::skip]
pub(super) fn backup_section(server: &Server, list: &mut FigureList) {
    let status = server.backups.status();
    list.gauge("aidb_backup_enabled", status.is_some(), "1 if the server has a backup-target.");
    let Some(status) = status else { return };
    list.gauge("aidb_backup_in_progress", status.is_running, "1 while a backup runs.");
    list.gauge("aidb_backup_late", status.is_late, "1 after one and a half periods without a backup.");
    list.counter("aidb_backup_attempts", status.attempts, "Backups attempted.");
    list.counter("aidb_backup_failures", status.failures, "Backups that have failed.");
    list.counter("aidb_backup_purge_failures", status.purge_failures, "Attempts to delete old backups that have failed.");
    list.gauge("aidb_backup_last_damaged_pieces", status.damaged_pieces, "Earlier pieces that the last backup has found damaged.");
    list.gauge("aidb_backup_last_status", Status(status.error.is_none(), "ok", "err"),
        "0 if the last backup has failed or is lost, else 1.");
    if let Some(error) = status.error {
        // Clients split a line at each colon, and some at commas and equal signs.
        let is_special = |letter: char| letter.is_control() || ",=".contains(letter);
        list.field("aidb_backup_last_error", error.to_string().replace(':', ";").replace(is_special, " "));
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
