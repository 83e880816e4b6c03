//! A replacement for `std::fs` on the simulated disk, for use inside [`spawn_blocking`](crate::spawn_blocking).
//!
//! Every item works and fails like its namesake in std. The [parent module](super) says what survives a power loss.

use crate::api::services::{accepted_bytes, is_client};
use crate::fault::service::Counter;
use crate::runtime::disk::{SimDisk, SimFile};
use crate::runtime::tasks::BLOCKING_CALL;
use crate::runtime::{call_sites, host, world};
use aidb::env::{Disk, DiskFile, OpenMode, SyncKind};
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(super) fn assert_simulated() {
    assert!(world::current().is_some(), "aidb_sim::fs works only inside a simulation: use tokio::fs or std::fs here");
}

fn disk() -> SimDisk {
    assert_simulated();
    if let world::Caller::Task(world) = world::caller() {
        let site = call_sites::here(&world.core.borrow());
        panic!(
            "a task cannot block{site}\n  This is a call {BLOCKING_CALL}. Use the async calls of aidb_sim::fs, \
             or aidb_sim::spawn_blocking. Detected"
        );
    }
    let process = host::process(&host::world());
    assert!(!is_client(process.node), "only hosts have a simulated disk: use std::fs in a client");
    SimDisk::new(process)
}

/// Makes a path absolute and removes `..` from it, which is safe because there are no symbolic links.
///
/// It does not check what the last name refers to, even if a slash follows it.
fn resolve_name(path: &Path) -> io::Result<PathBuf> {
    if path.as_os_str().is_empty() {
        return Err(ErrorKind::NotFound.into());
    }
    let mut resolved = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => resolved.push(name),
            Component::ParentDir => {
                require_dir(&resolved)?;
                resolved.pop();
            }
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(resolved)
}

/// Like [`resolve_name`], but it fails if a slash follows the name of a file.
fn resolve(path: &dyn AsRef<Path>) -> io::Result<PathBuf> {
    let resolved = resolve_name(path.as_ref())?;
    if ends_with_slash(path.as_ref()) && is_file(&resolved) {
        return Err(ErrorKind::NotADirectory.into());
    }
    Ok(resolved)
}

fn ends_with_slash(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"/")
}

fn is_file(resolved: &Path) -> bool {
    disk().look_up(resolved).is_ok_and(|(_, is_dir)| !is_dir)
}

fn require_dir(resolved: &Path) -> io::Result<()> {
    if disk().look_up(resolved)?.1 { Ok(()) } else { Err(ErrorKind::NotADirectory.into()) }
}

/// Like [`resolve_name`], but it fails unless the parent is a directory.
fn resolve_entry(path: &Path) -> io::Result<PathBuf> {
    let resolved = resolve_name(path)?;
    require_dir(resolved.parent().unwrap_or(&resolved))?;
    Ok(resolved)
}

/// Reads a whole file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a whole file as UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(File::open(path)?)
}

/// Creates or overwrites a file, without syncing it.
pub fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(contents.as_ref())
}

/// Copies a file without syncing the copy, and returns its length.
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    let mut source = File::open(&from)?;
    source.file().map_err(|_| ErrorKind::InvalidInput)?;
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;

    // Opening the target truncates it, so a file that is copied onto itself ends up empty.
    let inode = |path: &dyn AsRef<Path>| disk().look_up(&resolve(path).ok()?).ok();
    if inode(&from) == inode(&to) {
        bytes.clear();
    }
    write(to, &bytes)?;
    Ok(bytes.len() as u64)
}

/// Renames a file or directory, replacing a file or an empty directory at `to`.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let needs_dir = ends_with_slash(from.as_ref()) || ends_with_slash(to.as_ref());
    let (from, to) = (resolve_entry(from.as_ref())?, resolve_entry(to.as_ref())?);
    if needs_dir {
        require_dir(&from)?;
    }
    if to != from && to.starts_with(&from) {
        return Err(ErrorKind::InvalidInput.into());
    }
    disk().rename_any(&from, &to)
}

/// Gives a file a second name.
pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let from = resolve(&from)?;
    disk().look_up(&from)?;
    let target = resolve_entry(to.as_ref())?;
    if ends_with_slash(to.as_ref()) {
        disk().look_up(&target)?;
    }
    let is_dir = |error: &io::Error| error.kind() == ErrorKind::IsADirectory;
    disk().link(&from, &target).map_err(|error| if is_dir(&error) { ErrorKind::PermissionDenied.into() } else { error })
}

