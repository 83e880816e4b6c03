//! [`NodeDir`]: a node's data directory and the small state files next to its engine. Each file is replaced atomically.
//!
//! The first line of each file in [`CHECKED`] is `+65536`, a space, and a checksum of the rest as 16 hexadecimal
//! digits. Older releases either skip that line or parse it as an impossible node ID, and never write it back with the
//! plus sign.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::Failure;
use crate::failure;
use aidb_engine::base::Error;
use aidb_engine::base::file_check::exists;
use aidb_engine::base::hash::hash64;
use aidb_engine::lsm::set_aside::DAMAGED_DIR;
use aidb_env::{Env, read_file, write_file_atomic};

/// A state file in the directory. Each variant names the module that defines its format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NodeFile {
    /// The engine's `CURRENT` file, which shows that the engine has been created.
    Engine,
    /// The group count, stored only if it is 1. It can never change, because each log entry belongs to a group.
    Groups,
    /// The cluster that this node has joined: `join`.
    Member,
    /// The address of a node that bootstrapped a single-node cluster: `join`.
    Founder,
    /// The address of a peer that knew this node with a different directory: `join`.
    Replaced,
    /// The address of a node in a cluster that supersedes this one: `split_brain`.
    Rival,
    /// The addresses of all nodes: `addresses`.
    Addresses,
    /// The peers' log identities: `bus::peer_ids`.
    Identities,
    /// The node incarnations: `bus::incarnations`.
    Incarnations,
    /// The cluster-wide ACL users: the server's `metadata::users`.
    Users,
    /// The directory is corrupt, and the node must rejoin under a new ID: `rejoin`.
    Lost,
    /// The repair history: `repair`.
    Repairs,
}

/// The checksummed files, which identify this node and its peers.
pub const CHECKED: [NodeFile; 4] =
    [NodeFile::Member, NodeFile::Addresses, NodeFile::Identities, NodeFile::Incarnations];
const CHECKSUM_PREFIX: &str = "+65536 ";

fn checksum_line(content: &[u8]) -> String {
    format!("{CHECKSUM_PREFIX}{:016x}\n", hash64(content, 0))
}

/// Verifies and strips the checksum line, if present. Returns `None` on a mismatch or invalid UTF-8.
pub(super) fn checked_text(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok()?;
    if !text.starts_with(CHECKSUM_PREFIX) {
        return Some(text);
    }
    text.strip_prefix(&checksum_line(text.split_once('\n')?.1.as_bytes()))
}

impl NodeFile {
    pub fn name(self) -> &'static str {
        match self {
            NodeFile::Engine => "CURRENT",
            NodeFile::Groups => "GROUPS",
            NodeFile::Member => "MEMBER",
            NodeFile::Founder => "FOUNDER",
            NodeFile::Replaced => "REPLACED",
            NodeFile::Rival => "RIVAL",
            NodeFile::Addresses => "PLACE",
            NodeFile::Identities => "NODES",
            NodeFile::Incarnations => "STARTS",
            NodeFile::Users => "USERS",
            NodeFile::Lost => "LOST",
            NodeFile::Repairs => "REPAIRS",
        }
    }
}

/// A node's data directory, with access to its state files. Displays as its path.
#[derive(Clone)]
pub struct NodeDir(pub PathBuf, Env);

impl fmt::Display for NodeDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

