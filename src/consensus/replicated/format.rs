//! Wire and storage formats for a replicated map: requests to the leader, replies, and the group's key layout.
//!
//! Integers are little-endian. A `slice` has a varint length prefix. A `maybe` is either 0, or 1 followed by a slice.
//!
//! An [`Attempt`], a batch of calls, is the body of an ASK frame: the attempt number (8), the session (8; 0 for reads),
//! the first call's sequence number (8), and then each [`Request`] prefixed with its kind (1):
//!
//! | kind | request | fields |
//! |---|---|---|
//! | 1 | begin a session | |
//! | 2 | write | slice: the writes, as in an [entry](crate::cluster::format) |
//! | 3 | compare and set | slice: key; maybe: old value; maybe: new value |
//! | 4 | command | slice: name; maybe: key of `call_once`; slice: argument |
//! | 5 | get | slice: key |
//! | 6 | index of a current view | |
//! | 7 | write with TTLs | like 2, with each value prefixed by its TTL (8) or [`NEVER`] |
//!
//! An empty ASK frame signals that the sender has waiting readers.
//!
//! A `revision` is a cluster ID (8), an index (8) and a write count (4).
//!
//! A command whose name is the byte `ff`, which is not valid UTF-8, carries an [`Operation`] as its argument:
//!
//! | kind | operation | fields | reply |
//! |---|---|---|---|
//! | 1 | transaction | lease (8; 0 for none), varint count, checks, two slices as in request 7 | success (1), revision |
//! | 2 | grant | TTL (8), maybe: lock name, slice: value, only if free (1) | a [`Granted`]; empty if the lock is held |
//! | 3 | revoke | lease (8) | |
//!
//! A grant for a lock carries its *owner* in the command's `call_once` field: the identity of the node's
//! directory (8) and a random number that identifies the process (8).
//!
//! A [`Check`] is a negation flag (1), the key as a slice, and a predicate: 1 exists; 2 equals, with the value as a
//! slice; 3 created at, 4 modified at or 5 unchanged since, with a revision; or 6 lease is live, with the lease (8).
//!
//! | first byte of a get's key | [`Lookup`] | reply |
//! |---|---|---|
//! | `k` | the value | the value |
//! | `v` | the value with its revisions | slice: its [`KeyVersion`]; the value |
//! | `w` | renewal of the leases (8 each) that follow | those of them that have ended (8 each) |
//! | `x` | the locks left by earlier processes of the owner that follows | their leases (8 each) |
//!
//! The reply to request 6 is an index (8), followed by a time (8) if the view must hide keys that have expired by then.
//!
//! An [`Answer`] is the body of a TOLD frame: the number of the attempt (8), its [`Verdict`] (1), and each [`Reply`] as
//! a slice. A reply is empty, or 1 and a value, or 2, the kind of an error (1) and its text.
//!
//! | store key | value |
//! |---|---|
//! | `k`, user key | its value |
//! | `n` | the number of the last session (8) |
//! | `s`, session (8) | its last executed call (8), that call's time (8), and any first call with a stored reply (8) |
//! | `h`, node (8) | the session of that node's handle (8), the number of the attempt that has begun it (8) |
//! | `r`, session (8), call number modulo 256 (1) | the call number (8) and its reply. Empty replies are not stored |
//! | `o`, the key of a `call_once` | its reply |
//! | `t`, time (8), the key of a `call_once` | empty |
//! | `c` | cluster time at the last write (8) |
//! | `d`, user key | its deadline (8), a hash of its value (8) |
//! | `e`, deadline (8), user key | empty. Valid only while `d` has the same deadline |
//! | `p`, user key | its deadline (8), if it was set during a clock dispute |
//! | `u` | the revision since which the map records revisions; a recovery stores it with cluster ID 0 |
//! | `ul` | the number of the last lease (8) |
//! | `v`, user key | [`KeyVersion`]: cluster (8); varints: lease, then index and writes at creation and at last change |
//! | `w`, lease (8) | its time to live (8), or 0 while its keys are being removed; for a lock, an optional owner (16) |
//! | `x`, lease (8), store key | empty: the key is attached. For a user key, valid only while `v` has the same lease |
//! | `y`, slice: name of a lock, lease (8) | the value of that holder or waiter |
//! | `z`, lease (8) | how long (8) earlier leaders went without a renewal |
//!
//! [Typed maps](super::typed::format) use some of the user keys, and the command name `fe`.
//!
//! The keys from `u` on need release 0.2.0. Locks from before 0.3.0 have no owner.
//!
//! A backup's `REVISION` file holds the next log index (8), the last lease ID (8) and a hash of both (8).
//!
//! Integers in keys are big-endian, and times are milliseconds since 1970. Within an entry, deleting a key immediately
//! after its `e` or `x` record denotes an expiry.
//!
//! Example: attempt 1 with a get of `a` is `0100000000000000 0000000000000000 0000000000000000 05 02 6b61`.

