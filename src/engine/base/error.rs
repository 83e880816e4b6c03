//! The crate's error type, which is opaque, cheap to clone, and names the file or operation that failed.
//!
//! Every fallible public function returns [`Result`]. Match on [`Error::kind`] to handle an error. The message is meant
//! for people, and includes the file and, for corruption, the byte offset. Errors are immutable and reference counted,
//! because one may be delivered to a whole commit group or to everyone waiting for a background thread.

use super::template::Template;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result of every fallible operation of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an error, for handling it programmatically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An operating system call failed.
    Io,
    /// Stored data is corrupt. The file is intact up to `offset`.
    Corruption {
        /// The corrupt file.
        file: PathBuf,
        /// Byte offset of the first corrupt header, frame or block.
        offset: u64,
    },
    /// A transaction conflicted with another transaction, or a conditional log append conflicted with another writer.
    Conflict,
    /// This node is no longer the leader, and did not execute the request.
    NotLeader,
    /// Transactions were waiting for each other's locks, and this one was aborted; it may be retried.
    Deadlock,
    /// A lock wait timed out, or the cluster had no leader. Nothing was changed, and the operation may be retried.
    TimedOut,
    /// A Redis RDB or AOF file is corrupt or has unsupported content. Nothing was loaded.
    Persistence {
        /// The file.
        file: PathBuf,
        /// Byte offset of the unreadable content.
        offset: u64,
    },
    /// An argument is out of range; nothing was changed.
    InvalidArgument,
    /// Another process has the directory open.
    Locked,
    /// The handle was closed, or belongs to the parent of this forked process.
    Closed,
    /// The handle was opened for reading only.
    ReadOnly,
    /// An earlier write or sync failed; the content on disk is unknown until the directory is opened again.
    Poisoned,
    /// The device is full.
    NoSpace,
    /// The call would have to wait; nothing was changed, and it may be retried.
    WouldBlock,
    /// A request to a remote store failed or was rejected. It may or may not have taken effect.
    Remote,
    /// The requested item does not exist, or was removed.
    NotFound,
    /// The data is encrypted, and the key is missing or wrong.
    Key,
    /// Code that this operation depends on panicked, because of a bug in this crate or in a user callback.
    Panicked,
    /// A write to a replicated map got no response. It may have been applied, or may still be.
    Unknown,
    /// A key or value in a typed map does not decode as the map's type. The stored bytes are intact.
    Decode,
    /// Two rows would have the same key in a unique [index](Error::index), or in a migrated map. Nothing was changed.
    Duplicate,
    /// A typed map has another [version](crate::MapDef::version), and no steps lead from it to the declared one.
    VersionMismatch {
        /// The version of the stored rows. If it is the higher one, a newer release has upgraded the map.
        stored: u32,
        /// The version in the map's definition.
        declared: u32,
    },
}

/// An error from this crate. Use [`Error::kind`] to tell what went wrong.
#[derive(Clone)]
pub struct Error(Arc<Inner>);

struct Inner {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// The file being read, if the device reported a bad sector.
    unreadable: Option<PathBuf>,
    /// Whether this is corruption that a replica can repair.
    is_repairable: bool,
    /// Whether the message includes recovery advice.
    has_hint: bool,
    /// The encoded key of the map entry that this is about, and the index.
    entry: Option<(Box<[u8]>, Option<&'static str>)>,
}

impl Inner {
    fn new(kind: ErrorKind, message: String, source: Option<Box<dyn std::error::Error + Send + Sync>>) -> Inner {
        Inner { kind, message, source, unreadable: None, is_repairable: false, has_hint: false, entry: None }
    }
}

/// OS error codes for a bad sector. Linux file systems report checksum failures as `EBADMSG` or `EUCLEAN`.
const BAD_SECTOR_CODES: &[i32] = match () {
    () if cfg!(windows) => &[23, 1117],
    () if cfg!(target_os = "linux") => &[5, 74, 117],
    () => &[5],
};

impl Error {
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: String) -> Error {
        Error(Arc::new(Inner::new(kind, message, None)))
    }

