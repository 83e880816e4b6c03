//! The metrics of a store: flush and performance counters, and both as Prometheus text.
//!
//! Called on any thread. A snapshot reads each counter separately, so the counters of a busy store may differ by a few
//! records. Without concurrent operations they are exact.

use super::{Aof, Shared};
use crate::base::exposition::{Exposition, MetricKind};
use crate::log::metrics::{Distribution, FlushControllerMetrics};
#[cfg(feature = "async")]
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Store counters since open, excluding flush metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PerformanceMetrics {
    /// Time since the store was opened.
    pub uptime: Duration,
    /// Records appended.
    pub records_appended: u64,
    /// Bytes appended, including length prefixes, frame headers and padding.
    pub bytes_appended: u64,
    /// Records appended per second.
    pub records_per_second: f64,
    /// Bytes of frames appended per second.
    pub bytes_per_second: f64,
    /// Average frame bytes per record.
    pub average_record_bytes: f64,
    /// Appends that waited because of back-pressure.
    pub pressure_waits: u64,
    /// Appends that were refused with [`LogError::WouldBlock`](crate::log::LogError::WouldBlock).
    pub would_block: u64,
    /// Number of background errors.
    pub background_errors: u64,
    /// Writes to the operating system.
    pub writes: u64,
    /// Data syncs.
    pub syncs: u64,
    /// Segments created, including the one created on open.
    pub segments_created: u64,
    /// Segments sealed.
    pub segments_finalised: u64,
    /// Segments written to a recycled file.
    pub segments_recycled: u64,
    /// Segments archived.
    pub segments_archived: u64,
    /// Total size of the archived objects, in bytes.
    pub archived_bytes: u64,
    /// Sealed but unarchived segments, if there is an archive.
    pub segments_unarchived: u64,
    /// Uploads abandoned and restarted.
    pub archive_attempts_abandoned: u64,
    /// Local files removed after archiving.
    pub segments_deleted_locally: u64,
    /// Objects removed because their records are no longer kept.
    pub segments_deleted_remotely: u64,
    /// Number of open cursors.
    pub cursors: u64,
    /// Segments currently open for reading.
    pub open_segments: u64,
    /// Segments that were already open when a cursor needed them, and blocks of archived segments found in memory.
    pub cache_hits: u64,
    /// Segments that had to be opened, and blocks that had to be fetched.
    pub cache_misses: u64,
}

/// Takes a snapshot at each call.
#[cfg(feature = "async")]
pub(crate) type MetricSource<M> = Arc<dyn Fn() -> M + Send + Sync>;

fn rate(count: u64, time: Duration) -> f64 {
    if time.is_zero() { 0.0 } else { count as f64 / time.as_secs_f64() }
}

impl Aof {
    /// Returns the flush statistics.
    pub fn flush_metrics(&self) -> FlushControllerMetrics {
        self.shared.flushes()
    }

    /// Returns the append, segment, archive and cache statistics.
    pub fn performance_metrics(&self) -> PerformanceMetrics {
        self.shared.performance()
    }

    /// Returns the sources of both kinds of statistics, which do not keep the store open.
    #[cfg(feature = "async")]
    pub(crate) fn metric_sources(&self) -> (MetricSource<FlushControllerMetrics>, MetricSource<PerformanceMetrics>) {
        let flushes = Arc::clone(&self.shared);
        let performance = Arc::clone(&self.shared);
        (Arc::new(move || flushes.flushes()), Arc::new(move || performance.performance()))
    }

    /// Returns all metrics in the Prometheus text format (version 0.0.4), with names prefixed by `aidb_aof_`. The
    /// exporter can add its own labels.
    pub fn prometheus(&self) -> String {
        let mut text = PrometheusWriter(Exposition::new("aidb_aof"));
        text.flushes(&self.flush_metrics());
        text.performance(&self.performance_metrics());
        text.0.gauge("first_id", "ID of the oldest visible record.", self.first_id() as f64);
        text.0.gauge("next_id", "ID of the next record.", self.next_id() as f64);
        text.0.gauge("durable_id", "Id after the last durable record.", self.durable_id() as f64);
        text.0.into_text()
    }
}

impl Shared {
    fn flushes(&self) -> FlushControllerMetrics {
        let metrics = self.log.flushes().snapshot();
        // Read the position after the snapshot, so that the pending counts cannot underflow.
        let (end, next_id) = self.log.position();
        let uptime = self.env.now().since(self.opened);
        FlushControllerMetrics {
            pending_records: next_id - self.opened_id - metrics.records_flushed,
            pending_bytes: end.0.saturating_sub(self.log.durable().0),
            records_per_second: rate(metrics.records_flushed, uptime),
            bytes_per_second: rate(metrics.bytes_flushed, uptime),
            ..metrics
        }
    }

