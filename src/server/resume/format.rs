//! Formats of resumable connections. The *entry node* is the
//! one that the client is connected to, and an *attachment* is its link to one session on the leader.
//!
//! Fixed-size integers are little-endian, and all others are varints. A string is a varint length and its bytes, and a
//! list is a varint count and its items. A *connection ID* is the entry node, its incarnation (8) and a number.
//!
//! **Attaching.** The entry node appends ` resume=NODE.INCARNATION.NUMBER.ATTACHMENT` to the client's address in the
//! CLIENT frame. The leader sends one empty output frame, and the entry node answers with RESUME.
//!
//! | size | input frame, to the leader |
//! |---|---|
//! | 1 | kind: 1 RESUME, 2 DATA, 3 END of the client's input |
//! | 8 | the input offset up to which the entry node has received replies |
//! | 4 | body length |
//! | ... | RESUME: the offset up to which input may have been executed, then state records. DATA: client input |
//!
//! | size | output frame, to the entry node |
//! |---|---|
//! | 1 | flags, listed in `OutputHead` |
//! | 8 | the input offset that is answered once this frame is complete |
//! | 4, 8 | lengths of the state records and of the replies, which follow in that order |
//!
//! **State** is a log of records, which the entry node stores as it is. Each starts with a tag byte:
//!
//! | tag | fields |
//! |---|---|
//! | 1 | `Properties`, in the order of their declaration |
//! | 2, 3 | subscribe, unsubscribe: kind (1; channel, pattern or shard channel), name |
//! | 4 | unsubscribe from everything |
//! | 5 | a request queued by `MULTI`: a list of arguments |
//! | 6 | `Blocked`, in the order of its declaration |
//!
//! **Receipts**, the replies saved with each write, are stored under `00 "receipt"`, the connection ID and a part
//! number. Part 0 is empty and exists only if the client was killed. Other parts hold a kind (1; 1 complete, 2 the
//! replies were too large), state records as a string, and one or more segments, each an input offset and a string of
//! replies. Earlier releases replicate these keys and otherwise ignore them, so they need no format marker.
//!
//! **Notices** are ASK frames on the cluster bus: 16 asks which of a list of connections are closed, and 17 lists
//! those. 18 carries a script as flags (1), digest and code, and 19 empties the script cache. 20 says that some of the
//! sender's subscribers are between leaders, and 21 that none are.
//! With a term as its data (a varint), 21 says that all of the sender's connections have resumed in that term.
//! 22 asks up to where the receiver has applied a master's library changes, and 23 answers with
//! a replication ID (20) and an offset (a varint). Release 0.5.0 asks only nodes whose STATUS lists `library-position`.
//!
//! **Shared links** carry many attachments as streams. Release 0.5.0 opens them only to nodes whose STATUS
//! lists `shared-link`. A CLIENT frame with that word as the client's address opens a link, and has the
//! link's ID in decimal as the local address. Each frame on it is a `StreamKind` (1), a stream ID (8) and a byte count
//! (4), which for OPEN and DATA is the length of the body that follows. A stream may have 64 KiB in flight. With
//! `LINK.STREAM` as the local address, the connection is instead a *dedicated link* for that stream's unframed bytes.
//!
//! Anything unrecognized ends the attachment. The formats evolve through new kinds and tags behind a protocol version.
//!
//! Example: the receipt for `INCR n` as the first inline command is `01 00  08 04 3a310d0a`.

use std::collections::BTreeSet;

use aidb_engine::base::coding::{Decoder, put_slice, put_u32, put_u64, put_varint};
use aidb_env::NodeId;
use aidb_redis::command::db::format::RECEIPT_KEYS;
use aidb_redis::psync::ReplicationId;

/// Maximum size of a session's state log.
pub(crate) const STATE_BYTES_MAX: usize = 4 << 20;
const BEFORE_ATTACHMENT: &str = " resume=";

