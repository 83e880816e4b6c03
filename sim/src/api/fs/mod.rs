//! A replacement for `tokio::fs` on the calling host's simulated disk, which it shares with its stores.
//!
//! Every item works and fails like its namesake in tokio, and [`blocking`] replaces `std::fs`. The working directory is
//! `/`. There are no permissions, timestamps or symbolic links.
//!
//! # Durability
//! The disk guarantees only what POSIX does. A file's contents survive a power loss once the file is synced, and a new
//! name, including that of a directory, once its parent directory is synced:
//!
//! ```
//! use aidb_sim::fs::{self, File};
//!
//! async fn save(bytes: &[u8]) -> std::io::Result<()> {
//!     fs::write("settings.new", bytes).await?;
//!     File::open("settings.new").await?.sync_all().await?;
//!     fs::rename("settings.new", "settings").await?;
//!     File::open(".").await?.sync_all().await
//! }
//! ```
//!
//! # Panics
//! The calls panic in a client, and outside a simulation.

/// Defines the part of `OpenOptions` that the async and blocking versions share.
macro_rules! open_options {
    () => {
        /// Says how to open a [`File`].
        #[derive(Clone, Debug, Default)]
        pub struct OpenOptions(Flags);

        impl OpenOptions {
            /// Returns options that are all off.
            pub fn new() -> OpenOptions {
                OpenOptions::default()
            }

            open_options!(read write append truncate create create_new);
        }
    };
    ($($flag:ident)+) => {$(
        #[doc = concat!("See [`std::fs::OpenOptions::", stringify!($flag), "`].")]
        pub fn $flag(&mut self, is_on: bool) -> &mut OpenOptions {
            self.0.$flag = is_on;
            self
        }
    )+};
}

pub mod blocking;
mod file;

pub use blocking::Metadata;
pub use file::{File, OpenOptions};

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

fn offload<R: Send + 'static>(job: impl FnOnce() -> R + Send + 'static) -> impl Future<Output = R> {
    blocking::assert_simulated();
    super::jobs::offload(job)
}

/// Defines async versions of the blocking functions whose arguments are all paths.
macro_rules! offloaded {
    ($($name:ident($($path:ident),+) -> $result:ty;)+) => {$(
        #[doc = concat!("The async version of [`blocking::", stringify!($name), "`].")]
        pub async fn $name($($path: impl AsRef<Path>),+) -> io::Result<$result> {
            $(let $path = $path.as_ref().to_owned();)+
            offload(move || blocking::$name($($path),+)).await
        }
    )+};
}

offloaded! {
    copy(from, to) -> u64;
    create_dir(path) -> ();
    create_dir_all(path) -> ();
    hard_link(from, to) -> ();
    metadata(path) -> Metadata;
    read(path) -> Vec<u8>;
    read_to_string(path) -> String;
    remove_dir(path) -> ();
    remove_dir_all(path) -> ();
    remove_file(path) -> ();
    rename(from, to) -> ();
}

/// Creates or overwrites a file, without syncing it.
pub async fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let path = path.as_ref().to_owned();
    let contents = contents.as_ref().to_owned();
    offload(move || blocking::write(path, contents)).await
}

/// Returns whether a file or directory exists.
pub async fn try_exists(path: impl AsRef<Path>) -> io::Result<bool> {
    let path = path.as_ref().to_owned();
    offload(move || blocking::exists(path)).await
}

/// Lists a directory, in an order that depends on the seed.
pub async fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    let path = path.as_ref().to_owned();
    offload(move || blocking::read_dir(path)).await.map(ReadDir)
}

/// The entries of a directory.
#[derive(Debug)]
pub struct ReadDir(blocking::ReadDir);

impl ReadDir {
    /// Returns the next entry, or `None` after the last one.
    pub async fn next_entry(&mut self) -> io::Result<Option<DirEntry>> {
        Ok(self.0.next().transpose()?.map(DirEntry))
    }
}

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry(blocking::DirEntry);

impl DirEntry {
    /// Returns the directory's path joined with the entry's name.
    pub fn path(&self) -> PathBuf {
        self.0.path()
    }

    /// Returns the entry's name.
    pub fn file_name(&self) -> OsString {
        self.0.file_name()
    }

    /// Returns the entry's current type and length.
    pub async fn metadata(&self) -> io::Result<Metadata> {
        metadata(self.path()).await
    }

    /// Returns the entry's type when it was listed.
    pub async fn file_type(&self) -> io::Result<Metadata> {
        self.0.file_type()
    }
}
