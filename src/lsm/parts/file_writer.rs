//! Write buffering for append-only files: tables and blob files.

use crate::base::{Error, Result};
use crate::env::DiskFile;
use std::path::Path;

/// Bytes gathered before they are written to the file.
pub(in crate::lsm) const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// Writes `buffer` to the file at `path`, at `offset`, and advances `offset`. The device starts writing at once, so
/// that the final sync is short.
///
/// # Errors
/// Errors of the write; `offset` is then unchanged.
pub(in crate::lsm) fn write_out<F: DiskFile>(
    file: &F,
    path: &Path,
    buffer: &mut Vec<u8>,
    offset: &mut u64,
) -> Result<()> {
    file.write_at(buffer, *offset).map_err(|error| Error::io("write", path, error))?;
    let end = *offset + buffer.len() as u64;
    file.begin_writeback(*offset, end);
    *offset = end;
    buffer.clear();
    // After a huge value, release the memory instead of keeping it for the rest of the file.
    buffer.shrink_to(2 * WRITE_BUFFER_BYTES);
    Ok(())
}
