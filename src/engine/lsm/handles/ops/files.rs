//! Helpers for linking and copying immutable files.

use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use aidb_env::planted;
use aidb_env::{Env, OpenMode, SyncKind, hooks};
use std::io;
use std::path::Path;

/// Whether a file was linked or copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkOutcome {
    Linked,
    Copied,
}

/// Hard-links `from` to `to`, falling back to a copy if the file system cannot link them. `from` must be immutable,
/// durable and `bytes` long.
///
/// # Durability
/// The contents are durable on return, but the caller must sync the directory.
pub(super) fn link_or_copy(env: &Env, from: &Path, to: &Path, bytes: u64) -> Result<LinkOutcome> {
    let linked = match hooks::buggify("lsm.link_refused") {
        true => Err(io::ErrorKind::CrossesDevices.into()),
        false => env.disk().link(from, to),
    };
    match linked {
        Ok(()) => Ok(LinkOutcome::Linked),
        Err(error) if is_link_unsupported(&error) => {
            copy(env, from, to, bytes, &mut |_| ()).map(|()| LinkOutcome::Copied)
        }
        Err(error) => Err(Error::io("link a table to", to, error)),
    }
}

/// Returns true if the file system cannot link these two paths at all, so that a retry is useless.
fn is_link_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, TooManyLinks, Unsupported};
    matches!(error.kind(), CrossesDevices | PermissionDenied | TooManyLinks | Unsupported)
}

/// Copies the first `bytes` of `from` to `to`, which must not exist, and syncs them. Passes each chunk to `visit`.
pub(super) fn copy(env: &Env, from: &Path, to: &Path, bytes: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
    let target = env.disk().open(to, OpenMode::CreateNew).map_err(|error| Error::io("create", to, error))?;
    let mut offset = 0;
    read_chunks(env, from, bytes, &mut |chunk| {
        visit(chunk);
        target.write_at(chunk, offset).map_err(|error| Error::io("write", to, error))?;
        offset += chunk.len() as u64;
        Ok(())
    })?;
    planted!("checkpoint_copy_not_synced" => return Ok(()));
    target.sync(SyncKind::All).map_err(|error| Error::io("sync", to, error))
}

/// Reads the first `bytes` of `path` in chunks.
pub(super) fn read_chunks(
    env: &Env,
    path: &Path,
    bytes: u64,
    visit: &mut dyn FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let source = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
    let mut chunk = vec![0; knobs::COPY_BYTES.cap(bytes) as usize];
    let mut offset = 0;
    while offset < bytes {
        let count = (bytes - offset).min(chunk.len() as u64) as usize;
        source.read_exact_at(&mut chunk[..count], offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                Error::corruption(path, offset, format_args!("the file is shorter than the expected {bytes} bytes"))
            }
            _ => Error::read(path, error),
        })?;
        visit(&chunk[..count])?;
        offset += count as u64;
    }
    Ok(())
}