use super::Revision;
use aidb_engine::base::coding::{Decoder, get_u64, put_slice, put_u32, put_u64, put_varint};
use aidb_engine::base::hash::hash64;
use aidb_engine::base::release::{Need, Release};
use aidb_engine::base::{Error, ErrorKind};

/// Maximum number of calls per attempt, and of replies retained per session.
pub const CALLS_MAX: usize = 256;

/// The half-open range of user keys.
pub const USER_KEYS: (&[u8], &[u8]) = (b"k", b"l");
/// Key range for session records.
pub const SESSION_KEYS: (&[u8], &[u8]) = (b"s", b"t");
/// Key that stores the last session ID.
pub const LAST_SESSION: &[u8] = b"n";
/// Key that stores the cluster time.
pub(crate) const TIME: &[u8] = b"c";
/// Key ranges for deadlines and for the expiry schedule.
pub(crate) const DEADLINE_KEYS: (&[u8], &[u8]) = (b"d", b"e");
pub(crate) const SCHEDULE_KEYS: (&[u8], &[u8]) = (b"e", b"f");

/// The keys of deadlines that were set while the clocks were in dispute.
pub(crate) const PROVISIONAL_KEYS: (&[u8], &[u8]) = (b"p", b"q");
/// Keys for the revision at which revision tracking started, and for the last lease ID.
pub(crate) const RECORDING: &[u8] = b"u";
pub(crate) const LAST_LEASE: &[u8] = b"ul";
/// Key ranges for versions, leases, attachments, lock queue entries and lease silences.
const VERSION_KEYS: (&[u8], &[u8]) = (b"v", b"w");
pub(crate) const LEASE_KEYS: (&[u8], &[u8]) = (b"w", b"x");
const ATTACHMENT: &[u8] = b"x";
const QUEUE: &[u8] = b"y";
pub(crate) const SILENCE_KEYS: (&[u8], &[u8]) = (b"z", b"{");
/// The name of the command that carries an [`Operation`].
const OPERATION: &[u8] = b"\xff";

/// Wire tags for [`Request`].
mod request_kind {
    pub(crate) const BEGIN: u8 = 1;
    pub(crate) const WRITE: u8 = 2;
    pub(crate) const SWAP: u8 = 3;
    pub(crate) const COMMAND: u8 = 4;
    pub(crate) const GET: u8 = 5;
    pub(crate) const INDEX: u8 = 6;
    pub(crate) const EXPIRING: u8 = 7;
}

/// Wire tags for [`Operation`].
mod operation_kind {
    pub(crate) const TRANSACTION: u8 = 1;
    pub(crate) const GRANT: u8 = 2;
    pub(crate) const REVOKE: u8 = 3;
}

/// Wire tags for [`Predicate`].
mod predicate_kind {
    pub(crate) const EXISTS: u8 = 1;
    pub(crate) const VALUE: u8 = 2;
    pub(crate) const CREATED: u8 = 3;
    pub(crate) const MODIFIED: u8 = 4;
    pub(crate) const UNCHANGED_SINCE: u8 = 5;
    pub(crate) const LEASE: u8 = 6;
}

/// Wire tags for a non-empty [`Reply`].
const REPLY_VALUE: u8 = 1;
const REPLY_ERROR: u8 = 2;

/// Sentinel IDs for no session and no lease.
pub(crate) const NO_SESSION: u64 = 0;
pub(crate) const NO_LEASE: u64 = 0;
/// Sentinel TTL for an ended lease whose keys are being removed.
pub(crate) const TTL_OF_ENDED: u64 = 0;

/// Sentinel deadline or TTL for a key that never expires.
pub const NEVER: u64 = u64::MAX;
/// The feature required by a map with TTLs. An older leader would never expire keys.
pub(crate) const EXPIRY: Need<'static> = Need { release: Release::V0_1_1, feature: "keys-that-expire" };
/// The feature required by a map with key revisions, leases or locks. An older leader would not maintain them.
pub(crate) const LEASES: Need<'static> = Need { release: Release::V0_2_0, feature: "leases-and-revisions" };

/// Returns the error for bytes that this version cannot read.
pub(crate) fn malformed(what: &str) -> Error {
    Error::invalid_argument(format_args!("cannot decode {what}: it was written by a newer version"))
}

