//! Format of REQUEST and REPLY frames. Integers are little-endian.
//!
//! A REQUEST is a cluster-wide operation sent by a node or a joining server after its HELLO. It holds a [`RequestKind`]
//! (1) and a payload. The peer answers with a REPLY, which holds a status (1: 0 done, 1 refused, 2 redirect) and a
//! payload. A refusal carries a message for the operator, and a redirect carries the ID of the responsible node (8).
//! The connection can be reused for more requests. A *cut* is a consistent snapshot across all groups, taken for a
//! backup.
//!
//! | kind | bytes | reply |
//! |---|---|---|
//! | 1 join | text: a random number in hexadecimal, a space, the sender's address | the lines of its file `MEMBER` |
//! | 2 forget | the node name | the metadata revision (8) |
//! | 3 setting | text: a name, and a space and the value unless it is removed | the same |
//! | 4 libraries | the revision (8) of the libraries being changed, then an [entry](crate::cluster::format) | the same |
//! | 5 keys | the cut ID (16), 1 to compress (1), groups (4 each, from 0) | several: see [`KeysReply`] |
//! | 6 invite | text: the sender's address | nothing |
//! | 7 users | the revision (8) being changed, 0 if no users are shared yet, then ACL lines | the metadata revision (8) |
//! | 8 lease | a node (8), and the revision of the metadata (8) whose users, functions and settings it has | the same |
//! | 9 metadata | the sender's library revision (8) | an entry with the metadata keys, and the libraries if newer |
//! | 10 relay | a request for the receiver to forward to the meta group leader | the leader's reply |
//! | 11 together | length-prefixed (4) requests of kinds 3 and 7, applied atomically | the metadata revision (8) |
//! | 12 cut | the step (1: 5 mark, 7 release, 8 forget), then the cut ID (16) | the marked groups (4 each, from 0) |
//!
//! Kinds 8 and above may only be sent to nodes that support protocol version 6.
//!
//! Example: the refusal `no` is `01 6e6f`.

use ::bytes::Bytes;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_env::NodeId;

/// The request type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Admits the sender to the cluster.
    Join = 1,
    /// Removes a node.
    Forget = 2,
    /// Changes a cluster-wide setting.
    Setting = 3,
    /// Changes the function libraries.
    Libraries = 4,
    /// Asks for the keys of some groups at a consistent cut, for a backup.
    Keys = 5,
    /// Invites a server that is not in a cluster yet to join the sender's.
    Invite = 6,
    /// Replaces the users of all nodes.
    Users = 7,
    /// Requests a lease on the latest metadata revision. No later change is acknowledged until the node has received it
    /// or a few seconds have passed.
    Lease = 8,
    /// Asks for the receiver's copy of the metadata.
    Metadata = 9,
    /// Forwards a request to a leader that the sender cannot reach.
    Relay = 10,
    /// Makes several changes atomically.
    Together = 11,
    /// Runs one step of a consistent cut. The payload is the step (one byte) followed by the cut ID, and the reply
    /// lists the groups that were marked.
    Cut = 12,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request succeeded. The payload depends on its kind.
    Done(Bytes),
    /// The request was refused, with a message for the operator.
    Refused(String),
    /// The request must be sent to this other node.
    Elsewhere(NodeId),
}

/// Encodes a REQUEST body.
pub fn encode_request(kind: RequestKind, data: &[u8]) -> Vec<u8> {
    [&[kind as u8], data].concat()
}

/// Decodes a REQUEST body. Returns `None` if the kind is unknown.
pub fn decode_request(body: &[u8]) -> Option<(RequestKind, &[u8])> {
    use RequestKind::{Cut, Forget, Invite, Join, Keys, Lease, Libraries, Metadata, Relay, Setting, Together, Users};
    let (kind, data) = body.split_first()?;
    let all = [Join, Forget, Setting, Libraries, Keys, Invite, Users, Lease, Metadata, Relay, Together, Cut];
    let known = all.into_iter().find(|known| *known as u8 == *kind);
    known.map(|kind| (kind, data))
}

