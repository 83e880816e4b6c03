//! [`Fibers`]: the async runtime for simulated nodes. Each task is a fiber and can be preempted at any environment
//! call.

use crate::{Simulated, host};
use aidb_consensus::runtime::simulated::{Pending, SimulatedRuntime, SimulatedSocket, SimulatedStream};
use aidb_consensus::runtime::{self, Socket};
use aidb_env::Job;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The instant that stands for the start of a machine's clock. Only differences between instants are visible.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// An async runtime that runs each task on its own simulated thread.
pub(crate) struct Fibers;

impl SimulatedRuntime for Fibers {
    fn start(&self) {
        let world = host::world();
        world.machines.borrow_mut().get(host::process(&world).node).has_runtime = true;
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        host::block_on(future);
    }

    fn spawn_blocking(&self, name: &'static str, work: Job) {
        host::env().spawn_local(name, work);
    }

    fn now(&self) -> Instant {
        *ORIGIN + Duration::from_nanos(host::now_ns())
    }

    fn poll_sleep(&self, deadline: Instant) -> Poll<()> {
        let deadline_ns = u64::try_from((deadline - *ORIGIN).as_nanos()).unwrap_or(u64::MAX);
        pin!(host::sleep_until(deadline_ns)).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Socket> {
        Ok(Socket::Simulated(Box::new(host::Listener::bind(address)?)))
    }

    fn connect(&self, address: SocketAddr) -> Pending<io::Result<runtime::Stream>> {
        Box::pin(async move { host::Stream::connect(address).await.map(for_runtime) })
    }

    fn look_up(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        host::look_up(name)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        host::has_address(ip)
    }

    fn on_terminate(&self, handler: Box<dyn Fn()>) {
        host::on_terminate(handler);
    }

    fn print(&self, text: &str) {
        host::log(|| text.lines().next().unwrap_or_default().to_owned());
    }
}

impl SimulatedSocket for host::Listener {
    fn address(&self) -> SocketAddr {
        self.address()
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(runtime::Stream, SocketAddr)> {
        self.poll_accept(context).map(|(stream, peer)| (for_runtime(stream), peer))
    }
}

fn for_runtime(stream: host::Stream) -> runtime::Stream {
    runtime::Stream::Simulated(Box::new(Stream(stream)))
}

/// A simulated TCP connection.
#[derive(Debug)]
struct Stream(host::Stream);

impl SimulatedStream for Stream {
    fn address(&self) -> SocketAddr {
        self.0.address()
    }
}

/// Maximum read size. Kept small because the buffer must be zeroed first and most reads return nothing.
const READ_BYTES_MAX: usize = 4 << 10;

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let unfilled = buffer.initialize_unfilled_to(buffer.remaining().min(READ_BYTES_MAX));
        self.0.poll_read(context, unfilled).map_ok(|count| buffer.advance(count))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.shut_down();
        Poll::Ready(Ok(()))
    }
}
