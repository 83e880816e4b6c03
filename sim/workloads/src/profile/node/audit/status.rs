//! Compares each node's status reports with what the simulator knows about its data, role and disk.
//!
//! **Tripped by** `server_expiring_keys_unreported`.

use super::probe::{AuditProbe, flatten};
use super::{Audit, AuditResult, attribute, expect_equal, expect_field, expect_within};
use crate::check::redis::reply::Reply;
use crate::check::server::DATABASES;
use crate::profile::node::backups::TARGET_FLAG;
use crate::profile::node::client::{count_field, field};
use crate::profile::node::shared::{now_ns, world};
use crate::profile::node::supervisor::PORT;
use aidb_redis::command::slot::{SLOTS, part_of};
use aidb_sim::runtime::disk::{DATA_DIR, delayed_syncs};
use aidb_sim::runtime::exemptions::{DISK_OR_STALL, Nodes, is_exempt, since};
use std::collections::BTreeMap;

/// Asks for every section that does not depend on the host.
const INFO: &str =
    "info clients memory persistence stats replication keyspace aidb disk backup commandstats errorstats";
/// `INFO` fields that must be exported, with their metric names.
const REQUIRED_METRICS: [(&str, &str); 7] = [
    ("connected_clients", "redis_connected_clients"),
    ("connected_slaves", "redis_connected_slaves"),
    ("keyspace_hits", "redis_keyspace_hits_total"),
    ("total_commands_processed", "redis_commands_processed_total"),
    ("total_connections_received", "redis_connections_received_total"),
    ("used_memory_dataset", "redis_memory_used_dataset_bytes"),
    ("aidb_disk_syncs", "aidb_disk_syncs_total"),
];

/// Words in the fields that count client buffers, which the `INFO` request itself changes.
const BUFFER_FIELDS: [&str; 4] = ["mem_", "allocator", "buffer", "pool"];

/// The size of a `PING` in the replication stream, which may always be ahead of the last acknowledgement.
const PING_BYTES: u64 = 14;

pub(super) fn check_nodes(audit: &mut Audit<'_>) -> AuditResult {
    for node in audit.client.shared.members() {
        audit.eventually(|audit| {
            let mut probe = AuditProbe::open(audit.client.own_port(node))?;
            let info = probe.text(INFO)?;
            check_keyspace(audit, node, &info)?;
            check_health(audit, node, &info)?;
            if audit.client.shared.topology().is_cluster() {
                check_cluster(audit, node, &mut probe)
            } else {
                check_role(audit, node, &info, &mut probe)
            }
        })?;
    }
    Ok(())
}

fn check_keyspace(audit: &Audit<'_>, node: u8, info: &str) -> AuditResult {
    let shared = &audit.client.shared;
    // A follower in a single-group cluster reports its own copy, which the model does not track.
    if shared.topology().has_one_group() && !shared.with(|state| state.model.serves(node, 0)) {
        return Ok(());
    }
    for db in 0..DATABASES {
        let reported =
            ["keys", "expires"].map(|name| attribute(field(info, &format!("db{db}")), name).parse().unwrap_or(0));
        expect_equal("INFO keyspace [keys, expires]", reported, shared.with(|state| state.model.key_counts(node, db)))?;
    }
    Ok(())
}

fn check_health(audit: &Audit<'_>, node: u8, info: &str) -> AuditResult {
    // A node stays slow until it has seen enough fast syncs, which an idle cluster does not provide.
    let was_slow = delayed_syncs(node) > 0 || is_exempt(DISK_OR_STALL, Nodes::One(node), since(0));
    if !(was_slow && field(info, "aidb_health") == "slow") {
        expect_field(info, "aidb_health", "healthy")?;
    }
    expect_field(info, "aof_last_write_status", "ok")?;
    for name in ["loading", "aidb_disk_damaged_files", "aidb_disk_nearly_full", "aidb_pool_waiting_clients"] {
        expect_equal(name, count_field(info, name), 0)?;
    }
    for path in ["/healthz", "/readyz", "/readyz?reads", "/readyz?clients"] {
        audit.expect_probe(node, path, true)?;
    }
    Ok(())
}

