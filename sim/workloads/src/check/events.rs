//! Event checker: verifies that engine events are consistent with each other and with the statistics.
//!
//! **Invariant.** Every start has one end, which follows it. A table is created once and deleted at most once. After a
//! close every start has its end, no event follows, and sums and counts match the engine's `Statistics`.
//!
//! The listener takes no simulated lock. A process that is killed in such a lock unwinds through the
//! listener, and the engine would treat that as a listener panic.
//!
//! Byte sums of a poisoned engine are not checked: it may have counted work that it then failed to finish.
//!
//! **Tripped by** `event_end_forgotten`.
#![expect(clippy::disallowed_types, reason = "nothing switches fibers while the lock is held")]

use aidb::lsm::{Event, Listener, Statistics};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The events recorded since an engine was opened.
#[derive(Clone, Default)]
pub struct Told(Arc<Mutex<Vec<Event>>>);

impl Told {
    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the listener that records the events.
    pub fn listener(&self) -> Arc<dyn Listener> {
        let recorder = self.clone();
        Arc::new(move |event: &Event| recorder.events().push(event.clone()))
    }

    /// Returns true once the engine has reported its close.
    pub fn is_closed(&self) -> bool {
        matches!(self.events().last(), Some(Event::Closed))
    }

    /// Checks a closed engine's events against its final `statistics`.
    ///
    /// # Errors
    /// The events violate the invariant.
    pub fn check(&self, statistics: &Statistics) -> Result<(), String> {
        check(&self.events(), statistics)
    }
}

/// Totals that can be computed from both the events and [`Statistics`].
#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    flush_bytes: u64,
    compaction_bytes_read: u64,
    compaction_bytes_written: u64,
    stops: u64,
    background_errors: u64,
}

impl Totals {
    fn from_statistics(statistics: &Statistics) -> Totals {
        Totals {
            flush_bytes: statistics.flush_bytes,
            compaction_bytes_read: statistics.compaction_bytes_read,
            compaction_bytes_written: statistics.compaction_bytes_written,
            stops: statistics.stall_stops,
            background_errors: statistics.background_errors,
        }
    }
}

fn check(events: &[Event], statistics: &Statistics) -> Result<(), String> {
    let mut running_jobs = BTreeSet::new();
    let mut stalled = false;
    let mut poisoned = false;
    let mut started = BTreeSet::new();
    let mut created = BTreeSet::new();
    let mut deleted = BTreeSet::new();
    let mut totals = Totals::default();

    for (at, event) in events.iter().enumerate() {
        let is_valid = match event {
            Event::FlushBegun { job, .. } | Event::CompactionBegun { job, .. } => {
                running_jobs.insert(*job) && started.insert(*job)
            }
            Event::FlushEnded { job, bytes_written, .. } => {
                totals.flush_bytes += bytes_written;
                running_jobs.remove(job)
            }
            Event::CompactionEnded { job, bytes_read, bytes_written, .. } => {
                totals.compaction_bytes_read += bytes_read;
                totals.compaction_bytes_written += bytes_written;
                running_jobs.remove(job)
            }
            Event::TableCreated { number, bytes, .. } => *bytes > 0 && created.insert(*number),
            Event::TableDeleted { number, .. } => deleted.insert(*number),
            Event::StallBegun => {
                totals.stops += 1;
                !std::mem::replace(&mut stalled, true)
            }
            Event::StallEnded { .. } => std::mem::take(&mut stalled),
            Event::BackgroundError { .. } => {
                totals.background_errors += 1;
                true
            }
            Event::Poisoned { .. } => !std::mem::replace(&mut poisoned, true),
            Event::Closed => at + 1 == events.len() && running_jobs.is_empty() && !stalled,
            _ => false,
        };
        if !is_valid {
            return Err(format!(
                "event {at}, {event:?}, is inconsistent with the preceding events: {:?}",
                &events[..at]
            ));
        }
    }

    let reported = Totals::from_statistics(statistics);
    if totals != reported && !poisoned {
        return Err(format!("events add up to {totals:?}, but the statistics report {reported:?}"));
    }
    Ok(())
}
