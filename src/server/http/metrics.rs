//! `/metrics`: server statistics in the Prometheus text format.
//!
//! Metrics prefixed with `redis_` are compatible with redis_exporter dashboards. Every numeric `aidb_*` field in `INFO`
//! is exported under the same name.

use super::health;
use crate::Server;
use crate::metrics::figures::{Figure, FigureList};
use crate::metrics::stats::Calls;
use aidb_engine::base::exposition::{Exposition, MetricKind};
use aidb_engine::base::health::HealthState;
use aidb_engine::base::sorted_map::SortedMap;

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";
/// The number of databases that are exported even when empty.
const EMPTY_DATABASES_MAX: usize = 16;

pub(super) fn text(server: &Server, fields: &FigureList) -> String {
    let mut redis = Exposition::new("redis");
    let mut native = Exposition::new("aidb");
    for figure in fields.iter() {
        match figure.name.strip_prefix("aidb_") {
            Some(name) => export_figure(&mut native, name, figure),
            None => export_figure(&mut redis, &figure.name, figure),
        }
    }

    export_instance(&mut redis, server, fields);
    export_commands(&mut redis, server);
    export_replicas(&mut redis, fields);
    export_native(&mut native, server, fields);
    let engine = server.backend.engine().map(|engine| engine.statistics().to_prometheus());
    redis.into_text() + &native.into_text() + &engine.unwrap_or_default()
}

/// Exports `figure` if it has a metric.
fn export_figure(text: &mut Exposition, name: &str, figure: &Figure) {
    let Some((metric, value)) = figure.metric.as_ref().zip(figure.value.number()) else { return };
    let (kind, name) = match metric.kind {
        MetricKind::Counter => (COUNTER, format!("{name}_total")),
        MetricKind::Gauge => (GAUGE, name.to_owned()),
    };
    for name in metric.names.iter().copied().chain(metric.names.is_empty().then_some(&*name)) {
        text.head(name, metric.help, kind);
        text.series(name, &borrowed(&metric.labels), value);
    }
}

