//! Wire format of cluster bus frames.
//!
//! A connection carries frames, little-endian:
//!
//! | size | field |
//! |---|---|
//! | 4 | length of the body, at most 128 MiB |
//! | 4 | CRC-32C of what follows |
//! | 1 | kind: 1 HELLO, 3 RAFT, 4 STATUS, 5 ASK, 6 TOLD, 7 PUBLISHED, 8 CLIENT, 9 REQUEST, 10 REPLY; others are reserved and close the connection |
//! | 1 | [`FramePart`]: 0 a whole message, 1 a fragment, 2 the last fragment |
//! | 6 | 0 |
//! | ... | body |
//!
//! A Raft connection splits large messages into fragments so that heartbeats can be sent in between.
//! Only whole messages may come between the fragments of a message.
//!
//! HELLO is the first frame in each direction. It holds the protocol version (4, always 1), 1 if the sender's log is
//! new and nobody relies on it, else 0 (4), the sender's ID (8), a hash of its configured node list (8), its log
//! identity (8), the receiver's log identity as the sender knows it, or 0 (8), and the sender's clock in milliseconds
//! since 1970 (8).
//! A node rejects a peer that has a different node list, or that comes back with a different log unless the log is new.
//!
//! These fields follow the 48 bytes, at most 1 KiB in all:
//!
//! | size | field |
//! |---|---|
//! | 4 | protocol version, 1 if absent: 9 for 0.3.0 to 0.5.0, and 10 for 0.6.0. With `compatible-with`, a node sends that release's version |
//! | 4 | the [`Purpose`] of the connection: 0 Raft, 1 a request, 2 a client's connection |
//! | 8 | cluster ID, or 0 if the node has no cluster metadata yet |
//! | 8 | the sender's last [`Start`] (incarnation ID) |
//! | 8 | the receiver's last start that the sender has seen, 0 for none |
//!
//! Only the connecting node sends messages. The accepting node sends keep-alives, as does the connecting node when
//! idle. A keep-alive is a RAFT frame with an empty body.
//!
//! STATUS is the keep-alive that the accepting node sends. Later releases may append fields:
//!
//! | size | field |
//! |---|---|
//! | 8 | the sender's clock, in milliseconds since 1970 |
//! | 2, 2, 2, 2 | its ports: for clients, for clients with TLS, for nodes, for the node itself; 0 for none |
//! | 2, ... each | length and text: its IP address, host name and software version; empty if unknown |
//! | 8 | the revision of the metadata that it has applied, 0 for none |
//! | 4 | number of groups it leads; each: group (4), term (8), 1 if settled at that revision else 0 (1), replicas (1) |
//! | 8, 8 | bytes of its data, free bytes on its disk |
//! | 2, ... | length and text: its availability zone |
//! | 1 | number of settings that have to agree; each: length (2) and name, CRC-32 of the value (4) |
//!
//! CLIENT proxies a client connection to the leader. The connecting node sends it after its HELLO: flags (1; bit 0
//! means that the client uses TLS), then the client's address and the local address, each as length (2) and text. The
//! leader replies with a one-byte CLIENT, where 1 means accepted and 0 means not the leader. After that, both
//! directions carry the client's bytes without framing.
//!
//! REQUEST and REPLY have [their own format](super::request::format), as do the [fields](super::gossip::format) that
//! follow in HELLO and STATUS.
//!
//! PUBLISHED carries a pub/sub message to subscribers on any node: 0 (1), channel length (4), channel, message.
//! A first byte of 1 denotes a shard channel.
//!
//! ASK is a request to a node, and TOLD is the reply, which is sent on the reverse connection. The replicated map defines
//! its own bodies. A server sends only ASK, with an unused number (8), the kind of notice (1) and its data.
//!
//! The body of RAFT is a list of [Raft messages](crate::raft::wire::format).

use crate::raft::GroupId;
use aidb_engine::base::checksum::crc32c;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_env::NodeId;
use std::collections::BTreeMap;

/// Size of a frame header.
pub const FRAME_HEAD_BYTES: usize = 16;
/// Maximum size of a frame body.
pub const BODY_BYTES_MAX: usize = 128 << 20;
/// The protocol version.
pub const VERSION: u32 = 1;

/// The kinds of frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// Identifies the sender.
    Hello = 1,
    /// Raft messages.
    Raft = 3,
    /// The sender's clock and addresses.
    Status = 4,
    /// A question to the receiver.
    Ask = 5,
    /// The answer to a question.
    Told = 6,
    /// A pub/sub message.
    Published = 7,
    /// Proxies a client connection.
    Client = 8,
    /// A cluster-wide request.
    Request = 9,
    /// The reply to a request. A removed node gets one without a request.
    Reply = 10,
}

