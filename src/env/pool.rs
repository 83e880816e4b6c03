//! [`Pool`]: a file descriptor cache for read-only files.
//!
//! The number of tables grows with the data, but a process has a fixed descriptor limit. The pool therefore closes
//! read-only files when descriptors run short and reopens them on the next read. It uses up to half of the limit, and
//! gives some descriptors back if opening any other file fails for lack of one.
//!
//! - **Invariant:** a reader always reads the file that it originally opened. Before this process removes, replaces or
//!   renames a file, the pool pins it open. If another process does so while the file is closed, reads fail.
//! - A file is not closed during a read.
//! - Eviction gives a second chance to files that were read since the last sweep.
//! - A thread that holds the pool lock never blocks on a file's lock and never drops a file.
//!
//! **Checked by** `more_files_are_read_than_are_open` and `removed_or_replaced_files_stay_readable`.

use super::held::{Identity, Location};
use super::{OpenMode, system};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The process-wide pool.
pub(super) static POOL: Pool = Pool::new(half_of_limit);

/// Returns the pool's file descriptor budget.
fn half_of_limit() -> usize {
    system::open_files_max().map_or(usize::MAX, |files| usize::try_from(files / 2).unwrap_or(usize::MAX))
}

/// Returns true if `error` means that no descriptor was free. Nothing was opened, and the call may be repeated later.
pub fn is_out_of_files(error: &io::Error) -> bool {
    system::is_out_of_files(error)
}

/// A set of read-only files that are closed under pressure and reopened on demand.
pub(super) struct Pool {
    open_max: fn() -> usize,
    /// Number of open files.
    open: AtomicUsize,
    files: Mutex<Files>,
}

struct Files {
    /// A file has several entries if it was opened through different paths or held directories.
    by_identity: BTreeMap<Identity, Vec<Weak<PooledFile>>>,
    /// The eviction queue, least recently opened first. It may contain files that have since been dropped.
    opened: VecDeque<Weak<PooledFile>>,
}

/// A read-only file whose descriptor is managed by the pool.
pub(super) struct PooledFile {
    pool: &'static Pool,
    location: Location<'static>,
    pub(super) identity: Identity,
    file: RwLock<Option<File>>,
    recently_used: AtomicBool,
    /// Set once the path no longer refers to this file, or is about to change.
    is_pinned: AtomicBool,
}

impl Pool {
    const fn new(open_max: fn() -> usize) -> Pool {
        let files = Files { by_identity: BTreeMap::new(), opened: VecDeque::new() };
        Pool { open_max, open: AtomicUsize::new(0), files: Mutex::new(files) }
    }

    /// Opens the file at `location` for reading.
    pub(super) fn open(&'static self, location: &Location<'_>) -> io::Result<Arc<PooledFile>> {
        let location = location.to_absolute()?;
        self.make_room();
        let file = self.with_room(|| system::open(location.at(), OpenMode::Read))?;
        let identity = system::identity(&file)?;
        if let Some(existing) = self.entries(identity).find(|existing| existing.location.is_same(&location)) {
            return Ok(existing);
        }

        self.open.fetch_add(1, Ordering::Relaxed);
        let file = RwLock::new(Some(file));
        let recently_used = AtomicBool::new(true);
        let is_pinned = AtomicBool::new(false);
        let pooled = Arc::new(PooledFile { pool: self, location, identity, file, recently_used, is_pinned });
        let mut files = self.files.lock();
        files.by_identity.entry(identity).or_default().push(Arc::downgrade(&pooled));
        files.opened.push_back(Arc::downgrade(&pooled));
        Ok(pooled)
    }

    /// Returns the entries of one file, without keeping the pool locked.
    fn entries(&self, identity: Identity) -> impl Iterator<Item = Arc<PooledFile>> {
        let entries = self.files.lock().by_identity.get(&identity).cloned().unwrap_or_default();
        entries.into_iter().filter_map(|entry| entry.upgrade())
    }

