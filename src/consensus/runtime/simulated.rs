//! [`SimulatedRuntime`]: what the [`Runtime`](super::Runtime) asks of a simulation, in which every task is a thread.
//!
//! **For implementors:** a waker must not switch threads, because tokio's channels call it while holding internal
//! locks.

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::task::{Context, Poll};

use aidb_env::{Job, simulation};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{Socket, Stream};

static INSTALLED: OnceLock<&'static dyn SimulatedRuntime> = OnceLock::new();

/// A future that a [`SimulatedRuntime`] returns.
pub type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Simulates tasks, timers, sockets and signals. The methods of [`Runtime`](super::Runtime) with the same names
/// describe them.
pub trait SimulatedRuntime: Sync {
    /// Records that the calling process has started a runtime.
    fn start(&self);
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);
    fn spawn_blocking(&self, name: &'static str, work: Job);
    fn now(&self) -> Instant;
    fn poll_sleep(&self, deadline: Instant) -> Poll<()>;
    fn listen(&self, address: SocketAddr) -> io::Result<Socket>;
    fn connect(&self, address: SocketAddr) -> Pending<io::Result<Stream>>;
    fn look_up(&self, host: &str) -> io::Result<Vec<IpAddr>>;
    fn has_address(&self, ip: IpAddr) -> bool;
    /// Sets the calling process's handler of SIGTERM, which must not block.
    fn on_terminate(&self, handler: Box<dyn Fn()>);
    fn print(&self, line: &str);
}

/// A listening socket on a simulated network.
pub trait SimulatedSocket: Debug + Send + Sync {
    fn address(&self) -> SocketAddr;
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(Stream, SocketAddr)>;
}

/// A connection on a simulated network.
pub trait SimulatedStream: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    fn address(&self) -> SocketAddr;
}

/// Keeps `runtime` for the rest of the process. Later calls have no effect.
pub fn install(runtime: &'static dyn SimulatedRuntime) {
    let _ = INSTALLED.set(runtime);
}

/// Returns the runtime of the simulation that runs on the calling thread, if there is one.
#[inline(always)]
pub(super) fn running() -> Option<&'static dyn SimulatedRuntime> {
    let missing = "a simulation of a replicated map needs the feature `replicated-map` of aidb-sim";
    simulation::is_running().then(|| *INSTALLED.get().expect(missing))
}

pub(super) fn block_on<F: Future>(runtime: &dyn SimulatedRuntime, future: F) -> F::Output {
    let mut output = None;
    runtime.block_on(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}

/// Offers a thread switch, and returns `Pending` once so that the other branches of an enclosing `select!` get polled.
pub(super) async fn yield_now() {
    aidb_env::hooks::yield_point();
    let mut has_yielded = false;
    let yield_once = |context: &mut Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    };
    std::future::poll_fn(yield_once).await;
}
