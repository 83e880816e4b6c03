//! [`Resyncs`] fits the full resyncs of a cache with `maxdisk` into the room that its volume has left.
//!
//! While a snapshot is sent, each byte that clients write takes space twice: evicted data stays pinned, and the backlog
//! grows. A resync therefore begins by working out two *capacities*, the stream bytes that it can outlast:
//!
//! - The snapshot may pin a part of the space beyond the engine's reserve, until it has been read. If it fits the
//!   [memory allowance](super::budget), it is read ahead into memory, which is much faster than a slow link.
//! - The backlog has the same allowance or else its share of the free space, until the replica has caught up.
//!
//! Writers get half of each capacity at once, and the rest in step with the snapshot. After that they get half of what
//! the replica is sent from the backlog, so that it gains on them. Those that are faster wait.
//!
//! **Invariants**
//! - Writers stay within both capacities while the replica keeps reading, whatever the snapshot's size turns out to be.
//!   **Checked by** `writers_get_the_capacity_in_step_with_the_transfer`.
//! - A replica that stops reading holds nobody back for longer than [`STALL_TIME`]. It is then left to
//!   [`snapshots`](super::snapshots). **Checked by** `a_stalled_transfer_holds_no_writer_back`.
//!
//! **Limits:** stream bytes stand for disk space, which is too cautious for data that compresses well and too generous
//! for commands such as `COPY`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::backend::Backend;
use super::budget;
use crate::config::{Config, setting};
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::memory_pool::Reservation;
use aidb_env::Mutex;
use aidb_env::{Env, Mono};

/// A transfer that has made no progress for this long counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(2);
/// The on-disk backlog may take a quarter of the free space, but that shrinks as data is pinned.
const DISK_BACKLOG_PART: u64 = 6;
/// The part of the spare space that a snapshot may pin. With the backlog beside it, it is ended at about a half.
const PINNED_PART: u64 = 3;
/// A snapshot may outgrow its estimate, so at least this part of the estimate is assumed to be still to come.
const REMAINDER_PART: u64 = 8;

/// The full resyncs that are pacing writers.
#[derive(Default)]
pub(crate) struct Resyncs {
    windows: Mutex<Vec<Weak<Mutex<WriteWindow>>>>,
    /// Writers up to this stream offset need not look at the `windows`.
    unchecked_until: AtomicU64,
}

/// How far the stream may grow at the current point of one transfer.
#[derive(Debug)]
struct WriteWindow {
    offset_max: u64,
    /// The stream offset at which the capacity is used up.
    end: u64,
    estimated_bytes: u64,
    done_bytes: u64,
    advanced_at: Mono,
}

impl WriteWindow {
    fn new(offset: u64, capacity_bytes: u64, estimated_bytes: u64, now: Mono) -> WriteWindow {
        let offset_max = offset + capacity_bytes / 2;
        WriteWindow { offset_max, end: offset + capacity_bytes, estimated_bytes, done_bytes: 0, advanced_at: now }
    }

    /// Gives writers the part of the remaining capacity that `bytes` are of the remaining snapshot.
    fn advance(&mut self, bytes: u64, now: Mono) {
        let left_bytes = self.estimated_bytes.saturating_sub(self.done_bytes);
        let left_bytes = left_bytes.max(self.estimated_bytes / REMAINDER_PART).max(bytes).max(1);
        let granted = u128::from(self.end - self.offset_max) * u128::from(bytes) / u128::from(left_bytes);
        self.offset_max += granted as u64;
        self.done_bytes += bytes;
        self.advanced_at = now;
    }

    /// Gives writers half of the `bytes` that have left the backlog.
    fn release(&mut self, bytes: u64, now: Mono) {
        self.offset_max += bytes / 2;
        self.end += bytes / 2;
        self.advanced_at = now;
    }

    fn holds_back(&self, offset: u64, now: Mono) -> bool {
        offset > self.offset_max && now < self.advanced_at.after(STALL_TIME)
    }
}

/// Holds writers to the pace of one pass over a snapshot until it is dropped. The default holds nobody back.
#[derive(Default)]
pub(crate) struct Pace(Option<Arc<Mutex<WriteWindow>>>);

impl Pace {
    /// Records that the pass has covered `bytes` more.
    pub(crate) fn advance(&self, bytes: usize) {
        if let Some(window) = &self.0 {
            window.lock().advance(bytes as u64, Env::current().now());
        }
    }

    /// Records that the replica has been sent `bytes` of the stream that follows the snapshot.
    pub(crate) fn release(&self, bytes: usize) {
        if let Some(window) = &self.0 {
            window.lock().release(bytes as u64, Env::current().now());
        }
    }
}

/// One full resync's claims on memory and on writers. The default claims nothing.
#[derive(Default)]
pub(crate) struct ResyncRoom {
    /// How much of the snapshot may wait in memory, beyond the usual queue.
    pub(crate) read_ahead: Option<Reservation>,
    /// Limits the data that the snapshot pins.
    pub(crate) reading: Pace,
    /// Limits the backlog.
    pub(crate) sending: Pace,
}

impl Resyncs {
    /// Returns whether commands that may add data have to wait for a transfer, with the stream at `offset`.
    #[inline]
    pub(super) fn hold_writes_back(&self, offset: u64) -> bool {
        offset > self.unchecked_until.load(Ordering::Relaxed) && self.check_windows(offset)
    }

