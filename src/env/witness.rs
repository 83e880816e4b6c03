//! [`Witness`]: notices that another process has overwritten an append-only file in place, as `cp` does.
//!
//! The file keeps its inode, and reading its timestamps would slow down the next sync. Each check therefore compares the
//! bytes that were last in the file at the previous check.

use parking_lot::Mutex;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::Path;

const TAIL_BYTES: usize = 256;

/// Remembers the end of one open file.
#[derive(Default)]
pub(super) struct Witness(Mutex<Option<Tail>>);

#[derive(Clone, Copy)]
struct Tail {
    /// The hash of the file's path, because a log reuses a file under a new name.
    name: u64,
    end: u64,
    hash: u64,
}

impl Witness {
    /// Returns whether the bytes before an earlier `end` have changed. A failed read proves nothing.
    pub(super) fn is_overwritten(
        &self,
        path: &Path,
        end: u64,
        read_at: impl Fn(&mut [u8], u64) -> io::Result<usize>,
    ) -> bool {
        let hash = |bytes: &[u8]| BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes);
        let name = hash(path.as_os_str().as_encoded_bytes());
        let hash_before = |end: u64| {
            let mut buffer = [0; TAIL_BYTES];
            let from = end.saturating_sub(TAIL_BYTES as u64);
            let read = read_at(&mut buffer[..(end - from) as usize], from).ok()?;
            // Zeros would also match the unused part of an older copy.
            Some((hash(&buffer[..read]), buffer != [0; TAIL_BYTES]))
        };

        let mut tail = self.0.lock();
        let known = tail.filter(|tail| tail.name == name);
        if known.is_some_and(|tail| hash_before(tail.end).is_some_and(|(hash, _)| hash != tail.hash)) {
            return true;
        }
        if end > known.map_or(0, |tail| tail.end)
            && let Some((hash, true)) = hash_before(end)
        {
            *tail = Some(Tail { name, end, hash });
        }
        false
    }
}
