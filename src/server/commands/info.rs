//! `INFO`: the server's figures, in the fields that monitoring tools read.
//!
//! Fields about features that AiDb lacks are 0, because tools read them by name and some fail if one is absent. AiDb's own fields have the
//! prefix `aidb_`.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Command, Flow, SessionState};
use crate::command::registry::{Keys, LOADING, SERVER, STALE, acl};
use crate::env::Env;
use crate::server::Server;
use crate::server::clients::ClientInfo;
use crate::server::clients::pubsub::ChannelKind;
use crate::server::config::setting;
use crate::server::metrics::stats::Calls;
use crate::server::os::system_memory;
use crate::server::table::REDIS_VERSION;

mod disk;
mod memory;

pub(crate) use memory::human;

type Section = (&'static str, fn(&Server, &mut String));

const SECTIONS: &[Section] = &[
    ("Server", server_section),
    ("Clients", clients_section),
    ("Memory", memory::section),
    ("Persistence", persistence_section),
    ("Stats", stats_section),
    ("Replication", replication_section),
    ("CPU", cpu_section),
    ("Modules", |_, _| {}),
    ("Commandstats", command_section),
    ("Errorstats", error_section),
    ("Latencystats", latency_section),
    ("Cluster", |server, text| field(text, "cluster_enabled", u8::from(server.is_divided()))),
    ("Keyspace", keyspace_section),
    ("TLS", tls_section),
    ("AiDb", aidb_section),
    ("Disk", disk::section),
    ("Backup", disk::backup_section),
];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("info", info, "[section]+", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "1.0.0", "O(1)", "Tells the server's figures, all or some sections.").categories(acl::DANGEROUS)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
];

fn info(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let text = text(server, &args[1..]);
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

/// Returns the reply to `INFO` with these arguments.
pub(crate) fn text(server: &Server, wanted: &[&[u8]]) -> String {
    let named =
        |words: &[&str]| wanted.iter().any(|name| words.iter().any(|word| name.eq_ignore_ascii_case(word.as_bytes())));
    let all = named(&["all", "everything"]);
    let default = wanted.is_empty() || named(&["default"]);
    let mut text = String::with_capacity(4096);
    for (name, write) in SECTIONS {
        if all
            || default && !["Commandstats", "Latencystats"].contains(name)
            || wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(name.as_bytes()))
        {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let _ = write!(text, "# {name}\r\n");
            write(server, &mut text);
        }
    }
    text
}

pub(super) fn field(text: &mut String, name: &str, value: impl std::fmt::Display) {
    let _ = write!(text, "{name}:{value}\r\n");
}

fn server_section(server: &Server, text: &mut String) {
    let uptime = server.uptime().as_secs();
    field(text, "redis_version", REDIS_VERSION);
    field(text, "redis_git_sha1", "00000000");
    field(text, "redis_git_dirty", 0);
    field(text, "redis_build_id", "0000000000000000");
    field(text, "redis_mode", server.mode());
    field(text, "aidb_version", env!("CARGO_PKG_VERSION"));
    field(text, "os", format_args!("{} {}", std::env::consts::OS, std::env::consts::ARCH));
    field(text, "arch_bits", usize::BITS);
    field(text, "multiplexing_api", "tokio");
    field(text, "process_id", std::process::id());
    field(text, "process_supervised", "no");
    field(text, "run_id", &server.run_id);
    field(text, "tcp_port", server.port());
    field(text, "server_time_usec", server.env.wall().0);
    field(text, "uptime_in_seconds", uptime);
    field(text, "uptime_in_days", uptime / 86_400);
    field(text, "hz", 10);
    field(text, "configured_hz", 10);
    field(text, "lru_clock", (server.env.wall().0 / 1_000_000) & 0xff_ffff);
    let line = system_memory::text(&server.env, Path::new("/proc/self/cmdline")).unwrap_or_default();
    field(text, "executable", line.split('\0').next().unwrap_or_default());
    let file = server.config().sources.origin.as_ref().map(|origin| origin.path.display().to_string());
    field(text, "config_file", file.unwrap_or_default());
}

