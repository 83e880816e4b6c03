//! `INFO`: server statistics, under the field names that monitoring tools expect.
//!
//! Fields about features that AiDb lacks are 0, because tools read them by name and some fail if one is absent. AiDb's
//! own fields have the prefix `aidb_`.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Command, Flow, SessionState};
use crate::Server;
use crate::clients::ClientInfo;
use crate::clients::pubsub::ChannelKind;
use crate::config::setting;
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::{Decimal, Parts, Status};
use crate::metrics::stats::Calls;
use crate::os::{system_memory, version};
use crate::table::REDIS_VERSION;
use aidb_env::hooks;
use aidb_env::planted;
use aidb_redis::command::registry::tags::{NO_LEASE, RESTARTABLE, WHILE_IDLE, tagged};
use aidb_redis::command::registry::{Keys, LOADING, SERVER, STALE, acl};

pub(crate) mod disk;
mod memory;
mod sources;

use sources::InfoSources;
pub(crate) use sources::ProcessSamples;

type Section = (&'static str, fn(&InfoSources<'_>, &mut FigureList));

/// The per-command sections, which `INFO` omits by default.
const PER_COMMAND_SECTIONS: [&str; 2] = ["Commandstats", "Latencystats"];

const SECTIONS: &[Section] = &[
    ("Server", server_section),
    ("Clients", clients_section),
    ("Memory", memory::section),
    ("Persistence", persistence_section),
    ("Stats", stats_section),
    ("Replication", replication_section),
    ("CPU", cpu_section),
    ("Modules", modules_section),
    ("Commandstats", command_section),
    ("Errorstats", error_section),
    ("Latencystats", latency_section),
    ("Cluster", cluster_section),
    ("Keyspace", keyspace_section),
    ("TLS", tls_section),
    ("AiDb", aidb_section),
    ("Disk", disk::section),
    ("Backup", disk::backup_section),
];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(RESTARTABLE | NO_LEASE | WHILE_IDLE, Command::new("info", info, "[section]+", Keys::NONE, LOADING | STALE))
        .docs(SERVER, "1.0.0", "O(1)",
            "Reports the server's state and counters, by section.").categories(acl::DANGEROUS)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
];

fn info(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let text = text(server, &args[1..]);
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

/// Returns the reply to `INFO` with these arguments.
fn text(server: &Server, wanted: &[&[u8]]) -> String {
    let named =
        |words: &[&str]| wanted.iter().any(|name| words.iter().any(|word| name.eq_ignore_ascii_case(word.as_bytes())));
    let all = named(&["all", "everything"]);
    let default = wanted.is_empty() || named(&["default"]);
    let mut text = String::with_capacity(8192);
    let sources = InfoSources::new(server);
    let mut list = FigureList::default();
    for (name, add) in SECTIONS {
        if all
            || default && !PER_COMMAND_SECTIONS.contains(name)
            || wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(name.as_bytes()))
        {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            text.extend(["# ", name, "\r\n"]);
            add(&sources, &mut list);
            list.drain_lines(&mut text);
        }
    }
    text
}

/// Returns the fields of all sections except the per-command ones.
pub(crate) fn figures(server: &Server) -> FigureList {
    let sources = InfoSources::new(server);
    let mut list = FigureList::default();
    for (_, add) in SECTIONS.iter().filter(|(name, _)| !PER_COMMAND_SECTIONS.contains(name)) {
        add(&sources, &mut list);
    }
    list
}

#[rustfmt::skip]
fn cluster_section(server: &InfoSources<'_>, list: &mut FigureList) {
    list.gauge("cluster_enabled", server.is_sharded(), "1 if clients have to route by hash slot.");
}