/// The part of a message that a frame carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FramePart {
    /// The entire message.
    Whole = 0,
    /// Any fragment but the last.
    Fragment = 1,
    /// The fragment that completes the message.
    LastFragment = 2,
}

/// Returns the frame header for `body`.
///
/// # Panics
/// `body` is longer than [`BODY_BYTES_MAX`].
pub fn frame_head(kind: FrameKind, body: &[u8]) -> [u8; FRAME_HEAD_BYTES] {
    part_head(kind, FramePart::Whole, body)
}

/// Like [`frame_head`], for any part of a message.
///
/// # Panics
/// `body` is longer than [`BODY_BYTES_MAX`].
pub fn part_head(kind: FrameKind, part: FramePart, body: &[u8]) -> [u8; FRAME_HEAD_BYTES] {
    assert!(body.len() <= BODY_BYTES_MAX, "a frame of {} bytes", body.len());
    let checked = [kind as u8, part as u8, 0, 0, 0, 0, 0, 0];
    let mut head = Vec::with_capacity(FRAME_HEAD_BYTES);
    put_u32(&mut head, body.len() as u32);
    put_u32(&mut head, crc32c(&[], &[&checked, body]));
    head.extend_from_slice(&checked);
    head.try_into().expect("the fields add up to the header size")
}

