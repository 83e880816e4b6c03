//! Stops a first node that has founded a second cluster in place of its own.
//!
//! A cluster may outgrow its list of first nodes. When all nodes of that list lose their disks, nothing tells their start from the first
//! one. The other members still connect to their addresses, and show by that another cluster: they are *rivals*.
//!
//! | the first node | then |
//! |---|---|
//! | has no entry yet | joins the rival's cluster, see `join` |
//! | is alone in its cluster, and meets a rival | stops |
//! | has other nodes, and meets two rivals with its own list | stops. A single one has no majority, and may be left from before a restore |
//!
//! Both clusters may have acknowledged writes, so only the operator can choose one. The node writes the rival's address into the file
//! `RIVAL`, and does not start while that exists.
//!
//! **Limit:** the second cluster serves until a rival connects.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use super::address::ListedNode;
use super::node_dir::{NodeDir, NodeFile};
use super::{Failure, Membership, Program};
use crate::cluster::bus::format::Hello;
use crate::env::{Mutex, NodeId};
use crate::failure;
use crate::runtime::Platform;
use crate::runtime::tasks::run_blocking;

/// The rivals that a node has met since its start.
#[derive(Default)]
pub(super) struct Rivals<P: Platform> {
    met: Mutex<P, BTreeSet<NodeId>>,
    /// The reason why the node stops.
    pub(super) verdict: OnceLock<String>,
}

fn explain<P: Platform>(program: Program, dir: &NodeDir<P>, rival: &str) -> Failure {
    let (names, file) = (program.names(), dir.path(NodeFile::Rival));
    failure!(
        "this node has founded a second cluster: its address belongs to the cluster of {rival}. Start it with an empty {} and {} {rival}; \
         {} saves the writes that it has taken meanwhile. To keep this cluster instead, stop all nodes of the other one, and remove {}",
        names.dir,
        names.seed,
        names.rescue,
        file.display()
    )
}

/// Refuses a directory whose node has stopped for a rival.
pub(super) fn check<P: Platform>(program: Program, dir: &NodeDir<P>) -> Result<(), Failure> {
    dir.read(NodeFile::Rival, |rival| Some(explain(program, dir, rival.trim())))?.map_or(Ok(()), Err)
}

impl<P: Platform> Membership<P> {
    /// Records that the rival at `address` has connected. Returns whether this node stops.
    pub(super) fn note_rival(&self, hello: &Hello, address: &ListedNode) -> bool {
        let members = self.links.members();
        let (is_alone, has_own_list) = (members.len() == 1, hello.list == members.hash());
        let is_formed = self.links.cluster() != 0;
        // Several first nodes that have not formed a cluster yet join by themselves.
        if self.number.0 > members.founder_count() as u64 || !(is_alone || has_own_list && is_formed) {
            return false;
        }
        if self.is_replaced() || has_own_list && !is_formed && self.node.is_empty() {
            self.join_anew(address);
            return true;
        }
        if is_formed && self.known_metadata().is_none() {
            // Only the metadata tells a rival from a node before a recovery. A rival connects again.
            return false;
        }
        let mut met = self.rivals.met.lock();
        met.insert(hello.node);
        if !is_alone && met.len() < 2 {
            return false;
        }
        if self.rivals.verdict.set(explain(members.program, &self.dir, &address.to_string()).into()).is_ok() {
            let written = run_blocking::<P, _>(|| self.dir.write(NodeFile::Rival, format!("{address}\n")));
            written.unwrap_or_else(|why| self.links.warn(why));
        }
        self.check_end();
        true
    }
}
