//! [`StreamPosition`] and [`History`] record how much of which replication stream the dataset has applied.
//!
//! They are stored in the key range for collection elements, under an epoch (database generation number) that no
//! database uses. Each batch writes the position atomically with its data, so the two agree after a crash. A release
//! without replication deletes both records on open, which forces a full resync so that replicas miss nothing.
//!
//! | store key | value |
//! |---|---|
//! | `02 FFFFFFFF "p"` | version u8 = 1, offset u64, database u32 that the stream has selected there |
//! | `02 FFFFFFFF "h"` | version u8 = 1, ID count u8, IDs newest first (20 bytes, end u64), optional master `host port` |
//! | `02 FFFFFFFF "o"` | version u8 = 1, sequence number u64 of the last `REPLICAOF` applied by this cluster group |
//! | `02 FFFFFFFF "f"` | version u8 = 1, number u64 of the `REPLICAOF` that permits any resync or 0, optional master's cluster ID u64 |
//! | `02 FFFFFFFF "P"` | like `"p"`, for the stream that a cluster sends to its replicas |
//! | `02 FFFFFFFF "H"` | cluster ID u64, Raft term u64 of the leader that wrote that stream, then like `"h"` |
//!
//! Integers are little-endian. The current ID has no end offset yet and stores 0, while all other end offsets are at
//! least 1. A malformed record means that the dataset belongs to no known stream. A master whose stream has ended keeps
//! a history without a position, whose current ID is all zeros, as proof that its data still contains that stream.
//!
//! **Invariant:** a dataset at offset `n` is a prefix of this stream if and only if its ID is the current one, or a
//! previous one that ends at or after `n`. **Checked by** `previous_id_ends_where_next_begins` and
//! `resume_needs_a_known_id`.

use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use std::fmt;

/// The epoch reserved for replication records. It is never assigned to a database.
pub const EPOCH: u32 = u32::MAX;
/// Store key of the [`StreamPosition`].
pub const POSITION_KEY: &[u8] = b"\x02\xff\xff\xff\xffp";
/// Store key of the [`History`].
pub const HISTORY_KEY: &[u8] = b"\x02\xff\xff\xff\xffh";
/// Store key for the last applied `REPLICAOF` sequence number; see [`encode_order`].
pub const ORDER_KEY: &[u8] = b"\x02\xff\xff\xff\xffo";
/// Store key for the origin of a cluster group's replicated data. Releases up to 0.4.0 ignore it.
pub(crate) const FOLLOWED_KEY: &[u8] = b"\x02\xff\xff\xff\xfff";
/// Store keys of a cluster's outgoing stream. Releases up to 0.3.0 ignore them.
pub(crate) const CLUSTER_POSITION_KEY: &[u8] = b"\x02\xff\xff\xff\xffP";
pub(crate) const CLUSTER_HISTORY_KEY: &[u8] = b"\x02\xff\xff\xff\xffH";
/// Maximum number of previous IDs in a history.
pub const FORMER_IDS_MAX: usize = 8;

const VERSION: u8 = 1;
const ID_BYTES: usize = 20;
/// The current ID of a history whose stream has ended.
const ENDED: ReplicationId = ReplicationId([0; ID_BYTES]);

/// A replication ID, written as 40 hexadecimal digits in the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationId(pub [u8; ID_BYTES]);

impl ReplicationId {
    /// Generates an ID, using `next` as the source of randomness.
    pub fn random(mut next: impl FnMut() -> u64) -> ReplicationId {
        let mut bytes = Vec::with_capacity(24);
        for _ in 0..3 {
            put_u64(&mut bytes, next());
        }
        ReplicationId(*bytes.first_chunk().expect("three numbers have 24 bytes"))
    }

    /// Parses an ID from 40 hexadecimal digits.
    pub fn parse(text: &[u8]) -> Option<ReplicationId> {
        let mut id = [0; ID_BYTES];
        hex::decode_to_slice(text, &mut id).ok()?;
        Some(ReplicationId(id))
    }
}

impl fmt::Display for ReplicationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A dataset's position in the replication stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamPosition {
    /// The number of stream bytes applied to the dataset.
    pub offset: u64,
    /// The database selected at that offset.
    pub database: u32,
}

