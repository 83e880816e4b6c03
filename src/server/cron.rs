//! Periodic work: expires keys, frees deleted data, enforces size limits, runs `everysec` syncs and save points,
//! builds the name index, closes idle clients, and measures rates.
//!
//! A single task drives this work and moves anything that may block on I/O to a blocking thread. Expiry has its own
//! thread, which runs until no expired keys remain, because busy clients could outpace a fixed rate. An idle server
//! wakes these threads only once a second.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::config::{EngineKind, setting};
use crate::os::allocator;
use crate::publisher::SERVER;
use crate::storage::{name_index, snapshots};
use crate::{Server, net};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::Interval;
use aidb_engine::base::ErrorKind;
use aidb_engine::base::sort::SharedSort;
use aidb_env::planted;
use aidb_env::{Mono, hooks};
use aidb_redis::command::{Context, Plan};

const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_SECOND: u64 = 10;
/// Maximum number of keys that one maintenance step removes. A full step is followed by another one.
const STEP_KEYS_MAX: u64 = 200;

/// While clients are active, expiry on disk pauses this many times as long as it works, so it takes a quarter of a core.
const EXPIRY_PAUSE_FACTOR: u32 = 3;
const EXPIRY_PAUSE_MAX: Duration = Duration::from_millis(10);
/// A backlog of expired keys that lasts longer than this is removed at full speed.
const PACED_EXPIRY_MAX: Duration = Duration::from_secs(10);

/// The pause after a failed step of the name index.
const NAME_INDEX_RETRY: Duration = Duration::from_secs(10);

/// Runs until the server stops.
pub(super) async fn run(server: Arc<Server>) {
    let [checking, expiring, evicting, indexing] = [(); 4].map(|()| Arc::new(AtomicBool::new(false)));
    let mut timer = Interval::new(TICK);
    let mut before = [0; 3];
    let mut idle_since = Mono(0);
    for tick in 0_u64.. {
        tokio::select! {
            biased;
            () = server.stopping.wait() => return,
            () = timer.tick() => {}
        }
        let is_second = tick % TICKS_PER_SECOND == 0;
        let databases = server.backend.databases();
        if is_second || databases.stream().is_on() || databases.follows() || has_snapshots(&server) {
            start_unless_running("maintain", &server, &checking, move |server| run_blocking_checks(server, tick));
        }

        if is_second || server.backend.may_have_expired(server.now_ms()) || server.publisher.has_unsent() {
            start_unless_running("expire", &server, &expiring, |server| {
                expire(server);
                server.publisher.flush();
            });
        }

        let take_garbage = || {
            planted!("server_garbage_kept" => if tick > 0 {
            return None;
            });
            databases.store().take_garbage()
        };
        if let Some(garbage) = take_garbage() {
            Runtime::spawn_blocking("free", move || drop(garbage));
        }
        server.disk.enforce();
        if databases.is_limited() {
            start_unless_running("evict", &server, &evicting, |server| server.memory.enforce_limit(server.now_ms()));
        }

        if !name_index::is_settled(databases, server.settings.has_name_index()) {
            start_unless_running("name-index", &server, &indexing, settle_name_index);
        }

        if is_second {
            if server.settings.has_name_index() {
                databases.forget_idle_scans(server.now_ms());
            }

            let stats = &server.stats;
            let now = [&stats.commands, &stats.input_bytes, &stats.output_bytes].map(|counter| counter.get());
            let rates = [&stats.commands_per_second, &stats.input_bytes_per_second, &stats.output_bytes_per_second];
            for (rate, (now, before)) in rates.iter().zip(now.iter().zip(before)) {
                rate.set(now.saturating_sub(before));
            }

            before = now;
            server.health();
            server.http.trends.sample(&server);
            if server.settings.syncs_every_second() && !rewrite_suspends_syncs(&server) || server.syncer.is_failing() {
                server.syncer.tick();
            }

            server.backend.appending().check_auto_rewrite();
            close_clients(&server, &mut idle_since);
            server.saves.check_save_points();
            server.backups.check_lateness();
        }
    }
}