/// Maps a [`user_key`] to its deadline key, and the end of the user key range to the end of the deadline range.
pub(crate) fn deadline_key(key: &[u8]) -> Vec<u8> {
    match key.strip_prefix(USER_KEYS.0) {
        Some(key) => [DEADLINE_KEYS.0, key].concat(),
        None => DEADLINE_KEYS.1.to_vec(),
    }
}

/// Encodes the deadline record for a key that holds `value`.
pub(crate) fn deadline_record(deadline_ms: u64, value: &[u8]) -> Vec<u8> {
    numbered(deadline_ms, &hash64(value, 0).to_le_bytes())
}

/// Returns the expiry schedule key for a [`user_key`].
pub(crate) fn schedule_key(deadline_ms: u64, key: &[u8]) -> Vec<u8> {
    [SCHEDULE_KEYS.0, &deadline_ms.to_be_bytes(), without_prefix(key)].concat()
}

/// Decodes the deadline and user key from a [`schedule_key`].
pub(crate) fn scheduled(key: &[u8]) -> Option<(u64, &[u8])> {
    let (deadline, key) = key.strip_prefix(SCHEDULE_KEYS.0)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*deadline), key))
}

/// Returns the key of a provisional deadline for a [`user_key`].
pub(crate) fn provisional_key(key: &[u8]) -> Vec<u8> {
    [PROVISIONAL_KEYS.0, without_prefix(key)].concat()
}

/// Returns a store key without its first byte.
pub(crate) fn without_prefix(key: &[u8]) -> &[u8] {
    key.get(1..).unwrap_or_default()
}

/// Maps a [`user_key`] to its version key, and the end of the user key range to the end of the version range.
pub(crate) fn version_key(key: &[u8]) -> Vec<u8> {
    match key.strip_prefix(USER_KEYS.0) {
        Some(key) => [VERSION_KEYS.0, key].concat(),
        None => VERSION_KEYS.1.to_vec(),
    }
}

/// Returns the key of a lease.
pub(crate) fn lease_key(lease: u64) -> Vec<u8> {
    [LEASE_KEYS.0, &lease.to_be_bytes()].concat()
}

/// Returns the key that stores how long a lease has gone without renewal.
pub(crate) fn silence_key(lease: u64) -> Vec<u8> {
    [SILENCE_KEYS.0, &lease.to_be_bytes()].concat()
}

/// Reads the lease from a `lease_key`, a `silence_key` or a `queue_key`.
pub fn lease_of(key: &[u8]) -> Option<u64> {
    key.last_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the key that attaches a store key to a lease.
pub(crate) fn attachment_key(lease: u64, key: &[u8]) -> Vec<u8> {
    [ATTACHMENT, &lease.to_be_bytes(), key].concat()
}

/// Extracts the store key from an `attachment_key`.
pub fn attached(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(ATTACHMENT)?.get(size_of::<u64>()..)
}

/// Returns the key prefix for a lock's queue.
pub(crate) fn queue_prefix(name: &[u8]) -> Vec<u8> {
    let mut prefix = QUEUE.to_vec();
    put_slice(&mut prefix, name);
    prefix
}

/// Returns the key for a lease's entry in a lock's queue.
pub(crate) fn queue_key(name: &[u8], lease: u64) -> Vec<u8> {
    [&queue_prefix(name)[..], &lease.to_be_bytes()].concat()
}

/// Returns the key that stores a node's current session.
pub(crate) fn handle_key(node: u64) -> Vec<u8> {
    [b"h", &node.to_be_bytes()[..]].concat()
}

/// Returns the first key after `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the store key for a user key.
pub fn user_key(key: &[u8]) -> Vec<u8> {
    [USER_KEYS.0, key].concat()
}

/// Returns the key of a session's record.
pub fn session_key(session: u64) -> Vec<u8> {
    [SESSION_KEYS.0, &session.to_be_bytes()].concat()
}

/// Extracts the session ID from a session key.
pub fn session_of(key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(SESSION_KEYS.0)?;
    number.try_into().ok().map(u64::from_be_bytes)
}

/// Returns the first key of a session's replies.
pub fn replies_key(session: u64) -> Vec<u8> {
    [b"r", &session.to_be_bytes()[..]].concat()
}

/// Returns the key that stores a call's reply.
pub fn reply_key(session: u64, call: u64) -> Vec<u8> {
    let slot = (call % CALLS_MAX as u64) as u8;
    [replies_key(session), vec![slot]].concat()
}

/// Returns whether a key is a [`reply_key`].
pub(crate) fn is_reply_key(key: &[u8]) -> bool {
    key.starts_with(b"r")
}

/// Returns the key that stores a `call_once` reply.
pub fn once_key(key: &[u8]) -> Vec<u8> {
    [b"o", key].concat()
}

/// Returns the expiry index key for a `call_once` made at `time_ms`.
pub fn expiry_key(time_ms: u64, key: &[u8]) -> Vec<u8> {
    [b"t", &time_ms.to_be_bytes()[..], key].concat()
}

/// Extracts the idempotency key from an [`expiry_key`].
pub fn once_of(expiry_key: &[u8]) -> Option<&[u8]> {
    expiry_key.get(1 + size_of::<u64>()..)
}

/// Returns `rest` prefixed with `number`.
pub fn numbered(number: u64, rest: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], rest].concat()
}