fn check_role(audit: &Audit<'_>, node: u8, info: &str, probe: &mut AuditProbe) -> AuditResult {
    let shared = &audit.client.shared;
    let replicas = shared.nodes_where(|other| other.master == Some(node)).len();
    expect_field(info, "connected_slaves", replicas)?;
    for replica in 0..replicas {
        let line = field(info, &format!("slave{replica}"));
        let offset = count_field(info, "master_repl_offset");
        let acknowledged = attribute(line, "offset").parse().unwrap_or(u64::MAX);
        expect_within("a replica's offset", acknowledged, offset.saturating_sub(2 * PING_BYTES)..=offset)?;
        let expected = ["online", &PORT.to_string()];
        expect_equal("a replica's status", ["state", "port"].map(|name| attribute(line, name)), expected)?;
    }

    let role = probe.text("role")?;
    if shared.node(node, |own| own.master.is_none()) {
        expect_field(info, "master_failover_state", "no-failover")?;
        return expect_equal(
            "ROLE",
            Vec::from_iter(role.split(' ').take(2)),
            vec!["master", field(info, "master_repl_offset")],
        );
    }
    expect_field(info, "role", "slave")?;
    expect_field(info, "master_sync_in_progress", 0)?;
    let expected =
        format!("slave {} {PORT} connected {}", field(info, "master_host"), field(info, "slave_repl_offset"));
    expect_equal("ROLE", role, expected)
}

fn check_cluster(audit: &Audit<'_>, node: u8, probe: &mut AuditProbe) -> AuditResult {
    let shared = &audit.client.shared;
    let groups = shared.with(|state| state.model.groups);
    let leads = |group: usize| shared.with(|state| state.model.serves(node, group));
    let members = shared.members().len();
    let info = probe.text("cluster info")?;
    expect_field(&info, "aidb_cluster_groups_led_here", (0..groups).filter(|group| leads(*group)).count())?;
    expect_field(&info, "aidb_cluster_groups_without_leader", 0)?;
    expect_field(&info, "aidb_cluster_nodes_ready", members)?;
    expect_field(&info, "cluster_slots_ok", SLOTS)?;
    if members >= 3 {
        audit.expect_probe(node, "/stopz", true)?;
    }

    let id = probe.text("cluster myid")?;
    let nodes = probe.text("cluster nodes")?;
    let connected = nodes.lines().filter(|line| line.contains(" connected") && !line.contains("fail"));
    expect_equal("the number of connected nodes", connected.count(), members)?;
    let own = nodes.lines().filter(|line| line.contains("myself")).filter_map(|line| line.split(' ').next());
    expect_equal("the node's own entry", own.collect(), vec![id.as_str()])?;
    if groups == 1 {
        return Ok(());
    }

    let mut covered = 0;
    for range in probe.run("cluster slots")?.elements() {
        let [Reply::Integer(first), Reply::Integer(last), leader, ..] = range.elements() else { continue };
        covered += last - first + 1;
        for slot in [first, last] {
            expect_equal("a slot's leader", flatten(leader).contains(&id), leads(part_of(*slot as u16, groups)))?;
        }
    }
    expect_equal("the number of slots", covered, SLOTS.into())
}

/// Checks that requested background jobs finish and are reported.
pub(super) fn check_jobs(audit: &mut Audit<'_>) -> AuditResult {
    audit.set("save", "")?;
    await_job(audit, "bgsave", "rdb_saves", "rdb_bgsave_in_progress")?;
    let before = audit.operator.text("info persistence")?;
    expect_field(&before, "rdb_last_bgsave_status", "ok")?;
    expect_field(&before, "rdb_last_save_time", audit.operator.text("lastsave")?)?;
    audit.operator.run("set audit.text text")?;
    let changes = "rdb_changes_since_last_save";
    expect_within(changes, audit.operator.number("persistence", changes)?, count_field(&before, changes) + 1..)?;
    audit.eventually(|audit| {
        let began: u64 = audit.operator.list("time")?[0].parse().unwrap_or(0);
        audit.operator.run("save")?;
        let info = audit.operator.text("info persistence")?;
        if audit.client.has_true_clock() {
            expect_within("the time of the last save", count_field(&info, "rdb_last_save_time"), began..)?;
        }
        expect_field(&info, changes, 0)
    })?;

    if audit.client.shared.workload().has_flag(TARGET_FLAG) {
        audit.set("backup-every", "0")?;
        await_job(audit, "backup async", "aidb_backup_attempts", "aidb_backup_in_progress")?;
        expect_field(&audit.operator.text("info backup")?, "aidb_backup_last_status", "ok")?;
    }
    if audit.is_in_memory() {
        return Ok(());
    }

    await_job(audit, "compact", "aidb_compact_completed", "aidb_compact_in_progress")?;
    audit.eventually(|audit| {
        let reported = audit.operator.number("disk", "aidb_disk_table_bytes")?;
        let [tables, blobs] = [".sst", ".val"].map(|extension| {
            let is_match = |path: &str| {
                path.strip_prefix(DATA_DIR).is_some_and(|name| name.ends_with(extension) && !name.contains('/'))
            };
            world().disks[usize::from(audit.node)].borrow().bytes_of(is_match)
        });
        expect_within("aidb_disk_table_bytes", reported, tables..=tables + blobs)
    })
}

