//! [`NodeSettings`]: a node's own address and the peers to contact, as configured in its [`Program`].

use aidb_engine::Release;
use std::net::IpAddr;

use super::Failure;
use super::address::{ListedNode, parse_list};
use super::addresses::NodeAddresses;
use super::node_list::NodeList;
use crate::cluster::frames::format::VERSION;
use crate::failure;

/// The kind of application that a cluster runs. Nodes of different kinds reject each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Program {
    /// The `aikv` server.
    #[default]
    Server,
    /// An application that embeds `Replicated`.
    Library,
}

/// Program-specific setting names, for use in error messages.
pub(crate) struct SettingNames {
    pub(crate) dir: &'static str,
    pub(crate) list: &'static str,
    pub(crate) seed: &'static str,
    pub(crate) secret: &'static str,
    /// The settings that must match on all initial nodes.
    pub(crate) alike: &'static str,
    /// Instructions for rescuing data after quorum loss.
    pub(crate) rescue: &'static str,
    /// The settings that request a recovery and that list other survivors' directories.
    pub(crate) recover: &'static str,
    pub(crate) recover_with: &'static str,
}

impl Program {
    /// Returns the protocol version that this kind of program sends in its HELLO.
    pub(crate) fn protocol(self) -> u32 {
        match self {
            Program::Server => VERSION,
            Program::Library => VERSION + 1,
        }
    }

    /// Returns the entry in a node's status that the previous release lists unless it imitates a much older one.
    pub fn newest_offer(self) -> &'static str {
        match self {
            Program::Server => "acl-corruption",
            Program::Library => "typed-maps",
        }
    }

    /// Returns a rejection message if `version` shows that the peer is the other kind of program.
    pub(crate) fn program_mismatch(self, version: u32) -> Option<&'static str> {
        match self {
            Program::Server if version == Program::Library.protocol() => {
                Some("the peer is an application that embeds the library, not an aikv server")
            }
            Program::Library if version != self.protocol() => {
                Some("the peer is an aikv server, not an application that embeds the library")
            }
            _ => None,
        }
    }

    /// Parses a node address.
    pub(crate) fn address(self, text: &str) -> Result<ListedNode, Failure> {
        match self {
            Program::Server => ListedNode::parse(text),
            Program::Library => ListedNode::without_clients(text),
        }
    }

    /// Parses an initial node list.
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
                alike: "--cluster-nodes or --cluster-groups",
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

/// A node's cluster configuration. Each error names the setting at fault and the remedy.
pub trait NodeSettings: Send + Sync + 'static {
    fn program(&self) -> Program;

    /// Returns the earlier release that this node stays compatible with.
    fn compatible_with(&self) -> Option<Release> {
        None
    }

    /// Returns whether a removed node rejoins as a new node when it restarts.
    fn rejoins(&self) -> bool {
        false
    }

    /// Lists the initial nodes. Empty if no list is configured.
    fn first_nodes(&self) -> Result<Vec<ListedNode>, Failure>;

    /// Returns the seed node to join through, if one is configured.
    fn seed(&self) -> Result<Option<ListedNode>, Failure>;

    /// Finds this node in the initial node list, or returns `None` if there is no list. May block on DNS lookups.
    fn find_own(&self) -> Result<Option<NodeList>, Failure>;

    /// Returns whether the node has a fixed port, without which it cannot join.
    fn has_port(&self) -> bool;

    /// Returns the address to advertise to peers. `reached` is the IP address at which another machine reaches this
    /// one.
    fn own_address(&self, reached: IpAddr) -> Result<ListedNode, Failure>;

    /// Checks that the other machines in `nodes` could connect to this one and would be accepted.
    fn check_reach(&self, nodes: &NodeList) -> Result<(), Failure>;

    /// Returns whether `address` belongs to this machine or appears in the settings.
    fn is_here(&self, address: &ListedNode) -> bool;

    /// Returns the node's new address now that `own` is not local, or `None` to keep the old one.
    fn new_address(&self, place: &NodeAddresses, own: &ListedNode) -> Result<Option<ListedNode>, Failure>;

    /// Checks that this node may have peers. With a list of one it would bootstrap a second cluster after losing its
    /// disk, because it would not know whom to ask.
    fn check_growth(&self) -> Result<(), Failure> {
        let [own] = &self.first_nodes()?[..] else { return Ok(()) };
        let SettingNames { list, seed, .. } = self.program().names();
        Err(failure!(
            "the node {own} lists only itself in {list}, so it would bootstrap a second cluster if it lost its disk: \
             restart it with at least three nodes in {list}, or with {seed} instead"
        ))
    }

    /// Returns the configured seed and initial node addresses.
    fn contacts(&self) -> Result<Vec<ListedNode>, Failure> {
        Ok(self.seed()?.into_iter().chain(self.first_nodes()?).collect())
    }
}
