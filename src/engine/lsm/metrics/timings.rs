//! Latency histograms, collected in `Timings` and reported as [`Latencies`].
//!
//! Readers, writers and background threads record their own latencies. Every flush, compaction and stall is timed,
//! while gets are sampled at one in 64 and commits at one in 16. Unsampled operations only increment a sharded counter
//! and never read the clock. The WAL times its own syncs.

use crate::base::exposition::Exposition;
use crate::log::Distribution;
use aidb_env::{Env, Mono, Mutex, threads};
use hdrhistogram::Histogram;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// One get in this many is timed.
const GETS_PER_SAMPLE: u64 = 64;
/// One commit in this many is timed.
const COMMITS_PER_SAMPLE: u64 = 16;
/// Number of shards per counter.
const SHARDS: usize = 16;

/// A counter shard, aligned to its own cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard(AtomicU64);

/// A counter that is sharded by [shard hint](aidb_env::threads::lane) to avoid contention.
#[derive(Debug, Default)]
pub(super) struct ShardedCounter([Shard; SHARDS]);

impl ShardedCounter {
    /// Increments the calling thread's shard and returns its previous value.
    #[inline]
    fn count(&self) -> u64 {
        self.0[threads::lane() % SHARDS].0.fetch_add(1, Ordering::Relaxed)
    }

    fn sum(&self) -> u64 {
        self.0.iter().map(|shard| shard.0.load(Ordering::Relaxed)).sum()
    }
}

/// The kinds of timed operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Timed {
    Get,
    Commit,
    Flush,
    Compaction,
    Stall,
}

const KINDS: usize = 5;

/// Durations are capped at one hour, in nanoseconds.
const NANOS_MAX: u64 = 3_600_000_000_000;

/// A histogram with two significant digits. Takes about 18 KiB, allocated up front.
struct Durations {
    nanos: Histogram<u32>,
    sum: u128,
}

/// An engine's latency histograms.
pub(in crate::lsm) struct Timings {
    gets: ShardedCounter,
    commits: ShardedCounter,
    kinds: [Mutex<Durations>; KINDS],
}

impl Timings {
    pub(in crate::lsm) fn new() -> Timings {
        let nanos = || Histogram::new_with_max(NANOS_MAX, 2).unwrap_or_else(|_| unreachable!("two digits are allowed"));
        let kinds = std::array::from_fn(|_| Mutex::new(Durations { nanos: nanos(), sum: 0 }));
        Timings { gets: ShardedCounter::default(), commits: ShardedCounter::default(), kinds }
    }

    /// Counts a get; returns its start time if it should be timed.
    #[inline]
    pub(in crate::lsm) fn begin_get(&self, env: &Env) -> Option<Mono> {
        let count = self.gets.count();
        if count.is_multiple_of(GETS_PER_SAMPLE) { Some(env.now()) } else { None }
    }

    /// Like [`begin_get`](Self::begin_get) for a get that may be abandoned, and so is [counted](Self::count_get) later.
    #[inline]
    pub(in crate::lsm) fn begin_uncounted_get(&self, env: &Env) -> Option<Mono> {
        let count = self.gets.0[threads::lane() % SHARDS].0.load(Ordering::Relaxed);
        if count.is_multiple_of(GETS_PER_SAMPLE) { Some(env.now()) } else { None }
    }

    #[inline]
    pub(in crate::lsm) fn count_get(&self) {
        self.gets.count();
    }

    /// Counts a commit; returns its start time if it should be timed.
    #[inline]
    pub(in crate::lsm) fn begin_commit(&self, env: &Env) -> Option<Mono> {
        let count = self.commits.count();
        if count.is_multiple_of(COMMITS_PER_SAMPLE) { Some(env.now()) } else { None }
    }

    /// Records the time elapsed since `started`. Does nothing if the operation was not sampled.
    #[inline]
    pub(in crate::lsm) fn end(&self, env: &Env, kind: Timed, started: Option<Mono>) {
        if let Some(started) = started {
            self.note(kind, env.now().since(started));
        }
    }