/// Decodes a frame header into its kind and body length. Returns `None` if it is malformed.
pub fn decode_frame_head(head: &[u8; FRAME_HEAD_BYTES]) -> Option<(FrameKind, usize)> {
    let kind = match head[8..] {
        [1, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Hello,
        [3, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Raft,
        [4, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Status,
        [5, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Ask,
        [6, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Told,
        [7, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Published,
        [8, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Client,
        [9, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Request,
        [10, 0, 0, 0, 0, 0, 0, 0] => FrameKind::Reply,
        _ => return None,
    };
    let len = Decoder::new(head).u32()? as usize;
    (len <= BODY_BYTES_MAX).then_some((kind, len))
}

/// Like [`decode_frame_head`], but also accepts fragments.
pub fn decode_part_head(mut head: [u8; FRAME_HEAD_BYTES]) -> Option<(FrameKind, FramePart, usize)> {
    let code = std::mem::take(&mut head[9]);
    let part = *[FramePart::Whole, FramePart::Fragment, FramePart::LastFragment].get(usize::from(code))?;
    decode_frame_head(&head).map(|(kind, len)| (kind, part, len))
}

/// Returns whether `body` matches the checksum in `head`.
pub fn is_intact(head: &[u8; FRAME_HEAD_BYTES], body: &[u8]) -> bool {
    aidb_engine::base::coding::get_u32(head, 4) == Some(crc32c(&[], &[&head[8..], body]))
}

/// Identifies the sender at the start of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version that the sender uses.
    pub version: u32,
    /// The sender's node ID.
    pub node: NodeId,
    /// Hash of the list of nodes in the sender's settings.
    pub list: u64,
    /// The identity of the sender's log.
    pub identity: u64,
    /// Whether the log is so new that no node relies on it.
    pub is_new: bool,
    /// The identity of the receiver's log when the two first met; 0 if they have not.
    pub receiver: u64,
    /// The sender's clock, in milliseconds since 1970.
    pub clock_ms: u64,
}

impl Hello {
    /// Returns the body of the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u32(&mut out, self.version);
        put_u32(&mut out, self.is_new.into());
        put_u64(&mut out, self.node.0);
        put_u64(&mut out, self.list);
        put_u64(&mut out, self.identity);
        put_u64(&mut out, self.receiver);
        put_u64(&mut out, self.clock_ms);
        out
    }

    /// Reads the body. Later versions may add fields at its end.
    pub fn decode(body: &[u8]) -> Option<Hello> {
        let mut from = Decoder::new(body);
        let version = from.u32()?;
        let is_new = from.u32()? == 1;
        let node = from.u64()?;
        let list = from.u64()?;
        let identity = from.u64()?;
        let receiver = from.u64()?;
        let clock_ms = from.u64()?;
        Some(Hello { version, node: NodeId(node), list, identity, is_new, receiver, clock_ms })
    }
}

/// A node incarnation: a start counter plus 32 random bits. A directory restored from an older copy lacks the latest
/// starts, which lets other nodes detect it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Start(pub u64);

impl Start {
    /// Returns the start after this one.
    pub fn next(self, random_bits: u64) -> Start {
        Start((self.count() + 1) << 32 | random_bits >> 32)
    }

    /// Returns the number of starts, including this one.
    pub fn count(self) -> u64 {
        self.0 >> 32
    }
}

const HELLO_BYTES: usize = 48;
/// The length of a [`Hello`] with its [`Greeting`].
pub(super) const GREETED_BYTES: usize = HELLO_BYTES + 32;

/// The purpose of a connection between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// It carries Raft messages and published messages.
    #[default]
    Raft = 0,
    /// It carries requests and their replies.
    Request = 1,
    /// It carries a proxied client connection.
    Client = 2,
}

/// The fields after a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// The protocol version that the sender supports.
    pub speaks: u32,
    /// The purpose of the connection.
    pub purpose: Purpose,
    /// The sender's cluster ID, or 0 if it has no cluster metadata yet.
    pub cluster: u64,
    /// The sender's last start, 0 if it has none.
    pub start: Start,
    /// The last start of the receiver that the sender knows, 0 for none.
    pub met: Start,
}

impl Greeting {
    /// The greeting assumed for a peer that sends none.
    pub const SILENT: Greeting =
        Greeting { speaks: 1, purpose: Purpose::Raft, cluster: 0, start: Start(0), met: Start(0) };
    /// The protocol version of this build.
    pub const PROTOCOL_VERSION: u32 = aidb_engine::Release::CURRENT.protocol();

    /// Appends the fields to a [`Hello`].
    pub fn put(&self, hello: &mut Vec<u8>) {
        assert_eq!(hello.len(), HELLO_BYTES, "a greeting must follow a hello");
        put_u32(hello, self.speaks);
        put_u32(hello, self.purpose as u32);
        for number in &[self.cluster, self.start.0, self.met.0] {
            put_u64(hello, *number);
        }
    }

    /// Reads the fields after the [`Hello`] in `body`.
    pub fn decode(body: &[u8]) -> Greeting {
        let read = || {
            let mut from = Decoder::new(body.get(HELLO_BYTES..)?);
            let speaks = from.u32()?;
            let purpose = from.u32()?;
            let cluster = from.u64()?;
            let purposes = [Purpose::Raft, Purpose::Request, Purpose::Client];
            let purpose = purposes.into_iter().find(|known| *known as u32 == purpose).unwrap_or_default();
            Some(Greeting { speaks, purpose, cluster, start: Start(from.u64()?), met: Start(from.u64()?) })
        };
        read().unwrap_or(Greeting::SILENT)
    }
}

/// The clock and addresses that a node advertises to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The sender's clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// The client port, or 0 if there is none.
    pub port: u16,
    /// The TLS client port, or 0 if there is none.
    pub tls_port: u16,
    /// The cluster bus port.
    pub link_port: u16,
    /// The port for clients that address this specific node, or 0 if there is none.
    pub node_port: u16,
    /// The client-facing IP address, or empty if unknown.
    pub ip: String,
    /// The hostname, or empty if unset.
    pub hostname: String,
    /// The sender's software version.
    pub program: String,
    /// The revision of the metadata that it has applied, 0 for none.
    pub roster: u64,
    /// The groups that it leads.
    pub leads: Vec<LedGroup>,
    /// The sender's data size in bytes.
    pub used_bytes: u64,
    /// The free bytes on its disk.
    pub free_bytes: u64,
    /// The availability zone, or empty if unset.
    pub zone: String,
    /// Checksums, by name, of the settings that should match on all nodes. Only the first 255 are sent.
    pub settings: BTreeMap<String, u32>,
}

/// A group that the sender of a [`Status`] leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedGroup {
    /// The number of the group.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// Whether the members match the target in the sender's metadata.
    pub is_settled: bool,
    /// The number of voters that the sender can reach, including itself.
    pub copies: u8,
}

impl Status {
    /// Returns the body of the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u64(&mut out, self.clock_ms);
        let ports = [self.port, self.tls_port, self.link_port, self.node_port];
        for port in &ports {
            out.extend_from_slice(&port.to_le_bytes());
        }

        for text in &[&self.ip, &self.hostname, &self.program] {
            put_text(&mut out, text);
        }
        put_u64(&mut out, self.roster);
        put_u32(&mut out, self.leads.len() as u32);
        for led in &self.leads {
            put_u32(&mut out, led.group.0);
            put_u64(&mut out, led.term);
            out.extend_from_slice(&[led.is_settled.into(), led.copies]);
        }

        for bytes in &[self.used_bytes, self.free_bytes] {
            put_u64(&mut out, *bytes);
        }
        put_text(&mut out, &self.zone);
        let count = u8::try_from(self.settings.len()).unwrap_or(u8::MAX);
        out.push(count);
        for (name, checksum) in self.settings.iter().take(count.into()) {
            put_text(&mut out, name);
            put_u32(&mut out, *checksum);
        }
        out
    }

    /// Reads the body. Returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Status> {
        Status::take(&mut Decoder::new(body))
    }

    pub(super) fn take(from: &mut Decoder<'_>) -> Option<Status> {
        let clock_ms = from.u64()?;
        let port = from.u16()?;
        let tls_port = from.u16()?;
        let link_port = from.u16()?;
        let node_port = from.u16()?;
        let ip = take_text(from)?;
        let hostname = take_text(from)?;
        let program = take_text(from)?;
        let mut status =
            Status { clock_ms, port, tls_port, link_port, node_port, ip, hostname, program, ..Status::default() };

        if !from.is_empty() {
            status.roster = from.u64()?;
            for _ in 0..from.u32()? {
                let group = GroupId(from.u32()?);
                let term = from.u64()?;
                let is_settled = from.u8()? == 1;
                status.leads.push(LedGroup { group, term, is_settled, copies: from.u8()? });
            }
            (status.used_bytes, status.free_bytes, status.zone) = (from.u64()?, from.u64()?, take_text(from)?);
        }

        for _ in 0..from.u8().unwrap_or(0) {
            status.settings.insert(take_text(from)?, from.u32()?);
        }
        Some(status)
    }
}