/// Identifies a client connection within the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId {
    pub(crate) node: NodeId,
    /// A random number for each start of the node.
    pub(crate) incarnation: u64,
    /// The client's ID on its entry node.
    pub(crate) number: u64,
}

impl ConnectionId {
    fn put(self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_u64(out, self.incarnation);
        put_varint(out, self.number);
    }

    fn take(from: &mut Decoder<'_>) -> Option<ConnectionId> {
        Some(ConnectionId { node: NodeId(from.varint()?), incarnation: from.u64()?, number: from.varint()? })
    }

    /// Appends this ID and an attachment number to a client's address.
    pub(crate) fn with_peer(self, peer: &str, attachment: u64) -> String {
        format!("{peer}{BEFORE_ATTACHMENT}{}.{}.{}.{attachment}", self.node.0, self.incarnation, self.number)
    }

    /// Splits the result of [`with_peer`](Self::with_peer). Returns `None` for a plain address.
    pub(crate) fn from_peer(text: &str) -> Option<(&str, ConnectionId, u64)> {
        let (peer, numbers) = text.rsplit_once(BEFORE_ATTACHMENT)?;
        let numbers: Vec<u64> = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [node, incarnation, number, attachment] = numbers[..] else { return None };
        Some((peer, ConnectionId { node: NodeId(node), incarnation, number }, attachment))
    }

    pub(crate) fn receipt_key(self, part: u16) -> Vec<u8> {
        let mut key = Vec::with_capacity(32);
        key.extend_from_slice(RECEIPT_KEYS.0);
        self.put(&mut key);
        put_varint(&mut key, part.into());
        key
    }

    pub(crate) fn from_receipt_key(key: &[u8]) -> Option<(ConnectionId, u16)> {
        let mut from = Decoder::new(key.strip_prefix(RECEIPT_KEYS.0)?);
        Some((ConnectionId::take(&mut from)?, from.varint()?.try_into().ok()?))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputKind {
    Resume = 1,
    Data = 2,
    End = 3,
}

/// The header of a frame from the entry node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputHead {
    pub(crate) kind: InputKind,
    pub(crate) acknowledged: u64,
    pub(crate) body_bytes: u32,
}

impl InputHead {
    pub(crate) const BYTES: usize = 1 + 8 + 4;

    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        put_u64(out, self.acknowledged);
        put_u32(out, self.body_bytes);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<InputHead> {
        let mut from = Decoder::new(bytes);
        let kind = match from.u8()? {
            1 => InputKind::Resume,
            2 => InputKind::Data,
            3 => InputKind::End,
            _ => return None,
        };
        let head = InputHead { kind, acknowledged: from.u64()?, body_bytes: from.u32()? };
        (head.body_bytes as usize <= 2 * STATE_BYTES_MAX).then_some(head)
    }
}

/// The point from which an entry node can resume a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    /// The input offset up to which replies have arrived.
    pub(crate) answered: u64,
    /// The input offset up to which an earlier session may have executed requests without answering them.
    pub(crate) in_doubt_until: u64,
    /// The state records as of `answered`.
    pub(crate) state: Vec<u8>,
}

impl ResumePoint {
    /// Returns whether no session has done anything for the connection yet.
    pub(crate) fn is_start(&self) -> bool {
        *self == ResumePoint::default()
    }

    /// Appends a RESUME frame.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let mut body = Vec::new();
        put_varint(&mut body, self.in_doubt_until);
        body.extend_from_slice(&self.state);
        InputHead { kind: InputKind::Resume, acknowledged: self.answered, body_bytes: body.len() as u32 }.put(out);
        out.extend_from_slice(&body);
    }

    pub(crate) fn decode(head: InputHead, body: &[u8]) -> Option<ResumePoint> {
        if head.kind != InputKind::Resume {
            return None;
        }
        let mut from = Decoder::new(body);
        let in_doubt_until = from.varint()?;
        Some(ResumePoint { answered: head.acknowledged, in_doubt_until, state: from.rest().to_vec() })
    }
}