    #[cold]
    pub(in crate::lsm) fn note(&self, kind: Timed, time: Duration) {
        let mut durations = self.kinds[kind as usize].lock();
        durations.sum += time.as_nanos();
        durations.nanos.saturating_record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns the number of gets.
    pub(in crate::lsm) fn gets(&self) -> u64 {
        self.gets.sum()
    }

    /// Returns a snapshot of the histograms. The caller supplies `sync`, because the WAL times its own syncs.
    pub(in crate::lsm) fn latencies(&self, sync: Distribution) -> Latencies {
        let distribution = |kind: Timed| {
            let durations = self.kinds[kind as usize].lock();
            Distribution::of(&durations.nanos, durations.sum)
        };
        Latencies {
            get: distribution(Timed::Get),
            commit: distribution(Timed::Commit),
            sync,
            flush: distribution(Timed::Flush),
            compaction: distribution(Timed::Compaction),
            stall: distribution(Timed::Stall),
        }
    }
}

/// Operation latencies in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Latencies {
    /// Point lookups, sampled at one in 64.
    pub get: Distribution,
    /// Commits, sampled at one in 16. Includes waiting for other writers and, if requested, for the sync.
    pub commit: Distribution,
    /// WAL syncs. One sync covers all commits that are waiting for it.
    pub sync: Distribution,
    /// Flushes whose keyspace was not dropped meanwhile.
    pub flush: Distribution,
    /// Compactions that rewrote tables.
    pub compaction: Distribution,
    /// Commit groups that were slowed down or stopped.
    pub stall: Distribution,
}

/// The percentiles to report.
const PERCENTILES: [f64; 4] = [50.0, 95.0, 99.0, 99.9];

impl Latencies {
    fn all(&self) -> [(&'static str, &'static str, &Distribution); 6] {
        [
            ("get", "Point lookup latency, sampled at 1 in 64.", &self.get),
            ("commit", "Commit latency, sampled at 1 in 16.", &self.commit),
            ("sync", "WAL sync latency.", &self.sync),
            ("flush", "Flush duration.", &self.flush),
            ("compaction", "Compaction duration.", &self.compaction),
            ("stall", "Write stall duration per commit group.", &self.stall),
        ]
    }

    /// Exports each histogram as a Prometheus summary, in seconds.
    pub(in crate::lsm) fn show(&self, text: &mut Exposition) {
        for (name, help, distribution) in self.all() {
            let quantiles =
                PERCENTILES.map(|percentile| (percentile / 100.0, distribution.percentile(percentile) as f64 / 1e9));
            text.summary(
                &format!("{name}_seconds"),
                help,
                &quantiles,
                distribution.sum() as f64 / 1e9,
                distribution.count(),
            );
        }
    }
}

/// Prints the non-empty histograms as a table, in microseconds.
impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let timed = self.all().into_iter().filter(|(.., distribution)| distribution.count() > 0);
        for (index, (name, _, distribution)) in timed.enumerate() {
            if index == 0 {
                writeln!(f, "microseconds    timed      mean       p50       p95       p99     p99.9       max")?;
            }
            write!(f, "{name:<12} {:>8} {:>9.1}", distribution.count(), distribution.mean() / 1e3)?;
            for value in PERCENTILES
                .map(|percentile| distribution.percentile(percentile))
                .into_iter()
                .chain([distribution.max()])
            {
                write!(f, " {:>9.1}", value as f64 / 1e3)?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::exposition::parsed;

    #[test]
    fn gets_are_sampled_for_timing_and_all_counted() {
        let timings = Timings::new();
        let mut timed = 0;
        for _ in 0..3 * GETS_PER_SAMPLE {
            if timings.begin_get(&Env::current()).is_some() {
                timed += 1;
            }
        }
        assert_eq!((timed, timings.gets()), (3, 3 * GETS_PER_SAMPLE));
    }

    #[test]
    fn latencies_are_shown_as_a_table_and_as_summaries() {
        let timings = Timings::new();
        for millis in 1..=100 {
            timings.note(Timed::Flush, Duration::from_millis(millis));
        }

        let latencies = timings.latencies(Distribution::default());
        assert_eq!((latencies.flush.count(), latencies.flush.sum(), latencies.get.count()), (100, 5_050_000_000, 0));
        let median = latencies.flush.percentile(50.0) as f64;
        assert!((median - 50e6).abs() <= 1e6, "two digits: {median}");
        let table = latencies.to_string();
        assert!(table.lines().count() == 2 && table.contains("flush"), "{table}");
        let mut text = Exposition::new("x");
        latencies.show(&mut text);
        let values = parsed(&text.into_text());
        assert_eq!((values["x_flush_seconds_count"], values["x_flush_seconds_sum"]), (100.0, 5.05));
    }
}
