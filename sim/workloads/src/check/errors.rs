//! Error checker: every engine or log error must have a cause, and corruption errors must name the file.
//!
//! **Invariant.** A call reports corruption only if some was injected, and the error names a database file. A call
//! reports an I/O error, a full disk or poisoning only if a disk operation failed. An intact database never reports an
//! invalid argument or a missing key, and no database reports a locked directory or a closed handle, because the
//! workload causes none of these. Once the disk recovers, an intact database must open (otherwise `unavailable`).
//!
//! **Tripped by** `orphans_deleted_before_manifest_switch`, `aof_truncate_too_far` (missing files count as damage that
//! no fault injected), `file_number_reused`.

use aidb::{Error, ErrorKind};
use aidb_sim::{At, Fault, FaultEvent, Outcome, Violation};

/// An error that the engine returned, and the call that returned it.
#[derive(Clone, Debug)]
pub struct Complaint {
    operation: String,
    cause: Cause,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Requires at-rest corruption.
    Corrupt,
    /// Requires a failed disk operation.
    Disk,
    /// Requires a failed archive operation.
    Archive,
    /// Always allowed, because the workload hits limits on purpose.
    Limit,
    /// Never allowed.
    Unexpected,
}

impl Complaint {
    /// Records that `operation` failed with `error`.
    pub fn new(operation: String, error: &Error) -> Complaint {
        let cause = match error.kind() {
            ErrorKind::Corruption { file, .. } if !file.as_os_str().is_empty() => Cause::Corrupt,
            ErrorKind::Io | ErrorKind::NoSpace | ErrorKind::Poisoned => Cause::Disk,
            // A file is missing or has another file's header, with a different encryption key or directory.
            ErrorKind::NotFound | ErrorKind::Key | ErrorKind::InvalidArgument => Cause::Corrupt,
            ErrorKind::Remote => Cause::Archive,
            ErrorKind::WouldBlock => Cause::Limit,
            _ => Cause::Unexpected,
        };
        Complaint { operation, cause, message: error.to_string() }
    }
}

impl std::fmt::Display for Complaint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.operation, self.message)
    }
}

/// Checks that the injected faults explain all `complaints`. `tampered` means that the workload corrupted files itself.
pub fn check(complaints: &[Complaint], outcome: &Outcome, tampered: bool) -> Option<Violation> {
    let archive_failed = outcome.fired.iter().any(|event| matches!(event.at, At::Remote(_)));
    let lost = |event: &FaultEvent| matches!(event.fault, Fault::RemoteGone | Fault::RemoteRot { .. });
    let corrupted = !outcome.damage.is_empty() || tampered || outcome.fired.iter().any(lost);
    let disk_failed = outcome.fired.iter().any(|event| {
        matches!(
            event.fault,
            Fault::SyncFail { .. } | Fault::WriteFail { .. } | Fault::NoSpace { .. } | Fault::ReadError { .. }
        )
    });

    let unexplained = complaints.iter().find(|complaint| match complaint.cause {
        Cause::Corrupt => !corrupted,
        // A background thread that reads corrupted data may poison the engine.
        Cause::Disk => !disk_failed && !corrupted,
        Cause::Archive => !archive_failed,
        Cause::Limit => false,
        Cause::Unexpected => true,
    })?;
    let message = format!("{} failed, and no fault explains it: {}", unexplained.operation, unexplained.message);
    Some(Violation { kind: "error-without-cause".into(), message })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn error_requires_matching_fault() {
        let corruption = Complaint::new("get".into(), &Error::corruption(Path::new("a"), 1, "x"));
        let io = Complaint::new("open".into(), &Error::io("read", Path::new("a"), std::io::Error::other("x")));
        let no_faults = Outcome::default();
        assert!(check(&[], &no_faults, false).is_none());
        assert!(check(std::slice::from_ref(&corruption), &no_faults, false).is_some());
        assert!(check(std::slice::from_ref(&io), &no_faults, false).is_some());
        let event = aidb_sim::FaultEvent { at: aidb_sim::At::Op(0), fault: Fault::ReadError { sticky: false } };
        let failing = Outcome { fired: vec![event], ..Outcome::default() };
        assert!(check(&[io], &failing, false).is_none());
        assert!(check(&[corruption], &failing, false).is_some());
    }
}
