//! Event checker: verifies that engine events are consistent with each other and with the statistics.
//!
//! **Invariant.** Every start has one end, which follows it. A table is created once and deleted at most once. After a
//! close every start has its end, no event follows, and sums and counts equal those of the engine's `Statistics`.
//!
//! The listener takes no lock of the simulated world. A process that is killed in such a lock unwinds through the
//! listener, and the engine would treat that as a panic of the listener.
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
        let told = self.clone();
        Arc::new(move |event: &Event| told.events().push(event.clone()))
    }

    /// Returns true once the engine has reported its close.
    pub fn is_closed(&self) -> bool {
        matches!(self.events().last(), Some(Event::Closed))
    }

    /// Checks the events of a closed engine, whose last statistics are `statistics`.
    ///
    /// # Errors
    /// The events violate the invariant.
    pub fn check(&self, statistics: &Statistics) -> Result<(), String> {
        check(&self.events(), statistics)
    }
}

/// Sums over the events, for the fields that [`Statistics`] has too.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sums {
    flush_bytes: u64,
    compaction_bytes_read: u64,
    compaction_bytes_written: u64,
    stops: u64,
    background_errors: u64,
}

impl Sums {
    fn of(statistics: &Statistics) -> Sums {
        Sums {
            flush_bytes: statistics.flush_bytes,
            compaction_bytes_read: statistics.compaction_bytes_read,
            compaction_bytes_written: statistics.compaction_bytes_written,
            stops: statistics.stall_stops,
            background_errors: statistics.background_errors,
        }
    }
}

fn check(events: &[Event], statistics: &Statistics) -> Result<(), String> {
    let mut jobs = BTreeSet::new();
    let mut stalled = false;
    let mut poisoned = false;
    let mut begun = BTreeSet::new();
    let mut created = BTreeSet::new();
    let mut deleted = BTreeSet::new();
    let mut sums = Sums::default();

    for (at, event) in events.iter().enumerate() {
        let good = match event {
            Event::FlushBegun { job, .. } | Event::CompactionBegun { job, .. } => {
                jobs.insert(*job) && begun.insert(*job)
            }
            Event::FlushEnded { job, bytes_written, .. } => {
                sums.flush_bytes += bytes_written;
                jobs.remove(job)
            }
            Event::CompactionEnded { job, bytes_read, bytes_written, .. } => {
                sums.compaction_bytes_read += bytes_read;
                sums.compaction_bytes_written += bytes_written;
                jobs.remove(job)
            }
            Event::TableCreated { number, bytes, .. } => *bytes > 0 && created.insert(*number),
            Event::TableDeleted { number, .. } => deleted.insert(*number),
            Event::StallBegun => {
                sums.stops += 1;
                !std::mem::replace(&mut stalled, true)
            }
            Event::StallEnded { .. } => std::mem::take(&mut stalled),
            Event::BackgroundError { .. } => {
                sums.background_errors += 1;
                true
            }
            Event::Poisoned { .. } => !std::mem::replace(&mut poisoned, true),
            Event::Closed => at + 1 == events.len() && jobs.is_empty() && !stalled,
            _ => false,
        };
        if !good {
            return Err(format!(
                "event {at}, {event:?}, is inconsistent with the preceding events: {:?}",
                &events[..at]
            ));
        }
    }

    let counted = Sums::of(statistics);
    if sums != counted && !poisoned {
        return Err(format!("events add up to {sums:?}, but the statistics report {counted:?}"));
    }
    Ok(())
}
