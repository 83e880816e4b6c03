//! Log metrics: the live [`FlushStats`] and the snapshots returned to callers.
//!
//! The leader of a flush records it once, under a separate lock that is held briefly. Appending threads never take it.
//! A *flush* is one sync with the write before it: of a group, of a sealed segment, or of a close.
//!
//! **Invariants:** `total == successful + failed` and `total` is the sum over the causes; `shortest <= longest`; each
//! histogram holds one value for each successful flush. Sums are exact; histograms keep three digits. **Checked by**
//! `counters_are_exact_and_percentiles_keep_three_digits`.

use aidb_env::Mutex;
use hdrhistogram::Histogram;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// What triggered a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlushCause {
    /// A caller requested it, or waited for a record before the flush strategy would have synced.
    Forced,
    /// An append under `FlushStrategy::Sync`.
    Sync,
    /// Enough records or bytes were waiting.
    Batched,
    /// A record had waited for the configured time.
    Periodic,
    /// A segment was sealed.
    Roll,
    /// The log was closed.
    Close,
}

const CAUSES: usize = 6;

/// One flush, as recorded by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushSample {
    /// What triggered the flush.
    pub cause: FlushCause,
    /// Whether the flush succeeded.
    pub ok: bool,
    /// Number of records made durable.
    pub records: u64,
    /// Number of frame bytes made durable.
    pub bytes: u64,
    /// How long the write and the sync took.
    pub time: Duration,
}

/// Live flush statistics for one log.
pub struct FlushStats {
    counts: Mutex<Counts>,
    /// Records that became durable.
    records: AtomicU64,
}

struct Counts {
    by_cause: [u64; CAUSES],
    failed: u64,
    records: u64,
    bytes: u64,
    total: Duration,
    longest: Duration,
    shortest: Option<Duration>,
    nanos_per_flush: Histogram<u32>,
    records_per_flush: Histogram<u32>,
    bytes_per_flush: Histogram<u32>,
}

/// Creates a histogram with three significant digits. Its memory use depends on the largest value: 8 KiB up to 2,047,
/// plus 4 KiB per doubling.
fn histogram() -> Histogram<u32> {
    Histogram::new(3).unwrap_or_else(|_| unreachable!("three significant digits are a valid precision"))
}

impl Default for FlushStats {
    fn default() -> FlushStats {
        FlushStats {
            records: AtomicU64::new(0),
            counts: Mutex::new(Counts {
                by_cause: [0; CAUSES],
                failed: 0,
                records: 0,
                bytes: 0,
                total: Duration::ZERO,
                longest: Duration::ZERO,
                shortest: None,
                nanos_per_flush: histogram(),
                records_per_flush: histogram(),
                bytes_per_flush: histogram(),
            }),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl FlushStats {
    /// Counts one flush.
    pub fn record(&self, sample: &FlushSample) {
        let counts = &mut *self.counts.lock();
        counts.by_cause[sample.cause as usize] += 1;
        if !sample.ok {
            counts.failed += 1;
            return;
        }

        counts.records += sample.records;
        self.records.store(counts.records, Ordering::Release);
        counts.bytes += sample.bytes;
        counts.total += sample.time;
        counts.longest = counts.longest.max(sample.time);
        counts.shortest = Some(counts.shortest.map_or(sample.time, |shortest| shortest.min(sample.time)));
        let samples = [
            (&mut counts.nanos_per_flush, nanos(sample.time)),
            (&mut counts.records_per_flush, sample.records),
            (&mut counts.bytes_per_flush, sample.bytes),
        ];
        for (histogram, value) in samples {
            // Cannot fail, because the histogram resizes itself.
            let _ = histogram.record(value);
        }
    }

    /// Returns how many records became durable.
    pub fn records(&self) -> u64 {
        self.records.load(Ordering::Acquire)
    }

    /// Returns a snapshot of the counters. The caller fills in the rates and pending counts, which depend on the clock
    /// and the log's end.
    pub fn snapshot(&self) -> FlushControllerMetrics {
        let counts = self.counts.lock();
        let count_for = |cause: FlushCause| counts.by_cause[cause as usize];
        let total_flushes = counts.by_cause.iter().sum();
        assert!(counts.failed <= total_flushes, "the flush count includes failed flushes");
        FlushControllerMetrics {
            total_flushes,
            successful_flushes: total_flushes - counts.failed,
            failed_flushes: counts.failed,
            forced_flushes: count_for(FlushCause::Forced),
            sync_flushes: count_for(FlushCause::Sync),
            batched_flushes: count_for(FlushCause::Batched),
            periodic_flushes: count_for(FlushCause::Periodic),
            roll_flushes: count_for(FlushCause::Roll),
            close_flushes: count_for(FlushCause::Close),
            records_flushed: counts.records,
            bytes_flushed: counts.bytes,
            flush_time_total: counts.total,
            flush_time_longest: counts.longest,
            flush_time_shortest: counts.shortest.unwrap_or_default(),
            flush_nanos: Distribution::of(&counts.nanos_per_flush, counts.total.as_nanos()),
            flush_records: Distribution::of(&counts.records_per_flush, counts.records.into()),
            flush_bytes: Distribution::of(&counts.bytes_per_flush, counts.bytes.into()),
            ..FlushControllerMetrics::default()
        }
    }
}

/// Flush statistics, accumulated since the log was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FlushControllerMetrics {
    /// All flushes.
    pub total_flushes: u64,
    /// Flushes that made their records durable.
    pub successful_flushes: u64,
    /// Failed flushes; the log refuses writes after the first.
    pub failed_flushes: u64,
    /// Flushes triggered by [`FlushCause::Forced`].
    pub forced_flushes: u64,
    /// Flushes triggered by [`FlushCause::Sync`].
    pub sync_flushes: u64,
    /// Flushes triggered by [`FlushCause::Batched`].
    pub batched_flushes: u64,
    /// Flushes triggered by [`FlushCause::Periodic`].
    pub periodic_flushes: u64,
    /// Flushes triggered by [`FlushCause::Roll`].
    pub roll_flushes: u64,
    /// Flushes triggered by [`FlushCause::Close`].
    pub close_flushes: u64,
    /// Records that became durable.
    pub records_flushed: u64,
    /// Bytes of frames that became durable.
    pub bytes_flushed: u64,
    /// Records appended but not yet durable.
    pub pending_records: u64,
    /// Frame bytes appended but not yet durable.
    pub pending_bytes: u64,
    /// Total duration of all successful flushes.
    pub flush_time_total: Duration,
    /// Duration of the slowest successful flush.
    pub flush_time_longest: Duration,
    /// Duration of the fastest successful flush, or zero if there was none.
    pub flush_time_shortest: Duration,
    /// Records made durable per second since the log was opened.
    pub records_per_second: f64,
    /// Bytes made durable per second since the log was opened.
    pub bytes_per_second: f64,
    /// Nanoseconds per flush.
    pub flush_nanos: Distribution,
    /// Records per flush.
    pub flush_records: Distribution,
    /// Bytes per flush.
    pub flush_bytes: Distribution,
}

/// A distribution of values. Percentiles have at least two significant digits, or three for flush metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Distribution {
    histogram: Option<Histogram<u32>>,
    sum: u128,
}

impl Distribution {
    /// Takes a snapshot of `histogram`. `sum` is the exact sum of its values.
    pub(crate) fn of(histogram: &Histogram<u32>, sum: u128) -> Distribution {
        Distribution { histogram: (!histogram.is_empty()).then(|| histogram.clone()), sum }
    }