/// Splits a value encoded by [`numbered`].
pub fn split_number(value: &[u8]) -> Option<(u64, &[u8])> {
    Some((get_u64(value, 0)?, &value[size_of::<u64>()..]))
}

/// A session's persistent state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionRecord {
    /// The sequence number of the last executed call, or 0 if there is none.
    pub last_call: u64,
    /// When the last call was executed.
    pub used_ms: u64,
}

impl SessionRecord {
    /// Encodes the record for storage.
    pub fn encode(self) -> Vec<u8> {
        numbered(self.last_call, &self.used_ms.to_le_bytes())
    }

    /// Like [`encode`](Self::encode), but appends the number of the first call that has a stored reply.
    pub(crate) fn encode_with(self, first_stored: Option<u64>) -> Vec<u8> {
        let mut value = self.encode();
        if let Some(call) = first_stored {
            put_u64(&mut value, call);
        }
        value
    }

    /// Decodes the number of the first call that has a stored reply.
    pub(crate) fn first_stored(value: &[u8]) -> Option<u64> {
        get_u64(value, 16)
    }

    /// Decodes a stored record.
    pub fn decode(value: &[u8]) -> Option<SessionRecord> {
        Some(SessionRecord { last_call: get_u64(value, 0)?, used_ms: get_u64(value, 8)? })
    }
}

