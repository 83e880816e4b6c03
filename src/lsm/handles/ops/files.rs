//! Links and copies immutable files, for the other modules here.

use crate::base::{Error, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode, SyncKind};
use crate::planted;
use std::io;
use std::path::Path;

/// Size of the copy buffer.
const CHUNK_BYTES: u64 = 1 << 20;

/// Whether a file was linked or copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shared {
    Linked,
    Copied,
}

/// Links the immutable and durable file `from` of `bytes` to `to`. Copies it if the file system cannot link the two
/// paths.
///
/// # Durability
/// The bytes are durable. The name is durable once its directory is synced.
pub(super) fn link_or_copy<E: Env>(env: &E, from: &Path, to: &Path, bytes: u64) -> Result<Shared> {
    let linked = match env.buggify("lsm.link_refused") {
        true => Err(io::ErrorKind::CrossesDevices.into()),
        false => env.disk().link(from, to),
    };
    match linked {
        Ok(()) => Ok(Shared::Linked),
        Err(error) if is_refusal(&error) => copy(env, from, to, bytes, &mut |_| ()).map(|()| Shared::Copied),
        Err(error) => Err(Error::io("link a table to", to, error)),
    }
}

/// Returns true if the file system cannot link these two paths at all, so that a retry is useless.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, TooManyLinks, Unsupported};
    matches!(error.kind(), CrossesDevices | PermissionDenied | TooManyLinks | Unsupported)
}

/// Copies the first `bytes` of `from` to `to`, which must not exist, and syncs them. Passes each chunk to `see`.
pub(super) fn copy<E: Env>(env: &E, from: &Path, to: &Path, bytes: u64, see: &mut dyn FnMut(&[u8])) -> Result<()> {
    let target = env.disk().open(to, OpenMode::CreateNew).map_err(|error| Error::io("create", to, error))?;
    let mut at = 0;
    read_chunks(env, from, bytes, &mut |piece| {
        see(piece);
        target.write_at(piece, at).map_err(|error| Error::io("write", to, error))?;
        at += piece.len() as u64;
        Ok(())
    })?;
    planted!(env, "checkpoint_copy_not_synced" => return Ok(()));
    target.sync(SyncKind::All).map_err(|error| Error::io("sync", to, error))
}

/// Reads the first `bytes` of `path` in chunks.
pub(super) fn read_chunks<E: Env>(
    env: &E,
    path: &Path,
    bytes: u64,
    see: &mut dyn FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let source = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
    let mut piece = vec![0; bytes.min(CHUNK_BYTES) as usize];
    let mut at = 0;
    while at < bytes {
        let count = (bytes - at).min(CHUNK_BYTES) as usize;
        source.read_exact_at(&mut piece[..count], at).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                Error::corruption(path, at, format_args!("the file is shorter than the expected {bytes} bytes"))
            }
            _ => Error::read(path, error),
        })?;
        see(&piece[..count])?;
        at += count as u64;
    }
    Ok(())
}