impl StreamPosition {
    /// Encodes the position.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(13);
        out.push(VERSION);
        put_u64(&mut out, self.offset);
        put_u32(&mut out, self.database);
        out
    }

    /// Decodes a position; `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<StreamPosition> {
        let mut decoder = Decoder::new(bytes);
        decoder.u8().filter(|&version| version == VERSION)?;
        let position = StreamPosition { offset: decoder.u64()?, database: decoder.u32()? };
        decoder.is_empty().then_some(position)
    }
}

/// Encodes the sequence number of the last `REPLICAOF` that a cluster group applied.
pub fn encode_order(number: u64) -> Vec<u8> {
    let mut out = vec![VERSION];
    put_u64(&mut out, number);
    out
}

/// Decodes a `REPLICAOF` sequence number, or returns `None` if it is malformed.
pub fn decode_order(bytes: &[u8]) -> Option<u64> {
    let mut decoder = Decoder::new(bytes);
    decoder.u8().filter(|&version| version == VERSION)?;
    let order = decoder.u64()?;
    decoder.is_empty().then_some(order)
}

/// A previous replication ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerId {
    /// The replication ID.
    pub id: ReplicationId,
    /// The offset up to which the stream with this ID matches the current stream.
    pub end: u64,
}

/// A stream's current and previous replication IDs, and the master that it is replicated from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The current ID.
    pub id: ReplicationId,
    /// Up to [`FORMER_IDS_MAX`] previous IDs, newest first.
    pub former: Vec<FormerId>,
    /// The master's host and port, or `None` if this server is a master.
    pub master: Option<(String, u16)>,
}

impl History {
    /// Creates a history with no previous IDs and no master.
    pub fn new(id: ReplicationId) -> History {
        History { id, former: Vec::new(), master: None }
    }

    /// Switches to a new replication ID at `offset`, the dataset's current position. Earlier IDs end there at the
    /// latest.
    ///
    /// # Panics
    /// Panics if `offset` is 0.
    pub fn succeed(&mut self, id: ReplicationId, offset: u64) {
        assert!(offset > 0, "a stream begins at offset 1 or later");
        if id == self.id {
            return;
        }
        for former in &mut self.former {
            former.end = former.end.min(offset);
        }
        self.former.insert(0, FormerId { id: self.id, end: offset });
        self.former.retain(|former| former.id != id);
        // A master in a crash loop must not push out the ID that its replicas have with IDs that got no writes.
        if self.former.len() > FORMER_IDS_MAX
            && let Some(at) = self.former[1..].array_windows().position(|[later, earlier]| later.end == earlier.end)
        {
            self.former.remove(at + 1);
        }
        self.former.truncate(FORMER_IDS_MAX);
        self.id = id;
    }

    /// Returns the history to keep once a master's stream has ended at `offset`.
    pub(crate) fn ended(mut self, offset: u64) -> History {
        self.succeed(ENDED, offset);
        self
    }

    /// Returns whether this history comes from [`ended`](Self::ended).
    pub(crate) fn is_ended(&self) -> bool {
        self.id == ENDED && self.master.is_none() && !self.former.is_empty()
    }

    /// Returns whether stream `id` up to `offset` is a prefix of this stream. For the current ID, the caller must check
    /// the end offset itself.
    pub fn includes(&self, id: ReplicationId, offset: u64) -> bool {
        id == self.id || self.former.iter().any(|former| former.id == id && offset <= former.end)
    }

    /// Returns the ID by which another server most likely knows the data at `offset`. A master gets a new ID on every
    /// start, so this is the previous ID until something is written under the current one.
    pub fn known_id(&self, offset: u64) -> ReplicationId {
        self.former.first().filter(|former| offset <= former.end).map_or(self.id, |former| former.id)
    }

