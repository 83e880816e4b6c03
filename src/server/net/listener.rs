//! Accepts connections and enforces the client limit and protected mode.
//!
//! One task runs for each address of [`endpoints`](super::endpoints). As in Redis, connections are refused with an
//! error reply if there are too many clients, or by protected mode. Protected mode refuses peers on other machines
//! while no password is set.
//!
//! The server uses sockets only through [`Listener`], so that the tests in `tests/front` can run it on simulated
//! networks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::node::serve_client;
use crate::Server;
use aidb_consensus::runtime::Listener;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::accept_each;

pub(super) const TOO_MANY: &[u8] = b"-ERR max number of clients reached\r\n";
const DENIED: &[u8] = b"-DENIED Redis is running in protected mode because protected mode is enabled and no password is \
set for the default user. In this mode connections are only accepted from the loopback interface. If you want to connect \
from external computers to Redis you may adopt one of the following solutions: 1) Just disable protected mode sending the \
command 'CONFIG SET protected-mode no' from the loopback interface by connecting to Redis from the same host the server is \
running, however MAKE SURE Redis is not publicly accessible from internet if you do so. Use CONFIG REWRITE to make this \
change permanent. 2) Alternatively you can just disable the protected mode by editing the Redis configuration file, and \
setting the protected mode option to 'no', and then restarting the server. 3) If you started the server manually just for \
testing, restart it with the '--protected-mode no' option. 4) Setup a an authentication password for the default user. \
NOTE: You only need to do one of the above things in order for the server to start accepting connections from the \
outside.\r\n";

/// How a new client may log in.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Login {
    /// As any user that accepts it.
    Any,
    /// It starts as the user that its certificate names.
    Certified(String),
}

/// Accepts connections until the server stops, and passes them to `welcome`.
pub(crate) async fn accept<L: Listener>(
    server: Arc<Server>,
    listener: L,
    welcome: fn(&Arc<Server>, &L, L::Stream, SocketAddr),
) {
    accept_for(&server, || listener.accept(), |(stream, peer)| welcome(&server, &listener, stream, peer)).await;
}

/// Waits until the server can answer clients, then passes each accepted connection to `welcome` until shutdown.
pub(super) async fn accept_for<C, F: Future<Output = io::Result<C>>>(
    server: &Server,
    accept: impl Fn() -> F,
    welcome: impl Fn(C),
) {
    let accepting = async {
        server.loading.answers().await;
        let count = |connection| {
            server.stats.connections.add(1);
            welcome(connection);
        };
        accept_each(accept, count).await;
    };

    tokio::select! {
        biased;
        () = server.stopping.wait() => {}
        () = accepting => {}
    }
}

/// Starts a session for a new connection, or rejects it.
pub(crate) fn welcome<L: Listener>(server: &Arc<Server>, listener: &L, stream: L::Stream, peer: SocketAddr) {
    match admit(server, listener, &stream, peer) {
        Ok(local) => {
            begin(server, stream, peer.to_string(), local, Login::Any, |stream, why| refuse(server, stream, why))
        }
        Err(why) => refuse(server, stream, why),
    }
}

/// Configures a new connection, and returns its local address.
///
/// # Errors
/// Returns the error reply if the connection must be rejected.
pub(super) fn admit<L: Listener>(
    server: &Server,
    listener: &L,
    stream: &L::Stream,
    peer: SocketAddr,
) -> Result<String, &'static [u8]> {
    let config = server.config();
    if server.is_protected() && !is_loopback(peer) {
        return Err(DENIED);
    }
    if listener.is_one_too_many(stream) {
        return Err(TOO_MANY);
    }
    listener.prepare(stream, Duration::from_secs(config.tcp_keepalive_seconds));
    Ok(listener.address_of(stream).map(|address| address.to_string()).unwrap_or_default())
}

/// Starts a client session, or calls `on_reject` if the client limit is reached.
pub(super) fn begin<IO>(
    server: &Arc<Server>,
    stream: IO,
    peer: String,
    local: String,
    login: Login,
    on_reject: impl FnOnce(IO, &'static [u8]),
) where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let registered = server.clients.register(peer, local, server.env.now(), server.config().maxclients);
    match registered {
        None => on_reject(stream, TOO_MANY),
        Some(_) if server.stopping.is_set() => {}
        Some(registration) => {
            if let Login::Certified(user) = login {
                registration.client.set_certified_user(user);
            }
            Runtime::spawn("session", serve_client(server.clone(), registration, stream));
        }
    }
}

/// Sends an error and closes the connection.
pub(super) fn refuse<IO: AsyncWrite + Send + Unpin + 'static>(server: &Server, mut stream: IO, why: &'static [u8]) {
    server.stats.rejected.add(1);
    Runtime::spawn("refuse", async move {
        // The reply fits in a new socket's send buffer, so this write never waits for the peer.
        let _ = stream.write_all(why).await;
        let _ = stream.shutdown().await;
    });
}

pub(super) fn is_loopback(peer: SocketAddr) -> bool {
    peer.ip().to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_all_loopback_addresses() {
        for (peer, expected) in [
            ("127.0.0.1:1", true),
            ("127.9.9.9:1", true),
            ("[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", true),
            ("10.0.0.1:1", false),
            ("[::ffff:10.0.0.1]:1", false),
        ] {
            assert_eq!(is_loopback(peer.parse().unwrap()), expected, "{peer}");
        }
    }
}
