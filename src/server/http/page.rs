//! `/`: the status page, which uses no scripts or external resources.
//!
//! **Invariant:** all text goes through [`escaped`]. Error messages appear only in the log, since they may reveal keys
//! or storage locations. **Checked by** `names_are_escaped_and_no_data_is_exposed`.

use super::health;
use super::units::{count, latency, size, time};
use crate::Server;
use crate::clustering::view::{Peer, Report};
use aidb_engine::base::health::{HealthState, RepairStatus};
use aidb_env::OpenMode;

use crate::config::schedule::Schedule;
use crate::config::setting;
use crate::metrics::figures::{FigureList, FigureValue};
use crate::user::DEFAULT;

const STYLE: &str = include_str!("page.css");
/// The page warns when free space is below this value or below a fifth of the total table size.
const FREE_BYTES_MIN: f64 = (1 << 30) as f64;
const CERTIFICATE_SECONDS_MIN: u64 = 14 * 86_400;

/// A label and its value, if available.
type Row = (&'static str, Option<String>);

pub(super) fn html(server: &Server, fields: &FigureList, report: Option<&Report>) -> String {
    let problems = problems(server, fields, report);
    let banner = match problems.is_empty() {
        true => "<section class=good><h2>Nothing needs attention</h2></section>".to_owned(),
        false => {
            format!("<section class=bad><h2>Needs attention</h2><ul>{}</ul></section>", wrap_each("li", &problems))
        }
    };
    let role = match (report, &*fields.text("role")) {
        (Some(_), _) => "cluster node".to_owned(),
        (_, "slave") => format!("replica of {}:{}", fields.text("master_host"), fields.text("master_port")),
        _ => "server".to_owned(),
    };
    let port = fields.text("tcp_port");
    let version = fields.text("aidb_version");
    let uptime = time(server.uptime().as_secs());
    let about = escaped(&format!("aikv {version} · {role} · up for {uptime}"));
    let nodes = report.map(|report| nodes(report, server.now_ms())).unwrap_or_default();
    let (class, state) = match server.health().state {
        HealthState::Healthy if problems.is_empty() => ("good", "healthy".to_owned()),
        HealthState::Healthy => ("bad", "needs attention".to_owned()),
        state => ("bad", state.to_string()),
    };
    let name = escaped(&format!("{}:{port}", host_name(server)));
    let plots = server.http.trends.html();
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <meta http-equiv=refresh content=5><title>{name} · {state} · aikv</title><style>{STYLE}</style>\
         <header><h1>{name} <span class={class}>{state}</span></h1><p>{about}</p></header>\
         {banner}{nodes}{}<div class=plots>{plots}</div><main>{}</main>\
         <p><a href=metrics>metrics</a> · <a href=healthz>healthz</a> · <a href=readyz>readyz</a></p></html>",
        replicas(fields),
        cards(server, fields),
    )
}

/// Returns the host name if it is available, and otherwise the server's first address.
fn host_name(server: &Server) -> String {
    let mut name = [0; 256];
    let file = server.env.disk().open("/proc/sys/kernel/hostname".as_ref(), OpenMode::Read);
    match file.and_then(|file| file.read_at(&mut name, 0)) {
        Ok(len) => String::from_utf8_lossy(&name[..len]).trim().to_owned(),
        Err(_) => server.addresses().first().map(|address| address.ip().to_string()).unwrap_or_default(),
    }
}

fn address(node: &Peer) -> String {
    format!("{}:{}", node.host.as_deref().unwrap_or(node.address()), node.port)
}

/// Describes a node's problem, if any, as text to follow its address.
fn peer_problem(node: &Peer) -> Option<String> {
    match &node.health {
        _ if !node.connected && node.is_behind_broken_link => Some("is reachable only from other nodes".to_owned()),
        _ if !node.connected => Some("does not answer".to_owned()),
        Some((health, _)) if health.is_failing => Some(format!("is {}, and its disk is failing", health.state)),
        Some((health, _)) if health.state != HealthState::Healthy => Some(format!("is {}", health.state)),
        _ => None,
    }
}

