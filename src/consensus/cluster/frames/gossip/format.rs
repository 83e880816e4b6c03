//! Format of the fields that protocol version 6 appends to HELLO and STATUS. Integers are little-endian, and strings
//! have a 2-byte length prefix.
//!
//! [`Credentials`] follow the [`Greeting`](super::super::format::Greeting) of a HELLO. Earlier versions ignore them:
//!
//! | size | field |
//! |---|---|
//! | 2, ... | the sender's address in node list syntax. The host `0.0.0.0` means the connection's source address |
//! | 1 | number of proofs; each (16) shows that the sender knows a password |
//!
//! Since 0.2.0, a node whose cluster was re-created by a recovery appends the ID (8) of a cluster that it replaces: the
//! receiver's if the sender knows it, and otherwise the most recent.
//!
//! [`Gossip`] follows the [`Status`] for a node of protocol version 6:
//!
//! | size | field |
//! |---|---|
//! | 8 | cluster time in milliseconds since 1970; 0 if the sender has agreed on none yet |
//! | 1 | group count; each: group (4), term (8), leader (2), then voters and outgoing voters as count (1), nodes (2) |
//! | 1 | number of nodes that the sender is connected to; each: node (2), its address (2, ...) |
//! | 1 | number of groups in which the sender's replica is recovering; each: group (4) |
//! | 8 | the [`Start`] (incarnation ID) that the sender has renewed last, 0 for none |
//! | 8 | the index of the last entry that it has applied in the first group |
//!
//! From 0.1.1 on, the sender's [`Vitals`] follow:
//!
//! | size | field |
//! |---|---|
//! | 1, 1 | its state, numbered as [`HealthState::ALL`]; 1 if its disk is failing |
//! | 8 | when it entered that state, in milliseconds since 1970 |
//! | 2, ... | the cause |
//! | 8, 8 | recent sync latency in microseconds, 0 for none; replication lag in entries |
//! | 1 | number of groups; each: the applied index (8) |
//!
//! Later versions may append fields to both frames. Malformed fields count as absent.
//!
//! Example: the address `a:1` without proofs is `0300 613a31 00`.

use super::super::format::{GREETED_BYTES, Start, Status, put_text, take_text};
use crate::raft::GroupId;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_engine::base::health::{HealthState, NodeHealth};
use aidb_env::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of proofs in a HELLO.
pub const PROOFS_MAX: usize = 16;

/// Proof that the sender knows a password.
pub type Proof = [u8; 16];

/// The sender's address and password proofs, as carried in a HELLO.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The sender's address; empty if it has none.
    pub address: String,
    /// Password proofs. Only the first [`PROOFS_MAX`] are sent.
    pub proofs: Vec<Proof>,
}

impl Credentials {
    /// Appends the credentials to a HELLO body that already contains the greeting.
    pub fn put(&self, hello: &mut Vec<u8>) {
        assert_eq!(hello.len(), GREETED_BYTES, "credentials must follow a greeting");
        put_text(hello, &self.address);
        let proofs = &self.proofs[..self.proofs.len().min(PROOFS_MAX)];
        hello.push(proofs.len() as u8);
        hello.extend(proofs.iter().flatten());
    }

    /// Decodes the credentials from a HELLO body.
    pub fn decode(body: &[u8]) -> Credentials {
        let mut from = Decoder::new(body.get(GREETED_BYTES..).unwrap_or_default());
        Credentials::take(&mut from).unwrap_or_default()
    }

    fn take(from: &mut Decoder<'_>) -> Option<Credentials> {
        let address = take_text(from)?;
        let proofs = (0..from.u8()?).map(|_| from.take(size_of::<Proof>())?.try_into().ok());
        Some(Credentials { address, proofs: proofs.collect::<Option<_>>()? })
    }
}

/// Decodes, from a HELLO body, the ID of the cluster that the sender's cluster replaced, if any.
#[cfg(target_os = "linux")]
pub(crate) fn decode_replaced(body: &[u8]) -> Option<u64> {
    let mut from = Decoder::new(body.get(GREETED_BYTES..)?);
    Credentials::take(&mut from)?;
    from.u64().filter(|cluster| *cluster != 0)
}

/// The state of a group that is led by the [`Gossip`] sender or by one of its connected peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The leader's term.
    pub term: u64,
    /// The current leader.
    pub leader: NodeId,
    /// The voters. Empty unless the sender is the leader.
    pub voters: Vec<NodeId>,
    /// The outgoing voters during joint consensus; empty unless the sender leads.
    pub former_voters: Vec<NodeId>,
}

/// The sender's view of the cluster, as carried in a STATUS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gossip {
    /// Cluster time in milliseconds since the Unix epoch, or 0 if the sender has not established it yet.
    pub time_ms: u64,
    /// The groups whose leaders are reachable from the sender.
    pub groups: BTreeMap<GroupId, GroupView>,
    /// The nodes that the sender is connected to, with their addresses.
    pub addresses: BTreeMap<NodeId, String>,
    /// The groups in which the sender's replica is recovering.
    pub recovering: BTreeSet<GroupId>,
    /// The sender's most recently renewed [`Start`], or 0 if there is none.
    pub start: Start,
    /// The sender's applied index in the first group.
    pub applied: u64,
}

/// A node's health and replication progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// The node's health state.
    pub health: NodeHealth,
    /// Mean latency of recent syncs in microseconds, or 0 if there were none.
    pub sync_us: u64,
    /// Replication lag: the number of entries that the leaders have applied and this node has not.
    pub behind: u64,
    /// The applied index of each group.
    pub applied: Vec<u64>,
}

