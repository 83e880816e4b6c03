//! Layer 2: abstractions for the tasks, timers, sockets and signals that [`Env`] does not cover.
//!
//! Cluster nodes are generic over a [`Platform`], which combines an environment and a runtime. The server is not
//! generic. Instead, the crate that compiles it aliases a [`Runtime`] as `Host` and an environment as `HostEnv`. This
//! crate uses [`Tokio`], and the simulator compiles the server a second time against its own fibers.
//!
//! **For implementors:** a waker must not switch threads, because tokio's channels call it while holding internal
//! locks.

mod descriptors;
mod replayed;
mod system;
pub mod tasks;
mod threads;

pub use descriptors::takes_reserved;
pub use replayed::Replayed;
pub use system::Tokio;

use std::any::Any;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Add, Sub};
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use aidb_engine::env::{Env, StdEnv};

/// An environment with tasks and sockets: either [`StdEnv`] or the simulator's. The default value is the calling
/// thread's environment.
pub trait Platform: Env + Default {
    /// The runtime that provides tasks, timers and sockets.
    type Runtime: Runtime;

    /// Returns the environment of the calling thread.
    #[inline]
    fn current() -> Self {
        Self::default()
    }

    /// Returns whether this panic payload represents a simulated process crash. Code that catches panics must propagate
    /// it.
    fn is_crash(_payload: &(dyn Any + Send)) -> bool {
        false
    }

    /// Runs user code and catches any panic, for the caller to report as an error. The panic does not fail a simulation
    /// test.
    ///
    /// # Errors
    /// Returns the panic payload if `work` panicked.
    #[doc(hidden)]
    fn catch_panic<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(work))
    }
}

impl Platform for StdEnv {
    type Runtime = Tokio;
}

/// Runs a server's tasks. A value of this type is a handle that lets ordinary threads access the runtime.
pub trait Runtime: Clone + Send + Sync + 'static {
    /// An instant on the timer clock.
    type Instant: Copy + Ord + Send + Sync + Add<Duration, Output = Self::Instant> + Sub<Output = Duration>;
    /// A TCP connection.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;
    /// A listening TCP socket.
    type Listener: Listener<Stream = Self::Stream>;

    /// Runs `main` and its tasks on `threads` threads, or on one for each core if that is 0. Tasks that outlive `main`
    /// are dropped.
    ///
    /// # Errors
    /// Fails if the threads cannot be created.
    fn run<F: Future>(threads: usize, main: F) -> io::Result<F::Output>;

    /// Returns the runtime of the calling task.
    fn current() -> Self;

    /// Returns the number of worker threads in the current runtime.
    fn threads() -> usize {
        1
    }

    /// Runs `work` on the calling thread, inside this runtime's context.
    fn enter<T>(&self, work: impl FnOnce() -> T) -> T;

    /// Blocks the calling thread until `future` completes. A task calls this inside
    /// [`block_in_place`](Self::block_in_place).
    fn block_on<F: Future>(&self, future: F) -> F::Output;

    /// Spawns a task. The name appears in simulator traces.
    fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static);

    /// Runs `work` on a thread that may block.
    fn spawn_blocking(name: &'static str, work: impl FnOnce() + Send + 'static);

    /// Runs long or blocking work, moving this thread's other tasks to another thread.
    fn block_in_place<T>(work: impl FnOnce() -> T) -> T;

    /// Limits the extra threads spawned for disk reads, to save memory. Each thread calls the given function before its
    /// next job, possibly more than once. Only the first limit takes effect.
    fn limit_threads(_spare_threads_max: usize, _prepare_thread: fn()) {}

    /// Hands this thread's other tasks to another thread. Long-running work should call this repeatedly, since that
    /// thread may become busy too.
    fn yield_thread();

    /// Lets other tasks run first.
    fn yield_now() -> impl Future<Output = ()> + Send;

    /// Like [`yield_now`](Self::yield_now), but if no other task had work, also blocks the thread for about `pause`,
    /// which should be well below the timer's resolution of a millisecond.
    fn yield_or_pause(_pause: Duration) -> impl Future<Output = ()> + Send {
        Self::yield_now()
    }

    /// Returns the current time on the timer clock.
    fn now() -> Self::Instant;

    /// Completes at `deadline`.
    fn sleep_until(deadline: Self::Instant) -> impl Future<Output = ()> + Send;

    /// Listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is in use or is not local.
    fn listen(address: SocketAddr, options: ListenOptions) -> io::Result<Self::Listener>;

    /// Adopts a listening socket that was opened by the supervisor.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the runtime.
    fn inherit(socket: OwnedFd) -> io::Result<Self::Listener>;

    /// Sets `SO_MARK` on a listener and its connections, for use in firewall and routing rules.
    ///
    /// # Errors
    /// Fails if the OS does not support socket marks or the process lacks permission.
    fn set_mark(listener: &Self::Listener, mark: u32) -> io::Result<()>;

    /// Connects to `address`, optionally binding to `source`, with Nagle's algorithm disabled.
    ///
    /// # Errors
    /// Fails if the connection is refused or the address is unreachable.
    fn connect(address: SocketAddr, source: Option<IpAddr>) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Returns a connection's local address.
    ///
    /// # Errors
    /// Fails if the OS cannot determine the address.
    fn local_address(stream: &Self::Stream) -> io::Result<SocketAddr>;

    /// Resolves a host name, blocking the calling thread.
    ///
    /// # Errors
    /// Fails if the name cannot be resolved.
    fn look_up(host: &str) -> io::Result<Vec<IpAddr>>;

    /// Returns whether the IP address belongs to this machine.
    fn has_address(ip: IpAddr) -> bool;

    /// Raises the process's resource limits to allow `count` connections, as far as the OS permits.
    fn allow_connections(count: usize);

    /// Subscribes to the process's signals.
    ///
    /// # Errors
    /// Fails if a signal handler cannot be installed.
    fn signals() -> io::Result<mpsc::UnboundedReceiver<Signal>>;

    /// Writes a line to standard output, ignoring a closed pipe.
    fn print(line: &str);
}