/// A call as the leader receives it. User keys include their prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Starts a session. The reply contains the session ID.
    Begin,
    /// Applies the writes of an entry.
    Write(&'a [u8]),
    /// Compares and sets. The reply is empty if the value was `old`.
    Swap { key: &'a [u8], old: Option<&'a [u8]>, new: Option<&'a [u8]> },
    /// Runs a user-defined command.
    Command { name: &'a [u8], once: Option<&'a [u8]>, argument: &'a [u8] },
    /// Reads a key. The reply is empty if the key does not exist.
    Get(&'a [u8]),
    /// Requests a log index that covers all acknowledged writes.
    Index,
    /// Like `Write`, but each value is prefixed with its TTL.
    Expiring(&'a [u8]),
}

fn put_maybe(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.push(bytes.is_some().into());
    if let Some(bytes) = bytes {
        put_slice(out, bytes);
    }
}

fn take_maybe<'a>(from: &mut Decoder<'a>) -> Option<Option<&'a [u8]>> {
    match from.u8()? {
        0 => Some(None),
        1 => from.slice().map(Some),
        _ => None,
    }
}

impl<'a> Request<'a> {
    /// Encodes the request for inclusion in an attempt.
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Request::Begin => out.push(request_kind::BEGIN),
            Request::Write(writes) => {
                out.push(request_kind::WRITE);
                put_slice(&mut out, writes);
            }
            Request::Swap { key, old, new } => {
                out.push(request_kind::SWAP);
                put_slice(&mut out, key);
                put_maybe(&mut out, old);
                put_maybe(&mut out, new);
            }
            Request::Command { name, once, argument } => {
                out.push(request_kind::COMMAND);
                put_slice(&mut out, name);
                put_maybe(&mut out, once);
                put_slice(&mut out, argument);
            }
            Request::Get(key) => {
                out.push(request_kind::GET);
                put_slice(&mut out, key);
            }
            Request::Index => out.push(request_kind::INDEX),
            Request::Expiring(writes) => {
                out.push(request_kind::EXPIRING);
                put_slice(&mut out, writes);
            }
        }
        out
    }

    pub(crate) fn take(from: &mut Decoder<'a>) -> Option<Request<'a>> {
        Some(match from.u8()? {
            request_kind::BEGIN => Request::Begin,
            request_kind::WRITE => Request::Write(from.slice()?),
            request_kind::SWAP => Request::Swap { key: from.slice()?, old: take_maybe(from)?, new: take_maybe(from)? },
            request_kind::COMMAND => {
                Request::Command { name: from.slice()?, once: take_maybe(from)?, argument: from.slice()? }
            }
            request_kind::GET => Request::Get(from.slice()?),
            request_kind::INDEX => Request::Index,
            request_kind::EXPIRING => Request::Expiring(from.slice()?),
            _ => return None,
        })
    }

    /// Returns the lock owner specified in the request, if any.
    pub(crate) fn lock_owner(self) -> Option<LockOwner> {
        let Request::Command { name: OPERATION, once, .. } = self else { return None };
        LockOwner::decode(once?)
    }

    /// Returns whether the request runs a user-defined command.
    pub(crate) fn is_user_command(self) -> bool {
        matches!(self, Request::Command { name, .. } if name != OPERATION)
    }

    /// Decodes the operation that the request carries, if any.
    ///
    /// # Errors
    /// The operation is malformed.
    pub fn operation(self) -> Result<Option<Operation<&'a [u8]>>, Error> {
        match self {
            Request::Command { name: OPERATION, argument, .. } => {
                Operation::decode(argument).map(Some).ok_or_else(|| malformed("an operation"))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the request is read-only and therefore needs no session.
    pub fn is_read(self) -> bool {
        matches!(self, Request::Get(_) | Request::Index)
    }
}

fn take_flag(from: &mut Decoder<'_>) -> Option<bool> {
    match from.u8()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

/// Encoded size of a revision.
pub(crate) const REVISION_BYTES: usize = 8 + 8 + 4;

/// Appends a revision.
pub(crate) fn put_revision(out: &mut Vec<u8>, revision: Revision) {
    put_u64(out, revision.cluster);
    put_u64(out, revision.index);
    put_u32(out, revision.writes);
}

fn take_revision(from: &mut Decoder<'_>) -> Option<Revision> {
    Some(Revision { cluster: from.u64()?, index: from.u64()?, writes: from.u32()? })
}

/// Reads the revision at the beginning of `bytes`.
pub fn revision_of(bytes: &[u8]) -> Option<Revision> {
    take_revision(&mut Decoder::new(bytes))
}

/// Encodes a list of lease IDs.
pub(crate) fn encode_leases(leases: &[u64]) -> Vec<u8> {
    leases.iter().flat_map(|lease| lease.to_le_bytes()).collect()
}

/// Reads a list of leases. Returns `None` if it is malformed.
pub fn decode_leases(bytes: &[u8]) -> Option<Vec<u64>> {
    let (leases, rest) = bytes.as_chunks();
    if !rest.is_empty() {
        return None;
    }
    Some(leases.iter().copied().map(u64::from_le_bytes).collect())
}

/// The process that holds a lock or waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    /// The identity of the node's Raft log, which changes when the directory is replaced.
    pub(crate) directory: u64,
    /// A random number that changes with each `Replicated::open`.
    pub(crate) incarnation: u64,
}

impl LockOwner {
    pub(crate) fn encode(self) -> Vec<u8> {
        numbered(self.directory, &self.incarnation.to_le_bytes())
    }

    /// Decodes an owner. Returns `None` if `bytes` is empty or malformed.
    pub fn decode(bytes: &[u8]) -> Option<LockOwner> {
        let mut from = Decoder::new(bytes);
        let owner = LockOwner { directory: from.u64()?, incarnation: from.u64()? };
        from.is_empty().then_some(owner)
    }
}

/// Upper bounds on the revisions and fencing tokens that a map had issued when it was backed up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HighWaterMarks {
    pub(crate) index: u64,
    pub(crate) lease: u64,
}

impl HighWaterMarks {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = numbered(self.index, &self.lease.to_le_bytes());
        let checksum = hash64(&out, 0);
        put_u64(&mut out, checksum);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<HighWaterMarks> {
        let marks = HighWaterMarks { index: get_u64(bytes, 0)?, lease: get_u64(bytes, 8)? };
        bytes.starts_with(&marks.encode()).then_some(marks)
    }
}

/// The meaning of the key in a [`Request::Get`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lookup {
    /// Reads the value of this [`user_key`].
    Value(Vec<u8>),
    /// Reads both the value and its version.
    Versioned(Vec<u8>),
    /// Renews these leases.
    Renewal(Vec<u64>),
    /// Lists the leases of the locks that earlier processes on this owner's directory left behind.
    Orphans(LockOwner),
}

impl Lookup {
    /// Encodes the lookup as a request.
    pub fn request(&self) -> Vec<u8> {
        match self {
            Lookup::Value(key) => Request::Get(key).encode(),
            Lookup::Versioned(key) => Request::Get(&version_key(key)).encode(),
            Lookup::Renewal(leases) => Request::Get(&[LEASE_KEYS.0, &encode_leases(leases)].concat()).encode(),
            Lookup::Orphans(owner) => Request::Get(&[&b"x"[..], &owner.encode()].concat()).encode(),
        }
    }

    /// Decodes a lookup from a request's key. Returns `None` if it is malformed.
    pub fn decode(key: &[u8]) -> Option<Lookup> {
        match key.split_first()? {
            (b'k', _) => Some(Lookup::Value(key.to_vec())),
            (b'v', key) => Some(Lookup::Versioned(user_key(key))),
            (b'w', leases) => decode_leases(leases).map(Lookup::Renewal),
            (b'x', owner) => LockOwner::decode(owner).map(Lookup::Orphans),
            _ => None,
        }
    }

    pub(crate) fn is_for_orphans(request: Request<'_>) -> bool {
        matches!(request, Request::Get([b'x', ..]))
    }

    /// Returns whether a request is a lease renewal. Renewals are handled separately from other reads.
    pub(crate) fn is_renewal(request: Request<'_>) -> bool {
        matches!(request, Request::Get(key) if key.starts_with(LEASE_KEYS.0))
    }
}

/// A key's revisions and lease. Both revisions belong to the same cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision of the put that created the key.
    pub created: Revision,
    /// The revision of the most recent put.
    pub modified: Revision,
    /// The attached lease, or 0 if there is none.
    pub lease: u64,
}

