//! [`Tokio`], the production runtime, which uses tokio's tasks and timers with OS sockets and signals.

use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::descriptors::{raise_file_limit, takes_reserved};
use super::threads::POOL;
use super::{ListenOptions, Listener, Network, Runtime, Signal};
use aidb_engine::env::wait_hook::set_read_hook;
use aidb_engine::env::{Condvar, EnvCondvar, Mutex, StdEnv, set_wait_hook};

/// Name and stack size for runtime threads. Scripts can recurse deeply, and the OS commits only the pages in use.
const THREAD_NAME: &str = "aikv";
const STACK_BYTES: usize = 16 << 20;
/// How long a task waits for another thread to take over. The wait is bounded because none may be available.
const HANDOFF_TIMEOUT: Duration = Duration::from_millis(10);
/// A yield that returns this soon has polled the sockets and found next to nothing to do.
const IDLE_YIELD_MAX: Duration = Duration::from_micros(10);
/// How long an idle thread is kept. While there are too many threads, reads block in place.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// How long to wait for remaining tasks at exit. They are safe to abandon.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of unanswered keepalive probes after which a connection is dropped.
const KEEPALIVE_PROBES: u32 = 3;

/// The production runtime.
#[derive(Clone, Debug)]
pub struct Tokio(Handle);

/// Returns the current runtime if it is multithreaded, which means that another thread can take over our tasks.
fn multi_thread_runtime() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Installs the hooks that keep a blocking call on this thread from stalling other tasks.
fn init_thread() {
    POOL.on_thread_start();
    set_wait_hook(|work| Tokio::block_in_place(work));
    set_read_hook(|read| POOL.read(read, |read| Tokio::block_in_place(read)));
}

// These three are not generic, because tokio instantiates all of its task code for each type of work.

fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()> + Send>>) {
    tokio::spawn(task);
}

fn spawn_blocking_boxed(work: Box<dyn FnOnce() + Send>) {
    tokio::task::spawn_blocking(work);
}

fn block_in_place_dyn(work: &mut dyn FnMut()) {
    if multi_thread_runtime().is_some() { tokio::task::block_in_place(work) } else { work() }
}