    fn performance(&self) -> PerformanceMetrics {
        let log = self.log.stats();
        let archive = self.archive.stats();
        let readers = self.readers.stats();
        let blocks = self.archive.cache_stats();
        let uptime = self.env.now().since(self.opened);
        let records_appended = self.log.next_id() - self.opened_id;
        let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        PerformanceMetrics {
            uptime,
            records_appended,
            bytes_appended: log.bytes,
            records_per_second: rate(records_appended, uptime),
            bytes_per_second: rate(log.bytes, uptime),
            average_record_bytes: if records_appended == 0 { 0.0 } else { log.bytes as f64 / records_appended as f64 },
            pressure_waits: count(&self.counters.pressure_waits),
            would_block: count(&self.counters.would_block),
            background_errors: self.errors.total(),
            writes: log.writes,
            syncs: log.syncs,
            segments_created: log.rolls + 1,
            segments_finalised: log.rolls,
            segments_recycled: log.recycled,
            segments_archived: archive.archived,
            archived_bytes: archive.archived_bytes,
            segments_unarchived: self.archive.unarchived_if_any(&self.log),
            archive_attempts_abandoned: archive.abandoned,
            segments_deleted_locally: archive.local_deleted,
            segments_deleted_remotely: archive.remote_deleted,
            cursors: readers.cursors as u64,
            open_segments: readers.segments as u64,
            cache_hits: readers.hits + blocks.hits,
            cache_misses: readers.misses + blocks.misses,
        }
    }
}

/// The store's metrics as Prometheus text.
struct PrometheusWriter(Exposition);

impl PrometheusWriter {
    fn labelled(&mut self, name: &str, help: &str, label: &str, values: &[(&str, u64)]) {
        self.0.labelled((MetricKind::Counter, name, help), label, values.iter().copied());
    }

    fn summary(&mut self, name: &str, help: &str, metrics: &Distribution, unit: f64) {
        let at = |quantile| (quantile, metrics.percentile(quantile * 100.0) as f64 / unit);
        self.0.summary(name, help, &[0.5, 0.9, 0.99, 0.999].map(at), metrics.sum() as f64 / unit, metrics.count());
    }

    fn flushes(&mut self, metrics: &FlushControllerMetrics) {
        let causes = [
            ("forced", metrics.forced_flushes),
            ("sync", metrics.sync_flushes),
            ("batched", metrics.batched_flushes),
            ("periodic", metrics.periodic_flushes),
            ("roll", metrics.roll_flushes),
            ("close", metrics.close_flushes),
        ];
        self.labelled("flushes_total", "Flushes by cause.", "cause", &causes);
        self.0.counter("flushes_failed_total", "Flushes that failed.", metrics.failed_flushes);
        self.0.counter("flushed_records_total", "Records made durable.", metrics.records_flushed);
        self.0.counter("flushed_bytes_total", "Bytes of frames made durable.", metrics.bytes_flushed);
        self.0.gauge("pending_records", "Records appended and not durable.", metrics.pending_records as f64);
        self.0.gauge("pending_bytes", "Bytes of frames appended and not durable.", metrics.pending_bytes as f64);
        self.summary("flush_seconds", "Flush duration.", &metrics.flush_nanos, 1e9);
        self.summary("flush_records", "Records per flush.", &metrics.flush_records, 1.0);
        self.summary("flush_bytes", "Bytes per flush.", &metrics.flush_bytes, 1.0);
    }

