//! The transport under the links: sockets, name resolution and shared-secret authentication.
//!
//! With a secret file, every connection starts with a TLS handshake in which both nodes prove that they know one of its
//! secrets. The file is reread for each connection, so changes take effect without a restart. If it cannot be read, its
//! last valid contents are used.
//!
//! **How a node recognizes TLS:** a TLS connection begins with the bytes `16 03 01`, and the third byte of a plain
//! HELLO is 0. Plain connections are only accepted from this machine, and only if the file has the line `none`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::tls::ClusterSecrets;
use crate::failure;
use crate::membership::address::bind_ip;
use crate::membership::{Failure, Program};
use crate::runtime::tasks::{resolve, run_blocking, timeout};
use crate::runtime::{ListenOptions, Listener, Network, Replayed, Runtime, Socket, Stream};
use aidb_engine::base::logging;
use aidb_env::{Env, Mutex};

/// How long a handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 64;
/// The first bytes of a TLS connection: the head of a handshake record.
const TLS_HEAD: [u8; 3] = [0x16, 3, 1];

/// Listeners for one port on several addresses. An empty set can still make outgoing connections.
#[derive(Default)]
pub struct Sockets(Vec<Socket>);

impl Sockets {
    /// Binds `port` on each address in the `bind` setting.
    ///
    /// # Errors
    /// An address cannot be bound, and is not marked as optional.
    pub fn bind(addresses: &[String], port: u16) -> Result<Sockets, Failure> {
        let mut sockets = Vec::new();
        for name in addresses {
            let address = SocketAddr::new(bind_ip(name)?, port);
            let is_optional = name.starts_with('-');
            // Disable dual-stack mode, because IPv4 addresses get separate sockets.
            match Runtime::listen(address, ListenOptions { backlog: BACKLOG, only_v6: address.is_ipv6() }) {
                Ok(socket) => sockets.push(socket),
                Err(_) if is_optional => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    return Err(failure!("{address} is already in use"));
                }
                Err(error) => return Err(failure!("cannot listen on {address}: {error}")),
            }
        }
        if sockets.is_empty() { Err(failure!("cannot listen on port {port}")) } else { Ok(Sockets(sockets)) }
    }
}

impl Listener for Sockets {
    type Stream = Stream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.first().map_or(Err(io::ErrorKind::AddrNotAvailable.into()), Listener::local_addr)
    }

    async fn accept(&self) -> io::Result<(Self::Stream, SocketAddr)> {
        let mut accepting: Vec<_> = self.0.iter().map(|listener| Box::pin(Listener::accept(listener))).collect();
        std::future::poll_fn(|cx| {
            let accepted = accepting.iter_mut().map(|accept| accept.as_mut().poll(cx)).find(Poll::is_ready);
            accepted.unwrap_or(Poll::Pending)
        })
        .await
    }

    fn address_of(&self, stream: &Self::Stream) -> io::Result<SocketAddr> {
        self.0.first().ok_or(io::ErrorKind::AddrNotAvailable)?.address_of(stream)
    }

    fn is_one_too_many(&self, stream: &Self::Stream) -> bool {
        self.0.first().is_some_and(|listener| listener.is_one_too_many(stream))
    }

    fn prepare(&self, stream: &Self::Stream, _: Duration) {
        // TCP keep-alive is unnecessary because the bus protocol sends its own.
        self.0.first().inspect(|listener| listener.prepare(stream, Duration::ZERO));
    }

    fn limit_unsent(&self, stream: &Self::Stream, bytes: u32) {
        if let Some(listener) = self.0.first() {
            listener.limit_unsent(stream, bytes);
        }
    }
}

impl Network for Sockets {
    fn look_up(&self, host: &str, port: u16) -> impl Future<Output = io::Result<Vec<SocketAddr>>> + Send {
        resolve(host, port)
    }

