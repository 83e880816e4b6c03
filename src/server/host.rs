//! The server's only interface to its host: the locks, timers, tasks and sockets of a
//! [`Platform`](aidb_consensus::runtime::Platform).
//!
//! The crate that compiles the server selects the platform. The [`tasks`] invariant also applies here.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use aidb_consensus::runtime::tasks;
use aidb_consensus::runtime::tasks::Elapsed;

#[cfg(feature = "fibers")]
pub(crate) use crate::simulated::{Host, HostEnv};
pub(crate) use aidb_consensus::runtime::Runtime;
pub(crate) use aidb_consensus::runtime::tasks::{Abandoned, Changes, Latch, sleep_until, timeout_at};
#[cfg(not(feature = "fibers"))]
pub(crate) use {aidb_consensus::runtime::Tokio as Host, aidb_engine::env::StdEnv as HostEnv};

/// A mutual exclusion lock.
pub(super) type Mutex<T> = aidb_engine::env::Mutex<HostEnv, T>;
/// A TCP connection.
pub(super) type TcpStream = <Host as Runtime>::Stream;
/// A listening TCP socket.
pub(super) type TcpListener = <Host as Runtime>::Listener;
pub(crate) type Instant = tasks::Instant<HostEnv>;
pub(super) type Task = tasks::Task<HostEnv>;

/// See [`tasks::sleep`].
pub(super) fn sleep(time: Duration) -> impl Future<Output = ()> + Send {
    tasks::sleep::<HostEnv>(time)
}

/// See [`tasks::timeout`].
pub(super) fn timeout<F: Future>(time: Duration, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    tasks::timeout::<HostEnv, F>(time, future)
}

/// See [`tasks::unblock`].
pub(super) fn unblock<R: Send + 'static, W: FnOnce() -> R + Send + 'static>(
    name: &'static str,
    work: W,
) -> impl Future<Output = Result<R, Abandoned>> + Send + use<R, W> {
    tasks::unblock::<HostEnv, R, W>(name, work)
}

/// See [`tasks::resolve`].
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    tasks::resolve::<HostEnv>(host, port).await
}

/// See [`tasks::run_blocking`].
pub(super) fn run_blocking<R>(work: impl FnOnce() -> R) -> R {
    tasks::run_blocking::<HostEnv, R>(work)
}

/// See [`tasks::accept_each`].
pub(crate) async fn accept_each<C, F: Future<Output = io::Result<C>>>(
    accept: impl Fn() -> F,
    on_accept: impl FnMut(C),
) {
    tasks::accept_each::<HostEnv, C, F>(accept, on_accept).await;
}

/// A timer that ticks immediately and then once per period, skipping missed ticks.
pub(super) struct Interval {
    next: Instant,
    period: Duration,
}

impl Interval {
    pub(super) fn new(period: Duration) -> Interval {
        Interval { next: Instant::now(), period }
    }

    /// Waits for the next tick. Cancel safe: dropping the future does not consume the tick.
    pub(super) async fn tick(&mut self) {
        sleep_until(self.next).await;
        let next = self.next + self.period;
        let now = Instant::now();
        self.next = if next > now { next } else { now + self.period };
    }
}