/// The header of a frame from the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutputHead {
    pub(crate) flags: u8,
    pub(crate) answered: u64,
    pub(crate) state_bytes: u32,
    pub(crate) reply_bytes: u64,
}

impl OutputHead {
    pub(crate) const BYTES: usize = 1 + 8 + 4 + 8;
    /// The reply length of the frame that carries everything for a replica.
    pub(crate) const ENDLESS: u64 = u64::MAX;

    /// The state records replace all earlier ones.
    pub(crate) const REPLACES_STATE: u8 = 1;
    /// The entry node must acknowledge this frame without waiting for more input.
    pub(crate) const WANTS_ACK: u8 = 2;
    /// The connection cannot be resumed until a frame without this flag arrives.
    pub(crate) const UNRESUMABLE: u8 = 4;
    /// The connection ends after this frame.
    pub(crate) const CLOSES: u8 = 8;
    /// The session ends after this frame, and has executed nothing beyond it.
    pub(crate) const DETACHES: u8 = 16;

    pub(crate) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(OutputHead::BYTES);
        out.push(self.flags);
        put_u64(&mut out, self.answered);
        put_u32(&mut out, self.state_bytes);
        put_u64(&mut out, self.reply_bytes);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<OutputHead> {
        let mut from = Decoder::new(bytes);
        let head =
            OutputHead { flags: from.u8()?, answered: from.u64()?, state_bytes: from.u32()?, reply_bytes: from.u64()? };
        (head.flags < 2 * OutputHead::DETACHES && head.state_bytes as usize <= STATE_BYTES_MAX).then_some(head)
    }
}

/// The word with which nodes offer and request a shared link.
pub(crate) const SHARED_LINK: &str = "shared-link";

/// A request for a shared link, or for the dedicated link of one `stream` on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkRequest {
    pub(crate) link: u64,
    pub(crate) stream: Option<u64>,
}

impl LinkRequest {
    pub(crate) fn encode(self) -> String {
        self.stream.map_or_else(|| self.link.to_string(), |stream| format!("{}.{stream}", self.link))
    }

    pub(crate) fn decode(text: &str) -> Option<LinkRequest> {
        let mut numbers = text.splitn(2, '.').map(str::parse);
        Some(LinkRequest { link: numbers.next()?.ok()?, stream: numbers.next().transpose().ok()? })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Starts a stream with a higher ID than all earlier ones. The body is that of a CLIENT frame.
    Open = 1,
    Data = 2,
    /// The sender has read this many more bytes.
    Credit = 3,
    /// The sender writes no more.
    End = 4,
    /// The sender neither writes nor reads any more.
    Close = 5,
    KeepAlive = 6,
    /// The sender has the stream's dedicated link.
    Connected = 7,
    /// The sender's bytes continue on the dedicated link.
    Moved = 8,
}

/// The header of a frame on a shared link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamHead {
    pub(crate) kind: StreamKind,
    pub(crate) stream: u64,
    pub(crate) bytes: u32,
}

impl StreamHead {
    pub(crate) const BYTES: usize = 1 + 8 + 4;
    pub(crate) const BODY_BYTES_MAX: usize = 32 << 10;

    pub(crate) fn body_bytes(self) -> usize {
        if matches!(self.kind, StreamKind::Open | StreamKind::Data) { self.bytes as usize } else { 0 }
    }

    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        put_u64(out, self.stream);
        put_u32(out, self.bytes);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<StreamHead> {
        let mut from = Decoder::new(bytes);
        let kind = match from.u8()? {
            1 => StreamKind::Open,
            2 => StreamKind::Data,
            3 => StreamKind::Credit,
            4 => StreamKind::End,
            5 => StreamKind::Close,
            6 => StreamKind::KeepAlive,
            7 => StreamKind::Connected,
            8 => StreamKind::Moved,
            _ => return None,
        };
        let head = StreamHead { kind, stream: from.u64()?, bytes: from.u32()? };
        (head.body_bytes() <= StreamHead::BODY_BYTES_MAX).then_some(head)
    }
}

