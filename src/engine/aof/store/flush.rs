//! The flusher: the thread that syncs records which no caller waits for.
//!
//! Each store runs one from open to close. Blocking callers run their own syncs, so the flusher syncs only when the
//! [`FlushStrategy`] requires it, a task awaits a ticket (the handle that an append returns), or so many bytes are
//! pending that appends would soon block.
//!
//! **Appends stay cheap.** The flusher publishes the position or record ID at which to wake it ([`Alarm`]), so an
//! append only compares two numbers. No wakeup is lost, because the alarm is set before the log position is read under
//! the append lock: earlier appends are included in that position, and later ones see the alarm.
//!
//! **A sync is due** when enough records wait, or enough bytes; when the strategy's delay has passed since the first
//! waiting record was seen, regardless of other syncs; or when a task requests it. Under [`FlushStrategy::Async`]
//! records are also written to the operating system, one [`WRITE_DELAY`] after they are seen.

use super::Shared;
use super::config::FlushStrategy;
use crate::aof::knobs;
use crate::base::Result;
use crate::log::metrics::FlushCause;
use crate::log::types::Lsn;
use aidb_env::{Condvar, Env, Mono, Mutex};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long [`FlushStrategy::Async`] buffers records before writing them to the OS, so that writes are batched.
const WRITE_DELAY: Duration = Duration::from_millis(1);
/// Delay before retrying a write that ran out of space.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(200);
const NEVER: u64 = u64::MAX;

/// The thresholds at which appends wake the flusher.
pub(super) struct Alarm {
    /// Wake the flusher when the next record ID reaches this value.
    id: AtomicU64,
    /// Wake the flusher when the end of the log reaches this position.
    end: AtomicU64,
}

/// The signal and state that the flusher sleeps on.
pub(super) struct Flusher {
    alarm: Alarm,
    /// The highest position that a task or blocked append has asked to have synced.
    requested: AtomicU64,
    signal: Mutex<Signal>,
    work: Condvar,
}

#[derive(Default)]
struct Signal {
    notified: bool,
    stop: bool,
}

impl Default for Flusher {
    fn default() -> Flusher {
        Flusher {
            alarm: Alarm { id: AtomicU64::new(NEVER), end: AtomicU64::new(NEVER) },
            requested: AtomicU64::new(0),
            signal: Mutex::new(Signal::default()),
            work: Condvar::default(),
        }
    }
}

impl Flusher {
    /// Wakes the flusher if an append has reached its alarm. `id` is the next ID and `end` the log's end after the
    /// append.
    #[inline]
    pub(super) fn appended(&self, id: u64, end: Lsn) {
        if id >= self.alarm.id.load(Ordering::Relaxed) || end.0 >= self.alarm.end.load(Ordering::Relaxed) {
            self.trigger_alarm();
        }
    }

    #[cold]
    fn trigger_alarm(&self) {
        // One wake-up is enough, even if several appends reach the alarm.
        let was_set = self.set_alarm(NEVER, NEVER);
        if was_set {
            self.wake();
        }
    }

    /// Sets the alarm and returns whether it was already armed.
    fn set_alarm(&self, id: u64, end: u64) -> bool {
        let had_id = self.alarm.id.swap(id, Ordering::Relaxed) != NEVER;
        let had_end = self.alarm.end.swap(end, Ordering::Relaxed) != NEVER;
        had_id || had_end
    }

    fn wake(&self) {
        self.signal.lock().notified = true;
        self.work.notify_one();
    }

    /// Requests that everything before `end` becomes durable soon.
    pub(super) fn request(&self, end: Lsn) {
        if self.requested.fetch_max(end.0, Ordering::AcqRel) < end.0 {
            self.wake();
        }
    }

    /// Signals the thread to exit.
    pub(super) fn stop(&self) {
        self.signal.lock().stop = true;
        self.work.notify_all();
    }

    fn stopping(&self) -> bool {
        self.signal.lock().stop
    }

    /// Sleeps until the thread is woken or stopped, or the deadline passes.
    fn sleep(&self, env: &Env, until: Option<Mono>) {
        let mut signal = self.signal.lock();
        while !signal.notified && !signal.stop {
            match until.map(|until| until.since(env.now())) {
                Some(left) if left.is_zero() => break,
                Some(left) => {
                    self.work.wait_for(&mut signal, left);
                }
                None => self.work.wait(&mut signal),
            }
        }
        signal.notified = false;
    }
}

/// Flush thresholds derived from the strategy.
#[derive(Clone, Copy, Debug)]
struct Limits {
    strategy: FlushStrategy,
    records: u64,
    bytes: u64,
    delay: Option<Duration>,
    write_delay: Option<Duration>,
}

