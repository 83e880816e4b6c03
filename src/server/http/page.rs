//! `/`: the status page. It has no script, and loads nothing.
//!
//! **Invariant:** all text passes [`escaped`]. Texts of errors stay in the log, since they may name keys or places.

use super::health;
use crate::server::Server;
use crate::server::cluster::view::Report;
use crate::server::commands::info::human;
use crate::server::config::schedule::Schedule;
use crate::server::config::setting;
use crate::server::metrics::figures::{FigureList, FigureValue};
use crate::server::user::DEFAULT;

const STYLE: &str = include_str!("page.css");
/// Less free space needs attention, and so does less than a fifth of the tables' size.
const FREE_BYTES_MIN: f64 = (1 << 30) as f64;
const CERTIFICATE_SECONDS_MIN: u64 = 14 * 86_400;

/// A figure: its label, and its value if the server has one.
type Row = (&'static str, Option<String>);

pub(super) fn html(server: &Server, fields: &FigureList, report: Option<&Report>) -> String {
    let problems = problems(server, fields);
    let banner = match problems.is_empty() {
        true => "<section class=good><h2>Nothing needs attention</h2></section>".to_owned(),
        false => format!("<section class=bad><h2>Needs attention</h2><ul>{}</ul></section>", each("li", &problems)),
    };
    let role = match (report, &*fields.text("role")) {
        (Some(_), _) => "node of a cluster".to_owned(),
        (_, "slave") => format!("replica of {}:{}", fields.text("master_host"), fields.text("master_port")),
        _ => "server".to_owned(),
    };
    let (port, version, uptime) =
        (fields.text("tcp_port"), fields.text("aidb_version"), time(server.uptime().as_secs()));
    let about = escaped(&format!("{role} · port {port} · version {version} · up for {uptime}"));
    let nodes = report.map(|report| nodes(report, fields)).unwrap_or_default();
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <meta http-equiv=refresh content=5><title>aikv</title><style>{STYLE}</style>\
         <h1>aikv</h1><p>{about}</p>{banner}{nodes}{}<main>{}</main>\
         <p><a href=metrics>metrics</a> · <a href=healthz>healthz</a> · <a href=readyz>readyz</a></p></html>",
        replicas(fields),
        cards(server, fields),
    )
}

fn problems(server: &Server, fields: &FigureList) -> Vec<String> {
    let number = |name| fields.number(name).unwrap_or(0.0);
    let free_min = FREE_BYTES_MIN.max(number("aidb_disk_table_bytes") / 5.0);
    let ignores_password = fields.text("aidb_settings_without_effect").split(',').any(|name| name == "requirepass")
        && server.users.all()[DEFAULT].is_on
        || server.cluster.as_ref().is_some_and(|cluster| cluster.ignores_a_password());
    let rules = [
        (
            ignores_password,
            "a password of the settings has no effect, since stored users win; see ACL LOAD and ACL SETUSER",
        ),
        (fields.number("aidb_disk_free_bytes").is_some_and(|free| free < free_min), "the disk is nearly full"),
        (number("aidb_disk_background_errors") > 0.0, "a flush or compaction has failed; the log has the reason"),
        (fields.text("rdb_last_bgsave_status") == "err", "the last snapshot has failed; the log has the reason"),
        (fields.text("aidb_backup_last_status") == "err", "the last backup has failed; the log has the reason"),
        (number("aidb_backup_late") > 0.0, "a backup is late"),
        (number("aidb_backup_last_damaged_pieces") > 0.0, "the last backup has found damage in earlier ones"),
        (fields.text("master_link_status") == "down", "the link to the master is down"),
        (number("aidb_cluster_nodes_connected") < number("cluster_known_nodes"), "a node does not answer"),
        (number("aidb_cluster_copies_missing") > 0.0, "copies are missing"),
        (number("aidb_cluster_settings_differing") > 0.0, "the settings of the nodes differ"),
        (number("aidb_cluster_clock_correction_ms").abs() >= 1000.0, "this node's clock differs from the others"),
    ];
    let found = rules.into_iter().filter_map(|(is_so, text)| is_so.then_some(text));
    let expiring = server.tls.certificates().into_iter().filter(|(.., seconds)| *seconds < CERTIFICATE_SECONDS_MIN);
    let expiring = expiring.map(|(name, _, seconds)| format!("the {name} certificate has {} left", time(seconds)));
    health::serves_all(server).err().into_iter().chain(found).map(str::to_owned).chain(expiring).collect()
}

fn nodes(report: &Report, fields: &FigureList) -> String {
    let rows = report.nodes.iter().enumerate().map(|(at, node)| {
        let state = match node.connected {
            true if at == report.own => "this node",
            true => "connected",
            false if node.is_behind_broken_link => "reached only by others",
            false => "does not answer",
        };
        let led = report.leaders.iter().filter(|leader| **leader == Some(at)).count();
        let address = format!("{}:{}", node.host.as_deref().unwrap_or(node.address()), node.port);
        [address, state.to_owned(), format!("{led} of {}", report.leaders.len())]
    });
    let [copies, missing, status] =
        ["copies", "copies_missing", "status"].map(|of| fields.text(&format!("aidb_cluster_{of}")));
    let notes =
        [status, format!("{copies} copies of each group, {missing} missing. The figures below are this node's.")];
    section("Nodes", &(table(["address", "state", "groups led"], rows) + &each("p", &notes)))
}

fn replicas(fields: &FigureList) -> String {
    let end = fields.number("master_repl_offset").unwrap_or(0.0) as u64;
    let row = |(_, of): (_, &FigureValue)| {
        let behind = human(end.saturating_sub(of.count("offset")));
        [format!("{}:{}", of.part("ip"), of.part("port")), of.part("state"), behind]
    };
    let rows: Vec<_> = fields.numbered("slave").map(row).collect();
    if rows.is_empty() { String::new() } else { section("Replicas", &table(["address", "state", "behind"], rows)) }
}

fn cards(server: &Server, fields: &FigureList) -> String {
    let plain = |name| fields.number(name).map(|number| number.to_string());
    let bytes = |name| fields.number(name).map(|bytes| human(bytes as u64));
    let rate = |name| fields.number(name).map(|kilobytes| format!("{}/s", human((kilobytes * 1024.0) as u64)));
    let keys: u64 = fields.numbered("db").map(|(_, of)| of.count("keys")).sum();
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
        ("commands a second", plain("instantaneous_ops_per_sec")),
        ("received", rate("instantaneous_input_kbps")),
        ("sent", rate("instantaneous_output_kbps")),
        ("error replies", plain("total_error_replies")),
    ];
    let data = [
        ("keys", Some(keys.to_string())),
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
        ("mean sync", syncs.map(|(syncs, seconds)| format!("{:.2} ms", seconds * 1000.0 / syncs))),
    ];
    let backups = [
        ("schedule", Some(schedule)),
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

fn table<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: String = rows.into_iter().map(|cells| format!("<tr>{}</tr>", each("td", &cells))).collect();
    format!("<table><tr>{}</tr>{rows}</table>", each("th", &heads))
}

/// Returns one element for each text.
fn each(tag: &'static str, texts: &[impl AsRef<str>]) -> String {
    texts.iter().map(|text| format!("<{tag}>{}</{tag}>", escaped(text.as_ref()))).collect()
}

/// Returns text as the content of an element.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn time(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