/// The bits of [`Properties::flags`]. Unknown bits are ignored.
pub(crate) mod flag {
    pub(crate) const AUTHENTICATED: u64 = 1;
    pub(crate) const RESP3: u64 = 1 << 1;
    pub(crate) const IN_MULTI: u64 = 1 << 2;
    pub(crate) const MULTI_BROKEN: u64 = 1 << 3;
    pub(crate) const WATCHES: u64 = 1 << 4;
    pub(crate) const REPLIES_OFF: u64 = 1 << 5;
    pub(crate) const SKIPS_REPLY: u64 = 1 << 6;
    pub(crate) const NO_EVICT: u64 = 1 << 7;
    pub(crate) const NO_TOUCH: u64 = 1 << 8;
    pub(crate) const MONITORS: u64 = 1 << 9;
    pub(crate) const CAN_REDIRECT: u64 = 1 << 10;
    pub(crate) const TRACKS: u64 = 1 << 11;
    pub(crate) const BROADCAST: u64 = 1 << 12;
    pub(crate) const NO_LOOP: u64 = 1 << 13;
    pub(crate) const OPT_IN: u64 = 1 << 14;
    pub(crate) const OPT_OUT: u64 = 1 << 15;
    pub(crate) const CACHING: u64 = 1 << 16;
    /// The connection must be closed if it may have missed messages.
    pub(crate) const NEEDS_ALL_MESSAGES: u64 = 1 << 17;
    /// The bits from this one up hold the term whose messages the client has received to the end, or 0.
    pub(crate) const COMPLETED_TERM_SHIFT: u32 = 32;
}

/// The part of a session's state that is always saved as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties {
    pub(crate) flags: u64,
    pub(crate) client_id: u64,
    pub(crate) db: u64,
    /// The number of queued requests from earlier records that remain queued.
    pub(crate) still_queued: u64,
    pub(crate) tracking_redirect: u64,
    pub(crate) user: Vec<u8>,
    pub(crate) name: String,
    pub(crate) lib_name: String,
    pub(crate) lib_version: String,
    pub(crate) tracking_prefixes: Vec<Vec<u8>>,
}

impl Properties {
    pub(crate) fn has(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }

    pub(crate) fn set(&mut self, flag: u64, is_on: bool) {
        self.flags = if is_on { self.flags | flag } else { self.flags & !flag };
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.push(PROPERTIES);
        for number in [self.flags, self.client_id, self.db, self.still_queued, self.tracking_redirect] {
            put_varint(out, number);
        }
        for text in [&self.user[..], self.name.as_bytes(), self.lib_name.as_bytes(), self.lib_version.as_bytes()] {
            put_slice(out, text);
        }
        put_list(out, &self.tracking_prefixes, |out, prefix| put_slice(out, prefix));
    }

    fn take(from: &mut Decoder<'_>) -> Option<Properties> {
        Some(Properties {
            flags: from.varint()?,
            client_id: from.varint()?,
            db: from.varint()?,
            still_queued: from.varint()?,
            tracking_redirect: from.varint()?,
            user: take_bytes(from)?,
            name: take_text(from)?,
            lib_name: take_text(from)?,
            lib_version: take_text(from)?,
            tracking_prefixes: take_list(from, take_bytes)?,
        })
    }
}

/// What a blocking command has resolved when it first blocked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Blocked {
    /// The input offset at which the request ends.
    pub(crate) request_end: u64,
    /// The timeout in cluster time, or 0 if there is none.
    pub(crate) deadline_ms: u64,
    /// Replaced arguments by position, such as the ID for `$` in `XREAD`.
    pub(crate) args: Vec<(u64, Vec<u8>)>,
}

impl Blocked {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.push(BLOCKED);
        put_varint(out, self.request_end);
        put_varint(out, self.deadline_ms);
        put_list(out, &self.args, |out, (at, arg)| {
            put_varint(out, *at);
            put_slice(out, arg);
        });
    }

    fn take(from: &mut Decoder<'_>) -> Option<Blocked> {
        Some(Blocked {
            request_end: from.varint()?,
            deadline_ms: from.varint()?,
            args: take_list(from, |from| Some((from.varint()?, take_bytes(from)?)))?,
        })
    }
}