#[rustfmt::skip]
fn server_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let uptime = server.uptime().as_secs();
    list.field("redis_version", REDIS_VERSION);
    let commit = version::commit().unwrap_or("00000000");
    list.field("redis_git_sha1", commit.trim_end_matches("-dirty"));
    list.field("redis_git_dirty", commit.ends_with("-dirty"));
    list.field("redis_build_id", "0000000000000000");
    list.field("redis_mode", server.mode());
    list.field("aidb_version", version::NUMBER);
    list.field("aidb_commit", version::commit().unwrap_or_default());
    list.field("os", format!("{} {}", std::env::consts::OS, std::env::consts::ARCH));
    list.field("arch_bits", usize::BITS);
    list.field("multiplexing_api", "tokio");
    list.gauge("process_id", hooks::limit("server.process_id", std::process::id().into()), "The server's process ID.");
    list.field("process_supervised", "no");
    list.field("run_id", &server.run_id);
    list.field("tcp_port", server.port());
    list.field("server_time_usec", server.env.wall().0);
    list.gauge("uptime_in_seconds", uptime, "Seconds since the server started.");
    list.field("uptime_in_days", uptime / 86_400);
    list.field("hz", 10);
    list.field("configured_hz", 10);
    list.field("lru_clock", (server.env.wall().0 / 1_000_000) & 0xff_ffff);
    list.field("executable", server.executable());
    let file = server.config().sources.origin.as_ref().map(|origin| origin.path.display().to_string());
    list.field("config_file", file.unwrap_or_default());
}

#[rustfmt::skip]
fn clients_section(server: &InfoSources<'_>, list: &mut FigureList) {
    list.gauge("connected_clients", server.clients.len(), "Open client connections.");
    list.gauge("cluster_connections", 0, "Always 0; see aidb_cluster_nodes_connected.");
    list.gauge("maxclients", server.config().maxclients, "Maximum number of connected clients.").named(&["max_clients", "config_maxclients"]);
    let clients = server.clients.all();
    let notes = |field: fn(&ClientInfo) -> usize| clients.iter().map(move |client| client.notes(|notes| field(notes)));
    list.gauge("client_recent_max_input_buffer", notes(|notes| notes.input_bytes).max().unwrap_or(0),
        "Bytes of the largest input buffer of a client.").named(&["client_recent_max_input_buffer_bytes"]);
    list.gauge("client_recent_max_output_buffer", notes(|notes| notes.buffer_bytes).max().unwrap_or(0),
        "Bytes of the largest output buffer of a client.").named(&["client_recent_max_output_buffer_bytes"]);
    list.gauge("blocked_clients", clients.iter().filter(|client| client.is_blocked()).count(), "Clients that wait in a blocking command.");
    let now = server.env.now();
    let key_waits = || clients.iter().filter_map(|client| client.key_wait(now));
    list.gauge("aidb_key_waiting_clients", key_waits().count(), "Clients waiting for key locks.");
    list.gauge("aidb_key_wait_longest_seconds", Decimal(key_waits().max().unwrap_or_default().as_secs_f64(), 3),
        "Longest current key lock wait, in seconds.");
    list.gauge("tracking_clients", server.tracking.sizes().clients, "Clients with CLIENT TRACKING on.");
    list.gauge("pubsub_clients", notes(|notes| usize::from(notes.listens())).sum::<usize>(), "Clients with subscriptions.");
    list.gauge("watching_clients", notes(|notes| usize::from(notes.watched > 0)).sum::<usize>(), "Clients that watch keys.");
    list.gauge("clients_in_timeout_table", 0, "Always 0, since each blocked client has its own timer.");
    list.gauge("total_watched_keys", notes(|notes| notes.watched).sum::<usize>(), "Watched keys, summed over all clients.");
    let [awaited, awaited_until_removed] = server.backend.databases().awaited_keys();
    list.gauge("total_blocking_keys", awaited, "Keys that blocked clients wait for.");
    list.gauge("total_blocking_keys_on_nokey", awaited_until_removed, "Keys whose deletion unblocks a client.");
}

