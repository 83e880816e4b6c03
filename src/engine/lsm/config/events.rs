//! Notifications about flushes, compactions and other background work. The engine reports each [`Event`] through
//! [`Events`], which delivers it to the application's [`Listener`].
//!
//! Reporting only enqueues the event, so it is safe on any thread and under any engine lock. A dedicated thread drains
//! the queue and calls the listener. That thread only exists if a listener is configured.
//!
//! - The queue lock is last in the lock order and held briefly. The listener runs with no lock held, so it may block,
//!   use the engine or close it.
//! - **Invariant:** every reported event happened, in the order reported. The start of a flush, compaction or stall is
//!   always followed by its end, unless the process exits.
//! - The queue holds at most [`QUEUE_CAPACITY`] events. If the listener falls behind, further ones are counted and
//!   dropped.
//!
//! **Tripped by** `event_end_forgotten`. **Checked by** `missed_events_are_reported_at_the_gap`.
//!
//! Source: RocksDB `EventListener`, which is called on the working threads; Pebble `EventListener`.

use super::merge::catch_callback_panic;
use crate::base::Error;
use aidb_env::{Condvar, Env, Mutex};
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Capacity of the event queue.
const QUEUE_CAPACITY: usize = 4096;

/// The reason for a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum CompactionReason {
    /// A level exceeds its size, or level 0 has too many tables.
    Full,
    /// There are several sorted runs of similar size, or too many runs; only in the
    /// [tiered](crate::lsm::CompactionStyle::Tiered) style.
    Runs,
    /// The tables contain no visible data, so they are dropped without being read.
    Spent,
    /// A table or keyspace holds a lot of garbage: tombstones, and deleted, overwritten or expired values.
    Dirty,
    /// The engine is idle, and compacting would free space.
    Idle,
    /// The user requested it, by [`force_compaction`](crate::lsm::DB::force_compaction) or
    /// [`compact_range`](crate::lsm::DB::compact_range).
    Asked,
    /// A level has many adjacent small tables.
    Small,
    /// Scans and point lookups had to search many sorted runs in L0.
    Reads,
    /// Indexes and filters take too much of the [budget](crate::Options::memory_bytes), so a table is rewritten with
    /// partitions.
    Memory,
}

/// An engine event, delivered to a [`Listener`]. All sizes are on-disk sizes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A full memtable is being written to a table.
    #[non_exhaustive]
    FlushBegun {
        /// The job ID, unique across flushes and compactions. The matching end event has the same ID.
        job: u64,
        /// The keyspace name, which is empty for the default keyspace.
        keyspace: String,
        /// Number of entries in the memtable.
        entries: u64,
    },
    /// A flush has ended.
    #[non_exhaustive]
    FlushEnded {
        /// The job ID from [`FlushBegun`](Event::FlushBegun).
        job: u64,
        /// Output size in bytes, or 0 if nothing needed to be kept or the flush failed.
        bytes_written: u64,
        /// Duration of the flush.
        duration: Duration,
        /// The error, if the flush failed. It is retried unless the engine was closed or [poisoned](Event::Poisoned).
        error: Option<Error>,
    },
    /// Tables are being compacted.
    #[non_exhaustive]
    CompactionBegun {
        /// The job ID, unique across flushes and compactions. The matching end event has the same ID.
        job: u64,
        /// The keyspace name, which is empty for the default keyspace.
        keyspace: String,
        /// Why the compaction was started.
        reason: CompactionReason,
        /// The levels of the input tables, ascending.
        levels: Vec<usize>,
        /// The level of the output tables.
        output_level: usize,
        /// Number of input tables.
        tables: usize,
        /// Total input size in bytes.
        bytes: u64,
    },
    /// A compaction has ended.
    #[non_exhaustive]
    CompactionEnded {
        /// The job ID from [`CompactionBegun`](Event::CompactionBegun).
        job: u64,
        /// Input bytes read, or 0 if the tables were only moved or dropped, or the compaction failed.
        bytes_read: u64,
        /// Total output size in bytes.
        bytes_written: u64,
        /// Duration of the compaction.
        duration: Duration,
        /// The error, if the compaction failed.
        error: Option<Error>,
    },
    /// A new table was added to the database.
    #[non_exhaustive]
    TableCreated {
        /// The table's file number.
        number: u64,
        /// The level that the table was added to.
        level: usize,
        /// The file size in bytes.
        bytes: u64,
    },
    /// An obsolete table file was deleted after its last reader finished.
    #[non_exhaustive]
    TableDeleted {
        /// The table's file number.
        number: u64,
    },
    /// Writes are stalled because flushes or compactions cannot keep up.
    StallBegun,
    /// The write stall is over, and the waiting writes proceed or fail.
    #[non_exhaustive]
    StallEnded {
        /// How long the stall lasted.
        duration: Duration,
    },
    /// Background work failed and will be retried.
    #[non_exhaustive]
    BackgroundError {
        /// The failure.
        error: Error,
    },
    /// The log or MANIFEST could not be written. The engine refuses writes until it is opened again.
    #[non_exhaustive]
    Poisoned {
        /// The error that writes return.
        error: Error,
    },
    /// The listener was too slow, and events were dropped at this point.
    #[non_exhaustive]
    Missed {
        /// Number of dropped events.
        events: u64,
    },
    /// The engine was closed; this is the last event.
    Closed,
}

