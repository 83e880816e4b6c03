//! [`PeerIdentities`]: records each peer's *log identity* (the unique ID of its Raft log) in order to detect a node
//! that has lost its log.
//!
//! A node that comes back empty has lost its votes and acknowledgements, so it could help form a majority that lacks
//! acknowledged writes. Each node therefore records a peer's identity on first contact, before accepting any message. A
//! new identity for a known node ID is accepted only while no node relies on that log. Such a node contacts all the
//! others before it may vote, after which its old directory is rejected.
//!
//! The `NODES` file has one line per peer: its ID, a space, and its identity as 16 hexadecimal digits.

use std::path::Path;

use super::incarnations::Incarnations;
use crate::cluster::frames::format::{Greeting, Start};
use crate::membership::Failure;
use crate::membership::node_dir::{NodeDir, NodeFile};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Env, Mutex, NodeId};

/// The log identities that this node has recorded for its peers.
pub struct PeerIdentities {
    dir: NodeDir,
    /// The identity of this node's log.
    pub(super) own: u64,
    is_new: Box<dyn Fn() -> bool + Send + Sync>,
    peers: Mutex<SortedMap<u64, u64>>,
    starts: Mutex<Incarnations>,
}

pub(in crate::membership) fn parse(text: &str) -> Option<SortedMap<u64, u64>> {
    let line = |line: &str| {
        let (node, identity) = line.split_once(' ')?;
        Some((node.parse().ok()?, u64::from_str_radix(identity, 16).ok()?))
    };
    text.lines().map(line).collect()
}

impl PeerIdentities {
    /// Reads the `NODES` file in `dir`, treating a missing file as empty. `own` is this node's log identity, and
    /// `is_new` returns whether no node relies on that log yet.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn open(
        env: Env,
        dir: &Path,
        own: u64,
        is_new: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<PeerIdentities, String> {
        let dir = NodeDir::in_env(env, dir);
        let peers = dir.read(NodeFile::Identities, parse)?.unwrap_or_default();
        let starts = Incarnations::open(&dir)?;
        let peers = Mutex::new(peers);
        let starts = Mutex::new(starts);
        Ok(PeerIdentities { dir, own, is_new: Box::new(is_new), peers, starts })
    }

    /// Returns whether no node relies on this node's log yet.
    pub(super) fn is_new(&self) -> bool {
        (self.is_new)()
    }

    /// Returns the identity recorded for `node`, or 0 if there is none.
    pub(super) fn of(&self, node: NodeId) -> u64 {
        self.peers.lock().get(&node.0).copied().unwrap_or(0)
    }

    /// Builds the greeting to append to a HELLO for node `to`.
    pub(super) fn greeting(&self, to: NodeId) -> Greeting {
        let starts = self.starts.lock();
        Greeting { speaks: super::frame::own_version(), start: starts.last(), met: starts.of(to), ..Greeting::SILENT }
    }

    /// Returns whether the incarnation that the peer last saw could belong to this directory.
    pub(super) fn is_own(&self, greeting: &Greeting) -> bool {
        self.starts.lock().has(greeting.met)
    }

    /// Records a peer's current incarnation.
    ///
    /// # Errors
    /// Fails if the peer's directory is older than a state seen earlier.
    pub(super) fn meet(&self, node: NodeId, greeting: &Greeting) -> Result<(), Failure> {
        match self.starts.lock().meet(node, greeting.start) {
            true => Ok(()),
            false => Err("its directory was restored from an older copy: start it with an empty one".into()),
        }
    }

    /// Records a new local incarnation and those reported by peers. Returns the latest local one.
    pub(super) fn renew(&self, reported: &[(NodeId, Start)]) -> Start {
        let mut starts = self.starts.lock();
        starts.renew(reported);
        starts.last()
    }

    /// Checks that `node` has either its original log or a new one that no node relies on. A new identity is persisted.
    ///
    /// # Errors
    /// Fails if the peer has an unexpected log or its identity cannot be persisted.
    pub(super) fn check(&self, node: NodeId, identity: u64, is_new: bool) -> Result<(), Failure> {
        let mut peers = self.peers.lock();
        match peers.get(&node.0) {
            Some(known) if *known == identity => return Ok(()),
            Some(_) if !is_new => {
                return Err(
                    "it last connected with other data: start it with its original directory, or an empty one".into()
                );
            }
            _ => {}
        }

        let mut next = peers.clone();
        next.insert(node.0, identity);
        let text: String = next.iter().map(|(node, identity)| format!("{node} {identity:016x}\n")).collect();
        self.dir.write(NodeFile::Identities, text)?;
        *peers = next;
        self.starts.lock().forget(node);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::{Env, write_file_atomic};

    #[test]
    fn a_peer_that_returns_with_another_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let open = || PeerIdentities::open(Env::current(), dir.path(), 1, || false);
        let known = open().unwrap();
        known.check(NodeId(2), 20, true).unwrap();
        known.check(NodeId(3), 30, true).unwrap();
        let known = open().unwrap();
        known.check(NodeId(2), 20, false).unwrap();
        assert!(known.check(NodeId(3), 31, false).unwrap_err().to_string().contains("other data"));
        known.check(NodeId(3), 31, true).unwrap();
        assert!(known.check(NodeId(3), 30, false).is_err(), "the replaced log is stale");
        write_file_atomic(Env::current().disk(), &dir.path().join(NodeFile::Identities.name()), b"2 nonsense\n")
            .unwrap();
        assert!(open().is_err());
    }
}