const PROPERTIES: u8 = 1;
const SUBSCRIBED: u8 = 2;
const UNSUBSCRIBED: u8 = 3;
const NO_SUBSCRIPTIONS: u8 = 4;
const QUEUED: u8 = 5;
const BLOCKED: u8 = 6;

/// Appends a record that starts or ends one subscription.
pub(crate) fn put_subscription(out: &mut Vec<u8>, kind: u8, name: &[u8], is_subscribed: bool) {
    out.extend_from_slice(&[if is_subscribed { SUBSCRIBED } else { UNSUBSCRIBED }, kind]);
    put_slice(out, name);
}

/// Appends records that replace all subscriptions.
pub(crate) fn put_subscriptions(out: &mut Vec<u8>, by_kind: &[BTreeSet<impl AsRef<[u8]>>; 3]) {
    out.push(NO_SUBSCRIPTIONS);
    for (kind, names) in (0..).zip(by_kind) {
        for name in names {
            put_subscription(out, kind, name.as_ref(), true);
        }
    }
}

/// Appends a record for a request queued by `MULTI`.
pub(crate) fn put_queued(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.push(QUEUED);
    put_list(out, args, |out, arg| put_slice(out, arg));
}

/// The session state that results from a log of records.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedState {
    /// `None` if the session is still in its initial state.
    pub(crate) properties: Option<Properties>,
    pub(crate) subscriptions: [BTreeSet<Vec<u8>>; 3],
    pub(crate) queued: Vec<Vec<Vec<u8>>>,
    pub(crate) blocked: Option<Blocked>,
}

impl SavedState {
    pub(crate) fn decode(records: &[u8]) -> Option<SavedState> {
        let mut state = SavedState::default();
        let from = &mut Decoder::new(records);
        while let Some(tag) = from.u8() {
            match tag {
                PROPERTIES => {
                    let properties = Properties::take(from)?;
                    state.queued.truncate(properties.still_queued.try_into().ok()?);
                    state.properties = Some(properties);
                }
                SUBSCRIBED => _ = state.subscriptions.get_mut(usize::from(from.u8()?))?.insert(take_bytes(from)?),
                UNSUBSCRIBED => _ = state.subscriptions.get_mut(usize::from(from.u8()?))?.remove(from.slice()?),
                NO_SUBSCRIPTIONS => state.subscriptions = Default::default(),
                QUEUED => state.queued.push(take_list(from, take_bytes).filter(|args| !args.is_empty())?),
                BLOCKED => state.blocked = Some(Blocked::take(from)?),
                _ => return None,
            }
        }
        Some(state)
    }
}

/// The part number of the marker for a killed client.
pub(crate) const KILLED_PART: u16 = 0;
const COMPLETE: u8 = 1;
const TOO_LARGE: u8 = 2;

/// The replies that were stored with one write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Receipt<'a> {
    /// False if the replies were too large to store.
    pub(crate) is_complete: bool,
    /// The input offset of the last segment.
    pub(crate) answered: u64,
    /// The state records as of that offset.
    pub(crate) state: &'a [u8],
    pub(crate) segments: Vec<(u64, &'a [u8])>,
}

impl Receipt<'_> {
    /// Starts a receipt, to which the caller appends about `segment_bytes` of [segments](put_segment).
    pub(crate) fn begin(state: &[u8], segment_bytes: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + state.len() + segment_bytes);
        out.push(COMPLETE);
        put_slice(&mut out, state);
        out
    }

    /// Encodes a receipt that records only that the input up to `answered` was executed.
    pub(crate) fn too_large(answered: u64) -> Vec<u8> {
        let mut out = vec![TOO_LARGE, 0];
        put_segment(&mut out, answered, &[]);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Receipt<'_>> {
        let mut from = Decoder::new(bytes);
        let kind = from.u8().filter(|kind| [COMPLETE, TOO_LARGE].contains(kind))?;
        let state = from.slice()?;
        let mut segments = Vec::new();
        while !from.is_empty() {
            segments.push((from.varint()?, from.slice()?));
        }
        Some(Receipt { is_complete: kind == COMPLETE, answered: segments.last()?.0, state, segments })
    }
}

