//! [`Trends`]: throughput and latency over the last few minutes, plotted on the status page.

use std::collections::VecDeque;
use std::time::Duration;

use super::units::{count, latency, time};
use crate::Server;
use crate::commands::info::disk::syncs;
use crate::config::setting;
use crate::metrics::stats::Calls;
use aidb_env::Mono;
use aidb_env::Mutex;

/// The window size, at one sample per second.
const SAMPLES_MAX: usize = 300;
/// A plot's title and value formatter.
type Plot = (&'static str, fn(f64) -> String);
const PLOTS: [Plot; 3] =
    [("Commands a second", count), ("Command latency, p99", latency), ("Sync latency, mean", latency)];

/// A sliding window of per-second samples.
#[derive(Default)]
pub(crate) struct Trends(Mutex<Samples>);

#[derive(Default)]
struct Samples {
    /// When the last sample was taken, and the cumulative call and sync totals at that time.
    totals: Option<(Mono, Calls, (u64, Duration))>,
    /// The samples, oldest first. Each holds one value per plot.
    values: VecDeque<[f64; PLOTS.len()]>,
}

impl Trends {
    /// Takes a sample if `http-port` is enabled. Called once a second.
    pub(crate) fn sample(&self, server: &Server) {
        if server.settings.value(setting::HTTP_PORT) == 0 {
            return;
        }
        let now = server.env.now();
        let mut calls = Calls::default();
        let syncs = syncs(server);
        for command_calls in server.stats.calls().into_values() {
            calls.add(command_calls);
        }

        let mut samples = self.0.lock();
        let Some((prev_time, prev_calls, prev_syncs)) = samples.totals.replace((now, calls, syncs)) else { return };
        let timed = calls.histogram.since(&prev_calls.histogram);
        if samples.values.len() == SAMPLES_MAX {
            samples.values.pop_front();
        }

        samples.values.push_back([
            calls.calls.saturating_sub(prev_calls.calls) as f64 / now.since(prev_time).as_secs_f64().max(0.001),
            if timed.calls() == 0 { 0.0 } else { timed.percentile(99.0) },
            (syncs.1 - prev_syncs.1).as_micros() as f64 / (syncs.0 - prev_syncs.0).max(1) as f64,
        ]);
    }

    /// Renders each plot as an HTML section, scaled from zero to its peak.
    pub(super) fn html(&self) -> String {
        let samples = self.0.lock().values.clone();
        let seconds = samples.len().next_multiple_of(60).max(60);
        let plot = |(at, (title, show)): (usize, Plot)| {
            let values = || samples.iter().map(|sample| sample[at]);
            let peak = values().fold(0.0, f64::max);
            let first = seconds + 1 - samples.len();
            let points: String = (first..)
                .zip(values())
                .map(|(x, value)| format!("{x},{:.0} ", 100.0 - 100.0 * value / peak.max(1.0)))
                .collect();
            let last = show(values().next_back().unwrap_or(0.0));
            let peak = show(peak);
            let span = time(seconds as u64);
            format!(
                "<section class=plot><h2>{title}<b>{last}</b></h2>\
                 <svg viewBox='1 0 {seconds} 100' preserveAspectRatio=none role=img aria-label='{title}'>\
                 <polygon points='{first},100 {points}{seconds},100'/><polyline points='{points}'/></svg>\
                 <p><span>last {span}</span><span>peak {peak}</span></p></section>"
            )
        };
        PLOTS.into_iter().enumerate().map(plot).collect()
    }
}