fn problems(server: &Server, fields: &FigureList, report: Option<&Report>) -> Vec<String> {
    let number = |name| fields.number(name).unwrap_or(0.0);
    let free_min = FREE_BYTES_MIN.max(number("aidb_disk_table_bytes") / 5.0);
    let ignores_password = fields.text("aidb_settings_without_effect").split(',').any(|name| name == "requirepass")
        && server.users.all()[DEFAULT].is_on
        || server.cluster.as_ref().is_some_and(|cluster| cluster.ignores_a_password());
    let refused_resync = server.replication.guard.refusal();
    let rules = [
        (
            ignores_password,
            "a configured password has no effect because stored users take precedence; see ACL LOAD and ACL SETUSER",
        ),
        (fields.number("aidb_disk_free_bytes").is_some_and(|free| free < free_min), "the disk is nearly full"),
        (
            number("aidb_disk_background_errors") > 0.0 && number("aidb_disk_repairs") == 0.0,
            "a flush or compaction has failed; the log has the reason",
        ),
        (fields.text("rdb_last_bgsave_status") == "err", "the last snapshot has failed; the log has the reason"),
        (fields.text("aidb_backup_last_status") == "err", "the last backup has failed; the log has the reason"),
        (number("aidb_backup_late") > 0.0, "a backup is late"),
        (number("aidb_backup_last_damaged_pieces") > 0.0, "the last backup found corruption in earlier ones"),
        (fields.text("master_link_status") == "down", "the link to the master is down"),
        (refused_resync.is_some(), refused_resync.unwrap_or_default()),
        (number("aidb_disk_failing") > 0.0, "this disk repeatedly corrupts data: replace it"),
        (number("aidb_cluster_copies_missing") > 0.0, "replicas are missing"),
        (number("aidb_cluster_settings_differing") > 0.0, "settings differ between nodes"),
        (number("aidb_cluster_clock_correction_ms").abs() >= 1000.0, "this node's clock differs from the others"),
    ];
    let found = rules.into_iter().filter_map(|(applies, text)| applies.then_some(text));
    let expiring = server.tls.certificates().into_iter().filter(|(.., seconds)| *seconds < CERTIFICATE_SECONDS_MIN);
    let expiring = expiring.map(|(name, _, seconds)| format!("the {name} certificate has {} left", time(seconds)));
    let nodes = report
        .iter()
        .flat_map(|report| &report.nodes)
        .filter_map(|node| Some(format!("{} {}", address(node), peer_problem(node)?)));
    let mut problems: Vec<String> = nodes.collect();
    problems.extend(health::serves_all(server).err().map(str::to_owned));
    problems.extend(server.repair_status().map(describe_repair));
    problems.extend(found.map(str::to_owned).chain(expiring));
    problems
}

fn describe_repair(RepairStatus { words, groups_left, copied_bytes }: RepairStatus) -> String {
    match (groups_left, copied_bytes) {
        (0, _) | (1, 0) => words.to_owned(),
        (1, _) => format!("{words} ({} copied)", size(copied_bytes as f64)),
        _ => format!("{words} ({} copied, {groups_left} groups left)", size(copied_bytes as f64)),
    }
}

fn nodes(report: &Report, now_ms: u64) -> String {
    let rows = report.nodes.iter().enumerate().map(|(at, node)| {
        let (state, behind) = match &node.health {
            Some((health, behind)) => {
                let since = time(now_ms.saturating_sub(health.since_ms) / 1000);
                let disk = if health.is_failing { ", failing disk" } else { "" };
                (format!("{} for {since}{disk}", health.state), count(*behind as f64))
            }
            None => (peer_problem(node).unwrap_or("connected".to_owned()), String::new()),
        };
        let led = report.leaders.iter().filter(|leader| **leader == Some(at)).count();
        let name = address(node) + if at == report.own { " (this node)" } else { "" };
        (peer_problem(node).is_some(), [name, state, behind, format!("{led} of {}", report.leaders.len())])
    });
    section("Nodes", &table(["address", "state", "lag in entries", "groups led"], rows))
}

fn replicas(fields: &FigureList) -> String {
    let end = fields.number("master_repl_offset").unwrap_or(0.0) as u64;
    let row = |(_, entry): (_, &FigureValue)| {
        let behind = size(end.saturating_sub(entry.count("offset")) as f64);
        (
            entry.part("state") != "online",
            [format!("{}:{}", entry.part("ip"), entry.part("port")), entry.part("state"), behind],
        )
    };
    let rows: Vec<_> = fields.numbered("slave").map(row).collect();
    if rows.is_empty() { String::new() } else { section("Replicas", &table(["address", "state", "lag"], rows)) }
}

