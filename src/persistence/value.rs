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
use crate::base::Error;

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
pub use self::{PieceError as Refusal, PieceResult as Taken};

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

/// The properties of a value that are known before its first piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The type.
    pub kind: Kind,
    /// The number of bytes of a string, or of elements, members, fields or entries.
    pub len: u64,
    /// The earliest expiry of a hash's fields, in milliseconds since 1970, if any expires.
    pub first_expiry: Option<u64>,
}

/// A stream entry ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Milliseconds since 1970.
    pub ms: u64,
    /// Number within the millisecond.
    pub seq: u64,
}

/// The state of a stream besides its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The last id issued.
    pub last: StreamId,
    /// The greatest id of a deleted entry.
    pub max_deleted: StreamId,
    /// The number of entries ever added.
    pub added: u64,
}

/// One unit of a streamed value, such as a string chunk, an element or a hash field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Piece<'p> {
    /// The next bytes of a string.
    Text(&'p [u8]),
    /// The next element of a list, or a member of a set.
    Item(&'p [u8]),
    /// A member of a sorted set with its score, which is never NaN.
    Scored(f64, &'p [u8]),
    /// A field of a hash.
    Field {
        /// Its name.
        name: &'p [u8],
        /// Its value.
        value: &'p [u8],
        /// Its expiry, in milliseconds since 1970.
        expiry: Option<u64>,
    },
    /// An entry of a stream: its id, then names and values in turn.
    Entry(StreamId, &'p [&'p [u8]]),
    /// The state of a stream, after all its entries.
    Stream(StreamState),
    /// A consumer group.
    Group {
        /// Its name.
        name: &'p [u8],
        /// The id of the last delivered entry.
        last: StreamId,
        /// The number of entries read, if known.
        read: Option<u64>,
    },
    /// A consumer of the last group.
    Consumer {
        /// Its name.
        name: &'p [u8],
        /// The time of its last request, in milliseconds since 1970.
        seen_ms: u64,
        /// The time when it last received an entry.
        active_ms: Option<u64>,
    },
    /// An entry that the last consumer has received and not acknowledged. Before the first consumer of a group, it has
    /// no owner.
    Pending {
        /// Its id.
        id: StreamId,
        /// The time of its last delivery, in milliseconds since 1970.
        delivered_ms: u64,
        /// The number of its deliveries.
        count: u64,
    },
}

/// The reason for refusing a part of a file.
#[derive(Clone, Debug)]
pub enum PieceError {
    /// The data is invalid. The text gives the reason, and the reader adds the offset.
    Wrong(String),
    /// Another error.
    Failed(Error),
}

impl From<Error> for PieceError {
    fn from(error: Error) -> PieceError {
        PieceError::Failed(error)
    }
}

/// Whether a part of a file was accepted.
pub type PieceResult = std::result::Result<(), PieceError>;

/// A key in a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Head<'h> {
    /// The number of its database.
    pub db: u64,
    /// Its name.
    pub key: &'h [u8],
    /// Its expiry, in milliseconds since 1970.
    pub expiry: Option<u64>,
    /// The type of its value.
    pub kind: Kind,
}

/// A key's eviction metadata. A snapshot stores at most the metric that its server's eviction policy uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUse {
    /// The seconds since its last use, for LRU.
    pub idle_seconds: Option<u32>,
    /// Its logarithmic counter, for LFU.
    pub frequency: Option<u8>,
}

/// Receives the content of a snapshot in the order of the file. It takes effect only if all of it was accepted.
pub trait Content {
    /// Receives a property of the snapshot, such as `redis-ver` or `repl-id`. By default it is ignored.
    ///
    /// # Errors
    /// As [`library`](Self::library).
    fn about(&mut self, name: &[u8], value: &[u8]) -> PieceResult {
        let _ = (name, value);
        Ok(())
    }
    /// Receives a function library's source code.
    ///
    /// # Errors
    /// Returning an error from this or any of the following methods aborts the load.
    fn library(&mut self, code: &[u8]) -> PieceResult;
    /// Starts a database, or continues it.
    fn database(&mut self, db: u64) -> PieceResult;
    /// Receives the offset of the next key in the file, for errors. By default it is ignored.
    fn offset(&mut self, offset: u64) {
        let _ = offset;
    }
    /// Receives the number of keys that a database will have. It may be wrong. By default it is ignored.
    fn size(&mut self, db: u64, keys: u64) {
        let _ = (db, keys);
    }
    /// Receives the next key's eviction metadata, if the snapshot has any. Ignored by default.
    fn key_use(&mut self, used: KeyUse) {
        let _ = used;
    }
    /// Starts a key.
    fn key(&mut self, head: Head<'_>) -> PieceResult;
    /// Receives a piece of its value. A collection without pieces is empty, so its key does not exist.
    fn piece(&mut self, piece: Piece<'_>) -> PieceResult;
    /// Starts a key with a Redis module type. Rejected by default.
    #[doc(hidden)]
    fn module_key(&mut self, head: ModuleHead<'_>) -> PieceResult {
        Err(head.refusal())
    }
    /// Receives a field of such a value.
    #[doc(hidden)]
    fn module_field(&mut self, _: Field<'_>) -> PieceResult {
        Ok(())
    }
    /// Ends the key.
    fn end_key(&mut self) -> PieceResult;
}
