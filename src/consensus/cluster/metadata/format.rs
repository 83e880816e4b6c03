//! Format of the cluster metadata, stored as keys in the meta group. Integers are little-endian, and strings have a
//! 2-byte length prefix.
//!
//! | key | value |
//! |---|---|
//! | `00 "roster"` | version (4), cluster (8), next node (2), revision (8), max replica count (8), library revision (8) |
//! | `00 "rosternode"`, node (2) | token (8), state (1: 1 active, 2 draining, 3 removed), since in ms (8), texts: name, address |
//! | `00 "rostergroup"`, group (4) | preferred leader (2), then target and outgoing replicas as count (1), IDs (8 each) |
//! | `00 "rostersetting"`, name | its value, as text without a length |
//! | `00 "rosterusers"`, if users are shared | revision of their last change (8), then ACL file lines |
//! | `00 "firstusers"`, if restored from a backup | ACL file lines, which the initial metadata inherits |
//! | `00 "firstformer"`, a key above, after a recovery | the previous cluster's value; settings and users are inherited |
//!
//! **Validity.** Groups are numbered consecutively from 1. Each has a target replica on its preferred leader, and has
//! replicas only on known nodes. Anything else was written by a later version or is undetected corruption. Later
//! versions may append fields to the first three value types.
//!
//! Example: group 1 with the preferred leader 2 and replicas of the nodes 1 and 2 is
//! `0200 02 0100000000000000 0200000000000000 00`.

use super::{ClusterMetadata, Member, NodeState, Placement, SharedUsers};
use crate::raft::ReplicaId;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_env::NodeId;
use std::collections::{BTreeMap, BTreeSet};

const HEAD: &[u8] = b"\x00roster";
const NODE: &[u8] = b"\x00rosternode";
const GROUP: &[u8] = b"\x00rostergroup";
const SETTING: &[u8] = b"\x00rostersetting";
const USERS: &[u8] = b"\x00rosterusers";
/// Key for the users restored from a backup. It is not part of the metadata.
pub const FIRST_USERS: &[u8] = b"\x00firstusers";
/// Key for a restored cluster's backup origin, in hexadecimal. It is not part of the metadata.
pub const FIRST_ORIGIN: &[u8] = b"\x00firstorigin";
/// Common prefix of the keys that seed the initial metadata.
pub(crate) const FIRST: &[u8] = b"\x00first";
/// Prefix for the metadata keys that a recovery carries over.
pub(crate) const FIRST_FORMER: &[u8] = b"\x00firstformer";
/// The range that covers all metadata keys.
pub const KEYS: (&[u8], &[u8]) = (HEAD, b"\x00roster\xff");

fn put_u16(out: &mut Vec<u8>, value: u16) {
    out.extend_from_slice(&value.to_le_bytes());
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_u16(out, u16::try_from(text.len()).expect("names and addresses are short"));
    out.extend_from_slice(text.as_bytes());
}

fn take_text(from: &mut Decoder<'_>) -> Option<String> {
    let len = usize::from(from.u16()?);
    Some(std::str::from_utf8(from.take(len)?).ok()?.to_owned())
}

fn node_id_u16(node: NodeId) -> u16 {
    u16::try_from(node.0).expect("node IDs fit in 16 bits")
}

/// Encodes the metadata as sorted key-value pairs.
pub fn encode(metadata: &ClusterMetadata) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut head = Vec::new();
    put_u32(&mut head, metadata.version);
    put_u64(&mut head, metadata.cluster);
    put_u16(&mut head, metadata.next_node);
    for number in &[metadata.revision, metadata.count_max, metadata.libraries] {
        put_u64(&mut head, *number);
    }

    let node = |(node, member): (&NodeId, &Member)| {
        let mut value = Vec::new();
        put_u64(&mut value, member.token);
        value.push(match member.standing {
            NodeState::Active => 1,
            NodeState::Draining => 2,
            NodeState::Removed => 3,
        });
        put_u64(&mut value, member.since_ms);
        put_text(&mut value, &member.name);
        put_text(&mut value, &member.address);
        ([NODE, &node_id_u16(*node).to_le_bytes()].concat(), value)
    };

    let group = |(number, placement): (u32, &Placement)| {
        let mut value = Vec::new();
        put_u16(&mut value, node_id_u16(placement.home));
        for replicas in [&placement.replicas, &placement.former] {
            value.push(u8::try_from(replicas.len()).expect("the replica count is small"));
            for replica in replicas {
                put_u64(&mut value, replica.0);
            }
        }
        ([GROUP, &number.to_le_bytes()].concat(), value)
    };

    let nodes = metadata.nodes.iter().map(node);
    let groups = (1..).zip(&metadata.groups).map(group);
    let settings =
        metadata.settings.iter().map(|(name, value)| ([SETTING, name.as_bytes()].concat(), value.clone().into()));
    let users = metadata.users.as_ref().map(|users| (USERS.to_vec(), encode_users(users)));
    std::iter::once((HEAD.to_vec(), head)).chain(nodes).chain(groups).chain(settings).chain(users).collect()
}

