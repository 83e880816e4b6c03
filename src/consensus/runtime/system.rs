//! [`Runtime`]: tasks, timers, sockets and signals, from tokio or from the running simulation.

use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::descriptors::raise_file_limit;
use super::threads::POOL;
use super::{ListenOptions, Signal, Socket, Stream, simulated};
use aidb_env::wait_hook::set_read_hook;
use aidb_env::{Condvar, Job, Mutex, hooks, set_wait_hook};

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
/// Four threads give a simulated node one Raft worker, or several if `low_limits` is enabled.
const SIMULATED_THREADS: usize = 4;

/// Runs a server's tasks. A value of this type is a handle that lets ordinary threads access the runtime.
#[derive(Clone, Debug)]
pub struct Runtime(Option<Handle>);

/// Returns the current runtime if it is multithreaded, which means that another thread can take over our tasks.
fn multi_thread_runtime() -> Option<Handle> {
    let is_multi_thread = |runtime: &Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    Handle::try_current().ok().filter(|runtime| is_multi_thread(runtime) && simulated::running().is_none())
}

/// Installs the hooks that keep a blocking call on this thread from stalling other tasks.
fn init_thread() {
    POOL.on_thread_start();
    set_wait_hook(|work| Runtime::block_in_place(work));
    set_read_hook(|read| POOL.read(read, |read| Runtime::block_in_place(read)));
}

// These three are not generic, because tokio instantiates all of its task code for each type of work.

fn spawn_boxed(name: &'static str, mut task: Pin<Box<dyn Future<Output = ()> + Send>>) {
    match simulated::running() {
        Some(runtime) => runtime.spawn_blocking(name, Box::new(move || runtime.block_on(task.as_mut()))),
        None => drop(tokio::spawn(task)),
    }
}

fn spawn_blocking_boxed(name: &'static str, work: Job) {
    match simulated::running() {
        Some(runtime) => runtime.spawn_blocking(name, work),
        None => drop(tokio::task::spawn_blocking(work)),
    }
}

fn block_in_place_dyn(work: &mut dyn FnMut()) {
    if multi_thread_runtime().is_some() { tokio::task::block_in_place(work) } else { work() }
}

