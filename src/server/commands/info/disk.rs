//! The sections of `INFO` about the disk and about backups. Redis has neither.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::field;
use crate::env::{Disk, Env};
use crate::server::Server;

pub(super) fn section(server: &Server, text: &mut String) {
    if let Ok(bytes) = server.env.disk().free_space(&server.config().data_dir) {
        field(text, "aidb_disk_free_bytes", bytes);
    }
    let own = || (server.syncer.counts().0, Duration::from_nanos(server.backend.sync_nanos.load(Ordering::Relaxed)));
    let (syncs, time) = server.cluster.as_ref().map_or_else(own, |cluster| cluster.syncs());
    field(text, "aidb_disk_syncs", syncs);
    field(text, "aidb_disk_sync_seconds", format_args!("{:.6}", time.as_secs_f64()));
    let Some(engine) = server.backend.engine().map(|engine| engine.statistics()) else { return };
    let stalled = engine.stall_delay_time + engine.stall_stop_time;
    field(text, "aidb_disk_table_bytes", engine.total_size);
    field(text, "aidb_disk_pending_compaction_bytes", engine.pending_compaction_bytes);
    field(text, "aidb_disk_write_stalls", engine.stall_delays + engine.stall_stops);
    field(text, "aidb_disk_write_stall_seconds", format_args!("{:.6}", stalled.as_secs_f64()));
    field(text, "aidb_disk_background_errors", engine.background_errors);
}

pub(super) fn backup_section(server: &Server, text: &mut String) {
    let status = server.backups.status();
    field(text, "aidb_backup_enabled", u8::from(status.is_some()));
    let Some(status) = status else { return };
    field(text, "aidb_backup_in_progress", u8::from(status.is_running));
    field(text, "aidb_backup_late", u8::from(status.is_late));
    field(text, "aidb_backup_attempts", status.attempts);
    field(text, "aidb_backup_failures", status.failures);
    field(text, "aidb_backup_last_status", if status.error.is_none() { "ok" } else { "err" });
    if let Some(error) = status.error {
        // Clients split a line at each colon, and some at commas and equal signs.
        let is_special = |letter: char| letter.is_control() || ",=".contains(letter);
        field(text, "aidb_backup_last_error", error.to_string().replace(':', ";").replace(is_special, " "));
    }
    field(text, "aidb_backup_last_duration_seconds", format_args!("{:.3}", status.took.as_secs_f64()));
    let Some(newest) = status.newest else { return };
    field(text, "aidb_backup_number", newest.number);
    field(text, "aidb_backup_age_seconds", server.now_ms().saturating_sub(newest.created_ms) / 1000);
    field(text, "aidb_backup_keys", newest.keys);
    field(text, "aidb_backup_bytes", newest.bytes());
    field(text, "aidb_backup_new_bytes", newest.new_bytes());
}