fn clients_section(server: &Server, text: &mut String) {
    field(text, "connected_clients", server.clients.len());
    field(text, "cluster_connections", 0);
    field(text, "maxclients", server.config().maxclients);
    let clients = server.clients.all();
    let notes = |look: fn(&ClientInfo) -> usize| clients.iter().map(move |client| client.notes(|notes| look(notes)));
    field(text, "client_recent_max_input_buffer", notes(|notes| notes.input_bytes).max().unwrap_or(0));
    field(text, "client_recent_max_output_buffer", notes(|notes| notes.buffer_bytes).max().unwrap_or(0));
    field(text, "blocked_clients", clients.iter().filter(|client| client.is_blocked()).count());
    field(text, "tracking_clients", server.tracking.sizes().clients);
    field(text, "pubsub_clients", notes(|notes| usize::from(notes.listens())).sum::<usize>());
    field(text, "watching_clients", notes(|notes| usize::from(notes.watched > 0)).sum::<usize>());
    field(text, "clients_in_timeout_table", 0);
    field(text, "total_watched_keys", notes(|notes| notes.watched).sum::<usize>());
    let [awaited, awaited_until_removed] = server.backend.databases().awaited_keys();
    field(text, "total_blocking_keys", awaited);
    field(text, "total_blocking_keys_on_nokey", awaited_until_removed);
}

fn persistence_section(server: &Server, text: &mut String) {
    let refuses = server.backend.refuses_writes() || server.syncer.is_failing();
    field(text, "loading", u8::from(!server.loading.is_over()));
    field(text, "async_loading", 0);
    if !server.loading.is_over() {
        let (read, all) = server.loading.progress();
        field(text, "loading_start_time", server.loading.began_seconds);
        field(text, "loading_total_bytes", all);
        field(text, "loading_loaded_bytes", read);
        field(text, "loading_loaded_perc", format_args!("{:.2}", read as f64 * 100.0 / all.max(1) as f64));
        let left = server.uptime().as_secs_f64() * all.saturating_sub(read) as f64 / read.max(1) as f64;
        field(text, "loading_eta_seconds", format_args!("{left:.0}"));
    }
    let (saves, now) = (server.saves.progress(), server.env.now());
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs() as i64);
    field(text, "rdb_changes_since_last_save", server.saves.unsaved_changes());
    field(text, "rdb_bgsave_in_progress", u8::from(saves.began.is_some()));
    field(text, "rdb_last_save_time", saves.last_seconds);
    field(text, "rdb_last_bgsave_status", if saves.failed.is_none() { "ok" } else { "err" });
    field(text, "rdb_last_bgsave_time_sec", seconds(saves.took));
    field(text, "rdb_current_bgsave_time_sec", seconds(saves.began.map(|began| now.since(began))));
    field(text, "rdb_saves", saves.saves);
    // Nothing forks here, so nothing is copied on writes.
    zeros(text, &["rdb_last_cow_size", "current_cow_peak", "current_cow_size", "current_cow_size_age"]);
    zeros(text, &["module_fork_in_progress", "module_fork_last_cow_size"]);
    let (written, all) = server.saves.keys();
    field(text, "current_fork_perc", format_args!("{:.2}", written as f64 * 100.0 / all.max(1) as f64));
    field(text, "current_save_keys_processed", written);
    field(text, "current_save_keys_total", all);
    field(text, "rdb_last_load_keys_expired", saves.loaded.expired);
    field(text, "rdb_last_load_keys_loaded", saves.loaded.keys);
    let report = server.backend.appending().report();
    field(text, "aof_enabled", u8::from(server.config().logs_writes()));
    field(text, "aof_rewrite_in_progress", u8::from(report.writing.is_some()));
    field(text, "aof_rewrite_scheduled", 0);
    field(text, "aof_last_rewrite_time_sec", seconds(report.last));
    field(text, "aof_current_rewrite_time_sec", seconds(report.writing));
    field(text, "aof_last_bgrewrite_status", if report.failures == 0 { "ok" } else { "err" });
    field(text, "aof_rewrites", report.count);
    field(text, "aof_rewrites_consecutive_failures", report.failures);
    field(text, "aof_last_write_status", if refuses { "err" } else { "ok" });
    field(text, "aof_last_cow_size", 0);
    if let Some((bytes, base)) = report.bytes.or(server.backend.log_bytes().map(|bytes| (bytes, 0))) {
        field(text, "aof_current_size", bytes);
        field(text, "aof_base_size", base);
        field(text, "aof_pending_rewrite", 0);
        field(text, "aof_buffer_length", 0);
        field(text, "aof_pending_bio_fsync", 0);
        field(text, "aof_delayed_fsync", 0);
    }
}