#[rustfmt::skip]
fn persistence_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let refuses = server.backend.refuses_writes() || server.syncer.is_failing();
    list.gauge("loading", !server.loading.is_over(), "1 while the server loads its data.").named(&["loading_dump_file"]);
    list.field("async_loading", 0);
    if !server.loading.is_over() {
        let (read, all) = server.loading.progress();
        list.field("loading_start_time", server.loading.began_seconds);
        list.field("loading_total_bytes", all);
        list.field("loading_loaded_bytes", read);
        list.field("loading_loaded_perc", Decimal(read as f64 * 100.0 / all.max(1) as f64, 2));
        let eta_seconds = server.uptime().as_secs_f64() * all.saturating_sub(read) as f64 / read.max(1) as f64;
        list.field("loading_eta_seconds", Decimal(eta_seconds, 0));
    }

    let saves = server.saves.progress();
    let now = server.env.now();
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs() as i64);
    list.gauge("rdb_changes_since_last_save", server.saves.unsaved_changes(), "Key changes since the last snapshot.");
    list.gauge("rdb_bgsave_in_progress", saves.began.is_some(), "1 while a snapshot is being written.");
    list.gauge("rdb_last_save_time", saves.last_seconds, "Time of the last snapshot or of the start, in seconds since 1970.")
        .named(&["rdb_last_save_timestamp_seconds"]);
    list.gauge("rdb_last_bgsave_status", Status(saves.failed.is_none(), "ok", "err"), "0 if the last snapshot has failed, else 1.");
    list.gauge("rdb_last_bgsave_time_sec", seconds(saves.took), "Seconds that the last snapshot took, or -1.")
        .named(&["rdb_last_bgsave_duration_sec"]);
    list.gauge("rdb_current_bgsave_time_sec", seconds(saves.began.map(|began| now.since(began))),
        "Seconds since the running snapshot began, or -1.").named(&["rdb_current_bgsave_duration_sec"]);
    list.counter("rdb_saves", saves.saves, "Snapshots written.");

    // The server never forks, so the copy-on-write statistics are always zero.
    list.zeros(&["rdb_last_cow_size", "current_cow_peak", "current_cow_size", "current_cow_size_age"]);
    list.zeros(&["module_fork_in_progress", "module_fork_last_cow_size"]);
    let (written, all) = server.saves.keys();
    list.field("current_fork_perc", Decimal(written as f64 * 100.0 / all.max(1) as f64, 2));
    list.field("current_save_keys_processed", written);
    list.field("current_save_keys_total", all);
    list.gauge("rdb_last_load_keys_expired", saves.loaded.expired, "Expired keys skipped while loading at startup.")
        .named(&["rdb_last_load_expired_keys"]);
    list.gauge("rdb_last_load_keys_loaded", saves.loaded.keys, "Keys loaded from a snapshot at the start.")
        .named(&["rdb_last_load_loaded_keys"]);
    let modules = server.backend.databases().module_settings();
    for left_out in modules.left_out() {
        let counts = vec![("keys", left_out.keys.into()), ("commands", left_out.commands.into())];
        list.field(format!("aidb_left_out_{}", left_out.name), Parts(counts));
    }

    list.field("aidb_left_out_index_commands", modules.index_commands());
    list.field("aidb_bloom_filters_with_local_defaults", modules.guessed_filters());
    let report = server.backend.appending().report();
    list.gauge("aof_enabled", server.config().logs_writes(), "1 if writes are logged on disk.");
    list.gauge("aof_rewrite_in_progress", report.writing.is_some(), "1 while the append-only file is being rewritten.");
    list.gauge("aof_rewrite_scheduled", 0, "Always 0, since no rewrite waits for a snapshot.");
    list.gauge("aof_last_rewrite_time_sec", seconds(report.last), "Seconds that the last rewrite of the append-only file took, or -1.")
        .named(&["aof_last_rewrite_duration_sec"]);
    list.gauge("aof_current_rewrite_time_sec", seconds(report.writing), "Seconds since the running rewrite began, or -1.")
        .named(&["aof_current_rewrite_duration_sec"]);
    list.gauge("aof_last_bgrewrite_status", Status(report.failures == 0, "ok", "err"),
        "0 if the last rewrite of the append-only file has failed, else 1.");
    list.field("aof_rewrites", report.count);
    list.field("aof_rewrites_consecutive_failures", report.failures);
    list.gauge("aof_last_write_status", Status(!refuses, "ok", "err"), "0 while the disk refuses writes or syncs, else 1.");
    list.field("aof_last_cow_size", 0);

    if let Some((bytes, base)) = report.bytes.or(server.engine_statistics().map(|engine| (engine.wal.bytes, 0))) {
        list.gauge("aof_current_size", bytes, "Size of the AOF or write-ahead log in bytes.").named(&["aof_current_size_bytes"]);
        list.gauge("aof_base_size", base, "Bytes of the append-only file after its last load or rewrite.").named(&["aof_base_size_bytes"]);
        list.field("aof_pending_rewrite", 0);
        list.field("aof_buffer_length", 0);
        list.field("aof_pending_bio_fsync", 0);
        list.gauge("aof_delayed_fsync", 0, "Always 0; see aidb_disk_sync_seconds_total for slow syncs.");
    }
}

