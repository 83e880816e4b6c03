//! Timers, tasks and events on the [`Runtime`].
//!
//! **Invariant:** a run depends only on its runtime, so that the simulator can replay it. Channels, `Notify` and the
//! I/O traits come from tokio, since they need no runtime. Every `select!` is `biased` and `watch` channels are not
//! used, because both would otherwise generate their own random numbers. `tests/tidy.rs` enforces this. **Checked by**
//! `the_server_does_not_bypass_its_host` and `the_same_seed_is_the_same_run`.

use aidb_engine::base::logging;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Add, Sub};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use tokio::sync::{Notify, oneshot};

use super::Runtime;

/// Timers are clamped to this duration so that deadlines cannot overflow.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// An instant on the timer clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(tokio::time::Instant);

impl Instant {
    pub fn now() -> Self {
        Instant(Runtime::now())
    }

    pub fn elapsed(self) -> Duration {
        Self::now() - self
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Instant(self.0 + duration.min(FOREVER))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

/// Completes at `deadline`.
pub fn sleep_until(deadline: Instant) -> impl Future<Output = ()> + Send {
    Runtime::sleep_until(deadline.0)
}

/// Completes after `duration`.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send {
    sleep_until(Instant::now() + duration)
}

/// The error returned when a timeout expires before the future completes.
#[derive(Debug)]
pub struct Elapsed;

impl From<Elapsed> for io::Error {
    fn from(_: Elapsed) -> io::Error {
        io::ErrorKind::TimedOut.into()
    }
}

/// Awaits `future`, failing with [`Elapsed`] if it takes longer than `duration`.
pub fn timeout<F: Future>(duration: Duration, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + duration, future)
}

/// Awaits `future`, failing with [`Elapsed`] if it has not completed by `deadline`.
pub async fn timeout_at<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Elapsed> {
    tokio::select! {
        biased;
        output = future => Ok(output),
        // The async block avoids creating a timer if the future is ready immediately.
        () = async { sleep_until(deadline).await } => Err(Elapsed),
    }
}

/// A timer that ticks immediately and then once per period, skipping missed ticks.
pub struct Interval {
    next: Instant,
    period: Duration,
}

impl Interval {
    pub fn new(period: Duration) -> Interval {
        Interval { next: Instant::now(), period }
    }

    /// Waits for the next tick. Cancel safe: dropping the future does not consume the tick.
    pub async fn tick(&mut self) {
        sleep_until(self.next).await;
        let next = self.next + self.period;
        let now = Instant::now();
        self.next = if next > now { next } else { now + self.period };
    }
}

/// A handle to a task that can be aborted.
pub struct Task(Arc<TaskState>);

#[derive(Default)]
struct TaskState {
    aborted: Notify,
    is_finished: AtomicBool,
}

impl Task {
    /// Spawns a task. Dropping the handle detaches it.
    pub fn spawn(name: &'static str, task: impl Future<Output: Send> + Send + 'static) -> Self {
        Task::spawn_boxed(name, Box::pin(task))
    }

    fn spawn_boxed<T: Send + 'static>(name: &'static str, task: Pin<Box<dyn Future<Output = T> + Send>>) -> Self {
        let state = Arc::new(TaskState::default());
        let task_state = state.clone();
        Runtime::spawn(name, async move {
            tokio::select! {
                biased;
                () = task_state.aborted.notified() => {}
                _ = task => {}
            }
            task_state.is_finished.store(true, Ordering::Release);
        });
        Task(state)
    }

    /// Aborts the task, which drops its future the next time it yields.
    pub fn abort(&self) {
        self.0.aborted.notify_one();
    }

    /// Returns whether the task's future has been dropped.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished.load(Ordering::Acquire)
    }
}

/// The error returned when blocking work panics or is dropped at shutdown.
#[derive(Debug)]
pub struct Abandoned;

impl fmt::Display for Abandoned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the thread has panicked, or the process is ending")
    }
}

/// Runs `work` on a blocking thread and returns its result. Dropping the future does not cancel the work.
pub fn unblock<R: Send + 'static, W: FnOnce() -> R + Send + 'static>(
    name: &'static str,
    work: W,
) -> impl Future<Output = Result<R, Abandoned>> + Send + use<R, W> {
    let (sender, result) = oneshot::channel();
    Runtime::spawn_blocking(name, move || {
        let done = work();
        // The caller may have stopped waiting.
        let _ = sender.send(done);
    });
    async { result.await.map_err(|_| Abandoned) }
}

/// Resolves `host`, which may be a host name or an IP address.
///
/// # Errors
/// Fails if the name cannot be resolved.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let ips = match host.parse::<IpAddr>() {
        Ok(ip) => vec![ip],
        Err(_) => {
            let name = host.to_owned();
            let found = unblock("look-up", move || Runtime::look_up(&name)).await;
            found.map_err(|error| io::Error::other(error.to_string()))??
        }
    };
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// An async condition variable, which lets tasks wait for shared state to change.
#[derive(Default)]
pub struct Changes(Notify);

impl Changes {
    /// Wakes all waiters. Call this after changing the state.
    pub fn notify(&self) {
        self.0.notify_waiters();
    }

    /// Waits until `condition` returns true, checking it immediately and after every notification.
    pub async fn until(&self, mut condition: impl FnMut() -> bool) {
        loop {
            let mut changed = pin!(self.0.notified());
            changed.as_mut().enable();
            if condition() {
                return;
            }
            changed.await;
        }
    }
}

/// Runs long or blocking work without blocking other sessions.
pub fn run_blocking<R>(work: impl FnOnce() -> R) -> R {
    Runtime::block_in_place(work)
}

/// A one-time event, such as the start of shutdown.
#[derive(Default)]
pub struct Latch {
    is_set: AtomicBool,
    changes: Changes,
}

impl Latch {
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.changes.notify();
    }

    #[inline]
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Completes once the event has happened.
    pub async fn wait(&self) {
        self.changes.until(|| self.is_set()).await;
    }
}

/// Passes each connection that `accept` yields to `on_accept`.
pub async fn accept_each<C, F: Future<Output = io::Result<C>>>(accept: impl Fn() -> F, mut on_accept: impl FnMut(C)) {
    loop {
        match accept().await.map(&mut on_accept) {
            Ok(()) => continue,
            // We may be out of file descriptors, or the peer may have disconnected. Neither is fatal.
            Err(error) => logging::warn!(%error, "cannot accept a connection"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}