fn cards(server: &Server, fields: &FigureList) -> String {
    let plain = |name| fields.number(name).map(count);
    let bytes = |name| fields.number(name).map(size);
    let rate = |name| fields.number(name).map(|kilobytes| format!("{}/s", size(kilobytes * 1024.0)));
    let served: u64 = fields.numbered("db").map(|(_, entry)| entry.count("keys")).sum();
    let sharded = server.cluster.as_ref().filter(|cluster| !cluster.has_one_group());
    let keys = sharded.map_or(served, |cluster| cluster.stored_keys().iter().map(|(keys, _)| keys).sum());
    let scrubbed = fields.number("aidb_scrub_age_seconds").map(|seconds| format!("{} ago", time(seconds as u64)));
    let syncs =
        fields.number("aidb_disk_syncs").filter(|syncs| *syncs > 0.0).zip(fields.number("aidb_disk_sync_seconds"));
    let config = server.config();
    let schedule = match Schedule::of(&config) {
        Some(_) => format!("every {}", config.get(setting::BACKUP_EVERY.parameter)),
        None if fields.text("aidb_backup_enabled") == "1" => "by command".to_owned(),
        None => "no backup-target".to_owned(),
    };
    let traffic = [
        ("clients", plain("connected_clients")),
        ("commands", plain("total_commands_processed")),
        ("received", rate("instantaneous_input_kbps")),
        ("sent", rate("instantaneous_output_kbps")),
        ("error replies", plain("total_error_replies")),
    ];

    let data = [
        ("keys", Some(count(keys as f64))),
        ("of which led here", sharded.map(|_| count(served as f64))),
        ("replication factor", plain("aidb_cluster_copies")),
        ("expired", plain("expired_keys")),
        ("evicted", plain("evicted_keys")),
        ("memory in use", bytes("used_memory")),
        ("resident memory", bytes("used_memory_rss")),
    ];

    let disk = [
        ("tables", bytes("aidb_disk_table_bytes")),
        ("free", bytes("aidb_disk_free_bytes")),
        ("pending compaction", bytes("aidb_disk_pending_compaction_bytes")),
        ("write stalls", plain("aidb_disk_write_stalls")),
        ("mean sync", syncs.map(|(syncs, seconds)| latency(seconds * 1e6 / syncs))),
        ("scrub", if fields.text("aidb_scrub_in_progress") == "1" { Some("running".to_owned()) } else { scrubbed }),
        ("repairs", plain("aidb_disk_repairs")),
    ];

    let backups = [
        ("schedule", Some(schedule)),
        (
            "next",
            Schedule::of(&config).map(|schedule| format!("in {}", time(schedule.left_ms(server.now_ms()) / 1000))),
        ),
        ("now", (fields.text("aidb_backup_in_progress") == "1").then(|| "running".to_owned())),
        ("newest", plain("aidb_backup_number").map(|number| format!("number {number}"))),
        ("age", fields.number("aidb_backup_age_seconds").map(|seconds| time(seconds as u64))),
        ("size", bytes("aidb_backup_bytes")),
        ("of which new", bytes("aidb_backup_new_bytes")),
    ];
    card("Traffic", &traffic) + &card("Data", &data) + &card("Disk", &disk) + &card("Backups", &backups)
}

fn card(title: &'static str, rows: &[Row]) -> String {
    let row = |(label, value): &Row| Some(format!("<dt>{label}</dt><dd>{}</dd>", escaped(value.as_ref()?)));
    section(title, &format!("<dl>{}</dl>", rows.iter().filter_map(row).collect::<String>()))
}

fn section(title: &'static str, html: &str) -> String {
    format!("<section><h2>{title}</h2>{html}</section>")
}

/// Renders a table, highlighting rows whose flag is true.
fn table<const N: usize>(headers: [&str; N], rows: impl IntoIterator<Item = (bool, [String; N])>) -> String {
    let row = |(is_bad, cells): (bool, [String; N])| {
        format!("<tr{}>{}</tr>", if is_bad { " class=bad" } else { "" }, wrap_each("td", &cells))
    };
    let rows: String = rows.into_iter().map(row).collect();
    format!("<table><tr>{}</tr>{rows}</table>", wrap_each("th", &headers))
}

/// Wraps each string in an HTML element.
fn wrap_each(tag: &'static str, texts: &[impl AsRef<str>]) -> String {
    texts.iter().map(|text| format!("<{tag}>{}</{tag}>", escaped(text.as_ref()))).collect()
}

/// Escapes text for use as HTML element content.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