#[rustfmt::skip]
fn stats_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let stats = &server.stats;
    list.counter("total_connections_received", stats.connections.get(), "Connections accepted.").named(&["connections_received_total"]);
    list.counter("total_commands_processed", stats.commands.get(), "Commands executed.").named(&["commands_processed_total"]);
    list.field("instantaneous_ops_per_sec", stats.commands_per_second.get());
    list.counter("total_net_input_bytes", stats.input_bytes.get(), "Bytes received from clients.").named(&["net_input_bytes_total"]);
    list.counter("total_net_output_bytes", stats.output_bytes.get(), "Bytes sent to clients.").named(&["net_output_bytes_total"]);
    list.field("instantaneous_input_kbps", Decimal(stats.input_bytes_per_second.get() as f64 / 1024.0, 2));
    list.field("instantaneous_output_kbps", Decimal(stats.output_bytes_per_second.get() as f64 / 1024.0, 2));
    list.counter("rejected_connections", stats.rejected.get(), "Connections that were refused.");
    list.gauge("sync_full", server.replication.replicas.full.get(), "Full resyncs served to replicas.").named(&["replica_resyncs_full"]);
    list.gauge("sync_partial_ok", server.replication.replicas.partial.get(), "Partial resyncs accepted.")
        .named(&["replica_partial_resync_accepted"]);
    list.gauge("sync_partial_err", server.replication.replicas.refused.get(), "Partial resyncs denied.")
        .named(&["replica_partial_resync_denied"]);
    list.counter("expired_subkeys", server.backend.stats().expired_fields.load(Ordering::Relaxed), "Expired hash fields.");
    list.counter("expired_keys", server.backend.stats().expired_keys.load(Ordering::Relaxed), "Keys that have expired.");
    list.field("expired_stale_perc", "0.00");
    list.field("expired_time_cap_reached_count", 0);
    list.counter("evicted_clients", server.clients.evictions(), "Clients disconnected to make room in the memory pool.");
    list.zeros(&["total_forks", "migrate_cached_sockets", "slave_expires_tracked_keys"]);
    list.zeros(&["active_defrag_hits", "active_defrag_misses", "active_defrag_key_hits", "active_defrag_key_misses"]);
    list.zeros(&["io_threads_active", "io_threaded_reads_processed", "io_threaded_writes_processed"]);
    let [logins, commands, keys, channels] = server.users.log.counts();
    planted!("server_denials_uncounted" => let channels = 0);
    list.counter("acl_access_denied_auth", logins, "Failed logins.");
    list.counter("acl_access_denied_cmd", commands, "Requests denied by command permissions.");
    list.counter("acl_access_denied_key", keys, "Requests denied by key permissions.");
    list.counter("acl_access_denied_channel", channels, "Requests denied by channel permissions.");
    list.counter("total_reads_processed", stats.reads.get(), "Reads from client sockets.").named(&["total_reads_processed"]);
    list.counter("total_writes_processed", stats.writes.get(), "Writes to client sockets.").named(&["total_writes_processed"]);
    list.counter("client_query_buffer_limit_disconnections", stats.input_overflows.get(), "Clients closed for too much input.");
    list.counter("client_output_buffer_limit_disconnections", server.clients.output_overflows(), "Clients closed for too much output.");
    list.counter("expire_cycle_cpu_milliseconds", stats.expire_nanos.get() / 1_000_000, "Milliseconds spent on removing expired keys.")
        .named(&["expire_cycle_cpu_time_ms_total"]);
    list.zeros(&["current_eviction_exceeded_time", "total_eviction_exceeded_time"]);
    list.zeros(&["current_active_defrag_time", "total_active_defrag_time"]);
    list.zeros(&["dump_payload_sanitizations", "reply_buffer_shrinks", "reply_buffer_expands"]);
    list.counter("evicted_keys", server.backend.stats().evicted_keys.load(Ordering::Relaxed), "Keys evicted under maxmemory.");
    list.counter("keyspace_hits", server.backend.stats().keyspace_hits.load(Ordering::Relaxed), "Reads that have found their key.");
    list.counter("keyspace_misses", server.backend.stats().keyspace_misses.load(Ordering::Relaxed), "Reads of a missing key.");
    list.gauge("pubsub_channels", server.pubsub.count(ChannelKind::Channel), "Channels with subscribers.");
    list.gauge("pubsub_patterns", server.pubsub.count(ChannelKind::Pattern), "Patterns with subscribers.");
    list.gauge("pubsubshard_channels", server.pubsub.count(ChannelKind::Shard), "Sharded channels with subscribers.");
    let tracking = server.tracking.sizes();
    list.gauge("tracking_total_keys", tracking.keys, "Keys that clients track.");
    list.gauge("tracking_total_items", tracking.items, "Pairs of a tracked key and its client.");
    list.gauge("tracking_total_prefixes", tracking.prefixes, "Prefixes of keys that clients track.");
    list.gauge("latest_fork_usec", 0, "Always 0, since the server never forks.").named(&["latest_fork_seconds"]);
    list.counter("total_error_replies", stats.errors.get(), "Error replies sent to clients.").named(&["total_error_replies"]);
    list.counter("unexpected_error_replies", server.replication.replica.unexpected_errors(), "Replicated writes that failed on this replica.")
        .named(&["unexpected_error_replies"]);
}