/// Removes a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    disk().remove(&resolve(&path)?)
}

/// Creates a directory, without syncing its parent.
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let path = resolve_name(path.as_ref())?;
    if path.parent().is_none() {
        return Err(ErrorKind::AlreadyExists.into());
    }
    disk().make_dir(&path)
}

/// Creates a directory and any missing parents, without syncing them.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let is_dir = |dir: &Path| metadata(dir).is_ok_and(|metadata| metadata.is_dir());
    let path = Path::new("/").join(path);
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !is_dir(dir)).collect();
    if missing.len() > 1 && resolve(&missing[missing.len() - 1]).is_ok_and(|outermost| is_file(&outermost)) {
        return Err(ErrorKind::NotADirectory.into());
    }
    for dir in missing.into_iter().rev() {
        // Another thread may have been faster.
        create_dir(dir).or_else(|error| if is_dir(dir) { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Removes an empty directory.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    disk().remove_dir(&resolve(&path)?)
}

/// Removes a directory and everything in it.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    for entry in read_dir(resolve(&path)?)?.0 {
        if entry.metadata.is_dir() { remove_dir_all(entry.path)? } else { remove_file(entry.path)? }
    }
    remove_dir(path)
}

/// Returns whether a file or directory exists.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Returns the type and length of a file or directory.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    disk().stat(&resolve(&path)?).map(|file_bytes| Metadata { file_bytes })
}

/// Lists a directory, in an order that depends on the seed.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    let mut entries = Vec::new();
    for entry in disk().list(&resolve(&path)?)? {
        let metadata = Metadata { file_bytes: (!entry.is_dir).then_some(entry.bytes) };
        entries.push(DirEntry { path: path.as_ref().join(entry.name), metadata });
    }
    crate::enumeration::shuffle(&mut entries, host::world().seed());
    Ok(ReadDir(entries.into_iter()))
}

/// The type and length of a file or directory.
#[derive(Clone, Debug)]
pub struct Metadata {
    file_bytes: Option<u64>,
}

#[expect(clippy::len_without_is_empty, reason = "mirrors std")]
impl Metadata {
    /// Returns the length in bytes, which is 0 for a directory.
    pub fn len(&self) -> u64 {
        self.file_bytes.unwrap_or(0)
    }

    /// Returns whether this is a file.
    pub fn is_file(&self) -> bool {
        self.file_bytes.is_some()
    }

    /// Returns whether this is a directory.
    pub fn is_dir(&self) -> bool {
        self.file_bytes.is_none()
    }
}

/// The entries of a directory.
#[derive(Debug)]
pub struct ReadDir(std::vec::IntoIter<DirEntry>);

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(Ok)
    }
}

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry {
    path: PathBuf,
    metadata: Metadata,
}

impl DirEntry {
    /// Returns the directory's path joined with the entry's name.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Returns the entry's name.
    pub fn file_name(&self) -> OsString {
        self.path.file_name().unwrap_or_default().to_owned()
    }

    /// Returns the entry's current type and length.
    pub fn metadata(&self) -> io::Result<Metadata> {
        metadata(&self.path)
    }

    /// Returns the entry's type when it was listed.
    pub fn file_type(&self) -> io::Result<Metadata> {
        Ok(self.metadata.clone())
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flags {
    pub(super) read: bool,
    pub(super) write: bool,
    pub(super) append: bool,
    pub(super) truncate: bool,
    pub(super) create: bool,
    pub(super) create_new: bool,
}

open_options!();

impl OpenOptions {
    /// Opens a file, or a directory in order to sync it.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.0.open(path.as_ref())
    }
}

impl Flags {
    fn is_writable(self) -> bool {
        self.write || self.append
    }

