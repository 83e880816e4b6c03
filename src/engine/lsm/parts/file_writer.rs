//! Write buffering for append-only files: tables and blob files.

use crate::base::{Error, Result};
use crate::env::CurrentEnv;
use crate::env::DiskFile;
use crate::lsm::parts::knobs;
use std::path::Path;

/// Drains `buffer` into `file` at `offset`, and advances `offset`. Starts writeback immediately, so that the final sync
/// is quick.
///
/// # Errors
/// If the write fails, `offset` is left unchanged.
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
    buffer.shrink_to(2 * knobs::WRITE_BUFFER_BYTES.get(&CurrentEnv));
    Ok(())
}