/// Appends the replies to the input between the previous segment and `answered`.
pub(crate) fn put_segment(out: &mut Vec<u8>, answered: u64, replies: &[u8]) {
    put_varint(out, answered);
    put_slice(out, replies);
}

/// Returns the length of the leading segments that end at or before the input offset `until`.
pub(crate) fn segment_bytes_until(segments: &[u8], until: u64) -> usize {
    let mut from = Decoder::new(segments);
    let mut bytes = 0;
    while from.varint().is_some_and(|answered| answered <= until) && from.slice().is_some() {
        bytes = from.position();
    }
    bytes
}

/// The name under which a node's status offers to answer [`NodeNotice::WhereAreLibraries`].
pub(crate) const LIBRARY_POSITION: &str = "library-position";

/// A one-way message between nodes, which may be lost.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NodeNotice<'a> {
    WhichAreClosed(Vec<ConnectionId>),
    Closed(Vec<ConnectionId>),
    Script { digest: &'a str, code: &'a [u8], writes: Option<bool>, allows_oom: bool, is_loaded: bool },
    FlushScripts,
    SubscribersMoving(bool),
    AllResumed { term: u64 },
    WhereAreLibraries,
    LibrariesAt { id: ReplicationId, offset: u64 },
}

impl NodeNotice<'_> {
    /// Returns the kind and the data of an ASK frame.
    pub(crate) fn encode(&self) -> (u8, Vec<u8>) {
        let mut out = Vec::new();
        let kind = match self {
            NodeNotice::WhichAreClosed(ids) | NodeNotice::Closed(ids) => {
                put_list(&mut out, ids, |out, id| id.put(out));
                if matches!(self, NodeNotice::WhichAreClosed(_)) { 16 } else { 17 }
            }
            NodeNotice::Script { digest, code, writes, allows_oom, is_loaded } => {
                let bits = [writes.is_some(), *writes == Some(true), *allows_oom, *is_loaded];
                out.push((0..).zip(bits).map(|(bit, is_set)| u8::from(is_set) << bit).sum());
                put_slice(&mut out, digest.as_bytes());
                put_slice(&mut out, code);
                18
            }
            NodeNotice::FlushScripts => 19,
            NodeNotice::SubscribersMoving(true) => 20,
            NodeNotice::SubscribersMoving(false) => 21,
            NodeNotice::AllResumed { term } => {
                put_varint(&mut out, *term);
                21
            }
            NodeNotice::WhereAreLibraries => 22,
            NodeNotice::LibrariesAt { id, offset } => {
                out.extend(id.0);
                put_varint(&mut out, *offset);
                23
            }
        };
        (kind, out)
    }

    pub(crate) fn decode(kind: u8, data: &[u8]) -> Option<NodeNotice<'_>> {
        let mut from = Decoder::new(data);
        match kind {
            16 => take_list(&mut from, ConnectionId::take).map(NodeNotice::WhichAreClosed),
            17 => take_list(&mut from, ConnectionId::take).map(NodeNotice::Closed),
            18 => {
                let flags = from.u8()?;
                let [has_shebang, writes, allows_oom, is_loaded] = [1, 2, 4, 8].map(|bit| flags & bit != 0);
                let digest = str::from_utf8(from.slice()?).ok()?;
                let writes = has_shebang.then_some(writes);
                Some(NodeNotice::Script { digest, code: from.slice()?, writes, allows_oom, is_loaded })
            }
            19 => Some(NodeNotice::FlushScripts),
            21 if !data.is_empty() => Some(NodeNotice::AllResumed { term: from.varint()? }),
            20 | 21 => Some(NodeNotice::SubscribersMoving(kind == 20)),
            22 => Some(NodeNotice::WhereAreLibraries),
            23 => {
                let id = ReplicationId(from.take(size_of::<ReplicationId>())?.try_into().ok()?);
                Some(NodeNotice::LibrariesAt { id, offset: from.varint()? })
            }
            _ => None,
        }
    }
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_varint(out, items.len() as u64);
    for item in items {
        put(out, item);
    }
}

