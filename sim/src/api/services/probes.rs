//! Finds out what a tokio runtime does not reveal: its next timer, and whether it has tasks to run.
//!
//! The probes watch the system calls of the runtime's I/O driver, which a hermetic run
//! [counts](crate::runtime::tasks::IoDrivers). Users choose their own version of tokio, so [`are_supported`] tests the
//! probes before each run.

use crate::host;
use crate::runtime::world;
use std::future::poll_fn;
use std::iter::successors;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Sleep, sleep};

/// Tokio's default for the number of tasks that run between two polls of the I/O driver.
const EVENT_INTERVAL: u32 = 61;
/// How far ahead a timer is searched for.
const STEPS_MAX: u32 = 1 << 20;
/// The factor by which each search narrows the previous bounds.
const NARROWING: u32 = 16;

/// Bounds on a runtime's next timer. Tokio rounds distant deadlines down, so a long sleep appears as several timers.
#[derive(Clone, Copy, Default)]
pub(super) struct NextTimer {
    /// The number of steps that certainly have no timer.
    pub(super) free: u32,
    /// A number of steps that includes a timer, or 0 if none is known.
    taken: u32,
}

impl NextTimer {
    pub(super) fn advance(&mut self, steps: u32) {
        self.free = self.free.saturating_sub(steps);
        self.taken = self.taken.saturating_sub(steps);
    }

    pub(super) fn is_exact(self) -> bool {
        self.taken == self.free + 1
    }

    /// Returns the numbers of steps to try, in descending order. Most of them lie between the bounds.
    fn guesses(self) -> impl Iterator<Item = u32> {
        let stride = self.taken.saturating_sub(self.free).div_ceil(NARROWING);
        let first = if self.taken == 0 { STEPS_MAX } else { self.taken };
        let next = move |&guess: &u32| match guess {
            _ if guess > self.free && stride > 0 => Some(guess.saturating_sub(stride).max(self.free)),
            // Precision matters less for a distant timer.
            16_384.. => Some(guess / 64),
            _ => Some(guess / 4),
        };
        successors(Some(first), next).take_while(|&guess| guess > 0)
    }
}

/// Searches for a runtime's next timer at the end of a step.
///
/// A parked runtime is woken through its eventfd when a new timer is earlier than all others. Our own timer fires
/// together with turmoil's, so its waker can add trial timers while the runtime still counts as parked. Tokio may
/// deliver only the first wakeup, which rules out a binary search.
pub(super) struct TimerProbe {
    _timer: Pin<Box<Sleep>>,
    search: Arc<TimerSearch>,
}

struct TimerSearch {
    tick: Duration,
    hint: NextTimer,
    found: OnceLock<NextTimer>,
}

impl TimerProbe {
    /// Call this before a step. A wrong `hint` only makes the result less precise.
    pub(super) fn start(runtime: &Handle, tick: Duration, hint: NextTimer) -> TimerProbe {
        let _context = runtime.enter();
        let search = Arc::new(TimerSearch { tick, hint, found: OnceLock::new() });
        let mut timer = Box::pin(sleep(tick));
        let _ = timer.as_mut().poll(&mut Context::from_waker(&Waker::from(search.clone())));
        TimerProbe { _timer: timer, search }
    }

    pub(super) fn finish(self) -> NextTimer {
        self.search.found.get().copied().unwrap_or_default()
    }
}

impl Wake for TimerSearch {
    fn wake(self: Arc<Self>) {
        let wakeups = &host::world().tasks.io.wakeups;
        let before = wakeups.get();
        let mut found = NextTimer::default();
        for guess in self.hint.guesses() {
            let _ = pin!(sleep(self.tick.saturating_mul(guess))).poll(&mut Context::from_waker(Waker::noop()));
            if wakeups.get() > before {
                found.free = guess;
                break;
            }
            found.taken = guess;
        }
        let _ = self.found.set(found);
    }
}

/// Checks whether a runtime's run queue is empty at the start of a step.
///
/// A task that keeps waking itself gets a whole event interval only if no other task is ready.
pub(super) struct QueueProbe(JoinHandle<bool>);

impl QueueProbe {
    /// Call this before a step, while the runtime's global queue is empty.
    pub(super) fn start(runtime: &Handle) -> QueueProbe {
        let io_polls = || host::world().tasks.io.polls.get();
        let mut first_io_polls = None;
        let mut polls = 0;
        QueueProbe(runtime.spawn(poll_fn(move |context| {
            let first = *first_io_polls.get_or_insert_with(io_polls);
            polls += 1;
            if polls == EVENT_INTERVAL {
                return Poll::Ready(io_polls() == first);
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })))
    }

    pub(super) fn was_empty(self) -> bool {
        matches!(pin!(self.0).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(true)))
    }
}

/// Runs `main` in a `LocalSet` that reports whenever one of its tasks is woken or polled, which turmoil's does not.
pub(super) async fn watch_local_tasks<T: 'static>(main: impl Future<Output = T> + 'static) -> T {
    if !host::world().tasks.io.is_watched.get() {
        return main.await;
    }

    let mut tasks = Box::pin(LocalSet::new());
    let main = tasks.spawn_local(main);
    spawn_local(poll_fn(move |context| {
        note_activity();
        let waker = Waker::from(Arc::new(ReportingWaker(context.waker().clone())));
        tasks.as_mut().poll(&mut Context::from_waker(&waker))
    }));
    main.await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

struct ReportingWaker(Waker);

impl Wake for ReportingWaker {
    fn wake(self: Arc<Self>) {
        note_activity();
        self.0.wake_by_ref();
    }
}

fn note_activity() {
    // A waker can outlive its run.
    if let Some(world) = world::current() {
        world.tasks.has_activity.set(true);
    }
}

/// Returns whether the probes give the right answers with this version of tokio.
pub(super) fn are_supported() -> bool {
    const MS: Duration = Duration::from_millis(1);
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
    let runtime = runtime.expect("out of file descriptors");
    let step = || {
        let timer = TimerProbe::start(runtime.handle(), MS, NextTimer { free: 0, taken: 12 });
        let queue = QueueProbe::start(runtime.handle());
        runtime.block_on(async { sleep(MS).await });
        (queue.was_empty(), timer.finish().free)
    };

    runtime.block_on(async { drop(tokio::spawn(sleep(11 * MS))) });
    [step(), step()] == [(false, 9), (true, 8)]
}