/// Receives engine events. Register one with [`Options::listener`](crate::lsm::Options::listener).
///
/// Any closure that takes an [`&Event`](Event) is a listener. It runs on a dedicated thread and receives events one at
/// a time, in order, ending with [`Event::Closed`]. The engine never waits for the listener, even on close, and holds
/// no lock during the call, so the listener may use the engine. If it panics, delivery continues with the next event.
/// Once 4,096 events are queued, further ones are dropped until the listener catches up, and reported as
/// [`Event::Missed`].
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::lsm::Event;
/// use std::sync::{Arc, mpsc};
///
/// # let dir = tempfile::tempdir()?;
/// let (sender, events) = mpsc::channel();
/// let listener = move |event: &Event| {
///     let _ = sender.send(event.clone());
/// };
/// let db = aidb::DB::open(dir.path(), aidb::Options { listener: Some(Arc::new(listener)), ..aidb::Options::default() })?;
/// db.put("key", "value")?;
/// db.flush()?;
/// db.close()?;
///
/// let flushed = events.iter().find_map(|event| match event {
///     Event::FlushEnded { bytes_written, .. } => Some(bytes_written),
///     _ => None,
/// });
/// assert!(flushed.unwrap() > 0);
/// assert!(events.iter().any(|event| matches!(event, Event::Closed)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Listener: Send + Sync + 'static {
    /// Handles an event.
    fn told(&self, event: &Event);
}

impl<F: Fn(&Event) + Send + Sync + 'static> Listener for F {
    fn told(&self, event: &Event) {
        self(event);
    }
}

impl fmt::Debug for dyn Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listener")
    }
}

/// A listener is equal only to itself.
impl PartialEq for dyn Listener {
    fn eq(&self, other: &dyn Listener) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn Listener {}

/// Passes events to the listener, if there is one.
pub(in crate::lsm) struct Events {
    shared: Option<Arc<SharedQueue>>,
    jobs: AtomicU64,
}

/// The queue shared with the listener thread.
struct SharedQueue {
    queue: Mutex<Queue>,
    /// Signaled when an event is queued or the queue is closed.
    ready: Condvar,
}

#[derive(Default)]
struct Queue {
    events: VecDeque<Event>,
    /// Number of events dropped since the last one was queued.
    missed: u64,
    /// Whether the queue has stopped accepting events.
    is_closed: bool,
}

impl Queue {
    fn push(&mut self, event: Event) {
        if self.is_closed {
            return;
        }
        if self.events.len() >= QUEUE_CAPACITY {
            self.missed += 1;
            return;
        }
        let missed = self.take_missed();
        self.events.extend(missed);
        self.events.push_back(event);
    }

    fn pop(&mut self) -> Option<Event> {
        self.events.pop_front().or_else(|| self.take_missed())
    }

