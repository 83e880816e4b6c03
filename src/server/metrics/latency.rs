//! [`LatencyLog`] records events that took at least `latency-monitor-threshold`, for `LATENCY`. [`Histogram`] counts
//! a command's calls by duration.
//!
//! The events are commands (`fast-command` for those that Redis flags as fast), active expiry (`expire-cycle`), disk
//! syncs (`fsync`), and time that writes spent waiting for compactions and flushes (`write-stall`). For each event, the
//! log keeps the per-second maximum for the last [`SAMPLES_MAX`] seconds in which it occurred.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::Env;
use aidb_env::Mutex;

/// Maximum number of samples per event, at most one per second.
const SAMPLES_MAX: usize = 160;
/// The `LATENCY GRAPH` height, in lines.
const GRAPH_HEIGHT: u64 = 4;

/// The highest latency observed during one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) millis: u64,
}

/// One event's latency history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Event {
    pub(crate) samples: VecDeque<Sample>,
    /// The longest duration since the last reset, in milliseconds.
    pub(crate) millis_max: u64,
}

/// Recent latency spikes, by event.
#[derive(Debug)]
pub(crate) struct LatencyLog {
    /// Shortest duration to record, in milliseconds; 0 disables the log.
    threshold: AtomicU64,
    events: Mutex<SortedMap<&'static str, Event>>,
}

impl Default for LatencyLog {
    fn default() -> LatencyLog {
        LatencyLog { threshold: AtomicU64::new(0), events: Mutex::new(SortedMap::new()) }
    }
}

impl LatencyLog {
    /// Changes the threshold.
    pub(crate) fn set_threshold(&self, millis: u64) {
        self.threshold.store(millis, Ordering::Relaxed);
    }

    pub(crate) fn threshold(&self) -> u64 {
        self.threshold.load(Ordering::Relaxed)
    }

    /// Records an event if its duration reaches the threshold.
    #[inline]
    pub(crate) fn note(&self, event: &'static str, took: Duration) {
        let threshold = self.threshold();
        if threshold != 0 && took >= Duration::from_millis(threshold) {
            self.add(event, Sample { at: Env::current().wall().0 / 1_000_000, millis: took.as_millis() as u64 });
        }
    }

    #[cold]
    fn add(&self, name: &'static str, sample: Sample) {
        let mut events = self.events.lock();
        let event = events.entry(name).or_default();
        event.millis_max = event.millis_max.max(sample.millis);
        match event.samples.back_mut().filter(|last| last.at == sample.at) {
            Some(last) => last.millis = last.millis.max(sample.millis),
            None => event.samples.push_back(sample),
        }
        if event.samples.len() > SAMPLES_MAX {
            event.samples.pop_front();
        }
    }

    /// Returns all events by name.
    pub(crate) fn events(&self) -> SortedMap<&'static str, Event> {
        self.events.lock().clone()
    }

    /// Clears the named events, or all events if `names` is empty. Returns how many were cleared.
    pub(crate) fn reset(&self, names: &[&[u8]]) -> usize {
        let mut events = self.events.lock();
        let before = events.len();
        let is_named = |event: &str| names.iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()));
        events.retain(|event, _| !names.is_empty() && !is_named(event));
        before - events.len()
    }
}

