//! [`NodeDir`]: the directory of a node's data, with the small files beside its engine. Each of them is replaced as a whole.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::env::{Disk, Env, OpenMode, read_file, write_file_atomic};
use crate::server::error::{ServerError, failure};
use crate::server::host::HostEnv;

/// A file in the directory. The module that is named with it has its format.
#[derive(Clone, Copy)]
pub(crate) enum NodeFile {
    /// Exists once the engine does.
    Engine,
    /// The number of groups, if that is 1. It never changes, since each entry belongs to a group.
    Groups,
    /// The cluster that this node has joined: `membership::join`.
    Member,
    /// The address of a node that has begun a cluster of one: `membership::join`.
    Founder,
    /// The address of a node that knows another directory in place of this one: `membership::join`.
    Replaced,
    /// The addresses of all nodes: `membership::addresses`.
    Addresses,
    /// The identities of the other nodes: `bus::peer_ids`.
    Identities,
    /// The starts of the nodes: `bus::incarnations`.
    Incarnations,
    /// The users of the cluster: `metadata::users`.
    Users,
}

impl NodeFile {
    pub(crate) fn name(self) -> &'static str {
        match self {
            NodeFile::Engine => "CURRENT",
            NodeFile::Groups => "GROUPS",
            NodeFile::Member => "MEMBER",
            NodeFile::Founder => "FOUNDER",
            NodeFile::Replaced => "REPLACED",
            NodeFile::Addresses => "PLACE",
            NodeFile::Identities => "NODES",
            NodeFile::Incarnations => "STARTS",
            NodeFile::Users => "USERS",
        }
    }
}

/// The directory of a node; see the module. It is displayed as its path.
#[derive(Clone)]
pub(crate) struct NodeDir(pub(crate) PathBuf);

impl fmt::Display for NodeDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

impl NodeDir {
    /// Returns the one in the directory of a server.
    pub(crate) fn within(data_dir: &Path) -> NodeDir {
        NodeDir(data_dir.join("cluster"))
    }

    pub(crate) fn path(&self, file: NodeFile) -> PathBuf {
        self.0.join(file.name())
    }

    pub(crate) fn create(&self) -> Result<(), ServerError> {
        HostEnv.disk().create_dir_all(&self.0).map_err(|error| failure!("cannot create the directory {self}: {error}"))
    }

    pub(crate) fn has(&self, file: NodeFile) -> bool {
        HostEnv.disk().open(&self.path(file), OpenMode::Read).is_ok()
    }

    /// Returns whether it has the data of a node, or knows its cluster.
    pub(crate) fn has_cluster(&self) -> bool {
        [NodeFile::Engine, NodeFile::Member, NodeFile::Founder].into_iter().any(|file| self.has(file))
    }

    /// Reads a file; none if it does not exist.
    pub(crate) fn read_bytes(&self, file: NodeFile) -> io::Result<Option<Vec<u8>>> {
        match read_file(HostEnv.disk(), &self.path(file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Reads and parses a file of text; none if it does not exist.
    pub(crate) fn read<T>(
        &self,
        file: NodeFile,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, ServerError> {
        let path = self.path(file);
        let bytes = self.read_bytes(file).map_err(|error| failure!("cannot read {}: {error}", path.display()))?;
        let damaged = || {
            failure!(
                "{} is damaged: start this node with an empty --dir, and it gets all data from the others",
                path.display()
            )
        };
        bytes.map(|bytes| std::str::from_utf8(&bytes).ok().and_then(parse).ok_or_else(damaged)).transpose()
    }

    pub(crate) fn write(&self, file: NodeFile, bytes: impl AsRef<[u8]>) -> Result<(), ServerError> {
        let path = self.path(file);
        write_file_atomic(HostEnv.disk(), &path, bytes.as_ref())
            .map_err(|error| failure!("cannot write {}: {error}", path.display()))
    }

    pub(crate) fn remove(&self, file: NodeFile) -> Result<(), ServerError> {
        let (disk, path) = (HostEnv.disk(), self.path(file));
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(&self.0));
        removed.map_err(|error| failure!("cannot remove {}: {error}", path.display()))
    }
}