fn command_section(server: &InfoSources<'_>, list: &mut FigureList) {
    for (name, Calls { calls, rejected, failed, time, .. }) in server.stats.calls() {
        let micros = time.as_nanos() as f64 / 1000.0;
        let per_call = micros / calls.max(1) as f64;
        let value = format!(
            "calls={calls},usec={micros:.0},usec_per_call={per_call:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        list.field(format!("cmdstat_{name}"), value);
    }
}

fn error_section(server: &InfoSources<'_>, list: &mut FigureList) {
    for (code, count) in server.stats.error_codes() {
        list.field(format!("errorstat_{code}"), format!("count={count}"));
    }
}

fn latency_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let percentiles = server.config().value(setting::LATENCY_TRACKING_INFO_PERCENTILES);
    for (name, calls) in server.stats.calls().into_iter().filter(|(_, calls)| calls.histogram.calls() > 0) {
        let format_percentile = |percent: &str| {
            let at = calls.histogram.percentile(percent.parse().unwrap_or_default());
            format!("p{percent}={at:.3}")
        };
        let reported: Vec<String> = percentiles.split_whitespace().map(format_percentile).collect();
        list.field(format!("latency_percentiles_usec_{name}"), reported.join(","));
    }
}

fn replication_section(server: &InfoSources<'_>, list: &mut FigureList) {
    if !server.replication.replica.report(&server.replication, list) {
        list.field("role", "master");
    }
    server.replication.report_replicas(&server.run_id, list);
}

