//! Builds and validates the HELLO handshake that opens every node connection.
//!
//! A node is identified by its ID and its log [identity](super::peer_ids) rather than by its address. Its HELLO carries
//! its current listening address, which peers use from then on.
//!
//! | Peer | Result |
//! |---|---|
//! | a known node with its log | accepted, at any address |
//! | a node in this cluster with a higher ID than any known | accepted: it joined while this node was down |
//! | a known node with an empty log | accepted until the meta group's first election; later it must join as a new node |
//! | a node from another cluster | rejected; an initial node may have to stop (see `split_brain`) |
//! | a node from before a [recovery](crate::membership::recovery) | rejected; it stops (see `split_brain`) |
//! | a removed node, or one [too old for the data](super::versions) | rejected and told why |
//! | lacks the [password](super::passwords) | rejected without revealing any identity |

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::frame::Handshake;
use super::link::{Links, clock_ms};
use super::passwords::{Passwords, UNPROVEN};
use super::transport::broken;
use crate::cluster::frames::format::{Greeting, Hello, Purpose};
use crate::cluster::frames::gossip::format::Credentials;
use crate::membership::address::ListedNode;
use crate::membership::settings::SettingNames;
use crate::runtime::tasks::run_blocking;
use aidb_env::NodeId;
use aidb_env::planted;

/// The HELLO version sent to untrusted peers. Released versions reject it before recording the other fields.
const WITHHELD: u32 = 0;

impl Links {
    /// Returns the first frame to a node.
    pub(super) fn handshake(&self, to: NodeId, purpose: Purpose) -> Handshake {
        let identities = self.identities();
        let members = self.members();
        let node = members.own;
        let receiver = identities.of(to);
        let list = members.hash();
        let identity = identities.own;
        let is_new = identities.is_new();
        let hello =
            Hello { version: members.program.protocol(), node, list, identity, is_new, receiver, clock_ms: clock_ms() };
        let credentials =
            Credentials { address: members.node(node).to_string(), proofs: self.passwords().proofs(&hello) };
        Handshake {
            hello,
            greeting: Greeting {
                speaks: self.own_version(),
                purpose,
                cluster: self.cluster(),
                ..identities.greeting(to)
            },
            credentials,
            replaces: self.former_clusters().last().copied(),
        }
    }

    /// Returns the reply to the first frame of another server.
    pub(super) fn reply_to(&self, other: &Handshake, is_trusted: bool) -> Handshake {
        let own = self.handshake(other.hello.node, other.greeting.purpose);
        if !is_trusted {
            let hello = Hello { version: WITHHELD, identity: 0, receiver: 0, ..own.hello };
            // Even a node without the password must not restore a backup while a survivor exists.
            return Handshake { hello, credentials: Credentials::default(), ..own };
        }
        if self.is_of_former_cluster(&other.greeting) {
            // That cluster may be older than the last recovery.
            return Handshake { replaces: Some(other.greeting.cluster), ..own };
        }
        own
    }

    fn passwords(&self) -> Passwords {
        // Once the node has closed, its passwords are unknown, so no proof is good enough.
        self.owner().map_or(Passwords(Some(Vec::new())), |owner| owner.passwords())
    }

    /// Returns whether the cluster has metadata, or is about to write its first one.
    fn has_metadata(&self) -> bool {
        planted!("cluster_empty_node_stays" => return self.cluster() != 0);
        self.cluster() != 0 || self.owner().is_some_and(|owner| owner.has_had_election())
    }

    /// Returns whether another server has proved the secret, a password, or the identity of a node.
    pub(super) fn trusts(&self, Handshake { hello, credentials, .. }: &Handshake) -> bool {
        let is_node = match self.identities().of(hello.node) {
            0 => self.has_metadata() && self.members().has(hello.node) && hello.node != self.members().own,
            known => known == hello.identity,
        };
        is_node || !self.guard.accepts_plain() || self.passwords().admit(hello, &credentials.proofs)
    }

    /// Returns the node that has sent a request, or 0 for a server outside the cluster.
    pub(super) fn caller(&self, Handshake { hello, .. }: &Handshake) -> NodeId {
        let members = self.members();
        let has_log = [0, hello.identity].contains(&self.identities().of(hello.node));
        if has_log && hello.list == members.hash() && members.has(hello.node) { hello.node } else { NodeId(0) }
    }

