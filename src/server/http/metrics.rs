//! `/metrics`: the figures in the text format of Prometheus.
//!
//! Names that begin with `redis_` serve the dashboards of redis_exporter. Each numeric field `aidb_*` of `INFO` is a metric of its name.

use super::figures::{InfoFields, count, part};
use super::health;
use super::metric_names::{COUNTERS, GAUGES, OWN_COUNTERS, OWN_TEXTS, RENAMED_COUNTERS, RENAMED_GAUGES};
use crate::base::exposition::Exposition;
use crate::server::Server;
use crate::server::metrics::stats::Calls;

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";
/// Databases that have series while they are empty.
const EMPTY_DATABASES_MAX: usize = 16;

pub(super) fn text(server: &Server, fields: &InfoFields) -> String {
    let mut redis = Exposition::new("redis");
    show_fields(&mut redis, fields);
    show_instance(&mut redis, server, fields);
    show_commands(&mut redis, server);
    show_replication(&mut redis, fields);
    let engine = server.backend.engine().map(|engine| engine.statistics().to_prometheus());
    redis.into_text() + &own_text(server, fields) + &engine.unwrap_or_default()
}

/// Adds the metric of a field, if the server has that field.
fn show(text: &mut Exposition, fields: &InfoFields, (field, name): (&str, &str), kind: &str, labels: &[(&str, &str)]) {
    if let Some(value) = fields.number(field) {
        text.head(name, &format!("The field {field} of INFO or CLUSTER INFO."), kind);
        text.series(name, labels, value);
    }
}

fn show_fields(text: &mut Exposition, fields: &InfoFields) {
    GAUGES.iter().for_each(|name| show(text, fields, (name, name), GAUGE, &[]));
    RENAMED_GAUGES.iter().for_each(|names| show(text, fields, *names, GAUGE, &[]));
    COUNTERS.iter().for_each(|name| show(text, fields, (name, &format!("{name}_total")), COUNTER, &[]));
    RENAMED_COUNTERS.iter().for_each(|names| show(text, fields, *names, COUNTER, &[]));
}

fn show_instance(text: &mut Exposition, server: &Server, fields: &InfoFields) {
    text.gauge("up", "The server runs.", 1.0);
    text.gauge("start_time_seconds", "Its start, in seconds since 1970.", server.loading.began_seconds as f64);
    let labels =
        ["role", "redis_version", "redis_build_id", "redis_mode", "os", "maxmemory_policy", "tcp_port", "run_id"];
    text.head("instance_info", "Its role and version.", GAUGE);
    text.series("instance_info", &labels.map(|label| (label, fields.text(label))), 1);
    let slowest = server.slowlog.newest(1).pop();
    text.gauge("slowlog_length", "Commands in the slow log.", server.slowlog.len() as f64);
    text.gauge("slowlog_last_id", "The number of the last one.", slowest.as_ref().map_or(0.0, |slow| slow.id as f64));
    let seconds = slowest.map_or(0.0, |slow| slow.took.as_secs_f64());
    text.gauge("last_slow_execution_duration_seconds", "The time of the last one.", seconds);
    for (name, figure) in [("db_keys", "keys"), ("db_keys_expiring", "expires")] {
        text.head(name, &format!("The figure {figure} of a database."), GAUGE);
        for db in 0..server.backend.databases().count() {
            let label = format!("db{db}");
            if db < EMPTY_DATABASES_MAX || !fields.text(&label).is_empty() {
                text.series(name, &[("db", &label)], count(fields.text(&label), figure));
            }
        }
    }
    text.head("errors_total", "Error replies with a code.", COUNTER);
    // A script may begin its error with any data.
    for (code, errors) in server.stats.error_codes() {
        if code.bytes().all(|byte| byte.is_ascii_uppercase()) {
            text.series("errors_total", &[("err", &code)], errors);
        }
    }
}

