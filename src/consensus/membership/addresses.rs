//! Persists this node's ID and all node addresses. A node is identified by its data directory, so its address may
//! change.
//!
//! Once a node has metadata, it keeps the `PLACE` file up to date. The file has the same lines as `MEMBER` (see
//! `join`), plus `here` if the node's address belongs to its machine or appears in its settings. Startup reads this
//! file, so it needs neither DNS nor a node list.
//!
//! | At startup, the node | Result |
//! |---|---|
//! | still has its address, or uses a host name | unchanged; peers resolve the name on each connection attempt |
//! | has lost an address marked `here` | moves to its announced or bound address, or else the one that peers see |
//! | never owned its address (behind NAT, for example) | unchanged |
//!
//! A node announces its new address in its HELLO, and gossip spreads it. Even if all nodes have moved, one connection
//! is enough for two of them to find each other. A node with missing peers therefore probes the addresses in its
//! settings, and `CLUSTER MEET` probes any address.

use std::sync::Arc;
use std::time::Duration;

use super::address::ListedNode;
use super::node_dir::{NodeDir, NodeFile};
use super::node_list::{Admission, NodeList};
use super::{Failure, Membership, NodeSettings, Program};
use crate::runtime::tasks::{resolve, run_blocking, sleep};

const HERE: &str = "here";
/// Delay between searches for missing nodes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The contents of the `PLACE` file: the node list, and whether this node's address was local.
pub struct NodeAddresses {
    pub admission: Admission,
    pub was_here: bool,
}

impl NodeAddresses {
    /// Returns the addresses for a node that has just joined and has no file yet. An IP address that is not on the
    /// initial list is assumed to be local.
    pub(crate) fn after_joining(program: Program, admission: Admission) -> NodeAddresses {
        let local = admission.nodes.iter().find(|(node, ..)| *node == admission.own);
        let local = local.and_then(|(_, address, _)| program.address(address).ok());
        let initial_nodes = program.list(&admission.list).unwrap_or_default();
        NodeAddresses {
            was_here: local.is_some_and(|local| local.ip().is_some() && !initial_nodes.contains(&local)),
            admission,
        }
    }

    /// Reads the `PLACE` file from `dir`, if it exists.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(dir: &NodeDir) -> Result<Option<NodeAddresses>, Failure> {
        dir.read(NodeFile::Addresses, |text| {
            Some(NodeAddresses { admission: Admission::parse(text)?, was_here: text.lines().any(|line| line == HERE) })
        })
    }

    /// Returns the node list with this node's current address.
    ///
    /// # Errors
    /// Fails if an address is malformed.
    pub fn members(&self, settings: &dyn NodeSettings) -> Result<NodeList, Failure> {
        let members = NodeList::joined(settings.program(), &self.admission)?;
        let local = members.address(members.own).ok_or("the directory does not list this node")?;
        let moved = if settings.is_here(local) { None } else { settings.new_address(self, local)? };
        Ok(moved.map_or_else(|| members.clone(), |moved| members.with_address(members.own, moved)))
    }
}

impl Membership {
    /// Rewrites the `PLACE` file if its contents would differ from `written`. Blocks on disk I/O.
    pub(crate) fn store_addresses(&self, settings: &dyn NodeSettings, written: &mut String) {
        let members = self.links.members();
        let cluster = self.links.cluster();
        let local = members.node(self.number);
        let is_here = local.ip().is_some_and(|ip| ip.is_unspecified()) || settings.is_here(local);
        let text = members.admission(self.number, cluster).text() + if is_here { HERE } else { "" };
        if cluster != 0 && text != *written {
            match run_blocking(|| self.dir.write(NodeFile::Addresses, &text)) {
                Ok(()) => *written = text,
                Err(error) => self.links.warn(error),
            }
        }
    }

    /// Probes the configured addresses while a peer is missing, in case it has moved to one of them.
    pub(crate) async fn seek_nodes(self: Arc<Self>, settings: Arc<dyn NodeSettings>) {
        let contacts = settings.contacts().unwrap_or_default();
        loop {
            sleep(PROBE_INTERVAL).await;
            for contact in &contacts {
                let members = self.links.members();
                if members.others().all(|node| self.links.is_up(node)) {
                    break;
                }
                if members.all().any(|node| members.node(node) == contact) {
                    continue;
                }

                // One name may resolve to all nodes.
                for found in resolve(&contact.host, 0).await.unwrap_or_default() {
                    // Errors are ignored because the loop retries.
                    let _ =
                        self.links.requester_at(&ListedNode { host: found.ip().to_string(), ..contact.clone() }).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::NodeId;

    #[test]
    fn joined_node_keeps_its_listed_address() {
        for (address, was_here) in
            [("db1:6379", false), ("db9:6379", false), ("203.0.113.2:6379", false), ("203.0.113.9:6379", true)]
        {
            let nodes = vec![(NodeId(4), address.to_owned(), String::new())];
            let list = "db1:6379,203.0.113.2:6379,db3:6379".to_owned();
            let addresses = NodeAddresses::after_joining(
                Program::Server,
                Admission { own: NodeId(4), cluster: 7, groups: 32, list, nodes },
            );
            assert_eq!(addresses.was_here, was_here, "{address}");
        }
    }
}
