//! [`HeldDirs`]: the directories that the real disk reaches through descriptors instead of their paths.
//!
//! Callers keep using ordinary paths. Each disk operation looks for the innermost held directory that its path starts
//! with, and passes the rest of the path to an `*at` system call. The list belongs to one disk value, so another
//! database that the process opens at the same path reaches whatever is there now.
//!
//! A descriptor does not help if the *contents* are removed or exchanged, as by `rm -r dir/*` or `mv dir/* old`. Once a
//! held directory has been locked, it therefore counts as deleted unless it still contains that same `LOCK` file.
//!
//! **Invariant:** no operation on a path below a held directory reaches another directory, and none starts in a deleted
//! one. **Checked by** `held_directory_is_followed_and_its_successor_is_untouched` and
//! `emptied_directory_refuses_every_operation`.
//!
//! **Limits:** a path with `..` after the held part is used as given. Windows holds nothing, because it cannot rename a
//! directory that contains open files.

use super::disk::{deleted_error, is_absent};
use super::pool::POOL;
use super::system;
use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// A file's device and inode number, which stay the same after a rename.
pub(super) type Identity = (u64, u64);

/// The directories that apply to every disk of this process, and the working directory when they began to.
static SHARED: OnceLock<(HeldDirs, PathBuf)> = OnceLock::new();

/// An open directory.
#[derive(Debug)]
pub(super) struct HeldDir {
    /// The absolute path at which it was opened.
    path: PathBuf,
    dir: File,
    /// The `LOCK` file, once the directory has been locked.
    lock: OnceLock<Identity>,
}

impl HeldDir {
    /// Fails if the directory was deleted or emptied.
    pub(super) fn check(&self) -> io::Result<()> {
        let is_deleted = match self.lock.get() {
            Some(lock) => is_gone(At { dir: Some(&self.dir), path: Path::new("LOCK") }, *lock),
            None => system::is_removed(&self.dir),
        };
        if is_deleted { Err(deleted_error(&self.path)) } else { Ok(()) }
    }
}

/// Returns true if `at` no longer leads to `file`. Other failures prove nothing: the process may have given up its
/// permissions, and a failing disk is reported by the next write.
pub(super) fn is_gone(at: At<'_>, file: Identity) -> bool {
    match system::identity_at(at) {
        Ok(found) => found != file,
        Err(error) => is_absent(&error) || error.kind() == io::ErrorKind::StaleNetworkFileHandle,
    }
}

/// A path as a system call takes it: relative to `dir`, or else to the working directory.
#[derive(Clone, Copy)]
pub(super) struct At<'a> {
    #[cfg_attr(windows, expect(dead_code, reason = "no directory is held"))]
    pub(super) dir: Option<&'a File>,
    pub(super) path: &'a Path,
}

/// A resolved path, which keeps its directory open.
#[derive(Clone)]
pub(super) struct Location<'a> {
    pub(super) held: Option<Arc<HeldDir>>,
    /// Relative to `held` if there is one, and then empty for that directory itself.
    path: Cow<'a, Path>,
}

impl Location<'_> {
    pub(super) fn at(&self) -> At<'_> {
        self.beside(if self.is_held_dir() { Path::new(".") } else { &self.path })
    }

    fn beside<'a>(&'a self, path: &'a Path) -> At<'a> {
        At { dir: self.held.as_ref().map(|held| &held.dir), path }
    }

    /// Returns true if this is a held directory itself.
    pub(super) fn is_held_dir(&self) -> bool {
        self.held.is_some() && self.path.as_os_str().is_empty()
    }

    /// Returns the directory that contains this entry.
    pub(super) fn parent(&self) -> At<'_> {
        let outside = if self.held.is_some() { Path::new("..") } else { &self.path };
        let parent = self.path.parent().unwrap_or(outside);
        self.beside(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
    }

    /// Returns a location that does not depend on the working directory.
    pub(super) fn to_absolute(&self) -> io::Result<Location<'static>> {
        let is_fixed = self.held.is_some() || self.path.is_absolute();
        let path = if is_fixed { self.path.to_path_buf() } else { std::path::absolute(&self.path)? };
        Ok(Location { held: self.held.clone(), path: path.into() })
    }

    /// Returns true if both are the same path below the same held directory.
    pub(super) fn is_same(&self, other: &Location<'_>) -> bool {
        self.path == other.path && self.held.as_ref().map(Arc::as_ptr) == other.held.as_ref().map(Arc::as_ptr)
    }

    /// Returns true if both name the same directory entry, by whatever route.
    pub(super) fn is_same_entry(&self, other: &Location<'_>) -> bool {
        let parent = |location: &Location<'_>| system::identity_at(location.parent()).ok();
        self.is_same(other) || self.path.file_name() == other.path.file_name() && parent(self) == parent(other)
    }

    /// Records that this `LOCK` file has been locked, if it is that of a held directory.
    pub(super) fn note_locked(&self, lock: Identity) {
        if let Some(held) = &self.held
            && *self.path == *Path::new("LOCK")
        {
            held.lock.get_or_init(|| lock);
        }
    }
}

