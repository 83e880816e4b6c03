//! Sends and serves cluster-wide requests between nodes, such as a request to join.
//!
//! A request connection starts like any other, with shared-secret authentication and a HELLO. Each REQUEST then gets
//! one REPLY or a stream of them. The sender need not be a member, since it may be asking to join. Requests can block
//! waiting for a quorum, so both ends send keep-alives in the meantime.

use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use super::LinkOwner;
use super::frame::{Handshake, frame, read_frame, read_hello, write_frame};
use super::link::{Links, connect};
use super::transport::{Sockets, Wire, broken};
use super::versions::{UNSUPPORTED_PEER, VERSION_MIN};
use crate::cluster::frames::format::{FrameKind, Purpose};
use crate::cluster::frames::request::format::{Outcome, RequestKind, decode_request, encode_request};
use crate::membership::address::ListedNode;
use crate::runtime::tasks::{sleep, timeout};
use aidb_env::{Env, NodeId};

/// Maximum size of a request or reply.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Interval between keep-alives while a request is being handled.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the first reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// Reads the next request from a connection.
pub async fn read_request(reader: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<(RequestKind, Bytes)> {
    let mut body = Vec::new();
    let kind = read_frame(reader, &mut body, REQUEST_BYTES_MAX).await?;
    match decode_request(&body) {
        Some((request, data)) if kind == FrameKind::Request => Ok((request, Bytes::copy_from_slice(data))),
        _ => Err(broken("unrecognized request")),
    }
}

/// Serves requests until the connection closes. `from` returns the sender's ID.
pub(super) async fn serve_requests(
    owner: &Arc<dyn LinkOwner>,
    from: impl Fn() -> Option<NodeId>,
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    loop {
        let (kind, data) = read_request(reader).await?;
        let (sender, mut replies) = mpsc::channel(1);
        owner.clone().receive_request(from(), kind, data, sender);
        loop {
            tokio::select! {
                biased;
                outcome = replies.recv() => match outcome {
                    Some(outcome) => write_frame(writer, FrameKind::Reply, &outcome.encode()).await?,
                    None => break,
                },
                () = sleep(KEEPALIVE_INTERVAL) => write_frame(writer, FrameKind::Raft, &[]).await?,
            }
            writer.flush().await?;
        }
    }
}

/// A client connection for sending requests to a peer.
pub struct Requester {
    wire: BufReader<Wire>,
    /// The peer's HELLO.
    pub other: Handshake,
    platform: PhantomData<Env>,
}

impl Requester {
    /// Sends `hello` and reads the peer's HELLO.
    ///
    /// # Errors
    /// Fails if the connection breaks or the peer is not a node.
    pub async fn greet(wire: Wire, hello: &Handshake) -> io::Result<Requester> {
        let mut wire = BufReader::with_capacity(64 << 10, wire);
        wire.write_all(&frame(FrameKind::Hello, &hello.encode())).await?;
        wire.flush().await?;
        let other = read_hello(&mut wire).await?;
        Ok(Requester { wire, other, platform: PhantomData })
    }

    /// Sends a request, and returns its first reply.
    ///
    /// # Errors
    /// Fails if the connection breaks, the reply times out, or the peer's release is too old.
    pub async fn ask(&mut self, kind: RequestKind, data: &[u8]) -> io::Result<Outcome> {
        if self.other.greeting.speaks < VERSION_MIN {
            return Err(broken(UNSUPPORTED_PEER));
        }
        let exchange = async {
            write_frame(&mut self.wire, FrameKind::Request, &encode_request(kind, data)).await?;
            self.wire.flush().await?;
            self.reply().await
        };
        timeout(REPLY_TIMEOUT, exchange).await?
    }

    /// Returns the next reply, waiting indefinitely as long as keep-alives arrive.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn reply(&mut self) -> io::Result<Outcome> {
        loop {
            let mut body = Vec::new();
            match read_frame(&mut self.wire, &mut body, REQUEST_BYTES_MAX).await? {
                FrameKind::Raft if body.is_empty() => {}
                FrameKind::Reply => {
                    return Outcome::decode(&body).ok_or_else(|| broken("unrecognized reply"));
                }
                _ => return Err(broken("unrecognized message")),
            }
        }
    }
}

impl Links {
    /// Opens a request connection to a cluster member.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn requester(&self, node: NodeId) -> io::Result<Requester> {
        let (wire, ip) = self.connect(&Sockets::default(), node).await?;
        let requester = Requester::greet(wire, &self.handshake(node, Purpose::Request)).await?;
        match self.check(&requester.other, ip)? == node {
            true => Ok(requester),
            false => Err(broken("a different node is listening at that address")),
        }
    }

    /// Like [`requester`](Self::requester), for an arbitrary address. If a cluster member answers, the links use that
    /// address for it from now on.
    pub async fn requester_at(&self, address: &ListedNode) -> io::Result<Requester> {
        let (wire, ip) = connect(&Sockets::default(), &self.guard, address).await?;
        let requester = Requester::greet(wire, &self.handshake(NodeId(0), Purpose::Request)).await?;
        // A failed check is fine, because the server does not have to be a member.
        let _ = self.check(&requester.other, ip);
        Ok(requester)
    }
}