/// Starts a job, and waits until its `counter` has grown and its `gauge` shows that it has ended.
fn await_job(audit: &mut Audit<'_>, request: &str, counter: &str, gauge: &str) -> AuditResult {
    const SECTIONS: &str = "persistence disk backup";
    let before = audit.operator.number(SECTIONS, counter)?;
    audit.eventually(|audit| audit.operator.run(request).map(drop))?;
    audit.eventually(|audit| {
        expect_within(counter, audit.operator.number(SECTIONS, counter)?, before + 1..)?;
        expect_equal(gauge, audit.operator.number(SECTIONS, gauge)?, 0)
    })
}

/// Returns the series for an `INFO` reply, each with its value and whether it must exist.
fn expected_series(info: &str) -> BTreeMap<String, (u64, bool)> {
    let mut series = BTreeMap::new();
    for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
        let mut require =
            |metric: String, part| series.insert(metric, (attribute(value, part).parse().unwrap_or(0), true));
        if let Some(command) = name.strip_prefix("cmdstat_") {
            for (metric, part) in
                [("", "calls"), ("_failed_calls", "failed_calls"), ("_rejected_calls", "rejected_calls")]
            {
                require(format!("redis_commands{metric}_total{{cmd=\"{command}\"}}"), part);
            }
        } else if name.starts_with("db") {
            require(format!("redis_db_keys{{db=\"{name}\"}}"), "keys");
            require(format!("redis_db_keys_expiring{{db=\"{name}\"}}"), "expires");
        } else if name == "errorstat_ERR" {
            require("redis_errors_total{err=\"ERR\"}".to_owned(), "count");
        } else if let Ok(number) = value.parse()
            && !BUFFER_FIELDS.iter().any(|word| name.contains(word))
        {
            let prefix = if name.starts_with("aidb_") { "" } else { "redis_" };
            series.extend(["", "_total"].map(|suffix| (format!("{prefix}{name}{suffix}"), (number, false))));
        }
    }
    series.insert(format!("aidb_health{{state=\"{}\"}}", field(info, "aidb_health")), (1, true));
    series.extend(REQUIRED_METRICS.map(|(name, metric)| (metric.to_owned(), (count_field(info, name), true))));
    series
}

/// Checks that each metric lies between the values that `INFO` reports before and after a scrape.
pub(super) fn check_metrics(audit: &mut Audit<'_>) -> AuditResult {
    let node = audit.random.pick(&audit.client.shared.members());
    audit.eventually(|audit| {
        let mut probe = AuditProbe::open(audit.client.own_port(node))?;
        let before = expected_series(&probe.text(INFO)?);
        let response = audit.client.http_get(node, "/metrics");
        let after = expected_series(&probe.text(INFO)?);
        let samples = response.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
        let metrics: BTreeMap<&str, u64> =
            samples.filter_map(|(name, value)| Some((name, value.parse().ok()?))).collect();

        for (name, (first, is_required)) in before {
            let last = after.get(&name).map_or(0, |(last, _)| *last);
            match metrics.get(name.as_str()) {
                Some(found) => expect_within(&name, *found, first.min(last)..=first.max(last))?,
                None if is_required => return Err(format!("a metric is missing; {name}")),
                None => {}
            }
        }
        for name in ["redis_up", "aidb_ready"] {
            expect_equal(name, metrics.get(name), Some(&1))?;
        }

        let seconds = (now_ns() - audit.client.shared.node(node, |own| own.started_ns)) / 1_000_000_000;
        expect_within(
            "the uptime",
            metrics.get("redis_uptime_in_seconds").copied().unwrap_or(u64::MAX),
            ..=2 * seconds + 1,
        )
    })?;
    audit.expect_probe(node, "/", true)
}