impl KeyVersion {
    /// Maximum encoded size: the cluster ID, plus varints for the lease and two revisions.
    pub(crate) const BYTES_MAX: usize = 8 + 10 + 2 * (10 + 5);

    /// Encodes the version for storage.
    pub fn encode(self) -> Vec<u8> {
        let mut out = numbered(self.modified.cluster, &[]);
        put_varint(&mut out, self.lease);
        for revision in [self.created, self.modified] {
            put_varint(&mut out, revision.index);
            put_varint(&mut out, revision.writes.into());
        }
        out
    }

    /// Decodes a stored version.
    pub fn decode(value: &[u8]) -> Option<KeyVersion> {
        let mut from = Decoder::new(value);
        let cluster = from.u64()?;
        let lease = from.varint()?;
        let mut revision =
            || Some(Revision { cluster, index: from.varint()?, writes: from.varint()?.try_into().ok()? });
        Some(KeyVersion { created: revision()?, modified: revision()?, lease })
    }

    /// Returns the reply to [`Lookup::Versioned`].
    pub(crate) fn with_value(self, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_slice(&mut out, &self.encode());
        out.extend_from_slice(value);
        out
    }

    /// Splits a [`Lookup::Versioned`] reply into the version and the value.
    pub fn split(reply: &[u8]) -> Option<(KeyVersion, &[u8])> {
        let mut from = Decoder::new(reply);
        Some((KeyVersion::decode(from.slice()?)?, from.rest()))
    }
}

/// The predicate that a [`Check`] tests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Predicate<B> {
    /// The key exists.
    Exists,
    /// The key has this value.
    Value(B),
    /// The key was created at this revision.
    Created(Revision),
    /// The key was last modified at this revision.
    Modified(Revision),
    /// The key was last modified at or before this revision.
    UnchangedSince(Revision),
    /// This lease has not ended. The key is not read.
    Lease(u64),
}

/// A transaction condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check<B> {
    /// Whether the predicate is negated.
    pub is_negated: bool,
    /// A [`user_key`].
    pub key: B,
    /// The predicate to test.
    pub predicate: Predicate<B>,
}

impl<B: AsRef<[u8]>> Check<B> {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.is_negated.into());
        put_slice(out, self.key.as_ref());
        let mut put_revision_as = |kind: u8, revision: &Revision| {
            out.push(kind);
            put_revision(out, *revision);
        };

        match &self.predicate {
            Predicate::Exists => out.push(predicate_kind::EXISTS),
            Predicate::Value(value) => {
                out.push(predicate_kind::VALUE);
                put_slice(out, value.as_ref());
            }
            Predicate::Created(revision) => put_revision_as(predicate_kind::CREATED, revision),
            Predicate::Modified(revision) => put_revision_as(predicate_kind::MODIFIED, revision),
            Predicate::UnchangedSince(revision) => put_revision_as(predicate_kind::UNCHANGED_SINCE, revision),
            Predicate::Lease(lease) => {
                out.push(predicate_kind::LEASE);
                put_u64(out, *lease);
            }
        }
    }
}

fn take_check<'a>(from: &mut Decoder<'a>) -> Option<Check<&'a [u8]>> {
    let is_negated = take_flag(from)?;
    let key = from.slice()?;
    let predicate = match from.u8()? {
        predicate_kind::EXISTS => Predicate::Exists,
        predicate_kind::VALUE => Predicate::Value(from.slice()?),
        predicate_kind::CREATED => Predicate::Created(take_revision(from)?),
        predicate_kind::MODIFIED => Predicate::Modified(take_revision(from)?),
        predicate_kind::UNCHANGED_SINCE => Predicate::UnchangedSince(take_revision(from)?),
        predicate_kind::LEASE => Predicate::Lease(from.u64()?),
        _ => return None,
    };
    Some(Check { is_negated, key, predicate })
}

