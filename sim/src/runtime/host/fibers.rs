//! [`Fibers`]: the async runtime for simulated nodes. Each task is a fiber and can be preempted at any environment
//! call.

use crate::{SimEnv, host};
use aidb::env::{Env, Mono};
use aidb_consensus::runtime::{ListenOptions, Listener, Platform, Runtime, Signal};
use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Add, Sub};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

/// An async runtime that runs each task on its own simulated thread.
#[derive(Clone, Debug)]
pub struct Fibers;

/// A reading of the machine's clock, which may drift.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Mono);

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, time: Duration) -> Instant {
        Instant(self.0.after(time))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.0.since(earlier.0)
    }
}

impl Default for SimEnv {
    /// Returns the environment of the calling thread, which must belong to a simulated world.
    fn default() -> SimEnv {
        host::env()
    }
}

impl Platform for SimEnv {
    type Runtime = Fibers;

    fn is_crash(payload: &(dyn Any + Send)) -> bool {
        payload.is::<crate::runtime::fiber::Killed>()
    }

    fn catch_panic<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
        crate::runtime::world::catch_panic(work)
    }
}

impl Runtime for Fibers {
    type Instant = Instant;
    type Stream = Stream;
    type Listener = Socket;

    fn run<F: Future>(_: usize, main: F) -> io::Result<F::Output> {
        let world = host::world();
        world.machines.borrow_mut().get(host::process(&world).node).has_runtime = true;
        Ok(host::block_on(main))
    }

    fn current() -> Fibers {
        Fibers
    }

    /// Four threads give a node one Raft worker, or several if `low_limits` is enabled.
    fn threads() -> usize {
        4
    }

    fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    fn block_on<F: Future>(&self, future: F) -> F::Output {
        host::block_on(future)
    }

    fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        Fibers::spawn_blocking(name, move || host::block_on(task));
    }

    fn spawn_blocking(name: &'static str, work: impl FnOnce() + Send + 'static) {
        host::env().spawn_local(name, work);
    }

    fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
        work()
    }

    fn yield_thread() {
        host::env().yield_point();
    }

    async fn yield_now() {
        host::env().yield_point();
        // Also return `Pending` once, so that the other branches of an enclosing `select!` get polled.
        let mut has_yielded = false;
        let yield_once = |context: &mut Context<'_>| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        };
        poll_fn(yield_once).await;
    }

    fn now() -> Instant {
        Instant(Mono(host::now_ns()))
    }

    fn sleep_until(deadline: Instant) -> impl Future<Output = ()> + Send {
        host::sleep_until(deadline.0.0)
    }

    fn listen(address: SocketAddr, _: ListenOptions) -> io::Result<Socket> {
        host::Listener::bind(address).map(Socket)
    }

    fn inherit(_: OwnedFd) -> io::Result<Socket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_mark(_: &Socket, _: u32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(address: SocketAddr, _: Option<IpAddr>) -> io::Result<Stream> {
        host::Stream::connect(address).await.map(Stream)
    }

    fn local_address(stream: &Stream) -> io::Result<SocketAddr> {
        Ok(stream.0.address())
    }

    fn look_up(name: &str) -> io::Result<Vec<IpAddr>> {
        host::look_up(name)
    }

    fn has_address(ip: IpAddr) -> bool {
        host::has_address(ip)
    }

    fn allow_connections(_: usize) {}

    fn signals() -> io::Result<mpsc::UnboundedReceiver<Signal>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        host::on_terminate(move || {
            let _ = sender.send(Signal::Terminate);
        });
        Ok(receiver)
    }

    fn print(text: &str) {
        host::log(|| text.lines().next().unwrap_or_default().to_owned());
    }
}

/// A listening socket.
#[derive(Debug)]
pub struct Socket(host::Listener);

impl Listener for Socket {
    type Stream = Stream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.address())
    }

    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        let (stream, peer) = poll_fn(|context| self.0.poll_accept(context)).await;
        Ok((Stream(stream), peer))
    }

    fn address_of(&self, stream: &Stream) -> io::Result<SocketAddr> {
        Ok(stream.0.address())
    }
}

/// A simulated TCP connection.
#[derive(Debug)]
pub struct Stream(host::Stream);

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
