//! Split-brain detection: stops a node that encounters a *rival*, a different cluster that claims to be the node's own
//! or its successor.
//!
//! **After a [recovery](super::recovery),** lost nodes may come back with their old directories. Every HELLO from the
//! new cluster names the one it replaced, so they stop on their first connection to it. A starting node contacts all
//! its peers before it votes.
//!
//! **A cluster may outgrow its initial node list.** If all the initial nodes lose their disks, their restart looks like
//! a first bootstrap. The remaining members keep connecting to their addresses, which reveals the existing cluster.
//! A list of one cannot be outgrown; see [`check_growth`](super::NodeSettings::check_growth).
//!
//! | The initial node | Result |
//! |---|---|
//! | has no entry yet | joins the rival's cluster, see `join` |
//! | is alone in its cluster, and meets a rival | stops |
//! | has peers, and meets two rivals with its list | stops; one rival is no majority and may predate a restore |
//!
//! Both clusters may have acknowledged writes, so only the operator can choose one. The node writes the rival's address
//! into the file `RIVAL`, and does not start while that exists. After a recovery, the word `recovered` follows the
//! address.
//!
//! **Invariant:** a node that has contacted its cluster's successor acknowledges nothing. **Tripped by**
//! `recovery_spares_former_nodes`.
//!
//! **Limit:** both clusters serve until they meet.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use super::address::ListedNode;
use super::node_dir::{NodeDir, NodeFile};
use super::{Failure, Membership, Program};
use crate::cluster::frames::format::Hello;
use crate::failure;
use crate::runtime::tasks::run_blocking;
use aidb_env::{Mutex, NodeId};

/// The rival nodes seen since startup.
#[derive(Default)]
pub(super) struct Rivals {
    seen: Mutex<BTreeSet<NodeId>>,
    /// Why this node is stopping.
    pub(super) verdict: OnceLock<String>,
}

/// How the other cluster relates to this one.
#[derive(Clone, Copy)]
pub(super) enum Rival {
    /// The other cluster already existed when this node bootstrapped a second one.
    Original,
    /// The other cluster was created by a recovery to replace this one.
    Successor,
}

/// Suffix after the address in the `RIVAL` file that marks the rival as a successor.
const RECOVERED: &str = " recovered";

fn split_brain_error(program: Program, dir: &NodeDir, rival: Rival, address: &str) -> Failure {
    let names = program.names();
    let cause = match rival {
        Rival::Original => super::exits::SECOND_CLUSTER.fill(&[&address, &names.dir, &names.seed, &address]),
        Rival::Successor => format!(
            "this node has the data from before a recovery: the cluster of {address} has taken over. Start it with an empty {}",
            names.dir
        ),
    };

    failure!(
        "{cause}; {} can rescue the writes that only this node has. To keep this cluster instead, stop \
         all nodes of the other one and remove {}",
        names.rescue,
        dir.path(NodeFile::Rival).display()
    )
}

/// Fails if the node in `dir` previously stopped because of a split brain.
pub(super) fn check(program: Program, dir: &NodeDir) -> Result<(), Failure> {
    let refusal = |text: &str| match text.trim().strip_suffix(RECOVERED) {
        Some(address) => Some(split_brain_error(program, dir, Rival::Successor, address)),
        None => Some(split_brain_error(program, dir, Rival::Original, text.trim())),
    };
    dir.read(NodeFile::Rival, refusal)?.map_or(Ok(()), Err)
}

impl Membership {
    /// Records a connection from the rival at `address`. Returns whether this node must stop.
    pub(super) fn note_rival(&self, hello: &Hello, address: &ListedNode) -> bool {
        let members = self.links.members();
        let is_alone = members.len() == 1;
        let has_same_list = hello.list == members.hash();
        let is_formed = self.links.cluster() != 0;

        // Initial nodes that have not formed a cluster yet will join on their own.
        if self.number.0 > members.founder_count() as u64 || !(is_alone || has_same_list && is_formed) {
            return false;
        }
        if self.is_replaced() || has_same_list && !is_formed && self.node.is_empty() {
            self.rejoin_as_new(address);
            return true;
        }
        if is_formed && self.known_metadata().is_none() {
            // Only the metadata can distinguish a rival from a node that predates a recovery. A rival will reconnect.
            return false;
        }

        let mut seen = self.rivals.seen.lock();
        seen.insert(hello.node);
        if !is_alone && seen.len() < 2 {
            return false;
        }

        drop(seen);
        self.stop_for(Rival::Original, address);
        true
    }

    /// Stops this node because of the rival at `address`, and prevents it from restarting.
    pub(super) fn stop_for(&self, rival: Rival, address: &ListedNode) {
        self.links.silence();
        let verdict = split_brain_error(self.links.members().program, &self.dir, rival, &address.to_string());
        if self.rivals.verdict.set(verdict.into()).is_ok() {
            let text = match rival {
                Rival::Original => format!("{address}\n"),
                Rival::Successor => format!("{address}{RECOVERED}\n"),
            };
            let written = run_blocking(|| self.dir.write(NodeFile::Rival, text));
            written.unwrap_or_else(|error| self.links.warn(error));
            self.check_end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(RECOVERED, " recovered");
    }
}