    pub(super) fn open(self, path: &Path) -> io::Result<File> {
        let is_invalid = match self.is_writable() {
            true => self.append && self.truncate && !self.create_new,
            false => !self.read || self.truncate || self.create || self.create_new,
        };
        if is_invalid {
            return Err(ErrorKind::InvalidInput.into());
        }

        if (self.create || self.create_new) && ends_with_slash(path) {
            return resolve_entry(path).and(Err(ErrorKind::IsADirectory.into()));
        }
        let path = resolve(&path)?;
        let mode = if self.is_writable() { OpenMode::ReadWrite } else { OpenMode::Read };
        let opened = match (self.create || self.create_new).then(|| disk().open_file(&path, OpenMode::CreateNew)) {
            Some(Err(error)) if !self.create_new && error.kind() != ErrorKind::NotFound => disk()
                .open_file(&path, mode)
                .map_err(|second| if second.kind() == ErrorKind::NotFound { error } else { second }),
            Some(created) => created,
            None => disk().open_file(&path, mode),
        };
        let target = match opened {
            Err(error) if error.kind() == ErrorKind::IsADirectory && !self.is_writable() => {
                Target::Dir(disk().look_up(&path)?.0)
            }
            opened => Target::File(opened?),
        };

        let file = File { target, flags: self, position: AtomicU64::new(0) };
        if self.truncate && file.metadata()?.len() > 0 {
            file.set_len(0)?;
        }
        Ok(file)
    }
}

/// An open file or directory.
#[derive(Debug)]
pub struct File {
    target: Target,
    flags: Flags,
    position: AtomicU64,
}

#[derive(Debug)]
enum Target {
    File(SimFile),
    /// The inode.
    Dir(u32),
}

impl File {
    /// Opens a file for reading, or a directory in order to sync it.
    pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().read(true).open(path)
    }

    /// Creates or truncates a file, and opens it for writing.
    pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().write(true).create(true).truncate(true).open(path)
    }

    /// Creates a file that must not exist yet, and opens it for reading and writing.
    pub fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().read(true).write(true).create_new(true).open(path)
    }

    /// Returns options that are all off.
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// Makes a file's contents or a directory's entries durable.
    pub fn sync_all(&self) -> io::Result<()> {
        match &self.target {
            Target::File(file) => file.sync(SyncKind::All),
            Target::Dir(inode) => disk().sync_open_dir(*inode),
        }
    }

    /// The same as [`sync_all`](Self::sync_all), because there are no timestamps to skip.
    pub fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_len(&self, bytes: u64) -> io::Result<()> {
        if !self.flags.is_writable() {
            return Err(ErrorKind::InvalidInput.into());
        }
        self.file()?.truncate(bytes)
    }

    /// Returns the file's type and length.
    pub fn metadata(&self) -> io::Result<Metadata> {
        Ok(Metadata { file_bytes: self.file().ok().map(DiskFile::len).transpose()? })
    }

    fn file(&self) -> io::Result<&SimFile> {
        if let Target::File(file) = &self.target { Ok(file) } else { Err(ErrorKind::IsADirectory.into()) }
    }

    fn write_whole(&self, bytes: &[u8]) -> io::Result<()> {
        if !self.flags.is_writable() {
            return Err(io::Error::other("the file is not open for writing"));
        }
        let offset = self.file()?.write_at_or_end(bytes, (!self.flags.append).then(|| self.position()))?;
        if !bytes.is_empty() {
            self.position.store(offset + bytes.len() as u64, Relaxed);
        }
        Ok(())
    }

    pub(super) fn appends(&self) -> bool {
        self.flags.append
    }

    pub(super) fn position(&self) -> u64 {
        self.position.load(Relaxed)
    }

    /// Steps back over bytes that were read but never delivered.
    pub(super) fn unread(&self, bytes: usize) {
        self.position.fetch_sub(bytes as u64, Relaxed);
    }
}

impl Read for &File {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if !self.flags.read {
            return Err(io::Error::other("the file is not open for reading"));
        }
        let count = self.file()?.read_at(bytes, self.position())?;
        self.position.fetch_add(count as u64, Relaxed);
        Ok(count)
    }
}

impl Write for &File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = accepted_bytes(Counter::FileWrites, bytes.len());
        self.write_whole(&bytes[..length]).map(|()| length)
    }

    /// This is one write, because programs rely on real systems not to split an append.
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() { Ok(()) } else { self.write_whole(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.metadata()?.len().checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position().checked_add_signed(offset),
        };
        self.position.store(position.ok_or(ErrorKind::InvalidInput)?, Relaxed);
        Ok(self.position())
    }
}

impl Read for File {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        (&*self).read(bytes)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        (&*self).write_all(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&*self).seek(to)
    }
}
