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
//! is enough for both. So a node that misses others greets the entries of `cluster-nodes` and `cluster-join`, and `CLUSTER MEET` greets any
//! address.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use super::join::{contacts, own_address};
use crate::server::cluster::node::Cluster;
use crate::server::cluster::node_dir::{NodeDir, NodeFile};
use crate::server::cluster::node_list::{Admission, NodeList, bound_ips, own_port};
use crate::server::config::address::{ListedNode, parse_nodes};
use crate::server::config::{Config, setting};
use crate::server::error::ServerError;
use crate::server::host::{Host, Runtime, resolve, run_blocking, sleep, unblock};

const HERE: &str = "here";
/// The pause between two searches for missing nodes, and between two look-ups of this node's name.
const PAUSE: Duration = Duration::from_secs(2);

/// The contents of the file, see the module.
pub(crate) struct NodeAddresses {
    pub(crate) admission: Admission,
    pub(super) was_here: bool,
}

/// Returns whether the settings announce the host of `address`, or the server listens there.
fn has_host(address: &ListedNode, config: &Config) -> bool {
    let announced = [setting::CLUSTER_ANNOUNCE_IP, setting::CLUSTER_ANNOUNCE_HOSTNAME]
        .map(|name| config.value(name).to_lowercase());
    let listens = |ip: IpAddr| bound_ips(config).any(|bound| bound == ip || bound.is_unspecified());
    announced.contains(&address.host) || address.ip().is_some_and(|ip| listens(ip) && Host::has_address(ip))
}

/// Returns whether `address` is one of this machine or of its settings.
fn is_here(address: &ListedNode, config: &Config) -> bool {
    address.port == own_port(config) && has_host(address, config)
}

impl NodeAddresses {
    /// Returns the place of a node that has joined, and has no file yet. An IP address that is not from the list was one of its machine.
    pub(crate) fn after_joining(admission: Admission) -> NodeAddresses {
        let own = admission.nodes.iter().find(|(node, ..)| *node == admission.own);
        let own = own.and_then(|(_, address, _)| ListedNode::parse(address).ok());
        let first = parse_nodes(&admission.list).unwrap_or_default();
        NodeAddresses { was_here: own.is_some_and(|own| own.ip().is_some() && !first.contains(&own)), admission }
    }

    /// Reads the file in the directory of a node's data, if it exists.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub(crate) fn read(dir: &NodeDir) -> Result<Option<NodeAddresses>, ServerError> {
        dir.read(NodeFile::Addresses, |text| {
            Some(NodeAddresses { admission: Admission::parse(text)?, was_here: text.lines().any(|line| line == HERE) })
        })
    }

    /// Returns the nodes, with this one where it is today.
    ///
    /// # Errors
    /// An address is malformed.
    pub(crate) fn members(&self, config: &Config) -> Result<NodeList, ServerError> {
        let members = NodeList::joined(&self.admission)?;
        let own = members.address(members.own).ok_or("the directory does not list this node")?;
        let moved = self.new_address(own, config)?;
        Ok(moved.map_or_else(|| members.clone(), |moved| members.with_address(members.own, moved)))
    }

    /// Returns the address to which this node has moved from `own`, if it has.
    fn new_address(&self, own: &ListedNode, config: &Config) -> Result<Option<ListedNode>, ServerError> {
        if is_here(own, config) {
            return Ok(None);
        }
        // The operator may have changed the entry of one of the first nodes.
        let (first, listed, at) =
            (parse_nodes(&self.admission.list)?, config.listed_nodes()?, self.admission.own.0 as usize - 1);
        let entry = listed.get(at).filter(|entry| listed.len() == first.len() && **entry != first[at]);
        if let Some(entry) = entry.filter(|entry| !self.was_here || entry.ip().is_none() || is_here(entry, config)) {
            return Ok(Some(entry.clone()));
        }
        if !self.was_here {
            return Ok(None);
        }
        let is_kept = |ip: &IpAddr| ip.is_loopback() || has_host(own, config);
        let moved = own_address(config, own.ip().filter(is_kept).unwrap_or(Ipv4Addr::UNSPECIFIED.into()))?;
        Ok(Some(if moved.port == own.port { ListedNode { host: moved.host, ..own.clone() } } else { moved }))
    }
}