    fn check_windows(&self, offset: u64) -> bool {
        let mut windows = self.windows.lock();
        windows.retain(|window| window.strong_count() > 0);
        let mut unchecked_until = u64::MAX;
        let mut is_held = false;
        for window in windows.iter().filter_map(Weak::upgrade) {
            let window = window.lock();
            unchecked_until = unchecked_until.min(window.offset_max);
            is_held |= window.holds_back(offset, Env::current().now());
        }
        self.unchecked_until.store(unchecked_until, Ordering::Relaxed);
        is_held
    }

    fn open(&self, window: WriteWindow) -> Pace {
        let window = Arc::new(Mutex::new(window));
        let mut windows = self.windows.lock();
        windows.push(Arc::downgrade(&window));
        self.unchecked_until.store(0, Ordering::Relaxed);
        Pace(Some(window))
    }
}

impl Backend {
    /// Returns the memory that a lagging replica's backlog may take, and also a snapshot that is read ahead.
    fn resync_memory_bytes(&self, config: &Config) -> u64 {
        let hard_bytes = config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).of_replicas().hard;
        let budget = self.engine().and_then(|engine| engine.memory_budget());
        let limits = budget.map(budget::resync_bytes_max).into_iter().chain((hard_bytes > 0).then_some(hard_bytes));
        limits.fold(config.disk_lag_bytes_max(), u64::min)
    }

    /// Applies changed settings to the backlog's memory allowance.
    pub(super) fn adopt_resync_limits(&self, config: &Config) {
        self.databases().set_memory_lag_limit(self.resync_memory_bytes(config));
    }

    /// Makes room for sending the snapshot at stream `offset`, if `maxdisk` decides the size of the backlog.
    pub(crate) fn begin_resync(&self, config: &Config, offset: u64) -> ResyncRoom {
        let lag_bytes_max = config.disk_lag_bytes_max();
        let (Some(engine), 1..) = (self.engine(), lag_bytes_max) else { return ResyncRoom::default() };
        let measured = run_blocking(|| (Env::current().disk().free_space(&config.data_dir), engine.measure_disk()));
        let (Ok(free_bytes), reserve_bytes) = measured else { return ResyncRoom::default() };
        let memory_bytes = self.resync_memory_bytes(config);
        let estimated_bytes = engine.disk_usage().live_bytes;

        // The estimate leaves out the memtables, and the queue's chunks are not all full.
        let wanted_bytes = (estimated_bytes + estimated_bytes / 4).min(memory_bytes);
        let mut reservation = self.databases().memory_pool().reservation();
        let reads_ahead = estimated_bytes <= memory_bytes && reservation.try_resize(wanted_bytes as usize);

        // A quarter of the backlog is left for the time in which the replica finishes loading.
        let backlog_bytes = (free_bytes / DISK_BACKLOG_PART).min(lag_bytes_max).max(memory_bytes) / 4 * 3;
        let pinned_bytes = free_bytes.saturating_sub(reserve_bytes) / PINNED_PART;
        let pace = |bytes| self.resyncs.open(WriteWindow::new(offset, bytes, estimated_bytes, Env::current().now()));
        ResyncRoom {
            read_ahead: reads_ahead.then_some(reservation),
            reading: pace(pinned_bytes),
            sending: pace(backlog_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_get_the_capacity_in_step_with_the_transfer() {
        let mut window = WriteWindow::new(1000, 400, 80_000, Mono(0));
        assert!(!window.holds_back(1200, Mono(0)) && window.holds_back(1201, Mono(0)));
        window.advance(40_000, Mono(0));
        assert_eq!(window.offset_max, 1300);

        // The snapshot is larger than its estimate.
        for _ in 0..10 {
            let before = window.offset_max;
            window.advance(5_000, Mono(0));
            assert!((before + 1..1400).contains(&window.offset_max));
        }
    }

    #[test]
    fn a_replica_that_has_the_snapshot_gains_on_writers() {
        let mut window = WriteWindow::new(0, 400, 80_000, Mono(0));
        window.advance(80_000, Mono(0));
        window.release(800, Mono(0));
        assert!(!window.holds_back(800, Mono(0)) && window.holds_back(801, Mono(0)));
    }

    #[test]
    fn a_stalled_transfer_holds_no_writer_back() {
        let mut window = WriteWindow::new(0, 400, 80_000, Mono(0));
        let later = Mono(0).after(STALL_TIME);
        assert!(!window.holds_back(500, later));
        window.advance(1, later);
        assert!(window.holds_back(500, later));
    }

    #[test]
    fn the_slowest_running_transfer_sets_the_pace() {
        let resyncs = Resyncs::default();
        assert!(!resyncs.hold_writes_back(150));
        let never_stalls = Env::current().now().after(Duration::from_secs(3600));
        let [narrow, wide] = [200, 400].map(|bytes| resyncs.open(WriteWindow::new(0, bytes, 80_000, never_stalls)));
        assert!(resyncs.hold_writes_back(150));
        drop(narrow);
        assert!(!resyncs.hold_writes_back(150) && resyncs.hold_writes_back(250));
        drop(wide);
        assert!(!resyncs.hold_writes_back(250));
    }
}