/// A client whose connection is proxied by another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassedClient {
    /// Whether the client uses TLS.
    pub has_tls: bool,
    /// The client's address.
    pub peer: String,
    /// The address that it has connected to.
    pub local: String,
    /// Whether a receiver that is not the leader may forward the connection, because the sender cannot reach the
    /// leader.
    pub may_detour: bool,
}

impl PassedClient {
    /// Returns the body of the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.has_tls) | u8::from(self.may_detour) << 1];
        for text in &[&self.peer, &self.local] {
            put_text(&mut out, text);
        }
        out
    }

    /// Reads the body. Returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<PassedClient> {
        let mut from = Decoder::new(body);
        let flags = from.u8()?;
        let has_tls = flags & 1 != 0;
        let may_detour = flags & 2 != 0;
        Some(PassedClient { has_tls, peer: take_text(&mut from)?, local: take_text(&mut from)?, may_detour })
    }
}

/// Maximum length of a string field, in bytes.
const TEXT_BYTES_MAX: usize = 255;

/// Appends a string, truncated to [`TEXT_BYTES_MAX`].
pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    let text = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
    out.extend_from_slice(&(text.len() as u16).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Reads a string. Returns `None` if it is malformed or contains control characters.
pub(super) fn take_text(from: &mut Decoder<'_>) -> Option<String> {
    let len = usize::from(from.u16()?);
    let text = std::str::from_utf8(from.take(len)?).ok()?;
    (len <= TEXT_BYTES_MAX && !text.contains(char::is_control)).then(|| text.to_owned())
}

/// Encodes an ASK or TOLD body from the request ID, the request kind or outcome, and the payload.
pub fn encode_ask(number: u64, kind: u8, data: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, number);
    out.push(kind);
    out.extend_from_slice(data);
    out
}

/// Reads ASK or TOLD. Returns `None` if it is malformed.
pub fn decode_ask(body: &[u8]) -> Option<(u64, u8, &[u8])> {
    let mut from = Decoder::new(body);
    Some((from.u64()?, from.u8()?, from.rest()))
}

/// Returns the body of PUBLISHED.
///
/// # Panics
/// The channel name is 4 GiB or longer.
pub fn encode_published(channel: &[u8], message: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    put_u32(&mut out, u32::try_from(channel.len()).expect("a channel below 4 GiB"));
    out.extend_from_slice(channel);
    out.extend_from_slice(message);
    out
}

/// Reads PUBLISHED: channel and message. Returns `None` for an unknown kind.
pub fn decode_published(body: &[u8]) -> Option<(&[u8], &[u8])> {
    decode_published_as(0, body)
}

/// Like [`encode_published`], for a shard channel.
pub fn encode_shard_published(channel: &[u8], message: &[u8]) -> Vec<u8> {
    let mut out = encode_published(channel, message);
    out[0] = 1;
    out
}

