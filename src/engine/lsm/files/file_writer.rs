//! Write buffering for append-only files: tables and blob files.
//!
//! Every write but the last ends at a multiple of the buffer size. Linux then caches the file in large folios, which
//! makes both writing it and reading a block from it cheaper.

use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use aidb_env::File;
use std::path::Path;

/// How much of a buffer to write.
#[derive(Clone, Copy)]
pub(in crate::lsm) enum Drain {
    /// The aligned part, and only if the buffer is full.
    IfFull,
    /// All of it, at the end of the file.
    All,
}

/// Drains `buffer` into `file` at `offset`, and advances `offset`. Starts writeback immediately, so that the final sync
/// is quick.
///
/// # Errors
/// If the write fails, `buffer` and `offset` are left unchanged.
pub(in crate::lsm) fn write_out(
    file: &File,
    path: &Path,
    buffer: &mut Vec<u8>,
    offset: &mut u64,
    drain: Drain,
) -> Result<()> {
    let buffer_bytes = knobs::WRITE_BUFFER_BYTES.get();
    let bytes = match drain {
        Drain::IfFull if !knobs::WRITE_BUFFER_BYTES.is_reached(buffer.len()) => return Ok(()),
        Drain::IfFull => buffer.len() - buffer.len() % buffer_bytes,
        Drain::All => buffer.len(),
    };

    file.write_at(&buffer[..bytes], *offset).map_err(|error| Error::io("write", path, error))?;
    let end = *offset + bytes as u64;
    file.begin_writeback(*offset, end);
    *offset = end;
    buffer.drain(..bytes);
    // After a huge value, release the memory instead of keeping it for the rest of the file.
    buffer.shrink_to(2 * buffer_bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::{Env, OpenMode, read_file};

    #[test]
    fn only_the_last_write_is_unaligned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let file = Env::os().disk().open(&path, OpenMode::CreateNew).unwrap();
        let buffer_bytes = knobs::WRITE_BUFFER_BYTES.get();
        let mut buffer = Vec::new();
        let mut offset = 0;
        let mut expected = Vec::new();

        for (byte, bytes) in (1..).zip([3000, buffer_bytes - 2999, 100, 3 * buffer_bytes, 5]) {
            buffer.resize(buffer.len() + bytes, byte);
            expected.resize(expected.len() + bytes, byte);
            write_out(&file, &path, &mut buffer, &mut offset, Drain::IfFull).unwrap();
            assert_eq!(offset as usize, expected.len() / buffer_bytes * buffer_bytes);
        }

        write_out(&file, &path, &mut buffer, &mut offset, Drain::All).unwrap();
        assert!(read_file(Env::os().disk(), &path).unwrap() == expected);
    }
}
