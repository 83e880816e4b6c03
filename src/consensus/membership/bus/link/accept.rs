//! The accepting side of a node connection. It answers the HELLO and then serves Raft messages, requests or a proxied
//! client.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncRead, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, join, split};

use super::{KEEPALIVE_INTERVAL, Links, STATUS_BYTES_MAX, clock_ms};
use crate::cluster::frames::format::{
    FrameKind, PassedClient, Purpose, Start, Status, decode_published, decode_shard_published,
};
use crate::cluster::frames::gossip::format::Gossip;
use crate::cluster::frames::request::format::Outcome;
use crate::membership::bus::fragments::Reassembler;
use crate::membership::bus::frame::{HELLO_TIME, read_frame, read_hello, write_frame};
use crate::membership::bus::request::{read_request, serve_requests};
use crate::membership::bus::transport::{Wire, broken};
use crate::membership::bus::versions::{UNSUPPORTED_PEER, VERSION_MIN};
use crate::runtime::tasks::timeout;
use aidb_env::NodeId;

impl Links {
    /// Receives a peer's messages until the connection breaks or a message is malformed. `from` and `local` are the
    /// connection's remote and local addresses.
    pub(super) async fn run_incoming(
        self: Arc<Self>,
        stream: Wire,
        (from, local): (SocketAddr, Option<SocketAddr>),
        receive: impl Fn(&[u8]) -> bool,
    ) {
        let result = match self.guard.accept(stream, from.ip()).await {
            Ok(wire) => self.receive(wire, from.ip(), local, receive).await,
            Err(error) => Err(error),
        };
        self.log_refusal(result, format!("refused a connection from {}", from.ip()));
    }

    async fn receive(
        &self,
        wire: Wire,
        from: IpAddr,
        local: Option<SocketAddr>,
        receive: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let (reader, mut writer) = split(wire);
        let mut reader = BufReader::with_capacity(64 << 10, reader);
        let peer_handshake = read_hello(&mut reader).await?;
        let greeting = peer_handshake.greeting;
        let is_trusted = self.trusts(&peer_handshake);

        // This reply tells the connecting node why it is refused.
        write_frame(&mut writer, FrameKind::Hello, &self.reply_to(&peer_handshake, is_trusted).encode()).await?;
        let is_supported = greeting.speaks >= VERSION_MIN;
        let is_too_old = is_trusted && is_supported && self.unmet_need(greeting.speaks).is_some();
        let too_old = if is_too_old { self.too_old(self.caller(&peer_handshake), greeting.speaks) } else { None };

        // A farewell stops its receiver, so never send one to a node in another cluster.
        let is_member = is_too_old && self.caller(&peer_handshake) != NodeId(0) && greeting.purpose == Purpose::Raft;
        if let Some(why) = self.farewell(&peer_handshake.hello).or(if is_member { too_old.clone() } else { None }) {
            write_frame(&mut writer, FrameKind::Reply, &Outcome::Refused(why).encode()).await?;
        }

        writer.flush().await?;
        if let Some(why) = self.members().program.program_mismatch(peer_handshake.hello.version) {
            return Err(broken(why));
        }

        if greeting.purpose == Purpose::Request
            && let Some(why) = if is_supported { too_old } else { Some(UNSUPPORTED_PEER.to_owned()) }
        {
            read_request(&mut reader).await?;
            write_frame(&mut writer, FrameKind::Reply, &Outcome::Refused(why.clone()).encode()).await?;
            writer.flush().await?;
            return Err(broken(why));
        }

        if greeting.purpose == Purpose::Request
            && let Some(owner) = self.owner()
        {
            return serve_requests(
                &owner,
                || is_trusted.then(|| self.caller(&peer_handshake)),
                &mut reader,
                &mut writer,
            )
            .await;
        }

        if is_trusted {
            self.check_rival(&peer_handshake, from)?;
        }
        let node = self.check(&peer_handshake, from)?;
        if greeting.purpose == Purpose::Client {
            return self.admit_client(node, reader, writer).await;
        }

        if let Some(local) = local {
            // A node that has moved learns its own address this way.
            let members = self.members();
            self.relocate(members.own, members.node(members.own).clone().seen_at(local.ip()));
        }

        self.retry(node);
        self.wait_for_hellos().await;
        tokio::select! {
            // Poll keep-alives first, so that a steady stream of input cannot starve them.
            biased;
            end = self.send_keepalives(node, &mut writer, greeting.speaks.min(self.own_version())) => end,
            end = self.dispatch_frames(node, &mut reader, receive) => end,
        }
    }