    /// Returns how many values there are.
    pub fn count(&self) -> u64 {
        self.histogram.as_ref().map_or(0, Histogram::len)
    }

    /// Returns the exact sum of the values.
    pub fn sum(&self) -> u128 {
        self.sum
    }

    /// Returns the exact mean, or 0 if there are no values.
    pub fn mean(&self) -> f64 {
        match self.count() {
            0 => 0.0,
            count => self.sum as f64 / count as f64,
        }
    }

    /// Returns the value at `percentile` (0 to 100), or 0 if there are no values.
    pub fn percentile(&self, percentile: f64) -> u64 {
        self.histogram.as_ref().map_or(0, |histogram| histogram.value_at_percentile(percentile))
    }

    /// Returns the smallest value, or 0 if there are no values.
    pub fn min(&self) -> u64 {
        self.histogram.as_ref().map_or(0, Histogram::min)
    }

    /// Returns the largest value, or 0 if there are no values.
    pub fn max(&self) -> u64 {
        self.histogram.as_ref().map_or(0, Histogram::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cause: FlushCause, ok: bool, records: u64, nanos: u64) -> FlushSample {
        FlushSample { cause, ok, records, bytes: records * 48, time: Duration::from_nanos(nanos) }
    }

    #[test]
    fn counters_are_exact_and_percentiles_keep_three_digits() {
        let stats = FlushStats::default();
        assert_eq!(stats.snapshot(), FlushControllerMetrics::default());
        for nanos in 1..=1000 {
            stats.record(&sample(FlushCause::Batched, true, 10, nanos * 1000));
        }

        stats.record(&sample(FlushCause::Periodic, true, 1, 500_000));
        stats.record(&sample(FlushCause::Forced, false, 99, 1));
        let metrics = stats.snapshot();
        assert_eq!((metrics.total_flushes, metrics.successful_flushes, metrics.failed_flushes), (1002, 1001, 1));
        assert_eq!((metrics.batched_flushes, metrics.periodic_flushes, metrics.forced_flushes), (1000, 1, 1));
        assert_eq!((metrics.records_flushed, metrics.bytes_flushed), (10_001, 10_001 * 48));
        assert_eq!(metrics.flush_time_total, Duration::from_micros(500_500 + 500));
        assert_eq!(metrics.flush_time_longest, Duration::from_millis(1));
        assert_eq!(metrics.flush_time_shortest, Duration::from_micros(1));
        assert_eq!(metrics.flush_records.percentile(50.0), 10);
        assert_eq!((metrics.flush_records.min(), metrics.flush_records.max()), (1, 10));
        for percentile in [1.0, 50.0, 90.0, 99.0, 99.9] {
            let got = metrics.flush_nanos.percentile(percentile) as f64;
            let want = percentile * 10_000.0;
            assert!((got - want).abs() <= want * 0.002 + 1000.0, "{percentile}: {got}, not {want}");
        }
        assert_eq!((metrics.flush_nanos.count(), metrics.flush_nanos.sum()), (1001, 501_000_000));
    }
}