impl NodeDir {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        NodeDir::in_env(Env::current(), path)
    }

    pub(crate) fn in_env(env: Env, path: impl Into<PathBuf>) -> Self {
        NodeDir(path.into(), env)
    }

    /// Returns the environment through which the directory must be accessed.
    pub(crate) fn env(&self) -> &Env {
        &self.1
    }

    /// Returns a value that keeps referring to the present directory, wherever that is moved.
    pub(crate) fn hold(&self) -> aidb_engine::Result<Self> {
        let held = self.env().hold_dir(&self.env().disk().absolute(&self.0));
        Ok(NodeDir::in_env(held.map_err(|error| Error::io("open", &self.0, error))?, &self.0))
    }

    /// Returns the node directory inside a server's data directory.
    pub fn within(data_dir: &Path) -> Self {
        NodeDir::new(data_dir.join("cluster"))
    }

    pub fn path(&self, file: NodeFile) -> PathBuf {
        self.0.join(file.name())
    }

    pub fn create(&self) -> Result<(), Failure> {
        self.env()
            .disk()
            .create_dir_all(&self.0)
            .map_err(|error| failure!("cannot create the directory {self}: {error}"))
    }

    pub fn has(&self, file: NodeFile) -> bool {
        match file {
            // A node that has ever started had an engine, even if it is now lost or quarantined.
            NodeFile::Engine => self.may_have(file) || self.may_have(NodeFile::Incarnations),
            _ => exists(self.env(), &self.path(file)).is_ok_and(|exists| exists),
        }
    }

    /// Returns whether `file` exists or is unreadable, in which case the directory must not be treated as new.
    fn may_have(&self, file: NodeFile) -> bool {
        exists(self.env(), &self.path(file)).unwrap_or(true)
    }

    /// Returns whether the directory holds node data or records membership in a cluster.
    pub fn has_cluster(&self) -> bool {
        self.has(NodeFile::Engine)
            || [NodeFile::Member, NodeFile::Founder, NodeFile::Lost].into_iter().any(|file| self.may_have(file))
    }

    /// Reads a file. Returns `None` if it does not exist.
    pub fn read_bytes(&self, file: NodeFile) -> io::Result<Option<Vec<u8>>> {
        match read_file(self.env().disk(), &self.path(file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Reads and parses a text file. Returns `None` if it does not exist.
    pub fn read<T>(&self, file: NodeFile, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, Failure> {
        let path = self.path(file);
        let bytes = self.read_bytes(file).map_err(|error| failure!("cannot read {}: {error}", path.display()))?;
        let damaged = || {
            failure!("{} is damaged: start this node with an empty directory to resync from the others", path.display())
        };
        bytes.map(|bytes| checked_text(&bytes).and_then(parse).ok_or_else(damaged)).transpose()
    }

    pub fn write(&self, file: NodeFile, bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
        let path = self.path(file);
        let check = if CHECKED.contains(&file) { checksum_line(bytes.as_ref()) } else { String::new() };
        write_file_atomic(self.env().disk(), &path, &[check.as_bytes(), bytes.as_ref()].concat())
            .map_err(|error| failure!("cannot write {}: {error}", path.display()))
    }

    pub fn remove(&self, file: NodeFile) -> Result<(), Failure> {
        let env = self.env();
        let path = self.path(file);
        let removed = env.disk().remove(&path).and_then(|()| env.disk().sync_dir(&self.0));
        removed.map_err(|error| failure!("cannot remove {}: {error}", path.display()))
    }

    /// Deletes the node's files, except those in `kept`. The node must never have served.
    pub fn clear(&self, kept: &[NodeFile]) -> aidb_engine::Result<()> {
        let env = self.env();
        let dir = &self.0;
        let disk = env.disk();
        disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
        let lock = disk.lock_dir(dir).map_err(|error| Error::io("lock", dir, error))?;
        let mut dirs = vec![dir.clone()];

        while let Some(dir) = dirs.pop() {
            for entry in disk.list(&dir).map_err(|error| Error::io("list", &dir, error))? {
                let path = dir.join(&entry.name);
                if entry.is_dir {
                    dirs.extend((entry.name != DAMAGED_DIR).then_some(path));
                } else if entry.name != "LOCK" && kept.iter().all(|kept| entry.name != kept.name()) {
                    disk.remove(&path).map_err(|error| Error::io("remove", &path, error))?;
                }
            }
            disk.sync_dir(&dir).map_err(|error| Error::io("sync", &dir, error))?;
        }
        drop(lock);
        Ok(())
    }
}