    /// Sends this node's status as keep-alives, until the peer is removed.
    async fn send_keepalives(&self, node: NodeId, writer: &mut WriteHalf<Wire>, version: u32) -> io::Result<()> {
        loop {
            let changed = self.own_changed.notified();
            // The peer is told the reason when it next connects.
            self.check_version(node, version)?;
            if version == VERSION_MIN && self.peer(node).is_some_and(|peer| peer.is_unsupported.load(Ordering::Relaxed))
            {
                return Err(broken(UNSUPPORTED_PEER));
            }
            if let Some(why) = self.members().farewell(node) {
                write_frame(writer, FrameKind::Reply, &Outcome::Refused(why).encode()).await?;
                return writer.flush().await;
            }

            let (status, gossip) = self.own.lock().clone();
            let mut body = Status { clock_ms: clock_ms(), ..status }.encode();
            let start = Start(self.renewed.load(Ordering::Relaxed));
            Gossip { time_ms: self.clocks.agreed_ms(), start, ..gossip }.put(&mut body);
            self.own_vitals.lock().put(&mut body);
            write_frame(writer, FrameKind::Status, &body).await?;
            writer.flush().await?;
            // Send again when the state changes or the interval elapses, whichever comes first.
            let _ = timeout(KEEPALIVE_INTERVAL, changed).await;
        }
    }

    /// Serves a client proxied by `from`, if this node is the leader.
    async fn admit_client(
        &self,
        from: NodeId,
        mut reader: BufReader<ReadHalf<Wire>>,
        mut writer: WriteHalf<Wire>,
    ) -> io::Result<()> {
        let mut body = Vec::new();
        let kind = timeout(HELLO_TIME, read_frame(&mut reader, &mut body, STATUS_BYTES_MAX)).await??;
        let client = match PassedClient::decode(&body) {
            Some(client) if kind == FrameKind::Client => client,
            _ => return Err(broken("unrecognized proxied client frame")),
        };

        let serve = self.owner().and_then(|owner| owner.admit_client(from, client));
        write_frame(&mut writer, FrameKind::Client, &[u8::from(serve.is_some())]).await?;
        writer.flush().await?;
        if let Some(serve) = serve {
            serve(Box::new(join(reader, writer)));
        }
        Ok(())
    }

    /// Dispatches frames from `node`: Raft messages go to `receive`, and the rest to the link owner.
    async fn dispatch_frames(
        &self,
        node: NodeId,
        reader: &mut BufReader<impl AsyncRead + Unpin>,
        receive: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let mut body = Vec::new();
        let mut reassembler = Reassembler::default();
        loop {
            let kind = reassembler.read(reader, &mut body).await?;
            let is_understood = match kind {
                _ if !self.may_talk() => false,
                FrameKind::Hello | FrameKind::Status | FrameKind::Client | FrameKind::Request | FrameKind::Reply => {
                    false
                }
                FrameKind::Raft => receive(&body),
                FrameKind::Ask | FrameKind::Told => {
                    self.owner().is_some_and(|owner| owner.receive_question(node, kind, &body))
                }
                FrameKind::Published => self.deliver_published(&body),
            };
            if !is_understood {
                return Err(broken("unrecognized message"));
            }

            if !body.is_empty() {
                self.received.count(&body);
            }
            body.clear();
            body.shrink_to(1 << 20);
        }
    }

    /// Delivers a published message to local subscribers. Returns false if it is malformed.
    fn deliver_published(&self, body: &[u8]) -> bool {
        if let Some((channel, message)) = decode_shard_published(body) {
            if let Some(owner) = self.owner() {
                owner.receive_shard_published(channel, message);
            }
            return true;
        }

        let Some((channel, message)) = decode_published(body) else { return false };
        if let Some(owner) = self.owner() {
            owner.receive_published(channel, message);
        }
        true
    }
}