/// Options for a listening socket.
#[derive(Clone, Copy, Debug)]
pub struct ListenOptions {
    /// Maximum number of connections waiting to be accepted.
    pub backlog: u32,
    /// Whether an IPv6 socket accepts only IPv6 connections (`IPV6_V6ONLY`).
    pub only_v6: bool,
}

/// A signal that a server handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM.
    Terminate,
    /// SIGINT.
    Interrupt,
    /// SIGHUP: the terminal has closed, or `systemctl reload` was called.
    Hangup,
}

/// A real or simulated listening socket.
pub trait Listener: Send + Sync + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;

    /// Returns the address that clients connect to.
    ///
    /// # Errors
    /// Fails if the OS cannot determine the address.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Accepts the next connection and returns it with the peer's address. This is cancel safe.
    ///
    /// # Errors
    /// An error applies only to this connection, so the caller can keep accepting.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;

    /// Returns a connection's local address, which may be more specific than the listener's.
    fn address_of(&self, _stream: &Self::Stream) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    /// Returns true if the connection must be rejected because its file descriptor is reserved for storage.
    fn is_one_too_many(&self, _stream: &Self::Stream) -> bool {
        false
    }

    /// Configures a connection. A peer that disappears silently is detected after twice `keepalive`; zero disables
    /// this.
    fn prepare(&self, _stream: &Self::Stream, _keepalive: Duration) {}

    /// Limits the data that the kernel queues for a connection without sending it yet. Data in flight is not limited.
    fn limit_unsent(&self, _stream: &Self::Stream, _bytes: u32) {}
}

/// A real or simulated network between nodes, which also acts as the local node's listener.
pub trait Network: Listener {
    /// Resolves another node's host name. This is called for every connection attempt.
    ///
    /// # Errors
    /// Fails if the name cannot be resolved.
    fn look_up(&self, host: &str, port: u16) -> impl Future<Output = io::Result<Vec<SocketAddr>>> + Send {
        let ip = host.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
        async move {
            match ip {
                Ok(address) => Ok(vec![address]),
                Err(_) => tokio::net::lookup_host((host, port)).await.map(Iterator::collect),
            }
        }
    }

    /// Connects to the node at `address`. Dropping the future cancels the attempt and leaves no connection behind.
    ///
    /// # Errors
    /// Fails if the connection is refused or the node is unreachable.
    fn connect(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}
