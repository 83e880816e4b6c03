//! Reads configuration from regular files, pipes and standard input.
//!
//! **Invariant:** a pipe is either read to the end or rejected. Its reported length is 0, so it could otherwise be
//! mistaken for an empty file and the server would start without its passwords. **Checked by**
//! `settings_in_a_pipe_are_read_or_refused`.

use std::io::{self, Read};
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, open, stat};

use aidb_env::{Env, read_file};

/// The file name that stands for standard input.
pub(crate) const STDIN: &str = "-";

fn is_pipe(path: &Path) -> bool {
    stat(path).is_ok_and(|found| matches!(FileType::from_raw_mode(found.st_mode), FileType::Fifo | FileType::Socket))
}

/// Returns whether `name` is standard input or a pipe, which can be read only once.
pub(crate) fn is_stream(name: &str) -> bool {
    name == STDIN || is_pipe(Path::new(name))
}

/// Reads a [stream](is_stream) to its end.
pub(super) fn read_stream(name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if name == STDIN {
        io::stdin().read_to_end(&mut bytes)?;
    } else {
        std::fs::File::from(open(name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Reads a file that the server may have to read again later.
///
/// # Errors
/// Fails if `path` is a pipe or is unreadable.
pub(crate) fn read_regular(env: &Env, path: &Path) -> io::Result<Vec<u8>> {
    if is_pipe(path) {
        return Err(io::Error::other("it is a pipe, which can be read only once: write it to a file"));
    }
    read_file(env.disk(), path)
}
