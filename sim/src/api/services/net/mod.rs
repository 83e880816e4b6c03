//! A simulated replacement for `tokio::net`, for use in [`Test::services`](crate::Test::services).
//!
//! These TCP types wrap turmoil's, and add what real TCP does to an application: a read returns everything that has
//! arrived, or only part of a write, a write may be short, and a healthy connection can be reset. With the `axum`
//! feature, `axum::serve` accepts the listener.
//!
//! One read returns at most 64 KiB, and one write accepts at most 256 KiB. A writer blocks after 4 MiB or 4,096 writes
//! that are unread. The network uses IPv4, so a listener on `[::]` is bound to `0.0.0.0`.

mod backlog;
pub(super) mod endpoints;
pub mod tcp;

pub use turmoil::ToSocketAddrs;
pub use turmoil::net::{UdpSocket, lookup_host};

use super::state::try_with_state;
use backlog::Backlog;
use endpoints::Owner;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{fmt, io};
use tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A simulated TCP listener.
pub struct TcpListener {
    address: SocketAddr,
    backlog: Backlog,
}

impl TcpListener {
    /// Listens on the calling host, at an address such as `"0.0.0.0:80"`.
    ///
    /// # Errors
    /// The port is in use, or the IP address is neither unspecified nor IPv4 loopback.
    pub async fn bind(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
        let mut address = lookup_host(address).await?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        } else if address.is_ipv6() {
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "IPv6 is not simulated: bind to 0.0.0.0"));
        }
        let listener = turmoil::net::TcpListener::bind(address).await?;
        Ok(TcpListener { address: listener.local_addr()?, backlog: Backlog::new(listener) })
    }

    /// Waits for a connection, and returns it with the peer's address. This is cancel safe.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.backlog.next().await
    }

    /// Returns the address that this listener is bound to.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpListener").finish_non_exhaustive()
    }
}

/// A simulated TCP connection, without keepalive.
#[derive(Debug)]
pub struct TcpStream {
    reader: OwnedReadHalf,
    writer: OwnedWriteHalf,
}

impl TcpStream {
    /// Connects to an address such as `"api:80"`, where `api` is the name of a host.
    ///
    /// # Errors
    /// The name is unknown, or nothing listens on the port.
    pub async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
        TcpStream::connect_as(address, Owner::Application).await
    }

    pub(crate) async fn connect_as(address: impl ToSocketAddrs, owner: Owner) -> io::Result<TcpStream> {
        try_with_state(|state| state.endpoints.connects += 1);
        tcp::wrap(turmoil::net::TcpStream::connect(address).await?, owner)
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.reader.inner.local_addr()
    }

    /// Returns the peer's address.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.reader.inner.peer_addr()
    }

    /// Does nothing, because Nagle's algorithm is not simulated.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub fn set_nodelay(&self, _nodelay: bool) -> io::Result<()> {
        Ok(())
    }

    /// Waits for data, and copies some of it into `buffer` without consuming it.
    ///
    /// # Errors
    /// The connection was reset.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.peek(buffer).await
    }

    /// Borrows the two halves, so that they can be used concurrently.
    pub fn split(&mut self) -> (&mut OwnedReadHalf, &mut OwnedWriteHalf) {
        (&mut self.reader, &mut self.writer)
    }

    /// Splits the stream into halves that can move to different tasks.
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        (self.reader, self.writer)
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