impl Limits {
    fn new(strategy: FlushStrategy, pending_bytes_max: u64) -> Limits {
        let is_async = strategy == FlushStrategy::Async;
        // Sync before appends have to wait for space.
        let bytes = (pending_bytes_max / 2).min(if is_async { knobs::ASYNC_BYTES.get() } else { NEVER });
        Limits {
            strategy,
            records: strategy.records().unwrap_or(NEVER),
            bytes,
            delay: strategy.delay(),
            write_delay: is_async.then_some(WRITE_DELAY),
        }
    }

    fn batch_cause(&self) -> FlushCause {
        if self.strategy == FlushStrategy::Sync { FlushCause::Sync } else { FlushCause::Batched }
    }
}

/// When the flusher first noticed pending records.
#[derive(Clone, Copy, Debug, Default)]
struct PendingSince {
    /// When a record was first seen waiting for a sync.
    unsynced: Option<Mono>,
    /// When a record was first seen waiting for a write.
    unwritten: Option<Mono>,
}

/// What the flusher should do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Sync(FlushCause),
    Write,
    /// Nothing is due yet.
    Sleep {
        /// Latest time to wake up.
        until: Option<Mono>,
        /// Whether any append should wake the flusher, so that it can start a timer.
        wake_on_append: bool,
    },
}

impl Shared {
    /// The flusher thread's main loop.
    pub(super) fn run_flusher(&self) {
        let limits = Limits::new(self.config.flush_strategy, self.config.pending_bytes_max);
        let mut pending = PendingSince::default();
        let mut is_reported = false;
        while !self.flusher.stopping() {
            let Err(error) = self.flush_when_due(&limits, &mut pending) else {
                is_reported = false;
                continue;
            };
            if self.log.poisoned().is_some() {
                // No further record will become durable. The next caller gets the reason.
                self.background_failed(error);
                return;
            }

            // The log itself returns this error to callers that append or wait.
            if !std::mem::replace(&mut is_reported, true) {
                self.record_nonfatal_error(error);
            }
            self.flusher.sleep(&self.env, Some(self.env.now().after(DISK_FULL_RETRY_DELAY)));
        }
    }

    fn flush_when_due(&self, limits: &Limits, pending: &mut PendingSince) -> Result<()> {
        let (end, _) = self.log.position();
        match self.next_action(limits, pending) {
            Action::Sync(cause) => {
                *pending = PendingSince::default();
                self.log.sync_for(end, cause)
            }
            Action::Write => {
                pending.unwritten = None;
                self.log.write_out()
            }
            Action::Sleep { wake_on_append, .. } => {
                self.arm(limits, end, wake_on_append);
                // Check again now that the alarm is set. Earlier appends are visible here, and later ones will trigger
                // it.
                if let Action::Sleep { until, wake_on_append: still_wake_on_append } = self.next_action(limits, pending)
                    && (wake_on_append || !still_wake_on_append)
                {
                    self.flusher.sleep(&self.env, until);
                }
                Ok(())
            }
        }
    }

    fn next_action(&self, limits: &Limits, pending: &mut PendingSince) -> Action {
        let (end, next_id) = self.log.position();
        let durable = self.log.durable();
        let durable_id = self.durable_id();
        if self.flusher.requested.load(Ordering::Acquire) > durable.0 {
            return Action::Sync(FlushCause::Forced);
        }

        let mut wake_on_append = false;
        if end <= durable {
            *pending = PendingSince::default();
            wake_on_append = limits.delay.or(limits.write_delay).is_some();
            return Action::Sleep { until: None, wake_on_append };
        }

        let has_many_bytes = end.0 - durable.0 >= limits.bytes;
        knobs::ASYNC_BYTES.record(has_many_bytes && limits.strategy == FlushStrategy::Async);
        if next_id.saturating_sub(durable_id) >= limits.records || has_many_bytes {
            return Action::Sync(limits.batch_cause());
        }
        let Some(delay) = limits.delay else { return Action::Sleep { until: None, wake_on_append } };
        let now = self.env.now();
        let mut until = pending.unsynced.get_or_insert(now).after(delay);
        if now >= until {
            return Action::Sync(FlushCause::Periodic);
        }

        if let Some(delay) = limits.write_delay {
            if self.log.written() >= end {
                pending.unwritten = None;
                wake_on_append = true;
            } else {
                let at = pending.unwritten.get_or_insert(now).after(delay);
                if now >= at {
                    return Action::Write;
                }
                until = until.min(at);
            }
        }
        Action::Sleep { until: Some(until), wake_on_append }
    }

    /// Sets the alarm; `end` is the log's end, read before the check.
    fn arm(&self, limits: &Limits, end: Lsn, wake_on_append: bool) {
        let id = self.durable_id().saturating_add(limits.records);
        let byte_threshold = self.log.durable().0.saturating_add(limits.bytes);
        self.flusher.set_alarm(id, if wake_on_append { byte_threshold.min(end.0 + 1) } else { byte_threshold });
    }
}