    /// Checks the identity of a peer at `ip`, and whether this node's directory is up to date. Records the peer's
    /// address.
    pub(super) fn check(&self, other: &Handshake, ip: IpAddr) -> io::Result<NodeId> {
        let Handshake { hello, greeting, credentials, .. } = other;
        let identities = self.identities();
        let program = self.members().program;
        let SettingNames { dir, alike, .. } = program.names();
        if let Some(why) = program.program_mismatch(hello.version) {
            return Err(broken(why));
        }
        if hello.version == WITHHELD {
            return Err(broken(UNPROVEN));
        }

        if !self.trusts(other) {
            return Err(broken("the peer lacks the password of this node: give it the same --requirepass or users"));
        }
        let address = program.address(&credentials.address).ok().map(|address| address.seen_at(ip));
        if self.is_successor(other)
            && let Some((owner, address)) = self.owner().zip(address.as_ref())
        {
            owner.has_met_successor(address);
            return Err(broken("the peer's cluster has replaced this one"));
        }

        if self.is_of_former_cluster(greeting) {
            return Err(broken(format!("the peer has data from before the recovery: start it with an empty {dir}")));
        }
        planted!("link_stranger_admitted" => let hello = &Hello { list: self.members().hash(), ..*hello });
        if hello.list != self.members().hash() {
            return Err(broken(format!("the peer was started with a different {alike}")));
        }
        if self.cluster() != 0 && ![0, self.cluster()].contains(&greeting.cluster) {
            return Err(broken(
                "cluster ID mismatch: the peer belongs to another cluster; check each node's data directory",
            ));
        }

        if greeting.cluster != 0
            && let Some(address) = &address
        {
            self.has_met_cluster(address);
        }
        let node = self.check_number(other, address.as_ref())?;
        self.check_version(node, greeting.speaks)?;
        if ![0, identities.own].contains(&hello.receiver) && !identities.is_new() {
            return Err(broken(format!(
                "the peer knew this node with other data: start this node with its original {dir}, or an empty one"
            )));
        }

        let is_replacement = self.is_replacement(hello);
        planted!("cluster_empty_node_stays" => let is_replacement = false);
        if is_replacement {
            return Err(broken("the peer has an empty directory and must join as a new node"));
        }

        run_blocking(|| identities.check(node, hello.identity, hello.is_new)).map_err(broken)?;
        if hello.receiver == identities.own && !identities.is_own(greeting) {
            self.is_outdated.store(true, Ordering::Release);
        }
        if self.is_outdated() {
            return Err(broken("this node's directory is an older copy: the peer has seen a later state of it"));
        }

        run_blocking(|| identities.meet(node, greeting)).map_err(broken)?;
        if let Some(address) = address {
            self.relocate(node, address);
        }

        self.note_greeted(node);
        Ok(node)
    }

    fn is_of_former_cluster(&self, greeting: &Greeting) -> bool {
        ![0, self.cluster()].contains(&greeting.cluster) && self.former_clusters().contains(&greeting.cluster)
    }

    fn former_clusters(&self) -> Vec<u64> {
        self.owner().map(|owner| owner.former_clusters()).unwrap_or_default()
    }

    /// Returns whether the cluster of a peer has taken the place of this one.
    fn is_successor(&self, other: &Handshake) -> bool {
        planted!("recovery_spares_former_nodes" => return false);
        other.replaces == Some(self.cluster())
    }

    /// Checks whether a trusted peer at `ip` belongs to a conflicting cluster, in which case this node may have to
    /// stop.
    pub(super) fn check_rival(&self, other: &Handshake, ip: IpAddr) -> io::Result<()> {
        let Handshake { hello, greeting, credentials, .. } = other;
        let is_rival = match self.cluster() {
            _ if greeting.cluster == 0 || self.is_of_former_cluster(greeting) || self.is_successor(other) => false,
            0 => ![0, self.identities().own].contains(&hello.receiver),
            own => own != greeting.cluster,
        };
        if is_rival
            && let Ok(address) = self.members().program.address(&credentials.address)
            && self.owner().is_some_and(|owner| owner.has_met_rival(hello, &address.seen_at(ip)))
        {
            return Err(broken("the peer's cluster had a node at this address"));
        }
        Ok(())
    }

    /// Checks that a peer's ID belongs to another member, and adds a node that joined while this one was down.
    fn check_number(&self, other: &Handshake, address: Option<&ListedNode>) -> io::Result<NodeId> {
        let Handshake { hello, greeting, .. } = other;
        let members = self.members();
        let node = hello.node;
        let protocol = members.program.protocol();
        let is_unknown = hello.version == protocol && !members.has(node);
        if is_unknown && (greeting.cluster != 0 || members.farewell(node).is_some()) {
            // Without an address, a later attempt finds the node in this node's copy of the metadata.
            planted!("cluster_newcomer_refused" => return Err(io::ErrorKind::NotFound.into()));
            let address = match address {
                Some(address) if members.is_later(node) => address,
                _ => return Err(io::ErrorKind::NotFound.into()),
            };
            self.change_members(|members| members.with_address(node, address.clone()));
        } else if hello.version != protocol || !members.others().any(|other| other == node) {
            return Err(broken(format!("the peer claims to be node {node} with protocol version {}", hello.version)));
        }
        Ok(node)
    }

    /// Records that the node at `address` has metadata.
    pub(super) fn has_met_cluster(&self, address: &ListedNode) {
        if let Some(owner) = self.owner() {
            owner.has_met_cluster(address);
        }
    }

    /// Returns whether a peer has an empty directory in place of one that the metadata names.
    fn is_replacement(&self, hello: &Hello) -> bool {
        hello.is_new && ![0, hello.identity].contains(&self.identities().of(hello.node)) && self.has_metadata()
    }

    /// Returns the rejection message for a node that is no longer, or not yet, a cluster member.
    pub(super) fn farewell(&self, hello: &Hello) -> Option<String> {
        let starts_again = || {
            let dir = self.members().program.names().dir;
            crate::membership::exits::ANOTHER_DIRECTORY.fill(&[&dir])
        };
        self.members().farewell(hello.node).or_else(|| self.is_replacement(hello).then(starts_again))
    }
}