impl Event {
    /// Draws the samples as a bar chart from oldest to newest, labeling each bar with its age.
    pub(crate) fn graph(&self, name: &str, now: u64) -> String {
        let millis = || self.samples.iter().map(|sample| sample.millis);
        let low = millis().min().unwrap_or(0);
        let high = millis().max().unwrap_or(0);
        let mut text = format!("{name} - high {high} ms, low {low} ms (all time high {} ms)\n", self.millis_max);
        text += &"-".repeat(80);
        text.push('\n');
        let height = |millis: u64| 1 + (millis - low) * (GRAPH_HEIGHT - 1) / (high - low).max(1);

        for line in (1..=GRAPH_HEIGHT).rev() {
            let mark = |millis| match height(millis) {
                height if height == line => '_',
                height if height > line => '|',
                _ => ' ',
            };
            text += millis().map(mark).collect::<String>().trim_end();
            text.push('\n');
        }

        let ages: Vec<Vec<char>> =
            self.samples.iter().map(|sample| age(now.saturating_sub(sample.at)).chars().collect()).collect();
        for line in 0..ages.iter().map(Vec::len).max().unwrap_or(0) {
            text.push('\n');
            text += ages.iter().map(|age| age.get(line).unwrap_or(&' ')).collect::<String>().trim_end();
        }
        text + "\n"
    }
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

const BUCKETS: usize = 24;

/// A call latency histogram with power-of-two buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram([u32; BUCKETS]);

impl Histogram {
    /// Returns the calls that were counted after `earlier`.
    pub(crate) fn since(&self, earlier: &Histogram) -> Histogram {
        Histogram(std::array::from_fn(|at| self.0[at].saturating_sub(earlier.0[at])))
    }

    /// Counts one call.
    #[inline]
    pub(super) fn count(&mut self, took: Duration) {
        let microseconds = (took.as_nanos() >> 10) as u64;
        let bucket = (u64::BITS - microseconds.leading_zeros()) as usize;
        self.0[bucket.min(BUCKETS - 1)] += 1;
    }

    /// Merges `other` into this histogram.
    pub(super) fn add(&mut self, other: &Histogram) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(more);
        }
    }

    /// Returns the number of calls.
    pub(crate) fn calls(&self) -> u64 {
        self.0.iter().map(|count| u64::from(*count)).sum()
    }

    /// Returns each non-empty bucket's upper bound in microseconds, with the cumulative call count.
    pub(crate) fn steps(&self) -> Vec<(u64, u64)> {
        let mut sum = 0;
        let mut steps = Vec::new();
        for (bucket, count) in self.0.iter().enumerate().filter(|(_, count)| **count > 0) {
            sum += u64::from(*count);
            steps.push((upper_bound(bucket) as u64, sum));
        }
        steps
    }

    /// Estimates the given percentile, in microseconds.
    pub(crate) fn percentile(&self, percent: f64) -> f64 {
        let rank = (self.calls() as f64 * percent / 100.0).ceil() as u64;
        let mut sum = 0;
        let reaches = |count: &u32| {
            sum += u64::from(*count);
            sum >= rank
        };
        self.0.iter().position(reaches).map_or(0.0, upper_bound)
    }
}

/// Returns a bucket's upper bound in microseconds, matching a histogram with two significant digits of precision.
fn upper_bound(bucket: usize) -> f64 {
    let nanoseconds = 1024_u64 << bucket;
    (nanoseconds + (nanoseconds >> 7) - 1) as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_maximum_per_second() {
        let log = LatencyLog::default();
        log.note("command", Duration::from_secs(9));
        assert!(log.events().is_empty(), "nothing should be recorded without a threshold");
        for (at, millis) in [(1, 5), (1, 9), (1, 7), (3, 20)] {
            log.add("command", Sample { at, millis });
        }

        log.add("expire-cycle", Sample { at: 1, millis: 1 });
        let event = log.events()["command"].clone();
        assert_eq!((event.samples.len(), event.samples[0].millis, event.millis_max), (2, 9, 20));
        let graph = event.graph("command", 63);
        assert!(graph.starts_with("command - high 20 ms, low 9 ms (all time high 20 ms)\n---"), "{graph}");
        assert!(graph.ends_with("-\n _\n |\n |\n_|\n\n11\nmm\n"), "{graph}");
        assert_eq!((log.reset(&[b"COMMAND", b"nothing"]), log.reset(&[])), (1, 1));
    }

    #[test]
    fn buckets_are_cumulative_and_match_redis_bounds() {
        let mut calls = Histogram::default();
        for micros in [0, 1, 3, 30, 40, 1000, 1_000_000_000] {
            calls.count(Duration::from_micros(micros));
        }
        assert_eq!(calls.steps()[..5], [(1, 2), (4, 3), (33, 4), (66, 5), (1056, 6)]);
        assert_eq!((calls.calls(), calls.percentile(50.0) as u64), (7, 33));
    }
}