impl Cluster {
    /// Writes the file, unless it has the text `written` already. Blocks on the disk.
    pub(super) fn store_addresses(&self, config: &Config, written: &mut String) {
        let (members, cluster) = (self.links.members(), self.links.cluster());
        let own = members.node(self.number);
        let is_here = own.ip().is_some_and(|ip| ip.is_unspecified()) || is_here(own, config);
        let text = members.admission(self.number, cluster).text() + if is_here { HERE } else { "" };
        if cluster != 0 && text != *written {
            match run_blocking(|| self.dir.write(NodeFile::Addresses, &text)) {
                Ok(()) => *written = text,
                Err(why) => self.links.warn(why),
            }
        }
    }

    /// Greets the addresses in the settings while a node is missing. It may have moved there.
    pub(crate) async fn seek_nodes(self: Arc<Self>, config: Arc<Config>) {
        let contacts = contacts(&config).unwrap_or_default();
        loop {
            sleep(PAUSE).await;
            for contact in &contacts {
                let members = self.links.members();
                if members.others().all(|node| self.links.is_up(node)) {
                    break;
                }
                if members.all().any(|node| members.node(node) == contact) {
                    continue;
                }
                // A name may stand for all nodes.
                for found in resolve(&contact.host, 0).await.unwrap_or_default() {
                    // Ignore the result: the next search tries again.
                    let _ =
                        self.links.requester_at(&ListedNode { host: found.ip().to_string(), ..contact.clone() }).await;
                }
            }
        }
    }

    /// Looks up the name of this node again and again, if it has one. A name server may learn of a new address late.
    pub(crate) async fn follow_own_name(self: Arc<Self>, config: Arc<Config>) {
        while self.links.members().node(self.number).ip().is_none() {
            let (members, config) = (self.links.members(), config.clone());
            match unblock("look-up", move || members.own_ip(&config)).await {
                Ok(ip) if !ip.is_empty() => *self.own_ip.lock() = ip,
                _ => {}
            }
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::NodeId;

    /// Returns the address of node 2, which was at `before`. No machine has an address of 203.0.113.0/24.
    fn address(before: &str, was_here: bool, settings: &[(&str, &str)]) -> String {
        let nodes = vec![(NodeId(2), before.to_owned(), String::new())];
        let list = format!("db1:6379,{before},db3:6379");
        let admission = Admission { own: NodeId(2), cluster: 7, groups: 32, list, nodes };
        let mut config = Config::default();
        [("bind", "0.0.0.0")].iter().chain(settings).for_each(|(name, value)| config.set(name, value).unwrap());
        NodeAddresses { admission, was_here }.members(&config).unwrap().node(NodeId(2)).to_string()
    }

    #[test]
    fn a_node_moves_when_it_has_lost_its_address() {
        assert_eq!(address("203.0.113.2:6379@7000", true, &[]), "0.0.0.0:6379@7000");
        assert_eq!(address("203.0.113.2:6379", true, &[("cluster-announce-ip", "203.0.113.9")]), "203.0.113.9:6379");
        assert_eq!(address("203.0.113.2:6379", true, &[("cluster-announce-ip", "203.0.113.2")]), "203.0.113.2:6379");
        assert_eq!(address("127.0.0.1:7002", true, &[("port", "7012"), ("bind", "127.0.0.1")]), "127.0.0.1:7012");
        assert_eq!(address("127.0.0.2:6379", true, &[("bind", "127.0.0.9")]), "127.0.0.9:6379");
    }

    #[test]
    fn a_node_that_has_joined_under_an_entry_of_the_list_keeps_it() {
        for (address, was_here) in
            [("db1:6379", false), ("db9:6379", false), ("203.0.113.2:6379", false), ("203.0.113.9:6379", true)]
        {
            let (nodes, list) =
                (vec![(NodeId(4), address.to_owned(), String::new())], "db1:6379,203.0.113.2:6379,db3:6379".to_owned());
            let addresses =
                NodeAddresses::after_joining(Admission { own: NodeId(4), cluster: 7, groups: 32, list, nodes });
            assert_eq!(addresses.was_here, was_here, "{address}");
        }
    }

    #[test]
    fn a_name_and_an_address_behind_nat_stay_until_the_list_changes() {
        for before in ["db2:6379", "203.0.113.2:6379"] {
            assert_eq!(address(before, false, &[]), before);
            let grown = format!("db1:6379,{before},db3:6379,db4:6379");
            assert_eq!(address(before, false, &[("cluster-nodes", &grown)]), before);
            assert_eq!(address(before, false, &[("cluster-nodes", "db1:6379,new:6379,db3:6379")]), "new:6379");
        }
    }
}