/// A list of held directories. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldDirs(Option<Arc<Link>>);

#[derive(Debug)]
struct Link {
    held: Arc<HeldDir>,
    rest: HeldDirs,
}

impl HeldDirs {
    fn iter(&self) -> impl Iterator<Item = &Arc<HeldDir>> {
        std::iter::successors(self.0.as_deref(), |link| link.rest.0.as_deref()).map(|link| &link.held)
    }

    /// Returns this list with the directory at the absolute `path` added.
    pub(super) fn with(&self, path: &Path) -> io::Result<HeldDirs> {
        if cfg!(windows) || self.iter().any(|held| held.path == path) {
            return Ok(self.clone());
        }

        let location = self.resolve(path)?;
        let held = match &location.held {
            Some(shared) if shared.path == path => Arc::clone(shared),
            _ => {
                let dir = POOL.with_room(|| system::hold_dir(location.at()))?;
                Arc::new(HeldDir { path: path.to_path_buf(), dir, lock: OnceLock::new() })
            }
        };
        Ok(HeldDirs(Some(Arc::new(Link { held, rest: self.clone() }))))
    }

    /// Applies this list to every disk of the process. Only the first call has an effect.
    pub(super) fn share(&self) {
        SHARED.get_or_init(|| (self.clone(), std::env::current_dir().unwrap_or_default()));
    }

    /// Fails if any directory in this list was deleted.
    pub(super) fn check(&self) -> io::Result<()> {
        for held in self.iter() {
            held.check()?;
        }
        Ok(())
    }

    /// Like [`locate`](Self::locate), but fails if `path` is in a held directory that was deleted.
    pub(super) fn resolve<'a>(&self, path: &'a Path) -> io::Result<Location<'a>> {
        let location = self.locate(path);
        location.held.as_ref().map_or(Ok(()), |held| held.check())?;
        Ok(location)
    }

    /// Returns where `path` leads.
    pub(super) fn locate<'a>(&self, path: &'a Path) -> Location<'a> {
        let found = match SHARED.get() {
            Some((_, cwd)) if path.is_relative() && !path.as_os_str().is_empty() => {
                let absolute = cwd.join(path);
                self.innermost(&absolute).map(|(held, rest)| (held, Cow::Owned(rest.to_path_buf())))
            }
            _ => self.innermost(path).map(|(held, rest)| (held, Cow::Borrowed(rest))),
        };
        match found {
            Some((held, path)) => Location { held: Some(held), path },
            None => Location { held: None, path: path.into() },
        }
    }

    /// Returns the innermost held directory that contains `path`, and the rest of the path.
    fn innermost<'a>(&self, path: &'a Path) -> Option<(Arc<HeldDir>, &'a Path)> {
        let shared = SHARED.get().into_iter().flat_map(|(dirs, _)| dirs.iter());
        let stays_inside = |rest: &Path| rest.components().all(|part| matches!(part, Component::Normal(_)));
        let containing = self.iter().chain(shared).filter_map(|held| Some((held, path.strip_prefix(&held.path).ok()?)));
        let (held, rest) =
            containing.filter(|(_, rest)| stays_inside(rest)).min_by_key(|(_, rest)| rest.as_os_str().len())?;
        Some((Arc::clone(held), rest))
    }
}