fn take_list<T>(from: &mut Decoder<'_>, take: impl Fn(&mut Decoder<'_>) -> Option<T>) -> Option<Vec<T>> {
    (0..from.varint()?).map(|_| take(from)).collect()
}

fn take_bytes(from: &mut Decoder<'_>) -> Option<Vec<u8>> {
    from.slice().map(<[u8]>::to_vec)
}

fn take_text(from: &mut Decoder<'_>) -> Option<String> {
    String::from_utf8(take_bytes(from)?).ok()
}

/// Passes `bytes` to every decoder for resumable connections, for fuzzing. Returns how many of them accept it.
///
/// # Panics
/// Panics if a decoded value changes when it is encoded and decoded again.
pub fn check_resume_formats(bytes: &[u8]) -> usize {
    let input = InputHead::decode(bytes).inspect(|head| {
        let mut again = Vec::new();
        head.put(&mut again);
        assert!(bytes.starts_with(&again));
        if let Some(point) = ResumePoint::decode(*head, &bytes[InputHead::BYTES..]) {
            point.put(&mut again);
            assert_eq!(ResumePoint::decode(*head, &again[2 * InputHead::BYTES..]), Some(point));
        }
    });
    let output = OutputHead::decode(bytes).inspect(|head| assert!(bytes.starts_with(&head.encode())));
    let stream = StreamHead::decode(bytes).inspect(|head| {
        let mut again = Vec::new();
        head.put(&mut again);
        assert!(bytes.starts_with(&again));
    });

    let state = SavedState::decode(bytes).inspect(|state| {
        let mut again = Vec::new();
        if let Some(properties) = &state.properties {
            properties.put(&mut again);
        }
        put_subscriptions(&mut again, &state.subscriptions);
        for args in &state.queued {
            put_queued(&mut again, &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        if let Some(blocked) = &state.blocked {
            blocked.put(&mut again);
        }
        assert_eq!(SavedState::decode(&again).as_ref(), Some(state));
    });

    let receipt = Receipt::decode(bytes).inspect(|receipt| {
        let mut again = Receipt::begin(receipt.state, 0);
        for (answered, replies) in &receipt.segments {
            put_segment(&mut again, *answered, replies);
        }
        assert!(Receipt::decode(&again).is_some_and(|again| again.segments == receipt.segments));
    });
    let key = ConnectionId::from_receipt_key(bytes).inspect(|(id, part)| {
        assert_eq!(ConnectionId::from_receipt_key(&id.receipt_key(*part)), Some((*id, *part)));
    });
    let peer = str::from_utf8(bytes).ok().and_then(ConnectionId::from_peer).inspect(|(peer, id, attachment)| {
        assert_eq!(ConnectionId::from_peer(&id.with_peer(peer, *attachment)), Some((*peer, *id, *attachment)));
    });
    let link = str::from_utf8(bytes).ok().and_then(LinkRequest::decode).inspect(|request| {
        assert_eq!(LinkRequest::decode(&request.encode()), Some(*request));
    });
    let notice = bytes.split_first().and_then(|(kind, data)| NodeNotice::decode(*kind, data)).inspect(|notice| {
        let (kind, data) = notice.encode();
        assert_eq!(NodeNotice::decode(kind, &data).as_ref(), Some(notice));
    });

    let frames =
        [input.is_some(), output.is_some(), stream.is_some(), peer.is_some(), link.is_some(), notice.is_some()];
    frames.into_iter().chain([state.is_some(), receipt.is_some(), key.is_some()]).map(usize::from).sum()
}
