//! Accepts TLS clients, running each handshake in its own task before starting the session.
//!
//! A client does not take one of the [`HANDSHAKES_MAX`](crate::tls::HANDSHAKES_MAX) permits until it sends
//! data. Plaintext clients get a plaintext error, because a TLS alert would look to them like a broken server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certified_user;
use super::listener::{self, Login};
use crate::Server;
use crate::tls::reason;
use aidb_consensus::runtime::tasks::timeout;
use aidb_consensus::runtime::{Listener, Replayed};
use aidb_consensus::runtime::{Runtime, Stream};

/// The timeout for a client's first bytes, and again for the handshake itself.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The TLS handshake record type, which is the first byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Large enough for a whole plaintext request, because closing with unread input would discard the error reply.
const FIRST_BYTES_MAX: usize = 4096;
const PLAINTEXT_ERROR: &[u8] = b"-ERR this port speaks TLS\r\n";

/// Spawns a task to run the TLS handshake for a new connection.
pub(crate) fn welcome<L: Listener<Stream = Stream>>(
    server: &Arc<Server>,
    listener: &L,
    stream: Stream,
    peer: SocketAddr,
) {
    let admitted = listener::admit(server, listener, &stream, peer);
    if admitted == Err(listener::TOO_MANY) {
        // File descriptors are nearly exhausted, so close the connection without a handshake.
        return server.stats.rejected.add(1);
    }

    let server = server.clone();
    Runtime::spawn("handshake", async move {
        let result = tokio::select! {
            biased;
            () = server.stopping.wait() => return,
            result = handshake(&server, stream) => result,
        };
        match result.and_then(|stream| Ok((login_of(&server, &stream)?, stream))) {
            Ok((login, stream)) => match admitted {
                Ok(local) => listener::begin(&server, stream, peer.to_string(), local, login, |stream, why| {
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

async fn handshake(server: &Server, mut stream: Stream) -> io::Result<TlsStream<Replayed<Stream>>> {
    let mut first = Vec::with_capacity(FIRST_BYTES_MAX);
    if timeout(HANDSHAKE_TIMEOUT, stream.read_buf(&mut first)).await?? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != HANDSHAKE_RECORD {
        return Err(reply_in_plaintext(stream).await);
    }
    let _permit = server.tls.handshakes.acquire().await.map_err(io::Error::other)?;
    let config = server.tls.context().server.clone().ok_or_else(|| io::Error::other("tls-port was closed"))?;
    timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(Replayed::new(first, stream))).await?
}

/// Returns the login that the client's certificate names, if any.
fn login_of<IO>(server: &Server, stream: &TlsStream<IO>) -> io::Result<Login> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let user = certificate.map_or(Ok(None), |certificate| certified_user::named_by(server, certificate))?;
    Ok(user.map_or(Login::Any, Login::Certified))
}

/// Sends a plaintext error to a client that connected without TLS.
async fn reply_in_plaintext(mut stream: Stream) -> io::Error {
    let _ = stream.write_all(PLAINTEXT_ERROR).await;
    let _ = stream.shutdown().await;
    io::Error::new(io::ErrorKind::InvalidData, "it does not speak TLS")
}