#[cfg(all(test, unix))]
#[expect(clippy::disallowed_methods, reason = "the tests act as an operator")]
mod tests {
    use crate::{DirLock, Env, OpenMode, read_file, write_file_atomic};
    use std::fs;
    use std::path::Path;

    fn hold_and_lock(dir: &Path) -> (Env, DirLock) {
        let env = Env::os().hold_dir(dir).unwrap();
        let lock = env.disk().lock_dir(dir).unwrap();
        (env, lock)
    }

    fn names(dir: &Path) -> Vec<String> {
        Env::os().disk().list(dir).unwrap().into_iter().map(|entry| entry.name.into_string().unwrap()).collect()
    }

    #[test]
    fn held_directory_is_followed_and_its_successor_is_untouched() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let moved = root.path().join("moved");
        fs::create_dir(&dir).unwrap();
        let (env, _lock) = hold_and_lock(&dir);
        let disk = env.disk();
        write_file_atomic(disk, &dir.join("old"), b"held").unwrap();

        fs::rename(&dir, &moved).unwrap();
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("old"), "successor").unwrap();

        assert_eq!(read_file(disk, &dir.join("old")).unwrap(), b"held");
        disk.create_dir_all(&dir).unwrap();
        disk.create_dir_all(&dir.join("sub/empty")).unwrap();
        disk.remove_empty_dir(&dir.join("sub/empty")).unwrap();
        disk.link(&dir.join("old"), &dir.join("sub/link")).unwrap();
        disk.remove(&dir.join("old")).unwrap();
        write_file_atomic(disk, &dir.join("new"), b"").unwrap();
        disk.check_file(&disk.open(&dir.join("new"), OpenMode::ReadWrite).unwrap(), &dir.join("new"), 0).unwrap();
        assert!(disk.free_space(&dir.join("sub")).unwrap() > 0);
        assert_eq!(disk.list(&dir).unwrap(), Env::os().disk().list(&moved).unwrap());
        assert_eq!(names(&moved), ["LOCK", "new", "sub"]);
        assert_eq!(names(&moved.join("sub")), ["link"]);

        assert_eq!(names(&dir), ["old"]);
        let (successor, _lock) = hold_and_lock(&dir);
        assert_eq!(read_file(successor.disk(), &dir.join("old")).unwrap(), b"successor");
    }

    #[test]
    fn emptied_directory_refuses_every_operation() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        let (env, _lock) = hold_and_lock(dir);
        let disk = env.disk();
        disk.check_dirs().unwrap();

        fs::remove_file(dir.join("LOCK")).unwrap();
        let [file, new] = ["file", "new"].map(|name| dir.join(name));
        for has_other_lock in [false, true] {
            fs::write(&file, "").unwrap();
            if has_other_lock {
                fs::write(dir.join("LOCK"), "").unwrap();
            }
            let results = [
                disk.check_dirs(),
                disk.open(&file, OpenMode::ReadWrite).map(drop),
                disk.open(&new, OpenMode::CreateNew).map(drop),
                disk.rename(&file, &new),
                disk.link(&file, &new),
                disk.remove(&file),
                disk.list(dir).map(drop),
                disk.create_dir_all(&new),
                disk.sync_dir(dir),
                disk.lock_dir(dir).map(drop),
            ];
            let kinds = results.map(|result| result.map_err(|error| error.kind()));
            assert_eq!(kinds, [Err(std::io::ErrorKind::StaleNetworkFileHandle); 10]);
        }
        assert_eq!(names(dir), ["LOCK", "file"]);
    }

    #[test]
    fn deleted_directory_is_not_recreated() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        fs::create_dir(&dir).unwrap();
        let env = Env::os().hold_dir(&dir).unwrap();

        fs::remove_dir(&dir).unwrap();
        env.disk().create_dir_all(&dir.join("sub")).unwrap_err();
        assert!(!dir.exists());
    }
}