    fn connect(&self, address: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>> + Send {
        Runtime::connect(address, None)
    }
}

/// A byte stream to another node, with or without TLS.
pub trait Bytestream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Bytestream for S {}
pub type Wire = Box<dyn Bytestream>;

pub(super) fn broken(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

/// Authenticates node connections with the cluster's shared secret, if one is configured.
#[derive(Default)]
pub struct Guard {
    program: Program,
    file: Option<PathBuf>,
    last: Mutex<Option<ClusterSecrets>>,
}

impl Guard {
    /// Reads the secrets from `file`.
    ///
    /// # Errors
    /// The file cannot be read, or has no valid secret.
    pub fn open(program: Program, file: &Path) -> Result<Guard, Failure> {
        let secrets = ClusterSecrets::read_from(Env::current().disk(), file);
        let secrets = secrets.map_err(|why| failure!("{}: {why}", program.names().secret.trim_start_matches('-')))?;
        Ok(Guard { program, file: Some(file.to_owned()), last: Mutex::new(Some(secrets)) })
    }

    /// Returns whether outgoing connections are unauthenticated.
    pub fn is_open(&self) -> bool {
        self.last.lock().as_ref().is_none_or(|secrets| secrets.client_config().is_none())
    }

    /// Returns whether other nodes may connect without a secret.
    pub fn accepts_plain(&self) -> bool {
        self.last.lock().as_ref().is_none_or(ClusterSecrets::accepts_plain)
    }

    fn secrets(&self) -> Option<ClusterSecrets> {
        let file = self.file.as_ref()?;
        let read = run_blocking(|| ClusterSecrets::read_from(Env::current().disk(), file));
        let mut last = self.last.lock();
        match read {
            Ok(secrets) => *last = Some(secrets),
            Err(why) => logging::warn!(error = %why, "failed to reload the cluster secrets; keeping the previous ones"),
        }
        last.clone()
    }

    /// Performs mutual authentication on an outgoing connection.
    pub(super) async fn connect(&self, stream: Wire) -> io::Result<Wire> {
        let Some(config) = self.secrets().and_then(|secrets| secrets.client_config()) else { return Ok(stream) };
        let handshake = TlsConnector::from(config).connect(ClusterSecrets::server_name(), stream);
        Ok(Box::new(timeout(HANDSHAKE_TIMEOUT, handshake).await??))
    }

    /// Performs mutual authentication on an incoming connection.
    pub async fn accept(&self, mut stream: Wire, from: IpAddr) -> io::Result<Wire> {
        let Some(secrets) = self.secrets() else { return Ok(stream) };
        let mut head = [0; TLS_HEAD.len()];
        let file = self.program.names().secret;
        timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut head)).await??;
        let stream = Replayed::new(head.to_vec(), stream);
        match secrets.server_config() {
            Some(config) if head == TLS_HEAD => {
                Ok(Box::new(timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(stream)).await??))
            }
            None if head == TLS_HEAD => {
                Err(broken(format!("the peer uses a secret, but this node has none in its {file}")))
            }
            _ if secrets.accepts_plain() && from.to_canonical().is_loopback() => Ok(Box::new(stream)),
            _ => Err(broken(format!("the peer presented no secret: give it the same {file}"))),
        }
    }
}

/// Returns why a peer was refused, if the error is worth logging.
pub fn reason(error: &io::Error) -> Option<String> {
    let is_tls_error = error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
    match error.kind() {
        _ if is_tls_error => Some(format!("the peer has a different secret in its secret file ({error})")),
        io::ErrorKind::InvalidData => Some(error.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::{Env, write_file_atomic};

    use tokio::io::{AsyncWriteExt, duplex};

    const OLD: &str = "3q2+7wABAgMEBQYHCAkKCwwNDg8QERIT";
    const NEW: &str = "/////////////////////w==12345678";
    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    struct Node {
        guard: Guard,
        file: tempfile::NamedTempFile,
    }

    impl Node {
        fn new(secrets: &str) -> Node {
            let file = tempfile::NamedTempFile::new().unwrap();
            write_file_atomic(Env::current().disk(), file.path(), secrets.as_bytes()).unwrap();
            Node { guard: Guard::open(Program::Server, file.path()).unwrap(), file }
        }

        fn change(&self, secrets: &str) {
            write_file_atomic(Env::current().disk(), self.file.path(), secrets.as_bytes()).unwrap();
        }

        /// Returns whether a message sent to `other` is echoed back.
        async fn reaches(&self, other: &Node, from: IpAddr) -> bool {
            const MESSAGE: &[u8] = &[9, 0, 0, 0, 7];
            let (near, far) = duplex(1 << 16);
            let client = async {
                let mut wire = self.guard.connect(Box::new(near)).await?;
                wire.write_all(MESSAGE).await?;
                wire.flush().await?;
                let mut echo = [0; 5];
                wire.read_exact(&mut echo).await.map(|_| echo == MESSAGE)
            };

            let server = async {
                let mut wire = other.guard.accept(Box::new(far), from).await?;
                let mut message = [0; 5];
                wire.read_exact(&mut message).await?;
                wire.write_all(&message).await?;
                wire.flush().await
            };
            let (echoed, _) = tokio::join!(client, server);
            echoed.unwrap_or(false)
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_secret_changes_while_the_nodes_run() {
        let one = Node::new(OLD);
        let other = Node::new(OLD);
        for secrets in [&format!("{OLD}\n{NEW}"), &format!("{NEW}\n{OLD}"), NEW] {
            for node in [&one, &other] {
                node.change(secrets);
                assert!(one.reaches(&other, HERE).await && other.reaches(&one, HERE).await, "{secrets}");
            }
        }
        one.change("lost");
        assert!(one.reaches(&other, HERE).await, "a damaged file changes nothing");
        other.change(OLD);
        assert!(!one.reaches(&other, HERE).await && !other.reaches(&one, HERE).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn enables_secret_without_restart() {
        let one = Node::new("none");
        let other = Node::new("none");
        for secrets in [&format!("none\n{NEW}"), &format!("{NEW}\nnone"), NEW] {
            for node in [&one, &other] {
                node.change(secrets);
                assert!(one.reaches(&other, HERE).await && other.reaches(&one, HERE).await, "{secrets}");
            }
        }
        one.change("none");
        other.change(&format!("{NEW}\nnone"));
        assert!(one.reaches(&other, HERE).await);
        assert!(!one.reaches(&other, "10.0.0.1".parse().unwrap()).await, "other machines prove the secret");
    }
}