fn show_commands(text: &mut Exposition, server: &Server) {
    let commands = server.stats.calls();
    let mut counter = |name, help, figure: fn(&Calls) -> f64| {
        text.head(name, help, COUNTER);
        commands.iter().for_each(|(command, calls)| text.series(name, &[("cmd", command)], figure(calls)));
    };
    counter("commands_total", "Calls of a command.", |of| of.calls as f64);
    counter("commands_duration_seconds_total", "Time of these calls.", |of| of.time.as_secs_f64());
    counter("commands_rejected_calls_total", "Calls that were not executed.", |of| of.rejected as f64);
    counter("commands_failed_calls_total", "Calls that ended with an error.", |of| of.failed as f64);
    let timed = || commands.iter().filter(|(_, calls)| calls.histogram.calls() > 0);
    let totals = |text: &mut Exposition, name: &str, command: &str, calls: &Calls| {
        text.series(&format!("{name}_sum"), &[("cmd", command)], calls.time.as_micros());
        text.series(&format!("{name}_count"), &[("cmd", command)], calls.histogram.calls());
    };
    text.head("commands_latencies_usec", "Calls by their microseconds.", "histogram");
    for (command, calls) in timed() {
        let steps = calls.histogram.steps().into_iter().map(|(end, count)| (end.to_string(), count));
        for (end, count) in steps.chain([("+Inf".to_owned(), calls.histogram.calls())]) {
            text.series("commands_latencies_usec_bucket", &[("cmd", command), ("le", &end)], count);
        }
        totals(text, "commands_latencies_usec", command, calls);
    }
    text.head("latency_percentiles_usec", "Microseconds of calls at a percentile.", "summary");
    for (command, calls) in timed() {
        for percent in [50.0, 99.0, 99.9] {
            let labels = [("cmd", &**command), ("quantile", &percent.to_string())];
            text.series("latency_percentiles_usec", &labels, calls.histogram.percentile(percent));
        }
        totals(text, "latency_percentiles_usec", command, calls);
    }
}

fn show_replication(text: &mut Exposition, fields: &InfoFields) {
    let master = ["master_host", "master_port"].map(|label| (label, fields.text(label)));
    show(text, fields, ("master_link_status", "master_link_up"), GAUGE, &master);
    show(text, fields, ("slave_read_only", "slave_info"), GAUGE, &[master[0], master[1], ("read_only", "1")]);
    for name in ["master_last_io_seconds_ago", "master_sync_in_progress", "slave_repl_offset"] {
        show(text, fields, (name, name), GAUGE, &master);
    }
    for (name, figure) in [("connected_slave_offset_bytes", "offset"), ("connected_slave_lag_seconds", "lag")] {
        text.head(name, &format!("The {figure} of a replica."), GAUGE);
        for (_, replica) in fields.numbered("slave") {
            let labels = [("slave_ip", "ip"), ("slave_port", "port"), ("slave_state", "state")];
            text.series(name, &labels.map(|(label, name)| (label, part(replica, name))), count(replica, figure));
        }
    }
}

fn own_text(server: &Server, fields: &InfoFields) -> String {
    let mut text = Exposition::new("aidb");
    text.gauge("ready", "Whether /readyz succeeds.", health::serves_all(server).is_ok().into());
    for (name, _) in fields.with_prefix("aidb_").filter(|(name, _)| !OWN_TEXTS.contains(name)) {
        let (suffix, kind) = if OWN_COUNTERS.contains(&name) { ("_total", COUNTER) } else { ("", GAUGE) };
        show(&mut text, fields, (&format!("aidb_{name}"), &format!("{name}{suffix}")), kind, &[]);
    }
    text.head("certificate_expiry_seconds", "Time until a certificate expires.", GAUGE);
    for (name, _, seconds) in server.tls.certificates() {
        text.series("certificate_expiry_seconds", &[("certificate", name)], seconds);
    }
    text.into_text()
}