/// The request for a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseOrder<B> {
    /// The lease's TTL.
    pub ttl_ms: u64,
    /// The lock whose queue the lease joins.
    pub lock: Option<B>,
    /// The value to store in the lock queue entry.
    pub value: B,
    /// Whether to grant the lease only if the lock queue is empty.
    pub only_if_free: bool,
}

/// A write that depends on key revisions or leases. `B` is a byte string type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation<B> {
    /// Applies `then` if all checks hold, and `otherwise` if not. Puts are attached to `lease` unless it is 0.
    Transaction { lease: u64, checks: Vec<Check<B>>, then: B, otherwise: B },
    /// Grants a lease.
    Grant(LeaseOrder<B>),
    /// Ends a lease, and deletes its keys.
    Revoke(u64),
}

impl<B: AsRef<[u8]>> Operation<B> {
    /// Encodes the operation as a request.
    pub fn request(&self) -> Vec<u8> {
        self.request_by(None)
    }

    /// Like [`request`](Self::request), naming the `owner` of the requested lock.
    pub fn request_by(&self, owner: Option<LockOwner>) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Operation::Transaction { lease, checks, then, otherwise } => {
                out.push(operation_kind::TRANSACTION);
                put_u64(&mut out, *lease);
                put_varint(&mut out, checks.len() as u64);
                for check in checks {
                    check.put(&mut out);
                }
                put_slice(&mut out, then.as_ref());
                put_slice(&mut out, otherwise.as_ref());
            }
            Operation::Grant(order) => {
                out.push(operation_kind::GRANT);
                put_u64(&mut out, order.ttl_ms);
                put_maybe(&mut out, order.lock.as_ref().map(B::as_ref));
                put_slice(&mut out, order.value.as_ref());
                out.push(order.only_if_free.into());
            }
            Operation::Revoke(lease) => {
                out.push(operation_kind::REVOKE);
                put_u64(&mut out, *lease);
            }
        }
        Request::Command { name: OPERATION, once: owner.map(LockOwner::encode).as_deref(), argument: &out }.encode()
    }
}

impl<'a> Operation<&'a [u8]> {
    fn decode(argument: &'a [u8]) -> Option<Self> {
        let mut from = Decoder::new(argument);
        let operation = match from.u8()? {
            operation_kind::TRANSACTION => {
                let lease = from.u64()?;
                let mut checks = Vec::new();
                for _ in 0..from.varint()? {
                    checks.push(take_check(&mut from)?);
                }
                Operation::Transaction { lease, checks, then: from.slice()?, otherwise: from.slice()? }
            }
            operation_kind::GRANT => Operation::Grant(LeaseOrder {
                ttl_ms: from.u64().filter(|ttl_ms| *ttl_ms != TTL_OF_ENDED)?,
                lock: take_maybe(&mut from)?,
                value: from.slice()?,
                only_if_free: take_flag(&mut from)?,
            }),
            operation_kind::REVOKE => Operation::Revoke(from.u64()?),
            _ => return None,
        };
        from.is_empty().then_some(operation)
    }
}

/// The reply to a grant: three numbers (8 each), and its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The new lease.
    pub lease: u64,
    /// The lease at the front of the lock queue, which holds the lock.
    pub first: u64,
    /// The new lease's predecessor in the queue, or 0 if there is none.
    pub previous: u64,
}

impl Granted {
    /// Returns the reply without its revision.
    pub(crate) fn encode(self) -> Vec<u8> {
        encode_leases(&[self.lease, self.first, self.previous])
    }

    /// Reads the reply.
    pub fn decode(reply: &[u8]) -> Option<(Granted, Revision)> {
        let mut from = Decoder::new(reply);
        let granted = Granted { lease: from.u64()?, first: from.u64()?, previous: from.u64()? };
        Some((granted, take_revision(&mut from)?))
    }
}

/// A batch of consecutively numbered calls, sent to the leader in one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt<'a> {
    /// Matches the answer to this attempt.
    pub number: u64,
    /// The session; 0 for reads, and for the request that begins one.
    pub session: u64,
    /// The number of the first call in that session.
    pub first_call: u64,
    /// At least one call: all reads, all writes, or a single request to start a session.
    pub requests: Vec<Request<'a>>,
}

