//! Command errors, with the messages that Redis clients expect.

use super::data_errors;
use super::refusals::{RAISED_BY_SCRIPT, STORE_FAILED, STORE_REPAIRS};
use crate::resp::Encoder;
use aidb_engine::base::{Error, ErrorKind};
use std::borrow::Cow;
use std::error::Error as _;
use std::fmt;
use std::path::Path;

/// The cause of an error reply, which decides how a replica or an AOF load continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum FailureKind<'r> {
    /// The request would succeed on other data.
    Data,
    /// The store failed, so the request may succeed if it is retried.
    Store { cause: &'r str },
    /// The request is malformed, is unsupported, or exceeds a limit of this server.
    Request,
}

impl FailureKind<'_> {
    /// Classifies an error reply.
    pub(in crate::command) fn of(reply: &str) -> FailureKind<'_> {
        let store_error = STORE_FAILED.values(reply).or_else(|| STORE_REPAIRS.values(reply));
        if let Some(&[cause]) = store_error.as_deref() {
            return FailureKind::Store { cause };
        }

        let error = RAISED_BY_SCRIPT.values(reply).map_or(reply, |values| values[0]);
        if data_errors::includes(error) { FailureKind::Data } else { FailureKind::Request }
    }
}

/// A command's error reply.
#[derive(Clone, Debug)]
pub enum Failure {
    /// A static message, including its error code.
    Text(&'static str),
    /// A formatted message, including its error code.
    Message(String),
    /// The store failed.
    Store(Error),
    /// A blocking command found nothing, so its client may block.
    Empty(EmptyReply),
    /// The command accessed an undeclared key that the batch has not locked. It is rolled back and retried in a batch
    /// that holds the lock; see [`Plan::widen`](crate::command::Plan::widen).
    Unlocked,
}

impl Failure {
    /// The key holds the wrong type for this command.
    pub const WRONG_TYPE: Failure = Failure::Text("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// The options are invalid.
    pub const SYNTAX: Failure = Failure::Text("ERR syntax error");
    /// An argument or a value is not an integer.
    pub const NOT_INTEGER: Failure = Failure::Text("ERR value is not an integer or out of range");
    /// An argument or a value is not a number.
    pub const NOT_FLOAT: Failure = Failure::Text("ERR value is not a valid float");
    /// The key does not exist.
    pub const NO_KEY: Failure = Failure::Text("ERR no such key");
    /// The command needs memory, and the limit is reached.
    pub const OUT_OF_MEMORY: Failure = Failure::Text("OOM command not allowed when used memory > 'maxmemory'.");
    /// The command may add data, and the disk is nearly full.
    pub const LACKS_SPACE: Failure = Failure::Text(
        "MISCONF Errors writing to storage: No space left on the disk beyond the reserve for compactions. Delete keys or enlarge the \
         disk; writes then resume automatically",
    );
    /// The data has reached `maxdisk`, and the policy cannot evict any of it.
    pub(in crate::command) const EXCEEDS_MAXDISK: Failure = Failure::Text(
        "OOM command not allowed when the data exceeds 'maxdisk' and no key can be evicted. Delete keys, raise maxdisk \
         or change maxmemory-policy",
    );
    /// The files have reached `maxdisk`, and corruption keeps eviction or compaction from shrinking them.
    pub(in crate::command) const CORRUPT_AT_MAXDISK: Failure = Failure::Text(
        "OOM command not allowed when the data exceeds 'maxdisk' and corruption keeps its space from being freed. See \
         the log for the file and the remedy",
    );
    /// A restart would lose the written data.
    pub const UNSAVED: Failure = Failure::Text(
        "MISCONF a restart would lose new writes: the server is shutting down or its last snapshot has failed (see the \
         log). Retry with BGSAVE, or disable stop-writes-on-bgsave-error to allow writes",
    );
    /// The databases are a read-only replica.
    pub const READ_ONLY: Failure = Failure::Text("READONLY You can't write against a read only replica.");
    /// Too few replicas are within the allowed lag (`min-replicas-to-write`).
    pub const LACKS_REPLICAS: Failure = Failure::Text("NOREPLICAS Not enough good replicas to write.");
    /// The command accessed an undeclared key outside its slot.
    pub const CROSS_SLOT: Failure =
        Failure::Text("CROSSSLOT Keys in request don't hash to the same slot: the command accessed an undeclared key");
    /// The command needs all keys of a node, but these databases have only some of them.
    pub const ALL_SLOTS: Failure =
        Failure::Text("ERR this command is not allowed from scripts in a cluster, because it accesses all slots");
    /// There is no database with this number.
    pub const DB_RANGE: Failure = Failure::Text("ERR DB index is out of range");

    /// Returns the "wrong number of arguments" error for `command`.
    pub(in crate::command) fn arity(command: &str) -> Failure {
        Failure::Message(format!("ERR wrong number of arguments for '{command}' command"))
    }

    /// Returns why the command has to run again, or `None` if this failure is its reply.
    pub fn stopped(&self) -> Option<Stopped> {
        match self {
            Failure::Unlocked => Some(Stopped::Locks),
            Failure::Store(error) => error.source()?.downcast_ref().copied(),
            _ => None,
        }
    }

    /// Extracts the store error. Any other failure is unexpected, and is reported as corruption.
    pub fn into_error(self) -> Error {
        match self {
            Failure::Store(error) => error,
            other => damaged(&other.text()),
        }
    }

    /// Returns the text of the error reply.
    pub fn text(&self) -> Cow<'_, str> {
        match self {
            Failure::Text(text) => Cow::Borrowed(text),
            Failure::Message(text) => Cow::Borrowed(text),
            Failure::Store(error) if error.is_repairable() => Cow::Owned(STORE_REPAIRS.fill(&[error])),
            Failure::Store(error) => Cow::Owned(STORE_FAILED.fill(&[error])),
            Failure::Unlocked => Cow::Borrowed("ERR a key is in use"),
            Failure::Empty(_) => Cow::Borrowed("ERR there is nothing to wait for here"),
        }
    }
}

/// Why a command was rolled back without a reply. Its caller gets what is missing, and runs it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// The batch lacks a key lock.
    Locks,
    /// The memory pool has denied a reservation.
    Memory {
        /// The size of the working set that the batch asked for, in bytes.
        needed: usize,
    },
    /// A slow script has given way to a leader change.
    Leadership,
}

impl Stopped {
    /// Returns an error that carries this value up through a handler, like any error from the store.
    #[cold]
    pub fn into_error(self) -> Error {
        Error::wrap(ErrorKind::WouldBlock, self)
    }
}

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stopped::Locks => f.write_str("a key is in use"),
            Stopped::Leadership => f.write_str("the leader is changing"),
            Stopped::Memory { needed } => write!(f, "the memory pool has no room for {needed} bytes"),
        }
    }
}

impl std::error::Error for Stopped {}

/// Describes how a blocking command waits and replies when it finds no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EmptyReply {
    /// The timeout in milliseconds; 0 means none.
    pub timeout_ms: u64,
    /// Whether the client waits only for its first key, and changes the others.
    pub first_key: bool,
    /// Whether the reply for no data is a null array instead of a null value.
    pub array: bool,
}

impl EmptyReply {
    /// Writes the reply for a command that timed out or may not block.
    pub fn reply(&self, out: &mut Encoder) {
        if self.array { out.null_array() } else { out.null() }
    }
}

/// Returns the corruption error for an unrecognized record or system entry.
pub(in crate::command) fn damaged(what: &str) -> Error {
    Error::corruption(Path::new("database"), 0, what)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Store(error)
    }
}