    pub(crate) fn at_key(kind: ErrorKind, message: String, key: &[u8], index: Option<&'static str>) -> Error {
        Error(Arc::new(Inner { entry: Some((key.into(), index)), ..Inner::new(kind, message, None) }))
    }

    /// Wraps an OS error that occurred while performing `what` (for example `"write"`) on `file`.
    ///
    /// A full device becomes [`ErrorKind::NoSpace`], everything else [`ErrorKind::Io`].
    pub fn io(what: &str, file: &Path, source: io::Error) -> Error {
        // Applications have no other way to report a failed read. The library itself calls `Error::read`.
        match what {
            "read" => Error::read(file, source),
            _ => Error::from_os(what, file, source, false),
        }
    }

    /// Wraps a failed read. If the device reports a bad sector, `file` counts as [corrupt](Self::damaged_file).
    #[doc(hidden)]
    pub fn read(file: &Path, source: io::Error) -> Error {
        let is_bad_sector = source.raw_os_error().is_some_and(|number| BAD_SECTOR_CODES.contains(&number));
        Error::from_os("read", file, source, is_bad_sector)
    }

    fn from_os(what: &str, file: &Path, source: io::Error, is_bad_sector: bool) -> Error {
        let kind = match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
            _ => ErrorKind::Io,
        };
        let message = format!("cannot {what} {}: {source}", file.display());
        let unreadable = is_bad_sector.then(|| file.to_path_buf());
        Error(Arc::new(Inner { unreadable, ..Inner::new(kind, message, Some(Box::new(source))) }))
    }

    /// Reports corruption at byte `offset` of `file`; `what` describes the failed check.
    pub fn corruption(file: &Path, offset: u64, what: impl fmt::Display) -> Error {
        let message = format!("corruption in {} at offset {offset}: {what}", file.display());
        Error::new(ErrorKind::Corruption { file: file.to_path_buf(), offset }, message)
    }

    /// The message template for [`persistence`](Self::persistence) errors.
    #[doc(hidden)]
    pub const CANNOT_LOAD: Template = Template("cannot load {}, at offset {}: {}");

    /// Reports that a Redis file cannot be loaded; `what` describes the content at byte `offset`, and the remedy.
    pub fn persistence(file: &Path, offset: u64, what: impl fmt::Display) -> Error {
        let message = Error::CANNOT_LOAD.fill(&[&file.display(), &offset, &what]);
        Error::new(ErrorKind::Persistence { file: file.to_path_buf(), offset }, message)
    }

    /// Reports an argument out of range; `what` names the argument, the value and the range.
    pub fn invalid_argument(what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::InvalidArgument, format!("invalid argument: {what}"))
    }

    /// Reports that a requested item does not exist, or was removed.
    pub fn not_found(what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::NotFound, what.to_string())
    }

    /// Reports a conflict; `what` names the item that another transaction changed.
    pub fn conflict(what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Conflict, format!("conflict: {what}"))
    }

    /// Reports that this node is no longer the leader for the requested data.
    pub fn not_leader() -> Error {
        Error::new(ErrorKind::NotLeader, "this node no longer leads the group".into())
    }

    #[cold]
    pub(crate) fn write_in_closure() -> Error {
        Error::invalid_argument(
            "cannot write through a handle inside a transaction closure or an update callback, because a rollback \
             would keep the write and a retry would repeat it: write through the transaction, as in `tx.map(&map)`",
        )
    }

    /// Reports a deadlock; `what` names the requested lock.
    pub fn deadlock(what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Deadlock, format!("deadlock: {what}"))
    }

    /// Reports a timeout.
    pub fn timed_out(what: impl fmt::Display) -> Error {
        Error::new(ErrorKind::TimedOut, format!("timed out: {what}"))
    }

    /// Reports a write whose outcome is unknown.
    #[doc(hidden)]
    pub fn unknown(why: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Unknown, format!("the outcome is unknown, and the call may still take effect: {why}"))
    }

    /// Reports that `dir` is open elsewhere.
    pub fn locked(dir: &Path) -> Error {
        let message = format!("{} is locked: another process has it open; close that one first", dir.display());
        Error::new(ErrorKind::Locked, message)
    }

    /// Like [`locked`](Self::locked), but explains the cause if `error` shows that this process holds the lock itself.
    pub fn locked_by(dir: &Path, error: &std::io::Error) -> Error {
        if error.get_ref().is_none() {
            return Error::locked(dir);
        }
        let hint = "drop that handle first, and everything obtained from it";
        Error::new(ErrorKind::Locked, format!("{} is locked: {error}; {hint}", dir.display()))
    }

    /// Reports the use of a handle that was opened in `dir` before this process was forked.
    pub fn forked(dir: &Path) -> Error {
        let what = "a handle opened before the fork is unusable, because its threads stay in the parent process";
        let message = format!("{what}: open {} in this process, after the fork", dir.display());
        Error::new(ErrorKind::Closed, message)
    }

    /// Reports use of a closed handle.
    pub fn closed() -> Error {
        Error::new(ErrorKind::Closed, "the handle is closed".into())
    }

    /// Reports a write through a handle opened for reading.
    pub fn read_only() -> Error {
        Error::new(ErrorKind::ReadOnly, "opened read-only".into())
    }

    /// Reports that `cause` made further writes unsafe until the directory is opened again.
    pub fn poisoned(cause: &Error) -> Error {
        let message = format!("writes are refused until the directory is reopened, because of: {cause}");
        Error(Arc::new(Inner::new(ErrorKind::Poisoned, message, Some(Box::new(cause.clone())))))
    }

    /// Reports that `who` has panicked with `message`.
    pub fn panicked(who: &str, message: &str) -> Error {
        let message = format!("{who} has panicked, which is a bug in this crate or in a user callback: {message}");
        Error::new(ErrorKind::Panicked, message)
    }

    /// Wraps `source` in an error of the given `kind`, keeping its message.
    pub fn wrap(kind: ErrorKind, source: impl std::error::Error + Send + Sync + 'static) -> Error {
        let message = source.to_string();
        Error(Arc::new(Inner::new(kind, message, Some(Box::new(source)))))
    }

    /// Returns the kind of this failure.
    pub fn kind(&self) -> &ErrorKind {
        &self.0.kind
    }

    /// Returns the encoded form of [`key`](Self::key), which is available even if the key itself does not decode.
    pub fn raw_key(&self) -> Option<&[u8]> {
        self.0.entry.as_ref().map(|(key, _)| &**key)
    }

    /// Returns the name of the unique index that caused a [`Duplicate`](ErrorKind::Duplicate) error.
    pub fn index(&self) -> Option<&str> {
        self.0.entry.as_ref()?.1
    }

    /// Returns true if a retry may succeed: after [`Conflict`](ErrorKind::Conflict), [`Deadlock`](ErrorKind::Deadlock)
    /// or [`TimedOut`](ErrorKind::TimedOut), or after reading corrupt data that is being repaired from other nodes.
    ///
    /// A rejected conditional log append is a conflict but is not retryable, because its position is taken or its
    /// writer is fenced.
    pub fn is_retryable(&self) -> bool {
        match self.0.kind {
            // Only conflicts from conditional appends carry a source.
            ErrorKind::Conflict => self.0.source.is_none(),
            ErrorKind::Deadlock | ErrorKind::TimedOut => true,
            _ => self.is_repairable(),
        }
    }

    /// Returns true if no file descriptor was free. Nothing was attempted, and the operation may be retried.
    #[doc(hidden)]
    pub fn is_out_of_descriptors(&self) -> bool {
        let source = self.0.source.as_deref().and_then(|source| source.downcast_ref::<io::Error>());
        source.is_some_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
    }

    /// Returns true if the cause is a directory or log that was deleted while it was in use.
    #[doc(hidden)]
    pub fn is_deleted(&self) -> bool {
        let causes = std::iter::successors(std::error::Error::source(self), |cause| cause.source());
        causes
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|error| error.kind() == io::ErrorKind::StaleNetworkFileHandle)
    }

    /// Returns true if the operation ran out of disk space or file descriptors, so it may be retried unchanged.
    #[doc(hidden)]
    pub fn is_transient(&self) -> bool {
        self.0.kind == ErrorKind::NoSpace || self.is_out_of_descriptors()
    }

    /// Returns the file that is corrupt or unreadable, if any.
    #[doc(hidden)]
    pub fn damaged_file(&self) -> Option<&Path> {
        match &self.0.kind {
            ErrorKind::Corruption { file, .. } => Some(file),
            _ => self.0.unreadable.as_deref(),
        }
    }

    /// Attaches recovery advice to a corruption error.
    #[doc(hidden)]
    pub fn with_way_out(&self, hint: &str, is_repairable: bool) -> Error {
        let inner = Inner::new(self.0.kind.clone(), format!("{self}; {hint}"), None);
        Error(Arc::new(Inner { unreadable: self.0.unreadable.clone(), is_repairable, has_hint: true, ..inner }))
    }

    /// Returns true for a corruption error that has no recovery advice yet.
    #[doc(hidden)]
    pub fn lacks_way_out(&self) -> bool {
        self.damaged_file().is_some() && !self.0.has_hint
    }

    /// Returns true for corruption that a replica can repair.
    #[doc(hidden)]
    pub fn is_repairable(&self) -> bool {
        self.0.is_repairable
    }

    /// Returns true for [`ErrorKind::Corruption`].
    pub fn is_corruption(&self) -> bool {
        matches!(self.0.kind, ErrorKind::Corruption { .. })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.0.kind, self.0.message)
    }
}

