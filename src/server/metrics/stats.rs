//! Counters for `INFO`. Sessions update them once for each batch, and no behaviour depends on them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::latency::Histogram;
use aidb_env::Mutex;

/// A counter for statistics only.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Sets the value; zero resets it.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}

/// Server-wide counters.
#[derive(Debug, Default)]
pub struct Stats {
    /// Connections accepted.
    pub connections: Counter,
    /// Connections refused, because of `maxclients` or protected mode.
    pub rejected: Counter,
    /// Commands executed.
    pub commands: Counter,
    /// Batches of requests executed.
    pub batches: Counter,
    /// Error replies sent.
    pub errors: Counter,
    /// Bytes received.
    pub input_bytes: Counter,
    /// Bytes sent.
    pub output_bytes: Counter,
    /// Commands in the last full second.
    pub commands_per_second: Counter,
    /// Commits that the storage refused.
    pub write_failures: Counter,
    /// Bytes received in the last full second.
    pub input_bytes_per_second: Counter,
    /// Bytes sent in the last full second.
    pub output_bytes_per_second: Counter,
    /// Reads from connections that returned data.
    pub reads: Counter,
    /// Writes to connections.
    pub writes: Counter,
    /// Connections closed because their input exceeded `client-query-buffer-limit`.
    pub input_overflows: Counter,
    /// Cumulative write stall time as of the previous second, in nanoseconds.
    pub stalled_nanos: Counter,
    /// Time spent on removing expired keys, in nanoseconds.
    pub expire_nanos: Counter,
    /// Peak memory usage in bytes.
    pub memory_peak: Counter,
    /// The number of key lock waits, and the total nanoseconds of completed waits.
    pub(crate) key_waits: Counter,
    pub(crate) key_wait_nanos: Counter,
    /// Requests that waited for the memory pool, and those that it rejected.
    pub(crate) memory_waits: Counter,
    pub(crate) memory_rejections: Counter,
    /// How often the caches were shrunk to make room in the pool.
    pub(crate) cache_shrinks: Counter,
    by_name: [Mutex<ByName>; SHARDS],
    histograms: AtomicBool,
}

/// The number of per-command counter tables. Sessions are spread over them to reduce contention.
const SHARDS: usize = 16;
/// The limits on the error codes that one shard counts separately, since a script can invent any number of them.
const ERROR_CODES_MAX: usize = 256;
const ERROR_CODE_BYTES_MAX: usize = 256;

#[derive(Debug, Default)]
struct ByName {
    calls: BTreeMap<&'static str, Calls>,
    errors: BTreeMap<String, u64>,
}

/// Counts of one command's calls, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct Calls {
    /// Executed calls, successful or not.
    pub calls: u64,
    /// Calls refused before execution.
    pub rejected: u64,
    /// Calls answered with an error.
    pub failed: u64,
    /// Execution time. A batch's time is divided evenly among its commands.
    pub time: Duration,
    /// The latency histogram.
    pub histogram: Histogram,
}

impl Calls {
    /// Counts an executed call.
    #[inline]
    pub(crate) fn count(&mut self, failed: bool, time: Duration, in_histogram: bool) {
        self.calls += 1;
        self.failed += u64::from(failed);
        self.time += time;
        if in_histogram {
            self.histogram.count(time);
        }
    }

    /// Adds the counts of `other`.
    pub fn add(&mut self, other: Calls) {
        self.calls += other.calls;
        self.rejected += other.rejected;
        self.failed += other.failed;
        self.time += other.time;
        self.histogram.add(&other.histogram);
    }
}

impl Stats {
    /// Enables or disables latency histograms.
    pub(crate) fn set_histograms(&self, on: bool) {
        self.histograms.store(on, Ordering::Relaxed);
    }

    /// Returns whether latency histograms are enabled.
    #[inline]
    pub(crate) fn histograms(&self) -> bool {
        self.histograms.load(Ordering::Relaxed)
    }

    /// Records the calls and error codes from a batch sent by client `id`.
    pub fn count(&self, id: u64, calls: &[(&'static str, Calls)], errors: Vec<(String, u64)>) {
        let mut by_name = self.by_name[id as usize % SHARDS].lock();
        for (name, calls) in calls {
            by_name.calls.entry(name).or_default().add(*calls);
        }
        for (code, count) in errors {
            let has_room = by_name.errors.len() < ERROR_CODES_MAX && code.len() <= ERROR_CODE_BYTES_MAX;
            if has_room || by_name.errors.contains_key(&code) {
                *by_name.errors.entry(code).or_default() += count;
            }
        }
    }

    /// Returns the calls since the last reset, by command.
    pub fn calls(&self) -> BTreeMap<&'static str, Calls> {
        let mut sum: BTreeMap<&'static str, Calls> = BTreeMap::new();
        for by_name in &self.by_name {
            for (name, calls) in &by_name.lock().calls {
                sum.entry(name).or_default().add(*calls);
            }
        }
        sum
    }

    /// Returns the number of error replies since the last reset, by error code.
    pub fn error_codes(&self) -> BTreeMap<String, u64> {
        let mut sum = BTreeMap::new();
        for by_name in &self.by_name {
            for (code, count) in &by_name.lock().errors {
                *sum.entry(code.clone()).or_default() += count;
            }
        }
        sum
    }

    /// Sets every counter to zero (`CONFIG RESETSTAT`).
    pub fn reset(&self) {
        let all = [
            &self.connections,
            &self.rejected,
            &self.commands,
            &self.batches,
            &self.errors,
            &self.input_bytes,
            &self.output_bytes,
            &self.commands_per_second,
            &self.write_failures,
            &self.reads,
            &self.writes,
            &self.input_overflows,
            &self.expire_nanos,
            &self.memory_peak,
            &self.key_waits,
            &self.key_wait_nanos,
            &self.memory_waits,
            &self.memory_rejections,
            &self.cache_shrinks,
        ];
        for counter in all {
            counter.set(0);
        }

        for by_name in &self.by_name {
            *by_name.lock() = ByName::default();
        }
    }
}
