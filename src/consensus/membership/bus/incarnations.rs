//! [`Incarnations`]: detects a node whose directory was restored from an older copy.
//!
//! Such a node has lost its latest acknowledgements, so it could help form a majority that lacks acknowledged writes.
//! Every node therefore records its own incarnations (*starts*) and the latest one it has seen from each peer. A stale
//! directory lacks a start that its peers have seen, so the node stops participating and the peers reject it.
//!
//! A copy taken from a running node includes its latest start and would go undetected. A running node therefore
//! [renews](Incarnations::renew) its start twice a minute and gossips the new one. **Tripped by**
//! `cluster_start_never_renewed`.
//!
//! The `STARTS` file has one line per start: the node ID, a space, and the [`Start`] as 16 hexadecimal digits. It keeps
//! the node's own last [`HISTORY_LEN`] starts.
//!
//! **Limits:** detection requires a running peer that has seen a later start, and a start that could not be written to
//! disk does not count. Failing that, the node is only stopped by a leader that knows it had a later entry. No protocol
//! can avoid needing such a witness, because to everyone else the stale copy looks like the node after a power loss.

use crate::cluster::frames::format::Start;
use crate::membership::Failure;
use crate::membership::node_dir::{NodeDir, NodeFile};
use aidb_engine::base::logging;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Env, NodeId};

const HISTORY_LEN: usize = 100;
/// The ID that stands for the local node in the file.
const LOCAL_NODE: u64 = 0;

/// This node's recent starts, and the latest start seen from each peer.
pub(super) struct Incarnations {
    dir: NodeDir,
    local: Vec<Start>,
    seen: SortedMap<u64, Start>,
    /// Each peer's previous start, since a HELLO that carries it may still be in flight.
    superseded: SortedMap<u64, Start>,
}

fn parse(text: &str) -> Option<Vec<(u64, Start)>> {
    let line = |line: &str| {
        let (node, start) = line.split_once(' ')?;
        Some((node.parse().ok()?, Start(u64::from_str_radix(start, 16).ok()?)))
    };
    text.lines().map(line).collect()
}

impl Incarnations {
    /// Loads the `STARTS` file from `dir`, if it exists, and records a new incarnation.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub(super) fn open(dir: &NodeDir) -> Result<Incarnations, Failure> {
        let lines = dir.read(NodeFile::Incarnations, parse)?.unwrap_or_default();
        let (local, others): (Vec<_>, Vec<_>) = lines.into_iter().partition(|(node, _)| *node == LOCAL_NODE);
        let local = local.into_iter().map(|(_, start)| start).collect();
        let seen = others.into_iter().collect();
        let superseded = SortedMap::new();
        let mut starts = Incarnations { dir: dir.clone(), local, seen, superseded };
        starts.renew(&[]);
        Ok(starts)
    }

    /// Records a new local incarnation, along with the ones that peers have reported.
    pub(super) fn renew(&mut self, reported: &[(NodeId, Start)]) {
        for (node, start) in reported {
            self.advance(*node, *start);
        }
        self.local.push(self.last().next(Env::current().rand_u64()));
        if !self.write() {
            // Never announce an incarnation that has not been persisted.
            self.local.pop();
        }
    }

    /// Returns this node's latest recorded incarnation, or 0 if there is none.
    pub(super) fn last(&self) -> Start {
        self.local.last().copied().unwrap_or_default()
    }

    /// Returns a peer's latest known incarnation, or 0 if there is none.
    pub(super) fn of(&self, node: NodeId) -> Start {
        self.seen.get(&node.0).copied().unwrap_or_default()
    }

    /// Returns whether `start`, as seen by a peer, could belong to this directory.
    pub(super) fn has(&self, start: Start) -> bool {
        let is_older = || self.local.first().is_some_and(|first| start.count() < first.count());
        start == Start::default() || self.local.contains(&start) || is_older()
    }

    /// Records a peer's incarnation. Returns false if it is stale compared with one seen earlier.
    pub(super) fn meet(&mut self, node: NodeId, start: Start) -> bool {
        if self.advance(node, start) {
            // If the write fails, the file keeps the node's earlier start.
            self.write();
        }
        [Start::default(), self.of(node)].contains(&start) || self.superseded.get(&node.0) == Some(&start)
    }

    /// Updates a peer's incarnation if `start` is newer, and returns whether it was.
    fn advance(&mut self, node: NodeId, start: Start) -> bool {
        let known = self.of(node);
        let is_later = start.count() > known.count();
        if is_later {
            self.superseded.insert(node.0, known);
            self.seen.insert(node.0, start);
        }
        is_later
    }

    /// Forgets a node that returns with an empty directory.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.seen.remove(&node.0);
    }

    fn write(&mut self) -> bool {
        let surplus = self.local.len().saturating_sub(HISTORY_LEN);
        self.local.drain(..surplus);
        let local = self.local.iter().map(|start| (LOCAL_NODE, *start));
        let all = local.chain(self.seen.iter().map(|(node, start)| (*node, *start)));
        let text: String = all.map(|(node, start)| format!("{node} {:016x}\n", start.0)).collect();
        self.dir
            .write(NodeFile::Incarnations, text)
            .inspect_err(|error| logging::warn!(%error, "failed to record node incarnations"))
            .is_ok()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real files")]
mod tests {
    use super::*;

    #[test]
    fn detects_directory_restored_from_old_copy() {
        let local = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let node = NodeId(2);
        let mut others = Incarnations::open(&NodeDir::new(other.path())).unwrap();
        let first = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        assert!(others.meet(node, first.last()) && others.meet(node, first.last()));
        let copy = std::fs::read(local.path().join(NodeFile::Incarnations.name())).unwrap();
        let second = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        assert!(second.has(others.of(node)) && others.meet(node, second.last()));

        std::fs::write(local.path().join(NodeFile::Incarnations.name()), copy).unwrap();
        let mut restored = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        let mut others = Incarnations::open(&NodeDir::new(other.path())).unwrap();
        assert_eq!(restored.last().count(), second.last().count());
        assert!(!restored.has(others.of(node)) && !others.meet(node, restored.last()));

        // Restarting again does not hide that the directory is stale.
        restored = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        assert!(!restored.has(others.of(node)));
    }

    #[test]
    fn detects_copy_taken_while_running() {
        let local = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let node = NodeId(2);
        let file = local.path().join(NodeFile::Incarnations.name());
        let mut others = Incarnations::open(&NodeDir::new(other.path())).unwrap();
        let mut running = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        let first = running.last();
        let copy = std::fs::read(&file).unwrap();
        assert!(others.meet(node, first));
        running.renew(&[]);
        others.renew(&[(node, running.last())]);
        assert!(others.meet(node, first), "a HELLO may still be in flight");

        std::fs::write(file, copy).unwrap();
        let restored = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        let mut others = Incarnations::open(&NodeDir::new(other.path())).unwrap();
        assert!(!restored.has(others.of(node)) && !others.meet(node, restored.last()));
    }

    #[test]
    fn accepts_incarnation_older_than_history() {
        let local = tempfile::tempdir().unwrap();
        let seen = Incarnations::open(&NodeDir::new(local.path())).unwrap().last();
        for _ in 0..2 * HISTORY_LEN {
            Incarnations::open(&NodeDir::new(local.path())).unwrap();
        }
        let starts = Incarnations::open(&NodeDir::new(local.path())).unwrap();
        assert!(starts.has(seen) && starts.has(Start::default()));
        assert!(!starts.has(starts.last().next(7)), "that start never happened");
    }
}
