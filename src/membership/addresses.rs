//! The place of a node in its cluster: its number, and the addresses of all nodes. A node is its directory, not its address.
//!
//! Once a node has metadata, it keeps the file `PLACE` up to date. That has the lines of the file `MEMBER` (see `join`), and the line
//! `here` if the node's address is one of its machine or its settings. A start reads it, so it needs no name server and no list of nodes.
//!
//! | at a start | the node |
//! |---|---|
//! | has its address, or a name | stays there. The others look a name up at each attempt |
//! | has lost an address that was `here` | has moved: to the address that it announces or is bound to, or else to where others see it |
//! | never had its address, as behind NAT | stays there |
//!
//! A node that has moved tells the others in its HELLO, and they tell each other. If all have moved, one connection between two of them
//! is enough for both. So a node that misses others greets the addresses in its settings, and `CLUSTER MEET` greets any address.

use std::sync::Arc;
use std::time::Duration;

use super::address::ListedNode;
use super::node_dir::{NodeDir, NodeFile};
use super::node_list::{Admission, NodeList};
use super::{Failure, Membership, NodeSettings, Program};
use crate::runtime::Platform;
use crate::runtime::tasks::{resolve, run_blocking, sleep};

const HERE: &str = "here";
/// The pause between two searches for missing nodes.
const PAUSE: Duration = Duration::from_secs(2);

/// The contents of the file, see the module.
pub struct NodeAddresses {
    pub admission: Admission,
    pub was_here: bool,
}

impl NodeAddresses {
    /// Returns the place of a node that has joined, and has no file yet. An IP address that is not from the list was one of its machine.
    pub(crate) fn after_joining(program: Program, admission: Admission) -> NodeAddresses {
        let own = admission.nodes.iter().find(|(node, ..)| *node == admission.own);
        let own = own.and_then(|(_, address, _)| program.address(address).ok());
        let first = program.list(&admission.list).unwrap_or_default();
        NodeAddresses { was_here: own.is_some_and(|own| own.ip().is_some() && !first.contains(&own)), admission }
    }

    /// Reads the file in the directory of a node's data, if it exists.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn read<P: Platform>(dir: &NodeDir<P>) -> Result<Option<NodeAddresses>, Failure> {
        dir.read(NodeFile::Addresses, |text| {
            Some(NodeAddresses { admission: Admission::parse(text)?, was_here: text.lines().any(|line| line == HERE) })
        })
    }

    /// Returns the nodes, with this one where it is today.
    ///
    /// # Errors
    /// An address is malformed.
    pub fn members(&self, settings: &dyn NodeSettings) -> Result<NodeList, Failure> {
        let members = NodeList::joined(settings.program(), &self.admission)?;
        let own = members.address(members.own).ok_or("the directory does not list this node")?;
        let moved = if settings.is_here(own) { None } else { settings.new_address(self, own)? };
        Ok(moved.map_or_else(|| members.clone(), |moved| members.with_address(members.own, moved)))
    }
}

impl<P: Platform> Membership<P> {
    /// Writes the file, unless it has the text `written` already. Blocks on the disk.
    pub(crate) fn store_addresses(&self, settings: &dyn NodeSettings, written: &mut String) {
        let members = self.links.members();
        let cluster = self.links.cluster();
        let own = members.node(self.number);
        let is_here = own.ip().is_some_and(|ip| ip.is_unspecified()) || settings.is_here(own);
        let text = members.admission(self.number, cluster).text() + if is_here { HERE } else { "" };
        if cluster != 0 && text != *written {
            match run_blocking::<P, _>(|| self.dir.write(NodeFile::Addresses, &text)) {
                Ok(()) => *written = text,
                Err(why) => self.links.warn(why),
            }
        }
    }

    /// Greets the addresses in the settings while a node is missing. It may have moved there.
    pub(crate) async fn seek_nodes(self: Arc<Self>, settings: Arc<dyn NodeSettings>) {
        let contacts = settings.contacts().unwrap_or_default();
        loop {
            sleep::<P>(PAUSE).await;
            for contact in &contacts {
                let members = self.links.members();
                if members.others().all(|node| self.links.is_up(node)) {
                    break;
                }
                if members.all().any(|node| members.node(node) == contact) {
                    continue;
                }

                // A name may stand for all nodes.
                for found in resolve::<P>(&contact.host, 0).await.unwrap_or_default() {
                    // Ignore the result: the next search tries again.
                    let _ =
                        self.links.requester_at(&ListedNode { host: found.ip().to_string(), ..contact.clone() }).await;
                }
            }
        }
    }
}