fn stats_section(server: &Server, text: &mut String) {
    let stats = &server.stats;
    field(text, "total_connections_received", stats.connections.get());
    field(text, "total_commands_processed", stats.commands.get());
    field(text, "instantaneous_ops_per_sec", stats.commands_per_second.get());
    field(text, "total_net_input_bytes", stats.input_bytes.get());
    field(text, "total_net_output_bytes", stats.output_bytes.get());
    field(text, "instantaneous_input_kbps", kilobytes(stats.input_bytes_per_second.get()));
    field(text, "instantaneous_output_kbps", kilobytes(stats.output_bytes_per_second.get()));
    field(text, "rejected_connections", stats.rejected.get());
    field(text, "sync_full", server.replication.replicas.full.get());
    field(text, "sync_partial_ok", server.replication.replicas.partial.get());
    field(text, "sync_partial_err", server.replication.replicas.refused.get());
    field(text, "expired_subkeys", server.backend.stats().expired_fields.load(Ordering::Relaxed));
    field(text, "expired_keys", server.backend.stats().expired_keys.load(Ordering::Relaxed));
    field(text, "expired_stale_perc", "0.00");
    zeros(text, &["expired_time_cap_reached_count", "evicted_clients", "total_forks", "migrate_cached_sockets"]);
    zeros(
        text,
        &["slave_expires_tracked_keys", "active_defrag_hits", "active_defrag_misses", "active_defrag_key_hits"],
    );
    zeros(
        text,
        &[
            "active_defrag_key_misses",
            "io_threads_active",
            "io_threaded_reads_processed",
            "io_threaded_writes_processed",
        ],
    );
    for (reason, count) in ["auth", "cmd", "key", "channel"].iter().zip(server.users.log.counts()) {
        field(text, &format!("acl_access_denied_{reason}"), count);
    }
    field(text, "total_reads_processed", stats.reads.get());
    field(text, "total_writes_processed", stats.writes.get());
    field(text, "client_query_buffer_limit_disconnections", stats.input_overflows.get());
    field(text, "client_output_buffer_limit_disconnections", server.clients.output_overflows());
    field(text, "expire_cycle_cpu_milliseconds", stats.expire_nanos.get() / 1_000_000);
    zeros(text, &["current_eviction_exceeded_time", "total_eviction_exceeded_time"]);
    zeros(text, &["current_active_defrag_time", "total_active_defrag_time"]);
    zeros(text, &["dump_payload_sanitizations", "reply_buffer_shrinks", "reply_buffer_expands"]);
    field(text, "evicted_keys", server.backend.stats().evicted_keys.load(Ordering::Relaxed));
    field(text, "keyspace_hits", server.backend.stats().keyspace_hits.load(Ordering::Relaxed));
    field(text, "keyspace_misses", server.backend.stats().keyspace_misses.load(Ordering::Relaxed));
    field(text, "pubsub_channels", server.pubsub.names(ChannelKind::Channel, None).len());
    field(text, "pubsub_patterns", server.pubsub.names(ChannelKind::Pattern, None).len());
    field(text, "pubsubshard_channels", server.pubsub.names(ChannelKind::Shard, None).len());
    let tracking = server.tracking.sizes();
    field(text, "tracking_total_keys", tracking.keys);
    field(text, "tracking_total_items", tracking.items);
    field(text, "tracking_total_prefixes", tracking.prefixes);
    field(text, "latest_fork_usec", 0);
    field(text, "total_error_replies", stats.errors.get());
    field(text, "unexpected_error_replies", server.replication.replica.unexpected_errors());
}

