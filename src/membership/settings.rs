//! [`NodeSettings`]: where a node is and whom it looks for, as its [`Program`] was told.

use crate::Release;
use std::net::IpAddr;

use super::Failure;
use super::address::{ListedNode, parse_list};
use super::addresses::NodeAddresses;
use super::node_list::NodeList;
use crate::cluster::bus::format::VERSION;

/// The kind of program on the nodes of a cluster. Nodes of different kinds refuse each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Program {
    /// `aikv`.
    #[default]
    Server,
    /// A program with `Replicated`.
    Library,
}

/// The names of a program's settings, for its errors.
pub(crate) struct SettingNames {
    pub(crate) dir: &'static str,
    pub(crate) list: &'static str,
    pub(crate) seed: &'static str,
    pub(crate) secret: &'static str,
    /// The settings that all first nodes need alike.
    pub(crate) alike: &'static str,
    /// The way to save the data of a minority.
    pub(crate) rescue: &'static str,
    /// The setting of a recovery, and the one for its further directories.
    pub(crate) recover: &'static str,
    pub(crate) recover_with: &'static str,
}

impl Program {
    /// Returns the version of the protocol in its HELLO.
    pub(crate) fn protocol(self) -> u32 {
        match self {
            Program::Server => VERSION,
            Program::Library => VERSION + 1,
        }
    }

    /// Returns why it refuses a HELLO with this version, if that is from the other kind of program.
    pub(crate) fn stranger(self, version: u32) -> Option<&'static str> {
        match self {
            Program::Server if version == Program::Library.protocol() => {
                Some("it is a program with the library, and no aikv")
            }
            Program::Library if version != self.protocol() => Some("it is an aikv, and no program with the library"),
            _ => None,
        }
    }

    /// Reads the address of a node.
    pub(crate) fn address(self, text: &str) -> Result<ListedNode, Failure> {
        match self {
            Program::Server => ListedNode::parse(text),
            Program::Library => ListedNode::without_clients(text),
        }
    }

    /// Reads a list of first nodes.
    pub(crate) fn list(self, text: &str) -> Result<Vec<ListedNode>, Failure> {
        parse_list(text, |entry| self.address(entry))
    }

    pub(crate) fn names(self) -> SettingNames {
        match self {
            Program::Server => SettingNames {
                dir: "--dir",
                list: "cluster-nodes",
                seed: "cluster-join",
                secret: "--cluster-secret-file",
                alike: "list of --cluster-nodes, or other --cluster-groups",
                rescue: "`aidb export`",
                recover: "cluster-recover",
                recover_with: "--cluster-recover-with",
            },
            Program::Library => SettingNames {
                dir: "directory",
                list: "Cluster::new",
                seed: "Cluster::join",
                secret: "Cluster::secret_file",
                alike: "list of nodes",
                rescue: "`replicated::rescue`",
                recover: "Cluster::recover",
                recover_with: "Cluster::recover_with",
            },
        }
    }
}

/// The settings that place a node in its cluster. Each error names the setting and the way out.
pub trait NodeSettings: Send + Sync + 'static {
    fn program(&self) -> Program;

    /// Returns the earlier release that this node stays compatible with.
    fn compatible_with(&self) -> Option<Release> {
        None
    }

    /// Returns whether a node that its cluster has removed joins as a new one at its next start.
    fn rejoins(&self) -> bool {
        false
    }

    /// Lists the first nodes; none if the settings have no list.
    fn first_nodes(&self) -> Result<Vec<ListedNode>, Failure>;

    /// Returns the node that this one is to ask for admission, if the settings name one.
    fn seed(&self) -> Result<Option<ListedNode>, Failure>;

    /// Finds this node among the first ones; none without a list. Names may be looked up, which blocks.
    fn find_own(&self) -> Result<Option<NodeList>, Failure>;

    /// Returns whether the node has a fixed port, without which it cannot join.
    fn has_port(&self) -> bool;

    /// Returns the address that others get of this node. Another machine reaches it at `reached`.
    fn own_address(&self, reached: IpAddr) -> Result<ListedNode, Failure>;

    /// Checks that the other machines on a list can reach this one, and are let in.
    fn check_reach(&self, nodes: &NodeList) -> Result<(), Failure>;

    /// Returns whether `address` is one of this machine or of the settings.
    fn is_here(&self, address: &ListedNode) -> bool;

    /// Returns the address to which the node has moved from `own`, which is not [here](Self::is_here); none if it stays there.
    fn new_address(&self, place: &NodeAddresses, own: &ListedNode) -> Result<Option<ListedNode>, Failure>;

    /// Lists the addresses of other nodes that the settings name.
    fn contacts(&self) -> Result<Vec<ListedNode>, Failure> {
        Ok(self.seed()?.into_iter().chain(self.first_nodes()?).collect())
    }
}