    /// Encodes the history.
    ///
    /// # Panics
    /// If there are more than [`FORMER_IDS_MAX`] previous IDs.
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.former.len() <= FORMER_IDS_MAX);
        let mut out = vec![VERSION, 1 + self.former.len() as u8];
        out.extend_from_slice(&self.id.0);
        put_u64(&mut out, 0);
        for former in &self.former {
            out.extend_from_slice(&former.id.0);
            put_u64(&mut out, former.end);
        }
        if let Some((host, port)) = &self.master {
            out.extend_from_slice(format!("{host} {port}").as_bytes());
        }
        out
    }

    /// Decodes a history; `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<History> {
        let mut decoder = Decoder::new(bytes);
        decoder.u8().filter(|&version| version == VERSION)?;
        let count = usize::from(decoder.u8()?);
        let mut entry = || Some((ReplicationId(*decoder.take(ID_BYTES)?.first_chunk()?), decoder.u64()?));
        let (id, current_end) = entry()?;
        if current_end != 0 || count > 1 + FORMER_IDS_MAX {
            return None;
        }

        let former = (1..count).map(|_| entry().filter(|(_, end)| *end > 0).map(|(id, end)| FormerId { id, end }));
        let former = former.collect::<Option<Vec<_>>>()?;
        let master = match decoder.rest() {
            b"" => None,
            name => Some(parse_master(name)?),
        };
        (count > 0).then_some(History { id, former, master })
    }
}

pub(super) fn parse_master(name: &[u8]) -> Option<(String, u16)> {
    let (host, digits) = std::str::from_utf8(name).ok()?.rsplit_once(' ')?;
    let port: u16 = digits.parse().ok()?;
    (!host.is_empty() && port.to_string() == digits).then(|| (host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(byte: u8) -> ReplicationId {
        ReplicationId([byte; ID_BYTES])
    }

    #[test]
    fn restarts_without_writes_keep_the_last_id_that_had_some() {
        let mut history = History::new(id(1));
        for byte in 2..40 {
            history.succeed(id(byte), 100);
        }
        assert!(history.includes(id(1), 100) && history.includes(id(38), 100));
    }

    #[test]
    fn golden_bytes() {
        let position = StreamPosition { offset: 0x0102, database: 3 };
        assert_eq!(position.encode(), b"\x01\x02\x01\0\0\0\0\0\0\x03\0\0\0");
        assert_eq!(StreamPosition::decode(&position.encode()), Some(position));
        assert_eq!(encode_order(0x0102), b"\x01\x02\x01\0\0\0\0\0\0");
        assert_eq!(decode_order(&encode_order(7)), Some(7));
        let history = History {
            id: id(b'a'),
            former: vec![FormerId { id: id(b'b'), end: 9 }],
            master: Some(("db.example".to_owned(), 6379)),
        };
        let bytes =
            b"\x01\x02aaaaaaaaaaaaaaaaaaaa\0\0\0\0\0\0\0\0bbbbbbbbbbbbbbbbbbbb\x09\0\0\0\0\0\0\0db.example 6379";
        assert_eq!(history.encode(), bytes);
        assert_eq!(History::decode(bytes), Some(history));
    }

    #[test]
    fn id_is_forty_digits() {
        let text = "00ff".repeat(10);
        assert_eq!(ReplicationId::parse(text.as_bytes()).unwrap().to_string(), text);
        for invalid in ["", "?", &text[1..], &format!("{text}0"), &text.replace('f', "g")] {
            assert_eq!(ReplicationId::parse(invalid.as_bytes()), None);
        }
    }

    #[test]
    fn previous_id_ends_where_next_begins() {
        let mut history = History::new(id(1));
        history.succeed(id(2), 100);
        history.succeed(id(3), 300);
        assert!(history.includes(id(3), 999) && history.includes(id(2), 300) && history.includes(id(1), 100));
        assert_eq!([300, 301].map(|offset| history.known_id(offset)), [id(2), id(3)]);
        assert!(!history.includes(id(2), 301) && !history.includes(id(1), 101) && !history.includes(id(4), 1));
        // Simulate a power loss that discarded everything after offset 50.
        history.succeed(id(4), 50);
        assert!(history.includes(id(1), 50) && !history.includes(id(1), 51) && !history.includes(id(2), 51));
    }

    #[test]
    fn history_forgets_the_oldest_id() {
        let mut history = History::new(id(0));
        for byte in 1..=9 {
            history.succeed(id(byte), u64::from(byte));
        }
        assert_eq!(history.former.len(), FORMER_IDS_MAX);
        assert!(history.includes(id(1), 1) && !history.includes(id(0), 1));
        assert_eq!(History::decode(&history.encode()), Some(history));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes: Vec<u8>) {
            if let Some(position) = StreamPosition::decode(&bytes) {
                prop_assert_eq!(position.encode(), &bytes[..]);
            }
            if let Some(history) = History::decode(&bytes) {
                prop_assert_eq!(history.encode(), bytes);
            }
        }
    }
}