    fn take_missed(&mut self) -> Option<Event> {
        let events = std::mem::take(&mut self.missed);
        (events > 0).then_some(Event::Missed { events })
    }
}

impl Events {
    /// Starts the thread that calls `listener`.
    ///
    /// # Errors
    /// The operating system cannot start another thread.
    pub(in crate::lsm) fn start(env: &Env, listener: Option<Arc<dyn Listener>>) -> std::io::Result<Events> {
        let start = |listener: Arc<dyn Listener>| {
            let queue = Mutex::new(Queue::default());
            let ready = Condvar::default();
            let shared = Arc::new(SharedQueue { queue, ready });
            let consumer = Arc::clone(&shared);
            // Detach the thread, which exits after delivering the last event.
            env.spawn("aidb-events", move || consumer.run(&*listener)).map(|_| shared)
        };
        Ok(Events { shared: listener.map(start).transpose()?, jobs: AtomicU64::new(1) })
    }

    /// Queues an event. The closure is only called if there is a listener.
    #[inline]
    pub(in crate::lsm) fn notify(&self, event: impl FnOnce() -> Event) {
        if let Some(shared) = &self.shared {
            shared.queue.lock().push(event());
            shared.ready.notify_all();
        }
    }

    /// Allocates a job ID for a flush or compaction.
    pub(in crate::lsm) fn next_job(&self) -> u64 {
        self.jobs.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends the final [`Event::Closed`].
    pub(in crate::lsm) fn close(&self) {
        self.end(Some(Event::Closed));
    }

    /// Queues `last`, if given, and closes the queue. The thread exits once it has delivered everything.
    fn end(&self, last: Option<Event>) {
        if let Some(shared) = &self.shared {
            let mut queue = shared.queue.lock();
            let missed = queue.take_missed();
            queue.events.extend(missed.into_iter().chain(last));
            queue.is_closed = true;
            drop(queue);
            shared.ready.notify_all();
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.end(None);
    }
}

impl SharedQueue {
    fn run(&self, listener: &dyn Listener) {
        while let Some(event) = self.next() {
            catch_callback_panic("listener", || {
                listener.told(&event);
                Some(())
            });
        }
    }

    fn next(&self) -> Option<Event> {
        let mut queue = self.queue.lock();
        loop {
            match queue.pop() {
                None if !queue.is_closed => self.ready.wait(&mut queue),
                next => return next,
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_types, reason = "tests of real threads")]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, channel};

    /// Starts a listener that forwards each event to the returned receiver, and then panics on odd table numbers.
    fn start_panicking_listener() -> (Events, Receiver<Event>) {
        let (sender, received) = channel();
        let listener = move |event: &Event| {
            sender.send(event.clone()).unwrap();
            assert!(!matches!(event, Event::TableDeleted { number } if number % 2 == 1), "injected listener panic");
        };
        (Events::start(&Env::current(), Some(Arc::new(listener))).unwrap(), received)
    }

    fn number(event: Event) -> Option<u64> {
        if let Event::TableDeleted { number } = event { Some(number) } else { None }
    }

    #[test]
    fn a_listener_that_panics_still_receives_later_events() {
        let (events, received) = start_panicking_listener();
        for number in 0..6 {
            events.notify(|| Event::TableDeleted { number });
        }
        events.close();
        events.notify(|| Event::StallBegun);
        let received: Vec<_> = received.iter().map(number).collect();
        assert_eq!(
            received,
            [Some(0), Some(1), Some(2), Some(3), Some(4), Some(5), None],
            "the last event must be Closed"
        );
    }

    #[test]
    fn dropping_without_close_stops_the_listener() {
        let (events, received) = start_panicking_listener();
        events.notify(|| Event::TableDeleted { number: 8 });
        drop(events);
        assert_eq!(received.iter().map(number).collect::<Vec<_>>(), [Some(8)]);
    }

    #[test]
    fn missed_events_are_reported_at_the_gap() {
        let mut queue = Queue::default();
        let too_many = QUEUE_CAPACITY as u64 + 3;
        for number in 0..too_many {
            queue.push(Event::TableDeleted { number });
        }
        assert_eq!(queue.pop().and_then(number), Some(0));
        queue.push(Event::StallBegun);
        let rest: Vec<Event> = std::iter::from_fn(|| queue.pop()).collect();
        let [.., last, Event::Missed { events: 3 }, Event::StallBegun] = &rest[..] else { panic!("{rest:?}") };
        assert_eq!(number(last.clone()), Some(QUEUE_CAPACITY as u64 - 1));
    }
}