/// Like [`decode_published`], for a shard channel.
pub fn decode_shard_published(body: &[u8]) -> Option<(&[u8], &[u8])> {
    decode_published_as(1, body)
}

fn decode_published_as(expected: u8, body: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut from = Decoder::new(body);
    let kind = from.u8()?;
    let len = from.u32()? as usize;
    let channel = from.take(len)?;
    (kind == expected).then_some((channel, from.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn fragments_and_shard_messages_are_frozen() {
        for (part, code) in [(FramePart::Fragment, 1), (FramePart::LastFragment, 2)] {
            let head = part_head(FrameKind::Raft, part, b"ab");
            assert_eq!(head[8..], [3, code, 0, 0, 0, 0, 0, 0]);
            assert_eq!((decode_part_head(head), decode_frame_head(&head)), (Some((FrameKind::Raft, part, 2)), None));
        }

        let body = encode_shard_published(b"c", b"m");
        assert_eq!(body, b"\x01\x01\0\0\0cm");
        assert_eq!((decode_shard_published(&body), decode_published(&body)), (Some((&b"c"[..], &b"m"[..])), None));
    }

    #[test]
    fn detects_corrupt_frame() {
        let hello =
            Hello { version: VERSION, node: NodeId(3), list: 99, identity: 7, is_new: true, receiver: 0, clock_ms: 1 };
        let mut body = hello.encode();
        let head = frame_head(FrameKind::Hello, &body);
        assert_eq!(decode_frame_head(&head), Some((FrameKind::Hello, body.len())));
        assert!(is_intact(&head, &body));
        assert_eq!(Hello::decode(&body), Some(hello));
        body[8] ^= 1;
        assert!(!is_intact(&head, &body));
    }

    #[test]
    fn greetings_are_compatible_with_released_versions() {
        let hello =
            Hello { version: VERSION, node: NodeId(3), list: 9, identity: 7, is_new: false, receiver: 0, clock_ms: 1 };
        let mut body = hello.encode();
        assert_eq!(Greeting::decode(&body), Greeting::SILENT);
        let purpose = Purpose::Client;
        let start = Start(7).next(u64::MAX);
        let greeting = Greeting { speaks: 2, purpose, cluster: 5, start, met: Start(9) };
        greeting.put(&mut body);

        // Released programs ignore the fields after the `Hello`.
        assert_eq!((Hello::decode(&body), Greeting::decode(&body)), (Some(hello), greeting));
        assert_eq!((greeting.start.count(), greeting.start.0 as u32), (1, u32::MAX));
        assert_eq!(decode_published(&encode_published(b"room", b"hi")), Some((&b"room"[..], &b"hi"[..])));
        assert_eq!(decode_published(&[1, 0, 0, 0, 0]), None);
        assert_eq!(decode_ask(&encode_ask(9, 5, b"id")), Some((9, 5, &b"id"[..])));
        assert_eq!(decode_ask(&[0; 8]), None);
    }

    #[test]
    fn status_round_trips() {
        let ip = "10.0.0.1".to_owned();
        let hostname = "db1".to_owned();
        let program = "0.1.0".to_owned();
        let port = 6379;
        let link_port = 16_379;
        let node_port = 26_379;
        let leads = vec![LedGroup { group: GroupId(3), term: 5, is_settled: true, copies: 3 }];
        let earlier = Status { clock_ms: 7, port, link_port, node_port, ip, hostname, program, ..Status::default() };
        let zone = "a".to_owned();
        let settings = [("b".to_owned(), 11)].into();
        let status = Status { roster: 8, leads, used_bytes: 9, free_bytes: 10, zone, settings, ..earlier.clone() };
        let body = status.encode();
        assert_eq!(Status::decode(&[&body[..], b"later"].concat()), Some(status.clone()));
        assert_eq!(Status::decode(&body[..body.len() - 1]), None);

        // Earlier versions send nothing after the software version.
        assert_eq!(Status::decode(&body[..body.len() - 53]), Some(earlier));
        let peer = "10.0.0.9:4711".to_owned();
        for (has_tls, may_detour) in [(true, false), (false, true)] {
            let client = PassedClient { has_tls, peer: peer.clone(), local: String::new(), may_detour };
            assert_eq!(PassedClient::decode(&client.encode()), Some(client));
        }
        let forged = PassedClient { peer: "a\r\nb".to_owned(), ..PassedClient::default() };
        assert_eq!(PassedClient::decode(&forged.encode()), None, "it would forge lines of CLIENT LIST");
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_read(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = (Status::decode(&bytes), PassedClient::decode(&bytes));
        }
    }
}