/// Wraps the error with the closest [`io::ErrorKind`]. `io::Error::downcast` returns the original.
impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match error.kind() {
            ErrorKind::Io => {
                let source = error.0.source.as_deref().and_then(|source| source.downcast_ref::<io::Error>());
                source.map_or(io::ErrorKind::Other, io::Error::kind)
            }
            ErrorKind::Corruption { .. } | ErrorKind::Persistence { .. } | ErrorKind::Decode => {
                io::ErrorKind::InvalidData
            }
            ErrorKind::Duplicate => io::ErrorKind::AlreadyExists,
            ErrorKind::Deadlock => io::ErrorKind::Deadlock,
            ErrorKind::TimedOut => io::ErrorKind::TimedOut,
            ErrorKind::InvalidArgument => io::ErrorKind::InvalidInput,
            ErrorKind::Locked => io::ErrorKind::ResourceBusy,
            ErrorKind::ReadOnly | ErrorKind::Key => io::ErrorKind::PermissionDenied,
            ErrorKind::NoSpace => io::ErrorKind::StorageFull,
            ErrorKind::WouldBlock => io::ErrorKind::WouldBlock,
            ErrorKind::NotFound => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_device_is_no_space() {
        let error = Error::io("write", Path::new("a/b"), io::Error::from(io::ErrorKind::StorageFull));
        assert_eq!(error.kind(), &ErrorKind::NoSpace);
        assert!(error.to_string().contains("a/b"));
    }

    #[test]
    fn only_reading_a_bad_sector_marks_a_file_as_corrupt() {
        let file = Path::new("x.sst");
        let bad_sector = || io::Error::from_raw_os_error(BAD_SECTOR_CODES[0]);
        assert_eq!(Error::read(file, bad_sector()).damaged_file(), Some(file));
        assert_eq!(Error::io("read", file, bad_sector()).damaged_file(), Some(file));
        assert_eq!(Error::io("write", file, bad_sector()).damaged_file(), None);
        assert_eq!(Error::read(file, io::ErrorKind::NotFound.into()).damaged_file(), None);
    }

    #[test]
    fn corruption_names_file_and_offset() {
        let error = Error::corruption(Path::new("x.sst"), 4096, "block checksum");
        assert!(error.is_corruption());
        assert_eq!(error.to_string(), "corruption in x.sst at offset 4096: block checksum");
    }

    #[test]
    fn poison_keeps_its_cause() {
        let cause = Error::io("sync", Path::new("wal"), io::Error::other("lost"));
        let error = Error::poisoned(&cause);
        assert_eq!(error.kind(), &ErrorKind::Poisoned);
        assert!(error.to_string().contains("cannot sync wal"));
    }
}