impl Attempt<'_> {
    /// Encodes the header that precedes the requests.
    pub fn head(number: u64, session: u64, first_call: u64) -> Vec<u8> {
        let mut out = Vec::new();
        for field in [number, session, first_call] {
            put_u64(&mut out, field);
        }
        out
    }

    /// Decodes a frame body. Returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Attempt<'_>> {
        let mut from = Decoder::new(body);
        let number = from.u64()?;
        let session = from.u64()?;
        let first_call = from.u64()?;
        // Reject an attempt whose call numbers could overflow.
        first_call.checked_add(CALLS_MAX as u64)?;

        let mut requests = Vec::new();
        while !from.is_empty() && requests.len() < CALLS_MAX {
            requests.push(Request::take(&mut from)?);
        }
        if requests.is_empty() || !from.is_empty() {
            return None;
        }

        let has_reads = session == NO_SESSION;
        let fits = |request: &Request<'_>| *request != Request::Begin && request.is_read() == has_reads;
        let is_homogeneous = requests == [Request::Begin] || requests.iter().all(fits);
        is_homogeneous.then_some(Attempt { number, session, first_call, requests })
    }
}

/// The outcome of a call: nothing, a value, or an error.
pub type Reply = Result<Option<Vec<u8>>, Error>;

/// The error kinds that have a wire code, indexed by code. Any other kind is sent as the first.
const ERROR_KINDS: [ErrorKind; 8] = [
    ErrorKind::Io,
    ErrorKind::InvalidArgument,
    ErrorKind::Conflict,
    ErrorKind::NotFound,
    ErrorKind::NoSpace,
    ErrorKind::Panicked,
    ErrorKind::TimedOut,
    ErrorKind::Decode,
];
/// Maximum length of an error message.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Encodes a reply.
pub fn encode_reply(reply: Result<Option<&[u8]>, &Error>) -> Vec<u8> {
    match reply {
        Ok(None) => Vec::new(),
        Ok(Some(value)) => [&[REPLY_VALUE], value].concat(),
        Err(error) => {
            // The wire has no room for the versions, which the message gives.
            let is_mismatch = matches!(error.kind(), ErrorKind::VersionMismatch { .. });
            let kind = if is_mismatch { &ErrorKind::InvalidArgument } else { error.kind() };
            let code = ERROR_KINDS.iter().position(|known| known == kind).unwrap_or(0);
            let text = error.to_string();
            let text = &text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)];
            [&[REPLY_ERROR, code as u8], text.as_bytes()].concat()
        }
    }
}

/// Reads a reply. Returns `None` if it is malformed.
pub fn decode_reply(bytes: &[u8]) -> Option<Reply> {
    match bytes {
        [] => Some(Ok(None)),
        [REPLY_VALUE, value @ ..] => Some(Ok(Some(value.to_vec()))),
        [REPLY_ERROR, code, text @ ..] => {
            let kind = ERROR_KINDS.get(usize::from(*code)).unwrap_or(&ERROR_KINDS[0]).clone();
            let text = std::str::from_utf8(text).ok()?;
            Some(Err(Error::new(kind, text.to_owned())))
        }
        _ => None,
    }
}

/// The outcome of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A prefix of the calls was executed and has replies. The rest were not executed.
    Done = 0,
    /// Like `Done`, but the last reply is a refusal that the session did not record, so another attempt may still
    /// execute that call.
    Refused = 1,
    /// The receiver is not the leader and executed nothing.
    NotLeader = 2,
    /// The leader has lost its majority, and the calls may still take effect.
    Lost = 3,
    /// The session has expired, and the attempt has executed nothing.
    Expired = 4,
    /// The attempt is queued behind other work that is making progress. The final answer will follow.
    Queued = 5,
}

/// The answer to an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The number of the attempt.
    pub attempt: u64,
    /// The attempt's outcome.
    pub verdict: Verdict,
    /// Replies to a prefix of the attempt's calls, each encoded by [`encode_reply`].
    pub replies: Vec<Vec<u8>>,
}

impl Answer {
    /// Encodes the answer as a frame body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = numbered(self.attempt, &[self.verdict as u8]);
        for reply in &self.replies {
            put_slice(&mut out, reply);
        }
        out
    }

    /// Decodes a frame body. Returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Answer> {
        let mut from = Decoder::new(body);
        let verdicts =
            [Verdict::Done, Verdict::Refused, Verdict::NotLeader, Verdict::Lost, Verdict::Expired, Verdict::Queued];
        let attempt = from.u64()?;
        let verdict = *verdicts.get(usize::from(from.u8()?))?;

        let mut replies = Vec::new();
        while !from.is_empty() && replies.len() < CALLS_MAX {
            replies.push(from.slice()?.to_vec());
        }
        from.is_empty().then_some(Answer { attempt, verdict, replies })
    }
}

#[cfg(test)]
mod tests;
