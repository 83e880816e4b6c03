//! Log-specific errors. [`LogError`] is attached to the crate's error type as its source.
//!
//! Any module in this layer may create one, and callers retrieve it with [`LogError::of`].

use crate::base::{Error, ErrorKind};
use std::fmt;
use std::path::PathBuf;

/// Details of a log-specific failure. Applications should branch on [`Error::kind`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogError {
    /// The segment size is out of range.
    InvalidSegmentSize {
        /// The requested size.
        bytes: u64,
    },
    /// A record has the wrong checksum or position.
    CorruptedRecord {
        /// The file or archived object.
        file: PathBuf,
        /// The byte offset within `file`.
        offset: u64,
        /// Which check failed.
        what: String,
    },
    /// A segment's index contradicts its frames.
    IndexError {
        /// The file or archived object.
        file: PathBuf,
        /// A description of the mismatch.
        what: String,
    },
    /// The archive failed.
    RemoteStorage {
        /// The failed operation: put, head, read, list, delete.
        operation: &'static str,
        /// The object key, or the prefix being listed.
        key: String,
        /// The archive's message, without credentials.
        what: String,
        /// Whether the outcome is unknown or a later attempt may succeed.
        retryable: bool,
    },
    /// Compression or decompression failed.
    CompressionError {
        /// The file or archived object.
        file: PathBuf,
        /// The byte offset within `file`.
        offset: u64,
        /// The failure.
        what: String,
    },
    /// The encryption key is missing, or is not the key that the data was encrypted with.
    EncryptionError {
        /// The file or archived object.
        file: PathBuf,
        /// The master key ID.
        key_id: u32,
        /// The failure, without key material.
        what: &'static str,
    },
    /// Timed out waiting for unsynced bytes or unarchived segments to fall below their limit.
    Backpressure {
        /// A description of the exceeded limit.
        what: &'static str,
        /// The current amount.
        have: u64,
        /// The amount allowed.
        limit: u64,
    },
    /// The non-blocking counterpart of [`Backpressure`](Self::Backpressure).
    WouldBlock,
    /// The batch is too large to fit in a segment.
    SegmentFull {
        /// Size of the batch.
        bytes: u64,
        /// The segment capacity.
        limit: u64,
    },
    /// The log has no segment to append to: it is poisoned, closed, or opened for reading.
    NoCurrentSegment,
    /// Too many cursors are open.
    ReaderLimitExceeded {
        /// The number of cursors allowed.
        limit: usize,
    },
    /// The ID passed to `append_if` is not the next ID.
    NextId {
        /// The ID that the caller expected.
        expected: u64,
        /// The actual next ID.
        next: u64,
    },
    /// `append_if` was called with a stale fencing token.
    Fenced {
        /// The caller's fencing token.
        fence: u64,
        /// The highest fencing token seen so far.
        highest: u64,
    },
    /// The record has been truncated or has expired.
    Truncated {
        /// The requested record.
        id: u64,
        /// The oldest retained record.
        first: u64,
    },
    /// The record has not been appended yet, or is not yet visible.
    NotYet {
        /// The requested record.
        id: u64,
        /// The ID of the next record.
        next: u64,
    },
}

impl LogError {
    /// Returns the `LogError` attached to `error`, if any.
    pub fn of(error: &Error) -> Option<&LogError> {
        std::error::Error::source(error)?.downcast_ref()
    }

    fn kind(&self) -> ErrorKind {
        match self {
            LogError::InvalidSegmentSize { .. } | LogError::SegmentFull { .. } => ErrorKind::InvalidArgument,
            LogError::CorruptedRecord { file, offset, .. } | LogError::CompressionError { file, offset, .. } => {
                ErrorKind::Corruption { file: file.clone(), offset: *offset }
            }
            LogError::IndexError { file, .. } => ErrorKind::Corruption { file: file.clone(), offset: 0 },
            LogError::RemoteStorage { .. } => ErrorKind::Remote,
            LogError::EncryptionError { .. } => ErrorKind::Key,
            LogError::Backpressure { .. } | LogError::WouldBlock | LogError::ReaderLimitExceeded { .. } => {
                ErrorKind::WouldBlock
            }
            LogError::NoCurrentSegment => ErrorKind::Closed,
            LogError::NextId { .. } | LogError::Fenced { .. } => ErrorKind::Conflict,
            LogError::Truncated { .. } | LogError::NotYet { .. } => ErrorKind::NotFound,
        }
    }
}

impl From<LogError> for Error {
    fn from(error: LogError) -> Error {
        Error::wrap(error.kind(), error)
    }
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogError::InvalidSegmentSize { bytes } => {
                write!(f, "segment_bytes {bytes} is not a multiple of 4096 in 8192..={}", 1u64 << 32)
            }
            LogError::CorruptedRecord { file, offset, what } => {
                write!(f, "corruption in {} at offset {offset}: {what}", file.display())
            }
            LogError::IndexError { file, what } => write!(f, "the index of {}: {what}", file.display()),
            LogError::RemoteStorage { operation, key, what, .. } => {
                write!(f, "archive: cannot {operation} {key}: {what}")
            }
            LogError::CompressionError { file, offset, what } => {
                write!(f, "corruption in {} at offset {offset}: compressed bytes: {what}", file.display())
            }
            LogError::EncryptionError { file, key_id, what } => {
                write!(f, "{}: encryption key {key_id} {what}", file.display())
            }
            LogError::Backpressure { what, have, limit } => write!(f, "{what}: {have}, the limit is {limit}"),
            LogError::WouldBlock => f.write_str("the log is behind; try again, or use a blocking append"),
            LogError::SegmentFull { bytes, limit } => {
                write!(f, "a batch of {bytes} bytes exceeds the segment capacity of {limit}")
            }
            LogError::NoCurrentSegment => f.write_str("the log has no segment to append to"),
            LogError::ReaderLimitExceeded { limit } => {
                write!(f, "the limit of {limit} cursors is reached; drop one first")
            }
            LogError::NextId { expected, next } => write!(f, "expected next id {expected}, it is {next}"),
            LogError::Fenced { fence, highest } => {
                write!(f, "fence {fence} is behind {highest}: another writer has taken over")
            }
            LogError::Truncated { id, first } => write!(f, "record {id} is gone; the oldest kept is {first}"),
            LogError::NotYet { id, next } => write!(f, "record {id} is not there yet; the next id is {next}"),
        }
    }
}

impl std::error::Error for LogError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detail_is_recoverable_from_the_error() {
        let error = Error::from(LogError::Fenced { fence: 3, highest: 5 });
        assert_eq!(error.kind(), &ErrorKind::Conflict);
        assert!(!error.is_retryable(), "the same append fails again");
        assert_eq!(LogError::of(&error), Some(&LogError::Fenced { fence: 3, highest: 5 }));
        assert!(error.to_string().contains("fence 3"));
        assert_eq!(LogError::of(&Error::closed()), None);
    }
}