    /// Calls `open`. If it runs out of file descriptors, closes some pooled files and retries once.
    pub(super) fn with_room<T>(&self, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match open() {
            Err(error) if is_out_of_files(&error) && self.close_down_to(self.open.load(Ordering::Relaxed) / 2) > 0 => {
                open()
            }
            opened => opened,
        }
    }

    /// Pins the file open for its current readers. Call this before removing or replacing `location`.
    pub(super) fn keep_open(&self, location: &Location<'_>) {
        let Ok(identity) = system::identity_at(location.at()) else { return };
        // Readers of another hard link are not affected.
        for file in self.entries(identity).filter(|file| file.location.is_same_entry(location)) {
            file.is_pinned.store(true, Ordering::SeqCst);
            // Ignore errors, because the next read will fail in the same way and report it.
            let _ = file.with(|_| Ok(()));
        }
    }

    fn make_room(&self) {
        let open_max = (self.open_max)().max(1);
        if self.open.load(Ordering::Relaxed) >= open_max {
            self.close_down_to(open_max - 1);
        }
    }

    /// Closes idle files until only `remaining` remain open. Returns the number of files closed.
    fn close_down_to(&self, remaining: usize) -> usize {
        let mut closed = Vec::new();
        let mut drop_after_unlock = Vec::new();
        let mut files = self.files.lock();
        for _ in 0..2 * files.opened.len() {
            if self.open.load(Ordering::Relaxed) <= remaining + closed.len() {
                break;
            }
            let Some(next) = files.opened.pop_front() else { break };
            let Some(file) = next.upgrade() else { continue };
            if !file.is_pinned.load(Ordering::SeqCst) {
                let recently_used = file.recently_used.swap(false, Ordering::Relaxed);
                match if recently_used { None } else { file.file.try_write() } {
                    Some(mut open) => closed.extend(open.take()),
                    None => files.opened.push_back(next),
                }
            }
            drop_after_unlock.push(file);
        }

        drop(files);
        self.open.fetch_sub(closed.len(), Ordering::Relaxed);
        closed.len()
    }
}

impl PooledFile {
    /// Calls `read` with the file, reopening it if necessary.
    pub(super) fn with<T>(self: &Arc<Self>, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        if !self.recently_used.load(Ordering::Relaxed) {
            self.recently_used.store(true, Ordering::Relaxed);
        }
        if let Some(file) = &*self.file.read() {
            return read(file);
        }

        self.pool.make_room();
        let mut open = self.file.write();
        let file = match open.take() {
            // Another thread reopened the file in the meantime.
            Some(file) => file,
            None => self.reopen()?,
        };
        let file = open.insert(file);
        read(file)
    }

