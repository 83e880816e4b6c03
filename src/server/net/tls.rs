//! Accepts TLS clients, running each handshake in its own task before starting the session.
//!
//! A client does not take one of the [`HANDSHAKES_MAX`](crate::server::tls::HANDSHAKES_MAX) permits until it sends
//! data. Plaintext clients get a plaintext error, because a TLS alert would look to them like a broken server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{certified_user, listener};
use crate::runtime::Replayed;
use crate::server::Server;
use crate::server::host::{Host, Runtime, TcpListener, TcpStream, timeout};
use crate::server::tls::reason;

/// How long a client may be silent before its handshake, and how long that may take.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// The first byte of a TLS connection: a record of the handshake.
const HANDSHAKE: u8 = 0x16;
/// Large enough for a whole plaintext request, because closing with unread input would discard the error reply.
const FIRST_BYTES_MAX: usize = 4096;
const PLAIN: &[u8] = b"-ERR this port speaks TLS\r\n";

/// Begins the handshake of a new connection in a task of its own.
pub(crate) fn welcome(server: &Arc<Server>, listener: &TcpListener, stream: TcpStream, peer: SocketAddr) {
    let admitted = listener::admit(server, listener, &stream, peer);
    if admitted == Err(listener::TOO_MANY) {
        // This connection has one of the last file descriptors: close it at once.
        return server.stats.rejected.add(1);
    }

    let server = server.clone();
    Host::spawn("handshake", async move {
        let handshaken = tokio::select! {
            biased;
            () = server.stopping.wait() => return,
            handshaken = handshake(&server, stream) => handshaken,
        };
        match handshaken.and_then(|stream| Ok((certified_user(&server, &stream)?, stream))) {
            Ok((user, stream)) => match admitted {
                Ok(local) => listener::begin(&server, stream, peer.to_string(), local, user, |stream, why| {
                    listener::refuse(&server, stream, why);
                }),
                Err(why) => listener::refuse(&server, stream, why),
            },
            // Load balancer health checks connect without sending anything.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => {
                server.stats.rejected.add(1);
                tracing::warn!(%peer, error = %reason(&error), "refused a TLS connection");
            }
        }
    });
}

async fn handshake(server: &Server, mut stream: TcpStream) -> io::Result<TlsStream<Replayed<TcpStream>>> {
    let mut first = Vec::with_capacity(FIRST_BYTES_MAX);
    if timeout(HANDSHAKE_TIME, stream.read_buf(&mut first)).await?? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != HANDSHAKE {
        return Err(reply_in_plaintext(stream).await);
    }
    let _permit = server.tls.handshakes.acquire().await.map_err(io::Error::other)?;
    let config = server.tls.context().server.clone().ok_or_else(|| io::Error::other("tls-port was closed"))?;
    timeout(HANDSHAKE_TIME, TlsAcceptor::from(config).accept(Replayed::new(first, stream))).await?
}

/// Returns the name of the user in the client's certificate.
fn certified_user<IO>(server: &Server, stream: &TlsStream<IO>) -> io::Result<Option<String>> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    certificate.map_or(Ok(None), |certificate| certified_user::named_by(server, certificate))
}

/// Sends a plaintext error to a client that connected without TLS.
async fn reply_in_plaintext(mut stream: TcpStream) -> io::Error {
    let _ = stream.write_all(PLAIN).await;
    let _ = stream.shutdown().await;
    io::Error::new(io::ErrorKind::InvalidData, "it does not speak TLS")
}