/// Writes 0 for fields about features that this server lacks; monitoring tools read them by name.
fn zeros(text: &mut String, names: &[&str]) {
    names.iter().for_each(|name| field(text, name, 0));
}

fn command_section(server: &Server, text: &mut String) {
    for (name, Calls { calls, rejected, failed, time, .. }) in server.stats.calls() {
        let micros = time.as_nanos() as f64 / 1000.0;
        let each = micros / calls.max(1) as f64;
        let value = format!(
            "calls={calls},usec={micros:.0},usec_per_call={each:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        field(text, &format!("cmdstat_{name}"), value);
    }
}

fn error_section(server: &Server, text: &mut String) {
    for (code, count) in server.stats.error_codes() {
        field(text, &format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn latency_section(server: &Server, text: &mut String) {
    let percentiles = server.config().value(setting::LATENCY_TRACKING_INFO_PERCENTILES);
    for (name, calls) in server.stats.calls().into_iter().filter(|(_, calls)| calls.histogram.calls() > 0) {
        let tell = |percent: &str| {
            let at = calls.histogram.percentile(percent.parse().unwrap_or_default());
            format!("p{percent}={at:.3}")
        };
        let reported: Vec<String> = percentiles.split_whitespace().map(tell).collect();
        field(text, &format!("latency_percentiles_usec_{name}"), reported.join(","));
    }
}

fn replication_section(server: &Server, text: &mut String) {
    if !server.replication.replica.report(&server.replication, &mut |name, value| field(text, name, value)) {
        field(text, "role", "master");
    }
    server.replication.report_replicas(&server.run_id, &mut |name, value| field(text, name, value));
}

fn cpu_section(server: &Server, text: &mut String) {
    let (user, system) = cpu_seconds(server).unwrap_or((0.0, 0.0));
    field(text, "used_cpu_sys", format_args!("{system:.6}"));
    field(text, "used_cpu_user", format_args!("{user:.6}"));
    field(text, "used_cpu_sys_children", "0.000000");
    field(text, "used_cpu_user_children", "0.000000");
}

fn keyspace_section(server: &Server, text: &mut String) {
    for (index, (keys, expires)) in server.backend.keyspace().into_iter().enumerate() {
        if keys > 0 {
            field(text, &format!("db{index}"), format_args!("keys={keys},expires={expires},avg_ttl=0"));
        }
    }
}

/// Tells until when the certificates in use are valid.
fn tls_section(server: &Server, text: &mut String) {
    for (name, serial, seconds) in server.tls.certificates() {
        field(text, &format!("tls_{name}_cert_serial"), serial);
        field(text, &format!("tls_{name}_cert_expires_in_seconds"), seconds);
    }
}

fn aidb_section(server: &Server, text: &mut String) {
    let config = server.config();
    let (syncs, failures) = server.syncer.counts();
    field(text, "aidb_engine", config.engine_name());
    field(text, "aidb_data_dir", config.data_dir.display());
    field(text, "aidb_appendfsync", config.appendfsync.word());
    let unmet: Vec<&str> = crate::server::config::unmet::unmet(&server.config(), &server.users.all())
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    field(text, "aidb_settings_without_effect", unmet.join(","));
    field(text, "aidb_batches", server.stats.batches.get());
    field(text, "aidb_write_failures", server.stats.write_failures.get());
    field(text, "aidb_syncs", syncs);
    field(text, "aidb_sync_failures", failures);
}

fn kilobytes(bytes: u64) -> String {
    format!("{:.2}", bytes as f64 / 1024.0)
}

pub(super) fn resident_bytes(server: &Server) -> Option<u64> {
    let pages: u64 =
        system_memory::text(&server.env, Path::new("/proc/self/statm"))?.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Returns the processor time in user and in system mode, in seconds. Linux counts it in hundredths of a second.
fn cpu_seconds(server: &Server) -> Option<(f64, f64)> {
    let text = system_memory::text(&server.env, Path::new("/proc/self/stat"))?;
    let mut after_name = text.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || after_name.next()?.parse::<f64>().ok().map(|ticks| ticks / 100.0);
    Some((ticks()?, ticks()?))
}