fn borrowed<'l>(labels: &'l [(&'l str, String)]) -> Vec<(&'l str, &'l str)> {
    labels.iter().map(|(label, value)| (*label, &**value)).collect()
}

fn export_instance(text: &mut Exposition, server: &Server, fields: &FigureList) {
    text.gauge("up", "1 while the server runs.", 1.0);
    text.gauge(
        "start_time_seconds",
        "Start time, in seconds since the Unix epoch.",
        server.loading.began_seconds as f64,
    );
    let labels =
        ["role", "redis_version", "redis_build_id", "redis_mode", "os", "maxmemory_policy", "tcp_port", "run_id"];
    text.head("instance_info", "Always 1; the labels have the role and the version of the server.", GAUGE);
    text.series("instance_info", &borrowed(&labels.map(|label| (label, fields.text(label)))), 1);
    let latest = server.slowlog.newest(1).pop();
    text.gauge("slowlog_length", "Commands in the slow log.", server.slowlog.len() as f64);
    text.gauge(
        "slowlog_last_id",
        "The number of the last slow command.",
        latest.as_ref().map_or(0.0, |slow| slow.id as f64),
    );
    let seconds = latest.map_or(0.0, |slow| slow.amount as f64 / 1e6);
    text.gauge("last_slow_execution_duration_seconds", "Seconds that the last slow command took.", seconds);

    for (name, part, help) in [
        ("db_keys", "keys", "Keys in a database."),
        ("db_keys_expiring", "expires", "Keys with an expiry in a database."),
    ] {
        text.head(name, help, GAUGE);
        let empty = (0..server.backend.databases().count().min(EMPTY_DATABASES_MAX)).map(|db| (db, 0));
        let counts: SortedMap<_, _> =
            empty.chain(fields.numbered("db").map(|(db, entry)| (db, entry.count(part)))).collect();
        for (db, count) in &counts {
            text.series(name, &[("db", &format!("db{db}"))], count);
        }
    }

    text.head("errors_total", "Error replies with a code.", COUNTER);
    // Export only uppercase codes, because a script's error can start with arbitrary user data.
    for (code, errors) in server.stats.error_codes() {
        if code.bytes().all(|byte| byte.is_ascii_uppercase()) {
            text.series("errors_total", &[("err", &code)], errors);
        }
    }
}

fn export_commands(text: &mut Exposition, server: &Server) {
    let commands = server.stats.calls();
    let mut counter = |name, help, figure: fn(&Calls) -> f64| {
        text.head(name, help, COUNTER);
        for (command, calls) in &commands {
            text.series(name, &[("cmd", command)], figure(calls));
        }
    };
    counter("commands_total", "Calls of a command.", |entry| entry.calls as f64);
    counter("commands_duration_seconds_total", "Seconds spent on a command.", |entry| entry.time.as_secs_f64());
    counter("commands_rejected_calls_total", "Calls that were not executed.", |entry| entry.rejected as f64);
    counter("commands_failed_calls_total", "Calls that ended with an error.", |entry| entry.failed as f64);
    let timed = || commands.iter().filter(|(_, calls)| calls.histogram.calls() > 0);
    let totals = |text: &mut Exposition, name: &str, command: &str, calls: &Calls| {
        text.series(&format!("{name}_sum"), &[("cmd", command)], calls.time.as_micros());
        text.series(&format!("{name}_count"), &[("cmd", command)], calls.histogram.calls());
    };
    text.head("commands_latencies_usec", "Command latency histogram, in microseconds.", "histogram");
    for (command, calls) in timed() {
        let steps = calls.histogram.steps().into_iter().map(|(end, count)| (end.to_string(), count));
        for (end, count) in steps.chain([("+Inf".to_owned(), calls.histogram.calls())]) {
            text.series("commands_latencies_usec_bucket", &[("cmd", command), ("le", &end)], count);
        }
        totals(text, "commands_latencies_usec", command, calls);
    }

    text.head("latency_percentiles_usec", "Command latency percentiles, in microseconds.", "summary");
    for (command, calls) in timed() {
        for percent in [50.0, 99.0, 99.9] {
            let labels = [("cmd", &**command), ("quantile", &percent.to_string())];
            text.series("latency_percentiles_usec", &labels, calls.histogram.percentile(percent));
        }
        totals(text, "latency_percentiles_usec", command, calls);
    }
}

fn export_replicas(text: &mut Exposition, fields: &FigureList) {
    for (name, part, help) in [
        ("connected_slave_offset_bytes", "offset", "Offset that a replica has acknowledged."),
        ("connected_slave_lag_seconds", "lag", "Seconds since the last acknowledgement of a replica."),
    ] {
        text.head(name, help, GAUGE);
        let mut seen: SortedMap<_, usize> = SortedMap::new();
        for (_, replica) in fields.numbered("slave") {
            let names = [("slave_ip", "ip"), ("slave_port", "port"), ("slave_state", "state")];
            let mut labels = names.map(|(label, part)| (label, replica.part(part))).to_vec();

            // Replicas behind a proxy share an address. Number them, because Prometheus drops duplicate series.
            let count = seen.entry(labels.clone()).or_default();
            *count += 1;
            if *count > 1 {
                labels.push(("slave_number", count.to_string()));
            }
            text.series(name, &borrowed(&labels), replica.count(part));
        }
    }
}

fn export_native(text: &mut Exposition, server: &Server, fields: &FigureList) {
    text.gauge("ready", "1 if /readyz succeeds, else 0.", health::serves_all(server).is_ok().into());
    text.head("health", "1 for the current health state, 0 for the others.", GAUGE);
    for state in HealthState::ALL.map(|state| state.to_string()) {
        text.series("health", &[("state", &state)], u8::from(state == fields.text("aidb_health")));
    }
    text.head("build_info", "Always 1; the labels have the version and the commit of the program.", GAUGE);
    text.series("build_info", &[("version", &fields.text("aidb_version")), ("commit", &fields.text("aidb_commit"))], 1);
    text.head("certificate_expiry_seconds", "Time until a certificate expires.", GAUGE);
    for (name, _, seconds) in server.tls.certificates() {
        text.series("certificate_expiry_seconds", &[("certificate", name)], seconds);
    }
}
