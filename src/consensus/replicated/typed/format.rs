//! The keys of typed maps, and the request that changes their catalog records.
//!
//! These [user keys](crate::replicated::format) follow the prefix `ff 61 69 64 62 2d 6d 61 70 73 00` (`\xffaidb-maps\0`):
//!
//! | key | value |
//! |---|---|
//! | nothing | `MARKER`, which reserves the prefix |
//! | 0, the map's name | its [record](aidb_engine::typed::external::ExternalRecord) |
//! | 1, the length of the name (1), the name, the row's key | the row's value |
//!
//! A command whose name is the byte `fe`, which is not valid UTF-8, carries an [`Envelope`] as its argument: a flag (1)
//! for `keeps_lifetime`, a varint count, a name and a record (two slices) for each map, and then another request.
//!
//! A typed command is an ordinary one whose name is `<name> v<version> (<argument's codec ID> -> <reply's codec ID>)`.
//! Its argument and reply are each a [`Message`]: a hash of that name (8), the sender's shape (a slice), and the value.
//!
//! The first map also adds the store key `\0featuretyped-maps`. Releases up to 0.4.0, whose untyped calls would read and
//! delete the maps, refuse a directory, entry or snapshot that has it.

use crate::replicated::format::{Request, malformed};
use aidb_engine::base::Result;
use aidb_engine::base::coding::{Decoder, put_slice, put_u64, put_varint};
use aidb_engine::base::hash::hash64;

/// The half-open range of store keys that maps reserve.
pub(crate) const MAP_KEYS: (&[u8], &[u8]) = (b"k\xffaidb-maps\0", b"k\xffaidb-maps\x01");
pub(crate) const RECORD_KEYS: (&[u8], &[u8]) = (b"k\xffaidb-maps\0\0", ROW_KEYS);
/// The prefix of the rows of all maps.
pub(crate) const ROW_KEYS: &[u8] = b"k\xffaidb-maps\0\x01";
pub(crate) const MARKER: &[u8] = b"aidb typed maps 1";
/// The name of the command that carries an [`Envelope`].
const ENVELOPE: &[u8] = b"\xfe";

pub(crate) fn record_key(map: &str) -> Vec<u8> {
    [RECORD_KEYS.0, map.as_bytes()].concat()
}

/// Returns the name of the map in a [`record_key`].
pub(crate) fn map_of_record(key: &[u8]) -> Result<&str> {
    let name = key.strip_prefix(RECORD_KEYS.0).and_then(|name| str::from_utf8(name).ok());
    name.ok_or_else(|| malformed("the name of a map"))
}

/// Returns the start of the store keys of a map's rows. Its name has at most 255 bytes.
pub(crate) fn row_prefix(map: &str) -> Vec<u8> {
    [ROW_KEYS, &[map.len() as u8], map.as_bytes()].concat()
}

pub(crate) fn command_name(name: &str, version: u32, [argument, reply]: [String; 2]) -> String {
    format!("{name} v{version} ({argument} -> {reply})")
}

/// The argument or reply of a typed command.
#[derive(Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// Describes the sender's type, if the codec could misread another.
    pub shape: &'a [u8],
    /// The encoded value.
    pub value: &'a [u8],
}

impl<'a> Message<'a> {
    /// Encodes the message for the command with this full `name`.
    pub fn encode(&self, name: &str) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + self.shape.len() + self.value.len());
        put_u64(&mut out, hash64(name.as_bytes(), 0));
        put_slice(&mut out, self.shape);
        out.extend_from_slice(self.value);
        out
    }

    /// Returns `None` unless `bytes` are a message of the command with this full `name`.
    pub fn decode(name: &str, bytes: &'a [u8]) -> Option<Message<'a>> {
        let mut from = Decoder::new(bytes);
        from.u64().filter(|hash| *hash == hash64(name.as_bytes(), 0))?;
        Some(Message { shape: from.slice()?, value: from.rest() })
    }
}

/// What a typed write adds to the request inside it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The records to merge into the catalog, atomically with the request. Each map has at most one.
    pub(crate) records: Vec<(&'a str, &'a [u8])>,
    /// Whether a compare-and-set leaves the key's deadline and lease as they are.
    pub(crate) keeps_lifetime: bool,
}

impl<'a> Envelope<'a> {
    /// Returns the request that carries the encoded `inner` one, which is that one if there is nothing to add.
    pub fn around(&self, inner: Vec<u8>) -> Vec<u8> {
        if self.records.is_empty() && !self.keeps_lifetime {
            return inner;
        }

        let mut argument = vec![self.keeps_lifetime.into()];
        put_varint(&mut argument, self.records.len() as u64);
        for (map, record) in &self.records {
            put_slice(&mut argument, map.as_bytes());
            put_slice(&mut argument, record);
        }
        argument.extend(inner);
        Request::Command { name: ENVELOPE, once: None, argument: &argument }.encode()
    }

    /// Splits a request into its envelope, which is usually empty, and the request inside.
    ///
    /// # Errors
    /// Fails if the envelope is malformed.
    pub fn open(request: Request<'a>) -> Result<(Envelope<'a>, Request<'a>)> {
        let Request::Command { name: ENVELOPE, argument, .. } = request else {
            return Ok((Envelope::default(), request));
        };
        Envelope::decode(&mut Decoder::new(argument)).ok_or_else(|| malformed("a write to a typed map"))
    }

    fn decode(from: &mut Decoder<'a>) -> Option<(Envelope<'a>, Request<'a>)> {
        let keeps_lifetime = from.u8()? != 0;
        let mut records = Vec::new();
        for _ in 0..from.varint()? {
            let map = str::from_utf8(from.slice()?).ok().filter(|map| u8::try_from(map.len()).is_ok())?;
            records.push((map, from.slice()?));
        }
        let inner = Request::take(from).filter(|inner| *inner != Request::Begin && !inner.is_read())?;
        from.is_empty().then_some((Envelope { records, keeps_lifetime }, inner))
    }
}