fn socket_for(ip: IpAddr) -> io::Result<TcpSocket> {
    if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

impl Runtime {
    /// Runs `main` and its tasks on `threads` threads, or on one for each core if that is 0. Tasks that outlive `main`
    /// are dropped.
    ///
    /// # Errors
    /// Fails if the threads cannot be created.
    pub fn run<F: Future>(threads: usize, main: F) -> io::Result<F::Output> {
        if let Some(runtime) = simulated::running() {
            runtime.start();
            return Ok(simulated::block_on(runtime, main));
        }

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

    /// Returns the runtime of the calling task.
    pub fn current() -> Runtime {
        Runtime(simulated::running().is_none().then(Handle::current))
    }

    /// Returns the number of worker threads in the current runtime.
    pub fn threads() -> usize {
        match simulated::running() {
            Some(_) => SIMULATED_THREADS,
            None => Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers()),
        }
    }

    /// Runs `work` on the calling thread, inside this runtime's context.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(|handle| handle.enter());
        work()
    }

    /// Blocks the calling thread until `future` completes. A task calls this inside
    /// [`block_in_place`](Self::block_in_place).
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        match simulated::running() {
            Some(runtime) => simulated::block_on(runtime, future),
            None => self.0.as_ref().expect("a simulated runtime is used only in its simulation").block_on(future),
        }
    }

    /// Spawns a task. The name appears in simulator traces.
    pub fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        spawn_boxed(name, Box::pin(task));
    }

    /// Runs `work` on a thread that may block.
    pub fn spawn_blocking(name: &'static str, work: impl FnOnce() + Send + 'static) {
        spawn_blocking_boxed(name, Box::new(work));
    }

    /// Runs long or blocking work, moving this thread's other tasks to another thread.
    pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
        let mut work = Some(work);
        let mut output = None;
        block_in_place_dyn(&mut || output = work.take().map(|work| work()));
        output.expect("the work has run once")
    }

    /// Limits the extra threads spawned for disk reads, to save memory. Each thread calls the given function before its
    /// next job, possibly more than once. Only the first limit takes effect.
    pub fn limit_threads(spare_threads_max: usize, prepare_thread: fn()) {
        if simulated::running().is_none() {
            POOL.limit(Runtime::threads(), spare_threads_max, prepare_thread);
        }
    }

    /// Hands this thread's other tasks to another thread. Long-running work should call this repeatedly, since that
    /// thread may become busy too.
    pub fn yield_thread() {
        hooks::yield_point();
        if multi_thread_runtime().is_none() {
            return;
        }
        let handoff = Arc::new((Mutex::new(false), Condvar::default()));
        let notifier = handoff.clone();
        // Wait inside the closure until another thread takes over, or this thread would just get its tasks back.
        Runtime::block_in_place(|| {
            Runtime::spawn("handoff", async move {
                *notifier.0.lock() = true;
                notifier.1.notify_one();
            });
            let mut is_handed_off = handoff.0.lock();
            while !*is_handed_off && !handoff.1.wait_for(&mut is_handed_off, HANDOFF_TIMEOUT) {}
        });
    }

    /// Lets other tasks run first.
    #[inline]
    pub async fn yield_now() {
        if simulated::running().is_some() { simulated::yield_now().await } else { tokio::task::yield_now().await }
    }

    /// Like [`yield_now`](Self::yield_now), but if no other task had work, also blocks the thread for about `pause`,
    /// which should be well below the timer's resolution of a millisecond.
    #[expect(clippy::disallowed_methods, reason = "a simulation only yields")]
    pub async fn yield_or_pause(pause: Duration) {
        if simulated::running().is_some() {
            return simulated::yield_now().await;
        }
        let before = std::time::Instant::now();
        tokio::task::yield_now().await;
        if before.elapsed() < IDLE_YIELD_MAX {
            std::thread::sleep(pause);
        }
    }

    /// Returns the current time on the timer clock.
    #[inline]
    pub(super) fn now() -> Instant {
        simulated::running().map_or_else(Instant::now, |runtime| runtime.now())
    }

    /// Completes at `deadline`.
    #[inline]
    pub(super) async fn sleep_until(deadline: Instant) {
        match simulated::running() {
            Some(runtime) => std::future::poll_fn(|_| runtime.poll_sleep(deadline)).await,
            None => tokio::time::sleep_until(deadline).await,
        }
    }

    /// Listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is in use or is not local.
    pub fn listen(address: SocketAddr, options: ListenOptions) -> io::Result<Socket> {
        if let Some(runtime) = simulated::running() {
            return runtime.listen(address);
        }
        let socket = socket_for(address.ip())?;
        socket.set_reuseaddr(true)?;
        if options.only_v6 {
            socket2::SockRef::from(&socket).set_only_v6(true)?;
        }
        socket.bind(address)?;
        socket.listen(options.backlog).map(Socket::System)
    }

    /// Adopts a listening socket that was opened by the supervisor.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the runtime.
    pub fn inherit(socket: OwnedFd) -> io::Result<Socket> {
        if simulated::running().is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        socket2::SockRef::from(&socket).set_nonblocking(true)?;
        TcpListener::from_std(socket.into()).map(Socket::System)
    }

    /// Connects to `address`, optionally binding to `source`, with Nagle's algorithm disabled.
    ///
    /// # Errors
    /// Fails if the connection is refused or the address is unreachable.
    pub async fn connect(address: SocketAddr, source: Option<IpAddr>) -> io::Result<Stream> {
        if let Some(runtime) = simulated::running() {
            return runtime.connect(address).await;
        }
        let socket = socket_for(address.ip())?;
        if let Some(source) = source {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Stream::System(stream))
    }

    /// Resolves a host name, blocking the calling thread.
    ///
    /// # Errors
    /// Fails if the name cannot be resolved.
    pub fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
        match simulated::running() {
            Some(runtime) => runtime.look_up(host),
            None => Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect()),
        }
    }

    /// Returns whether the IP address belongs to this machine.
    pub fn has_address(ip: IpAddr) -> bool {
        if let Some(runtime) = simulated::running() {
            return runtime.has_address(ip);
        }
        // Binding succeeds only for local addresses.
        !ip.is_unspecified() && socket_for(ip).is_ok_and(|socket| socket.bind(SocketAddr::new(ip, 0)).is_ok())
    }

    /// Raises the process's resource limits to allow `count` connections, as far as the OS permits.
    pub fn allow_connections(count: usize) {
        if simulated::running().is_none() {
            raise_file_limit(count);
        }
    }

    /// Subscribes to the process's signals.
    ///
    /// # Errors
    /// Fails if a signal handler cannot be installed.
    pub fn signals() -> io::Result<mpsc::UnboundedReceiver<Signal>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        if let Some(runtime) = simulated::running() {
            runtime.on_terminate(Box::new(move || _ = sender.send(Signal::Terminate)));
            return Ok(receiver);
        }
        for (kind, name) in [
            (SignalKind::terminate(), Signal::Terminate),
            (SignalKind::interrupt(), Signal::Interrupt),
            (SignalKind::hangup(), Signal::Hangup),
        ] {
            let mut signals = signal(kind)?;
            let sender = sender.clone();
            Runtime::spawn(
                "signal",
                async move { while signals.recv().await.is_some() && sender.send(name).is_ok() {} },
            );
        }
        Ok(receiver)
    }

    /// Writes a line to standard output, ignoring a closed pipe.
    pub fn print(line: &str) {
        match simulated::running() {
            Some(runtime) => runtime.print(line),
            // The reader may have closed the pipe (`aikv | head -1`). That must not stop the server.
            None => _ = writeln!(io::stdout(), "{line}"),
        }
    }
}