/// Maximum length of the cause text. Longer text is truncated.
const CAUSE_BYTES_MAX: usize = 512;

impl Vitals {
    /// Appends the vitals to a STATUS body that already contains the gossip.
    pub fn put(&self, out: &mut Vec<u8>) {
        let NodeHealth { state, cause, since_ms, is_failing, .. } = &self.health;
        out.extend([*state as u8, u8::from(*is_failing)]);
        put_u64(out, *since_ms);
        put_text(out, &cause[..cause.floor_char_boundary(CAUSE_BYTES_MAX)]);
        put_u64(out, self.sync_us);
        put_u64(out, self.behind);
        put_count(out, self.applied.len());
        for index in &self.applied {
            put_u64(out, *index);
        }
    }

    /// Decodes the vitals from a STATUS body. Returns `None` if they are absent.
    pub fn decode(body: &[u8]) -> Option<Vitals> {
        let from = &mut Decoder::new(body);
        Status::take(from).and_then(|_| Gossip::take(from))?;
        let mut health = NodeHealth::default();
        health.state = *HealthState::ALL.get(usize::from(from.u8()?))?;
        health.is_failing = from.u8()? == 1;
        health.since_ms = from.u64()?;
        health.cause = take_text(from)?;
        let sync_us = from.u64()?;
        let behind = from.u64()?;
        Some(Vitals { health, sync_us, behind, applied: (0..from.u8()?).map(|_| from.u64()).collect::<Option<_>>()? })
    }
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    out.push(u8::try_from(count).expect("group and node counts are small"));
}

fn put_node(out: &mut Vec<u8>, node: NodeId) {
    out.extend_from_slice(&u16::try_from(node.0).expect("node IDs fit in 16 bits").to_le_bytes());
}

fn take_node(from: &mut Decoder<'_>) -> Option<NodeId> {
    from.u16().map(|node| NodeId(node.into()))
}

impl Gossip {
    /// Appends the gossip to a STATUS body.
    pub fn put(&self, out: &mut Vec<u8>) {
        put_u64(out, self.time_ms);
        put_count(out, self.groups.len());
        for (group, view) in &self.groups {
            put_u32(out, group.0);
            put_u64(out, view.term);
            put_node(out, view.leader);
            for nodes in [&view.voters, &view.former_voters] {
                put_count(out, nodes.len());
                for node in nodes {
                    put_node(out, *node);
                }
            }
        }

        put_count(out, self.addresses.len());
        for (node, address) in &self.addresses {
            put_node(out, *node);
            put_text(out, address);
        }

        put_count(out, self.recovering.len());
        for group in &self.recovering {
            put_u32(out, group.0);
        }
        put_u64(out, self.start.0);
        put_u64(out, self.applied);
    }

    fn take(from: &mut Decoder<'_>) -> Option<Gossip> {
        let mut gossip = Gossip { time_ms: from.u64()?, ..Gossip::default() };
        for _ in 0..from.u8()? {
            let group = GroupId(from.u32()?);
            let term = from.u64()?;
            let leader = take_node(from)?;
            let mut nodes = || (0..from.u8()?).map(|_| take_node(from)).collect::<Option<Vec<_>>>();
            gossip.groups.insert(group, GroupView { term, leader, voters: nodes()?, former_voters: nodes()? });
        }

        for _ in 0..from.u8()? {
            gossip.addresses.insert(take_node(from)?, take_text(from)?);
        }
        for _ in 0..from.u8()? {
            gossip.recovering.insert(GroupId(from.u32()?));
        }
        Some(Gossip { start: Start(from.u64()?), applied: from.u64()?, ..gossip })
    }

    /// Decodes a STATUS body. Returns `None` if the status itself is malformed.
    pub fn decode(body: &[u8]) -> Option<(Status, Gossip)> {
        let mut from = Decoder::new(body);
        Some((Status::take(&mut from)?, Gossip::take(&mut from).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoding_matches_documented_example() {
        let mut body = vec![0; GREETED_BYTES];
        let credentials = Credentials { address: "a:1".into(), proofs: Vec::new() };
        assert_eq!(Credentials::decode(&body), Credentials::default(), "an earlier version");
        credentials.put(&mut body);
        assert_eq!(body[GREETED_BYTES..], [3, 0, 0x61, 0x3a, 0x31, 0]);
        let credentials = Credentials { proofs: vec![[7; 16], [8; 16]], ..credentials };
        body.truncate(GREETED_BYTES);
        credentials.put(&mut body);
        assert_eq!(Credentials::decode(&body), credentials);
    }

    #[test]
    fn gossip_round_trips_after_status() {
        let status = Status { clock_ms: 7, roster: 8, ..Status::default() };
        let voters = vec![NodeId(1), NodeId(4)];
        let former_voters = vec![NodeId(1)];
        let groups = [(GroupId(3), GroupView { term: 5, leader: NodeId(4), voters, former_voters })].into();
        let addresses = [(NodeId(4), "db4:6379".to_owned())].into();
        let gossip =
            Gossip { time_ms: 9, groups, addresses, recovering: [GroupId(2)].into(), start: Start(6), applied: 5 };
        let mut body = status.encode();
        assert_eq!(Gossip::decode(&body), Some((status.clone(), Gossip::default())), "an earlier version");
        gossip.put(&mut body);
        assert_eq!(Gossip::decode(&body), Some((status, gossip)));
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = Gossip::decode(&[Status::default().encode(), bytes.clone()].concat());
            let _ = Credentials::decode(&[vec![0; GREETED_BYTES], bytes].concat());
        }
    }
}