    #[cold]
    fn reopen(self: &Arc<Self>) -> io::Result<File> {
        let file = self.pool.with_room(|| system::open(self.location.at(), OpenMode::Read))?;
        if system::identity(&file)? != self.identity {
            return Err(io::Error::new(io::ErrorKind::NotFound, "another process has replaced the file"));
        }
        self.pool.open.fetch_add(1, Ordering::Relaxed);
        self.pool.files.lock().opened.push_back(Arc::downgrade(self));
        Ok(file)
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        if self.file.get_mut().is_some() {
            self.pool.open.fetch_sub(1, Ordering::Relaxed);
        }
        let mut files = self.pool.files.lock();
        if let Some(entries) = files.by_identity.get_mut(&self.identity) {
            entries.retain(|entry| entry.strong_count() > 0);
            if entries.is_empty() {
                files.by_identity.remove(&self.identity);
            }
        }
        if files.opened.len() > 64 + 2 * self.pool.open.load(Ordering::Relaxed) {
            files.opened.retain(|file| file.strong_count() > 0);
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tests act as other processes")]
mod tests {
    use super::*;
    use crate::held::HeldDirs;
    use std::fs;
    use std::path::Path;

    fn plain(path: &Path) -> Location<'_> {
        HeldDirs::default().locate(path)
    }

    fn first_byte(file: &Arc<PooledFile>) -> io::Result<u8> {
        let mut byte = [0];
        file.with(|file| system::read_at(file, &mut byte, 0)).map(|_| byte[0])
    }

    #[test]
    fn more_files_are_read_than_are_open() {
        let pool: &'static Pool = Box::leak(Box::new(Pool::new(|| 5)));
        let dir = tempfile::tempdir().unwrap();
        let path = |number: u8| dir.path().join(number.to_string());
        for number in 0..40 {
            fs::write(path(number), [number]).unwrap();
        }

        let files: Vec<_> = (0..40).map(|number| pool.open(&plain(&path(number))).unwrap()).collect();
        assert!(
            Arc::ptr_eq(&files[7], &pool.open(&plain(&path(7))).unwrap()),
            "opening a file twice must share one entry"
        );
        for round in 0..3 {
            for (number, file) in files.iter().enumerate() {
                assert_eq!(usize::from(first_byte(file).unwrap()), number, "round {round}");
                assert!(pool.open.load(Ordering::Relaxed) <= 5);
            }
        }

        std::thread::scope(|scope| {
            for from in 0..4 {
                let files = &files;
                let read = move |at: usize| assert_eq!(usize::from(first_byte(&files[at % 40]).unwrap()), at % 40);
                scope.spawn(move || {
                    for at in from * 10..from * 10 + 4000 {
                        read(at);
                    }
                });
            }
        });

        drop(files);
        let remaining = pool.files.lock();
        assert_eq!((pool.open.load(Ordering::Relaxed), remaining.by_identity.len()), (0, 0));
    }

    #[test]
    fn removed_or_replaced_files_stay_readable() {
        let pool: &'static Pool = Box::leak(Box::new(Pool::new(|| 1)));
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("one");
        let two = dir.path().join("two");
        fs::write(&one, [1]).unwrap();
        fs::write(&two, [2]).unwrap();
        let first_file = pool.open(&plain(&one)).unwrap();
        let second_file = pool.open(&plain(&two)).unwrap();
        pool.keep_open(&plain(&one));
        system::remove(plain(&one).at()).unwrap();
        fs::write(&one, [3]).unwrap();
        let third_file = pool.open(&plain(&one)).unwrap();
        for _ in 0..3 {
            let all = [&first_file, &second_file, &third_file].map(|file| first_byte(file).unwrap());
            assert_eq!(all, [1, 2, 3]);
        }

        // Replace a file without notifying the pool, as another process would.
        first_byte(&second_file).unwrap();
        first_byte(&third_file).unwrap();
        pool.close_down_to(0);
        fs::rename(&one, &two).unwrap();
        assert_eq!(first_byte(&second_file).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(first_byte(&first_file).unwrap(), 1);
    }

    #[test]
    #[cfg(unix)]
    fn files_are_reopened_and_pinned_in_a_moved_directory() {
        let pool: &'static Pool = Box::leak(Box::new(Pool::new(|| 1)));
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let path = dir.join("table");
        let open_new_dir = |byte| {
            fs::create_dir(&dir).unwrap();
            fs::write(&path, [byte]).unwrap();
            pool.open(&HeldDirs::default().with(&dir).unwrap().locate(&path)).unwrap()
        };
        let old = open_new_dir(1);
        fs::rename(&dir, root.path().join("moved")).unwrap();
        let new = open_new_dir(2);
        pool.close_down_to(0);
        assert_eq!([&old, &new].map(|file| first_byte(file).unwrap()), [1, 2]);

        let moved = root.path().join("moved/table");
        pool.keep_open(&plain(&moved));
        fs::remove_file(&moved).unwrap();
        pool.close_down_to(0);
        assert_eq!([&old, &new].map(|file| first_byte(file).unwrap()), [1, 2]);
    }
}