fn socket_for(ip: IpAddr) -> io::Result<TcpSocket> {
    if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

impl Runtime for Tokio {
    type Instant = tokio::time::Instant;
    type Stream = TcpStream;
    type Listener = TcpListener;

    fn run<F: Future>(threads: usize, main: F) -> io::Result<F::Output> {
        let mut builder = Builder::new_multi_thread();
        if threads > 0 {
            builder.worker_threads(threads);
        }
        builder.enable_all().thread_name(THREAD_NAME).thread_stack_size(STACK_BYTES);
        builder
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .on_thread_start(init_thread)
            .on_thread_stop(|| POOL.on_thread_stop());
        builder.on_thread_unpark(|| POOL.prepare_thread());

        let runtime = builder.build()?;
        let output = runtime.block_on(main);
        // Bound the wait, because a thread may still be loading data. It is killed when the process exits.
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        Ok(output)
    }

    fn current() -> Tokio {
        Tokio(Handle::current())
    }

    fn threads() -> usize {
        Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
    }

    fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = self.0.enter();
        work()
    }

    fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.0.block_on(future)
    }

    fn spawn(_: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        spawn_boxed(Box::pin(task));
    }

    fn spawn_blocking(_: &'static str, work: impl FnOnce() + Send + 'static) {
        spawn_blocking_boxed(Box::new(work));
    }

    fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
        let mut work = Some(work);
        let mut output = None;
        block_in_place_dyn(&mut || output = work.take().map(|work| work()));
        output.expect("the work has run once")
    }

    fn limit_threads(spare_threads_max: usize, prepare_thread: fn()) {
        POOL.limit(Tokio::threads(), spare_threads_max, prepare_thread);
    }

    fn yield_thread() {
        if multi_thread_runtime().is_none() {
            return;
        }
        let handoff = Arc::new((Mutex::<StdEnv, _>::new(false), Condvar::<StdEnv>::default()));
        let notifier = handoff.clone();
        // Wait inside the closure until another thread takes over, or this thread would just get its tasks back.
        Tokio::block_in_place(|| {
            Tokio::spawn("handoff", async move {
                *notifier.0.lock() = true;
                notifier.1.notify_one();
            });
            let mut is_handed_off = handoff.0.lock();
            while !*is_handed_off && !handoff.1.wait_for(&mut is_handed_off, HANDOFF_TIMEOUT) {}
        });
    }

    fn yield_now() -> impl Future<Output = ()> + Send {
        tokio::task::yield_now()
    }

    #[expect(clippy::disallowed_methods, reason = "the simulator has its own implementation of this method")]
    async fn yield_or_pause(pause: Duration) {
        let before = std::time::Instant::now();
        tokio::task::yield_now().await;
        if before.elapsed() < IDLE_YIELD_MAX {
            std::thread::sleep(pause);
        }
    }

    fn now() -> tokio::time::Instant {
        tokio::time::Instant::now()
    }

    fn sleep_until(deadline: tokio::time::Instant) -> impl Future<Output = ()> + Send {
        tokio::time::sleep_until(deadline)
    }

    fn listen(address: SocketAddr, options: ListenOptions) -> io::Result<TcpListener> {
        let socket = socket_for(address.ip())?;
        socket.set_reuseaddr(true)?;
        if options.only_v6 {
            socket2::SockRef::from(&socket).set_only_v6(true)?;
        }
        socket.bind(address)?;
        socket.listen(options.backlog)
    }

    fn inherit(socket: OwnedFd) -> io::Result<TcpListener> {
        socket2::SockRef::from(&socket).set_nonblocking(true)?;
        TcpListener::from_std(socket.into())
    }

    #[cfg(target_os = "linux")]
    fn set_mark(listener: &TcpListener, mark: u32) -> io::Result<()> {
        socket2::SockRef::from(listener).set_mark(mark)
    }

    #[cfg(not(target_os = "linux"))]
    fn set_mark(_: &TcpListener, _: u32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(address: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
        let socket = socket_for(address.ip())?;
        if let Some(source) = source {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    fn local_address(stream: &TcpStream) -> io::Result<SocketAddr> {
        stream.local_addr()
    }

    fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
        Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
    }

    fn has_address(ip: IpAddr) -> bool {
        // Binding succeeds only for local addresses.
        !ip.is_unspecified() && socket_for(ip).is_ok_and(|socket| socket.bind(SocketAddr::new(ip, 0)).is_ok())
    }

    fn allow_connections(count: usize) {
        raise_file_limit(count);
    }

    fn signals() -> io::Result<mpsc::UnboundedReceiver<Signal>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        for (kind, name) in [
            (SignalKind::terminate(), Signal::Terminate),
            (SignalKind::interrupt(), Signal::Interrupt),
            (SignalKind::hangup(), Signal::Hangup),
        ] {
            let mut signals = signal(kind)?;
            let sender = sender.clone();
            Tokio::spawn("signal", async move { while signals.recv().await.is_some() && sender.send(name).is_ok() {} });
        }
        Ok(receiver)
    }

    fn print(line: &str) {
        // The reader may have closed the pipe (`aikv | head -1`). That must not stop the server.
        let _ = writeln!(io::stdout(), "{line}");
    }
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }

    fn accept(&self) -> impl Future<Output = io::Result<(TcpStream, SocketAddr)>> + Send {
        TcpListener::accept(self)
    }

    fn address_of(&self, stream: &TcpStream) -> io::Result<SocketAddr> {
        stream.local_addr()
    }

    fn is_one_too_many(&self, stream: &TcpStream) -> bool {
        takes_reserved(stream)
    }

    fn prepare(&self, stream: &TcpStream, keepalive: Duration) {
        let _ = stream.set_nodelay(true);
        if !keepalive.is_zero() {
            let interval = (keepalive / KEEPALIVE_PROBES).max(Duration::from_secs(1));
            let keepalive = socket2::TcpKeepalive::new()
                .with_time(keepalive)
                .with_interval(interval)
                .with_retries(KEEPALIVE_PROBES);
            let _ = socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive);
        }
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent(&self, stream: &TcpStream, bytes: u32) {
        // Ignore the result: the connection works without the limit.
        let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes);
    }
}

impl Network for TcpListener {
    fn connect(&self, address: SocketAddr) -> impl Future<Output = io::Result<TcpStream>> + Send {
        Tokio::connect(address, None)
    }
}
