//! The store's background thread, which handles segment preallocation, retention, archiving and the idle durability
//! marker.
//!
//! Each store runs one from open to close. It checks for work every
//! [`background_interval`](super::AofConfig::background_interval), and immediately when signaled. If the log is idle
//! and has no archive or age limit, it sleeps until the next append.
//!
//! **After a failure**, the error is recorded and returned to the next caller, and the thread retries with a backoff of
//! up to [`BACKOFF_MAX`]. The durability of acknowledged records never depends on this thread.

use super::Shared;
use super::errors::Errors;
use crate::aof::knobs;
use crate::base::logging;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::{Condvar, Env, Mono, Mutex, hooks};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Minimum and maximum backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Idle time after which a durability marker is appended.
const IDLE_MARK_DELAY: Duration = Duration::from_secs(1);
/// How long a dormant thread sleeps, unless an append wakes it.
const DORMANT_INTERVAL: Duration = Duration::from_secs(3600);

/// The signal that the background thread sleeps on.
pub(super) struct Background {
    signal: Mutex<Signal>,
    work: Condvar,
    /// Set when the thread is dormant or about to be, so that the next append wakes it.
    is_dormant: AtomicBool,
}

#[derive(Default)]
struct Signal {
    notified: bool,
    stop: bool,
}

impl Default for Background {
    fn default() -> Background {
        Background {
            signal: Mutex::new(Signal::default()),
            work: Condvar::default(),
            is_dormant: AtomicBool::new(false),
        }
    }
}

impl Background {
    /// Wakes the thread, because there is work.
    pub(super) fn kick(&self) {
        self.signal.lock().notified = true;
        self.work.notify_one();
    }

    /// Wakes the thread if it is dormant. Called after each append.
    #[inline]
    pub(super) fn wake_if_dormant(&self) {
        if self.is_dormant.load(Ordering::Relaxed) && self.is_dormant.swap(false, Ordering::Relaxed) {
            self.kick();
        }
    }

    /// Signals the thread to exit.
    pub(super) fn stop(&self) {
        self.signal.lock().stop = true;
        self.work.notify_all();
    }

    /// Returns true if the thread should exit.
    pub(super) fn stopping(&self) -> bool {
        self.signal.lock().stop
    }

    /// Sleeps for `time`, or until kicked unless `is_backoff` is set. Returns false if the thread should exit.
    fn sleep(&self, env: &Env, time: Duration, is_backoff: bool) -> bool {
        let deadline = env.now().after(time);
        let mut signal = self.signal.lock();
        while !signal.stop && (is_backoff || !signal.notified) {
            let left = deadline.since(env.now());
            if left.is_zero() {
                break;
            }
            self.work.wait_for(&mut signal, left);
        }
        signal.notified = false;
        !signal.stop
    }
}

/// State of the thread between rounds (iterations of its loop).
#[derive(Default)]
struct LoopState {
    /// The end of the log, and when it last moved.
    idle: Option<(u64, Mono)>,
    marked: bool,
    /// When creating a spare last failed.
    spare_failed_at: Option<Mono>,
    /// Whether the log ends with a durability marker and had been idle for [`knobs::DORMANT_AFTER`] as of the last
    /// round.
    is_settled: bool,
}

impl Shared {
    /// The background thread's main loop.
    pub(super) fn run_background(&self) {
        let interval = self.config.background_interval;
        let mut state = LoopState::default();
        let mut backoff = BACKOFF_MIN;
        loop {
            let (time, is_backoff) = match self.round(&mut state) {
                Ok(()) => {
                    backoff = BACKOFF_MIN;
                    (if self.may_sleep_long(&state) { DORMANT_INTERVAL } else { interval }, false)
                }
                Err(error) => {
                    if error.is_out_of_descriptors() {
                        self.record_nonfatal_error(error);
                    } else {
                        self.background_failed(error);
                    }
                    let time = backoff;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                    (time, true)
                }
            };

            // Poisoning is permanent, so there is nothing left to do.
            if self.log.poisoned().is_some() || !self.background.sleep(&self.env, time, is_backoff) {
                return;
            }
        }
    }

    /// Returns true if there is no work until the next append. `is_dormant` is set one round in advance, so either the
    /// append sees the flag or that round sees the append.
    fn may_sleep_long(&self, state: &LoopState) -> bool {
        let is_done = state.is_settled && state.spare_failed_at.is_none() && self.config.archive.is_none();
        let is_done = is_done && self.retention_state.lock().retention.age.is_none();
        self.background.is_dormant.swap(is_done, Ordering::Relaxed) && is_done
    }

    /// Does each kind of work once, and returns the first failure.
    fn round(&self, state: &mut LoopState) -> Result<()> {
        self.log.check_files()?;
        let spare = self.prepare_spare(state);
        let retained = self.retain_once();
        self.archive_once();
        let marked = self.mark_if_idle(state);
        spare.and(retained).and(marked)
    }

    /// Preallocates the next segment once the active one is partly full, unless a recent attempt failed.
    fn prepare_spare(&self, state: &mut LoopState) -> Result<()> {
        let now = self.env.now();
        if !self.config.preallocate
            || !self.log.wants_spare()
            || state.spare_failed_at.is_some_and(|at| !knobs::SPARE_RETRY_DELAY.is_reached(now.since(at)))
        {
            return Ok(());
        }

        state.spare_failed_at = None;
        match self.log.prepare_spare() {
            // The append that needs the space will report the error.
            Err(error) if self.log.poisoned().is_none() => {
                state.spare_failed_at = Some(now);
                if *error.kind() != ErrorKind::NoSpace {
                    self.record_nonfatal_error(error);
                }
                Ok(())
            }
            made => made.map(|_| ()),
        }
    }

    fn mark_if_idle(&self, state: &mut LoopState) -> Result<()> {
        let end = self.log.end().0;
        let now = self.env.now();
        let is_long_idle = |since| knobs::DORMANT_AFTER.is_reached(now.since(since));
        state.is_settled = state.marked && state.idle.is_some_and(|(at, since)| at == end && is_long_idle(since));
        match state.idle {
            Some((at, since)) if at == end => {
                if !state.marked && now.since(since) >= IDLE_MARK_DELAY && self.log.durable().0 >= end {
                    state.marked = true;
                    match self.log.mark() {
                        // The marker stays staged and is written with the next frames.
                        Err(_) if self.log.poisoned().is_none() => {}
                        marked => marked?,
                    }
                    state.idle = Some((self.log.end().0, now));
                }
            }
            _ => {
                state.idle = Some((end, now));
                state.marked = false;
            }
        }
        Ok(())
    }

    /// Records a background error, which the next caller will receive.
    pub(super) fn background_failed(&self, error: Error) {
        self.record_error(error, Errors::push);
    }

    /// Records a background error that cannot lose data, without failing any call.
    pub(super) fn record_nonfatal_error(&self, error: Error) {
        self.record_error(error, Errors::keep);
    }

    fn record_error(&self, error: Error, take: fn(&Errors, Error)) {
        if self.background.stopping() {
            return;
        }
        hooks::reached("aof.background_failed");
        logging::warn!(dir = %self.dir.display(), %error, "background work failed");
        take(&self.errors, error);
        // Wake the appends that wait for space, so that they return the error.
        self.log.watch().notify();
    }
}
