//! Streams values between files and databases.
//!
//! The sender passes a value's [`Shape`] followed by its [`Piece`]s in order, so the receiver only needs memory for one
//! piece at a time. `DUMP`, `RESTORE`, snapshots and file loading all share this representation, so each data type
//! implements it only once.
//!
//! | kind | pieces |
//! |---|---|
//! | string | `Text`, one or more |
//! | list, set | `Item` for each element or member |
//! | sorted set | `Scored` for each member |
//! | hash | `Field` for each field |
//! | stream | `Entry` for each entry, `Stream`, then for each group `Group`, the `Pending` of no consumer, and its `Consumer`s, each followed by its `Pending` |

use super::rdb::module::{Field, ModuleHead};
use aidb_engine::base::Error;

/// The type of a value.
#[expect(missing_docs, reason = "each is the type of that name")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    String,
    List,
    Set,
    Zset,
    Hash,
    Stream,
}

/// A value's type and size, which are known before its first piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The type.
    pub kind: Kind,
    /// The length in bytes for a string, and otherwise the number of elements, members, fields or entries.
    pub len: u64,
    /// The earliest hash field expiry, if any, in milliseconds since 1970.
    pub first_expiry: Option<u64>,
}

/// A stream entry ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Milliseconds since 1970.
    pub ms: u64,
    /// The sequence number within the millisecond.
    pub seq: u64,
}

/// A stream's metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The last ID generated.
    pub last: StreamId,
    /// The highest deleted entry ID.
    pub max_deleted: StreamId,
    /// The number of entries ever added.
    pub added: u64,
}

/// One unit of a streamed value, such as a string chunk, an element or a hash field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Piece<'p> {
    /// The next bytes of a string.
    Text(&'p [u8]),
    /// A list element or set member.
    Item(&'p [u8]),
    /// A score, which is never NaN, and its sorted set member.
    Scored(f64, &'p [u8]),
    /// A hash field.
    Field {
        /// The field name.
        name: &'p [u8],
        /// The field value.
        value: &'p [u8],
        /// The field's expiry, in milliseconds since 1970.
        expiry: Option<u64>,
    },
    /// A stream entry: its ID, and alternating field names and values.
    Entry(StreamId, &'p [&'p [u8]]),
    /// The stream's metadata, which follows its last entry.
    Stream(StreamState),
    /// A consumer group.
    Group {
        /// The group name.
        name: &'p [u8],
        /// The last delivered entry ID.
        last: StreamId,
        /// The number of entries read, if known.
        read: Option<u64>,
    },
    /// A consumer in the preceding group.
    Consumer {
        /// The consumer name.
        name: &'p [u8],
        /// When the consumer last made a request, in milliseconds since 1970.
        seen_ms: u64,
        /// When the consumer last received an entry.
        active_ms: Option<u64>,
    },
    /// An entry that was delivered to the preceding consumer but not acknowledged. Entries that come before a group's
    /// first consumer are unowned.
    Pending {
        /// The entry ID.
        id: StreamId,
        /// When the entry was last delivered, in milliseconds since 1970.
        delivered_ms: u64,
        /// The delivery count.
        count: u64,
    },
}

/// The error returned by a receiver that cannot accept an item.
#[derive(Clone, Debug)]
pub enum PieceError {
    /// The data is invalid. The text gives the reason, and the reader adds the offset.
    Wrong(String),
    /// The receiver failed for another reason, such as an I/O error.
    Failed(Error),
}

impl From<Error> for PieceError {
    fn from(error: Error) -> PieceError {
        PieceError::Failed(error)
    }
}

/// The result of passing an item to a receiver.
pub type PieceResult = std::result::Result<(), PieceError>;

/// A key in a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Head<'h> {
    /// The database index.
    pub db: u64,
    /// The key name.
    pub key: &'h [u8],
    /// The key's expiry, in milliseconds since 1970.
    pub expiry: Option<u64>,
    /// The value type.
    pub kind: Kind,
}

/// A key's eviction metadata. A snapshot stores at most the metric that its server's eviction policy uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUse {
    /// Seconds since the key was last accessed, for LRU.
    pub idle_seconds: Option<u32>,
    /// The logarithmic access counter, for LFU.
    pub frequency: Option<u8>,
}

/// Receives a snapshot's contents in file order. They should only take effect if the whole snapshot is accepted.
pub trait Content {
    /// Reports that the reader is skipping `what`, which has no equivalent here.
    fn omitted(&mut self, what: &str) -> PieceResult {
        aidb_engine::base::logging::warn!("skipping {what}");
        Ok(())
    }

    /// Receives an auxiliary field, such as `redis-ver` or `repl-id`. Ignored by default.
    ///
    /// # Errors
    /// Same as [`library`](Self::library).
    fn about(&mut self, name: &[u8], value: &[u8]) -> PieceResult {
        let _ = (name, value);
        Ok(())
    }
    /// Receives a function library's source code.
    ///
    /// # Errors
    /// Returning an error from this or any of the following methods aborts the load.
    fn library(&mut self, code: &[u8]) -> PieceResult;
    /// Selects the database for the following keys. A database may be selected more than once.
    fn database(&mut self, db: u64) -> PieceResult;
    /// Receives the next key's file offset, for use in errors. Ignored by default.
    fn offset(&mut self, offset: u64) {
        let _ = offset;
    }
    /// Receives a database's key count, which is only a hint. Ignored by default.
    fn size(&mut self, db: u64, keys: u64) {
        let _ = (db, keys);
    }
    /// Receives the next key's eviction metadata, if the snapshot has any. Ignored by default.
    fn key_use(&mut self, used: KeyUse) {
        let _ = used;
    }
    /// Starts a key.
    fn key(&mut self, head: Head<'_>) -> PieceResult;
    /// Receives a piece of the current key's value. A collection with no pieces is empty, so its key does not exist.
    fn piece(&mut self, piece: Piece<'_>) -> PieceResult;
    /// Returns whether a long string should arrive in several pieces. By default it is read whole.
    fn streams_strings(&self) -> bool {
        false
    }
    /// Starts a key with a Redis module type. Rejected by default.
    fn module_key(&mut self, head: ModuleHead<'_>) -> PieceResult {
        Err(head.refusal())
    }
    /// Receives the next field in the current module value.
    fn module_field(&mut self, _: Field<'_>) -> PieceResult {
        Ok(())
    }
    /// Ends the key.
    fn end_key(&mut self) -> PieceResult;
}
