//! The server's one way to its host: locks, timers, tasks and sockets, derived from [`Runtime`] and the environment.
//!
//! The crate that compiles the server chooses both; see [`runtime`](crate::runtime).
//!
//! **Invariant:** a run of the server depends on nothing else, so that the simulator can replay it. Channels, `Notify` and the traits for
//! I/O come from tokio, since they need no runtime. Every `select!` is `biased`, and no `watch` channel is used: both draw random numbers
//! of their own. `tests/tidy.rs` checks this.

use std::net::{IpAddr, SocketAddr};
use std::ops::{Add, Sub};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use tokio::sync::{Notify, oneshot};

pub(crate) use crate::runtime::Runtime;
pub(crate) use crate::{Host, HostEnv};

/// A mutual exclusion lock.
pub(super) type Mutex<T> = crate::env::Mutex<HostEnv, T>;
/// A TCP connection.
pub(super) type TcpStream = <Host as Runtime>::Stream;
/// A TCP socket that listens.
pub(super) type TcpListener = <Host as Runtime>::Listener;

/// Longer timers are cut to this, so that no deadline overflows.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// A reading of the clock of timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(<Host as Runtime>::Instant);

impl Instant {
    pub(super) fn now() -> Instant {
        Instant(Host::now())
    }

    #[cfg(target_os = "linux")]
    pub(super) fn elapsed(self) -> Duration {
        Instant::now() - self
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, time: Duration) -> Instant {
        Instant(self.0 + time.min(FOREVER))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.0 - earlier.0
    }
}

/// Completes at `deadline`.
pub(super) fn sleep_until(deadline: Instant) -> impl Future<Output = ()> + Send {
    Host::sleep_until(deadline.0)
}

/// Completes after `time`.
pub(super) fn sleep(time: Duration) -> impl Future<Output = ()> + Send {
    sleep_until(Instant::now() + time)
}

/// The deadline came before the future completed.
#[derive(Debug)]
pub(super) struct Elapsed;

impl From<Elapsed> for io::Error {
    fn from(_: Elapsed) -> io::Error {
        io::ErrorKind::TimedOut.into()
    }
}

/// Completes with `future`, or fails after `time`.
pub(super) fn timeout<F: Future>(time: Duration, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + time, future)
}

/// Completes with `future`, or fails at `deadline`.
pub(super) async fn timeout_at<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Elapsed> {
    tokio::select! {
        biased;
        output = future => Ok(output),
        // The timer is only made if the future has to wait.
        () = async { sleep_until(deadline).await } => Err(Elapsed),
    }
}

/// Ticks at once, and then once in each period. Missed ticks are skipped.
pub(super) struct Interval {
    next: Instant,
    period: Duration,
}

impl Interval {
    pub(super) fn new(period: Duration) -> Interval {
        Interval { next: Instant::now(), period }
    }

    /// Completes at the next tick. If the future is dropped earlier, the tick is still due.
    pub(super) async fn tick(&mut self) {
        sleep_until(self.next).await;
        let (next, now) = (self.next + self.period, Instant::now());
        self.next = if next > now { next } else { now + self.period };
    }
}

/// A task that can be ended from outside.
pub(super) struct Task(Arc<TaskState>);

#[derive(Default)]
struct TaskState {
    aborted: Notify,
    is_finished: AtomicBool,
}

impl Task {
    /// Starts a task. It goes on if the handle is dropped.
    pub(super) fn spawn(name: &'static str, task: impl Future<Output: Send> + Send + 'static) -> Task {
        let state = Arc::new(TaskState::default());
        let own = state.clone();
        Host::spawn(name, async move {
            tokio::select! {
                biased;
                () = own.aborted.notified() => {}
                _ = task => {}
            }
            own.is_finished.store(true, Ordering::Release);
        });
        Task(state)
    }

    /// Makes the task drop its future when it waits next.
    pub(super) fn abort(&self) {
        self.0.aborted.notify_one();
    }

    /// Returns whether the future of the task has been dropped.
    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished.load(Ordering::Acquire)
    }
}

/// Blocking work has ended without a result.
#[derive(Debug)]
pub(super) struct Abandoned;

impl fmt::Display for Abandoned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the thread has panicked, or the server is ending")
    }
}

/// Starts `work` on a thread that may block, and completes with its result. The work goes on if the future is dropped.
pub(super) fn unblock<R: Send + 'static, W: FnOnce() -> R + Send + 'static>(
    name: &'static str,
    work: W,
) -> impl Future<Output = Result<R, Abandoned>> + Send + use<R, W> {
    let (sender, result) = oneshot::channel();
    Host::spawn_blocking(name, move || drop(sender.send(work())));
    async { result.await.map_err(|_| Abandoned) }
}

/// Looks up the addresses of `host`, which is a name or an address.
///
/// # Errors
/// The name is not known.
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let ips = match host.parse::<IpAddr>() {
        Ok(ip) => vec![ip],
        Err(_) => {
            let name = host.to_owned();
            let found = unblock("look-up", move || Host::look_up(&name)).await;
            found.map_err(|error| io::Error::other(error.to_string()))??
        }
    };
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Wakes tasks that wait for a condition on state that others change.
#[derive(Default)]
pub(super) struct Changes(Notify);

impl Changes {
    /// Announces a change. Call it after the change.
    pub(super) fn notify(&self) {
        self.0.notify_waiters();
    }

    /// Completes when `holds` returns true. It is called now, and after each change.
    pub(super) async fn until(&self, mut holds: impl FnMut() -> bool) {
        loop {
            let mut changed = pin!(self.0.notified());
            changed.as_mut().enable();
            if holds() {
                return;
            }
            changed.await;
        }
    }
}

/// Runs long or blocking work without blocking other sessions.
pub(super) fn run_blocking<R>(work: impl FnOnce() -> R) -> R {
    Host::block_in_place(work)
}

/// An event that happens once, such as the beginning of the shutdown.
#[derive(Default)]
pub(crate) struct Latch {
    is_set: AtomicBool,
    changes: Changes,
}

impl Latch {
    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.changes.notify();
    }

    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Completes once the event has happened.
    pub(crate) async fn wait(&self) {
        self.changes.until(|| self.is_set()).await;
    }
}

/// Passes each connection that `accept` yields to `welcome`.
pub(crate) async fn accept_each<C, F: Future<Output = io::Result<C>>>(
    accept: impl Fn() -> F,
    mut welcome: impl FnMut(C),
) {
    loop {
        match accept().await.map(&mut welcome) {
            Ok(()) => continue,
            // File descriptors may have run out, or the peer has disconnected. Keep accepting others.
            Err(error) => tracing::warn!("cannot accept a connection: {error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}
