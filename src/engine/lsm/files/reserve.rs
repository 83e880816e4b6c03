//! [`Reserve`]: a ballast file that lets the engine recover from a full disk.
//!
//! Deleting data only frees space after three writes, to the WAL, a table and the MANIFEST, each of which needs space
//! itself. The zero-filled `RESERVE` file holds that space.
//!
//! - [`lend`](Reserve::lend) shrinks the file when a WAL or MANIFEST write runs out of space. The write is retried
//!   immediately.
//! - [`give`](Reserve::give) renames it to a table file, which is overwritten in place so that concurrent writers
//!   cannot take the space. The part reserved for this is never lent.
//! - [`fill`](Reserve::fill) restores it after open, after each flush that ran out of space, and when space is freed.
//!
//! Opening writes a new MANIFEST before removing the old one, so the reserve [grows](Reserve::cover) with a large
//! MANIFEST.
//!
//! **Limits:** another process may take the released space first, in which case the write fails. On a copy-on-write
//! file system, overwriting the reserve can also run out of space. An error in this module loses only the reserve.

use super::file_names::RESERVE;
use aidb_env::{Env, Mutex, OpenMode, hooks};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Reserve size while the MANIFEST is small.
const BYTES_MAX: u64 = 64 << 10;
/// The part reserved for writing a table.
const TABLE_BYTES: u64 = 32 << 10;
/// Typical file system block size.
const BLOCK_BYTES: u64 = 4 << 10;
/// The minimum amount of space released at a time.
pub(in crate::lsm) const LOAN_BYTES: u64 = 8 << 10;
/// Above this MANIFEST size, the reserve grows to cover a MANIFEST rewrite.
const SMALL_MANIFEST_BYTES: u64 = 16 << 10;

/// The reserve file and its current size.
pub(in crate::lsm) struct Reserve {
    env: Env,
    path: PathBuf,
    bytes: Mutex<u64>,
    /// The target size.
    bytes_max: AtomicU64,
}

impl Reserve {
    /// Opens the reserve in `dir` without resizing it.
    pub(in crate::lsm) fn open(env: &Env, dir: &Path) -> Reserve {
        let path = dir.join(RESERVE);
        let bytes = env.disk().open(&path, OpenMode::Read).and_then(|file| file.len()).unwrap_or(0);
        Reserve { env: env.clone(), path, bytes: Mutex::new(bytes), bytes_max: AtomicU64::new(BYTES_MAX) }
    }

    /// Sets the target size so that a MANIFEST of `manifest_bytes` can be rewritten. Returns true if the file may need
    /// resizing.
    pub(in crate::lsm) fn cover(&self, manifest_bytes: u64) -> bool {
        let extra = if manifest_bytes > SMALL_MANIFEST_BYTES { manifest_bytes.next_power_of_two() } else { 0 };
        self.bytes_max.swap(BYTES_MAX + extra, Ordering::Relaxed) > BYTES_MAX || extra > 0
    }

    pub(in crate::lsm) fn target_bytes(&self) -> u64 {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Resizes the file to its target size, as far as free space allows.
    pub(in crate::lsm) fn fill(&self) {
        let mut bytes = self.bytes.lock();
        let bytes_max = self.bytes_max.load(Ordering::Relaxed);
        if *bytes != bytes_max {
            *bytes = self.try_fill(bytes_max).unwrap_or(0);
        }
    }

    fn try_fill(&self, bytes_max: u64) -> io::Result<u64> {
        let file = match self.env.disk().open(&self.path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.env.disk().open(&self.path, OpenMode::CreateNew)?
            }
            opened => opened?,
        };

        // Ignore errors and return the actual size, because a failed write may still have extended the file.
        let _ = match file.len()? {
            bytes if bytes > bytes_max => file.truncate(bytes_max),
            // Fall back to single blocks, because a file system may reject a large write even if part of it would fit.
            bytes => file.write_zeros(bytes, bytes_max).or_else(|_| {
                for from in (file.len()?..bytes_max).step_by(BLOCK_BYTES as usize) {
                    file.write_zeros(from, bytes_max.min(from + BLOCK_BYTES))?;
                }
                Ok(())
            }),
        };
        file.len()
    }

    /// Shrinks the reserve to free disk space, or returns false if it cannot shrink further. Frees [`LOAN_BYTES`], or
    /// up to `wanted` bytes if the reserve has grown to cover a large MANIFEST.
    pub(in crate::lsm) fn lend(&self, wanted: u64) -> bool {
        let mut bytes = self.bytes.lock();
        let remaining = bytes.saturating_sub(wanted.min(bytes.saturating_sub(BYTES_MAX)).max(LOAN_BYTES));
        if remaining < TABLE_BYTES {
            return false;
        }
        let truncated = self.env.disk().open(&self.path, OpenMode::ReadWrite).and_then(|file| file.truncate(remaining));
        if truncated.is_ok() {
            hooks::reached("lsm.reserve_lent");
            *bytes = remaining;
        }
        truncated.is_ok()
    }

    /// Returns true if writing a table of `table_bytes` would leave enough for another table and a small WAL or
    /// MANIFEST write.
    pub(in crate::lsm) fn can_spare(&self, table_bytes: u64) -> bool {
        *self.bytes.lock() >= table_bytes + TABLE_BYTES + LOAN_BYTES
    }

    /// Renames the reserve to `path`, which must not exist. Returns false if there is no reserve.
    pub(in crate::lsm) fn give(&self, path: &Path) -> bool {
        let mut bytes = self.bytes.lock();
        let is_renamed = *bytes > 0 && self.env.disk().rename(&self.path, path).is_ok();
        if is_renamed {
            hooks::reached("lsm.reserve_given");
            *bytes = 0;
        }
        is_renamed
    }

    /// If the reserve is used up, recreates it from the unfinished table at `path`.
    pub(in crate::lsm) fn take_back(&self, path: &Path) {
        let mut bytes = self.bytes.lock();
        if *bytes == 0 && self.env.disk().rename(path, &self.path).is_ok() {
            *bytes = self.try_fill(self.bytes_max.load(Ordering::Relaxed)).unwrap_or(0);
            // Ignore the result: nothing reads the file.
            let _ = self.env.disk().open(&self.path, OpenMode::ReadWrite).and_then(|file| file.write_zeros(0, *bytes));
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real files")]
mod tests {
    use super::*;
    use tempfile::TempDir;

    #[test]
    fn the_reserve_is_lent_in_parts_released_and_refilled() {
        let dir = TempDir::new().unwrap();
        let bytes = |name: &str| std::fs::metadata(dir.path().join(name)).map_or(0, |file| file.len());
        let reserve = Reserve::open(&Env::current(), dir.path());
        assert!(!reserve.lend(LOAN_BYTES));
        reserve.fill();
        assert_eq!(bytes(RESERVE), BYTES_MAX);
        let lent = (0..100).take_while(|_| reserve.lend(LOAN_BYTES)).count() as u64;
        assert_eq!((lent, bytes(RESERVE)), ((BYTES_MAX - TABLE_BYTES) / LOAN_BYTES, TABLE_BYTES));
        assert!(reserve.give(&dir.path().join("table")));
        assert_eq!((bytes("table"), bytes(RESERVE)), (TABLE_BYTES, 0));
        assert!(!reserve.lend(LOAN_BYTES) && !reserve.give(&dir.path().join("other")));
        reserve.fill();
        assert_eq!(bytes(RESERVE), BYTES_MAX);
        assert_eq!(*Reserve::open(&Env::current(), dir.path()).bytes.lock(), BYTES_MAX);
    }
}