    fn performance(&mut self, metrics: &PerformanceMetrics) {
        self.0.counter("appended_records_total", "Records appended.", metrics.records_appended);
        self.0.counter("appended_bytes_total", "Bytes of frames appended.", metrics.bytes_appended);
        self.0.counter("pressure_waits_total", "Appends that waited because of backpressure.", metrics.pressure_waits);
        self.0.counter("would_block_total", "Appends rejected because of backpressure.", metrics.would_block);
        self.0.counter("background_errors_total", "Background errors.", metrics.background_errors);
        self.0.counter("writes_total", "Writes to the operating system.", metrics.writes);
        self.0.counter("syncs_total", "Data syncs.", metrics.syncs);
        let segments = [
            ("created", metrics.segments_created),
            ("finalised", metrics.segments_finalised),
            ("recycled", metrics.segments_recycled),
            ("archived", metrics.segments_archived),
            ("deleted_locally", metrics.segments_deleted_locally),
            ("deleted_remotely", metrics.segments_deleted_remotely),
        ];
        self.labelled("segments_total", "Segment lifecycle events.", "event", &segments);
        self.0.gauge("segments_unarchived", "Segments sealed and not archived.", metrics.segments_unarchived as f64);
        self.0.counter("archived_bytes_total", "Bytes of archived objects.", metrics.archived_bytes);
        self.0.counter(
            "archive_attempts_abandoned_total",
            "Abandoned upload attempts.",
            metrics.archive_attempts_abandoned,
        );
        self.0.gauge("cursors", "Open cursors.", metrics.cursors as f64);
        self.0.gauge("open_segments", "Segments open for reading.", metrics.open_segments as f64);
        self.0.counter("cache_hits_total", "Segment and block cache hits.", metrics.cache_hits);
        self.0.counter("cache_misses_total", "Segment and block cache misses.", metrics.cache_misses);
        self.0.gauge("uptime_seconds", "Time since the store was opened.", metrics.uptime.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::super::{AofConfig, FlushStrategy};
    use super::*;
    use crate::base::exposition::parsed;
    use crate::log::test_env::TestEnv;

    fn store(env: &TestEnv) -> Aof {
        let config = AofConfig {
            flush_strategy: FlushStrategy::Batched(1 << 20),
            segment_bytes: 64 << 10,
            background_interval: Duration::from_secs(3600),
            preallocate: false,
            ..AofConfig::default()
        };
        Aof::open(env.env(), "aof", config).unwrap().0
    }

    #[test]
    fn counters_are_exact_under_a_manual_clock() {
        let env = TestEnv::default();
        let aof = store(&env);
        // Records of 63 bytes, each with its length byte, share a frame if they are flushed together.
        let frame = |records: u64| 40 + 64 * records;
        let flushed = (1..=10).map(frame).sum::<u64>();
        for millis in 1..=10u64 {
            env.sync_takes(millis * 1_000_000);
            for _ in 0..millis {
                drop(aof.append(&[1; 63]).unwrap());
            }
            aof.flush().unwrap();
        }

        env.sync_takes(0);
        env.advance(45_000_000);
        drop(aof.append(&[1; 63]).unwrap());
        let flushes = aof.flush_metrics();
        assert_eq!((flushes.total_flushes, flushes.successful_flushes, flushes.forced_flushes), (10, 10, 10));
        assert_eq!((flushes.records_flushed, flushes.bytes_flushed), (55, flushed));
        assert_eq!((flushes.pending_records, flushes.pending_bytes), (1, frame(1)));
        assert_eq!(flushes.flush_time_total, Duration::from_millis(55));
        assert_eq!(flushes.flush_time_longest, Duration::from_millis(10));
        assert_eq!(flushes.flush_time_shortest, Duration::from_millis(1));

        // 55 records in 55 ms of syncs and 45 ms between them.
        assert_eq!((flushes.records_per_second, flushes.bytes_per_second), (550.0, 10.0 * flushed as f64));
        let records: Vec<u64> =
            [10.0, 50.0, 90.0, 100.0].iter().map(|percentile| flushes.flush_records.percentile(*percentile)).collect();
        assert_eq!(records, [1, 5, 9, 10]);
        let median = flushes.flush_nanos.percentile(50.0);
        assert!((4_995_000..=5_005_000).contains(&median), "{median}");
        assert_eq!((flushes.flush_nanos.mean(), flushes.flush_nanos.count()), (5_500_000.0, 10));
        let performance = aof.performance_metrics();
        assert_eq!((performance.records_appended, performance.bytes_appended), (56, flushed + frame(1)));
        assert_eq!((performance.uptime, performance.records_per_second), (Duration::from_millis(100), 560.0));
        let average = (flushed + frame(1)) as f64 / 56.0;
        assert_eq!((performance.average_record_bytes, performance.syncs), (average, 10));
        assert_eq!((performance.segments_created, performance.segments_finalised), (1, 0));
        aof.close().unwrap();
    }

    #[test]
    fn prometheus_text_is_valid_and_matches_the_counters() {
        let env = TestEnv::default();
        let aof = store(&env);
        for _ in 0..200 {
            drop(aof.append(&[1; 1000]).unwrap());
        }

        aof.flush().unwrap();
        assert_eq!(aof.cursor(super::super::super::CursorStart::First).unwrap().count(), 200);
        let values = parsed(&aof.prometheus());
        assert_eq!(values["aidb_aof_appended_records_total"], 200.0);
        assert_eq!(values["aidb_aof_flushed_records_total"], 200.0);
        assert_eq!(values["aidb_aof_flush_records_sum"], 200.0);
        let rolls = aof.performance_metrics().segments_finalised;
        assert!(rolls >= 3);
        assert_eq!(values["aidb_aof_flushes_total{cause=\"roll\"}"], rolls as f64);
        assert_eq!(values["aidb_aof_segments_total{event=\"created\"}"], rolls as f64 + 1.0);
        assert!(values["aidb_aof_cache_misses_total"] >= rolls as f64);
        aof.close().unwrap();
    }
}
