//! [`Socket`] and [`Stream`]: TCP on either the operating system's network or a simulated one.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

use super::Listener;
use super::descriptors::takes_reserved;
use super::simulated::{SimulatedSocket, SimulatedStream};

/// Number of unanswered keepalive probes after which a connection is dropped.
const KEEPALIVE_PROBES: u32 = 3;

/// A listening socket.
#[derive(Debug)]
pub enum Socket {
    System(TcpListener),
    Simulated(Box<dyn SimulatedSocket>),
}

/// A connection.
#[derive(Debug)]
pub enum Stream {
    System(TcpStream),
    Simulated(Box<dyn SimulatedStream>),
}

impl Socket {
    /// Sets `SO_MARK` on the socket and its connections, for use in firewall and routing rules.
    ///
    /// # Errors
    /// Fails if the OS does not support socket marks or the process lacks permission.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux has marks"))]
    pub fn set_mark(&self, mark: u32) -> io::Result<()> {
        match self {
            #[cfg(target_os = "linux")]
            Socket::System(listener) => socket2::SockRef::from(listener).set_mark(mark),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl Listener for Socket {
    type Stream = Stream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::System(listener) => listener.local_addr(),
            Socket::Simulated(socket) => Ok(socket.address()),
        }
    }

    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Socket::System(listener) => listener.accept().await.map(|(stream, peer)| (Stream::System(stream), peer)),
            Socket::Simulated(socket) => Ok(std::future::poll_fn(|context| socket.poll_accept(context)).await),
        }
    }

    fn address_of(&self, stream: &Stream) -> io::Result<SocketAddr> {
        stream.local_addr()
    }

    fn is_one_too_many(&self, stream: &Stream) -> bool {
        matches!(stream, Stream::System(stream) if takes_reserved(stream))
    }

    fn prepare(&self, stream: &Stream, keepalive: Duration) {
        let Stream::System(stream) = stream else { return };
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
    fn limit_unsent(&self, stream: &Stream, bytes: u32) {
        if let Stream::System(stream) = stream {
            // Ignore the result: the connection works without the limit.
            let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes);
        }
    }
}

impl Stream {
    /// Returns the connection's local address.
    ///
    /// # Errors
    /// Fails if the OS cannot determine the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Stream::System(stream) => stream.local_addr(),
            Stream::Simulated(stream) => Ok(stream.address()),
        }
    }

    #[inline]
    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match self.get_mut() {
            Stream::System(stream) => Pin::new(stream),
            Stream::Simulated(stream) => Pin::new(stream),
        }
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::System(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Simulated(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(context, bytes)
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, Stream::System(stream) if stream.is_write_vectored())
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(context)
    }
}