/// Runs `work` on a blocking thread, unless the previous run is still in progress.
fn start_unless_running(
    name: &'static str,
    server: &Arc<Server>,
    is_running: &Arc<AtomicBool>,
    work: impl FnOnce(&Arc<Server>) + Send + 'static,
) {
    if !is_running.swap(true, Ordering::AcqRel) {
        let server = server.clone();
        let is_running = is_running.clone();
        Runtime::spawn_blocking(name, move || {
            work(&server);
            is_running.store(false, Ordering::Release);
        });
    }
}

/// Does the periodic work that may wait for a lock or a device.
fn run_blocking_checks(server: &Arc<Server>, tick: u64) {
    if tick.is_multiple_of(TICKS_PER_SECOND) {
        server.replication.check_replicas(tick / TICKS_PER_SECOND);
        server.check_data_dir();
        server.backend.probe_writes();
        server.replication.advance_repair();

        let used = server.memory.note_memory_peak();
        allocator::choose_pages(&server.config(), used.data);
        let cluster = server.cluster.clone().map(net::node::replicated);
        server.pressure.tick();
        server.backend.charge_memory(used.buffers + used.lua + server.clients.state_bytes() as u64, cluster.as_deref());
        server.backend.check_disk(cluster.as_deref());

        server.scripts.collect_garbage();
        record_stalls(server);
        server.tls.renew(&server.settings);
    }
    if has_snapshots(server)
        && server.backend.engine().is_some()
        && let Ok(free_bytes) = server.env.disk().free_space(&server.config().data_dir)
    {
        let cluster = server.cluster.clone().map(net::node::replicated);
        snapshots::protect_disk(&server.backend, &server.clients, cluster.as_deref(), free_bytes, tick);
    }
    server.replication.advance_failover();
    server.publisher.sync_for_replicas();
}

/// Returns whether a client, a backup target or a follower keeps a snapshot open.
fn has_snapshots(server: &Server) -> bool {
    server.clients.has_snapshot_holders()
        || server.cluster.clone().is_some_and(|cluster| net::node::replicated(cluster).oldest_snapshot().is_some())
}

/// Records how long writes have waited for the storage in the last second.
fn record_stalls(server: &Server) {
    let stalled = server.backend.stall_time();
    let before = server.stats.stalled_nanos.get();
    server.stats.stalled_nanos.set(stalled.as_nanos() as u64);
    server.latency.note("write-stall", stalled.saturating_sub(Duration::from_nanos(before)));
}

/// Returns true if syncs are suspended during a rewrite of the append-only file (`no-appendfsync-on-rewrite`).
fn rewrite_suspends_syncs(server: &Server) -> bool {
    let config = server.config();
    config.engine == EngineKind::Memory
        && config.value(setting::NO_APPENDFSYNC_ON_REWRITE)
        && server.backend.appending().report().writing.is_some()
}

/// Removes expired keys until none is left. Each step locks only its own keys.
fn expire(server: &Arc<Server>) {
    let keys_max = hooks::limit("server.expiry_step", STEP_KEYS_MAX) as usize;
    let is_on_disk = server.config().engine != EngineKind::Memory;
    let backlog_began = server.env.now();
    let mut commands = server.stats.commands.get();
    while server.expires_actively.load(Ordering::Relaxed) && !server.pause.blocks_writes(&server.env) {
        let began = server.env.now();
        let context = Context { now_ms: server.now_ms(), seed: server.env.rand_u64() };
        // Pin the leadership until the events are sent, because the next leader will not find these keys.
        let announcing = if server.settings.events().is_empty() { None } else { server.cluster.as_ref() };
        let mut pins = Vec::new();
        let mut may_write = |group| {
            let Some(cluster) = announcing else { return true };
            let Some((lead, pin)) = cluster.pin_lead(group) else { return cluster.is_led(group) };
            pins.push(((group, lead), pin));
            true
        };
        let announce = |group, plan: &Plan| server.publisher.announce(group, plan, SERVER);
        let maintained = server.backend.remove_expired(context, keys_max, &mut may_write, &announce);
        let took = server.env.now().since(began);
        server.stats.expire_nanos.add(took.as_nanos() as u64);
        server.latency.note("expire-cycle", took);

        let confirming = if pins.is_empty() || !server.publisher.has_unsent() { None } else { announcing };
        if let Some(cluster) = confirming {
            server.publisher.confirm_blocking(cluster, pins.iter().map(|(lead, _)| *lead).collect());
        }
        drop(pins);

        match maintained {
            Ok(true) if !server.stopping.is_set() && confirming.is_some() => {}
            Ok(true) if !server.stopping.is_set() => await_majority(server),
            Ok(_) => return,
            // A graceful shutdown may have closed the storage in the meantime.
            Err(error) if error.kind() == &ErrorKind::Closed => return,
            // The health state reports the corruption, and other writes continue.
            Err(error) if error.is_corruption() => return,
            Err(error) => return server.backend.write_failed(&error),
        }

        let has_clients = std::mem::replace(&mut commands, server.stats.commands.get()) != commands;
        if is_on_disk && has_clients && began.since(backlog_began) < PACED_EXPIRY_MAX {
            server.env.sleep((took * EXPIRY_PAUSE_FACTOR).min(EXPIRY_PAUSE_MAX));
        }
    }
}