/// Encodes a [`RequestKind::Together`] payload.
pub fn encode_together(requests: &[(RequestKind, Vec<u8>)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (kind, data) in requests {
        put_u32(&mut out, u32::try_from(1 + data.len()).unwrap_or(u32::MAX));
        out.extend(encode_request(*kind, data));
    }
    out
}

/// Decodes a batch of requests. Returns `None` if it is malformed.
pub fn decode_together(data: &[u8]) -> Option<Vec<(RequestKind, &[u8])>> {
    let mut from = Decoder::new(data);
    let mut requests = Vec::new();
    while !from.is_empty() {
        let len = from.u32()? as usize;
        requests.push(decode_request(from.take(len)?)?);
    }
    Some(requests)
}

impl Outcome {
    /// Encodes a REPLY body.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Outcome::Done(data) => [&[0], &data[..]].concat(),
            Outcome::Refused(text) => [&[1], text.as_bytes()].concat(),
            Outcome::Elsewhere(node) => [&[2], &node.0.to_le_bytes()[..]].concat(),
        }
    }

    /// Decodes a REPLY body. Returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Outcome> {
        let (outcome, data) = body.split_first()?;
        match outcome {
            0 => Some(Outcome::Done(Bytes::copy_from_slice(data))),
            1 => Some(Outcome::Refused(std::str::from_utf8(data).ok()?.to_owned())),
            2 => Some(Outcome::Elsewhere(NodeId(Decoder::new(data).u64()?))),
            _ => None,
        }
    }
}

/// A reply to [`RequestKind::Keys`]. Variants are sent in the order listed, and the first byte is the tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeysReply<'b> {
    /// Tag 0: the approximate key count (8), the number of keys with a TTL (8), and 1 if any hash field has a TTL,
    /// otherwise 0 (1).
    Summary(u64, u64, bool),
    /// Tag 1: the next chunk of keys, in RDB format.
    Part(&'b [u8]),
    /// Tag 2: the final key count (8). This is the last reply.
    End(u64),
}

impl KeysReply<'_> {
    /// Encodes the reply as an [`Outcome::Done`] payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match *self {
            KeysReply::Summary(keys, expires, expires_fields) => {
                out.push(0);
                for number in &[keys, expires] {
                    put_u64(&mut out, *number);
                }
                out.push(expires_fields.into());
            }
            KeysReply::Part(bytes) => out = [&[1], bytes].concat(),
            KeysReply::End(keys) => {
                out.push(2);
                put_u64(&mut out, keys);
            }
        }
        out
    }

    /// Decodes a reply. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<KeysReply<'_>> {
        let mut from = Decoder::new(bytes);
        match from.u8()? {
            0 => Some(KeysReply::Summary(from.u64()?, from.u64()?, from.u8()? == 1)),
            1 => Some(KeysReply::Part(from.rest())),
            2 => Some(KeysReply::End(from.u64()?)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_replies_round_trip() {
        assert_eq!(
            decode_request(&encode_request(RequestKind::Forget, b"id")),
            Some((RequestKind::Forget, &b"id"[..]))
        );
        assert_eq!((decode_request(b""), decode_request(b"\x63id")), (None, None));
        let together = encode_together(&[(RequestKind::Setting, b"a 1".to_vec()), (RequestKind::Users, Vec::new())]);
        assert_eq!(
            decode_together(&together).unwrap(),
            [(RequestKind::Setting, &b"a 1"[..]), (RequestKind::Users, b"")]
        );
        assert_eq!(decode_together(&together[..together.len() - 1]), None);
        let done = Outcome::Done(Bytes::from_static(b"4"));
        let refused = Outcome::Refused("too few".to_owned());
        for outcome in [done, refused, Outcome::Elsewhere(NodeId(3))] {
            assert_eq!(Outcome::decode(&outcome.encode()), Some(outcome));
        }

        assert_eq!((Outcome::decode(b""), Outcome::decode(b"\x02\x01")), (None, None));
        assert_eq!(Outcome::Refused("no".to_owned()).encode(), [0x01, 0x6e, 0x6f]);
        for reply in [KeysReply::Summary(9, 2, true), KeysReply::Part(b"keys"), KeysReply::End(9)] {
            assert_eq!(KeysReply::decode(&reply.encode()), Some(reply));
        }
    }
}