/// Encodes the shared users for storage.
pub fn encode_users(users: &SharedUsers) -> Vec<u8> {
    [&users.revision.to_le_bytes()[..], &users.lines].concat()
}

/// Decodes the stored users. Returns `None` if the value is too short.
pub fn decode_users(value: &[u8]) -> Option<SharedUsers> {
    let mut from = Decoder::new(value);
    Some(SharedUsers { revision: from.u64()?, lines: from.rest().to_vec() })
}

/// Decodes the metadata from key-value pairs. Returns `None` if any pair is malformed or missing.
pub fn decode<'e>(entries: impl Iterator<Item = (&'e [u8], &'e [u8])>) -> Option<ClusterMetadata> {
    let mut head = None;
    let mut nodes = BTreeMap::new();
    let mut groups = BTreeMap::new();
    let mut settings = BTreeMap::new();
    let mut users = None;
    for (key, value) in entries {
        let mut from = Decoder::new(value);
        if let Some(node) = key.strip_prefix(NODE) {
            nodes.insert(NodeId(u16::from_le_bytes(node.try_into().ok()?).into()), take_member(&mut from)?);
        } else if let Some(group) = key.strip_prefix(GROUP) {
            groups.insert(u32::from_le_bytes(group.try_into().ok()?), take_placement(&mut from)?);
        } else if let Some(name) = key.strip_prefix(SETTING) {
            settings.insert(String::from_utf8(name.to_vec()).ok()?, String::from_utf8(value.to_vec()).ok()?);
        } else if key == USERS {
            users = Some(decode_users(value)?);
        } else if key == HEAD {
            head = Some((from.u32()?, from.u64()?, from.u16()?, from.u64()?, from.u64()?, from.u64()?));
        } else {
            return None;
        }
    }

    let (version, cluster, next_node, revision, count_max, libraries) = head?;
    let has_all_groups = groups.keys().copied().eq(1..=groups.len().max(1) as u32);
    let groups: Vec<Placement> = groups.into_values().collect();
    let is_valid = |placement: &Placement| {
        placement.is_on(placement.home) && placement.nodes().all(|node| nodes.contains_key(&node))
    };
    let is_valid = has_all_groups && groups.iter().all(is_valid);
    is_valid.then_some(ClusterMetadata {
        version,
        cluster,
        revision,
        nodes,
        groups,
        settings,
        libraries,
        users,
        next_node,
        count_max,
    })
}

fn take_member(from: &mut Decoder<'_>) -> Option<Member> {
    let token = from.u64()?;
    let standing = match from.u8()? {
        1 => NodeState::Active,
        2 => NodeState::Draining,
        3 => NodeState::Removed,
        _ => return None,
    };
    Some(Member { token, standing, since_ms: from.u64()?, name: take_text(from)?, address: take_text(from)? })
}

fn take_placement(from: &mut Decoder<'_>) -> Option<Placement> {
    let home = NodeId(from.u16()?.into());
    let mut replicas = || (0..from.u8()?).map(|_| from.u64().map(ReplicaId)).collect::<Option<BTreeSet<_>>>();
    Some(Placement { home, replicas: replicas()?, former: replicas()? })
}

#[cfg(test)]
mod tests {
    use super::super::Change;
    use super::super::tests::members;
    use super::*;
    use crate::raft::GroupId;
    use proptest::prelude::*;

    fn read(entries: &BTreeMap<Vec<u8>, Vec<u8>>) -> Option<ClusterMetadata> {
        decode(entries.iter().map(|(key, value)| (&key[..], &value[..])))
    }

    #[test]
    fn metadata_round_trips() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        metadata.change(&Change::Wish { group: GroupId(7), home: NodeId(3), nodes: [NodeId(2), NodeId(3)].into() });
        metadata.note_libraries();
        metadata.set_users(b"user default on nopass\n".to_vec());
        metadata.nodes.get_mut(&NodeId(2)).unwrap().standing = NodeState::Removed;
        let mut entries = encode(&metadata);
        assert_eq!(read(&entries), Some(metadata));
        assert!(entries.keys().all(|key| KEYS.0 <= &key[..] && &key[..] < KEYS.1));
        entries.remove(&[GROUP, &7u32.to_le_bytes()].concat());
        assert_eq!(read(&entries), None, "a group is missing");
        assert_eq!(read(&BTreeMap::new()), None);
    }

    #[test]
    fn encoding_matches_documented_example() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(2), 1);
        metadata.groups[0].home = NodeId(2);
        let value = &encode(&metadata)[&[GROUP, &1u32.to_le_bytes()].concat()];
        let hex = hex::encode(value);
        assert_eq!(hex, "0200 02 0100000000000000 0200000000000000 00".replace(' ', ""));
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..60), kind in 0usize..4) {
            let keys = [HEAD.to_vec(), [NODE, &[1, 0]].concat(), [GROUP, &[1, 0, 0, 0]].concat(), USERS.to_vec()];
            let _ = decode([(&keys[kind][..], &bytes[..])].into_iter());
        }
    }
}