/// Builds or removes the name index. While clients are active, this is paced like expiry.
fn settle_name_index(server: &Arc<Server>) {
    let databases = server.backend.databases();
    let dir = server.config().data_dir.clone();
    let is_wanted = server.settings.has_name_index();
    let is_cancelled = || server.stopping.is_set() || server.settings.has_name_index() != is_wanted;
    let mut commands = server.stats.commands.get();
    while !is_cancelled() && !name_index::is_settled(databases, is_wanted) {
        if is_wanted && (server.backend.lacks_space() || server.disk.holds_writes_back()) {
            return;
        }

        let began = server.env.now();
        match name_index::advance(databases, &dir, is_wanted) {
            Ok(()) => {}
            Err(error) if error.kind() == &ErrorKind::Closed => return,
            Err(error) => {
                tracing::warn!(%error, "cannot build or remove the name index; will retry");
                while !is_cancelled() && server.env.now().since(began) < NAME_INDEX_RETRY {
                    server.env.sleep(TICK);
                }
            }
        }

        if std::mem::replace(&mut commands, server.stats.commands.get()) != commands {
            server.env.sleep((server.env.now().since(began) * EXPIRY_PAUSE_FACTOR).min(EXPIRY_PAUSE_MAX));
        }
    }
}

/// In a cluster, waits for pending writes to commit, because they use memory and delay client writes.
fn await_majority(server: &Server) {
    if let Some(cluster) = &server.cluster {
        server.publisher.confirm_blocking(cluster, cluster.leads());
    }
}

/// Closes the clients with the largest buffers until all buffers fit into `bytes_max` (`maxmemory-clients`); 0 disables
/// the limit.
fn enforce_buffer_limit(server: &Server, bytes_max: u64) {
    if bytes_max == 0 {
        return;
    }
    let clients = server.clients.active().into_iter().filter(|client| !client.notes(|notes| notes.no_evict));
    let mut holding: Vec<_> = clients.map(|client| (client.held_bytes(), client)).collect();
    let mut sum: u64 = holding.iter().map(|(bytes, _)| bytes).sum();
    holding.order_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));

    for (bytes, client) in holding {
        if sum <= bytes_max {
            return;
        }
        tracing::warn!(client = %client.id, %bytes, "client closed: its buffers are too large; see maxmemory-clients");
        client.kill();
        sum -= bytes;
    }
}

/// Closes clients that are idle, or do not read their messages. No client that can time out has been idle since before
/// `idle_since`.
fn close_clients(server: &Server, idle_since: &mut Mono) {
    let config = server.config();
    let messages = config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).for_subscribers();
    for client in &server.clients.active() {
        client.check_outbox(messages);
    }

    enforce_buffer_limit(server, config.client_bytes_max());
    server.clients.retire_idle();

    let limit = config.timeout_seconds;
    if limit == 0 {
        return;
    }
    let now = server.env.now();
    if now.since(*idle_since).as_secs() <= limit {
        return;
    }

    *idle_since = now;
    for client in server.clients.all() {
        let (active, waits) = client.notes(|notes| (notes.active, notes.waits()));
        // Only the leader knows whether a relayed client is waiting, and applies the timeout itself.
        if waits || client.is_relayed() {
            continue;
        }
        *idle_since = active.min(*idle_since);
        if !client.is_blocked() && now.since(active).as_secs() > limit {
            client.kill();
        }
    }
}
