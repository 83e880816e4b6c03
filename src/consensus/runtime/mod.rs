//! Layer 2: the tasks, timers, sockets and signals that [`Env`](aidb_env::Env) does not cover.
//!
//! The [`Runtime`] uses tokio and the operating system, unless a simulation runs on the calling thread. The server and
//! the cluster are thus compiled once, and the simulator runs the code that ships.

mod descriptors;
mod replayed;
pub mod simulated;
mod sockets;
mod system;
pub mod tasks;
mod threads;

pub use descriptors::takes_reserved;
pub use replayed::Replayed;
pub use sockets::{Socket, Stream};
pub use system::Runtime;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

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
