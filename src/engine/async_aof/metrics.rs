//! Live handles to the statistics of an [`Aof`](super::Aof).
//!
//! A handle reads the log's own counters when it is asked, so appends pay nothing for it. It is cheap to clone, does not
//! keep the log open, and keeps its last values after that has closed.

use crate::aof;
use crate::aof::store::MetricSource;
use crate::log::FlushControllerMetrics;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A number that counts from the opening of the log.
#[derive(Clone)]
pub struct Counter(MetricSource<u64>);

impl Counter {
    fn of<M: 'static>(source: &MetricSource<M>, field: fn(M) -> u64) -> Counter {
        let source = Arc::clone(source);
        Counter(Arc::new(move || field(source())))
    }

    /// Returns the current value. It includes every call that has returned, whatever the ordering.
    pub fn load(&self, _: Ordering) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.0)().fmt(f)
    }
}

/// The flush statistics since the log was opened. They are live, so a monitoring task can keep them.
#[derive(Clone)]
pub struct FlushMetrics {
    /// All flushes.
    pub total_flushes: Counter,
    /// Flushes that made their records durable.
    pub successful_flushes: Counter,
    /// Failed flushes; the log refuses writes after the first.
    pub failed_flushes: Counter,
    /// Records that became durable.
    pub total_records_flushed: Counter,
    /// Bytes that became durable.
    pub total_bytes_flushed: Counter,
    source: MetricSource<FlushControllerMetrics>,
}

impl FlushMetrics {
    pub(super) fn new(source: MetricSource<FlushControllerMetrics>) -> FlushMetrics {
        FlushMetrics {
            total_flushes: Counter::of(&source, |now| now.total_flushes),
            successful_flushes: Counter::of(&source, |now| now.successful_flushes),
            failed_flushes: Counter::of(&source, |now| now.failed_flushes),
            total_records_flushed: Counter::of(&source, |now| now.records_flushed),
            total_bytes_flushed: Counter::of(&source, |now| now.bytes_flushed),
            source,
        }
    }

    /// Returns the percentage of flushes that succeeded, or 100 if there have been none.
    pub fn flush_success_rate(&self) -> f64 {
        let now = (self.source)();
        if now.total_flushes == 0 { 100.0 } else { 100.0 * now.successful_flushes as f64 / now.total_flushes as f64 }
    }

    /// Returns the mean duration of a successful flush in microseconds, or 0 if there has been none.
    pub fn average_flush_latency_us(&self) -> u64 {
        (self.source)().flush_nanos.mean() as u64 / 1000
    }

    /// Returns a `percentile`, from 0 to 100, of that duration in microseconds. It has three significant digits.
    pub fn get_flush_latency_percentile(&self, percentile: f64) -> Option<u64> {
        let nanos = (self.source)().flush_nanos;
        (nanos.count() > 0).then(|| nanos.percentile(percentile) / 1000)
    }

    /// Returns the records that became durable per second, averaged since the log was opened.
    pub fn current_records_per_second(&self) -> u64 {
        (self.source)().records_per_second as u64
    }
}

impl fmt::Debug for FlushMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FlushMetrics").field(&(self.source)()).finish()
    }
}

/// The append and cache counters. They are live too, and the [blocking log](super::Aof::log) has further ones.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PerformanceMetrics {
    /// Records appended, whether or not they are durable yet.
    pub total_appends: Counter,
    /// Segments that were already open when a read needed them, and blocks of archived segments found in memory.
    pub cache_hits: Counter,
    /// Segments that had to be opened, and blocks that had to be fetched.
    pub cache_misses: Counter,
}

impl PerformanceMetrics {
    pub(super) fn new(source: &MetricSource<aof::PerformanceMetrics>) -> PerformanceMetrics {
        PerformanceMetrics {
            total_appends: Counter::of(source, |now| now.records_appended),
            cache_hits: Counter::of(source, |now| now.cache_hits),
            cache_misses: Counter::of(source, |now| now.cache_misses),
        }
    }
}