#[rustfmt::skip]
fn modules_section(_: &InfoSources<'_>, list: &mut FigureList) {
for (name, release) in aidb_redis::command::modules() { list.field("module", format!("name={name},ver={release},api=1,filters=0,usedby=[],using=[],options=[]")); }
}

fn cpu_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let (user, system) = server.cpu_seconds().unwrap_or((0.0, 0.0));
    list.counter("used_cpu_sys", Decimal(system, 6), "System CPU time in seconds.").named(&["cpu_sys_seconds_total"]);
    list.counter("used_cpu_user", Decimal(user, 6), "User CPU time in seconds.").named(&["cpu_user_seconds_total"]);
    list.counter("used_cpu_sys_children", Decimal(0.0, 6), "Always 0, since the server has no child processes.")
        .named(&["cpu_sys_children_seconds_total"]);
    list.counter("used_cpu_user_children", Decimal(0.0, 6), "Always 0, since the server has no child processes.")
        .named(&["cpu_user_children_seconds_total"]);
}

fn keyspace_section(server: &InfoSources<'_>, list: &mut FigureList) {
    // In a single-group cluster a follower reports its local keys, like a Redis replica. In a sharded cluster each node
    // reports only the keys that it leads, because tools sum the counts.
    let follower = server.cluster.as_ref().filter(|cluster| cluster.has_one_group() && cluster.lead(0).is_none());
    let sizes = follower.map_or_else(|| server.backend.keyspace(), |cluster| cluster.stored_keys());
    for (index, (keys, expires)) in sizes.into_iter().enumerate() {
        planted!("server_expiring_keys_unreported" => let expires = 0);
        if keys > 0 {
            list.field(
                format!("db{index}"),
                Parts(vec![("keys", keys.into()), ("expires", expires.into()), ("avg_ttl", 0.into())]),
            );
        }
    }
}

/// Reports when the active certificates expire.
fn tls_section(server: &InfoSources<'_>, list: &mut FigureList) {
    for (name, serial, seconds) in server.tls.certificates() {
        list.field(format!("tls_{name}_cert_serial"), serial);
        list.field(format!("tls_{name}_cert_expires_in_seconds"), seconds);
    }
}

#[rustfmt::skip]
fn aidb_section(server: &InfoSources<'_>, list: &mut FigureList) {
    let config = server.config();
    let (syncs, failures) = server.syncer.counts();
    list.field("aidb_engine", config.engine_name());
    list.field("aidb_data_dir", config.data_dir.display().to_string());
    list.field("aidb_appendfsync", config.appendfsync.word());
    let ineffective: Vec<&str> = crate::config::ineffective::ineffective_settings(&server.config(), &server.users.all())
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    list.field("aidb_settings_without_effect", ineffective.join(","));
    list.counter("aidb_batches", server.stats.batches.get(), "Batches of data commands executed.");
    list.counter("aidb_key_waits", server.stats.key_waits.get(), "Key lock waits.");
    list.counter("aidb_key_wait_seconds", Decimal(server.stats.key_wait_nanos.get() as f64 / 1e9, 6), "Total seconds spent waiting for key locks.");
    list.counter("aidb_write_failures", server.stats.write_failures.get(), "Writes that the storage has refused.");
    list.counter("aidb_syncs", syncs, "Syncs under appendfsync.");
    list.counter("aidb_sync_failures", failures, "Syncs that have failed.");
}

pub(super) fn resident_bytes(server: &Server) -> Option<u64> {
    let pages: u64 =
        system_memory::text(&server.env, Path::new("/proc/self/statm"))?.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Returns user and system CPU time in seconds. Linux counts it in hundredths of a second.
fn cpu_seconds(server: &Server) -> Option<(f64, f64)> {
    let text = system_memory::text(&server.env, Path::new("/proc/self/stat"))?;
    let mut after_name = text.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || after_name.next()?.parse::<f64>().ok().map(|ticks| ticks / 100.0);
    Some((ticks()?, ticks()?))
}
