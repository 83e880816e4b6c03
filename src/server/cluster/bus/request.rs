//! Requests of one node to another for the whole cluster, such as to join it.
//!
//! A connection for requests begins as the others do, with the proof of the common secret and a HELLO. Then each REQUEST gets its REPLY, or
//! a stream of them. The sender need not belong to the cluster, since it may ask to join. Requests may wait for a majority of the nodes, so
//! both ends send keep-alives meanwhile.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use super::LinkOwner;
use super::frame::{Handshake, frame, read_frame, read_hello, write_frame};
use super::link::{Links, VERSION_WITH_REQUESTS, connect};
use super::transport::{Sockets, Wire, broken};
use crate::cluster::bus::format::{FrameKind, Purpose};
use crate::cluster::bus::request::format::{Outcome, RequestKind, decode_request, encode_request};
use crate::env::NodeId;
use crate::server::config::address::ListedNode;
use crate::server::host::{sleep, timeout};

/// The longest request or reply.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The interval of keep-alives while a request is answered.
const BEAT: Duration = Duration::from_millis(500);
/// The longest wait for a reply.
const REPLY_TIME: Duration = Duration::from_secs(15);

/// Reads the next request of a connection.
pub(crate) async fn read_request(reader: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<(RequestKind, Bytes)> {
    let mut body = Vec::new();
    let kind = read_frame(reader, &mut body, REQUEST_BYTES_MAX).await?;
    let request = decode_request(&body).filter(|_| kind == FrameKind::Request);
    let (kind, data) = request.ok_or_else(|| broken("a request that is not understood"))?;
    Ok((kind, Bytes::copy_from_slice(data)))
}

/// Answers the requests on a connection until it ends. `from` returns their sender.
pub(super) async fn serve_requests(
    owner: &Arc<dyn LinkOwner>,
    from: impl Fn() -> Option<NodeId>,
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    loop {
        let ((kind, data), (sender, mut replies)) = (read_request(reader).await?, mpsc::channel(1));
        owner.clone().receive_request(from(), kind, data, sender);
        loop {
            tokio::select! {
                biased;
                outcome = replies.recv() => match outcome {
                    Some(outcome) => write_frame(writer, FrameKind::Reply, &outcome.encode()).await?,
                    None => break,
                },
                () = sleep(BEAT) => write_frame(writer, FrameKind::Raft, &[]).await?,
            }
            writer.flush().await?;
        }
    }
}

/// A connection to a node that answers requests.
pub(crate) struct Requester {
    wire: BufReader<Wire>,
    /// The HELLO of that node.
    pub(crate) other: Handshake,
}

impl Requester {
    /// Sends the HELLO `hello`, and reads that of the other end.
    ///
    /// # Errors
    /// The connection breaks, or the other end is no node.
    pub(crate) async fn greet(wire: Wire, hello: &Handshake) -> io::Result<Requester> {
        let mut wire = BufReader::with_capacity(64 << 10, wire);
        wire.write_all(&frame(FrameKind::Hello, &hello.encode())).await?;
        wire.flush().await?;
        let other = read_hello(&mut wire).await?;
        Ok(Requester { wire, other })
    }

    /// Sends a request, and returns its first reply.
    ///
    /// # Errors
    /// The connection breaks, or the node understands no requests.
    pub(crate) async fn ask(&mut self, kind: RequestKind, data: &[u8]) -> io::Result<Outcome> {
        if self.other.greeting.speaks < VERSION_WITH_REQUESTS {
            return Err(broken("it runs an older version, which takes no requests: start a newer aikv there"));
        }
        let asked = async {
            write_frame(&mut self.wire, FrameKind::Request, &encode_request(kind, data)).await?;
            self.wire.flush().await?;
            self.reply().await
        };
        timeout(REPLY_TIME, asked).await?
    }

    /// Returns the next reply. It may take any time, as long as keep-alives arrive.
    ///
    /// # Errors
    /// The connection breaks.
    pub(crate) async fn reply(&mut self) -> io::Result<Outcome> {
        loop {
            let mut body = Vec::new();
            match read_frame(&mut self.wire, &mut body, REQUEST_BYTES_MAX).await? {
                FrameKind::Raft if body.is_empty() => {}
                FrameKind::Reply => {
                    return Outcome::decode(&body).ok_or_else(|| broken("a reply that is not understood"));
                }
                _ => return Err(broken("a message that is not understood")),
            }
        }
    }
}

impl Links {
    /// Connects to another node of the cluster, for requests.
    ///
    /// # Errors
    /// The node cannot be reached.
    pub(crate) async fn requester(&self, node: NodeId) -> io::Result<Requester> {
        let (wire, ip) = self.connect(&Sockets::default(), node).await?;
        let requester = Requester::greet(wire, &self.handshake(node, Purpose::Request)).await?;
        match self.check(&requester.other, ip)? == node {
            true => Ok(requester),
            false => Err(broken("another node listens there")),
        }
    }

    /// As [`requester`](Self::requester), to any server. If that is a node of the cluster, the links connect to it there from now on.
    pub(crate) async fn requester_at(&self, address: &ListedNode) -> io::Result<Requester> {
        let (wire, ip) = connect(&Sockets::default(), &self.guard, address).await?;
        let requester = Requester::greet(wire, &self.handshake(NodeId(0), Purpose::Request)).await?;
        // Ignore the result: the server need not be a node.
        let _ = self.check(&requester.other, ip);
        Ok(requester)
    }
}
